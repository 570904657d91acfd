"""The mutants of recorded backfills (rule 101)."""

from typing import Final

from mutation.mutant import Mutant

_TEST = "test typed/releases/test_backfills.py::test_"
_HISTORY = "test typed/releases/test_backfill_histories.py::test_a_history"

BACKFILLS: Final = (
    Mutant(
        "backfill-outlives-an-old-leader",
        "101: a release that does not keep the field right keeps the record",
        "typed/releases/eligibility.py:layouts_with_kept_records",
        " != state.records",
        ".items() - state.records.items()",
        hunt=_HISTORY,
    ),
    Mutant(
        "incomplete-backfill-shown",
        "101: a class serves before the backfill on which it relies is complete",
        "typed/releases/schema_view.py:show",
        " or self.why_unfilled()",
        "",
        hunt=_HISTORY,
    ),
    Mutant(
        "backfill-begins-complete",
        "101: a new record gets no cursor",
        "typed/tables/stored.py:_laid_out",
        'self.records.get(name) not in ("", table)',
        "False",
        hunt=f"{_TEST}idle_groups_are_filled",
    ),
    Mutant(
        "backfill-skips-a-row",
        "101: a page begins after the row at its cursor",
        "typed/tables/recorded_backfills.py:fill",
        "store.rows.after(start, True)",
        "store.rows.after(start, False)",
        hunt=f"{_TEST}idle_groups_are_filled",
    ),
    Mutant(
        "backfill-ignores-the-shell",
        "101: a backfill stays complete after tables.change",
        "typed/tentative.py:layout_after_edit",
        "now != before[name]",
        "False",
        hunt=f"{_TEST}it_follows_a_change_from_the_shell",
    ),
    Mutant(
        "backfill-not-inherited",
        "101: a later release deletes the record, so the rollback from it is refused",
        "typed/releases/schema.py:description_in",
        "self._inherited(known, id_)",
        "{}",
        hunt=f"{_TEST}a_later_release_keeps_the_record_also_in_its_new_groups",
    ),
    Mutant(
        "backfill-not-rehearsed",
        "101: a rehearsal or a restore takes a class whose backfill is not complete",
        "typed/releases/fitting.py:check_fit",
        "why_unfilled(state, roles.get(id_, {}))",
        '""',
        hunt=f"{_TEST}a_restored_group_keeps_its_record_or_its_lack",
    ),
    Mutant(
        "backfill-trusts-an-heir",
        "101: the method does not run again after a leader that has only inherited the record",
        "typed/tables/recorded_backfills.py:kept_records",
        "marked(state.records[name], each.name)",
        "state.records[name]",
        hunt=f"{_TEST}it_runs_again_after_a_late_revert",
    ),
    Mutant(
        "backfill-outlives-its-field",
        "101: filled() is accepted after a leader that lacks the field",
        "typed/tables/recorded_backfills.py:of_heir",
        "names.isdisjoint(self.fields)",
        "False",
        hunt=f"{_TEST}it_runs_again_after_a_late_revert",
    ),
    Mutant(
        "heir-needs-no-backfill",
        "101: a later release serves a group that has skipped the backfill",
        "typed/tables/recorded_backfills.py:why_unfilled",
        'role != "method"',
        'role == "filled"',
        hunt=f"{_TEST}a_later_release_refuses_a_group_that_has_skipped_it",
    ),
)
