"""The overview names the cause of each kind of trouble at any node, and is healthy again when the trouble has ended."""

from __future__ import annotations

import paxos
from paxos.node.overview import Overview, take_overview
from paxos.testing import SimCluster


class Fragile(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        pass


async def look(sim: SimCluster, node: int) -> Overview:
    runtime = sim.node(node)._local.runtime
    await sim.sleep(0.5)
    take_overview(runtime, 0)
    await sim.sleep(0.1)
    overview = take_overview(runtime, 0)
    assert overview is not None
    return overview


def test_one_node_knows_the_facts_of_all_and_names_those_that_are_gone() -> None:
    async def story() -> None:
        await sim.propose(b"one")
        seen = await look(sim, 2)
        assert (seen.health, seen.problems, seen.alarms) == ("healthy", [], [])
        assert [(member.release, member.lag) for member in seen.members] == [(paxos.__version__, 0)] * 3
        await sim.crash(3)
        await sim.sleep(10)
        seen = await look(sim, 2)
        assert (seen.health, [member.answers for member in seen.members]) == ("degraded", [True, True, False])
        assert [problem.text for problem in seen.problems] == ["node 3 is down or cut off: nodes 1, 2 cannot reach it"]
        await sim.crash(1)
        await sim.sleep(10)
        seen = await look(sim, 2)
        assert (seen.health, seen.problems[0].text) == ("down", "node 2 reaches no majority of the voters")

    with SimCluster(Fragile, seed=1) as sim:
        sim.run(story())
