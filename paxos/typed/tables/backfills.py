"""The work on all rows of a table that a new layout has left: a leader does it in pages, beside the calls (rule 79).

A *backfill* fills an index, or sweeps dropped values out of a table. Its cursor is a part of the state, so any leader can go on.
"""

from typing import Final

from paxos.typed.tables._entries import TrackedRows
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.dropping import sweeper_for
from paxos.typed.tables.index_keeper import IndexKeeper
from paxos.typed.tables.stored import CURSOR, INDEX_MARK, StoredState

#: A page ends after so many rows or bytes. It then takes a few milliseconds.
PAGE_ROWS: Final = 250
PAGE_BYTES: Final = 128 << 10


def do_page(state: StoredState) -> list[TrackedRows]:
    """Does one page of the first backfill, in place. Returns the sections that it has changed. No transaction may be open."""
    if (first := state.backfills.after(b"", True)) is None:
        return []
    backfill, cursor = first
    name, _, index = backfill.partition(INDEX_MARK)
    table = state.tables.get(name.decode())
    if table is None or (index and index not in table.indexes):
        raise ValueError(f"the state has a backfill for {name[:100]!r}, but lacks that table or its index")
    page, next_key = _page(table.rows, cursor.removeprefix(CURSOR))
    changed = _fill(state, index, page) if index else _sweep(state, table.rows, page)
    cursors = TrackedRows(state.backfills)
    cursors.swap(backfill, None if next_key is None else CURSOR + next_key)
    return [*changed, cursors]


def finish_backfills(state: StoredState) -> None:
    """Does all backfills at once and in place, for a state without a group."""
    while state.backfills.count:
        do_page(state)


def _page(rows: Rows, start: bytes) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
    """Returns some rows from ``start`` on, and the key that follows them."""
    page: list[tuple[bytes, bytes]] = []
    size, found = 0, rows.after(start, True)
    while found is not None and len(page) < PAGE_ROWS and size < PAGE_BYTES:
        page.append(found)
        size += len(found[0]) + len(found[1])
        found = rows.after(found[0], False)
    return page, None if found is None else found[0]


def _fill(state: StoredState, index: bytes, page: list[tuple[bytes, bytes]]) -> list[TrackedRows]:
    keeper = IndexKeeper(state, index)
    for key, data in page:
        keeper.add(key, data)
    return [*keeper.tracked]


def _sweep(state: StoredState, rows: Rows, page: list[tuple[bytes, bytes]]) -> list[TrackedRows]:
    sweeper, tracked = sweeper_for(state.recorded, state.dropped), TrackedRows(rows)
    for key, data in page:
        if (swept := sweeper.swept(data)) != data:
            tracked.swap(key, swept)
    return [tracked]
