"""Mutants of expiring rows, and of the timers of bases."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["EXPIRING_ROWS"]

TESTS: Final = "test typed/write_sets/test_expiring_rows.py::"
FAULTS: Final = TESTS + "test_under_faults_each_row_ends_once_and_never_early"
BAD_ROW: Final = TESTS + "test_a_bad_row_is_set_aside_until_it_is_corrected"
MANY_BAD_ROWS: Final = TESTS + "test_many_bad_rows_stop_no_other_and_keep_the_write_sets_small"
CLOCKS: Final = TESTS + "test_rows_end_by_their_own_clocks"

EXPIRING_ROWS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "row-ends-early",
        "103: a row ends a second before its time",
        "typed/write_sets/timers.py:_due_rows",
        "at > self._context.steady",
        "at > self._context.steady + 1",
        hunt=FAULTS,
    ),
    Mutant(
        "row-ends-twice",
        "103: a row keeps its time after its method",
        "typed/tables/expiring_rows.py:end",
        "table[key] = _with_none(row, spec.fields[0])",
        "pass",
        hunt=CLOCKS,
    ),
    Mutant(
        "renewal-is-lost",
        "103: a row whose method has renewed it gets None",
        "typed/tables/expiring_rows.py:end",
        "spec.values_in(row := table[key]) == deadline",
        "(row := table[key])",
        hunt=TESTS + "test_a_method_may_change_the_rows_that_are_due",
    ),
    Mutant(
        "bad-row-stops-the-others",
        "103: the rows behind one that is set aside wait for it",
        "typed/write_sets/timers.py:_rows_due",
        "first = min(first, max(at, self.pauses[name][0]))",
        "return self.pauses[name][0]",
        hunt=TESTS + "test_a_row_behind_a_bad_one_ends_on_time",
    ),
    Mutant(
        "bad-row-runs-without-a-pause",
        "103: a row that is set aside runs in each write set",
        "typed/write_sets/timers.py:_due_rows",
        "not self._is_paused(name := _name_of(rows, entry))",
        "name := _name_of(rows, entry)",
        hunt=BAD_ROW,
    ),
    Mutant(
        "shared-pause-never-ends",
        "103: of many bad rows, most never run again",
        "typed/write_sets/timers.py:_set_aside",
        "self._context.steady + LONGEST_PAUSE_SECONDS,",
        "NEVER_SECONDS,",
        hunt=MANY_BAD_ROWS,
    ),
    Mutant(
        "new-row-waits-behind-bad-ones",
        "103: a shared pause also holds back the rows that are stored later",
        "typed/tables/expiring_rows.py:after",
        "if self.tried.count:",
        "if False:",
        hunt=TESTS + "test_a_new_row_below_many_bad_ones_gets_its_turn_at_once",
    ),
    Mutant(
        "dates-wait-behind-steady-times",
        "103: a date in a field of numbers counts as a steady time",
        "typed/tables/expiring_rows.py:_time_of",
        "is_date=is_date",
        "is_date=False",
        hunt=CLOCKS,
    ),
    Mutant(
        "poison-row-kills-a-pause",
        "103: the next poison row ends the process before the pause of the last one is chosen",
        "typed/write_sets/timers.py:_end_page",
        "self.pauses.get(name) == UNTIL_RESUMED",
        "False",
        hunt="test group/applying/test_poisoned_leaders.py::test_poison_rows_are_set_aside_and_the_others_end",
    ),
    Mutant(
        "rows-end-in-a-paused-group",
        "103: a paused group ends rows",
        "typed/write_sets/timers.py:run",
        "not self._context.paused and ",
        "",
        hunt="test offline/backups/test_copies.py::test_a_copy_waits_for_its_operator",
    ),
    Mutant(
        "second-timer-sleeps",
        "103: the timer of a base hides those of all later bases",
        "typed/base_timers.py:timers_of",
        "_with_timers(base)[1:2] if is_whole else bases[at + 1 : at + 2]",
        "bases",
        hunt=TESTS + "test_the_timer_of_each_base_runs_once_unless_a_subclass_replaces_it",
    ),
)
