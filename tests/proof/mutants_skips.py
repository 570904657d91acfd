"""Mutants of the ways out of a failed state machine, such as skipping a value."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["SKIPS"]

FAILED: Final = "test group/life_cycle/test_failed_groups.py::"
RESCUE: Final = "test group/applying/test_rescue.py::"
DEADLY: Final = "test group/applying/test_deadly_leaders.py::"
WITNESSES: Final = "test group/checks/test_witnesses.py::"

SKIPS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "failed-group-has-no-leader",
        "17: a node with a failed state machine never leads",
        "group/life_cycle/last_resort.py:_stand_in_for_leaders",
        "lead_as_last_resort(True)",
        "lead_as_last_resort(False)",
        hunt=FAILED + "test_a_group_that_has_failed_everywhere_follows_a_change_of_the_members",
    ),
    Mutant(
        "failed-leader-stays",
        "17: a failed leader does not hand over to a node with a working state machine",
        "group/life_cycle/last_resort.py:_stand_in_for_leaders",
        "self._engine.transfer(0)",
        "pass",
        hunt=FAILED + "test_a_failed_node_leads_only_while_no_other_node_can",
    ),
    Mutant(
        "failed-node-stands-at-once",
        "17: a failed node does not wait for the nodes with a working state machine",
        "group/life_cycle/last_resort.py:_stand_in_for_leaders",
        "self._stays(0, self._max_wait)",
        "self._stays(0, 0)",
        hunt=FAILED + "test_a_failed_node_leads_only_while_no_other_node_can",
    ),
    Mutant(
        "failed-node-takes-no-checkpoint",
        "17: a failed node does not look for a later checkpoint",
        "group/group_runtime.py:_follow_failure",
        "self.fetcher.rescue()",
        "pass",
        hunt=RESCUE + "test_a_wiped_node_joins_after_the_old_rules_were_removed",
    ),
    Mutant(
        "dropped-instances-stay-away",
        "17: after a restore, a failed node does not get the instances that it has dropped",
        "group/applying/applier.py:restored",
        "self._engine.deliver_after(self.applied)",
        "pass",
        hunt=RESCUE + "test_a_failed_node_continues_under_writes_with_a_checkpoint_of_another_node",
    ),
    Mutant(
        "read-error-stops-for-good",
        "17: a node stays failed after a read error has broken off its restore",
        "group/life_cycle/failure_handler.py:restore_failed",
        "isinstance(error, DamagedCheckpoint)",
        "False",
        hunt=RESCUE + "test_a_restore_that_the_disk_breaks_off_is_repeated",
    ),
    Mutant(
        "late-restore-ends-a-failure",
        "17: a restore that began before the failure lets the group go on",
        "group/life_cycle/group_state.py",
        "State.FAILED: {StateChange.RETRY:",
        "State.FAILED: {StateChange.RECOVER: State.RUNNING, StateChange.RETRY:",
        hunt="test group/life_cycle/test_life_cycle.py::test_no_order_of_changes_lets_a_stopped_group_go_on_by_accident",
    ),
    Mutant(
        "differing-node-takes-a-checkpoint",
        "17: a failed node takes a checkpoint although its results differ",
        "group/life_cycle/group_state.py:fail",
        "        cause = Cause(",
        "        if self.error is not None:\n            return\n        cause = Cause(",
        hunt=RESCUE + "test_a_failed_node_takes_no_checkpoint_that_it_must_not_use",
    ),
    Mutant(
        "record-hidden-by-the-cut-log",
        "34: a failed node whose log was cut does not see the record that skips a value",
        "group/group_runtime.py:_start_engine",
        "self.engine.deliver_after(first_logged - 1)",
        "pass",
        hunt="explore skip",
    ),
    Mutant(
        "decision-not-asked-for",
        "34: a node that has missed the record refuses all checkpoints",
        "group/group_runtime.py:start",
        "self.skip_vote.await_decisions()",
        "pass",
        hunt=RESCUE + "test_a_node_that_has_agreed_to_a_skip_asks_for_the_record_that_it_has_missed",
    ),
    Mutant(
        "skipped-without-a-majority",
        "33: one node alone decides to skip a value",
        "group/checks/skip_vote.py:_win_majority",
        "if len(failed) >= voters.majority:",
        "if failed:",
        hunt="explore skip",
    ),
    Mutant(
        "witness-overruled",
        "33: a value is skipped although a member is known to have applied it",
        "group/checks/skip_vote.py:_win_majority",
        "raise Refused(why_not)",
        "pass",
        hunt=WITNESSES + "test_a_skip_waits_for_the_removal_of_a_lost_witness",
    ),
    Mutant(
        "witness-not-stored",
        "33: a restarted node has forgotten who has applied a value",
        "group/system/skip_list.py:note_witnesses",
        "self.store()",
        "pass",
        hunt=WITNESSES + "test_a_skip_waits_for_the_removal_of_a_lost_witness",
    ),
    Mutant(
        "witness-not-looked-for",
        "33: a failed node asks the others only when the operator comes",
        "group/group_runtime.py:_follow_failure",
        "self.skip_vote.follow_failure()",
        "pass",
        hunt=WITNESSES + "test_a_skip_waits_for_the_removal_of_a_lost_witness",
    ),
    Mutant(
        "witness-not-passed-on",
        "33: a node skips a value although another failed node knows of its success",
        "group/checks/skip_vote.py:_answer",
        "self._applier.failures.witnesses(value)",
        "()",
        hunt=WITNESSES + "test_a_node_that_was_down_learns_of_the_witness_from_another",
    ),
    Mutant(
        "agrees-without-the-log",
        "33: a node agrees to skip a value, although it has deleted the log before the value",
        "group/checks/skip_vote.py:_reply",
        "max(self._applier.applied + 1, self._checkpoints.newest)",
        "self._applier.applied + 1",
        hunt="test node/cluster/test_groups_simulated.py::test_nodes_that_gave_up_their_log_do_not_agree_to_skip_a_value",
    ),
    Mutant(
        "agreed-value-applied",
        "33: a restarted node applies a value that it has agreed to skip",
        "group/system/machines.py:apply",
        "(held := self.skips.undecided(instance)) is not None",
        "(held := None) is not None",
        hunt="explore skip",
    ),
    Mutant(
        "checkpoint-with-skipped-value-restored",
        "34: a node restores a checkpoint with the effects of a skipped value",
        "group/system/skip_list.py:contains_skipped",
        "i < instance <= at",
        "i < instance < i",
        hunt="explore skip",
    ),
    Mutant(
        "end-of-call-keeps-its-count",
        "17: two deaths stop a group although the call has ended between them",
        "group/applying/deaths.py:run_alone",
        "self._acquit()",
        "pass",
        hunt="test group/applying/test_deaths.py::test_the_end_of_a_call_clears_its_count",
    ),
    Mutant(
        "overdue-call-repeated",
        "64: a retry has a call whose caller has given up",
        "group/calls/deadlines.py:still_wanted",
        " if deadline >= since",
        "",
        hunt=DEADLY + "test_a_deadly_command_ends_with_its_timeout_and_its_neighbour_succeeds",
    ),
    Mutant(
        "node-repeats-an-overdue-call",
        "64: a node repeats a client's mixed batch until its last deadline",
        "remote/client/write_attempts.py:call",
        "if self.retry.doubt:",
        "if False:",
        hunt=DEADLY + "test_a_deadly_command_ends_with_its_timeout_and_its_neighbour_succeeds",
    ),
    Mutant(
        "deaths-of-commands-counted",
        "64: a node that has died twice in a command runs no more commands",
        "group/applying/deaths.py:count",
        "call[:2] == (UNLOGGED_INSTANCE, VALUE)",
        "False",
        hunt=DEADLY + "test_a_deadly_command_ends_with_its_timeout_and_its_neighbour_succeeds",
    ),
    Mutant(
        "timer-acquitted-without-a-run",
        "64: a commit in which the timer is not due clears its count",
        "group/applying/deaths.py:run_alone",
        "is_logged or self.is_met",
        "True",
        hunt=DEADLY + "test_a_deadly_timer_pauses_until_it_is_resumed",
    ),
    Mutant(
        "deadly-timer-tries-again",
        "64: a deadly timer pauses only as long as one that has raised",
        "typed/commits/timers.py:_pause",
        "isinstance(error, ValueHeld)",
        "False",
        hunt=DEADLY + "test_a_deadly_timer_pauses_until_it_is_resumed",
    ),
)
