"""Keys live for a day while their table has room (rule 39)."""

from typing import Any

import pytest

import paxos
from nodes import Journal
from paxos.node.calls.attempts import NodeWrite
from paxos.recipes import Counter
from paxos.testing import SimCluster

HOUR_SECONDS = 3600


async def skip(sim: SimCluster, seconds: float) -> None:
    """Lets the clock of the lone node jump, because a simulated day takes minutes."""
    sim.cluster.world.clock(0, jump=int(seconds * 1e9))
    await sim.sleep(2)


@pytest.mark.parametrize("through_client", [False, True])
@pytest.mark.parametrize("typed", [False, True])
def test_the_first_tenth_of_the_keys_lives_for_a_day(typed: bool, through_client: bool) -> None:
    async def is_new(key: str) -> bool:
        group = await sim.connect() if through_client else sim.node(1)
        result = await group.execute(Counter.add("paid", 1) if typed else b"paid", key=key)
        if isinstance(group, paxos.Client):
            await group.close()
        results.append(result)
        return results.count(result) == 1

    async def main() -> None:
        await sim.node(1).wait_ready()
        await sim.node(1).admin.set_key_limit(30)
        assert not (await sim.node(1).abandon("abandoned")).applied
        assert [await is_new(key) for key in "abc"] == [True] * 3
        await skip(sim, 0.9 * HOUR_SECONDS)
        assert [await is_new(key) for key in "abc"] == [False] * 3
        await skip(sim, 23 * HOUR_SECONDS)
        assert [await is_new(key) for key in "abc"] == [False, False, True]
        with pytest.raises(paxos.Fenced):
            await is_new("abandoned")
        await skip(sim, 0.3 * HOUR_SECONDS)
        assert await is_new("a")

    results: list[object] = []
    with SimCluster(Counter if typed else Journal, nodes=1, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("seconds", [60, HOUR_SECONDS])
def test_a_lifetime_that_was_set_is_exact_also_after_a_restart(seconds: int) -> None:
    async def main() -> None:
        await sim.node(1).wait_ready()
        await sim.node(1).admin.set_key_lifetime(seconds)
        await sim.node(1).close()
        node = await sim.deploy(1)
        await node.wait_ready()
        assert await node.execute(Counter.add("runs", 1), key="job") == 1
        await skip(sim, 1.02 * seconds)
        assert await node.execute(Counter.add("runs", 1), key="job") == 2

    with SimCluster(Counter, nodes=1, seed=1) as sim:
        sim.run(main())


def test_a_write_goes_on_if_each_answer_takes_over_half_a_lifetime(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node asks for the time of a quiet group only once, although the answer is as old as the time before it."""
    noted = NodeWrite.noted

    async def late(write: NodeWrite, answer: Any, proposed_at: int) -> Any:
        await write.pause(35)
        return await noted(write, answer, proposed_at)

    async def main() -> None:
        await sim.node(1).wait_ready()
        await sim.node(1).admin.set_key_lifetime(60)
        await skip(sim, 100)
        monkeypatch.setattr(NodeWrite, "noted", late)
        assert await sim.node(1).execute(Counter.add("runs", 1), key="job", timeout=80) == 1

    with SimCluster(Counter, nodes=1, seed=1) as sim:
        sim.run(main())
