"""The waiters of one process share their writes and their subscriptions, and none of them misses its turn."""

import asyncio
import contextlib
from collections import Counter
from typing import Any
from unittest.mock import patch

import pytest

import paxos
from paxos.logger import logger
from paxos.recipes import Lock, LockBusy, Queue
from paxos.testing import SimCluster, simulate

pytestmark = pytest.mark.slow

QUIET: dict[str, Any] = {"seeds": 1, "faults": "none", "check_results": False}


@pytest.mark.parametrize("at_client", [False, True])
def test_a_job_for_waiting_workers_takes_three_writes(at_client: bool) -> None:
    async def story() -> None:
        group = await world.connect() if at_client else world.node(2)
        done = asyncio.Queue[int]()

        async def work(number: int) -> None:
            while True:
                async with Queue.on(group, "q").job():
                    pass
                done.put_nowait(number)

        async def one_job() -> int:
            await world.sleep(0.003)  # the last worker has come back, so its request cannot share the write of the put
            await Queue.on(group, "q").put(0)
            return await done.get()

        workers = [asyncio.create_task(work(number)) for number in range(20)]
        await world.sleep(1)
        before = (await world.node(1).status()).chosen
        with patch.object(group, "read", wraps=group.read) as reads:
            turns = Counter([await one_job() for _ in range(100)])
        assert (await world.node(1).status()).chosen - before <= 1.1 * 300
        assert reads.call_count <= 10
        assert min(turns[number] for number in range(20)) >= 4, "the workers take turns"
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)

    with SimCluster(Queue) as world:
        world.run(story())


@simulate(Queue, **QUIET)
async def test_a_worker_that_is_not_woken_holds_up_the_others_only_briefly(world: SimCluster) -> None:
    node = world.node(1)
    queue = Queue.on(node, "q")
    async with node.events("nothing") as silent:
        with patch.object(node, "events", return_value=silent):
            deaf = asyncio.create_task(queue.get())
            await world.sleep(1)
        await node.execute_many([Queue.put("q", number) for number in range(20)])
        async with asyncio.timeout(1):
            assert [(await queue.get()).item for _ in range(20)] == [*range(20)]
        deaf.cancel()
        await asyncio.wait([deaf])


@simulate(Queue, **QUIET)
async def test_a_short_wait_beside_a_waiting_worker_finds_a_ready_job(world: SimCluster) -> None:
    node = world.node(1)
    queue = Queue.on(node, "q")
    await node.execute(Queue.take_job("q", "dead" * 8, 30, None, True))
    waiting = asyncio.create_task(queue.get(5))
    await world.sleep(1)
    await queue.put(0)
    assert await queue.get(0.001) is not None
    assert await waiting is None


async def wait_once(world: SimCluster, node: paxos.Node) -> bytes:
    """Waits for a lock, and leaves it. Returns the id of the claim."""
    await node.execute(Lock.acquire("a", b"other", 0.1))
    async with Lock.on(node, "a"):
        ((_, claim),) = world.machine(1)._lock_claims
    return bytes(claim)


@simulate(Lock, **QUIET)
async def test_waiters_reuse_a_subscription_that_ends_after_them(world: SimCluster) -> None:
    node, made = world.node(1), []
    events = node.events
    with patch.object(node, "events", lambda *given, **more: made.append(events(*given, **more)) or made[-1]):
        assert len({await wait_once(world, node) for _ in range(10)}) == 10
    (subscription,) = made
    await world.sleep(1)
    async with asyncio.timeout(1):
        assert await subscription.get() is None


@simulate(Lock, **QUIET)
async def test_a_waiter_ignores_the_grant_of_an_earlier_claim(world: SimCluster) -> None:
    node = world.node(1)
    earlier = await wait_once(world, node)
    await node.execute_many(
        [Lock.acquire("a", b"other", 60), Lock.acquire("a", earlier, 60, True, 1), Lock.release("a", b"other")]
    )
    with pytest.raises(LockBusy):
        async with Lock.on(node, "a", wait=10):
            pytest.fail("the lock has two holders")


@simulate({0: Lock, 1: Queue}, **QUIET)
async def test_the_renewals_end_with_their_block(world: SimCluster) -> None:
    node = world.node(1)
    queue = Queue.on(node, "q", visibility=1)
    for seconds in 0, 3:
        await queue.put(0)
        async with Lock.on(node, "a", lease=1), queue.job():
            await world.sleep(seconds)
        with patch.object(node, "execute") as execute:
            await world.sleep(3)
        assert not execute.called


@simulate(Lock, **QUIET)
async def test_a_lock_whose_release_is_refused_ends_with_its_lease(world: SimCluster) -> None:
    node = world.node(1)
    lock = Lock.on(node, "a", lease=1)
    with contextlib.ExitStack() as refusal:
        async with lock:
            refusal.enter_context(patch.object(node, "execute", side_effect=paxos.AccessDenied("no")))
    async with Lock.on(world.node(2), "a", wait=5) as token:
        assert token == 2


@simulate(Queue, **QUIET)
async def test_a_lost_job_is_reported_once_and_renewed_no_more(world: SimCluster) -> None:
    node = world.node(1)
    queue = Queue.on(node, "q", visibility=1)
    await queue.put(0)
    async with queue.job() as job:
        await node.execute(Queue.nack_job(job.ticket, 100, ""))
        with patch.object(node, "execute", wraps=node.execute) as execute, patch.object(logger, "warning") as warning:
            await world.sleep(3)
        assert (execute.call_count, warning.call_count) == (1, 1)
