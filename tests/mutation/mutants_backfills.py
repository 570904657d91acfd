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
        " or self._why_unfilled()",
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
        " if name not in self.methods",
        "",
        hunt=f"{_TEST}it_follows_a_change_from_the_shell",
    ),
    Mutant(
        "backfill-not-inherited",
        "101: a later release deletes the record, so the rollback from it is refused",
        "typed/releases/schema.py:description_in",
        "self._inherited(known)",
        "{}",
        hunt=f"{_TEST}a_later_release_keeps_the_record_also_in_its_new_groups",
    ),
    Mutant(
        "backfill-not-rehearsed",
        "101: a rehearsal or a restore takes a class whose backfill is not complete",
        "typed/releases/fitting.py:_with_indexes",
        "why_unfilled(state, owner)",
        '""',
        hunt=f"{_TEST}a_restored_group_keeps_its_record_or_its_lack",
    ),
)
