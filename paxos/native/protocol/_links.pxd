# cython: language_level=3
"""The measurements of the link to another node. native/network/_outqueue records them, and the replicas read them.

The measurements only decide when a replica sends, retries or gives up. They never confirm a read or extend a lease, so safety
does not depend on them. An all-zero LinkState means that nothing is known, and only timers apply. All times are in ns.
"""
from libc.stdint cimport int64_t, uint64_t

cdef enum Lane:
    LANE_DATA = 0                   # values that are not chosen yet: ACCEPT, FORWARD and PROMISE_VALUE
    LANE_BULK = 1                   # chosen values and checkpoints: LEARNED, and a long PEER_MESSAGE
    LANE_COUNT = 2
    LANE_CONTROL = 2                # all other frames; they bypass the lanes

cdef enum:
    ROUND_TRIP_MAX_NS = 3000000000  # cap on the round trip that is used to extend timeouts
    DELAY_MAX_NS = 5000000000       # arriving data delays a timeout at most this long

cdef struct LinkState:
    int64_t round_trip              # without queueing delay; 0: not measured
    int64_t log_write               # duration of a log write of the peer, as the peer says. A node's own row has its own
    # to the peer
    int64_t window                  # the lanes wait while this many bytes are in flight; 0: no limit
    bint thin                       # true after data has queued in the network
    int64_t waiting[2]              # per lane: bytes that wait at this node
    int64_t in_flight               # bytes that have left the lanes, and have no receipt yet
    int64_t delivered_until         # the peer has received all LANE_DATA frames that were queued before this time
    # from the peer
    bint backlog[2]                 # per lane: true while frames for this node wait at the peer
    int64_t backlog_at              # time when the peer last had a backlog
    int64_t arrived_until[2]        # per lane: frames that came before this time overtook no data that is still missing
    uint64_t bulk_received          # total bytes received in LANE_BULK
    int64_t data_at                 # time when data last arrived, or when the peer last took data from a queue
    int64_t control_at              # time when a control frame last arrived


cdef inline int64_t link_slack(const LinkState *link) noexcept nogil:
    """Returns the time that network latency adds to a timeout. TCP needs up to three round trips to deliver a lost packet."""
    return 3 * min(link.round_trip, <int64_t>ROUND_TRIP_MAX_NS)

cdef inline bint link_sending(const LinkState *link, int64_t queued_at) noexcept nogil:
    """Whether a frame that this node has put into LANE_DATA may still be on its way."""
    return queued_at >= link.delivered_until and link.waiting[0] + link.in_flight != 0

cdef inline bint link_crowded(const LinkState *link, int64_t now, int64_t timeout) noexcept nogil:
    """Whether data is flowing but no control frames arrive. They are probably queued behind the data in the network."""
    return link.data_at != 0 and now - link.data_at < timeout and now - link.control_at >= timeout // 2
