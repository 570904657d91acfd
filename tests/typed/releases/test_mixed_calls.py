"""Calls between nodes and clients of different classes. Only the class of the leader validates a command (rule 38)."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import paxos
from paxos.node.calls.attempts import NodeWrite
from paxos.testing import SimCluster
from paxos.typed.declarations import rules_of
from releases import named, roll

pytestmark = pytest.mark.slow


class Tags(set[int]):
    """Only the new class knows this container."""


@named("Shop")
class Old(paxos.Replicated):
    total: int = 0

    @paxos.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @paxos.query
    def get(self) -> int:
        return self.total


@named("Shop")
class New(Old):
    @paxos.command
    def add(self, amount: int | str) -> int:  # type: ignore[override]
        self.total += int(amount)
        return self.total

    @paxos.command
    def tag(self, tags: Tags) -> int:
        return self.add(len(tags))

    @paxos.query
    def doubled(self) -> int:
        return 2 * self.total


@pytest.fixture
def cluster() -> Iterator[SimCluster]:
    with SimCluster(Old, kinds={"shop": Old}) as cluster:
        yield cluster


async def restart_third(cluster: SimCluster, code: type) -> None:
    await cluster.node(1).execute(Old.add(0))
    await roll(cluster, code, kinds={"shop": code}, nodes=[3])
    await cluster.sleep(5)  # the newest class takes the lead


async def at_old_node(cluster: SimCluster, is_client: bool) -> Any:
    return await cluster.connect(1) if is_client else cluster.node(1)


@pytest.mark.parametrize("is_client", [False, True])
def test_an_old_node_passes_on_what_its_class_lacks(cluster: SimCluster, is_client: bool) -> None:
    async def main() -> None:
        await restart_third(cluster, New)
        caller = await at_old_node(cluster, is_client)
        assert await caller.execute(New.add("1")) == 1
        assert await caller.propose(New.tag(Tags([1]))) == 2
        assert await caller.execute_many([New.tag(Tags([1])), Old.add(1)]) == [3, 4]
        with pytest.raises(paxos.InvalidValue, match="is not a command"):
            await caller.execute(b"no call")

    cluster.run(main())


@pytest.mark.parametrize("is_client", [False, True])
def test_a_refusal_leaves_its_key_free_and_an_outcome_outlives_its_class(cluster: SimCluster, is_client: bool) -> None:
    call, same = New.tag(Tags([0, 8])), New.tag(Tags([8, 0]))

    async def main() -> None:
        caller = await at_old_node(cluster, is_client)
        batch = caller.execute(call, key="a"), caller.execute(Old.add(1), key="b"), caller.execute(call, key="a")
        first, total, second = await asyncio.gather(*batch, return_exceptions=True)
        assert (type(first), total, type(second)) == (paxos.VersionRefused, 1, paxos.VersionRefused)
        assert "there is no command tag" in str(first)
        await restart_third(cluster, New)
        assert await cluster.node(3).execute(call, key="a") == 3
        await restart_third(cluster, Old)
        assert await caller.execute(same, key="a") == 3
        with pytest.raises(paxos.VersionRefused):
            await caller.execute(call)

    cluster.run(main())


def test_a_refusal_says_nothing_about_an_earlier_attempt(cluster: SimCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    results_of = NodeWrite.results_of

    def after_a_lost_attempt(write: NodeWrite, *arguments: Any) -> Any:
        write.retry.doubt = True
        return results_of(write, *arguments)

    async def main() -> None:
        monkeypatch.setattr(NodeWrite, "results_of", after_a_lost_attempt)
        with pytest.raises(paxos.OutcomeUnknown, match="VersionRefused"):
            await cluster.node(1).execute(New.add("1"), key="a")

    cluster.run(main())


def test_the_leader_keeps_the_limits_of_arguments(cluster: SimCluster) -> None:
    colliding = Tags(number * (2**61 - 1) for number in range(100))
    forged = rules_of(New).commands.codec.encode_arguments(b"tag(tags)", (colliding,), None)

    async def main() -> None:
        await restart_third(cluster, New)
        client = await cluster.connect(1)
        with pytest.raises(paxos.VersionRefused, match="hashes collide"):
            await client.execute(forged, key="a")

    cluster.run(main())


@pytest.mark.parametrize("voters", [None, (2, 3)])
def test_a_client_asks_the_other_nodes_for_a_query_that_one_lacks(cluster: SimCluster, voters: Any) -> None:
    async def main() -> None:
        await (await cluster.node(2).create_group("a", kind="shop", voters=voters)).execute(Old.add(4))
        group = (await cluster.connect(1, 2, 3)).group("a")
        refusal, total = await asyncio.gather(group.read(New.doubled()), group.read(New.get()), return_exceptions=True)
        assert (type(refusal), total) == (paxos.VersionRefused, 4)
        await restart_third(cluster, New)
        for each in group, (await cluster.connect(1, 2, 3)).group("a"):
            assert await each.read_many([New.get(), New.doubled()]) == [4, 8]
        with pytest.raises(paxos.VersionRefused, match="there is no query doubled"):
            await cluster.node(2).read(New.doubled())

    cluster.run(main())
