"""The model checker of commits. ``mutants_explored_commits`` has the bugs that it must find."""

from __future__ import annotations

import pytest

from marks import nightly, proofs
from paxos.typed.commits._branch import FULL_BYTES, FULL_OF_TIMERS_BYTES
from paxos.typed.commits._commit_loop import COMMIT_BYTES
from paxos.typed.tentative import MOST_CALL_BYTES, MOST_COMMIT_BYTES
from proof.commit_judge import Rare
from proof.explore_commits import NIGHTLY, PROOFS, SMALL, log_of
from proof.explore_groups import Searchable, explore


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("scope", [*SMALL, *proofs(*PROOFS), *nightly(*NIGHTLY)], ids=lambda scope: scope.name)
def test_no_story_breaks_a_rule_of_commits(scope: Searchable) -> None:
    result = explore(scope)
    assert result.complete, (result.violation, result.schedule)
    assert result.runs >= 10
    if scope.name not in ("commits-walks", "commits-pairs"):  # these have too few stories
        assert result.reached.keys() == set(Rare)


def test_the_last_call_of_a_commit_has_room_for_its_whole_limit() -> None:
    """The stories have smaller limits, so they rely on this. The marker of the call needs a few bytes, too."""
    assert FULL_OF_TIMERS_BYTES + FULL_BYTES + MOST_CALL_BYTES < MOST_COMMIT_BYTES
    assert COMMIT_BYTES <= FULL_BYTES


def test_a_timer_that_fills_each_commit_takes_turns_with_the_calls() -> None:
    log = log_of("begin, propose flood, flow, execute a loud+loud+loud")
    calls_before_each_page = {len(each.truth.outcomes) for each in log if each.truth.was_full_of_timers}
    assert calls_before_each_page == {1, 2, 3, 4}
    assert [each.verb for each in log[-1].truth.outcomes] == ["flood", "loud", "loud", "loud", "add"]
