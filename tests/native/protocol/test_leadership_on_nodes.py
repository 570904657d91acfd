"""The leadership on real engines: which node is leader, hand-overs, priorities and leases."""

import asyncio
import math
import threading
from pathlib import Path

import pytest

import paxos
from fleets import Kept
from handles import leads
from nodes import DEADLINE, Journal, book, cluster, leader_of, story, until
from process_cluster import wait_until

pytestmark = pytest.mark.slow


async def known(nodes: dict[int, paxos.Node], version: int) -> paxos.Leader:
    """Waits until all nodes know the same leader, under this version or a later one, and returns it."""

    def agreed() -> paxos.Leader | None:
        leader, *others = {node.leader().result() for node in nodes.values()}
        return leader if leader is not None and not others and leader.version >= version else None

    return await until(
        agreed, f"all nodes know the leader of version {version}: {[await n.leader() for n in nodes.values()]}"
    )


def other(nodes: dict[int, paxos.Node], leader: int) -> int:
    return next(i for i in nodes if i != leader)


# ---- the present leader ----


@story
async def test_each_change_of_leader_raises_the_version_by_one(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        first = await known(nodes, 1)
        assert leads(nodes[first.node_id])
        seen = [first]
        for _ in range(4):
            target = other(nodes, seen[-1].node_id)
            done = await nodes[seen[-1].node_id].admin.transfer(target, timeout=DEADLINE)
            assert done.node_id == target
            now = await known(nodes, done.version)
            assert now == done
            assert [leads(node) for node in nodes.values()].count(True) == 1
            seen.append(now)
        # If a hand-over was disturbed, there may have been one more leader in between.
        assert [m.version for m in seen] == sorted({m.version for m in seen})
        assert seen[-1].version == first.version + 4


@story
async def test_leadership_version_and_lease_survive_a_restart_of_all_nodes(tmp_path: Path) -> None:
    addresses = book()
    async with cluster(tmp_path, addresses=addresses) as nodes:
        leader = await known(nodes, 1)
        await nodes[leader.node_id].admin.set_lease(0.2, timeout=DEADLINE)
        await nodes[leader.node_id].admin.transfer(other(nodes, leader.node_id), timeout=DEADLINE)
        before = await known(nodes, leader.version + 1)
        # The version must be on all disks: a node need not know what it has not written.
        await until(lambda: len({n.status().result().applied for n in nodes.values()}) == 1, "all nodes have caught up")
    async with cluster(tmp_path, addresses=addresses) as nodes:
        after = await known(nodes, before.version + 1)
        assert after.version > before.version
        await until(lambda: nodes[after.node_id]._engine.group(0).lease() >= 0, "the lease is held again")  # type: ignore[attr-defined]


@story
async def test_a_restarted_node_learns_the_present_leader(tmp_path: Path) -> None:
    addresses = book()
    async with cluster(tmp_path, addresses=addresses) as nodes:
        leader = await known(nodes, 1)
        node = nodes[leader.node_id]
        await node.admin.set_lease(0.2, timeout=DEADLINE)
        follower = other(nodes, leader.node_id)
        await until(lambda: len({n.status().result().applied for n in nodes.values()}) == 1, "all nodes have caught up")
        await nodes.pop(follower).close()
        nodes[follower] = await paxos.Node.open(
            tmp_path / str(follower),
            node_id=follower,
            cluster=addresses,
            state_machine=Journal,
        )
        assert await known(nodes, leader.version) == leader


@story
async def test_a_node_learns_the_leader_from_a_fetched_checkpoint(tmp_path: Path) -> None:
    addresses = book()
    small = {
        "tuning": paxos.Tuning(segment_bytes=1 << 20, batch_bytes=1 << 16, log_hold=0),
        "max_value": 1 << 16,
        "log_budget": 4 << 20,
    }
    async with cluster(tmp_path, machine=Kept, addresses=addresses, mirror=False, **small) as nodes:
        leader = await known(nodes, 1)
        behind = other(nodes, leader.node_id)
        await nodes.pop(behind).close()
        third = other(nodes, leader.node_id)
        await nodes[leader.node_id].admin.transfer(third, timeout=DEADLINE)
        await until(lambda: leads(nodes[third]), "the third node knows that it is leader")
        leader = await nodes[third].admin.transfer(leader.node_id, timeout=DEADLINE)
        for turn in range(5):
            await nodes[third].propose(b"%d" % turn, timeout=DEADLINE)
        await until(
            lambda: len({n.status().result().applied for n in nodes.values()}) == 1, "both nodes have caught up"
        )
        for node in nodes.values():
            await node.admin.checkpoint()
        await until(
            lambda: all(n.status().result().first_instance > 5 for n in nodes.values()),
            "the beginning of the log is deleted",
        )
        nodes[behind] = await paxos.Node.open(
            tmp_path / str(behind),
            node_id=behind,
            cluster=addresses,
            state_machine=Kept,
            mirror=False,
            **small,  # type: ignore[arg-type]
        )
        await until(lambda: nodes[behind].status().result().installed, "a checkpoint was installed")
        assert await known(nodes, leader.version) == leader


# ---- reports of changes ----


@story
async def test_on_leader_change_reports_changes_in_order_until_it_is_stopped(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        first = await known(nodes, 1)
        watcher = nodes[next(i for i in nodes if i not in (first.node_id, other(nodes, first.node_id)))]
        heard: list[paxos.Leader | None] = []

        def broken(leader: paxos.Leader | None) -> None:
            raise RuntimeError("a bug in the user's callback")

        watcher.on_leader_change(broken)
        stop = watcher.on_leader_change(heard.append)
        second = await nodes[first.node_id].admin.transfer(other(nodes, first.node_id), timeout=DEADLINE)
        await known(nodes, second.version)
        assert heard[-1] == second
        assert [m.version for m in heard if m is not None] == sorted(m.version for m in heard if m is not None)
        stop()
        stop()
        count = len(heard)
        third = await nodes[second.node_id].admin.transfer(first.node_id, timeout=DEADLINE)
        await known(nodes, third.version)
        assert len(heard) == count


@story
async def test_leaders_yields_present_and_later_leaders_until_the_node_closes(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        first = await known(nodes, 1)
        watcher = nodes[first.node_id]
        heard: list[paxos.Leader | None] = []

        async def listen() -> None:
            async for leader in watcher.leaders():
                heard.append(leader)

        task = asyncio.create_task(listen())
        await until(lambda: heard, "the present leader is reported")
        assert heard == [first]
        second = await watcher.admin.transfer(other(nodes, first.node_id), timeout=DEADLINE)
        await until(lambda: heard[-1] == second, "the next leader is reported")
        assert not task.done()
        await watcher.close()
        await asyncio.wait_for(task, DEADLINE)
        # An iteration over a closed node ends at once.
        assert [leader async for leader in watcher.leaders()] == []


# ---- handing over ----


@story
async def test_no_proposal_fails_during_hand_overs(tmp_path: Path) -> None:
    async with cluster(tmp_path, machine=Kept) as nodes:
        results: list[int] = []
        going = True

        async def client(node: paxos.Node, name: bytes) -> None:
            number = 0
            while going:
                number += 1
                results.append(await node.propose(b"%b%d" % (name, number), timeout=DEADLINE))

        clients = [asyncio.create_task(client(node, b"%d." % i)) for i, node in nodes.items() for _ in range(3)]
        leader = await known(nodes, 1)
        first = leader.version
        for turn in range(6):
            count = len(results)
            await until(lambda: len(results) > count + 20, "values are chosen")  # noqa: B023
            node = nodes[leader.node_id]
            if turn % 2:
                leader = await node.admin.resign(timeout=DEADLINE)
            else:
                leader = await node.admin.transfer(other(nodes, leader.node_id), timeout=DEADLINE)
            await known(nodes, leader.version)
        going = False
        await asyncio.gather(*clients)  # raises the error of any client
        assert sorted(results) == list(range(len(results))), "each value was applied once"
        assert leader.version >= first + 6


def test_a_leader_hands_over_before_it_closes(tmp_path: Path) -> None:
    async def main() -> None:
        # An election by timeout would take 30 s.
        async with cluster(tmp_path, election_timeout=30) as nodes:
            leader = await known(nodes, 1)
            await nodes.pop(leader.node_id).close()
            after = await known(nodes, leader.version + 1)
            assert after.node_id != leader.node_id

    asyncio.run(asyncio.wait_for(main(), DEADLINE))


@story
async def test_a_leader_hands_over_to_a_node_of_higher_priority(tmp_path: Path) -> None:
    addresses = book()
    async with cluster(tmp_path, 2, addresses=addresses, election_timeout=0.2) as nodes:
        await known(nodes, 1)
        await nodes.pop(2).close()
        nodes[2] = await paxos.Node.open(
            tmp_path / "2",
            node_id=2,
            cluster=addresses,
            state_machine=Journal,
            priority=5,
            election_timeout=0.2,
        )
        await until(lambda: all((m := n.leader().result()) is not None and m.node_id == 2 for n in nodes.values()),
                    "node 2 leads")  # fmt: skip
        # The leadership stays there.
        with pytest.raises(paxos.NotAvailable, match="not the leader"):
            await nodes[1].admin.transfer(2)


@story
async def test_a_node_of_priority_0_never_leads(tmp_path: Path) -> None:
    addresses = book(2)
    nodes: dict[int, paxos.Node] = {}
    for i, priority in ((1, 0), (2, 1)):
        nodes[i] = await paxos.Node.open(
            tmp_path / str(i),
            node_id=i,
            cluster=addresses,
            state_machine=Journal,
            priority=priority,
        )
    try:
        assert (await known(nodes, 1)).node_id == 2
        nodes[1]._engine.group(0).report_checkpoint(False, 0)  # type: ignore[attr-defined]  # a node without checkpoints leads last
        with pytest.raises(paxos.NotAvailable, match="node 1 has not taken over within"):
            await nodes[2].admin.transfer(1, timeout=0.5)
        with pytest.raises(paxos.NotAvailable, match="no other node has taken over"):
            await nodes[2].admin.resign(timeout=0.5)
        assert await nodes[2].propose(b"goes on", timeout=DEADLINE) == 0
    finally:
        for node in nodes.values():
            await node.close()


@story
async def test_impossible_hand_overs_and_leases_are_refused(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        leader = await known(nodes, 1)
        node, follower = nodes[leader.node_id], nodes[other(nodes, leader.node_id)]
        for call in (follower.admin.transfer(leader.node_id), follower.admin.resign(), follower.admin.set_lease(1)):
            with pytest.raises(paxos.NotAvailable, match=f"not the leader; call this on node {leader.node_id}"):
                await call
        for target in (leader.node_id, 9):
            with pytest.raises(paxos.ConfigError, match=f"node_id={target}: the leadership can be handed over to"):
                await node.admin.transfer(target)
        for seconds in (-1, 61, float("nan"), "1", True):
            with pytest.raises(paxos.ConfigError, match="a lease of"):
                await node.admin.set_lease(seconds)  # type: ignore[arg-type]
        down = other(nodes, leader.node_id)
        await nodes[down].close()
        await until(lambda: not node.status().result().peers[down], "the leader knows that the node is down")
        with pytest.raises(paxos.NotAvailable, match=f"node {down} does not answer"):
            await node.admin.transfer(down, timeout=math.inf)
        assert await node.propose(b"nothing has changed", timeout=DEADLINE) == 0
        assert await node.leader() == leader
        await node.close()
        with pytest.raises(paxos.NodeClosed):
            await node.admin.transfer(down)


# ---- leases ----


@story
async def test_reads_under_a_lease_send_no_messages(tmp_path: Path) -> None:
    async with cluster(tmp_path, machine=Kept) as nodes:
        leader = await known(nodes, 1)
        node = nodes[leader.node_id]
        await node.propose(b"a", timeout=DEADLINE)
        assert await node.read(None, consistency="lease", timeout=DEADLINE) == 1, (
            "without a lease the read was confirmed by a round of messages"
        )
        assert (await node.status()).read_rounds == 1
        await node.admin.set_lease(10, timeout=DEADLINE)
        await until(lambda: node._engine.group(0).lease() >= 0, "the lease is held")  # type: ignore[attr-defined]
        for count in range(2, 50):
            await node.propose(b"a", timeout=DEADLINE)
            read = node.read(None, consistency="lease")
            assert read.done(), "answered at once"
            assert await read == count
        assert await node.read_many([None, None], consistency="lease") == [count, count]
        assert (await node.status()).read_rounds == 1
        # Other reads are confirmed as without a lease: at a follower by its question, and at the leader by a round.
        follower = nodes[other(nodes, leader.node_id)]
        assert await follower.read(None, consistency="lease", timeout=DEADLINE) == count
        assert await node.read(None, timeout=DEADLINE) == count
        await until(lambda: node.status().result().read_rounds == 2, "one more round")
        await node.admin.set_lease(0, timeout=DEADLINE)
        assert await node.read(None, consistency="lease", timeout=DEADLINE) == count
        await until(lambda: node.status().result().read_rounds == 3, "one more round")


@story
async def test_a_hand_over_ends_the_lease_at_once(tmp_path: Path) -> None:
    async with cluster(tmp_path, machine=Kept) as nodes:
        leader = await known(nodes, 1)
        await nodes[leader.node_id].admin.set_lease(60, timeout=DEADLINE)  # longer than this test may take
        for _ in range(6):
            node = nodes[leader.node_id]
            await until(lambda: node._engine.group(0).lease() >= 0, "the lease is held")  # type: ignore[attr-defined]  # noqa: B023
            leader = await node.admin.transfer(other(nodes, leader.node_id), timeout=DEADLINE)
            assert node._engine.group(0).lease() == -1  # type: ignore[attr-defined]
            await known(nodes, leader.version)
        await nodes[leader.node_id].admin.set_lease(0, timeout=DEADLINE)


# ---- SyncNode ----


def test_a_sync_node_has_the_same_leadership_calls(tmp_path: Path) -> None:
    addresses = book()
    nodes = {
        i: paxos.SyncNode.open(tmp_path / str(i), node_id=i, cluster=addresses, state_machine=Kept)  # type: ignore[arg-type]
        for i in addresses
    }
    try:
        for node in nodes.values():
            node.wait_ready(DEADLINE)
        first = next(m for n in nodes.values() if (m := n.leader()) is not None)
        node, target = nodes[first.node_id], next(i for i in nodes if i != first.node_id)
        heard: list[paxos.Leader | None] = []
        changed = threading.Event()

        def call(leader: paxos.Leader | None) -> None:
            heard.append(leader)
            if leader is not None and leader.node_id == target:
                changed.set()

        stop = nodes[target].on_leader_change(call)
        node.admin.set_lease(0.2, timeout=DEADLINE)
        assert node.propose(b"a", timeout=DEADLINE) == 0
        assert node.read(None, consistency="lease", timeout=DEADLINE) == 1
        with pytest.raises(paxos.NotAvailable, match="not the leader"):
            nodes[target].admin.transfer(first.node_id)
        with pytest.raises(paxos.ConfigError):
            node.admin.transfer(9)
        second = node.admin.transfer(target, timeout=DEADLINE)
        assert second == paxos.Leader(target, second.version)
        assert second.version > first.version
        assert changed.wait(DEADLINE)
        assert heard[-1] == second
        stop()
        third = nodes[target].admin.resign(timeout=DEADLINE)
        assert third.node_id != target
        assert third.version > second.version
        wait_until(lambda: leads(nodes[third.node_id]), "the new leader knows that it leads")
        nodes[target].close()
        wait_until(lambda: not nodes[third.node_id].status().peers[target], "the leader knows that the node is down")
        with pytest.raises(paxos.NotAvailable, match=f"node {target} does not answer"):
            nodes[third.node_id].admin.transfer(target, timeout=threading.TIMEOUT_MAX)
    finally:
        for node in nodes.values():
            node.close()
    with pytest.raises(paxos.NodeClosed):
        nodes[target].admin.resign()


@story
async def test_a_single_node_is_leader_and_cannot_resign(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as nodes:
        assert await leader_of(nodes) is nodes[1]
        assert await known(nodes, 1) == paxos.Leader(1, 1)
        with pytest.raises(paxos.NotAvailable, match="no other voter answers"):
            await nodes[1].admin.resign(timeout=math.inf)
