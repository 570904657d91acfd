"""A removal that has raised ChangeRefused does not happen later."""

import asyncio

import pytest

import paxos
from paxos.recipes import Counter
from paxos.testing import Link, SimCluster


@pytest.mark.parametrize(("after", "outage", "is_removed"), [(0.5, 1.5, True), (0.5, 15, False), (0.01, 1.5, True)])
def test_the_outcome_holds_if_a_voter_fails_while_the_node_drains(after, outage, is_removed):
    async def main():
        await sim.node(1).create_group("g", kind="counter")
        await sim.sleep(3)
        leader = sim.leader()
        leaving, failing = [id_ for id_ in (1, 2, 3) if sim.node(id_) is not leader]
        removal = asyncio.ensure_future(leader.admin.remove(leaving))
        await sim.sleep(after)
        await sim.crash(failing)
        await sim.sleep(outage)
        await sim.start(failing)
        await sim.sleep(15)
        assert (leaving not in (await leader.members()).ids) is is_removed
        assert removal.exception() is None if is_removed else type(removal.exception()) is paxos.ChangeRefused

    with SimCluster(Counter, kinds={"counter": Counter}, seed=1, links=Link(round_trip=0.1)) as sim:
        sim.run(main())
