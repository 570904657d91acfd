"""The client's side of :mod:`paxos.remote.rpc.events`. All objects belong to the event loop of their link."""

from __future__ import annotations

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
from paxos.remote.client.link import Call, ClientLink, TargetGroup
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
    key = group.wire_name, group.moves if group.bound else 0
    if key not in link.channels:
        link.channels[key] = _Channel(link, key)
    link.channels[key].add(_Member(feed, group, link.loop.time()))
    complete(done, None)


@dataclass(slots=True)
class _Member:
    """A feed in a channel."""

    feed: Feed
    group: TargetGroup
    """The group of the subscriber's handle."""
    since: float | None
    """The loop time since which the feed has had no node. None while a node delivers its events."""

    def added(self, id_: int) -> Added:
        feed, machine = self.feed, self.feed.machine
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
    """A client's feeds in one group, and the source of their events. ``key`` is the group's ``(wire_name, moves)``."""

    checks = 0

    def __init__(self, link: ClientLink, key: tuple[str, int]) -> None:
        self._link, self._key = link, key
        self._id = next(link.channel_ids)
        self._group = TargetGroup(*key)
        self._ids = itertools.count()
        self._members: dict[int, _Member] = {}
        self._class_of: Callable[[int], type | None] = _Classes({})
        self._sending = False  # whether `_send` will be called
        self._swept_at = link.loop.time()
        self._reset()

    def _reset(self) -> None:
        """Forgets the node. Answers to earlier calls are ignored from now on."""
        self.number = 0
        self._added = dict.fromkeys(self._members)  # the feeds that the node does not have yet
        self._removed: list[int] = []
        self._calls: set[Future[bytes]] = set()
        self._first: Call | None = None  # the call that has begun the channel
        self._begun = False  # whether the node has answered that call

    def add(self, member: _Member) -> None:
        id_ = next(self._ids)
        self._members[id_] = member
        self._added[id_] = None
        if not self._sending:  # the feeds of one iteration of the event loop share a call
            self._sending = True
            self._link.loop.call_soon(self._send_due)

    def _remove(self, id_: int, error: BaseException | None = None, *, at_node: bool = True) -> None:
        if id_ in self._added:
            del self._added[id_]
        elif at_node:
            self._removed.append(id_)
        self._members.pop(id_).feed.detach(error)

    # -- calls

    def _send_due(self) -> None:
        self._sending = False
        self._send()

    def _send(self) -> None:
        """Sends a call, unless an earlier call is still pending at the node and there is nothing new to ask."""
        if (now := self._link.loop.time()) >= self._swept_at + _SWEEP_SECONDS:
            self._swept_at = now
            for id_ in [id_ for id_, member in self._members.items() if member.feed.closed]:
                self._remove(id_)
        if self._calls and not (self._begun and self._added):
            return
        if not self._members and not self._begun:
            if self._link.channels.get(self._key) is self:
                del self._link.channels[self._key]
            return
        ids = [*itertools.islice(self._added, MOST_NEW_FEEDS)]
        request = Request(self._id, not self._begun, [self._members[id_].added(id_) for id_ in ids], self._removed)
        for id_ in ids:
            del self._added[id_]
        self._removed = []
        reply: Future[bytes] = Future()
        call = Call(
            reply, self._group, "EVENTS", _REACH_SECONDS, (msgspec.msgpack.encode(request),), False,
            hold_seconds=HOLD_SECONDS, is_long_poll=True, follows=self._first,
        )  # fmt: skip
        self._first = self._first or call
        self._calls.add(reply)
        if not self._members:  # the node ends a channel without feeds, so the next feed must begin a new one
            self._reset()
            self._send()
        self._link.begin(call)
        run_call(self._receive(reply), NOBODY)

    async def _receive(self, reply: Future[bytes]) -> None:
        try:
            data = await reply
        except Exception as error:
            if reply in self._calls:
                self._fail(error)
            return
        if reply not in self._calls:
            return
        try:
            self._take(read_update(data))
        except (msgspec.DecodeError, IndexError, TypeError) as error:
            self._fail(NotAvailable(f"a node has sent events that cannot be read: {error}"))
            return
        self._calls.remove(reply)
        self._begun = True
        self._send()  # at once: if the link has switched nodes, the old connection closes when it has no call

    def _take(self, update: Update) -> None:
        if update.classes is not None:
            self._class_of = _Classes(update.classes)
        for each in update.feeds:
            if (member := self._members.get(each.id)) is not None:
                self._give(member, each, [update.entries[index] for index in each.events])
        self.number = max(self.number, update.number)

    def _give(self, member: _Member, update: FeedUpdate, entries: list[Entry]) -> None:
        feed = member.feed
        if feed.closed or feed.full:
            self._remove(update.id)
            return
        if update.origin:
            if member.since is not None:
                member.since = None
                self._group.pass_on([member.group])
                feed.start(update.origin, update.before, self._class_of)
            feed.put(entries, size_of(entries), update.reached)
        if update.follows:
            feed.follow(self)
            feed.wake()
        else:
            self._remove(update.id, None if update.error is None else decode_error(update.error), at_node=False)

    def _fail(self, error: BaseException) -> None:
        """Ends the feeds that cannot survive this error. The other feeds resubscribe, perhaps at another node."""
        now, was_bound = self._link.loop.time(), self._group.bound
        for member in self._members.values():
            member.feed.unfollow()
            member.since = now if member.since is None else member.since
        self._reset()
        passing = isinstance(error, NotAvailable | NodeClosed | Overloaded)
        if isinstance(error, UnknownGroup):
            self._group = TargetGroup(*self._key)
        for id_, member in list(self._members.items()):
            if self._link.closed:
                self._remove(id_, NodeClosed("this client was closed"))
            elif passing:
                if member.since is not None and now - member.since >= member.feed.timeout:
                    self._remove(id_, _gave_up(error, member.feed.timeout))
            elif not (isinstance(error, UnknownGroup) and was_bound and not member.group.bound):
                self._remove(id_, copied(error))  # an unbound handle retries instead: a new group may have the name
        if self._link.closed:
            self._send()
        elif not self._sending:
            self._sending = True
            self._link.later(_PAUSE_SECONDS, self._send_due)


def _gave_up(error: BaseException, seconds: float) -> BaseException:
    return NotAvailable(
        f"no node has served this subscription for {seconds:g} s. The last attempt has ended so: {error}"
    )
