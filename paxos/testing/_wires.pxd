# cython: language_level=3
"""One direction of a simulated link, with the connection that it carries. Times are those of the world, in ns."""
from libc.stdint cimport int64_t, uint64_t

cdef struct Wire:
    int64_t delay                   # half of the round trip
    int64_t rate                    # bytes per second
    double loss                     # share of packets that are lost
    uint64_t carried                # bytes so far
    int64_t free_at                 # time when the last byte in the socket will have left
    int64_t arrival                 # time when the newest frame arrives
    uint64_t first                  # Event.order at the beginning of the connection; older frames are lost

# Puts a frame on the wire, and returns the time of its arrival. Faults add `delay` and `loss` to those of the wire.
cdef int64_t wire_carry(Wire *wire, int64_t now, size_t size, int64_t delay, double loss, uint64_t *random) noexcept nogil
