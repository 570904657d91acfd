"""A full disk and a disk that hangs (rule 25), in the simulation. Real disks are in test_full_disk.py."""

import errno
from collections.abc import Callable, Iterator

import pytest
from model_checking._memory_disk import MemoryDisk
from model_checking._waiting_records import GroupWriter

from calls import Call, leader_of
from paxos.errors import DiskFull, OutcomeUnknown, StorageError
from paxos.group.tasks.completion import Completion
from paxos.native.log._segments import LogStore
from paxos.testing.cluster import SECOND, Cluster, SimReplica
from simulated_disk import ACCEPT, fill, work
from simulation.workload import Registers

pytestmark = pytest.mark.slow

SIZE = 65536
LARGE = 10000  # three blocks, which do not fit at the end of a segment


# ---- the log ----


def append_until_full(log: LogStore) -> int:
    """Appends and flushes until there is no room, and returns how many records were written."""
    went_in = 0

    def append_for_ever() -> None:
        nonlocal went_in
        while True:
            log.append(ACCEPT, 0, went_in + 1, bytes(LARGE))
            log.flush()
            went_in += 1

    with pytest.raises(StorageError, match="free some space") as caught:
        append_for_ever()
    assert isinstance(caught.value.__cause__, OSError)
    assert caught.value.__cause__.errno == errno.ENOSPC
    return went_in


def numbers(log: LogStore) -> list[int]:
    return [instance for _, kind, _, instance, _ in log.replay if kind == ACCEPT]


@pytest.mark.parametrize("direct", [True, False])
def test_a_full_disk_does_not_make_the_log_fail(direct: bool) -> None:
    """Pending records are still written, and the log continues after them. A power loss tears and loses nothing."""
    disk = MemoryDisk(1, direct=direct)
    log = LogStore(disk.folder(), 1, segment_size=SIZE)
    assert log.make_spare()
    assert log.make_spare()
    assert not log.make_spare()
    disk.fill(True)
    first = log.position[0]
    count = append_until_full(log)
    assert log.position[0] == first + 2, "the spare segments were the reserve"
    assert log.counters()["full_errno"] == errno.ENOSPC
    assert log.counters()["failed_errno"] == 0
    log.append(ACCEPT, 0, count + 1, b"small")  # a small record may fit where a large one does not
    with pytest.raises(StorageError):
        log.append(ACCEPT, 0, count + 2, bytes(LARGE))
    assert log.pending
    log.flush()
    assert not log.pending
    disk.fill(False)
    with pytest.raises(StorageError):
        log.append(ACCEPT, 0, count + 2, bytes(LARGE))  # the log knows that it is full
    assert log.make_spare()
    assert log.counters()["full_errno"] == 0
    log.append(ACCEPT, 0, count + 2, bytes(LARGE))
    log.flush()
    log.close()
    disk.ended(True)
    log = LogStore(disk.folder(), 1, segment_size=SIZE)
    assert numbers(log) == list(range(1, count + 3))
    log.close()


def test_records_without_room_wait_in_order_and_are_not_durable() -> None:
    """Rule 25: nothing is written past a waiting record, even if it would fit. Room comes back in two steps."""
    disk = MemoryDisk(6)
    log = LogStore(disk.folder(), 1, segment_size=SIZE)
    writer = GroupWriter(log)
    disk.fill(True)
    sizes = [LARGE] * 16 + [1] * 3
    for instance, size in enumerate(sizes):
        writer.write(ACCEPT, instance, bytes(size))
    fits = writer.written
    assert 0 < fits < 7, "one segment has room for six large records"
    disk.fill(False)
    assert log.make_spare()
    disk.fill(True)
    writer.write_backlog()
    some = writer.written
    assert fits < some < 16, "the new segment has room for some of them"
    writer.write(ACCEPT, len(sizes), b"x")
    log.flush()
    assert writer.written == some
    disk.fill(False)
    assert log.make_spare()
    writer.write_backlog()
    assert writer.written == len(sizes) + 1
    log.flush()
    log.close()
    disk.ended(True)
    log = LogStore(disk.folder(), 1, segment_size=SIZE)
    assert numbers(log) == list(range(len(sizes) + 1))
    log.close()


def test_a_segment_without_room_leaves_no_file() -> None:
    """The file must not itself use up the rest of the disk."""
    disk = MemoryDisk(2)
    folder = disk.folder()
    log = LogStore(folder, 1, segment_size=SIZE)
    before = folder.names()
    disk.fill(True, SIZE // 2)
    assert not log.make_spare()
    assert folder.names() == before
    assert log.counters()["full_errno"] == errno.ENOSPC
    disk.fill(True, SIZE)
    assert log.make_spare()
    assert log.counters()["full_errno"] == 0
    assert not log.make_spare()
    assert len(folder.names()) == len(before) + 1
    log.close()


def test_a_recycled_segment_gives_a_full_log_room() -> None:
    disk = MemoryDisk(3)
    log = LogStore(disk.folder(), 1, segment_size=SIZE)
    assert log.make_spare()
    assert log.make_spare()
    disk.fill(True)
    count = append_until_full(log)
    log.append(ACCEPT, 0, count + 1, b"before the note")  # else the new log base has no room
    log.recycle(1)
    log.append(ACCEPT, 0, count + 2, bytes(LARGE))
    log.flush()
    log.close()


def test_no_segment_is_recycled_without_room_for_the_new_log_base() -> None:
    disk = MemoryDisk(4)
    log = LogStore(disk.folder(), 1, segment_size=SIZE)
    disk.fill(True)
    number = 1
    log.make_spare()
    while log.position[1] != SIZE - 4096:
        log.append(ACCEPT, 0, number, b"x")
        log.flush()
        number += 1
    disk.fill(False)
    assert log.make_spare()
    log.append(ACCEPT, 0, number, b"x")
    log.flush()
    while log.position[1] != SIZE - 4096:
        number += 1
        log.append(ACCEPT, 0, number, b"x")
        log.flush()
    disk.fill(True)
    assert not log.make_spare()
    with pytest.raises(StorageError, match="recycling segment 1"):
        log.recycle(1)
    assert log.counters()["segments"] == 2
    disk.fill(False)
    assert log.make_spare()
    log.recycle(1)
    log.close()
    disk.ended(True)
    log = LogStore(disk.folder(), 1, segment_size=SIZE)
    assert numbers(log)[-1] == number
    log.close()


def test_a_log_opens_on_a_full_disk() -> None:
    disk = MemoryDisk(5)
    log = LogStore(disk.folder(), 1, segment_size=SIZE)
    log.append(ACCEPT, 0, 1, b"there")
    log.flush()
    log.close()
    disk.ended(False)
    disk.fill(True)
    log = LogStore(disk.folder(), 1, segment_size=SIZE)
    assert "full" in log.mode
    assert numbers(log) == [1]
    log.append(ACCEPT, 0, 2, b"too")
    log.flush()
    log.close()
    with pytest.raises(StorageError, match="No space left"):
        LogStore(full_from_the_start(), 1, segment_size=SIZE)


def full_from_the_start() -> object:
    disk = MemoryDisk(6)
    disk.fill(True)
    return disk.folder()


# ---- nodes ----

MakeCluster = Callable[..., Cluster]


@pytest.fixture
def make() -> Iterator[MakeCluster]:
    made: list[Cluster] = []

    def cluster(seed: int, nodes: int = 3, **options: object) -> Cluster:
        made.append(
            Cluster(
                lambda node, before: Registers(),
                nodes=nodes,
                seed=seed,
                segment_size=1 << 17,
                max_value=1 << 13,
                batch_bytes=1 << 13,
                **options,
            )
        )
        return made[-1]

    yield cluster
    for each in made:
        each.close()


def is_silent(cluster: Cluster, replica: SimReplica) -> bool:
    """Whether the node logs nothing any more, although the others do."""
    others = [each for each in cluster.replicas if each is not replica and each.up]
    return replica.status().chosen + 5 < max(each.status().chosen for each in others)


def test_a_full_disk_costs_its_node_only_leadership_and_proposals(
    make: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Rule 25: records that find no room wait in memory, and the node sends nothing that depends on them."""
    cluster = make(1)
    full = leader_of(cluster)
    fill(cluster, full)
    assert full.status().role != "leader"
    assert cluster.run_until(lambda: cluster.leader() not in (None, full), 5)
    leader = cluster.leader()
    assert leader is not None
    with pytest.raises(DiskFull, match=r"the disk of node\d is full"):
        Call(full, b"set:k:v:")
    # It still applies what the others choose, and votes: without its vote the leader has no majority.
    third = next(each for each in cluster.replicas if each not in (full, leader))
    cluster.crash(third)
    call = Call(leader, b"set:k:with the vote of the full one:")
    assert cluster.run_until(call.done, 5)
    assert call.error is None
    assert cluster.run_until(lambda: cluster.level([full, leader]), 5)
    assert full.status().disk_full
    assert third.start()
    # When its reserve is used up, the node is silent, as if its disk hung. The others continue.
    assert work(cluster, leader, lambda: is_silent(cluster, full)) > 0
    cluster.run(1)  # the last frames arrive
    stuck = full.status().chosen
    cluster.run(30)
    assert full.up
    assert full.status().chosen == stuck
    call = Call(leader, b"set:k:go on:")
    assert cluster.run_until(call.done, 5)
    assert call.error is None
    # With room again it returns by itself.
    cluster.world.disk(full.index, full=False)
    assert cluster.run_until(cluster.level, 5)
    assert not full.status().disk_full
    call = Call(full, b"set:k:again:")
    assert cluster.run_until(call.done, 5)
    assert call.error is None
    said = [
        record.getMessage()
        for record in caplog.records
        if "another segment" in record.getMessage() or "space again" in record.getMessage()
    ]
    assert [words.partition(" has ")[2].split(" ")[:2] for words in said] == [
        ["no", "space"],
        ["space", "again"],
    ]
    assert sum("does not even vote" in record.getMessage() for record in caplog.records) == 1


def test_a_node_that_cannot_log_still_serves_chosen_values(make: MakeCluster) -> None:
    cluster = make(2)
    full = leader_of(cluster)
    fill(cluster, full)
    assert cluster.run_until(lambda: cluster.leader() not in (None, full), 5)
    leader = cluster.leader()
    assert leader is not None
    third = next(each for each in cluster.replicas if each not in (full, leader))
    cluster.crash(third)
    with pytest.raises(AssertionError, match="not after"):
        work(cluster, leader, lambda: False, most=60)
    assert full.status().disk_full
    # The third node learns from the leader that it missed values, but can fetch them only from the silent node.
    have = full.status().chosen
    cluster.world.picky({27: 1.0})  # LEARNED
    assert third.start()
    assert cluster.run_until(lambda: third.status().reported_chosen >= have, 5)
    assert third.status().chosen < have
    cluster.cut([third], [leader])
    cluster.world.picky({})
    assert cluster.run_until(lambda: third.status().chosen >= have, 10)


def test_the_first_node_with_room_again_becomes_leader(make: MakeCluster) -> None:
    cluster = make(4)  # with a few seeds, two nodes are full first, and the third then rightly refuses writes
    leader_of(cluster)
    for replica in cluster.replicas:
        cluster.world.disk(replica.index, full=True)
    while not all(each.status().disk_full for each in cluster.replicas):
        for replica in cluster.replicas:
            if not replica.status().disk_full:
                cluster.run_until(Call(replica, b"set:k:v:%b" % (b"." * 4000), 1).done, 2)
                cluster.run(0.05)  # each node finds out in time, before the others use up its last spares
    assert cluster.run_until(lambda: cluster.leader() is None, 5)
    cluster.run(1)
    ballots = cluster.world.ballots
    cluster.run(20)
    assert cluster.world.ballots == ballots
    cluster.world.disk(1, full=False)
    assert cluster.run_until(lambda: cluster.leader() is cluster.replicas[1], 10)
    cluster.world.disk(0, full=False)
    cluster.world.disk(2, full=False)
    assert cluster.run_until(lambda: not any(each.status().disk_full for each in cluster.replicas), 5)
    cluster.run(0.2)  # the leader hears of this with the next answers to its heartbeats
    call = Call(cluster.replicas[0], b"set:k:v:")
    assert cluster.run_until(call.done, 5)
    assert call.error is None


def test_a_full_disk_and_a_resignation_each_keep_a_node_from_leading(make: MakeCluster) -> None:
    cluster = make(4)
    full = leader_of(cluster)
    fill(cluster, full)
    assert full.handle is not None
    full.handle.group(0).allow_leading(False)
    for other in cluster.replicas:
        if other is not full:
            assert other.handle is not None
            other.handle.group(0).allow_leading(False)
    cluster.world.disk(full.index, full=False)
    assert cluster.run_until(lambda: not full.status().disk_full, 5)
    ballots = cluster.world.ballots
    cluster.run(5)
    assert cluster.world.ballots == ballots, "Python has not yet allowed the node to lead"
    # Now in the opposite order.
    cluster.world.disk(full.index, full=True)
    full.handle.group(0).allow_leading(True)
    assert cluster.run_until(lambda: cluster.leader() is full, 5)
    work(cluster, full, lambda: full.status().disk_full)
    full.handle.group(0).allow_leading(False)
    full.handle.group(0).allow_leading(True)
    ballots = cluster.world.ballots
    cluster.run(5)
    assert cluster.world.ballots == ballots, "its disk is still full"
    cluster.world.disk(full.index, full=False)
    assert cluster.run_until(lambda: cluster.leader() is full, 5)


def test_a_node_starts_on_a_full_disk_while_its_reserve_lasts(make: MakeCluster) -> None:
    cluster = make(7)  # with this seed, the rest of the reserve does not hold the records of a start
    full = leader_of(cluster)
    fill(cluster, full)
    for power in (False, True):
        cluster.crash(full, power=power)
        assert full.start()
        assert cluster.run_until(lambda: full.status().disk_full, 5)
    others = [each for each in cluster.replicas if each is not full]
    work(cluster, others[0], lambda: is_silent(cluster, full))
    # A start needs to write, too. The last reserve is enough for a few starts.
    cluster.crash(full, power=True)
    starts = 0
    while full.start():
        starts += 1
        assert starts < 100
        cluster.crash(full, power=True)
    assert starts >= 3
    assert "free some space" in str(full.error)
    cluster.world.disk(full.index, full=False)
    assert full.start()
    assert cluster.run_until(cluster.level, 10)


def test_a_node_that_cannot_log_can_be_stopped(make: MakeCluster) -> None:
    cluster = make(6)
    full = leader_of(cluster)
    fill(cluster, full)
    other = next(each for each in cluster.replicas if each is not full)
    work(cluster, other, lambda: is_silent(cluster, full))
    assert full.handle is not None
    full.handle.stop()
    assert cluster.run_until(lambda: not full.up, 5)
    cluster.world.disk(full.index, full=False)
    assert full.start()
    assert cluster.run_until(cluster.level, 10)


class Many(Completion):
    def __init__(self) -> None:
        self.outcome: object = None

    def done(self) -> bool:
        return self.outcome is not None

    def set_result(self, result: object, /) -> None:
        self.outcome = result

    def set_exception(self, error: BaseException, /) -> None:
        self.outcome = error


def test_a_batch_of_proposals_is_refused_on_a_full_disk(make: MakeCluster) -> None:
    cluster = make(7)
    full = leader_of(cluster)
    fill(cluster, full)
    assert full.group is not None
    with pytest.raises(DiskFull):
        full.group.proposals.submit_many(Many(), [b"set:k:%d:" % n for n in range(10)], 5, 0)


# ---- a disk that hangs ----


@pytest.mark.parametrize("seed", range(20, 30))
def test_a_leader_whose_disk_hung_steps_down_before_it_serves(make: MakeCluster, seed: int) -> None:
    """Its write returns after the others have continued under a higher ballot. The simulation checks what the node
    sends then."""
    cluster = make(seed)
    old = leader_of(cluster)
    cluster.run(1)
    others = [each for each in cluster.replicas if each is not old]
    ids = {each.id for each in others}
    cluster.world.disk(old.index, hang=8 * SECOND)
    in_flight = Call(old, b"set:k:in flight:", 60)
    cluster.run(0.2)
    roles: list[str] = []
    late = Call(old, b"set:k:late:", 60, lambda: roles.append(old.status().role))
    assert cluster.run_until(
        lambda: all(
            each.group and each.group.leadership.settled and each.group.leadership.leader_id in ids for each in others
        ),
        3,
    )
    call = Call(others[0], b"set:k:goes on:")
    assert cluster.run_until(call.done, 3)
    assert call.error is None
    assert not in_flight.done()
    assert cluster.run_until(lambda: in_flight.done() and late.done(), 30)
    assert in_flight.error is None or isinstance(in_flight.error, OutcomeUnknown)
    assert late.error is None, "the first proposal had no effect there, and the new leader takes it"
    assert roles == ["follower"]
    assert cluster.run_until(cluster.level, 10)
