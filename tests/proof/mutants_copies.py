"""Mutants of the checkpoints of large states."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["COPIES"]

COPIES: Final[tuple[Mutant, ...]] = (
    Mutant(
        "unread-checkpoint-replaces-the-log",
        "26: the log is deleted below a checkpoint that the start has not read",
        "checkpoints/manager.py:_free_log_without_checkpoint",
        "if not self._kept.proven:",
        "if False:",
        hunt="test checkpoints/test_copies.py::test_no_log_is_deleted_below_a_checkpoint_that_the_start_has_not_read",
    ),
    Mutant(
        "pinned-state-is-restored",
        "61: a restore replaces a state that a function still copies",
        "checkpoints/manager.py:release",
        "if not self._maker.pinned:",
        "if True:",
        hunt="test checkpoints/test_copies.py::test_a_fetched_checkpoint_waits_for_the_function",
    ),
    Mutant(
        "pinned-state-is-closed",
        "61: a drop closes the files that a function still copies",
        "group/group.py:close",
        "self.checkpoints.release(self.applier.close_files)",
        "True",
        hunt="test checkpoints/test_copies.py::test_a_drop_closes_the_files_only_after_the_function",
    ),
    Mutant(
        "slow-restore-hangs",
        "liveness: a restore that makes progress is taken for a hang",
        "group/own_thread.py:_begins_to_hang",
        "if self._seen not in (0, seen):",
        "if False:",
        hunt="test checkpoints/test_copies.py::test_a_restore_hangs_only_without_progress",
    ),
)
