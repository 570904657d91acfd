"""Finds the rows that an :class:`Expiry` must end, and ends them (rule 103). write_sets/timers.py decides when."""

import copy
import math
from collections.abc import Iterator
from datetime import datetime
from typing import Any, NamedTuple

from paxos.group.system.timers import FIRST_DATE_SECONDS, steady_time
from paxos.typed.tables._entries import row_key
from paxos.typed.tables._keys import decode_key, encode_key, has_datetimes
from paxos.typed.tables._transaction import RowStore, store_of
from paxos.typed.tables.index import IndexSpec, expiries_of


class ExpiringRows(NamedTuple):
    """The entries of an ``Expiry`` from ``low`` to before ``high``. They follow one clock, so they become due in order."""

    spec: IndexSpec
    machine: Any
    store: RowStore
    low: bytes
    high: bytes | None

    def covers(self, entry: bytes) -> bool:
        return self.low <= entry and (self.high is None or entry < self.high)

    def after(self, entry: bytes) -> Iterator[tuple[bytes, float]]:
        """Yields each later entry with its steady time. A datetime without a zone is due at once, so that it is reported."""
        while found := self.store.entries(self.spec).rows.after(max(entry, self.low), entry < self.low):
            if not self.covers(found[0]):
                return
            (at,) = decode_key(self.spec.key_type, entry := found[0])
            if isinstance(at, datetime):
                yield entry, steady_time(self.machine, at.timestamp(), is_date=True) if at.tzinfo else -math.inf
            else:
                yield entry, steady_time(self.machine, at, is_date=at >= FIRST_DATE_SECONDS)

    def key_at(self, entry: bytes) -> bytes:
        """Returns the encoded key of the row of an entry."""
        return row_key(entry, self.store.entries(self.spec).rows.get(entry) or b"")

    def end(self, entry: bytes) -> None:
        """Ends the row of an entry. Call this in a transaction."""
        spec, encoded = self.spec, self.key_at(entry)
        table, key = getattr(self.machine, spec.table), self.store.decoded_key(self.store.key_type, encoded)
        (at,) = deadline = spec.values_in(row := table[key])
        if isinstance(at, datetime) and at.utcoffset() is None:
            raise TypeError(
                f"{self.store.location(encoded)}.{spec.fields[0]} has no time zone. Give it one, such as UTC"
            )
        if spec.then is None:
            del table[key]
            return
        getattr(self.machine, spec.then)(key, row)
        if key in table and spec.values_in(row := table[key]) == deadline:
            if not isinstance(spec.key_type[0], list):
                raise TypeError(f"{spec.then}() must delete or renew its row, because {spec.fields[0]} cannot be None")
            table[key] = _with_none(row, spec.fields[0])


def expiring_rows_of(machine: Any) -> Iterator[ExpiringRows]:
    """Yields one object for each ``Expiry`` of datetimes, and two for one of numbers: its steady times, and its dates."""
    for expiry in expiries_of(type(machine)):
        store = store_of(getattr(machine, expiry.table))
        spec = store.specs[expiry.name]
        low = b"\1" if isinstance(spec.key_type[0], list) else b""  # an entry for None begins with a zero
        dates = low if has_datetimes(spec.key_type) else encode_key(spec.key_type, (int(FIRST_DATE_SECONDS),))
        if dates != low:
            yield ExpiringRows(spec, machine, store, low, dates)
        yield ExpiringRows(spec, machine, store, dates, None)


def _with_none(row: Any, field: str) -> object:
    """Returns a copy of a row with None in a field. The row may be frozen, and its constructor may compute other fields."""
    if isinstance(row, tuple):
        return row._replace(**{field: None})  # type: ignore[attr-defined]
    if type(row) is dict:
        return row | {field: None}
    object.__setattr__(row := copy.copy(row), field, None)
    return row
