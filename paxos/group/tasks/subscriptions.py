"""Callbacks that a program registers, for example to learn of a new leader."""

import inspect
from collections.abc import Callable
from hashlib import blake2b
from typing import Final

from paxos.alarm import Alarms
from paxos.group.tasks.completion import Completion

#: A sentinel that tells a waiting caller that there will be no more changes.
ENDED: Final = object()
#: ``next_change(done, known)`` completes ``done`` with the watched value as soon as it differs from ``known``, or with ``ENDED``.
#: It returns a function that cancels the wait.
type NextChange = Callable[[Completion, object], Callable[[], None]]
#: A node answers the poll of a watched query within so many seconds, even if nothing has changed.
WATCH_HOLD_SECONDS: Final = 60


def answer_digest(outcome: bytes) -> bytes:
    """Returns the text by which a poll names the last answer of its caller."""
    return blake2b(outcome, digest_size=16).hexdigest().encode()


def checked_callback[T](call: Callable[[T], object]) -> Callable[[T], object]:
    """Returns a callback of the user. Raises TypeError if it is not callable, or is an ``async def`` function."""
    if not callable(call) or inspect.iscoroutinefunction(call):
        raise TypeError(
            f"a callback must be a plain function, not {call!r:.80}. For async code, use `async for` with leaders() or "
            "admin.memberships()"
        )
    return call


class Subscriptions[T]:
    """The callbacks for changes of one value, such as the leader. ``what`` names the value in log messages.

    ``add`` may be called on any thread. Only one thread at a time may call ``tell``.
    """

    def __init__(self, what: str, alarms: Alarms) -> None:
        self._what = what
        self._alarms = alarms
        # There is no lock, because a forked child process could inherit it locked. Each step below is atomic.
        self._calls: dict[object, tuple[Callable[[T], object], Callable[[], object]]] = {}

    def add(self, call: Callable[[T], object], ended: Callable[[], object] = bool) -> Callable[[], None]:
        """Registers ``call`` for each change, and ``ended`` for ``clear``. Returns a function that removes both."""
        key = object()
        self._calls[key] = call, ended

        def stop() -> None:
            self._calls.pop(key, None)

        return stop

    def tell(self, now: T) -> None:
        """Calls all callbacks with ``now``. If a callback raises an exception, raises an alarm and calls the
        next callback."""
        for call, _ in list(self._calls.values()):
            self._alarms.run_callback(f"a callback for changes of the {self._what}", call, now)

    def clear(self) -> None:
        """Removes all subscriptions, and calls their ``ended`` callbacks."""
        for key in list(self._calls):
            if (calls := self._calls.pop(key, None)) is not None:
                calls[1]()
