"""How long a node keeps the event loop from its host. The goal is 0.03 of the time that all the work takes, or one instance.

Only the wall time includes waiting for the GIL, and for a core.
"""

import asyncio
import hashlib
import itertools
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import paxos
from harness import shops
from harness.nodes import CALL_LIMIT_SECONDS, Nodes
from harness.report import Report
from ports import free_ports

pytestmark = pytest.mark.long


class Blobs(paxos.Replicated):
    rows: paxos.Table[int, bytes]

    @paxos.command
    def add_megabyte(self) -> None:
        """Half of each row is random, so that a checkpoint cannot be compressed away."""
        first = len(self.rows)
        data = hashlib.shake_128(first.to_bytes(8)).digest(500_000)
        for number in range(1000):
            self.rows[first + number] = data[number * 500 : (number + 1) * 500] + bytes(500)

    @paxos.query
    def count(self) -> int:
        return len(self.rows)


async def turns_during(work: Callable[[], Awaitable[object]]) -> dict[str, float]:
    """Returns the longest time between two ticks of a timer, and the time of the work."""
    ticks: list[tuple[float, float]] = []
    loop, timer = asyncio.get_running_loop(), None

    def tick() -> None:
        nonlocal timer
        ticks.append((time.perf_counter(), time.thread_time()))
        timer = loop.call_later(0.001, tick)

    tick()
    await work()
    await asyncio.sleep(0.002)
    timer.cancel()
    wall, cpu = (max(b - a for a, b in itertools.pairwise(clock)) for clock in zip(*ticks, strict=True))
    return {"longest_ms": wall * 1e3, "longest_cpu_ms": cpu * 1e3, "all_s": ticks[-1][0] - ticks[0][0]}


def test_catching_up(report: Report, tmp_path: Path, tiny: bool) -> None:
    """A follower has missed 600 commands, of which each adds 500 rows."""

    async def follow() -> dict[str, float]:
        options = {"node_id": away.node_id, "cluster": nodes.cluster, "state_machine": shops.Shop}
        async with paxos.Node.open(away.data, **options) as node:
            return await turns_during(partial(node.execute, shops.Shop.put(0, b""), timeout=CALL_LIMIT_SECONDS))

    with Nodes(tmp_path, shops.Shop) as nodes:
        leader, away = nodes.members[nodes.leader()], nodes.members[nodes.follower()]
        away.call(shops.admin, action="checkpoint")
        away.close()
        leader.call(shops.grow, rows=(2 if tiny else 600) * shops.ROWS_PER_COMMAND)
        found = asyncio.run(follow())
    report.times("turns", [found["longest_ms"] / 1e3], found)


def test_loading(report: Report, tmp_path: Path, tiny: bool) -> None:
    """A node opens with a named group of 1 GB. Then it replaces these rows, as after it has fetched a checkpoint."""
    megabytes = 2 if tiny else 1000
    options = {"node_id": 1, "cluster": {1: f"127.0.0.1:{free_ports(1)[0]}"}, "kinds": {"blobs": Blobs}}
    opening = partial(paxos.Node.open, tmp_path, checkpoint_rate=0, **options)
    node: Any = None

    async def count() -> None:
        assert await node.group("large").read(Blobs.count(), timeout=CALL_LIMIT_SECONDS) == megabytes * 1000

    async def load() -> None:
        nonlocal node
        node = await opening()
        await count()

    async def replace() -> None:
        recovery = node._runtime.groups.get("large").recovery
        with (
            patch.object(recovery, "machines_behind", return_value=[0]),
            patch.object(type(recovery._applier), "restored"),
        ):
            ended = asyncio.get_running_loop().create_future()
            recovery.restore(recovery._retention.newest, ended.set_result)
            assert await ended is None

    async def main() -> dict[str, float]:
        async with opening() as first:
            await first.create_group("large", kind="blobs")
            for _ in range(megabytes):
                await first.group("large").execute(Blobs.add_megabyte(), timeout=CALL_LIMIT_SECONDS)
            await first.group("large").admin.checkpoint()
        found = await turns_during(load)
        async with node:
            return found | {f"replacing: {name}": value for name, value in (await turns_during(replace)).items()}

    found = asyncio.run(main())
    report.times("turns", [found["longest_ms"] / 1e3], found)
