"""Bugs in tables and in their transactions."""

from __future__ import annotations

from proof.mutant import Mutant

_MODEL = "test machine/tables/test_table_model.py::test_"
_UPGRADE = "test machine/tables/test_table_upgrades.py::test_"
_CHECK = "test group/checks/test_checks.py::test_one_different_row_stops_its_node"

TABLES = (
    Mutant(
        "undo-leaves-rows",
        "77: a command that raises keeps its writes",
        "machine/tables/_transaction.pyx:undo",
        "held.stored is not held.before",
        "held.stored is None",
        hunt=_MODEL + "tables_follow_their_model",
    ),
    Mutant(
        "half-of-a-nested-command",
        "77: a caller commits the changes of a nested command that has raised",
        "machine/tables/_transaction.pyx:note_changes",
        "data is None or data != held.seen",
        "data is None",
        hunt=_MODEL + "tables_follow_their_model",
    ),
    Mutant(
        "event-before-the-commit",
        "77: a command that raises has emitted its events",
        "machine/replicated.py:emit",
        "running.transaction is None or _is_of_recipe(event)",
        "True",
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
        "sample-lacks-tables",
        "77: a row that differs from the start goes unnoticed",
        "machine/samples.py:take",
        "checksum_of_tables(root)",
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
