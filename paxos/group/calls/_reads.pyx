# cython: language_level=3
"""The work that is done for each read. See reads.py, and the stub _reads.pyi.

    linearizable:   _new --> _asked --------------------> _ready ------------------------> answered
                             waits for the read index     waits until `known()` reaches it
    without queries: the same, but in _barriers, so that they wait for no query
    by lease:                                             _ready
    stale:          _now: any state will do. A read that has used up its time slice is *paused*, and waits here, too.

`known()` is the number of applied instances. `unverified()` is true while the next instances may still show that the state is
wrong. Stale reads are then *held*.
"""
cimport cython
from libc.stdint cimport int64_t, uint64_t
from paxos.group.calls._run_queue cimport QueuedWork, RunQueue
from paxos.machine._command_timer cimport command_timer_use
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
SLICE_NS = 10_000_000

cdef object NO_READS = deque()      # a shared, always empty stand-in for the queues, because most groups have no reads
cdef object NO_RESULT = object()
cdef object PLAIN_READ_BATCH = statemachine.StateMachine.read_batch

cdef enum:
    EXTRA_SLICE_FACTOR = 4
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
    cdef object count, reader
    cdef bint single
    cdef readonly bint same_state
    cdef readonly ReadProgress progress


@cython.final
cdef class ReadProgress:
    """See the stub _reads.pyi. As an iterator, it gives the next queries, up to `end` or until the time `until`."""

    cdef object queries
    cdef list answers
    cdef Meter meter
    cdef Py_ssize_t first, taken, end       # indexes of queries; the present time slice began with `first`
    cdef Py_ssize_t size                    # of the answers, in bytes
    cdef int64_t until, yielded_at
    cdef readonly int64_t position, paused_at

    def __iter__(self):
        return self

    def __next__(self):
        if self.taken >= self.end or self.is_out_of_time():
            raise StopIteration
        self.taken += 1
        return self.queries[self.taken - 1]

    cdef bint is_out_of_time(self) noexcept:
        return self.taken > self.first and clock_now(&self.meter.clock) >= self.until

    def restart(self):
        self.answers, self.taken, self.size = [], 0, 0


cdef int check_count(machine, answers, Py_ssize_t queries) except -1:
    if len(answers) != queries:
        raise TypeError(f"{type(machine).__name__}.read_batch returned {len(answers)} answers to {queries} queries")
    return 0


cdef class WaitingReads(QueuedWork):
    """See the stub _reads.pyi."""

    cdef readonly object _engine, _state, _lock
    cdef public list _new, _asked
    cdef public object _ready, _barriers, _now, _timer_at
    cdef public Py_ssize_t _waiting
    cdef readonly int64_t answered
    cdef readonly Callers _callers
    cdef public RunningCall running
    cdef readonly object known, unverified
    cdef object machines, acquire, release
    cdef public int64_t slice_ns
    cdef int64_t spent              # ns that queries have taken since `answer` last began
    cdef bint must_yield            # true if no query may run before the next call of `answer`
    cdef object fresh_at            # the state contains everything that was chosen before this time; None: no such time is known
    cdef RunQueue run_queue
    cdef public object on_turn
    cdef bint has_turn              # kept until it is used, because `apply` may just run on its own thread

    def __init__(self, engine, state, machines, known, unverified, Callers callers not None, RunQueue run_queue not None):
        self._callers, self.running, self.run_queue = callers, RunningCall(), run_queue
        self._engine, self._state, self.machines, self.known, self.unverified = engine, state, machines, known, unverified
        self._lock = threading.Lock()
        self.acquire, self.release = self._lock.acquire, self._lock.release     # `with` takes twice as long
        self._new, self._asked = [], []
        self._ready = self._barriers = self._now = NO_READS
        self.slice_ns = SLICE_NS

    def submit(self, completion, queries, bint single, machine, consistency, max_staleness, timeout, bint at_once=False,
               count=None, bint same_state=True, reader=None):
        cdef bint stale = False, held, by_lease = False
        cdef int64_t leased = -1, now
        cdef Read read = Read.__new__(Read)
        if max_staleness is not None or consistency not in CONSISTENCIES:     # the usual read skips this function call
            statemachine.check_consistency(consistency, max_staleness)
        if consistency != "linearizable":
            stale, by_lease = consistency == "stale", consistency == "lease"
        now = self._engine.now()
        read.completion, read.queries, read.single, read.machine, read.count = completion, queries, single, machine, count
        read.begun, read.same_state, read.reader = now, same_state, reader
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
            held = stale and self.unverified()
            if held:
                self._hold()
            read.local = (stale and not held) or leased >= 0
            at_once = at_once and not (self._now or held or self.must_yield or self.run_queue.has_many_queries)
            at_once = at_once and (stale or 0 <= leased <= self.known())
            if not at_once:
                self.add(read, stale, leased, now)
                if (held or not stale) and (self._timer_at is None or read.deadline + TIMER_SLACK_NS < <int64_t>self._timer_at):
                    self._expire_at(read.deadline)
        finally:
            self.release()
        if at_once:
            if (result := self.result_of(read)) is not NO_RESULT:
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

    def _note_index(self, asked_at, index, list reads):
        cdef Read read
        ready = deque()
        for read in reads:
            read.moment, read.taken = self._callers.read_moment, self._callers.read_taken
            if read.queries:
                ready.append(read)
            else:
                self._barriers = self._barriers or deque()
                self._barriers.append((asked_at, index, deque((read,))))
        self._callers.read_moment = 0
        self._ready = self._ready or deque()
        self._ready.append((asked_at, index, ready))

    def ready(self):
        return bool(self._now or self._ready or self._barriers)

    def paused(self):
        if self._now and (<Read>self._now[0]).progress is not None:
            return self._now[0]
        return None

    def answer_in_turn(self):
        if self.has_turn or not (self.is_queued or self.run_queue.has_many_queries):
            self.has_turn = False
            WaitingReads.answer(self)
        elif self.ready():
            self.run_queue.add(self, False)
            if self._now:
                self.watch_deadlines()

    def run(self, until):
        if self.on_turn is not None:
            self.has_turn = True
            self.on_turn()
        return False                # `answer` pokes the group for the rest, so that its events come first

    cpdef answer(self):
        cdef int64_t last = self.answered + READS_AT_ONCE
        cdef Wakeups wakeups = None
        self.spent, self.must_yield = 0, False
        while self._barriers and self._barriers[0][1] <= self.known() and not self.must_yield:
            wakeups = self.take(self._barriers[0][2], wakeups)
            self._barriers.popleft()
        if self._now and (paused := self.paused()) is not None:
            if self._resume(paused):
                # Writes may wait for this read. So it gets as much time as others have just taken, up to a write set's slice.
                self.spent = -min(self._engine.now() - (<Read>paused).progress.yielded_at, EXTRA_SLICE_FACTOR * self.slice_ns)
                self.take(self._now, None)
            self.must_yield = True      # the instances that have waited for this read come before the next one
        while self._ready and self._ready[0][1] <= self.known():
            asked_at, _, reads = self._ready[0]
            while reads and self.answered < last and not self.must_yield:
                wakeups = self.take(self.older(reads), wakeups)
            if reads:
                break
            self._ready.popleft()
            self.fresh_at = asked_at
        while self._now and self.answered < last and not self.must_yield and not self.unverified():
            wakeups = self.take(self._now, wakeups)
        if self.must_yield and self._now:
            self.watch_deadlines()
        if self.must_yield or self.answered >= last:
            self._engine.poke()

    cdef older(self, reads):
        """Returns `reads` or the stale reads, whichever have waited longer. So neither kind starves the other."""
        if self._now and (<Read>self._now[0]).begun <= (<Read>reads[0]).begun and not self.unverified():
            return self._now
        return reads

    cdef int watch_deadlines(self) except -1:
        """Sets the timer for stale reads. They get none when they arrive, because they seldom wait."""
        soon = self._engine.now() + TIMER_SLACK_NS
        with self._lock:
            if self._timer_at is None or soon < self._timer_at:
                self._expire_at(soon)
        return 0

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
        if result is NO_RESULT:
            return None             # start a new batch of wake-ups, so that later tasks wake after this one
        return complete_in_row(wakeups, read.completion, result, None)

    cdef result_of(self, Read read):
        """Runs the queries. Returns NO_RESULT if the read has ended without a result, or is paused."""
        if read.completion.done():
            return NO_RESULT
        if (stopped := self.refusal(read.machine)) is not None:
            complete_with(read.completion, stopped)
            return NO_RESULT
        machine = self.machines[read.machine]
        cdef Meter meter = self._callers.meter
        cdef int64_t begun = clock_now(&meter.clock), now
        cdef Py_ssize_t count = len(read.queries)
        cdef bint has_ended = True
        cdef int outer = self.running.enter(-1, False)
        if meter.counts:
            command_timer_use(meter.query_timer)
        try:
            self.running.begin_queries(read.queries)
            if count > 1:
                answers = self.run_slice(read, machine, begun + self.slice_ns - self.spent)
                has_ended = len(answers) == count
            else:
                answers = machine.read_batch(read.queries) if read.reader is None else (read.reader(),)
                check_count(machine, answers, count)
            result = answers[0] if read.single else list(answers)
        except BaseException as error:
            # The error is in the query or in the state machine's read(). A read does not change the state, so the node
            # can continue.
            complete_raised(read.completion, error)
            if ends_process(error):
                self._engine.poke()     # so that the remaining reads are answered, too
                raise
            return NO_RESULT
        finally:
            self.running.leave(outer)
            if meter.counts:
                command_timer_use(None)
            now = clock_now(&meter.clock)
            meter.ran(begun, now)
            self.run_queue.note_queries(begun, now, self.slice_ns)
            self.spent += now - begun
            self.must_yield = self.spent >= self.slice_ns
            if now - begun >= meter.notable:
                ran = read.queries if read.progress is None else read.queries[read.progress.first : read.progress.taken]
                self._callers.slow_queries(read.machine, ran, begun, now)
            if has_ended and now - read.begun >= meter.limit:
                self._callers.slow_read(read, begun, now)
        if not has_ended:
            self.pause(read)
            return NO_RESULT
        self.answered += count
        return result

    cdef list run_slice(self, Read read, machine, int64_t until):
        """Runs the next queries of a read, at least one, up to the time `until`. Returns all its answers so far."""
        cdef ReadProgress progress = read.progress
        cdef Py_ssize_t count = len(read.queries), start
        if progress is None:
            progress = read.progress = ReadProgress.__new__(ReadProgress)
            progress.queries, progress.answers, progress.meter = read.queries, [], self._callers.meter
        progress.first, progress.until = progress.taken, until
        # The library's own `read_batch` only iterates, so it can stop after each query. That of a user needs a sequence.
        own = getattr(machine, "_paxos_wrapped", machine)       # see ReadGuard
        cdef bint iterates = self.running.typed or type(own).read_batch is PLAIN_READ_BATCH
        while progress.taken < count and not progress.is_out_of_time():
            start = progress.taken
            progress.end = count if read.count is None else min(start + QUERIES_PER_CHECK, count)
            if iterates:
                part = machine.read_batch(progress)
            else:
                progress.taken = progress.end
                part = machine.read_batch(read.queries[start : progress.end])
            check_count(machine, part, progress.taken - start)
            if read.count is not None:
                progress.size = read.count(progress.size, part)
            progress.answers.extend(part)
        return progress.answers

    cdef int pause(self, Read read) except -1:
        """Puts a read with unanswered queries before all others. Like a stale read, it needs no other node any more."""
        read.progress.position = self.known()
        read.progress.yielded_at = self._engine.now()
        read.progress.paused_at = read.progress.paused_at or read.progress.yielded_at
        with self._lock:            # as in `submit`, `end` must not miss the read
            if (stopped := self.refusal(read.machine)) is None:
                self._now = self._now or deque()
                self._now.appendleft(read)
                self._waiting += 1
        if stopped is not None:
            complete_with(read.completion, stopped)
        self._engine.poke()
        return 0
