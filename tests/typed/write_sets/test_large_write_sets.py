"""Write sets that travel in parts (rules 36 and 86)."""

import asyncio
import math

import pytest

import paxos
from paxos.group.calls import large_values
from paxos.group.system import part_table as parts
from paxos.testing import Link, SimCluster
from paxos.typed import tentative

pytestmark = pytest.mark.slow

FAR = Link(round_trip=0.04)


class Pages(paxos.Replicated):
    pages: paxos.Table[int, bytes]

    @paxos.command
    def fill(self, count: int) -> None:
        for number in range(count):
            self.pages[number] = bytes(1000)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "LARGE_VALUE_BYTES", 16_000)
    monkeypatch.setattr(large_values, "PART_BYTES", 2000)
    monkeypatch.setattr(tentative, "MOST_WRITE_SET_BYTES", 100_000)
    monkeypatch.setattr(parts, "MOST_BYTES", 128_000)


def test_a_large_write_set_holds_up_its_group_for_few_round_trips() -> None:
    with SimCluster(Pages, links=FAR, tuning=paxos.Tuning(window=8)) as sim:
        sim.run(sim.execute(Pages.fill(0)))
        begun = sim.now
        sim.run(sim.execute(Pages.fill(90)))
        assert sim.now - begun < 14 * FAR.round_trip


def test_the_next_write_set_frees_the_parts_of_a_lost_leader() -> None:
    async def story() -> None:
        await sim.execute(Pages.fill(0))
        leader = sim.cluster.leader()
        assert leader is not None
        other = sim.cluster.replicas[leader.id % 3]
        system = other.groups.first.applier.machines.system
        call = asyncio.ensure_future(sim.node(other.id).execute(Pages.fill(90)))
        while not system.parts:
            await sim.sleep(0.01)
        await sim.crash(leader.id)
        await call
        assert not system.parts

    with SimCluster(Pages, links=FAR) as sim:
        sim.run(story())


class Nightly(Pages):
    def wake_at(self) -> float:
        return math.inf if self.pages else 1

    def wake(self) -> None:
        for number in range(50):
            self.pages[number] = bytes(1000)


def test_the_timers_of_several_state_machines_share_the_limit_of_a_write_set() -> None:
    with SimCluster(dict.fromkeys(range(3), Nightly), links=FAR, on_alarm=lambda alarm: None) as sim:
        sim.run(sim.sleep(10))
        assert [len(sim.machine(1, id_).pages) for id_ in range(3)] == [50] * 3
