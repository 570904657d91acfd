"""Mutants of states on disk that the workloads ``files`` and ``sql`` must catch."""

from functools import partial
from typing import Final

from mutation.mutant import Mutant

__all__ = ["DISK"]

_files: Final = partial(Mutant, hunt="files")
_sql: Final = partial(Mutant, hunt="sql")

DISK: Final[tuple[Mutant, ...]] = (
    _files(
        "replay-loses-results-in-silence",
        "57: a replay from marks forgets the results of keys, but has their checksum",
        "group/system/marked_machines.py:_apply_to_machine",
        "[_unpack_result(stored) for stored in mark.results]",
        "[_NOT_KEPT for _ in mark.results]",
    ),
    _files(
        "replay-loses-events-in-silence",
        "57: a replay from marks forgets the events, and compares no checksum",
        "group/system/marked_machines.py:_take_stored_mark",
        "if mark.events:",
        "self.results.void()\n        if False:",
    ),
    _files(
        "marks-deleted-too-early",
        "57: a group with two stored states deletes marks that no checkpoint replaces",
        "group/system/marked_machines.py:_commit",
        "min(self._oldest_needed, mark.instance)",
        "mark.instance if self.replays_from_checkpoint else min(self._oldest_needed, mark.instance)",
    ),
    _files(
        "state-of-another-group-is-used",
        "56: a node takes the stored state of one of its other groups",
        "group/system/marked_machines.py:_why_foreign",
        "(mark.group, mark.machine, mark.instance) != (self._engine.id, id_, instance)",
        "False",
        more=(("group/system/marked_machines.py:check_chain", "mark.chain != chain", "False"),),
    ),
    _sql(
        "sql-base-counts-only-with-a-turn",
        "54: the base counts only while a process has the turn",
        "sql/database.py:_write",
        "onto != state.base:",
        "onto != state.base and bool(state.line):",
    ),
    Mutant(
        "sql-quota-forgets-parts",
        "liveness: an endless upload passes the quota",
        "sql/database.py:_write",
        "upload.end if upload is not None else 0",
        "0",
        hunt="test sql/test_room.py::test_the_nodes_enforce_the_quota",
    ),
    Mutant(
        "sql-room-is-asked-once",
        "liveness: concurrent uploads fill the disks",
        "sql/session.py:commit",
        "if checks_space and part:",
        "if checks_space and part and onto == base:",
        hunt="test sql/test_room.py::test_an_upload_ends_when_others_take_its_room",
    ),
    Mutant(
        "sql-room-of-the-fullest",
        "liveness: one full node stops a database",
        "node/status/disk_capacity.py:of",
        "min(len(voters) // 2, len(reports) - 1)",
        "-1",
        hunt="test sql/test_room.py::test_the_room_of_a_majority_counts",
    ),
    _sql(
        "sql-crash-is-corruption",
        "liveness: commits reuse the slots of the durable head",
        "sql/page_store.py:_syncing",
        "self.durable.append(generation)",
        "self.durable = [generation]",
    ),
    _sql(
        "sql-newest-writer-first",
        "liveness: a new writer passes those who wait",
        "sql/database.py:take",
        "state.line.append(",
        "state.line.insert(1, ",
    ),
)
