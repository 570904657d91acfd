"""The Python thread of a simulated node does no work while it is paused, and slow code takes simulated time."""

import asyncio

import pytest

import paxos
from paxos.testing import SimCluster
from paxos.testing.cluster import SECOND
from paxos.testing.loop import take_time


class Tally(paxos.Replicated):
    total: int = 0

    @paxos.command
    def add(self, seconds: float = 0) -> int:
        take_time(seconds)
        self.total += 1
        return self.total

    @paxos.query
    def get(self) -> int:
        return self.total


async def roles(sim: SimCluster) -> list[int]:
    """Returns the ids of the nodes after a first write, the leader first."""
    await sim.node(1).execute(Tally.add())
    await asyncio.sleep(1)
    return sorted([1, 2, 3], key=lambda id_: sim.node(id_) is not sim.leader())


@pytest.mark.parametrize("whole_process", [False, True])
def test_a_paused_node_neither_applies_nor_serves(whole_process: bool) -> None:
    async def main() -> None:
        leader, paused, _ = await roles(sim)
        client, world = await sim.connect(paused), sim.cluster.world
        if whole_process:
            world.pause(paused - 1, 3 * SECOND)
        else:
            world.pause_python(paused - 1, True)
            sim.loop.call_later(3, world.pause_python, paused - 1, False)
        await sim.node(leader).execute(Tally.add())
        read = asyncio.ensure_future(client.read(Tally.get(), consistency="stale", timeout=20))
        await asyncio.sleep(2.5)
        assert (sim.machine(paused).total, read.done()) == (1, False)
        await read
        assert await client.read(Tally.get()) == 2

    with SimCluster(Tally, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("seconds", [0.04, 3])
def test_a_slow_command_takes_its_time_and_keeps_its_leader(seconds: float) -> None:
    async def main() -> None:
        leader, follower, _ = await roles(sim)
        for caller in sim.node(leader), sim.node(follower), await sim.connect(follower):
            began = sim.now
            await caller.execute_many([Tally.add(seconds)] * 2, timeout=30)
            pauses = 0.1 if seconds > 1 else 0  # of the leader, after each long command
            assert 2 * seconds <= sim.now - began < 2 * seconds + pauses + 0.02
        assert sim.leader() is sim.node(leader)

    with SimCluster(Tally, seed=1) as sim:
        sim.run(main())


def test_slow_code_sees_its_time_pass_and_the_clock_does_not_stay_ahead() -> None:
    async def main() -> None:
        await roles(sim)
        now = sim.node(1)._runtime.engine.now
        began = now()
        sim.cluster.world.take_time(0, SECOND)
        assert now() - began == pytest.approx(SECOND, rel=0.001)
        await asyncio.sleep(2)
        assert now() - began == pytest.approx(2 * SECOND, rel=0.001)

    with SimCluster(Tally, seed=1) as sim:
        sim.run(main())
