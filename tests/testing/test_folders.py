"""The simulator and ``check_determinism`` run state machines that keep their state in files."""

import asyncio
import errno
import runpy
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any, override
from unittest.mock import patch

import pytest
from msgspec import msgpack

import paxos
from paxos.group.system.folders import Folders
from paxos.testing import Nondeterministic, SimCluster, SimulationFailed, check_determinism, simulate
from sources import TOP
from support.alarm_causes import causes

Stock: Any = runpy.run_path(str(TOP / "examples/stock.py"))["Stock"]


class Hasty(Stock):
    """Commits a change without its mark."""

    def sql(self, statement: str, *values: object) -> Any:
        rows = super().sql(statement, *values)
        if "into stock" in statement:
            self.db.executescript("begin")
        return rows


class Forgetful(Stock):
    """Keeps a part of its state only in memory."""

    sold = 0

    def apply(self, instance: int, value: bytes) -> int:
        self.sold += 1
        return self.sold


class Streamed(paxos.StateMachine):
    """Keeps its state in one plain file, and writes its snapshot to a stream, in a function."""

    def open_files(self, directory: Path) -> None:
        self.file = directory / "total"
        stored = self.file.read_bytes() if self.file.exists() else msgpack.encode((0, {}))
        self.total, self.stored = msgpack.decode(stored)

    def close_files(self) -> None:
        pass

    def marks(self) -> list[tuple[int, bytes]]:
        return sorted(self.stored.items())

    def apply(self, instance: int, value: bytes) -> object:
        self.total += 1
        return self.total

    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        self.stored = {each: kept for each, kept in self.marks() if each >= oldest} | {instance: mark}
        self.file.write_bytes(msgpack.encode((self.total, self.stored)))

    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], object]:
        pinned = b"%d" % self.total
        return lambda: writer.write(pinned)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.total = int(reader.read(100))

    def digest(self) -> object:
        return self.total


class Unpinned(Streamed):
    """Reads its state too late for its snapshot."""

    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], object]:
        return lambda: writer.write(b"%d" % self.total)


class Markless(Streamed):
    def marks(self) -> list[tuple[int, bytes]]:
        return []


async def deliveries(cluster: SimCluster) -> None:
    delivered = 0
    while cluster.now < cluster.seconds:
        delivered += 1
        assert await cluster.execute(b"1 pear", key=str(delivered)) == b"%d" % delivered
        await cluster.sleep(0.05)


def test_the_simulator_makes_and_restores_checkpoints_of_files_and_repeats_its_runs() -> None:
    calls: Counter[str] = Counter()

    class Counted(Stock):
        @override
        def snapshot(self, writer: paxos.SnapshotWriter) -> Any:
            calls["snapshot"] += 1
            return super().snapshot(writer)

        @override
        def restore(self, reader: paxos.SnapshotReader) -> None:
            calls["restore"] += 1
            super().restore(reader)

    @simulate(Counted, seeds=1, faults="power,kill", seconds=2, tuning=paxos.Tuning(checkpoint_instances=5))
    async def story(cluster: SimCluster) -> None:
        await deliveries(cluster)
        await cluster.settle()
        await cluster.crash(1)
        folder = cluster.cluster.replicas[0].folder
        folder.replace({})
        await cluster.start(1)

    first = story.run(0)
    assert calls["snapshot"] > 0
    assert calls["restore"] > 0
    assert first.faults.total() > 0
    assert story.run(0).hashes == first.hashes


def stored(cluster: SimCluster, node: int) -> int:
    """Returns the pears in the files of a node that is down."""
    (file,) = cluster.cluster.replicas[node - 1].folder.path.rglob("stock.db")
    stock = Stock()
    stock.open_files(file.parent)
    try:
        return int(stock.read(b"pear"))
    finally:
        stock.close_files()


def test_a_crash_keeps_the_commits_a_loss_of_power_takes_some_and_a_lost_disk_takes_all() -> None:
    async def story() -> None:
        lost = []
        for power in (False, True, True, True, True):
            for _ in range(5):
                total = await cluster.node(1).execute(b"1 pear")
            cluster.machine(1).sql("update stock set count = 1000")  # not committed
            await cluster.crash(1, power=power)
            lost.append(int(total) - stored(cluster, 1))
            await cluster.start(1)
            await cluster.settle()
        assert lost[0] == 0
        assert min(lost) >= 0
        assert max(lost) > 0
        await cluster.crash(1)
        cluster.cluster.wipe(replica := cluster.cluster.replicas[0])
        assert not any(replica.folder.path.iterdir())
        await cluster.settle()
        assert cluster.machine(1).read(b"pear") == 25

    with SimCluster(Stock) as cluster:
        cluster.run(story())
    assert not cluster.cluster.files.path.exists()


@pytest.mark.long
def test_the_simulator_finds_a_commit_without_its_mark() -> None:
    with pytest.raises(SimulationFailed, match="power"):
        simulate(Hasty, seeds=20, faults="power", seconds=1.5)(deliveries)()


def test_the_simulator_finds_a_snapshot_that_does_not_pin_its_state() -> None:
    async def story(cluster: SimCluster) -> None:
        checkpoint = asyncio.ensure_future(cluster.node(1).admin.checkpoint())
        while not checkpoint.done():
            await cluster.propose(b"")
            await cluster.sleep(0.03)
        await cluster.crash(1)
        cluster.cluster.replicas[0].folder.replace({})

    simulate(Streamed, seeds=1, faults="none")(story)()
    with pytest.raises(SimulationFailed, match="replicas differ"):
        simulate(Unpinned, seeds=1, faults="none")(story)()


def test_check_determinism_opens_restores_and_restarts_a_state_on_disk() -> None:
    check_determinism(Stock, [b"1 pear"] * 6, hash_seeds=())
    check_determinism(Streamed, [b""] * 6, hash_seeds=())
    with pytest.raises(Nondeterministic, match="restored"):
        check_determinism(Forgetful, [b""] * 6, hash_seeds=())
    with pytest.raises(paxos.ConfigError, match=r"Markless.marks\(\) must return only the mark of instance 0"):
        check_determinism(Markless, [b""] * 2, hash_seeds=())


def test_a_replay_has_the_events_of_its_last_instance_before_it_compares_its_results() -> None:
    async def story() -> None:
        await cluster.node(1).execute(b"0 pear")  # emits
        await cluster.node(1).close()
        assert await (await cluster.start(1)).execute(b"1 pear") == b"1"

    with SimCluster(Stock, nodes=1) as cluster:
        cluster.run(story())


def test_corruption_that_a_read_and_a_snapshot_find_is_repaired_once() -> None:
    class Rotten(Streamed):
        def open_files(self, directory: Path) -> None:
            super().open_files(directory)
            self.rotten = False

        def read(self, query: object) -> object:
            if self.rotten:
                raise paxos.CorruptState("a bad page")
            return self.total

        def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], object]:
            return lambda: self.read(None)

    async def story() -> None:
        node = cluster.node(1)
        await node.execute(b"")
        cluster.machine(1).rotten = True
        checkpoint = asyncio.ensure_future(node.admin.checkpoint())
        await cluster.sleep(0.15)  # the function has failed, but the node has not heard of it yet
        with pytest.raises(paxos.NotAvailable):
            await node.read(None)
        await asyncio.gather(checkpoint, return_exceptions=True)
        assert await node.read(None) == 1
        assert causes(node)["state-set-aside"] == 1

    with SimCluster(Rotten, nodes=1) as cluster:
        cluster.run(story())


@pytest.mark.parametrize(("code", "room"), [(errno.ENOSPC, False), (errno.EDQUOT, False), (errno.EIO, True), (0, True)])
def test_only_a_full_disk_has_no_room(tmp_path: Path, code: int, room: bool) -> None:
    with patch.object(Path, "write_bytes", side_effect=OSError(code, "")) if code else nullcontext():
        assert Folders(tmp_path).has_space(tmp_path / "state") == room
    assert not any(tmp_path.iterdir())
