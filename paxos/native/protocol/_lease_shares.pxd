# cython: language_level=3
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.native.protocol._replica cimport Replica, Slot
from paxos.native.protocol._types cimport Frame, LEASE_SHARED, Share

cdef inline bint is_shared(const Replica *r) noexcept nogil:
    return r.members.lease & LEASE_SHARED != 0

# Returns the time until which this node may read without a message, as leader or with a share, or 0. Sets *need: until that
# time, no node knows a chosen value at this instance or above. The instances from the watermark up to it are accepted here, but
# may never be chosen. The host must publish both numbers before it sends any frame of a step.
cdef int64_t shares_lease(const Replica *r, uint64_t *need) noexcept nogil

# ---- a voter ----

# Asks the leader for a share, if one is due. Called after each answer to a heartbeat.
cdef void shares_ask(Replica *r, uint32_t leader) noexcept nogil
cdef void shares_give_back(Replica *r) noexcept nogil
cdef void shares_take(Replica *r, const Frame *frame, const Share *body) noexcept nogil

# ---- the leader ----

cdef void shares_asked(Replica *r, uint32_t index, const Share *body) noexcept nogil
# Returns the bits of the voters that get their shares now. The caller passes each of them to shares_give.
cdef uint32_t shares_due(Replica *r) noexcept nogil
cdef void shares_give(Replica *r, uint32_t index) noexcept nogil
# Returns the time until which the next instance, in slot `s`, must wait for holders that have not accepted it, or 0.
cdef int64_t shares_wait(Replica *r, const Slot *s) noexcept nogil
cdef int64_t shares_deadline(Replica *r) noexcept nogil
