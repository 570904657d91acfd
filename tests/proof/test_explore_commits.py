"""The explorer of commits. ``mutants_explored_commits`` has the bugs that it must find."""

from __future__ import annotations

import pytest

from marks import nightly, proofs
from proof.explore_commits import NIGHTLY, PROOFS, SMALL
from proof.explore_groups import Searchable, explore


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("scope", [*SMALL, *proofs(*PROOFS), *nightly(*NIGHTLY)], ids=lambda scope: scope.name)
def test_no_story_breaks_a_rule_of_commits(scope: Searchable) -> None:
    result = explore(scope)
    assert result.complete, (result.violation, result.schedule)
    assert result.runs >= 10
