"""The files of a flat directory. A real file system and the simulated disk must behave the same."""

import errno
import itertools
import multiprocessing
import os
import struct
import threading
import time
from array import array
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from model_checking._memory_disk import MemoryDisk

from model_checking._sim_access import is_sealed
from paxos.native.log._data_dir import DataDir
from paxos.native.log._python_files import Files, OpenFile
from paxos.native.log._segments import LogStore
from paxos.testing._sim import World

DEADLINE = 60.0
SEG_LIKE = ["0000000000000001.seg", "spare-1.tmp"]


@pytest.fixture(params=["real", "simulated"])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[DataDir]:
    with closing(DataDir(str(tmp_path / "data")) if request.param == "real" else MemoryDisk(1).folder()) as made:
        made.open()
        yield made


def refused(number: int, name: str, call: Callable[[], object]) -> None:
    with pytest.raises(OSError, match=r".") as caught:
        call()
    assert caught.value.errno == number
    assert str(caught.value.filename).endswith(name)
    assert caught.value.strerror


def test_written_bytes_can_be_read_back(folder: DataDir) -> None:
    files = folder.files()
    assert folder.files() is files
    with files.create("a") as file:
        assert (file.name, file.size) == ("a", 0)
        file.append(b"one")
        file.append(memoryview(b"-two-")[1:4])
        file.append(b"")
        file.write(8, array("H", [0x3131]))
        file.append(bytearray(b"end"))
        assert file.read(0, file.size) == b"onetwo\0\x0011end"
        assert file.read(3, 3) == b"two"
        assert file.read(13, 0) == b""
        file.sync()
    with files.open("a", write=True) as file:
        file.append(b"!")
        file.write(0, b"ONE")
    with files.open("a") as file:
        assert file.read(0, 14) == b"ONEtwo\0\x0011end!"
        refused(errno.EBADMSG, "a", lambda: file.read(10, 5))
        refused(errno.EBADMSG, "a", lambda: file.read(15, 0))
        refused(errno.EBADMSG, "a", lambda: file.read(0, 1 << 60))  # no memory is reserved for that
        refused(errno.EFBIG, "a", lambda: file.write((1 << 63) - 1, b"xx"))
    files.create("b").close()
    assert sorted(files.names()) == ["a", "b"]
    files.rename("a", "b")
    files.sync_directory()
    assert files.names() == ["b"]
    with files.open("b") as file:
        files.remove("b")
        assert files.names() == []
        assert file.read(0, 3) == b"ONE"


def test_a_listing_is_complete_while_another_thread_lists(tmp_path: Path) -> None:
    """Two listings through one descriptor would share its position, and each would miss names."""
    with closing(DataDir(str(tmp_path / "data"))) as folder:
        folder.open()
        files = folder.files()
        names = {f"{number:016x}.manifest" for number in range(2000)}
        for name in names:
            files.create(name).close()
        (held,) = [
            int(fd)
            for fd in os.listdir("/proc/self/fd")
            if os.path.lexists(link := f"/proc/self/fd/{fd}")
            and os.readlink(link) == str(tmp_path / "data" / "checkpoints")
        ]
        with os.scandir(held) as other:
            first = [next(other).name for _ in range(1000)]
            assert set(files.names()) == names
            assert set(first) | {entry.name for entry in other} == names


def test_the_parts_of_a_directory_share_one_listing(folder: DataDir, monkeypatch: pytest.MonkeyPatch) -> None:
    """If each group listed the whole directory, a start would take quadratic time."""
    listings = 0
    listdir = os.listdir

    def counted(path: int) -> list[str]:
        nonlocal listings
        listings += 1
        return listdir(path)

    monkeypatch.setattr(os, "listdir", counted)
    files = folder.files()
    for name in ("g1-a", "g2-a", "g12-a", "a", "0-a"):
        files.create(name).close()
    parts = {number: files.part(f"g{number}-") for number in (1, 2, 3, 12)}
    assert {number: part.names() for number, part in parts.items()} == {1: ["a"], 2: ["a"], 3: [], 12: ["a"]}
    files.part("g1-").create("b").close()
    files.rename("g1-a", "g2-c")
    files.remove("g12-a")
    assert {number: part.names() for number, part in parts.items()} == {1: ["b"], 2: ["a", "c"], 3: [], 12: []}
    assert listings <= 1  # the simulated disk needs none
    with pytest.raises(ValueError, match="'g1'"):
        files.part("g1")


def test_a_part_knows_files_created_during_its_listing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(DataDir(str(tmp_path / "data"))) as folder:
        folder.open()
        files = folder.files()
        listdir = os.listdir

        def interrupted(path: int) -> list[str]:
            monkeypatch.setattr(os, "listdir", listdir)
            names = listdir(path)
            files.create("g1-a").close()  # as another thread may do
            return names

        monkeypatch.setattr(os, "listdir", interrupted)
        assert files.part("g1-").names() == ["a"]


def test_a_part_lists_again_after_an_error(tmp_path: Path) -> None:
    with closing(DataDir(str(tmp_path / "data"))) as folder:
        folder.open()
        part = folder.files().part("g1-")
        part.create("a").close()
        assert part.names() == ["a"]
        (tmp_path / "data" / "checkpoints" / "g1-a").unlink()
        with pytest.raises(FileNotFoundError):
            part.remove("a")
        assert part.names() == []


def test_errors_carry_errno_and_file_name(folder: DataDir) -> None:
    files = folder.files()
    file = files.create("a")
    refused(errno.EEXIST, "checkpoints/a", lambda: files.create("a"))
    refused(errno.ENOENT, "checkpoints/b", lambda: files.open("b"))
    refused(errno.ENOENT, "checkpoints/b", lambda: files.remove("b"))
    refused(errno.ENOENT, "checkpoints/b", lambda: files.rename("b", "c"))
    file.close()
    file.close()
    for call in (lambda: file.size, lambda: file.read(0, 0), lambda: file.append(b"x"), file.sync):
        refused(errno.EBADF, "checkpoints/a", call)
    with pytest.raises(TypeError):
        files.open("a").append("text")  # type: ignore[arg-type]
    refused(errno.EBADF, "", Files().names)  # objects without a directory are closed
    refused(errno.EBADF, "None", OpenFile().sync)


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "a\0b", "n" * 48, "ä", *SEG_LIKE])
def test_invalid_names_and_names_of_the_log_are_refused(folder: DataDir, name: str) -> None:
    files = folder.files()
    for call in (
        files.create,
        files.open,
        files.remove,
        lambda n: files.rename("a", n),
        lambda n: files.rename(n, "a"),
    ):
        refused(errno.EINVAL, name, lambda call=call: call(name))  # type: ignore[misc]
    files.create("n" * 47).close()
    assert files.names() == ["n" * 47]


def test_closing_the_data_directory_closes_its_files(folder: DataDir, tmp_path: Path) -> None:
    files = folder.files()
    file, gone = files.create("a"), files.create("b")
    del gone
    folder.close()
    folder.close()
    refused(errno.EBADF, "a", lambda: file.append(b"x"))
    refused(errno.EBADF, "a", lambda: files.open("a"))
    refused(errno.EBADF, "", files.sync_directory)
    assert [name for name in descriptors(tmp_path) if "checkpoints" in name] == []


def descriptors(folder: Path) -> list[str]:
    """The open files below a folder. Objects of earlier tests may hold other files, until the collector frees them."""
    names = [os.readlink(entry.path) for entry in os.scandir("/proc/self/fd") if os.path.lexists(entry.path)]
    return [name for name in names if Path(name).is_relative_to(folder)]


def test_a_dropped_data_directory_leaves_no_open_descriptor(tmp_path: Path) -> None:
    for number in range(3):
        folder = DataDir(
            str(tmp_path / "data")
        )  # without open(), as in a child process that writes beside the owner of the lock
        file = folder.files().create(f"{number}")
        with pytest.raises(FileExistsError):
            folder.files().create(f"{number}")
        del folder, file
    assert descriptors(tmp_path) == []


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_that_abandons_the_log_closes_its_files(tmp_path: Path) -> None:
    def in_child() -> None:
        log.abandon()
        refused(errno.EBADF, "a", file.sync)
        assert not any("checkpoints" in name for name in descriptors(tmp_path))

    folder = DataDir(str(tmp_path / "data"))
    with LogStore(folder, 1, segment_size=65536) as log:
        file = folder.files().create("a")
        assert any("checkpoints" in name for name in descriptors(tmp_path))
        child = multiprocessing.get_context("fork").Process(target=in_child)
        child.start()
        child.join()
        assert child.exitcode == 0


def test_a_running_call_ends_before_its_descriptor_is_closed(tmp_path: Path) -> None:
    """Otherwise the call could reach another file that has the same descriptor by then. The call is an open() of a
    pipe, which waits for a writer."""
    deadline = time.monotonic() + DEADLINE
    errors: list[OSError] = []
    for attempt in itertools.count():
        assert time.monotonic() < deadline, "no call was running when the data directory was closed"
        folder = DataDir(str(tmp_path / f"data{attempt}"))
        files = folder.files()
        os.mkfifo(f"{files.path}/pipe")
        begun = threading.Event()

        def call(files: Files = files, begun: threading.Event = begun) -> None:
            begun.set()
            try:
                files.open("pipe")
            except OSError as error:
                errors.append(error)

        thread = threading.Thread(target=call)
        thread.start()
        assert begun.wait(DEADLINE)
        folder.close()  # close() holds the GIL, and the call runs without it
        if files.path in descriptors(tmp_path):
            break
        thread.join(DEADLINE)  # the call had not begun yet
    errors.clear()
    with open(f"{files.path}/pipe", "wb"):
        thread.join(DEADLINE)
    assert [error.errno for error in errors] == [errno.EBADF]
    assert not any(files.path in name for name in descriptors(tmp_path))


def test_files_beside_the_log_do_not_affect_it() -> None:
    disk = MemoryDisk(1)
    with LogStore(folder := disk.folder(), 1, segment_size=65536) as log:
        with folder.files().create("0000000000000001-0.data") as file:
            file.append(b"x" * 70000)
            file.sync()
        folder.files().sync_directory()
        log.append(6, 1, 0, b"value")
        log.flush()
        assert len(folder.names()) > 1
        assert folder.files().names() == ["0000000000000001-0.data"]
    disk.ended(True)
    with LogStore(folder := disk.folder(), 1, segment_size=65536) as log:
        assert (log.outcome, len(log.replay)) == ("good", 3)
        assert folder.files().names() == ["0000000000000001-0.data"]


def test_a_dead_process_cannot_reach_files_of_the_next_one(tmp_path: Path) -> None:
    disk = MemoryDisk(1)
    files = disk.folder().files()
    old = files.create("old")
    disk.die(0)
    refused(errno.EIO, "old", lambda: old.append(b"x"))
    assert disk.dead
    for call in (old.sync, files.sync_directory, lambda: files.create("a"), lambda: files.rename("old", "a")):
        refused(errno.EIO, "", call)
    disk.ended(False)
    new = disk.folder().files().create("new")  # with the descriptor number that the dead process had
    refused(errno.EBADF, "old", lambda: old.append(b"x"))
    refused(errno.EBADF, "old", lambda: old.read(0, 0))
    refused(errno.EBADF, "old", old.sync)
    refused(errno.EBADF, "old", old.close)
    new.append(b"new")
    assert new.read(0, 3) == b"new"


def test_unsynced_data_may_be_lost_with_the_power() -> None:
    lost = 0
    for seed in range(20):
        disk = MemoryDisk(seed)
        files = disk.folder().files()
        with files.create("a") as file:
            file.append(b"durable")
            file.sync()
            files.sync_directory()
            file.append(b"x" * 600)
        files.create("b").close()
        disk.ended(True)
        files = disk.folder().files()
        with files.open("a") as file:
            assert file.read(0, 7) == b"durable"
            lost += file.size == 7 and files.names() == ["a"]
    assert 0 < lost < 20


def test_the_simulation_does_not_take_a_checkpoint_for_the_log() -> None:
    """Bytes that would be a valid write of the log if they stood in a segment."""
    record = struct.pack("<IIIBBHIIQ", 0, 0, 24, 1, 1, 0, 0, 0, 4096) + struct.pack("<QIIII", 4096, 1, 4096, 0, 1)
    world = World(3, 1)
    with world.folder(0).files().create("0000000000000001-0.data") as file:
        file.write(4096, record.ljust(4096, b"\0"))
        file.sync()
    assert not is_sealed(world, 0)
