cimport cython
from libc.stdint cimport uint32_t

cdef struct Span

# The stub _tracker.pyi explains the class.
@cython.final
cdef class Tracker:
    cdef readonly bint records
    cdef public bint reads_context, needs_node
    cdef public object times
    cdef Span *spans
    cdef int count, capacity
    cdef int last_range             # the index of the span that the next step of a loop may extend

    cpdef void begin(self, bint records) noexcept
    cpdef int note_key(self, uint32_t section, bytes key) except -1
    cpdef int note_range(self, uint32_t section, bytes low, bytes high) except -1
