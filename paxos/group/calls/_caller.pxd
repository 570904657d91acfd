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
    cdef Series series              # None: the calls have keys
    cdef uint64_t number
    cdef list completions
    cdef str scope
    cdef list turns                 # of the writes that wait for this batch and all cancelled ones before it. None: not cancelled


@cython.final
cdef class Numbers:
    cdef Series series
    cdef dict held                  # an ordered set of the tickets whose calls may be executed
    cdef dict cancelled             # by scope: those of them that have a cancelled call, in a list
    cdef object cancellations       # the count of the process at the last search for cancelled calls
    cdef double used_at             # times are those of the wall clock
    cdef double next_id_at          # before this time, a pause brings no new id
    cdef Series doubted             # an attempt under this id has timed out, and may be applied until `doubted_until`
    cdef double doubted_until

    cdef Ticket next_ticket(self, bytes new_id)
    cpdef part_from_copies(self, double wall, random_bytes)
    cpdef bint hold(self, Ticket ticket, list completions, str scope) except -1
    cpdef bint has_cancelled(self, str scope) except -1
    cpdef close(self, Ticket ticket)
    cdef int mark(self, Ticket ticket) except -1
    cdef int unmark(self, Ticket ticket) except -1


cpdef bint has_cancelled(list completions) except -1
cpdef deliver(list completions, list forms, list results, gather)
