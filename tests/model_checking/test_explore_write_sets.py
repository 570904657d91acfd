"""The model checker of write sets. ``mutants_explored_write_sets`` has the bugs that it must find."""

import pytest

from marks import long_cases, nightly
from model_checking.explore_groups import Searchable, explore
from model_checking.explore_write_sets import LONG, NIGHTLY, SMALL, log_of
from model_checking.write_set_checker import Rare
from paxos.typed.tentative import MOST_CALL_BYTES, MOST_WRITE_SET_BYTES
from paxos.typed.write_sets._branch import FULL_BYTES, FULL_OF_TIMERS_BYTES
from paxos.typed.write_sets._write_set_loop import WRITE_SET_BYTES


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("scope", [*SMALL, *long_cases(*LONG), *nightly(*NIGHTLY)], ids=lambda scope: scope.name)
def test_no_story_breaks_a_rule_of_write_sets(scope: Searchable) -> None:
    result = explore(scope)
    assert result.complete, (result.violation, result.schedule)
    assert result.runs >= 10
    if scope.name not in ("write-sets-walks", "write-sets-pairs"):  # these have too few stories
        assert result.reached.keys() == set(Rare)


def test_the_last_call_of_a_write_set_has_room_for_its_whole_limit() -> None:
    """The stories have smaller limits, so they rely on this. The marker of the call needs a few bytes, too."""
    assert FULL_OF_TIMERS_BYTES + FULL_BYTES + MOST_CALL_BYTES < MOST_WRITE_SET_BYTES
    assert WRITE_SET_BYTES <= FULL_BYTES


def test_a_timer_that_fills_each_write_set_takes_turns_with_the_calls() -> None:
    log = log_of("begin, propose flood, flow, execute a loud+loud+loud")
    calls_before_each_page = {len(each.truth.outcomes) for each in log if each.truth.was_full_of_timers}
    assert calls_before_each_page == {1, 2, 3, 4}
    assert [each.verb for each in log[-1].truth.outcomes] == ["flood", "loud", "loud", "loud", "add"]
