"""Serves the subscriptions of remote clients by long polling. :mod:`paxos.remote.rpc.events` describes the messages.

This is like the server side of etcd's watch streams. A *feed* buffers the events of one subscription. A *channel* multiplexes all
feeds that one client has in one group. Each connection of server.py has one :class:`Channels`, and passes it the calls EVENTS.

    client -- EVENTS: feeds to add and remove --> _Channel -- attach --> Publisher of the group
                                                     |  ^                    |
    client <-- Update: the events of the feeds ------+  +--- _RemoteFeed <---+ put, wake

A channel has at most one waiting call. It answers that call when a feed has changed, when the next call arrives, or at a tick of
the timer. These last answers are heartbeats, and they also advance the cursors of feeds that got no events.

The node need not keep anything for a slow or lost client. The client has the cursor of each feed, which is its position in the
group's events. If a feed is full or the channel ends, the client subscribes again after that cursor.

``call``, ``close`` and ``end_all`` are called in the event loop. All else runs on the *applying thread*, which applies the log
and publishes the events. So the channels need no lock.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from paxos.errors import ConfigError, EventsLost, NotAvailable, Overloaded, PaxosError
from paxos.group.events.feed import Entry, Feed
from paxos.group.events.publisher import Arrival
from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.background import Background
from paxos.group.tasks.completion import Completion, complete, complete_with
from paxos.machine.topics import LONGEST_TOPIC_BYTES
from paxos.remote.rpc.events import HOLD_SECONDS, MOST_NEW_FEEDS, Added, FeedUpdate, Request, Update, read_request
from paxos.remote.server.budgets import SUBSCRIPTION_SECONDS, Account, Budget
from paxos.typed.events import names_of

#: The feeds of one connection accept no more events while they buffer this many bytes.
MOST_HELD_BYTES: Final = 32 << 20
#: Buffered bytes are reported to the connection in steps of this size. If the user is short of bytes, feeds buffer only one step.
_STEP_BYTES: Final = 1 << 15
#: A refused feed is kept until its client fetches the refusal. Beyond this many per user, a refusal ends the whole channel.
_MOST_REFUSED_FEEDS: Final = 2 * MOST_NEW_FEEDS
#: The maximum size of a call's argument, in bytes. It leaves space for the longest prefixes.
_LONGEST_REQUEST_BYTES: Final = 2 * MOST_NEW_FEEDS * LONGEST_TOPIC_BYTES
#: Seconds for which a node may be without a leader before its client should try another node. Checks are a second apart.
_LEADERLESS_SECONDS: Final = 0.5
#: The timeout of the read that starts a feed, in seconds.
_START_SECONDS: Final = 2.0
#: Each idle channel gets an answer within this many ticks. Its client then removes the feeds that were closed.
_IDLE_TICKS: Final = 20
#: Once a result has this many bytes, no further feed adds its events.
_RESULT_BYTES: Final = 4 << 20
#: The bytes of a reference to an event that several feeds share, in memory or in a result.
_REFERENCE_BYTES: Final = 8
#: The errors that concern only one feed. All others end its channel.
_OF_ONE_FEED: Final = EventsLost, Overloaded, ConfigError, TypeError


class Channels:
    """The channels of one connection. ``background`` is the node's. ``here``: the connection runs on the applying thread.

    ``budget`` is the node's budget of subscriptions. ``on_growth`` is called when ``memory_bytes`` has grown by a step.
    """

    def __init__(
        self, background: Background, here: bool, budget: Budget, account: Account, on_growth: Callable[[], None]
    ) -> None:
        self.budget, self.account, self._on_growth = budget, account, on_growth
        self.background = background
        self._here = here
        self.by_id: dict[int, _Channel] = {}
        #: The bytes of the events in all feeds, as if no feeds shared an event.
        self.queued_bytes = 0
        #: An upper bound for the memory that these events really use.
        self.memory_bytes = 0
        self._last_entries: Sequence[Entry] = ()  # the events that were last added to a feed
        self._closed = False
        self._ticking = False  # whether `_tick` will be called
        self._ticks = 0

    def call(self, group: GroupRuntime, reply: Completion, data: bytes) -> None:
        """Begins a call. Raises the errors that can be detected immediately."""
        if len(data) > _LONGEST_REQUEST_BYTES:
            raise ConfigError(f"the argument has {len(data):,} bytes, but the limit is {_LONGEST_REQUEST_BYTES:,}")
        try:
            request = read_request(data)
        except (msgspec.DecodeError, ValueError) as error:
            raise ConfigError(f"the argument {data!r:.100} is not valid: {error}") from None
        if (refusal := group.state.refusal(None, "subscribe")) is not None:
            raise refusal
        self.account.add_estimated_work(len(request.added) * SUBSCRIPTION_SECONDS)
        self._on_applying_thread(partial(self._dispatch, group, reply, request, group.publisher.arrival()))

    def _on_applying_thread(self, call: Callable[[], None]) -> None:
        if self._here:
            call()
        else:
            self.background.soon(call)

    def _dispatch(self, group: GroupRuntime, reply: Completion, request: Request, arrival: Arrival) -> None:
        channel = self.by_id.get(request.channel)
        if request.first and not self._closed:
            if channel is not None:
                channel.end(NotAvailable("the client has begun this channel again"))
            channel = self.by_id[request.channel] = _Channel(self, request.channel, group)
        if channel is None or channel.group is not group:
            complete_with(reply, NotAvailable("this node has ended the channel: begin it again"))
        else:
            channel.handle_request(reply, request, arrival)

    def add_event_bytes(self, entries: Sequence[Entry], size: int) -> None:
        """Accounts for events added to a feed. Events shared with the previous feed cost only their references."""
        before = self.memory_bytes
        self.queued_bytes += size
        self.memory_bytes += _REFERENCE_BYTES * len(entries) if entries == self._last_entries else size
        self._last_entries = entries
        if self.memory_bytes // _STEP_BYTES > before // _STEP_BYTES:
            self._on_growth()

    def release_event_bytes(self, size: int) -> None:
        """Subtracts the bytes that have left a feed."""
        self.queued_bytes -= size
        self._last_entries = ()
        if self.memory_bytes > self.queued_bytes:
            self.memory_bytes = self.queued_bytes

    def schedule_tick(self) -> None:
        """Call this when a channel leaves a call waiting for an update."""
        if not self._ticking:
            self._ticking = True
            self.background.later(HOLD_SECONDS, self._tick)

    def _tick(self) -> None:
        """Answers at least one call, to show the client that this node works. Other idle channels wait at almost no cost."""
        self._ticking = False
        self._ticks += 1
        waiting = [channel for channel in self.by_id.values() if channel.has_waiting_call]
        # The channels take turns. Each one has its turn once in `phases` ticks.
        phases = min(len(waiting), _IDLE_TICKS)
        for index, channel in enumerate(waiting):
            channel.answer_if_due(has_turn=(index + self._ticks) % phases == 0)
        if waiting:
            self.schedule_tick()

    def close(self) -> None:
        """Ends all channels, because the connection has ended."""
        self._closed = True
        self._on_growth = lambda: None  # ends the cycle of references
        self.end_all()

    def end_all(self) -> None:
        """Ends the present channels. They must not outlast the authentication that has begun them."""
        self._on_applying_thread(self._end_all)

    def _end_all(self) -> None:
        for channel in list(self.by_id.values()):
            channel.end(NotAvailable("the connection or its authentication has ended"))


class _RemoteFeed(Feed):
    """A feed whose subscriber is a channel."""

    __slots__ = ("_changed", "_owner", "id")

    def __init__(self, added: Added, owner: Channels, changed: Callable[[_RemoteFeed], None]) -> None:
        super().__init__(added.prefix, added.machine, added.after, _LEADERLESS_SECONDS)
        self.id, self._owner, self._changed = added.id, owner, changed

    @property
    def full(self) -> bool:
        used = self._owner.memory_bytes
        if super().full or used >= MOST_HELD_BYTES:
            return True
        return used >= _STEP_BYTES and self._owner.account.share.short_of_bytes

    def put(self, entries: Sequence[Entry], size: int, number: int) -> None:
        super().put(entries, size, number)
        self._owner.add_event_bytes(entries, size)

    def take_all(self) -> list[Entry]:
        self._owner.release_event_bytes(self._put - self._taken)
        return super().take_all()

    def wake(self) -> None:
        if not self.closed:
            self._changed(self)


class _Channel:
    """The feeds of one client in one group. Use it on the applying thread only."""

    def __init__(self, owner: Channels, id_: int, group: GroupRuntime) -> None:
        self._owner, self._id = owner, id_
        self.group = group
        self._share = owner.account.share
        self._weight = 0  # the number of subscriptions that the feeds count as
        self._charged = 0  # the amount that is charged to the budget
        self._feeds: dict[int, _RemoteFeed] = {}
        self._changed: OrderedDict[_RemoteFeed, None] = OrderedDict()  # in order, so that each feed gets its turn
        self._reply: Completion | None = None  # the completion of the pending call
        self._sent_number = 0  # the last `Update.number` sent to the client
        self._error: BaseException | None = None  # the error to report to the next call
        self._update_scheduled = False  # whether `_send_update` will be called

    def handle_request(self, reply: Completion, request: Request, arrival: Arrival) -> None:
        """Adds and removes feeds as the call requests. Then answers the call, or holds it until there is an update."""
        if self._reply is not None:
            self._answer()
        self._reply = reply
        for id_ in request.removed:
            self._remove_feed(id_)
        try:
            if self._error is None:
                for added in request.added:
                    self._add_feed(added, arrival)
        except PaxosError as error:
            self._keep_first_error(error)
        if self._error is not None:
            self.end(self._error)
        elif request.first:
            classes = {id_: [*names_of(owner)] for id_, owner in self.group.publisher.classes().items()}
            self._send(Update(classes=classes))
        elif self._changed or not self._feeds:
            self._answer()
        else:
            self._owner.schedule_tick()
        if not self._feeds and not request.added:  # the client has no more use for this channel
            self._owner.by_id.pop(self._id, None)
            self._charge_weight(0)

    def _keep_first_error(self, error: BaseException) -> BaseException:
        """Records an error that ends the channel, unless there is an earlier one. Returns the one that counts."""
        if self._error is None:
            self._error = error
        return self._error

    def _charge_weight(self, weight: int) -> None:
        """Charges a change of weight to the budget. An open channel without feeds is charged as one subscription."""
        self._weight += weight
        is_open = self._owner.by_id.get(self._id) is self
        charge = max(self._weight, 1 if is_open else 0)
        self._owner.budget.add(self._share, charge - self._charged)
        self._charged = charge

    def _add_feed(self, added: Added, arrival: Arrival) -> None:
        """Adds a feed. If the user has too many, the feed begins with that error. An error that is raised ends the channel."""
        if len(added.prefix) > LONGEST_TOPIC_BYTES or added.id in self._feeds:
            raise ConfigError(f"the feed {added.id} has too long a prefix, or its id is in use")
        budget = self._owner.budget
        available = budget.available(self._share)
        refusal = budget.refusal(self._share) if available < _weight(added.prefix) else None
        if refusal and available <= -_MOST_REFUSED_FEEDS:
            raise refusal
        feed = self._feeds[added.id] = _RemoteFeed(added, self._owner, self._on_feed_changed)
        self._charge_weight(_weight(added.prefix))
        if refusal:
            feed.detach(refusal)
        else:
            feed.attach(
                lambda done, feed: self.group.publisher.attach(feed, done, _START_SECONDS, arrival, added.classes)
            )

    def _remove_feed(self, id_: int) -> None:
        if (feed := self._feeds.pop(id_, None)) is not None:
            feed.close()
            feed.take_all()
            self._charge_weight(-_weight(feed.prefix))
            self._changed.pop(feed, None)

    def _on_feed_changed(self, feed: _RemoteFeed) -> None:
        """Queues a feed that has new events or was detached, and schedules the answer to the waiting call."""
        self._changed[feed] = None
        if feed.error is not None and not isinstance(feed.error, _OF_ONE_FEED):
            first_error = self._keep_first_error(feed.error)
            if self._reply is not None and self.group.closed:  # end it now: a closed node runs no background work
                self.end(first_error)
        if self._reply is not None and not self._update_scheduled:
            self._update_scheduled = True  # defer the answer, so that the other feeds get their events first
            self._owner.background.soon(self._send_update)

    def end(self, error: BaseException) -> None:
        """Removes the channel. A call that waits gets the error."""
        if self._owner.by_id.get(self._id) is self:
            del self._owner.by_id[self._id]
            self._charge_weight(0)
        for id_ in list(self._feeds):
            self._remove_feed(id_)
        reply, self._reply = self._reply, None
        if reply is not None:
            complete_with(reply, error)

    # -- answers

    @property
    def has_waiting_call(self) -> bool:
        """Whether a call of the client waits here."""
        return self._reply is not None

    def answer_if_due(self, has_turn: bool) -> None:
        """Answers the waiting call if the cursors of the client are out of date, or if this channel has its turn."""
        if self._reply is not None and (has_turn or self._sent_number != self.group.publisher.number):
            self._answer()

    def _send_update(self) -> None:
        self._update_scheduled = False
        if self._reply is not None and self._error is not None:
            self.end(self._error)
        elif self._reply is not None and self._changed:
            self._answer()

    def _answer(self) -> None:
        """Gives the waiting call the changes of the feeds. An event that several feeds share is sent only once."""
        update, size = Update(), 0
        indexes: dict[int, int] = {}  # the index of each event, by its number
        while self._changed and size < _RESULT_BYTES and self._error is None:
            feed, _ = self._changed.popitem(last=False)
            entries = feed.take_all()
            for entry in entries:
                number, _, _, topic, value = entry
                if number not in indexes:
                    indexes[number] = len(update.entries)
                    update.entries.append(entry)
                    size += len(topic) + len(value)
            size += _REFERENCE_BYTES * len(entries)
            update.feeds.append(_update_of(feed, entries, [indexes[entry[0]] for entry in entries]))
            if not feed.attached:
                self._remove_feed(feed.id)
        if not self._changed:  # otherwise some feeds still have unsent events below this number
            update.number = self._sent_number = self.group.publisher.number
        self._send(update)

    def _send(self, update: Update) -> None:
        reply, self._reply = self._reply, None
        assert reply is not None
        complete(reply, msgspec.msgpack.encode(update))


def _weight(prefix: bytes) -> int:
    """Returns how many subscriptions a feed counts as. Its objects take about as much memory as 1 KiB of prefix."""
    return 1 + len(prefix) // 1024


def _update_of(feed: _RemoteFeed, entries: list[Entry], indexes: list[int]) -> FeedUpdate:
    reached = feed.reached()
    error = None if feed.error is None else f"{type(feed.error).__name__} {feed.error}"
    before = entries[0][0] - 1 if entries else reached
    return FeedUpdate(feed.id, indexes, feed.origin if feed.started else "", before, reached, feed.attached, error)
