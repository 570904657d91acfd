"""Mutants of the layer below SQLite, and of the connections of ``paxos.sql``."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["VFS"]

_CONNECTION: Final = "test sql/test_connection.py::"
_SAVED: Final = "test sql/test_saved_reads.py::"
_FILE: Final = "test sql/test_like_a_file.py::"

VFS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "sql-error-of-an-old-state",
        "67: an error leaves without a read",
        "sql/file.py:run_ahead",
        "not self.ahead or interrupted",
        "True",
        hunt=f"{_SAVED}test_an_error_of_a_lone_write_comes_from_a_confirmed_state",
    ),
    Mutant(
        "sql-unknown-commit-runs-again",
        "67: a statement that may be committed runs again",
        "sql/file.py:commit",
        "ahead and isinstance(error, NotCommitted)",
        "ahead",
        hunt=f"{_SAVED}test_an_error_of_a_lone_write_comes_from_a_confirmed_state",
    ),
    Mutant(
        "sql-first-run-leaves-its-rowid",
        "67: the second run sees the rowid of the first",
        "sql/file.py:run_ahead",
        "self.last_rowid = rowid",
        "pass",
        hunt=f"{_SAVED}test_an_outdated_lone_write_runs_again_unseen",
    ),
    Mutant(
        "sql-callback-sees-an-old-state",
        "67: a function with effects runs before a read",
        "sql/connection.py:_can_repeat",
        "db in with_callbacks",
        "False",
        hunt=f"{_SAVED}test_only_a_write_that_shows_nothing_early_saves_its_read",
    ),
    Mutant(
        "sql-block-never-ends",
        "68: a task uses the read of a block that has ended",
        "sql/request_block.py:request",
        "block.ended = True",
        "pass",
        hunt=f"{_SAVED}test_a_block_shares_one_read",
    ),
    Mutant(
        "sql-block-misses-its-write",
        "68: a block misses its commit at another node",
        "sql/request_block.py:note_commit",
        "key[1] != group",
        "True",
        hunt=f"{_SAVED}test_a_block_sees_its_own_writes",
    ),
    Mutant(
        "sql-lease-of-another-clock",
        "69: a reader in another time namespace trusts the lease",
        "sql/file.py:_watermark",
        "== clock_name() ",
        "",
        hunt=f"{_SAVED}test_a_query_is_local_while_the_lease_and_the_watermark_stay",
    ),
    Mutant(
        "sql-lease-ignores-the-watermark",
        "69: a local query misses a chosen commit",
        "sql/_vfs.pyx:check_age",
        " == self.watermark",
        "",
        hunt=f"{_SAVED}test_a_query_is_local_while_the_lease_and_the_watermark_stay",
    ),
    Mutant(
        "sql-lease-never-ends",
        "69: a reader trusts the lease of a paused node",
        "sql/_vfs.pyx:read_lease",
        "boottime() < words[1]",
        "words[1]",
        hunt=f"{_SAVED}test_the_lease_of_a_paused_or_killed_node_ends",
    ),
    Mutant(
        "sql-lease-outlasts-a-start",
        "69: a node that starts leaves its old lease",
        "system/marks.py:open_all",
        "self._folders.revoke_lease(files.folder)",
        "pass",
        hunt=f"{_SAVED}test_a_start_ends_the_lease_of_the_last_process",
    ),
    Mutant(
        "sql-stale-writer-is-trusted",
        "54: a stale writer that changes no page commits on an old state",
        "sql/file.py:start_reading",
        "self.linearizable = not (stale or lease)",
        "self.linearizable = True",
        hunt=f"{_CONNECTION}test_a_stale_writer_at_a_slow_node_cannot_commit_equal_bytes",
    ),
    Mutant(
        "sql-reader-trusts-a-page",
        "59: a caller does not verify the pages that it reads",
        "sql/_vfs.pyx:code_of",
        "CORRUPT if",
        "OK if",
        hunt=f"{_CONNECTION}test_a_damaged_page_does_not_reach_the_log",
    ),
    Mutant(
        "sql-connection-follows-a-restore",
        "59: a connection takes its parsed schema into another history",
        "sql/_vfs.pyx:look",
        "self.position and memcmp(head.base, self.state, EPOCH) != 0",
        "False",
        hunt=f"{_CONNECTION}test_a_connection_does_not_follow_a_restore",
    ),
    Mutant(
        "sql-reader-ignores-the-position",
        "59: a linearizable read uses a store that is behind",
        "sql/file.py:start_reading",
        "max(position, self.position)",
        "self.position",
        hunt=f"{_CONNECTION}test_a_reader_waits_until_the_store_has_the_position",
    ),
    Mutant(
        "sql-reader-goes-back",
        "59: a stale reader sees an older state than before",
        "sql/file.py:start_reading",
        "max(position, self.position)",
        "position",
        hunt=f"{_CONNECTION}test_a_stale_reader_never_goes_back_in_time",
    ),
    Mutant(
        "sql-old-head-is-not-reported",
        "59: nobody tells the node that its head has gone back",
        "sql/file.py:_wait_for_store",
        "(sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_BUSY)",
        "(sqlite3.SQLITE_CORRUPT,)",
        hunt="test sql/test_calls.py::test_a_reader_waits_five_seconds_for_its_node_or_its_store",
    ),
    Mutant(
        "sql-child-unlocks-its-parent",
        "59: a forked child releases the locks under which its parent reads",
        "sql/file.py:_close_inherited",
        "store.close()",
        "Trees(store).pin(0)",
        hunt=f"{_CONNECTION}test_a_child_has_its_own_locks_and_leaves_those_of_its_parent",
    ),
    Mutant(
        "sql-rollback-commits",
        "60: the layer commits whenever SQLite syncs",
        "sql/_vfs.pyx:control",
        "argument != NULL and self.changed",
        "self.changed",
        hunt=f"{_FILE}test_a_rollback_proposes_nothing",
    ),
    Mutant(
        "sql-two-databases-commit",
        "60: a transaction commits in one database, and may fail in the next",
        "sql/file.py:start_writing",
        "(other := self.writing.get(self.owner)) is not None",
        "False",
        hunt=f"{_FILE}test_no_transaction_writes_to_two_replicated_databases",
    ),
    Mutant(
        "sql-function-commits-for-others",
        "60: a function of `run` commits the changes of others, which are then made again",
        "sql/file.py:commit",
        "not self._commits",
        "False",
        hunt=f"{_CONNECTION}test_a_function_that_ends_the_transaction_or_breaks_a_key_harms_no_other",
    ),
    Mutant(
        "sql-commit-is-repeated",
        "60: a cursor that dies during a commit proposes it again, and the caller is told that it has failed",
        "sql/_vfs.pyx:control",
        "self.committing and (operation == FCNTL_SYNC or operation == FCNTL_COMMIT_PHASETWO)",
        "False",
        hunt=f"{_CONNECTION}test_a_cursor_that_dies_during_a_commit_does_not_repeat_it[plain]",
    ),
)
