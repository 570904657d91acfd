"""Bugs in the choice of the code that applies a value."""

from __future__ import annotations

from proof.mutant import Mutant

_TEST = "test cluster/test_deployments.py::test_"
_KILL = _TEST + "after_a_kill_new_code_applies_nothing_and_the_old_code_can_return"

DEPLOYMENTS = (
    Mutant(
        "live-code-applies-old-values",
        "38: changed code with the same layout passes for the code in force",
        "system/schemas.py:class_for",
        "identity(stored) == identity(self.schema[id_])",
        "identity(stored)[1] == identity(self.schema[id_])[1]",
        hunt=_TEST + "a_rolling_deployment_under_load_changes_no_acknowledged_result",
    ),
    Mutant(
        "hook-runs-in-each-version",
        "38: an upgrade_from that stays in the code converts the state again",
        "system/schemas.py:with_next",
        "{hook: number} | hooks.get(id_, {})",
        "{hook: number}",
        hunt=_TEST + "an_upgrade_from_runs_once_also_if_its_code_returns",
    ),
    Mutant(
        "accepted-code-loses-hook",
        "38: accepted code replays an upgrade without its upgrade_from",
        "system/code_in_force.py:_loses_hook",
        "hook != own",
        "False",
        hunt=_TEST + "accepted_code_must_keep_a_conversion_that_no_checkpoint_has",
    ),
    Mutant(
        "timer-of-missing-code-lost",
        "38: a node without the old code passes over its timer",
        "system/agreed.py:_is_due",
        "self.due is not None and",
        "False and",
        hunt=_KILL,
    ),
    Mutant(
        "timers-run-without-code",
        "38: a leader without the code in force lets its timers become due",
        "cluster/timestamps.py:update",
        "PAUSED if self._pauses(group)",
        "PAUSED if False",
        hunt=_TEST + "edit_stop_and_start_need_nothing_more",
    ),
    Mutant(
        "value-proposed-without-code",
        "38: a node proposes values that no running code can apply",
        "cluster/schema_guard.py:update",
        "group.kind in self.lacking or agreed.typed.waits",
        "False",
        hunt=_TEST + "calls_wait_until_all_members_have_the_new_code",
    ),
    Mutant(
        "upgrade-before-the-replay",
        "38: an upgrade ends the way back although the log needs the old code",
        "cluster/deployment.py:_is_ready",
        "for group in self._of_kind(kind)",
        "for group in ()",
        hunt=_KILL,
    ),
    Mutant(
        "opens-beside-old-code",
        "38: a node without a frozen copy takes part in a rolling deployment",
        "cluster/deployment.py:_check_others",
        "report.serves.get(kind) == version",
        "False",
        hunt=_TEST + "a_node_without_a_copy_does_not_open_beside_the_old_code",
    ),
    Mutant(
        "leave-outlasts-its-start",
        "38: accept-code lets much later code replay old values",
        "cluster/schema_guard.py:_end_needless_leave",
        "accepted.version - 1",
        "accepted.version",
        hunt=_TEST + "a_start_with_the_old_code_takes_the_leave_back",
    ),
    Mutant(
        "corrected-hook-runs-twice",
        "38: a corrected conversion also runs in the groups that were converted",
        "system/code_in_force.py:_hook_version",
        "return accepted.version",
        "return version",
        hunt=_TEST + "a_corrected_conversion_replaces_one_that_has_stopped_a_group",
    ),
)
