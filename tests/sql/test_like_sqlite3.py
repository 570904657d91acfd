"""What CPython's tests of ``sqlite3`` miss: pragmas, classes of the program, failed commits and forks."""

import contextlib
import copy
import functools
import inspect
import os
import signal
import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import paxos.sql
from nodes import DEADLINE
from paxos.sql import NotCommitted
from paxos.sql.session import SqlSession
from sql_site import Site, in_child

pytestmark = pytest.mark.slow

Connect = Callable[[], sqlite3.Connection]
ROWS = [(1,), (2,), (3,)]
TABLE = "create table t (v); insert into t values (1), (2), (3); create table b (v); insert into b values (x'61')"


def table(site: Site, **options: Any) -> paxos.sql.Connection:
    (db := site.connect(**options)).executescript(TABLE)
    return db


def rows(db: sqlite3.Connection, query: str = "select v from t") -> list[Any]:
    return db.execute(query).fetchall()


# -- the same as with a plain file


def pragmas(connect: Connect) -> object:
    db, found = connect(), []
    modes = [f"journal_mode{asked}" for mode in ("=off", "=WAL", "=nonsense", "='delete'") for asked in (mode, "")]
    for pragma in (*modes, "locking_mode=normal", "locking_mode", "page_size=512", "page_size", "mmap_size=0"):
        cursor = db.execute(f"pragma {pragma}")
        found.append((pragma, cursor.description, cursor.fetchall()))
    db.executescript("pragma main.journal_mode = truncate")
    return found, rows(db, "select * from pragma_journal_mode"), rows(db, "with n(wal) as (select 1) select * from n")


def data_versions(connect: Connect) -> object:
    db, other = connect(), connect()
    versions = rows(db, "pragma data_version")
    for each, sql in [(db, "select 1"), (db, "update t set v = 4"), (other, "update t set v = 5"), (other, "select 1")]:
        rows(each, sql)
        versions += rows(db, "pragma data_version")
    return [versions.index(version) for version in versions]


def types(connect: Connect) -> object:
    db = connect()
    with db.blobopen("b", "v", 1) as blob:
        for wrong in type(db).commit, lambda: copy.copy(blob), lambda: iter(blob):
            with pytest.raises(TypeError):
                wrong()
        methods = db.backup, db.create_function, db.executescript, db.cursor().fetchone, blob.seek
        return isinstance(blob, sqlite3.Blob), [inspect.signature(method) for method in methods]


@pytest.mark.parametrize("look", [pragmas, data_versions, types])
def test_a_program_sees_the_same(site: Site, tmp_path: Path, look: Callable[[Connect], object]) -> None:
    def plain() -> sqlite3.Connection:
        return site.closing(sqlite3.connect(tmp_path / "plain", isolation_level=None))

    for connect in plain, site.connect:
        connect().executescript(TABLE)
    assert look(site.connect) == look(plain)


class Own(sqlite3.Connection):
    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        sqlite3.Connection.__init__(self, *arguments, **keywords)
        self._close = self._runners = self._arguments = self._definitions = "of the program"


class OwnCursor(sqlite3.Cursor): ...


@pytest.mark.parametrize("factory", [Own, functools.partial(Own)])
def test_classes_of_the_program_get_our_errors(site: Site, factory: object) -> None:
    db = table(site, factory=factory, check_same_thread=False)
    assert repr(type(db)) == repr(Own)
    assert db.submit(rows).result() == ROWS
    site.fail_commits()
    for cursor in db.cursor(), db.cursor(lambda db: OwnCursor(db)):
        with pytest.raises(NotCommitted):
            cursor.execute("delete from t")


# -- after a failed commit

CHANGES = (
    "begin; update t set v = -v; update b set v = x'62'; create table lost (v); pragma user_version = 7;"
    "insert into t values (-4)"
)
QUERIES = (
    *(f"pragma {name}" for name in ("user_version", "schema_version", "page_count", "table_info(lost)")),
    *(f"select * from {name}" for name in ("sqlite_master", "t", "b", "seen")),
)
WATCH = "create temp table seen (v); create temp trigger g after insert on t begin insert into seen values (1); end"


@pytest.mark.parametrize("end", ["commit", "statement", "finalizer", "base class"])
@pytest.mark.parametrize(
    "query", ["select v from t", "select v from t order by v", "select * from seen, (values (1), (2))"]
)
def test_nothing_shows_a_failed_commit(site: Site, query: str, end: str) -> None:
    db = table(site)
    db.executescript(f"{WATCH}; insert into seen values (0)")
    before, finished = [rows(db, each) for each in QUERIES], db.execute("select 1 where 0")
    db.executescript(CHANGES if end in ("commit", "base class") else "")
    (closed := db.cursor()).close()
    cursor, blob = db.execute(query), db.blobopen("b", "v", 1, readonly=True)
    with pytest.MonkeyPatch.context() as site.patch:
        site.fail_commits()
        if end == "finalizer":
            db.execute("insert into t values (-4), (-5) returning v")
        ends = {"commit": db.commit, "base class": functools.partial(sqlite3.Connection.commit, db)}
        with pytest.raises(sqlite3.Error, match=r"the test says so|disk I/O"):
            ends.get(end, lambda: db.execute("insert into t values (-4)"))()
    assert [rows(db, each) for each in QUERIES] == before
    for fetch in cursor.fetchone, cursor.fetchmany, cursor.fetchall, cursor.__next__:
        with pytest.raises(sqlite3.OperationalError, match="had rows left"):
            fetch()
    for read in blob.read, closed.fetchone:
        with pytest.raises(sqlite3.ProgrammingError, match="closed"):
            read()
    assert finished.fetchall() == []
    assert cursor.execute("update t set v = v + 1 returning v - 1").fetchall() == ROWS


@pytest.mark.parametrize("factory", [sqlite3.Connection, paxos.sql.Connection])
def test_a_plain_cursor_does_not_show_a_failed_commit(site: Site, factory: type[sqlite3.Connection]) -> None:
    table(site)
    db = site.closing(sqlite3.connect(site.uri(), uri=True, factory=factory))
    db.executescript(CHANGES)
    cursor = sqlite3.Cursor(db).execute("select v from t")
    site.fail_commits()
    for call in db.commit, lambda: rows(db, "pragma user_version"), cursor.fetchone:
        with pytest.raises(sqlite3.OperationalError):
            call()
    assert rows(db) == ROWS


# -- forks


@pytest.mark.parametrize("place", ["function", "commit"])
def test_a_child_does_not_wait_for_a_thread_of_its_parent(site: Site, place: str) -> None:
    def wait() -> int:
        if os.getpid() == parent:
            inside.set()
            assert done.wait(DEADLINE)
        return 4

    def child() -> None:
        for call in lambda: rows(db), db.rollback, readers[0].fetchone, readers[1].read, lambda: db.submit(rows):
            with pytest.raises(sqlite3.ProgrammingError, match="during a fork"):
                call()
        readers.clear()
        db.close()
        assert rows(site.connect()) == ROWS

    db, commit, parent = table(site, check_same_thread=False), SqlSession.commit, os.getpid()
    inside, done = threading.Event(), threading.Event()
    readers: list[Any] = [db.execute("select v from t"), db.blobopen("b", "v", 1, readonly=True)]
    db.create_function("four", 0, wait if place == "function" else lambda: 4)
    site.patch.setattr(SqlSession, "commit", lambda *given: wait() and commit(*given))
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(db.execute, "insert into t values (four())")
        try:
            assert inside.wait(DEADLINE)
            in_child(child)
        finally:
            done.set()
        writing.result()
    assert rows(site.connect()) == [*ROWS, (4,)]


def test_a_child_cannot_change_the_savepoint_of_its_parent(site: Site) -> None:
    """The journal of a savepoint is a temporary file, and the child has its descriptor."""

    def child() -> None:
        os.read(pipe[0], 1)
        with contextlib.suppress(sqlite3.Error):
            db.execute("update u set v = upper(v) where rowid between 41 and 60")

    def parent() -> None:
        db.execute("update u set v = upper(v) where rowid > 60")
        os.write(pipe[1], b".")

    db, pipe = site.connect(), os.pipe()
    db.executescript("begin; create table u (v)")
    db.executemany("insert into u values (?)", [(f"a{number}" * 1000,) for number in range(10, 90)])
    before = rows(db, "select v from u")
    db.execute("savepoint s")
    db.execute("update u set v = upper(v) where rowid <= 40")
    in_child(child, meanwhile=parent)
    for descriptor in pipe:
        os.close(descriptor)
    db.execute("rollback to s")
    db.commit()
    assert rows(site.connect(), "select v from u") == before


@pytest.mark.parametrize("end", ["close", "rollback", "drop", "kill"])
def test_the_end_of_a_child_leaves_the_transaction_of_its_parent(site: Site, end: str) -> None:
    def child() -> None:
        if end == "kill":
            if not (grandchild := os.fork()):
                os.kill(os.getpid(), signal.SIGKILL)
            os.waitpid(grandchild, 0)
        elif end != "drop":
            getattr(db, end)()
        readers.clear()
        paxos.sql.disconnect()

    db = table(site)
    assert db.submit(rows).result() == ROWS
    db.executescript(f"{WATCH}; pragma cache_size = 1; {CHANGES}")
    readers: list[Any] = [db.execute("select v from t"), db.blobopen("b", "v", 1)]
    in_child(child)
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        site.connect(1, timeout=0).execute("begin immediate")
    readers[1].write(b"c")
    readers[1].close()
    db.commit()
    assert readers[0].fetchall() == db.submit(rows).result() == [(-1,), (-2,), (-3,), (-4,)]
    assert rows(site.connect(), "select v from b") == [(b"c",)]
