"""Each group records the classes of its nodes, and the newest class that fits its rows leads it (rule 89)."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

import paxos
from nodes import DEADLINE, book
from paxos.group.calls.proposals import Proposals
from paxos.group.system.records import ASK_TIME, NewEpoch, SchemaStep
from paxos.node.cluster.known_schemas import KnownSchemas
from paxos.node.cluster.versions import Versions
from paxos.node.status.node_statistics import take_snapshot
from paxos.remote.metrics.health import Health, health_in
from paxos.testing import SimCluster
from paxos.typed.releases import eligibility, row_scan
from paxos.typed.tentative import Tentative
from process_cluster import wait_until

pytestmark = pytest.mark.slow

GROUPS = "", "near"
both_groups = pytest.mark.parametrize("group", GROUPS)


@dataclass
class Person:
    name: str


class Old(paxos.Replicated):
    people: paxos.Table[int, Person]
    notes: paxos.Table[int, str | None]

    @paxos.command
    def put(self, key: int, name: str | None) -> str:
        """Returns the class of the leader."""
        self.people[key], self.notes[key] = Person(name or "secret"), name
        return type(self).__name__

    @paxos.command
    def fill(self, count: int) -> None:
        for key in range(100, 100 + count):
            self.people[key] = Person(str(key))

    @paxos.query
    def count(self) -> int:
        return len(self.people)


class Unique(Old):
    by_name = paxos.Index[Person]("people", "name", unique=True)

    @paxos.query
    def count(self) -> int:
        return len([*self.by_name.values()])


class Narrow(Old):
    notes: paxos.Table[int, str]


class Larger(Old):
    @paxos.command
    def more(self) -> None:
        pass


class Noted(Old):
    motto: str = ""


def health_of(node: paxos.Node) -> Health:
    return health_in(take_snapshot(node._runtime, named=True), node._runtime)


class Shops(SimCluster):
    """The first group and the group "near" begin with one row, and node 1 leads them."""

    def __init__(self, first: type = Old, **options: Any) -> None:
        super().__init__(first, kinds={"shop": first}, seed=1, **options)

    def play(self, story: Callable[[Shops], Awaitable[None]]) -> None:
        async def run() -> None:
            await self.node(1).create_group("near", kind="shop", timeout=30)
            for name in GROUPS:
                await self.put(name, 0, "a")
                if (leader := self.leader_of(name)) != 1:
                    await self.at(leader, name).admin.transfer(1)
            await story(self)

        with self:
            self.run(run())

    def at(self, node: int, group: str) -> Any:
        return self.node(node).group(group) if group else self.node(node)

    def runtime(self, node: int, group: str) -> Any:
        runtime = self.node(node)._runtime
        return runtime.groups.get(group) if group else runtime.first

    def leader_of(self, group: str) -> int:
        return self.runtime(1, group).leadership.leader_id

    def recorded(self, group: str) -> int:
        return len(self.runtime(1, group).applier.machines.system.replication.states[0].classes)

    def alarmed(self, node: int, cause: str = "schema-refused") -> list[str]:
        alarms = self.node(node)._runtime.survey.own_facts(0).alarms
        return [each.group or "" for each in alarms if each.active and each.cause == cause]

    async def install(self, node: int, code: type) -> paxos.Node:
        return await self.deploy(node, code, kinds={"shop": code})

    async def roll(self, code: type, *nodes: int) -> None:
        for node in nodes:
            await (await self.install(node, code)).wait_ready(30)

    async def put(self, group: str, key: int = 1, name: str | None = "b", node: int = 1) -> Any:
        return await self.at(node, group).execute(Old.put(key, name))

    async def spoil(self, group: str) -> None:
        """Adds rows that fit neither ``Unique`` nor ``Narrow``."""
        await self.put(group, 1, None)
        await self.put(group, 2, "secret")


def test_the_newest_class_leads_when_its_node_is_ready_and_a_rollback_is_a_restart() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Unique, 3)
        assert [await sim.put(name) for name in GROUPS] == ["Unique"] * 2
        assert [sim.recorded(name) for name in GROUPS] == [2, 2]
        await sim.roll(Old, 3)
        await sim.sleep(1)
        assert [await sim.put(name, 2) for name in GROUPS] == ["Old"] * 2  # the unique index has gone
        assert [sim.recorded(name) for name in GROUPS] == [1, 1]

    Shops().play(story)


def test_a_node_is_not_ready_while_the_kind_lists_its_previous_class() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Larger, 3)
        with mock.patch.object(Versions, "_must_report", return_value=False):
            node = await sim.install(2, Larger)
            with pytest.raises(paxos.NotAvailable, match="has not recorded"):
                await node.wait_ready(3)
        await sim.roll(Larger, 2)

    Shops().play(story)


def test_the_balancer_and_a_closing_node_keep_the_groups_at_the_newest_class() -> None:
    async def story(sim: Shops) -> None:
        names = [f"g{number}" for number in range(6)]
        await asyncio.gather(*[sim.node(1).create_group(name, kind="shop") for name in names])
        await sim.roll(Larger, 3)
        leaders = [sim.runtime(1, name).leadership.now for name in names]
        await sim.sleep(25)
        assert [sim.runtime(1, name).leadership.now for name in names] == leaders
        assert {each.node_id for each in leaders} == {3}
        await sim.roll(Larger, 2)
        await asyncio.gather(*[sim.put(name) for name in names])
        await sim.sleep(0.2)
        await sim.node(3).close()
        assert {await sim.put(name) for name in names} == {"Larger"}

    Shops().play(story)


def test_the_class_counts_before_the_priority_unless_that_is_0(tmp_path: Path) -> None:
    opened = partial(paxos.SyncNode.open, cluster=book(3))

    def start(node: int, code: type, priority: int) -> paxos.SyncNode:
        return opened(tmp_path / str(node), node_id=node, state_machine=code, priority=priority)

    def leading() -> str:
        return str(first.execute(Old.put(0, "a"), timeout=DEADLINE))

    with start(1, Old, 1000) as first, start(2, Old, 1):
        with start(3, Old, 1) as third:
            third.wait_ready(DEADLINE)
        with mock.patch.object(eligibility, "HAND_OVER_SECONDS", 2), start(3, Larger, 0) as third:
            third.wait_ready(DEADLINE)
            assert leading() == "Old"
        with start(3, Larger, 1):
            wait_until(lambda: leading() == "Larger", "the newer class leads")


@both_groups
@pytest.mark.parametrize("code", [Unique, Narrow])
def test_a_group_whose_rows_refuse_a_class_stays_with_the_older_one(group: str, code: type) -> None:
    async def story(sim: Shops) -> None:
        await sim.spoil(group)
        node = await sim.install(3, code)
        with pytest.raises(paxos.SchemaDiffers, match=f"{group}.*stored data refuse.*(by_name|notes)"):
            await node.wait_ready(30)
        await sim.sleep(70)
        health = health_of(node)
        assert "refused" in health.reason
        assert group in health.reason
        assert "secret" not in health.reason
        assert sim.alarmed(3) == [group]
        for name in GROUPS:
            assert await sim.put(name, 3, "c", node=3) == ("Old" if name == group else code.__name__)
        await sim.put(group, 1, "b")
        await sim.sleep(4)
        assert await sim.put(group) == code.__name__
        assert (sim.alarmed(3), health_of(node).ready) == ([], True)

    Shops().play(story)


@both_groups
def test_a_client_reads_elsewhere_and_no_read_uses_an_unfinished_index(group: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.spoil(group)
        await sim.install(3, Unique)
        await sim.sleep(3)
        for consistency in "linearizable", "stale":
            with pytest.raises(paxos.NotAvailable, match="by_name"):
                await sim.at(3, group).read(Old.count(), consistency=consistency, timeout=1)
        async with await sim.connect(3, 1) as client:
            assert await (client.group(group) if group else client).read(Old.count(), timeout=0.5) == 3

    Shops().play(story)


def test_a_leader_that_is_not_eligible_hands_over_at_the_first_call() -> None:
    async def story(sim: Shops) -> None:
        await sim.spoil("")
        await sim.install(3, Narrow)
        await sim.sleep(3)
        await sim.node(1).admin.transfer(3)
        await sim.sleep(0.2)
        assert await sim.node(1).execute(Old.put(5, "e"), timeout=0.4) == "Old"

    Shops().play(story)


@both_groups
def test_without_an_eligible_node_calls_fail_with_the_reason_and_the_previous_release_helps(group: str) -> None:
    async def story(sim: Shops) -> None:
        await sim.spoil(group)
        for node in 1, 2, 3:
            await sim.install(node, Narrow)
        with pytest.raises((paxos.NotAvailable, paxos.OutcomeUnknown), match=r"notes.*previous release"):
            await sim.put(group)
        await sim.roll(Old, 2)
        assert await sim.put(group) == "Old"

    Shops().play(story)


def test_a_rollback_is_not_refused_by_the_rows_of_the_newer_class() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Old, 1, 2, 3)
        await sim.spoil("near")
        for node in 1, 2, 3:
            await sim.at(node, "near").admin.checkpoint()
        await sim.roll(Narrow, 1, 2, 3)
        assert await sim.put("near", 3) == "Narrow"
        await sim.roll(Narrow, 1, 2, 3)  # a restart, with failovers
        await sim.sleep(1)
        assert [sim.alarmed(node, "rows-do-not-fit") for node in (1, 2, 3)] == [["near"]] * 3
        await sim.put("near", 1, "corrected")
        await sim.sleep(3)
        assert sim.alarmed(1, "rows-do-not-fit") == []

    Shops(Narrow).play(story)


def test_the_old_nodes_raise_their_alarm_only_when_the_canary_is_gone() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Old, 3)
        await sim.spoil("near")
        await sim.sleep(3)
        assert sim.alarmed(1, "rows-do-not-fit") == []
        await sim.crash(3)
        assert await sim.put("near", 3) == "Narrow"
        await sim.sleep(1)
        assert sim.alarmed(1, "rows-do-not-fit") == ["near"]

    Shops(Narrow).play(story)


def test_a_drop_after_a_rollback_does_not_stop_the_group() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Noted, 3)
        await sim.spoil("near")
        await sim.roll(Narrow, 3)
        admin = sim.node(1).admin
        await admin.drop_data(await admin.unused_data())  # the kind forgets the newest class that has led
        assert await sim.put("near", 3) == "Narrow"

    Shops(Narrow).play(story)


@both_groups
@pytest.mark.parametrize(("count", "nodes"), [(3, [3]), (3, [1, 2, 3]), (1, [1])])
def test_the_rows_are_checked_at_each_deployment(group: str, count: int, nodes: list[int]) -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Narrow, *nodes)
        await sim.roll(Old, *nodes)
        await sim.spoil(group)
        with pytest.raises(paxos.SchemaDiffers, match="stored data refuse"):
            await sim.roll(Narrow, 1)

    Shops(nodes=count).play(story)


def test_a_refused_release_is_no_rollback_until_it_has_passed() -> None:
    async def story(sim: Shops) -> None:
        await sim.spoil("near")
        for _ in range(2):
            with pytest.raises(paxos.SchemaDiffers, match="stored data refuse"):
                await sim.roll(Narrow, 3)
            await sim.roll(Larger, 3, 2, 1)

    Shops().play(story)


def test_a_failover_to_the_last_old_node_does_not_stop_the_deployment() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Narrow, 3, 2)
        await sim.node(sim.leader_of("")).admin.transfer(1)
        await sim.spoil("")
        for node in 2, 3:
            await sim.crash(node)
        for node in 1, 2, 3:
            await sim.install(node, Narrow)
        assert await sim.put("", 3) == "Narrow"

    Shops().play(story)


def test_the_advice_for_duplicates_in_a_rollback_works() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Old, 1, 2, 3)
        await sim.sleep(1)
        await sim.spoil("")
        for node in 1, 2, 3:
            await sim.install(node, Unique)
        with pytest.raises(paxos.SchemaDiffers, match=r"by_name.*start the newer release again"):
            await sim.node(3).wait_ready(30)
        await sim.roll(Old, 1)
        assert await sim.put("") == "Old"
        await sim.roll(Unique, 1)
        assert await sim.put("") == "Unique"

    Shops(Unique).play(story)


def test_an_old_copy_of_the_classes_does_not_turn_a_rollback_into_a_deployment() -> None:
    async def story(sim: Shops) -> None:
        await sim.crash(3)
        for node in 1, 2:
            await sim.install(node, Old)
        await sim.node(2).wait_ready(30)
        await sim.spoil("near")
        with mock.patch.object(KnownSchemas, "_refresh"):
            node = await sim.start(3)
            await sim.sleep(5)
            assert sim.alarmed(3) == []
        await node.wait_ready(30)

    Shops(Narrow).play(story)


def test_a_leader_fills_its_own_index_while_calls_wait() -> None:
    async def story(sim: Shops) -> None:
        await sim.node(1).execute(Old.fill(5000))
        for node in 1, 2, 3:
            await sim.crash(node)
        await asyncio.gather(*[sim.install(node, Unique) for node in (1, 2, 3)])
        assert await sim.node(1).propose(Old.put(1, "b")) == "Unique"
        assert await sim.node(2).read(Old.count()) == 5002

    # A schema step overtakes only the calls that Python has got, and the engine gives it at most `batch_bytes` of them.
    Shops(tuning=paxos.Tuning(batch_bytes=4096)).play(story)


def test_a_node_shows_the_index_that_it_waits_for_and_the_next_leader_fills_it() -> None:
    async def story(sim: Shops) -> None:
        with mock.patch.object(Tentative, "do_backfill_page", side_effect=MemoryError):
            node = await sim.install(3, Unique)
            with pytest.raises(paxos.NotAvailable, match=r"not ready within 3 s.*by_name"):
                await node.wait_ready(3)
            assert "by_name" in health_of(node).reason
            assert "by_name" in node._runtime.survey.own_facts(0).troubles[0]
            assert await sim.put("") == "Old"
            await sim.crash(1)
        await node.wait_ready(30)
        assert await node.read(Old.count()) == 2

    Shops(on_alarm=bool).play(story)


@pytest.mark.parametrize("record", [SchemaStep.PREFIX, ASK_TIME], ids=["schema step", "time"])
def test_a_failed_request_is_repeated_without_any_news(record: bytes) -> None:
    request = Proposals.request_write_set

    def refuse(self: Proposals, answered: Any, timeout: float, data: bytes) -> None:
        if data.startswith(record):
            raise paxos.Overloaded("too many proposals wait")
        request(self, answered, timeout, data)

    async def story(sim: Shops) -> None:
        with mock.patch.object(Proposals, "request_write_set", refuse):
            await sim.install(1, with_timer(0) if record == ASK_TIME else Larger)
            await sim.sleep(10)
        await sim.sleep(1)
        assert await sim.node(1).read(Old.count()) == (0 if record == ASK_TIME else 1)

    Shops(with_timer(None), nodes=1).play(story)


def test_a_sleeping_group_learns_that_a_long_check_has_passed() -> None:
    async def story(sim: Shops) -> None:
        with mock.patch.multiple(row_scan, check_rows=lambda *_: range(5), PAGE_PAUSE_SECONDS=5):
            await sim.roll(Narrow, 3)
        assert sim.leader_of("near") == 3

    Shops().play(story)


def test_a_new_rank_wakes_a_sleeping_group() -> None:
    async def story(sim: Shops) -> None:
        await sim.sleep(30)  # the group falls asleep
        follower = 2 if sim.leader_of("near") == 3 else 3
        sim.runtime(follower, "near").leader_work.eligibility._host.set_rank(9)
        await sim.sleep(5)
        assert sim.leader_of("near") == follower

    Shops().play(story)


def test_writes_do_not_make_a_failed_scan_run_all_the_time() -> None:
    def scan(*_: object) -> Iterator[None]:
        yield
        raise TypeError("a row does not fit")

    async def story(sim: Shops) -> None:
        with mock.patch.multiple(row_scan, check_rows=(scans := mock.Mock(wraps=scan)), PAGE_PAUSE_SECONDS=1):
            await sim.install(3, Narrow)
            for key in range(18):
                await sim.put("", key)
                await sim.sleep(1)
        assert scans.call_count == len(GROUPS) + 1

    Shops().play(story)


def test_a_leader_with_old_news_forgets_no_class() -> None:
    async def story(sim: Shops) -> None:
        write_set_maker = sim.runtime(1, "near").leader_work
        with mock.patch.object(write_set_maker, "set_schemas"):
            state = write_set_maker.eligibility._view.states[0]
            before = state.layout_changes
            await sim.install(3, Unique)
            while sim.leader_of("near") != 3:
                await sim.sleep(0.01)
                assert state.layout_changes <= before + 1

    Shops().play(story)


def test_the_revision_of_another_epoch_does_not_keep_a_class_out() -> None:
    async def story(sim: Shops) -> None:
        group = sim.runtime(1, "near")
        group.leader_work.set_schemas(replace(group.leader_work.eligibility._recorded, revision=1000), None)
        own = group.leader_work.eligibility
        group.tasks.start(own._request_schema_step({}, own.next_schemas_seen()))
        await sim.sleep(1)
        assert group.agreed.schemas_seen.revision == 1000
        group.tasks.start(group.proposals.commit(NewEpoch(0).encode(), group.peers.deadline(1)))
        await sim.roll(Larger, 3)

    Shops().play(story)


def test_a_group_without_a_majority_does_not_hold_up_the_release() -> None:
    async def story(sim: Shops) -> None:
        await sim.node(1).create_group("pair", kind="shop", voters=[2, 3])
        await sim.put("pair", node=3)
        await sim.crash(2)
        await sim.roll(Larger, 3)
        assert await sim.put("near") == "Larger"

    Shops().play(story)


def test_no_state_machine_of_a_class_leads_alone() -> None:
    async def story() -> None:
        await sim.node(1).execute_many([Old.put(0, "a"), Old.put(1, "a")], machine=1)
        node = await sim.deploy(3, {0: Unique, 1: Unique})
        await sim.sleep(4)
        assert await node.execute(Old.put(0, "a"), machine=0) == "Old"
        await node.execute(Old.put(1, "b"), machine=1)
        await sim.sleep(4)
        assert [await node.execute(Old.put(2, "c"), machine=id_) for id_ in (0, 1)] == ["Unique"] * 2

    with SimCluster({0: Old, 1: Old}, seed=1) as sim:
        sim.run(story())


def with_timer(at: float | None, *, fails: bool = False) -> Any:
    """All these classes have the same checksum."""

    class Timed(Old):
        def wake_at(self) -> float | None:
            return at if self.people else None

        def wake(self) -> None:
            if fails:
                raise KeyError
            self.people.clear()

    return Timed


@pytest.mark.parametrize("first", [with_timer(None), with_timer(0, fails=True)], ids=["idle", "paused"])
def test_a_corrected_timer_runs_without_a_call(first: type) -> None:
    async def story(sim: Shops) -> None:
        await sim.sleep(70)
        await sim.roll(with_timer(0), 1)
        await sim.sleep(1)
        assert [await sim.at(1, name).read(Old.count()) for name in GROUPS] == [0, 0]

    Shops(first, nodes=1, on_alarm=bool).play(story)


@pytest.mark.parametrize(("code", "group"), [(Unique, ""), (Narrow, "near")])
def test_a_lone_node_says_at_open_that_its_rows_refuse_the_class(tmp_path: Path, code: type, group: str) -> None:
    def opened(cls: type, *, cluster: Any = book(1)) -> paxos.SyncNode:  # noqa: B008
        machines = {"kinds": {"shop": cls}} if group else {"state_machine": cls}
        return paxos.SyncNode.open(tmp_path, node_id=1, cluster=cluster, **machines)

    def put(cls: type, key: int, name: str | None) -> Any:
        with opened(cls) as node:
            shop = node.create_group(group, kind="shop", timeout=DEADLINE) if group else node
            return shop.execute(Old.put(key, name), timeout=DEADLINE)

    put(Old, 1, None)
    put(Old, 2, "secret")
    for _ in range(2):
        with pytest.raises(paxos.SchemaDiffers, match="start the previous release"):
            opened(code)
    put(Old, 1, "b")
    assert put(code, 3, "c") == code.__name__
