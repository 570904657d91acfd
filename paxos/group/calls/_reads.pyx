# cython: language_level=3
"""The work that is done for each read. See reads.py, and the stub _reads.pyi."""
cimport cython
from libc.stdint cimport int64_t, uint64_t
from paxos.native.engine._meter cimport Meter
from paxos.native.engine._queues cimport clock_now
from paxos.native.engine._receiver cimport Callers
from paxos.native.engine._running cimport RunningCall
from paxos.native.engine._wakeups cimport Wakeups, complete, complete_in_row

import threading
from collections import deque

from paxos.alarm import ends_process
from paxos.errors import Overloaded
from paxos.machine import statemachine
from paxos.group.tasks.completion import complete_raised, complete_with, nanoseconds

cdef tuple CONSISTENCIES = statemachine.CONSISTENCIES
MAX_WAITING_READS = 65536
READS_AT_ONCE = 512

cdef object NO_READS = deque()      # a shared, always empty stand-in for the queues, because most groups have no reads
cdef object FAILED = object()

cdef enum:
    QUERIES_PER_CHECK = 16          # queries of a client that are answered before the size of the answers is checked
    TIMER_SLACK_NS = 50_000_000     # a read may exceed its deadline by this many ns, so that several reads can share a timer


# Objects from the free list do not trigger the garbage collector, which would otherwise run during each burst of reads.
@cython.final
@cython.freelist(2048)
cdef class Read:
    """See the stub _reads.pyi."""

    cdef readonly object completion, machine
    cdef readonly int64_t deadline, begun
    cdef readonly object queries
    cdef readonly uint64_t moment   # the packed timing of the read index; see `Meter.unpack`
    cdef readonly int64_t taken
    cdef readonly bint local
    cdef object count
    cdef bint single


cdef class WaitingReads:
    """See the stub _reads.pyi."""

    cdef readonly object _engine, _state, _lock
    cdef public list _new, _asked
    cdef public object _ready, _now, _timer_at
    cdef public Py_ssize_t _waiting
    cdef readonly int64_t answered
    cdef readonly Callers _callers
    cdef public RunningCall running
    cdef object machines, known, unproven, acquire, release
    cdef object fresh_at            # the state contains everything that was chosen before this time; None: no such time is known

    def __init__(self, engine, state, machines, known, unproven, Callers callers not None):
        self._callers, self.running = callers, RunningCall()
        self._engine, self._state, self.machines, self.known, self.unproven = engine, state, machines, known, unproven
        self._lock = threading.Lock()
        self.acquire, self.release = self._lock.acquire, self._lock.release     # `with` takes twice as long
        self._new, self._asked = [], []
        self._ready = self._now = NO_READS

    def submit(self, completion, queries, bint single, machine, consistency, max_staleness, timeout, bint at_once=False,
               count=None):
        cdef bint stale = False, held, by_lease = False
        cdef int64_t leased = -1, now
        cdef Read read = Read.__new__(Read)
        if max_staleness is not None or consistency not in CONSISTENCIES:     # the usual read skips this function call
            statemachine.check_consistency(consistency, max_staleness)
        if consistency != "linearizable":
            stale, by_lease = consistency == "stale", consistency == "lease"
        now = self._engine.now()
        read.completion, read.queries, read.single, read.machine, read.count = completion, queries, single, machine, count
        read.begun = now
        if now >= self._callers.meter.writing.due:      # skip the call otherwise: it would only allocate an object
            self._callers.meter.call_begins(now)
        if type(timeout) is float and 0 <= <double>timeout < 1e6:
            read.deadline = now + <int64_t>(<double>timeout * 1e9)
        else:
            read.deadline = now + nanoseconds(timeout)
        if max_staleness is not None:
            stale = self.fresh_at is not None and now - self.fresh_at <= max_staleness * 1e9
        self.acquire()              # hold the lock, so that `end` cannot miss a read that is accepted here
        try:
            if (error := self.refusal(machine)) is not None:
                raise error
            # Check the lease before `known`. If the lease ends after this line, `leased` is still correct for this read,
            # because the read arrived earlier.
            if by_lease:
                leased = self._engine.lease()
            held = stale and self.unproven()
            if held:
                self._hold()
            read.local = (stale and not held) or leased >= 0
            at_once = at_once and not self._now and not held and (stale or 0 <= leased <= self.known())
            if not at_once:
                self.add(read, stale, leased, now)
                if (held or not stale) and (self._timer_at is None or read.deadline + TIMER_SLACK_NS < <int64_t>self._timer_at):
                    self._expire_at(read.deadline)
        finally:
            self.release()
        if at_once:
            if (result := self.result_of(read)) is not FAILED:
                complete(completion, result)
        elif stale or leased >= 0:
            self._engine.poke()

    cdef int add(self, Read read, bint stale, int64_t leased, int64_t now) except -1:
        """Puts a read into its queue. The caller must hold the lock."""
        if self._waiting >= <Py_ssize_t>MAX_WAITING_READS:
            raise Overloaded(f"{self._waiting} reads are waiting already: try again later")
        self._waiting += 1
        if stale:
            self._now = self._now or deque()
            self._now.append(read)
        elif leased >= 0:
            self._ready = self._ready or deque()
            self._ready.append((now, leased, deque((read,))))
        else:
            self._new.append(read)
            if not self._asked:
                self._ask()
            elif len(self._new) == 1:
                self._ask_soon()
        return 0

    cdef refusal(self, machine):
        return None if self._state.serves and machine in self.machines else self._state.refusal(machine, "read")

    def _note_index(self, list reads):
        cdef Read read
        for read in reads:
            read.moment, read.taken = self._callers.read_moment, self._callers.read_taken
        self._callers.read_moment = 0

    def ready(self):
        return bool(self._now or self._ready)

    def answer(self):
        cdef int64_t last = self.answered + READS_AT_ONCE
        cdef Wakeups wakeups = None
        while self._now and self.answered < last and not self.unproven():
            wakeups = self.take(self._now, wakeups)
        while self._ready and self._ready[0][1] <= self.known():
            asked_at, _, reads = self._ready[0]
            while reads and self.answered < last:
                wakeups = self.take(reads, wakeups)
            if reads:
                break
            self._ready.popleft()
            self.fresh_at = asked_at
        if self.answered >= last:
            self._engine.poke()

    cdef Wakeups take(self, reads, Wakeups wakeups):
        # Take one read at a time. If an exception such as Ctrl-C ends this method, later reads must not be lost.
        cdef Read read
        self.acquire()
        try:
            if not reads:
                return wakeups
            read = reads.popleft()
            self._waiting -= 1
        finally:
            self.release()
        result = self.result_of(read)
        if result is FAILED:
            return None             # start a new batch of wake-ups, so that later tasks wake after this one
        return complete_in_row(wakeups, read.completion, result, None)

    cdef result_of(self, Read read):
        """Runs the queries. Returns FAILED if the read has ended without a result."""
        if read.completion.done():
            return FAILED
        if (stopped := self.refusal(read.machine)) is not None:
            complete_with(read.completion, stopped)
            return FAILED
        machine = self.machines[read.machine]
        cdef Meter meter = self._callers.meter
        cdef int64_t begun = clock_now(&meter.clock), now
        cdef int outer = self.running.enter(-1, False)
        try:
            self.running.begin_queries(read.queries)
            if read.count is None:
                answers = machine.read_batch(read.queries)
            else:
                answers = []
                for at in range(0, len(read.queries), QUERIES_PER_CHECK):
                    part = machine.read_batch(read.queries[at : at + QUERIES_PER_CHECK])
                    read.count(part)
                    answers.extend(part)
            if len(answers) != len(read.queries):
                raise TypeError(
                    f"{type(machine).__name__}.read_batch returned {len(answers)} answers to {len(read.queries)} queries"
                )
            with cython.boundscheck(True):
                result = answers[0] if read.single else list(answers)
        except BaseException as error:
            # The error is in the query or in the state machine's read(). A read does not change the state, so the node
            # can continue.
            complete_raised(read.completion, error)
            if ends_process(error):
                self._engine.poke()     # so that the remaining reads are answered, too
                raise
            return FAILED
        finally:
            self.running.leave(outer)
            now = clock_now(&meter.clock)
            meter.ran(begun, now)
            if now - begun >= meter.notable or now - read.begun >= meter.limit:
                self._callers.slow_read(read, begun, now)
        self.answered += len(answers)
        return result
