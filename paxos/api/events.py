"""Events, and the subscriptions that deliver them, for asyncio and for threads.

A subscription takes its events from a :class:`Feed`, a buffer that a *source* fills: the group at a node, or the link at a
client. After an error, the source detaches the feed, and the next wait attaches it again. An ``Entry`` of a feed is the tuple
(number, instance, id of the state machine, topic, value).
"""

import contextlib
import math
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, Self

from paxos.api.backend import GroupCalls, Unpicklable
from paxos.api.waiting import GRACE_SECONDS, STUCK, Waiter, blocking
from paxos.errors import ConfigError, NodeClosed, NotAvailable, VersionRefused
from paxos.group.events.cursors import cursor_text
from paxos.group.events.feed import Entry, Feed
from paxos.group.tasks._forks import ProcessBound
from paxos.group.tasks._pending import BLOCK
from paxos.group.tasks.completion import NOBODY, nanoseconds
from paxos.group.tasks.runner import Future, run_call
from paxos.logger import logger
from paxos.machine.calls import calls_of
from paxos.machine.choice import machine_id
from paxos.machine.statemachine import StateMachine
from paxos.machine.topics import LONGEST_TOPIC_BYTES, topic_bytes, topic_text

_UNREAD: Final = object()
#: A subscriber waits at least this many seconds for a blocked node. A working node signals liveness every second.
_MIN_TIMEOUT_SECONDS: Final = 2.0


class Event:
    """An event that a state machine has emitted; see :meth:`Replicated.emit`. All nodes deliver the same events."""

    __slots__ = ("_class_of", "_entry", "_origin", "_value")

    def __init__(self, entry: Entry, origin: str, class_of: Callable[[int], type | None]) -> None:
        self._entry, self._origin, self._class_of = entry, origin, class_of
        self._value = _UNREAD

    @property
    def topic(self) -> str:
        """The topic that was given to ``emit``."""
        return topic_text(self._entry[3])

    @property
    def value(self) -> Any:
        """A copy of the object or the bytes that were given to ``emit``. Each subscriber has its own copy.

        :raises TypeError: this process has not imported the class of the state machine.
        :raises VersionRefused: the code of this process is incompatible with the event.
        """
        if self._value is _UNREAD:
            owner, data = self._class_of(self._entry[2]), self._entry[4]
            self._value = data if owner is None else calls_of(owner).event_value(data)
        return self._value

    @property
    def cursor(self) -> str:
        """The position after this event, as at most 45 ASCII characters. Pass it as ``after`` to :meth:`Group.events`."""
        return cursor_text(self._origin, self._entry[0])

    def __repr__(self) -> str:
        try:
            value = repr(self.value)
        except TypeError, VersionRefused:
            value = "<unknown>"
        return f"Event(topic={self.topic!r}, value={value}, cursor={self.cursor!r})"


async def _call_after(change: Future[None], call: Callable[[], object]) -> None:
    await change
    try:
        call()
    except Exception:
        logger.exception("the function of when_ready() has raised an error")


class _AnySubscription(Unpicklable):
    """The base of the subscriptions for asyncio and for threads. The arguments are those of :meth:`Group.events`."""

    def __init__(
        self,
        calls: GroupCalls,
        waiter: Waiter,
        prefix: str,
        after: str | None,
        timeout: float,
        machine: int | type[StateMachine] | None,
    ) -> None:
        if not isinstance(prefix, str):
            raise TypeError(f"events() takes the beginning of the topics as a str, not {prefix!r:.80}")
        if len(topic_bytes(prefix)) > LONGEST_TOPIC_BYTES:
            raise ConfigError(
                f"the prefix {prefix!r:.80} is longer than any topic: the limit is {LONGEST_TOPIC_BYTES:,} bytes"
            )
        if nanoseconds(timeout) <= 0:
            raise ConfigError(f"timeout={timeout!r} must be a number of seconds above 0")
        if machine is not None and not (isinstance(machine, type) and getattr(machine, "commands_of", None)):
            machine = machine_id(machine)
        self._calls, self._waiter = calls, waiter
        self._process = ProcessBound()
        self._last_cursor: str | None = None
        self._feed = Feed(topic_bytes(prefix), machine, after, timeout)
        waiter.check()
        self._feed.attach(calls.subscribe)

    def __del__(self) -> None:
        if hasattr(self, "_feed"):  # else the constructor has refused an argument
            self._feed.close()

    def _own_feed(self) -> Feed:
        """Returns the feed. Raises NodeClosed in a forked child, where even the buffered events are those of the parent."""
        if self._process.forked:
            raise NodeClosed("this subscription belongs to the parent process. Subscribe again, after its cursor")
        return self._feed

    async def _change(self, seconds: float, *, for_start: bool = False) -> None:
        """Waits at most ``seconds`` for an event or for the feed to start. May return early. Raises the error of the source."""
        feed = self._own_feed()
        done = self._waiter.expect_within(seconds)
        feed.waiters.append(done)  # register before checking the feed, so that no wake-up is lost
        try:
            # Read before `entries`: the source adds its last events before it detaches the feed.
            attached = feed.attached
            if feed.entries or feed.closed or (for_start and feed.started):
                return
            if not attached:
                if (error := feed.take_error()) is not None:
                    raise error
                feed.attach(self._calls.subscribe)
            await done
        finally:
            if done in feed.waiters:  # otherwise the source has ended the wait
                done.cancel()
                with contextlib.suppress(ValueError):
                    feed.waiters.remove(done)

    async def _started(self) -> Self:
        # The source enforces the timeout, but cannot while its applying thread is blocked. So a local node needs a deadline here.
        until = self._waiter.now() + (self._feed.timeout + GRACE_SECONDS if self._calls.in_process else math.inf)
        while not (self._feed.started or self._feed.closed):
            if (left := until - self._waiter.now()) <= 0 and self._feed.attached:
                raise NotAvailable(STUCK)
            await self._change(max(left, 0), for_start=True)
        return self

    def _watch_node(self) -> float:
        """Checks that the node is not stuck, or raises NotAvailable. Returns the seconds until the next check is due."""
        return math.inf

    def _event(self, entry: Entry) -> Event:
        if (block := BLOCK.get()) is not None:
            block.end_confirmations()
        feed = self._feed
        machine = feed.machine
        return Event(entry, feed.origin, (lambda _: machine) if isinstance(machine, type) else feed.class_of)

    @property
    def cursor(self) -> str | None:
        """The position before the next event. Pass it as ``after`` to :meth:`Group.events`.

        The cursor also advances past events of other topics. At a client, it may then be a few seconds old. It is None only until
        a subscription without ``after`` has begun.
        """
        return self._last_cursor if self._feed.closed else self._feed.cursor()

    def when_ready(self, call: Callable[[], object]) -> None:
        """Calls ``call`` once, as soon as ``get(0)`` may have an event or an error. So one thread can serve many subscriptions.

        Call ``get(0)`` until it returns None, and then this method. ``call`` may run at once, or on a thread of the library. It
        must not block. Its exceptions are logged.
        """
        feed = self._own_feed()
        change: Future[None] = Future()
        run_call(_call_after(change, call), NOBODY)
        feed.waiters.append(change)  # register before checking the feed, so that no wake-up is lost
        if not feed.attached or feed.entries or feed.closed:
            feed.wake()

    def close(self) -> None:
        """Ends the subscription and its iterations. It also ends when nothing refers to it any more."""
        feed = self._feed
        if not feed.closed:
            self._last_cursor = feed.cursor()
            feed.close()
            if not self._process.forked:  # the waiters are those of the parent
                feed.wake()


class Subscription(_AnySubscription):
    """The events of some topics, for asyncio: ``async for event in subscription``. :meth:`Group.events` returns it.

    ``async with`` waits until the subscription has begun, and closes it at the end. Use it in the event loop of its group.

    A cancelled wait loses no event, so ``asyncio.timeout`` is safe. An error loses none either: the next wait tries again.
    """

    async def get(self, timeout: float | None = None) -> Event | None:
        """Returns the next event. Returns None after ``timeout`` seconds without one, or if the subscription is closed.

        For the errors, see :meth:`Group.events`.
        """
        feed = self._own_feed()
        left = math.inf if timeout is None else nanoseconds(timeout) / 1e9
        until = self._waiter.now() + left
        while not feed.closed:
            if (entry := feed.take()) is not None:
                return self._event(entry)
            if left < 0:
                break
            await self._change(min(left, self._watch_node()))
            if (left := until - self._waiter.now()) <= 0:
                left = -1  # the time is up: check the feed once more, and then return
        return None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        feed = self._own_feed()
        while not feed.closed:
            if feed.entries and (entry := feed.take()) is not None:
                return self._event(entry)
            await self._change(math.inf)
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        try:
            return await self._started()
        except BaseException:
            self.close()
            raise

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def aclose(self) -> None:
        """The same as :meth:`close`, for ``contextlib.aclosing``."""
        self.close()


class SyncSubscription(_AnySubscription):
    """The events of some topics, for threads: ``for event in subscription``. :meth:`SyncGroup.events` returns it.

    ``with`` closes it at the end. Only one thread at a time may take events, but any thread may call :meth:`close`. An error
    loses no event: the next wait tries again.
    """

    _checked: tuple[int | None, float] = -1, 0.0  # the last result of `feed.checks()`, and the time when it changed

    get = blocking(Subscription.get)

    def _watch_node(self) -> float:
        # A blocked applying thread cannot notify its subscribers, so each subscriber watches for progress itself.
        if not self._calls.in_process:
            return math.inf
        feed, now = self._feed, self._waiter.now()
        max_wait = max(feed.timeout, _MIN_TIMEOUT_SECONDS)
        if (checks := feed.checks()) != self._checked[0] or not feed.attached:
            self._checked = checks, now
        elif now - self._checked[1] > max_wait + GRACE_SECONDS:
            self._checked = checks, now
            raise NotAvailable(STUCK)
        return max_wait / 4

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        if (event := self.get()) is None:
            raise StopIteration
        return event

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
