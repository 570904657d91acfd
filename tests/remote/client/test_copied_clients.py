"""The copies of a process snapshot do not share a caller id (rule 98)."""

import asyncio
import math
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


@simulate(Till, **QUIET)
async def test_a_slow_writer_with_long_timeouts_holds_few_slots(world: SimCluster) -> None:
    await world.settle()
    client, callers = await world.connect(1), world.node(1)._runtime.first.applier.machines.system.callers
    for total in range(1, 33):
        assert await client.execute(Till.add(1), timeout=math.inf) == total
        await world.sleep(11)
    assert len(callers) == 14  # the first id, a dozen more, and one after five minutes


@pytest.mark.parametrize("timeout", [1, 2])
@pytest.mark.parametrize("is_busy", [False, True])
def test_a_new_connection_does_not_let_a_write_that_has_timed_out_follow_a_later_one(
    timeout: int, is_busy: bool
) -> None:
    """The attempt waits in the socket of a paused follower. A busy client has taken a new id even before the timeout."""

    async def main() -> None:
        await sim.settle()
        leader = (await sim.node(1).leader()).node_id
        order = sorted((1, 2, 3), key=leader.__eq__)
        client = await sim.connect(*order)
        await client.execute(Till.add(1))
        sim.cluster.world.pause(order[0] - 1, 7 * 10**9)
        late = asyncio.ensure_future(client.execute(Till.add(100), timeout=timeout))
        others = []
        if is_busy:
            for _ in range(2):
                await sim.sleep(timeout / 2 + 0.1)
                others.append(asyncio.ensure_future(client.execute(Till.add(0), timeout=timeout)))
        await asyncio.gather(*others, return_exceptions=True)
        with pytest.raises(paxos.OutcomeUnknown):
            await late
        assert await client.execute(Till.add(1)) == 2
        await sim.sleep(15)
        assert await client.read(Till.share(1)) == 2

    with SimCluster(Till, seed=1) as sim:
        sim.run(main())


@simulate(Till, **QUIET)
async def test_copies_part_again_when_a_write_that_has_timed_out_has_expired(world: SimCluster) -> None:
    clients = await copies(world)
    world.cluster.world.pause(0, 2 * 10**9)
    await asyncio.gather(*[client.execute(Till.add(0), timeout=0.1) for client in clients], return_exceptions=True)
    await world.sleep(5)
    await asyncio.gather(*[client.execute(Till.add(0)) for client in clients], return_exceptions=True)
    await world.sleep(5)
    for totals in [2, 3, 4], [5, 6, 7]:
        assert [await client.execute(Till.add(1)) for client in clients] == totals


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
