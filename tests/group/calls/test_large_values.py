"""Large values travel in parts, and are applied whole or not at all (rule 36)."""

import asyncio
import concurrent.futures
import io
import tracemalloc
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import paxos
from nodes import DEADLINE, Journal, cluster
from paxos.group.calls.large_values import LargeValueBudget, LargeValues
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.machines import Machines
from paxos.group.system.part_table import LIFETIME_INSTANCES, PartTable
from paxos.group.system.records import SYSTEM_ID, JoinParts, KeyedCalls, ValuePart
from paxos.group.system.skip_list import SkipList, ValueId
from paxos.group.system.system_machine import SystemMachine
from paxos.native.engine.engine_events import UNKNOWN_CODE, Chosen, ChunkFailed
from scripted_engine import Script, drain, group
from simulation.runner import Plan, run

pytestmark = pytest.mark.slow

LONG = bytes(range(65, 91)) * 4


class Order(Script):
    """An engine that keeps what it is given. The test decides what is chosen, and when."""

    def __init__(self) -> None:
        super().__init__()
        self.given: list[tuple[int, int, tuple[bytes, ...]]] = []
        self.instance = 0

    def submit(self, machine: int, values: Sequence[bytes], deadline_ns: int, is_admitted: bool = False) -> int:
        self.given.append((super().submit(machine, values, deadline_ns, is_admitted), machine, tuple(values)))
        return self.submitted

    def choose(self, g: GroupRuntime, at: int = 0) -> None:
        """One of the waiting proposals is chosen."""
        seq, machine, values = self.given.pop(at)
        settled = [(seq, 0, 0, len(values))]
        self.events.append([Chosen(0, self.instance, 1, [(machine, list(values))], settled)])
        self.instance += 1
        drain(g)


def made() -> tuple[Order, GroupRuntime, Journal]:
    script, journal = Order(), Journal()
    g = group(script, lambda: journal, max_value=1000)
    g.proposals.large.above, g.proposals.large.part_size = 60, 30
    return script, g, journal


def future() -> concurrent.futures.Future[Any]:
    return concurrent.futures.Future()


@pytest.mark.parametrize("last_first", [False, True])
def test_a_large_value_is_applied_whole_after_all_its_parts(last_first: bool) -> None:
    script, g, journal = made()
    done = future()
    g.proposals.submit(done, LONG, 1.0, 0)
    while not done.done():
        assert not journal.values
        assert all(len(values[0]) < 70 for _, _, values in script.given)
        script.choose(g, -1 if last_first else 0)
    assert journal.values == [LONG]
    assert done.result(0) == 0


def test_a_value_without_all_its_parts_is_refused() -> None:
    script, g, journal = made()
    first, second = future(), future()
    g.proposals.submit(first, LONG, 1.0, 0)
    g.proposals.submit(second, LONG[::-1], 1.0, 0)
    script.choose(g)
    seq, _, _ = script.given.pop(0)
    script.events.append([ChunkFailed(0, seq, UNKNOWN_CODE)])
    drain(g)
    with pytest.raises(
        paxos.NotAvailable, match="not all parts of the value were chosen in time, so it was not executed"
    ):
        first.result(0)
    while not second.done():
        script.choose(g)
    assert journal.values == [LONG[::-1]], "the next value does not wait for the first one"


def test_a_late_part_of_a_failed_value_is_not_mixed_into_the_next_one() -> None:
    script, g, journal = made()
    g.proposals.submit(future(), LONG, 1.0, 0)
    seq, _, late = script.given.pop(0)
    script.events.append([ChunkFailed(0, seq, UNKNOWN_CODE)])
    drain(g)
    while script.given:
        script.choose(g)
    g.proposals.submit(done := future(), LONG[::-1], 1.0, 0)
    script.choose(g)
    script.events.append([Chosen(0, script.instance, 1, [(SYSTEM_ID, list(late))], [])])
    script.instance += 1
    drain(g)
    while not done.done():
        script.choose(g)
    assert journal.values == ([] if done.exception() else [LONG[::-1]])


def test_values_of_one_call_stay_in_order_around_a_large_one() -> None:
    script, g, journal = made()
    done = future()
    g.proposals.submit_many(done, [b"a", LONG, b"b", b"c", LONG[1:], b"d"], 1.0, 0)
    while not done.done():
        script.choose(g)
    assert journal.values == [b"a", LONG, b"b", b"c", LONG[1:], b"d"]
    assert done.result(0) == [0, 1, 2, 3, 4, 5]


def test_a_refused_large_value_ends_the_values_behind_it() -> None:
    script, g, journal = made()
    done = future()
    g.proposals.submit_many(done, [b"a", LONG, b"b"], 1.0, 0)
    script.choose(g)
    script.events.append([ChunkFailed(0, script.given[0][0], UNKNOWN_CODE)])
    drain(g)
    with pytest.raises(paxos.PartialOutcome) as caught:
        done.result(0)
    assert [type(outcome) for outcome in caught.value.outcomes] == [int, paxos.NotAvailable, paxos.NotAvailable]
    assert journal.values == [b"a"]


def test_too_many_waiting_large_values_are_refused() -> None:
    script, g, _ = made()
    g.proposals.large.budget = LargeValueBudget(250, ())
    waiting = [future(), future()]
    for each in waiting:
        g.proposals.submit(each, LONG, 1.0, 0)
    with pytest.raises(paxos.Overloaded, match="large values of 208 bytes wait at this node already"):
        g.proposals.submit(future(), LONG, 1.0, 0)
    while not waiting[1].done():
        script.choose(g)
    g.proposals.submit(future(), LONG, 1.0, 0)


class Timers:
    """Keeps the calls that the group schedules, until the test makes them."""

    def __init__(self, g: GroupRuntime) -> None:
        self.calls: list[tuple[float, Any]] = []
        g.proposals.large._background = Mock(later=lambda seconds, call: self.calls.append((seconds, call)))

    def fire(self) -> None:
        due, self.calls = self.calls, []
        for _, call in due:
            call()


def test_a_waiting_value_ends_at_its_own_time_limit() -> None:
    script, g, journal = made()
    timers = Timers(g)
    first, second = future(), future()
    g.proposals.submit(first, LONG, 9.0, 0)
    g.proposals.submit(second, LONG, 1.0, 0)
    assert timers.calls[0][0] == pytest.approx(1.0)
    timers.fire()
    with pytest.raises(paxos.NotAvailable, match="other large values took too long, so the value was not executed"):
        second.result(0)
    while not first.done():
        script.choose(g)
    assert journal.values == [LONG]


@pytest.mark.parametrize("at", [1, 3, 4])  # the last record joins the parts
def test_a_refused_record_is_proposed_again(at: int) -> None:
    script, g, journal = made()
    timers = Timers(g)
    submit, count = script.submit, 0

    def full(machine: int, values: Sequence[bytes], deadline: int, is_admitted: bool) -> int:
        nonlocal count
        count += 1
        if count == at + 1:
            raise paxos.Overloaded("too many")
        return submit(machine, values, deadline)

    script.submit = full  # type: ignore[method-assign]
    done = future()
    g.proposals.submit(done, LONG, 5.0, 0)
    while not done.done():
        if script.given:
            script.choose(g)
        else:
            timers.fire()
    assert journal.values == [LONG]


def test_abandoned_parts_are_removed() -> None:
    script, g, _ = made()
    done = future()
    g.proposals.submit(done, LONG, 1.0, 0)
    script.choose(g)
    script.events.append([ChunkFailed(0, script.given.pop(0)[0], UNKNOWN_CODE)])
    drain(g)
    assert done.exception(0)
    table: Any = g.applier.by_id[SYSTEM_ID]
    assert len(table.parts) == 1
    while script.given:
        script.choose(g)
    assert len(table.parts) == 0


def test_parts_of_a_node_that_failed_expire() -> None:
    table = SystemMachine({}, {})
    table.unwrap(10, [(SYSTEM_ID, [ValuePart(1, 5, 0, memoryview(b"x")).encode()])])
    table.unwrap(10 + LIFETIME_INSTANCES, [(SYSTEM_ID, [b""])])
    assert len(table.parts) == 1
    table.unwrap(11 + LIFETIME_INSTANCES, [(SYSTEM_ID, [b""])])
    assert len(table.parts) == 0


def test_an_interrupt_does_not_stop_later_large_values() -> None:
    script, g, journal = made()
    submit = script.submit

    def interrupted(machine: int, values: Sequence[bytes], deadline: int, is_admitted: bool) -> int:
        script.submit = submit  # type: ignore[method-assign]
        raise KeyboardInterrupt

    script.submit = interrupted  # type: ignore[method-assign]
    with pytest.raises(KeyboardInterrupt):
        g.proposals.submit(future(), LONG, 1.0, 0)
    done = future()
    g.proposals.submit(done, LONG, 1.0, 0)
    while not done.done():
        script.choose(g)
    assert journal.values == [LONG]


def one(table: SystemMachine, record: bytes) -> object:
    step = table.unwrap(1, [(SYSTEM_ID, [record])])
    results = [[b"result"] * len(values) for _, values in step.runs]
    return step.wrap(results, {0: Journal()})[0][0]


def test_parts_of_an_earlier_process_are_not_mixed_in() -> None:
    table = SystemMachine({}, {})
    one(table, ValuePart(1, 77, 0, memoryview(b"old")).encode())
    assert one(table, JoinParts(1, 78, 1, 0, memoryview(b"new")).encode()) == Answer(AnswerCode.LOST)
    one(table, ValuePart(1, 78, 0, memoryview(b"er")).encode())
    one(table, ValuePart(2, 78, 1, memoryview(b"of another node")).encode())
    assert table.unwrap(1, [(SYSTEM_ID, [JoinParts(1, 78, 1, 0, memoryview(b"new")).encode()])]).runs == [
        (0, [b"newer"])
    ]


def test_waiting_parts_are_in_checkpoints() -> None:
    table, copy = SystemMachine({}, {}), SystemMachine({}, {})
    one(table, ValuePart(1, 5, 0, memoryview(b"part")).encode())
    file = io.BytesIO()
    table.snapshot(file)
    file.seek(0)
    copy.restore(file)
    assert copy.unwrap(1, [(SYSTEM_ID, [JoinParts(1, 5, 1, 0, memoryview(b"a ")).encode()])]).runs == [(0, [b"a part"])]


def test_a_skipped_large_value_fences_its_key() -> None:
    machines = Machines({0: paxos.StateMachine()}, {}, SkipList())
    machines.skips.add(ValueId(1, 0, "00000000"), 3)
    record = memoryview(KeyedCalls(0, 0, 0, 3, 4, 0, b"k" * 32 + LONG).encode())
    machines.apply(0, [(SYSTEM_ID, [ValuePart(1, 5, 0, record[80:]).encode()])])
    for instance, last in (1, JoinParts(1, 5, 1, SYSTEM_ID, record[:80]).encode()), (2, bytes(record)):
        assert machines.apply(instance, [(SYSTEM_ID, [last])]) == [[Answer(AnswerCode.NOT_KEPT, [AnswerCode.FENCED])]]


def test_nodes_take_large_values_with_and_without_keys(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, max_value=4 << 20) as nodes:
            large = bytes(3 << 20)
            assert await nodes[1].propose(large, timeout=DEADLINE) == 0
            for node in nodes[2], nodes[3]:
                assert await node.execute(large + b"1", key="k", timeout=DEADLINE) == 1
            assert await nodes[3].propose_many([b"a", large, b"b"], timeout=DEADLINE) == [2, 3, 4]

    asyncio.run(main())


@pytest.mark.parametrize(("names", "at_once"), [([], 2), (["other"], 1)])
def test_a_node_with_groups_proposes_one_part_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, names: list[str], at_once: int
) -> None:
    """The values of other groups wait for the log write of these parts."""
    monkeypatch.setattr("paxos.group.calls.large_values.SLOW_PART_NS", 10**18)
    monkeypatch.setattr("paxos.group.calls.large_values._Large.may_miss", lambda *_: False)
    in_flight = []
    propose = LargeValues._propose

    def counting(self: LargeValues, large: Any, index: int | None) -> None:
        in_flight.append(large.in_flight)
        propose(self, large, index)

    async def main() -> None:
        async with cluster(tmp_path, 1, max_value=4 << 20, kinds={"journal": Journal}) as nodes:
            for name in names:
                await nodes[1].create_group(name, kind="journal", timeout=DEADLINE)
            await nodes[1].propose(bytes(3 << 20), timeout=DEADLINE)

    monkeypatch.setattr(LargeValues, "_propose", counting)
    asyncio.run(main())
    assert max(in_flight) == at_once


@pytest.mark.parametrize(("timeout", "trips"), [(0.5, range(12)), (60, [34])])
def test_more_parts_travel_together_only_if_the_time_is_short(timeout: float, trips: Sequence[int]) -> None:
    """A round trip of 40 ms is not slow. But one part in each would take too long for the short time limit."""
    script, g, journal = made()
    g.proposals.large.budget, count, done = (
        LargeValueBudget(1 << 20, range(2)),
        0,
        future(),
    )  # with two groups, one part at a time
    script.now = lambda: count * 40_000_000  # type: ignore[method-assign]
    g.proposals.submit(done, bytes(1000), timeout, 0)
    while not done.done():
        count += 1
        for _ in range(len(script.given)):
            script.choose(g)
    assert journal.values == [bytes(1000)]
    assert count in trips


@pytest.mark.long
def test_simulated_nodes_agree_on_waiting_parts() -> None:
    assert run(Plan(nodes=3, kinds=("kill", "wipe", "checkpoint-hangs", "transfer")), 15).violation is None


@pytest.mark.long
@settings(deadline=None, max_examples=300, derandomize=True)
@given(
    st.binary(max_size=2), st.lists(st.tuples(st.integers(0, 3), st.binary(max_size=2)), min_size=1), st.integers(0, 5)
)
def test_parts_of_any_size_and_order_are_joined_by_index(
    first: bytes, parts: list[tuple[int, bytes]], saved: int
) -> None:
    table = PartTable()
    for instance, (index, part) in enumerate(parts):
        table.add(instance, ValuePart(1, 7, index, memoryview(part)))
        if instance == saved:
            table.snapshot((file := io.BytesIO()).write)
            table = PartTable.restored(io.BytesIO(file.getvalue()).read)
    newest = dict(parts)
    whole = table.join(JoinParts(1, 7, len(newest), 0, memoryview(first)))
    assert whole == first + b"".join(newest[index] for index in sorted(newest))


def test_a_join_does_not_copy_the_value() -> None:
    table, part = PartTable(), memoryview(bytes(1 << 20))
    tracemalloc.start()
    try:
        for index in range(20):
            table.add(index, ValuePart(1, 7, index, part))
        tracemalloc.reset_peak()
        before = tracemalloc.get_traced_memory()[0]
        assert table.join(JoinParts(1, 7, 20, 0, part)) is not None
        assert tracemalloc.get_traced_memory()[1] - before < 10 << 20
    finally:
        tracemalloc.stop()
