"""A node whose log is corrupt or gone asks the newest table of members whether other nodes have its data."""

import asyncio
import errno
import shutil
import struct
from collections.abc import Collection
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

import paxos
from calls import change, leader_of
from frames import BALLOT, membership
from leftovers import BASE, Leftovers, digest
from nodes import DEADLINE, SMALL, Journal, book, flip, until
from paxos.errors import CorruptLog
from paxos.group.members.known_members import keep_copy
from paxos.group.members.member_table import ChangeKind
from paxos.native.engine._replay import voters_in
from paxos.native.engine.known_members import Others, copy_in, decide, keep, newest, others_of, save
from paxos.native.log._data_dir import DataDir
from paxos.native.log.quarantine_mark import NO_WRONG_INSTANCE
from paxos.testing.cluster import Cluster, quiet
from simulation.callback import Callback
from simulation.contradictory_logs import contradict
from support.alarm_causes import causes
from virtual_time import VirtualTime

pytestmark = pytest.mark.slow

BOOTSTRAP = 3  # the frame with which the first node asks the others to store the bootstrap record


@pytest.mark.parametrize(
    ("node", "voters", "decision"),
    [
        (1, None, Others.UNKNOWN),
        (1, [], Others.UNKNOWN),
        (1, [1], Others.NONE),
        (None, [1], Others.NONE),
        (1, [1, 2], Others.TOO_FEW),
        (1, [1, 2, 3], Others.MAJORITY),
        (None, [1, 2, 3], Others.MAJORITY),
        (4, [1, 2, 3], Others.MAJORITY),
        (4, [1], Others.MAJORITY),
        (1, [1, 2, 3, 4, 5], Others.MAJORITY),
    ],
)
def test_the_other_voters_must_be_a_majority(
    node: int | None, voters: Collection[int] | None, decision: Others
) -> None:
    assert decide(node, voters) is decision


class Changed:
    """Nodes that join a cluster and leave it. Each node is always opened with the same ``cluster=``."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.addresses = book(3)
        self.nodes: dict[int, paxos.Node] = {}

    async def open(self, node: int, names: Collection[int]) -> paxos.Node:
        self.nodes[node] = await paxos.Node.open(
            self.path / str(node), node_id=node, cluster={id_: self.addresses[id_] for id_ in names},
            state_machine=Journal, **SMALL,
        )  # fmt: skip
        return self.nodes[node]

    async def votes(self, *nodes: int) -> None:
        await until(lambda: all(self.nodes[node].status().result().votes for node in nodes), "all have a vote")

    async def grown(self) -> None:
        """Node 1 begins alone, and is the only node in its ``cluster=``. Then nodes 2 and 3 join."""
        one = await self.open(1, [1])
        await one.wait_ready(DEADLINE)
        await one.admin.move(1, self.addresses[1], timeout=DEADLINE)
        for new in (2, 3):
            await one.admin.add(new, self.addresses[new], timeout=DEADLINE)
            await self.open(new, [1, new])
            await self.votes(new)
        await one.execute(b"v", timeout=DEADLINE)
        await self.copied(1, 2, 3)

    async def copied(self, *voters: int) -> None:
        """Node 1 writes its copy of the members shortly after a change."""
        folder = DataDir(self.path / "1")
        await until(
            lambda: (voters_in(copy_in(folder.files()) or b"") or (0, []))[1] == list(voters),
            f"the copy names the voters {voters}",
        )

    async def close(self) -> None:
        for node in self.nodes.values():
            await node.close()

    def log(self, node: int) -> Path:
        return self.path / str(node) / "log"


def run(path: Path, story: Any) -> None:
    async def main() -> None:
        c = Changed(path)
        try:
            await story(c)
        finally:
            await c.close()

    asyncio.run(main())


@pytest.mark.parametrize("loss", ["corrupt", "gone"])
def test_a_node_that_began_alone_joins_the_others_again(tmp_path: Path, loss: str) -> None:
    async def story(c: Changed) -> None:
        await c.grown()
        await c.nodes.pop(1).close()
        if loss == "gone":
            shutil.rmtree(c.log(1))
        else:
            flip(min(c.log(1).glob("*.seg")), 9000)
        await c.open(1, [1])
        await c.votes(1)
        cluster_tokens = {n._engine.group(0).status().cluster_token for n in c.nodes.values()}  # type: ignore[attr-defined]
        assert len(cluster_tokens) == 1, "it has not bootstrapped a cluster of its own"

    run(tmp_path, story)


@pytest.mark.parametrize("lost", [False, True])
def test_an_old_copy_from_before_the_cluster_grew_takes_no_writes(tmp_path: Path, lost: bool) -> None:
    """Node 1 was the only voter then, so it needs no other node for a majority. Only ``cluster=`` names the others.

    With ``lost``, the node had also lost its log since, and had become a member again.
    """
    saved = tmp_path / "saved"

    async def story(c: Changed) -> None:
        one = await c.open(1, [1])
        await one.execute(b"v", timeout=DEADLINE)
        await c.nodes.pop(1).close()
        shutil.copytree(c.path / "1", saved)
        await c.grown()
        if lost:
            await c.nodes.pop(1).close()
            shutil.rmtree(c.path / "1")
            await c.open(1, [1, 2, 3])
            await c.votes(1)
        await c.nodes[2].execute(b"w", timeout=DEADLINE)
        await c.nodes.pop(1).close()
        shutil.rmtree(c.path / "1")
        saved.rename(c.path / "1")
        with pytest.raises(CorruptLog, match=r"node [23] has newer members.*`paxos member replace`"):
            await c.open(1, [1, 2, 3])
        alone = await c.open(1, [1])  # it cannot ask anybody, but the others will connect
        await until(lambda: causes(alone).get("newer-members") == 1, "the node hears of the cluster")

    run(tmp_path, story)


@pytest.mark.parametrize("loss", ["corrupt", "gone"])
def test_the_last_voter_of_a_shrunk_cluster_changes_nothing(tmp_path: Path, loss: str) -> None:
    async def story(c: Changed) -> None:
        for node in (1, 2, 3):
            await c.open(node, [1, 2, 3])
        await c.nodes[1].wait_ready(DEADLINE)
        for node in (2, 3):
            await c.nodes[1].admin.remove(node, timeout=DEADLINE)
        await until(lambda: c.nodes[1].members().result().ids == (1,), "node 1 is the only member")
        await c.copied(1)
        await c.close()
        c.nodes.clear()
        if loss == "gone":
            shutil.rmtree(c.log(1))
        else:
            flip(min(c.log(1).glob("*.seg")), 9000)
        before = digest(c.path / "1" / "log", c.path / "1" / "checkpoints") if loss == "corrupt" else None
        with pytest.raises(paxos.StorageError, match="no other node has the data"):
            await c.open(1, [1, 2, 3])
        assert not (c.path / "1" / "quarantine").exists()
        assert before in (None, digest(c.path / "1" / "log", c.path / "1" / "checkpoints"))

    run(tmp_path, story)


@pytest.mark.parametrize("place", ["log", "checkpoint", "quarantine", "nowhere"])
def test_directories_without_a_copy_of_the_members_are_searched(tmp_path: Path, place: str) -> None:
    """A node may lose the copy together with its log, or crash before it has written the copy."""
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    if place == "checkpoint":
        old[1].checkpoint(3)
    old.close()
    first = min((tmp_path / "1" / "log").glob("*.seg"))
    if place != "log":
        flip(first, 100)  # the header of the only segment, so that nothing in it can be read
    folder = DataDir(tmp_path / "1")
    if place == "quarantine":
        flip(first, 100)
        folder.open()
        folder.quarantine("a test")
    assert others_of(folder, 1) is (Others.UNKNOWN if place == "nowhere" else Others.MAJORITY)
    assert (newest(folder) is None) == (place == "nowhere")
    folder.close()


@pytest.mark.parametrize("versions", [(2, 3, 4, 1), (4, 3, 2, 3), (3, 4, 2, 0), (3, 2, 4, 3), (1, 2, 3, 4)], ids=str)
def test_the_newest_of_several_member_tables_decides(tmp_path: Path, versions: tuple[int, ...]) -> None:
    """The tables are in two checkpoints, in the log and in the copy beside them, which is written after a change. Only
    the newest table says that node 1 is the last voter."""
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    tables = [membership(old.rows()[: 1 if version == 4 else 3], version, as_of=3, in_force=2) for version in versions]
    for instance, table in zip((2, 3), tables, strict=False):
        old[1].checkpoint(instance, told=table)
    old[1].store.append(BASE, 0, 3, BALLOT.pack(1, 0, 0, 0, 0) + struct.pack("<II", old[1].chain, 1) + tables[2])
    old.close()
    folder = DataDir(tmp_path / "1")
    keep(folder.files(), tables[3])
    assert others_of(folder, 1) is Others.NONE
    folder.close()


def test_of_two_tables_with_one_version_the_later_one_decides(tmp_path: Path) -> None:
    """A removal completes without a new version. The checkpoint was made before, and the copy afterwards."""
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old[1].checkpoint(3, told=membership(old.rows(), 9, as_of=3, in_force=2))
    old.close()
    folder = DataDir(tmp_path / "1")
    keep(folder.files(), membership(old.rows()[:1], 9, as_of=4, in_force=2))
    assert others_of(folder, 1) is Others.NONE
    folder.close()


def test_a_copy_of_the_members_that_cannot_be_read_is_not_replaced(tmp_path: Path) -> None:
    """It may be newer than the members in the log, and the disk may be able to read it later."""
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old.close()
    folder = DataDir(tmp_path / "1")
    save(folder)
    copy = tmp_path / "1" / "checkpoints" / "members"
    copy.write_bytes(b"not readable now")
    save(folder)
    folder.close()
    assert copy.read_bytes() == b"not readable now"


class Failing(DataDir):
    """A data directory whose checkpoints the disk cannot read."""

    error = errno.EIO

    def files(self) -> Any:
        file = MagicMock(size=1000)
        file.__enter__.return_value.read.side_effect = OSError(self.error, "a failure of the disk")
        return Mock(names=super().files().names, open=lambda name: file)


def test_members_that_the_disk_cannot_read_do_not_count(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old[1].checkpoint(3)
    old.close()
    folder = Failing(tmp_path / "1")
    assert others_of(folder, 1) is Others.MAJORITY, "the log still tells the members"
    folder.error = errno.EMFILE  # this says nothing about the file, which may have the newest members
    with pytest.raises(OSError, match="a failure of the disk"):
        others_of(folder, 1)
    folder.close()


def test_a_node_that_cannot_read_its_members_names_both_ways_out(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.close()
    flip(min((tmp_path / "1" / "log").glob("*.seg")), 100)
    before = digest(tmp_path / "1" / "log")

    async def story(c: Changed) -> None:
        with pytest.raises(CorruptLog, match=r"If other nodes run.*If no other node runs.*Keep this directory"):
            await c.open(1, [1, 2, 3])

    run(tmp_path, story)
    assert digest(tmp_path / "1" / "log") == before


def test_a_data_directory_whose_place_was_taken_joins_again(tmp_path: Path) -> None:
    """Node 3 was once started without its volume, and the others have taken in the new, empty directory."""

    async def story(c: Changed) -> None:
        for node in (1, 2, 3):
            await c.open(node, [1, 2, 3])
        await c.votes(1, 2, 3)
        for _ in range(3):
            await c.nodes[1].execute(b"v", timeout=DEADLINE)
        await c.nodes.pop(3).close()
        (tmp_path / "3").rename(tmp_path / "volume")
        await c.open(3, [1, 2, 3])
        await c.votes(3)
        await c.nodes.pop(3).close()
        shutil.rmtree(tmp_path / "3")
        (tmp_path / "volume").rename(tmp_path / "3")
        back = await c.open(3, [1, 2, 3])
        await until(lambda: causes(back).get("place-taken") == 1, "the node knows that its place was taken")
        assert not (await back.status()).votes
        await c.nodes.pop(3).close()
        await c.open(3, [1, 2, 3])
        await c.votes(3)
        assert list((tmp_path / "3" / "quarantine" / "001").glob("*.seg")), "the old log is still there"

    run(tmp_path, story)


def test_a_log_that_is_set_aside_leaves_the_newest_members_behind() -> None:
    """The Python side of node 3 hangs while the cluster grows. So its copy of the members names only two voters."""
    with quiet():
        cluster = Cluster(lambda node, old: Journal(), nodes=5, first=3)
        three = cluster.replicas[2]

        try:
            leader_of(cluster)
            change(cluster, ChangeKind.REMOVE, 1)
            cluster.run(2)
            if leader_of(cluster) is three:  # the Python side of the leader must run, because it adds the members
                three.handle.group(0).transfer(2)  # type: ignore[union-attr]
            assert cluster.run_until(lambda: cluster.leader() is cluster.replicas[1], 20)
            cluster.world.pause_python(three.index, True)
            change(cluster, ChangeKind.ADD, 4, 5)
            cluster.run(1)
            cluster.crash(three)
            assert contradict(cluster.world.folder(three.index), 0)
            assert three.start(), three.error
            assert cluster.run_until(lambda: cluster.world.votes(three.index), 20)
        finally:
            cluster.close()


def test_a_disk_lost_before_the_bootstrap_only_delays_it() -> None:
    """Then the second bootstrap counts. The safety checker must know this, and expects no earlier votes."""
    with quiet():
        cluster = Cluster(lambda node, old: Journal())
        try:
            cluster.world.picky({BOOTSTRAP: 1.0})
            cluster.run(1)
            first, second, _ = cluster.replicas
            assert not first.status().bootstrapped
            cluster.crash(first)
            cluster.world.wipe(first.index)
            cluster.world.picky({})
            assert first.start()
            assert cluster.run_until(lambda: cluster.leader() is not None, 10)
            results: list[object] = []
            first.submit(Callback(results.append), b"x")
            assert cluster.run_until(lambda: results == [0], 5)
            cluster.crash(second)  # a disk that is lost later needs a change of the members
            cluster.world.wipe(second.index)
            assert second.start()
            assert cluster.run_until(lambda: cluster.world.votes(second.index) and cluster.level(), 20)
        finally:
            cluster.close()


@pytest.mark.parametrize("seed", [0, 1])
def test_a_joining_node_names_no_cluster_before_its_log_does(seed: int) -> None:
    """After a pause, the node gets the WELCOME and connects to another node in the same round. The checker watches it."""
    with closing(Cluster(lambda node, before: Journal(), nodes=3, seed=seed)) as cluster:
        assert cluster.run_until(lambda: cluster.leader() is not None, 10)
        cluster.run(0.5)
        node, other, _ = cluster.replicas
        cluster.crash(node)
        cluster.world.wipe(node.index)
        cluster.world.network(delay=(5_000_000, 5_000_000))
        cluster.cut([node], [other])
        with quiet():
            assert node.start()
            cluster.run(0.105)  # it has just sent its JOIN
            cluster.world.pause(node.index, 1_000_000_000)
            cluster.world.heal()
            assert cluster.run_until(lambda: cluster.world.votes(node.index), 20)


@pytest.mark.parametrize(
    ("outsider", "replaced", "kept"), [(False, False, True), (True, True, True), (True, False, False)]
)
def test_a_node_that_was_never_a_member_keeps_no_copy(outsider: bool, replaced: bool, kept: bool) -> None:
    """Otherwise its next start could read that other nodes rely on its log, and refuse to join them."""
    engine = Mock(status=lambda: Mock(outsider=outsider, replaced=replaced))
    time = VirtualTime()
    time.run = run = Mock()  # type: ignore[method-assign]
    tasks = time.tasks()
    tasks.start(keep_copy(engine, Mock(), tasks))
    time.deliver()
    assert run.called is kept


@pytest.mark.parametrize("gone", [2, 3])
def test_a_node_wiped_before_the_first_bootstrap_does_not_prevent_it(tmp_path: Path, gone: int) -> None:
    """Node 1 has heard that the old directory is empty. It must not bootstrap the cluster with it, because it is gone."""

    async def story(c: Changed) -> None:
        last = 5 - gone
        one, old = await c.open(1, [1, 2, 3]), await c.open(gone, [1, 2, 3])
        await until(lambda: one.status().result().peers[gone] and old.status().result().peers[1], "the nodes have met")
        await old.close()
        shutil.rmtree(c.path / str(gone))
        await until(lambda: not one.status().result().peers[gone], "node 1 knows that the node is gone")
        newest = await c.open(last, [1, 2, 3])
        await until(
            lambda: one.status().result().peers[last] and newest.status().result().peers[1], "the other two have met"
        )
        again = await c.open(gone, [1, 2, 3])
        await again.wait_ready(DEADLINE)

    run(tmp_path, story)


@pytest.mark.parametrize("crash", [False, True])
def test_a_copy_from_before_the_cluster_was_bootstrapped_joins_anew(tmp_path: Path, crash: bool) -> None:
    """With ``crash``, an earlier start has ended between the two steps that set the log aside."""

    async def story(c: Changed) -> None:
        await (await c.open(3, [1, 2, 3])).close()
        shutil.copytree(c.path / "3", tmp_path / "old")
        for node in (1, 2, 3):
            await c.open(node, [1, 2, 3])
        await c.nodes[1].wait_ready(DEADLINE)
        await c.nodes[1].execute(b"v", timeout=DEADLINE)
        await until(
            lambda: c.nodes[3].status().result().votes and c.nodes[3].status().result().applied >= 0,
            "node 3 takes part",
        )
        await c.nodes[3].close()
        shutil.rmtree(c.path / "3")
        shutil.copytree(tmp_path / "old", c.path / "3")
        if crash:
            (c.path / "3/quarantine").mkdir()
            c.log(3).rename(c.path / "3/quarantine/001")
            c.log(3).mkdir()
            (c.path / "3/checkpoints").mkdir(exist_ok=True)
            (c.path / "3/checkpoints/distrust").write_text(f"{NO_WRONG_INSTANCE}\nan old copy\n")
        await c.open(3, [1, 2, 3])
        await c.votes(3)

    run(tmp_path, story)
