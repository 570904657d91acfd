"""The agreed time: the same on all nodes, and not moved by one wrong clock (rule 37)."""

from __future__ import annotations

import contextlib
import datetime
import time
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Cluster, run
from paxos.machine.inspection import uses_time
from paxos.recipes import Lock
from paxos.tasks.messages import AskClocks, Clocks
from paxos.testing import SimCluster, simulate
from paxos.testing.cluster import EPOCH


class Timer(paxos.Replicated):
    times: list[float]
    at: float | None
    late: list[float]

    def __init__(self) -> None:
        self.times, self.at, self.late = [], None, []

    @paxos.command
    def note(self, ring_after: float | None = None) -> float:
        assert self.paxos.now >= (self.times[-1] if self.times else 1e9), "each value has a time, which never goes back"
        self.times.append(self.paxos.now)
        if ring_after is not None:
            self.at = self.paxos.now + ring_after
        return self.paxos.now

    @paxos.query
    def state(self) -> tuple[float, list[float], list[float]]:
        return self.paxos.now, self.times, self.late

    def wake_at(self) -> float | None:
        return self.at

    def wake(self) -> None:
        assert self.at is not None
        self.late.append(self.paxos.now - self.at)
        self.at = None


async def error_at(world: SimCluster, node: int) -> float:
    """Returns how far the agreed time is ahead of the right time."""
    return await world.node(node).execute(Timer.note()) - (EPOCH + world.cluster.now) / 1e9


async def lead(world: SimCluster, node: int) -> None:
    while not world.node(node).is_master():
        with contextlib.suppress(paxos.PaxosError):
            await (world.master() or world.node(node)).transfer(node)
        await world.sleep(0.1)


@simulate(Timer, seeds=12, checkpoint_instances=30)
async def test_all_nodes_and_replays_see_the_same_times(world: SimCluster) -> None:
    while world.now < world.seconds:
        with contextlib.suppress(paxos.PaxosError):
            await world.propose(Timer.note(world.random.choice([None, 0.05])).data, timeout=1)
        await world.sleep(0.04)


@pytest.mark.parametrize("ahead", [3600, -3600])
def test_one_wrong_clock_neither_moves_nor_stops_the_time(sim_cluster: Any, ahead: int) -> None:
    world = sim_cluster(Timer)
    world.set_clock(2, ahead)

    async def story() -> None:
        for restarted in ((), (2,), (1, 2, 3)):
            for node in restarted:
                await world.crash(node)
            await world.sleep(60 if restarted else 0)
            for node in restarted:
                await world.start(node)
            for master in (2, 1):
                await lead(world, master)
                for _ in range(3):
                    assert abs(await error_at(world, 3)) < 0.1
                    await world.sleep(6)
        assert [node.status().alarms for node in world.nodes] == [{}, {"clock-wrong": 1}, {}]

    world.run(story())


@pytest.mark.parametrize("ahead", [3600, -3600])
def test_the_time_follows_a_majority_slowly_and_never_goes_back(sim_cluster: Any, ahead: int) -> None:
    world = sim_cluster(Timer)

    async def story() -> None:
        await error_at(world, 1)
        for node in (1, 2, 3):
            world.set_clock(node, ahead)
        while world.now < 12:
            error = await error_at(world, 1)
            await world.sleep(0.004)
        assert 0.08 < error * ahead / 3600 < 0.13

    world.run(story())


@simulate(Timer, seeds=2, faults="none")
async def test_an_idle_group_is_woken_once_also_by_another_master(world: SimCluster) -> None:
    await lead(world, 1)
    await world.node(1).execute(Timer.note(20))
    await world.crash(1)
    await world.sleep(10)
    chosen = world.node(2).status().chosen
    await world.sleep(30)
    now, (begun,), (late,) = await world.node(2).read(Timer.state())
    assert 0 <= late < 0.05
    assert now == pytest.approx(begun + 20 + late, abs=1e-3), "a query sees the time of the last instance"
    assert world.node(2).status().chosen == chosen + 1


@simulate(Timer, seeds=5, faults="none")
async def test_values_wait_for_the_clock_of_a_new_master(world: SimCluster) -> None:
    before = await world.node(1).execute(Timer.note())
    for node in (1, 2, 3):
        await world.crash(node)
    await world.sleep(100)
    await world.start(1)
    node = await world.start(2)
    # For a while, the nodes hear nothing of each other's clocks.
    handlers = {kind: node._group.peers._handlers.pop(kind) for kind in (AskClocks, Clocks)}
    call = node.propose(Timer.note())
    await node.wait_ready()
    await world.sleep(0.5)
    node._group.peers._handlers |= handlers
    assert await call > before + 100


@pytest.mark.usefixtures("large_states")
def test_real_nodes_keep_the_times_in_groups_and_in_checkpoints_of_a_mirror(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        group = await c.nodes[1].create_group("timer", kind="timer", timeout=DEADLINE)
        assert abs(await group.execute(Timer.note()) - time.time()) < DEADLINE
        assert await c.nodes[1].execute(Lock.acquire("a", 3600), key="mine") == 1
        before = c.nodes[1].status().time
        await c.nodes[1].checkpoint()
        await c.stop()
        await c.start()
        assert c.nodes[1].status().time == before
        assert await c.nodes[1].execute(Lock.acquire("a", 3600)) is None
        assert await c.nodes[1].execute(Lock.acquire("a", 3600), key="mine") == 1

    run(tmp_path, story, machine=Lock, kinds={"timer": Timer})


def test_only_classes_that_read_the_time_get_it() -> None:
    class Reads(paxos.Replicated):
        @paxos.command
        def times(self) -> list[float]:
            return [self.paxos.now for _ in range(2)]

    def logged(method: Any) -> Any:
        return lambda *arguments: method(*arguments)

    class Decorated(paxos.StateMachine):
        apply = logged(lambda this, instance, value: this.paxos.now)

    class Own(paxos.StateMachine):
        def apply(self, instance: int, value: bytes) -> object:
            self.now = float(value)
            return self.now

    class Other(paxos.StateMachine):
        def read(self, query: object) -> object:
            return datetime.datetime.now()

    assert [uses_time(kind) for kind in (Reads, Decorated, Own, Other)] == [True, True, False, False]


def test_the_context_is_no_part_of_the_state() -> None:
    timer = Timer()
    timer.paxos.now = 2e9
    assert timer.note() == 2e9
    assert vars(timer).keys() == {"times", "at", "late"}
    assert Timer().paxos.now == 0


@simulate(Timer, seeds=1, faults="none")
async def test_two_nodes_whose_clocks_differ_wait_for_the_third(world: SimCluster) -> None:
    for node in (1, 2, 3):
        await world.crash(node)
    world.set_clock(2, -3600)
    await world.start(1)
    await world.start(2)
    await world.sleep(3)
    await world.start(3)
    assert abs(await error_at(world, 1)) < 0.1
