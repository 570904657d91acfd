"""The life cycle of a group, under each order of changes."""

from itertools import product
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from paxos.group.life_cycle.group_state import GroupState, StateChange
from paxos.group.life_cycle.last_resort import LastResort

FAILURES = StateChange.FAIL, StateChange.DIVERGE
WAYS_BACK = StateChange.RETRY, StateChange.RESUME


def test_no_order_of_changes_lets_a_stopped_group_go_on_by_accident() -> None:
    """Rules 17, 19 and 41. A restore or a comparison may end at any time, also after the group has stopped."""
    for changes in product(
        (*FAILURES, *WAYS_BACK, StateChange.LOSE_STATE, StateChange.RECOVER, StateChange.DROP), repeat=4
    ):
        may_lead = [True]
        engine: Any = SimpleNamespace(allow_leading=may_lead.append)
        state, errors = GroupState(engine, 1, "", [0]), []
        for count, change in enumerate(changes, 1):
            diverged, dropped = StateChange.DIVERGE in changes[:count], StateChange.DROP in changes[:count]
            if change in FAILURES:
                errors.append(ValueError())
                state.fail(errors[-1], "", count, differs=change is StateChange.DIVERGE)
            else:
                state.change(change)
            if change in WAYS_BACK and not diverged and not (dropped and change is StateChange.RETRY):
                errors.clear()
            assert state.error is (errors[0] if errors else None), changes
            assert (state.differs, state.tombstoned) == (diverged, dropped), changes
            assert state.stopped == (bool(errors) or dropped) == (state.refusal() is not None) != state.serves, changes
            assert (state.cause.resumes_from is not None) == (bool(errors) and not diverged), changes
            assert may_lead[-1] == (not errors and not state.needs_checkpoint), changes
        state.lead_as_last_resort(True)
        assert may_lead[-1] == (not diverged and not state.needs_checkpoint), changes


def test_only_an_open_group_that_agrees_with_the_others_may_be_the_last_resort() -> None:
    for error, hangs, differs, closed in product((None, ValueError()), *[(False, True)] * 3):
        state, tasks = Mock(error=error, hangs=hangs, differs=differs, closed=closed), Mock()
        tasks.start.side_effect = lambda coroutine: coroutine.close()
        LastResort(Mock(), Mock(), state, Mock(), tasks, 1).follow_changes()
        assert tasks.start.called == (bool(error or hangs) and not (differs or closed))
