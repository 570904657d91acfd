"""Answers reads from the state machine of this node, without writing to the log.

A linearizable read may be answered after this node has applied all instances that were chosen when the read arrived.
This node asks the master for the number of these instances, the read index. Before the master answers, it confirms with
a quorum that it is still the master. See ``protocol/_read_index.pyx``.

A node sends only one question to the master at a time. Each question serves all reads that arrived before it. Later
reads wait for the next question. So with more load, each question serves more reads, and the number of questions does
not grow.

``max_staleness`` limits the age of the state for a stale read. After this node has applied all instances below a read
index, its state contains everything that was chosen before the node asked for this index. So the age is measured from
the time of the question, by the clock of this node. Wrong clocks of other nodes and slow messages cannot make the state
seem newer than it is.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from paxos.alarm import ends_process
from paxos.errors import ConfigError, NotAvailable, Overloaded
from paxos.machine.statemachine import StateMachine
from paxos.tasks.background import Background
from paxos.tasks.completion import Completion, complete, complete_raised, complete_with, nanoseconds

if TYPE_CHECKING:  # clients use this module, too, and must not load the engine
    from paxos.engine._node_engine import GroupEngine
    from paxos.group.state import GroupState

__all__ = ["CONSISTENCIES", "GRACE", "Consistency", "Reads"]

#: The guarantee of a read; see :meth:`paxos.Node.read`.
Consistency: TypeAlias = Literal["linearizable", "lease", "stale"]

CONSISTENCIES = ("linearizable", "lease", "stale")
MAX_WAITING = 65536  # maximum number of waiting calls; further calls are refused
ANSWERED_AT_ONCE = 2048  # maximum number of queries to answer before the event loop can run other tasks
COUNTED_AT_ONCE = 16  # queries of a client that are answered before the size of the answers is checked
NO_READS: deque[Any] = deque()  # in place of empty queues, because most groups have no reads; it always stays empty
GRACE = 2.0  # seconds after a crash for which stale reads wait for a master; see `Applier.unproven`
TIMER_SLACK = 50_000_000  # a read may exceed its deadline by this many ns, so that several reads can share a timer


@dataclass(slots=True)
class _Read:
    """One call of read() or read_many()."""

    completion: Completion
    queries: Sequence[Any]
    single: bool
    machine: int
    deadline: int
    count: Callable[[Sequence[object]], None] | None


class Reads:
    """Accepts and answers the reads of one group.

    ``submit`` may be called on any thread. Use all other methods on the applying thread only.

    ``known()`` returns the number of instances that this node has applied. The timers of ``background`` must also run during
    a slow ``apply``. ``tokens`` numbers the questions to the master. These numbers must rise as long as the process runs, also
    if the group moves away and returns. The master ignores a lower number, and gives its old answer to an equal one (rule 20).

    While ``unproven()``, stale reads wait, because the next instances may show that the state is wrong (rule 19). All other
    reads wait for these instances anyway.
    """

    def __init__(
        self,
        engine: GroupEngine,
        state: GroupState,
        machines: Mapping[int, StateMachine],
        known: Callable[[], int],
        background: Background,
        tokens: Iterator[int],
        unproven: Callable[[], bool] = bool,
    ) -> None:
        self._engine = engine
        self._machines = machines
        self._known = known
        self._state = state
        self._background = background
        self._lock = threading.Lock()  # protects the lists of reads, and the token
        self._new: list[_Read] = []  # reads that wait for the next question to the master
        self._asked: list[_Read] = []  # reads that wait for the answer to question `_token`, sent at `_asked_at`
        # Reads that wait until this node has applied all instances below their read index. Each entry is (time of the
        # question, read index, reads).
        self._ready: deque[tuple[int, int, deque[_Read]]] = NO_READS
        self._now: deque[_Read] = NO_READS  # stale reads, which the present state can answer
        self._waiting = 0
        self._tokens = tokens
        self._token = 0
        self._asked_at = 0
        self._fresh_at: int | None = None  # the state contains everything that was chosen before this time
        self._timer_at: int | None = None
        self._unproven = unproven
        self._poked = False  # whether a timer ends the wait for a master
        self.answered = 0

    def submit(
        self,
        completion: Completion,
        queries: Sequence[Any],
        single: bool,
        machine: int,
        consistency: str,
        max_staleness: float | None,
        timeout: float,
        at_once: bool = False,
        count: Callable[[Sequence[object]], None] | None = None,
    ) -> None:
        """Accepts a read. ``completion`` later receives the answer or an error.

        ``timeout`` and ``max_staleness`` are in seconds. ``at_once`` allows an answer within this call. Set it only on
        the applying thread, between two instances. Raises the same errors as :meth:`paxos.Node.read`.

        ``count`` gets the answers in parts, as they are made. It may end the read with an error, before all take memory.
        """
        if consistency not in CONSISTENCIES:
            raise ConfigError(f"consistency={consistency!r}: use one of {', '.join(map(repr, CONSISTENCIES))}")
        if max_staleness is not None and (consistency != "stale" or not max_staleness >= 0):
            raise ConfigError(f"max_staleness={max_staleness!r} is a time in seconds, for consistency='stale' only")
        now = self._engine.now()
        read = _Read(completion, queries, single, machine, now + nanoseconds(timeout), count)
        stale = consistency == "stale" and (
            max_staleness is None or (self._fresh_at is not None and now - self._fresh_at <= max_staleness * 1e9)
        )
        with self._lock:  # `end` must find every read that is accepted here
            error = self._state.refusal(machine, "read")
            if error is not None:
                raise error
            # Check the lease before `_known`. If the lease ends after this line, `leased` is still correct for this
            # read, because the read arrived earlier.
            leased = self._engine.lease() if consistency == "lease" else -1
            held = stale and self._unproven()
            if held and not self._poked:
                self._poked = True
                self._background.later(GRACE, self._engine.poke)
            at_once = at_once and not self._now and not held and (stale or 0 <= leased <= self._known())
            if not at_once:
                if self._waiting >= MAX_WAITING:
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
                if (held or not stale) and (self._timer_at is None or read.deadline + TIMER_SLACK < self._timer_at):
                    self._expire_at(read.deadline)
        if at_once:
            self._answer(read)
        elif stale or leased >= 0:
            self._engine.poke()

    def _ask(self) -> None:
        """Asks the master for a read index. The caller must hold the lock."""
        self._asked, self._new = self._new, []
        self._asked_at = self._engine.now()
        self._token = next(self._tokens)
        self._engine.ask_read(self._token)

    def again(self) -> None:
        """Repeats the question to the master. Call this when the cluster is formed: no node could answer earlier."""
        with self._lock:
            if self._asked:
                self._engine.ask_read(self._token)

    def readable(self, index: int, token: int) -> None:
        """Handles the master's answer to question ``token``.

        The reads that wait for this answer can be answered after this node has applied all instances below ``index``.
        """
        with self._lock:
            if token != self._token or not self._asked:
                return
            self._ready = self._ready or deque()
            self._ready.append((self._asked_at, index, deque(self._asked)))
            self._asked = []
            if self._new:
                self._ask()

    def ready(self) -> bool:
        """Whether ``answer`` may have something to do."""
        return bool(self._now or self._ready)

    def answer(self) -> None:
        """Answers reads that the present state can answer, up to a limit. Do not call this while ``apply`` runs."""
        last = self.answered + ANSWERED_AT_ONCE
        while self._now and self.answered < last and not self._unproven():
            self._take(self._now)
        while self._ready and self._ready[0][1] <= self._known():
            asked_at, _, reads = self._ready[0]
            while reads and self.answered < last:
                self._take(reads)
            if reads:
                break
            self._ready.popleft()
            self._fresh_at = asked_at
        if self.answered >= last:
            self._engine.poke()

    def _take(self, reads: deque[_Read]) -> None:
        # Take one read at a time. If an exception such as Ctrl-C ends this method, later reads must not be lost.
        with self._lock:
            if not reads:
                return
            read = reads.popleft()
            self._waiting -= 1
        self._answer(read)

    def _answer(self, read: _Read) -> None:
        if read.completion.done():
            return
        stopped = self._state.refusal(read.machine, "read")
        if stopped is not None:
            complete_with(read.completion, stopped)
            return
        result: object
        try:
            if read.count is None:
                answers = self._machines[read.machine].read_batch(read.queries)
            else:
                answers = []
                for at in range(0, len(read.queries), COUNTED_AT_ONCE):
                    part = self._machines[read.machine].read_batch(read.queries[at : at + COUNTED_AT_ONCE])
                    read.count(part)
                    answers.extend(part)
            if len(answers) != len(read.queries):
                raise TypeError(
                    f"{type(self._machines[read.machine]).__name__}.read_batch returned {len(answers)} answers to "
                    f"{len(read.queries)} queries"
                )
            result = answers[0] if read.single else list(answers)
        except BaseException as error:
            # The error is in the query or in the state machine's read(). A read does not change the state, so the node
            # can continue.
            complete_raised(read.completion, error)
            if ends_process(error):
                self._engine.poke()  # so that the remaining reads are answered, too
                raise
            return
        self.answered += len(answers)
        complete(read.completion, result)

    # -- time limits

    def _expire_at(self, deadline: int) -> None:
        """Sets the timer. The caller must hold the lock."""
        self._timer_at = deadline
        self._background.later(max(deadline - self._engine.now(), 0) / 1e9, lambda: self._expire(deadline))

    def _expire(self, timer: int) -> None:
        """Ends the reads whose deadline has passed, and sets the timer for the next deadline."""
        if timer != self._timer_at:
            return  # another timer has replaced this one, and handles all reads
        now = self._engine.now()
        self.end_late(now)
        late: list[_Read] = []

        def living(reads: list[_Read]) -> list[_Read]:
            late.extend(read for read in reads if read.deadline <= now)
            return [read for read in reads if read.deadline > now]

        with self._lock:
            self._new, asked = living(self._new), living(self._asked)
            if self._asked and not asked:
                self._asked = []
                if self._new:
                    self._ask()
            else:
                self._asked = asked
            ready = [(at, index, deque(living(list(reads)))) for at, index, reads in self._ready]
            self._ready = deque(entry for entry in ready if entry[2])
            self._waiting -= len(late)
            left = [*self._now, *self._new, *self._asked, *(read for _, _, reads in self._ready for read in reads)]
            self._timer_at = None
            if left:
                self._expire_at(min(read.deadline for read in left))
        for read in late:
            complete_with(
                read.completion,
                self._state.explain(
                    NotAvailable(
                        "no master has confirmed the read in time, or this node has not caught up; nothing was read. Try "
                        "again, or try another node. A read with consistency='stale' needs no other node"
                    )
                ),
            )

    def end_late(self, now: int) -> None:
        """Ends stale reads whose deadline has passed. Most have no timer, because they only wait while ``apply`` runs."""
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

    def end(self) -> None:
        """Ends all waiting reads with an error. Call this when the group takes no reads any more."""
        with self._lock:
            waiting = [*self._now, *self._new, *self._asked, *(read for _, _, reads in self._ready for read in reads)]
            self._now.clear()
            self._new, self._asked = [], []
            self._ready.clear()
            self._waiting = 0
        for read in waiting:
            error = self._state.refusal(read.machine, "read")
            if error is not None:
                complete_with(read.completion, error)
