"""Mutants of states on disk and their marks."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["MARKS"]

MARKS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "mark-chain-is-not-compared",
        "56: a stored state with other values than the log is used",
        "system/marks.py:check_chain",
        "mark.chain != chain",
        "False",
        hunt="test system/test_marks.py::test_a_checkpoint_shows_a_wrong_chain",
    ),
    Mutant(
        "state-of-another-log-is-used",
        "56: a stored state outlives the log that it came from",
        "system/marks.py:_misfit",
        "mark.incarnation != self._incarnation",
        "False",
        hunt="test system/test_marks.py::test_a_state_with_a_wrong_mark_is_set_aside",
    ),
    Mutant(
        "unproven-state-is-read",
        "56: a state ahead of its log answers stale reads",
        "system/marks.py:open_all",
        "max(self.goal, self._last[id_])",
        "-1",
        hunt="test system/test_marks.py::test_a_state_ahead_of_its_log_serves_nothing",
    ),
    Mutant(
        "wrong-state-is-forgotten",
        "56: a restart forgets that a stored state was found to differ",
        "group/applier.py:diverge",
        "self._stores() and",
        "False and",
        hunt="test system/test_marks.py::test_a_state_without_marks_that_was_found_to_differ_does_not_go_on",
    ),
    Mutant(
        "half-a-restore-is-a-state",
        "56: the files of a restore that was broken off count as a state",
        "system/folders.py:prepare",
        "_flag(folder).exists()",
        "False",
        hunt="test system/test_marks.py::test_a_restore_that_was_broken_off_is_no_state",
    ),
    Mutant(
        "marks-lack-the-events",
        "57: a restart loses the events of a stored state",
        "system/marks.py:_emit",
        "files.events.append((self.system.events.end, topic, data))",
        "pass",
        hunt="test system/test_marks.py::test_an_upgrade_converts_the_files_once",
    ),
    Mutant(
        "marks-lack-the-results",
        "57: a restart loses the results of keys",
        "system/agreed.py:applies",
        " or has_marks(self._machines[machine])",
        "",
        hunt="test system/test_marks.py::test_the_checksums_of_results_survive_a_restart",
    ),
    Mutant(
        "marks-lack-the-checksum",
        "57: a replay from marks computes another checksum of the results",
        "system/results.py:add_total",
        "self.tally.total + total",
        "self.tally.total",
        hunt="test system/test_marks.py::test_the_checksums_of_results_survive_a_restart",
    ),
    Mutant(
        "files-are-converted-again",
        "57: a replay converts files that have the new version",
        "system/agreed.py:_put_in_force",
        "self._applies(id_)",
        "True",
        hunt="test system/test_marks.py::test_an_upgrade_converts_the_files_once",
    ),
    Mutant(
        "repaired-state-is-read-early",
        "58: a stale read sees a state that has gone back",
        "system/marks.py:start_again",
        "max(applied, *begun, self.goal if self._rebuilds else 0)",
        "0",
        hunt="test system/test_marks.py::test_a_damaged_state_is_built_again",
    ),
    Mutant(
        "fast-path-loses-callers-after-damage",
        "58: a caller gets no result if the fast path finds the state damaged",
        "group/applier.py:raised",
        "self._not_applied(instance, error, settled)",
        "self._not_applied(instance, error, ())",
        hunt="test system/test_marks.py::test_the_fast_path_leaves_whole_marks_and_repairs_to_the_general_one",
    ),
    Mutant(
        "repairs-never-end",
        "58: a state that is always damaged is built again for ever",
        "group/applier.py:repair",
        "len(marked.repairs) > REPAIRS",
        "len(marked.repairs) > 10 * REPAIRS",
        hunt="test system/test_marks.py::test_repairs_have_an_end",
    ),
    Mutant(
        "caught-damage-is-a-result",
        "58: a command catches DamagedState, and its result counts",
        "system/marks.py:_raise_caught",
        "raise caught",
        "pass",
        hunt="test system/test_marks.py::test_damage_that_the_state_machine_catches_is_no_result",
    ),
    Mutant(
        "restore-deletes-a-state-ahead",
        "56: a restore deletes a state with values that the log lacks",
        "system/marks.py:restoring",
        "files.ahead and",
        "False and",
        hunt="test system/test_marks.py::test_a_checkpoint_does_not_delete_a_state_ahead_of_its_log",
    ),
    Mutant(
        "restart-forgets-what-the-log-lacked",
        "56: a restart after a fetch forgets that the state was ahead of the log",
        "system/marks.py:open_all",
        "self._folders.is_ahead(files.folder)",
        "False",
        hunt="test system/test_marks.py::test_a_checkpoint_does_not_delete_a_state_ahead_of_its_log",
    ),
    Mutant(
        "state-ahead-is-forgotten",
        "56: a restart forgets that the state was ahead of the cluster",
        "group/applier.py:fail_ahead",
        "self._note_wrong(why)",
        "pass",
        hunt="test system/test_marks.py::test_a_state_ahead_of_the_cluster_is_never_deleted",
    ),
    Mutant(
        "damaged-state-is-deleted",
        "58: a damaged state that may be a last copy is deleted",
        "system/marks.py:empty_folders",
        "keep=not self._rebuilds",
        "keep=False",
        hunt="test system/test_marks.py::test_repairs_have_an_end",
    ),
)
