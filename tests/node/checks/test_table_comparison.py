"""A node whose table of groups differs from the others' serves no group (rule 19)."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

import paxos
from paxos.errors import Diverged
from paxos.group.system.group_table import GroupAnswer
from paxos.node.status.overview import take_overview
from paxos.testing import SimCluster


class Notes(paxos.Replicated):
    notes: paxos.Table[int, str]

    @paxos.command
    def put(self, key: int, text: str) -> None:
        self.notes[key] = text

    @paxos.query
    def get(self, key: int) -> str | None:
        return self.notes.get(key)


def cluster() -> SimCluster:
    tuning = paxos.Tuning(log_hold=10_000)  # as on real nodes, an empty node can replay the log from its beginning
    sim = SimCluster(Notes, kinds={"notes": Notes}, seed=1, tuning=tuning)
    sim.cluster.tolerate(Diverged)
    return sim


def compare_no_tables(sim: SimCluster, node: int) -> None:
    """Lets a node behave like one of format 5 until its next start."""
    sim.node(node)._runtime.first.divergence.compare_tables_with(None)


def refuse_team(sim: SimCluster, node: int) -> None:
    """Lets a node refuse the group "team" until its next start, as an older release did with a new character."""
    table = sim.node(node)._runtime.groups.table
    create, refusal = table._create, GroupAnswer(refusal="not printable")
    table._create = lambda at, record, begin: refusal if record.name == "team" else create(at, record, begin)


async def split_tables(sim: SimCluster, odd: int) -> None:
    """The node ``odd`` refuses the group "team", so it gives that id to "acme". Each node has its table in a checkpoint."""
    await sim.settle()
    for id_ in 1, 2, 3:
        compare_no_tables(sim, id_)
    refuse_team(sim, odd)
    for name in "team", "acme", "zeta":
        group = await sim.node(1).create_group(name, kind="notes")
        if name != "zeta":
            await group.execute(Notes.put(1, f"of {name}"))
    assert await sim.node(odd).group("acme").read(Notes.get(1)) == "of team"
    for node in sim.nodes:
        await node.admin.checkpoint()


async def health(sim: SimCluster, node: int) -> str:
    take_overview(sim.node(node)._runtime, 0)
    await sim.sleep(0.5)
    overview = take_overview(sim.node(node)._runtime, 0)
    assert overview is not None
    return overview.health


@contextlib.asynccontextmanager
async def serves_nothing_afterwards(sim: SimCluster, node: int) -> AsyncIterator[None]:
    """Also a handle from before the block must stop working."""
    early = sim.node(node).group("acme")
    yield
    for group in early, sim.node(node).group("acme"), sim.node(node).group("team"):
        for consistency in "linearizable", "stale":
            with pytest.raises(paxos.NotAvailable):
                await group.read(Notes.get(1), consistency=consistency, timeout=2)
        with pytest.raises(paxos.NotAvailable):
            await group.execute(Notes.put(2, "secret"), timeout=2)
    assert (await sim.node(node).status()).alarms["diverged"] == 1
    assert not any(group.state.serves for group in sim.node(node)._runtime.groups.running.values())


async def assert_own_rows(sim: SimCluster, *nodes: int) -> None:
    for node in nodes:
        for name in "team", "acme":
            assert await sim.node(node).group(name).read(Notes.get(1), timeout=30) == f"of {name}"
            assert await sim.node(node).group(name).read(Notes.get(2)) is None


def test_a_node_with_another_table_serves_no_group_until_it_is_repaired() -> None:
    async def story() -> None:
        await split_tables(sim, odd=3)
        for node in 1, 2:
            await (await sim.deploy(node)).wait_ready(30)
        await sim.deploy(3)
        async with serves_nothing_afterwards(sim, 3):
            await sim.node(3).wait_ready(30)
            await sim.sleep(0.1)
        assert await health(sim, 1) == "degraded"
        with pytest.raises(paxos.NotAvailable, match=r"not that of nodes 1\b.* 2,"):
            await sim.node(3).group("acme").read(Notes.get(1), timeout=2)
        await assert_own_rows(sim, 1, 2)
        client = await sim.connect(3, 1)
        assert await client.group("acme").read(Notes.get(1)) == "of acme"

        await sim.deploy(3)
        await sim.sleep(20)
        await assert_own_rows(sim, 1, 2, 3)
        assert ["diverged" in (await node.status()).alarms for node in sim.nodes] == [False] * 3

    with cluster() as sim:
        sim.run(story())


def test_a_repaired_node_replays_no_name_that_the_majority_refused() -> None:
    async def story() -> None:
        await sim.settle()
        for id_ in 1, 2, 3:
            compare_no_tables(sim, id_)
        for id_ in 2, 3:
            refuse_team(sim, id_)
        with pytest.raises(paxos.PaxosError):
            await sim.node(2).create_group("team", kind="notes", timeout=2)
        for name in "acme", "zeta":
            await (await sim.node(2).create_group(name, kind="notes")).execute(Notes.put(1, f"of {name}"))
        for node in sim.nodes:
            await node.admin.checkpoint()
        await sim.deploy(1)
        await sim.sleep(11.5)  # its first comparisons meet only older nodes
        await sim.deploy(2)
        await sim.deploy(3)
        await sim.sleep(3)
        assert "diverged" in (await sim.node(1).status()).alarms

        for _ in range(2):
            await sim.deploy(1)
            await sim.sleep(20)
            assert "diverged" not in (await sim.node(1).status()).alarms
            assert [group.name for group in await sim.node(1).groups()] == ["acme", "zeta"]
            assert await sim.node(1).group("acme").read(Notes.get(1)) == "of acme"
        assert await health(sim, 2) == "healthy"

    with cluster() as sim:
        sim.run(story(), limit=400)


def test_two_tables_without_a_majority_stop_both_nodes_until_the_third_one_decides() -> None:
    async def story() -> None:
        await split_tables(sim, odd=3)
        await (await sim.deploy(1)).wait_ready(30)
        await sim.deploy(3)
        async with serves_nothing_afterwards(sim, 1), serves_nothing_afterwards(sim, 3):
            await sim.sleep(25)
        await assert_own_rows(sim, 2)
        await sim.deploy(3)  # a restart alone decides nothing
        async with serves_nothing_afterwards(sim, 3):
            await sim.sleep(25)

        incarnations = [member.incarnation for member in (await sim.node(2).members()).members]
        for node in 2, 1, 3:
            await sim.deploy(node)
            await sim.sleep(15)
        await sim.deploy(3)
        await sim.sleep(20)
        await assert_own_rows(sim, 1, 2, 3)
        now = [member.incarnation for member in (await sim.node(2).members()).members]
        assert [old == new for old, new in zip(incarnations, now, strict=True)] == [True, True, False]

    with cluster() as sim:
        sim.run(story(), limit=400)


@pytest.mark.slow
@pytest.mark.parametrize("silent", [(), (2,)])
def test_equal_tables_raise_no_alarm_while_they_change(silent: tuple[int, ...]) -> None:
    async def churn() -> None:
        for number in range(25):
            await sim.node(1).create_group(f"g{number}", kind="notes", voters=[1, 2], timeout=30)
            if number == 10:
                await sim.node(1).drop_group("g0", timeout=30)
            await sim.sleep(0.1)

    async def story() -> None:
        await sim.settle()
        for node in silent:
            compare_no_tables(sim, node)
        await sim.node(1).create_group("stays", kind="notes")
        changes = asyncio.create_task(churn())
        await sim.sleep(1)
        await sim.node(3).admin.checkpoint()
        await sim.deploy(3)
        await changes
        await sim.sleep(25)
        assert [(await node.status()).alarms for node in sim.nodes] == [{}] * 3
        assert await health(sim, 1) == "healthy"

    with cluster() as sim:
        sim.run(story())
