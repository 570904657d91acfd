# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.native.protocol._replica cimport Options, Replica
from paxos.native.protocol._types cimport Accepted, Frame, Value

# Returns the ns between two heartbeats of the first group while it is idle. Three intervals fit into an election timeout.
cdef int64_t idle_heartbeat(const Options *options) noexcept nogil
# Estimates the network latency in ns of a proposal from this node, on idle links, if the farthest voter must answer.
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
# Returns whether this node is the leader, and so many voters have full disks that a new value might not be chosen.
cdef bint proposer_crowded(const Replica *r) noexcept nogil
cdef void proposer_tick(Replica *r) noexcept nogil
# Resends unanswered Accepts to the members in `to`: all of them if `lost` is true, otherwise only the overdue ones.
cdef void proposer_resend(Replica *r, uint32_t to, bint lost) noexcept nogil
cdef void proposer_heartbeat(Replica *r, uint32_t to, bint wants_reply) noexcept nogil
cdef void proposer_forwarded(Replica *r, uint32_t index, const Frame *frame) noexcept nogil
cdef void proposer_forward_refused(Replica *r, const Frame *frame) noexcept nogil
# Forwards again all chunks that were already forwarded to the present leader and have no outcome yet.
cdef void proposer_forward_again(Replica *r) noexcept nogil
cdef void proposer_settle_old(Replica *r, bint wait) noexcept nogil
cdef void proposer_installed(Replica *r) noexcept nogil
cdef int64_t proposer_deadline(Replica *r) noexcept nogil
