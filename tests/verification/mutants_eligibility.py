"""The mutants of the class that leads a group (rules 84 and 89)."""

from __future__ import annotations

from typing import Final

from verification.mutant import Mutant

_TEST = "test typed/releases/test_eligibility.py::test_"
_VERDICT = "test typed/releases/test_verdicts.py::test_"
_ELIGIBILITY = "typed/releases/eligibility.py"

ELIGIBILITY: Final = (
    Mutant(
        "schema-step-on-any-layout",
        "89: a layout replaces another one than it was computed from",
        "typed/write_sets/_branch.pyx:_take_schema_step",
        "step.basis == self._view.basis(self._system.agreed.classes_seen)",
        "True",
        hunt="explore write-sets",
    ),
    Mutant(
        "branch-outlives-its-layout",
        "89: commands run on the old layout, and miss the new index",
        "typed/write_sets/_branch.pyx:end_with",
        "self.is_over = True",
        "self.is_over = not layouts",
        hunt="explore write-sets",
    ),
    Mutant(
        "schema-step-forgets-the-timer",
        "89: a leader that runs no calls takes back the time of the next timer",
        "typed/write_sets/_branch.pyx:end",
        "if not self.runs_calls:",
        "if False:",
        hunt="explore write-sets",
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
        "typed/releases/verdict.py:needs_fitting_rows",
        "not (self.is_running() or self.is_rollback())",
        "False",
        hunt=f"{_TEST}a_group_whose_rows_refuse_a_class_stays_with_the_older_one",
    ),
    Mutant(
        "rows-refuse-a-rollback",
        "89: the rows of a newer class keep the older one from leading",
        "typed/releases/verdict.py:needs_fitting_rows",
        " or self.is_rollback()",
        "",
        hunt=f"{_TEST}a_rollback_is_not_refused_by_the_rows_of_the_newer_class",
    ),
    Mutant(
        "second-deployment-skips-the-check",
        "89: a class that was taken back stays the running one",
        "typed/releases/verdict.py:leaders_after_takeover",
        "= (self.checksum,)",
        "= (*dict.fromkeys([*self.seen.leaders, self.checksum]),)",
        hunt=f"{_TEST}the_rows_are_checked_at_each_deployment",
    ),
    Mutant(
        "failover-ends-a-release",
        "89: the rows of the last old node refuse the majority's class",
        "typed/releases/verdict.py:_stands_in_for",
        "are_variants(deployed, known.of_majority()) or ",
        "",
        hunt=f"{_TEST}a_failover_to_the_last_old_node_does_not_stop_the_deployment",
    ),
    Mutant(
        "old-class-begins-a-group",
        "89: a new group gets a first state that refuses the release in progress",
        "typed/releases/eligibility.py:_is_eligible",
        " and not self._awaits_deployed_class()",
        "",
        hunt=f"{_VERDICT}a_group_that_is_created_during_a_deployment_runs_commands_after_it",
    ),
    Mutant(
        "withdrawn-default-stays",
        "84: old rows show the default of a withdrawn release",
        "typed/releases/schema.py:_changed_defaults",
        "not first.may_lack",
        "True",
        hunt=f"{_VERDICT}a_corrected_default_needs_another_name",
    ),
    Mutant(
        "required-field-retired",
        "84: a release retires a field that the running class needs",
        "typed/tables/changes.py:check_release",
        "_retired_too_early(pair)",
        "[]",
        hunt=f"{_VERDICT}a_required_field_gets_a_default_before_it_is_retired",
    ),
    Mutant(
        "restore-refuses-production",
        "84: a restored cluster needs the names of its old class",
        "group/system/agreed.py:begin_again",
        "self.versions.note_restore()",
        "pass",
        hunt=f"{_VERDICT}after_a_restore_only_types_and_rows_refuse_the_first_class",
    ),
    Mutant(
        "old-news-forget-a-class",
        "89: a leader that has not heard of a class forgets it, with its indexes",
        "typed/releases/eligibility.py:_may_change_classes",
        " and not self._is_registry_stale()",
        "",
        hunt=f"{_TEST}a_leader_with_old_news_forgets_no_class",
    ),
    Mutant(
        "revision-of-another-epoch",
        "89: a restored group waits for a revision of its old cluster",
        f"{_ELIGIBILITY}:_group_revision",
        "agreed.classes_seen.epoch == agreed.epoch",
        "True",
        hunt=f"{_TEST}the_revision_of_another_epoch_does_not_keep_a_class_out",
    ),
    Mutant(
        "rank-stays-unheard",
        "liveness: a sleeping group keeps the leader with the older class",
        "node/cluster/extension.py:set_rank",
        "self._group.reads.wake_leader()",
        "pass",
        hunt=f"{_TEST}a_sleeping_group_learns_that_a_long_check_has_passed",
    ),
    Mutant(
        "ready-before-catching-up",
        "89: wait_ready returns as soon as a group of bytes has a leader",
        "node/cluster/readiness.py:_wait",
        " and not _is_behind(group, chosen)",
        "",
        hunt="test node/cluster/test_readiness.py::test_a_stale_read_after_wait_ready_shows_what_the_node_has_missed",
    ),
    Mutant(
        "ready-before-named-groups",
        "89: a node that has started does not wait for its named groups of bytes",
        "node/cluster/readiness.py:_wait",
        "await self._catch_up_groups()",
        "pass",
        hunt="test node/cluster/test_readiness.py::test_a_stale_read_after_wait_ready_shows_what_the_node_has_missed",
    ),
    Mutant(
        "ready-before-it-votes",
        "89: wait_ready returns before a node with a new disk votes",
        "node/cluster/readiness.py:_wait",
        " and not self._awaits_vote(group)",
        "",
        hunt="test node/cluster/test_readiness.py::test_a_node_with_a_new_disk_votes_when_it_is_ready",
    ),
    Mutant(
        "ready-before-it-votes-in-named-groups",
        "89: wait_ready returns before a node with a new disk votes in its named groups",
        "node/cluster/readiness.py:_catch_up",
        "(awaits_vote or _is_behind(group, chosen))",
        "_is_behind(group, chosen)",
        hunt="test node/cluster/test_readiness.py::test_a_node_with_a_new_disk_votes_when_it_is_ready",
    ),
)
