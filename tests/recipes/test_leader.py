"""``run_on_leader``: a job that runs on one node only."""

import asyncio
import contextlib
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import paxos
from cancelling import at_every_await
from handles import leads
from marks import first_seeds
from nodes import DEADLINE, book, cluster, leader_of, until
from paxos.recipes import Counter, run_on_leader
from paxos.testing import SimCluster, simulate

pytestmark = pytest.mark.slow


class Jobs:
    """Starts the same job on all nodes, and checks that it never runs twice at once."""

    def __init__(self, nodes: dict[int, paxos.Node], lease: float = 0.4, cleanup: float = 0.0) -> None:
        self.cleanup = cleanup
        self.running: dict[int, int] = {}
        self.tokens: list[int] = []
        self.most = 0
        self.tasks = [asyncio.create_task(run_on_leader(node, self.of(i), lease=lease)) for i, node in nodes.items()]

    def of(self, node_id: int) -> Any:
        async def job(token: int) -> None:
            self.running[node_id] = token
            self.most = max(self.most, len(self.running))
            self.tokens.append(token)
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(self.cleanup)
                del self.running[node_id]

        return job

    async def end(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.wait(self.tasks)
        assert not self.running, "a cancelled call ends its job"


def test_a_job_moves_to_the_next_leader(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=Counter) as nodes:
            jobs = Jobs(nodes)
            await until(lambda: jobs.running, "the job begins")
            first = await leader_of(nodes)
            assert list(jobs.running) == [(await first.status()).node_id]
            second = await first.admin.resign(timeout=DEADLINE)
            await until(lambda: list(jobs.running) == [second.node_id], "the job moves")
            await nodes[second.node_id].close()
            await until(lambda: jobs.running and second.node_id not in jobs.running, "the job moves again")
            assert jobs.most == 1
            assert jobs.tokens == sorted(set(jobs.tokens))
            assert await asyncio.wait_for(jobs.tasks[second.node_id - 1], DEADLINE) is None
            await jobs.end()

    asyncio.run(main())


def test_a_leader_without_a_majority_cancels_the_job_before_another_begins(sim_cluster: Any) -> None:
    world = sim_cluster(Counter)

    async def story() -> None:
        jobs = Jobs({i: world.node(i) for i in (1, 2, 3)}, lease=2.0, cleanup=0.9)
        while not jobs.running:
            await world.sleep(0.01)
        (old,) = jobs.running
        world.partition([old], [i for i in (1, 2, 3) if i != old])
        cut = world.now
        while old in jobs.running:
            await world.sleep(0.01)
        assert world.now - cut <= 2.0
        while not jobs.running:
            await world.sleep(0.01)
        assert old not in jobs.running
        assert jobs.most == 1
        world.heal()
        await jobs.end()

    world.run(story())


@first_seeds(2)
@simulate(Counter, seeds=10, faults="network,partition,pause,leadership,election,clock", seconds=20)
async def test_simulated_jobs_never_overlap(world: SimCluster) -> None:
    jobs = Jobs({i: world.node(i) for i in (1, 2, 3)}, lease=1.0, cleanup=0.4)
    while world.now < world.seconds:
        try:
            await Counter.on(world.node(1), "a", timeout=1).add()
        except paxos.PaxosError:
            await world.sleep(0.1)
        await world.sleep(0.05)
        assert jobs.most <= 1
    await world.settle()
    await world.sleep(5)
    assert jobs.running, "the job runs again after all faults"
    await jobs.end()
    assert jobs.most == 1


def test_the_end_of_a_job_is_the_end_of_the_call(sim_cluster: Any) -> None:
    world = sim_cluster(Counter)

    async def five(token: int) -> int:
        return 5

    async def wrong(token: int) -> None:
        raise ValueError(token)

    async def story() -> None:
        await world.node(1).wait_ready()
        node = next(node for node in world.nodes if leads(node))
        assert await run_on_leader(node, five) == 5
        with pytest.raises(ValueError, match="1"):
            await run_on_leader(node, wrong)
        for bad, words in ((five(1), "give it the function"), (None, "not None")):
            with pytest.raises(TypeError, match=words):
                await run_on_leader(node, bad)  # type: ignore[arg-type]
        with pytest.raises(TypeError, match=r"a paxos.SyncNode or one of their groups, not 5"):
            await run_on_leader(5, five)  # type: ignore[arg-type]
        with pytest.raises(paxos.ConfigError, match="lease=0 must be a number of seconds above 0"):
            await run_on_leader(node, five, lease=0)

    world.run(story())


def test_cancelling_at_every_await_ends_the_job(sim_cluster: Any) -> None:
    world, running = sim_cluster(Counter), list[int]()

    async def job(token: int) -> None:
        running.append(token)
        try:
            await asyncio.sleep(0.3)
        finally:
            running.clear()

    async def story() -> None:
        await world.node(1).wait_ready()
        node = next(node for node in world.nodes if leads(node))
        async for _ in at_every_await(lambda: run_on_leader(node, job)):
            await world.sleep(0.02)
            assert not running
            assert not [task for task in asyncio.all_tasks() if task.get_name() == "paxos-leader"]

    world.run(story())


def test_a_job_on_a_thread_moves_and_stops(tmp_path: Path) -> None:
    notes: queue.SimpleQueue[tuple[str, int, int]] = queue.SimpleQueue()
    members = book(3)

    def run(number: int) -> object:
        def job(token: int, stop: threading.Event) -> str:
            notes.put(("begins", number, token))
            stop.wait()
            notes.put(("ends", number, token))
            return "stopped"

        return run_on_leader(nodes[number], job, lease=1)

    with ThreadPoolExecutor(3) as pool, contextlib.ExitStack() as stack:
        nodes = {
            i: stack.enter_context(
                paxos.SyncNode.open(tmp_path / str(i), node_id=i, cluster=members, state_machine=Counter)
            )
            for i in members
        }
        calls = {number: pool.submit(run, number) for number in nodes}
        _, first, token = notes.get(timeout=DEADLINE)
        nodes[first].close()
        assert calls[first].result(DEADLINE) is None
        while (note := notes.get(timeout=DEADLINE))[1] == first:
            pass
        assert note[0] == "begins"
        assert note[2] > token
        nodes[6 - first - note[1]].close()  # the new leader has no majority
        assert notes.get(timeout=DEADLINE) == ("ends", *note[1:])
    assert [call.result() for call in calls.values()] == [None] * 3


def test_the_end_of_a_job_on_a_thread_is_the_end_of_the_call(tmp_path: Path) -> None:
    async def for_asyncio(token: int, stop: object) -> None:
        raise AssertionError

    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), kinds={"counter": Counter}) as node:
        group = node.create_group("a", kind="counter", timeout=DEADLINE)
        assert run_on_leader(group, lambda token, stop: threading.current_thread()) is threading.current_thread()
        with pytest.raises(ZeroDivisionError):
            run_on_leader(group, lambda token, stop: token / 0)
        for wrong in for_asyncio, lambda token: None:
            with pytest.raises(TypeError, match=r"takes `def job\(token, stop\)`"):
                run_on_leader(group, wrong)  # type: ignore[arg-type]


def test_a_job_stops_when_no_confirmation_comes(sim_cluster: Any) -> None:
    """The node still believes that it is the leader, and its confirmation hangs (rule 52)."""
    world = sim_cluster(Counter)

    async def story() -> None:
        await world.node(1).wait_ready()
        node = next(node for node in world.nodes if leads(node))
        jobs = Jobs({1: node}, lease=2.0)
        await world.sleep(3)
        assert jobs.running
        node.read_many = lambda *_, **__: asyncio.sleep(100)
        await world.sleep(1)
        assert not jobs.running
        await jobs.end()

    world.run(story())
