"""Mutants of the checkpoints of large states."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["COPIES"]

COPIES: Final[tuple[Mutant, ...]] = (
    Mutant(
        "unread-checkpoint-replaces-the-log",
        "26: the log is deleted below a checkpoint that the start has not read",
        "group/checkpoints/checkpoint_manager.py:_free_log_without_checkpoint",
        "if not self.retention.newest_is_verified:",
        "if False:",
        hunt="test group/checkpoints/test_copies.py::test_no_log_is_deleted_below_a_checkpoint_that_the_start_has_not_read",
    ),
    Mutant(
        "pinned-state-is-restored",
        "61: a restore replaces a state that a function still copies",
        "group/checkpoints/checkpoint_manager.py:try_unpin_state",
        "if not self._maker.pinned:",
        "if True:",
        hunt="test group/checkpoints/test_copies.py::test_a_fetched_checkpoint_waits_for_the_function",
    ),
    Mutant(
        "pinned-state-is-closed",
        "61: a drop closes the files that a function still copies",
        "group/group_runtime.py:close",
        "self.checkpoints.try_unpin_state(self.applier.marked.close)",
        "True",
        hunt="test group/checkpoints/test_copies.py::test_a_drop_closes_the_files_only_after_the_function",
    ),
    Mutant(
        "replay-ignores-the-pin",
        "61: a suspended group restores a state that a function still copies",
        "group/applying/group_recovery.py:advance",
        "if not self._checkpoints.try_unpin_state(self._wake):\n                return\n            self.restore_newest()",
        "self.restore_newest()",
        hunt="test group/checkpoints/test_copies.py::test_a_fetched_checkpoint_waits_for_the_function",
    ),
    Mutant(
        "rescue-ignores-the-pin",
        "61: a failed group restores a state that a function still copies",
        "group/applying/fetcher.py:_install",
        "not self._checkpoints.try_unpin_state(partial(self._install_if_new, manifest))",
        "False",
        hunt="test group/checkpoints/test_copies.py::test_the_checkpoint_for_a_failed_group_waits_for_the_function",
    ),
    Mutant(
        "repair-ignores-the-pin",
        "61: a repair moves a state that a function still copies",
        "group/applying/group_recovery.py:advance",
        "if not self._checkpoints.try_unpin_state(self._wake):\n                return\n            assert self.repair",
        "assert self.repair",
        hunt="test group/checkpoints/test_copies.py::test_a_repair_waits_for_the_function",
    ),
    Mutant(
        "pinned-state-is-deleted",
        "61: a drop deletes the files that a function still copies",
        "node/cluster/groups.py:_close",
        "self.files.wait_for(group.id, marked)",
        "pass",
        hunt="test group/checkpoints/test_copies.py::test_a_drop_closes_the_files_only_after_the_function",
    ),
    Mutant(
        "slow-restore-hangs",
        "liveness: a restore that makes progress is taken for a hang",
        "group/applying/own_thread.py:_detect_hang",
        "if self._last_progress not in (0, previous):",
        "if False:",
        hunt="test group/checkpoints/test_copies.py::test_a_restore_hangs_only_without_progress",
    ),
    Mutant(
        "head-of-a-file-is-instance-0",
        "26: a file of unapplied values loses the values of instance 0",
        "group/checkpoints/unapplied.py:read_values",
        "if continues else _VALUES_AT",
        "if continues and first else 0",
        hunt="test group/checkpoints/test_unapplied.py::test_the_files_have_all_values_between_the_checkpoint_and_the_log",
    ),
)
