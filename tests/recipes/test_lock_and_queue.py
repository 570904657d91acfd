"""The recipes that stand on the agreed time."""

from __future__ import annotations

import asyncio
import contextlib

import paxos
from paxos.recipes import Job, Queue
from paxos.testing import SimCluster, simulate


@simulate(Queue, seeds=8, seconds=6, checkpoint_instances=30)
async def test_each_item_is_done_although_workers_die(world: SimCluster) -> None:
    done: dict[int, int] = {}

    async def work(node: int) -> None:
        while True:
            with contextlib.suppress(paxos.PaxosError):
                queue = Queue.on(world.node(node), "q", visibility=1)
                async for job in queue:
                    if world.random.random() < 0.7:
                        assert done.setdefault(job.item, job.id) == job.id, "it was put only once"
                        await queue.ack(job)
            await world.sleep(0.1)

    workers = [asyncio.create_task(work(node)) for node in (1, 2, 3)]
    count = 0
    while count < 40:
        with contextlib.suppress(paxos.PaxosError):
            await Queue.on(world.node(world.random.randint(1, 3)), "q").put(count, key=str(count))
            count += 1
        await world.sleep(0.1)
    while len(done) < count:
        await world.sleep(0.1)
    assert all([worker.cancel() for worker in workers])


@simulate(Queue, seeds=1, faults="none")
async def test_an_item_is_hidden_until_its_time_is_over(world: SimCluster) -> None:
    queue = Queue.on(world.node(1), "q", visibility=5)
    for item in "ab":
        await queue.put(item)
    first, second, begun = await queue.get(), await queue.get(), world.now
    assert (first, second, await queue.get()) == (Job(1, "a", 1), Job(2, "b", 1), Job(1, "a", 2))
    assert 4.9 < world.now - begun < 5.2
    await world.sleep(1)
    assert [await queue.ack(job) for job in (second, first, first)] == [True, True, False], "late work counts, too"
    await world.sleep(10)
    assert await queue.waiting() == 0
