# cython: language_level=3
"""The queue of frames for one peer. Control frames overtake data of any size.

    control frames --------------------------------------+
    LANE_DATA --- three quarters ---+                    +--> ready bytes, in order --> socket
    LANE_BULK --- one quarter ------+-- in pieces, while the window is not full (_flow_control)

A *lane* is a queue of data frames: LANE_DATA for values that are not chosen yet, LANE_BULK for catching up. A frame to send is a
*head*, which is copied, and an optional value, which is shared. A *probe* is a frame that measures the link (_flow_control).

A lane keeps the order of the frames of each group. A short frame may overtake those of other groups.

A control frame may refer to a value that is still queued in a lane. So a probe first tells the peer that frames are queued, which
keeps the peer from requesting the value.
"""
from libc.stdint cimport INT64_MAX
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy, memmove, memset
from paxos.native.network._flow_control cimport flow_deadline, flow_open, flow_probe, flow_probed, flow_receipt, flow_sent, flow_step
from paxos.native.network._pieces cimport piece_lane
from paxos.native.protocol._codec cimport crc32c
from paxos.native.protocol._links cimport LANE_BULK, LANE_CONTROL, LANE_DATA, LANE_COUNT
from paxos.native.protocol._types cimport (
    FRAME_ACCEPT, FRAME_FORWARD, FRAME_LEARNED, FRAME_MAGIC, FRAME_PEER_MESSAGE, FRAME_PIECE, FRAME_PROBE,
    FRAME_PROMISE_VALUE, FRAME_RECEIPT, PIECE_MIN_BYTES, Piece, Probe, WIRE_VERSION, value_ref, value_unref, xalloc, xrealloc,
)

cdef enum:
    PART_BYTES = 65536              # once the heads in an OutItem reach this size, no further frame is merged into the item
    READY_BYTES = 131072            # the lanes wait while this many bytes are ready, because nothing can overtake ready bytes
    STUCK_BYTES = 1048576           # from this many ready bytes on, assume the peer is not reading; skip probes and receipts
    DATA_FACTOR = 3                 # bytes of LANE_DATA for each byte of LANE_BULK, if both lanes have queued frames

cdef struct ProbeFrame:
    Frame frame
    Probe body

cdef struct PieceFrame:
    Frame frame
    Piece body


# ---- ready bytes ----

cdef void append(OutQueue *q, const void *head, size_t size, Value *value, size_t offset, size_t length) noexcept nogil:
    """Appends a head, followed by `length` bytes of a value, to the bytes that are ready for the socket."""
    cdef OutItem *item
    cdef size_t i
    cdef size_t base
    if q.first == q.count:
        q.first = 0
        q.count = 0
        q.used = 0
    if q.used + size > q.size:
        if q.first < q.count and q.items[q.first].head > q.used // 2:
            base = q.items[q.first].head
            memmove(q.arena, q.arena + base, q.used - base)
            q.used -= base
            for i in range(q.first, q.count):
                q.items[i].head -= base
        if q.used + size > q.size:
            q.size = (q.used + size) * 2 if q.size else 65536 + size
            q.arena = <uint8_t *>xrealloc(q.arena, q.size)
    memcpy(q.arena + q.used, head, size)
    q.bytes += size + length
    if q.count > q.first and q.items[q.count - 1].value == NULL and q.items[q.count - 1].head_size < PART_BYTES:
        # The heads are adjacent in memory, so several small frames can share one item. The size of an item is limited, because
        # its memory can be reused only after the whole item was sent. Without the limit, the arena would grow forever if the
        # queue never drained.
        item = &q.items[q.count - 1]
        item.head_size += size
        item.value, item.offset, item.size = value_ref(value), offset, length
        q.used += size
        return
    if q.count == q.capacity:
        if q.first > q.capacity // 2:
            memmove(q.items, q.items + q.first, (q.count - q.first) * sizeof(OutItem))
            q.count -= q.first
            q.first = 0
        else:
            q.capacity = q.capacity * 2 if q.capacity else 64
            q.items = <OutItem *>xrealloc(q.items, q.capacity * sizeof(OutItem))
    item = &q.items[q.count]
    q.count += 1
    item.head = q.used
    item.head_size = size
    item.value, item.offset, item.size = value_ref(value), offset, length
    q.used += size


cdef int out_iovecs(OutQueue *q, iovec *iov, int most_entries) noexcept nogil:
    cdef int n = 0
    cdef size_t i
    cdef size_t skip = q.sent
    cdef OutItem *item
    for i in range(q.first, q.count):
        if n + 2 > most_entries:
            break
        item = &q.items[i]
        if skip < item.head_size:
            iov[n].iov_base = q.arena + item.head + skip
            iov[n].iov_len = item.head_size - skip
            n += 1
            skip = 0
        else:
            skip -= item.head_size
        if skip < item.size:
            iov[n].iov_base = item.value.data + item.offset + skip
            iov[n].iov_len = item.size - skip
            n += 1
        skip = 0
    return n


cdef void out_consume(OutQueue *q, size_t size) noexcept nogil:
    cdef OutItem *item
    q.bytes -= size
    q.sent += size
    while q.first < q.count:
        item = &q.items[q.first]
        if q.sent < item.head_size + item.size:
            return
        q.sent -= item.head_size + item.size
        value_unref(item.value)
        q.first += 1


cdef void header(const OutQueue *q, Frame *frame, uint8_t type, size_t length) noexcept nogil:
    memset(frame, 0, sizeof(Frame))
    frame.magic = FRAME_MAGIC
    frame.length = <uint32_t>length
    frame.version = WIRE_VERSION
    frame.type = type
    frame.sender = q.node


# ---- probes ----

cdef void append_probe(OutQueue *q, uint8_t type, ProbeFrame *out) noexcept nogil:
    if q.flow.opened != 0 and q.bytes < STUCK_BYTES:
        header(q, &out.frame, type, sizeof(ProbeFrame))
        out.frame.crc = crc32c(0, <uint8_t *>out + 12, sizeof(ProbeFrame) - 12)
        append(q, out, sizeof(ProbeFrame), NULL, 0, 0)


cdef void probe(OutQueue *q, int64_t now) noexcept nogil:
    cdef ProbeFrame out
    cdef int lane
    memset(&out, 0, sizeof(out))
    flow_probe(&q.flow, q.link, now, &out.body)
    for lane in range(<int>LANE_COUNT):
        q.lanes[lane].announced = q.lanes[lane].first != NULL
        if q.lanes[lane].announced:
            out.body.oldest[lane] = q.lanes[lane].first.queued_at
    append_probe(q, FRAME_PROBE, &out)


cdef inline void probe_if_due(OutQueue *q, int64_t now) noexcept nogil:
    """Sends a probe if a lane has become empty or non-empty, or if enough bytes were sent since the last probe."""
    if (q.lanes[0].announced != (q.lanes[0].first != NULL) or q.lanes[1].announced != (q.lanes[1].first != NULL)
            or q.flow.sent - q.flow.probed >= <uint64_t>flow_step(q.link)):
        probe(q, now)


cdef int64_t out_deadline(const OutQueue *q) noexcept nogil:
    return flow_deadline(&q.flow, q.link) if q.bytes == 0 else INT64_MAX       # else the socket reports when it has space


cdef bint out_receive(OutQueue *q, int64_t now, const Frame *frame) noexcept nogil:
    cdef ProbeFrame out
    cdef int lane
    if frame.type == FRAME_RECEIPT:
        flow_receipt(&q.flow, q.link, now, <const Probe *>(frame + 1))
        return True
    if frame.type == FRAME_PROBE:
        memcpy(&out.body, frame + 1, sizeof(Probe))
        flow_probed(&q.flow, q.link, now, q.log_write[0], &out.body)
        append_probe(q, FRAME_RECEIPT, &out)
        return True
    lane = piece_lane(frame) if frame.type == FRAME_PIECE else out_lane(frame.type, frame.length)
    if lane == LANE_CONTROL:
        q.link.control_at = now
    else:
        q.link.data_at = now
    if lane == LANE_BULK:
        q.link.bulk_received += frame.length
    return False


# ---- the lanes ----

cdef int out_lane(uint8_t type, size_t size) noexcept nogil:
    if type in (FRAME_ACCEPT, FRAME_FORWARD, FRAME_PROMISE_VALUE):
        return LANE_DATA
    if type == FRAME_LEARNED or (type == FRAME_PEER_MESSAGE and size > PIECE_MIN_BYTES):
        return LANE_BULK
    return LANE_CONTROL if size <= READY_BYTES else LANE_DATA  # a long list of refusals must be split into pieces, like data


cdef inline size_t size_of(const Value *value) noexcept nogil:
    return value.size if value != NULL else 0


cdef void lane_pop(OutLane *lane) noexcept nogil:
    cdef Waiting *gone = lane.first
    lane.first = gone.next
    lane.offset = 0
    lane.frames[(<const Frame *>gone.head).group % 64] -= 1
    value_unref(gone.value)
    free(gone)


cdef void lane_push(OutLane *lane, int64_t now, const uint8_t *head, size_t size, Value *value) noexcept nogil:
    cdef Waiting *frame = <Waiting *>xalloc(sizeof(Waiting) + size)
    frame.next = NULL
    frame.queued_at = now
    frame.value = value_ref(value)
    frame.head_size = size
    memcpy(frame.head, head, size)
    lane.frames[(<const Frame *>frame.head).group % 64] += 1
    if lane.first == NULL:
        lane.first = frame
    else:
        lane.last.next = frame
    lane.last = frame


cdef bint lane_holds(const OutLane *lane, const Frame *frame, const uint8_t *head, size_t size,
                     const Value *value) noexcept nogil:
    """Whether the same message already waits in the lane, so that a retransmission need not be queued."""
    cdef const Waiting *other = lane.first
    while other != NULL:
        # The bytes after the frame header identify a message of a group, for example by ballot and instance.
        if (other.value == value and other.head_size == size and (<const Frame *>other.head).type == frame.type
                and (<const Frame *>other.head).group == frame.group
                and memcmp(other.head + sizeof(Frame), head + sizeof(Frame), size - sizeof(Frame)) == 0):
            return True
        other = other.next
    return False


cdef void append_piece(OutQueue *q, int index, size_t size) noexcept nogil:
    """Appends the next `size` bytes of a lane's first frame to the ready bytes. The frame's value is not copied."""
    cdef OutLane *lane = &q.lanes[index]
    cdef Waiting *frame = lane.first
    cdef size_t head_at = min(<size_t>lane.offset, frame.head_size)
    cdef size_t of_head = min(size, frame.head_size - head_at)
    cdef size_t value_at = lane.offset - head_at
    cdef PieceFrame out
    if lane.offset == 0:
        lane.transfer += 1
    header(q, &out.frame, FRAME_PIECE, sizeof(out) + size)
    out.body = Piece(lane.transfer, index, <uint32_t>(frame.head_size + size_of(frame.value)), lane.offset)
    out.frame.crc = crc32c(crc32c(0, <uint8_t *>&out + 12, sizeof(out) - 12), frame.head + head_at, of_head)
    if size > of_head:
        out.frame.crc = crc32c(out.frame.crc, frame.value.data + value_at, size - of_head)
    append(q, &out, sizeof(out), NULL, 0, 0)
    append(q, frame.head + head_at, of_head, frame.value, value_at, size - of_head)


cdef size_t advance(OutQueue *q, int index, int64_t now) noexcept nogil:
    """Moves a lane's first frame, or the next piece of that frame, to the ready bytes. Returns the number of bytes moved."""
    cdef OutLane *lane = &q.lanes[index]
    cdef Waiting *frame = lane.first
    cdef size_t total = frame.head_size + size_of(frame.value)
    cdef size_t size = min(total - lane.offset, <size_t>flow_step(q.link))
    if size == total:
        append(q, frame.head, frame.head_size, frame.value, 0, size_of(frame.value))
    else:
        append_piece(q, index, size)
    lane.offset += <uint32_t>size
    if lane.offset == total:
        lane_pop(lane)
    q.link.waiting[index] -= size
    q.passed = 0
    flow_sent(&q.flow, q.link, now, size)
    return size


cdef bint goes_at_once(OutQueue *q, const OutLane *lane, uint32_t group, int64_t size) noexcept nogil:
    if q.lanes[0].first == NULL and q.lanes[1].first == NULL:
        return size <= flow_step(q.link) and q.link.in_flight < q.link.window and q.bytes < READY_BYTES
    # Short frames need not wait for the long ones of other groups. Frames that overtake get at most half of the bandwidth.
    if lane.frames[group % 64] != 0 or q.passed + size > flow_step(q.link):
        return False
    q.passed += size
    return True


cdef void out_push(OutQueue *q, int64_t now, const uint8_t *head, size_t size, Value *value) noexcept nogil:
    cdef size_t whole = size + size_of(value)
    cdef Frame frame                # a copy, because `head` may be unaligned
    memcpy(&frame, head, sizeof(Frame))
    cdef int lane = out_lane(frame.type, whole)
    if lane == LANE_CONTROL or goes_at_once(q, &q.lanes[lane], frame.group, whole):
        probe_if_due(q, now)
        append(q, head, size, value, 0, size_of(value))
        if lane != LANE_CONTROL:
            flow_sent(&q.flow, q.link, now, whole)
    elif whole <= PART_BYTES or not lane_holds(&q.lanes[lane], &frame, head, size, value):
        lane_push(&q.lanes[lane], now, head, size, value)
        q.link.waiting[lane] += whole


cdef void out_fill(OutQueue *q, int64_t now) noexcept nogil:
    if q.flow.opened == 0:
        return
    probe_if_due(q, now)
    while (q.lanes[0].first != NULL or q.lanes[1].first != NULL) and q.bytes < READY_BYTES and q.link.in_flight < q.link.window:
        if q.lanes[0].first == NULL or q.lanes[1].first == NULL:
            advance(q, LANE_BULK if q.lanes[0].first == NULL else LANE_DATA, now)
        elif q.bulk_credit > 0:
            q.bulk_credit -= DATA_FACTOR * <int64_t>advance(q, LANE_BULK, now)
        else:
            q.bulk_credit += <int64_t>advance(q, LANE_DATA, now)
        probe_if_due(q, now)
    if now >= flow_deadline(&q.flow, q.link):
        probe(q, now)


# ---- connections ----

cdef void out_init(OutQueue *q, uint32_t node, LinkState *link, const int64_t *log_write) noexcept nogil:
    q.node = node
    q.link = link
    q.log_write = log_write
    memset(link, 0, sizeof(LinkState))


cdef void out_open(OutQueue *q, int64_t now) noexcept nogil:
    flow_open(&q.flow, q.link, now)


cdef void out_reset(OutQueue *q) noexcept nogil:
    cdef size_t i
    if q.flow.opened == 0:
        return
    for i in range(q.first, q.count):
        value_unref(q.items[i].value)
    for i in range(<size_t>LANE_COUNT):
        while q.lanes[i].first != NULL:
            lane_pop(&q.lanes[i])
        q.lanes[i].transfer = 0
        q.lanes[i].announced = False
        q.link.waiting[i] = 0
    q.first = 0
    q.count = 0
    q.used = 0
    q.sent = 0
    q.bytes = 0
    q.link.in_flight = 0
    q.flow.opened = 0


cdef void out_drop(OutQueue *q) noexcept nogil:
    out_reset(q)
    free(q.items)
    free(q.arena)
    memset(q, 0, sizeof(OutQueue))
