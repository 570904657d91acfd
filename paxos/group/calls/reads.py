"""Answers reads from the state machine of this node, without writing to the log.

A linearizable read may be answered after this node has applied all instances that were chosen when the read arrived.
This node asks the leader for the number of these instances, the read index. Before the leader answers, it confirms with
a quorum that it is still the leader. See ``native/protocol/_read_index.pyx``.

One such request, a *question*, covers all reads that arrived before it. Later reads wait for the next question. If the leader
answers quickly, the node asks again after each answer. Otherwise it spreads ``PIPELINED_REQUESTS`` questions over one round trip.
So with more load, each question covers more reads, and the number of questions does not grow.

``max_staleness`` limits the age of the state for a stale read. After this node has applied all instances below a read
index, its state contains everything that was chosen before the node asked for this index. So the age is measured from
the time of the question, by the clock of this node. Wrong clocks of other nodes and slow messages cannot make the state
seem newer than it is.

A read moves from ``_new`` to ``_asked``, as (time, token, reads), and then to ``_ready``, as (time, read index, reads). Stale
reads wait in ``_now``. The compiled base class in _reads.pyx takes them from the last two queues.
A *barrier* is a linearizable read without queries. It passes the other reads in ``_barriers``, because a subscription begins with
one, and the writes and lock renewals of its client wait for that.

The queries of a group run in time slices, so that other groups go on. A read that has queries left at the end of a slice is
*paused*. The answers of ``read_many`` must come from one state. So its group holds back chosen instances meanwhile, within
limits. If the state changes all the same, the read begins again (rule 20).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from paxos.errors import NotAvailable
from paxos.group.calls._reads import Read, WaitingReads
from paxos.group.calls._run_queue import RunQueue
from paxos.group.tasks.background import Background
from paxos.group.tasks.completion import complete_with
from paxos.machine.statemachine import StateMachine
from paxos.native.engine._receiver import Callers
from paxos.native.engine.engine_events import Chosen, EngineEvent

if TYPE_CHECKING:
    from paxos.group.life_cycle.group_state import GroupState
    from paxos.native.engine._node_engine import GroupEngine

LEADER_WAIT_SECONDS = 2.0  # seconds after a crash for which stale reads wait for a leader; see `Applier.unverified`
#: Cancelled reads are dropped within this many ns. Otherwise reads without a timeout would stay queued until there is a leader.
SWEEP_NS = 10 * 10**9
PIPELINED_REQUESTS = 8  # read-index requests per round trip; at most twice as many are in flight
MIN_GAP_NS = 10**6  # with a shorter gap between questions, the timers and heartbeats would cost more than they save
#: A read that first paused this many seconds ago fails if an instance waits for it. This is the default timeout of a read.
HOLD_SECONDS = 5
#: The most bytes of chosen values that wait for a paused read.
HOLD_BYTES = 16 << 20


class Reads(WaitingReads):
    """Accepts and answers the reads of one group. Its compiled base class does the work for each single read.

    ``submit`` may be called on any thread. Use all other methods on the applying thread only.

    ``known()`` returns the number of instances that this node has applied. The timers of ``background`` must also run during
    a slow ``apply``. ``tokens`` numbers the questions to the leader. These numbers must rise as long as the process runs, even
    if the group moves away and returns. The leader ignores a lower number, and repeats its old answer to an equal one (rule 20).

    While ``unverified()``, stale reads wait, because the next instances may show that the state is wrong (rule 19). All other
    reads wait for these instances anyway.

    Slow reads are reported to ``callers``. ``failed("read", start_time, queries)`` gets each read that times out.
    """

    def __init__(
        self,
        engine: GroupEngine,
        state: GroupState,
        machines: Mapping[int, StateMachine],
        known: Callable[[], int],
        background: Background,
        tokens: Iterator[int],
        callers: Callers,
        run_queue: RunQueue,
        failed: Callable[[str, int, Sequence[object]], object],
        unverified: Callable[[], bool] = bool,
    ) -> None:
        super().__init__(engine, state, machines, known, unverified, callers, run_queue)
        self._background = background
        self._tokens = tokens
        self._failed = failed
        self._token = 0  # identifies the newest read-index request
        self._gap = 0  # ns between two pipelined read-index requests
        self._poked = False  # whether the timer that ends the wait for a leader has been set
        self._deferred: list[tuple[int, int]] | None = None  # the answers of the leader that wait; see `defer`
        self._held_until = 0  # the instances below this one have waited for a paused read

    @property
    def waiting(self) -> int:
        """The number of reads without an answer. May be read on any thread."""
        return self._waiting

    def _hold(self) -> None:
        """Makes sure that stale reads do not wait for a leader for ever. The caller must hold the lock."""
        if not self._poked:
            self._poked = True
            self._background.later(LEADER_WAIT_SECONDS, self._engine.poke)

    def _ask(self) -> None:
        """Asks the leader for a read index. The caller must hold the lock."""
        now = self._engine.now()
        self._token = next(self._tokens)
        self._engine.ask_read(self._token)
        # Move the reads only after sending. Otherwise, after Ctrl-C, they could all wait for a request that was never sent.
        if self._new:
            self._asked, self._new = [*self._asked, (now, self._token, self._new)], []

    def _ask_soon(self) -> None:
        """Requests a read index for new reads, now or by timer, unless an earlier answer must arrive first. Hold the lock."""
        if not self._asked:
            self._ask()
        elif self._gap >= MIN_GAP_NS and len(self._asked) < 2 * PIPELINED_REQUESTS:
            wait = self._asked[-1][0] + self._gap - self._engine.now()
            if wait > 0:
                self._background.later(wait / 1e9, partial(self._ask_after, self._token))
            else:
                self._ask()

    def _ask_after(self, token: int) -> None:
        with self._lock:
            if self._new and token == self._token:
                self._ask()

    def wake_leader(self) -> None:
        """Ends the sleep of the group, without a write to the log."""
        with self._lock:
            self._ask()

    def again(self) -> None:
        """Resends the newest read-index request. Call this after the bootstrap, because no node could answer earlier."""
        with self._lock:
            if self._asked:
                self._engine.ask_read(self._token)

    def readable(self, index: int, token: int) -> None:
        """Handles the leader's answer to question ``token``. That answer is also valid for all earlier questions.

        The reads that wait for this answer can be answered after this node has applied all instances below ``index``.
        """
        if self._deferred is not None:
            self._deferred.append((index, token))
            return
        with self._lock:
            while self._asked and self._asked[0][1] <= token:
                asked_at, _, reads = self._asked[0]
                self._gap = (self._engine.now() - asked_at) // PIPELINED_REQUESTS
                self._note_index(asked_at, index, reads)
                del self._asked[0]
            if self._new:
                self._ask_soon()

    def defer(self, defers: bool) -> None:
        """Holds back the answers of the leader, or handles those that were held back."""
        answers, self._deferred = self._deferred or [], [] if defers else None
        for index, token in answers:
            self.readable(index, token)
            self._engine.poke()

    def index(self) -> int:
        """Returns the read index of the barrier that is being answered."""
        return self._barriers[0][1]

    # -- a paused read

    def holds_back(self, read: Read, events: Iterable[EngineEvent]) -> bool:
        """Returns whether the events of the group must wait for its paused read. Ends a read that has held them too long."""
        chosen = [event for event in events if type(event) is Chosen]
        if not (chosen and read.same_state):
            return False
        if self._engine.now() - read.progress.paused_at >= HOLD_SECONDS * 10**9:
            self._end_paused(read, f"took more than {HOLD_SECONDS} s, and writes had to wait for them")
            return False
        self._held_until = chosen[-1].instance + 1
        return sum([sum(map(len, values)) for event in chosen for _, values in event.runs]) <= HOLD_BYTES

    def gives_way(self, events: Iterable[EngineEvent]) -> bool:
        """Returns whether all reads must wait, because an ended read has held back some of these events."""
        first = next((event for event in events if type(event) is Chosen), None)
        return first is not None and first.instance < self._held_until and self.paused() is None

    def _resume(self, read: Read) -> bool:
        """Prepares the next time slice of the paused read, or ends the read. Returns whether it goes on."""
        if read.deadline <= self._engine.now():
            self._end_paused(read, "did not end within its timeout")
            return False
        if (known := self.known()) != read.progress.position:
            if known < read.progress.position or self.unverified():
                self._end_paused(read, "were interrupted, because this node builds its state again")
                return False
            if read.same_state:
                read.progress.restart()
        return True

    def _end_paused(self, read: Read, why: str) -> None:
        with self._lock:
            if self.paused() is not read:  # another thread has called `end`
                return
            self._now.popleft()
            self._waiting -= 1
        text = f"the {len(read.queries)} queries of this read {why}; nothing was read. Try again with fewer queries at once"
        complete_with(read.completion, NotAvailable(text))
        self._failed("read", read.begun, read.queries)

    # -- time limits

    def _expire_at(self, deadline: int) -> None:
        """Sets the timer. The caller must hold the lock."""
        now = self._engine.now()
        self._timer_at = at = min(deadline, now + SWEEP_NS)
        self._background.later(max(at - now, 0) / 1e9, lambda: self._expire(at))

    def _non_stale_reads(self) -> list[Read]:
        """Returns the reads that wait for the leader, or for chosen values. The caller must hold the lock."""
        return [*self._new, *(read for _, _, reads in (*self._asked, *self._ready, *self._barriers) for read in reads)]

    def _expire(self, timer: int) -> None:
        """Ends the reads whose deadline has passed, forgets cancelled ones, and sets the timer for the next deadline."""
        if timer != self._timer_at:
            return  # another timer has replaced this one, and handles all reads
        now = self._engine.now()
        self.end_late(now)
        late: list[Read] = []
        with self._lock:
            waiting = self._non_stale_reads()
        cancelled = {read for read in waiting if read.completion.done()}  # `done` of a client's read may send replies

        def keep_live(reads: list[Read]) -> list[Read]:
            late.extend(read for read in reads if read.deadline <= now or read in cancelled)
            return [read for read in reads if read.deadline > now and read not in cancelled]

        with self._lock:
            self._new = keep_live(self._new)
            self._asked = [(at, token, left) for at, token, reads in self._asked if (left := keep_live(reads))]
            if self._new:
                self._ask_soon()
            self._ready, self._barriers = (
                deque((at, index, deque(left)) for at, index, reads in queue if (left := keep_live(list(reads))))
                for queue in (self._ready, self._barriers)
            )
            self._waiting -= len(late)
            left = [*self._now, *self._non_stale_reads()]
            self._timer_at = None
            if left:
                self._expire_at(min(read.deadline for read in left))
        for read in late:
            complete_with(
                read.completion,
                self._state.explain(
                    NotAvailable(
                        "no leader has confirmed the read in time, or this node is busy or has not caught up; nothing was "
                        "read. Try again, or try another node. A read with consistency='stale' needs no other node, "
                        "unless its client has seen a newer value at the leader"
                    )
                ),
            )
            if read not in cancelled:
                self._failed("read", read.begun, read.queries)

    def end_late(self, now: int) -> None:
        """Ends stale reads whose deadline has passed. Those that only wait while ``apply`` runs have no timer."""
        with self._lock:
            late = [read for read in self._now if read.deadline <= now]
            if late:
                self._now = deque(read for read in self._now if read.deadline > now)
                self._waiting -= len(late)
        for read in late:
            complete_with(
                read.completion,
                self._state.explain(
                    NotAvailable(
                        "the state machine of this node was busy until the time limit of the read, or had not replayed its log; "
                        "nothing was read. Try again, or try another node"
                    )
                ),
            )
            self._failed("read", read.begun, read.queries)

    def end(self) -> None:
        """Ends all waiting reads with an error. Call this when the group stops accepting reads."""
        with self._lock:
            waiting = [*self._now, *self._non_stale_reads()]
            self._now.clear()
            self._new, self._asked = [], []
            self._ready.clear()
            self._barriers.clear()
            self._waiting = 0
        for read in waiting:
            error = self._state.refusal(read.machine, "read")
            if error is not None:
                complete_with(read.completion, error)
