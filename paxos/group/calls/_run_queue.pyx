# cython: language_level=3, binding=False
"""The groups of a node share its thread through one queue (rule 91). This is start-time fair queueing.

    the events of all groups --> the leases of all groups --> the commands or queries that have used the thread least

Queries need no turn while they take less than half of the thread.
"""
from libc.stdint cimport int64_t

from heapq import heappop, heappush

# A group that was idle is at most this many ns ahead of the busy ones. Else it could hold the thread for as long as it has slept.
cdef int64_t CREDIT_NS = 50_000_000
# After a turn of more ns, the queue pauses. Meanwhile the node reads its sockets, renews leases, and sends the answers.
cdef int64_t LONG_TURN_NS = 120_000_000
# The pause lasts for this part of that turn, but for no more ns than the limit.
cdef int64_t PAUSE_DIVISOR = 32
cdef int64_t LONGEST_PAUSE_NS = 50_000_000


cdef class QueuedWork:
    """The commands or the queries of a group. A subclass has ``run(until)``, which returns whether it could go on.
    If it may have leases, it also has ``run_leases(until)``."""


cdef class RunQueue:
    """See the stub _run_queue.pyi."""

    def __init__(self, now, later, wake):
        self._now, self._later, self._wake = now, later, wake
        self.waiting, self._with_leases = [], {}

    cdef add(self, QueuedWork work, bint may_have_leases):
        if not work.is_queued:
            work.is_queued, work.used_ns = True, max(work.used_ns, self._floor_ns - CREDIT_NS)
            self._arrivals += 1
            entry = (work.used_ns, self._arrivals, work)
            if self.waiting:
                heappush(self.waiting, entry)
            else:
                self.waiting.append(entry)      # a lone cheap call would notice the cost of the heap
        if may_have_leases:
            self._with_leases[work] = None

    def run(self, int64_t most_ns):
        cdef int64_t now = self._now(), begun, until
        cdef QueuedWork work
        if len(self.waiting) == 1 and now > self._overran_at + LONG_TURN_NS:
            self._with_leases.clear()   # the thread is free, so cheap calls need not pay for the search
        now = self._run_leases(now, now + most_ns)
        if self._pauses:
            return bool(self._with_leases)
        until = now + most_ns           # their own time, so that a flood of leases starves no command
        while self.waiting:
            work = (heappop(self.waiting) if len(self.waiting) > 1 else self.waiting.pop())[2]
            work.is_queued, self._floor_ns = False, max(self._floor_ns, work.used_ns)
            has_more = work.run(until)
            begun, now = now, self._now()
            work.used_ns += now - begun
            self.used_ns += now - begun
            if has_more:
                self.add(work, False)
            if now >= until:
                self._note_overrun(begun, now)
                break
        return bool(self.waiting)

    cdef int64_t _run_leases(self, int64_t now, int64_t until) except -1:
        """Returns the time of its end."""
        cdef int64_t begun
        cdef QueuedWork work
        while self._with_leases and now < until:
            work = next(iter(self._with_leases))
            del self._with_leases[work]
            work.run_leases(until)
            begun, now = now, self._now()
            work.used_ns += now - begun
        return now

    cdef _note_overrun(self, int64_t begun, int64_t now):
        self.busy_at, self._overran_at, self.overrun_ns = self._overran_at, now, now - begun
        if self.overrun_ns > LONG_TURN_NS:
            self._pause_after(self.overrun_ns)

    cdef int note_queries(self, int64_t begun, int64_t now, int64_t burst_ns) except -1:
        """Counts queries that have just run, in a turn or not. They may exceed their half of the thread by `burst_ns`."""
        self._even_at = min(max(self._even_at, begun) + 2 * (now - begun), now + LONG_TURN_NS)
        self.has_many_queries = self._even_at - now > burst_ns
        if now - begun > LONG_TURN_NS:
            self._pause_after(now - begun)
        return 0

    cdef _pause_after(self, int64_t turn_ns):
        if not self._pauses:
            self._pauses = True
            self._later(min(turn_ns // PAUSE_DIVISOR, LONGEST_PAUSE_NS) / 1e9, self._end_pause)

    def _end_pause(self):
        self._pauses = False
        self._wake()
