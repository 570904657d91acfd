# cython: language_level=3
"""Finds out whether the program around a node keeps blocking the applying thread (rule 78).

A *stall* is a long wait of the engine for the next turn of Python. The time of state machines is no part of it, because each
other leader would spend that time, too. Short waits are no stalls, because a loaded node has them all the time.

The stalls are added up in a leaky bucket. So the sum grows only while they take more than 1/LEAK_DIVISOR of the time.
"""
from libc.stdint cimport int64_t
from paxos.native.engine._histogram cimport shared_get, shared_set

cdef enum:
    SHORTEST_STALL_MS = 100
    LONGEST_STALL_MS = 1000         # a longer one counts as this much, so that a single pause has no lasting effect
    BUSY_SUM_MS = 1500              # well above what a free host may have, so that similar hosts do not take turns
    LARGEST_SUM_MS = 3000
    LEAK_DIVISOR = 4
    NS_PER_MS = 1_000_000

cdef struct Stalls:                 # only the applying thread writes the fields
    int64_t turn_at                 # time when the last turn began
    int64_t machine_time            # ns for which state machines have run since then
    int64_t empty_at                # time when the sum will be 0. Use shared_get and shared_set


cdef inline int64_t stalls_sum_ms(const Stalls *s, int64_t now) noexcept nogil:
    return max(shared_get(&s.empty_at) - now, 0) // LEAK_DIVISOR // NS_PER_MS


cdef inline void stalls_note_turn(Stalls *s, int64_t wanted_at, int64_t now) noexcept nogil:
    """Call this when a turn of Python begins. The engine has asked for it at `wanted_at`."""
    cdef int64_t waited_ms = (now - max(wanted_at, s.turn_at) - s.machine_time) // NS_PER_MS
    cdef int64_t sum_ms
    s.turn_at = now
    s.machine_time = 0
    if waited_ms >= SHORTEST_STALL_MS:
        sum_ms = stalls_sum_ms(s, now) + min(waited_ms, <int64_t>LONGEST_STALL_MS)
        shared_set(&s.empty_at, now + min(sum_ms, <int64_t>LARGEST_SUM_MS) * NS_PER_MS * LEAK_DIVISOR)


cdef inline bint stalls_host_is_busy(const Stalls *s, int64_t now) noexcept nogil:
    return stalls_sum_ms(s, now) > BUSY_SUM_MS


cdef inline bint stalls_host_is_free(const Stalls *s, int64_t now) noexcept nogil:
    return stalls_sum_ms(s, now) <= LONGEST_STALL_MS
