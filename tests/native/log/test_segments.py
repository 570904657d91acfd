"""The log on real files: the computed layout, recovery, new segments, recycling, locks and failures."""

import os
import resource
import signal
import struct
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from log_layout import Layout
from model_checking._position_index import PositionIndex
from paxos.errors import CorruptLog, DirectoryInUse, StorageError, WrongDirectory
from paxos.native.log._data_dir import segment_number
from paxos.native.log._recovery import recover
from paxos.native.log._segments import LogStore
from spares import wait_for_spares

BLOCK = 4096
SIZE = 65536
IDENTITY, PROMISE, ACCEPT, WATERMARK, BASE, STARTS = 2, 5, 6, 8, 9, 10


def open_store(path: Path, node: int = 1, *, size: int = SIZE, direct: bool = True) -> LogStore:
    return LogStore(path, node, segment_size=size, direct=direct)


def segments(path: Path) -> dict[int, bytes]:
    return {int(file.stem, 16): file.read_bytes() for file in sorted((path / "log").glob("*.seg"))}


def values(store: LogStore) -> list[tuple[int, bytes]]:
    return [(instance, body) for _, kind, _, instance, body in store.replay if kind == ACCEPT]


def body(i: int) -> bytes:
    return bytes([i % 251]) * (i * 37 % 5000)


def fill(store: LogStore, count: int, first: int = 0) -> list[int]:
    positions = []
    for i in range(first, first + count):
        positions.append(store.append(ACCEPT, 1, i, body(i)))
        if i % 3 == 0:
            store.flush()
    store.flush()
    return positions


def open_files(path: Path) -> list[str]:
    """The files below a path that this process has open."""
    names = [os.readlink(entry.path) for entry in os.scandir("/proc/self/fd") if os.path.lexists(entry.path)]
    return [name for name in names if name.startswith(str(path))]


def fill_segment(store: LogStore) -> int:
    """Appends values of body(0), body(1) … until the log continues in the next segment. Returns their number."""
    number, i = store.position[0], 0
    while store.position[0] == number:
        fill(store, 1, i)
        i += 1
    return i


@pytest.fixture(params=[True, False], ids=["direct", "buffered"])
def direct(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


def test_flushed_records_are_found_after_reopening(tmp_path: Path, direct: bool) -> None:
    with open_store(tmp_path, direct=direct) as store:
        assert (store.outcome, store.restart_count, store.replay) == ("empty", 1, [])
        incarnation = store.incarnation_hi, store.incarnation_lo
        fill(store, 100)
        assert store.position[0] > 3
    with open_store(tmp_path, direct=direct) as store:
        assert store.outcome == "good"
        assert (store.restart_count, (store.incarnation_hi, store.incarnation_lo)) == (2, incarnation)
        assert values(store) == [(i, body(i)) for i in range(100)]
        fill(store, 5, 100)
    with open_store(tmp_path, direct=not direct) as store:
        assert store.restart_count == 3
        assert values(store) == [(i, body(i)) for i in range(105)]
        store.release_replay()
        assert store.replay == []


def test_the_store_reports_its_write_mode(tmp_path: Path) -> None:
    with open_store(tmp_path, direct=False) as store:
        assert store.mode.startswith("pwrite + fdatasync")
    with open_store(tmp_path) as store:
        assert store.mode == "O_DIRECT|O_DSYNC" or store.mode.endswith(" O_DIRECT)")


def test_two_new_directories_have_different_incarnations(tmp_path: Path) -> None:
    with open_store(tmp_path / "a") as a, open_store(tmp_path / "b") as b:
        assert (a.incarnation_hi, a.incarnation_lo) != (b.incarnation_hi, b.incarnation_lo)


def test_starts_that_log_no_vote_leave_the_end_where_it_was(tmp_path: Path) -> None:
    """Other nodes compare this end with what they have heard (rule 31)."""
    for records in ([], [WATERMARK, BASE], [PROMISE], []):
        with open_store(tmp_path) as store:
            for kind in records:
                store.append(kind, 0, 0, b"")
            store.flush()
    with open_store(tmp_path) as store:
        began = [struct.unpack_from("<Q", body, 24)[0] for _, kind, _, _, body in store.replay if kind == STARTS]
    first, vote = SIZE + BLOCK, began[3]
    assert vote > first
    assert began == [first, first, first, vote]


def test_real_files_match_the_computed_layout(tmp_path: Path, direct: bool) -> None:
    with open_store(tmp_path, node=9, direct=direct) as store:
        incarnation = store.incarnation_hi, store.incarnation_lo
        log = Layout(SIZE, node=9, incarnation=incarnation, restart_count=1)
        files = {1: bytearray(log.header(1) + bytes(SIZE - BLOCK))}

        def close(end: bool = False) -> None:
            before = log.position
            _, data = log.close_write(end=end)
            if end:
                files[before[0] + 1] = bytearray(log.header(before[0] + 1) + bytes(SIZE - BLOCK))
            files[before[0]][before[1] : before[1] + len(data)] = data
            log.written()

        log.append(2, 0, 0, struct.pack("<QQII", *incarnation, 9, 1))
        start = store.read(SIZE + BLOCK + 112)[3]  # it has a random number
        assert struct.unpack("<QQ8xQQII", start) == (*incarnation, SIZE + BLOCK, SIZE + BLOCK, 9, 1)
        log.append(10, 0, 0, start)
        close()
        for i in range(60):
            position = store.append(ACCEPT, 4, i, body(i))
            if not log.fits(len(body(i))):
                close(end=True)
                log.next_segment()
            assert log.append(ACCEPT, 4, i, body(i)) == position
            if i % 3 == 0:
                store.flush()
                close()
        store.flush()
        close()
        assert store.position == log.position
        assert segments(tmp_path) == files
        assert len(files) > 2


def test_the_write_buffer_keeps_its_content_when_it_grows(tmp_path: Path) -> None:
    with open_store(tmp_path, size=1 << 20) as store:
        bodies = [bytes([i]) * (i * 2500 + 1) for i in range(26)]
        positions = [store.append(ACCEPT, 0, i, body) for i, body in enumerate(bodies)]
        store.flush()
        assert [store.read(position)[3] for position in positions] == bodies


def test_records_are_read_from_disk_and_from_the_pending_write(tmp_path: Path, direct: bool) -> None:
    with open_store(tmp_path, direct=direct) as store:
        positions = fill(store, 200)
        assert store.position[0] > 9  # more segments than the store keeps open
        for i in [*range(200), *range(199, -1, -1)]:
            assert store.read(positions[i]) == (ACCEPT, 1, i, body(i))
        position = store.append(ACCEPT, 2, 7, b"pending")
        assert store.pending
        assert store.read(position) == (ACCEPT, 2, 7, b"pending")
        store.flush()
        assert not store.pending
        assert store.read(position) == (ACCEPT, 2, 7, b"pending")


def test_reading_a_position_without_a_record_fails(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        position = fill(store, 1)[0]
        store.append(ACCEPT, 0, 1, b"")
        end = store.position[0] * SIZE + store.position[1]
        near = [position + 1, position + 8, end - 8, end, end + 8, end + 4096]
        for wrong in [0, 1, SIZE, 2 * SIZE - 8, 2**63, 2**64 - 8, *near]:
            with pytest.raises(StorageError):
                store.read(wrong)


def test_reading_a_corrupt_record_fails(tmp_path: Path, direct: bool) -> None:
    with open_store(tmp_path, direct=direct) as store:
        positions = fill(store, 60)
        for i in range(8):
            place = positions[i] % SIZE + i * 4 + (0 if i < 3 else 1)
            with open(tmp_path / "log" / f"{positions[i] // SIZE:016x}.seg", "r+b") as file:
                file.seek(place)
                byte = file.read(1)
                file.seek(place)
                file.write(bytes([byte[0] ^ 0xFF]))
            with pytest.raises(StorageError, match="reading the record"):
                store.read(positions[i])
        assert store.read(positions[20]) == (ACCEPT, 1, 20, body(20))


def test_a_record_too_large_for_any_segment_is_refused(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        largest = SIZE - 2 * BLOCK - 56 - 32
        for size in (10 * SIZE, SIZE, SIZE - 2 * BLOCK, largest + 1):
            with pytest.raises(StorageError, match="appending"):
                store.append(ACCEPT, 0, 0, bytes(size))
        store.append(ACCEPT, 0, 1, b"\x01" * largest)
        store.flush()
        store.append(ACCEPT, 0, 2, b"\x02" * largest)
        store.flush()
    with open_store(tmp_path) as store:
        assert [len(value) for _, value in values(store)] == [largest, largest]


def test_a_recycled_segment_is_used_again_without_old_records(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        positions = fill(store, 60)
        last = store.position[0]
        store.read(positions[0])
        assert str(tmp_path / "log" / f"{1:016x}.seg") in open_files(tmp_path)
        wait_for_spares(store)
        for wrong in (0, 2, last, last + 1):
            with pytest.raises(StorageError, match="recycling"):
                store.recycle(wrong)
        for number in range(1, last):
            store.recycle(number)
            assert store.counters()["segments"] == last - number
        with pytest.raises(StorageError):
            store.read(positions[0])
        assert not [name for name in open_files(tmp_path) if "spare" in name]
        used = os.listdir(tmp_path / "log")
        assert sum(name.startswith("spare-") for name in used) >= 2
        fill(store, 60, 60)
        assert store.counters()["spares_late"] <= last
    with open_store(tmp_path) as store:
        kept = values(store)
        assert kept == [(i, body(i)) for i in range(kept[0][0], 120)]
        assert 0 < kept[0][0] < 60
        fill(store, 30, 120)
        assert store.counters()["segments"] > 3


def test_a_lost_oldest_segment_is_corruption_but_recycled_ones_are_not(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        fill(store, 60)
        store.recycle(1)
    with open_store(tmp_path) as store:
        assert values(store)[-1][0] == 59
    (tmp_path / "log" / f"{2:016x}.seg").unlink()
    with pytest.raises(CorruptLog, match="0000000000000002"):
        open_store(tmp_path)


@pytest.mark.parametrize("which", [1, 3, -1])
def test_a_lost_segment_is_corruption(tmp_path: Path, which: int) -> None:
    with open_store(tmp_path) as store:
        fill(store, 60)
        store.flush()
    numbers = sorted(segments(tmp_path))
    lost = tmp_path / "log" / f"{numbers[which] if which < 0 else which:016x}.seg"
    lost.unlink()
    with pytest.raises(CorruptLog, match="missing") as caught:
        open_store(tmp_path)
    assert lost.name in str(caught.value)
    assert "must not vote with this log" in str(caught.value)


def test_corruption_is_reported_with_file_and_offset_and_changes_nothing(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        position = store.append(ACCEPT, 0, 0, b"first")
        store.flush()
        store.append(ACCEPT, 0, 1, b"second")
        store.flush()
    path = tmp_path / "log" / f"{1:016x}.seg"
    data = bytearray(path.read_bytes())
    data[position % SIZE + 33] ^= 1
    path.write_bytes(data)
    with pytest.raises(CorruptLog) as caught:
        open_store(tmp_path)
    assert str(path) in str(caught.value)
    assert f"offset {position % SIZE - 56}" in str(caught.value)
    assert path.read_bytes() == data


def test_a_torn_end_is_cut_and_erased_and_writing_continues(tmp_path: Path, direct: bool) -> None:
    with open_store(tmp_path, direct=direct) as store:
        fill(store, 4)
        _, offset = store.position
        lost = [store.append(ACCEPT, 0, 90 + i, b"\xee" * 3000) for i in range(4)]
        store.flush()
        _, end = store.position
    path = tmp_path / "log" / f"{1:016x}.seg"
    data = bytearray(path.read_bytes())
    data[offset : offset + 512] = bytes(512)
    path.write_bytes(data)
    with open_store(tmp_path, direct=direct) as store:
        assert store.outcome == "torn"
        assert values(store) == [(i, body(i)) for i in range(4)]
        assert end > offset + BLOCK
        assert path.read_bytes()[offset + BLOCK :] == bytes(SIZE - offset - BLOCK)
        with pytest.raises(StorageError):
            store.read(lost[2])
        store.append(ACCEPT, 0, 4, body(4))
        store.flush()
    with open_store(tmp_path, direct=direct) as store:
        assert store.outcome == "good"
        assert values(store) == [(i, body(i)) for i in range(5)]


def test_an_unproven_end_of_the_log_is_written_again(tmp_path: Path) -> None:
    """Rule 12: the records that were read may be in the page cache only."""
    with open_store(tmp_path) as store:
        fill(store, 4)
        before = store.position[1]
        store.append(ACCEPT, 0, 4, b"\x01" * 5000)
        store.flush()
        length = store.position[1] - before
    with open_store(tmp_path) as store:
        counters = store.counters()
        assert counters["writes"] == 2  # the end of the log, and the identity
        assert counters["bytes"] == length + BLOCK


def test_an_unfinished_new_segment_is_dropped_at_the_next_start(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        fill(store, 5)
        incarnation = store.incarnation_hi, store.incarnation_lo
    found = recover(list(segments(tmp_path).items()))
    assert found.cut is not None
    log = Layout(SIZE, node=1, incarnation=incarnation)
    log.resume(*found.cut, found.previous, found.restart_count, 1)
    log.close_write(end=True)
    (tmp_path / "log" / f"{2:016x}.seg").write_bytes(log.header(2) + bytes(SIZE - BLOCK))
    with open_store(tmp_path) as store:
        assert store.outcome == "torn"
        assert sorted(segments(tmp_path)) == [1]
        fill(store, 40, 5)
    with open_store(tmp_path) as store:
        assert values(store) == [(i, body(i)) for i in range(45)]


def test_leftover_spares_are_used_or_removed(tmp_path: Path) -> None:
    with open_store(tmp_path):
        pass
    log = tmp_path / "log"
    for file in log.glob("spare-*"):
        file.unlink()
    (log / "spare-41.tmp").write_bytes(b"\xff" * SIZE)
    (log / "spare-40.tmp").write_bytes(b"\xff" * 100)  # new spares get higher numbers
    (log / "spare-xx.tmp").write_bytes(b"\xff" * SIZE)
    (log / "probe.tmp").write_bytes(b"")
    (log / "report.tmp").write_bytes(b"of another program: the user has named a wrong directory")
    with open_store(tmp_path) as store:
        left = set(os.listdir(log))  # without the files that are being prepared meanwhile
        assert {"spare-41.tmp", "report.tmp"} <= left
        assert not left & {"spare-40.tmp", "spare-xx.tmp", "probe.tmp"}
        count = fill_segment(store)
        assert store.counters()["spares_late"] == 0
    with open_store(tmp_path) as store:
        assert values(store) == [(i, body(i)) for i in range(count)]


def test_spare_segments_are_filled_with_zeros_ahead_of_time(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        wait_for_spares(store)
        spares = list((tmp_path / "log").glob("spare-*.tmp"))
        assert [file.read_bytes() for file in spares] == [bytes(SIZE)] * 2  # one to continue in, one in reserve
        late = store.counters()["spares_late"]
        fill_segment(store)
        assert store.counters()["spares_late"] == late
        assert sum(file.exists() for file in spares) == 1
        wait_for_spares(store)


def test_closing_does_not_wait_for_a_spare_to_be_filled(tmp_path: Path) -> None:
    """The thread that prepares spares stops in the middle of a large one, and leaves no incomplete file."""
    store = open_store(tmp_path, size=32 << 20)
    store.close()
    store.close()
    assert {file.stat().st_size for file in (tmp_path / "log").iterdir()} <= {1 << 20, 32 << 20}
    with pytest.raises(StorageError, match="closed"):
        store.flush()


def test_an_existing_log_keeps_its_segment_size(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        fill(store, 3)
    with open_store(tmp_path, size=SIZE * 2) as store:
        fill(store, 20, 3)
        assert {len(data) for data in segments(tmp_path).values()} == {SIZE}


@pytest.mark.parametrize("size", [0, 4096, SIZE + 1, 2**31])
def test_a_refused_segment_size_releases_the_directory(tmp_path: Path, size: int) -> None:
    with pytest.raises(StorageError, match="segment_size"):
        open_store(tmp_path, size=size)
    open_store(tmp_path).close()


def test_a_directory_in_use_cannot_be_opened_again(tmp_path: Path) -> None:
    with open_store(tmp_path), pytest.raises(DirectoryInUse, match=f"pid {os.getpid()}"):
        open_store(tmp_path)
    open_store(tmp_path).close()


def test_the_directory_of_another_node_is_refused(tmp_path: Path) -> None:
    with open_store(tmp_path, 1):
        pass
    before = segments(tmp_path)
    with pytest.raises(WrongDirectory, match="node 1, not to node 2"):
        open_store(tmp_path, 2)
    assert segments(tmp_path) == before
    open_store(tmp_path, 1).close()


def test_a_directory_that_cannot_be_created_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageError, match="file"):
        open_store(tmp_path / "file" / "data")


@contextmanager
def file_size_limit(limit: int) -> Iterator[None]:
    """Writes beyond `limit` bytes of a file fail with EFBIG (Python ignores the signal)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_a_failed_write_is_final(tmp_path: Path, direct: bool) -> None:
    """Rule 11: the store does not try again, although the disk would accept the write."""
    with open_store(tmp_path, direct=direct) as store:
        wait_for_spares(store)
        fill(store, 3)
        store.append(ACCEPT, 0, 3, b"not durable")
        with file_size_limit(store.position[1]), pytest.raises(StorageError, match="writing") as caught:
            store.flush()
        assert isinstance(caught.value.__cause__, OSError)
        with pytest.raises(StorageError):
            store.flush()  # the disk would accept it again, but the store does not
        with pytest.raises(StorageError):
            store.append(ACCEPT, 0, 4, b"")
        with pytest.raises(StorageError):
            store.recycle(1)
        assert store.counters()["failed_errno"] != 0
    with open_store(tmp_path, direct=direct) as store:
        assert values(store) == [(i, body(i)) for i in range(3)]


def test_the_counters_match_the_writes_and_records(tmp_path: Path, direct: bool) -> None:
    with open_store(tmp_path, direct=direct) as store:
        before = store.counters()
        for i in range(10):
            for _ in range(5):
                store.append(ACCEPT, 0, i, b"x")
            store.flush()
        store.flush()  # no pending records, so no write
        after = store.counters()
    assert {key: after[key] - before[key] for key in ("writes", "bytes", "records")} == {
        "writes": 10, "bytes": 10 * BLOCK, "records": 50,
    }  # fmt: skip
    assert after["time_ns"] > before["time_ns"]


@given(st.integers(0, 2**64 - 3000), st.lists(st.tuples(st.sampled_from("sssst"), st.integers(0, 2500)), max_size=60))
def test_the_position_index_behaves_like_a_dict(base: int, steps: list[tuple[str, int]]) -> None:
    index, model = PositionIndex(), dict[int, int]()
    for number, (step, at) in enumerate(steps, 1):
        if step == "s":
            index.set(base + at, number)
            model[base + at] = number
        else:
            index.trim(base + at)
            model = {instance: position for instance, position in model.items() if instance >= base + at}
        assert all(index.get(instance) == position for instance, position in model.items())
    for instance in range(base, base + 2501):
        assert index.get(instance) == model.get(instance, 0)
    assert index.get(0) == model.get(0, 0)
    assert index.get(2**64 - 1) == 0


def test_a_gap_in_the_position_index_costs_no_memory() -> None:
    index = PositionIndex()
    index.set(5, 1)
    index.set(2**60, 2)
    assert (index.get(5), index.get(2**60), index.count) == (0, 2, 1)
    index.set(7, 3)
    assert (index.get(7), index.get(2**60), index.count) == (0, 2, 1)


CHILD = """
import sys
from paxos.native.log._segments import LogStore
store = LogStore(sys.argv[1], 1, segment_size=65536)
i = len([1 for record in store.replay if record[1] == 6])
store.release_replay()
print("open", flush=True)
while True:
    store.append(6, 0, i, bytes([i % 251]) * (i * 37 % 5000))
    store.flush()
    print(i, flush=True)
    i += 1
"""


def test_acknowledged_records_survive_a_kill_at_any_moment(tmp_path: Path) -> None:
    acknowledged = -1
    for round_number in range(6):
        child = subprocess.Popen(
            [sys.executable, "-c", textwrap.dedent(CHILD), str(tmp_path)], stdout=subprocess.PIPE, text=True
        )
        assert child.stdout is not None
        try:
            assert child.stdout.readline() == "open\n"
            with pytest.raises(DirectoryInUse, match=f"pid {child.pid}"):
                open_store(tmp_path)
            for _ in range(7 + 20 * round_number):
                acknowledged = int(child.stdout.readline())
        finally:
            child.send_signal(signal.SIGKILL)
            acknowledged = max([acknowledged, *(int(line) for line in child.stdout.read().split("\n")[:-1] if line)])
            child.stdout.close()
            child.wait()
        with open_store(tmp_path) as store:
            found = values(store)
            assert len(found) > acknowledged
            assert found == [(i, body(i)) for i in range(len(found))]


def test_only_complete_names_of_segments_count_as_segments() -> None:
    assert segment_number("00000000000000ff.seg") == 255
    strays = ("backup.seg", "000000000000000g.seg", "00000000000000FF.seg", "0000000000000001.seg~", "1.seg", ".seg")
    assert [segment_number(name) for name in strays] == [None] * 6
