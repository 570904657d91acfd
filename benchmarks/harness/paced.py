"""Loads that report each single call. They run in the process of a node. ``peers/go/driver`` has the same for etcd."""

import asyncio
import os
import time
from typing import Any, NamedTuple

import paxos

from .load import COUNTED
from .store import Store

#: Seconds for one call.
TIMEOUT_SECONDS = 15.0
#: Seconds that a caller waits after an error.
PAUSE_SECONDS = 0.05


class Call(NamedTuple):
    """``ended`` counts the seconds since the start of the load."""

    ended: float
    seconds: float
    good: bool


def load(*, callers: int = 1, size: int = 0, seconds: float = 0.0, every: float = 0.0) -> dict[str, float]:
    """Describes a load. Each caller makes at least one call. It writes ``size`` random bytes, or reads if that is 0.

    A caller begins at most one call in ``every`` seconds, and the callers are spread evenly over this time.
    """
    return {"callers": callers, "size": size, "seconds": seconds, "every": every}


async def run(node: paxos.Node, loads: list[dict[str, Any]]) -> list[list[Call]]:
    """Runs loads at the same time, and returns the calls of each."""
    start = time.monotonic()

    async def caller(calls: list[Call], number: int, callers: int, size: int, seconds: float, every: float) -> None:
        await asyncio.sleep(every * number / callers)
        while True:
            call, argument = (node.execute, Store.put(number, os.urandom(size))) if size else (node.read, Store.get(-1))
            began, good = time.monotonic(), True
            try:
                await call(argument, timeout=TIMEOUT_SECONDS)
            except COUNTED:
                good = False
            ended = time.monotonic()
            calls.append(Call(ended - start, ended - began, good))
            await asyncio.sleep(max(began + every - ended, 0 if good else PAUSE_SECONDS))
            if time.monotonic() >= start + seconds:
                return

    found: list[list[Call]] = [[] for _ in loads]
    async with asyncio.TaskGroup() as tasks:
        for calls, each in zip(found, loads, strict=True):
            for number in range(each["callers"]):
                tasks.create_task(caller(calls, number, **each))
    return found


async def fill(node: paxos.Node, count: int, size: int) -> None:
    """Stores random values under the first ``count`` keys."""
    for key in range(count):
        await node.execute(Store.put(key, os.urandom(size)))
