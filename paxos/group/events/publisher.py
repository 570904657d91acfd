"""Hands the events of a group to its subscribers on this node. This is like the watchable store of etcd (rules 48 and 49).

State machines emit events while they apply the log. Each event has a topic and a sequence number, which is the same on all nodes.
The *event log* is a part of the replicated state, and keeps the latest events. A *feed* buffers the events of one subscriber,
whose topics begin with a prefix. A *cursor* is a position in the events. It consists of a number and an *origin*, which names the
group and the history in which that number is valid. node/calls/local_group.py and remote/server/events.py attach the feeds.

    attach --> linearizable read --> waits in `_backlogged`, --> _start: gets the --> live: in `feeds`; _publish gives it
      ^                              if it is far behind         past events          each new event
      |                                                              |                    |
      +---- the subscriber has consumed its events ---- detached <---+--------------------+  full, or an error

The read ensures that this node has reached the feed's cursor, even if another node issued that cursor. ``_start`` runs between
two instances, on the thread that applies the log. So no event is lost or repeated between the past events and the new ones. New
events bypass the event log, so a feed of a quiet topic loses no events, however busy the other topics are.

Waiting subscribers cause no extra messages between the nodes. The group relies on the usual liveness check of its leader.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from paxos.errors import ConfigError, EventsLost, NotAvailable, PaxosError, group_title
from paxos.group.applying.applier import Applier
from paxos.group.calls.reads import Reads
from paxos.group.events.cursors import cursor_text, origin_of, same_group
from paxos.group.events.feed import EVENT_OVERHEAD_BYTES, FEED_BYTES, Entry, Feed, size_of
from paxos.group.life_cycle.group_state import GroupState
from paxos.group.members.leadership import Leadership
from paxos.group.tasks.background import Background
from paxos.group.tasks.completion import Completion, complete_with
from paxos.group.tasks.runner import Future, run_call
from paxos.machine.choice import Choice
from paxos.machine.statemachine import NoMachine, unwrapped
from paxos.native.engine._node_engine import GroupEngine

_START_AGAIN: Final = "Read the state again with with_cursor=True, and subscribe after the cursor of that read"
#: A feed that must scan more events than this is queued for a time slice. After a restart, a thousand feeds may arrive at once.
_FEW_EVENTS: Final = 100
#: One time slice scans about this many events. The node then does its other work for `_PAUSE_SECONDS`.
_SLICE_EVENTS: Final = 20_000
_PAUSE_SECONDS: Final = 0.001
#: Up to this many different prefix lengths, a publisher tries them all without first examining the topics.
_FEW_LENGTHS: Final = 8
#: The positions in an ``Entry``. It is a plain tuple, because one is made for each event.
_NUMBER_INDEX: Final = 0
_MACHINE_INDEX: Final = 2
_TOPIC_INDEX: Final = 3
_VALUE_INDEX: Final = 4


class Arrival(NamedTuple):
    """The state of a group on this node when a subscription arrives."""

    chosen: int
    """The number of instances that this node knows to be chosen."""
    ended: int
    """The number of proposals of this process that have ended."""


class Publisher:
    """The subscribers of one group. ``arrival`` and ``attach`` may be called on any thread.

    Use all other methods on the applying thread only. The callbacks of ``background`` must run between two instances.
    """

    # A node may have thousands of groups, and most of them have no subscribers.
    __slots__ = (
        "_applied_at_check",
        "_applier",
        "_background",
        "_backlogged",
        "_by_prefix",
        "_choice",
        "_engine",
        "_history",
        "_leadership",
        "_lengths",
        "_log",
        "_on_feeds",
        "_origin",
        "_reads",
        "_stalled_since",
        "_state",
        "checks",
        "feeds",
        "number",
    )  # fmt: skip

    def __init__(
        self,
        engine: GroupEngine,
        applier: Applier,
        reads: Reads,
        leadership: Leadership,
        choice: Choice,
        background: Background,
    ) -> None:
        self._engine, self._applier, self._reads, self._leadership = engine, applier, reads, leadership
        self._choice, self._background = choice, background
        self._state: GroupState = applier.state
        self._log = applier.machines.system.events
        #: The feeds that get each new event, with the id of the state machine that they want.
        self.feeds: dict[Feed, int | None] = {}
        #: All ``feeds`` have received their events up to this number.
        self.number = 0
        self._on_feeds: Callable[[], object] | None = None
        #: Rises every second, unless the applying thread is blocked.
        self.checks = 0
        self._by_prefix: dict[bytes, dict[Feed, int | None]] = {}
        self._lengths: dict[int, int] = {}  # how many of the keys of `_by_prefix` have each length
        # The feeds that wait for a time slice. None: no call of `_run_slice` is scheduled.
        self._backlogged: deque[tuple[Feed, Future[None]]] | None = None
        self._history: object = None  # the inputs from which `_origin` was computed
        self._origin = ""
        self._applied_at_check = -1  # the last applied instance at the last check
        self._stalled_since: int | None = None

    # -- cursors

    def origin(self) -> str:
        """Returns the origin of the cursors of the present state.

        A node may have applied a value before the cluster has skipped it. That node numbered the later events differently, so
        each skip changes the origin.
        """
        system, node = self._applier.machines.system, self._engine.node
        bootstrapped, epoch, skips = node.bootstrapped(), system.agreed.epoch, len(system.skipped)
        history = bootstrapped, epoch, skips
        if history != self._history:
            self._history = history
            self._origin = origin_of(self._state.name, (node.cluster_token() if bootstrapped else "", epoch, skips))
        return self._origin

    def cursor(self) -> str:
        """Returns the cursor of the present state. Call this between two instances."""
        return cursor_text(self.origin(), self._log.end)

    def classes(self) -> dict[int, type]:
        """Returns the classes of the typed state machines, by their ids."""
        owners = {id_: machine.commands_of for id_, machine in self._applier.by_id.items()}
        return {id_: owner for id_, owner in owners.items() if owner is not None}

    # -- the start of a feed

    def arrival(self) -> Arrival:
        """Returns the argument of ``attach`` for a subscription that arrives now."""
        submitted = self._engine.submitted()
        reported_chosen, pending, _ = self._engine.backlog()
        return Arrival(max(reported_chosen, self._applier.applied + 1), submitted - pending)

    def attach(
        self, feed: Feed, done: Completion, timeout: float, arrival: Arrival, names: tuple[str, ...] = ()
    ) -> None:
        """Begins to fill a feed. ``done`` gets None, or the error. Errors that are already certain are raised directly.

        ``names`` contains the class name of the state machine, if a client has specified a class.
        """
        if (refusal := self._state.refusal(None, "subscribe")) is not None:
            raise refusal
        machine = self._choice.of_subscriber(feed.machine, names)
        first = next(iter(self._applier.by_id)) if machine is None else machine
        read: Future[object] = Future()
        # Start the coroutine before submitting the read. Only then does it resume inside the read, on the applying thread.
        run_call(self._admit(read, feed, machine, arrival), done)
        self._reads.submit(read, (), False, first, "linearizable", None, timeout)

    async def _admit(self, read: Future[object], feed: Feed, machine: int | None, arrival: Arrival) -> None:
        try:
            await read
        except NotAvailable:
            if self._state.serves:  # replace the read's error, whose advice does not suit a subscriber
                raise self._cut_off_error() from None
            raise
        if self._events_to_scan(feed) > _FEW_EVENTS:
            if self._backlogged is None:
                self._backlogged = deque()
                self._background.soon(self._run_slice)
            admitted: Future[None] = Future()
            self._backlogged.append((feed, admitted))
            await admitted
        self._start(feed, machine, arrival)

    def _cut_off_error(self) -> PaxosError:
        return self._state.explain(
            NotAvailable(
                "this node has no leader, or does not catch up with it. So it cannot tell the next event. No event was "
                "lost: go on with this subscription, or subscribe at another node after its cursor"
            )
        )

    def _events_to_scan(self, feed: Feed) -> int:
        """Returns the number of events that must be searched to start this feed."""
        number = feed.reached()
        return self._log.end - number if feed.origin and self._log.begin <= number <= self._log.end else 0

    def _run_slice(self) -> None:
        """Starts some of the feeds that are far behind. ``set_result`` resumes ``_admit``, which does the work at once."""
        if not self._backlogged:
            self._backlogged = None
            return
        searched = 0
        try:
            while self._backlogged and searched < _SLICE_EVENTS:
                feed, admitted = self._backlogged.popleft()
                if not admitted.done():
                    searched += _FEW_EVENTS + self._events_to_scan(feed)
                    admitted.set_result(None)
        finally:  # the pause begins after the work; otherwise the next time slice would be due at once
            self._background.later(_PAUSE_SECONDS, self._run_slice)

    def _start(self, feed: Feed, machine: int | None, arrival: Arrival) -> None:
        """Gives a feed its past events. If they all fit, the feed becomes live. Otherwise it is detached."""
        if any(isinstance(unwrapped(each), NoMachine) for each in self._applier.by_id.values()):
            raise ConfigError(NoMachine.WHY)
        self._publish()  # first bring the live feeds up to date, so that this feed gets no event twice
        number = self._checked_number(feed) if feed.origin else self._present_number(arrival)
        feed.start(self.origin(), number, self.classes().get)
        if feed.full:  # the feeds of a client share a budget
            feed.detach()
            return
        entries = []
        size = 0
        prefix = feed.prefix
        for entry in self._log.after(number):
            if entry[_TOPIC_INDEX].startswith(prefix) and machine in (None, entry[_MACHINE_INDEX]):
                entries.append(entry)
                size += len(entry[_TOPIC_INDEX]) + len(entry[_VALUE_INDEX]) + EVENT_OVERHEAD_BYTES
                if size >= FEED_BYTES:
                    feed.put(entries, size, entry[_NUMBER_INDEX])
                    feed.detach()
                    return
        feed.put(entries, size, self._log.end)
        self._add(feed, machine)
        feed.wake()

    def _present_number(self, arrival: Arrival) -> int:
        """Returns the number after which a feed without a cursor begins. Raises EventsLost.

        Starting at the read index excludes all commands that returned before the subscription. But a later write of this node may
        overtake the read, and the writer expects its events. So after a write, the feed begins no later than ``arrival.chosen``.
        """
        index = self._reads.index()
        has_written = self._engine.submitted() > arrival.ended
        if (number := self._log.end_before(min(arrival.chosen, index) if has_written else index)) is not None:
            return number
        raise EventsLost(
            f"{group_title(self._state.name)} has emitted more events than it keeps while this subscription began: try again"
        )

    def _checked_number(self, feed: Feed) -> int:
        """Returns the number in the cursor of a feed. Raises ConfigError or EventsLost."""
        log, group = self._log, group_title(self._state.name)
        number = feed.reached()
        cursor = cursor_text(feed.origin, number)
        if not same_group(feed.origin, self.origin()):
            raise ConfigError(
                f"the cursor {cursor!r} belongs to another group than {group}. Keep a cursor for each group"
            )
        if feed.origin != self.origin() or number > log.end:
            raise EventsLost(
                f"the cursor {cursor!r} is of another epoch of {group}, or of another cluster. A restore, a recovery, a drop "
                f"and a skipped value end all cursors. {_START_AGAIN}"
            )
        if number < log.begin:
            raise EventsLost(
                f"{group} no longer has {log.begin - number:,} events after the cursor {cursor!r}, because it keeps only "
                f"{log.limit:,} bytes of events, and none from before a purge. {_START_AGAIN}. admin.set_event_limit() gives "
                "subscribers more time"
            )
        return number

    def _add(self, feed: Feed, machine: int | None) -> None:
        if not self.feeds:
            self.number = self._log.end
            self._stalled_since = None
            self._log.listen(lambda: self._background.soon(self._publish))
        self.feeds[feed] = machine
        if len(self.feeds) == 1:
            self.update_wakeup_delay()
        if feed.prefix not in self._by_prefix:
            self._by_prefix[feed.prefix] = {}
            self._lengths[len(feed.prefix)] = self._lengths.get(len(feed.prefix), 0) + 1
        self._by_prefix[feed.prefix][feed] = machine
        feed.follow(self)

    def _remove(self, feed: Feed, error: BaseException | None = None) -> None:
        prefix = feed.prefix
        del self.feeds[feed], self._by_prefix[prefix][feed]
        if not self._by_prefix[prefix]:
            del self._by_prefix[prefix]
            self._lengths[len(prefix)] -= 1
            if not self._lengths[len(prefix)]:
                del self._lengths[len(prefix)]
        if not self.feeds:
            self._log.listen(None)
            self.update_wakeup_delay()
        feed.detach(error)

    def update_wakeup_delay(self) -> None:
        """Lets a follower apply instances in larger batches, unless that would delay a subscriber."""
        if self._applier.marked is not None:
            self._engine.deliver_to_disk(not self.feeds)
        elif self._on_feeds is not None:
            self._on_feeds()

    def watch_feeds(self, call: Callable[[], object]) -> None:
        """Calls ``call`` when the first feed has come, and when the last one has left."""
        self._on_feeds = call

    # -- new events

    def _publish(self) -> None:
        """Gives the new events to the feeds of their topics. The work for an event does not depend on feeds of other topics."""
        if not self.feeds or not self._state.serves:  # after a failure, the event log may hold a half-applied instance
            return
        unpublished = self._log.take_unpublished()
        if unpublished is None or next(iter(self.feeds)).origin != self.origin():
            for feed in list(self.feeds):  # each subscriber reattaches, which validates its cursor again
                self._remove(feed)
            return
        # Cut each topic to each length that some prefix has, and look the result up.
        matched: dict[bytes, list[Entry]] = {}
        for length in self._useful_lengths(unpublished):
            for entry in unpublished:
                prefix = entry[_TOPIC_INDEX][:length]
                if prefix in self._by_prefix and len(prefix) == length:
                    matched.setdefault(prefix, []).append(entry)
        end = self.number + len(unpublished)
        for prefix, entries in matched.items():
            size = size_of(entries)
            for feed, machine in list(self._by_prefix[prefix].items()):
                if feed.closed or feed.full:
                    self._remove(feed)
                elif machine is None:
                    feed.put(entries, size, end)
                    feed.wake()
                elif own := [entry for entry in entries if entry[_MACHINE_INDEX] == machine]:
                    feed.put(own, size_of(own), end)
                    feed.wake()
        self.number = end

    def _useful_lengths(self, unpublished: list[Entry]) -> Iterable[int]:
        """Returns the prefix lengths that can match these entries. A client could subscribe to thousands of overlong prefixes."""
        if len(self._lengths) <= _FEW_LENGTHS:
            return self._lengths
        return [
            n
            for n in range(max([len(entry[_TOPIC_INDEX]) for entry in unpublished], default=0) + 1)
            if n in self._lengths
        ]

    # -- the end of feeds

    def check(self) -> None:
        """Call this once a second while there are feeds. It removes closed feeds, and detects whether this node is cut off."""
        now, applied = self._engine.now(), self._applier.applied
        follows_leader = False
        if self._leadership.now is not None:
            reported_chosen, _, _ = self._engine.backlog()
            follows_leader = reported_chosen <= applied + 1
        if follows_leader or applied != self._applied_at_check:
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = now
        self._applied_at_check = applied
        self.checks += 1
        stalled = 0.0 if self._stalled_since is None else (now - self._stalled_since) / 1e9
        for feed in [feed for feed in self.feeds if feed.closed or feed.timeout < stalled]:
            self._remove(feed, self._cut_off_error())

    def end(self) -> None:
        """Ends all feeds with an error. Call this when the group stops accepting calls."""
        for feed in list(self.feeds):
            self._remove(feed, self._state.refusal(None, "subscribe"))
        while self._backlogged and (refusal := self._state.refusal(None, "subscribe")) is not None:
            complete_with(self._backlogged.popleft()[1], refusal)
