"""Measures what the load generator of ``paxos bench`` adds to a plain loop: ``python benchmarks/bench_generator.py``.

The node is a stand-in that settles its futures in the next turn of the loop, so no disk hides the cost.
"""

from __future__ import annotations

import asyncio
import statistics
import time
import tracemalloc
from collections.abc import Callable

from paxos.cli.bench_load import LoadOptions, run_load

CLIENTS = 1000
ROUNDS = 31


class StandIn:
    def __init__(self) -> None:
        self.values = 0
        self._loop = asyncio.get_running_loop()
        self._waiting: list[asyncio.Future[int]] = []

    def groups(self) -> tuple[()]:
        return ()

    def propose(self, value: bytes) -> asyncio.Future[int]:
        if not self._waiting:
            self._loop.call_soon(self._settle)
        self._waiting.append(future := self._loop.create_future())
        return future

    def _settle(self) -> None:
        self.values += len(self._waiting)
        for future in self._waiting:
            future.set_result(0)
        self._waiting.clear()


async def plain(node: StandIn, seconds: float) -> None:
    async def client() -> None:
        while running:
            await node.propose(b"value")

    running = True
    clients = asyncio.gather(*(client() for _ in range(CLIENTS)))
    await asyncio.sleep(seconds)
    running = False
    await clients


async def generator(node: StandIn, seconds: float) -> None:
    await run_load(node, LoadOptions(CLIENTS, 100, 1, seconds, 0), lambda: asyncio.sleep(0), lambda: None)


async def measure(way: Callable, seconds: float) -> tuple[float, int]:
    """Returns the nanoseconds of processor time for each value, and the number of values."""
    node, start = StandIn(), time.thread_time_ns()
    await way(node, seconds)
    return (time.thread_time_ns() - start) / node.values, node.values


def main(*ways: Callable) -> None:
    rounds = [{way: asyncio.run(measure(way, 0.15))[0] for way in ways} for _ in range(ROUNDS)]
    for way in ways:
        tracemalloc.start()
        _, values = asyncio.run(measure(way, 2))
        peak = tracemalloc.get_traced_memory()[1] / 1e6
        tracemalloc.stop()
        more = statistics.median(one[way] - one[plain] for one in rounds)
        cost = statistics.median(one[way] for one in rounds)
        print(f"{way.__name__}: {cost:.0f} ns for a value ({more:+.0f}), {peak:.1f} MB after {values:,} values")


if __name__ == "__main__":
    main(plain, generator)
