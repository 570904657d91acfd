"""The work of a feature, and the means to write it once for asyncio and for threads.

With threads, no ``await`` of such code suspends. So a thread runs a coroutine without an event loop.
"""

import asyncio
import contextlib
import inspect
import itertools
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from harness.worker import resolved

from .rows import Notice, notice

#: Ends a worker or a subscriber.
STOP = Notice("", -1)


@dataclass
class Work:
    """``callers`` tasks or threads repeat ``step(number)``. The step of a bulk feature returns the number of its items."""

    step: Callable[[int], Any]
    items: int = 1
    callers: int = 1
    prepare: Callable[[], Any] | None = None
    """Runs before each window, and is not timed. Such a window has one step."""


def finish(result: Any) -> Any:
    """Returns the result of a blocking step."""
    if not inspect.iscoroutine(result):
        return result
    try:
        result.send(None)
    except StopIteration as end:
        return end.value
    raise RuntimeError(f"{result} has waited for an event loop")


@dataclass
class Site:
    """The state of one feature in the process of its callers. ``handle`` is a group, a client of Redis, or a folder."""

    handle: Any
    is_blocking: bool
    size: int
    cleanup: contextlib.AsyncExitStack = field(default_factory=contextlib.AsyncExitStack)

    def __post_init__(self) -> None:
        self.sync = threading if self.is_blocking else asyncio
        self._pool = self.cleanup.enter_context(ThreadPoolExecutor(1000))  # it starts a thread only if none is idle

    def start(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Future[Any]:
        return (
            asyncio.wrap_future(self._pool.submit(finish, coroutine))
            if self.is_blocking
            else asyncio.create_task(coroutine)
        )

    async def enter(self, manager: Any) -> Any:
        """Enters a context until the feature ends."""
        return (
            self.cleanup.enter_context(manager) if self.is_blocking else await self.cleanup.enter_async_context(manager)
        )

    async def within(self, manager: Any) -> Any:
        """Runs an empty block, and returns its target."""
        if self.is_blocking:
            with manager as target:
                return target
        async with manager as target:
            return target

    async def count(self, rows: Any) -> int:
        if self.is_blocking:
            return sum(1 for _ in rows)
        found = 0
        async for _ in rows:
            found += 1
        return found

    def deliveries(self, send: Callable[[Notice], Any], receivers: list[Callable[[], Any]], *, to_all: bool) -> Work:
        """Each step sends a notice, and waits until one of the receivers has it, or all of them."""
        arrived, arrivals, expected = self.sync.Semaphore(0), itertools.count(1), len(receivers) if to_all else 1

        async def receive(take: Callable[[], Any]) -> None:
            while await resolved(take()) != STOP:
                if next(arrivals) % expected == 0:
                    arrived.release()

        async def step(number: int) -> None:
            await resolved(send(notice(number)))
            await resolved(arrived.acquire())

        async def stop(running: Awaitable[object]) -> None:
            for _ in range(len(receivers) // expected):
                await resolved(send(STOP))
            await running

        self.cleanup.push_async_callback(stop, asyncio.gather(*(self.start(receive(each)) for each in receivers)))
        return Work(step)
