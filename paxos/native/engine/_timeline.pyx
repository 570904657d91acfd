# cython: language_level=3
"""Computes the two times of a group from the timestamps in its log (rules 37 and 45).

- The *agreed time* is the group's wall clock. It follows the clocks of a majority, but does not go back with them.
- The *steady time* measures durations. It never advances by more than the time that has really passed.

Each timestamp has a reading of the leader's monotonic clock. Readings of different clocks cannot be compared.

The steady time is a sum of intervals, each measured by a single clock. An interval is added only if it began after all earlier
timestamps in the log were made. So the intervals do not overlap, and no interval precedes an earlier instance. See rule 45 for
the full argument.
"""
import struct

from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcpy
from paxos.native.protocol._types cimport Stamp

cdef enum:
    DRIFT_DIVISOR = 1000            # the steady time runs slow by 1/DRIFT_DIVISOR, because a clock may be fast
    BRAKE_DIVISOR = 100             # an agreed time that is ahead of the wall clocks runs slow by 1/BRAKE_DIVISOR

cdef object _SAVED = struct.Struct("<qqqQq?QQ")
SAVED_BYTES = _SAVED.size


cdef inline int64_t _surely_passed(int64_t measured) noexcept:
    return measured - (measured + DRIFT_DIVISOR - 1) // DRIFT_DIVISOR


cdef inline int64_t _agreed_time(int64_t before, int64_t passed, int64_t wall) noexcept:
    return max(wall, before + passed - passed // BRAKE_DIVISOR)


def times_after(int64_t steady, int64_t time, int64_t measured, int64_t wall):
    cdef int64_t passed = _surely_passed(max(measured, 0))
    return steady + passed, _agreed_time(time, passed, wall)


cdef class Timeline:
    """See the stub _timeline.pyi."""

    def __init__(self, context, bint by_write_sets=False):
        self.context, self.by_write_sets = context, by_write_sets

    cdef int advance(self, uint64_t instance, const Stamp *stamp) except -1:
        cdef int64_t passed = 0
        if stamp.clock == 0:
            return 0
        if stamp.clock != self.clock:
            self.clock = stamp.clock
            self.last_reading = stamp.learned_at
            self.ordered = False
            self.others_end = self.end
        # This clock counts only from a moment at which its leader knew that all timestamps of other clocks were chosen.
        if not self.ordered and stamp.learned >= self.others_end:
            self.last_reading = max(self.last_reading, stamp.learned_at)
            self.ordered = True
        if self.ordered and stamp.reading > self.last_reading:
            passed = _surely_passed(stamp.reading - self.last_reading)
        self.last_reading = max(self.last_reading, stamp.reading)
        self.end = instance + 1
        self.wall = stamp.time
        if self.by_write_sets:
            return 0
        self.steady += passed
        self.time = _agreed_time(self.time, passed, stamp.time)
        return self.publish()

    def set(self, int64_t steady, int64_t time):
        self.steady, self.time = steady, time
        self.publish()

    cdef int publish(self) except -1:
        self.context.now = self.time / 1e9
        self.context.steady = self.steady / 1e9
        return 0

    def take(self, uint64_t instance, bytes record not None):
        cdef Stamp stamp
        if <size_t>len(record) != sizeof(Stamp):
            raise ValueError(f"a timestamp has {sizeof(Stamp)} bytes, but that of instance {instance} has {len(record)}")
        memcpy(&stamp, <const char *>record, sizeof(Stamp))
        self.advance(instance, &stamp)
        return stamp.version

    def last_stamp(self):
        return b"%d %d" % (self.clock, self.last_reading)

    def reset_time(self):
        self.time = self.wall
        self.publish()

    def save(self):
        return _SAVED.pack(self.time, self.steady, self.wall, self.clock, self.last_reading,
                           self.ordered, self.others_end, self.end)

    def restore(self, bytes data not None):
        (self.time, self.steady, self.wall, self.clock, self.last_reading,
         self.ordered, self.others_end, self.end) = _SAVED.unpack(data)
        self.publish()
