# cython: language_level=3
"""Reads, writes and checks the bytes of frames, values and effects, and computes crc32c.

The core uses a received frame only after the length and the crc of the frame were checked (rule 22).
"""
import os
from importlib.machinery import PathFinder
from importlib.util import find_spec

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from paxos.native.protocol._links cimport LANE_COUNT
from paxos.native.protocol._types cimport (
    ADDRESS_MAX_BYTES, ALPHA, Accept, Accepted, Alive, AskTransfer, Ballot, BootstrapHead, Change, ChunkHead, Dropped, Effect,
    FRAME_ACCEPT, FRAME_ACCEPTED, FRAME_ALIVE, FRAME_ASK_SHARE, FRAME_ASK_TRANSFER, FRAME_BOOTSTRAP, FRAME_BOOTSTRAPPED,
    FRAME_BOOTSTRAP_OK, FRAME_FORWARD, FRAME_FORWARD_REFUSED, FRAME_HEARTBEAT, FRAME_HEARTBEAT_REPLY, FRAME_HELLO, FRAME_JOIN,
    FRAME_LEARN, FRAME_LEARNED, FRAME_LOG_TRUNCATED, FRAME_MAGIC, FRAME_MEMBERS, FRAME_PEER_MESSAGE, FRAME_PIECE, FRAME_PREPARE,
    FRAME_PREVOTE, FRAME_PREVOTE_REPLY, FRAME_PROBE, FRAME_PROMISE, FRAME_PROMISE_VALUE, FRAME_READ_INDEX, FRAME_READ_INDEX_REPLY,
    FRAME_RECEIPT, FRAME_REFUSE, FRAME_REJECT, FRAME_SHARE, FRAME_SLEEP, FRAME_STARTS, FRAME_TRANSFER, FRAME_WELCOME, Forward,
    ForwardRefused, Frame, Heartbeat, HeartbeatReply, Hello, INSTANCE_MAX, Join, Leadership, Learn, Learned, LogTruncated,
    MAX_MEMBERS, MEMBER_LEAVING, MEMBER_VOTER, Member, MembershipHead, MembershipRow, Outbox, PIECE_MIN_BYTES, PeerMessage, Piece,
    Prepare, Prevote, PrevoteReply, Probe, Promise, PromiseValue, ROUND_MAX, ReadIndex, ReadIndexReply, Receipt, Record,
    RecordAccept, RecordBase, RecordIdentity, RecordLearn, RecordPromise, RecordWatermark, RecordWrite, Refuse, Reject,
    SETTLE_FULL, SETTLE_NOT_AVAILABLE, SETTLE_OVERLOADED, Share, Sleep, Stamp, Start, Transfer, VALUE_BATCH, VALUE_CHANGE,
    VALUE_LEADER, VALUE_NOOP, VERSION_MAX, Value, ValueHead, lease_is_valid, value_new, value_unref, xrealloc,
)

from paxos.syscalls import PORTABLE

cdef extern from "<dlfcn.h>":
    int RTLD_LAZY
    void *dlopen(const char *path, int flags)
    void *dlsym(void *library, const char *name)

cdef enum:
    ARENA_RETAINED_BYTES = 4194304      # out_clear frees an arena that has more bytes than this
    REFUSE_TEXT_BYTES = 1024        # longest text in a REFUSE, in bytes

ctypedef uint32_t (*crc_function)(uint32_t crc, const uint8_t *data, size_t size) noexcept nogil

cdef uint32_t _tables[8][256]       # _tables[k][n] is the remainder of the byte n with k zero bytes after it


cdef uint32_t _extend_by_tables(uint32_t crc, const uint8_t *data, size_t size) noexcept nogil:
    """Computes crc32c on any processor, eight bytes per step. Like the data formats, it needs a little-endian machine."""
    cdef uint64_t word
    crc = ~crc
    while size >= 8:
        memcpy(&word, data, 8)
        word ^= crc
        crc = (_tables[7][word & 255] ^ _tables[6][word >> 8 & 255] ^ _tables[5][word >> 16 & 255]
               ^ _tables[4][word >> 24 & 255] ^ _tables[3][word >> 32 & 255] ^ _tables[2][word >> 40 & 255]
               ^ _tables[1][word >> 48 & 255] ^ _tables[0][word >> 56])
        data += 8
        size -= 8
    while size:
        crc = _tables[0][(crc ^ data[0]) & 255] ^ crc >> 8
        data += 1
        size -= 1
    return ~crc


cdef void _make_tables() noexcept nogil:
    cdef uint32_t crc
    cdef int n, k, _
    for n in range(256):
        crc = <uint32_t>n
        for k in range(8):
            for _ in range(8):
                crc = crc >> 1 ^ 0x82F63B78u * (crc & 1u)
            _tables[k][n] = crc


cdef bint _works(crc_function function) noexcept:
    return function != NULL and function(0, b"123456789", 9) == 0xE3069283u


cdef crc_function _of_google_crc32c() except? NULL:
    """Returns the hardware-accelerated crc32c function from the C library of google-crc32c, or NULL.

    The function is not part of the package's public API, and some installations have no C library. The package is not imported,
    because the import warns if the C library is missing.
    """
    package = find_spec("google_crc32c")
    module = package and PathFinder.find_spec("_crc32c", package.submodule_search_locations or [])
    cdef void *library = dlopen(os.fsencode(module.origin), RTLD_LAZY) if module and module.origin else NULL
    return <crc_function>dlsym(library, b"crc32c_extend") if library != NULL else NULL


cdef crc_function _extend = NULL if PORTABLE else _of_google_crc32c()
#: The name of the implementation of crc32c that is in use.
CRC_BY = "google-crc32c"
if not _works(_extend):
    _make_tables()
    _extend, CRC_BY = _extend_by_tables, "tables"
    if not _works(_extend):
        raise ImportError("paxos needs a little-endian machine")

_SIZES = {
    "Ballot": (sizeof(Ballot), 32), "Frame": (sizeof(Frame), 64), "ValueHead": (sizeof(ValueHead), 16),
    "Hello": (sizeof(Hello), 392), "Refuse": (sizeof(Refuse), 8), "BootstrapHead": (sizeof(BootstrapHead), 24),
    "ChunkHead": (sizeof(ChunkHead), 32), "Piece": (sizeof(Piece), 16), "Prevote": (sizeof(Prevote), 40),
    "PrevoteReply": (sizeof(PrevoteReply), 72), "Prepare": (sizeof(Prepare), 80),
    "PromiseValue": (sizeof(PromiseValue), 96), "Promise": (sizeof(Promise), 48), "Reject": (sizeof(Reject), 64),
    "Accept": (sizeof(Accept), 64), "Accepted": (sizeof(Accepted), 48), "Heartbeat": (sizeof(Heartbeat), 64),
    "HeartbeatReply": (sizeof(HeartbeatReply), 56), "Transfer": (sizeof(Transfer), 32),
    "AskTransfer": (sizeof(AskTransfer), 40), "Stamp": (sizeof(Stamp), 48), "ReadIndex": (sizeof(ReadIndex), 48),
    "ReadIndexReply": (sizeof(ReadIndexReply), 24), "Learn": (sizeof(Learn), 24), "Learned": (sizeof(Learned), 16),
    "Forward": (sizeof(Forward), 40), "ForwardRefused": (sizeof(ForwardRefused), 48), "Record": (sizeof(Record), 32),
    "RecordPromise": (sizeof(RecordPromise), 32), "RecordAccept": (sizeof(RecordAccept), 64),
    "RecordLearn": (sizeof(RecordLearn), 32), "RecordWatermark": (sizeof(RecordWatermark), 16),
    "RecordWrite": (sizeof(RecordWrite), 24), "RecordIdentity": (sizeof(RecordIdentity), 24),
    "LogTruncated": (sizeof(LogTruncated), 16), "PeerMessage": (sizeof(PeerMessage), 8), "Join": (sizeof(Join), 16),
    "Change": (sizeof(Change), 8), "MembershipHead": (sizeof(MembershipHead), 56),
    "Leadership": (sizeof(Leadership), 32), "MembershipRow": (sizeof(MembershipRow), 40),
    "RecordBase": (sizeof(RecordBase), 40), "Start": (sizeof(Start), 48),
    "Dropped": (sizeof(Dropped), 8), "Probe": (sizeof(Probe), 64), "Receipt": (sizeof(Receipt), 52), "Share": (sizeof(Share), 48),
}
for _name, (_is, _should) in _SIZES.items():
    if _is != _should:
        raise ImportError(f"paxos: {_name} has {_is} bytes on this platform, the format says {_should}")


cdef uint32_t crc32c(uint32_t crc, const void *data, size_t size) noexcept nogil:
    return _extend(crc, <const uint8_t *>data, size)


cdef uint32_t _product(uint32_t a, uint32_t b) noexcept nogil:
    """Multiplies two polynomials over GF(2), modulo the crc32c polynomial. The highest bit is the coefficient of x**0."""
    cdef uint32_t product = 0
    cdef int i
    for i in range(31, -1, -1):
        product ^= b * (a >> i & 1u)
        b = b >> 1 ^ 0x82F63B78u * (b & 1u)
    return product


cdef uint32_t _powers[4][256]       # _powers[k][n] is x ** (8 * n * 256**k)


cdef void _make_powers() noexcept nogil:
    cdef uint32_t step = 1u << 23   # x**8
    cdef int k, n
    for k in range(4):
        _powers[k][0] = 1u << 31
        for n in range(1, 256):
            _powers[k][n] = _product(_powers[k][n - 1], step)
        step = _product(_powers[k][255], step)


_make_powers()


cdef uint32_t crc_joined(uint32_t first, uint32_t second, uint32_t size) noexcept nogil:
    # A crc is linear: each further byte multiplies the contribution of the first string by x**8.
    cdef int k = 0
    while size:
        first = _product(first, _powers[k][size & 255])
        size >>= 8
        k += 1
    return first ^ second


cdef uint32_t crc_with_value(uint32_t crc, const Value *value) noexcept nogil:
    if value.size < CRC_JOIN_BYTES:
        return _extend(crc, value.data, value.size)
    if not value.known:             # `known` caches the crc of the value in its low half; bit 32 marks it as set
        (<Value *>value).known = 1ULL << 32 | _extend(0, value.data, value.size)
    return crc_joined(crc, <uint32_t>value.known, value.size)


def checksum(const uint8_t[::1] data not None, uint32_t crc=0):
    """Returns the crc32c of ``data``, continued from ``crc``."""
    if data.shape[0] == 0:
        return crc
    return _extend(crc, &data[0], data.shape[0])


# ---- frames ----

cdef size_t _fixed[256]             # by frame type: size of the fixed part of the body; 0: the type does not exist
for _type, _size in {
    FRAME_HELLO: sizeof(Hello), FRAME_REFUSE: sizeof(Refuse), FRAME_BOOTSTRAP: sizeof(BootstrapHead),
    FRAME_BOOTSTRAP_OK: sizeof(BootstrapHead), FRAME_BOOTSTRAPPED: sizeof(BootstrapHead), FRAME_PIECE: sizeof(Piece),
    FRAME_JOIN: sizeof(Join), FRAME_WELCOME: sizeof(BootstrapHead), FRAME_MEMBERS: sizeof(BootstrapHead),
    FRAME_STARTS: sizeof(Start), FRAME_PREVOTE: sizeof(Prevote), FRAME_PREVOTE_REPLY: sizeof(PrevoteReply),
    FRAME_PREPARE: sizeof(Prepare), FRAME_PROMISE_VALUE: sizeof(PromiseValue), FRAME_PROMISE: sizeof(Promise),
    FRAME_REJECT: sizeof(Reject), FRAME_ACCEPT: sizeof(Accept), FRAME_ACCEPTED: sizeof(Accepted),
    FRAME_HEARTBEAT: sizeof(Heartbeat), FRAME_HEARTBEAT_REPLY: sizeof(HeartbeatReply), FRAME_LEARN: sizeof(Learn),
    FRAME_LEARNED: sizeof(Learned), FRAME_FORWARD: sizeof(Forward), FRAME_FORWARD_REFUSED: sizeof(ForwardRefused),
    FRAME_LOG_TRUNCATED: sizeof(LogTruncated), FRAME_PEER_MESSAGE: sizeof(PeerMessage), FRAME_READ_INDEX: sizeof(ReadIndex),
    FRAME_READ_INDEX_REPLY: sizeof(ReadIndexReply), FRAME_TRANSFER: sizeof(Transfer), FRAME_ASK_TRANSFER: sizeof(AskTransfer),
    FRAME_SLEEP: sizeof(Sleep), FRAME_ALIVE: sizeof(Alive), FRAME_PROBE: sizeof(Probe), FRAME_RECEIPT: sizeof(Probe),
    FRAME_ASK_SHARE: sizeof(Share), FRAME_SHARE: sizeof(Share),
}.items():
    _fixed[<uint8_t>_type] = _size


cdef int _ballots[256]              # by frame type: number of ballots at the beginning of the body
cdef int _instance[256]             # by frame type: offset of an instance in the body, plus 1; 0: there is none
for _type in (FRAME_PREVOTE, FRAME_PROMISE, FRAME_ACCEPT, FRAME_ACCEPTED, FRAME_HEARTBEAT, FRAME_HEARTBEAT_REPLY,
              FRAME_FORWARD, FRAME_FORWARD_REFUSED, FRAME_TRANSFER, FRAME_ASK_TRANSFER, FRAME_SLEEP, FRAME_READ_INDEX,
              FRAME_ASK_SHARE, FRAME_SHARE):
    _ballots[<uint8_t>_type] = 1
for _type in (FRAME_PREVOTE_REPLY, FRAME_PREPARE, FRAME_PROMISE_VALUE, FRAME_REJECT):
    _ballots[<uint8_t>_type] = 2
for _type, _size in {FRAME_ACCEPT: 32, FRAME_ACCEPTED: 40, FRAME_PREPARE: 64, FRAME_PROMISE_VALUE: 64,
                     FRAME_LEARNED: 0}.items():
    _instance[<uint8_t>_type] = _size + 1


cdef uint64_t _number(const uint8_t *data, size_t offset) noexcept nogil:
    cdef uint64_t number
    memcpy(&number, data + offset, 8)
    return number


cdef uint64_t _round(uint8_t type, const uint8_t *body) noexcept nogil:
    cdef uint64_t highest = 0
    cdef int i
    for i in range(_ballots[type]):
        highest = max(highest, _number(body, i * sizeof(Ballot)))
    return highest


cdef uint64_t frame_round(const Frame *frame) noexcept nogil:
    return _round(frame.type, <const uint8_t *>(frame + 1))


cdef bint _absurd(const Frame *frame, const uint8_t *body) noexcept nogil:
    """Whether a frame contains a counter that is higher than any real cluster can reach (rule 32)."""
    cdef MembershipHead head
    if _round(frame.type, body) > ROUND_MAX:
        return True
    if frame.type == FRAME_WELCOME or frame.type == FRAME_MEMBERS:
        memcpy(&head, body + sizeof(BootstrapHead), sizeof(MembershipHead))
        return head.version > VERSION_MAX or head.leadership > INSTANCE_MAX or head.as_of > INSTANCE_MAX
    return frame.chosen > INSTANCE_MAX or (
        _instance[frame.type] != 0 and _number(body, _instance[frame.type] - 1) > INSTANCE_MAX)


cdef int _check_chunks(const uint8_t *data, size_t size, uint32_t *values) noexcept nogil:
    """Returns the number of chunks if they fill `data` exactly, else -1. Sets *values to the total number of values."""
    cdef size_t at = 0, end, chunks = 0
    cdef ChunkHead head
    cdef uint32_t _, length
    cdef uint64_t total = 0
    while at < size:
        if size - at < sizeof(ChunkHead):
            return -1
        memcpy(&head, data + at, sizeof(ChunkHead))
        at += sizeof(ChunkHead)
        if head.size > size - at or head.count == 0:
            return -1
        end = at + head.size
        for _ in range(head.count):
            if end - at < 4:
                return -1
            memcpy(&length, data + at, 4)
            at += 4
            if length > end - at:
                return -1
            at += length
        if at != end:
            return -1
        total += head.count
        chunks += 1
    if total > 0x7FFFFFFF or chunks > 0x7FFFFFFF:
        return -1
    values[0] = <uint32_t>total
    return <int>chunks


cdef int rows_check(const uint8_t *data, size_t size, uint32_t count) noexcept nogil:
    cdef MembershipRow row
    cdef uint32_t nodes[32]
    cdef size_t at = 0
    cdef uint32_t i, k
    cdef bint votes = False
    if count == 0 or count > MAX_MEMBERS:
        return -1
    for i in range(count):
        if size - at < sizeof(MembershipRow):
            return -1
        memcpy(&row, data + at, sizeof(MembershipRow))
        at += sizeof(MembershipRow)
        if row.role > MEMBER_LEAVING or row.address > ADDRESS_MAX_BYTES or row.address > size - at:
            return -1
        nodes[i] = row.node
        if row.node == 0 and (row.role or row.inc_hi or row.inc_lo or row.since or row.instead or row.address):
            return -1
        votes = votes or (row.node != 0 and row.role == MEMBER_VOTER)
        for k in range(i):
            if row.node != 0 and nodes[k] == row.node:
                return -1
        for k in range(row.address):
            if not 0x20 < data[at + k] < 0x7F:
                return -1
        at += row.address
    return 0 if at == size and votes else -1


cdef int members_check(const uint8_t *data, size_t size) noexcept nogil:
    cdef MembershipHead head
    if size < sizeof(MembershipHead):
        return -1
    memcpy(&head, data, sizeof(MembershipHead))
    if not lease_is_valid(head.lease) or head.count > MAX_MEMBERS or head.before >> head.count:
        return -1
    if head.alpha >= ALPHA or head.in_force > INSTANCE_MAX:
        return -1
    return rows_check(data + sizeof(MembershipHead), size - sizeof(MembershipHead), head.count)


cdef int value_check(const ValueHead *head, const uint8_t *data, size_t available) noexcept nogil:
    cdef uint32_t values = 0
    cdef Leadership leadership
    cdef Change change
    if head.size > available or head.zero != 0:
        return -1
    if head.kind == VALUE_NOOP:
        return 0 if head.size == 0 and head.count == 0 else -1
    if head.kind == VALUE_CHANGE:
        if head.size < sizeof(Change) or head.count != 0:
            return -1
        memcpy(&change, data, sizeof(Change))
        return rows_check(data + sizeof(Change), head.size - sizeof(Change), change.count)
    if head.kind == VALUE_LEADER:
        if head.size != sizeof(Leadership) or head.count != 0:
            return -1
        memcpy(&leadership, data, sizeof(Leadership))
        if leadership.takeover == 1:
            return 0 if leadership.number <= INSTANCE_MAX else -1
        return 0 if leadership.takeover == 0 and lease_is_valid(leadership.number) else -1
    if head.kind != VALUE_BATCH:
        return -1
    if _check_chunks(data, head.size, &values) <= 0 or values != head.count:
        return -1
    return 0


cdef size_t value_at(uint8_t type, const uint8_t *body, ValueHead *head) noexcept nogil:
    cdef Accept accept
    cdef PromiseValue report
    if type == FRAME_ACCEPT:
        memcpy(&accept, body, sizeof(Accept))
        head[0] = accept.value
        return sizeof(Accept)
    if type == FRAME_PROMISE_VALUE:
        memcpy(&report, body, sizeof(PromiseValue))
        head[0] = report.value
        return sizeof(PromiseValue)
    return 0


cdef int _check_text(const uint8_t *text, size_t size) noexcept nogil:
    """Checks a zero-padded address: printable characters only, followed by at least one zero."""
    cdef size_t i
    cdef size_t end = 0
    while end < size and 0x20 < text[end] < 0x7F:
        end += 1
    for i in range(end, size):
        if text[i] != 0:
            return -1
    return 0 if end < size else -1


cdef int _check_body(uint8_t type, const uint8_t *body, size_t size) noexcept nogil:
    """Checks the variable part of a body against the fixed part. Returns 0 if its size and content are valid, else -1."""
    cdef size_t fixed = _fixed[type], at
    cdef ValueHead head
    cdef Learned learned
    cdef Forward forward
    cdef ForwardRefused refused
    cdef Piece piece
    cdef BootstrapHead bootstrap
    cdef Refuse refuse
    cdef const Hello *hello = <const Hello *>body
    cdef uint32_t _, values = 0
    if value_at(type, body, &head) != 0:
        if head.size != size - fixed:
            return -1
        return value_check(&head, body + fixed, size - fixed)
    if type == FRAME_LEARNED:
        memcpy(&learned, body, sizeof(Learned))
        at = fixed
        for _ in range(learned.count):
            if size - at < sizeof(ValueHead):
                return -1
            memcpy(&head, body + at, sizeof(ValueHead))
            at += sizeof(ValueHead)
            if value_check(&head, body + at, size - at) < 0:
                return -1
            at += head.size
        return 0 if at == size else -1
    if type == FRAME_FORWARD:
        memcpy(&forward, body, sizeof(Forward))
        return 0 if _check_chunks(body + fixed, size - fixed, &values) == <int64_t>forward.count else -1
    if type == FRAME_FORWARD_REFUSED:
        memcpy(&refused, body, sizeof(ForwardRefused))
        # The valid reasons mean that the chunks were certainly not executed. An unknown reason might mean something
        # else (rule 18).
        if refused.reason not in (SETTLE_NOT_AVAILABLE, SETTLE_OVERLOADED, SETTLE_FULL):
            return -1
        return 0 if (size - fixed) % 8 == 0 and (size - fixed) // 8 == refused.count else -1
    if type == FRAME_STARTS:
        return 0 if size % sizeof(Start) == 0 else -1
    if type == FRAME_PEER_MESSAGE:
        return 0                    # the Python code checks these messages
    if type == FRAME_WELCOME or type == FRAME_MEMBERS:
        return members_check(body + fixed, size - fixed)
    if type == FRAME_BOOTSTRAP or type == FRAME_BOOTSTRAP_OK or type == FRAME_BOOTSTRAPPED:
        memcpy(&bootstrap, body, sizeof(BootstrapHead))
        return 0 if 0 < bootstrap.count <= MAX_MEMBERS and size - fixed == bootstrap.count * sizeof(Member) else -1
    # A HELLO or REFUSE may be longer, because later releases add fields at its end.
    if type == FRAME_HELLO:
        return _check_text(<const uint8_t *>hello.address, sizeof(hello.address))
    if type == FRAME_REFUSE:
        memcpy(&refuse, body, sizeof(Refuse))
        return 0 if refuse.size <= REFUSE_TEXT_BYTES and refuse.size <= size - fixed else -1
    if type == FRAME_PIECE:
        memcpy(&piece, body, sizeof(Piece))
        if piece.total <= PIECE_MIN_BYTES or piece.offset >= piece.total or piece.lane >= LANE_COUNT:
            return -1
        return 0 if 0 < size - fixed <= piece.total - piece.offset else -1
    return 0 if size == fixed else -1


cdef uint32_t common_version(uint32_t oldest, uint32_t newest, uint32_t other_oldest,
                             uint32_t other_newest) noexcept nogil:
    cdef uint32_t highest = min(newest, other_newest)
    return highest if highest >= max(oldest, other_oldest) else 0


cdef int frame_check(const uint8_t *data, size_t size, uint8_t version, uint32_t max_frame,
                     size_t *need) noexcept nogil:
    cdef Frame frame                # a copy, because `data` may be unaligned
    need[0] = sizeof(Frame)
    if size < sizeof(Frame):
        return FRAME_SHORT
    memcpy(&frame, data, sizeof(Frame))
    if frame.magic != FRAME_MAGIC:
        return FRAME_BAD_MAGIC
    if frame.version != version and frame.type != FRAME_HELLO and frame.type != FRAME_REFUSE:
        return FRAME_BAD_VERSION
    if _fixed[frame.type] == 0:
        return FRAME_BAD_TYPE
    if frame.length < sizeof(Frame) + _fixed[frame.type] or frame.length > max_frame:
        return FRAME_BAD_LENGTH
    need[0] = frame.length
    if size < frame.length:
        return FRAME_SHORT
    if _extend(0, data + 12, frame.length - 12) != frame.crc:
        return FRAME_BAD_CRC
    if (frame.flags != 0 or _check_body(frame.type, data + sizeof(Frame), frame.length - sizeof(Frame)) < 0
            or _absurd(&frame, data + sizeof(Frame))):
        return FRAME_BAD_BODY
    return FRAME_OK


# ---- values ----

cdef uint32_t chain_next(uint32_t chain, uint64_t instance, const Value *value) noexcept nogil:
    cdef uint64_t head[2]
    head[0] = instance
    head[1] = (<uint64_t>value.kind << 32) | value.size
    chain = _extend(chain, <const uint8_t *>head, 16)
    # Read the bytes again: the value's cached crc would hide memory corruption, which the chain must reveal (rule 19).
    return _extend(chain, value.data, value.size)


cdef void value_head(ValueHead *head, const Value *value) noexcept nogil:
    head.size = value.size
    head.count = value.count
    head.kind = value.kind
    head.zero = 0


cdef Value *value_copy(const ValueHead *head, const uint8_t *data) noexcept nogil:
    cdef Value *value = value_new(head.kind, head.count, head.size)
    memcpy(value.data, data, head.size)
    return value


cdef Value *value_of_frame(const Frame *frame, const ValueHead *head) noexcept nogil:
    cdef const uint8_t *data = <const uint8_t *>frame
    cdef size_t before = frame.length - head.size
    cdef Value *value = value_copy(head, data + before)
    if value.size >= CRC_JOIN_BYTES:     # derive the value's crc from the frame's: adding the prefix's crc again cancels it
        value.known = 1ULL << 32 | crc_joined(_extend(0, data + 12, before - 12), frame.crc, value.size)
    return value


# ---- the outbox ----

cdef Effect *out_effect(Outbox *out, int type) noexcept nogil:
    cdef Effect *e
    if out.count == out.capacity:
        out.capacity = out.capacity * 2 if out.capacity else 64
        out.effects = <Effect *>xrealloc(out.effects, out.capacity * sizeof(Effect))
    e = &out.effects[out.count]
    out.count += 1
    memset(e, 0, sizeof(Effect))
    e.type = type
    return e


cdef void *out_head(Outbox *out, Effect *e, size_t size) noexcept nogil:
    cdef size_t at = (out.used + 7) & ~<size_t>7, capacity
    if at + size > out.size:
        capacity = out.size * 2 if out.size else 4096
        while capacity < at + size:
            capacity *= 2
        out.arena = <uint8_t *>xrealloc(out.arena, capacity)
        out.size = capacity
    e.head = at
    e.head_size = <uint32_t>size
    out.used = at + size
    if size:
        memset(out.arena + at, 0, size)     # if `size` is 0, the arena may not be allocated yet
    return out.arena + at


cdef void out_clear(Outbox *out) noexcept nogil:
    cdef size_t i
    for i in range(out.count):
        value_unref(out.effects[i].value)
    out.count = 0
    out.used = 0
    if out.size > ARENA_RETAINED_BYTES:
        free(out.arena)
        out.arena = NULL
        out.size = 0


cdef void out_free(Outbox *out) noexcept nogil:
    out_clear(out)
    free(out.effects)
    free(out.arena)
    memset(out, 0, sizeof(Outbox))
