# cython: language_level=3
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.engine._meter cimport Meter
from paxos.native.engine._queues cimport Event, Queues
from paxos.native.engine._running cimport RunningCall
from paxos.native.engine._timeline cimport Timeline
from paxos.native.engine._wakeups cimport Wakeups
from paxos.machine._checksums cimport Tally

cdef struct Work:
    int64_t calls
    int64_t ns

# The stub _receiver.pyi explains the fields of these classes.
cdef class Callers:
    cdef public int64_t fast_limit
    cdef public int64_t batch_limit
    cdef public uint32_t machine
    cdef public object submit_one
    cdef public object gather
    cdef public dict waiting
    cdef public object lock
    cdef readonly Meter meter
    cdef uint64_t read_moment       # packed timestamps of the newest read index; see `Meter.unpack`
    cdef int64_t read_taken         # time when Python took that read index from the engine
    cdef readonly Py_ssize_t in_flight, batch_calls
    cdef readonly double call_ns
    cdef public int64_t max_wait, distance
    cdef public object queue
    cdef double timeout_share
    cdef Work samples[3]            # the first one is still open

    cpdef void note_work(self, int64_t calls, int64_t ns) noexcept
    cpdef double window_ns(self, double timeout_ns) noexcept
    cpdef bint may_skip_queue(self, double timeout_ns) noexcept
    cpdef tuple pop_waiting(self, object seq)
    cdef int applied(self, int64_t begun, int64_t now, Py_ssize_t values) except -1
    cdef Wakeups answer(self, Wakeups wakeups, object seq, object results, Py_ssize_t start, Py_ssize_t count)
    cdef Wakeups answer_any(self, Wakeups wakeups, object seq, object results, Py_ssize_t start, Py_ssize_t count)

cdef class CallAccounting:
    cdef double timeout_share(self) noexcept
    cdef Py_ssize_t calls_in(self, Py_ssize_t values) noexcept
    cdef void note_work(self, Callers callers, int64_t calls, int64_t ns) noexcept
    cdef int tally_results(self, Tally tally, uint64_t instance, uint32_t machine, list results) except -1

cdef class Receiver:
    cdef public object intake
    cdef public bint applying
    cdef public object chain
    cdef public int64_t applied
    cdef public int64_t since
    cdef public int64_t busy
    cdef public uint32_t machine
    cdef public object apply_batch
    cdef public Callers callers
    cdef public RunningCall running
    cdef public object calls
    cdef public object after_stamp
    cdef public object after_values
    cdef Timeline timeline
    cdef Tally tally
    cdef CallAccounting accounting
    cdef object inbox, ask_for_turn
    cdef int64_t begun, ended       # start and end time of applying the newest instance on the general path
    cdef Py_ssize_t values          # the number of its values

    cdef bint takes(self, const Event *e) noexcept
    cdef int take(self, Queues *d, const Event *e) except -1
    cdef list unwrap(self, const uint8_t *p, const uint8_t *end, list entries, list starts)

# Takes events from the queue. Gives chosen values to the receivers whose fast path is open. Appends all other events
# to `parts`, which has a list for each group.
cdef int receive_events(Queues *d, Py_ssize_t max_values, dict parts, dict receivers, dict applied, int64_t until) except -1
