cimport cython
from libc.stdint cimport uint8_t, uint64_t
from paxos.typed.tables._rows cimport Rows

# The kinds of changes, as the log has them. docs/internals/value-format.md explains them.
cdef enum ChangeCode:
    CALL = 1
    TIMER = 2
    SELECT = 3
    PUT = 4
    DELETE = 5
    CLEAR = 6
    ZONES = 7
    EVENT = 8
    LAYOUT = 9

# The stub _journal.pyi explains the classes.
cdef class Sections:
    cdef public dict sections

    cpdef uint64_t checksum(self) except? 0

@cython.final
cdef class Journal:
    cdef readonly Py_ssize_t size
    cdef Py_ssize_t most_call_bytes, most_bytes
    cdef Sections state
    cdef dict names                 # of the sections, by their Rows
    cdef dict stored_names          # of the attributes, by their names in the code
    cdef set from_init              # the stored names of the attributes that have an INIT_MARK
    cdef Rows attributes, selected
    cdef bytearray buffer           # the changes, without the large rows
    cdef Py_ssize_t used            # bytes of the buffer
    cdef list large                 # each LargeRow, in the order of the buffer
    cdef dict newest                # the last LargeRow of the earlier calls, by section and key

    # Of the present call:
    cdef list assigned              # (stored name, bytes or None) for each attribute that it has changed
    cdef Py_ssize_t size_before, used_before, large_before, most_size

    cdef int begin(self, uint8_t kind, bytes name) except -1
    cdef int settle(self) except -1
    cdef int undo(self) except -1
    cdef int count(self, Py_ssize_t size) except -1
    cdef int add(self, uint8_t kind, bytes key, bytes value) except -1
    cdef int select(self, Rows rows) except -1
    cdef int put(self, Rows rows, bytes key, bytes row) except -1
    cpdef int assign(self, name, bytes data) except -1
    cdef int add_zones(self, Rows rows, tuple before) except -1
    cdef int add_rows(self, Rows rows, Rows before) except -1
