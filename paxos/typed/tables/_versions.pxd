cimport cython
from libc.stdint cimport int64_t, uint64_t
from paxos.typed.tables._arena cimport SharedMemory
from paxos.typed.tables._rows cimport Pin, Rows

# The stub _versions.pyi explains the class.
@cython.final
cdef class RowSeat:
    cdef object __weakref__
    cdef readonly uint64_t applied, layout_changes
    cdef readonly bytes facts
    cdef readonly dict states, sections
    cdef object sock
    cdef int fd
    cdef SharedMemory arena, page       # None: closed
    cdef Pin guard
    cdef Rows version
    cdef list all_rows
    cdef bint has_ended, is_closing
    cdef uint64_t pins, shown_at, shown_number, pulse
    cdef int64_t checked_at, pulse_at

    cpdef bint pin(self) except -1
    cpdef unpin(self)
    cdef bint hears_node(self) noexcept
    cdef int show(self, uint64_t address) except -1
    cdef int lay_out(self) except -1
