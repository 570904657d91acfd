"""Mutants of the groups that come back under a new name."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["SEEDS"]

SEEDS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "seed-is-missing-at-the-leader",
        "73: a node without the initial checkpoint leads",
        "group/life_cycle/group_state.py:await_initial_checkpoint",
        "self.awaits_checkpoint = waits",
        "pass",
        hunt="test offline/backups/test_restore_group_simulated.py::test_a_late_node_never_shows_the_empty_state",
    ),
    Mutant(
        "seed-undoes-a-removal",
        "73: the empty group changes its members",
        "node/cluster/member_steps.py:_step_group",
        "if row.restoring:",
        "if False:",
        hunt="test offline/backups/test_restore_group_simulated.py::test_a_removal_waits_for_the_restore",
    ),
    Mutant(
        "seed-is-missing-in-a-recovery",
        "73: a recovery keeps the empty group",
        "offline/recovery/recover.py:_analyze",
        "found.kept < row.start or",
        "False or",
        hunt="test offline/backups/test_restore_group.py::test_a_node_that_has_missed_the_seed_gives_no_empty_group",
    ),
    Mutant(
        "seed-takes-a-living-name",
        "73: a restore goes on with a group that exists",
        "group/system/group_table.py:_create",
        "there.restoring or isinstance(record, r.RestoreGroup)",
        "there.restoring",
        hunt="test offline/backups/test_restore_group_simulated.py::test_a_name_that_is_taken_meanwhile_keeps_its_data",
    ),
    Mutant(
        "seed-comes-twice",
        "73: a group takes a second initial checkpoint",
        "node/cluster/group_restorer.py:offer",
        "restore.offered = True",
        "pass",
        hunt="test offline/backups/test_restore_group_simulated.py::test_a_group_takes_one_seed",
    ),
    Mutant(
        "seed-opens-early",
        "73: the group opens while only one node has the initial checkpoint",
        "node/cluster/group_restorer.py:finish",
        "if running.applied < start:",
        "if False:",
        hunt="test offline/backups/test_restore_group_simulated.py::test_the_group_opens_only_after_a_majority_has_the_seed",
    ),
    Mutant(
        "seed-is-not-paused",
        "73: the timers of the old state fire again",
        "offline/backups/restore_group.py:run",
        "paused=True",
        "paused=False",
        hunt="test offline/backups/test_restore_group_simulated.py::test_the_group_has_a_new_epoch_and_its_timer_waits",
    ),
    Mutant(
        "seed-is-not-awaited",
        "73: a call reaches a group that is being restored",
        "node/cluster/groups.py:get",
        "if row.restoring:",
        "if False:",
        hunt="test offline/backups/test_restore_group_simulated.py::test_no_call_reaches_an_unfinished_group",
    ),
    Mutant(
        "seed-is-missing-in-a-read",
        "73: a late node shows the empty state",
        "node/cluster/groups.py:_lacks_initial_checkpoint",
        "group.applied + 1 < row.start",
        "False",
        hunt="test offline/backups/test_restore_group_simulated.py::test_a_late_node_never_shows_the_empty_state",
    ),
    Mutant(
        "seed-undoes-a-join",
        "73: the empty group takes back a node with a new disk",
        "node/cluster/groups.py:_start",
        "if row.restoring and",
        "if False and",
        hunt="test offline/backups/test_restore_group_simulated.py::test_a_node_that_loses_its_disk_joins_after_the_seed",
    ),
    Mutant(
        "seed-does-not-fit",
        "73: a group is made although the class of the nodes refuses its state",
        "offline/backups/restore_group.py:_check_schema",
        "check_fit(states, own, known, seen)",
        "[]",
        hunt="test offline/backups/test_restore_group_simulated.py::test_a_violation_is_said_before_anything_changes",
    ),
    Mutant(
        "seed-is-not-checked",
        "73: a state of another class is restored without a check",
        "offline/backups/restore_group.py:_check_schema",
        "if not any(map(has_served, running))",
        "if False",
        hunt="test offline/backups/test_restore_group_simulated.py::test_an_old_state_gets_the_class_of_the_nodes",
    ),
    Mutant(
        "seed-looks-empty",
        "73: nothing says that the class of the nodes hides the restored data",
        "typed/releases/verdict.py:_skipped_backfill",
        "hidden and unfilled",
        "False",
        hunt="test offline/backups/test_restore_group_simulated.py::test_retired_data_do_not_look_empty_without_a_warning",
    ),
    Mutant(
        "seed-stays-after-an-interrupt",
        "73: the tool leaves an unfinished group behind",
        "offline/backups/restore_group.py:run",
        "await self._cancel(error)",
        "pass",
        hunt="test offline/backups/test_restore_group_simulated.py::test_an_interrupt_drops_the_group",
    ),
)
