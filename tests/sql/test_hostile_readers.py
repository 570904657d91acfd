"""A reader needs only the right to read. Its pins must neither fill the disk nor hold up the node (rule 59)."""

import contextlib
import fcntl
import io
import os
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

import paxos
from bare_database import Bare, page
from paxos.sql import Unavailable, _tree
from paxos.sql.page_store import PageReader
from paxos.sql.protocol import PAGE_BYTES, pack
from paxos.syscalls import share_byte
from sql_site import Site

pytestmark = pytest.mark.slow

RESERVE = 8192  # slots
SIZE = 200  # pages


@contextlib.contextmanager
def opened(path: Path | str) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def rewrite(bare: Bare, seed: int, size: int = SIZE) -> None:
    """Gives each page other bytes, and is quicker than ``Bare.write``."""
    store = bare.machine._store
    for first in range(0, size, SIZE):
        store.put(range(first, first + SIZE), page(seed) * SIZE, upload=False)
    bare.commit()


def pin_newest(descriptor: int) -> None:
    share_byte(descriptor, int.from_bytes(os.pread(descriptor, 8, 0), "little"), True)


def test_pins_hold_a_bounded_room_and_the_oldest_lose_it(bare: Bare) -> None:
    with opened(bare.path) as hostile, contextlib.ExitStack() as stack:
        readers = []
        for seed in range(120):
            rewrite(bare, seed)
            reader = stack.enter_context(contextlib.closing(PageReader(bare.path)))
            readers.append((reader, reader.look()[3], page(seed) * SIZE))
            pin_newest(hostile)
        assert bare.path.stat().st_size < (RESERVE + 10 * SIZE) * PAGE_BYTES
        assert all(reader.read(root, 0, SIZE) == pages for reader, root, pages in readers[-36:])
        with pytest.raises(paxos.CorruptState):
            readers[1][0].read(readers[1][1], 0, SIZE)


def test_the_pins_of_the_node_outlast_all_others(bare: Bare) -> None:
    bare.write({n: page(n) for n in range(SIZE)}, SIZE)
    expected, write = bare.snapshot(), bare.machine.snapshot(written := io.BytesIO())
    with opened(bare.path) as hostile:
        for seed in range(70):
            rewrite(bare, seed)
            pin_newest(hostile)
            if seed == 1:
                bare.machine._store.sync()  # the durable head would keep the pages, too
        write()
    assert written.getvalue() == expected


@pytest.mark.long
def test_one_reader_keeps_a_large_database_that_shrinks_and_changes(bare: Bare) -> None:
    size = 60 * SIZE
    rewrite(bare, 1, size)
    with contextlib.closing(PageReader(bare.path)) as reader:
        root = reader.look()[3]
        bare.machine.write(1, bare.write_lock.base, pack([]), 1, False)
        for seed in range(2, 60):
            rewrite(bare, seed)
            bare.machine._store.sync()
        assert bare.machine._store.pages[2] == SIZE
        assert reader.read(root, 0, size) == page(1) * size


@pytest.mark.linux_calls
def test_a_flood_of_locks_costs_a_commit_few_calls(bare: Bare, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, find_lock = [], _tree.find_lock  # type: ignore[attr-defined]
    monkeypatch.setattr(_tree, "find_lock", lambda *arguments: calls.append(1) or find_lock(*arguments))
    monkeypatch.setattr(_tree, "thread_time", lambda: len(calls) * 0.001)
    for _ in range(100):
        bare.commit()
    with opened(bare.path) as hostile:
        fcntl.fcntl(hostile, fcntl.F_OFD_SETLK, struct.pack("hhqqi0q", fcntl.F_RDLCK, 0, 0, 0, 0))
        for number in range(10_000, 0, -2):  # each hole makes another lock
            share_byte(hostile, number, False)
        for seed in range(200):
            bare.write({0: page(seed)}, 2)
        assert 0 < len(calls) <= 21
        monkeypatch.setattr(_tree, "thread_time", lambda: 0.0)
        with contextlib.closing(PageReader(bare.path)) as reader:
            assert reader.pins(10_000) == [*range(9999, 7999, -2)]


@pytest.mark.long
def test_a_reader_that_has_lost_its_pages_is_told_so_and_causes_no_repair(site: Site) -> None:
    writer, reader = site.connect(), site.connect(1)
    writer.executescript("create table t (data); insert into t values (zeroblob(2000000))")
    path = site.session().locate(False).path
    reader.execute("begin")
    reader.execute("select count(*) from sqlite_master").fetchall()
    with opened(path) as hostile:
        for seed in range(1, 30):
            writer.execute("update t set data = ?", [bytes([seed]) * 2000000])
            pin_newest(hostile)
    with pytest.raises(Unavailable, match="read transaction is too old"):
        reader.execute("select data from t").fetchall()
    reader.rollback()
    assert reader.execute("select data from t").fetchall() == [(bytes([29]) * 2000000,)]
    assert (site.session().locate(False).path, site.alarms) == (path, [])
