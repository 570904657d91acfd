"""When the first group needs its Python code after values have taken the fast path."""

from concurrent.futures import Future
from typing import Any
from unittest.mock import Mock

import pytest

from paxos.native.engine.engine_events import LeaderChanged, ReadAnswer
from paxos.node.node_runtime import CHECK_EVERY_NS
from scripted_engine import Script, chosen, node


class First(Script):
    """An engine and its first group, whose fast path is open. By default, a drain applies an instance and nothing else."""

    def __init__(self) -> None:
        super().__init__()
        self.at = 1
        self.pokes = 0
        self.instances = 1
        self.meanwhile = Mock()
        self.runtime = node(self)
        self.first = self.runtime.first
        self.runtime.cluster.versions.starting = False
        self.first.handle((), Mock())
        assert self.first.applier.fast_path
        self.deliver = self.runtime._platform.background.deliver = Mock()  # type: ignore[method-assign]

    def now(self) -> int:
        return self.at

    def poke(self) -> None:
        super().poke()
        self.pokes += 1

    def drain_groups(self, max_values: int, parts: dict[int, list[Any]], *others: object) -> None:
        self.first.applier.applied += self.instances
        super().drain_groups(max_values, parts, *others)
        self.meanwhile()

    def goes_on(self) -> bool:
        """Drains. Returns whether the node has done the work that belongs to no event."""
        self.deliver.reset_mock()
        self.runtime.drain()
        return bool(self.deliver.called)


def test_usual_values_need_no_other_work() -> None:
    assert not First().goes_on()


def test_other_events_are_handled() -> None:
    f = First()
    f.events.append([chosen(1, b"a")])
    assert f.goes_on()
    assert f.first.applied == 1


@pytest.mark.parametrize(("index", "poked"), [(1, False), (1, True), (2, False)])
def test_a_read_needs_no_other_work_if_its_index_is_reached(index: int, poked: bool) -> None:
    f, read = First(), Future[object]()
    f.ask_read = f.first.reads._background = asked = Mock()
    f.first.reads.submit(read, [b""], True, 0, "linearizable", None, 1.0)
    f.events.append([ReadAnswer(0, index=index, token=asked.call_args.args[0])])
    if poked:
        f.poke()
    assert f.goes_on() == (poked or index == 2)
    assert read.done() == f.first.applier.fast_path == (index == 1)


def test_a_poke_that_shares_its_signal_with_a_value_counts_once() -> None:
    f = First()
    f.poke()
    assert [f.goes_on(), f.goes_on()] == [True, False]


def test_a_poke_during_the_other_work_is_not_lost() -> None:
    f = First()
    f.deliver.side_effect = f.poke
    f.poke()
    assert [f.goes_on(), f.goes_on()] == [True, True]


def test_a_drain_without_values_does_the_other_work() -> None:
    """But only after a poke. The regular work is left to the tick."""
    f = First()
    f.instances = 0
    assert not f.goes_on()
    f.poke()
    assert f.goes_on()
    f.deliver.reset_mock()
    f.runtime.do_regular_work()
    f.deliver.assert_called_once()


def test_a_failure_after_some_values_does_the_other_work() -> None:
    f = First()
    f.meanwhile.side_effect = lambda: f.first.applier.raised(1, [b"a"], 0, ValueError(), ())
    assert f.goes_on()


def test_a_stream_of_values_does_not_prevent_checkpoints() -> None:
    f = First()
    check: Any = f.first.checkpoints.start_if_due
    for step, checks in ((0, 1), (CHECK_EVERY_NS - 1, 1), (1, 2)):
        f.at += step
        f.runtime.drain()
        assert check.call_count == checks


def test_after_ctrl_c_the_remaining_events_come_first() -> None:
    f = First()
    f.events.append([LeaderChanged(0, 3, 7, False)])
    f.meanwhile.side_effect = KeyboardInterrupt
    f.pokes = 0
    with pytest.raises(KeyboardInterrupt):
        f.runtime.drain()
    assert f.pokes == 1
    f.runtime.drain()
    f.meanwhile.assert_called_once()  # the engine could apply no later values
    assert f.first.leadership.leader_id == 3


def test_a_memory_error_stops_the_group_because_events_may_be_lost() -> None:
    f = First()
    f.meanwhile.side_effect = MemoryError
    f.runtime.drain()
    assert isinstance(f.first.error, MemoryError)


@pytest.mark.parametrize(("starting", "pending"), [(True, False), (False, True)])
def test_the_fast_path_is_closed_while_the_node_waits_for_an_instance(starting: bool, pending: bool) -> None:
    f = First()
    versions = f.runtime.cluster.versions
    versions.starting = starting
    continued = versions.continue_start = Mock()  # type: ignore[method-assign]
    f.first.members = Mock(now=Mock(pending=pending))
    f.first.handle((), Mock())
    assert f.first.applier.fast_path != pending
    if starting:  # the fast path stays open, but the node checks after each drain whether it has the instance
        assert [f.goes_on(), f.goes_on()] == [True, True]
        assert continued.call_count == 2


@pytest.mark.parametrize("left_behind", [False, True])
def test_a_closing_node_applies_the_taken_events_only_while_close_waits(left_behind: bool) -> None:
    f = First()
    f.events.append([chosen(1, b"a")])
    f.runtime.refuse_calls()
    if left_behind:
        f.meanwhile.side_effect = lambda: f.runtime.leave_behind(1)
    f.runtime.drain()
    assert f.first.applied == (0 if left_behind else 1)
