# cython: language_level=3
"""Decides which membership change a leader proposes next, and when."""
from libc.stdint cimport uint32_t, uint64_t
from paxos.native.protocol._replica cimport Replica
from paxos.native.protocol._types cimport Membership

# Stores `next` as the next membership to propose. `next.version` must be the version of the present membership. Returns
# False if this node is not the established leader, if the last change is not complete, or if `next` is not a valid
# successor (see membership_follows).
cdef bint changes_ask(Replica *r, const Membership *next) noexcept nogil
# Called when a new incarnation asks to replace the member at `index`.
cdef void changes_join(Replica *r, uint32_t index, uint64_t inc_hi, uint64_t inc_lo) noexcept nogil
# Called with every heartbeat. Makes a learner a voter if it has caught up.
cdef void changes_tick(Replica *r) noexcept nogil
# Whether the leader must propose a membership change now, before other new values. If so, *next is the new membership.
cdef bint changes_due(Replica *r, Membership *next) noexcept nogil
# Drops the change that changes_ask has stored.
cdef void changes_forget(Replica *r) noexcept nogil
