# cython: language_level=3
"""A model of TCP on a link with a rate and a delay: frames arrive in order, and only a broken connection loses them.

A lost packet delays its frame and all frames behind it. The model has no congestion control, and no headers of packets.
"""
from libc.stdint cimport int64_t, uint64_t
from paxos.testing._random cimport random_chance

cdef enum:
    SECOND = 1000000000
    PACKET = 1448                   # bytes
    RETRANSMIT = 200000000          # Linux sends a lost packet again after a round trip and so many ns


cdef int64_t wire_carry(Wire *wire, int64_t now, size_t size, int64_t delay, double loss, uint64_t *random) noexcept nogil:
    wire.carried += size
    wire.free_at = max(now, wire.free_at) + <int64_t>size * SECOND // wire.rate
    if random_chance(random, (wire.loss + loss) * (1 + size // PACKET)):
        delay += 2 * wire.delay + RETRANSMIT
    wire.arrival = max(wire.arrival, wire.free_at + wire.delay + delay)
    return wire.arrival
