"""A load that makes a number of calls in each second, whatever becomes of them. It runs in the process of a node."""

import asyncio
import functools
import time
from collections import Counter
from typing import Any

import paxos

from .load import caller

TIMEOUT_SECONDS = 60.0  # seconds for each call
TICK_SECONDS = 0.001  # seconds between two bursts of offered calls
CATCH_UP_TICKS = 20  # ticks that a burst may make up for; more would keep the loop from handling results


async def offer(node: paxos.Node, call: str, size: int, batch: int, rate: float, seconds: float) -> dict[str, Any]:
    """Offers ``rate`` values per second. Returns how many calls were offered, refused and completed, and their times."""
    propose = caller(node, call, size, batch, {"timeout": TIMEOUT_SECONDS})
    clock = time.perf_counter
    waits: list[float] = []
    expected: list[float] = []
    full = 0  # calls refused because too much was in flight, not because of their expected wait
    ended: Counter[str] = Counter()
    done = in_flight = most = offered = 0
    nothing = asyncio.Event()

    def settled(at: float, future: asyncio.Future[Any]) -> None:
        nonlocal done, in_flight
        in_flight -= 1
        now = clock()
        if (error := future.exception()) is not None:
            ended[type(error).__name__] += 1
        else:
            waits.append(now - at)
            done += now < end
        if not in_flight:
            nothing.set()

    calls_a_second = rate / batch
    begun = clock()
    end = begun + seconds
    while (now := clock()) < end:
        due = int((now - begun) * calls_a_second) - offered
        for _ in range(min(due, max(1, int(calls_a_second * TICK_SECONDS * CATCH_UP_TICKS)))):
            offered += 1
            at = clock()
            try:
                future = propose()
            except paxos.Overloaded as error:
                if error.expected_wait is None:
                    full += 1
                else:
                    expected.append(error.expected_wait)
            else:
                in_flight += 1
                future.add_done_callback(functools.partial(settled, at))
        most = max(most, in_flight)
        await asyncio.sleep(TICK_SECONDS)
    spent = clock() - begun
    if in_flight:
        nothing.clear()
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await nothing.wait()
    return {
        "offered": offered, "seconds": spent, "done": done, "refused": len(expected) + full, "ended": ended,
        "most": most, "least_expected": min(expected, default=None), "waits": [round(wait, 6) for wait in waits],
        "pending": (await node.status()).pending,
    }  # fmt: skip
