"""Measures how the checkpoints and the shared log of a node slow down its groups.

The cluster has one node, in this process. So a checkpoint that blocks the event loop shows in the latency of every write.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any

import pytest

import paxos
from harness.machines import Broken, Counting, Venue
from harness.report import Report
from ports import free_ports

pytestmark = pytest.mark.long

MIB = 1 << 20
LIMIT = 300.0


@contextlib.asynccontextmanager
async def one_node(folder: Path, **options: Any) -> AsyncIterator[paxos.Node]:
    async with paxos.Node.open(folder, node_id=1, cluster={1: f"127.0.0.1:{free_ports(1)[0]}"}, **options) as node:
        yield node


async def longest_write(group: paxos.Group, during: Awaitable[object]) -> float:
    """Writes every 10 ms until ``during`` has ended. Returns the longest delay of a write, in seconds."""
    work, longest = asyncio.ensure_future(during), 0.0
    while not work.done():
        due = time.monotonic() + 0.01
        await asyncio.sleep(0.01)
        await group.propose(Venue.fill(0, 1), timeout=LIMIT)
        longest = max(longest, time.monotonic() - due)
    await work
    return longest


def test_small_group_beside_checkpoints(report: Report, tmp_path: Path, tiny: bool) -> None:
    """Two large groups make their first checkpoints, and a third has failed. The reported time is the longest write.

    The goal: at most 3 times the longest write without the checkpoints, or 50 ms.
    """
    entries = 10_000 if tiny else 300_000

    async def measure() -> tuple[float, float, float]:
        async with one_node(tmp_path, kinds={"venue": Venue, "broken": Broken}) as node:
            small, *large = [await node.create_group(name, kind="venue", timeout=LIMIT) for name in "sab"]
            failed = await node.create_group("f", kind="broken", timeout=LIMIT)
            with contextlib.suppress(paxos.StateMachineFailed):
                await failed.propose(b"x")
            assert (await failed.status()).state_machine_error
            for group in large:
                for start in range(0, entries, 10_000):
                    await group.execute(Venue.fill(start, 10_000), timeout=LIMIT)
            begun = time.monotonic()
            beside = await longest_write(small, asyncio.gather(*(group.admin.checkpoint() for group in large)))
            took = time.monotonic() - begun
            return beside, await longest_write(small, asyncio.sleep(0 if tiny else took)), took

    beside, alone, took = asyncio.run(measure())
    figures = {"longest write, ms": 1000 * beside, "without checkpoints, ms": 1000 * alone, "checkpoints, s": took}
    report.times("shared log", [beside], figures)


@pytest.mark.parametrize("seconds", [60, 300])
def test_log_of_many_groups(report: Report, tmp_path: Path, tiny: bool, seconds: int) -> None:
    """Each of 1,000 groups gets a value of 4 kB every second. The reported time is that of one value.

    The goal: the log stays within twice its budget of 64 MiB.
    """
    count, budget, value = 5 if tiny else 1000, 64 * MIB, bytes(4000)
    sizes = {
        "log_budget": budget,
        "tuning": paxos.Tuning(segment_bytes=4 * MIB, batch_bytes=MIB),
        "max_value": MIB,
        "max_wait": 0,
    }

    async def write(group: paxos.Group, delay: float, end: float) -> int:
        values, due = 0, time.monotonic() + delay
        while not values or time.monotonic() < end:
            await asyncio.sleep(0 if tiny else due - time.monotonic())
            await group.propose(value, timeout=LIMIT)
            values, due = values + 1, due + 1
        return values

    async def measure() -> tuple[int, int, float]:
        async with one_node(tmp_path, kinds={"counting": Counting}, **sizes) as node:
            groups = await asyncio.gather(
                *(node.create_group(str(n), kind="counting", timeout=LIMIT) for n in range(count))
            )
            begun, largest = time.monotonic(), 0
            end = begun + (0 if tiny else seconds)
            writes = asyncio.gather(*(write(group, n / count, end) for n, group in enumerate(groups)))
            while not writes.done():
                await asyncio.sleep(0.05)
                largest = max(largest, node._runtime.engine.log_used())
            return largest, sum(await writes), time.monotonic() - begun

    largest, values, took = asyncio.run(measure())
    figures = {"largest log / budget": largest / budget, "budgets written": values * len(value) / budget}
    report.times("shared log", [took / values], figures | {"values/s": values / took})
