# cython: language_level=3
"""The functions of the protocol core that the host calls.

The host is the code that owns the network, the log and the clock. It reports each event by calling one of the functions
below. Such a call is a step. A step never blocks, and it changes only the replica.

A step adds its effects to `replica.out`: frames to send, records to log and values to apply. The host executes these
effects in order and empties `out` with `out_clear`. After that, the host may begin the next step.
If a step sets `replica.broken`, the host must end instead: see `invariant` in _replica.pxd.

`now` is the time of the host's clock in ns. This clock never goes back. `index` is the row of a member in the table of
members.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.protocol._replica cimport Options, Replica
from paxos.native.protocol._types cimport Frame, Membership, Value

cdef Replica *replica_new(const Options *options, const Membership *members, uint64_t cluster_token, uint64_t inc_hi,
                          uint64_t inc_lo, uint32_t restart_count, uint64_t seed) noexcept nogil
cdef void replica_free(Replica *r) noexcept nogil

# ---- recovery: call these functions before the first step ----

# If the log has a RECORD_BASE, first pass the newest one to replica_restore_base.
# Then pass all records to replica_restore, in the order of the log.
# Both functions return 0, or -1 if a record contradicts earlier records. In that case the log is corrupt.
cdef int replica_restore_base(Replica *r, uint64_t first, const uint8_t *body, uint32_t size) noexcept nogil
cdef int replica_restore(Replica *r, uint8_t type, uint64_t instance, const uint8_t *body, uint32_t size) noexcept nogil

# ---- steps ----

cdef void replica_start(Replica *r, int64_t now) noexcept nogil
# Handles a frame that has arrived. frame_check must have accepted the frame.
cdef void replica_receive(Replica *r, int64_t now, const Frame *frame) noexcept nogil
# Submits a chunk of proposals. `chunk` holds a ChunkHead and the values. The core takes over the caller's reference to
# `chunk`. `seq` numbers the chunks of this process from 1 without gaps.
# If the chunk is not chosen, EFFECT_SETTLED reports its outcome, at the latest shortly after `deadline`.
cdef void replica_submit(Replica *r, int64_t now, uint64_t seq, Value *chunk, int64_t deadline) noexcept nogil
# The host calls this function after each batch of events. On the leader, this function proposes the submitted values.
# On any other node, it forwards them to the leader. It also starts the confirmation of waiting reads.
cdef void replica_pump(Replica *r, int64_t now) noexcept nogil
# Begins to hand the leadership over to `node`, or to the most suitable node if `node` is 0.
# Returns False if this node is not the established leader, or if the node that should take over cannot do so now.
cdef bint replica_transfer(Replica *r, int64_t now, uint32_t node) noexcept nogil
# Answers EFFECT_LEADER_BUSY: this node could take over, and run the requests (rule 78).
cdef void replica_offer(Replica *r, int64_t now) noexcept nogil
# Proposes a new length of leases in ns, perhaps with LEASE_SHARED. With length 0 there are no leases.
# Returns False if this node is not the established leader, or if the length is above LEASE_MAX_NS.
cdef bint replica_lease(Replica *r, int64_t now, uint64_t lease) noexcept nogil
# Requests a read index: this node may answer a read after it has applied all instances below this number.
# EFFECT_READ_INDEX delivers the answer. `token` identifies the request and must be positive. Tokens must increase. An answer also
# holds for all earlier requests, which may get no answer of their own.
cdef void replica_read(Replica *r, int64_t now, uint64_t token) noexcept nogil
# Reports that all records up to number `logged` are durable.
cdef void replica_durable(Replica *r, int64_t now, uint64_t logged) noexcept nogil
# Handles timeouts. replica_deadline returns the time when the host must call this function.
cdef void replica_tick(Replica *r, int64_t now) noexcept nogil
cdef int64_t replica_deadline(Replica *r) noexcept nogil
# Reports that the connection to a member was made (`up`) or lost. Safety does not depend on this hint.
cdef void replica_peer(Replica *r, int64_t now, uint32_t index, bint up) noexcept nogil
# Sends a keep-alive: from a leader to its followers, or from a follower to its leader. It confirms no read or lease.
cdef void replica_show(Replica *r) noexcept nogil
# Allows or forbids this node to lead. If leading is forbidden, the node stops being leader or candidate at once.
cdef void replica_allow_leading(Replica *r, int64_t now, bint may_lead) noexcept nogil

# ---- steps: membership ----

# Reports that member `node` has a new incarnation, which asks to replace the old incarnation (rule 10).
cdef void replica_replace(Replica *r, int64_t now, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil
# Proposes `next` as the new membership. `next.version` must be the version of the present membership. EFFECT_MEMBERSHIP
# reports when the change was chosen.
# Returns False if the change is not possible now: see changes_ask.
cdef bint replica_change(Replica *r, int64_t now, const Membership *next) noexcept nogil
# Reports a newer membership that another node has sent. If this node installs the membership, it does not vote until it
# knows all instances up to the last change in `m`.
cdef void replica_members(Replica *r, int64_t now, const Membership *m) noexcept nogil

# ---- steps: checkpoints and the beginning of the log ----

# Reports that a checkpoint was installed. The checkpoint covers all instances below `instance`, so they are chosen.
# `chain` is the chain checksum at `instance`. Nothing happens if this node already knew all these instances.
cdef void replica_install(Replica *r, int64_t now, uint64_t instance, uint32_t chain,
                          const Membership *members) noexcept nogil
# Makes the log begin at instance `first`, which is at most the watermark. `chain` is the chain checksum at `first`.
# This function logs a RECORD_BASE. After that record is durable, the log below `first` may be deleted (rule 15).
cdef void replica_base(Replica *r, int64_t now, uint64_t first, uint32_t chain) noexcept nogil
# Logs the newest RECORD_BASE again, for example because the first copy lies on a corrupt part of the disk. A new group,
# which has no such record yet, gets its first one.
# Returns False if the log does not begin at the watermark. Then nothing is logged.
cdef bint replica_base_again(Replica *r, int64_t now) noexcept nogil
# Logs a RECORD_WATERMARK with the present watermark.
cdef void replica_seal(Replica *r) noexcept nogil
