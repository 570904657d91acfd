"""The recipes that stand on the agreed time."""

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import paxos
from nodes import book, until
from paxos.recipes import Job, Lock, LockLost, Queue
from paxos.testing import SimCluster, simulate


@simulate(
    Lock, seeds=10, faults="network,partition,crash,pause,disk,mastership,election,drift", checkpoint_instances=30
)
async def test_a_lock_never_has_two_holders(world: SimCluster) -> None:
    inside: list[int] = []
    tokens: list[int] = []

    async def work(node: int) -> None:
        while world.now < world.seconds or len(tokens) < 3:
            with contextlib.suppress(paxos.PaxosError):
                async with Lock.on(world.node(node), "a", lease=1) as token:
                    assert not inside
                    tokens.append(token)
                    inside.append(token)
                    try:
                        await world.sleep(world.random.choice([0.01, 2]))
                    finally:
                        inside.clear()
            await world.sleep(0.1)

    world.set_clock(2, 3600)
    await asyncio.gather(*map(work, (1, 2, 3)))
    assert tokens == sorted(set(tokens))


@simulate(Lock, seeds=3, faults="none")
async def test_a_lock_is_renewed_and_is_free_after_its_holder_is_cut_off(world: SimCluster) -> None:
    async def hold() -> None:
        async with Lock.on(world.node(1), "a", lease=4):
            await asyncio.Event().wait()

    holder = asyncio.create_task(hold())
    await world.sleep(20)
    assert await world.node(2).read(Lock.holder("a")) == 1
    world.partition([1], [2, 3])
    lock = Lock.on(world.node(2), "a")
    async with asyncio.timeout(4.5), lock as token:
        assert token == 2
        assert not await world.node(2).execute(Lock.release("a", 1))
        with pytest.raises(RuntimeError, match="wait for itself"):
            await Lock.on(world.node(2), "a").__aenter__()
    with pytest.raises(LockLost, match="'a'"):
        await holder
    with pytest.raises(TimeoutError):
        async with lock, asyncio.timeout(0.1):
            await world.sleep(1)
    assert await world.node(3).read(Lock.holder("a")) is None
    with pytest.raises(paxos.InvalidValue, match="lease"):
        Lock.on(world.node(1), "a", lease=float("nan"))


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


def test_threads_take_turns_and_hear_of_a_lost_lock(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Lock) as node:

        def hold_lock(_: int) -> int:
            with Lock.held(node, "a", lease=60) as token:
                assert node.read(Lock.holder("a")) == token
                return token

        with ThreadPoolExecutor(3) as pool:
            assert sorted(pool.map(hold_lock, range(6))) == [1, 2, 3, 4, 5, 6]
        locks = node._calls.group.applier.by_id[0]
        assert isinstance(locks, Lock)
        with Lock.held(node, "a"):
            first = locks._held["a"]
            asyncio.run(until(lambda: locks._held["a"] > first, "the lease is renewed"))
        with pytest.raises(LockLost), Lock.held(node, "a", lease=60) as token:
            node.execute(Lock.release("a", token))
