# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.native.protocol._replica cimport Options, Replica
from paxos.native.protocol._types cimport Accepted, Frame, Value

# Returns the ns between two heartbeats of a first group without new values. Three of them fit into an election timeout.
cdef int64_t idle_heartbeat(const Options *options) noexcept nogil
# Returns about how many ns a proposal of this node spends on empty links, if it needs the farthest voter.
cdef int64_t proposer_distance(const Replica *r) noexcept nogil
cdef void proposer_submit(Replica *r, uint64_t seq, Value *chunk, int64_t deadline) noexcept nogil
# Called when a quorum has promised this node's ballot. This node becomes the leader.
cdef void proposer_elected(Replica *r) noexcept nogil
cdef void proposer_accepted(Replica *r, uint32_t index, const Accepted *body) noexcept nogil
# Counts this node's own acceptances that have become durable.
cdef void proposer_durable(Replica *r) noexcept nogil
cdef void proposer_step_down(Replica *r) noexcept nogil
# Proposes the waiting chunks, or forwards them to the leader.
cdef void proposer_pump(Replica *r) noexcept nogil
# Returns whether this node is the leader, and so many disks of voters are full that a new value might not be chosen.
cdef bint proposer_crowded(const Replica *r) noexcept nogil
cdef void proposer_tick(Replica *r) noexcept nogil
# Sends unanswered Accepts again to the members in `to`. Unless they are known to be `lost`, only those are sent whose
# answer is overdue.
cdef void proposer_resend(Replica *r, uint32_t to, bint lost) noexcept nogil
cdef void proposer_heartbeat(Replica *r, uint32_t to, bint wants_reply) noexcept nogil
cdef void proposer_forwarded(Replica *r, uint32_t index, const Frame *frame) noexcept nogil
cdef void proposer_forward_refused(Replica *r, const Frame *frame) noexcept nogil
# Forwards again all chunks that were already forwarded to the present leader and have no outcome yet.
cdef void proposer_forward_again(Replica *r) noexcept nogil
cdef void proposer_settle_old(Replica *r, bint wait) noexcept nogil
cdef int64_t proposer_deadline(Replica *r) noexcept nogil
