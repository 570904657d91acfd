"""The side of a store that no reader sees: its bytes, its syncs, the size of each step, and the upkeep of its WAL."""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import sqlite3
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import google_crc32c
import msgspec
import pytest
import zstandard

import paxos
from bare_database import Bare, page
from paxos.sql import database, page_store, protocol
from paxos.sql.page_store import Reader, Store
from paxos.sql.protocol import PAGE, ZEROS, Outcome, following, pack, unpack
from paxos.sql.session import _located

MIB = 1 << 20


def upload(bare: Bare, numbers: range, size: int | None = None) -> None:
    """Sends pages as the first part of a large transaction, and commits it if there is a size."""
    base, old = bare.run("take", 1, 2.0).base, dict(enumerate(bare.pages()))
    packed = pack([(number, old.get(number, ZEROS), page(bare.instance)) for number in numbers])
    assert bare.run("write", 1, base, packed, None, True)[0] == Outcome.DONE
    if size is not None:
        assert bare.run("write", 1, following(base, packed, None), pack([]), size, True)[0] == Outcome.DONE


# -- docs/reference/sql-format.md


def test_the_bytes_are_those_of_the_reference(tmp_path: Path) -> None:
    def head(serving: int, mark: int, *fields: Any) -> list[object]:
        state = struct.pack("<qB", mark, 1) + msgspec.msgpack.encode(fields)
        seen = google_crc32c.value(struct.pack("<QQ24s", *fields[:3]))
        return [(serving, *fields[:3], seen, struct.pack("<I", google_crc32c.value(state)) + state)]

    bare = Bare(tmp_path)
    assert bare.sql("select * from head") == head(0, -1, 0, 0, bytes(24), 0, [], False, None, 0, 0.0, False)
    assert len(bare.machine._store.path.stem) == 16
    bare.machine.paxos.epoch, bare.machine.paxos.steady = 5, 10.0
    base, packed = struct.pack("<Q16x", 5), pack([(0, ZEROS, page(1))])
    assert _located(bare.machine.locate())[1].base == base
    upload(bare, range(1))
    name = base[:8] + hashlib.sha256(base + struct.pack("<q", -1) + packed).digest()[:16]
    line = [(1, 2.0, 40.0, False)]
    assert bare.sql("select * from head") == head(1, 2, 0, 0, base, 2, line, False, (name, 0, 1, 0), 0, 0.0, False)
    bare.run("leave", 1)
    assert bare.machine.marks() == [(2, b"mark"), (3, b"mark")]
    assert [*Outcome] == [0, 1, 2, 3, 4]
    bare.machine.close_files()


def test_the_limits_are_those_of_the_reference(bare: Bare) -> None:
    for owner, seconds in ((1 << 63, 1.0), (1, 0.09), (2, 600.1), ((1 << 63) - 1, 0.1), (3, 600.0)):
        bare.run("take", owner, seconds)
    assert (bare.write_lock.holder, bare.write_lock.queue, protocol.MOST_WAITERS) == ((1 << 63) - 1, (3,), 256)
    changes = [(number, ZEROS, ZEROS) for number in range(241)]
    assert (len(unpack(pack(changes[:240]))), unpack(pack(changes))) == (240, None)
    longest = pack(changes[:1]).ljust(12 + 4 * PAGE)
    assert (len(unpack(longest)), unpack(longest + b" ")) == (1, None)
    for length, text in ((65_536, "ends early"), (65_537, "has a head of")):
        with pytest.raises(ValueError, match=text):
            bare.restore(struct.pack("<I", length))
    with pytest.raises(paxos.StorageError, match="has the format 02"):
        bare.restore(struct.pack("<IB", 1, 2))


def test_a_lack_of_memory_is_no_result(monkeypatch: pytest.MonkeyPatch) -> None:
    failing = Mock(side_effect=zstandard.ZstdError("Allocation error"))
    monkeypatch.setattr(protocol._zstd, "decompressor", Mock(decompress=failing))
    with pytest.raises(MemoryError):
        unpack(pack([]))


# -- large transactions


def test_parts_need_a_holder_and_go_on_in_ascending_order(bare: Bare) -> None:
    onto = bare.write_lock.base
    assert bare.run("write", 1, onto, pack([]), None, True)[0] == Outcome.NO_WRITE_LOCK
    assert not any([bare.run("take", 1, 2.0).busy, bare.run("renew", 1, True).busy, bare.run("take", 2, 2.0).busy])
    assert not any([bare.run("renew", 2, True).busy, bare.run("take", 1, 2.0).busy])
    bare.run("renew", 1, True)
    for packed in (pack([(n, page(n), ZEROS) for n in (0, 1)]), pack([])):
        assert bare.run("write", 1, onto, packed, None, False)[1].busy
        onto = following(onto, packed, None)
        assert bare.run("write", 1, onto, pack([(1, page(1), ZEROS)]), None, False)[0] == Outcome.MISFIT
    assert not bare.run("write", 1, onto, pack([]), 2, True)[1].busy
    assert bare.run("write", 1, onto, pack([]), 2, False)[1].holder == 1  # only a commit hands the lock on
    assert bare.pages() == [ZEROS, ZEROS]


def test_tidying_takes_one_step_in_each_millisecond(bare: Bare, monkeypatch: pytest.MonkeyPatch) -> None:
    def steps() -> int:
        count = 0
        while (due := bare.machine.wake_at()) is not None:
            assert due <= bare.machine.paxos.steady + 0.001
            assert not count or due > bare.machine.paxos.steady
            bare.advance(0.001)
            count += 1
        return count

    for module in (database, page_store):
        monkeypatch.setattr(module, "MOST_PAGES", 2)
    upload(bare, range(2, 9), 9)
    assert steps() == 0
    bare.write(dict.fromkeys(range(9), ZEROS), 9)
    assert (bare.sql("select serving from head"), steps()) == ([(1,)], 0)
    upload(bare, range(4, 11), 11)
    assert steps() == 2  # the commit takes the first step
    for numbers, count in ((range(5), 3), (range(10, 18), 4)):
        upload(bare, numbers)
        bare.run("leave", 1)
        assert steps() == count
    bare.write({}, 4)
    assert steps() == 3


def test_tidying_counts_for_the_work_of_an_instance(bare: Bare) -> None:
    outcomes = [bare.machine.write(1, bare.write_lock.base, pack([]), size, False)[0] for size in (1, 0, 0)]
    assert outcomes == [Outcome.DONE, Outcome.DONE, Outcome.AGAIN]


# -- damage and durability


@pytest.mark.parametrize("damage", ["delete from parts where number = 1", "update parts set data = zeroblob(4096)"])
def test_a_damaged_part_does_not_reach_a_checkpoint(bare: Bare, damage: str) -> None:
    upload(bare, range(2))
    bare.sql(damage)
    with pytest.raises(paxos.DamagedState):
        bare.snapshot()


def test_verify_looks_at_the_head_and_at_one_page_that_exists(bare: Bare) -> None:
    bare.sql(f"update pages set data = x'00', checksum = {protocol.checksum(0, bytes(1))} where number = 0")
    for number in (-1, 1, 2):
        bare.machine.verify(number)
    with pytest.raises(paxos.DamagedState, match="page 0"):
        bare.machine.verify(0)
    bare.sql("update head set size = -1")
    for use in (lambda: bare.machine.verify(-1), lambda: bare.machine.snapshot(io.BytesIO())):
        with pytest.raises(paxos.DamagedState, match="its head"):
            use()


@pytest.mark.parametrize(
    ("damage", "text"),
    [
        ("pragma journal_mode = delete", "no WAL"),
        ("update marks set mark = 1", "no blob"),
        ("pragma writable_schema = on; update sqlite_master set sql = 'create ' || x'ff'", "garbled"),
    ],
)
def test_damage_beside_the_pages_is_named(bare: Bare, damage: str, text: str) -> None:
    bare.machine.close_files()
    with bare.connection() as db:
        db.executescript(damage)
    with pytest.raises(paxos.DamagedState, match=text):
        (bare.reopen(), bare.machine.marks())
    bare.machine.close_files()
    assert len([*bare.folder.iterdir()]) == 1  # an open connection would keep its WAL


def test_a_restore_is_synced_in_steps_and_counts_only_with_its_mark(
    bare: Bare, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect(*arguments: Any, real: Any = sqlite3.connect, **options: Any) -> sqlite3.Connection:
        (db := real(*arguments, **options)).set_trace_callback(done.append)
        return db

    bare.write({2: page(2)}, 3)
    snapshot, done, folders = bare.snapshot(), [], []
    monkeypatch.setattr(page_store, "_DUE", 2)
    monkeypatch.setattr(Store, "keep_wal_short", Mock())  # its thread would add statements
    monkeypatch.setattr(page_store, "sync_all", lambda each: folders.append([name[-3:] for name in os.listdir(each)]))
    monkeypatch.setattr(sqlite3, "connect", connect)
    bare.machine.restore(io.BytesIO(snapshot))
    assert " ".join(each[:6] for each in done if each[:6] in ("insert", "commit")) == " ".join(
        ["insert insert commit"] * 2
    )
    assert (folders, done.count("pragma fullfsync = on")) == ([[".db"]], 3)
    with pytest.raises(paxos.DamagedState, match="no marks"):
        bare.machine.marks()
    for step, syncs in ((bare.commit, 1), (bare.commit, 0), (bare.reopen, 0), (bare.commit, 0)):
        done.clear()
        step()
        assert done.count("pragma wal_checkpoint(full)") == syncs
    assert not [each for each in done if "pages" in each]
    done.clear()
    bare.machine.commit_instance(bare.instance + 1, b"mark", bare.instance - 1)
    bare.machine.locate()
    bare.machine._store.commit(bare.machine._state.head())
    assert [each.split()[0] for each in done] == ["begin", "replace", "update", "commit"]
    done.clear()
    bare.snapshot()
    assert sum("from pages" in each or "from parts" in each for each in done) == 1


def test_a_close_discards_a_part_of_an_instance(bare: Bare, caplog: pytest.LogCaptureFixture) -> None:
    bare.machine.write(1, bare.write_lock.base, pack([(0, page(0), ZEROS)]), 2, False)
    store = bare.machine._store
    bare.machine.close_files()
    assert (store.wal_size(), bare.write_lock.size) == (0, 0)
    assert (bare.sql("select serving from head"), bare.pages()) == ([(0,)], [page(0), page(1)])
    bare.reopen()
    bare.machine._store.run("pragma query_only = on")
    with pytest.raises(sqlite3.OperationalError, match="in the store"):
        bare.commit()
    bare.machine.close_files()
    assert "stale readers cannot be told" in caplog.text


# -- the WAL


class Wal:
    """Plays SQLite and the threads for a store. The work of a thread happens when somebody joins it."""

    def __init__(self, store: Store, patch: pytest.MonkeyPatch) -> None:
        self.store, self.size = store, 0
        #: What SQLite says after a copy: whether it was busy, the pages in the WAL, and the copied ones.
        self.answer: tuple[int, int, int] | Exception = 0, 0, 0
        self.done: list[str] = []
        self.threads: list[Callable[[], None]] = []
        patch.setattr(Reader, "run", self._run)
        patch.setattr(store, "wal_size", lambda: self.size)
        patch.setattr(page_store, "sync_data", lambda _: self.done.append("sync"))
        patch.setattr(page_store, "threading", SimpleNamespace(Thread=self._thread))

    def _run(self, statement: str, *arguments: object) -> list[object]:
        if statement.startswith("pragma"):
            self.done.append(statement.removeprefix("pragma "))
        if "checkpoint" in statement and isinstance(self.answer, Exception):
            raise self.answer
        return [self.answer]

    def _thread(self, target: Callable[[], None], name: str, daemon: bool) -> object:
        assert daemon
        return SimpleNamespace(
            start=lambda: self.threads.append(target), is_alive=lambda: target in self.threads, join=self.join
        )

    def join(self) -> None:
        while self.threads:
            self.threads.pop()()

    def write(self, pages: int) -> None:
        self.store.put([(0, 0, b"")] * pages, 1, apart=False, merging=False)

    def after(self, pages: int, *, quiet: bool = True) -> list[str]:
        """Returns what the store does after it has written so many more pages."""
        self.done = []
        self.write(pages)
        self.store.keep_wal_short(quiet=quiet)
        self.join()
        return self.done


COPY = ["synchronous = normal", "sync", "wal_checkpoint(passive)", "sync"]
REST = ["busy_timeout = 10", "wal_checkpoint(restart)", "busy_timeout = 10000"]


@pytest.fixture
def wal(bare: Bare) -> Iterator[Wal]:
    bare.reopen()
    assert bare.machine._store.run("pragma busy_timeout") == [(10_000,)]
    with pytest.MonkeyPatch.context() as patch:
        yield Wal(bare.machine._store, patch)


def test_a_thread_copies_most_of_the_wal_and_the_writer_the_rest_at_a_quiet_moment(wal: Wal, bare: Bare) -> None:
    descriptors = set()
    for _ in range(2):
        wal.store.tidy(2, False)  # 240 pages
        wal.store.mark(9, bytes(2 * PAGE), 0)  # 5 pages
        assert [wal.after(1754), wal.after(1), wal.after(1000, quiet=False)] == [[], COPY, []]
        with wal.store._copying:
            assert wal.after(0) == []
        assert wal.after(0) == REST
        descriptors.add(wal.store._descriptor)
    wal.write(2000)
    for _ in range(2):
        wal.store.keep_wal_short(quiet=True)
    assert len(wal.threads) == len(descriptors) == 1
    bare.machine.close_files()
    assert not wal.threads
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(*descriptors)


def test_the_writer_copies_more_if_the_thread_does_not_catch_up(wal: Wal) -> None:
    for _ in range(2):
        assert [wal.after(pages) for pages in (2000, 1001, 1001, 1001, 1001, 2001, 2000)] == [COPY] * 6 + [REST]


def test_readers_that_hold_the_wal_are_counted_and_cause_pauses(wal: Wal) -> None:
    for held, wal.answer in enumerate([(1, 0, 0), (0, 1501, 500)], 1):
        assert [wal.after(1999), wal.after(1), wal.store.held] == [[], COPY, held]
    wal.answer = 0, 1500, 500
    assert wal.after(2000) == COPY
    wal.answer = 1, 0, 0
    assert [wal.after(0), wal.after(249), wal.store.held] == [REST, [], 3]
    wal.answer = 0, 0, 0
    assert [wal.after(1), wal.after(0), wal.store.held] == [COPY, REST, 0]


@pytest.mark.parametrize("on_the_thread", [False, True])
def test_a_failed_copy_fails_the_next_instance(wal: Wal, bare: Bare, on_the_thread: bool) -> None:
    wal.write(2000) if on_the_thread else wal.after(2000)
    wal.answer = sqlite3.OperationalError("disk I/O error")
    wal.after(0)
    with pytest.raises(sqlite3.OperationalError, match="disk I/O error"):
        bare.commit()


def test_a_moment_is_quiet_before_a_read_or_after_four_instances_without_one(bare: Bare) -> None:
    moments = []
    bare.machine._store.keep_wal_short = lambda quiet: moments.append(quiet)
    for step in [bare.machine.locate] * 2 + [bare.commit] * 4:
        step()
    assert moments == [True, False, False, False, True]


def test_a_long_wal_is_cut_only_while_the_writes_are_few(wal: Wal) -> None:
    def limit(mebibytes: int) -> str:
        return f"journal_size_limit = {mebibytes * MIB}"

    def rests() -> Iterator[bool]:
        """Each step is a rest of the thread."""
        copy, cut = COPY[1:], "user_version = 0"
        for size, pages, inside, busy, expected in (
            (100, 250, False, 0, []),
            (100, 249, False, 0, [*copy, *REST, limit(68), cut]),
            (68, 0, True, 0, copy),
            (68, 0, False, 1, copy),
            (36, 0, False, 0, [*copy, *REST, limit(32), cut]),
        ):
            wal.size, wal.answer, wal.done = size * MIB, (busy, 0, 0), []
            wal.store._db.execute("begin") if inside else wal.store._db.rollback()
            wal.write(pages)
            yield False
            assert wal.done == expected
        wal.size = 32 * MIB
        yield False

    wal.size = 32 * MIB
    assert wal.after(2000) == COPY
    wal.size, wal.store._closing = 100 * MIB, Mock(wait=Mock(side_effect=rests()))
    for _ in range(2):
        wal.store.keep_wal_short(quiet=False)
    assert (wal.done[-1], len(wal.threads)) == (limit(68), 1)
    wal.join()
    assert wal.store._failure is None
    assert [call.args[0] for call in wal.store._closing.wait.mock_calls] == [0.1, 1, 0.1, 1, 1, 0.1]
    wal.size, wal.store._closing = 100 * MIB, Mock()
    wal.store.keep_wal_short(quiet=False)
    assert len(wal.threads) == 1
    wal.join()


def test_only_a_long_wal_that_nothing_but_readers_explains_gives_a_warning(bare: Bare) -> None:
    def warns(size: int, held: int = 10) -> bool:
        store.wal_size, store.held = lambda: size, held
        with contextlib.ExitStack() as stack:
            stack.callback(delattr, store, "wal_size")
            return bare.machine.local_status()[1] is not None

    store, long = bare.machine._store, 256 * MIB
    assert bare.machine.local_status()[0]["database_bytes"] == 2 * PAGE
    assert [warns(long), warns(long + 1, 9), warns(long + 1)] == [False, False, True]
    bare.snapshot()
    assert store.held == 0
    upload(bare, range(1, 4))
    for _ in range(2):
        assert [warns(0), warns(long + 9 * PAGE), warns(long + 9 * PAGE + 1)] == [False, False, True]
        bare.run("leave", 1)
    bare.advance(1)
    assert [warns(long + 1), warns(0), warns(long + 1)] == [False, False, True]
