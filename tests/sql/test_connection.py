"""Connections to a replicated database: errors, stale reads, corruption, restores, waits, forks and ``run``."""

import asyncio
import contextlib
import contextvars
import gc
import itertools
import os
import resource
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any

import pytest

import paxos
import paxos.sql
from marks import long_cases
from nodes import DEADLINE, book
from paxos.offline import restore
from paxos.sql import Database, MayBeCommitted, NotCommitted, Unavailable, file, session, write_lock
from paxos.sql.open_stores import Seat
from paxos.sql.page_store import PageReader, PageStore
from paxos.sql.protocol import Take
from paxos.sql.session import SqlSession
from process_cluster import wait_until
from sql_site import LONG_TURN_SECONDS, Site, in_child
from stored_pages import corrupt_page, read_slot, slots_of, write_slot

pytestmark = pytest.mark.slow


def table(site: Site, *values: object, **options: Any) -> paxos.sql.Connection:
    db = site.connect(**options)
    db.executescript("begin; create table t (v)")
    db.executemany("insert into t values (?)", [(value,) for value in values])
    db.commit()
    return db


def plain(site: Site, **options: Any) -> sqlite3.Connection:
    return site.closing(sqlite3.connect(site.uri(), timeout=DEADLINE, uri=True, isolation_level=None, **options))


def values(db: sqlite3.Connection) -> list[object]:
    return [value for (value,) in db.execute("select v from t")]


def store(site: Site) -> str:
    return site.session().locate(False).path


def no_answer(*_: object) -> None:
    raise paxos.NotAvailable("no answer")


# -- errors


class OwnCursor(sqlite3.Cursor):
    def execute(self, sql: str, parameters: Any = ()) -> Any:
        return super().execute(sql, parameters)


def in_block(db: sqlite3.Connection) -> None:
    with db:
        db.executescript("begin; insert into t values (2)")


def by_blob(db: sqlite3.Connection) -> None:
    with db.blobopen("t", "v", 1) as blob:
        blob.write(b"b")


INSERT, RETURNING = "insert into t values (2)", "insert into t values (2), (3) returning v"
COMMITS: list[Callable[[sqlite3.Connection], object]] = [
    lambda db: db.execute(INSERT),
    lambda db: db.executemany(INSERT, [()]),
    lambda db: db.executescript(INSERT),
    lambda db: db.cursor(OwnCursor).execute(INSERT),
    lambda db: db.cursor(sqlite3.Cursor).execute(INSERT),
    lambda db: (db.execute("begin"), db.execute(INSERT), db.commit()),
    lambda db: (db.execute("begin"), db.execute(INSERT), setattr(db, "isolation_level", None)),
    lambda db: db.execute(RETURNING).fetchall(),
    lambda db: db.execute(RETURNING).fetchmany(2),
    lambda db: list(db.execute(RETURNING)),
    lambda db: [(cursor := db.execute(RETURNING)).fetchone(), cursor.fetchone()],
    lambda db: db.execute(RETURNING).close(),
    lambda db: db.execute("vacuum"),
    in_block,
    by_blob,
]


def test_a_small_commit_sends_one_page(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    db, other, sent, pack = table(site, 1), site.connect(), [], session.pack
    assert values(other) == [1]
    monkeypatch.setattr(session, "pack", lambda changes: sent.extend(changes) or pack(changes))
    with db:
        db.execute("update t set v = 2")
    assert [number for number, _, _ in sent] == [1]
    assert values(other) == [2]
    assert db.serialize() == other.serialize()


def test_each_way_to_commit_raises_the_reason(site: Site) -> None:
    db = table(site, "a")
    for number, commit in enumerate(COMMITS):
        site.fail_commits(MayBeCommitted(f"reason {number}"))
        with pytest.raises(MayBeCommitted, match=f"reason {number}") as caught:
            commit(db)
        assert caught.value.sqlite_errorname == "SQLITE_IOERR"
        assert (db.in_transaction, values(db)) == (False, ["a"])
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        db.execute("select * from missing")
    for error, call in ((NotCommitted, lambda: values(db)), (MayBeCommitted, db.commit), (NotCommitted, db.close)):
        site.fail_commits(error("in a finalizer"))
        db.execute(RETURNING)
        with pytest.raises(sqlite3.ProgrammingError, match=r"earlier statement.*in a finalizer") as late:
            call()
        assert isinstance(late.value.__cause__, error)
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        values(db)


def test_a_signal_after_a_failed_commit_does_not_make_it_a_success(site: Site) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    db = table(site)
    site.fail_commits()
    site.patch.setattr(file.DatabaseFile, "failed", interrupt)
    with pytest.raises(KeyboardInterrupt):
        db.execute(INSERT)
    assert values(db) == []


def test_a_plain_connection_refuses_what_is_not_safe(site: Site) -> None:
    table(site, 1)
    with pytest.raises(sqlite3.NotSupportedError, match=r"may hang.*factory=paxos\.sql\.Connection"):
        plain(site, check_same_thread=False)
    plain(site, check_same_thread=False, factory=paxos.sql.Connection).execute("attach ? as same", [site.uri()])
    sqlite3.connect(":memory:", check_same_thread=False).close()
    db = plain(site, autocommit=False)
    db.execute("attach ? as same", [site.uri()])
    for name in ("main", "same"):
        with pytest.raises(sqlite3.OperationalError):
            db.execute(f"insert into {name}.t values (2)")
        assert "autocommit=False" in str(paxos.sql.last_error())
    assert values(db) == [1]


def test_a_failed_commit_does_not_switch_autocommit_on(site: Site) -> None:
    table(site)
    db = site.connect(autocommit=False)
    db.executescript(INSERT if db.in_transaction else f"begin; {INSERT}")
    site.fail_commits()
    with pytest.raises(NotCommitted):
        db.commit()
    db.execute(INSERT)
    db.rollback()
    assert values(db) == []


def test_a_plain_connection_has_its_reason_in_last_error(site: Site) -> None:
    table(site)
    db = plain(site)
    site.fail_commits()

    def fail(connection: sqlite3.Connection, message: str) -> weakref.ref[sqlite3.Cursor]:
        cursor = connection.cursor()
        with pytest.raises(sqlite3.OperationalError, match=message):
            cursor.execute(INSERT)
        return weakref.ref(cursor)

    other_thread = site.stack.enter_context(ThreadPoolExecutor(1))
    # On free-threaded Python, a thread begins with the context of its parent, which may have the error of another test.
    contextvars.Context().run(other_thread.submit, int).result()
    for cursor in (fail(site.connect(), "the test says so"), fail(db, "disk I/O error")):
        gc.collect()
        assert cursor() is None
        assert isinstance(paxos.sql.last_error(), NotCommitted)
    assert other_thread.submit(paxos.sql.last_error).result() is None


@pytest.mark.long
def test_an_attached_file_that_fails_after_the_commit_is_named(site: Site, tmp_path: Path) -> None:
    db, commit = table(site), SqlSession.commit

    def fill_the_disk(*arguments: Any) -> bytes:
        base = commit(*arguments)
        resource.setrlimit(resource.RLIMIT_FSIZE, (50_000, 50_000))
        return base

    def child() -> None:
        site.patch.setattr(SqlSession, "commit", fill_the_disk)
        db.execute("attach ? as plain", (str(tmp_path / "plain"),))
        db.executescript(f"create table plain.u (v); begin; {INSERT}; insert into u values (zeroblob(100000))")
        with pytest.raises(MayBeCommitted, match="not in an attached file"):
            db.commit()
        assert (values(db), db.execute("select * from u").fetchall()) == ([2], [])
        session.disconnect()

    in_child(child)


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (paxos.UnknownGroup("there is no group"), "`paxos sql create` makes one"),
        (paxos.NotAvailable("no node could be reached (unix:a: Permission denied)"), "as the user of the node"),
        (paxos.NotAvailable("A read with consistency='stale' needs no other node"), "with reads='stale' needs"),
    ],
)
def test_an_error_of_the_library_gets_advice_for_sql(error: Exception, advice: str) -> None:
    assert advice in str(file._sql_error("cannot open", error, "unix:/"))


@pytest.mark.long
def test_a_cluster_that_is_not_bootstrapped_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "_NODE_WAIT_SECONDS", 0)
    address = f"unix:{tmp_path}/s"
    with paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(3), kinds={"sql": Database}, serve=address):
        try:
            with pytest.raises(Unavailable, match=r"no leader within .* `paxos init`.* nodes \[2, 3\]"):
                paxos.sql.connect(address, "shop")
        finally:
            session.disconnect()


def test_wrong_arguments_are_named(site: Site) -> None:
    site.node.create_group("other", kind="other")
    for group, cause in (("nothing", paxos.UnknownGroup), ("other", paxos.ConfigError), ("a/b?c", paxos.PaxosError)):
        with pytest.raises(Unavailable, match=group[:3]) as caught:
            site.connect(group=group)
        assert isinstance(caught.value.__cause__, cause)
    with pytest.raises(ValueError, match="reads must be"):
        site.connect(reads="fresh")
    for wrong in 0, float("inf"), "1m":
        with pytest.raises(ValueError, match=f"lock_timeout must be .* not {wrong!r}"):
            paxos.sql.connect(site.address, "shop", lock_timeout=wrong)
    with pytest.raises(TypeError, match="passwort"):
        site.uri(passwort="")

    class Own(sqlite3.Connection): ...

    db = site.connect(factory=Own)
    assert isinstance(db, Own)
    assert isinstance(db, paxos.sql.Connection)


# -- what a reader sees (rule 59)


def test_only_a_linearizable_read_sends_a_message(site: Site) -> None:
    site.patch.setattr(file, "_TRUST_SECONDS", 1e6)
    writer, stale = table(site, 1), site.connect(reads="stale")
    assert values(stale) == [1]
    writer.execute(INSERT)
    asked: list[bool] = []
    locate = SqlSession.locate
    site.patch.setattr(
        SqlSession, "locate", lambda self, stale, lease=False: asked.append(stale) or locate(self, stale)
    )
    assert (values(stale), asked) == ([1, 2], [])
    assert (values(writer), asked) == ([1, 2], [False])


def test_a_reader_waits_until_the_store_has_the_position(site: Site) -> None:
    db = table(site, 1)
    site.patch.setattr(SqlSession, "pause", lambda *_: False)
    locate = SqlSession.locate
    site.patch.setattr(SqlSession, "locate", lambda self, stale, lease=False: locate(self, stale)._replace(position=2))
    with pytest.raises(Unavailable, match="is behind"):
        values(db)


def test_a_stale_reader_never_goes_back_in_time(site: Site, tmp_path: Path) -> None:
    """The store of a node that catches up after a lost disk is older than what a reader has seen."""
    db = table(site, 1, reads="stale")
    old = shutil.copy(store(site), tmp_path)
    db.execute(INSERT)
    db._paxos_gate.main.trusted_until = 0
    site.patch.setattr(SqlSession, "pause", lambda *_: False)
    site.patch.setattr(SqlSession, "locate", lambda _, stale, lease=False: session.Location(old, 1 if stale else 2))
    with pytest.raises(Unavailable, match="is behind"):
        values(db)


@pytest.mark.long
def test_a_writer_with_an_open_cursor_cannot_commit_equal_bytes_to_an_old_state(site: Site) -> None:
    db, other = table(site, 1, 1, 1), site.connect(1)
    cursor = db.execute("select v from t")
    db.execute("update t set v = 3")
    other.execute("update t set v = 2")
    site.patch.setattr(SqlSession, "take_write_lock", lambda *_: True)  # it has not heard that the write lock is over
    with pytest.raises(NotCommitted, match="has changed"):
        db.execute("update t set v = 3")
    cursor.close()
    db.execute("update t set v = 2")


def test_a_stale_writer_at_a_slow_node_cannot_commit_equal_bytes(site: Site, tmp_path: Path) -> None:
    other = table(site, 1)
    old = shutil.copy(store(site), tmp_path)
    other.execute("update t set v = 2")
    site.patch.setattr(SqlSession, "locate", lambda *_: session.Location(old, 1))
    site.patch.setattr(SqlSession, "take_write_lock", lambda *_: True)  # it has not heard that the write lock is over
    for trusted in 0, 1e6:
        site.patch.setattr(file, "_TRUST_SECONDS", trusted)
        with pytest.raises(NotCommitted, match="has changed"):
            site.connect(reads="stale").execute("update t set v = 1")
    db = site.connect(reads="stale")
    db.executescript(f"attach '{tmp_path}/plain' as plain; create table plain.u (v)")
    db.executescript("begin immediate; insert into u values (1); commit")  # SQLite would commit it in spite of an error


def test_a_stale_reader_notices_a_closed_node(site: Site) -> None:
    site.patch.setattr(file, "_TRUST_SECONDS", 1e6)
    db = table(site, 1, reads="stale")
    site.node.close()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SqlSession, "pause", lambda *_: False)
        patch.setattr(SqlSession, "locate", no_answer)
        with pytest.raises(Unavailable, match="no answer"):
            values(db)
    site.start()
    assert values(db) == [1]


@pytest.mark.long
def test_a_stale_reader_lets_go_of_a_dropped_database(site: Site) -> None:
    site.patch.setattr(file, "_TRUST_SECONDS", 1e6)
    db, path = table(site, 1, reads="stale"), store(site)
    site.node.drop_group("shop")
    wait_until(lambda: not os.path.exists(path), "the end of the store")
    with pytest.raises(Unavailable, match="dropped"):
        values(db)
    assert not [name for name in Path("/proc/self/fd").iterdir() if path in os.path.realpath(name)]


def test_a_stale_reader_asks_its_node_from_time_to_time(site: Site) -> None:
    site.patch.setattr(file, "_TRUST_SECONDS", 0.01)
    db = table(site, 1, reads="stale")
    site.patch.setattr(SqlSession, "pause", lambda *_: False)
    site.patch.setattr(SqlSession, "locate", no_answer)

    def notices() -> bool:
        with contextlib.suppress(Unavailable):
            return not values(db)
        return True

    wait_until(notices, "an error")


def test_a_connection_does_not_follow_a_restore(site: Site, tmp_path: Path) -> None:
    db = table(site)
    site.node.admin.backup(tmp_path / "backup")
    db.executescript("begin; create table lost (v); insert into t values ('lost'); commit")
    header, forked = db.serialize()[:100], site.connect(1)
    assert values(forked) == ["lost"]
    site.node.close()
    shutil.rmtree(site.path / "data")
    restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
    (tmp_path / "new" / "1").rename(site.path / "data")
    site.start()
    other = site.connect()
    other.executescript("begin; create table kept (v); insert into t values ('kept'); commit")
    assert other.serialize()[:100] == header  # so SQLite would keep its pages and its schema
    with pytest.raises(Unavailable, match="make a new one"):
        values(db)
    session.disconnect()  # a new client does not know the old cluster, as in a forked child
    for _ in range(2):
        with pytest.raises(Unavailable, match="make a new one"):
            forked.execute("insert into lost values (1)")
    assert values(other) == ["kept"]


def test_a_corrupt_page_is_an_error_until_it_is_repaired(site: Site) -> None:
    db, path = table(site, "old"), store(site)
    old = read_slot(path, slots_of(path, 1)[-1])
    db.execute("update t set v = 'a'")
    reader = site.connect(reads="stale")
    write_slot(path, slots_of(path, 1)[-1], old)
    with pytest.raises(Unavailable, match=r"page 1 .* is corrupt"):
        reader.serialize()  # SQLite itself would give zeros

    def repaired() -> bool:
        with contextlib.suppress(Unavailable):
            return values(reader) == ["a"]
        return False

    wait_until(repaired, "a new store")
    assert store(site) != path
    db.execute(INSERT)
    assert values(reader) == ["a", 2]


def test_a_corrupt_page_does_not_reach_the_log(site: Site) -> None:
    db = table(site, "a")
    site.patch.setattr(SqlSession, "report_corruption", lambda _, number: reported.append(number))
    reported: list[int] = []
    corrupt_page(store(site), 1)
    with pytest.raises(NotCommitted, match=r"page 1 .* is corrupt"):
        db.executescript(INSERT)  # the page comes from the cache of SQLite; `execute` would run it again
    assert (reported, site.position()) == ([1], 1)


def test_a_corrupt_head_is_reported(site: Site) -> None:
    db = table(site, "a")
    site.patch.setattr(SqlSession, "pause", lambda *_: False)
    site.patch.setattr(SqlSession, "report_corruption", lambda _, number: reported.append(number))
    reported: list[int] = []
    write_slot(store(site), 0)
    with pytest.raises(Unavailable, match="malformed"):
        values(db)
    assert reported == [-1]


def test_a_head_that_has_gone_back_is_repaired(site: Site) -> None:
    db, path = table(site, 1), store(site)
    old = read_slot(path, 0)
    db.execute(INSERT)
    write_slot(store(site), 0, old)
    assert values(site.connect()) == [1, 2]
    assert store(site) != path


@pytest.mark.parametrize("fault", ["deleted", "replaced"])
@pytest.mark.parametrize("process", [0, 1])
def test_a_reader_makes_the_node_repair_a_store_that_only_its_descriptor_still_has(
    site: Site, fault: str, process: int
) -> None:
    site.patch.setattr(Seat, "age", lambda _: None)  # an idle store would lose its descriptor
    site.patch.setattr(PageStore, "scrub", lambda *_: None)
    db, path = table(site, 1), Path(store(site))
    old = path.read_bytes()
    db.execute(INSERT)
    path.unlink()
    if fault == "replaced":
        path.write_bytes(old)
    assert values(site.connect(process)) == [1, 2]
    assert store(site) != str(path)


def test_a_holder_stays_present_while_its_node_repairs_the_store(site: Site) -> None:
    db, path = table(site, 1), store(site)
    db.execute("begin immediate")
    write_slot(path, 0)
    assert values(site.connect(1)) == [1]
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        site.connect(1, timeout=0).execute("begin immediate")
    assert site.write_lock().busy, "the node has spoken for the holder"


# -- waits


def test_a_writer_waits_for_its_timeout(site: Site) -> None:
    holder, waiter = table(site), site.connect(1, timeout=0.2)
    holder.execute("begin immediate")
    began = time.monotonic()
    with pytest.raises(sqlite3.OperationalError, match="database is locked") as caught:
        waiter.execute(INSERT)
    assert time.monotonic() - began >= 0.19
    assert caught.value.sqlite_errorcode == sqlite3.SQLITE_BUSY
    waiter.execute("begin")
    assert values(waiter) == []
    holder.execute(INSERT)
    holder.commit()
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        waiter.execute(INSERT)  # it has read an older state


def test_a_waiting_writer_makes_no_reads(site: Site) -> None:
    holder, waiter, locate, reads = table(site), site.connect(1, timeout=0.02), SqlSession.locate, []
    for module, name in ((file, "_TRUST_SECONDS"), (write_lock, "_GONE_SECONDS"), (write_lock, "_COMING_SECONDS")):
        site.patch.setattr(module, name, DEADLINE)
    holder.execute("begin immediate")
    site.patch.setattr(SqlSession, "locate", lambda *arguments: reads.append(0) or locate(*arguments))  # type: ignore[func-returns-value]
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        waiter.execute("begin immediate")
    assert len(reads) == 1
    assert values(waiter) == []


def test_a_silent_holder_does_not_lengthen_the_timeout(site: Site) -> None:
    site.node.group("shop").execute(Take(7, LONG_TURN_SECONDS).encode())
    site.patch.setattr(write_lock, "_SILENT_SECONDS", 0.01)
    for timeout in (0, 0.05):
        with pytest.raises(sqlite3.OperationalError, match="database is locked"):
            site.connect(timeout=timeout).execute("begin immediate")


def during_commits(site: Site, work: Callable[[], object]) -> list[object]:
    """The garbage collector and signal handlers may run in any call of the layer. The list grows with each commit."""
    commit, commits = SqlSession.commit, []
    site.patch.setattr(SqlSession, "commit", lambda *given: (commits.append(work()), commit(*given))[1])
    return commits


@pytest.mark.parametrize("kind", ["plain", *long_cases("ours", "attached")])
def test_a_cursor_that_dies_during_a_commit_does_not_repeat_it(site: Site, tmp_path: Path, kind: str) -> None:
    other = table(site, 1, 1, 1)
    db = site.connect() if kind == "ours" else plain(site)
    if kind == "attached":
        db.executescript(f"attach '{tmp_path}/plain' as plain; create table plain.u (v)")
    db.executescript("begin; insert into u values (1)" if kind == "attached" else "begin")
    cursors = [db.execute("select v from t")]
    db.execute(INSERT)
    commits = during_commits(site, cursors.clear)
    db.commit()
    other.execute(INSERT)
    if kind == "attached":  # SQLite is in the middle of a commit that has ended
        with pytest.raises(sqlite3.OperationalError):
            values(db)
        db = site.closing(sqlite3.connect(tmp_path / "plain"))
        assert db.execute("select v from u").fetchall() == [(1,)]
    assert (len(commits), values(other if kind == "attached" else db)) == (2, [1, 1, 1, 2, 2])


def test_a_connection_ends_if_a_cursor_dies_during_a_commit_that_fails(site: Site) -> None:
    """SQLite has taken the commit for done, so it would keep the schema of the transaction."""
    other, db = table(site, 1, 1, 1), plain(site)
    db.executescript("begin; create table lost (v)")
    cursors, commit = [db.execute("select v from t")], SqlSession.commit
    site.fail_commits()
    during_commits(site, cursors.clear)
    with pytest.raises(sqlite3.OperationalError):
        db.commit()
    site.patch.setattr(SqlSession, "commit", commit)
    other.execute("create table kept (v)")
    with pytest.raises(sqlite3.OperationalError):
        db.execute("insert into lost values (1)")
    assert "make a new one" in str(paxos.sql.last_error())


@pytest.mark.long
def test_a_commit_does_not_get_the_error_of_another_connection(site: Site) -> None:
    def fail() -> None:
        with pytest.raises(sqlite3.OperationalError):
            other.execute(INSERT)

    db, other = table(site), plain(site, autocommit=False)
    during_commits(site, fail)
    db.execute(INSERT)
    assert values(db) == [2]


@pytest.mark.long
@pytest.mark.parametrize("ours", [False, True])
def test_a_write_during_a_commit_is_refused(site: Site, ours: bool) -> None:
    def write() -> None:
        with pytest.raises(sqlite3.ProgrammingError if ours else sqlite3.OperationalError):
            db.executescript("insert into t values (3)")

    other, db = table(site, 1), site.connect() if ours else plain(site)
    db.executescript(f"begin; {INSERT}")
    during_commits(site, write)
    db.commit()
    assert values(db) == values(other) == [1, 2]


@pytest.mark.long
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_ctrl_c_at_any_point_leaves_the_database_usable(site: Site, end: str) -> None:
    db, neighbour, other = table(site), site.connect(), site.connect(1)
    folder, left = os.path.dirname(session.__file__), 0

    def interrupt(frame: FrameType, event: str, function: object) -> None:
        nonlocal left
        if event == "c_return" and function.__name__ == "__enter__":
            return  # Python 3.15 handles no signal here. 3.14 does, and then no `with` releases its lock
        if event in ("call", "c_return") and frame.f_code.co_filename.startswith(folder) and (left := left - 1) == 0:
            raise KeyboardInterrupt

    for point in itertools.count(1):
        left, said = point, ""
        try:
            sys.setprofile(interrupt)
            db.executescript(f"begin immediate; insert into t values ({point}); {end}")
            sys.setprofile(None)
        except KeyboardInterrupt as error:
            said = str(getattr(error, "__notes__", ""))
        db.rollback()
        neighbour.executescript("begin immediate; rollback")
        other.executescript("begin immediate; rollback")
        assert "is not committed" not in said or point not in values(other)
        if left > 0:
            break
    assert point > 50


def test_threads_lose_no_update(site: Site) -> None:
    table(site, 0)

    def work(number: int) -> None:
        db = site.connect(number % 2, reads=("stale", "linearizable")[number // 2], check_same_thread=False)
        for _ in range(5):
            db.execute("begin immediate")
            db.execute("update t set v = ? + 1", values(db))
            db.commit()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert values(site.connect()) == [20]


@pytest.mark.parametrize("ours", [False, True])
def test_ctrl_c_ends_a_wait(site: Site, ours: bool) -> None:
    holder = table(site)
    waiter = site.connect(timeout=1e4) if ours else site.closing(sqlite3.connect(site.uri(), timeout=1e4, uri=True))
    holder.execute("begin immediate")
    site.patch.setattr(SqlSession, "wait_for_write_lock", lambda *_: signal.raise_signal(signal.SIGINT))

    def insert() -> None:
        with contextlib.suppress(sqlite3.OperationalError):
            waiter.execute(INSERT)
        wait_until(lambda: False, "KeyboardInterrupt")

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            insert()
    finally:
        signal.signal(signal.SIGINT, before)
    site.patch.undo()
    holder.commit()
    waiter.execute(INSERT)


def test_a_blocked_event_loop_is_named(site: Site) -> None:
    db = table(site)

    async def main() -> None:
        values(db)

    site.patch.setattr(SqlSession, "pause", lambda *_: False)
    site.patch.setattr(SqlSession, "locate", no_answer)
    with pytest.raises(Unavailable, match="blocked an event loop"):
        asyncio.run(main())


# -- locks and forks


def read_locks(path: str) -> bool:
    """Whether a reader keeps the node from overwriting its state."""
    with contextlib.closing(PageReader(Path(path))) as reader:
        return bool(reader.pins())


def test_a_child_has_its_own_locks_and_leaves_those_of_its_parent(site: Site) -> None:
    idle, writing, path = table(site, 1, reads="stale"), site.connect(), store(site)
    writing.executescript(f"pragma cache_size = 1; begin; {INSERT}")

    def child() -> None:
        with pytest.raises(sqlite3.Error, match="before a fork"):
            writing.commit()
        assert values(writing) == values(idle) == values(site.connect()) == [1]
        writing.close()
        session.disconnect()

    in_child(child)
    assert read_locks(path)
    writing.commit()
    in_child(lambda: (idle.execute("update t set v = v + 10"), session.disconnect()))
    cursor = idle.execute("select v from t")

    def reading_child() -> None:
        os.read(pipe[0], 1)
        wait_until(lambda: not read_locks(path), "the end of all reads")
        db = site.connect()
        db.execute("begin")
        assert values(db) == [11, 12]
        assert read_locks(path)
        session.disconnect()

    pipe = os.pipe()
    in_child(reading_child, meanwhile=lambda: (cursor.close(), os.write(pipe[1], b"."), *map(os.close, pipe)))


def test_a_fork_that_python_does_not_see_gets_its_own_client(site: Site) -> None:
    """Servers such as uWSGI fork in C, so only the id of the process tells."""
    parents = site.session()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(session, "os", SimpleNamespace(**{**vars(os), "getpid": lambda: 1}))
        with pytest.raises(NotCommitted, match="before a fork"):
            parents.commit(b"", 0, [])
        assert site.session()._shared is not parents._shared
        session.disconnect()
    assert not parents._shared.closed


PROGRAM = """
import sys
{first}
import paxos, sqlite3, threading
db = paxos.sql.connect(sys.argv[1], "shop", isolation_level=None, timeout=1000, lock_timeout=500, check_same_thread=False)
def work():
    db = paxos.sql.connect(sys.argv[1], "shop", isolation_level=None, timeout=1000, lock_timeout=500)
    for _ in range(5):
        db.executescript("begin immediate; update t set v = v + 1; commit")
    db.close()
threads = [threading.Thread(target=work) for _ in range(3)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
def share():
    for _ in range(10):
        db.execute("update t set v = v + ?", (1,))
        db.execute("select v, ? from t", (1,)).fetchall()
threads = [threading.Thread(target=share) for _ in range(3)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
try:
    sqlite3.connect(paxos.sql.uri(sys.argv[1], "shop"), uri=True).close()
except sqlite3.NotSupportedError:
    assert "gevent" in sys.modules
else:
    assert "gevent" not in sys.modules
db.submit(lambda db: db.execute("update t set v = v + 1")).result()
db.executescript("begin; update t set v = 0")
cursor = db.execute("select * from t, (values (1), (2))")
assert not [name for name in sys.modules if name.startswith(("paxos._core", "paxos.node"))]
"""


@pytest.mark.long
@pytest.mark.parametrize("first", ["", "import gevent.monkey; gevent.monkey.patch_all()"])
def test_a_program_shares_a_connection_and_ends_quietly_with_an_open_transaction(site: Site, first: str) -> None:
    db = table(site, 0, timeout=1000)
    command = [sys.executable, "-c", PROGRAM.format(first=first), site.address]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE)
    assert (done.returncode, done.stderr) == (0, "")
    assert values(db) == [46]


# -- run


def together(db: paxos.sql.Connection, *functions: Callable[[sqlite3.Connection], object]) -> list[object]:
    """Runs the functions in one batch, and returns their results or the classes of their errors."""
    entered, go = threading.Event(), threading.Event()
    db.submit(lambda _: (entered.set(), go.wait(DEADLINE)))
    assert entered.wait(DEADLINE)

    async def main() -> list[object]:
        cancelled, *tasks = [asyncio.ensure_future(db.run(each)) for each in (adding("cancelled"), *functions)]
        await asyncio.sleep(0)
        cancelled.cancel()
        await asyncio.wait([cancelled])
        await asyncio.sleep(0)
        go.set()
        return await asyncio.gather(*tasks, return_exceptions=True)

    return [type(each) if isinstance(each, BaseException) else each for each in asyncio.run(main())]


def adding(value: object, then: str = "select 1") -> Callable[[sqlite3.Connection], object]:
    return lambda db: (db.execute("insert into t values (?)", (value,)), db.execute(then).fetchall(), value)[2]


def test_functions_share_a_transaction_and_fail_alone(site: Site) -> None:
    db = table(site)
    db.create_function("seven", 0, lambda: 7)
    before = site.position()
    outcomes = together(db, adding(1), adding(2, "select missing"), adding(3, "insert into t values (seven())"))
    assert outcomes == [1, sqlite3.OperationalError, 3]
    assert (values(db), site.position()) == ([1, 3, 7], before + 1)
    assert together(db, lambda db: next(db.execute("select 1 where 0"))) == [RuntimeError]
    site.fail_commits()
    assert together(db, adding(4), adding(5)) == [NotCommitted] * 2


def test_a_cursor_that_a_function_leaves_open_harms_no_later_one(site: Site) -> None:
    db = table(site, 1, 1, 1)
    cursor = db.submit(lambda db: db.execute("select v from t")).result()
    db.execute(INSERT)
    assert db.submit(adding(3)).result() == 3
    cursor.close()


def test_a_function_that_ends_the_transaction_or_breaks_a_key_harms_no_other(site: Site) -> None:
    db = table(site)
    db.executescript(
        "pragma foreign_keys = on; create table p (id primary key);"
        "create table c (id references p deferrable initially deferred)"
    )
    for number, (statement, error) in enumerate(
        [("commit", NotCommitted), ("rollback", NotCommitted), ("insert into c values (1)", sqlite3.IntegrityError)]
    ):
        assert together(db, adding(number), adding("bad", statement), adding(number)) == [number, error, number]
    assert values(db) == [0, 0, 1, 1, 2, 2]
