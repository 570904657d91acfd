"""Tests of the power-loss library itself, with small programs: which changes it keeps, and which it undoes."""

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

import shim

pytestmark = pytest.mark.slow


class Box:
    """A directory under the shim. Python programs run in it and end by ``kill -9``."""

    def __init__(self, library: Path, base: Path) -> None:
        self.library = library
        self.data = base / "data"
        self.state = base / "state"
        self.trace = base / "trace"
        self.data.mkdir()
        self.state.mkdir()

    def run(self, code: str, *, lie: bool = False, direct: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs ``code`` in the directory. Its helper ``put(path, text, flags)`` writes through a new descriptor."""
        prelude = (
            "import os, signal\n"
            "def put(path, text, flags=0, offset=None):\n"
            "    fd = os.open(path, os.O_RDWR | os.O_CREAT | flags)\n"
            "    os.write(fd, text) if offset is None else os.pwrite(fd, text, offset)\n"
            "    return fd\n"
            "def sync(path):\n"
            "    fd = os.open(path, os.O_RDONLY); os.fsync(fd); os.close(fd)\n"
        )
        env = dict(
            os.environ,
            **shim.environment(
                self.library,
                self.data,
                state=self.state,
                trace=self.trace,
                lie=lie,
                direct=direct,
                full=self.data.parent / "full",
                hang=self.data.parent / "hang",
            ),
        )
        script = prelude + code + "\nos.kill(os.getpid(), signal.SIGKILL)\n"
        command = [sys.executable, "-I", "-S", "-c", script]  # starts ten times as fast without installed packages
        return subprocess.run(command, cwd=self.data, env=env, capture_output=True, text=True, check=False)

    def lose(self, code: str, *, lie: bool = False, seed: int | None = None) -> shim.Loss:
        run = self.run(code, lie=lie)
        assert run.returncode == -signal.SIGKILL, run.stderr
        return shim.power_loss(self.data, self.state, seed)

    def names(self) -> list[str]:
        return sorted(path.name for path in self.data.iterdir())


@pytest.fixture
def box(shim_library: Path, tmp_path: Path) -> Box:
    return Box(shim_library, tmp_path)


@pytest.mark.long
def test_an_unsynced_write_is_lost(box: Box) -> None:
    (box.data / "a").write_bytes(b"old old old")
    loss = box.lose("put('a', b'new')")
    assert (box.data / "a").read_bytes() == b"old old old"
    assert loss.undone == 1


@pytest.mark.parametrize("call", ["fsync", "fdatasync"])
def test_a_synced_write_is_kept_and_a_later_one_is_lost(box: Box, call: str) -> None:
    (box.data / "a").write_bytes(b"..........")
    box.lose(f"fd = put('a', b'AAA'); os.{call}(fd); os.pwrite(fd, b'BBB', 1); os.pwrite(fd, b'CCC', 20)")
    assert (box.data / "a").read_bytes() == b"AAA......."


@pytest.mark.parametrize("flag", ["O_DSYNC", "O_SYNC"])
def test_a_write_through_a_synchronous_descriptor_is_kept(box: Box, flag: str) -> None:
    (box.data / "a").write_bytes(b"..........")
    box.lose(f"put('a', b'AAA', os.{flag}); put('a', b'BBB', 0, 5)")
    assert (box.data / "a").read_bytes() == b"AAA......."


def test_a_durable_write_over_an_unsynced_one_is_kept(box: Box) -> None:
    (box.data / "a").write_bytes(b"..........")
    box.lose("put('a', b'xxxxxx'); put('a', b'DD', os.O_DSYNC, 2)")
    assert (box.data / "a").read_bytes() == b"..DD......"


def test_vectored_writes_are_kept_only_if_synchronous(box: Box) -> None:
    (box.data / "a").write_bytes(b"." * 12)
    box.lose(
        "fd = put('a', b'')\n"
        # The module os of conda's Pythons has no flags for pwritev. RWF_DSYNC is 2.
        "from ctypes import CDLL, c_char_p, c_long\n"
        "assert CDLL(None).pwritev2(fd, (c_char_p * 4)(b'AA', 2, b'BB', 2), 2, c_long(0), 2) == 4\n"
        "os.pwritev(fd, [b'xx', b'yy'], 4)\n"
        "os.lseek(fd, 8, 0); os.writev(fd, [b'z', b'z'])"
    )
    assert (box.data / "a").read_bytes() == b"AABB........"


def test_a_direct_write_is_kept_only_if_synchronous(box: Box) -> None:
    (box.data / "a").write_bytes(b"." * 8192)
    box.lose(
        "import mmap\n"
        "m = mmap.mmap(-1, 4096); m.write(b'A' * 4096)\n"
        "fd = os.open('a', os.O_WRONLY | os.O_DIRECT | os.O_DSYNC); os.pwrite(fd, m, 0)\n"
        "fd = os.open('a', os.O_WRONLY | os.O_DIRECT); os.pwrite(fd, m, 4096)\n"
    )
    assert (box.data / "a").read_bytes() == b"A" * 4096 + b"." * 4096


def test_direct_io_can_be_refused(box: Box) -> None:
    run = box.run("os.open('a', os.O_RDWR | os.O_CREAT | os.O_DIRECT)", direct=False)
    assert "Invalid argument" in run.stderr


def test_a_sync_does_not_cover_another_file(box: Box) -> None:
    (box.data / "a").write_bytes(b"old")
    (box.data / "b").write_bytes(b"old")
    box.lose("fd = put('a', b'new'); put('b', b'new'); os.fsync(fd)")
    assert (box.data / "a").read_bytes() == b"new"
    assert (box.data / "b").read_bytes() == b"old"


def test_a_new_file_is_kept_only_after_a_sync_of_its_directory(box: Box) -> None:
    box.lose("fd = put('a', b'AAA'); os.fsync(fd); sync('.'); fd = put('b', b'BBB'); os.fsync(fd)")
    assert box.names() == ["a"]
    assert (box.data / "a").read_bytes() == b"AAA"


def test_a_durable_directory_entry_does_not_keep_file_data(box: Box) -> None:
    box.lose("put('a', b'AAA'); sync('.')")
    assert (box.data / "a").read_bytes() == b""


def test_an_unsynced_rename_is_undone_and_restores_the_replaced_file(box: Box) -> None:
    (box.data / "a").write_bytes(b"first")
    box.lose("fd = put('t', b'second'); os.fsync(fd); sync('.'); os.rename('t', 'a')")
    assert box.names() == ["a", "t"]
    assert (box.data / "a").read_bytes() == b"first"
    assert (box.data / "t").read_bytes() == b"second"


def test_a_synced_rename_is_kept(box: Box) -> None:
    (box.data / "a").write_bytes(b"first")
    box.lose("fd = put('t', b'second'); os.fsync(fd); os.replace('t', 'a'); sync('.')")
    assert box.names() == ["a"]
    assert (box.data / "a").read_bytes() == b"second"


def test_an_unsynced_unlink_is_undone(box: Box) -> None:
    (box.data / "a").write_bytes(b"kept")
    (box.data / "b").write_bytes(b"gone")
    box.lose("os.unlink('b'); sync('.'); os.unlink('a')")
    assert box.names() == ["a"]
    assert (box.data / "a").read_bytes() == b"kept"


def test_an_unsynced_directory_is_lost(box: Box) -> None:
    box.lose("os.mkdir('d'); sync('.'); os.mkdir('e'); fd = put('d/x', b'X'); os.fsync(fd)")
    assert box.names() == ["d"]
    assert list((box.data / "d").iterdir()) == []


def test_a_removed_directory_returns_with_its_files(box: Box) -> None:
    (box.data / "d").mkdir()
    (box.data / "d" / "x").write_bytes(b"X")
    box.lose("os.unlink('d/x'); os.rmdir('d')")
    assert (box.data / "d" / "x").read_bytes() == b"X"


@pytest.mark.parametrize(
    "change",
    [
        "os.ftruncate(fd, 2)",
        "os.ftruncate(fd, 50)",
        "os.truncate('a', 3)",
        "os.posix_fallocate(fd, 0, 100)",
        "open('a', 'wb').write(b'q')",
        "open('a', 'ab').write(b'q')",
    ],
)
def test_unsynced_changes_of_size_are_undone(box: Box, change: str) -> None:
    (box.data / "a").write_bytes(b"0123456789")
    loss = box.lose(f"fd = os.open('a', os.O_RDWR)\n{change}")
    assert (box.data / "a").read_bytes() == b"0123456789"
    assert loss.undone >= 1
    box.lose(f"fd = os.open('a', os.O_RDWR)\n{change}\nos.fsync(fd)")
    assert (box.data / "a").read_bytes() != b"0123456789"


def test_failed_calls_are_not_undone(box: Box) -> None:
    (box.data / "a").write_bytes(b"A")
    loss = box.lose(
        "import contextlib\n"
        "fd = os.open('a', os.O_RDONLY)\n"
        "calls = [lambda: os.write(fd, b'x'), lambda: os.rename('no', 'b')]\n"
        "calls += [lambda: os.unlink('no'), lambda: os.mkdir('a')]\n"
        "for call in calls:\n"
        "    with contextlib.suppress(OSError): call()\n"
    )
    assert loss.undone == 0
    assert box.names() == ["a"]


def test_a_sync_covers_unsynced_writes_of_an_earlier_process(box: Box) -> None:
    """A kill without a power loss keeps the page cache. A later sync by another process covers these writes, too."""
    (box.data / "a").write_bytes(b"....")
    box.run("put('a', b'A')")
    box.lose("fd = put('a', b'B', 0, 1); os.fsync(fd); os.pwrite(fd, b'C', 2)")
    assert (box.data / "a").read_bytes() == b"AB.."


def test_each_power_loss_undoes_only_writes_since_the_last_one(box: Box) -> None:
    (box.data / "a").write_bytes(b"....")
    box.lose("put('a', b'A')")
    box.lose("put('a', b'B', os.O_DSYNC, 1)")
    assert (box.data / "a").read_bytes() == b".B.."


def test_torn_writes_keep_some_sectors(box: Box) -> None:
    sectors = 16
    seen = set()
    for seed in range(9):
        (box.data / "a").write_bytes(b"." * sectors * 512)
        box.lose(f"put('a', b'N' * 512 * {sectors})", seed=seed)
        content = (box.data / "a").read_bytes()
        parts = [content[i * 512 : (i + 1) * 512] for i in range(sectors)]
        assert all(part in (b"." * 512, b"N" * 512) for part in parts)
        seen.add(sum(part[:1] == b"N" for part in parts))
    assert {0, sectors} < seen, "complete, lost and torn writes must all occur"


def test_a_renamed_directory_returns_without_its_unsynced_writes(box: Box) -> None:
    box.lose(
        "os.mkdir('d'); fd = put('d/a', b'old'); os.fsync(fd); sync('d'); sync('.')\n"
        "os.pwrite(fd, b'new', 0); os.rename('d', 'e')"
    )
    assert (box.data / "d/a").read_bytes() == b"old"


def test_an_undo_record_that_a_kill_has_cut_off_hides_no_later_one(box: Box) -> None:
    box.run("os.fsync(put('a', b'A' * 9000)); sync('.')")
    box.run("put('a', b'A' * 9000)")
    os.truncate(box.state / "undo", (box.state / "undo").stat().st_size - 5000)
    box.lose("put('a', b'new')")
    assert (box.data / "a").read_bytes() == b"A" * 9000


def test_sqlite_loses_the_commits_after_the_last_sync_of_its_wal(box: Box) -> None:
    box.lose(
        "import sqlite3; db = sqlite3.connect('db', isolation_level=None)\n"
        "db.executescript('pragma journal_mode=wal; create table t (n); insert into t values (1)')\n"
        "db.executescript('pragma synchronous=normal; insert into t values (2)')"
    )
    with contextlib.closing(sqlite3.connect(box.data / "db")) as db:
        assert db.execute("select n from t").fetchall() == [(1,)]


def test_a_lying_disk_keeps_nothing(box: Box) -> None:
    (box.data / "a").write_bytes(b"....")
    box.lose("fd = put('a', b'A', os.O_DSYNC); os.fsync(fd); sync('.')", lie=True)
    assert (box.data / "a").read_bytes() == b"...."


@pytest.mark.parametrize(
    "code",
    [
        "import mmap; fd = put('a', b'x' * 10); mmap.mmap(fd, 10)",
        "fd = put('a', b'x' * 10); os.sendfile(os.open('b', os.O_RDWR | os.O_CREAT), fd, 0, 10)",
        "os.sync()",
    ],
)
def test_calls_that_cannot_be_undone_abort_the_process(box: Box, code: str) -> None:
    run = box.run(code)
    assert run.returncode == -signal.SIGABRT
    assert "shim: " in run.stderr


def test_the_trace_keeps_the_order_of_calls(box: Box) -> None:
    run = box.run(
        "import socket\n"
        "a, b = socket.socketpair()\n"
        "fd = put('a', b'one', os.O_DSYNC)\n"
        "a.send(b'two')\n"
        "os.fsync(fd)\n"
        "a.sendmsg([b'th', b'ree'])\n"
        "print(os.getpid(), flush=True)\n"
    )
    events = shim.read_trace(box.trace, int(run.stdout))
    assert [event.kind for event in events] == ["wb", "we", "tb", "te", "sb", "se", "tb", "te"]
    assert [event.data for event in events if event.kind in ("wb", "tb")] == [b"one", b"two", b"three"]
    assert [event.size for event in events] == [3, 3, 3, 3, 0, 0, 5, 5]
    assert events[0].durable
    assert [event.time for event in events] == sorted(event.time for event in events)
    assert len({event.ino for event in events if event.kind[0] == "t"}) == 1


def test_a_full_disk_refuses_writes_that_need_room(box: Box) -> None:
    (box.data / "a").write_bytes(b"....")
    run = box.run(
        "import errno, pathlib\n"
        "def refused(call):\n"
        "    try: call()\n"
        "    except OSError as error: return error.errno == errno.ENOSPC\n"
        "    return False\n"
        "full = pathlib.Path('../full')\n"
        "full.touch()\n"
        "fd = os.open('a', os.O_RDWR | os.O_CREAT)\n"
        "seen = [refused(lambda: os.pwrite(fd, b'AA', 3)), refused(lambda: os.open('b', os.O_RDWR | os.O_CREAT))]\n"
        "os.pwrite(fd, b'AA', 2); os.rename('a', 'c')\n"
        "full.unlink()\n"
        "os.pwrite(fd, b'AA', 4); put('b', b'B')\n"
        "print(seen, flush=True)\n"
    )
    assert run.stdout == "[True, True]\n", run.stderr
    assert (box.data / "c").read_bytes() == b"..AAAA"


def test_a_hanging_disk_continues_when_it_is_released(box: Box) -> None:
    run = box.run(
        "import pathlib, threading\n"
        "hang = pathlib.Path('../hang')\n"
        "fd = put('a', b'1')\n"
        "hang.touch()\n"
        "done = []\n"
        "def work(): os.pwrite(fd, b'2', 0); done.append(hang.exists()); os.fsync(fd)\n"
        "thread = threading.Thread(target=work); thread.start()\n"
        "thread.join(0.1); print(thread.is_alive(), done)\n"
        "hang.unlink(); thread.join(); print(done, flush=True)\n"
    )
    assert run.stdout == "True []\n[False]\n", run.stderr
