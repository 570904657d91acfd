"""A running node reads its log and its checkpoints again, finds corruption and repairs it."""

import asyncio
import logging
import struct
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from model_checking._memory_disk import MemoryDisk

import paxos
from calls import Call, leader_of
from model_checking._sim_access import log_bytes
from nodes import DEADLINE, flip, run, until
from nodes import Cluster as RealCluster
from paxos.alarm import Alarms
from paxos.errors import CorruptCheckpoint, CorruptLog
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.scrub import Scrub
from paxos.native.log._recovery import recover
from paxos.native.log._scrub import SegmentScrub
from paxos.native.log._segments import LogStore
from paxos.testing._simdisk import SimDataDir
from paxos.testing.cluster import Cluster, SimReplica
from recycled import SEGMENT_BYTES, Recycled
from simulation.workload import Registers, Workload
from virtual_time import VirtualTime

pytestmark = pytest.mark.slow

ACCEPT = 6


class Log:
    """A closed log of two segments on a disk in memory."""

    def __init__(self, sizes: list[int]) -> None:
        self.disk = MemoryDisk(1)
        with LogStore(self.disk.folder(), 7, segment_size=SEGMENT_BYTES) as log:
            self.incarnation = log.incarnation_hi, log.incarnation_lo
            for number, size in enumerate(sizes):
                log.append(ACCEPT, 0, number, bytes([number % 251]) * size)
                log.flush()
            self.segment, self.offset = log.position
        self.folder = self.disk.folder()
        self.folder.open()

    def scrub(self, number: int, folder: SimDataDir | None = None) -> SegmentScrub:
        return SegmentScrub(folder or self.folder, number, 7, self.incarnation)

    def bytes_of(self, number: int) -> bytes:
        return bytes(memoryview(self.folder.view(f"{number:016x}.seg")))

    def writes(self, number: int) -> list[tuple[int, int]]:
        """(offset, length) of every write in a segment."""
        data, found, at = self.bytes_of(number), [], 4096
        while at < SEGMENT_BYTES and (length := struct.unpack_from("<I", data, at + 44)[0]):
            found.append((at, length))
            at += length
        return found


def read(scrub: SegmentScrub, end: int, size: int) -> int:
    total = 0
    while not scrub.ended and scrub.offset < end:
        total += scrub.step(end, size)
    return total


@pytest.mark.parametrize("size", [1, 4096, 10_000, 1 << 20])
def test_an_intact_segment_verifies_in_pieces_of_any_size(size: int) -> None:
    log = Log([5000, 100, 30_000, 20_000, 60_000, 200, 9])
    assert log.segment == 2
    first = log.scrub(1)
    read(first, SEGMENT_BYTES, size)
    assert first.ended, "up to the write that ends the segment"
    assert first.offset == sum(log.writes(1)[-1])
    current = log.scrub(2)
    assert read(current, log.offset, size) >= log.offset
    assert not current.ended
    assert current.offset == log.offset


def test_a_flipped_bit_is_reported_with_the_offset_of_its_write() -> None:
    log = Log([5000, 100, 30_000, 20_000, 60_000, 200, 9])
    tried = 0
    for number in (1, 2):
        for begin, length in log.writes(number):
            for at in (begin, begin + 4, begin + 44, begin + 60, begin + length // 2, begin + length - 1):
                assert log.disk.flip(number, at, 3)
                with pytest.raises(CorruptLog, match=f"{number:016x}.seg, offset {begin}:"):
                    read(log.scrub(number), SEGMENT_BYTES if number == 1 else log.offset, 1 << 14)
                assert log.disk.flip(number, at, 3)
                tried += 1
        assert log.disk.flip(number, 40, 0)
        with pytest.raises(CorruptLog, match="offset 0: the segment's header"):
            log.scrub(number).step(SEGMENT_BYTES, 1 << 14)
        assert log.disk.flip(number, 40, 0)
    assert tried > 40
    read(log.scrub(1), SEGMENT_BYTES, 1 << 14)


def test_the_scrub_ignores_writes_that_are_not_durable_yet() -> None:
    log = Log([100, 100, 100])
    writes = log.writes(1)
    begin, _ = writes[-1]
    assert log.disk.flip(1, begin + 70, 1)
    scrub = log.scrub(1)
    read(scrub, begin, 1 << 14)
    assert scrub.offset == begin


def test_a_missing_or_unreadable_segment_is_corruption() -> None:
    log = Log([100])
    with pytest.raises(CorruptLog, match="the file is missing"):
        log.scrub(9).step(SEGMENT_BYTES, 4096)
    log.disk.fail(read=True)
    with pytest.raises(CorruptLog, match="the disk cannot read it"):
        log.scrub(1).step(SEGMENT_BYTES, 4096)


@pytest.mark.parametrize("oldest", [1, 2])
def test_only_a_segment_that_is_still_in_the_log_is_corruption(oldest: int) -> None:
    stub: Any = Recycled(oldest)
    time = VirtualTime()
    scrub = Scrub(stub, time.tasks(), stub, 1000, Alarms(1))
    time.advance(10)
    assert scrub.corruptions == (oldest == 1)
    assert stub.dropped == [1] * (oldest == 1)


# ---- whole nodes, simulated ----


class Life:
    """Three nodes with a leader, and values in their logs."""

    def __init__(self, seed: int = 1, budget: int = 1 << 24, rate: int = 1 << 22) -> None:
        import random

        self.cluster = Cluster(
            lambda node, before: Registers(), seed=seed, segment_size=1 << 17, max_value=1 << 12, batch_bytes=1 << 12,
            log_budget=budget, node_options=paxos.Options(tuning=paxos.Tuning(scrub_rate=rate)),
        )  # fmt: skip
        self.workload = Workload(self.cluster, random.Random(seed), clients=2, keys=2, rate=100)
        assert self.cluster.run_until(lambda: self.cluster.leader() is not None, 10)
        self.workload.start()

    def write(self, segments: int) -> None:
        assert self.cluster.run_until(
            lambda: all(r.status().log_segments >= segments for r in self.cluster.replicas), 120
        )

    def idle(self) -> None:
        self.workload.stop()
        assert self.cluster.run_until(self.cluster.level, 30)
        self.cluster.run(1.0)

    def outcome(self, replica: SimReplica) -> str:
        return recover(log_bytes(self.cluster.world, replica.index)).outcome

    def corrupt(self, replica: SimReplica, segment: int) -> None:
        """Flips bits of a segment until the next start would call the log corrupt."""
        while self.outcome(replica) != "corrupt":
            assert self.cluster.world.flip(replica.index, segment) is not None


@pytest.mark.parametrize("which", ["sealed", "current"])
@pytest.mark.parametrize("busy", [True, False])
def test_a_running_node_finds_a_flipped_bit_and_repairs_its_log(which: str, busy: bool) -> None:
    life = Life()
    try:
        life.write(3 if which == "sealed" else 1)
        life.cluster.run(5.0)
        if not busy:
            life.idle()
        hurt = life.cluster.replicas[1]
        assert hurt.handle is not None
        assert hurt.group is not None
        oldest, current, _ = hurt.handle.log_span()
        assert oldest < current or which == "current"
        life.corrupt(hurt, oldest if which == "sealed" else current)
        incarnation, starts = life.cluster.world.incarnation(1), life.cluster.world.run_number(1)
        group = hurt.group
        assert life.cluster.run_until(
            lambda: life.cluster.replicas[group.node_id - 1].runtime.status(group).scrub_corruptions == 1, 30
        )
        assert life.cluster.run_until(lambda: life.outcome(hurt) != "corrupt", 60)
        assert life.cluster.world.run_number(1) == starts
        assert life.cluster.world.incarnation(1) == incarnation
        assert life.cluster.world.votes(1)
        assert [r.runtime.status(r.group).scrub_corruptions for r in life.cluster.replicas if r.group is not None] == [
            0,
            1,
            0,
        ]
        # The remaining log is enough for its own next start, and for nodes that learn from it.
        life.cluster.crash(hurt)
        assert hurt.start()
        assert hurt.status().corruption is None
        assert life.cluster.world.incarnation(1) == incarnation
        life.idle()
    finally:
        life.cluster.close()


def test_without_a_scrub_corruptions_is_found_at_the_next_start() -> None:
    life = Life(rate=0)
    try:
        life.write(2)
        life.idle()
        hurt = life.cluster.replicas[1]
        life.corrupt(hurt, 1)
        life.cluster.run(30.0)
        assert life.outcome(hurt) == "corrupt"
        life.cluster.crash(hurt)
        assert hurt.start()
        assert hurt.status().corruption is not None
    finally:
        life.cluster.close()


@pytest.mark.long
def test_segments_recycled_during_a_scrub_are_not_corruption() -> None:
    life = Life(budget=1 << 19, rate=1 << 17)
    try:
        life.cluster.run(120.0)
        for replica in life.cluster.replicas:
            assert replica.group is not None
            status = replica.runtime.status(replica.group)
            assert status.first_instance > 0
            assert status.scrubbed_bytes > 1 << 20
            assert status.scrub_corruptions == 0
    finally:
        life.cluster.close()


@pytest.mark.parametrize("calls", [0, 1, 2, 3, 4, 5, 6, None])
def test_a_checkpoint_is_kept_after_one_failed_read(calls: int | None) -> None:
    """One node misses a value, and another loses its disk, so the value is only in the checkpoint of the third node. One read
    of it fails, and the power fails ``calls`` disk calls later. The node must not have removed that checkpoint."""
    life = Life()
    with closing(life.cluster) as cluster:
        life.idle()
        keeps = leader_of(cluster)
        away, lost = (replica for replica in cluster.replicas if replica is not keeps)
        cluster.cut([away], [keeps, lost])
        call = Call(keeps, b"add:k:1:")
        assert cluster.run_until(call.done, 10)
        assert call.error is None
        group = keeps.group
        assert group is not None
        made = group.applied + 1
        group.checkpoints.make(lambda manifest, error: None)
        assert cluster.run_until(lambda: keeps.status().first_instance == made, 10)
        cluster.crash(lost)
        cluster.world.wipe(lost.index)
        store = group.checkpoints.store
        read = store.piece

        def piece(manifest: Manifest, entry: int, index: int) -> bytes:
            store.piece = read  # type: ignore[method-assign]
            cluster.world.disk(keeps.index, read_fails=True)
            if calls is not None:
                cluster.crash(keeps, power=True, within=calls)
            return read(manifest, entry, index)

        store.piece = piece  # type: ignore[method-assign]
        cluster.run(5.0)
        assert store.piece == read, "the scrub has read the checkpoint"
        if keeps.up:
            assert (group.checkpoints.newest, group.checkpoints.retention.checkpoint_sender.newest) == (made, made), (
                "the checkpoint stays, and is offered again"
            )
            assert life.cluster.replicas[group.node_id - 1].runtime.status(group).scrub_corruptions == 1
            assert group.checkpoints.may_make(), "the failed read does not prevent later checkpoints"
            cluster.crash(keeps, power=True)
        assert keeps.start()
        assert lost.start()
        cluster.world.heal()
        assert cluster.run_until(lambda: all(map(cluster.world.votes, range(3))) and cluster.level(), 30)


def test_a_corrupt_checkpoint_stays_until_it_is_replaced() -> None:
    life = Life()
    with closing(life.cluster) as cluster:
        life.idle()
        group = leader_of(cluster).group
        assert group is not None
        manager, store, made = group.checkpoints, group.checkpoints.store, group.applied + 1
        manager.make(lambda manifest, error: None)
        assert cluster.run_until(lambda: manager.newest == made, 10)
        kept = {f"suspect-{name}" for name in store.files.names() if name.startswith(f"{made:016x}")}
        with patch.object(store, "verify", side_effect=CorruptCheckpoint("a bad disk")):  # the replacement fails, too
            manager.on_corruption(made, "a bad disk")
            assert cluster.run_until(lambda: manager.failures.last is not None, 10)
        store.remove_replaced(made - 1)
        assert kept <= set(store.files.names())
        manager.make(lambda manifest, error: None)
        assert cluster.run_until(lambda: kept.isdisjoint(store.files.names()), 10)
        assert manager.newest >= made


# ---- real nodes ----


@pytest.fixture
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each pass of the scrub follows right after the last one."""
    monkeypatch.setattr(
        "paxos.node.assemble.Scrub", lambda *parts, **options: Scrub(*parts, **options | {"pause": 0.05})
    )


@pytest.mark.usefixtures("eager")
def test_a_corrupt_checkpoint_is_replaced_by_a_new_one(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    heard: list[paxos.Alarm] = []

    async def story(c: RealCluster) -> None:
        await c.write(250)
        node = c.nodes[1]
        made = await node.admin.checkpoint()
        assert node._calls.group.checkpoints.newest == made
        (file,) = (tmp_path / "1" / "checkpoints").glob("*-0.data")
        with caplog.at_level(logging.CRITICAL, "paxos"):
            flip(file, file.stat().st_size // 2)
            await until(lambda: node.status().result().scrub_corruptions == 1, "the corruption is found")
            assert f"checkpoint of instance {made} does not verify" in caplog.text
            await until(lambda: node.status().result().checkpoint >= made, "there is a new checkpoint")
        await until(lambda: bool(heard), "the callback has been called")
        assert [(alarm.cause, alarm.node_id, alarm.instance) for alarm in heard] == [("checkpoint-corrupt", 1, made)]
        store = node._calls.group.checkpoints.store
        for manifest in store.list():
            store.verify(manifest)
        await c.write(10)
        await c.level()

    run(tmp_path, story, count=3, on_alarm=heard.append)


def test_corruption_is_reported_once_if_its_doubt_ends_during_a_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Scrub, "_read_for_ever", AsyncMock())  # this test makes the only pass

    async def story(c: RealCluster) -> None:
        await c.write(1)
        made, runtime = await c.nodes[1].admin.checkpoint(), c.nodes[1]._runtime
        scrub, doubted = runtime._scrub, runtime.first.checkpoints.retention.doubted
        (file,) = (tmp_path / "1" / "checkpoints").glob("*-0.data")
        flip(file, file.stat().st_size // 2)
        doubted.append(made)
        listed, ended = scrub._list_checkpoints(), asyncio.get_running_loop().create_future()
        with patch.object(scrub, "_list_checkpoints", lambda: doubted.clear() or listed):
            runtime.tasks.start(scrub._read_checkpoints(), ended)
            await asyncio.wait_for(ended, DEADLINE)
        assert scrub.corruptions == 0

    run(tmp_path, story, count=1)


@pytest.mark.usefixtures("eager")
def test_a_corrupt_log_on_a_real_disk_is_repaired_in_place(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def story(c: RealCluster) -> None:
        await c.write(700)
        await c.level()
        hurt = await c.other_than_leader()
        node = c.nodes[hurt]
        await until(lambda: node.status().result().scrubbed_bytes > 1 << 18, "a pass is complete")
        assert (await node.status()).scrub_corruptions == 0
        first = min((tmp_path / str(hurt) / "log").glob("*.seg"))
        with caplog.at_level(logging.WARNING, "paxos"):
            flip(first, 9000)
            await until(lambda: node.status().result().scrub_corruptions > 0, "the corruption is found")
            await until(lambda: "whole again" in caplog.text, "the segment is gone")
        assert f"{first.name}, offset 8192" in caplog.text
        assert (await node.status()).first_instance > 0
        await c.write(10)
        await c.level()
        await c.stop(hurt)
        await c.start(hurt)
        assert c.nodes[hurt]._engine.group(0).status().corruption is None  # type: ignore[attr-defined]
        await c.level()

    run(tmp_path, story, log_budget=8 << 20)  # no automatic checkpoint may delete the segment that the test corrupts


def test_the_scrub_keeps_its_rate(tmp_path: Path) -> None:
    """At 4 KiB a second the first segment of the log would take a minute."""

    async def main() -> None:
        async with RealCluster(tmp_path, tuning=paxos.Tuning(scrub_rate=0)) as c:
            await c.write(700)
            assert all(node.status().result().scrubbed_bytes == 0 for node in c.nodes.values())
            await c.stop(1)
            await c.start(1, tuning=paxos.Tuning(scrub_rate=4096))
            node = c.nodes[1]
            await until(lambda: node.status().result().scrubbed_bytes > 0, "the scrub has begun")
            read_ = (await node.status()).scrubbed_bytes
            await asyncio.sleep(0)
            await node.propose(b"v", timeout=DEADLINE)
            assert (await node.status()).scrubbed_bytes == read_ <= (1 << 18) + 4096

    asyncio.run(main())


def test_a_negative_scrub_rate_is_refused() -> None:
    with pytest.raises(paxos.ConfigError, match="scrub_rate"):
        paxos.Options(tuning=paxos.Tuning(scrub_rate=-1))


def test_a_log_that_begins_between_bootstrap_and_bootstrapped_is_intact() -> None:
    """The two records are written again with each BASE, and a segment may end between them. After that segment is
    deleted, only the second record is left."""
    bootstrap, bootstrapped, watermark = 3, 4, 8
    life = Life()
    try:
        life.idle()
        replica = life.cluster.replicas[1]
        incarnation = life.cluster.world.incarnation(1)
        life.cluster.world.disable_checker()  # the promises of this node are lost here
        life.cluster.crash(replica)
        with LogStore(life.cluster.world.folder(1), 2) as log:
            (body, *_) = [body for _, kind, _, _, body in log.replay if kind == bootstrap]
            log.release_replay()
            while log.position[0] == 1:
                log.append(watermark, 0, 0, bytes(16))
                log.flush()
            for kind, data in ((bootstrapped, b""), (bootstrap, body), (bootstrapped, b"")):
                log.append(kind, 0, 0, data)
            log.flush()
            log.recycle(1)
        assert replica.start()
        assert replica.status().corruption is None
        assert life.cluster.world.incarnation(1) == incarnation
    finally:
        life.cluster.close()
