# cython: language_level=3
"""Reassembles large frames from their pieces.

Large frames are sent in pieces, so that other frames can be sent between the pieces. Each lane of a connection
transfers one large frame at a time. Each piece begins where the previous piece ended. The first piece must contain the
header of the large frame, and the frame size in this header must equal the total size that the piece names.

Memory is allocated only when bytes arrive, up to `max_frame`. A header that only announces a large frame allocates
nothing (rule 22). The complete frame is verified by its own crc, like any other frame.
"""
from libc.stdint cimport uint8_t, uint32_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset
from paxos.native.protocol._codec cimport FRAME_BAD_LENGTH, FRAME_OK, frame_check
from paxos.native.protocol._types cimport FRAME_MAGIC, FRAME_PREVOTE, Frame, Piece, xrealloc

cdef enum:
    TRANSFER_FIRST_BYTES = 262144   # bytes of memory that are allocated at the beginning of a transfer
    TRANSFER_RETAINED_BYTES = 2097152   # maximum bytes of memory that are kept for the next transfer


cdef bint _begins(const Transfer *t, const Frame *frame, const Piece *piece, const uint8_t *data,
                  size_t size) noexcept nogil:
    """Returns whether this is a valid first piece. It must contain the header of the large frame."""
    cdef Frame inner
    if piece.offset != 0 or piece.transfer != <uint32_t>(t.number + 1ULL) or size < sizeof(Frame):
        return False
    memcpy(&inner, data, sizeof(Frame))
    return (inner.magic == FRAME_MAGIC and inner.length == piece.total and inner.sender == frame.sender
            and inner.type >= FRAME_PREVOTE)


cdef int transfer_take(Transfer *t, const Frame *frame, uint32_t max_frame, int *error) noexcept nogil:
    cdef const uint8_t *data = <const uint8_t *>frame + sizeof(Frame) + sizeof(Piece)
    cdef size_t size = frame.length - sizeof(Frame) - sizeof(Piece)
    cdef size_t need
    cdef Piece piece
    memcpy(&piece, <const uint8_t *>frame + sizeof(Frame), sizeof(Piece))
    error[0] = FRAME_OK
    if t.total == 0:
        if piece.total > max_frame:
            error[0] = FRAME_BAD_LENGTH
            return TRANSFER_WRONG
        if not _begins(t, frame, &piece, data, size):
            return TRANSFER_WRONG
        t.number = piece.transfer
        t.total = piece.total
        t.size = 0
    elif piece.transfer != t.number or piece.total != t.total or piece.offset != t.size:
        return TRANSFER_WRONG
    # The codec has checked that the piece does not extend past the end of the large frame.
    if t.size + size > t.capacity:
        need = max(max(t.size + size, t.capacity * 2), <size_t>TRANSFER_FIRST_BYTES)
        t.capacity = min(need, <size_t>t.total)
        t.data = <uint8_t *>xrealloc(t.data, t.capacity)
    memcpy(t.data + t.size, data, size)
    t.size += size
    if t.size < t.total:
        return TRANSFER_MORE
    error[0] = frame_check(t.data, t.size, frame.version, max_frame, &need)
    t.total = 0
    return TRANSFER_WHOLE if error[0] == FRAME_OK else TRANSFER_WRONG


cdef void transfer_done(Transfer *t) noexcept nogil:
    if t.total == 0 and t.capacity > TRANSFER_RETAINED_BYTES:
        free(t.data)
        t.data = NULL
        t.capacity = 0


cdef void transfer_free(Transfer *t) noexcept nogil:
    free(t.data)
    memset(t, 0, sizeof(Transfer))
