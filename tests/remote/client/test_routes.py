"""A client finds the nodes of a group, and follows its moves. It checks the addresses that it learns (rule 82)."""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

import paxos
from kv_certificates import certificate
from nodes import DEADLINE, Cluster, story
from paxos.errors import NotHere
from paxos.recipes import Effect, Lock, Outbox, run_outbox
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc.addresses import objection_to
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.rpcs import Place
from paxos.testing import SimCluster
from ports import free_port
from scripted_nodes import DOWN, Net, Sent, outcome

pytestmark = pytest.mark.slow


class Till(Outbox[int]):
    emits = (int,)
    total: int = 0

    @paxos.command
    def add(self) -> int:
        self.total += 1
        self.emit("added", self.total)
        return self.total

    @paxos.command
    def mail(self, number: int) -> None:
        self.add_effect(number)

    @paxos.query
    def get(self) -> int:
        return self.total


def simulate(main: Callable[[SimCluster[Any]], Awaitable[None]], nodes: int = 7) -> None:
    with SimCluster(Till, kinds={"till": Till, "locks": Lock}, nodes=nodes, seed=0) as cluster:
        cluster.run(main(cluster))


@pytest.mark.long
def test_no_call_fails_while_all_voters_change() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        client = await cluster.connect(1)
        group = await client.create_group("a", kind="till", voters=[1, 2, 3])
        totals, keys, mails, handled = [0], itertools.count(), itertools.count(), set()

        async def move() -> None:
            for voters in ([4, 5, 6], [1, 2, 3], [3, 6, 7]):
                await asyncio.sleep(0.5)
                await cluster.node(7).admin.set_voters("a", voters, timeout=60)

        async def repeat(call: Callable[[], Awaitable[object]]) -> None:
            while not moving.done():
                await call()
                await asyncio.sleep(0.1)

        async def write(handle: paxos.Group, **options: Any) -> None:
            totals.append(await handle.execute(Till.add(), **options))

        async def read() -> None:
            assert max(totals) <= await group.read(Till.get())

        async def handle(effect: Effect[int]) -> None:
            handled.add(effect.item)

        outbox = asyncio.create_task(run_outbox(client, Till, handle))
        async with group.events("added") as events:
            moving = asyncio.create_task(move())
            await asyncio.gather(
                moving,
                repeat(lambda: write(group)),
                repeat(lambda: write(group, timeout=9)),
                repeat(lambda: write(client.group("a"), key=str(next(keys)))),
                repeat(lambda: group.execute(Till.mail(next(mails)))),
                repeat(read),
            )
            assert sorted(totals) == [*range(await group.read(Till.get()) + 1)]
            assert [(await anext(events)).value for _ in totals[1:]] == sorted(totals[1:])
        await asyncio.sleep(1)
        assert handled == {*range(next(mails))}
        assert cluster.connections.hits["connections"] <= 7
        await client.close()
        await outbox

    simulate(main)


def test_groups_on_all_nodes_need_one_connection() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        client = await cluster.connect()
        group = await client.create_group("a", kind="till")
        assert await group.execute(Till.add()) == 1
        assert (cluster.connections.hits["connections"], client._link.router.route("a").place) == (1, None)

    simulate(main, nodes=3)


def test_calls_for_one_node_and_embedded_nodes_name_the_way() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        group = await (await cluster.connect(1)).create_group("a", kind="till", voters=[2])
        assert await group.read(Till.get(), consistency="stale") == 0
        await group.admin.set_key_limit(50)
        assert (await group.status()).node_id == 2
        with pytest.raises(paxos.NotAvailable, match=r"on the nodes \[2\]"):
            await group.admin.checkpoint()
        with pytest.raises(paxos.NotAvailable, match=r"paxos\.connect"):
            await cluster.node(1).group("a").read(Till.get())

    simulate(main, nodes=2)


def test_a_name_leads_to_its_new_group_and_each_wait_ends() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        client = await cluster.connect(1)
        old = await client.create_group("a", kind="till", voters=[2])
        await old.execute(Till.add())
        await client.drop_group("a")
        await client.create_group("a", kind="till", voters=[3])
        assert await client.group("a").execute(Till.add()) == 1
        for unknown in (old, client.group("b")):
            with pytest.raises(paxos.UnknownGroup):
                await unknown.execute(Till.add())
        await cluster.crash(3)
        await asyncio.sleep(0.1)
        waiting = asyncio.ensure_future(client.group("a").read(Till.get()))
        with pytest.raises(paxos.NotAvailable, match=r"node 3 at .*Connection refused"):
            await client.group("a").execute(Till.add(), timeout=1)
        await client.close()
        with pytest.raises(paxos.NodeClosed):
            await waiting

    simulate(main, nodes=3)


@pytest.mark.long
def test_a_busy_client_finds_the_leader_and_outlives_its_given_node() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        group = await (client := await cluster.connect(1)).create_group("a", kind="till", voters=[2, 3, 4])
        await group.execute(Till.add())
        await cluster.crash(1)
        for _ in range(2):
            for _ in range(80):
                await group.read(Till.get())
                await asyncio.sleep(0.1)
            leader = await group.leader()
            assert leader is not None
            route = client._link.router.route("a")
            assert (route.leader or route.own).node_id == leader.node_id
            await cluster.crash(leader.node_id)
            await group.execute(Till.add())
            await cluster.start(leader.node_id)
        assert await group.read(Till.get()) == 3

    simulate(main, nodes=5)


@pytest.mark.long
def test_nodes_that_fall_silent_together_cost_one_timeout() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        client, groups = await cluster.connect(1), []
        for node in 4, 5:
            group = await client.create_group(f"at {node}", kind="till", voters=[node])
            await group.execute(Till.add())
            await client.admin.set_voters(f"at {node}", [2, 3, node], timeout=60)
            groups.append(group)
        for node in 4, 5:
            client._link.dialer.by_node()[node].transport.silence()
            await cluster.crash(node)
        with pytest.raises(paxos.NotAvailable, match="has not answered"):
            await groups[0].read(Till.get())
        assert [await group.read(Till.get()) for group in reversed(groups)] == [1, 1]

    simulate(main, nodes=5)


def test_a_removed_node_does_not_hide_newer_groups() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        client, node = await cluster.connect(1, 2), cluster.node(2)
        await (await client.create_group("old", kind="till", voters=[2])).execute(Till.add())
        await node.admin.remove(1, timeout=60)
        await cluster.crash(2)  # the client keeps only its connection to the removed node
        node = await cluster.start(2)
        for name in "abcd":
            await node.create_group(name, kind="till", voters=[2])
            assert await client.group(name).read(Till.get()) == 0

    simulate(main, nodes=3)


@pytest.mark.parametrize("stops", [True, False])
def test_the_first_group_and_the_outbox_outlive_the_given_node(stops: bool) -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        client, node, handled = await cluster.connect(1), cluster.node(2), asyncio.Queue[Effect[int]]()
        await (await client.create_group("old", kind="till", voters=[2])).execute(Till.add())
        outbox = asyncio.create_task(run_outbox(client, Till, handled.put))
        await node.admin.remove(1, timeout=60)
        if stops:
            await cluster.crash(1)
        await asyncio.sleep(3)
        await (await node.create_group("new", kind="till")).execute(Till.mail(7))
        assert (await asyncio.wait_for(handled.get(), 30)).group == "new"
        await client.create_group("newer", kind="till")
        await client.close()
        await outbox

    with SimCluster(kinds={"till": Till}, seed=0) as cluster:
        cluster.run(main(cluster))


def test_a_call_for_one_node_never_goes_to_a_learned_one() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        client = await cluster.connect(1)
        await (await client.create_group("a", kind="till", voters=[2])).execute(Till.add())
        await cluster.crash(1)
        for call in client.admin.checkpoint, client.status:
            await client.execute(Till.add())
            with pytest.raises(paxos.NotAvailable, match="Connection refused"):
                await call()
        await cluster.start(1)
        assert (await client.status()).node_id == 1

    simulate(main, nodes=3)


def test_a_node_that_waits_for_a_group_sends_its_clients_on() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        await (await cluster.node(1).create_group("a", kind="till", voters=[1])).execute(Till.add())
        with pytest.raises(paxos.OutcomeUnknown):
            await cluster.node(3).admin.set_voters("a", None, timeout=0.3)
        assert await (await cluster.connect(3)).group("a").read(Till.get(), timeout=0.3) == 1

    simulate(main, nodes=3)


@pytest.mark.long
def test_a_lock_and_its_waiter_follow_a_move() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        client = await cluster.connect(1)
        group = await client.create_group("a", kind="locks", voters=[1])

        async def wait() -> None:
            async with Lock.on(group, "door"):
                pass

        async with Lock.on(group, "door"):
            waiter = asyncio.create_task(wait())
            await client.admin.set_voters("a", [2], timeout=60)
            await asyncio.sleep(15)
            assert not waiter.done()
        await asyncio.wait_for(waiter, 1)

    simulate(main, nodes=2)


@pytest.mark.parametrize(
    ("given", "tls", "allowed"),
    [("unix:a", False, "u"), ("localhost:1", False, "l"), ("far:1", False, "f"), ("localhost:1", True, "lf")],
)
def test_a_learned_address_is_no_less_safe_than_the_given_ones(given: str, tls: bool, allowed: str) -> None:
    learned = {"u": "unix:/b", "l": "127.0.0.1:2", "f": "10.0.0.4:2", "none": "", "bad": "x"}
    assert "".join(kind for kind, address in learned.items() if not objection_to(address, [given], tls)) == allowed


async def two_nodes(cluster: Cluster, **access: Any) -> list[str]:
    """Starts nodes with the password "secret", and the group "a" on the second. Returns their addresses for clients."""
    (file := cluster.path / "password").write_text("secret")
    file.chmod(0o600)
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    for id_, address in enumerate(addresses, 1):
        await cluster.start(id_, serve=address, kinds={"till": Till}, access=paxos.Access(password_file=file, **access))
    await cluster.nodes[2].create_group("a", kind="till", voters=[2], timeout=DEADLINE)
    return addresses


@pytest.mark.long
@story
async def test_only_the_expected_node_gets_the_password(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, Till, 2, limits={})
    try:
        first, second = await two_nodes(cluster)
        wrong = first.replace("127.0.0.1", "localhost")
        for named, why in ((wrong, "another node answers"), (f"unix:{tmp_path}/s", "has no authentication")):
            cluster.nodes[2]._runtime.cluster.locator.serve_at(named)
            async with paxos.connect(first, password="secret", timeout=DEADLINE) as client, asyncio.timeout(DEADLINE):
                error = ""
                while why not in error:
                    with pytest.raises(paxos.NotAvailable) as raised:
                        await client.group("a").read(Till.get(), timeout=0.3)
                    error = str(raised.value)
                assert named == wrong or named not in client._link.dialer.reasons
        # A given address works whatever the node names. A wildcard stands for the host in cluster=.
        for given, named in (([first, second], wrong), ([first], second.replace("127.0.0.1", "0.0.0.0"))):
            cluster.nodes[2]._runtime.cluster.locator.serve_at(named)
            async with paxos.connect(given, password="secret", timeout=DEADLINE) as client:
                assert await client.group("a").read(Till.get(), timeout=DEADLINE) == 0
    finally:
        await cluster.stop()


@pytest.mark.long
@story
async def test_threads_get_a_direct_connection_to_a_learned_node(tmp_path: Path) -> None:
    def work(address: str) -> None:
        with paxos.connect_sync(address, password="secret", tls_ca=authority, timeout=DEADLINE) as client:
            made: Any = client._thread._made
            group, total, end = client.group("a"), 0, time.monotonic() + DEADLINE
            for node in (2, 1):
                client.admin.set_voters("a", [node], timeout=DEADLINE)
                posts = 1
                while posts:
                    assert time.monotonic() < end
                    with patch.object(made, "_post", wraps=made._post) as post:
                        assert group.execute(Till.add(), timeout=DEADLINE) == (total := total + 1)
                        assert group.read(Till.get(), timeout=DEADLINE) == total
                    posts = post.call_count
        assert not made.direct.sockets()

    cluster, authority = Cluster(tmp_path, Till, 2, limits={}), certificate(tmp_path / "tls")[0]
    try:
        await asyncio.to_thread(work, (await two_nodes(cluster, tls=tmp_path / "tls"))[0])
    finally:
        await cluster.stop()


def located(net: Net, given: str, place: Place) -> Future[Any]:
    """Lets the first node send a read of a group on, with this answer to LOCATE. Node a has the id 1, and so on."""
    net.connect(given)
    net.nodes = {node: Identity("first", 1, node_id=id_) for id_, node in enumerate("abcd", 1)}
    net.group(TargetGroup("g")).read(done := Future[Any](), [b"q"], True, "linearizable", None, 2, None, False)
    net.request().answer(NotHere("elsewhere"))
    net.request().answer(msgspec.json.encode(place))
    return done


def test_a_client_goes_to_the_best_node_of_a_group_and_after_a_refusal_to_the_next(net: Net) -> None:
    done = located(net, "abc", place := Place([3, 2]))
    for node, answer in ("c", paxos.NotAvailable("no leader")), ("b", b"ok"):
        sent = net.request()
        assert (sent.name, sent.socket.node) == ("READ", node)
        sent.answer(answer)
        for sent in net.requests():
            sent.answer(msgspec.json.encode(place))
    assert outcome(done) == b"ok"


@pytest.mark.parametrize(
    ("given", "everywhere", "node"),
    [("TCP", False, "c"), ("TCP", True, "a"), ("Unix", False, "a"), ("CLI", False, "a")],
)
def test_a_client_leaves_its_node_only_to_spread_the_load(net: Net, given: str, everywhere: bool, node: str) -> None:
    """Node a lacks the group for a moment, and later node b fails. By then, the refusal of node a is forgotten."""
    link = net.connect("abc", step_timeout=given == "CLI")
    net.nodes = {node: Identity("first", 1, node_id=id_) for id_, node in enumerate("abc", 1)}
    if given == "Unix":
        link.dialer.addresses[0] = "unix:a"
        link.dialer.targets[0] = "unix:a", 0
        net.create_unix_connection = net.create_connection  # type: ignore[assignment, method-assign]

    def read() -> None:
        net.group(TargetGroup("g")).read(Future[Any](), [b"q"], True, "stale", None, 2, None, False)

    def next_read(order: list[int]) -> Sent:
        while (sent := net.request()).name == "LOCATE":
            sent.answer(msgspec.json.encode(Place(order, {}, everywhere)))
        return sent

    read()
    net.request().answer(NotHere("elsewhere"))
    (sent := next_read([2, 3, 1])).answer(b"ok")
    assert sent.socket.node == "b"
    sent.socket.abort()
    net.advance(10)
    read()
    assert next_read([3, 2, 1]).socket.node == node


def test_a_client_dials_only_new_and_safe_addresses(net: Net) -> None:
    located(net, "a", Place([2, 3, 4, 5], {2: "a:1", 3: "127.0.0.1:1", 4: "d:1"}))
    assert (net.request().args, [node for node, _ in net.dialled]) == ([b"TAG"], ["a", "d"])


def test_a_call_that_has_timed_out_is_not_sent_later(net: Net) -> None:
    done = located(net, "a", Place([2], {2: "b:1"}))
    net.request().socket.abort()
    net.nodes["b"] = DOWN
    net.advance(2.1)
    net.nodes["b"] = Identity("first", 1, node_id=2)
    assert (outcome(done), "READ" in [sent.name for sent in net.requests(5)]) == (paxos.NotAvailable, False)


def test_the_nodes_take_turns_in_saying_where_a_group_is(net: Net) -> None:
    located(net, "abc", Place([4], {4: "d:1"}))
    net.nodes["d"], asked = DOWN, set()
    for _ in range(15):
        for sent in net.requests(0.1):
            asked.add(sent.socket.node)
            sent.answer(msgspec.json.encode(Place([4], {4: "d:1"})))
    assert asked >= {*"abc"}


def test_a_client_asks_on_if_a_node_that_is_cut_off_lacks_an_address() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        await cluster.node(1).create_group("a", kind="till", voters=[1, 2, 3])
        await cluster.settle()
        client = await cluster.connect(4, 5, 6, 7)
        cluster.partition([3, 4, 5, 6], [1, 2, 7])
        await cluster.sleep(3)
        # The first attempt, at node 3, takes 2 s. There is no time for another one there.
        assert await client.group("a").execute(Till.add(), timeout=5) == 1

    simulate(main)


def test_a_call_fails_at_once_if_no_node_of_its_group_serves_clients() -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        group = await (await cluster.connect(1)).create_group("a", kind="till", voters=[2])
        cluster.cluster.replicas[1].runtime.cluster.locator.serve_at("")
        with pytest.raises(paxos.NotAvailable, match="node 2"):
            await asyncio.wait_for(group.read(Till.get(), timeout=60), 5)

    simulate(main, nodes=2)


def test_an_outbox_that_reaches_no_node_says_so_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(cluster: SimCluster[Any]) -> None:
        client = await cluster.connect(1)
        outbox = asyncio.create_task(run_outbox(client, Till, asyncio.Queue[Effect[int]]().put))
        await asyncio.sleep(5)
        await cluster.crash(1)
        await asyncio.sleep(30)
        assert sum("misses changes of the groups" in text for text in warnings) == 1
        await client.close()
        await outbox

    warnings: list[str] = []
    monkeypatch.setattr("paxos.logger.logger.warning", lambda text, *_: warnings.append(text))
    simulate(main, nodes=3)
