"""Events pass those of a group that has a backlog in the engine's queue. tests/node/test_turns.py shows the effect."""

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import pytest

from nodes import Journal
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow

#: With more events than this in the queue, the news of a leader replaces the previous one.
COALESCE = 4096
#: The size of one drain. It is far more than the events that the nodes cause by themselves.
MOST = 200


class Stuck(SimCluster):
    """Python is stuck at node 3, so a test can fill and drain its queue. The groups have their ids as names."""

    async def fill(self, group: int, count: int) -> None:
        for number in range(count):
            assert self.cluster.replicas[0].sides[group].engine.send(3, b"filler")
            if number % 100 == 0:
                await self.sleep(0.001)
        await self.sleep(0.1)

    def drain(self, most: int = MOST) -> dict[int, int]:
        """Returns how many events of :meth:`fill` one call gets for each group."""
        parts: dict[int, list[Any]] = {}
        self.cluster.replicas[2].sides[1].engine.node.drain_groups(most, parts, {}, {}, 0)
        return Counter(group for group in parts for event in parts[group] if getattr(event, "data", b"") == b"filler")

    async def change_leader(self) -> None:
        leader = await self.node(1).group("1").leader()
        assert leader is not None
        await self.node(leader.node_id).group("1").admin.transfer(2 if leader.node_id == 1 else 1)
        await self.sleep(0.1)


def play(story: Callable[[Stuck], Awaitable[None]]) -> None:
    async def whole() -> None:
        for name in "1234":
            await (await sim.node(1).create_group(name, kind="journal")).propose(b"first")
        await sim.settle()
        await sim.change_leader()  # node 3 must not lead
        sim.cluster.world.pause_python(2, True)
        with patch.object(sim.cluster.replicas[2].runtime, "drain"):  # its timers would still drain the queue
            await story(sim)
        await sim.crash(3)  # it has missed the drained events

    with Stuck(Journal, kinds={"journal": Journal}, seed=1) as sim:
        sim.run(whole())


def test_a_new_leader_overwrites_no_event_that_has_moved_in_the_queue() -> None:
    async def story(sim: Stuck) -> None:
        await sim.fill(1, COALESCE)
        await sim.fill(2, MOST // 2)
        await sim.change_leader()
        await sim.fill(1, 5 * MOST)
        first = sim.drain()
        assert first[2]
        await sim.change_leader()
        assert first[1] + sim.drain(2 * COALESCE)[1] == COALESCE + 5 * MOST

    play(story)


def test_only_few_events_pass_and_not_at_each_call() -> None:
    async def story(sim: Stuck) -> None:
        await sim.fill(1, 10 * MOST)
        for group in 2, 3, 4:
            await sim.fill(group, MOST * 2 // 3)
        assert sorted(sim.drain()) == [1, 2, 3]
        assert sorted(sim.drain()) == [1], "a pass reads the whole queue, so it must be rare"
        await sim.sleep(0.1)
        assert sim.drain()[4]

    play(story)
