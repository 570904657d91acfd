"""Feeds: each feed buffers the events for one subscriber.

A *source* fills a feed: the publisher of a group at a node, or a channel at a client. The subscriber attaches the feed to its
source. The source detaches the feed when the feed is full, or after an error. The subscriber reattaches it after consuming all
events. So a slow subscriber costs bounded memory, and delays nobody.

The two sides may run on different threads. There is no lock, so the order of the steps in each method matters.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from paxos.group.events.cursors import cursor_text, parse_cursor
from paxos.group.tasks.completion import NOBODY, Completion, UserError, complete
from paxos.group.tasks.runner import Future, run_call

#: An event: (number, instance, id of its state machine, topic, value).
type Entry = tuple[int, int, int, bytes, bytes]
#: The overhead of an event in bytes: the memory for its objects, besides its topic and its value.
EVENT_OVERHEAD_BYTES: Final = 200
#: A feed is full while it buffers this many bytes.
FEED_BYTES: Final = 1 << 20


def size_of(entries: Sequence[Entry]) -> int:
    """Returns the size of events in bytes, including their overhead."""
    size = 0
    for entry in entries:  # most lists have one event, and for these `sum` takes three times as long
        size += len(entry[3]) + len(entry[4]) + EVENT_OVERHEAD_BYTES
    return size


class FeedSource(Protocol):
    """Fills feeds."""

    number: int
    """Each caught-up feed of this source has received its events up to this number."""
    checks: int
    """A liveness counter that rises every second in a node. A client monitors its node in another way."""


class Feed:
    """The events of one subscriber. Raises ConfigError.

    The subscriber wants the topics that begin with ``prefix``. ``machine`` is the id or the class of their state machine, or
    None for all. The feed fails if its source has no working node for ``timeout`` seconds.
    """

    __slots__ = (
        "_number", "_put", "_request", "_source", "_taken", "attached", "class_of", "closed", "entries", "error", "machine",
        "origin", "prefix", "started", "timeout", "waiters",
    )  # fmt: skip

    def __init__(self, prefix: bytes, machine: int | type | None, after: str | None, timeout: float) -> None:
        self.prefix, self.machine, self.timeout = prefix, machine, timeout
        #: The origin of the cursors. If the subscriber gave no cursor, it is empty until the source sets it.
        self.origin, self._number = ("", 0) if after is None else parse_cursor(after)
        self.entries: deque[Entry] = deque()
        #: Returns the class of a state machine by its id, or None if it emits bytes. The source sets this before the first event.
        self.class_of: Callable[[int], type | None]
        #: Whether a source is responsible for this feed. The subscriber sets this, and the source clears it.
        self.attached = False
        #: Whether a source has ever accepted the feed.
        self.started = False
        #: Whether the subscriber is gone. The source notices this by itself, so that a finalizer can close a feed.
        self.closed = False
        self.error: BaseException | None = None
        self.waiters: list[Completion] = []
        self._request: Completion = NOBODY  # the request of the last call of `attach`
        self._source: FeedSource | None = None
        self._put = self._taken = 0  # byte counters; the source writes `_put`, and the subscriber writes `_taken`

    @property
    def full(self) -> bool:
        """Whether the source must detach the feed before it adds events."""
        return self._put - self._taken >= FEED_BYTES

    def checks(self) -> int | None:
        """Returns the liveness counter of the source, or None if the feed is not receiving live events from a source."""
        source = self._source
        return None if source is None else source.checks

    def reached(self) -> int:
        """Returns the event number up to which the source has filled the feed."""
        source = self._source
        number = 0 if source is None else source.number
        # Check `_source` again: meanwhile the source may have dropped this feed and advanced its number.
        return max(number if self._source is source else 0, self._number)

    def wake(self) -> None:
        """Wakes all waiters after the feed has changed."""
        while self.waiters:
            try:
                waiter = self.waiters.pop()
            except IndexError:
                return  # a race: the subscriber has just stopped waiting
            complete(waiter, None)

    # -- the side of the source; it calls `wake` after `put` and `follow`

    def start(self, origin: str, number: int, class_of: Callable[[int], type | None]) -> None:
        """Notes that a source has accepted the feed. The feed continues after event ``number``."""
        self._number, self.class_of = number, class_of
        self.origin, self.started = origin, True

    def put(self, entries: Sequence[Entry], size: int, number: int) -> None:
        """Adds the events up to ``number``. ``size`` is their size in bytes."""
        self._put += size
        self.entries.extend(entries)
        self._number = number

    def follow(self, source: FeedSource) -> None:
        """Notes that the feed has caught up with ``source``, and receives live events from now on."""
        self._source = source

    def unfollow(self) -> None:
        """Freezes the position of the feed, because the source may now advance without filling it."""
        self._number = self.reached()
        self._source = None

    def detach(self, error: BaseException | None = None) -> None:
        """Detaches the feed from its source. The subscriber gets ``error`` after the buffered events."""
        self.unfollow()
        self.error = error
        self.attached = False
        self.wake()

    # -- the side of the subscriber

    def attach(self, subscribe: Callable[[Completion, Feed], object]) -> None:
        """Attaches the feed to a source by calling ``subscribe``. If that call fails, the feed is detached with its error."""
        self.attached = True
        run_call(self._attach(subscribe), NOBODY)

    async def _attach(self, subscribe: Callable[[Completion, Feed], object]) -> None:
        request: Future[None] = Future()
        self._request = request
        try:
            subscribe(request, self)
            await request
        except Exception as error:
            self._request = NOBODY  # breaks a reference cycle (request, traceback) that would leak the subscriber
            self.detach(error.args[0] if type(error) is UserError else error.with_traceback(None))

    def close(self) -> None:
        """Notes that the subscriber is gone. This method wakes nobody, so a finalizer may call it."""
        self.closed = True
        complete(self._request, None)  # the source may drop the pending request

    def take_error(self) -> BaseException | None:
        """Returns the error with which the source has detached the feed, but only once."""
        error, self.error = self.error, None
        return error

    def take(self) -> Entry | None:
        """Returns the next event, if there is one."""
        try:
            entry = self.entries.popleft()
        except IndexError:
            return None
        self._taken += len(entry[3]) + len(entry[4]) + EVENT_OVERHEAD_BYTES
        return entry

    def take_all(self) -> list[Entry]:
        """Returns all buffered events. Call this on the thread of the source."""
        entries = [*self.entries]
        self.entries.clear()
        self._taken = self._put
        return entries

    def cursor(self) -> str | None:
        """Returns the cursor before the next event that ``take`` gives. None: the source has not set the origin yet."""
        origin, number = self.origin, self.reached()  # read first: the source adds events before it advances the number
        with contextlib.suppress(IndexError):
            number = self.entries[0][0] - 1
        return cursor_text(origin, number) if origin else None
