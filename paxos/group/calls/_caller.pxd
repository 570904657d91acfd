# cython: language_level=3
cimport cython
from libc.stdint cimport uint64_t


@cython.final
cdef class Series:
    cdef bytes id
    cdef uint64_t next, watermark
    cdef set closed                 # numbers above the watermark whose batches will not be retried


@cython.final
cdef class Ticket:
    cdef Series series
    cdef uint64_t number


@cython.final
cdef class Numbers:
    cdef Series series

    cdef Ticket next_ticket(self, bytes new_id)
    cpdef close(self, Ticket ticket)


cpdef deliver(list completions, list forms, list results, gather)
