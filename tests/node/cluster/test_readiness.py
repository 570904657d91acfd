"""After ``wait_ready``, a node has caught up and votes, also with a state machine of bytes (rule 89)."""

import asyncio
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from paxos.node.cluster.readiness import Readiness
from paxos.recipes import Counter
from paxos.testing import Link, SimCluster
from paxos.testing.simbackground import hang_while

ENTRIES = 40


class Tally(paxos.StateMachine):
    total = 0

    def apply(self, instance: int, value: bytes) -> None:
        self.total += 1

    def read(self, query: object) -> int:
        return self.total

    def snapshot(self, writer: Any) -> None:
        writer.write(b"%d" % self.total)

    def restore(self, reader: Any) -> None:
        self.total = int(reader.read(20))


class OnThread(Tally):
    own_thread = True


async def return_late(sim: SimCluster, name: str = "") -> paxos.Node:
    """Starts node 3 after it has missed all entries of a group."""
    group = await sim.node(1).create_group(name, kind="tally") if name else sim.node(1)
    await asyncio.sleep(2)
    await sim.crash(3)
    for _ in range(ENTRIES):
        await group.execute(bytes(5000))
    return await sim.start(3)


@pytest.mark.parametrize("cls", [Tally, OnThread])
@pytest.mark.parametrize("way", ["first group", "client", "named group", "all groups"])
def test_a_stale_read_after_wait_ready_shows_what_the_node_has_missed(cls: type[Tally], way: str) -> None:
    async def main() -> None:
        name = "tenant" if way in ("named group", "all groups") else ""
        node: Any = await return_late(sim, name)
        if way == "client":
            node = await sim.connect(3)
        group = node.group(name) if name else node
        await (node if way == "all groups" else group).wait_ready(30)
        assert await group.read(b"", consistency="stale") == ENTRIES

    with SimCluster(cls, kinds={"tally": cls}, seed=1, links=Link(round_trip=0.02, rate=500_000)) as sim:
        sim.run(main())


def test_a_timeout_says_that_the_node_is_catching_up() -> None:
    class Hanging(OnThread):
        def apply(self, instance: int, value: bytes) -> None:
            hang_while(lambda: len(sim.nodes) == 3)

    async def main() -> None:
        node = await return_late(sim)
        with pytest.raises(paxos.NotAvailable, match="not ready within 3 s: this node is catching up"):
            await node.wait_ready(3)

    with SimCluster(Hanging, seed=1) as sim:
        sim.run(main())


def test_a_group_that_hangs_does_not_keep_its_node_from_being_ready() -> None:
    class Hanging(OnThread):
        def apply(self, instance: int, value: bytes) -> None:
            hang_while(lambda: len(sim.nodes) == 3)

    async def main() -> None:
        await (await return_late(sim, "tenant")).wait_ready(300)

    with SimCluster(Tally, kinds={"tally": Hanging}, seed=1) as sim:
        sim.run(main())


def test_the_time_between_two_calls_is_no_wait_for_an_election() -> None:
    async def main() -> None:
        await sim.node(1).create_group("tenant", kind="tally", voters=[3, 4, 5])
        await asyncio.sleep(2)
        await sim.crash(5)
        for _ in range(40):
            await sim.node(3).group("tenant").execute(bytes(50))
        await sim.crash(3)
        await sim.crash(4)
        node = await sim.start(5)
        with pytest.raises(paxos.NotAvailable):
            await node.wait_ready(1)
        await asyncio.sleep(10)
        await sim.start(3)
        await sim.start(4)
        await node.wait_ready(30)
        assert await node.group("tenant").read(b"", consistency="stale") == 40

    with SimCluster(Tally, kinds={"tally": Tally}, nodes=5, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("timeout", [30, 1], ids=["one call", "short calls"])
def test_a_group_without_a_majority_does_not_keep_its_node_from_being_ready(timeout: float) -> None:
    async def main() -> None:
        await sim.node(1).create_group("tenant", kind="tally", voters=[2, 3])
        await asyncio.sleep(2)
        await sim.crash(2)
        node, deadline = await sim.deploy(3), sim.now + 30
        while sim.now < deadline - timeout:
            with suppress(paxos.NotAvailable):
                return await node.wait_ready(timeout)
        await node.wait_ready(timeout)

    with SimCluster(Tally, kinds={"tally": Tally}, seed=1) as sim:
        sim.run(main())


async def with_new_disk(sim: SimCluster, node: int) -> paxos.Node:
    await sim.crash(node)
    sim.cluster.wipe(sim.cluster.replicas[node - 1])
    return await sim.start(node)


@pytest.mark.parametrize("cls", [Tally, Counter])
@pytest.mark.parametrize("way", ["first group", "client", "named group", "all groups", "slow elections"])
def test_a_node_with_a_new_disk_votes_when_it_is_ready(cls: Any, way: str) -> None:
    async def main() -> None:
        names = [f"g{number}" for number in range(0 if way == "first group" else 1 if way == "named group" else 6)]
        for name in names:
            await sim.node(1).create_group(name, kind="any", timeout=60)
        await asyncio.sleep(2)
        for id_ in 1, 2, 3:
            node = await with_new_disk(sim, id_)
            groups = [node.group(name) for name in names]
            if way == "named group":
                await groups[0].wait_ready(120)
            else:
                await (await sim.connect(id_, timeout=60) if way == "client" else node).wait_ready(120)
                groups.append(node)
            assert all(group.status().result().votes for group in groups)
            await node.wait_ready(120)

    options: dict[str, Any] = {"election_timeout": 5} if way == "slow elections" else {}
    with SimCluster(cls, kinds={"any": cls}, seed=1, links=Link(round_trip=0.02), **options) as sim:
        sim.run(main())


def test_a_group_that_can_never_admit_a_new_disk_does_not_keep_its_node_from_being_ready() -> None:
    async def main() -> None:
        await sim.node(1).create_group("tenant", kind="tally", voters=[2, 3])
        await asyncio.sleep(2)
        node = await with_new_disk(sim, 3)
        with pytest.raises(paxos.NotAvailable, match="has no vote yet in the group 'tenant'"):
            await node.wait_ready(20)
        await node.wait_ready(60)

    with SimCluster(Tally, kinds={"tally": Tally}, seed=1) as sim:
        sim.run(main())


class ThreeOfFour(SimCluster):
    def _below(self, nodes: int, options: Any) -> Any:
        direct, drifts, below = super()._below(nodes, options)
        return direct, drifts, below | {"first": 3}


@pytest.mark.parametrize("cls", [Tally, Counter])
@pytest.mark.parametrize("observer", [False, True])
def test_an_added_node_votes_when_it_is_ready_unless_it_is_an_observer(cls: Any, observer: bool) -> None:
    async def main() -> None:
        await sim.node(1).create_group("tenant", kind="any")
        await sim.node(1).admin.add(4, "node4:7000", observer=observer)
        await sim.node(4).wait_ready(10)
        for group in sim.node(4), sim.node(4).group("tenant"):
            assert (await group.status()).votes != observer
            await group.wait_ready(1)

    with ThreeOfFour(cls, kinds={"any": cls}, nodes=4, seed=1) as sim:
        sim.run(main())


def test_a_node_needs_no_vote_in_a_group_that_has_moved_away() -> None:
    async def main() -> None:
        await sim.node(1).create_group("tenant", kind="tally", voters=[1, 2, 3])
        handle = sim.node(3).group("tenant")
        await handle.wait_ready(10)
        await sim.node(1).admin.set_voters("tenant", [1, 2])
        await sim.node(3).wait_ready(1)
        await sim.crash(3)
        await (await sim.start(3)).wait_ready(5)

    with SimCluster(Tally, kinds={"tally": Tally}, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("factory_has_raised", [False, True])
def test_a_node_with_a_broken_factory_waits_for_the_start_of_its_groups(factory_has_raised: bool) -> None:
    """A group of that kind may be about to fail. A node that has been ready once looks at its groups no more."""
    groups, versions = Mock(starting=True, failed=()), Mock(starting=False)
    groups.first.leader_work.unready = ""
    versions.classes.refusals, versions.classes.own = {}, {} if factory_has_raised else {"shop": None}
    versions.classes.checksums.return_value = {"shop": 0}
    unready = Readiness(groups, versions, Mock()).why_unready(groups.first)
    assert (unready is not None) == factory_has_raised
