"""The mutants of the class that leads a group (rule 89)."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

_TEST = "test typed/releases/test_standing.py::test_"
_STANDING = "typed/releases/standing.py"

STANDING: Final = (
    Mutant(
        "chore-on-any-layout",
        "89: a layout replaces another one than it was computed from",
        "typed/commits/branch.py:_take_chore",
        "chore.basis == self._view.basis(self._system.agreed.classes_seen)",
        "True",
        hunt="explore commits",
    ),
    Mutant(
        "branch-outlives-its-layout",
        "89: commands run on the old layout, and miss the new index",
        "typed/commits/branch.py:end_with",
        "seen, layouts, True",
        "seen, layouts, not layouts",
        hunt="explore commits",
    ),
    Mutant(
        "chore-forgets-the-timer",
        "89: a leader that runs no calls takes back the time of the next timer",
        "typed/commits/branch.py:end",
        "if not self.runs_calls:",
        "if False:",
        hunt="explore commits",
    ),
    Mutant(
        "unfinished-index-shown",
        "89: a class serves before its indexes are complete",
        "typed/releases/class_view.py:show",
        " or self.unfinished_index()",
        "",
        hunt=f"{_TEST}a_client_reads_elsewhere_and_no_read_uses_an_unfinished_index",
    ),
    Mutant(
        "class-leads-without-a-check",
        "89: a class leads although the rows do not fit it",
        f"{_STANDING}:_is_able",
        "self._rows_fit or self._has_led()",
        "True",
        hunt=f"{_TEST}a_group_whose_rows_refuse_a_class_stays_with_the_older_one",
    ),
    Mutant(
        "rows-refuse-a-rollback",
        "89: the rows of a newer class keep the older one from leading",
        "group/system/kind_classes.py:has_led",
        "own in leaders or 0 < own < min(leaders, default=0)",
        "own == max(leaders, default=-1)",
        hunt=f"{_TEST}a_rollback_is_not_refused_by_the_rows_of_the_newer_class",
    ),
    Mutant(
        "refused-class-skips-its-check",
        "89: a class that has never led counts as a rollback",
        "group/system/kind_classes.py:has_led",
        "min(",
        "max(",
        hunt=f"{_TEST}a_refused_class_is_still_checked_after_a_release_that_corrects_rows",
    ),
    Mutant(
        "old-news-forget-a-class",
        "89: a leader that has not heard of a class forgets it, with its indexes",
        f"{_STANDING}:_knows_members",
        " and classes.revision >= self._seen_revision()",
        "",
        hunt=f"{_TEST}a_leader_with_old_news_forgets_no_class",
    ),
    Mutant(
        "revision-of-another-epoch",
        "89: a restored group waits for a revision of its old cluster",
        f"{_STANDING}:_seen_revision",
        "agreed.classes_seen.epoch == agreed.epoch",
        "True",
        hunt=f"{_TEST}the_revision_of_another_epoch_does_not_keep_a_class_out",
    ),
    Mutant(
        "rank-stays-unheard",
        "liveness: a sleeping group keeps the leader with the older class",
        f"{_STANDING}:_set_rank",
        "self._group.reads.wake_leader()",
        "pass",
        hunt=f"{_TEST}a_sleeping_group_learns_that_a_long_check_has_passed",
    ),
)
