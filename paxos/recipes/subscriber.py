"""The subscriptions through which the waiters of locks and queues are woken.

The topic of a waiter has the id of its claim or ticket. All ids of one subscriber begin alike, so its subscription serves one
waiter after the other. Only the first of them needs a read and a new subscription.
"""

import contextlib
from collections import deque
from collections.abc import Callable
from typing import Final
from weakref import WeakValueDictionary

from paxos import Event, EventsLost, PaxosError, Query
from paxos.api.waiting import finish
from paxos.recipes.handle import AnySubscription, Callee, Handle

#: A subscription is kept for this many seconds after its last wait.
KEEP_SECONDS: Final = 0.5

# The subscribers that have a subscription, but no waiter. Only their timers keep them alive, because an event loop may end.
_idle: Final[WeakValueDictionary[Callee, deque[Subscriber]]] = WeakValueDictionary()


class Subscriber(Handle):
    """Serves one waiter, in a ``with`` block that begins before the waiter's first command."""

    def __init__(self, callee: Callee) -> None:
        super().__init__(callee)
        self._prefix, self._until = self._runner.new_id()[:8], 0.0
        self._events: AnySubscription | None = None
        self._cancel: Callable[[], object] = lambda: None

    @staticmethod
    def borrow(callee: Callee) -> Subscriber:
        """Returns an idle subscriber, or a new one."""
        try:
            return _idle[callee].pop()
        except KeyError, IndexError:
            return Subscriber(callee)

    def __enter__(self) -> bytes:
        """Returns a new id for the waiter."""
        self._cancel()
        return self._prefix + self._runner.new_id()[:8]

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if self._events is None or error_type is not None or (left := self._until - self._runner.now()) <= 0:
            self._close()
        else:
            (peers := _idle.setdefault(self._callee, deque())).append(self)
            try:
                self._cancel = self._runner.later(left, lambda: self._expire(peers), "paxos-subscriber")
            except RuntimeError:  # threads have run out, but the waiter must get its result
                finish(self._expire(peers))

    async def _expire(self, peers: deque[Subscriber]) -> None:
        with contextlib.suppress(ValueError):  # a thread has just borrowed this subscriber
            peers.remove(self)
            self._cancel = lambda: None  # breaks a cycle of references
            self._close()

    def _close(self) -> None:
        if self._events is not None:
            self._events.close()
        self._events = None

    async def wait[R](self, topics: str, id_: bytes, state: Query[R], waiting: R, until: float) -> Event | R | None:
        """Returns the next event whose topic begins with ``topics`` and the id, or None at the time ``until``.

        Without a subscription, the event may have passed. So it reads ``state``, and returns any answer other than ``waiting``.
        """
        now = self._runner.now
        # An early error of a kept subscription may concern the time before the waiter's command, which has succeeded.
        doubt_until = now() + self._timeout / 2
        while True:
            if self._events is None:
                doubt_until, (answer, cursor) = 0, await self._read_with_cursor(state)
                if answer != waiting:
                    return answer
            try:
                self._events = self._events or self._subscribe(topics + self._prefix.hex(), cursor)
                event: Event | None = await self._runner.result(self._events.get(max(until - now(), 0)))
            except PaxosError as error:
                self._close()
                if not isinstance(error, EventsLost) and now() >= doubt_until:
                    raise
                continue
            if event is None or event.topic.startswith(topics + id_.hex()):
                self._until = now() + KEEP_SECONDS
                return event
