"""Limits the number of open stores in a process, so that a node may have more databases than descriptors.

A store between transactions may lose its descriptors, and reopens them at its next use. No use is ever refused, so the limit of
one process cannot decide the result of a command.
"""

import os
import resource
import threading
from collections.abc import Callable
from typing import Final

#: The process may open one store per this many descriptors. A store takes one descriptor, and so does each of its readers.
_DESCRIPTORS_PER_STORE: Final = 32
_MOST_STORES: Final = 2048  # each open store also has a cache
_IDLE_ROUNDS: Final = 3  # a store is released after more than this many calls of `Seat.age` without a use

_lock = threading.Lock()
_open: Final[dict[Seat, None]] = {}  # the least recently used comes first


def _most() -> int:
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return _MOST_STORES if limit == resource.RLIM_INFINITY else min(limit // _DESCRIPTORS_PER_STORE, _MOST_STORES)


class Seat:
    """The slot of one store among the open ones.

    ``release`` closes the files, or returns False if they are still needed. Any thread may call it, but only after :meth:`rest`.
    """

    def __init__(self, release: Callable[[], bool]) -> None:
        self._release = release
        self._in_use, self._age = False, 0

    def use(self) -> None:
        """Closes other stores if too many are open. The caller may then open it, and it stays open until :meth:`rest`."""
        if self._in_use:
            return
        with _lock:
            self._in_use, self._age = True, 0
            if self in _open:
                del _open[self]
            else:
                most = _most()
                for other in list(_open):
                    if len(_open) < most:
                        break
                    other._vacate()
            _open[self] = None

    def rest(self) -> None:
        """Marks the store as having no open transaction, so that it may be released."""
        self._in_use = False

    def age(self) -> None:
        """Releases a store that nobody uses. Call this at intervals."""
        self._age += 1
        if self._age > _IDLE_ROUNDS:
            with _lock:
                self._vacate()

    def _vacate(self) -> None:
        if self in _open and not self._in_use and self._release():
            del _open[self]

    def leave(self) -> None:
        """Frees the seat when the store is closed for good."""
        with _lock:
            _open.pop(self, None)


def _after_fork() -> None:
    global _lock
    _lock = threading.Lock()
    _open.clear()  # the open stores belong to the parent


os.register_at_fork(after_in_child=_after_fork)
