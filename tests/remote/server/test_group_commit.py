"""A node holds the writes of its clients for a moment if that raises their throughput, and hardly ever otherwise."""

import asyncio
from collections.abc import Callable
from statistics import mean
from typing import Any

import pytest

import paxos
from paxos.testing import SimCluster, simulate
from tills import Till

QUIET: Any = {"seeds": 1, "faults": "none", "tuning": paxos.Tuning(window=8, batch_bytes=1 << 16)}
#: A node never holds a write with the first timeout.
HASTY, PATIENT = 2.0, 30.0
SLOW_DISK_NS = 2_000_000


async def clients_of_leader(world: SimCluster, count: int, disk_ns: int) -> list[Any]:
    await world.settle()
    for replica in world.cluster.replicas:
        world.cluster.world.disk(replica.index, low=disk_ns, high=disk_ns)
    leader_id = (await world.node(1).status()).leader_id
    return [await world.connect(leader_id) for _ in range(count)]


async def timed_write(world: SimCluster, group: Any, timeout: float) -> float:
    begun = world.now
    await group.execute(Till.add(1), timeout=timeout)
    return world.now - begun


async def closed_loop(
    world: SimCluster, groups: list[Any], seconds: float, timeout: float, think: Callable[[], float] = float
) -> list[float]:
    """Each caller makes one write after the other. Returns all latencies."""
    end, latencies = world.now + seconds, list[float]()

    async def repeat(group: Any) -> None:
        while world.now < end:
            latencies.append(await timed_write(world, group, timeout))
            await asyncio.sleep(think())

    await asyncio.gather(*map(repeat, groups))
    return latencies


@pytest.mark.parametrize("name", ["", "g"], ids=["first group", "named group"])
@simulate(Till, kinds={"till": Till}, **QUIET)
async def test_callers_that_come_back_at_once_share_their_write_sets(world: SimCluster, name: str) -> None:
    await world.settle()
    if name:
        await world.node(1).create_group(name, kind="till")
    groups = [each.group(name) if name else each for each in await clients_of_leader(world, 8, SLOW_DISK_NS)]
    unheld = await closed_loop(world, groups, 0.3, HASTY)
    before = await groups[0].status()
    held = await closed_loop(world, groups, 0.3, PATIENT)
    after = await groups[0].status()
    assert len(held) > 1.1 * len(unheld)
    assert after.chosen - before.chosen < len(held) / 3
    assert await groups[0].read(Till.share(1)) == len(unheld) + len(held)


@simulate(Till, **QUIET)
async def test_the_others_soon_go_on_without_a_caller_that_stays_away(world: SimCluster) -> None:
    first, *others = await clients_of_leader(world, 8, SLOW_DISK_NS)
    leaving = asyncio.create_task(closed_loop(world, [first], 0.1, PATIENT))
    latencies = await closed_loop(world, others, 0.3, PATIENT)
    await leaving
    assert 0 < sum(each > 0.008 for each in latencies) <= 2 * len(others), "they wait in vain at most twice"
    assert max(latencies) < 0.018


@simulate(Till, **QUIET)
async def test_a_lone_caller_is_not_held_even_after_a_crowd(world: SimCluster) -> None:
    clients = await clients_of_leader(world, 8, SLOW_DISK_NS)
    await closed_loop(world, clients, 0.1, PATIENT)
    await asyncio.sleep(0.05)
    assert max(await closed_loop(world, clients[:1], 0.3, PATIENT)) < 0.007


@pytest.mark.slow
@simulate(Till, **QUIET)
async def test_callers_that_wait_for_nobody_keep_their_latency(world: SimCluster) -> None:
    clients = await clients_of_leader(world, 32, SLOW_DISK_NS)

    async def mean_latency(timeout: float) -> float:
        writes = []
        for number in range(3000):
            writes.append(asyncio.create_task(timed_write(world, clients[number % 32], timeout)))
            await asyncio.sleep(world.random.expovariate(1500))
        return mean(await asyncio.gather(*writes))

    assert await mean_latency(PATIENT) < 1.1 * await mean_latency(HASTY)


@pytest.mark.slow
@simulate(Till, **QUIET)
async def test_callers_of_uneven_speed_keep_their_throughput(world: SimCluster) -> None:
    """If all waited for the slowest of each round, they would lose a sixth."""
    clients = await clients_of_leader(world, 12, SLOW_DISK_NS)
    unheld, held = [
        await closed_loop(world, clients, 1.5, timeout, lambda: world.random.uniform(0, 0.006))
        for timeout in (HASTY, PATIENT)
    ]
    assert len(held) > 0.93 * len(unheld)


@simulate(Till, **QUIET)
async def test_no_write_overtakes_a_held_one(world: SimCluster) -> None:
    first, *others = await clients_of_leader(world, 8, SLOW_DISK_NS)
    crowd = asyncio.create_task(closed_loop(world, others, 0.3, PATIENT))
    await closed_loop(world, [first], 0.1, PATIENT)
    while not crowd.done():
        await closed_loop(world, [first], 0.01, PATIENT)
        earlier = asyncio.create_task(first.execute(Till.add(1)))
        await asyncio.sleep(0.0001)
        later = await first.propose(Till.add(1))
        assert await earlier < later


@simulate(Till, **QUIET)
async def test_each_write_counts_once_if_the_node_dies_while_it_holds_some(world: SimCluster) -> None:
    await clients_of_leader(world, 0, SLOW_DISK_NS)
    leader_id = (await world.node(1).status()).leader_id
    clients = [await world.connect(leader_id, leader_id % 3 + 1) for _ in range(8)]
    load = asyncio.create_task(closed_loop(world, clients, 0.2, PATIENT))
    await asyncio.sleep(0.15)
    await world.crash(leader_id)
    assert len(await load) == await clients[0].read(Till.share(1))
