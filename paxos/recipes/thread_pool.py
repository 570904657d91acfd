"""The daemon threads that do the background work of recipes, now or after a delay. They end when they have been idle.

The pool has no limit, because work may block for ever, and must not delay the renewal of a lease. ``ThreadPoolExecutor`` would
keep its threads, and wait for them at the exit. A timer that was accepted runs even if the process can start no more threads.
"""

import logging
import math
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Final

from paxos.group.tasks._forks import ProcessBound
from paxos.syscalls import has_greenlets, monotonic

logger: Final = logging.getLogger("paxos")
#: A thread ends after this many seconds without work.
IDLE_SECONDS: Final = 0.5
#: The timers are searched at most once in this many seconds.
_STEP_SECONDS: Final = 0.005
#: The thread of the timers notices an earlier timer within this many seconds.
_NAP_SECONDS: Final = 0.02
type _Work = Callable[[], object]


class ThreadPool(ProcessBound):
    """The threads and timers of one process. Any thread may call its methods."""

    def __init__(self) -> None:
        self._idle: list[queue.SimpleQueue[_Work]] = []  # the newest goes first, so that surplus threads end
        self._timers: dict[object, tuple[float, _Work]] = {}
        self._due: deque[tuple[object, _Work]] = deque()
        self._unfinished: set[object] = set()  # the keys of the timers that are due or running; they may set new timers
        self._next = math.inf  # a thread searches the timers at this time, or before it
        self._lock = threading.RLock()  # a finalizer may leave a block while its thread holds the lock

    def run(self, work: _Work) -> None:
        """Calls a function on an idle thread, or on a new one. Raises RuntimeError if threads have run out."""
        try:
            self._idle.pop().put(work)
        except IndexError:
            (inbox := queue.SimpleQueue[_Work]()).put(work)
            threading.Thread(target=self._serve, args=(inbox,), name="paxos-recipes", daemon=True).start()

    def _serve(self, inbox: queue.SimpleQueue[_Work]) -> None:
        while True:
            try:
                work = inbox.get(timeout=IDLE_SECONDS)
            except queue.Empty:
                if self.forked and has_greenlets():  # a greenlet survives a fork, but `threading` cannot end it
                    inbox.get()
                with suppress(ValueError):  # `run` has just chosen this thread
                    return self._idle.remove(inbox)
            else:
                Context().run(work)
                del work
                self._idle.append(inbox)

    def later(self, seconds: float, work: _Work) -> Callable[[], object]:
        """Like :meth:`run`, after a delay. Returns the function that cancels this. Usually neither step wakes a thread."""
        with self._lock:
            key, at = object(), monotonic() + seconds
            if self._next == math.inf:
                self.run(self._watch)
            self._timers[key], self._next = (at, work), min(self._next, at, monotonic() + IDLE_SECONDS)
        return partial(self._timers.pop, key, None)

    def _watch(self) -> None:
        """Outlives all timers and their work. So that work can set the next timer without starting a thread."""
        while True:
            # Many builds of Python time a wait for a lock by the wall clock, which may jump back. A sleep does not use it.
            time.sleep(min(max(self._next - monotonic(), _STEP_SECONDS), _NAP_SECONDS))
            with self._lock:
                if self.forked:  # this is a greenlet, and the timers are those of the parent
                    return
                if (now := monotonic()) < self._next:
                    continue
                for key, work in [(key, work) for key, (at, work) in self._timers.copy().items() if at <= now]:
                    self._timers.pop(key, None)
                    self._unfinished.add(key)
                    self._due.append((key, work))
                if not (self._timers or self._unfinished):
                    self._next = math.inf
                    return
                self._next = min([now + IDLE_SECONDS, *(at for at, _ in self._timers.copy().values())])
            if not self._call_helper():
                self._run_due()

    def _call_helper(self) -> bool:
        """Lets another thread run due timers, if there are any. Returns False if threads have run out."""
        try:
            if self._due:
                self.run(self._run_due)
        except RuntimeError:
            return False
        return True

    def _run_due(self) -> None:
        while not self.forked:
            try:
                key, work = self._due.popleft()
            except IndexError:
                return
            try:
                # While other threads compute, each start waits long for the GIL. So the number of helpers doubles.
                if self._call_helper():
                    self._call_helper()
                Context().run(work)
            except Exception:  # this thread may be the one that watches all timers
                logger.exception("the background work of a recipe has failed")
            finally:
                self._unfinished.discard(key)
