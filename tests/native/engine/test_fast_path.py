"""Chosen values that the engine gives to a state machine itself, without events for the Python side of the group."""

import concurrent.futures
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

import paxos
from engines import HOUR_NS, Engines, MakeEngines
from nodes import DEADLINE, Journal, book
from paxos.alarm import Alarms
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.group_table import GroupRow
from paxos.group.system.records import CALLS_ID, SKIPS_ID, SYSTEM_ID, Calls
from paxos.native.engine.engine_events import Chosen, Intake, LeaderChanged
from paxos.native.protocol._codec import checksum
from scripted_engine import node

FAILURES = {b"error": ValueError, b"interrupt": KeyboardInterrupt}


class Machine(Journal):
    """Raises an exception at some values."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        return [super(Machine, self).apply_batch(instance, [self.known(value)])[0] for value in values]

    def known(self, value: bytes) -> bytes:
        if value in FAILURES:
            raise FAILURES[value]
        return value


def group_of(engine: Any, id_: int, alarms: Alarms | None = None) -> GroupRuntime:
    """Returns the Python side of a group that already runs in the engine."""
    runtime = node(engine, Machine, alarms, {"machine": Machine}, tuning=paxos.Tuning(batch_values=20))
    row = GroupRow(id_, str(id_), "machine", 0, (), True, (), ())
    # The group may have chosen an instance already. That looks like a restart, after which the fast path is off for a while.
    with patch("paxos.group.system.results.NEAR_RESTART_INSTANCES", 0):
        return runtime.groups._builder.named(row) if id_ else runtime.first


class Sides:
    """A node with the groups 1 and 2, and their Python sides. Both groups have applied a value."""

    def __init__(self, make: MakeEngines) -> None:
        self.engines: Engines = make(1, gather_ns=HOUR_NS)
        self.engines.start()
        self.engine = self.engines.running[1]
        self.engines.until(lambda: self.engine.group(0).status().bootstrapped)
        self.engines.make_groups(1, 2)
        self.engines.until(lambda: all(self.engine.group(id_).status().chosen for id_ in (1, 2)), [1])
        self.alarms = Alarms(1)
        self.groups = {id_: group_of(self.engine, id_, self.alarms) for id_ in (1, 2)}
        first = [self.propose(id_, b"first") for id_ in (1, 2)]
        while not all(future.done() for future in first):
            self.wait(*(id_ for id_ in (1, 2) if not first[id_ - 1].done()))
            for id_, events in self.take().items():
                if id_:
                    self.groups[id_].handle(events, Mock())
        assert all(side.applier.fast_path for side in self.groups.values())

    def propose(self, id_: int, *values: bytes) -> concurrent.futures.Future[Any]:
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        self.groups[id_].proposals.submit_many(future, values, HOUR_NS / 1e9, 0)
        return future

    def wait(self, *ids: int) -> None:
        """Waits until the engine has events with new values of these groups."""
        views = {id_: self.engine.group(id_) for id_ in ids}
        self.engines.until(
            lambda: all(view.status().delivered > self.groups[id_].applied + 1 for id_, view in views.items()), [1]
        )

    def take(self, until: int = 1 << 62, **left: list[Any]) -> dict[int, list[Any]]:
        """Takes the events of the engine. Returns those that did not take the fast path."""
        self.left: dict[int, list[Any]] = {0: []} | {int(id_[1:]): events for id_, events in left.items()}
        self.engine.drain_groups(1000, self.left, {id_: side.applier for id_, side in self.groups.items()}, {}, until)
        return self.left


def test_usual_values_are_applied_without_events(make_engines: MakeEngines) -> None:
    s = Sides(make_engines)
    one, many = s.propose(1, b"a"), s.propose(2, b"b", b"c")
    s.wait(1, 2)
    assert s.take().keys() == {0}, "the first group has events of its own"
    assert (one.result(0), many.result(0)) == ([1], [1, 2])
    assert [side.applied + 1 for side in s.groups.values()] == [s.engine.group(id_).status().chosen for id_ in (1, 2)]


def test_the_fast_path_applies_one_instance_when_the_turn_is_over(make_engines: MakeEngines) -> None:
    s = Sides(make_engines)
    first = s.propose(1, b"a")
    s.wait(1)
    second = s.propose(2, b"b")
    s.wait(2)
    left = s.take(until=0)
    assert (first.done(), second.done()) == (True, False)
    s.groups[2].handle(left[2], Mock(), 0)
    assert second.result(0) == [1]


def test_values_wait_behind_other_events_of_their_group(make_engines: MakeEngines) -> None:
    s = Sides(make_engines)
    s.propose(1, b"a")
    s.wait(1)
    earlier = LeaderChanged(1, 3, 7, True)
    assert [type(event) for event in s.take(g1=[earlier])[1]] == [LeaderChanged, Chosen]


def test_values_that_a_state_machine_has_applied_take_the_long_way(make_engines: MakeEngines) -> None:
    s = Sides(make_engines)
    s.groups[1].applier.machines.last_loaded[0] = (
        s.groups[1].applied + 1
    )  # as after a restart, if the machine stores its own state
    s.groups[1].handle((), Mock())
    s.propose(1, b"a")
    s.wait(1)
    assert [type(event) for event in s.take()[1]] == [Chosen]


def test_the_value_that_a_state_machine_could_not_apply_is_named(make_engines: MakeEngines) -> None:
    s = Sides(make_engines)
    hit = s.propose(1, b"a", b"error", b"b")
    s.wait(1)
    s.take()
    (outcome, *_) = hit.exception(0).outcomes  # type: ignore[union-attr]
    assert isinstance(outcome, paxos.StateMachineFailed)
    failed = s.groups[1].applier.machines.failed
    assert failed is not None
    assert (failed.index, failed.checksum) == (1, f"{checksum(b'error'):08x}")
    assert s.alarms.counts == {"apply-failed": 1}


Chunk = tuple[int, list[bytes]]


def batch(number: int, watermark: int, *values: bytes, machine: int = 0) -> Chunk:
    count = len(values) if len(values) > 1 else 0
    record = Calls(0, machine, count, bytes(16), number, watermark, HOUR_NS, b"" if count else values[0]).encode()
    return (CALLS_ID, [record, *values]) if count else (SYSTEM_ID, [record])


def in_one_instance(s: Sides, id_: int, *chunks: Chunk) -> list[Mock]:
    """Returns the callers, after the instance was chosen."""
    side, callers = s.groups[id_], [Mock(["done", "set_result", "set_results", "set_exception"]) for _ in chunks]
    s.engine.gather(True)
    for caller, (into, values) in zip(callers, chunks, strict=True):
        caller.done.return_value = False
        side.proposals.hand_over(caller, values, s.engine.now() + HOUR_NS, into)
    s.engine.gather(False)
    s.wait(id_)
    assert side.engine.status().chosen == side.applied + 2
    return callers


def test_batches_have_the_same_effect_on_both_paths(make_engines: MakeEngines) -> None:
    s = Sides(make_engines)
    a, bc, e = (Answer(AnswerCode.DONE, results) for results in ([1], [2, 3], [5]))
    one, two = batch(0, 0, b"a"), batch(1, 0, b"b", b"c")
    for id_, side in s.groups.items():
        answers = []
        for chunks in (
            [one, two, one, (0, [b"d"]), two],
            [two, batch(2, 1, b"e"), one, batch(3, 4, b"f"), (0, [b"g"])],
        ):
            callers = in_one_instance(s, id_, *chunks)
            side.applier.intake = Intake.FAST if id_ == 1 else Intake.GENERAL
            events = s.take().get(id_)
            assert (events is None) == (id_ == 1)
            side.handle(events or (), Mock())
            for caller in callers:
                answers.append(
                    caller.set_results.call_args[0][0][0]
                    if caller.set_results.called
                    else caller.set_result.call_args[0][0]
                )
        assert answers == [a, bc, a, 4, bc, bc, e, Answer(AnswerCode.ACKNOWLEDGED), Answer(AnswerCode.MALFORMED), 6]
        assert side.applier.machines.system.callers.decided() == [(bytes(16), HOUR_NS, 1, [1, 2])]


def test_unusual_batches_take_the_general_path(make_engines: MakeEngines) -> None:
    s = Sides(make_engines)
    record, *values = batch(0, 0, b"a", b"b")[1]
    short = [
        (CALLS_ID, [record, b"a"]),
        (CALLS_ID, [record[:-1], *values]),
        (SYSTEM_ID, [record]),
        (CALLS_ID, batch(0, 0, b"a")[1]),
    ]
    for chunk in (*short, batch(1, 0, b"a", machine=1)):
        in_one_instance(s, 1, chunk)
        s.groups[1].handle(s.take()[1], Mock())


@pytest.mark.parametrize(
    ("last", "place"), [(batch(2, 0, b"error"), 8), (batch(2, 0, b"e", b"error"), 10)], ids=["1", "2"]
)
def test_the_value_of_a_batch_that_has_failed_is_named(make_engines: MakeEngines, last: Chunk, place: int) -> None:
    s, two = Sides(make_engines), batch(1, 0, b"b", b"c")
    in_one_instance(s, 1, batch(0, 0, b"a"), two, (0, [b"d"]), two, last)
    assert 1 not in s.take()
    failed = s.groups[1].applier.machines.failed
    assert failed is not None
    assert (failed.index, failed.checksum) == (place, f"{checksum(last[1][-1]):08x}")


def test_an_interrupt_in_one_group_loses_no_event_of_others(make_engines: MakeEngines) -> None:
    s = Sides(make_engines)
    s.propose(1, b"interrupt")
    s.wait(1)
    behind = s.propose(2, b"a")
    s.wait(2)
    with pytest.raises(KeyboardInterrupt):
        s.take()
    s.groups[2].handle(s.left[2], Mock())
    assert behind.result(0) == [1]


def test_another_thread_may_propose_during_the_search_for_late_proposals(
    make_engines: MakeEngines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "paxos.group.calls.proposals.FREE_THREADED", False
    )  # opens the path without the lock on each Python
    side = Sides(make_engines).groups[1]

    class Now(int):
        """Proposes in the middle of the search, as a thread does that gets the GIL there."""

        def __ge__(self, other: int) -> bool:
            assert side.proposals.submit_fast_path(concurrent.futures.Future(), b"b", 3600, 0)
            return False

    side.proposals.submit(concurrent.futures.Future(), b"a", 3600, 0)
    side.proposals.end_late(Now())
    assert len(side.proposals.waiting) == 2


@pytest.mark.parametrize("id_", [0, 1])
@pytest.mark.parametrize(("machine", "left"), [(0, 0), (SKIPS_ID, 2)])
def test_a_group_applies_nothing_ahead_of_a_skip(make_engines: MakeEngines, machine: int, left: int, id_: int) -> None:
    if id_:
        s = Sides(make_engines)
        c, side = s.engines, s.groups[id_]
    else:
        c = make_engines(1)
        c.start()
        c.propose(c.wait_leader(), b"first")
        side = group_of(c.running[1], 0)
        side.applier.applied, side.applier.intake = c.last(1), Intake.FAST
    engine, before = side.engine, side.applied
    engine.submit(0, [b"a"], engine.now() + HOUR_NS)
    c.until(lambda: engine.status().delivered == before + 2, [1])
    engine.submit(machine, [b"b"], engine.now() + HOUR_NS)
    c.until(lambda: engine.status().delivered == before + 3, [1])
    parts: dict[int, list[Any]] = {}
    c.running[1].drain_groups(1000, parts, {id_: side.applier}, {}, 1 << 62)
    assert len(parts.get(id_, ())) == left
    assert side.applied == before + 2 - left


def test_propose_many_proposes_all_values_of_an_iterator(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Journal) as opened:
        assert opened.propose_many(iter([b"a", b"b"]), timeout=DEADLINE) == [0, 1]  # type: ignore[call-overload]
