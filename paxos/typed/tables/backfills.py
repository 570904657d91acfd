"""The work on all rows of a table that a new layout has left: a leader does it in pages, beside the calls (rule 79).

A *backfill* fills an index, or sweeps dropped values out of a table. Its cursor is a part of the state, so any leader can go on.
"""

from itertools import batched
from typing import Final

from paxos.typed.tables._entries import TrackedRows
from paxos.typed.tables._index_keeper import IndexKeeper
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import page_of
from paxos.typed.tables.dropping import sweeper_for
from paxos.typed.tables.stored import COUNT_BYTES, CURSOR, INDEX_MARK, StoredState, record_key

#: A page ends after so many rows or bytes. It then takes a few milliseconds.
PAGE_ROWS: Final = 4000
PAGE_BYTES: Final = 512 << 10
SWEPT_ROWS: Final = 250  # a sweep takes longer for each row, and writes it again
SWEPT_BYTES: Final = 128 << 10


def do_page(state: StoredState) -> list[TrackedRows]:
    """Does one page of the first backfill, in place. Returns the sections that it has changed. No transaction may be open."""
    if (first := state.first_backfill()) is None:
        return []
    backfill, cursor = first
    name, _, index = backfill.partition(INDEX_MARK)
    table = state.tables.get(name.decode())
    if table is None or (index and index not in table.indexes):
        raise ValueError(f"the state has a backfill for {name[:100]!r}, but lacks that table or its index")
    limits = (PAGE_ROWS, PAGE_BYTES) if index else (min(PAGE_ROWS, SWEPT_ROWS), SWEPT_BYTES)
    page, has_more = page_of([table.rows], cursor.removeprefix(CURSOR), None, False, None, None, *limits)
    following = table.rows.after(page[-2], False) if has_more else None
    changed = IndexKeeper(state, index).fill(page) if index else _sweep(state, table.rows, page)
    cursors = TrackedRows(state.backfills)
    cursors.swap(backfill, None if following is None else CURSOR + following[0])
    return [*changed, cursors]


def finish_backfills(state: StoredState) -> None:
    """Does these backfills at once and in place, for a state without a group."""
    while state.first_backfill():
        do_page(state)


def move_cursor(state: StoredState, name: str, keys: list[bytes]) -> TrackedRows:
    """Moves the cursor of a recorded backfill behind the ``keys`` of a page, in place."""
    following = state.tables[state.records[name]].rows.after(keys[-1], False) if keys else None
    done, cursors = state.position(name)[0] + len(keys), TrackedRows(state.backfills)
    cursors.swap(record_key(name), None if following is None else CURSOR + done.to_bytes(COUNT_BYTES) + following[0])
    return cursors


def _sweep(state: StoredState, rows: Rows, page: list[bytes]) -> list[TrackedRows]:
    sweeper, tracked = sweeper_for(state.recorded, state.dropped), TrackedRows(rows)
    for key, data in batched(page, 2, strict=True):
        if (swept := sweeper.swept(data)) != data:
            tracked.swap(key, swept)
    return [tracked]
