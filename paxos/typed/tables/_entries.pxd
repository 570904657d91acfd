from paxos.typed.tables._journal cimport Journal
from paxos.typed.tables._rows cimport Rows

# The stub _entries.pyi explains the classes.
cdef class TrackedRows:
    cdef readonly Rows rows
    cdef Py_ssize_t most_swaps

    # Of the open transaction:
    cdef list swaps                 # each changed key with its old and its new value, until `original` takes over
    cdef Rows original
    cdef tuple original_zones

    cpdef bytes swap(self, bytes key, bytes value)
    cdef int clear(self) except -1
    cpdef int write_to(self, Journal journal, bint is_cleared) except -1
    cdef Rows undone(self, Rows rows)
    cdef int undo(self) except -1
    cdef int end(self) except -1

cdef class Entries(TrackedRows):
    cdef readonly object spec
    cdef tuple fields, moments      # `moments` has the positions of the fields that may be datetimes
    cdef object key_type
    cdef bint is_unique
    cdef set suspects               # the heads that have had two entries at some time in the open transaction

    cpdef bytes head(self, tuple values)
    cdef int move(self, bytes key, tuple old, bytes old_head, tuple new, bytes new_head) except -1
    cdef int remove(self, bytes key, bytes head) except -1
    cdef int count_zones(self, tuple values, int step) except -1
    cpdef list keys_at(self, bytes head)
    cdef int check(self, location) except -1
    cdef int end(self) except -1

cpdef bytes row_key(bytes entry, bytes value)
