"""Rule 92: each public call meets a silent, a killed and a stopping node, with asyncio and with threads."""

import asyncio
import inspect
import io
import signal
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack
from itertools import product
from typing import Any

import pytest

import paxos
from marks import long_cases
from paxos.api.tables import Tables
from paxos.remote.client.failures import Kind
from paxos.remote.client.remote import RemoteNode
from paxos.testing import SimCluster
from process_cluster import DEADLINE, MakeCluster, wait_until
from scripted_nodes import FIRST, RESTORED, Net, outcome
from tests.support.ledger_app import Ledger

FAULTS = ["silent", "killed", "stopping"]
GET = Ledger.get("row")
T: dict[str, Any] = {"timeout": DEADLINE}

_Call = Callable[[Any], Any]

#: These calls must get their answer.
REPEATED: dict[str, _Call] = {
    "execute": lambda c: c.execute(Ledger.add("execute"), **T),
    "execute_many": lambda c: c.execute_many([Ledger.add("execute_many")], **T),
    "abandon": lambda c: c.abandon("key", **T),
    "read": lambda c: c.read(GET, **T),
    "read_many": lambda c: c.read_many([GET, GET], **T),
    "wait_ready": lambda c: c.wait_ready(),
    "status": lambda c: c.status(**T),
    "leader": lambda c: c.leader(**T),
    "members": lambda c: c.members(**T),
    "groups": lambda c: c.groups(**T),
    "create_group": lambda c: c.create_group("new", kind="ledger", **T),
    "drop_group": lambda c: c.drop_group("old", **T),
    "events": lambda c: c.events(**T),
    "watch": lambda c: c.watch(GET, **T),
    "leaders": lambda c: c.leaders(),
    "admin.memberships": lambda c: c.admin.memberships(),
    "admin.group_changes": lambda c: c.admin.group_changes(),
    "admin.unused_data": lambda c: c.admin.unused_data(**T),
    "admin.drop_data": lambda c: c.admin.drop_data([], **T),
    "admin.backup": lambda c: c.admin.backup(io.BytesIO(), partial=True, **T),
    "tables.get": lambda c: c.tables(Ledger, **T).get("rows", "row"),
    "tables.page": lambda c: c.tables(Ledger, **T).page("rows"),
    "tables.scan": lambda c: c.tables(Ledger, **T).scan("rows"),
    "tables.count": lambda c: c.tables(Ledger, **T).count("rows"),
    "tables.change": lambda c: (rows := c.tables(Ledger, **T)).change(rows.to_insert("rows", "tables.change", 1)),
}
#: A late attempt of these could undo a later call, or apply a value twice. So no second node may get them.
SENT_ONCE: dict[str, _Call] = {
    "propose": lambda c: c.propose(Ledger.add("propose"), timeout=4),
    "propose_many": lambda c: c.propose_many([Ledger.add("propose_many")], timeout=4),
    "admin.set_key_limit": lambda c: c.admin.set_key_limit(10_000, timeout=4),
    "admin.set_key_lifetime": lambda c: c.admin.set_key_lifetime(600, timeout=4),
    "admin.set_event_limit": lambda c: c.admin.set_event_limit(1 << 20, timeout=4),
    "admin.set_quota": lambda c: c.admin.set_quota(0, timeout=4),
    "admin.resume": lambda c: c.admin.resume(timeout=4),
    "admin.reset_time": lambda c: c.admin.reset_time(timeout=4),
    "admin.add": lambda c: c.admin.add(1, "other:1", timeout=4),
    "admin.remove": lambda c: c.admin.remove(9, timeout=4),
    "admin.replace": lambda c: c.admin.replace(9, 8, "other:1", timeout=4),
    "admin.promote": lambda c: c.admin.promote(9, timeout=4),
    "admin.move": lambda c: c.admin.move(9, "other:1", timeout=4),
    "admin.set_voters": lambda c: c.admin.set_voters("missing", None, timeout=4),
    "admin.set_replicas": lambda c: c.admin.set_replicas(None, timeout=4),
}
#: The calls that need no row of their own, by the reason.
OTHERS = {
    "a client with several addresses refuses it": (
        "admin.checkpoint admin.skip admin.transfer admin.resign admin.transfer_all admin.set_lease"
    ),
    "it sends nothing": "admin close group in_process tables tables.to_insert",
    "it sends the requests of a call above": "on_leader_change admin.on_members_change admin.open_backup",
    "it has a test below, because its timeout does not end it": "admin.rebalance admin.upgrade",
    "it cannot end while a member is down": "admin.purge",
}


def test_the_tables_have_each_public_call() -> None:
    classes = {"": paxos.Client, "admin.": paxos.Admin, "tables.": Tables}
    public = [prefix + name for prefix, cls in classes.items() for name in dir(cls) if not name.startswith("_")]
    assert sorted(public) == sorted([*REPEATED, *SENT_ONCE, *" ".join(OTHERS.values()).split()])


async def with_asyncio(call: _Call, client: Any) -> object:
    """Returns the result of a call, or the first item of an iteration."""
    if inspect.isawaitable(begun := call(client)):
        return await begun
    if isinstance(begun, paxos.Subscription):
        async with begun:
            return None
    return await anext(begun)


async def with_thread(call: _Call, client: Any) -> object:
    def run() -> object:
        if isinstance(result := call(client), paxos.SyncSubscription):
            return result.close()
        return next(result) if hasattr(result, "__next__") else result

    return await asyncio.to_thread(run)


async def prepare(group: Any) -> None:
    await group.execute(Ledger.add("row"), **T)
    await group.create_group("old", kind="ledger", **T)


async def check_effects(client: Any, outcomes: dict[str, object], fault: str) -> None:
    errors = {name: outcome for name, outcome in outcomes.items() if isinstance(outcome, BaseException)}
    assert {name: error for name, error in errors.items() if name in REPEATED} == {}
    for name in ("execute", "execute_many", "tables.change"):
        assert await client.read(Ledger.get(name), **T) == 1
    await client.execute(Ledger.add("row"), **T)  # afterwards this node knows the newest groups
    assert [info.name for info in await client.groups() if info.kind == "ledger"] == ["new"]
    if fault != "stopping":  # such a node answers, or certainly refuses
        for name in SENT_ONCE.keys() & outcomes.keys():
            assert type(outcomes[name]) is paxos.OutcomeUnknown, name
        assert await client.read_many([Ledger.get("propose"), Ledger.get("propose_many")], **T) == [0, 0]


# ---- in the simulator, where the time is certain ----


async def break_node(sim: SimCluster, node: int, fault: str) -> None:
    """The node has been paused, so the calls are in flight."""
    await asyncio.sleep(0.1)
    if fault == "killed":
        await sim.crash(node)
    elif fault == "stopping":
        await sim.node(node).close()


def pause(sim: SimCluster, node: int, fault: str) -> None:
    sim.cluster.world.pause(node - 1, int((0.1 if fault == "stopping" else 1000) * 1e9))


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("lost", ["the client's follower", "the client's leader", "another leader", "a node's leader"])
def test_each_repeatable_call_is_answered_within_three_seconds(fault: str, lost: str) -> None:
    calls = {name: call for name, call in REPEATED.items() if name != "admin.backup"}  # it needs a real thread
    if lost.startswith("the client's"):
        calls |= SENT_ONCE

    async def timed(name: str, client: Any) -> object:
        begun = sim.now
        result = await with_asyncio(calls[name], client)
        assert sim.now - begun <= 3
        return result

    async def main() -> None:
        await prepare(sim.node(1))
        await asyncio.sleep(2)
        leader = (await sim.node(1).leader()).node_id
        follower, third = leader % 3 + 1, (leader + 1) % 3 + 1
        victim = follower if lost == "the client's follower" else leader
        first = victim if lost.startswith("the client's") else follower
        order = sorted((1, 2, 3), key=lambda node: node != first)
        clients = {name: sim.node(first) if lost == "a node's leader" else await sim.connect(*order) for name in calls}
        pause(sim, victim, fault)
        ending = asyncio.gather(*[timed(name, clients[name]) for name in calls], return_exceptions=True)
        await break_node(sim, victim, fault)
        await check_effects(await sim.connect(third), dict(zip(calls, await ending, strict=True)), fault)

    with SimCluster(Ledger, kinds={"ledger": Ledger}, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("leads", [False, True])
def test_repeatable_calls_leave_a_node_that_is_cut_off_from_the_others(leads: bool) -> None:
    calls = {name: call for name, call in REPEATED.items() if name != "admin.backup"}

    async def main() -> None:
        await prepare(sim.node(1))
        await asyncio.sleep(2)
        leader = (await sim.node(1).leader()).node_id
        victim, *others = sorted((1, 2, 3), key=lambda node: (node == leader) != leads)
        clients = {name: await sim.connect(victim, *others) for name in calls}
        sim.partition([victim], others)
        ending = asyncio.gather(*[with_asyncio(calls[name], clients[name]) for name in calls], return_exceptions=True)
        outcomes = dict(zip(calls, await asyncio.wait_for(ending, 8), strict=True))
        await check_effects(await sim.connect(others[0]), outcomes, "cut off")

    with SimCluster(Ledger, kinds={"ledger": Ledger}, seed=1) as sim:
        sim.run(main())


def test_a_read_leaves_a_node_that_is_cut_off_and_answers_other_calls() -> None:
    async def main() -> None:
        await prepare(sim.node(1))
        client = await sim.connect(1, 2, 3)
        sim.partition([1], [2, 3])
        read = asyncio.ensure_future(with_asyncio(REPEATED["read"], client))
        while not read.done():
            await client.status()
            await asyncio.sleep(0.3)
        await read

    with SimCluster(Ledger, kinds={"ledger": Ledger}, seed=1) as sim:
        sim.run(main())


def test_a_read_soon_leaves_a_follower_that_knows_no_leader() -> None:
    async def main() -> None:
        await prepare(sim.node(1))
        leader = (await sim.node(1).leader()).node_id
        victim, *others = sorted((1, 2, 3), key=lambda node: node == leader)
        client = await sim.connect(victim, *others)
        sim.partition([victim], others)
        read = client.read(GET)
        async for known in sim.node(victim).leaders():
            if known is None:
                break
        assert await asyncio.wait_for(read, 0.3) == 1

    with SimCluster(Ledger, kinds={"ledger": Ledger}, seed=1) as sim:
        sim.run(main())


def test_a_read_passes_all_nodes_of_a_minority() -> None:
    async def main() -> None:
        await prepare(sim.node(1))
        client = await sim.connect()
        sim.partition([1, 2], [3, 4, 5])
        assert await client.read(GET, timeout=6) == 1

    with SimCluster(Ledger, kinds={"ledger": Ledger}, nodes=5, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("left_out", [1, 2, 3])
@pytest.mark.parametrize(("name", "closes"), [("wait_ready", True), ("drop_group", False)])
def test_a_call_finds_the_majority_that_returns_after_it_has_tried_each_node(
    name: str, closes: bool, left_out: int
) -> None:
    async def main() -> None:
        await prepare(sim.node(1))
        client = await sim.connect(1, 2, 3)
        sim.partition([1], [2], [3])
        await asyncio.sleep(1)
        call = asyncio.ensure_future(with_asyncio(REPEATED[name], client))
        await asyncio.sleep(3.5)
        if closes:
            await sim.node(left_out).close()
        sim.heal()
        sim.partition([left_out], {1, 2, 3} - {left_out})
        await call

    with SimCluster(Ledger, kinds={"ledger": Ledger}, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("voters", [[2, 3, 4, 5, 6], [2]])
def test_a_read_leaves_nodes_that_fall_silent_together_unless_they_alone_have_its_group(voters: list[int]) -> None:
    """The client has idle connections to the nodes 2 and 3. It must not wait for each of them in turn."""

    async def main() -> None:
        client = await sim.connect(1)
        for node in 2, 3:
            await (await client.create_group(f"on {node}", kind="ledger", voters=[node])).read(GET)
        group = await client.create_group("a", kind="ledger", voters=voters)
        await group.read(GET)
        await asyncio.sleep(2)
        used = client._link.router.own("a")
        for node in {used.node_id, 3 if used.node_id == 2 else 2}:
            sim.cluster.world.pause(node - 1, 10 * 10**9)
        idle = [wire for wire in client._link.dialer.by_node().values() if wire is not used]
        reading = group.read(GET, timeout=30)
        await asyncio.sleep(2.2)
        assert not any(wire.open for wire in idle)
        assert [call.kind is Kind.LEFT for call in used.calls.values()] == [len(voters) > 1]
        assert await asyncio.wait_for(reading, 3 if len(voters) > 1 else 10) == 0

    with SimCluster(Ledger, kinds={"ledger": Ledger}, nodes=7, seed=1) as sim:
        sim.run(main())


def test_a_drop_ends_at_its_timeout_and_succeeds_if_its_group_is_gone() -> None:
    async def drop(id_: int) -> None:
        sim.node(1)._runtime.cluster.drop_group(done := sim.loop.create_future(), "old", 3, id_=id_)
        await asyncio.wait_for(done, 4)

    async def main() -> None:
        await prepare(sim.node(1))
        for _ in range(2):
            await drop(1)
        for node in 2, 3:
            await sim.crash(node)
        with pytest.raises((paxos.NotAvailable, paxos.OutcomeUnknown)):
            await drop(1)

    with SimCluster(Ledger, kinds={"ledger": Ledger}, seed=1) as sim:
        sim.run(main())


def test_a_create_that_other_drops_keep_overtaking_ends_at_its_timeout(net: Net) -> None:
    RemoteNode(net.connect()).create_group(done := Future[object](), "a", "kind", None, 2.8)
    for since in range(3):
        (sent,) = net.requests(1)
        assert b'"since":%d' % since in sent.args[0]
        sent.answer(b'{"group":0,"since":%d}' % (since + 1))
    assert outcome(done) == paxos.NotAvailable


@pytest.mark.parametrize("fault", FAULTS[:2])
def test_a_plan_is_asked_for_again_and_an_upgrade_is_not(fault: str) -> None:
    """``rebalance`` ends at its plan here, because a member is down. So it has reached another node."""

    async def main() -> None:
        client = await sim.connect(1, 2, 3)
        pause(sim, 1, fault)
        rebalance, upgrade = map(asyncio.ensure_future, (client.admin.rebalance(), client.admin.upgrade()))
        await break_node(sim, 1, fault)
        await asyncio.wait([rebalance], timeout=15)
        assert rebalance.done()
        assert not isinstance(rebalance.exception(), paxos.NotAvailable | paxos.OutcomeUnknown)
        await sim.crash(1)
        with pytest.raises(paxos.OutcomeUnknown):
            await upgrade

    with SimCluster(Ledger, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("call", ["create_group", "drop_group"])
@pytest.mark.parametrize("dropped_before", [False, True])
def test_a_late_attempt_undoes_no_later_call(call: str, dropped_before: bool) -> None:
    """The first attempt waits in the socket of a paused node, until the opposite call has ended."""

    async def main() -> None:
        await sim.node(2).create_group("other", kind="ledger")
        if dropped_before:
            await sim.node(2).drop_group("other")
        client = await sim.connect(1, 2, 3)
        steps: list[Callable[[], Awaitable[object]]] = [
            lambda: client.create_group("a", kind="ledger"),
            lambda: client.drop_group("a"),
        ]
        if call == "drop_group":
            await steps[0]()
            steps.reverse()
        held: list[bytes] = []
        carry = sim.connections.carry

        def hold_last_attempt(source: Any, data: bytes) -> None:
            if (
                not held
                and call.replace("_", "").upper().encode() in data
                and (not dropped_before or b'"since":0' not in data)
            ):
                held.append(data)
                source.peer.silence()
            else:
                carry(source, data)

        sim.connections.carry = hold_last_attempt  # type: ignore[method-assign]
        for step in steps:
            await step()
        before = {info.name: info.id for info in await client.groups()}
        (await sim.connect(1))._link.router.home.own.transport.write(*held)
        await asyncio.sleep(5)
        assert {info.name: info.id for info in await client.groups()} == before
        assert ("a" in before) == (call == "drop_group")

    with SimCluster(Ledger, kinds={"ledger": Ledger}, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("call", ["create_group", "drop_group", "drop_data"])
@pytest.mark.parametrize("then", ["a restore", "a refusal", "a close"])
def test_a_change_in_doubt_stays_in_its_cluster_and_is_never_called_refused(net: Net, call: str, then: str) -> None:
    node, done = RemoteNode(net.connect("ab")), Future[object]()
    if call == "create_group":
        node.create_group(done, "a", "kind", None, 9)
    elif call == "drop_group":
        node.drop_group(done, 9, name="a", force=False)
        net.request().answer(b"7")
    else:
        node.rpcs.drop_data(done, 9, tickets=[])
    net.nodes["b"] = RESTORED if then == "a restore" else FIRST
    (first := net.request()).socket.abort()
    if then == "a close":
        net.advance()
        net.inside(net.link.end)
    for again in net.requests(0.1):
        assert (then, again.args) == ("a refusal", first.args)
        again.answer(paxos.ChangeRefused("no"))
    assert outcome(done) == paxos.OutcomeUnknown


# ---- real processes ----


@pytest.mark.processes
@pytest.mark.parametrize(
    ("fault", "threads"),
    [("silent", True), *long_cases(("silent", False), *product(FAULTS[1:], (True, False)))],
)
def test_each_call_survives_the_loss_of_a_real_leader(fault: str, threads: bool, make_cluster: MakeCluster) -> None:
    calls = REPEATED | SENT_ONCE

    async def connect(stack: AsyncExitStack, name: str, addresses: list[str]) -> Any:
        if not threads:
            return await stack.enter_async_context(paxos.connect(addresses, **T))
        client = stack.enter_context(paxos.connect_sync(addresses, **T))
        if name in ("execute", "read"):  # these then use the direct connection
            direct = client._thread._made.direct
            wait_until(lambda: (client.execute(Ledger.add("row"), **T), direct._idle)[1], "the direct connection")
            direct._shared_until = 0.0
        return client

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(calls)))
        async with AsyncExitStack() as stack:
            first = await stack.enter_async_context(paxos.connect([node.serve for node in cluster], **T))
            await prepare(first)
            leader = await first.leader()
            victim, *others = sorted(cluster, key=lambda node: leader is None or node.id != leader.node_id)
            clients = {name: await connect(stack, name, [node.serve for node in (victim, *others)]) for name in calls}
            victim.pause()
            run = with_thread if threads else with_asyncio
            ending = {name: asyncio.ensure_future(run(calls[name], clients[name])) for name in calls}
            if fault != "silent":
                await asyncio.to_thread(
                    wait_until, lambda: all(map(is_sent, ending, clients.values(), strict=False)), "all are sent"
                )
                victim.process.send_signal(signal.SIGKILL if fault == "killed" else signal.SIGTERM)
                victim.resume()
            outcomes = await asyncio.gather(*ending.values(), return_exceptions=True)
            checker = await stack.enter_async_context(paxos.connect(others[0].serve, **T))
            await check_effects(checker, dict(zip(calls, outcomes, strict=True)), fault)

    def is_sent(name: str, client: Any) -> bool:
        link = client._thread._made.link if threads else client._link
        return name in REPEATED or link.router.home.own is None or bool(link.router.home.own.calls)

    app = "tests.support.ledger_app:Ledger"
    cluster = make_cluster(arguments=[f"--set=state_machine={app}", f"--set=kinds=ledger={app}"])
    asyncio.run(main())
