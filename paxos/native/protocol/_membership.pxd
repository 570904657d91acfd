# cython: language_level=3
"""The table of members, and the rules for changing it. The table is the same on all nodes."""
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport Membership, Value

cdef enum:
    MEMBERSHIP_MAX_BYTES = 9201     # largest membership in bytes: 56 + 31 * (40 + 255)

# ---- a replica and its members ----

# Whether this node may promise, accept and start elections. The vote of this node must be in force. This node must also
# know all instances below the first one where its vote counts.
cdef bint votes(const Replica *r) noexcept nogil
# Returns the bits of all nodes that vote at the next instance, and of all nodes that will vote after a pending change.
# The result does not include this node.
cdef uint32_t electors(const Replica *r) noexcept nogil
# Returns the row of the leader. Returns NO_ROW if this node cannot send to the leader, or if this node is the leader.
cdef uint32_t remote_leader(const Replica *r) noexcept nogil
# Returns the first instance where this leader must not propose yet. This is the instance where the newest change of the
# voters comes into force. The leader may propose there after all earlier instances are chosen (rule 23), and after a
# quorum of the new voters has promised its ballot (rule 8).
cdef uint64_t membership_covers(const Replica *r) noexcept nogil
# Handles a chosen change of the membership. Ignores the change if it was made for another version of the membership, or
# if an earlier change is still pending.
cdef void membership_chosen(Replica *r, uint64_t instance, const Value *value) noexcept nogil
# Finds this node's row in r.members. Called whenever r.members was replaced.
cdef void membership_self(Replica *r) noexcept nogil
# Called when the watermark has risen. Completes the last change if the watermark is high enough.
cdef void membership_advance(Replica *r) noexcept nogil
# Whether `node` is leaving in the table `old`, and has left in `m`. Both tables have the same version, because completing a
# change does not raise the version.
cdef bint membership_left(const Membership *old, const Membership *m, uint32_t node) noexcept nogil
# Replaces the present membership by `m` if `m` is newer. `m` comes from a RECORD_BASE or from another node.
cdef void membership_install(Replica *r, const Membership *m) noexcept nogil
# Whether this leader also leads at the next instance. Otherwise the leader must not confirm reads or hold a lease. To
# lead there, the leader needs promises from a quorum of the voters at that instance. The values that these voters
# reported must be chosen.
cdef bint membership_led(const Replica *r) noexcept nogil
# Whether this node is the only voter, and has no accepted membership change pending. If so, no node has a newer membership.
cdef bint membership_alone(const Replica *r) noexcept nogil
# Returns the watermark at which the newest change is complete. An idle leader proposes no-ops to reach this watermark.
cdef uint64_t membership_settled(const Replica *r) noexcept nogil

# ---- tables ----

# Returns the row of a node, or NO_ROW if the node has no row.
cdef uint32_t membership_index(const Membership *m, uint32_t node) noexcept nogil
# Whether this incarnation of a node is a member.
cdef bint membership_has(const Membership *m, uint32_t node, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil
# Sets `present` and `voters` from the rows.
cdef void membership_derive(Membership *m) noexcept nogil
# Calls membership_derive for the first membership of a cluster. This membership is in force from instance 0 on.
cdef void membership_first(Membership *m) noexcept nogil
# Whether `m` may replace `old`. There must be no pending change in `old`.
cdef bint membership_follows(const Membership *m, const Membership *old) noexcept nogil
# Removes a member. A voter gets the role LEAVING and keeps its row until the change is complete. Any other member
# loses its row at once.
cdef void membership_remove(Membership *m, uint32_t index) noexcept nogil
# Makes the value that proposes `m` as the next membership. `m.version` must be the version of the present membership.
cdef Value *membership_value(const Membership *m) noexcept nogil
# Reads the rows of a value made by membership_value into *m. Returns 0, or -1 if the rows are invalid.
cdef int membership_rows(Membership *m, const uint8_t *data, size_t size) noexcept nogil

# ---- tables as bytes: docs/internals/log-format.md ----

cdef size_t membership_size(const Membership *m) noexcept nogil
cdef void membership_write(const Membership *m, uint8_t *out) noexcept nogil
# Decodes a membership into *m. Returns 0, or -1 if the bytes are not a valid membership.
cdef int membership_read(Membership *m, const uint8_t *data, size_t size) noexcept nogil
