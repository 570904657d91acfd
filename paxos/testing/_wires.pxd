# cython: language_level=3
"""One direction of a simulated link, with the connection that it carries. Times are those of the world, in ns."""
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from paxos.native.network._outqueue cimport OutQueue
from paxos.native.network._pieces cimport Transfer
from paxos.native.protocol._types cimport Frame

cdef struct Wire:
    int64_t delay                   # half of the round trip
    int64_t rate                    # bytes per second
    double loss                     # share of packets that are lost
    uint64_t carried                # bytes so far
    int64_t free_at                 # time when the last byte in the socket will have left
    int64_t arrival                 # time when the newest frame arrives
    uint64_t first                  # Event.order at the beginning of the connection; older frames are lost
    int64_t stalled_at              # time when a partition began to block the wire; 0: not blocked
    OutQueue out                    # of the sender
    Transfer transfers[2]           # of the receiver

# Begins a connection, whose handshake ends at the time `ready`. `local` is the time on the sender's clock.
cdef void wire_open(Wire *wire, int64_t ready, int64_t local, uint64_t first) noexcept nogil
cdef void wire_free(Wire *wire) noexcept nogil                  # call when the sender's process has ended
# Records whether a partition cuts the wire now. Returns True if the connection has timed out.
cdef bint wire_breaks(Wire *wire, int64_t now, bint cut) noexcept nogil
# Returns the next frame of the queue, which the caller must free. NULL: there is none, or the socket has no space.
cdef Frame *wire_next(Wire *wire, int64_t now, int64_t local) noexcept nogil
cdef int64_t wire_deadline(const Wire *wire, int64_t now, int64_t local) noexcept nogil     # local time for wire_next
# Adds a verified piece to its frame, and returns a TransferState. If that completes the frame, points `frame` to it.
cdef int wire_join(Wire *wire, const Frame **frame, uint32_t max_frame) noexcept nogil
# Puts a frame on the wire, and returns the time of its arrival. Faults add `delay` and `loss` to those of the wire.
cdef int64_t wire_carry(Wire *wire, int64_t now, size_t size, int64_t delay, double loss, uint64_t *random) noexcept nogil
