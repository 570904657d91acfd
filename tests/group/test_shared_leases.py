"""Shared leases as users see them, in simulated clusters (rule 96)."""

import asyncio
from typing import Any

import pytest

import paxos
from failing import Sum
from paxos.native.engine import formats
from paxos.testing import SimCluster

LEASE = 0.5


async def roles(sim: SimCluster, group: str = "") -> tuple[int, int, int]:
    """Returns the leader of a group, and the two other nodes."""
    await group_at(sim, 1, group).wait_ready()
    leader = (await group_at(sim, 1, group).status()).leader_id
    first, second = {1, 2, 3} - {leader}
    return leader, first, second


def group_at(sim: SimCluster, node: int, group: str = "") -> Any:
    return sim.node(node).group(group) if group else sim.node(node)


async def share(sim: SimCluster, group: str = "") -> tuple[int, int, int]:
    if group:
        await sim.node(1).create_group(group, kind="sum")
    nodes = await roles(sim, group)
    await group_at(sim, nodes[0], group).admin.set_lease(LEASE, shared=True)
    await sim.sleep(0.3)
    return nodes


async def write_seconds(sim: SimCluster, node: int) -> float:
    begun = sim.now
    await sim.node(node).execute(b"1")
    return sim.now - begun


@pytest.mark.parametrize("group", ["", "shop"])
def test_a_voter_reads_without_a_message_until_its_share_ends(group: str) -> None:
    async def story() -> None:
        leader, voter, other = await share(sim, group)
        await group_at(sim, leader, group).execute(b"7")
        await sim.sleep(0.25)
        sim.partition([voter], [leader, other])
        assert await group_at(sim, voter, group).read(b"", consistency="lease", timeout=0.01) == 7
        await group_at(sim, leader, group).execute(b"1")
        with pytest.raises(paxos.NotAvailable):
            await group_at(sim, voter, group).read(b"", consistency="lease", timeout=0.1)

    with SimCluster(Sum, kinds={"sum": Sum}) as sim:
        sim.run(story())


def test_each_voter_sees_a_write_as_soon_as_it_is_acknowledged() -> None:
    async def story() -> None:
        leader, *_ = await share(sim)
        for total in range(1, 30):
            await sim.node(leader).execute(b"1")
            assert await asyncio.gather(*(node.read(b"", consistency="lease") for node in sim.nodes)) == [total] * 3
            await sim.sleep(total / 1000)

    with SimCluster(Sum) as sim:
        sim.run(story())


def test_a_dead_voter_stalls_writes_for_one_lease_and_no_read() -> None:
    async def story() -> None:
        leader, voter, other = await share(sim)
        await sim.crash(other)
        stalled = asyncio.ensure_future(write_seconds(sim, leader))
        await sim.sleep(0.1)
        assert await sim.node(voter).read(b"", consistency="lease", timeout=0.05) == 0
        assert LEASE - 0.1 < await stalled < LEASE + 0.02
        assert await write_seconds(sim, leader) < 0.05

    with SimCluster(Sum) as sim:
        sim.run(story())


def test_a_rolling_restart_stalls_no_write() -> None:
    async def story() -> None:
        await share(sim)
        for node in 1, 2, 3:
            await sim.node(node).close()
            assert await write_seconds(sim, node % 3 + 1) < 0.1
            await (await sim.start(node)).wait_ready()
            await sim.sleep(2 * LEASE)

    with SimCluster(Sum) as sim:
        sim.run(story())


def test_a_group_with_shares_falls_asleep() -> None:
    async def idle_frames() -> int:
        await sim.sleep(5)
        before = sum([(await node.status()).frames_sent for node in sim.nodes])
        await sim.sleep(5)
        return sum([(await node.status()).frames_sent for node in sim.nodes]) - before

    async def story() -> None:
        await sim.node(1).create_group("other", kind="sum")
        before = await idle_frames()
        _, voter, _ = await share(sim, "shop")
        assert await idle_frames() <= before * 1.1
        assert await sim.node(voter).group("shop").read(b"", consistency="lease") == 0

    with SimCluster(Sum, kinds={"sum": Sum}) as sim:
        sim.run(story())


def test_a_client_sets_the_choice_which_survives_restarts_until_it_is_taken_back() -> None:
    async def settings() -> set[tuple[float, bool]]:
        await sim.settle()
        return {(status.lease, status.lease_shared) for node in sim.nodes if (status := await node.status())}

    async def set_lease(seconds: float, **options: Any) -> None:
        await (await sim.connect((await roles(sim))[0])).admin.set_lease(seconds, **options)

    async def story() -> None:
        assert await settings() == {(0, False)}
        await set_lease(LEASE, shared=True)
        await sim.node(1).admin.checkpoint()
        for node in 1, 2, 3:
            await sim.crash(node)
        assert await settings() == {(LEASE, True)}
        await set_lease(LEASE)
        assert await settings() == {(LEASE, False)}
        await set_lease(0, shared=True)
        assert await settings() == {(0, False)}
        for seconds, shared in (61, True), (LEASE, "no"):
            with pytest.raises(paxos.ConfigError):
                await set_lease(seconds, shared=shared)
        with pytest.raises(paxos.NotAvailable, match="not the leader"):
            await sim.node((await roles(sim))[1]).admin.set_lease(LEASE, shared=True)

    with SimCluster(Sum) as sim:
        sim.run(story())


def test_a_cluster_of_an_older_release_needs_an_upgrade_first(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        await sim.sleep(1)
        monkeypatch.undo()
        for node in 1, 2, 3:
            await (await sim.deploy(node)).wait_ready(30)
            leader = sim.node((await roles(sim))[0])
            with pytest.raises(paxos.VersionRefused, match="paxos admin upgrade"):
                await leader.admin.set_lease(LEASE, shared=True)
        assert not (await leader.status()).lease
        await leader.admin.upgrade()
        await leader.admin.set_lease(LEASE, shared=True)
        assert (await leader.status()).lease_shared

    monkeypatch.setattr(formats, "NEWEST_FORMAT", 6)
    with SimCluster(Sum) as sim:
        sim.run(story())


def test_a_member_that_is_down_may_run_an_older_release() -> None:
    async def story() -> None:
        leader, _, other = await roles(sim)
        await sim.crash(other)
        with pytest.raises(paxos.VersionRefused, match="all nodes run this release"):
            await sim.node(leader).admin.set_lease(LEASE, shared=True)

    with SimCluster(Sum) as sim:
        sim.run(story())
