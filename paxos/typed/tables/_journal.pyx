# cython: language_level=3, overflowcheck=False
"""Writes the changes of commands as bytes, and applies such bytes (rule 86). See the stub _journal.pyi.

A change is a byte for its kind, a key and a value. The key and the value each follow their length. Sums wrap around on purpose.

The leader's `Journal` collects the changes of one write set, and `Sections.apply_changes` replays them on each node. A *section*
is a sorted map of bytes, such as a table, an index or the attributes. SELECT names the section for the changes that follow.
ZONES sets the counts of datetimes with and without a time zone in an index, and LAYOUT replaces the stored schema.
An attribute that only `__init__` has assigned has a second entry, whose key begins with INIT_MARK.
"""
cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.pyport cimport PY_SSIZE_T_MAX
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy
from paxos.machine._checksums cimport checksum_of_bytes, joined_checksum
from paxos.typed.tables._rows cimport Rows, read_length, write_length

import struct

cdef extern from "Python.h":
    int PyByteArray_Resize(object array, Py_ssize_t size) except -1

cdef enum:
    LARGE_ROW_BYTES = 256  # a write set has only the last of several such rows under one key
    LONGEST_LENGTH_BYTES = 10
    KEPT_BUFFER_BYTES = 0x40000  # a larger buffer is freed after its write set

ATTRIBUTES = b""
INIT_MARK = "__init__."
cdef bytes INIT_PREFIX = INIT_MARK.encode()
cdef dict KINDS = {
    CALL: "call", TIMER: "timer", SELECT: "select", PUT: "put", DELETE: "delete", CLEAR: "clear", ZONES: "zones",
    EVENT: "event", LAYOUT: "layout",
}


cdef inline uint8_t *_write_sized(uint8_t *at, bytes data) except NULL:
    at = write_length(at, len(data))
    memcpy(at, <const char *>data, <size_t>len(data))
    return at + len(data)


cdef inline bytes _read_sized(const uint8_t **at, const uint8_t *end):
    cdef Py_ssize_t size = read_length(at, end)
    if size < 0 or size > end - at[0]:
        raise ValueError("the changes of a write set end early")
    at[0] += size
    return PyBytes_FromStringAndSize(<const char *>at[0] - size, size)


def split_changes(bytes changes not None):
    cdef const uint8_t *at = changes
    cdef const uint8_t *end = at + len(changes)
    while at < end:
        if at[0] not in KINDS:
            raise ValueError(f"a write set has a change of the unknown kind {at[0]}")
        kind = KINDS[at[0]]
        at += 1
        key = _read_sized(&at, end)
        yield kind, key, _read_sized(&at, end)


cdef class Sections:
    """See the stub _journal.pyi."""

    def __init__(self, dict sections not None):
        self.sections = sections

    cpdef uint64_t checksum(self) except? 0:
        cdef uint64_t total = 0, own
        cdef bytes name
        cdef Rows rows
        for name, rows in self.sections.items():
            if rows.count:
                own = joined_checksum(checksum_of_bytes(<const char *>name, len(name)), rows.checksum)
                for count in rows.zones:
                    own = joined_checksum(own, <uint64_t><long long>count)
                total += own
        return total

    def size(self):
        return sum([(<Rows?>rows).size for rows in self.sections.values()])

    def apply_changes(self, bytes changes not None, emit):
        cdef const uint8_t *at = changes
        cdef const uint8_t *end = at + len(changes)
        cdef uint8_t kind
        cdef Rows rows = None
        cdef bint are_attributes = False
        cdef list events = []
        cdef dict assigned = {}
        cdef bint meets_zones = bool(self._dated) and self._meets_zones(changes)
        while at < end:
            kind = at[0]
            at += 1
            key = _read_sized(&at, end)
            value = _read_sized(&at, end)
            if kind == CALL or kind == TIMER:
                continue
            if kind == SELECT:
                rows, are_attributes = self.sections.get(key), not key
                if rows is None:
                    raise ValueError(f"a write set changes the table {key[:100]!r}, which the state lacks")
            elif kind == EVENT:
                events.append((key, value))
            elif kind == LAYOUT:
                self._lay_out(value)
                rows = None
            elif rows is None:
                raise ValueError(f"a write set has a change of the kind {kind} outside of a table")
            elif kind == PUT or kind == DELETE:
                if are_attributes:
                    assigned[key.decode()] = None
                if kind == DELETE:
                    rows.swap(key, None)
                elif value:     # otherwise a later change has the row
                    rows.swap(key, value)
            elif kind == CLEAR and not are_attributes:
                rows.become(Rows())
            elif kind == ZONES and len(value) == 8 * len(rows.zones):
                rows.zones = struct.unpack(f"<{len(rows.zones)}q", value)
            else:
                raise ValueError(f"a write set has a change of the kind {kind}, which is unknown or does not fit its table")
        # Python code lets other threads run. So it comes last, when the indexes agree with their tables again.
        if assigned:
            self._show_attributes(assigned)
        for key, value in events:
            emit(key, value)
        if meets_zones:
            self._follow_zones()


@cython.final
@cython.internal
@cython.no_gc
cdef class LargeRow:
    """A row that stays outside the buffer, because a later call may replace it. The buffer has an empty value in its place."""

    cdef tuple place        # the section and the key
    cdef bytes row          # None: it was replaced
    cdef Py_ssize_t offset  # of the empty value


@cython.final
cdef class Journal:
    """See the stub _journal.pyi."""

    def __init__(self, dict sections not None, dict stored_names not None, Py_ssize_t most_call_bytes, Py_ssize_t most_bytes):
        self.stored_names = stored_names
        self.most_call_bytes, self.most_bytes, self.most_size = most_call_bytes, most_bytes, most_bytes
        self.buffer, self.large, self.newest, self.assigned = bytearray(), [], {}, []
        self.follow(sections)

    def follow(self, dict sections not None):
        self.settle()
        self.state, self.attributes, self.selected = Sections(sections), sections[ATTRIBUTES], None
        self.names = {rows: name for name, rows in sections.items()}
        self.from_init = {key for key in self.stored_names.values() if self.attributes.get(INIT_PREFIX + key)}

    def assigned_attributes(self):
        self.settle()
        return {name.decode(): data for name, data in self.attributes.changes_since(Rows())}

    def set_limit(self, Py_ssize_t most_bytes):
        self.most_bytes = self.most_size = most_bytes

    def start_from(self, dict sections not None, bytes layout):
        if layout is not None:
            self.add(LAYOUT, b"", layout)
        for name, rows in self.state.sections.items():
            self.add_rows(rows, sections[name])
            self.add_zones(rows, sections[name].zones)

    def checksum(self):
        self.settle()
        return self.state.checksum()

    @property
    def diverged(self):
        cdef Py_ssize_t total = 0
        cdef Rows rows
        for rows in self.names:
            total += min(rows.unshared, rows.size)
        return total

    def take(self):
        cdef LargeRow large
        cdef uint8_t length[LONGEST_LENGTH_BYTES]
        cdef const char *buffer = PyByteArray_AS_STRING(self.buffer)
        cdef Py_ssize_t start = 0
        cdef list pieces = []
        self.settle()
        for large in self.large:
            if large.row is not None:
                pieces += buffer[start:large.offset], (<char *>length)[:write_length(length, len(large.row)) - length], large.row
                start = large.offset + 1
        pieces.append(buffer[start:self.used])
        changes = b"".join(pieces)
        self.size = self.used = self.large_before = 0
        self.selected, self.large, self.newest = None, [], {}
        if len(self.buffer) > KEPT_BUFFER_BYTES:
            self.buffer = bytearray()
        return changes

    # -- calls

    cdef int begin(self, uint8_t kind, bytes name) except -1:
        """Adds the marker of a call or a timer. No limit refuses it, and no undo removes it."""
        self.settle()
        self.most_size = PY_SSIZE_T_MAX
        self.add(kind, name, b"")
        self.size_before, self.used_before = self.size, self.used
        self.most_size = min(self.size + self.most_call_bytes, self.most_bytes)
        return 0

    cdef int settle(self) except -1:
        """Does the work for the last call that no undo could take back."""
        cdef LargeRow large, earlier
        while self.large_before < len(self.large):
            large = self.large[self.large_before]
            earlier = self.newest.get(large.place)
            self.newest[large.place] = large
            self.large_before += 1
            if earlier is not None:
                self.size -= len(earlier.row)
                earlier.row = None
        while self.assigned:
            name, data = self.assigned.pop()
            self.attributes.swap(name, data)
            if self.from_init:
                self.from_init.discard(name)
        return 0

    cdef int undo(self) except -1:
        self.size, self.used, self.selected = self.size_before, self.used_before, None
        del self.large[self.large_before:]
        del self.assigned[:]
        return 0

    cdef int count(self, Py_ssize_t size) except -1:
        """Adds bytes to the size of the write set. Raises OverflowError if they do not fit."""
        if size <= self.most_size - self.size:
            self.size += size
            return 0
        if self.most_size < self.most_bytes:
            what = f"the call are larger than {self.most_call_bytes:,} bytes"
        else:
            what = f"the calls of its batch are larger than {self.most_bytes:,} bytes"
        raise OverflowError(f"the changes, events and results of {what}. Work in pages: let each call or batch do a part")

    # -- changes

    cdef int add(self, uint8_t kind, bytes key, bytes value) except -1:
        cdef Py_ssize_t needed = self.used + 1 + 2 * LONGEST_LENGTH_BYTES + len(key) + len(value)
        if needed > len(self.buffer):
            PyByteArray_Resize(self.buffer, needed + needed // 2)
        cdef uint8_t *start = <uint8_t *>PyByteArray_AS_STRING(self.buffer) + self.used
        start[0] = kind
        cdef Py_ssize_t size = _write_sized(_write_sized(start + 1, key), value) - start
        self.count(size)
        self.used += size
        return 0

    cdef int select(self, Rows rows) except -1:
        if rows is not self.selected:
            self.add(SELECT, self.names[rows], b"")
            self.selected = rows
        return 0

    cdef int put(self, Rows rows, bytes key, bytes row) except -1:
        """Notes that a section has got a row. None stands for no row."""
        self.select(rows)
        if row is None:
            return self.add(DELETE, key, b"")
        if len(row) < LARGE_ROW_BYTES:
            return self.add(PUT, key, row)
        self.count(LONGEST_LENGTH_BYTES + len(row))
        self.add(PUT, key, b"")
        cdef LargeRow large = LargeRow.__new__(LargeRow)
        large.place, large.row, large.offset = (rows, key), row, self.used - 1
        self.large.append(large)
        return 0

    cpdef int assign(self, name, bytes data) except -1:
        key = self.stored_names[name]
        if self.from_init and key in self.from_init:
            self.assigned.append((INIT_PREFIX + key, None))
            self.put(self.attributes, INIT_PREFIX + key, None)
        self.assigned.append((key, data))
        return self.put(self.attributes, key, data)

    cdef int add_zones(self, Rows rows, tuple before) except -1:
        if rows.zones is not before and rows.zones != before:
            self.select(rows)
            self.add(ZONES, b"", struct.pack(f"<{len(rows.zones)}q", *rows.zones))
        return 0

    cdef int add_rows(self, Rows rows, Rows before) except -1:
        """Notes how a section differs from an earlier copy. None: the section was cleared."""
        if before is None:
            self.select(rows)
            self.add(CLEAR, b"", b"")
            before = Rows()
        for key, row in rows.changes_since(before):
            self.put(rows, key, row)
        return 0
