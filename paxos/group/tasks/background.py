"""Runs the timers of a node, and its slow work, such as file access and child processes.

The simulator has its own version of the class ``Threads``.
"""

import asyncio
import concurrent.futures  # loads ThreadPoolExecutor lazily: that import fails after the main thread ends
import heapq
import math
import os
import select
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Final, Protocol

from paxos.alarm import Alarms, ends_process
from paxos.logger import logger
from paxos.syscalls import monotonic

#: A mirror occupies one thread. Checkpoints of small groups are I/O-bound, and the disk can sync several files in parallel.
WORKER_THREADS: Final = 6
#: ``poll`` refuses a timeout of many days, but a call may have no time limit.
_LONGEST_WAIT_SECONDS: Final = 3600


def in_thread[*Ts, T](work: Callable[[*Ts], T], *arguments: *Ts) -> asyncio.Future[T]:
    """Like ``asyncio.to_thread``, but on a new thread, because the application may keep the default executor busy."""
    pool = concurrent.futures.ThreadPoolExecutor(1, "paxos-work")
    try:
        return asyncio.get_running_loop().run_in_executor(pool, partial(copy_context().run, work, *arguments))
    finally:
        pool.shutdown(wait=False)


class Background(Protocol):
    """Runs work outside the applying thread, and brings the outcome back to that thread."""

    def run[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Runs ``work``. Afterwards, ``deliver`` calls ``done(result, None)`` or ``done(None, error)``."""

    def soon(self, call: Callable[[], object]) -> None:
        """Schedules ``call`` for the next ``deliver``, in FIFO order. May be called on any thread."""

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        """Schedules ``call``: after at least ``seconds``, ``deliver`` runs it on the applying thread."""

    def watch(self, seconds: float, call: Callable[[], object]) -> Callable[[], object]:
        """Starts a watchdog timer, and returns a function that cancels it. If the timer expires after ``seconds``, ``call`` runs
        on another thread, because the applying thread is blocked."""

    def close(self) -> None:
        """Waits until the running work has ended. Drops all work and callbacks that have not started."""


class NodeBackground(Background, Protocol):
    """The background executor of a node. The executors of the node's groups delegate to it."""

    def deliver(self) -> None:
        """Runs all callbacks that are due. Use this method on the applying thread only."""


class Workers(Protocol):
    """Runs methods of state machines outside the applying thread. The simulator has workers without threads."""

    def run[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Runs ``work``. Then runs ``done(result, None)`` or ``done(None, error)`` on the applying thread."""

    def close(self, seconds: float) -> None:
        """Waits up to ``seconds`` for the methods that are running."""

    def run_all(self, calls: Sequence[Callable[[], object]], seconds: float) -> None:
        """Runs calls concurrently, even after ``close``. Waits up to ``seconds``, and starts no call after that timeout."""


class Guard:
    """Reports unexpected exceptions as alarms, so that the applying thread continues.

    A ``strict`` guard raises the exceptions instead, so that a simulation fails.
    """

    __slots__ = ("_strict", "alarms")

    def __init__(self, alarms: Alarms, strict: bool) -> None:
        self.alarms = alarms
        self._strict = strict

    def __call__(self, call: Callable[..., object], *arguments: object) -> None:
        """Calls a function, and reports its exception."""
        try:
            call(*arguments)
        except BaseException as error:
            self.report(error, getattr(call, "__name__", "a callback"))

    def report(self, error: BaseException, source: str = "a task") -> None:
        """Reports an exception. Raises it if it must end the process, as Ctrl-C does."""
        if self._strict or ends_process(error):
            raise error
        self.alarms.sound("bug", "a bug, please report it: %s raised %r", source, error, error=error)


class _Watch:
    """A watchdog timer, independent of the applying thread. Most are cancelled, so it starts a thread only when it fires."""

    def __init__(self, call: Callable[[], object]) -> None:
        self._call: Callable[[], object] | None = call

    def cancel(self) -> None:
        self._call = None

    def __call__(self) -> None:
        if (call := self._call) is not None:
            try:
                threading.Thread(target=call, name="paxos-watch", daemon=True).start()
            except RuntimeError as error:  # the timer thread must keep running
                logger.error(
                    "the applying thread is blocked, and no thread could be started to report where: %s", error
                )


class _Tick(partial[object]):
    """A callback that runs on the timer thread itself."""


class Threads:
    """The worker threads of one node: up to ``WORKER_THREADS`` for work, and one for timers. ``poke`` makes the applying thread
    call ``deliver`` soon."""

    def __init__(self, poke: Callable[[], None]) -> None:
        self._poke = poke
        self._pool = concurrent.futures.ThreadPoolExecutor(max_workers=WORKER_THREADS, thread_name_prefix="paxos-files")
        self._due: deque[Callable[[], object]] = deque()
        self._lock = threading.RLock()  # protects the fields below
        self._timers: list[tuple[float, int, Callable[[], object]]] = []  # a heap of (time, number, callback)
        self._number = 0
        self._late: list[threading.Thread] = []
        self._clock: threading.Thread | None = None  # the timer thread; started with the first timer
        self._pipe = -1, -1  # wakes that thread
        self._closed = False

    def run[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        def worker() -> None:
            result: T | None = None
            error: BaseException | None = None
            try:
                result = work()
            except BaseException as caught:
                error = caught
            self.soon(lambda: done(result, error))

        with self._lock:
            if self._closed:
                return
            try:
                self._pool.submit(copy_context().run, worker)  # the context lets log messages name the node
            except RuntimeError as error:
                if "shutdown" not in str(error):
                    raise
                self._run_late(worker)

    def _run_late(self, worker: Callable[[], None]) -> None:
        """Runs work without the pool, which ends with the main thread. Other threads and exit handlers may still use the node."""
        thread = threading.Thread(target=copy_context().run, args=(worker,), name="paxos-files", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            logger.info("work in the background is dropped, because the process ends: %s", error)
        else:
            self._late = [*filter(threading.Thread.is_alive, self._late), thread]

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        with self._lock:
            if self._closed:
                return
            self._number += 1
            heapq.heappush(self._timers, (monotonic() + seconds, self._number, call))
            if self._clock is None:
                self._pipe = os.pipe()
                os.set_blocking(self._pipe[1], False)
                self._clock = threading.Thread(
                    target=copy_context().run, args=(self._watch_timers,), name="paxos-timers", daemon=True
                )
                self._clock.start()
            elif self._timers[0][1] == self._number:
                self._wake_clock()

    def _wake_clock(self) -> None:
        with suppress(BlockingIOError):  # a full pipe wakes it, too
            os.write(self._pipe[1], b"!")

    def _watch_timers(self) -> None:
        """Waits in ``poll``. Many builds of Python time a wait for a lock by the wall clock, which may jump back."""
        (poller := select.poll()).register(self._pipe[0], select.POLLIN)
        while True:
            with self._lock:
                if self._closed:
                    return
                now = monotonic()
                while self._timers and self._timers[0][0] <= now:
                    call = heapq.heappop(self._timers)[2]
                    if isinstance(call, _Watch | _Tick):
                        call()
                    else:
                        self._due.append(call)
                until = min(self._timers[0][0] if self._timers else math.inf, now + _LONGEST_WAIT_SECONDS)
            if self._due:
                self._poke()
            if poller.poll(1000 * max(until - monotonic(), 0)):
                os.read(self._pipe[0], 4096)

    def watch(self, seconds: float, call: Callable[[], object]) -> Callable[[], object]:
        watch = _Watch(partial(copy_context().run, call))
        self.later(seconds, watch)
        return watch.cancel

    def tick(self, seconds: float, call: Callable[[], object]) -> None:
        """Like ``watch``, but starts no thread. So ``call`` must not block."""
        self.later(seconds, _Tick(call))

    def soon(self, call: Callable[[], object]) -> None:
        with self._lock:
            if self._closed:
                return
            self._due.append(call)
        self._poke()

    def deliver(self) -> None:
        while self._due:
            self._due.popleft()()

    def close(self) -> None:
        with self._lock:
            self._closed = True
            self._timers.clear()
            if (clock := self._clock) is not None:
                self._wake_clock()
            self._clock = None
        self._pool.shutdown(wait=True, cancel_futures=True)
        for thread in self._late:
            thread.join()
        if clock is not None:
            clock.join()
            for end in self._pipe:
                os.close(end)
        self._due.clear()


class Serial:
    """Runs pieces of work one after the other, for example the writes of one checkpoint transfer."""

    def __init__(self, background: Background) -> None:
        self._background = background
        self._waiting: deque[Callable[[], None]] = deque()
        self._busy = False

    def run[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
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
    """The background executor of a group. It shares the threads of the node.

    ``when_idle`` runs a callback as soon as no method of the group's state machines runs.
    """

    __slots__ = ("_closed", "_node", "_when_idle")

    def __init__(self, node: Background, when_idle: Callable[[Callable[[], object]], object]) -> None:
        self._node = node
        self._when_idle = when_idle
        self._closed = False

    def run[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Like ``Background.run``. After ``close``, nothing runs and nobody gets a result."""
        if not self._closed:
            self._node.run(work, lambda result, error: self._deliver(partial(done, result, error)))

    def soon(self, call: Callable[[], object]) -> None:
        self._node.soon(partial(self._deliver, call))

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        self._node.later(seconds, partial(self._deliver, call))

    def watch(self, seconds: float, call: Callable[[], object]) -> Callable[[], object]:
        return self._node.watch(seconds, call)

    def _deliver(self, call: Callable[[], object]) -> None:
        if not self._closed:
            self._when_idle(call)

    def close(self) -> None:
        """Drops all callbacks. The threads belong to the node."""
        self._closed = True
