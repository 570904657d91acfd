"""Bugs in tables and in their transactions."""

from __future__ import annotations

from proof.mutant import Mutant

_MODEL = "test machine/tables/test_table_model.py::test_"
_RELEASE = "test machine/tables/test_released_rows.py::test_"
_INDEXES = "test machine/tables/test_index_model.py::test_each_index_equals_a_sort_of_its_table"
_UPGRADE = "test machine/tables/test_table_upgrades.py::test_"
_CHECK = "test group/checks/test_checks.py::test_one_different_row_stops_its_node"

TABLES = (
    Mutant(
        "undo-leaves-rows",
        "77: a command that raises keeps its writes",
        "machine/tables/_transaction.pyx:undone",
        "held.stored is not held.before",
        "held.stored is None",
        hunt=_MODEL + "tables_follow_their_model",
    ),
    Mutant(
        "half-of-a-nested-command",
        "77: a caller commits the changes of a nested command that has raised",
        "machine/tables/_transaction.pyx:sees_change",
        "self.total != 0",
        "False",
        hunt=_RELEASE + "a_refusal_after_a_change_fails_the_caller",
    ),
    Mutant(
        "nested-command-changes-its-argument",
        "77: a caller commits what a nested command did to a row in its arguments before it raised",
        "machine/tables/_transaction.pyx:nested",
        "arguments != self.encoded_arguments(args, kwargs)",
        "False",
        hunt=_RELEASE + "a_refusal_after_a_change_fails_the_caller",
    ),
    Mutant(
        "row-need-not-fit",
        "77: a command stores a row that does not fit its annotation",
        "machine/tables/_transaction.pyx:checked",
        "raise TypeError(why)",
        "pass",
        hunt="test machine/tables/test_row_shapes.py::test_a_changed_row_must_fit",
    ),
    Mutant(
        "row-in-reach-is-released",
        "77: a change through a part of a released row is lost",
        "machine/tables/_transaction.pyx:_is_in_reach",
        "outside != 0",
        "references(<PyObject *>held.row) > 3",
        hunt=_RELEASE + "no_outcome_depends_on_when_rows_are_released",
    ),
    Mutant(
        "undo-leaves-released-rows",
        "77: a command that raises keeps the rows that it has released",
        "machine/tables/_transaction.pyx:keep_original",
        "self.original is None",
        "False",
        hunt=_RELEASE + "no_outcome_depends_on_when_rows_are_released",
    ),
    Mutant(
        "short-loop-is-interrupted",
        "78: the time limit breaks off a clean-up",
        "machine/_call_limit.pyx:is_old",
        ">= LEAST_TICKS",
        ">= 1",
        hunt="test machine/test_interruptions.py::test_each_cleanup_has_run_after_an_interruption",
    ),
    Mutant(
        "index-misses-held-rows",
        "79: a command does not see its own changes in an index",
        "machine/tables/_transaction.pyx:entries",
        "self.transaction.is_open()",
        "False",
        hunt=_INDEXES,
    ),
    Mutant(
        "index-misses-released-rows",
        "79: a released row keeps its old entries",
        "machine/tables/_transaction.pyx:release",
        "self.reindex(moves)",
        "pass",
        hunt=_INDEXES,
    ),
    Mutant(
        "undo-leaves-entries",
        "79: a command that raises keeps its entries",
        "machine/tables/_transaction.pyx:undo",
        "(<Entries>index).undo()",
        "pass",
        hunt=_INDEXES,
    ),
    Mutant(
        "loop-meets-moved-rows",
        "79: a loop meets a row again at its new place",
        "machine/tables/_transaction.pyx:scan_index",
        "index.rows.copy()",
        "index.rows",
        hunt=_INDEXES,
    ),
    Mutant(
        "duplicate-is-committed",
        "79: two rows may have the same key in a unique index",
        "machine/tables/_entries.pyx:move",
        "self.suspects.add(new_head)",
        "pass",
        hunt=_INDEXES,
    ),
    Mutant(
        "other-index-is-kept",
        "79: new code takes the entries of an index with other fields",
        "machine/tables/stored.py:indexes_for",
        "head.sorts_by == _sorts_by(spec, table.codec.classes, self.forms)",
        "True",
        hunt=_INDEXES,
    ),
    Mutant(
        "error-shows-the-releases",
        "77: nodes that release at other times answer with different errors",
        "machine/tables/_transaction.pyx:_for_all",
        "rows.sort(key=_place)",
        "pass",
        hunt=_RELEASE + "the_commit_names_the_first_wrong_row",
    ),
    Mutant(
        "event-before-the-commit",
        "77: a command that raises has emitted its events",
        "machine/replicated.py:emit",
        "running.transaction.defer(",
        "(lambda action: action())(",
        hunt=_MODEL + "tables_follow_their_model",
    ),
    Mutant(
        "pinned-block-changes",
        "77: a later command changes a row in a checkpoint",
        "machine/tables/_rows.pyx:swap",
        "references(<PyObject *>block) > 3",
        "False",
        hunt=_MODEL + "rows_follow_a_dict_and_their_copies_stay",
    ),
    Mutant(
        "writes-are-not-compared",
        "77: a wrong row goes unnoticed if a later command overwrites it",
        "machine/replicated.py:report_writes",
        "self.report(instance, written)",
        "pass",
        hunt=_CHECK,
    ),
    Mutant(
        "digest-lacks-tables",
        "77: a row that differs from the start goes unnoticed",
        "machine/replicated.py:checksum_of_tables",
        "TRANSACTIONS[id(machine)].checksum()",
        "0",
        hunt=_CHECK,
    ),
    Mutant(
        "restore-trusts-its-rows",
        "77: a restore takes rows that do not have their checksum",
        "machine/tables/stored.py:read_tables",
        "rows.checksum != head.checksum",
        "False",
        hunt="test machine/tables/test_tables.py::test_a_checkpoint_and_a_restore_find_a_damaged_row",
    ),
    Mutant(
        "new-default-changes-old-rows",
        "77: the rows that had the old default of a field get the new one",
        "machine/codec/row_codec.py",
        "shared == [*old.fields.items()]",
        "[*dict(shared)] == [*old.fields]",
        hunt=_UPGRADE + "a_new_field_touches_no_row_and_keeps_its_first_default",
    ),
)
