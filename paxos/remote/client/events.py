"""The client's side of subscriptions to a group's events, which are like watches in etcd.

Each subscription has a *feed*: a buffer of events, with a cursor that says how far it was filled. All feeds of a client in one
group share a *channel*, which fills them by long polling. Each request tells the node which feeds to add and to remove, and each
answer brings events. :mod:`paxos.remote.rpc.events` has the messages. All objects belong to the event loop of their link.

    not open --first request--> opening --answer--> open: each answer is followed by the next long poll
        ^                          |                  |
        +-------- an error --------+------------------+  (or the last feed is removed)

**Why no event is lost or repeated.** The node's side of a channel lives on one connection. After any error, the channel forgets
that node, and ignores its late answers. It then opens again, perhaps at another node, and adds each feed with the cursor that
the feed has reached. A feed that is full leaves the channel, and its subscriber attaches it again in the same way.
A new feed has no cursor until a node has accepted it. The client's later writes wait for that; see ``Route.subscribing``.
"""

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from paxos.errors import NodeClosed, NotAvailable, Overloaded, UnknownGroup
from paxos.group.events.cursors import cursor_text
from paxos.group.events.feed import Entry, Feed, size_of
from paxos.group.tasks.completion import NOBODY, Completion, complete, copied
from paxos.group.tasks.runner import Future, run_call
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.rpc.events import HOLD_SECONDS, MOST_NEW_FEEDS, Added, FeedUpdate, Request, Update, read_update
from paxos.remote.rpc.replies import decode_error
from paxos.typed.codec.classes import type_name
from paxos.typed.events import ClassNames, loaded_class

#: Seconds within which a call must reach a node.
_REACH_SECONDS: Final = 1.0
#: Seconds before a channel restarts after an error.
_PAUSE_SECONDS: Final = 0.1
#: Seconds between two searches for closed feeds.
_SWEEP_SECONDS: Final = 1.0


def subscribe(link: ClientLink, done: Completion, group: TargetGroup, feed: Feed) -> None:
    """Attaches a feed to the channel of its group. Raises NodeClosed."""
    if link.closed:
        raise NodeClosed("this client was closed")
    key = group.name, group.id, group.moves if group.id else 0
    if key not in link.channels:
        link.channels[key] = _Channel(link, key)
    link.channels[key].add(_FeedSubscription(feed, group, link.loop.time()))
    complete(done, None)


@dataclass(slots=True, eq=False)
class _FeedSubscription:
    """A feed in a channel, with what the channel knows about its subscriber."""

    feed: Feed
    group: TargetGroup
    """The group of the subscriber's handle."""
    unserved_since: float | None
    """The loop time since which the feed has had no node. None while a node delivers its events."""

    def as_added(self, id_: int) -> Added:
        """Returns the entry of a request that adds this feed at a node, from its present cursor on."""
        feed = self.feed
        machine = feed.machine
        after = cursor_text(feed.origin, feed.reached()) if feed.origin else None
        if isinstance(machine, type):
            return Added(id_, feed.prefix, after, None, (type_name(machine),))
        return Added(id_, feed.prefix, after, machine, ())


class _Classes:
    """Finds the classes of the state machines of a node in this process. Any thread may call it."""

    def __init__(self, names: dict[int, Any]) -> None:
        self._names: dict[int, ClassNames] = names
        self._found: dict[int, type] = {}

    def __call__(self, machine: int) -> type | None:
        if machine not in self._names:
            return None
        if machine not in self._found:
            self._found[machine] = loaded_class(self._names[machine])
        return self._found[machine]


class _Channel:
    """A client's feeds in one group, and their ``FeedSource``. ``key`` is the group's ``(name, id, moves)``."""

    checks = 0  # the liveness counter of a source; it never rises here, because the link watches the node

    def __init__(self, link: ClientLink, key: tuple[str, int, int]) -> None:
        self._link, self._key = link, key
        self._id = next(link.channel_ids)
        self._group = TargetGroup(*key)
        self._route = link.router.route(key[0])
        self._ids = itertools.count()
        self._subscriptions: dict[int, _FeedSubscription] = {}
        self._class_of: Callable[[int], type | None] = _Classes({})
        self._send_is_scheduled = False  # whether `_send_due` will be called
        self._swept_at = link.loop.time()
        self._forget_node()

    def _forget_node(self) -> None:
        """Forgets the node. Answers to earlier calls are ignored from now on."""
        self.number = 0  # each feed that has caught up has received its events up to this number
        self._to_add = dict.fromkeys(self._subscriptions)  # the feeds that the node does not have yet
        self._to_remove: list[int] = []  # the feeds that the node still has to remove
        self._calls: set[Future[bytes]] = set()  # the replies of the calls in flight
        self._opening_call: Call | None = None  # the first call; the later ones must use its connection
        self._is_open = False  # whether the node has answered that call

    def add(self, subscription: _FeedSubscription) -> None:
        id_ = next(self._ids)
        self._subscriptions[id_] = subscription
        self._to_add[id_] = None
        if not subscription.feed.origin:
            self._route.subscribing[subscription] = None
        if not self._send_is_scheduled:  # the feeds of one iteration of the event loop share a call
            self._send_is_scheduled = True
            self._link.loop.call_soon(self._send_due)

    def _remove(self, id_: int, error: BaseException | None = None, *, at_node: bool = True) -> None:
        """Detaches a feed. Its subscriber gets ``error``, if there is one. ``at_node``: the node must be told."""
        if id_ in self._to_add:
            del self._to_add[id_]
        elif at_node:
            self._to_remove.append(id_)
        (subscription := self._subscriptions.pop(id_)).feed.detach(error)
        self._route.end_subscribing(subscription)

    # -- calls

    def _send_due(self) -> None:
        self._send_is_scheduled = False
        self._send()

    def _send(self) -> None:
        """Sends a call, unless an earlier call is still pending at the node and there is nothing new to ask."""
        now = self._link.loop.time()
        if now >= self._swept_at + _SWEEP_SECONDS:
            self._swept_at = now
            for id_ in [id_ for id_, subscription in self._subscriptions.items() if subscription.feed.closed]:
                self._remove(id_)
        can_add_feeds = self._is_open and bool(self._to_add)
        if self._calls and not can_add_feeds:
            return
        if not self._subscriptions and not self._is_open:
            if self._link.channels.get(self._key) is self:
                del self._link.channels[self._key]
            return
        ids = [*itertools.islice(self._to_add, MOST_NEW_FEEDS)]
        request = Request(
            self._id, not self._is_open, [self._subscriptions[id_].as_added(id_) for id_ in ids], self._to_remove
        )
        for id_ in ids:
            del self._to_add[id_]
        self._to_remove = []
        reply: Future[bytes] = Future()
        words, on = (msgspec.msgpack.encode(request),), self._opening_call and self._opening_call.session
        call = Call(reply, self._group, "EVENTS", _REACH_SECONDS, words, Kind.POLL, hold=HOLD_SECONDS, on=on)
        if self._opening_call is None:
            self._opening_call = call
        self._calls.add(reply)
        if not self._subscriptions:  # the node ends a channel without feeds, so the next feed must begin a new one
            self._forget_node()
            self._send()  # this sends nothing, and removes the channel from the link
        self._link.begin(call)
        run_call(self._receive(reply), NOBODY)

    async def _receive(self, reply: Future[bytes]) -> None:
        try:
            data = await reply
        except Exception as error:
            if reply in self._calls:
                self._restart_after(error)
            return
        if reply not in self._calls:  # the channel has forgotten that node meanwhile
            return
        try:
            self._apply_update(read_update(data))
        except (msgspec.DecodeError, ValueError, IndexError, TypeError) as error:
            self._restart_after(NotAvailable(f"a node has sent events that cannot be read: {error}"))
            return
        self._calls.remove(reply)
        self._is_open = True
        self._send()  # at once: if the link has switched nodes, the old connection closes when it has no call

    def _apply_update(self, update: Update) -> None:
        if update.classes is not None:
            self._class_of = _Classes(update.classes)
        for each in update.feeds:
            if (subscription := self._subscriptions.get(each.id)) is not None:
                self._fill_feed(subscription, each, [update.entries[index] for index in each.events])
        self.number = max(self.number, update.number)

    def _fill_feed(self, subscription: _FeedSubscription, update: FeedUpdate, entries: list[Entry]) -> None:
        feed = subscription.feed
        if feed.closed or feed.full:
            self._remove(update.id)
            return
        if update.origin:  # the node has accepted the feed
            if subscription.unserved_since is not None:
                subscription.unserved_since = None
                self._group.pass_on([subscription.group])
                feed.start(update.origin, update.before, self._class_of)
                self._route.end_subscribing(subscription)
            feed.put(entries, size_of(entries), update.reached)
        if update.follows:  # the feed has caught up, and gets the next events
            feed.follow(self)
            feed.wake()
        else:
            self._remove(update.id, None if update.error is None else decode_error(update.error), at_node=False)

    def _restart_after(self, error: BaseException) -> None:
        """Ends the feeds that cannot survive this error. The other feeds resubscribe, perhaps at another node."""
        now = self._link.loop.time()
        # The group that the channel has used so far is gone, but a new group may have its name.
        was_dropped = isinstance(error, UnknownGroup) and self._group.id
        for subscription in self._subscriptions.values():
            subscription.feed.unfollow()
            if subscription.unserved_since is None:
                subscription.unserved_since = now
        self._forget_node()
        is_transient = isinstance(error, NotAvailable | NodeClosed | Overloaded)
        stalls_writes = isinstance(error, Overloaded) and any(
            self._route.subscribing.values()
        )  # the node may take them
        if isinstance(error, UnknownGroup):
            self._group = TargetGroup(*self._key)
        for id_, subscription in list(self._subscriptions.items()):
            if self._link.closed:
                self._remove(id_, NodeClosed("this client was closed"))
            elif stalls_writes and subscription in self._route.subscribing:
                self._remove(id_, copied(error))
            elif is_transient:
                if (
                    subscription.unserved_since is not None
                    and now - subscription.unserved_since >= subscription.feed.timeout
                ):
                    self._remove(id_, _gave_up(error, subscription.feed.timeout))
            elif was_dropped and not subscription.group.id:
                continue  # this handle knows only the name, so its feed tries the new group
            else:
                self._remove(id_, copied(error))
        if self._link.closed:
            self._send()  # no feed is left, so this removes the channel from the link
        elif not self._send_is_scheduled:
            self._send_is_scheduled = True
            self._link.later(_PAUSE_SECONDS, self._send_due)


def _gave_up(error: BaseException, seconds: float) -> BaseException:
    return NotAvailable(
        f"no node has served this subscription for {seconds:g} s. The last attempt has ended so: {error}"
    )
