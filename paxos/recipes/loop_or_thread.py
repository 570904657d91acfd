"""How a recipe waits: in an event loop, or on a thread. This is the only difference between its async and sync classes.

A recipe is written once, as coroutines that await only a :class:`Runner`. The runner for threads blocks instead of
suspending. So ``finish`` can run such a coroutine to its end on the thread of the caller, without an event loop.
"""

import asyncio
import contextlib
import math
import os
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, ClassVar, Final, cast

from paxos import Group, SyncGroup
from paxos.api.waiting import finish
from paxos.recipes.thread_pool import ThreadPool
from paxos.syscalls import boottime, process_name

#: Timers stand still while the machine is suspended. So whoever waits for the end of a lease reads the clock this often.
WATCH_SECONDS: Final = 0.25
_tasks: Final[set[asyncio.Task[None]]] = set()  # an event loop refers to its tasks only weakly
type Work = Callable[[], Coroutine[Any, Any, None]]


class Flag:
    """An ``asyncio.Event`` or a ``threading.Event``, with a common method for waiting."""

    def __init__(self, event: asyncio.Event | threading.Event) -> None:
        self._event, self.set, self.clear = event, event.set, event.clear

    async def wait_for(self, seconds: float = math.inf) -> bool:
        """Waits until the flag is set, but at most ``seconds``. Returns whether it is set."""
        limit = None if seconds == math.inf else seconds
        if not isinstance(self._event, asyncio.Event):
            return self._event.wait(limit)
        if self._event.is_set():
            return True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit):
                await self._event.wait()
        return self._event.is_set()


class Runner:
    """The threads of a caller. A subclass stands for the event loop."""

    _pool: ClassVar[ThreadPool | None] = None  # made at its first use, after gevent may have replaced the threads

    def now(self) -> float:
        """Returns the time of a monotonic clock, in seconds. It keeps running while the machine is suspended."""
        return boottime()

    async def result(self, called: Any) -> Any:
        """Resolves the return value of a group's or subscription's method: awaits it with asyncio, or else returns it as is."""
        return called

    async def sleep(self, seconds: float) -> None:
        time.sleep(max(seconds, 0))

    def new_id(self) -> bytes:
        """Returns 16 random bytes. In a simulation they depend only on the seed."""
        return os.urandom(16)

    def process(self) -> str:
        """Returns the id and the host of this process, for people. In a simulation the text is always the same."""
        return process_name()

    def flag(self) -> Flag:
        return Flag(threading.Event())

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Runs a coroutine concurrently, in a task with this name or on a thread of the pool. It must end by itself."""
        self._threads().run(lambda: finish(work))

    def try_to_spawn(self, work: Coroutine[Any, Any, None], name: str) -> bool:
        """Like :meth:`spawn`. Returns False if threads have run out, or if the event loop or the interpreter has ended."""
        try:
            self.spawn(work, name)
        except RuntimeError:
            work.close()
            return False
        return True

    def later(self, seconds: float, work: Work, name: str) -> Callable[[], object]:
        """Spawns ``work()`` after ``seconds``. Returns the function that cancels this. With threads, that may come too late."""
        return self._threads().later(seconds, lambda: finish(work()))

    def _threads(self) -> ThreadPool:
        if (pool := Runner._pool) is None or pool.forked:
            pool = Runner._pool = ThreadPool()
        return pool


def clock_of_loop() -> Callable[[], float]:
    """Returns :meth:`Runner.now` of the running event loop, as a function that any thread may call."""
    loop = asyncio.get_running_loop()
    return loop.time if hasattr(loop, "random_bytes") else boottime


class _InLoop(Runner):
    def now(self) -> float:
        return clock_of_loop()()

    async def result(self, called: Any) -> Any:
        return await called

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def new_id(self) -> bytes:
        # The simulator's loop has `random_bytes`, so that its runs repeat.
        return cast("bytes", getattr(asyncio.get_running_loop(), "random_bytes", os.urandom)(16))

    def process(self) -> str:
        return "a simulated process" if hasattr(asyncio.get_running_loop(), "random_bytes") else process_name()

    def flag(self) -> Flag:
        return Flag(asyncio.Event())

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        task = asyncio.get_running_loop().create_task(work, name=name)
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)

    def later(self, seconds: float, work: Work, name: str) -> Callable[[], object]:
        return asyncio.get_running_loop().call_later(seconds, lambda: self.spawn(work(), name)).cancel


class Renewals:
    """Repeats a step in the background. It has a task or a thread only during a step, and most leases end before the first."""

    def __init__(self, runner: Runner, name: str) -> None:
        self._runner, self._name = runner, name
        self._step: Callable[[], Awaitable[float | None]] | None = None
        self._cancel: Callable[[], object] = lambda: None

    def start(self, seconds: float, step: Callable[[], Awaitable[float | None]]) -> None:
        """Runs ``step`` after ``seconds``. Each step returns the seconds until the next one, or None if it is the last."""
        self._step = step
        self._cancel = self._runner.later(seconds, self._run, self._name)

    def stop(self) -> None:
        self._step = None
        self._cancel()

    async def _run(self) -> None:
        if (step := self._step) is not None and (seconds := await step()) is not None and self._step is not None:
            self._cancel = self._runner.later(seconds, self._run, self._name)


def runner_for(group: Group | SyncGroup) -> Runner:
    """Returns the runner for the callers of a group."""
    return _InLoop() if isinstance(group, Group) else Runner()
