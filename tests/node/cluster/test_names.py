"""A name never stands for two groups: drops, and calls at nodes whose table of groups is out of date (rules 41 and 42)."""

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

import paxos
from failing import Sum
from handles import leads
from marks import long_cases
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.group_table import GroupTable
from paxos.group.system.records import BeginDrop, CreateGroup, DropGroup, KnownKinds
from paxos.group.tasks.completion import Completion
from paxos.node.cluster.lookups import Lookups, Reference
from paxos.recipes import run_on_leader
from paxos.testing import SimCluster
from ports import free_ports
from user_machines import Account

pytestmark = pytest.mark.slow


class ThreadSum(Sum):
    own_thread = True


class Echo(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        if not value:
            raise ZeroDivisionError
        return value[:9]

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        pass

    def restore(self, reader: paxos.SnapshotReader) -> None:
        pass


KINDS: dict[str, Any] = {"account": Account, "thread": ThreadSum, "echo": Echo}


def simulate(story: Callable[[SimCluster], Coroutine[Any, Any, None]], nodes: int = 3, **options: Any) -> None:
    with SimCluster(Account, kinds=KINDS, nodes=nodes, **options) as sim:
        sim.run(story(sim))


async def until(sim: SimCluster, condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await sim.sleep(0.05)


async def shop_on_3_to_5(sim: SimCluster, kind: str = "account") -> paxos.Group:
    """Makes a group whose leader is node 4, with a lease. Returns its handle there."""
    shop = await sim.node(4).create_group("shop", kind=kind, voters=[3, 4, 5])
    await shop.execute(Account.add(100) if kind == "account" else b"100")
    if (leader := await shop.leader()) and leader.node_id != 4:
        await sim.node(leader.node_id).group("shop").admin.transfer(4)
    await until(sim, lambda: leads(shop))
    await shop.admin.set_lease(1)
    return shop


async def works(group: paxos.Group, kind: str = "account") -> list[object]:
    """Returns the results of all calls that still succeed."""
    get, add = (Account.get(), Account.add(0)) if kind == "account" else (None, b"0")
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: group.read(get, consistency="lease"), lambda: group.read(get),
        lambda: group.propose(add), lambda: group.execute(add, timeout=5),
    ]  # fmt: skip
    results = []
    for call in calls:
        try:
            results.append(await call())
        except paxos.Refused, paxos.OutcomeUnknown:
            continue
    return results


@pytest.mark.long
def test_a_name_is_not_free_while_cut_off_nodes_can_use_its_group() -> None:
    async def story(sim: SimCluster) -> None:
        old = await shop_on_3_to_5(sim)
        sim.partition([1, 2, 3], [4, 5])
        await sim.sleep(3)
        with pytest.raises(
            paxos.OutcomeUnknown, match=r"nodes \[3, 4, 5\] .* force=True. The risk: .* writes that are lost"
        ):
            await sim.node(1).drop_group("shop", timeout=3)
        with pytest.raises(paxos.ChangeRefused, match="being dropped"):
            await sim.node(1).create_group("shop", kind="account", voters=[1, 2, 3], timeout=2)
        assert await works(old) == [100] * 4
        # The mark is in checkpoints, and the drop needs neither its caller nor a node that has seen it begin.
        for node in (1, 2, 3):
            await sim.node(node).admin.checkpoint()
            await sim.crash(node)
        for node in (2, 3):
            await sim.start(node)
        assert [group.dropping for group in await sim.node(2).groups()] == [True]
        sim.heal()
        await until(sim, lambda: not any(node.groups().result() for node in sim.nodes))
        assert await works(old) == []

    simulate(story, 5)


@pytest.mark.parametrize("kind", ["account", "thread"])
def test_nodes_that_do_not_hear_of_a_drop_cannot_use_the_group(kind: str) -> None:
    """Nodes 4 and 5 are a majority of the group, and hear only of the tombstone. They do not forget it at a restart."""

    async def story(sim: SimCluster) -> None:
        old = await shop_on_3_to_5(sim, kind)
        assert await works(old, kind) == [100] * 4
        if not leads(sim.node(1)):
            await (sim.leader() or sim.node(1)).admin.transfer(1)
        sim.partition([1, 2], [4, 5])
        await sim.node(1).drop_group("shop")
        new = await sim.node(1).create_group("shop", kind="account", voters=[1, 2, 3])
        assert await new.execute(Account.add(1)) == 1
        sim.partition([1, 2, 3], [4, 5])
        assert [group.id for group in await sim.node(4).groups()] == [1]
        assert await works(old, kind) == []
        for node in (4, 5):
            await sim.crash(node)
            await sim.start(node)
        await sim.sleep(3)
        assert await works(sim.node(5).group("shop"), kind) == []

    simulate(story, 5)


def test_a_late_record_does_not_drop_a_new_group() -> None:
    table, create = GroupTable(), CreateGroup("a", "account", [(1, "01" * 16)], True)
    for record in (KnownKinds(1, ("account",)), create, BeginDrop("a"), DropGroup("a", 1), create, DropGroup("a", 1)):
        table.change(0, record)
    assert (list(table.rows), table.dropping) == ([2], {})


@pytest.mark.long
def test_a_forced_drop_needs_no_node_of_the_group() -> None:
    async def story(sim: SimCluster) -> None:
        await sim.node(3).create_group("shop", kind="account", voters=[3])
        await sim.crash(3)
        await sim.sleep(3)
        with pytest.raises(paxos.OutcomeUnknown):
            await sim.node(1).drop_group("shop", timeout=1)
        await sim.node(1).drop_group("shop", force=True)
        new = await sim.node(2).create_group("shop", kind="account", voters=[1, 2])
        assert await new.execute(Account.add(1)) == 1

    simulate(story)


@pytest.mark.parametrize("log_is_cut", [False, *long_cases(True)])
def test_a_group_that_has_failed_on_all_nodes_is_dropped_without_force(log_is_cut: bool) -> None:
    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (ZeroDivisionError,)
        group = await sim.node(1).create_group("a", kind="echo")
        with pytest.raises(paxos.StateMachineFailed):
            await group.propose(b"")
        await until(sim, lambda: all(node.group("a").status().result().state_machine_error for node in sim.nodes))
        if log_is_cut:
            other = await sim.node(1).create_group("other", kind="echo")
            while not all(node.group("a").status().result().first_instance for node in sim.nodes):
                await other.execute(bytes(30_000))
            for node in (1, 2, 3):
                await sim.crash(node)
                await sim.start(node)
        await sim.node(2).drop_group("a", timeout=20)
        assert await (await sim.node(1).create_group("a", kind="echo")).propose(b"x") == b"x"

    simulate(
        story, log_budget=1 << 20, tuning=paxos.Tuning(segment_bytes=1 << 17, batch_bytes=1 << 15), max_value=1 << 15
    )


def test_a_node_that_lags_sees_each_create_and_drop() -> None:
    async def story(sim: SimCluster) -> None:
        async def without_node_3(*changes: Callable[[], Awaitable[object]]) -> paxos.Group:
            sim.partition([1, 2], [3])
            await sim.sleep(3)
            for change in changes:
                await change()
            return sim.node(3).group("a")

        def create() -> Awaitable[paxos.Group]:
            return sim.node(1).create_group("a", kind="account")

        def drop() -> Awaitable[None]:
            return sim.node(2).drop_group("a")

        await sim.node(1).create_group("other", kind="account")
        first = await without_node_3(create)
        with pytest.raises(paxos.UnknownGroup):
            await first.read(Account.get(), consistency="stale")
        with pytest.raises(paxos.NotAvailable, match="must ask the first group"):
            await first.read(Account.get(), timeout=1)
        in_order = [first.propose(Account.add(amount), timeout=20) for amount in (1, 10, 100)]
        sim.heal()
        assert await asyncio.gather(*in_order) == [1, 11, 111]

        second = await without_node_3(drop, create)
        of_old, of_new = first.read(Account.get(), timeout=20), second.read(Account.get(), timeout=20)
        sim.heal()
        assert await of_new == 0
        with pytest.raises(paxos.UnknownGroup, match="'a' has been dropped"):
            await of_old

        third = await without_node_3(drop)
        of_none = third.read(Account.get(), timeout=20)
        sim.heal()
        with pytest.raises(paxos.UnknownGroup):
            await of_none

        await without_node_3(create)
        sim.heal()
        assert await third.read(Account.get(), timeout=20) == 0  # this handle has never had a group
        await without_node_3(drop, create)
        sim.heal()
        await sim.node(3).drop_group("a")

    simulate(story)


def test_calls_that_wait_at_a_lagging_node_keep_their_order_and_their_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node learns of the groups long before its first question is answered. Clients name the id of their group."""
    catch_up = Lookups._catch_up
    begun: list[tuple[int, int]] = []  # the number of each call, and the id of its group

    async def slowly(self: Lookups, call: Any) -> None:
        await self._tasks.sleep(1)
        await catch_up(self, call)

    async def story(sim: SimCluster) -> None:
        calls: list[asyncio.Future[object]] = []

        def call(id_: int) -> None:
            number = len(calls)
            calls.append(asyncio.get_running_loop().create_future())

            def begin(group: GroupRuntime, completion: Completion, left: float) -> None:
                begun.append((number, group.id))
                completion.set_result(None)

            sim.node(3)._runtime.lookups.call(Reference("a", id_), calls[-1], 30, begin)

        await sim.node(1).create_group("other", kind="account")
        sim.partition([1, 2], [3])
        await sim.sleep(3)
        await sim.node(1).create_group("a", kind="account")
        await sim.node(1).drop_group("a")
        await sim.node(1).create_group("a", kind="account")
        monkeypatch.setattr(Lookups, "_catch_up", slowly)
        for id_ in (0, 2, 3):
            call(id_)
        sim.heal()
        await until(sim, lambda: [group.id for group in sim.node(3).groups().result()] == [1, 3])
        assert begun == []
        call(0)
        call(0)
        ends = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(end) for end in ends if end is not None] == [paxos.UnknownGroup, paxos.Overloaded]
        assert begun == [(0, 3), (2, 3), (3, 3)]

    monkeypatch.setattr("paxos.node.cluster.lookups.MAX_WAITING_READS", 4)
    simulate(story)


@pytest.mark.parametrize("call", ["checkpoint", "transfer", "set_lease", "run_on_leader"])
def test_calls_that_need_no_majority_also_see_a_new_group(call: str) -> None:
    async def job(token: int) -> None:
        pass

    async def story(sim: SimCluster) -> None:
        await sim.node(1).create_group("other", kind="account")
        sim.partition([1, 2], [3])
        await sim.sleep(3)
        await (await sim.node(1).create_group("a", kind="account")).execute(Account.add(1))
        group = sim.node(3).group("a")
        calls: dict[str, Callable[[], Coroutine[Any, Any, object]]] = {
            "checkpoint": group.admin.checkpoint,
            "transfer": lambda: group.admin.transfer(1, timeout=20),
            "set_lease": lambda: group.admin.set_lease(1, timeout=20),
            "run_on_leader": lambda: run_on_leader(group, job),
        }
        task = asyncio.create_task(calls[call]())
        await sim.sleep(0.1)
        sim.heal()
        await asyncio.wait([task], timeout=5)
        assert not task.done() or not isinstance(task.exception(), paxos.UnknownGroup)
        assert task.done() or call == "run_on_leader"

    simulate(story)


def test_a_removed_node_serves_no_group_that_was_given_up() -> None:
    """The node is the only voter of the group, and would never hear that a new group has the name."""

    async def story(sim: SimCluster) -> None:
        old = await sim.node(3).create_group("a", kind="account", voters=[3])
        await old.execute(Account.add(1))
        sim.partition([1, 2], [3])
        await sim.sleep(3)
        await sim.node(1).admin.remove(3, give_up=["a"], timeout=20)
        sim.heal()
        await sim.sleep(15)
        for _ in range(2):
            with pytest.raises(paxos.NotAvailable, match="node 3 has been removed"):
                await old.propose(Account.add(1))
            with pytest.raises(paxos.NotAvailable, match="node 3 has been removed"):
                await old.read(Account.get())
            await sim.crash(3)
            await sim.start(3)
            await sim.sleep(15)
            old = sim.node(3).group("a")

    simulate(story)


def test_a_copy_of_a_replaced_incarnation_does_not_lead_a_group_alone() -> None:
    """Rules 10 and 31. The safety checker fails the run if the copy chooses a second value for an instance."""

    async def story(sim: SimCluster) -> None:
        group = await sim.node(3).create_group("a", kind="account", voters=[3])
        await group.execute(Account.add(1))
        copy = sim.cluster.world.snapshot(2)
        await group.execute(Account.add(10))
        await sim.crash(3)
        sim.cluster.world.wipe(2)
        node = await sim.start(3)
        await until(sim, lambda: node.status().result().votes)
        await sim.crash(3)
        sim.cluster.world.restore(2, copy)
        await sim.start(3)
        await sim.sleep(5)
        with pytest.raises(paxos.NotAvailable, match="has taken the place of node 3"):
            await sim.node(3).group("a").read(Account.get())

    simulate(story)


def test_a_known_group_works_without_the_first_group() -> None:
    async def story(sim: SimCluster) -> None:
        await (await sim.node(1).create_group("a", kind="account", voters=[1])).execute(Account.add(1))
        sim.partition([1], [2, 3])
        await sim.sleep(3)
        assert await sim.node(1).group("a").propose(Account.add(1)) == 2
        assert await sim.node(1).group("a").read(Account.get()) == 2

    simulate(story)


def test_handles_and_keys_do_not_work_in_a_new_group() -> None:
    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        old = await node.create_group("a", kind="echo")
        unused = node.group("a")
        await old.execute(b"old", key="k")
        await node.drop_group("a")
        new = await node.create_group("a", kind="echo")
        await new.execute(b"new", key="k")  # the old group would raise KeyReused
        for handle in (old, unused):
            with pytest.raises(paxos.UnknownGroup, match="'a' has been dropped"):
                await handle.propose(b"x")

    simulate(story)


#: The calls of a handle. Each works in a group of the kind "account" whose leader is this node.
CALLS: dict[str, Callable[[paxos.Group], object]] = {
    "propose": lambda group: group.propose(Account.add(1)),
    "propose_many": lambda group: group.propose_many([Account.add(1)]),
    "execute": lambda group: group.execute(Account.add(1)),
    "read": lambda group: group.read(Account.get()),
    "read_many": lambda group: group.read_many([Account.get()]),
    "stale read": lambda group: group.read(Account.get(), consistency="stale"),
    "set_key_lifetime": lambda group: group.admin.set_key_lifetime(100),
    "set_event_limit": lambda group: group.admin.set_event_limit(1 << 20),
    "set_quota": lambda group: group.admin.set_quota(1 << 20),
    "set_key_limit": lambda group: group.admin.set_key_limit(1000),
    "abandon": lambda group: group.abandon("key"),
    "resume": lambda group: group.admin.resume(),
    "reset_time": lambda group: group.admin.reset_time(),
    "wait_ready": lambda group: group.wait_ready(5),
    "set_lease": lambda group: group.admin.set_lease(0),
    "checkpoint": lambda group: group.admin.checkpoint(),
    "status": lambda group: group.status().result(),
    "leader": lambda group: group.leader().result(),
}


def test_any_first_call_binds_a_handle_that_is_older_than_its_group() -> None:
    """No later call of the handle reaches the next group with this name."""

    async def call(name: str, group: paxos.Group) -> None:
        if inspect.isawaitable(result := CALLS[name](group)):
            await result

    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        # `status` and `leader` may describe a dropped group.
        handles = {(first, later): node.group("a") for first in CALLS for later in list(CALLS)[:-2]}
        await (await node.create_group("a", kind="account")).execute(Account.add(1))
        for (first, _), handle in handles.items():
            await call(first, handle)
        await node.drop_group("a")
        await (await node.create_group("a", kind="account")).execute(Account.add(1))
        reached = []
        for (first, later), handle in handles.items():
            with contextlib.suppress(paxos.UnknownGroup):
                await call(later, handle)
                reached.append((first, later))
        assert reached == []

    simulate(story, 1)


def test_threads_and_clients_see_creates_and_drops(tmp_path: Path) -> None:
    cluster = {id_: f"127.0.0.1:{port}" for id_, port in enumerate(free_ports(2), 1)}

    def opened(id_: int) -> paxos.SyncNode:
        serve = f"unix:{tmp_path}/s{id_}"
        return paxos.SyncNode.open(tmp_path / str(id_), node_id=id_, cluster=cluster, kinds=KINDS, serve=serve)

    with opened(1) as one, opened(2) as two, paxos.connect_sync(f"unix:{tmp_path}/s2") as client:
        old: list[paxos.SyncGroup] = []
        for _ in range(3):
            handles: list[paxos.SyncGroup] = [two.group("a"), client.group("a")]
            for handle in handles:
                with pytest.raises(paxos.UnknownGroup, match="no group 'a'"):
                    handle.read(Account.get(), timeout=60)
            one.create_group("a", kind="account", timeout=60)
            assert [handle.execute(Account.add(1), timeout=60) for handle in handles] == [1, 2]
            for handle in old:
                with pytest.raises(paxos.UnknownGroup, match="'a' has been dropped"):
                    handle.propose(Account.add(1), timeout=60)
            old += [*handles, client.group("a")]
            assert old[-1].read(Account.get(), consistency="stale") == 2
            one.drop_group("a", timeout=60)
