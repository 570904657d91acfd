"""A job that comes back does not wait behind the backlog."""

import asyncio
import contextlib
from typing import Any

import pytest

from paxos.recipes import Queue


@pytest.mark.parametrize(("how", "seconds"), [("dies", 31), ("raises", 2), ("is cancelled", 0)])
def test_the_jobs_of_a_worker_go_first_and_keep_their_order(sim_cluster: Any, how: str, seconds: float) -> None:
    world = sim_cluster(Queue)

    async def story() -> list[int]:
        queue = Queue.on(world.node(1), "a")
        for number in range(4):
            await queue.put(number)
        if how == "dies":
            await queue.get()
            await queue.get()
        else:
            with contextlib.suppress(OSError, asyncio.CancelledError):
                async with contextlib.AsyncExitStack() as later, queue.job():
                    await later.enter_async_context(queue.job())
                    raise OSError if how == "raises" else asyncio.CancelledError
        await world.sleep(seconds)
        return [(await queue.get()).item for _ in range(4)]

    assert world.run(story()) == [0, 1, 2, 3]


@pytest.mark.parametrize("how", ["dies", "fails"])
def test_a_job_that_always_fails_does_not_starve_the_others(sim_cluster: Any, how: str) -> None:
    world = sim_cluster(Queue)

    async def story() -> list[str]:
        queue, taken = Queue.on(world.node(1), "a", attempts=None, visibility=1), []
        await queue.put("bad")
        await queue.put("good")
        for _ in range(11):
            taken.append((job := await queue.get()).item)
            if how == "fails":
                await queue.nack(job, delay=0.5)
            await world.sleep(2)
        return taken

    assert world.run(story()) == ["bad"] * 10 + ["good"]
