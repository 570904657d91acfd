"""The ways to save a linearizable read: a lone write, a block of ``request``, and the lease (rules 67, 68 and 69)."""

import asyncio
import contextlib
import contextvars
import os
import signal
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import paxos.api._request
import paxos.sql
from paxos.group.tasks._pending import BLOCK
from paxos.sql import MayBeCommitted, Unavailable, file, request
from paxos.sql.session import SqlSession
from process_cluster import DEADLINE, wait_until
from sql_nodes import SqlNodes
from sql_site import Site, in_child

pytestmark = pytest.mark.slow


class Calls:
    """Notes the reads with which transactions begin."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        def locate(session: SqlSession, stale: bool, lease: bool = False) -> Any:
            self.made += [] if stale else ["lease" if lease else "barrier"]
            return real(session, stale, lease)

        real, self.made = SqlSession.locate, []
        patch.setattr(SqlSession, "locate", locate)
        patch.setattr(file, "_TRUST_SECONDS", 1e6)
        patch.setattr(paxos.api._request, "CONFIRMED_SECONDS", 1e6)

    def of(self, db: sqlite3.Connection, sql: str = "select * from t", *parameters: object) -> list[str]:
        self.made = []
        db.execute(sql, parameters).fetchall()
        return self.made


@pytest.fixture
def calls(site: Site) -> Calls:
    site.connect().execute("create table t (v unique)")
    return Calls(site.patch)


def connect(site: Site, **options: Any) -> paxos.sql.Connection:
    db = site.connect(check_same_thread=False, **options)
    db.execute("select * from t").fetchall()
    return db


def test_only_a_write_that_shows_nothing_early_saves_its_read(site: Site, calls: Calls) -> None:
    db, insert = connect(site), "insert into t values (null)"
    db.create_function("pure", 0, int, deterministic=True)
    assert calls.of(db, "insert into t values (pure() + ?)", 1) == []
    assert calls.of(db) == calls.of(db, f"{insert} returning v") == ["barrier"]
    assert calls.of(db, "insert into t values (changes() + 5)") == ["barrier"]
    assert calls.of(db, "insert into t values (?)", bytearray(1)) == ["barrier"]
    for change in (
        lambda db: db.execute("begin"),
        lambda db: db.execute("create temp table u (v)"),
        lambda db: db.execute("attach ':memory:' as other"),
        lambda db: db.execute("pragma count_changes=1"),
        lambda db: db.create_function("effect", 0, int),
        lambda db: db.set_trace_callback(len),
        lambda db: setattr(db, "isolation_level", ""),
    ):
        change(db := connect(site))
        assert "barrier" in calls.of(db, insert)
        db.rollback()


def test_an_error_of_a_lone_write_comes_from_a_confirmed_state(site: Site, calls: Calls) -> None:
    db = connect(site)
    with pytest.raises(sqlite3.IntegrityError):
        calls.of(db, "insert into t values (1), (1)")
    assert calls.made == ["barrier"]
    with pytest.raises(sqlite3.IntegrityError):
        db.execute("insert or fail into t values (null), (1), (1)")
    assert db.execute("select count(*) from t").fetchall() == [(2,)]
    site.fail_commits(MayBeCommitted("may be committed"))
    with pytest.raises(MayBeCommitted):
        calls.of(db, "insert into t values (2)")
    assert calls.made == []


def test_an_outdated_lone_write_runs_again_unseen(site: Site, calls: Calls, caplog: pytest.LogCaptureFixture) -> None:
    def overtaken(session: SqlSession, *arguments: Any) -> bytes:
        site.patch.setattr(SqlSession, "commit", real)
        session.release_write_lock()
        other.execute("insert into t values (null)")
        return real(session, *arguments)

    db, other, real = connect(site), connect(site), SqlSession.commit
    site.patch.setattr(SqlSession, "commit", overtaken)
    assert db.execute("update t set v = 7").rowcount == 1  # its first run changes no page
    site.patch.setattr(SqlSession, "commit", overtaken)
    assert db.execute("insert into t values (last_insert_rowid())").lastrowid == 3
    assert db.execute("select v from t order by rowid").fetchall() == [(7,), (None,), (0,)]
    assert "has failed" not in caplog.text


def test_a_block_shares_one_read(site: Site, calls: Calls) -> None:
    db, second, strict = connect(site, reads="request"), connect(site, reads="request"), connect(site)
    for _ in range(2):
        with request(), ThreadPoolExecutor(1) as thread:
            assert [calls.of(each) for each in (db, db, second, strict)] == [["barrier"], [], [], ["barrier"]]
            assert thread.submit(calls.of, db).result() == ["barrier"]
            with request():
                assert [calls.of(db), calls.of(db)] == [["barrier"], []]
            assert calls.of(db) == []
            task = contextvars.copy_context()
    assert task.run(calls.of, db) == calls.of(db) == calls.of(db) == ["barrier"]


def test_a_block_for_all_reads_affects_only_the_connections_that_ask_for_it(site: Site, calls: Calls) -> None:
    db, strict = connect(site, reads="request"), connect(site)
    real, asked = paxos.SyncGroup.read, []

    def read(group: paxos.SyncGroup, query: Any, **options: Any) -> Any:
        asked.append(contextvars.copy_context().get(BLOCK))
        return real(group, query, **options)

    site.patch.setattr(paxos.SyncGroup, "read", read)
    with paxos.request():
        assert [calls.of(each) for each in (db, db, strict, strict)] == [["barrier"], [], ["barrier"], ["barrier"]]
    assert set(asked) == {None}


def test_a_forked_child_is_outside_the_block_of_its_parent(site: Site, calls: Calls) -> None:
    def child() -> None:
        assert calls.of(db) == calls.of(db) == ["barrier"]

    db = connect(site, reads="request")
    with request():
        in_child(child)


def test_a_block_sees_the_writes_of_its_functions(site: Site, calls: Calls) -> None:
    db = connect(site, reads="request")
    with request():
        assert [calls.of(db), calls.of(db)] == [["barrier"], []]
        connect(site).submit(lambda second: second.execute("insert into t values (1)").close()).result(DEADLINE)
        assert calls.of(db) == ["barrier"]


def test_a_block_sees_its_own_writes(site: Site, calls: Calls) -> None:
    db, near = connect(site, reads="request"), connect(site)
    (site.path / "far").symlink_to(site.path / "s")  # it stands for another node
    far = site.closing(paxos.sql.connect(f"unix:{site.path}/far", "shop", isolation_level=None, timeout=DEADLINE))
    with request():
        assert calls.of(db) == ["barrier"]
        near.execute("insert into t values (1)")
        assert [calls.of(db), calls.of(db)] == [["barrier"], []]
        assert db.execute("select v from t").fetchall() == [(1,)]
        with request():
            far.execute("insert into t values (2)")
        assert calls.of(db) == ["barrier"]
        site.fail_commits(MayBeCommitted("may be committed"))
        with pytest.raises(MayBeCommitted):
            near.execute("insert into t values (3)")
        assert calls.of(db) == ["barrier"]


def test_the_middleware_makes_a_block_of_each_request(site: Site, calls: Calls) -> None:
    from paxos.sql.django_backend.middleware import request_reads

    def view(db: sqlite3.Connection) -> list[str]:
        return calls.of(db) + calls.of(db)

    async def async_view(db: sqlite3.Connection) -> list[str]:
        return await asyncio.to_thread(view, db) + await asyncio.to_thread(view, db)

    db, blocking, awaited = connect(site, reads="request"), request_reads(view), request_reads(async_view)
    assert blocking(db) == blocking(db) == asyncio.run(awaited(db)) == ["barrier"]


def test_a_query_is_local_while_the_lease_and_the_watermark_stay(site: Site, calls: Calls) -> None:
    def becomes_local() -> None:
        wait_until(lambda: not calls.of(db), "a query makes no call")

    db = connect(site, reads="lease")
    assert calls.of(db) == calls.of(db) == ["lease"]
    site.node.group("shop").admin.set_lease(60, DEADLINE)
    becomes_local()
    site.connect().execute("insert into t values (1)")
    assert calls.of(db) == ["lease"]
    becomes_local()
    site.patch.setattr(file, "clock_name", lambda: b"another namespace")
    foreign = connect(site, reads="lease")
    assert calls.of(foreign) == calls.of(foreign) == ["lease"]
    site.node.group("shop").admin.set_lease(0, DEADLINE)
    assert calls.of(db) == calls.of(db) == ["lease"]


def test_a_start_ends_the_lease_of_the_last_process(site: Site) -> None:
    path = Path(site.session().locate(False).path).parent.with_suffix(".lease")
    site.node.close()
    path.write_bytes(b"x" * 24)
    with path.open("rb") as old:
        site.start()
        site.node.group("shop").wait_ready(DEADLINE)
        assert old.read() == bytes(24)


@pytest.mark.long
@pytest.mark.processes
def test_a_lease_file_that_takes_no_store_ends_local_queries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A full copy-on-write file system refuses a store like a truncated file, but it keeps the old bytes."""
    calls = Calls(monkeypatch)
    with (
        SqlNodes(tmp_path, size=1) as nodes,
        paxos.connect_sync(nodes.address(1)) as client,
        contextlib.ExitStack() as stack,
    ):
        stack.callback(paxos.sql.disconnect)
        client.create_group("shop", kind="sql", timeout=DEADLINE)
        db = stack.enter_context(contextlib.closing(paxos.sql.connect(nodes.address(1), "shop", reads="lease")))
        writer = stack.enter_context(contextlib.closing(paxos.sql.connect(nodes.address(1), "shop")))
        writer.execute("create table t (v)")
        client.group("shop").admin.set_lease(60, DEADLINE)
        wait_until(lambda: not calls.of(db), "a query makes no call")
        path = next(tmp_path.rglob("*.lease"))
        old = path.read_bytes()
        os.truncate(path, 0)
        writer.executescript("insert into t values (1)")
        path.write_bytes(old)
        assert calls.of(db) == calls.of(db) == ["lease"]
        assert nodes.running[1].poll() is None


@pytest.mark.long
@pytest.mark.processes
def test_the_lease_of_a_paused_or_killed_node_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def lease(seconds: float) -> None:
        client.group("shop").admin.set_lease(seconds, DEADLINE)
        wait_until(lambda: not calls.of(db), "a query makes no call")

    def no_answer(*_: object) -> None:
        raise paxos.PaxosError("no answer")

    calls = Calls(monkeypatch)
    with (
        SqlNodes(tmp_path, size=1) as nodes,
        paxos.connect_sync(nodes.address(1)) as client,
        contextlib.ExitStack() as stack,
    ):
        stack.callback(paxos.sql.disconnect)
        client.create_group("shop", kind="sql", timeout=DEADLINE)
        db = stack.enter_context(contextlib.closing(paxos.sql.connect(nodes.address(1), "shop", reads="lease")))
        db.execute("create table t (v)")
        lease(0.5)
        with monkeypatch.context() as patch, contextlib.ExitStack() as paused:
            nodes.running[1].send_signal(signal.SIGSTOP)
            paused.callback(nodes.running[1].send_signal, signal.SIGCONT)
            patch.setattr(SqlSession, "locate", no_answer)
            with pytest.raises(Unavailable, match="no answer"):
                wait_until(lambda: calls.of(db), "the lease ends")
        lease(60)
        old = stack.enter_context(next(tmp_path.rglob("*.lease")).open("rb"))
        nodes.kill(1)
        nodes.start(1)
        client.group("shop").wait_ready(DEADLINE)
        assert old.read(24) == bytes(24)
        assert calls.of(db)
