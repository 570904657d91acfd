"""The copies of a process snapshot do not share a caller id (rule 98)."""

import asyncio
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import paxos
from nodes import DEADLINE, book, story
from paxos.testing import SimCluster, simulate
from tills import Till

QUIET: Any = {"seeds": 1, "faults": "none", "nodes": 1}


async def copies(world: SimCluster) -> list[Any]:
    """Returns three clients in the same state: they have drawn the same id, and have made the same write."""
    await world.settle()
    clients = [await world.connect(1) for _ in range(3)]
    with patch.object(asyncio.get_running_loop(), "random_bytes", bytes):
        assert [await client.execute(Till.add(1)) for client in clients] == [1, 1, 1]
    return clients


@simulate(Till, **QUIET)
async def test_each_copy_of_an_old_snapshot_has_its_own_writes(world: SimCluster) -> None:
    clients = await copies(world)
    await world.sleep(10)
    for totals in [2, 3, 4], [5, 6, 7]:
        assert [await client.execute(Till.add(1)) for client in clients] == totals


@simulate(Till, **QUIET)
async def test_no_copy_of_a_young_snapshot_gets_the_result_of_another(world: SimCluster) -> None:
    clients = await copies(world)
    for total, client in enumerate(clients, 2):
        await world.sleep(0.2)
        assert await client.execute(Till.add(1)) == total
    for _ in range(5):  # a real copy would now connect again, and so get a new id
        found = await asyncio.gather(*[client.execute(Till.add(1)) for client in clients], return_exceptions=True)
        totals = [each for each in found if not isinstance(each, paxos.OutcomeUnknown)]
        assert totals
        assert len(set(totals)) == len(totals)
        await world.sleep(0.2)


@simulate(Till, **QUIET)
async def test_each_copy_that_has_connected_again_has_its_own_writes(world: SimCluster) -> None:
    clients = await copies(world)
    begun = world.now
    await world.crash(1)
    await world.start(1)
    await world.node(1).wait_ready()
    for totals in [2, 3, 4], [5, 6, 7]:
        assert [await client.execute(Till.add(1)) for client in clients] == totals
    assert world.now - begun < 9


@simulate(Till, **QUIET)
async def test_a_client_that_keeps_writing_keeps_its_id(world: SimCluster) -> None:
    await world.settle()
    client = await world.connect(1)
    for _ in range(3):
        await client.execute(Till.add(1))
        await world.sleep(9)
    assert len(world.node(1)._runtime.first.applier.machines.system.callers) == 1


@pytest.mark.parametrize("step_seconds", [11, -11])
@story
async def test_a_pause_counts_by_the_wall_clock(step_seconds: int, tmp_path: Path) -> None:
    """The monotonic clock of a restored machine goes on where it was, and only the wall clock is corrected."""
    at = f"unix:{tmp_path}/s"
    options: dict[str, Any] = {"cluster": book(1), "state_machine": Till, "serve": at, "mirror": False}
    async with (
        paxos.Node.open(tmp_path / "1", node_id=1, **options),
        paxos.connect(at) as one,
        paxos.connect(at) as other,
    ):
        with patch("paxos.remote.client._attempts.os") as system:
            system.urandom = bytes
            assert [await each.execute(Till.add(1), timeout=DEADLINE) for each in (one, other)] == [1, 1]
        with patch("paxos.remote.client._attempts.time", lambda: time.time() + step_seconds):
            assert [await each.execute(Till.add(1), timeout=DEADLINE) for each in (one, other)] == [2, 3]
