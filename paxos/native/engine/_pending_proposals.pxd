# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.native.engine._queues cimport Event, GroupQueue, PendingProposal, Queues
from paxos.native.protocol._types cimport ChunkHead

# Returns the queue of a group. Raises NodeClosed if the group was dropped. The queue is valid until the next call of
# Python code, which may drop the group.
cdef GroupQueue *proposals_queue(Queues *d, uint32_t group) except NULL
# Raises Overloaded if this node would refuse every proposal in this group now, even the smallest one.
cdef int proposals_admit(Queues *d, uint32_t group, int64_t now) except -1
cdef object proposals_submit(Queues *d, uint32_t group, uint32_t machine, object values, int64_t deadline, bint is_admitted)
# The caller has checked that the value is not longer than `max_value`.
cdef object proposals_submit_one(Queues *d, uint32_t group, uint32_t machine, bytes value, int64_t now, int64_t deadline)
cdef object proposals_submit_write_set(Queues *d, uint32_t group, bytes record, bytes receipts, int64_t deadline)
cdef list proposals_drain(Queues *d, Py_ssize_t max_values)
# Converts an event into an object of engine_events.py. Returns None if Python already knows the outcome that the event reports.
cdef object to_python(Queues *d, const Event *e)

# Adds a chunk to the pending chunks of a group, and returns its number.
cdef uint64_t pend(Queues *d, GroupQueue *q, int64_t now, uint64_t values, uint64_t bytes) noexcept nogil
# Removes a chunk from the pending chunks. Returns False if no pending chunk has this number. `q` may be NULL, because
# the group was dropped.
cdef bint settle(Queues *d, GroupQueue *q, uint64_t seq) noexcept nogil

# Returns whether this process submitted the given chunk.
cdef bint own_chunk(const Queues *d, const ChunkHead *head) noexcept nogil

cdef inline PendingProposal *proposal(const GroupQueue *q, uint64_t seq) noexcept nogil:
    return &q.proposals[seq & (q.capacity - 1)]
