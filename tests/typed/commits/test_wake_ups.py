"""The leader runs a request without waiting for any later event (rule 87)."""

from __future__ import annotations

import asyncio

import pytest

import paxos
from paxos.testing import SimCluster


class Tally(paxos.Replicated):
    count: int = 0

    @paxos.command
    def add(self) -> None:
        self.count += 1

    @paxos.query
    def total(self) -> int:
        return self.count


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_request_that_arrives_with_a_read_index_runs_at_once(nodes: int) -> None:
    async def story() -> None:
        await cluster.execute(Tally.add())
        leader = cluster.node((await cluster.node(1).leader()).node_id)
        await leader.execute(Tally.add())
        for microseconds in range(0, 600, 3):
            reading = asyncio.ensure_future(leader.read(Tally.total()))
            await asyncio.sleep(microseconds / 1e6)
            async with asyncio.timeout(0.02):
                await leader.execute(Tally.add())
            await reading

    with SimCluster(Tally, nodes=nodes) as cluster:
        cluster.run(story())
