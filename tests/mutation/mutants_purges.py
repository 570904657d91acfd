"""Mutants of purges (rule 105)."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["PURGES"]

_SIMULATED: Final = "test node/test_purger.py::"
_REAL: Final = "test cli/test_purge.py::"

PURGES: Final[tuple[Mutant, ...]] = (
    Mutant(
        "purge-forgets-keys",
        "105: a purge drops the keys with their results, so a retry runs again",
        "group/system/key_table.py:drop_results",
        "self._store.drop_results((_BYTES, _MSGPACK))",
        "self._store.forget(_NEVER_NS, len(self._store))",
        hunt="purges",
    ),
    Mutant(
        "purge-deletes-the-newest-checkpoint",
        "105: a purge also deletes the checkpoint that replaces the log",
        "group/checkpoints/retention.py:remove_below",
        "        self.trim_log(self.newest_instance)\n",
        "        self.trim_log(self.newest_instance)\n        instance += 1\n",
        hunt="purges",
    ),
    Mutant(
        "purge-offers-old-marks",
        "105: a slow node offers a checkpoint with old marks to a node that has purged",
        "group/system/marked_machines.py:apply_marked",
        "if self.agreed.forgotten != forgotten:",
        "if False:",
        hunt=_SIMULATED + "test_a_slow_node_has_no_old_marks_in_a_checkpoint_that_others_may_fetch",
    ),
    Mutant(
        "purge-keeps-old-marks",
        "105: a state on disk keeps its old marks",
        "node/purger.py:_replace_marks",
        "await _confirm_majority(group)",
        "pass",
        hunt=_SIMULATED + "test_the_files_of_a_user_lose_their_marks_and_are_never_built_again",
    ),
    Mutant(
        "purge-keeps-fetched-marks",
        "105: a purge succeeds although a purged node has fetched old marks",
        "node/purger.py:purge",
        "is_first and any(",
        "False and any(",
        hunt=_SIMULATED + "test_old_marks_that_a_purged_node_has_fetched_are_purged_again",
    ),
    Mutant(
        "purge-skips-a-read-slot",
        "105: a purge succeeds although a reader has kept old pages in the store",
        "sql/page_store.py:_wiping",
        "if self._is_read_before(clean):",
        "if False:",
        hunt="test sql/test_page_store.py::test_a_wipe_leaves_only_the_present_pages_and_waits_for_older_readers",
    ),
    Mutant(
        "purge-outruns-the-archive",
        "105: a purge deletes the values of a dropped group that the archive lacks",
        "node/purger.py:_await_archive",
        "await self._repeat(partial(lacks, archiver, id_, end))",
        "pass",
        hunt=_SIMULATED + "test_a_purge_waits_for_the_archive",
    ),
    Mutant(
        "purge-deletes-the-last-copy",
        "105: a purge deletes a quarantine although a group has no majority",
        "node/purger.py:_purge",
        "[_confirm_majority] if aside else []",
        "[]",
        hunt=_SIMULATED + "test_a_quarantine_stays_while_it_may_be_the_last_copy",
    ),
    Mutant(
        "purge-reaches-later-groups",
        "105: an old order drops the results of a new group",
        "node/purger.py:_must_forget",
        "group.id <= order.last_group and ",
        "",
        hunt=_SIMULATED + "test_a_node_that_returns_purges_nothing_newer",
    ),
    Mutant(
        "purge-ignores-moves",
        "105: a purge succeeds although a purged node has fetched old data",
        "node/purger.py:purge",
        "if has_moves or ",
        "if ",
        hunt=_SIMULATED + "test_old_data_that_move_to_a_purged_node_are_purged_again",
    ),
    Mutant(
        "purge-copies-an-old-vote",
        "105: an idle group carries an accepted value into the purged log",
        "native/engine/_prune.pyx:_has_vote_to_purge",
        "return True",
        "return False",
        hunt=_SIMULATED + "test_a_vote_stays_until_its_instance_is_chosen_and_then_goes",
    ),
    Mutant(
        "purge-keeps-the-spares",
        "105: a purge keeps the spares, which have old records",
        "native/log/_segment_pool.pyx:pool_purge",
        "while f.ready:",
        "while False:",
        hunt=_REAL + "test_recycled_segments_are_purged_and_the_archive_is_named",
    ),
    Mutant(
        "purge-clears-a-live-page",
        "105: a purge overwrites the end of a row in an overflow page",
        "sql/unused_bytes.py:_unused_in_tree",
        "[(4 + rest, usable)]",
        "[(rest, usable)]",
        hunt=_REAL + "test_a_database_keeps_its_rows_and_loses_all_others",
    ),
)
