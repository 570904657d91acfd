# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport HeartbeatReply, ReadIndex, ReadIndexReply

# Called when a read on this node needs a read index. `token` identifies the read.
cdef void read_index_ask(Replica *r, uint64_t token) noexcept nogil
# Handles a READ_INDEX from another node. Returns True if it needs no round. Then the caller calls read_index_answer_now.
cdef bint read_index_asked(Replica *r, uint32_t index, const ReadIndex *body) noexcept nogil
cdef void read_index_answer_now(Replica *r, uint32_t index) noexcept nogil
# Handles a member's answer to a heartbeat of this leader.
cdef void read_index_answered(Replica *r, uint32_t index, const HeartbeatReply *body) noexcept nogil
# Handles the leader's answer to a READ_INDEX of this node.
cdef void read_index_reply(Replica *r, const ReadIndexReply *body) noexcept nogil
cdef void read_index_elected(Replica *r) noexcept nogil
cdef void read_index_step_down(Replica *r) noexcept nogil
# Whether a read needs a round of heartbeats. If so, the caller sends the heartbeats and then calls read_index_begin.
cdef bint read_index_due(const Replica *r) noexcept nogil
cdef void read_index_begin(Replica *r) noexcept nogil
# Sends a READ_INDEX to the leader if a read waits on this node. If this node is the leader and forms a quorum alone,
# confirms the waiting reads at once.
cdef void read_index_pump(Replica *r) noexcept nogil
cdef int64_t read_index_deadline(const Replica *r) noexcept nogil
