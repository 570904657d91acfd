"""Serves the watched queries of a node (rule 102). :mod:`paxos.api.watches` has the side of the caller.

A caller asks for each answer with a *poll*: a linearizable read that names the last answer by its digest. If the query still has
that answer, the poll waits here. All polls with an equal query share a *watch*. A tracker knows the keys that it has read.

    poll --> linearizable read --> another answer? --yes--> the caller gets it
                                     | no       ^
                                     v          |
                                   waits --> a write set touches a key --> the watch gets its turn, and runs again

A node may *release* a poll at any time: it answers None, and the caller polls again. That is its only response to trouble, such
as a lost leader or a restore. The read of the next poll then waits, or fails, as any other.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Final

from paxos.errors import PaxosError
from paxos.group.calls._run_queue import RunQueue
from paxos.group.events.feed import Feed
from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.completion import Completion, Then, complete
from paxos.group.tasks.runner import Tasks
from paxos.group.tasks.subscriptions import WATCH_HOLD_SECONDS, answer_digest
from paxos.machine.statemachine import extension_of
from paxos.native.engine._meter import Meter
from paxos.node.cluster.extension import GroupHost

#: The part of a node's thread for its watches. They give way to calls, whose time in state machines is only a part of their work.
MOST_SHARE, LEAST_SHARE = 0.6, 0.05
CALL_FACTOR: Final = 4
#: The watches may save up so much time.
CREDIT_NS: Final = 100_000_000
#: The estimated work for an answer besides its query: the reply, and the next poll.
ANSWER_NS: Final = 75_000
_TURN_SECONDS: Final = 0.02  # the pause of watches that have used up their share
_TICK_SECONDS: Final = 1.0
#: A query runs again after so many ticks in any case, because it may read a clock in a way that nobody has noticed.
_MOST_IDLE_TICKS: Final = 60
_LEADERLESS_SECONDS: Final = 0.5  # for which polls wait at a node that follows no leader
_WAITS: Final = object()


class NodeWatches:
    """The watches of all groups of a node. They share a token bucket by fair queueing. Only ``poll`` is for any thread."""

    def __init__(self, tasks: Tasks, run_queue: RunQueue, meter: Meter) -> None:
        self._tasks, self._run_queue, self._meter = tasks, run_queue, meter
        self.by_machine: dict[tuple[GroupRuntime, int], _MachineWatches] = {}
        self._due: list[tuple[int, int, _Watch]] = []  # a heap of (used ns of its owner, arrival, watch)
        self._floor_ns = self._arrivals = self._counted_at = self._busy_ns = 0
        self._credit_ns, self._is_scheduled = 0.0, False

    def poll(
        self, group: GroupRuntime, done: Completion, machine: int, query: bytes, known: bytes, timeout: float,
        is_unwanted: Callable[[], bool] = bool,
    ) -> None:  # fmt: skip
        """Begins a poll. ``done`` gets an outcome whose digest is not ``known``, or None."""

        def read() -> object:
            if (watches := self.by_machine.get((group, machine))) is None or not watches.is_valid():
                watches = _MachineWatches(self, group, machine)
            return watches.answer(poll, query)

        poll = _Poll(done, known, is_unwanted)
        group.reads.submit(poll, (query,), True, machine, "linearizable", None, timeout, reader=read)

    def give_turn(self, watch: _Watch) -> None:
        if not watch.is_due:
            start, self._arrivals = max(watch.owner.used_ns, self._floor_ns), self._arrivals + 1
            watch.is_due, watch.owner.used_ns = True, start + watch.cost_ns()
            heappush(self._due, (start, self._arrivals, watch))
        if not self._is_scheduled:
            self._is_scheduled = True
            self._tasks.background.soon(self._run_due)

    def _run_due(self) -> None:
        now = self._tasks.now()
        passed, busy = now - self._counted_at, self._run_queue.used_ns + (self._meter.busy_at(now + 1) or 0)
        earned = max(LEAST_SHARE * passed, MOST_SHARE * passed - CALL_FACTOR * max(busy - self._busy_ns, 0))
        self._credit_ns, self._counted_at, self._busy_ns = min(self._credit_ns + earned, CREDIT_NS), now, busy
        while self._due and self._credit_ns >= 0:
            self._floor_ns, _, watch = heappop(self._due)
            self._credit_ns -= watch.cost_ns()
            self._busy_ns += watch.run_ns  # the meter will count this run, but it is no call
            watch.run_again()
        self._is_scheduled = self._credit_ns < 0
        if self._is_scheduled:
            self._tasks.background.later(_TURN_SECONDS, self._run_due)


class _Poll(Then):
    """The completion of the read of a poll."""

    def __init__(self, done: Completion, known: bytes, is_unwanted: Callable[[], bool]) -> None:
        self.passes_to, self.known, self.is_unwanted, self.ticks_left = done, known, is_unwanted, 0

    def set_result(self, outcome: object, /) -> None:
        if outcome is not _WAITS:
            complete(self.passes_to, None if self.is_unwanted() else outcome)


class _Watch:
    """One query, with the polls that wait for its next answer. It is also the completion of the read that runs it again."""

    def __init__(self, owner: _MachineWatches, query: bytes) -> None:
        self.owner, self.query = owner, query
        self.polls: dict[_Poll, None] = {}
        self.outcome: bytes | None = None  # it may be large, so it stays only until the next tick
        self.digest, self.run_ns, self.idle_ticks = b"", 0, 0
        self.is_current = self.reads_context = self.is_used = self.is_due = False

    def cost_ns(self) -> int:
        return self.run_ns + ANSWER_NS * len(self.polls)

    def refresh(self) -> bytes | None:
        """Returns the present outcome of the query. Runs the query, unless that is at hand."""
        if not self.is_current or self.outcome is None:
            begun = (now := self.owner.group.engine.now)()
            self.outcome, self.reads_context = self.owner.queries.run(self, self.query)
            self.is_current, self.digest, self.run_ns = True, answer_digest(self.outcome or b""), now() - begun
            self.idle_ticks = 0
        return self.outcome

    def outdate(self) -> None:
        self.is_current = False
        if self.polls:
            self.owner.node.give_turn(self)

    def run_again(self) -> None:
        self.is_due, read = False, self.owner.group.reads.submit
        try:
            read(self, (self.query,), True, self.owner.id, "stale", None, WATCH_HOLD_SECONDS, reader=self._read)
        except PaxosError:
            self.end()

    def _read(self) -> object:
        return self.owner.is_valid() and self.refresh()

    def done(self) -> bool:
        return self.owner.watches.get(self.query) is not self

    def set_result(self, outcome: object, /) -> None:
        for poll in [poll for poll in self.polls if poll.known != self.digest]:
            del self.polls[poll]
            poll.set_result(outcome)

    def set_exception(self, error: BaseException, /) -> None:
        self.end()  # the next poll of each caller meets the error itself

    def end(self) -> None:
        if not self.done():
            del self.owner.watches[self.query]
        self.owner.queries.forget(self)
        while self.polls:
            self.polls.popitem()[0].set_result(None)


class _MachineWatches(Feed):
    """The watches of one state machine. As a feed without events, it learns when the node no longer follows the group."""

    def __init__(self, node: NodeWatches, group: GroupRuntime, id_: int) -> None:
        if (extension := extension_of(group.agreed.machines)) is None:
            raise TypeError("watch() needs a paxos.Replicated. To follow a state machine of bytes, use events()")
        super().__init__(b"\xff", id_, None, _LEADERLESS_SECONDS)  # no topic begins with this byte
        self.node, self.group, self.id, self._polls_begun, self.used_ns = node, group, id_, 0, 0
        self.watches: dict[bytes, _Watch] = {}
        self.queries = extension.QueryTracker(GroupHost(group), group.leader_work, id_, _Watch.outdate)
        node.by_machine[group, id_], publisher = self, group.publisher
        group.tasks.background.later(_TICK_SECONDS, self._tick)
        self.attach(lambda done, feed: publisher.attach(feed, done, 2 * _TICK_SECONDS, publisher.arrival()))

    def is_valid(self) -> bool:
        if self.queries.is_outdated:
            self._end()
        return not self.closed

    def answer(self, poll: _Poll, query: bytes) -> object:
        """Returns the outcome for a poll, or lets it wait. Only a first answer needs no turn."""
        watch = self.watches.get(query) or _Watch(self, query)
        watch.is_used = True
        if not poll.known and watch.reads_context:
            watch.is_current = False
        if not (poll.known and watch.digest) or (watch.is_current and watch.digest != poll.known):
            watch.refresh()
        self.watches[query] = watch
        if watch.is_current and watch.digest != poll.known:
            return watch.outcome
        self._polls_begun += 1  # polls that begin together must not all end together
        poll.ticks_left = WATCH_HOLD_SECONDS // 3 + self._polls_begun % (WATCH_HOLD_SECONDS // 2)
        watch.polls[poll] = None
        if not watch.is_current:
            self.node.give_turn(watch)
        return None if self.closed else _WAITS

    def _tick(self) -> None:
        """Releases the polls that are old or unwanted, forgets unused watches, and runs those that have read the time."""
        for watch in [*self.watches.values()] if self.is_valid() else ():
            for poll in [*watch.polls]:
                poll.ticks_left -= 1
                if poll.ticks_left <= 0 or poll.done() or poll.is_unwanted():
                    del watch.polls[poll]
                    poll.set_result(None)
            watch.idle_ticks += 1
            if not (watch.polls or watch.is_used):
                watch.end()
            elif watch.reads_context or watch.idle_ticks >= _MOST_IDLE_TICKS:
                watch.outdate()
            watch.outcome, watch.is_used = None, bool(watch.polls)
        if self.watches and not self.closed:
            self.group.tasks.background.later(_TICK_SECONDS, self._tick)
        else:
            self._end()

    def wake(self) -> None:
        if not self.attached:  # the node is cut off, or the group has failed, moved or ended
            self._end()

    def _end(self) -> None:
        if not self.closed:
            self.close()
            self.queries.close()
            del self.node.by_machine[self.group, self.id]
        for watch in [*self.watches.values()]:
            watch.end()
