"""How a recipe waits: in an event loop, or on a thread. This is the only difference between its async and sync classes.

A recipe is written once, as coroutines that await only a :class:`Runner`. The runner for threads blocks instead of
suspending. So :func:`finish` can run such a coroutine to its end on the thread of the caller, without an event loop.
"""

import asyncio
import contextlib
import functools
import inspect
import math
import os
import threading
import time
from annotationlib import Format
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Final, Protocol, cast

from paxos import Group, SyncGroup
from paxos.syscalls import boottime, process_name

#: Timers stand still while the machine is suspended. So whoever waits for the end of a lease reads the clock this often.
WATCH_SECONDS: Final = 0.25
_tasks: Final[set[asyncio.Task[None]]] = set()  # an event loop refers to its tasks only weakly


class Flag(Protocol):
    """An ``asyncio.Event`` or a ``threading.Event``, with a common method for waiting."""

    def set(self) -> None: ...
    def clear(self) -> None: ...
    def is_set(self) -> bool: ...
    async def wait_for(self, seconds: float = math.inf) -> bool:
        """Waits until the flag is set, but at most ``seconds``. Returns whether it is set."""


class Runner(Protocol):
    """The event loop or the threads of a caller."""

    def now(self) -> float:
        """Returns the time of a monotonic clock, in seconds. It keeps running while the machine is suspended."""

    async def result(self, called: Any) -> Any:
        """Resolves the return value of a group's or subscription's method: awaits it with asyncio, or else returns it as is."""

    async def sleep(self, seconds: float) -> None: ...
    def new_id(self) -> bytes:
        """Returns 16 random bytes. In a simulation they depend only on the seed."""

    def process(self) -> str:
        """Returns the id and the host of this process, for people. In a simulation the text is always the same."""

    def flag(self) -> Flag: ...
    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Runs a coroutine concurrently, in a task or on a daemon thread. It must end by itself, such as when a flag is set."""


class _LoopFlag(asyncio.Event):
    async def wait_for(self, seconds: float = math.inf) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None if seconds == math.inf else seconds):
                await self.wait()
        return self.is_set()


def clock_of_loop() -> Callable[[], float]:
    """Returns :meth:`Runner.now` of the running event loop, as a function that any thread may call."""
    loop = asyncio.get_running_loop()
    return loop.time if hasattr(loop, "random_bytes") else boottime


class _InLoop:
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
        return _LoopFlag()

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        task = asyncio.get_running_loop().create_task(work, name=name)
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)


class _ThreadFlag:
    def __init__(self) -> None:
        self._event = threading.Event()  # wrapped, not subclassed: gevent may replace the class later

    def set(self) -> None:
        self._event.set()

    def clear(self) -> None:
        self._event.clear()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait_for(self, seconds: float = math.inf) -> bool:
        return self._event.wait(None if seconds == math.inf else seconds)


class _OnThreads:
    def now(self) -> float:
        return boottime()

    async def result(self, called: Any) -> Any:
        return called

    async def sleep(self, seconds: float) -> None:
        time.sleep(max(seconds, 0))

    def new_id(self) -> bytes:
        return os.urandom(16)

    def process(self) -> str:
        return process_name()

    def flag(self) -> Flag:
        return _ThreadFlag()

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        threading.Thread(target=finish, args=(work,), name=name, daemon=True).start()


def runner_for(group: Group | SyncGroup) -> Runner:
    """Returns the runner for the callers of a group. Raises TypeError for anything but a group."""
    if isinstance(group, Group):
        return _InLoop()
    if isinstance(group, SyncGroup):
        return _OnThreads()
    raise TypeError(f"a recipe takes a node, a client or one of their groups, not {group!r:.80}")


def finish[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine to completion on this thread. The coroutine may await only the thread-based :class:`Runner`."""
    try:
        awaited = work.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    work.close()
    raise RuntimeError(f"a recipe for threads has awaited {awaited!r:.80}, which needs an event loop")


def blocking[S, **P, T](
    method: Callable[Concatenate[S, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Derives a method for threads from the method for asyncio. ``blocking(AsyncDict[V].get)`` keeps the type of the values."""

    @functools.wraps(method)
    def derived(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finish(method(self, *args, **kwargs))

    derived.__signature__ = inspect.signature(method, annotation_format=Format.STRING)  # type: ignore[attr-defined]
    return derived
