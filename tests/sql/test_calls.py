"""The calls that sessions and connections send, with a fault at each of them. There is no node, and the time is virtual."""

import contextlib
import contextvars
import os
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import paxos
from bare_database import Stage, page
from paxos.sql import MayBeCommitted, NotCommitted, Unavailable, file
from paxos.sql.protocol import ZEROS, WriteOutcome
from paxos.sql.session import SqlSession
from sql_site import in_child
from stored_pages import corrupt_page

INSERT = "insert into t values (1)"


def table(stage: Stage, **options: Any) -> paxos.sql.Connection:
    db = stage.connect(**options)
    db.execute("create table t (v)")
    stage.sent()
    return db


def count(db: sqlite3.Connection) -> int:
    return db.execute("select count(*) from t").fetchall()[0][0]


# -- what sessions share


@pytest.mark.parametrize(
    ("difference", "clients", "same_lock"),
    [
        ({"timeout": 9}, 1, True),
        ({"group": "other"}, 1, False),
        ({"lock_timeout": 0.1}, 1, False),
        ({"lock_timeout": 600}, 1, False),
        *[({name: "b"}, 2, False) for name in ("address", "user", "password", "tls_ca", "tls_cert", "tls_key")],
    ],
    ids=str,
)
def test_each_difference_keeps_sessions_apart(
    stage: Stage, difference: dict[str, Any], clients: int, same_lock: bool
) -> None:
    given = dict.fromkeys(("address", "group", "user", "password", "tls_ca", "tls_cert", "tls_key"), "a")
    one, other = SqlSession(**given), SqlSession(**given | difference)
    assert (len(stage.clients), one._shared is other._shared) == (clients, same_lock)
    stage.sent()
    assert (SqlSession(**given)._shared, stage.sent()) == (one._shared, "")


def test_each_option_of_a_connection_reaches_its_client(stage: Stage) -> None:
    options = {"user": "a&b", "password": "=% ä", "tls_ca": Path("ca"), "tls_cert": "cert"}
    stage.connect(**options, tls_key=None)
    assert stage.clients == [("unix:s", options | {"tls_ca": "ca"})]
    for wrong in (0.09, 86401, "2"):
        with pytest.raises(paxos.ConfigError, match="lock_timeout"):
            SqlSession("unix:s", "shop", lock_timeout=wrong)


def test_two_threads_that_connect_at_once_keep_one_client(stage: Stage) -> None:
    def overtaken(address: str) -> object:
        patch.undo()
        others.append(SqlSession(address, "shop"))
        return SimpleNamespace(close=closed.set)

    others, closed = [], threading.Event()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("paxos.sql.session.connect_sync", overtaken)
        assert SqlSession("unix:s", "shop")._shared is others[0]._shared
    assert closed.is_set()


def test_only_an_unused_session_goes_on_to_a_new_group_with_its_name(stage: Stage) -> None:
    reader, writer, unused = (SqlSession("unix:s", "shop") for _ in range(3))
    assert stage.sent() == "stale sees, stale locate, stale sees"  # a stale reader needs no majority
    reader.locate(True)
    writer.take_write_lock(stage.bare.write_lock.base)
    stage.faults["locate"] = [paxos.UnknownGroup("dropped")] * 3
    for each in (reader, writer):
        with pytest.raises(paxos.UnknownGroup):
            each.locate(False)
    stage.sent()
    stage.faults["stale sees"] = [paxos.UnknownGroup("not heard of")]
    stage.faults["stale locate"] = [None, paxos.UnknownGroup("not heard of")]
    unused.locate(False)
    unused.locate(True)
    assert stage.sent() == "locate, stale sees, sees, stale locate, stale sees, locate, stale locate, locate"
    assert SqlSession("unix:s", "shop")._shared is unused._shared is not reader._shared


# -- commits


@pytest.mark.parametrize("halved", [False, True])
def test_only_a_doubt_about_its_last_part_puts_a_large_commit_in_doubt(stage: Stage, halved: bool) -> None:
    each, base = SqlSession("unix:s", "shop"), stage.bare.write_lock.base
    changes = [(number, ZEROS, page(number)) for number in range(4)]
    assert each.take_write_lock(base)
    for last in (False, True):
        for error, error_type, text in (
            (paxos.Overloaded("full"), NotCommitted, "full"),
            (paxos.OutcomeUnknown("cut off"), MayBeCommitted if last else NotCommitted, "cut off"),
            (KeyboardInterrupt(), KeyboardInterrupt, "may be committed" if last else "is not committed"),
        ):
            each._shared.most_pages = 4 if halved else 2
            stage.faults["write"] = [paxos.errors.ValueTooLarge("large")] * halved + [None] * last + [error]
            with pytest.raises(error_type, match=text):
                each.commit(base, 4, changes)
            assert stage.bare.pages() == []
    stage.sent()
    assert each.commit(base, 4, changes) == stage.bare.write_lock.base
    assert (stage.sent(), stage.bare.pages()) == ("write, write", [new for _, _, new in changes])


def test_a_commit_is_halved_down_to_one_page(stage: Stage) -> None:
    each = SqlSession("unix:s", "shop")
    stage.faults["write"] = [paxos.errors.ValueTooLarge(f"{pages} pages") for pages in (4, 2, 1, 0)]
    with pytest.raises(NotCommitted, match="1 pages"):
        each.commit(stage.bare.write_lock.base, 4, [])


def test_a_commit_fills_holes_and_sends_only_the_pages_that_count(stage: Stage) -> None:
    each, bare = SqlSession("unix:s", "shop"), stage.bare
    assert bare.write({0: page(0)}, 1) is WriteOutcome.DONE  # the session has not heard of this
    stage.sent()
    bare.machine._spent = 1 << 20  # the next instance is full
    base = each.commit(bare.write_lock.base, 6, [(number, ZEROS, page(number)) for number in (2, 3, 6)])
    assert (stage.sent(), bare.pages()) == ("locate, write, write", [page(0), ZEROS, page(2), page(3), ZEROS, ZEROS])
    assert (each.commit(base, 6, [(0, page(0), page(0))]), stage.sent()) == (base, "locate")
    base = each.commit(base, 2, [(2, page(2), page(9))])
    assert bare.pages() == [page(0), ZEROS]
    for change in ((1, ZEROS, b"short"), (1, b"short", ZEROS)):
        with pytest.raises(NotCommitted, match=r"must have 4096\Z"):
            each.commit(base, 2, [change])
    stage.sent()
    with pytest.raises(NotCommitted, match="has changed"):
        each.commit(bytes(24), 3, [])
    assert stage.sent() == "locate"


def test_a_large_commit_tells_its_progress(stage: Stage) -> None:
    db, told = table(stage), []
    file.last_writer().watch_commits(lambda *progress: told.append(progress))
    db.execute("insert into t values (zeroblob(1100000))")
    assert told == [(0, 270), (256, 270)]


# -- reads


def test_a_stale_reader_asks_the_cluster_once_after_a_failed_write(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    def reads() -> str:
        stage.sent()
        assert count(db) == count(db) == 0
        return stage.sent()

    db = table(stage, reads="stale", timeout=0)
    assert (reads(), db._paxos_gate.main.trusted_until) == ("", stage.now + 1)
    for error in (paxos.OutcomeUnknown("cut off"), KeyboardInterrupt()):
        stage.faults["write"] = [error]
        with pytest.raises((MayBeCommitted, KeyboardInterrupt)):
            db.execute(INSERT)
        assert reads() == "locate"
    assert ["has failed: may be committed" in each for each in caplog.messages] == [True]
    (other := stage.connect()).execute("begin immediate")
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        db.execute(INSERT)
    assert reads() == "locate"
    other.close()
    db.execute("create table u (v)")
    assert reads() == ""
    db = stage.connect(reads="stale")
    assert reads() == "stale locate"


def test_a_reader_waits_twenty_seconds_for_its_node_or_its_store(stage: Stage) -> None:
    db = table(stage)
    stage.faults["locate"] = [paxos.NotAvailable("starting")] * 2
    assert (count(db), stage.sent()) == (0, "locate, locate 20, locate 40")
    store = stage.bare.machine._store
    store._shown = False, *store._shown[1:]
    store._publish([])
    for errors, text, waited in (
        ([paxos.AccessDenied("no right")], "no right$", 0),
        ([paxos.UnknownGroup("gone")], "dropped or restored", 0),
        ([paxos.NotAvailable("starting")] * 1100, "starting$", 20000),
        ([], "not serving", 20000),
    ):
        stage.faults["locate"] = errors
        with pytest.raises(sqlite3.DatabaseError, match=text) as raised:
            count(db)
        assert raised.type is (sqlite3.DatabaseError if "no right" in text else Unavailable)
        assert waited <= stage.elapsed() <= waited * 1.005
        assert ("verify" in stage.sent()) == (text == "not serving")


def test_a_reader_goes_on_in_a_store_that_is_replaced_while_it_looks(stage: Stage) -> None:
    def replaced() -> bytes:
        del bare.machine.locate
        answer = bare.machine.locate()
        bare.restore(bare.snapshot())
        return answer

    db, bare = table(stage), stage.bare
    bare.restore(bare.snapshot())
    bare.machine.locate = replaced
    assert (count(db), stage.sent()) == (0, "locate, stale verify, stale locate, locate, stale sees")
    db.execute(INSERT)
    assert count(stage.connect()) == 1


def test_a_connection_closes_the_descriptor_of_a_store_that_is_gone(stage: Stage) -> None:
    def descriptors() -> list[int]:
        return [each.descriptor for each in file._stores if each.path.parent == stage.bare.folder]

    db = table(stage)
    first = descriptors()
    assert len(first) == 1
    stage.bare.restore(stage.bare.snapshot())
    stage.faults["locate"] = [paxos.UnknownGroup("gone")]
    with pytest.raises(Unavailable):
        count(db)
    assert not descriptors()
    for each in first:
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(each)


def test_a_reader_notices_within_a_second_that_a_file_of_its_store_is_gone(stage: Stage) -> None:
    db = table(stage)
    assert count(db) == 0
    stage.bare.path.unlink()
    stage.sleep(0.5)
    assert count(db) == 0
    stage.sleep(0.5)
    with pytest.raises(Unavailable, match="does not see that file"):
        count(db)


@pytest.mark.parametrize(("reads", "sent"), [("stale", "stale locate, locate"), ("linearizable", "locate")])
def test_only_the_cluster_can_tell_a_reader_of_another_epoch(stage: Stage, reads: str, sent: str) -> None:
    db = table(stage, reads=reads)
    stage.bare.machine.paxos.epoch = 5
    stage.bare.commit()
    with pytest.raises(Unavailable, match="restored or made anew"):
        count(db)
    assert stage.sent() == sent


def test_after_a_corrupt_page_a_stale_reader_asks_its_node(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    table(stage)
    db = stage.connect(reads="stale")
    corrupt_page(stage.bare.path, 1)
    for _ in range(2):
        stage.faults["stale verify"] = [paxos.NotAvailable("it repairs itself")]
        with pytest.raises(Unavailable, match=r"page 1 .* is corrupt"):
            count(db)
        assert stage.sent() == "stale locate, stale verify"
    assert "has checked page 1: it repairs itself" in caplog.text
    with pytest.raises(Unavailable, match="cannot be read: disk I/O error"):
        db._paxos_gate.main.read_failed(1, sqlite3.SQLITE_IOERR)


def test_a_child_can_neither_read_nor_write_in_the_transaction_of_its_parent(stage: Stage) -> None:
    def child() -> None:
        for db, statement in zip(connections, ("select * from t", INSERT), strict=True):
            with pytest.raises(sqlite3.ProgrammingError, match="before a fork"):
                db.execute(statement)

    table(stage)
    connections = [stage.connect(), stage.connect()]
    for db in connections:
        db.executescript("begin; select * from sqlite_master")
    in_child(child)


# -- connections


def test_wrong_names_and_an_old_sqlite_are_refused(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    name = paxos.sql.uri("unix:s", "shop")
    for wrong in (name.replace("address", "at"), name.replace("linearizable", "fresh"), f"{name}&nolock=1"):
        with pytest.raises(sqlite3.Error, match=r"is not valid|cannot have nolock"):
            paxos.sql.Connection(wrong, uri=True)
    with pytest.raises(TypeError, match="one node on this machine"):
        paxos.sql.uri(["unix:s"], "shop")
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 26, 0))
    assert paxos.sql.uri("unix:s", "shop") == name
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 25, 9))
    with pytest.raises(sqlite3.NotSupportedError, match=r"3\.26 or later"):
        paxos.sql.uri("unix:s", "shop")


def test_only_an_attached_database_may_be_deserialized(stage: Stage) -> None:
    db = table(stage)
    db.execute("attach ':memory:' as copy")
    db.deserialize(db.serialize(), name="copy")
    assert db.cursor(lambda db: sqlite3.Cursor(db)).execute("select * from copy.t").fetchall() == []


@pytest.mark.parametrize("factory", [sqlite3.Connection, paxos.sql.Connection])
def test_a_call_does_not_get_the_error_of_a_connection_that_it_encloses(stage: Stage, factory: type) -> None:
    def fail() -> None:
        stage.faults["locate"] = [paxos.AccessDenied("no right")]
        with contextlib.suppress(sqlite3.DatabaseError):
            count(inner)

    db, before = table(stage), set(file._plain)
    with contextlib.closing(factory(paxos.sql.uri("unix:s", "shop"), uri=True)) as inner:
        db.create_function("fail", 0, fail)
        for _ in range(2):
            db.execute("insert into t values (fail())")
    assert "no right" in str(paxos.sql.last_error())
    assert set(file._plain) <= before


def test_only_the_main_thread_gets_an_interruption_through_a_plain_connection() -> None:
    def reaches(error: BaseException) -> bool:
        return contextvars.Context().run(file.DatabaseFile.failed, None, error, 1)

    with ThreadPoolExecutor(1) as pool:
        assert not pool.submit(reaches, SystemExit()).result()
    assert [reaches(SystemExit()), reaches(ValueError())] == [True, False]


def test_the_connection_of_run_has_all_settings_again_after_it_was_replaced(stage: Stage) -> None:
    def settings(db: sqlite3.Connection) -> object:
        query = "select f() a, f(0) b, g() c, 'x' d, * from pragma_foreign_keys, pragma_recursive_triggers, pragma_busy_timeout"
        return dict(db.execute(query).fetchall()[0])

    db = table(stage, timeout=7)
    db.executescript(f"{INSERT}, (2), (3); pragma foreign_keys = on; pragma recursive_triggers = on")
    db.row_factory, db.text_factory = sqlite3.Row, bytes
    for number, (name, arguments) in enumerate([("f", 0), ("f", 1), ("g", 0)]):
        db.create_function(name, arguments, lambda *_, number=number: number)
    assert db.submit(settings).result() == settings(db)
    db.create_function("g", 0, lambda: "defined again")
    assert db.submit(settings).result() == settings(db)
    assert len(db._paxos_definitions) == 3
    cursor = db.submit(lambda db: db.execute("select v from t")).result()
    assert db.submit(settings).result() == settings(db)
    second = db.submit(lambda db: db).result()
    assert db.submit(lambda db: db).result() is second is not cursor.connection
    cursor.connection.close()
    assert isinstance(db.submit(lambda _: next(iter(()))).exception().__cause__, StopIteration)
    assert isinstance(db.submit(lambda db: (db.rollback(), 1 / 0)).exception(), ZeroDivisionError)
    last = db.submit(count)
    db.close()
    assert last.result(0) == 3
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        count(second)
