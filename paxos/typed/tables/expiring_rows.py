"""Finds the rows that an :class:`Expiry` must end, and ends them (rule 103). write_sets/timers.py decides when."""

import copy
import math
from collections.abc import Iterator
from datetime import datetime
from itertools import pairwise, takewhile
from typing import Any, NamedTuple

from paxos.group.system.timers import FIRST_DATE_SECONDS, NEVER_SECONDS, steady_time
from paxos.typed.tables._entries import row_key
from paxos.typed.tables._keys import decode_key, encode_key, has_datetimes
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import RowStore, store_of
from paxos.typed.tables.index import IndexSpec, expiries_of


class ExpiringRows(NamedTuple):
    """The entries of an ``Expiry`` from ``low`` to before ``high``. They follow one clock, so they become due in order."""

    spec: IndexSpec
    machine: Any
    store: RowStore
    tried: Rows  # while rows share a pause: the entries that have had their turn, or that lie behind it
    low: bytes
    high: bytes | None

    @property
    def entries(self) -> Rows:
        return self.store.entries(self.spec).rows

    def covers(self, entry: bytes) -> bool:
        return self.low <= entry and (self.high is None or entry < self.high)

    def after(self, last: bytes) -> Iterator[tuple[bytes, float]]:
        """Yields each entry that a shared pause up to ``last`` does not hold back, with its steady time."""
        if self.tried.count:
            present = self.entries.copy() if last else Rows()
            for entry, _ in takewhile(lambda change: change[0] <= last, present.changes_since(self.tried.copy())):
                if self.covers(entry) and self.entries.get(entry):
                    yield entry, self._time_of(entry)
            self.tried.become(present)
        while (found := self.entries.after(max(last, self.low), last < self.low)) and self.covers(last := found[0]):
            yield last, self._time_of(last)

    def note_failure(self, entry: bytes) -> None:
        if not self.tried.count:
            self.tried.become(self.entries)
        self.tried.swap(entry, self.entries.get(entry))

    def _time_of(self, entry: bytes) -> float:
        """A wrong deadline is due at once, so that it is reported."""
        (at,) = decode_key(self.spec.key_type, entry)
        if isinstance(at, datetime):
            return steady_time(self.machine, at.timestamp(), is_date=True) if at.tzinfo else -math.inf
        is_date = at >= FIRST_DATE_SECONDS
        return -math.inf if NEVER_SECONDS <= at < math.inf else steady_time(self.machine, at, is_date=is_date)

    def key_at(self, entry: bytes) -> bytes:
        """Returns the encoded key of the row of an entry."""
        return row_key(entry, self.entries.get(entry) or b"")

    def end(self, entry: bytes) -> None:
        """Ends the row of an entry. Call this in a transaction."""
        spec, encoded = self.spec, self.key_at(entry)
        table, key = getattr(self.machine, spec.table), self.store.decoded_key(self.store.key_type, encoded)
        (at,) = deadline = spec.values_in(row := table[key])
        if self._time_of(entry) == -math.inf != at:
            wanted = "a time zone" if isinstance(at, datetime) else "seconds and not milliseconds"
            raise ValueError(f"{self.store.location(encoded)}.{spec.fields[0]} is {at!s:.40}. Give {wanted}")
        if spec.then is None:
            del table[key]
            return
        if type(result := getattr(self.machine, spec.then)(key, row)) is type(row) and result != table.get(key, result):
            raise TypeError(f"{spec.then}() has returned a row, which nothing stores. Assign self.{spec.table}[key]")
        if key in table and spec.values_in(row := table[key]) == deadline:
            if not isinstance(spec.key_type[0], list):
                raise TypeError(f"{spec.then}() must delete or renew its row, because {spec.fields[0]} cannot be None")
            table[key] = _with_none(row, spec.fields[0])


def expiring_rows_of(machine: Any) -> Iterator[ExpiringRows]:
    """Yields one object for each ``Expiry`` of datetimes, and three for one of numbers: steady times, dates, and the rest."""
    for expiry in expiries_of(type(machine)):
        store = store_of(getattr(machine, expiry.table))
        rows = store.entries(spec := store.specs[expiry.name]).rows
        low = b"\1" if isinstance(spec.key_type[0], list) else b""  # an entry for None begins with a zero
        ends = () if has_datetimes(spec.key_type) else (int(FIRST_DATE_SECONDS), int(NEVER_SECONDS))
        for span in pairwise([low, *(encode_key(spec.key_type, (end,)) for end in ends), None]):
            yield ExpiringRows(spec, machine, store, rows.copy(), span[0] or b"", span[1])


def _with_none(row: Any, field: str) -> object:
    """Returns a copy of a row with None in a field. The row may be frozen, and its constructor may compute other fields."""
    if isinstance(row, tuple):
        return row._replace(**{field: None})  # type: ignore[attr-defined]
    if type(row) is dict:
        return row | {field: None}
    object.__setattr__(row := copy.copy(row), field, None)
    return row
