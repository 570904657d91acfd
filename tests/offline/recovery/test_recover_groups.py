"""``paxos recover`` with clusters that have many groups."""

import asyncio
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import paxos
from backups import SMALL
from leftovers import BASE, LEARN, Leftovers, digest, refused
from mirror_machines import Journal
from nodes import DEADLINE, Cluster, book, merged, run, until
from paxos.cli import main
from paxos.errors import RecoveryRefused
from paxos.group.system.group_table import GroupRow
from paxos.group.system.records import SYSTEM_ID, CreateGroup, KnownKinds
from paxos.node.cluster.groups import Groups
from paxos.offline import Recovery, make_cluster, restore
from paxos.offline.log_records import ballot_bytes, base_bytes, batch_value, incarnation_text, learn_bytes
from paxos.offline.stopped_node import StoppedNode

pytestmark = pytest.mark.slow

OPTIONS: dict[str, Any] = {
    "kinds": {"journal": Journal},
    "mirror": False,
    "election_timeout": 0.2,
    "tuning": paxos.Tuning(heartbeat=0.02),
}


async def write(cluster: Cluster, name: str, *values: bytes, node: int = 1) -> None:
    for value in values:
        await cluster.nodes[node].group(name).propose(value, timeout=DEADLINE)


def values(cluster: Cluster, name: str, node: int) -> list[bytes]:
    machine = cluster.nodes[node].group(name)._calls.group.applier.by_id[0]
    assert isinstance(machine, Journal)
    return machine.values


def token(cluster: Cluster, name: str | None, node: int) -> int:
    """The leadership version that a node knows. Without a name it is that of the first group."""
    owner = cluster.nodes[node]
    leader = (owner if name is None else owner.group(name)).leader().result()
    return leader.version if leader else 0


async def everywhere(cluster: Cluster, name: str, expected: list[bytes], nodes: list[int]) -> None:
    def there() -> bool:
        known = [[row.name for row in cluster.nodes[node].groups().result()] for node in nodes]
        return all(name in names for names in known) and all(values(cluster, name, n) == expected for n in nodes)

    await until(there, f"the nodes {nodes} have the values of group {name}")


@pytest.mark.long
def test_a_new_cluster_has_all_groups_with_their_values(tmp_path: Path) -> None:
    async def live(c: Cluster) -> None:
        for name, voters in (("saved", None), ("logged", None), ("gone", None), ("pair", [1, 2])):
            await c.nodes[1].create_group(name, kind="journal", voters=voters, timeout=DEADLINE)
            await write(c, name, b"first", name.encode())
        await c.nodes[1].drop_group("gone", timeout=DEADLINE)
        # The logs of the groups get a change of the members: node 3 returns with an empty disk.
        await c.stop(3)
        (tmp_path / "old" / "3").rename(tmp_path / "wiped")
        await c.start(3)
        await until(lambda: len(c.nodes[3].groups().result()) == 3, "node 3 knows the groups")
        for name in ("saved", "logged"):
            await until(
                lambda name=name: c.nodes[3].group(name).status().result().votes, f"node 3 votes in group {name}"
            )
        await everywhere(c, "saved", [b"first", b"saved"], [2])
        await c.nodes[2].group("saved").admin.checkpoint()
        for name in ("saved", "logged", "pair"):
            await write(c, name, b"last")
            await everywhere(c, name, [b"first", name.encode(), b"last"], [2])

    run(tmp_path / "old", live, **OPTIONS)
    before = digest(tmp_path / "old")
    with Recovery([tmp_path / "old" / "2"]) as recovery:
        assert [report.group for report in recovery.report.groups] == ["saved", "logged", "pair"]
        assert recovery.report.groups[0].checkpoint > 0
        assert recovery.report.lost_groups == []
        make_cluster(recovery, tmp_path / "new", [1, 2, 3])
    assert digest(tmp_path / "old") == before

    async def again() -> None:
        async with Cluster(tmp_path / "new", **OPTIONS) as c:
            for name in ("saved", "logged"):
                await everywhere(c, name, [b"first", name.encode(), b"last"], [1, 2, 3])
                await write(c, name, b"new", node=3)
            hosts = next(row.voters for row in c.nodes[2].groups().result() if row.name == "pair")
            assert len(hosts) == 2
            await everywhere(c, "pair", [b"first", b"pair", b"last"], list(hosts))
            # A node without data learns the groups from the others, and votes in them.
            await c.stop(3)
            (tmp_path / "new" / "3").rename(tmp_path / "wiped again")
            await c.start(3)
            for name in ("saved", "logged"):
                await everywhere(c, name, [b"first", name.encode(), b"last", b"new"], [3])
                await until(
                    lambda name=name: c.nodes[3].group(name).status().result().votes, f"node 3 votes in group {name}"
                )
            # It counts the same leadership versions as the others, so they are higher than all old ones.
            for name in (None, "saved", "logged"):
                await until(lambda name=name: token(c, name, 3) == token(c, name, 1) > 0, f"one leader of {name}")
                assert token(c, name, 3) > 1 << 32

    asyncio.run(again())


def test_a_group_in_a_smaller_cluster_still_wants_its_voters(tmp_path: Path) -> None:
    async def live(c: Cluster) -> None:
        await c.nodes[1].create_group("shop", kind="journal", voters=[1, 2, 3], timeout=DEADLINE)
        await write(c, "shop", b"value")
        await everywhere(c, "shop", [b"value"], [3])

    run(tmp_path / "old", live, **OPTIONS)
    with Recovery([tmp_path / "old" / "3"]) as recovery:
        make_cluster(recovery, tmp_path / "new", [3], accept_loss=True)

    async def again() -> None:
        cluster = Cluster(tmp_path / "new", **OPTIONS)
        cluster.addresses = {3: cluster.addresses[3]}
        async with cluster as c:
            await everywhere(c, "shop", [b"value"], [3])
            assert [(row.voters, row.wanted) for row in await c.nodes[3].groups()] == [((3,), 3)]

    asyncio.run(again())


@pytest.mark.long
@pytest.mark.parametrize("how", ["restore", "recover"])
def test_groups_get_their_voters_back_when_a_smaller_cluster_grows(tmp_path: Path, how: str) -> None:
    """The new cluster has other node ids, and restarts between the steps. In the end it does without its first node."""
    made = {"three": [1, 2, 3], "pair": [1, 2], "all": None}

    async def live(c: Cluster) -> None:
        for name, voters in made.items():
            await c.nodes[1].create_group(name, kind="journal", voters=voters, timeout=DEADLINE)
            await c.nodes[1].group(name).execute(b"value", timeout=DEADLINE)
        if how == "restore":
            await c.nodes[1].admin.backup(tmp_path / "backup")

    run(tmp_path / "old", live, **OPTIONS)
    if how == "restore":
        restore(tmp_path / "backup", to=tmp_path / "new", nodes=[7], copy=False)
    else:
        with Recovery([tmp_path / "old" / "1"]) as recovery:
            make_cluster(recovery, tmp_path / "new", [7], accept_loss=True)

    async def grow(c: Cluster, node: int, *counts: int) -> None:
        """Adds a node, and waits until the groups have these numbers of voters."""
        await c.nodes[7].admin.add(node, c.address(node), timeout=DEADLINE)
        await c.open(node)

        def grown() -> bool:
            rows = c.nodes[7].groups().result()
            return [len(row.voters) for row in rows] == list(counts) and not any(row.joining for row in rows)

        await until(grown, f"the groups have {counts} voters")

    async def again() -> None:
        async with Cluster(tmp_path / "new", addresses={7: book(1)[1]}, **OPTIONS) as c:
            await grow(c, 8, 2, 2, 2)
            await c.stop()
            await c.start()
            await grow(c, 9, 3, 2, 3)
            assert [row.wanted for row in await c.nodes[7].groups()] == [3, 2, 3]
            await everywhere(c, "pair", [b"value"], [8])
            await c.stop(7)
            for name in ("three", "all"):
                await c.nodes[9].group(name).execute(b"new", timeout=DEADLINE)
                await everywhere(c, name, [b"value", b"new"], [8, 9])

    asyncio.run(again())


def test_groups_whose_values_are_all_lost_must_be_accepted(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def live(c: Cluster) -> None:
        for name, voters in (("far", [1, 2]), ("here", [3])):
            await c.nodes[voters[0]].create_group(name, kind="journal", voters=voters, timeout=DEADLINE)
            await write(c, name, b"value", node=voters[0])
        await until(
            lambda: all(len(node.groups().result()) == 2 for node in c.nodes.values()), "all nodes know the groups"
        )

    run(tmp_path / "old", live, **OPTIONS)
    with Recovery([tmp_path / "old" / "3"]) as recovery:
        assert [(group.name, group.why) for group in recovery.report.lost_groups] == [
            ("far", "its values are in none of these directories. It was on the nodes [1, 2]")
        ]
        assert recovery.report.groups[0].may_be_lost_from is None
        with pytest.raises(RecoveryRefused, match=r"would lack these groups: 'far'.*--accept-loss"):
            make_cluster(recovery, tmp_path / "new", [3])
        make_cluster(recovery, tmp_path / "new", [3], accept_loss=True)
    assert main(["recover", str(tmp_path / "old" / "3")]) == 0
    told = capsys.readouterr().out
    assert "LOST 'far': its values are in none of these directories" in told
    assert "'here': kept instances 0 to" in told
    with pytest.raises(RecoveryRefused, match=r"no majority is here for the groups 'here'.*drop.*--copies"):
        Recovery([tmp_path / "old" / "1", tmp_path / "old" / "2"]).__enter__()

    async def again() -> None:
        cluster = Cluster(tmp_path / "new", **OPTIONS)
        cluster.addresses = {3: cluster.addresses[3]}
        async with cluster as c:
            await everywhere(c, "here", [b"value"], [3])
            assert [row.name for row in await c.nodes[3].groups()] == ["here"]
            await c.nodes[3].create_group("far", kind="journal", timeout=DEADLINE)
            assert values(c, "far", 3) == []

    asyncio.run(again())


def test_problems_of_a_group_are_reported_with_its_name(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 5)
    members = [(node, incarnation_text(*log.incarnation)) for node, log in old.logs.items()]
    records = [KnownKinds(node, ["kind"]).encode() for node in old.logs]
    records += [CreateGroup(name, "kind", members, True).encode() for name in ("cut", "split")]
    named = batch_value(SYSTEM_ID, records)
    old.chosen[0] = named.number, named.count, named.data
    for log in old.logs.values():
        log.learn()
    first = GroupRow(1, "", "", 0, tuple(members), True, (), ()).first_members()
    for node, text in ((1, b"one"), (2, b"two")):
        for group, instance in ((1, 5), (2, 0)):
            old[node].store.append(BASE, group, instance, base_bytes(ballot_bytes(1, 1), 0, first))
        old[node].store.append(LEARN, 2, 0, learn_bytes(0, 0, batch_value(0, [text])))
    old.close()
    with Recovery(old.dirs(1)) as recovery:
        (lost,) = recovery.report.lost_groups
        assert lost.name == "cut"
        assert "every log begins above instance 0" in lost.why
        assert [(group.group, group.certain) for group in recovery.report.groups] == [("split", 1)]
    refused("group 'split': .*contradict one another at instance 0", *old.dirs(1, 2))


def test_a_node_that_joined_later_knows_the_members_of_its_groups(tmp_path: Path) -> None:
    async def live(c: Cluster) -> None:
        await c.nodes[1].admin.add(4, c.address(4), timeout=DEADLINE)
        await c.start(4)
        await c.level()
        await c.nodes[4].create_group("pair", kind="journal", voters=[2, 4], timeout=DEADLINE)
        await write(c, "pair", b"first", node=4)

    run(tmp_path, live, **OPTIONS)
    with StoppedNode(tmp_path / "2") as first, StoppedNode(tmp_path / "4") as late:
        assert len(first.system(group=1).members) == 2
        assert late.system(group=1).members == first.system(group=1).members


@pytest.mark.parametrize("changed", [False, True])
def test_a_program_gets_the_new_groups_although_log_follows_the_checkpoint(
    tmp_path: Path, changed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    (go_on := threading.Event()).set()

    class Held(Journal):
        def apply_batch(self, instance: int, values: Any) -> Any:
            assert go_on.wait(DEADLINE)
            return values

    options = merged(OPTIONS, SMALL) | {"node_id": 1, "cluster": book(1), "state_machine": Held}
    with paxos.SyncNode.open(tmp_path / "old", **options) as old:
        old.create_group("a", kind="journal", timeout=DEADLINE)
        old.admin.checkpoint()
        old.execute(b"after the checkpoint")
        if changed:  # a replay of these records must not drop the new group
            old.drop_group("a", timeout=DEADLINE)
            old.create_group("a", kind="journal", timeout=DEADLINE)
        old.group("a").execute(b"old")
    with Recovery([tmp_path / "old"], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "new", [1])
    go_on.clear()  # the new node stands still in its old log
    if changed:  # `open` must wait. If it does not, this is enough time to get the old group
        threading.Timer(0.3, go_on.set).start()
        start = Groups._start  # `open` must also wait while the new group starts
        monkeypatch.setattr(Groups, "_start", lambda groups, row: time.sleep(0.05) or start(groups, row))
    with paxos.SyncNode.open(tmp_path / "new/1", **options) as node:
        try:
            group = node.group("a")
        finally:
            go_on.set()
        group.execute(b"new", timeout=DEADLINE)
        assert group._calls.group.applier.by_id[0].values == [b"old", b"new"]


@pytest.mark.parametrize("saved", [False, True], ids=["no checkpoint", "checkpoint"])
def test_open_applies_the_log_with_the_old_groups_and_needs_no_other_node(tmp_path: Path, saved: bool) -> None:
    class Failing(Journal):
        def apply_batch(self, instance: int, values: Any) -> Any:
            raise ValueError("a bug")

    def cancel(node: paxos.Node) -> bool:
        task = asyncio.current_task()
        return task is not None and task.cancel()

    async def start(name: str, nodes: int, machine: type[Journal] = Journal) -> paxos.Node:
        async with asyncio.timeout(DEADLINE):
            return await paxos.Node.open(
                tmp_path / name, node_id=1, cluster=book(nodes), state_machine=machine, **merged(OPTIONS, SMALL)
            )

    async def story() -> None:
        async with await start("old", 1) as node:
            await node.create_group("a", kind="journal", timeout=DEADLINE)
            if saved:
                await node.admin.checkpoint()
            for _ in range(5):  # more than a node applies at once
                await node.propose_many([b"value"] * 500, timeout=DEADLINE)
            await node.create_group("b", kind="journal", timeout=DEADLINE)
            for name in "ab":
                await node.group(name).execute(b"value", timeout=DEADLINE)
        with Recovery([tmp_path / "old"], copies=True) as recovery:
            make_cluster(recovery, tmp_path / "new", [1, 2])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("paxos.node.cluster.cluster_runtime.ClusterRuntime._has_old_groups", cancel)
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(start("new/1", 2))
        async with await start("new/1", 2, Failing) as node:  # the cancelled call has freed the directory
            assert node._calls.group.error is not None
        async with await start("new/1", 2) as node:
            assert [node.group(name)._calls.group for name in "ab"] == [
                node._runtime.groups.snapshot()[id_] for id_ in (3, 4)
            ]

    asyncio.run(story())


def test_a_new_cluster_finishes_a_drop_that_has_begun(tmp_path: Path) -> None:
    """The drop waits for the only node of the group. The group is not lost, so nobody must accept a loss."""

    async def story(c: Cluster) -> None:
        await c.nodes[3].create_group("a", kind="journal", voters=[3], timeout=DEADLINE)
        await c.stop(3)
        await c.nodes[1].execute(b"the other nodes have a leader", timeout=DEADLINE)
        drop = asyncio.create_task(c.nodes[1].drop_group("a", timeout=DEADLINE))
        await until(lambda: any(group.dropping for group in c.nodes[1].groups().result()), "the drop has begun")
        drop.cancel()
        await c.nodes[1].admin.backup(tmp_path / "backup")

    (tmp_path / "old").mkdir()
    run(tmp_path / "old", story, **OPTIONS)
    assert restore(tmp_path / "backup", to=tmp_path / "restored", nodes=[1], copy=False).lost_groups == ()
    with Recovery([tmp_path / "old" / "1"]) as recovery:
        assert (recovery.groups, recovery.report.lost_groups) == ({}, [])
