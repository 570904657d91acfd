# cython: language_level=3
from libc.stdint cimport int64_t, uint64_t
from paxos.native.protocol._types cimport Stamp

# The stub _timeline.pyi explains the class.
cdef class Timeline:
    cdef readonly int64_t time
    cdef readonly int64_t steady
    cdef readonly int64_t wall
    cdef uint64_t clock             # the clock of the last timestamp
    cdef int64_t last_reading       # the latest reading of `clock` since the last timestamp from another clock
    cdef bint ordered               # true if `last_reading` is known to be later than all timestamps of other clocks
    cdef uint64_t others_end        # all timestamps of other clocks are in instances below this one
    cdef uint64_t end               # all timestamps are in instances below this one
    cdef bint by_write_sets
    cdef object context

    cdef int advance(self, uint64_t instance, const Stamp *stamp) except -1
    cdef int publish(self) except -1
