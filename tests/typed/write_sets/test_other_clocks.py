"""A follower may know other wall clocks than its leader. That is no missed time (rule 88)."""

import pytest

from paxos.testing import SimCluster
from tests.typed.write_sets.test_present import Clock, play, roles

pytestmark = pytest.mark.slow


def test_the_queries_of_a_follower_that_knows_other_clocks_stop_writing() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.execute(Clock.write())
        leader, follower, other = await roles(sim.node(1))
        sim.partition([follower], [other])
        for node in leader, other:
            sim.set_clock(node, 3000)
        await sim.sleep(60)
        await sim.node(leader).execute(Clock.write())
        chosen = []
        for _ in range(10):
            await sim.sleep(2)
            await sim.node(follower).read(Clock.times())
            chosen.append((await sim.node(leader).status()).chosen)
        assert chosen[-1] == chosen[2]

    play(Clock, main)
