# cython: language_level=3
"""The targets `frames` and `pieces`."""
from libc.stdint cimport uint8_t, uint32_t, uintptr_t
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy, memset

from fuzz._harness cimport Input, MAX_FRAME, require, seal, take, take_block, take_into, valid
from paxos.native.network._pieces cimport (
    TRANSFER_MORE, TRANSFER_WHOLE, TRANSFER_WRONG, Transfer, transfer_done, transfer_free, transfer_take,
)
from paxos.native.protocol._codec cimport FRAME_OK, FRAME_SHORT, frame_check, frame_round, value_at
from paxos.native.protocol._membership cimport MEMBERSHIP_MAX_BYTES, membership_read, membership_size, membership_write
from paxos.native.protocol._types cimport (
    BootstrapHead, FRAME_MAGIC, FRAME_MEMBERS, FRAME_PEER_MESSAGE, FRAME_PIECE, FRAME_WELCOME, Frame, Membership, Piece,
    ROUND_MAX, ValueHead, WHOLE_FRAME_BYTES, WIRE_VERSION, xalloc,
)

cdef Membership members
cdef uint8_t encoded[MEMBERSHIP_MAX_BYTES]


cdef void _decode(const Frame *frame) noexcept nogil:
    cdef const uint8_t *body = <const uint8_t *>(frame + 1)
    cdef size_t size = frame.length - sizeof(Frame)
    cdef ValueHead head
    cdef size_t at = value_at(frame.type, body, &head)
    require(at == 0 or at + head.size == size, b"a value ends with its frame")
    require(frame_round(frame) <= ROUND_MAX, b"a valid frame has no absurd round")
    if frame.type == FRAME_WELCOME or frame.type == FRAME_MEMBERS:
        body += sizeof(BootstrapHead)
        size -= sizeof(BootstrapHead)
        require(membership_read(&members, body, size) == 0, b"the membership of a valid frame can be read")
        membership_write(&members, encoded)
        require(membership_size(&members) == size and memcmp(encoded, body, size) == 0,
                b"a membership is written as it was read")


cdef int frames(const uint8_t *data, size_t size) noexcept nogil:
    """The input is a frame. If its crc is even, length and crc are repaired."""
    cdef Input i = Input(data, size)
    cdef Frame *frame = <Frame *>take_block(&i, size)
    cdef size_t need
    cdef int result
    if size >= sizeof(Frame) and frame.crc % 2 == 0:
        seal(frame, size)
    result = frame_check(<uint8_t *>frame, size, WIRE_VERSION, MAX_FRAME, &need)
    if result == FRAME_SHORT:
        require(size < need <= MAX_FRAME, b"a short frame needs more bytes, but not too many")
    elif result == FRAME_OK:
        require(need == frame.length <= size, b"a valid frame has arrived completely")
        _decode(frame)
    free(frame)
    return 0


cdef uint8_t *large = <uint8_t *>xalloc(2 * MAX_FRAME)
cdef size_t _at
for _at in range(2 * MAX_FRAME):
    large[_at] = _at % 251          # with a prime, a piece at the wrong place has other bytes


cdef void _header(Frame *frame, uint8_t type) noexcept nogil:
    memset(frame, 0, sizeof(Frame))
    frame.magic, frame.version, frame.type = FRAME_MAGIC, WIRE_VERSION, type


cdef int _send_large(Input *i, Transfer *t) noexcept nogil:
    """Sends a large frame. The input gives its size, the sizes of its pieces, and corruption. Returns a TransferState."""
    cdef size_t total = WHOLE_FRAME_BYTES + 1 + take(i, 2)
    cdef size_t heads = sizeof(Frame) + sizeof(Piece), sent = 0, kept = t.capacity, size, at
    cdef uint32_t number = t.number + 1
    cdef int error, state = TRANSFER_MORE
    cdef bint corrupt = False
    cdef Frame *frame
    total += WHOLE_FRAME_BYTES * max(<int>take(i, 1) - 239, 0)  # most frames are short, because long ones take time
    _header(<Frame *>large, FRAME_PEER_MESSAGE)
    seal(<Frame *>large, total)
    while state == TRANSFER_MORE and sent < total:
        size = WHOLE_FRAME_BYTES - heads - take(i, 3) % (WHOLE_FRAME_BYTES - heads)
        at = take(i, 1)
        if at == 0:
            size = min(size, total - sent)
        frame = <Frame *>xalloc(heads + size)
        _header(frame, FRAME_PIECE)
        (<Piece *>(frame + 1))[0] = Piece(number, 0, <uint32_t>total, <uint32_t>sent)
        memcpy(<uint8_t *>frame + heads, large + sent, size)
        if at != 0:
            corrupt = True
            take_into(i, <uint8_t *>frame + at % (heads + size - 3), 4)
        seal(frame, heads + size)
        state = transfer_take(t, frame, MAX_FRAME, &error) if frame.type == FRAME_PIECE and valid(frame) else TRANSFER_WRONG
        free(frame)
        corrupt = corrupt or sent + size < sizeof(Frame)        # the first piece must hold the whole header
        sent += size
        require(t.capacity <= min(max(kept, 2 * sent, 2 * WHOLE_FRAME_BYTES), MAX_FRAME), b"only bytes that arrive take memory")
    if not corrupt and total <= MAX_FRAME:
        require(state == TRANSFER_WHOLE and memcmp(t.data, large, total) == 0, b"right pieces give the large frame")
    return state


cdef int pieces(const uint8_t *data, size_t size) noexcept nogil:
    cdef Input i = Input(data, size)
    cdef Transfer t
    memset(&t, 0, sizeof(t))
    while i.size and t.number < 3 and _send_large(&i, &t) == TRANSFER_WHOLE:
        transfer_done(&t)
    transfer_free(&t)
    return 0


TARGETS = {"frames": <uintptr_t>frames, "pieces": <uintptr_t>pieces}
