# cython: language_level=3
"""The queue of frames for one peer.

The queue copies the head of each frame. It does not copy the value, because the queues of all peers share the value.
"""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.network._flow_control cimport Flow
from paxos.native.network._sockets cimport iovec
from paxos.native.protocol._links cimport LinkState
from paxos.native.protocol._types cimport Frame, Value

cdef struct OutItem:                # bytes that are ready for the socket: heads, and then a part of a value
    size_t head                     # offset of the head in the arena
    size_t head_size
    Value *value
    size_t offset
    size_t size

cdef struct Waiting:                # a frame in a lane
    Waiting *next
    int64_t queued_at
    Value *value                    # the part of the frame after the head; NULL: there is no such part
    size_t head_size
    uint8_t head[1]                 # head_size bytes

cdef struct OutLane:
    Waiting *first
    Waiting *last
    uint32_t offset                 # offset in the first frame at which the next piece begins
    uint32_t transfer               # number of frames that were cut into pieces on the present connection
    bint announced                  # true if the last probe reported that this lane has queued frames
    uint32_t frames[64]             # number of waiting frames, by the id of their group modulo 64

cdef struct OutQueue:
    OutItem *items
    size_t first
    size_t count                    # items[first:count] are not sent yet
    size_t capacity
    uint8_t *arena                  # memory with the heads of the items
    size_t used                     # number of bytes in use in the arena
    size_t size                     # size of the arena
    size_t sent                     # how many bytes of items[first] were already sent
    uint64_t bytes                  # number of bytes that are ready for the socket
    uint32_t node                   # id of this node
    const int64_t *log_write        # duration of a log write of this node
    LinkState *link
    Flow flow
    int64_t bulk_credit             # if both lanes have queued frames, LANE_BULK sends next while this number is positive
    int64_t passed                  # bytes that have bypassed the lanes since a lane last sent anything
    OutLane lanes[2]

cdef inline bint out_ready(const OutQueue *q) noexcept nogil:
    """Whether there are bytes for the socket after out_fill."""
    return q.bytes != 0 or ((q.lanes[0].first != NULL or q.lanes[1].first != NULL) and q.link.in_flight < q.link.window)

# Prepares a zeroed queue for a new peer. The queue then keeps `link` up to date.
cdef void out_init(OutQueue *q, uint32_t node, LinkState *link, const int64_t *log_write) noexcept nogil
cdef void out_open(OutQueue *q, int64_t now) noexcept nogil     # a connection begins
cdef void out_reset(OutQueue *q) noexcept nogil                 # the connection ended: removes all frames, keeps the memory
cdef void out_drop(OutQueue *q) noexcept nogil                  # removes all frames and frees the memory
cdef int out_lane(uint8_t type, size_t size) noexcept nogil     # returns the Lane for a frame
# Queues a frame, unless it is long and a duplicate is already queued. Duplicates may differ in the header, e.g. in the watermark.
cdef void out_push(OutQueue *q, int64_t now, const uint8_t *head, size_t size, Value *value) noexcept nogil
# Moves due probes, and some data within the window, to the ready bytes. Call before each out_iovecs, and at out_deadline.
cdef void out_fill(OutQueue *q, int64_t now) noexcept nogil
cdef int64_t out_deadline(const OutQueue *q) noexcept nogil
# Fills iov with the next bytes to send. Uses at most `most_entries` entries of iov, and returns the number of used entries.
cdef int out_iovecs(OutQueue *q, iovec *iov, int most_entries) noexcept nogil
cdef void out_consume(OutQueue *q, size_t size) noexcept nogil  # removes `size` bytes that were sent
# Call this with each verified frame or piece from the peer. Returns True for a PROBE or RECEIPT, which needs no more work.
cdef bint out_receive(OutQueue *q, int64_t now, const Frame *frame) noexcept nogil
