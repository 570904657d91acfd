"""Every repeated execution is checked: that of another node, of a mirror, and of a replay (rule 19)."""

import asyncio
import contextlib
import os
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import paxos
from failing import Failing, Sum
from handles import leads
from leftovers import Leftovers, value
from marks import long_cases
from mirror_machines import Rounding
from nodes import DEADLINE, Cluster, book
from paxos.group.checkpoints import maker
from paxos.group.system.records import NO_STATE, SYSTEM_ID, Check, CheckAgain, Checksums
from paxos.group.system.results import Results
from paxos.group.tasks.messages import LatestChecksums
from paxos.group.tasks.runner import Future
from paxos.node.maintenance import Maintenance
from paxos.offline import Recovery, make_cluster
from paxos.offline.log_records import batch_value

pytestmark = pytest.mark.slow


class Fee(Sum):
    """Has other rules than Sum."""

    def apply(self, instance: int, value: bytes) -> int:
        self.total -= 1
        return super().apply(instance, value)


class HighFee(Fee):
    def apply(self, instance: int, value: bytes) -> int:
        self.total -= 1
        return super().apply(instance, value)


class Worded(Sum):
    """Has the states of Sum, but other results."""

    def apply(self, instance: int, value: bytes) -> Any:
        return f"total: {super().apply(instance, value)}"


def silent(code: type[Sum], thread: bool = False) -> type[Sum]:
    class Silent(code):  # type: ignore[valid-type,misc]
        own_thread = thread

        def apply(self, instance: int, value: bytes) -> Any:
            super().apply(instance, value)

        def digest(self) -> int:
            return int(self.total)

    return Silent


class Checked(Failing):
    """Only the nodes compare their results here, and not the simulator."""

    def __init__(self, code: Any = Sum, *, group: str = "", **options: Any) -> None:
        super().__init__(code, **options)
        self.cluster.compare = self.cluster.compare_write_set = lambda *anything: None  # type: ignore[method-assign]
        self.group = group

    def play(self, story: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            if self.group:
                await self.node(1).create_group(self.group, kind="shop")
                await self.sleep(1)
            await story()

        with self:
            self.run(main(), limit=300)

    def at(self, node: int) -> Any:
        return self.node(node).group(self.group) if self.group else self.node(node)

    async def code(self, code: Any, *nodes: int, **options: Any) -> None:
        """Starts these nodes again, all at once, with other code and other options."""
        for node in nodes:
            await self.crash(node)
        before = self.cluster.node_options
        self.cluster.node_options = replace(before, **options)
        for node in nodes:
            await self.deploy(node, code, kinds={"shop": code})
        self.cluster.node_options = before

    async def write(self, count: int = 3, pause: float = 0, at: int | None = None) -> None:
        for _ in range(count):
            await self.at(at or await self.leader_id()).propose(b"10", timeout=20)
            await self.sleep(pause)

    async def leader_id(self) -> int:
        while True:
            for node in self.nodes:
                with contextlib.suppress(paxos.PaxosError):
                    if leads(self.at(id_ := (await node.status()).node_id)):
                        return id_
            await self.sleep(0.1)

    def stopped(self) -> dict[int, str]:
        return {alarm.node_id: alarm.text for alarm in self.alarms if alarm.kind == "diverged"}


groups = pytest.mark.parametrize("group", ["", *long_cases("a")])


@pytest.mark.parametrize("group", ["", "a"])
@pytest.mark.parametrize("busy", [True, *long_cases(False)])
@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.parametrize("what", ["results", "state", *long_cases("state on its own thread")])
def test_a_node_that_differs_stops_alone(group: str, busy: bool, leads: bool, what: str) -> None:
    right, wrong = (Sum, Fee) if what == "results" else (silent(code, what != "state") for code in (Sum, Fee))
    c = Checked(right, group=group)

    async def story() -> None:
        await c.code(wrong, 3)
        await c.sleep(2)
        if (leader := await c.leader_id()) != (wanted := 3 if leads else 1):
            await c.at(leader).admin.transfer(wanted)
        for _ in range(100 if busy else 1):
            with contextlib.suppress(paxos.OutcomeUnknown):
                await c.write(1, 0.1, at=1)
        await c.sleep(0 if busy else 10)
        assert list(c.stopped()) == [3]
        assert ("the results of instances" if what == "results" else "the state after instances") in c.stopped()[3]
        await c.write(at=1)
        await c.sleep(5)
        await c.code(right, 1, 2)  # the log has the checksums of the majority, and not those of the deviant
        assert await c.at(1).read(None, timeout=10) % 10 == 0

    c.play(story)


@dataclass
class Price:
    cents: int


class Prices(paxos.Replicated):
    rows: paxos.Table[int, Price]
    by_cents = paxos.Index("rows", "cents")
    count: int = 0

    @paxos.command
    def add(self) -> int:
        self.count += 1
        self.rows[self.count] = Price(self.count)
        return self.count


def spoil(c: Checked, node: int, section: int) -> None:
    """Adds an entry to the attributes (0), the table (1) or the index (2) of a node, as a wrong ``apply`` would."""
    (state,) = c.at(node)._calls.group.applier.machines.system.replication.states.values()
    state.sections[sorted(state.sections)[section]].swap(b"z", bytes([node]))


@pytest.mark.parametrize(("section", "group", "leader"), [(0, "", 1), (1, "a", 1), (1, "", 3), (2, "a", 3)])
@pytest.mark.parametrize("found_by", ["the results of", "the state after"])
def test_one_different_row_stops_its_node(
    section: int, group: str, leader: int, found_by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    c = Checked(Prices, group=group)

    async def story() -> None:
        if (present := await c.leader_id()) != leader:
            await c.at(present).admin.transfer(leader)
        await c.at(3).execute(Prices.add())
        await c.sleep(15 if "results" in found_by else 0.1)  # an idle leader drops its tentative state
        spoil(c, 3, section)
        if "results" in found_by:
            without_budget(monkeypatch)
            await c.at(1).execute(Prices.add())
        await c.sleep(10)
        assert list(c.stopped()) == [3]
        assert found_by in c.stopped()[3]
        assert not re.search("determin|revision", c.stopped()[3])
        count = await c.at(1).execute(Prices.add(), timeout=20)
        await c.node(3).close()
        c.alarms.clear()
        await c.code(Prices, 3)  # the restart that the alarm advises
        assert await c.at(3).execute(Prices.add(), timeout=20) == count + 1
        await c.sleep(10)
        assert not c.stopped()

    c.play(story)


def test_typed_nodes_without_a_majority_agree_again_after_a_restart() -> None:
    c = Checked(Prices)

    async def story() -> None:
        await c.at(1).execute(Prices.add())
        await c.sleep(0.5)
        for node in 2, 3:
            spoil(c, node, 1)
        await c.sleep(20)
        assert ["restart the others" in text for text in c.stopped().values()] == [True] * 3
        c.alarms.clear()
        await c.code(Prices, 1, 2, 3)
        assert await c.at(1).execute(Prices.add(), timeout=20) == 2
        await c.sleep(10)
        assert not c.stopped()

    c.play(story)


@pytest.mark.parametrize("nodes", [2, 3])
def test_without_a_majority_all_nodes_stop(nodes: int) -> None:
    c = Checked()

    async def story() -> None:
        await c.code(Fee, 2)
        await (c.code(HighFee, 3) if nodes == 3 else c.crash(3))
        await c.sleep(3)
        await c.write(at=1)
        await c.sleep(20)
        assert ["no majority agrees" in text for text in c.stopped().values()] == [True] * nodes
        assert all("paxos recover --copies" in text for text in c.stopped().values())

    c.play(story)


@groups
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("end", ["crash after the record", "close before the record"])
@pytest.mark.parametrize("hidden", [False, True])
def test_a_replay_with_other_rules_serves_nothing(group: str, nodes: int, end: str, hidden: bool) -> None:
    old, new = (silent(Sum), silent(Fee)) if hidden else (Sum, Fee)
    c, ids = Checked(old, group=group, nodes=nodes, first=nodes), range(1, nodes + 1)

    async def stale_read() -> object:
        return await c.at(1).read(None, consistency="stale")

    async def story() -> None:
        await c.write()
        await c.at(1).read(None)
        await c.at(1).admin.checkpoint()
        await c.write()
        await c.sleep(5 if end.startswith("crash") else 0.3)
        if end.startswith("close"):
            await asyncio.gather(*[node.close() for node in c.nodes])
        for _ in range(2):  # a second start must not forget what the first one has found
            await c.code(new, *ids)
            while group and len(c.cluster.replicas[0].groups.running) < 2:
                await asyncio.sleep(0.0001)
            read, checkpoint = await asyncio.gather(stale_read(), c.at(1).admin.checkpoint(), return_exceptions=True)
            assert isinstance(read, paxos.NotAvailable)
            assert isinstance(checkpoint, paxos.PaxosError)
            await c.sleep(3)
            assert sorted(c.stopped()) == list(ids)
            assert "results_revision=1" in c.stopped()[1]
            c.alarms.clear()
            await asyncio.gather(*[node.close() for node in c.nodes])
        await c.code(old, *ids)
        await c.sleep(3)
        assert [await c.at(node).read(None) for node in ids] == [60] * nodes

    c.play(story)


@groups
@pytest.mark.parametrize("what", ["results", *long_cases("state", "results on their own thread")])
@pytest.mark.parametrize("end", ["behind", "crash", "two behind"])
@pytest.mark.parametrize("changed", [False, True])
def test_a_node_without_a_tail_is_compared_with_those_of_a_stopped_majority(
    group: str, what: str, end: str, changed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Sum, "own_thread", "thread" in what)
    old, new = (silent(Sum), silent(Fee)) if what == "state" else (Sum, Fee)
    c = Checked(old, group=group)

    async def story() -> None:
        if (leader := await c.leader_id()) != 1:
            await c.at(leader).admin.transfer(1)
        await c.write()
        await c.at(3).read(None)
        await c.at(3).admin.checkpoint()
        if end == "behind":
            await c.node(3).close()
        if end == "two behind":
            await c.at(2).read(None)
            await c.node(2).close()
        await c.write()
        if end != "two behind":
            await c.at(2).read(None)
        await c.crash(3)
        await asyncio.gather(*[node.close() for node in c.nodes])
        await c.code(new if changed else old, 3)
        await c.code(new, 1, 2)
        await c.sleep(8)
        assert sorted(c.stopped()) == ([1, 2, 3] if changed else [1, 2])
        await c.code(old, 1, 2, 3)
        await c.sleep(3)
        assert [await c.at(node).read(None) for node in (1, 2, 3)] == [60] * 3

    c.play(story)


class Deposits(Sum):
    """Depends on settings."""

    def apply(self, instance: int, value: bytes) -> int:
        self.emit("asked", value)  # counts in the checksum at once, also if the instance then fails
        if self.total > int(os.environ.get("MOST", "1000")):
            raise SystemError
        self.total += int(value) if int(value) >= int(os.environ.get("LEAST", "0")) else 0
        return self.total


class ThreadDeposits(Deposits):
    own_thread = True


@pytest.mark.parametrize(
    ("group", "nodes", "code"), [("", 1, Deposits), ("a", 1, ThreadDeposits), *long_cases(("a", 3, Deposits))]
)
@pytest.mark.parametrize("end", ["failure and kill", "failure and close"])
def test_a_hidden_change_undoes_no_acknowledged_write(
    group: str, nodes: int, code: type[Deposits], end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    c, ids = Checked(code, group=group, nodes=nodes, first=nodes), range(1, nodes + 1)

    async def story() -> None:
        c.cluster.may_raise += (SystemError,)
        await c.sleep(1)
        await c.at(1).execute(b"100")
        assert await c.at(1).execute(b"3") == 103
        with pytest.raises(paxos.OutcomeUnknown):
            await c.at(1).execute_many([b"1000", b"0"])
        await c.sleep(0)
        if "close" in end:
            await asyncio.gather(*[node.close() for node in c.nodes])
        monkeypatch.setenv("MOST", "2000")
        monkeypatch.setenv("LEAST", "5")
        for _ in range(2):  # a second start must not forget what the first one has found
            await c.code(code, *ids)
            await c.sleep(1.5)
            assert "before its restart" in c.stopped()[1]
            c.alarms.clear()
        monkeypatch.delenv("LEAST")
        await c.code(code, *ids)
        await c.sleep(5)
        assert not c.stopped()
        assert await c.at(1).read(None) == 1103

    c.play(story)


def test_a_node_that_was_outvoted_forgets_its_own_checksums() -> None:
    c = Checked(Deposits)

    async def story() -> None:
        await c.at(3).execute(b"1")
        c.cluster.replicas[2].machine.total += 1  # type: ignore[union-attr]
        await c.at(3).execute(b"1")
        await c.until(c.stopped)
        await c.restart(3)
        assert await c.at(3).read(None) == 2

    c.play(story)


@pytest.mark.parametrize("certain", [False, True])
def test_a_recovery_keeps_only_the_checksums_of_values_that_were_certainly_chosen(
    tmp_path: Path, certain: bool
) -> None:
    old = Leftovers(tmp_path / "old", 3)
    record = batch_value(SYSTEM_ID, [Check(0, 0, NO_STATE, [Checksums(0, 2, NO_STATE, 12345, None)]).encode()])
    old.chosen |= {0: value("10"), 1: value("7"), 2: (record.number, record.count, record.data)}
    for instance, data in old.chosen.items():
        old[3].accept(instance, (1 + instance // 2, 1), data)
    old[3].know(2 if certain else 1)
    old.close()
    with Recovery(old.dirs(3)) as recovery:
        make_cluster(recovery, tmp_path / "new", [1])
    expected = pytest.raises(paxos.NotAvailable, match="the results of") if certain else contextlib.nullcontext()
    with paxos.SyncNode.open(tmp_path / "new" / "1", node_id=1, cluster=book(1), state_machine=Sum) as node, expected:
        assert node.read(None, timeout=DEADLINE) == 17


def test_a_stale_read_after_a_crash_needs_no_other_node() -> None:
    c = Checked()

    async def story() -> None:
        await c.write(pause=0.1, at=1)  # so that its log knows of a chosen value
        await c.crash(2)
        await c.crash(3)
        await c.code(Sum, 1)
        assert await c.at(1).read(None, consistency="stale") in (10, 20, 30)

    c.play(story)


@groups
def test_a_harmless_change_is_rolled_out_with_a_new_revision(group: str) -> None:
    c = Checked(group=group)

    async def story() -> None:
        for node in (1, 2, 3, 1):
            await c.write(at=node)
            await c.sleep(5)
            await c.write(at=node)
            if node == 2:
                await c.at(node).admin.checkpoint()
            await c.node(node).close()
            await c.code(Worded, node, results_revision=1)
            await c.sleep(1)
        await c.write()
        await c.sleep(5)
        assert not c.stopped()
        await c.code(Fee, 3, results_revision=1)
        await c.sleep(5)
        assert list(c.stopped()) == [3], "the checks go on"

    c.play(story)


def test_nodes_without_the_option_are_not_compared_and_hold_up_no_record() -> None:
    c = Checked()

    async def story() -> None:
        await c.code(Fee, 2, 3, check_results=False)
        if (leader := await c.leader_id()) != 1:
            await c.at(leader).admin.transfer(1)
        await c.write()
        await c.sleep(6)
        assert not c.stopped()
        assert not c.cluster.replicas[0].runtime.first.applier.machines.results.unrecorded

    c.play(story)


@groups
def test_records_ride_with_values_and_an_idle_group_writes_one(group: str) -> None:
    c = Checked(silent(Sum), group=group, tuning=paxos.Tuning(batch_bytes=1 << 16))

    async def story() -> None:
        await c.sleep(5)
        leader = c.at(await c.leader_id())
        before = await leader.status()
        await c.write(20, 0.5)
        assert (await leader.status()).chosen == before.chosen + 20
        assert (await leader.status()).commits > before.commits + 22, "the log has records"
        await c.sleep(30)
        assert (await leader.status()).chosen == before.chosen + 21
        sides = [side for replica in c.cluster.replicas for side in replica.runtime.groups.running.values()]
        assert all(side.checks._round is None for side in sides)

    c.play(story)


def test_values_of_other_nodes_are_checked_although_no_record_can_ride() -> None:
    c = Checked()

    async def story() -> None:
        await c.code(Fee, 3)
        await c.sleep(2)
        if (leader := await c.leader_id()) != 1:
            await c.at(leader).admin.transfer(1)
        await c.write(30, 0.5, at=2)
        assert list(c.stopped()) == [3]

    c.play(story)


@pytest.mark.parametrize("hidden", [False, *long_cases(True)])
def test_the_checkpoint_of_a_mirror_that_differs_is_discarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hidden: bool
) -> None:
    monkeypatch.setattr(Rounding, "step", 2)
    monkeypatch.setattr(maker, "SMALL_IN_MEMORY_BYTES", 0)
    alarms: list[paxos.Alarm] = []

    async def main() -> None:
        async with Cluster(tmp_path, partial(Rounding, hidden), 1, on_alarm=alarms.append) as c:
            await c.nodes[1].propose_many([b""] * 5)
            await c.nodes[1].admin.checkpoint()
            await c.stop()
            await c.start(1)
            assert await c.nodes[1].read(None, timeout=30) == 10

    asyncio.run(main())
    assert [alarm.kind for alarm in alarms] == ["mirror-differs"]
    assert ("the state after" if hidden else "the results of") in alarms[0].text


@pytest.mark.parametrize(("count", "ms", "wanted"), [(1, 20, range(12, 26)), (6, 20, range(4, 14))])
def test_busy_groups_share_the_time_for_digests(
    count: int, ms: int, wanted: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A digest takes ``ms``. Each group gets its first one at once, and the ``wanted`` number in 50 seconds."""
    c, digests, take = Checked(silent(Sum)), Counter[Results](), Results._take_digests

    def slow(results: Results, scope: int) -> int | None:
        taken = take(results, scope)
        if scope:
            digests[results] += 1
            results.cost = ms * 10**6
        return taken

    async def story() -> None:
        for number in range(count):
            await c.node(1).create_group(f"g{number}", kind="shop")
        made = [node.group(f"g{number}") for node in c.nodes for number in range(count)]
        await c.sleep(20)  # the leaders take their places
        for _ in range(100):
            await asyncio.gather(c.sleep(0.5), *[group.propose(b"1") for group in made])
        assert len(digests) == 3 * count
        assert set(digests.values()) <= set(wanted)

    monkeypatch.setattr(Results, "_take_digests", slow)
    c.play(story)


def without_budget(patch: pytest.MonkeyPatch) -> None:
    """Lets only urgent maintenance run, as if thousands of other groups came first."""
    may_run = Maintenance._may_run
    patch.setattr(Maintenance, "_may_run", lambda self, key: key[1] and may_run(self, key))


@pytest.mark.parametrize(("pause", "leader"), [(0.01, 1), (0.3, 3), (4.5, 1), (4.5, 3)])
def test_a_wrong_result_needs_no_budget_to_be_found(monkeypatch: pytest.MonkeyPatch, pause: float, leader: int) -> None:
    c = Checked(Sum, group="a")

    async def story() -> None:
        await c.code(Fee, 3)
        await c.sleep(2)
        if (present := await c.leader_id()) != leader:
            await c.at(present).admin.transfer(leader)
        without_budget(monkeypatch)
        begun = c.now
        while c.now < begun + 4.5 and not c.stopped():
            with contextlib.suppress(paxos.OutcomeUnknown):
                await c.write(1, pause, at=2)
        assert list(c.stopped()) == [3]

    c.play(story)


def test_equal_results_make_no_check_urgent_and_the_status_shows_the_wait() -> None:
    c = Checked(silent(Sum), group="a")

    async def story() -> None:
        with pytest.MonkeyPatch.context() as patch:
            without_budget(patch)
            await c.write(400, 0.02)
            assert all([6 < (await node.status()).comparison_lag < c.now for node in c.nodes])
            assert not any(each.runtime._comparisons._differing for each in c.cluster.replicas)
        await c.write(30, 0.3)
        assert all([(await node.status()).comparison_lag < 6 for node in c.nodes])
        await c.sleep(10)
        assert [(await node.status()).comparison_lag for node in c.nodes] == [0, 0, 0]

    c.play(story)


def test_a_node_that_lags_does_not_take_newer_checksums_for_a_difference() -> None:
    c = Checked(Sum, group="a")

    async def story() -> None:
        await c.write(at=1)
        group, comparisons = c.at(1)._calls.group, c.cluster.replicas[0].runtime._comparisons
        results = group.applier.machines.results
        for lag in 1, 0:
            other = group.id, group.applied + 1 + lag, None, results.first, None, None, results.tally.total ^ 1
            comparisons._on_checksums(2, LatestChecksums(results.revision, [other], []))
            assert bool(comparisons._differing) == (lag == 0)

    c.play(story)


def test_a_digest_for_the_archive_needs_no_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    c = Checked(silent(Sum), group="a")

    async def story() -> None:
        without_budget(monkeypatch)
        await c.write(10, 0.5)
        group = c.at(1)._calls.group
        end = group.applied + 1
        assert not group.checks.confirms(end)
        group.proposals.submit_record(Future(), CheckAgain().encode(), 10)
        await c.write(20, 0.5)
        assert group.checks.confirms(end)

    c.play(story)


def test_a_timed_checkpoint_needs_no_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    c = Checked(Sum, checkpoint_seconds=3)

    async def story() -> None:
        without_budget(monkeypatch)
        await asyncio.gather(*[c.node(1).create_group(f"g{number}", kind="shop") for number in range(6)])
        await c.sleep(7)
        assert all(each.checkpoints.newest > 0 for each in c.cluster.replicas[0].groups.running.values())

    c.play(story)
