"""The writes of a leader's job: none is applied after the next job has begun (rule 52)."""

import asyncio
import contextlib
import itertools
import queue
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import paxos
from marks import first_seeds
from nodes import DEADLINE, PATIENT, book, until
from paxos.recipes import Counter, run_on_leader
from paxos.testing import SimCluster, simulate

pytestmark = pytest.mark.slow

NODES = 1, 2, 3


class Bytes(paxos.StateMachine):
    def __init__(self) -> None:
        self.values: list[bytes] = []

    def apply(self, instance: int, value: bytes) -> int:
        self.values.append(value)
        return len(self.values)

    def read(self, query: object) -> list[bytes]:
        return list(self.values)


class Typed(paxos.Replicated):
    values: paxos.Table[int, bytes]

    @paxos.command
    def add(self, value: bytes) -> int:
        self.values[len(self.values)] = value
        return len(self.values)

    @paxos.query
    def all(self) -> list[bytes]:
        return list(self.values.values())


#: How to write a value, and the query for all values.
CALLS: dict[type, tuple[Callable[[bytes], Any], Any]] = {Bytes: (bytes, b""), Typed: (Typed.add, Typed.all())}
WRITES: dict[str, Callable[[Any, Any], Any]] = {
    "execute": lambda group, value: group.execute(value),
    "with a key": lambda group, value: group.execute(value, key=repr(value)),
    "execute_many": lambda group, value: group.execute_many([value]),
    "propose": lambda group, value: group.propose(value, timeout=30),
    "propose_many": lambda group, value: group.propose_many([value], timeout=30),
}
machines = pytest.mark.parametrize("machine", CALLS)


@contextlib.asynccontextmanager
async def jobs(world: SimCluster, name: str = "", lease: float = 2.0) -> AsyncIterator[list[tuple[int, paxos.Group]]]:
    """Yields a list that gets the node and the group of each run. The test uses them as a thread would: nothing cancels it."""
    runs: list[tuple[int, paxos.Group]] = []

    def start(number: int) -> asyncio.Task[None]:
        async def job(token: int, group: paxos.Group) -> None:
            runs.append((number, group))
            await asyncio.Event().wait()

        node = world.node(number)
        return asyncio.create_task(run_on_leader(node.group(name) if name else node, job, lease=lease))

    tasks = [start(number) for number in NODES]
    await until(lambda: runs, "a job begins")
    yield runs
    assert all([task.cancel() for task in tasks])
    await asyncio.wait(tasks)


@machines
@pytest.mark.parametrize("name", ["", "named"])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_no_write_follows_the_start_of_the_next_job(machine: type, name: str, write: Callable[[Any, Any], Any]) -> None:
    value, query = CALLS[machine]

    async def main() -> None:
        if name:
            await world.node(1).create_group(name, kind="kind")
        async with jobs(world, name) as runs:
            ((old, group),) = runs
            await world.sleep(5)  # the time in the log gets old
            assert await write(group, value(b"first")) in (1, [1])
            world.partition([old], [each for each in NODES if each != old])
            late = asyncio.ensure_future(write(group, value(b"late")))
            await until(lambda: len(runs) > 1, "the next job begins")
            assert await runs[1][1].execute(value(b"next")) == 2
            world.heal()
            with pytest.raises((paxos.OutcomeUnknown, paxos.Refused)):
                await late
            await world.sleep(5)
            assert await group.read(query) == [b"first", b"next"]

    with SimCluster(machine, kinds={"kind": machine}, seed=3) as world:
        world.run(main())


@machines
def test_a_job_that_goes_on_after_a_hand_over_is_fenced(machine: type) -> None:
    value, query = CALLS[machine]

    async def refused(group: paxos.Group) -> None:
        for write in WRITES.values():
            with pytest.raises(paxos.Fenced):
                await write(group, value(b"late"))

    async def slow_to_stop(token: int, group: paxos.Group) -> None:
        groups.append(group)
        while len(groups) == 1 and not may_end.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await may_end.wait()

    async def main() -> None:
        await world.node(1).wait_ready()
        leader = await world.node(1).leader()
        assert leader is not None
        job = asyncio.create_task(run_on_leader(node := world.node(leader.node_id), slow_to_stop))
        await until(lambda: groups, "the job begins")
        successor = await node.admin.resign()
        await refused(groups[0])
        await world.sleep(1)
        await world.node(successor.node_id).admin.transfer(leader.node_id)
        await world.sleep(1)
        await refused(groups[0])  # the node leads again, but under another token
        may_end.set()
        await job
        await refused(groups[1])  # this job has returned
        assert await node.read(query) == []

    groups, may_end = list[paxos.Group](), asyncio.Event()
    with SimCluster(machine, seed=1) as world:
        world.run(main())


@machines
def test_a_job_begins_only_after_the_log_has_passed_a_lease(machine: type, monkeypatch: pytest.MonkeyPatch) -> None:
    """The sleeps of the new leader end far too early, as with a fast clock."""
    sleep = asyncio.sleep

    async def main() -> None:
        async with jobs(world) as runs:
            await runs[0][1].execute(CALLS[machine][0](b"last"))
            before = (await runs[0][1].status()).steady_time
            monkeypatch.setattr(asyncio, "sleep", lambda seconds: sleep(min(seconds, 0.05)))
            await runs[0][1].admin.resign()
            await until(lambda: len(runs) > 1, "the next job begins")
            assert (await runs[1][1].status()).steady_time > before + 2

    with SimCluster(machine, seed=1) as world:
        world.run(main())


@first_seeds(3)
@simulate(Bytes, seeds=30, faults="network,partition,pause,leadership,election,clock", seconds=20)
async def test_simulated_jobs_read_and_write_alone(world: SimCluster) -> None:
    """Each job writes the count that it has read. Its writes are never cancelled, so a late one would repeat a count."""
    writers = []

    async def count_up(group: paxos.Group) -> None:
        with contextlib.suppress(paxos.PaxosError):
            while world.now < world.seconds:
                count = len(await group.read(b""))
                await world.sleep(0.2)
                await group.execute(b"%d" % count)

    async def job(token: int, group: paxos.Group) -> None:
        writers.append(asyncio.create_task(count_up(group)))
        await asyncio.Event().wait()

    tasks = [asyncio.create_task(run_on_leader(world.node(number), job, lease=1)) for number in NODES]
    await world.sleep(world.seconds)
    await world.settle()
    await world.sleep(5)
    await asyncio.wait(writers)
    values = await world.node(1).read(b"")
    assert values == [b"%d" % count for count in range(len(values))]
    assert all([task.cancel() for task in tasks])
    await asyncio.wait(tasks)


def test_an_error_of_a_job_that_still_leads_ends_the_call() -> None:
    async def job(token: int, group: paxos.Group) -> None:
        await group.abandon("key")
        await Counter.on(group, "a").add(key="key")

    async def main() -> None:
        with pytest.raises(paxos.Fenced, match="abandoned"):
            await run_on_leader(world.node(1), job)

    with SimCluster(Counter, nodes=1, seed=1) as world:
        world.run(main())


def test_a_fenced_write_only_stops_a_job_on_a_thread(tmp_path: Path) -> None:
    members, begun, runs, has_moved = book(3), queue.SimpleQueue[int](), itertools.count(), threading.Event()

    def run(number: int) -> object:
        def job(token: int, stop: threading.Event, group: paxos.SyncGroup) -> None:
            Counter.on(group, f"node {number}", timeout=DEADLINE).add()
            is_first = next(runs) == 0
            begun.put(number)
            if is_first:
                has_moved.wait(DEADLINE)
                Counter.on(group, "late").add()
            stop.wait()

        return run_on_leader(nodes[number], job, lease=1)

    with ThreadPoolExecutor(3) as pool, contextlib.ExitStack() as stack:
        options: dict[str, Any] = {"cluster": members, "state_machine": Counter, **PATIENT}
        nodes = {i: stack.enter_context(paxos.SyncNode.open(tmp_path / str(i), node_id=i, **options)) for i in members}
        calls = [pool.submit(run, number) for number in nodes]
        first = begun.get(timeout=DEADLINE)
        second = nodes[first].admin.resign(timeout=DEADLINE).node_id
        assert begun.get(timeout=DEADLINE) == second
        has_moved.set()
        nodes[second].admin.transfer(first, timeout=DEADLINE)
        while begun.get(timeout=DEADLINE) != first:
            pass
        assert Counter.on(nodes[first], f"node {second}", timeout=DEADLINE).total() > 0
        assert Counter.on(nodes[first], "late", timeout=DEADLINE).total() == 0
    assert [call.result() for call in calls] == [None] * 3
