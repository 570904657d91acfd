"""The requests for the process that makes the calls; see ``harness.worker``.

The library's callers run in that program, with a node or a client. Those of a peer run in this one:
``python -m peers.features.caller PEER PLACE``.
"""

import asyncio
import importlib
import itertools
import random
import sys
import time
from pathlib import Path
from typing import Any

import paxos
from harness.worker import answer_requests, resolved

from .catalog import FEATURES, REDIS, SQLITE, split
from .work import Site, Work, finish


class Running:
    """The feature between ``begin`` and ``end``."""

    def __init__(self, site: Site, work: Work, is_bulk: bool) -> None:
        self.site, self.work, self.is_bulk = site, work, is_bulk
        # Each process begins elsewhere, because a table does not write equal bytes again.
        self.numbers = itertools.count(random.randrange(10**6))

    async def repeat(self, until: float) -> int:
        """Returns the number of steps, which is at least 1."""
        step, numbers, is_blocking = self.work.step, self.numbers, self.site.is_blocking
        steps = 0
        while not steps or time.monotonic() < until:
            result = finish(step(next(numbers))) if is_blocking else await step(next(numbers))
            if self.is_bulk and result != self.work.items:
                raise RuntimeError(f"a step has handled {result} items instead of {self.work.items}")
            steps += 1
        return steps


_running: list[Running] = []


async def begin(handle: Any, name: str, size: int) -> None:
    """Makes the data of a feature, unless they exist."""
    feature, (function, arguments) = FEATURES[name], split(name)
    if isinstance(handle, paxos.Group | paxos.SyncGroup):
        module, is_blocking = "library", isinstance(handle, paxos.SyncGroup)
    elif isinstance(handle, Path):
        module, is_blocking = "sqlite", True
    else:
        module, is_blocking = "redis", not hasattr(handle, "aclose")
    site = Site(handle, is_blocking, size)
    make = getattr(importlib.import_module(f".with_{module}", __package__), function)
    _running.append(Running(site, await resolved(make(site, *arguments)), feature.is_bulk))


async def prepare(_: object) -> bool:
    """Returns whether the feature has anything to prepare."""
    if (call := _running[0].work.prepare) is not None:
        await resolved(call())
    return call is not None


async def window(_: object, seconds: float) -> int:
    """Returns the number of items."""
    (running,) = _running
    work, until = running.work, 0 if running.work.prepare else time.monotonic() + seconds
    return work.items * sum(
        await asyncio.gather(*(running.site.start(running.repeat(until)) for _ in range(work.callers)))
    )


async def end(_: object) -> None:
    await _running.pop().site.cleanup.aclose()


def handle_of(peer: str, place: str) -> Any:
    if peer == SQLITE:
        return Path(place)
    import redis.asyncio

    return (redis if peer == REDIS else redis.asyncio).Redis(unix_socket_path=place, socket_timeout=None)


if __name__ == "__main__":
    asyncio.run(answer_requests(handle_of(*sys.argv[1:])))
