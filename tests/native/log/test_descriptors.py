"""The log of a process that has too many open files."""

import gc
import os
import time
from pathlib import Path

import pytest

from descriptors import no_descriptors_at_all, no_free_descriptors, use_up
from paxos.errors import StorageError
from paxos.native.log._segments import LogStore
from spares import wait_for_spares

pytestmark = pytest.mark.slow

ACCEPT = 6
SEGMENT = 1 << 16
DEADLINE = 20.0


def fill(store: LogStore, first: int, segments: int) -> list[int]:
    """Appends records until the log has continued in this many new segments. Returns their positions."""
    end = store.position[0] + segments
    positions: list[int] = []
    while store.position[0] < end:
        positions.append(store.append(ACCEPT, 0, first + len(positions), bytes(5000)))
        store.flush()
    return positions


def test_the_log_continues_without_free_descriptors(tmp_path: Path) -> None:
    with LogStore(tmp_path, 1, segment_size=SEGMENT) as store:
        positions = fill(store, 0, 2)
        wait_for_spares(store)
        with no_free_descriptors() as taken:
            for _ in range(12):  # more often than there are descriptors in the reserve
                positions += fill(store, len(positions), 1)
                wait_for_spares(store)  # while that thread has released the reserve, `use_up` would take all of it
                use_up(taken)
            assert [store.read(at)[2] for at in positions] == list(range(len(positions)))


def test_a_start_needs_no_descriptor_for_each_segment(tmp_path: Path) -> None:
    with LogStore(tmp_path, 1, segment_size=SEGMENT) as store:
        fill(store, 0, 40)
    before = len(os.listdir("/proc/self/fd"))
    with LogStore(tmp_path, 1, segment_size=SEGMENT):
        assert len(os.listdir("/proc/self/fd")) < before + 30
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_the_log_waits_while_no_file_can_be_opened(tmp_path: Path) -> None:
    with LogStore(tmp_path, 1, segment_size=SEGMENT) as store:
        positions = fill(store, 0, 1)
        with no_descriptors_at_all(), pytest.raises(StorageError, match="free some space"):
            fill(store, len(positions), 1)
        assert store.counters()["failed_errno"] == 0
        end = time.monotonic() + DEADLINE
        while store.counters()["full_errno"]:
            assert time.monotonic() < end, "the log notices that files can be opened again"
            time.sleep(0.01)
        store.flush()
        last = fill(store, 1000, 1)
    with LogStore(tmp_path, 1, segment_size=SEGMENT) as store:
        found = [instance for _, kind, _, instance, _ in store.replay if kind == ACCEPT]
        assert found[: len(positions)] == list(range(len(positions)))
        assert found[-len(last) :] == list(range(1000, 1000 + len(last)))


def test_closing_the_log_frees_the_reserve(tmp_path: Path) -> None:
    gc.collect()  # objects of earlier tests must not close their files in between
    before = len(os.listdir("/proc/self/fd"))
    LogStore(tmp_path, 1, segment_size=SEGMENT).close()
    assert len(os.listdir("/proc/self/fd")) == before


# ---- files of other users ----


def test_only_the_owner_may_read_the_files(tmp_path: Path) -> None:
    LogStore(tmp_path / "new" / "data", 1, segment_size=SEGMENT).close()
    modes = {path.relative_to(tmp_path): path.stat().st_mode & 0o777 for path in (tmp_path / "new").rglob("*")}
    assert {path: mode for path, mode in modes.items() if mode not in (0o600, 0o700)} == {}


@pytest.mark.parametrize("name", ["LOCK", pytest.param("log/probe.tmp", marks=pytest.mark.linux_calls)])
def test_symbolic_links_are_not_followed(tmp_path: Path, name: str) -> None:
    other = tmp_path / "other"
    other.write_text("keep this")
    (tmp_path / "data" / "log").mkdir(parents=True)
    (tmp_path / "data" / name).symlink_to(other)
    with pytest.raises(StorageError, match="symbolic link"):
        LogStore(tmp_path / "data", 1, segment_size=SEGMENT)
    assert other.read_text() == "keep this"


def test_writing_to_a_deleted_log_fails(tmp_path: Path) -> None:
    with LogStore(tmp_path, 1, segment_size=SEGMENT) as store:
        for path in (tmp_path / "log").iterdir():
            path.unlink()
        store.append(ACCEPT, 0, 1, b"x")
        with pytest.raises(StorageError, match="No such file"):
            store.flush()
