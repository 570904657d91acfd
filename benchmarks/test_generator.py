"""Measures what the load generator of ``paxos bench`` adds to a plain loop.

The node is a stand-in that settles its futures in the next turn of the loop, so no disk hides the cost.
"""

import asyncio
import statistics
import time
import tracemalloc
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from harness.report import Report
from paxos.cli.bench_load import LoadOptions, run_load

pytestmark = pytest.mark.long

CLIENTS = 1000


class StandIn:
    def __init__(self) -> None:
        self.values = 0
        self._loop = asyncio.get_running_loop()
        self._waiting: list[asyncio.Future[int]] = []

    async def status(self) -> SimpleNamespace:
        return SimpleNamespace(node_id=1)

    async def groups(self) -> tuple[()]:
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
    return (time.thread_time_ns() - start) / max(node.values, 1), node.values


def test_load_generator(report: Report, tiny: bool) -> None:
    """The reported time is the processor time of one value with the generator."""
    count, seconds, traced_seconds = (1, 0.01, 0.01) if tiny else (31, 0.15, 2)
    rounds = [{way: asyncio.run(measure(way, seconds))[0] for way in (plain, generator)} for _ in range(count)]
    figures = {"added ns for a value": statistics.median(one[generator] - one[plain] for one in rounds)}
    for way in (plain, generator):
        tracemalloc.start()
        try:
            _, values = asyncio.run(measure(way, traced_seconds))
            peak = tracemalloc.get_traced_memory()[1] / 1e6
        finally:
            tracemalloc.stop()
        figures |= {f"{way.__name__}: MB": peak, f"{way.__name__}: values": values}
    report.times("load generator", (one[generator] / 1e9 for one in rounds), figures)
