"""Runs the timers of a node, and its slow work, such as file access and child processes.

The simulator has its own version of the class ``Threads``.
"""

from __future__ import annotations

import heapq
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Protocol, TypeVar

__all__ = ["Background", "Serial", "Shared", "Threads"]

T = TypeVar("T")


class Background(Protocol):
    """Runs work outside the applying thread, and brings the outcome back to that thread."""

    def run(self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Runs ``work``. Afterwards, ``deliver`` calls ``done(result, None)`` or ``done(None, error)``."""

    def soon(self, call: Callable[[], object]) -> None:
        """``deliver`` runs ``call`` soon, after the earlier calls of this method. May be called on any thread."""

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        """Schedules ``call``: after at least ``seconds``, ``deliver`` runs it on the applying thread."""

    def watch(self, seconds: float, call: Callable[[], object]) -> Callable[[], object]:
        """Returns a function that ends a watch. If it is not called within ``seconds``, runs ``call`` on another
        thread, because the applying thread is blocked."""

    def deliver(self) -> None:
        """Runs all callbacks that are due. Use this method on the applying thread only."""

    def close(self) -> None:
        """Waits until the running work has ended. Drops all work and callbacks that have not started."""


class Threads:
    """The worker threads of one node: two for work, and one for timers. ``poke`` makes the applying thread call
    ``deliver`` soon."""

    def __init__(self, poke: Callable[[], None]) -> None:
        self._poke = poke
        self._pool = ThreadPoolExecutor(max_workers=2, thread_name_prefix="paxos-files")
        self._due: deque[Callable[[], object]] = deque()
        self._changed = threading.Condition()  # protects the fields below
        self._timers: list[tuple[float, int, Callable[[], object]]] = []  # a heap of (time, number, callback)
        self._number = 0
        self._clock: threading.Thread | None = None  # the thread for timers runs from the first timer on
        self._closed = False

    def run(self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        def worker() -> None:
            result: T | None = None
            error: BaseException | None = None
            try:
                result = work()
            except BaseException as caught:
                error = caught
            self.soon(lambda: done(result, error))

        with self._changed:
            if not self._closed:
                self._pool.submit(copy_context().run, worker)  # the records in the log name the node

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        with self._changed:
            if self._closed:
                return
            self._number += 1
            heapq.heappush(self._timers, (time.monotonic() + seconds, self._number, call))
            if self._clock is None:
                self._clock = threading.Thread(
                    target=copy_context().run, args=(self._watch_timers,), name="paxos-timers", daemon=True
                )
                self._clock.start()
            elif self._timers[0][1] == self._number:
                self._changed.notify_all()

    def _watch_timers(self) -> None:
        while True:
            with self._changed:
                if self._closed:
                    return
                now = time.monotonic()
                if not self._timers or self._timers[0][0] > now:
                    left = min(self._timers[0][0] - now, threading.TIMEOUT_MAX) if self._timers else None
                    self._changed.wait(left)
                    continue
                while self._timers and self._timers[0][0] <= now:
                    self._due.append(heapq.heappop(self._timers)[2])
            self._poke()

    def watch(self, seconds: float, call: Callable[[], object]) -> Callable[[], object]:
        timer = threading.Timer(seconds, copy_context().run, (call,))
        timer.daemon = True
        timer.start()
        return timer.cancel

    def soon(self, call: Callable[[], object]) -> None:
        with self._changed:
            if self._closed:
                return
            self._due.append(call)
        self._poke()

    def deliver(self) -> None:
        while self._due:
            self._due.popleft()()

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._timers.clear()
            self._changed.notify_all()
        self._pool.shutdown(wait=True, cancel_futures=True)
        if self._clock is not None:
            self._clock.join()
        self._due.clear()


class Serial:
    """Runs pieces of work one after the other, for example the writes of one checkpoint transfer."""

    def __init__(self, background: Background) -> None:
        self._background = background
        self._waiting: deque[Callable[[], None]] = deque()
        self._busy = False

    def run(self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Like ``Background.run``, but ``work`` starts only after the earlier work of this object has ended."""

        def ended(result: T | None, error: BaseException | None) -> None:
            self._busy = False
            self._next()
            done(result, error)

        self._waiting.append(lambda: self._background.run(work, ended))
        self._next()

    def _next(self) -> None:
        if self._waiting and not self._busy:
            self._busy = True
            self._waiting.popleft()()


class Shared:
    """The background work of a group that shares the threads of its node. All callbacks pass through ``turn``."""

    def __init__(self, background: Background) -> None:
        self.of_node = background
        self.turn: Callable[[Callable[[], object]], object] = lambda call: call()
        self._closed = False

    def run(self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Like ``Background.run``. After ``close``, nothing runs and nobody gets a result."""
        if not self._closed:
            self.of_node.run(
                work, lambda result, error: None if self._closed else self.turn(lambda: done(result, error))
            )

    def soon(self, call: Callable[[], object]) -> None:
        self.of_node.soon(lambda: None if self._closed else self.turn(call))

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        self.of_node.later(seconds, lambda: None if self._closed else self.turn(call))

    def watch(self, seconds: float, call: Callable[[], object]) -> Callable[[], object]:
        return self.of_node.watch(seconds, call)

    def deliver(self) -> None:
        """Does nothing. The first group delivers for all."""

    def close(self) -> None:
        """Drops all callbacks. The threads belong to the node."""
        self._closed = True
        self.turn = lambda call: None  # without this, the background and its group would keep each other alive
