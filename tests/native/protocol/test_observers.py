"""Observers are members without a vote: what they hold, which node they follow, and what clients can do there."""

from pathlib import Path

import pytest

import paxos
from fleets import Fleet, run
from nodes import DEADLINE, leader_of, until

pytestmark = pytest.mark.slow


def test_an_observer_gets_no_vote_until_it_is_promoted(tmp_path: Path) -> None:
    async def main() -> None:
        async with Fleet(tmp_path) as f:
            leader = await leader_of(f.nodes)
            members = await f.nodes[1].admin.add(4, f.address(4), observer=True, timeout=DEADLINE)
            assert members.observers == (4,)
            node = await f.open(4)
            await node.wait_ready(DEADLINE)
            for turn in range(100):  # many instances: a learner would have become a voter by now
                assert await node.propose(b"x", timeout=DEADLINE) == turn
            assert await node.read(None, timeout=DEADLINE) == 100
            assert ((await node.members()).observers, (await node.status()).member_role) == ((4,), "observer")
            assert not (await node.status()).votes
            with pytest.raises(paxos.ConfigError, match=r"can be handed over to the nodes \["):
                await leader.admin.transfer(4)
            # The cluster neither waits for the observer nor needs it.
            await f.nodes.pop(4).close()
            await f.nodes[1].propose(b"x", timeout=DEADLINE)
            await f.open(4)
            await f.nodes[2].admin.promote(4, timeout=DEADLINE)
            await f.votes(1, 2, 3, 4)
            assert (await f.nodes[4].admin.promote(4, timeout=DEADLINE)).voters == (1, 2, 3, 4), "it already has a vote"
            await until(lambda: f.nodes[4].status().result().votes, "node 4 votes")

    run(main)


def test_an_observer_changes_its_source_when_that_node_is_gone(tmp_path: Path) -> None:
    async def main() -> None:
        async with Fleet(tmp_path) as f:
            leader = await leader_of(f.nodes)
            await f.nodes[1].admin.add(4, f.address(4), observer=True, timeout=DEADLINE)
            source = await f.other_than_leader()
            node = await f.open(4, follow=[source, 9])
            await node.wait_ready(DEADLINE)
            for turn in range(20):
                await leader.propose(b"x", timeout=DEADLINE)
                assert await node.read(None, timeout=DEADLINE) == turn + 1
            await f.nodes.pop(source).close()
            for turn in range(20, 40):
                await leader.propose(b"x", timeout=DEADLINE)
                assert await node.read(None, timeout=DEADLINE) == turn + 1
            await leader.propose(b"x", timeout=DEADLINE)
            await until(
                lambda: node.status().result().applied == leader.status().result().applied,
                "the observer learns of the value by itself",
            )
            assert await node.read(None, consistency="stale") == 41

    run(main)
