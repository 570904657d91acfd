# cython: language_level=3
"""A model of TCP on a link with a rate and a delay: frames arrive in order, and only a broken connection loses them.

A lost packet delays its frame and all frames behind it. The model has no congestion control, and no headers of packets.
"""
from libc.string cimport memcpy
from paxos.native.network._outqueue cimport out_consume, out_deadline, out_drop, out_fill, out_iovecs, out_open, out_ready
from paxos.native.network._pieces cimport TRANSFER_WHOLE, piece_lane, transfer_free, transfer_take
from paxos.native.network._sockets cimport iovec
from paxos.native.protocol._links cimport LinkState
from paxos.native.protocol._types cimport xalloc
from paxos.testing._random cimport random_chance

cdef enum:
    SECOND = 1000000000
    PACKET_BYTES = 1448
    RETRANSMIT_NS = 200000000       # Linux sends a lost packet again after a round trip and this many ns
    UNSENT_BYTES = 131072           # this and UNACKNOWLEDGED_SECONDS match the socket options in native/network/_conn
    UNACKNOWLEDGED_SECONDS = 5


cdef void forget_pieces(Wire *wire) noexcept nogil:
    transfer_free(&wire.transfers[0])
    transfer_free(&wire.transfers[1])


cdef void wire_open(Wire *wire, int64_t ready, int64_t local, uint64_t first) noexcept nogil:
    wire.first = first
    wire.free_at = wire.arrival = ready
    wire.stalled_at = 0
    forget_pieces(wire)
    out_open(&wire.out, local)
    out_fill(&wire.out, local)


cdef void wire_free(Wire *wire) noexcept nogil:
    cdef LinkState unused
    wire.out.link = &unused         # the Host may be gone
    out_drop(&wire.out)
    forget_pieces(wire)


cdef bint wire_breaks(Wire *wire, int64_t now, bint cut) noexcept nogil:
    wire.stalled_at = (wire.stalled_at or now) if cut else 0
    return cut and now - wire.stalled_at >= UNACKNOWLEDGED_SECONDS * <int64_t>SECOND


cdef inline int64_t until_writable(const Wire *wire, int64_t now) noexcept nogil:
    return RETRANSMIT_NS if wire.stalled_at else wire.free_at - now - UNSENT_BYTES * <int64_t>SECOND // wire.rate


cdef void take_bytes(OutQueue *q, uint8_t *to, size_t size) noexcept nogil:
    cdef iovec parts[2]
    cdef size_t some
    while size:
        out_iovecs(q, parts, 2)
        some = min(size, parts[0].iov_len)
        memcpy(to, parts[0].iov_base, some)
        out_consume(q, some)
        to += some
        size -= some


cdef Frame *wire_next(Wire *wire, int64_t now, int64_t local) noexcept nogil:
    cdef Frame header
    cdef Frame *frame
    out_fill(&wire.out, local)
    if wire.out.bytes == 0 or until_writable(wire, now) > 0:
        return NULL
    take_bytes(&wire.out, <uint8_t *>&header, sizeof(Frame))
    frame = <Frame *>xalloc(header.length)
    frame[0] = header
    take_bytes(&wire.out, <uint8_t *>(frame + 1), header.length - sizeof(Frame))
    return frame


cdef int64_t wire_deadline(const Wire *wire, int64_t now, int64_t local) noexcept nogil:
    return local + until_writable(wire, now) if out_ready(&wire.out) else out_deadline(&wire.out)


cdef int wire_join(Wire *wire, const Frame **frame, uint32_t max_frame) noexcept nogil:
    cdef Transfer *transfer = &wire.transfers[piece_lane(frame[0])]
    cdef int error
    cdef int state = transfer_take(transfer, frame[0], max_frame, &error)
    if state == TRANSFER_WHOLE:
        frame[0] = <const Frame *>transfer.data
    return state


cdef int64_t wire_carry(Wire *wire, int64_t now, size_t size, int64_t delay, double loss, uint64_t *random) noexcept nogil:
    wire.carried += size
    wire.free_at = max(now, wire.free_at) + <int64_t>size * SECOND // wire.rate
    if random_chance(random, (wire.loss + loss) * (1 + size // PACKET_BYTES)):
        delay += 2 * wire.delay + RETRANSMIT_NS
    wire.arrival = max(wire.arrival, wire.free_at + wire.delay + delay)
    return wire.arrival
