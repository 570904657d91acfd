"""Under long writes, spare segments are only reserved. Under short writes, they are filled with zeros."""

import contextlib
import time
from pathlib import Path

import pytest
from model_checking._memory_disk import MemoryDisk

from paxos.errors import StorageError
from paxos.native.log._segments import LogStore
from spares import DEADLINE, wait_for_spares

pytestmark = pytest.mark.slow

SIZE = 2 << 20
ACCEPT = 6
LONG = b"v" * 200_000


def written() -> int:
    """The bytes that this process has passed to write calls."""
    return int(Path("/proc/self/io").read_text().split("wchar:")[1].split()[0])


def write(store: LogStore, body: bytes, count: int) -> None:
    for _ in range(count):
        store.append(ACCEPT, 1, 0, body)
        store.flush()
    wait_for_spares(store)


@pytest.mark.linux_calls
def test_long_writes_are_not_written_twice(tmp_path: Path) -> None:
    with LogStore(tmp_path, 1, segment_size=SIZE) as store:
        write(store, LONG, 20)
        before = written()
        write(store, LONG, 50)
        assert written() - before < 1.1 * 50 * len(LONG)
        for spare in tmp_path.glob("log/spare-*"):
            assert spare.stat().st_blocks * 512 >= SIZE, "a full disk must not take the room of a spare"
    with LogStore(tmp_path, 1, segment_size=SIZE) as store:
        assert [record[4] for record in store.replay if record[1] == ACCEPT] == [LONG] * 70


@pytest.mark.linux_calls
def test_short_writes_get_filled_spares_again(tmp_path: Path) -> None:
    with LogStore(tmp_path, 1, segment_size=SIZE) as store:
        write(store, LONG, 41)
        spares, before = list(tmp_path.glob("log/spare-*")), written()
        write(store, b"v", 200)
        deadline = time.monotonic() + DEADLINE
        # One spare may be from the time before the long writes.
        while all(spare.exists() for spare in spares) or written() - before < SIZE:
            assert time.monotonic() < deadline, "the bare spares were not replaced"
            time.sleep(0.005)


@pytest.mark.parametrize("direct", [True, False], ids=["with fallocate", "without"])
def test_long_writes_survive_a_loss_of_power_at_each_step(direct: bool) -> None:
    for step in range(40):
        disk, count = MemoryDisk(step, direct=direct), 0
        with LogStore(disk.folder(), 1, segment_size=SIZE // 4) as store, contextlib.suppress(StorageError):
            while True:
                store.make_spare()
                store.append(ACCEPT, 1, count, LONG)
                store.flush()
                count += 1
                if count == 20:
                    disk.die(step + 1)
        assert disk.dead
        disk.ended(True)
        with LogStore(disk.folder(), 1, segment_size=SIZE // 4) as store:
            assert [record[4] for record in store.replay if record[1] == ACCEPT][:count] == [LONG] * count


def test_an_oversized_file_does_not_become_a_spare(tmp_path: Path) -> None:
    """The log would write to such a segment, and the next start would refuse it as corrupt."""
    size, body = 1 << 16, b"v" * 50_000
    LogStore(tmp_path, 1, segment_size=size).close()
    for spare in tmp_path.glob("log/spare-*"):
        spare.unlink()
    (tmp_path / f"log/{2:016x}.seg").write_bytes(bytes(2 * size))
    with LogStore(tmp_path, 1, segment_size=size) as store:
        write(store, body, 40)
    with LogStore(tmp_path, 1, segment_size=size) as store:
        assert [record[4] for record in store.replay if record[1] == ACCEPT] == [body] * 40
