"""Segments begin short and grow with the log. A short file ends exactly where its header says."""

import errno
import itertools
import os

import pytest
from model_checking._memory_disk import MemoryDisk

from paxos.errors import CorruptLog, StorageError
from paxos.native.log._segments import LogStore
from simulation.logs import ENDS, End, play

ACCEPT = 6
BLOCK = 4096
LEAST, LARGEST = 1 << 16, 1 << 20
CHECKED = bool(os.environ.get("PAXOS_DEBUG"))  # this build is many times slower


def open_log(disk: MemoryDisk) -> LogStore:
    return LogStore(disk.folder(), 1, segment_size=LARGEST, least=LEAST)


def lengths(disk: MemoryDisk) -> list[int]:
    """The lengths of the segments, oldest first."""
    folder = disk.folder()
    return [folder.size(f"{number:016x}.seg") for number in folder.segments()]


def write(log: LogStore, instance: int, size: int) -> int:
    position = log.append(ACCEPT, 0, instance, bytes([instance % 256]) * size)
    log.flush()
    return position


def test_segments_grow_with_the_log_and_keep_all_records() -> None:
    disk = MemoryDisk(1)
    log = open_log(disk)
    places = {}
    for instance in range(1, 400):
        log.make_spare()
        places[instance] = write(log, instance, 10000)
    assert log.counters()["spares_late"] == 1, "only the first segment was made when it was needed"
    found = lengths(disk)
    assert found[0] == LEAST
    assert found == sorted(found)
    assert found[-1] > 4 * LEAST
    assert sum(found) < 1.5 * 400 * 12288
    assert all(log.read(place)[2] == instance for instance, place in places.items())
    log.close()
    disk.ended(True)
    log = open_log(disk)
    assert [instance for _, kind, _, instance, _ in log.replay if kind == ACCEPT] == list(places)
    assert all(log.read(place)[2] == instance for instance, place in places.items())
    assert list(places.values()) == sorted(places.values())
    log.close()


@pytest.mark.parametrize("spares", [0, 1, 2])
def test_a_record_larger_than_all_spares_gets_a_longer_segment(spares: int) -> None:
    disk = MemoryDisk(2)
    log = open_log(disk)
    for _ in range(spares):
        assert log.make_spare()
    place = write(log, 1, 300000)
    assert lengths(disk) == [LEAST, 8 * LEAST]
    assert log.read(place)[3] == b"\1" * 300000
    while log.make_spare():
        pass
    folder = disk.folder()
    long = [name for name in folder.names() if name.startswith("spare-") and folder.size(name) >= 8 * LEAST]
    assert len(long) == 2, "the reserve holds another record of this size"
    log.close()


def test_a_segment_that_is_made_late_is_short() -> None:
    """All groups of the node wait while the engine writes the zeros of this segment."""
    log = open_log(disk := MemoryDisk(7))
    for instance in range(1, 400):
        log.make_spare()
        write(log, instance, 10000)
    assert lengths(disk)[-1] > 4 * LEAST
    late = log.counters()["spares_late"]
    while log.counters()["spares_late"] == late:
        write(log, instance := instance + 1, 10000)
    assert lengths(disk)[-1] == LEAST
    log.close()


@pytest.mark.parametrize("blocks", range(1, 15))
def test_a_short_segment_is_filled_to_its_last_block(blocks: int) -> None:
    """The first write has this many blocks, and small writes fill the rest of the segment and the next one."""
    disk = MemoryDisk(3)
    log = open_log(disk)
    places = [write(log, 1, blocks * BLOCK - 100)]
    while log.position[0] < 3:
        places.append(write(log, len(places) + 1, 8))
    log.close()
    disk.ended(True)
    log = open_log(disk)
    assert log.outcome == "good"
    assert [log.read(place)[2] for place in places] == list(range(1, len(places) + 1))
    log.recycle(1)
    log.close()
    disk.ended(True)
    open_log(disk).close()


@pytest.mark.parametrize("cut", [BLOCK, LEAST // 2])
def test_a_short_segment_that_lost_its_end_is_corruption(cut: int) -> None:
    disk = MemoryDisk(4)
    log = open_log(disk)
    write(log, 1, 100)
    log.close()
    folder = disk.folder()
    folder.replace(f"{1:016x}.seg", bytes(folder.view(f"{1:016x}.seg"))[:-cut])
    with pytest.raises(CorruptLog, match="its header says"):
        open_log(disk)


def test_a_disk_without_room_for_a_long_spare_gets_shorter_ones() -> None:
    disk = MemoryDisk(5)
    log = open_log(disk)
    for instance in range(1, 300):
        log.make_spare()
        write(log, instance, 10000)
    while log.make_spare():
        pass
    disk.fill(True, 5 * LEAST)
    segment = log.position[0]
    instance = 300
    while log.position[0] < segment + 2:
        write(log, instance, 10000)
        instance += 1
    for _ in range(10):
        log.make_spare()
    assert log.counters()["spares"] == 2
    assert log.counters()["full_errno"] == 0

    def write_for_ever() -> None:
        for number in itertools.count(instance):
            write(log, number, 10000)

    with pytest.raises(StorageError, match="free some space") as caught:
        write_for_ever()
    assert isinstance(caught.value.__cause__, OSError)
    assert caught.value.__cause__.errno == errno.ENOSPC
    log.close()


def crashes(number: int, case: End) -> int:
    """Lets the process end in each change of the disk. Returns how many there are.

    How it ends, where the next start is interrupted, and whether the disk takes direct writes changes in turn.
    """
    for crash in itertools.count():
        turn = number + crash
        if not play(case, crash, turn % 11, turn % 2 == 0, seed=turn, direct=turn % 3 > 0):
            return crash
    raise AssertionError("unreachable")


@pytest.mark.long
def test_crashes_at_the_end_of_a_segment_lose_no_record() -> None:
    """Each case in ``ENDS`` is tested. None of them depends on chance."""
    found = [crashes(number, case) for number, case in enumerate(ENDS[::9] if CHECKED else ENDS)]
    assert sum(found) > 12 * len(found)


@pytest.mark.long
@pytest.mark.nightly
def test_two_crashes_at_the_end_of_a_segment_lose_no_record() -> None:
    """Here the next start is interrupted at each place, too."""
    for turn, (case, again) in enumerate(itertools.product(ENDS, range(12))):
        crash = 0
        while play(case, crash, again, (turn + crash) % 2 == 0, seed=crash, direct=(turn + crash) % 3 > 0):
            crash += 1
