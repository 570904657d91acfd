"""When the first group needs its Python code after values have taken the short way."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from paxos.group.events import Event
from scripted_engine import Script, chosen, group


class First(Script):
    """An engine and its first group, whose short way is open. By default, a drain applies an instance and nothing else."""

    def __init__(self) -> None:
        super().__init__()
        self.poked: set[int] = set()
        self.instances = 1
        self.meanwhile = Mock()
        self.group = group(self)
        self.group.table = Mock()
        self.group.applier.apply_batch = Mock()
        self.group.checkpoints.look_at = self.now() + 1
        self.group.handle(())
        assert self.group.applier.fast_path
        self.background = self.group._background = Mock()

    def poke(self) -> None:
        self.poked.add(0)

    def drain_groups(self, max_values: int, parts: dict[int, list[Any]], receivers: object, applied: object) -> None:
        self.group.applied += self.instances
        super().drain_groups(max_values, parts, receivers, applied)
        self.meanwhile()

    def goes_on(self) -> bool:
        """Drains. Returns whether the group has done the work that belongs to no event."""
        self.background.reset_mock()
        self.group.drain_short()
        return bool(self.background.deliver.called)


def test_usual_values_need_no_other_work() -> None:
    assert not First().goes_on()


def test_other_events_are_handled() -> None:
    f = First()
    f.events.append([chosen(1, b"a")])
    assert f.goes_on()
    assert f.group.applied == 1


def test_a_poke_that_shares_its_signal_with_a_value_counts_once() -> None:
    f = First()
    f.poke()
    assert [f.goes_on(), f.goes_on()] == [True, False]


def test_a_poke_during_the_other_work_is_not_lost() -> None:
    f = First()
    f.background.deliver.side_effect = f.poke
    f.poke()
    assert [f.goes_on(), f.goes_on()] == [True, True]


def test_a_drain_without_values_does_the_other_work() -> None:
    f = First()
    f.instances = 0
    assert f.goes_on()


def test_a_failure_after_some_values_does_the_other_work() -> None:
    f = First()
    f.meanwhile.side_effect = lambda: f.group.raised(1, [b"a"], 0, ValueError())
    assert f.goes_on()


def test_a_stream_of_values_does_not_prevent_checkpoints() -> None:
    f = First()
    f.group.checkpoints.look_at = f.now()
    assert f.goes_on()


def test_after_ctrl_c_the_remaining_events_come_first() -> None:
    f = First()
    f.events.append([(Event.MASTER, 0, 3, 7, False)])
    f.meanwhile.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        f.group.drain_short()
    assert (f.poked, f.group.applier.fast_path) == ({0}, False)
    f.group.drain()
    assert f.group.mastership.master_id == 3


def test_a_memory_error_stops_the_group_because_events_may_be_lost() -> None:
    f = First()
    f.meanwhile.side_effect = MemoryError
    f.group.drain_short()
    assert isinstance(f.group.error, MemoryError)


@pytest.mark.parametrize(("starting", "pending"), [(True, False), (False, True)])
def test_the_short_way_is_closed_while_the_node_waits_for_an_instance(starting: bool, pending: bool) -> None:
    f = First()
    f.group.versions.starting = starting
    f.group.changes = Mock(outside=None, members=Mock(pending=pending))
    f.group.handle(())
    assert not f.group.applier.fast_path


@pytest.mark.parametrize("left_behind", [False, True])
def test_a_closing_node_applies_the_taken_events_only_while_close_waits(left_behind: bool) -> None:
    f = First()
    f.events.append([chosen(1, b"a")])
    f.group.closed = True
    if left_behind:
        f.meanwhile.side_effect = lambda: f.group.leave_behind(1)
    f.group.drain_short()
    assert f.group.applied == (0 if left_behind else 1)
