"""A busy client sends its writes and its linearizable reads to the leader. Its stale reads still show them (rule 94)."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

import paxos
from nodes import DEADLINE, Cluster, book, story
from paxos.group.tasks.completion import NOBODY
from paxos.recipes import Lock
from paxos.remote.client._session import Call
from paxos.remote.client.connection import NodeConnection
from paxos.remote.client.direct import WARM_UP_CALLS
from paxos.remote.client.failures import Failure, Kind
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.router import BUSY_REQUESTS
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.events import MOST_NEW_FEEDS
from paxos.remote.server import handlers
from paxos.remote.server.events import Channels
from paxos.testing import SimCluster
from ports import free_port

FAR_SECONDS = 0.04


class Till(paxos.Replicated):
    emits = int
    total: int = 0

    @paxos.command
    def ring(self, topic: str) -> None:
        self.emit(topic, 1)

    @paxos.command
    def add(self) -> int:
        self.total += 1
        return self.total

    @paxos.query
    def get(self) -> int:
        return self.total


class Scene:
    """A client that knows all nodes, and begins at a follower."""

    client: paxos.Client

    def __init__(self, cluster: SimCluster[Any]) -> None:
        self.cluster = cluster
        self.sent: list[tuple[str, int]] = []  # the name and the node of each call
        self.far: list[int] = []  # the nodes to which a call takes FAR_SECONDS
        self.slow_events = False  # whether each EVENTS takes as long
        self.lost_events = 0  # so many of the next EVENTS fail on their way

    async def connect(self) -> None:
        await self.cluster.settle()
        leader = await self.cluster.node(1).leader()
        assert leader is not None
        self.leader = leader.node_id
        self.own, self.third = (node for node in (1, 2, 3) if node != self.leader)
        self.client = await self.cluster.connect(self.own, self.third, self.leader)

    async def warm_up(self, group: paxos.Group) -> None:
        for _ in range(BUSY_REQUESTS):
            await group.read(Till.get())
        await asyncio.sleep(0.1)

    async def nodes_of(self, call: Callable[..., Awaitable[object]], *args: object, **options: object) -> list[int]:
        """Returns the nodes that get the requests of a call."""
        self.sent.clear()
        await call(*args, **options)
        return [node for name, node in self.sent if name not in ("NEXTLEADER", "LIMITS")]

    async def lead_at(self, name: str, node: int) -> None:
        group = self.cluster.node(node).group(name)
        await group.wait_ready()
        leader = await group.leader()
        assert leader is not None
        if leader.node_id != node:
            await self.cluster.node(leader.node_id).group(name).admin.transfer(node)
        await asyncio.sleep(0.1)

    def wire(self, node: int) -> NodeConnection:
        return self.client._link.dialer.by_node()[node]


def simulate(main: Callable[[Scene], Awaitable[None]]) -> None:
    def send(wire: NodeConnection, call: Call) -> None:
        scene.sent.append((call.name, wire.node_id))
        if call.name == "EVENTS" and scene.lost_events:
            scene.lost_events -= 1
            wire.dialer.loop.call_later(FAR_SECONDS, call.end, paxos.NotAvailable("lost"))
        elif wire.node_id in scene.far or (call.name == "EVENTS" and scene.slow_events):
            asyncio.get_running_loop().call_later(FAR_SECONDS, original, wire, call)
        else:
            original(wire, call)

    async def run() -> None:
        await scene.connect()
        await main(scene)

    original = NodeConnection.send
    with (
        SimCluster(Till, kinds={"till": Till, "locks": Lock}, seed=0) as cluster,
        patch.object(NodeConnection, "send", send),
    ):
        scene = Scene(cluster)
        cluster.run(run())


def test_only_writes_and_fresh_reads_of_a_busy_client_go_to_the_leader() -> None:
    async def main(scene: Scene) -> None:
        client = scene.client
        assert await scene.nodes_of(client.execute, Till.add()) == [scene.own]
        assert scene.cluster.connections.hits["connections"] == 1
        await scene.warm_up(client)
        assert await scene.nodes_of(client.execute, Till.add()) == [scene.leader]
        assert set(await scene.nodes_of(client.execute_many, [Till.add()] * 2)) == {scene.leader}
        assert await scene.nodes_of(client.read, Till.get()) == [scene.leader]
        assert await scene.nodes_of(client.read, Till.get(), consistency="lease") == [scene.leader]
        assert await scene.nodes_of(client.propose, Till.add()) == [scene.own]
        assert await scene.nodes_of(client.execute, Till.add(), key="k") == [scene.own]
        assert await scene.nodes_of(client.read, Till.get(), consistency="stale") == [scene.own]
        assert await scene.nodes_of(client.read_many, ()) == [scene.own]
        together = await scene.nodes_of(lambda: asyncio.gather(*(client.read(Till.get()) for _ in range(9))))
        assert together == [scene.leader] * 2  # the first call goes alone, and the others share a request
        await asyncio.sleep(20)
        assert not scene.wire(scene.own).calls  # a quiet client watches nothing
        assert await scene.nodes_of(client.read, Till.get()) == [scene.own]
        assert scene.cluster.connections.hits["connections"] == 3

    simulate(main)


def test_a_burst_goes_to_the_leader_just_after_a_quiet_watch_has_ended() -> None:
    async def main(scene: Scene) -> None:
        await scene.warm_up(scene.client)
        while scene.wire(scene.own).calls:
            await asyncio.sleep(0.1)
        await scene.warm_up(scene.client)
        assert await scene.nodes_of(scene.client.execute, Till.add()) == [scene.leader]

    simulate(main)


def test_a_client_with_one_address_stays_there() -> None:
    async def main(scene: Scene) -> None:
        client = await scene.cluster.connect(scene.own)
        assert set(await scene.nodes_of(scene.warm_up, client)) == {scene.own}
        assert "NEXTLEADER" not in dict(scene.sent)

    simulate(main)


@pytest.mark.parametrize("reason", ["far", "crowded", "other machine"])
def test_a_client_stays_at_a_better_node(reason: str) -> None:
    async def main(scene: Scene) -> None:
        link = scene.client._link
        if reason == "other machine":
            link.dialer.addresses.append("10.0.0.1:1")
        else:
            wire = await link.dialer.reach(link.dialer.addresses[2])
            assert wire is not None
            wire.round_trip, scene.far = (FAR_SECONDS, [scene.leader]) if reason == "far" else (0, [])
            wire.accept(Identity(wire.cluster or "", node_id=wire.node_id, crowded=reason == "crowded"), 0)
        await scene.warm_up(scene.client)
        assert await scene.nodes_of(scene.client.read, Till.get()) == [scene.own]
        assert (scene.leader in link.dialer.by_node()) == (reason == "far")

    simulate(main)


def test_a_slow_handshake_does_not_keep_a_client_from_a_near_leader() -> None:
    async def main(scene: Scene) -> None:
        dialer = scene.client._link.dialer
        wire = await dialer.reach(dialer.addresses[2])
        assert wire is not None
        wire.round_trip = FAR_SECONDS
        await scene.warm_up(scene.client)
        assert await scene.nodes_of(scene.client.execute, Till.add()) == [scene.leader]

    simulate(main)


def test_each_group_has_its_leader_and_leases_stay() -> None:
    async def main(scene: Scene) -> None:
        client = scene.client
        tills = await client.create_group("tills", kind="till")
        locks = await client.create_group("locks", kind="locks")
        for name in "tills", "locks":
            await scene.lead_at(name, scene.third)
        for group in client, tills:
            await scene.warm_up(group)
        assert await scene.nodes_of(client.execute, Till.add()) == [scene.leader]
        for group in tills, client.group("tills"):
            assert await scene.nodes_of(group.execute, Till.add()) == [scene.third]
        for _ in range(2 * BUSY_REQUESTS):
            assert await scene.nodes_of(locks.execute, Lock.renew("door", 1)) == [scene.own]
        assert scene.cluster.connections.hits["connections"] == 3

    simulate(main)


def test_the_class_of_a_command_decides_its_node_and_no_earlier_call() -> None:
    """Otherwise a seed of the campaign would depend on the seeds before it."""

    def command_of_a_namesake() -> Any:
        class Till(Lock):
            @paxos.command
            def nothing(self) -> None:
                pass

        return Till.nothing()

    async def main(scene: Scene) -> None:
        client = scene.client
        locks = await client.create_group("locks", kind="locks")
        await scene.lead_at("locks", scene.third)
        await scene.warm_up(client)
        for _ in range(2 * BUSY_REQUESTS):
            assert set(await scene.nodes_of(locks.execute_many, [Lock.renew("door", 1)] * 2)) == {scene.own}
        with pytest.raises(TypeError):
            await locks.execute(command_of_a_namesake())
        assert await scene.nodes_of(client.execute, Till.add()) == [scene.leader]

    simulate(main)


def test_a_group_on_other_nodes_follows_its_leader_at_once() -> None:
    async def main(scene: Scene) -> None:
        group = await scene.client.create_group("a", kind="till", voters=[scene.leader, scene.third])
        for node in scene.leader, scene.third:
            await scene.lead_at("a", node)
            await asyncio.sleep(1)
            await scene.warm_up(group)
            assert await scene.nodes_of(group.execute, Till.add()) == [node]

    simulate(main)


@pytest.mark.parametrize("name", ["", "a"])
@pytest.mark.parametrize("writes", [True, False])
def test_a_stale_read_waits_for_what_the_leader_has_shown(name: str, writes: bool) -> None:
    async def main(scene: Scene) -> None:
        cluster, group = scene.cluster, scene.client
        at_leader: paxos.Group = cluster.node(scene.leader)
        if name:
            await group.create_group(name, kind="till")
            at_leader = cluster.node(scene.leader).group(name)
            await scene.lead_at(name, scene.leader)

        def handle() -> paxos.Group:
            return group.group(name) if name else group

        await handle().execute(Till.add())
        await scene.warm_up(handle())
        cluster.partition([scene.own], [scene.leader, scene.third])
        await (handle() if writes else at_leader).execute(Till.add())
        assert writes or await handle().read(Till.get()) == 2
        assert await handle().read(Till.get(), consistency="stale", timeout=0.2) == 2  # from the next node

    simulate(main)


def test_a_stale_read_fails_if_no_node_can_get_what_the_leader_has_shown() -> None:
    async def main(scene: Scene) -> None:
        await scene.client.execute(Till.add())
        await scene.warm_up(scene.client)
        scene.cluster.partition([scene.own], [scene.leader, scene.third])
        await scene.client.execute(Till.add())
        await asyncio.gather(scene.cluster.crash(scene.leader), scene.cluster.crash(scene.third))
        with pytest.raises(paxos.NotAvailable, match="its client has seen a newer value"):
            await scene.client.read(Till.get(), consistency="stale", timeout=0.2)

    simulate(main)


def test_a_forged_position_costs_only_one_linearizable_read() -> None:
    async def main(scene: Scene) -> None:
        await scene.warm_up(scene.client)
        assert await scene.client.execute(Till.add()) == 1
        scene.client._link.router.home.shown = 0, 0, 1 << 60
        begun = scene.cluster.now
        assert await scene.nodes_of(scene.client.read, Till.get(), consistency="stale") == [scene.own]
        assert scene.cluster.now - begun < 0.05

    simulate(main)


def test_a_read_does_not_fail_because_python_is_busy_at_the_leader() -> None:
    async def main(scene: Scene) -> None:
        await scene.warm_up(scene.client)
        scene.cluster.cluster.world.pause_python(scene.leader - 1, True)
        assert await scene.nodes_of(scene.client.read, Till.get(), timeout=0.5) == [scene.leader, scene.own]
        assert await scene.nodes_of(scene.client.read, Till.get(), timeout=0.5) == [scene.own]
        scene.cluster.cluster.world.pause_python(scene.leader - 1, False)

    simulate(main)


def test_a_position_holds_only_in_its_group() -> None:
    async def main(scene: Scene) -> None:
        client = scene.client
        group = await client.create_group("a", kind="till")
        await scene.lead_at("a", scene.leader)
        await scene.warm_up(group)
        for _ in range(20):
            await group.execute(Till.add())
        await client.drop_group("a")
        new = await client.create_group("a", kind="till")
        await scene.cluster.node(scene.own).group("a").wait_ready()
        scene.cluster.partition([scene.own], [scene.leader, scene.third])  # no linearizable read can succeed
        for each in new, client.group("a"):
            assert await scene.nodes_of(each.read, Till.get(), consistency="stale") == [scene.own]
            assert await each.read(Till.get(), consistency="stale") == 0

    simulate(main)


@pytest.mark.parametrize("is_made_again", [False, True])
def test_a_node_that_has_missed_a_new_group_does_not_answer_from_the_old_one(is_made_again: bool) -> None:
    async def main(scene: Scene) -> None:
        client, leader = scene.client, scene.cluster.node(scene.leader)
        old = await client.create_group("a", kind="till")
        await old.execute(Till.add())
        await scene.lead_at("a", scene.leader)
        await scene.warm_up(old)
        scene.cluster.partition([scene.own], [scene.leader, scene.third])
        await leader.drop_group("a")
        new = await leader.create_group("a", kind="till")
        await new.execute_many([Till.add()] * 5)
        await scene.lead_at("a", scene.leader)
        client._link.known.forget("a", client._link.known.of_name("a"))
        assert await scene.nodes_of(client.group("a").read, Till.get()) == [scene.leader]
        if is_made_again:
            await leader.drop_group("a")
            await (await leader.create_group("a", kind="till")).execute_many([Till.add()] * 5)
            await asyncio.sleep(0.05)
        assert await client.group("a").read(Till.get(), consistency="stale", timeout=0.5) == 5

    simulate(main)


@pytest.mark.parametrize("fault", ["silent", "cut off", "killed", "transfer"])
def test_no_call_fails_when_the_leader_changes(fault: str) -> None:
    async def main(scene: Scene) -> None:
        cluster, client = scene.cluster, scene.client
        await client.execute(Till.add())
        await scene.warm_up(client)
        if fault == "silent":
            scene.wire(scene.leader).transport.silence()
        if fault in ("silent", "cut off"):
            cluster.partition([scene.leader], [scene.own, scene.third])
        calls = asyncio.gather(client.execute(Till.add()), client.read(Till.get()))
        if fault == "killed":
            await cluster.crash(scene.leader)
        elif fault == "transfer":
            await cluster.node(scene.leader).admin.transfer(scene.third)
        while (leader := await cluster.node(scene.own).leader()) is None or leader.node_id == scene.leader:
            await asyncio.sleep(0.005)
        assert (await asyncio.wait_for(calls, 0.1))[0] == 2
        await asyncio.sleep(1.1)
        await scene.warm_up(client)
        assert await scene.nodes_of(client.execute, Till.add()) == [leader.node_id]
        assert await client.read(Till.get()) == 3

    simulate(main)


def test_a_write_with_little_time_does_not_depend_on_the_way_to_the_leader() -> None:
    async def main(scene: Scene) -> None:
        await scene.client.execute(Till.add())
        await scene.warm_up(scene.client)
        assert await scene.nodes_of(scene.client.execute, Till.add(), timeout=2) == [scene.own]
        mixed = lambda: asyncio.gather(*[scene.client.execute(Till.add(), timeout=each) for each in (30, 30, 2)])  # noqa: E731
        assert (await scene.nodes_of(mixed))[-1] == scene.own
        scene.wire(scene.leader).transport.silence()
        assert await scene.client.execute(Till.add(), timeout=1) == 6

    simulate(main)


def test_a_busy_client_gets_the_event_of_a_write_that_follows_its_subscription() -> None:
    async def main(scene: Scene) -> None:
        await scene.warm_up(scene.client)
        for number in range(60):
            events = scene.client.events(f"{number}/")
            await scene.client.execute(Till.ring(f"{number}/"))
            assert await events.get(0.5) is not None
            assert await scene.nodes_of(scene.client.execute, Till.add()) != []
            assert ("BATCH", scene.leader) in scene.sent
            events.close()

    simulate(main)


@pytest.mark.parametrize("count", [1, 3])
def test_subscriptions_leave_together_before_the_write_that_follows_them(count: int) -> None:
    async def main(scene: Scene) -> None:
        await scene.warm_up(scene.client)
        await scene.client.execute(Till.add())
        scene.sent.clear()
        subscriptions = [scene.client.events("bell/") for _ in range(count)]
        await scene.client.execute(Till.ring("bell/"))
        sent = [each for each in scene.sent if each[0] in ("EVENTS", "BATCH")]
        assert sent[0] == ("EVENTS", scene.own)
        assert sent.index(("BATCH", scene.leader)) <= 3  # the channel opens, starts the feeds, and waits for events
        for events in subscriptions:
            assert await events.get(0.5) is not None
            events.close()

    simulate(main)


@pytest.mark.parametrize("write", ["execute", "propose"])
@pytest.mark.parametrize("state", ["opens", "pauses", "breaks", "starts an earlier feed", "has many new feeds"])
def test_a_subscription_gets_the_event_of_the_next_write_whatever_its_channel_does(state: str, write: str) -> None:
    async def main(scene: Scene) -> None:
        client = scene.client
        await client.execute(Till.add())
        others = [client.events("other/") for _ in range(MOST_NEW_FEEDS if state == "has many new feeds" else 1)]
        if state == "opens":
            scene.slow_events = True
            await asyncio.sleep(0)
        elif state == "pauses":
            await others[0].get(0.1)
            scene.wire(scene.own).end()
            await asyncio.sleep(0.01)
        elif state == "breaks":
            await others[0].get(0.1)
            scene.lost_events = 1
        elif state == "starts an earlier feed":
            await others[0].get(0.1)
            scene.slow_events = True
            others.append(client.events("other/"))
            await asyncio.sleep(0.75 * FAR_SECONDS)
        else:
            scene.slow_events = True
        events = client.events("bell/")
        await getattr(client, write)(Till.ring("bell/"))
        assert await events.get(1) is not None

    simulate(main)


def test_a_thread_gets_the_event_of_its_next_write_although_its_subscriptions_are_slow(tmp_path: Path) -> None:
    def send(wire: NodeConnection, call: Call) -> None:
        wire.dialer.loop.call_later(FAR_SECONDS if call.name == "EVENTS" else 0, original, wire, call)

    original, at = NodeConnection.send, f"unix:{tmp_path}/s"
    with (
        paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), state_machine=Till, serve=at),
        paxos.connect_sync(at, timeout=DEADLINE) as client,
    ):
        for _ in range(2 * WARM_UP_CALLS):  # later writes may take the direct connection
            client.execute(Till.add(), timeout=DEADLINE)
        with patch.object(NodeConnection, "send", send):
            for topic in "opens/", "is open/":
                events = client.events(topic, timeout=DEADLINE)
                client.execute(Till.ring(topic), timeout=DEADLINE)
                assert events.get(DEADLINE) is not None


def test_writes_wait_only_for_earlier_subscriptions_without_a_cursor_and_keep_their_order() -> None:
    async def main(scene: Scene) -> None:
        client, scene.slow_events = scene.client, True
        _, cursor = await client.read(Till.get(), with_cursor=True)
        subscriptions, begun = [client.events(after=cursor)], scene.cluster.now
        await client.propose(Till.add())
        assert scene.cluster.now - begun < FAR_SECONDS
        subscriptions.append(client.events())
        with pytest.raises(paxos.NotAvailable, match="subscription"):
            await client.propose(Till.add(), timeout=FAR_SECONDS / 4)
        writes = asyncio.gather(*[client.propose(Till.add()) for _ in range(3)])
        while not writes.done():
            subscriptions.append(client.events())
            await asyncio.sleep(FAR_SECONDS / 4)
        assert await writes == [2, 3, 4]
        subscriptions.append(client.events())
        held = client.propose(Till.add())
        await client.close()
        with pytest.raises(paxos.NodeClosed):
            await held

    simulate(main)


def test_a_subscription_that_its_node_refuses_holds_back_no_write(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(scene: Scene) -> None:
        monkeypatch.setattr(Channels, "call", Mock(side_effect=paxos.Overloaded("too many")))
        events = scene.client.events(timeout=math.inf)
        assert await scene.client.execute(Till.add(), timeout=1) == 1
        with pytest.raises(paxos.Overloaded):
            await events.get(1)

    simulate(main)


def test_a_client_avoids_a_leader_that_has_missed_a_deadline() -> None:
    async def main(scene: Scene) -> None:
        await scene.warm_up(scene.client)
        link, wire = scene.client._link, scene.wire(scene.leader)
        link.failed(wire, Call(NOBODY, TargetGroup(), "BATCH", 1, (), Kind.FIRST_ATTEMPT), Failure.LATE, "is late")
        for _ in range(20):
            assert set(await scene.nodes_of(scene.warm_up, scene.client)) == {scene.own}
            await asyncio.sleep(1)
        for _ in range(20):
            await scene.warm_up(scene.client)
            await asyncio.sleep(1)
        assert await scene.nodes_of(scene.client.read, Till.get()) == [scene.leader]

    simulate(main)


def test_a_leader_that_only_the_client_cannot_reach_is_left_alone() -> None:
    async def main(scene: Scene) -> None:
        await scene.warm_up(scene.client)
        scene.wire(scene.leader).transport.silence()
        assert await scene.client.execute(Till.add()) == 1
        for _ in range(20):
            assert set(await scene.nodes_of(scene.warm_up, scene.client)) == {scene.own}
            await asyncio.sleep(1)

    simulate(main)


@pytest.mark.parametrize(
    ("name", "error"), [(b"HELLO", paxos.AccessDenied), (b"BATCH", paxos.AccessDenied), (b"READ", paxos.Overloaded)]
)
def test_after_a_refusal_a_client_stays_at_its_node_for_long(name: bytes, error: type[Exception]) -> None:
    async def main(scene: Scene) -> None:
        right, run = handlers.CALLS[name]
        refused = []

        def refuse(client: Any, group: Any, *args: Any) -> None:
            if group.node_id == scene.leader:
                refused.append(scene.cluster.now)
                raise error("not here")
            run(client, group, *args)

        with patch.dict(handlers.CALLS, {name: handlers.Handler(right, refuse)}):
            for total in range(1, 101):
                assert await scene.client.execute(Till.add()) == await scene.client.read(Till.get()) == total
                await asyncio.sleep(0.5)
        assert len(refused) == 2
        assert refused[1] - refused[0] >= 30

    simulate(main)


def test_a_client_whose_node_fails_keeps_one_connection_for_each_node() -> None:
    async def main(scene: Scene) -> None:
        await scene.warm_up(scene.client)
        await scene.cluster.crash(scene.own)
        assert await scene.client.execute(Till.add()) == 1
        await asyncio.sleep(1)
        assert sorted(wire.node_id for wire in scene.client._link.dialer.connections) == sorted(
            [scene.third, scene.leader]
        )
        await scene.client.close()

    simulate(main)


@pytest.mark.parametrize("is_deposed", [True, pytest.param(False, marks=pytest.mark.long)])
@story
async def test_threads_get_a_direct_connection_to_the_leader(tmp_path: Path, is_deposed: bool) -> None:
    def work() -> None:
        with paxos.connect_sync(addresses, timeout=DEADLINE) as client:
            made: Any = client._thread._made
            total, end = 0, time.monotonic() + DEADLINE
            is_direct = False
            while not is_direct:
                assert time.monotonic() < end
                with patch.object(made, "_post", wraps=made._post) as post:
                    assert client.execute(Till.add(), timeout=DEADLINE) == (total := total + 1)
                    assert client.read(Till.get(), timeout=DEADLINE) == total
                route = made.link.router.home
                is_direct = 2 in made.direct._idle and route.shown is not None and not post.called
                assert client.read(Till.get(), consistency="stale", timeout=DEADLINE) == total

            shown = route.shown
            assert client.execute(Till.add(), key="k", timeout=DEADLINE) == (total := total + 1)
            assert route.shown == shown

            # The leader does not answer. The read leaves it when the own node names another, or after half of its time.
            def swallow(client: Any, group: Any, *args: Any) -> None:
                if group.node_id != 2:
                    read.run(client, group, *args)
                elif is_deposed:
                    route.leader_id, route.leader = 1, None

            read = handlers.CALLS[b"READ"]
            with patch.dict(handlers.CALLS, {b"READ": handlers.Handler(read.right, swallow)}):
                assert client.read(Till.get(), timeout=3600 if is_deposed else 20) == total
        assert not made.direct.sockets()

    cluster, addresses = Cluster(tmp_path, Till, 2, limits={}), [f"127.0.0.1:{free_port()}" for _ in range(2)]
    try:
        for id_, address in enumerate(addresses, 1):
            await cluster.start(id_, serve=address)
        await cluster.nodes[2].wait_ready(DEADLINE)
        leader = await cluster.nodes[2].leader()
        assert leader is not None
        if leader.node_id == 1:
            await cluster.nodes[1].admin.transfer(2, timeout=DEADLINE)
        await asyncio.to_thread(work)
    finally:
        await cluster.stop()
