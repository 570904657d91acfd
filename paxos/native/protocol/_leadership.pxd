# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport Ballot, Frame, HeartbeatReply, Value

cdef enum:
    DRIFT_SHIFT = 6                 # a holder shortens its lease by 1/64, so each clock may be wrong by 0.7 %

# Makes a value to propose. With `takeover`, the value says that this node has taken over as leader.
# Otherwise it sets Membership.lease.
cdef Value *leadership_value(const Replica *r, bint takeover, uint64_t lease) noexcept nogil
cdef void leadership_chosen(Replica *r, uint64_t instance, const Value *value) noexcept nogil
# Called when the newest log record contains the current lease duration. After that record is durable, this node may grant leases.
cdef void leadership_logged(Replica *r) noexcept nogil

# ---- the leader ----

# Called when this node has won an election.
cdef void leadership_begin(Replica *r) noexcept nogil
cdef void leadership_answered(Replica *r, uint32_t index, const Frame *frame, const HeartbeatReply *body) noexcept nogil
# Returns the time when this leader's lease ends, or 0 if it holds no lease.
cdef int64_t leadership_lease(const Replica *r) noexcept nogil
# Returns the row of the member that is most suitable to take over, or NO_ROW if no member can take over.
cdef uint32_t leadership_best(const Replica *r) noexcept nogil
cdef bint leadership_fit(const Replica *r, uint32_t index) noexcept nogil
# Begins a hand-over to a member. When all instances in flight are chosen, leadership_tell asks the member to take over.
cdef void leadership_hand(Replica *r, uint32_t index) noexcept nogil
cdef void leadership_tell(Replica *r) noexcept nogil
cdef void leadership_freed(Replica *r, const Ballot *released) noexcept nogil
cdef void leadership_leave(Replica *r) noexcept nogil
cdef void leadership_tick(Replica *r) noexcept nogil

# ---- the other nodes ----

# Grants a lease to the leader of `ballot`. Returns the length of the lease in ns, or 0 if this node grants none.
cdef uint64_t leadership_grant(Replica *r, const Ballot *ballot) noexcept nogil
# Sets the end of a lease that an earlier step has granted. Called at the beginning of each step, after r.now was set.
cdef void leadership_now(Replica *r) noexcept nogil
# Whether a lease forbids this node to promise `ballot`. A promise is forbidden while another leader may hold a lease from this
# node. A lease granted under the ballot `released` is ignored, because that leader has given the lease up. `released` may be
# NULL.
cdef bint leadership_bound(const Replica *r, const Ballot *ballot, const Ballot *released) noexcept nogil
