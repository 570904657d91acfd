# cython: language_level=3
cimport cython
from libc.stdint cimport int64_t, uint64_t
from paxos.native.engine._histogram cimport Histogram
from paxos.native.engine._queues cimport Clock
from paxos.native.engine._stalls cimport Stalls
from paxos.native.engine._state cimport Timings
from paxos.machine._command_timer cimport CommandTimer

cdef enum:
    MOST_SAMPLES = 2048

cdef struct Sample:
    int64_t at
    int64_t total                   # the running total at time `at`
    int64_t length                  # how long the total had been growing continuously before `at`

cdef struct Track:                  # a ring buffer of recent samples of a running total of time
    int64_t due                     # time of the next sample
    int64_t count
    Sample samples[2048]

@cython.final
@cython.no_gc_clear                 # `clock`, `timings` and `stalls` are valid only as long as `engine` exists
cdef class Meter:
    cdef Clock clock
    cdef readonly int64_t now       # time when the callers of the newest instance got their results
    cdef public bint counts
    cdef public int64_t limit, notable, grain
    cdef int64_t busy               # time in which the applying thread has run state machines
    cdef CommandTimer command_timer, query_timer     # for the applying thread
    cdef int64_t called             # the newest result of `call_begins`
    cdef object called_object
    cdef uint64_t moment            # packed timestamps of the instance whose results are being delivered; see `unpack`
    cdef int64_t taken, begun, ended    # when Python took this instance from the engine, and applied it
    cdef const Timings *timings
    cdef Stalls *stalls
    cdef object engine
    cdef Histogram apply
    cdef Histogram whole
    cdef readonly uint64_t values
    cdef readonly uint64_t answered
    cdef readonly dict errors
    cdef Track applying, writing

    cdef CommandTimer new_command_timer(self)
    # Notes that a state machine has run on the applying thread from `begun` until `now`.
    cdef void ran(self, int64_t begun, int64_t now) noexcept
    cpdef int64_t log_time(self, int64_t now) noexcept
    cpdef object call_begins(self, int64_t now)

# Returns a copy of a histogram for Python; see _meter.pyi.
cdef tuple histogram_read(const Histogram *h)
