"""A name that Unicode 14 lacks is proposed only when no node of format 5 can apply it any more (rule 38)."""

import asyncio
from typing import Any

import pytest

import paxos
from failing import Sum
from paxos.group.system.group_names import ANY_NAME_FORMAT
from paxos.group.system.records import CreateGroup
from paxos.native.engine import formats
from paxos.testing import SimCluster

NEW = "team \N{PINK HEART}"
ORDINARY = "Bücher 7", "東京", "فريق", "team \N{RED APPLE}", "\N{MELTING FACE}"
KINDS = {"sum": Sum, NEW: Sum}


async def formats_of(sim: SimCluster) -> set[int]:
    await sim.settle()
    return {(await node.status()).format for node in sim.nodes}


async def upgrade_nodes(sim: SimCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    await sim.sleep(1)
    monkeypatch.undo()
    for node in 1, 2, 3:
        await (await sim.deploy(node)).wait_ready(30)


def test_a_new_cluster_takes_new_characters_even_after_restarts() -> None:
    async def story() -> None:
        await sim.node(1).create_group("ordinary", kind="sum")
        await sim.sleep(1)
        for node in 1, 2, 3:
            await (await sim.deploy(node)).wait_ready(30)
        assert await formats_of(sim) == {formats.OLDEST_FORMAT}
        client = await sim.connect()
        assert await (await client.create_group(NEW, kind="sum")).execute(b"3") == 3
        assert await formats_of(sim) == {ANY_NAME_FORMAT}

    with SimCluster(Sum, kinds=KINDS) as sim:
        sim.run(story())


def test_the_first_call_of_a_new_cluster_may_have_new_characters() -> None:
    with SimCluster(Sum, kinds=KINDS) as sim:
        sim.run(sim.node(2).create_group(NEW, kind=NEW))
        assert sim.run(formats_of(sim)) == {ANY_NAME_FORMAT}


def test_an_upgraded_cluster_takes_new_characters_only_after_its_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        await upgrade_nodes(sim, monkeypatch)
        for caller in sim.node(1), await sim.connect():
            for name, kind in (NEW, "sum"), ("plain", NEW):
                with pytest.raises(paxos.ConfigError, match=r"U\+1FA77.*paxos admin upgrade"):
                    await caller.create_group(name, kind=kind)
            for name in ORDINARY:
                await caller.create_group(name, kind="sum")
        assert [group.name for group in await sim.node(1).groups()] == list(ORDINARY)
        assert await formats_of(sim) == {formats.OLDEST_FORMAT}
        await sim.node(1).admin.upgrade()
        assert await (await sim.node(3).create_group(NEW, kind="sum")).execute(b"3") == 3

    monkeypatch.setattr(formats, "NEWEST_FORMAT", formats.OLDEST_FORMAT)
    with SimCluster(Sum, kinds=KINDS) as sim:
        sim.run(story())


def test_a_cluster_with_an_old_first_member_keeps_its_way_back() -> None:
    async def story() -> None:
        await sim.sleep(1)
        await (await sim.deploy(3)).wait_ready(30)
        for node in sim.nodes:
            with pytest.raises(paxos.ConfigError, match="paxos admin upgrade"):
                await node.create_group(NEW, kind="sum")

    with SimCluster(Sum, kinds=KINDS) as sim:
        sim.node(3)._runtime.first.agreed.newest_format = formats.OLDEST_FORMAT
        sim.run(story())


async def create_as_format_5_did(node: paxos.Node, name: str) -> None:
    await node.create_group("ordinary", kind="sum")  # so the nodes have reported their kinds
    members = [(member.node_id, member.incarnation) for member in (await node.members()).members]
    done: Any = asyncio.get_running_loop().create_future()
    node._runtime.first.proposals.submit_record(done, CreateGroup(name, "sum", members, True).encode(), 10.0)
    assert (await done).group is not None


@pytest.mark.parametrize("name", [NEW, "unassigned \U000e0fff"])
def test_an_existing_group_with_new_characters_is_replayed_used_and_dropped(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        await create_as_format_5_did(sim.node(1), name)
        await upgrade_nodes(sim, monkeypatch)
        client = await sim.connect()
        assert await client.group(name).execute(b"3") == 3
        assert await (await client.create_group(name, kind="sum")).execute(b"4") == 7
        await client.drop_group(name)
        with pytest.raises(paxos.ConfigError, match="paxos admin upgrade"):
            await client.create_group(name, kind="sum")
        assert await formats_of(sim) == {formats.OLDEST_FORMAT}

    monkeypatch.setattr(formats, "NEWEST_FORMAT", formats.OLDEST_FORMAT)
    with SimCluster(Sum, kinds=KINDS) as sim:
        sim.run(story())
