# cython: language_level=3, overflowcheck=False
"""The entries of an index (rule 79). See the stub _entries.pyi.

An *entry* is a key of `Rows`. It begins with its *head*, the encoded fields of a row, and ends with the encoded key of that row.
Its value is the length of that key. A unique index has the same entries, because a command may have duplicates until it ends.

`TrackedRows` remembers the changes of one transaction, so that they can be undone or written to the journal. `rows.zones` has two
counts for each field: its datetimes without a time zone, and those with one. Python cannot order a mix of both. `moments` has the
positions of the fields that may be datetimes, and `suspects` the heads that may be duplicates or wrong deadlines at the end.
"""
from paxos.typed.codec._objects cimport int_bytes
from paxos.typed.tables._journal cimport Journal
from paxos.typed.tables._keys cimport decode_key, encode_key
from paxos.typed.tables._rows cimport Rows

import math
from datetime import datetime

from paxos.errors import DuplicateKey
from paxos.group.system.timers import NEVER_SECONDS
from paxos.typed.tables._keys import has_datetimes

cdef enum:
    MOST_SWAPS = 1024  # a longer transaction pins the entries instead, and then copies each block that it changes


cpdef bytes row_key(bytes entry, bytes value):
    cdef Py_ssize_t size = value[0] if len(value) == 1 else int.from_bytes(value, "little")
    return entry[max(len(entry) - size, 0):]


cdef class TrackedRows:
    """See the stub _entries.pyi."""

    def __init__(self, Rows rows not None):
        self.rows, self.original_zones, self.swaps, self.most_swaps = rows, rows.zones, [], MOST_SWAPS

    cpdef bytes swap(self, bytes key, bytes value):
        if self.original is None:
            self.swaps.append((key, self.rows.get(key), value))
            if len(self.swaps) > self.most_swaps:
                self.original = self.undone(self.rows.copy())
        return self.rows.swap(key, value)

    cdef int clear(self) except -1:
        if self.original is None:
            self.original = self.undone(self.rows.copy())
        self.rows.become(Rows())
        self.rows.zones = (0,) * len(self.rows.zones)
        return 0

    cpdef int write_to(self, Journal journal, bint is_cleared) except -1:
        if self.original is None:
            for key, _, value in self.swaps:
                journal.put(self.rows, key, value)
        else:
            journal.add_rows(self.rows, None if is_cleared else self.original)
        return journal.add_zones(self.rows, self.original_zones)

    cdef Rows undone(self, Rows rows):
        for key, value, _ in reversed(self.swaps):
            rows.swap(key, value)
        return rows

    cdef int undo(self) except -1:
        if self.original is None:
            self.undone(self.rows)
        else:
            self.rows.become(self.original)
        self.rows.zones = self.original_zones
        return 0

    cdef int end(self) except -1:
        self.original, self.original_zones = None, self.rows.zones
        if self.swaps:
            self.swaps = []
        return 0


cdef class Entries(TrackedRows):
    """See the stub _entries.pyi."""

    def __init__(self, spec, Rows rows not None):
        TrackedRows.__init__(self, rows)
        self.spec, self.fields, self.key_type, self.is_unique = spec, spec.fields, spec.key_type, spec.unique
        self.moments = tuple([at for at, each in enumerate(spec.key_type) if has_datetimes(each)])
        self.suspects = set()

    cpdef bytes head(self, tuple values):
        if self.is_unique:
            for value in values:
                if value is None:
                    return None
        return encode_key(self.key_type, values) if values else None

    cdef int move(self, bytes key, tuple old, bytes old_head, tuple new, bytes new_head) except -1:
        if old_head == new_head:
            return 0
        if old_head is not None:
            self.remove(key, old_head)
            self.count_zones(old, -1)
        if new_head is not None:
            is_far = not self.moments and self.spec.expires and NEVER_SECONDS <= (new[0] or 0) < math.inf
            if is_far or (self.is_unique and self.keys_at(new_head)):
                self.suspects.add(new_head)
            self.swap(new_head + key, int_bytes(len(key)))
            self.count_zones(new, 1)
        return 0

    cdef int remove(self, bytes key, bytes head) except -1:
        if self.swap(head + key, None) is not None:
            return 0
        # Other rules for a time zone have made the entry. A leader corrects only the complete indexes; see own_entries.py.
        for entry, value in self.rows.changes_since(Rows()):
            if row_key(entry, value) == key:
                self.swap(entry, None)
                return 0
        raise SystemError(f"{self.spec.title} lacks the entry of a row")        # rule 17

    cdef int count_zones(self, tuple values, int step) except -1:
        for at in self.moments:
            if isinstance(values[at], datetime):
                zones = [*self.rows.zones]
                zones[2 * at + (values[at].tzinfo is not None)] += step
                self.rows.zones = tuple(zones)
        return 0

    cpdef list keys_at(self, bytes head):
        cdef list keys = []
        found = self.rows.after(head, True)
        while len(keys) < 2 and found is not None and (<bytes>found[0]).startswith(head):
            keys.append(found[0][len(head):])
            found = self.rows.after(found[0], False)
        return keys

    cdef int check(self, location) except -1:
        """Raises an error if no transaction may end with these entries. `location` names a row by its key."""
        for at in self.moments:
            if self.rows.zones[0] > self.original_zones[0] and self.spec.expires:
                raise TypeError(f"{self.spec.title} cannot end a row whose `{self.fields[0]}` has no time zone. Give it one")
            if self.rows.zones[2 * at] and self.rows.zones[2 * at + 1]:
                raise TypeError(f"{self.spec.title} cannot sort its rows, because `{self.fields[at]}` would have a time zone in "
                                "only some of them. Give a zone to all, or to none")
        for head in sorted(self.suspects) if self.suspects else ():
            if (keys := self.keys_at(head)) and self.spec.expires:
                raise ValueError(f"{location(keys[0])}.{self.fields[0]} is {decode_key(self.key_type, head)[0]!r:.40}, after the "
                                 "year 2255. Give seconds and not milliseconds, or None for never")
            if len(keys) > 1:
                values = decode_key(self.key_type, head)
                shown = " and ".join([f"{name}={value!r:.100}" for name, value in zip(self.fields, values)])
                raise DuplicateKey(
                    f"{self.spec.title} is unique, but {location(keys[0])} and {location(keys[1])} would both have {shown}. "
                    "Give one of them another value", self.spec.name, self.spec.key_of(values)
                )
        return 0

    cdef int end(self) except -1:
        if self.suspects:
            self.suspects.clear()
        return TrackedRows.end(self)
