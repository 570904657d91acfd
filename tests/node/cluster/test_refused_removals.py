"""A removal that has raised ChangeRefused does not happen later."""

import asyncio

import pytest

import paxos
from paxos.recipes import Counter
from paxos.testing import SimCluster


@pytest.mark.parametrize(("outage", "is_removed"), [(1.5, True), (15, False)])
def test_the_outcome_holds_if_a_voter_fails_while_the_node_drains(outage, is_removed):
    async def main():
        await sim.node(1).create_group("g", kind="counter")
        await sim.sleep(3)
        leader = sim.leader()
        leaving, failing = [id_ for id_ in (1, 2, 3) if sim.node(id_) is not leader]
        removal = asyncio.ensure_future(leader.admin.remove(leaving))
        await sim.sleep(0.5)
        await sim.crash(failing)
        await sim.sleep(outage)
        await sim.start(failing)
        await sim.sleep(15)
        assert (leaving not in (await leader.members()).ids) is is_removed
        assert removal.exception() is None if is_removed else type(removal.exception()) is paxos.ChangeRefused

    with SimCluster(Counter, kinds={"counter": Counter}, seed=1) as sim:
        sim.run(main())
