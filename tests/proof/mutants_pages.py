"""Mutants of the state machine of ``paxos.sql``, and of its sessions."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["PAGES"]

_MACHINE: Final = "test sql/test_database.py::"

PAGES: Final[tuple[Mutant, ...]] = (
    Mutant(
        "sql-commit-ignores-its-base",
        "54: a commit is applied to any state",
        "sql/database.py:_write",
        "upload is None and onto != state.base",
        "False",
        hunt=f"{_MACHINE}test_a_commit_is_applied_only_to_the_state_that_its_writer_has_read",
    ),
    Mutant(
        "sql-base-only-counts",
        "54: two histories of the same length have the same base",
        "sql/protocol.py:following",
        "history.update(packed)",
        "pass",
        hunt=f"{_MACHINE}test_a_base_names_the_history_and_the_epoch",
    ),
    Mutant(
        "sql-base-lacks-the-epoch",
        "54: a transaction from before a restore commits after it",
        "sql/database.py:_follow_epoch",
        "not state.base.startswith(epoch)",
        "False",
        hunt=f"{_MACHINE}test_a_base_names_the_history_and_the_epoch",
    ),
    Mutant(
        "sql-parts-are-visible",
        "54: readers see the first parts of a large transaction",
        "sql/database.py:_write",
        "apart=apart",
        "apart=False",
        hunt=f"{_MACHINE}test_the_parts_of_a_dead_writer_go_away",
    ),
    Mutant(
        "sql-moved-page-undoes-a-commit",
        "54: a page of a large transaction hides that of a later commit",
        "sql/database.py:_write",
        "merging=state.merging",
        "merging=False",
        hunt=f"{_MACHINE}test_a_large_transaction_counts_at_once_and_later_commits_go_on_top",
    ),
    Mutant(
        "sql-old-page-is-trusted",
        "55: a node with a damaged page refuses a commit that the others apply",
        "sql/page_store.py:_sound",
        " or checksum(number, data) != stored",
        "",
        hunt=f"{_MACHINE}test_a_damaged_page_never_becomes_a_result_or_a_checkpoint",
    ),
    Mutant(
        "sql-new-page-is-trusted",
        "55: a difference to another page is applied",
        "sql/database.py:_new_pages",
        "checksum(number, new) != expected",
        "False",
        hunt=f"{_MACHINE}test_a_write_that_does_not_fit_is_refused_and_changes_nothing",
    ),
    Mutant(
        "sql-commit-leaves-a-hole",
        "55: a commit adds pages that it does not bring, so all nodes find their stores damaged",
        "sql/database.py:_new_pages",
        "numbers[-1] < size <= end",
        "numbers[-1] < size",
        hunt=f"{_MACHINE}test_a_write_that_does_not_fit_is_refused_and_changes_nothing",
    ),
    Mutant(
        "sql-bomb-is-unpacked",
        "55: a small value takes any amount of memory",
        "sql/protocol.py:unpack",
        "zstandard.frame_content_size(frame) != count * PAGE",
        "False",
        hunt=f"{_MACHINE}test_a_write_that_does_not_fit_is_refused_and_changes_nothing",
    ),
    Mutant(
        "sql-dead-waiters-add-up",
        "liveness: each dead process in the queue gets the turn for its whole time",
        "sql/database.py:_renew",
        "if wanted else math.inf",
        "if wanted and not at else math.inf",
        hunt=f"{_MACHINE}test_several_dead_processes_delay_a_live_one_no_longer_than_one",
    ),
    Mutant(
        "sql-release-in-use",
        "liveness: a store is closed in the middle of an instance",
        "sql/open_stores.py:_vacate",
        " and not self._in_use",
        "",
        hunt="test sql/test_open_stores.py::test_a_store_in_use_stays_open_and_none_is_refused",
    ),
    Mutant(
        "sql-resume-unchecked",
        "55: a store that has lost commits during its rest is used",
        "sql/page_store.py:resume",
        'raise self.damaged("it has lost commits while it was closed")',
        "pass",
        hunt="test sql/test_open_stores.py::test_a_store_that_loses_commits_during_its_rest_is_damaged",
    ),
)
