"""Idle workers of a ``Queue``. The functions run in the process of a node or a client."""

import asyncio

import paxos
from paxos.recipes import Queue

_workers: list[asyncio.Task[object]] = []


async def _one_job(node: paxos.Node) -> object:
    async with Queue.on(node, "work").job() as job:
        return job.item


async def begin(node: paxos.Node, count: int) -> None:
    """Starts workers. Each waits for one job."""
    _workers.extend(asyncio.create_task(_one_job(node)) for _ in range(count))


async def one_item(node: paxos.Node) -> None:
    """Puts an item, and waits until a worker has done it."""
    await Queue.on(node, "work").put(0)
    (done,), _ = await asyncio.wait(_workers, return_when=asyncio.FIRST_COMPLETED)
    _workers.remove(done)


async def end(node: paxos.Node) -> None:
    """Gives each worker its item, and checks that it was still waiting for this."""
    await asyncio.gather(*[Queue.on(node, "work").put(number) for number in range(len(_workers))])
    assert set(await asyncio.gather(*_workers)) == set(range(len(_workers)))
    _workers.clear()
