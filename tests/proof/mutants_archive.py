"""Mutants of the archive."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["ARCHIVE"]

ARCHIVE: Final[tuple[Mutant, ...]] = (
    Mutant(
        "archive-hides-a-move",
        "74: a restore takes the state before a move for the newest one",
        "offline/backups/archive_reader.py:has_gap",
        "bool(self.moved_to)",
        "False",
        hunt="test node/archive/test_moves.py::test_no_restore_gives_the_state_from_before_a_move",
    ),
    Mutant(
        "archive-skips-the-old-nodes",
        "74: the new node of a group leaves a gap, although an old node has the values",
        "node/archive/uploaders.py:uploads",
        "seeks and id_ not in news.declined",
        "False",
        hunt="test node/archive/test_moves.py::test_a_shared_archive_has_no_gap_after_moves",
    ),
    Mutant(
        "archive-hides-a-gap",
        "74: a restore takes the state before a gap for a later one",
        "offline/backups/archive_reader.py:has_gap",
        "self.end < self._catalog.end_of(self.id)",
        "False",
        hunt="test node/archive/test_uploads.py::test_a_long_outage_leaves_a_gap_that_no_restore_crosses",
    ),
    Mutant(
        "archive-holds-no-log",
        "74: the node deletes values that the archive lacks",
        "group/checkpoints/retention.py:holds_log",
        "self._schedule.has_room_to_hold()",
        "False",
        hunt="test node/archive/test_uploads.py::test_the_log_waits_for_an_archive_that_is_away",
    ),
    Mutant(
        "archive-fills-the-disk",
        "74: the log waits for the archive without a limit",
        "group/checkpoints/retention.py:holds_log",
        "self._schedule.has_room_to_hold()",
        "True",
        hunt="test node/archive/test_uploads.py::test_a_long_outage_leaves_a_gap_that_no_restore_crosses",
    ),
    Mutant(
        "archive-is-spread-over-folders",
        "74: a node relies on the uploads to another folder",
        "node/archive/uploaders.py:_hear",
        "news.archive != self.archive",
        "False",
        hunt="test node/archive/test_uploads.py::test_nodes_with_separate_folders_each_keep_a_whole_archive",
    ),
    Mutant(
        "archive-keeps-a-failing-uploader",
        "74: no node takes over from one whose requests fail",
        "node/archive/store_requests.py:_note_failure",
        "self._uploaders.step_back()",
        "pass",
        hunt="test node/archive/test_uploads.py::test_another_node_takes_over",
    ),
    Mutant(
        "archive-takes-accepted-values",
        "74: a value that was never chosen is uploaded",
        "native/log/_log_tail.pyx:note_value",
        "ref.type == RECORD_LEARN and ",
        "",
        hunt="test node/archive/test_restores.py::test_a_value_that_was_never_chosen_stays_out",
    ),
    Mutant(
        "archive-forgets-a-later-skip",
        "74: a restore applies a value whose skip came after the moment",
        "offline/backups/archive_origin.py:_recovered",
        "value.instance < source.end <= at < UNDECIDED",
        "False",
        hunt="test node/archive/test_restores.py::test_a_skipped_value_stays_skipped",
    ),
    Mutant(
        "archive-takes-unchecked-state",
        "75: a checkpoint is uploaded before its checks",
        "group/system/results.py:confirms",
        "not self.unrecorded",
        "True",
        hunt="test node/archive/test_uploads.py::test_a_checkpoint_waits_for_the_checks",
    ),
    Mutant(
        "archive-trusts-the-wall-clock",
        "76: a clock that is ahead makes objects expire",
        "node/archive/archive_format.py:since",
        "min(",
        "max(",
        hunt="test node/archive/test_pruning.py::test_a_wrong_clock_deletes_nothing",
    ),
    Mutant(
        "archive-trusts-its-checkpoint",
        "76: values expire below a damaged checkpoint",
        "node/archive/pruning.py:_raise_floors",
        "archive.checkpoint(saved).verify()",
        "pass",
        hunt="test node/archive/test_pruning.py::test_nothing_expires_below_a_damaged_checkpoint",
    ),
    Mutant(
        "archive-deletes-at-once",
        "76: a running restore loses its files",
        "node/archive/pruning.py:prune",
        "min(GRACE_SECONDS, archive.window)",
        "0",
        hunt="test node/archive/test_pruning.py::test_a_restore_under_way_keeps_its_files",
    ),
    Mutant(
        "archive-forgets-dropped-groups",
        "76: a dropped group expires at once",
        "node/archive/pruning.py:prune",
        "now.since(date) > archive.window",
        "True",
        hunt="test node/archive/test_pruning.py::test_a_dropped_group_stays_for_a_window_after_its_drop",
    ),
    Mutant(
        "archive-prunes-a-slow-upload",
        "76: the parts of an upload expire by their age alone",
        "node/archive/pruning.py:prune",
        "is_expired and ",
        "",
        hunt="test node/archive/test_pruning.py::test_a_checkpoint_whose_last_request_arrives_late_has_its_parts",
    ),
    Mutant(
        "archive-publishes-without-parts",
        "76: a checkpoint is published although a part is gone",
        "node/archive/checkpoint_uploads.py:publish",
        "return False",
        "pass",
        hunt="test node/archive/test_pruning.py::test_an_upload_that_has_lost_a_part_begins_again",
    ),
)
