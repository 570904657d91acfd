"""Callbacks that a program registers, for example to learn of a new leader."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Final, Generic, TypeAlias, TypeVar

from paxos.alarm import Alarms
from paxos.group.tasks.completion import Completion

T = TypeVar("T")

#: A caller gets this object in place of the next change, if there will be none.
ENDED: Final = object()
#: ``next_change(done, known)`` gives ``done`` the value of a thing as soon as it differs from ``known``, or ``ENDED``. It
#: returns a function, which the caller calls when it waits no longer.
NextChange: TypeAlias = Callable[[Completion, object], Callable[[], None]]


def checked_callback(call: Callable[[T], object]) -> Callable[[T], object]:
    """Returns a callback of the user. Raises TypeError if it is not callable, or is an ``async def`` function."""
    if not callable(call) or inspect.iscoroutinefunction(call):
        raise TypeError(
            f"a callback must be a plain function, not {call!r:.80}. For async code, use `async for` with leaders() or "
            "admin.memberships()"
        )
    return call


class Subscriptions(Generic[T]):
    """The callbacks for changes of one thing, such as the leader. Log messages call this thing ``what``.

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
        """Removes all callbacks, and tells their owners."""
        for key in list(self._calls):
            if (calls := self._calls.pop(key, None)) is not None:
                calls[1]()
