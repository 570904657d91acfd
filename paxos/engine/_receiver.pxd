# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.engine._meter cimport Meter
from paxos.engine._queues cimport Event, Queues
from paxos.engine._wakeups cimport Wakeups

cdef class Receiver:
    cdef public bint short_way      # whether the next chosen instance may take the short way
    cdef public int64_t proposes    # proposals for `machine` of up to this many bytes may take the short way; -1: none
    cdef public bint applying       # True while a state machine applies an instance
    cdef public bint chained        # whether `checksum` is the chain checksum after instance `applied`
    cdef public uint32_t checksum
    cdef public int64_t applied     # the last instance that all state machines have applied
    cdef public int64_t since       # a state machine may have applied this instance already, but no later one
    cdef public uint32_t machine    # id of the first state machine
    cdef public object apply_batch  # its method, if there is only one
    cdef public object submit_one   # the method of the engine, if this state machine takes any bytes
    cdef public object gather       # the method of the engine
    cdef public dict waiting        # the callers that wait for their proposals, with the time limits in ns
    cdef public object lock         # see Group
    cdef public Meter meter         # None: the node has no metrics

    cdef bint takes(self, const Event *e) noexcept
    cdef int take(self, Queues *d, const Event *e) except -1
    cdef Wakeups answer(self, Wakeups wakeups, object seq, object results, Py_ssize_t start, Py_ssize_t count)

# Takes events from the queue. Gives chosen values to the receivers that can take the short way. Appends all other events
# to `parts`, which has a list for each group.
cdef int receive_events(Queues *d, Py_ssize_t max_values, dict parts, dict receivers, dict applied) except -1
