# cython: language_level=3
"""The frames that are in flight between three nodes. The input loses, repeats, reorders and forges them.

A fuzzer needs long to guess a frame that fits the state of a node. It gets much deeper if it changes real frames.
"""
from libc.stdint cimport uint8_t, uint32_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memmove, memset

from fuzz._harness cimport Input, require, seal, take, take_block, take_into, valid
from paxos.native.protocol._membership cimport membership_first
from paxos.native.protocol._types cimport Effect, Frame, Membership, Outbox, bit, xalloc

cdef enum:
    NODES = 3                       # they have the ids 1 to 3, and the indexes 0 to 2
    IN_FLIGHT = 160                 # further frames are lost

cdef struct Parcel:
    Frame *frame
    uint32_t to                     # index of the receiver

cdef struct Wire:
    Parcel parcels[IN_FLIGHT]
    size_t count
    bint forged                     # true after a forgery. Then only memory errors and broken invariants count

cdef inline void first_members(Membership *m) noexcept nogil:
    """The incarnations are those of tests/support/frames.py."""
    cdef uint32_t k
    memset(m, 0, sizeof(Membership))
    m.count = NODES
    for k in range(NODES):
        m.members[k].node, m.members[k].inc_hi, m.members[k].inc_lo = k + 1, 7 * (k + 1), 11 * (k + 1)
    membership_first(m)

cdef inline uint8_t *effect_bytes(const Outbox *out, const Effect *e, uint32_t *size) noexcept nogil:
    """Returns a copy of the frame or record of an effect."""
    size[0] = e.head_size + (e.value.size if e.value != NULL else 0)
    cdef uint8_t *data = <uint8_t *>memcpy(xalloc(size[0]), out.arena + e.head, e.head_size)
    if e.value != NULL:
        memcpy(data + e.head_size, e.value.data, e.value.size)
    return data

cdef inline void wire_put(Wire *w, uint32_t to, const Frame *frame) noexcept nogil:
    if to < NODES and w.count < IN_FLIGHT:
        w.parcels[w.count] = Parcel(<Frame *>memcpy(xalloc(frame.length), frame, frame.length), to)
        w.count += 1

cdef inline void wire_send(Wire *w, const Membership *m, uint32_t peers, Frame *frame) noexcept nogil:
    """Sends a frame, and frees it."""
    cdef uint32_t k
    for k in range(m.count):
        if peers & bit(k):
            wire_put(w, m.members[k].node - 1, frame)
    free(frame)

cdef inline Parcel wire_next(Wire *w) noexcept nogil:
    """Takes the oldest frame, which the caller frees. The frame is NULL if the codec refuses it."""
    cdef Parcel p = w.parcels[0]
    w.count -= 1
    memmove(w.parcels, w.parcels + 1, w.count * sizeof(Parcel))
    if not valid(p.frame):
        require(w.forged, b"a node sends only valid frames")
        free(p.frame)
        p.frame = NULL
    return p

cdef inline void wire_disturb(Wire *w, Input *i, uint32_t to) noexcept nogil:
    cdef size_t how = take(i, 1), size, at
    cdef Frame *frame
    cdef Parcel *p
    if how % 8 == 0:                # a whole frame from the input
        size = take(i, 2)
        if sizeof(Frame) <= size <= i.size:
            w.forged = True
            frame = <Frame *>take_block(i, size)
            seal(frame, size)
            wire_put(w, to, frame)
            free(frame)
        return
    if w.count == 0:
        return
    p = &w.parcels[how // 8 % w.count]
    if how % 8 == 1:
        free(wire_next(w).frame)
    elif how % 8 == 2:
        wire_put(w, p.to, p.frame)
    elif how % 8 == 3:
        w.parcels[0], p[0] = p[0], w.parcels[0]
    else:                           # 1, 2, 4 or 8 other bytes in a real frame
        w.forged = True
        size = p.frame.length
        at = take(i, 1) * 4 % size
        take_into(i, <uint8_t *>p.frame + at, min(<size_t>1 << how % 4, size - at))
        seal(p.frame, size)

cdef inline void wire_clear(Wire *w) noexcept nogil:
    while w.count:
        free(wire_next(w).frame)
    w.forged = False
