# cython: language_level=3
from libc.stdint cimport int64_t, uint64_t
from paxos.native.protocol._links cimport LinkState
from paxos.native.protocol._types cimport PIECE_MIN_BYTES, Probe

cdef struct Flow:                   # the measurements of one connection; all times are in ns
    int64_t opened                  # time when the connection began; 0: there is none
    uint64_t sent                   # bytes that have left the lanes
    uint64_t probed                 # `sent` at the last probe
    int64_t probed_at
    int64_t delivered_at            # time of the last receipt, or at which data began to flow after a pause
    int64_t last_trip               # round trip of the last probe; 0: none has come back
    int64_t last_transit            # the last probe's arrival time by the peer's clock, minus its send time by this node's clock
    int64_t least_transit           # estimate of `last_transit` without queueing delay
    bint steady                     # true if the last probe agrees with LinkState.round_trip
    int64_t cutoff[2]               # per lane: `sent_at` of the peer's probe that was picked as the cutoff; see flow_probed
    int64_t cutoff_at[2]            # per lane: arrival time of the cutoff probe

cdef inline int64_t flow_step(const LinkState *link) noexcept nogil:
    """Returns the bytes of a frame that one piece carries. This is also the number of bytes between two probes."""
    return min(max(link.window >> 3, <int64_t>PIECE_MIN_BYTES), 130992)  # with its head, such a piece has WHOLE_FRAME_BYTES

cdef inline void flow_sent(Flow *f, LinkState *link, int64_t now, size_t size) noexcept nogil:
    if link.in_flight == 0:
        f.delivered_at = now
    f.sent += size
    link.in_flight += size

cdef void flow_open(Flow *f, LinkState *link, int64_t now) noexcept nogil
cdef int64_t flow_deadline(const Flow *f, const LinkState *link) noexcept nogil     # latest time for the next probe
# Fills in a new probe, except for the field `oldest`.
cdef void flow_probe(Flow *f, const LinkState *link, int64_t now, Probe *probe) noexcept nogil
# Handles a probe from the peer, and turns `probe` into the receipt in place.
cdef void flow_probed(Flow *f, LinkState *link, int64_t now, int64_t log_write, Probe *probe) noexcept nogil
cdef void flow_receipt(Flow *f, LinkState *link, int64_t now, const Probe *receipt) noexcept nogil
