"""Callbacks that a program registers, for example to learn of a new master."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from paxos.alarm import Alarms

__all__ = ["Subscriptions"]

T = TypeVar("T")


class Subscriptions(Generic[T]):
    """The callbacks for changes of one thing, such as the master. Log messages call this thing ``what``.

    ``add`` may be called on any thread. Only one thread at a time may call ``tell``.
    """

    def __init__(self, what: str, alarms: Alarms) -> None:
        self._what = what
        self._alarms = alarms
        # There is no lock, because a forked child process could inherit it locked. Each step below is atomic.
        self._calls: dict[object, Callable[[T], object]] = {}

    def add(self, call: Callable[[T], object]) -> Callable[[], None]:
        """Adds a callback. Returns a function that removes the callback."""
        key = object()
        self._calls[key] = call

        def stop() -> None:
            self._calls.pop(key, None)

        return stop

    def tell(self, now: T) -> None:
        """Calls all callbacks with ``now``. If a callback raises an exception, raises an alarm and calls the
        next callback."""
        for call in list(self._calls.values()):
            self._alarms.run_callback(f"a callback for changes of the {self._what}", call, now)

    def clear(self) -> None:
        """Removes all callbacks."""
        self._calls.clear()
