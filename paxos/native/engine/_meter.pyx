# cython: language_level=3
"""Counts and times the work of the Python side of a node, for its metrics and its slow calls. The GIL protects all fields.

To explain a slow call, the node must know how much of its time went into log writes, and how much into state machines. So the
meter has a running total of each, and keeps recent samples of these totals in two rings, `writing` and `applying`. The
difference between a total now and at the beginning of the call is the answer. _meter.pyi describes the methods.
"""
cimport cython
from libc.stdint cimport int64_t
from paxos.native.engine._histogram cimport BOUNDS, BUCKET_COUNT, Histogram, shared_get
from paxos.native.engine._queues cimport clock_now, clock_real
from paxos.machine._command_timer cimport CommandTimer

cdef object WRAP_TICKS = 4294967296


cdef tuple histogram_read(const Histogram *h):
    cdef list buckets = []
    cdef int64_t count = 0
    cdef int i
    for i in range(BUCKET_COUNT):
        count += shared_get(&h.counts[i])
        buckets.append((BOUNDS[i] / 1e9 if i < BUCKET_COUNT - 1 else float("inf"), count))
    return buckets, shared_get(&h.micros) / 1e6


cdef inline void sample(Track *track, int64_t at, int64_t total, int64_t length, int64_t grain) noexcept:
    track.samples[track.count & (MOST_SAMPLES - 1)] = Sample(at, total, length)
    track.count += 1
    track.due = at + grain


@cython.final
@cython.no_gc_clear
cdef class Meter:
    """See the stub _meter.pyi."""

    def __cinit__(self):
        self.errors, self.called_object = {}, 0
        self.limit = self.notable = self.grain = 1LL << 61
        clock_real(&self.clock)
        self.command_timer, self.query_timer = self.new_command_timer(), self.new_command_timer()

    cdef CommandTimer new_command_timer(self):
        cdef CommandTimer command_timer = CommandTimer.__new__(CommandTimer)
        command_timer.now, command_timer.context = self.clock.now, self.clock.context
        return command_timer

    cdef void ran(self, int64_t begun, int64_t now) noexcept:
        self.busy += now - begun
        if self.stalls != NULL:
            self.stalls.machine_time += now - begun
        if now >= self.applying.due:
            sample(&self.applying, now, self.busy, now - begun, self.grain)

    cpdef int64_t log_time(self, int64_t now) noexcept:
        if self.timings == NULL:
            return 0
        cdef int64_t ended = shared_get(&self.timings.log_write.micros) * 1000, at = shared_get(&self.timings.round_at)
        return ended + (max(now + at, 0) if at < 0 else 0)      # at < 0: a write has been in progress since -at

    cpdef object call_begins(self, int64_t now):
        if not 0 <= now - self.called < 10_000:     # calls within 10 microseconds reuse one Python int
            if now >= self.writing.due:
                sample(&self.writing, now, self.log_time(now), 0, self.grain)
            self.called, self.called_object = now, now
        return self.called_object

    def log_time_at(self, int64_t at):
        cdef const Sample *s
        cdef int64_t i
        for i in range(self.writing.count - 1, max(self.writing.count - MOST_SAMPLES, 0) - 1, -1):
            s = &self.writing.samples[i & (MOST_SAMPLES - 1)]
            if s.at <= at:
                return s.total if (at - s.at) // 2 <= self.grain else None      # a burst delays a sample a little
        return None

    def busy_at(self, int64_t at):
        cdef const Sample *s
        cdef int64_t i, total = self.busy
        for i in range(self.applying.count - 1, max(self.applying.count - MOST_SAMPLES, 0) - 1, -1):
            s = &self.applying.samples[i & (MOST_SAMPLES - 1)]
            if s.at < at:
                return total
            total = s.total - min(s.length, s.at - at)
        return total if self.applying.count <= MOST_SAMPLES else None

    def unpack(self, moment):
        # Both halves of `moment` are truncated: take the high bits from the current values. See `stamp_events` in _round.pyx.
        # The high half is the time in units of 2**14 ns. The low half is `log_time` in units of 16 microseconds.
        now = clock_now(&self.clock)
        ticks, written = <object>now >> 14, <object>self.log_time(now) // 1000 >> 4
        ticks -= (ticks - (moment >> 32)) % WRAP_TICKS
        written += (moment - written + WRAP_TICKS // 2) % WRAP_TICKS - WRAP_TICKS // 2
        return ticks << 14, written * 16_000

    def commands(self):
        return self.command_timer.totals()

    def queries(self):
        return self.query_timer.totals()

    def histograms(self):
        return histogram_read(&self.apply), histogram_read(&self.whole)
