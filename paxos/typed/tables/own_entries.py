"""Sorts an index by the time zone rules of this machine (rule 79).

A row stores a wall time and the name of its zone. Its entry has the moment that the rules of some leader gave it, and countries
change their rules. So the *stored* entries may be wrong here. Each node derives its *own* entries from them, and answers queries
with those. They share their memory as long as they are equal. A leader stores its own entries before it runs a command.
"""

import re
import threading
from collections.abc import Mapping
from typing import Final

from paxos.typed.codec.errors import MissingResource
from paxos.typed.tables._entries import row_key
from paxos.typed.tables._index_keeper import IndexKeeper
from paxos.typed.tables._keys import has_datetimes
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.stored import StoredState

#: Finds each encoded ``datetime`` that has a ``ZoneInfo``. Other bytes seldom match, and that only costs time.
ZONED: Final = re.compile(rb"\x8c\x02.{11}\x00[\x00\x01]\x07", re.DOTALL)
#: A page has so many entries. It takes a few milliseconds.
PAGE_ENTRIES: Final = 500
#: One write set corrects entries of about so many bytes.
CORRECTED_BYTES: Final = 64 << 10


def dated_indexes(state: StoredState) -> dict[bytes, Rows]:
    """Returns each index that sorts by a datetime, with the rows of its table."""
    indexes = [(index, each, table.rows) for table in state.tables.values() for index, each in table.indexes.items()]
    return {index: rows for index, each, rows in indexes if has_datetimes(each.definition.with_texts())}


def own_entries(state: StoredState, known: Mapping[bytes, OwnEntries]) -> dict[bytes, OwnEntries]:
    """Returns those of each index that may have a ``ZoneInfo``. The ``known`` ones of an earlier layout go on."""
    found = {}
    for index, rows in dated_indexes(state).items():
        if index in known and known[index].source is state.stored_index(index):
            found[index] = known[index]
            found[index].use_layout(state, index)
            found[index].follow()
        elif ZONED.search(state.recorded) or any(ZONED.search(b"".join(each)) for each in rows.shares()):
            found[index] = OwnEntries(state, index, b"")
            found[index].check_page()
    return found


class OwnEntries:
    """The own entries of one index. The stored ones from the ``cursor`` on are still unchecked. None: there are no such."""

    def __init__(self, state: StoredState, index: bytes, cursor: bytes | None) -> None:
        self.cursor, self.source = cursor, state.stored_index(index)
        self._table = state.tables[self.source.definition.table].rows
        self._rows, self._stored = self._table.copy(), self.source.entries.copy()  # as `follow` has last seen them
        self._own, self._lock = self._stored.copy(), threading.Lock()  # any thread may call `entries`
        self._has_zones = cursor is not None  # otherwise no row needs to be decoded
        self.use_layout(state, index)

    def use_layout(self, state: StoredState, index: bytes) -> None:
        self._keeper = IndexKeeper(state, index)
        self._has_zones |= bool(ZONED.search(state.recorded))

    def _are_stored(self) -> bool:
        return self._own.checksum == self._stored.checksum

    def entries(self) -> Rows:
        """Checks all that is left, and returns the very rows that queries must use."""
        while self.cursor is not None:
            self.check_page()
        with self._lock:
            return self.source.entries if self._are_stored() else self._own

    def check_page(self) -> None:
        with self._lock:
            for _ in range(PAGE_ENTRIES):
                if self.cursor is None or (found := self._stored.after(self.cursor, True)) is None:
                    self.cursor = None
                    return
                entry, value = found
                self.cursor = entry + b"\0"
                if (own := self._own_entry(self._rows, entry, value)) != entry:
                    self._own.swap(entry, None)
                    self._own.swap(own, value)

    def follow(self) -> bool:
        """Takes in the changes of the table and of the stored entries. Returns whether ``entries`` has a new result."""
        with self._lock:
            was = self.cursor, self._are_stored()
            rows, stored, own = self._table.copy(), self.source.entries.copy(), self._own.copy()
            # If a leader has only corrected entries, the own ones stay.
            if self.cursor is not None or (rows.checksum, stored.count) != (self._rows.checksum, own.count):
                self._take_changes(rows, stored, own)
            if own.count != stored.count:  # a row has changed to a zone that this machine lacks
                own, self.cursor = stored, b""
            self._own.become(stored if own.checksum == stored.checksum else own)
            self._rows, self._stored, self._own.zones = rows, stored, stored.zones
            return was != (self.cursor, self._are_stored())

    def _take_changes(self, rows: Rows, stored: Rows, own: Rows) -> None:
        changes = [*stored.changes_since(self._stored)]
        written = {key: data for key, data in rows.changes_since(self._rows) if data}
        self._has_zones = self._has_zones or any(map(ZONED.search, written.values()))
        if follows_stored := self._are_stored():
            own.become(stored)
        for entry, _ in () if follows_stored else changes:
            if value := self._stored.get(entry):
                own.swap(self._own_entry(self._rows, entry, value), None)
        for entry, value in changes:
            if value:
                if (right := self._own_entry(rows, entry, value)) != entry and follows_stored:
                    own.swap(entry, None)
                if right != entry or not follows_stored:
                    own.swap(right, value)
                written.pop(row_key(entry, value), None)
        for key, data in written.items():  # the old and the new time may be one moment only for the leader
            old, new = self._head(self._rows.get(key)), self._head(data)
            if old and new and old != new and (value := own.swap(old + key, None)):
                own.swap(new + key, value)

    def corrections(self) -> list[tuple[bytes, bytes | None]]:
        """Returns the next changes that make the stored entries right here. Each row keeps exactly one entry."""
        found: list[tuple[bytes, bytes | None]] = []
        size = 0
        for entry, value in self.source.entries.changes_since(self.entries()):
            if value and (own := self._own_entry(self._rows, entry, value)) != entry:
                found += (entry, None), (own, value)
                if (size := size + len(entry)) >= CORRECTED_BYTES:
                    break
        return found

    def _own_entry(self, rows: Rows, entry: bytes, value: bytes) -> bytes:
        key, is_checked = row_key(entry, value), self.cursor is None or entry < self.cursor
        return head + key if is_checked and (head := self._head(rows.get(key))) else entry

    def _head(self, data: bytes | None) -> bytes | None:
        try:
            return self._keeper.place_of(data)[1] if self._has_zones else None
        except TypeError, ValueError, MissingResource:  # the row keeps its place, and fails the calls that read it
            return None
