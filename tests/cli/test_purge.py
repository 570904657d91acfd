"""``paxos admin purge`` with real nodes: no byte of a data directory has the erased text afterwards (rule 105)."""

import contextlib
import itertools
import random
import shutil
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import paxos
import paxos.sql
from commands import complaint, printed
from disk_machines import Tidy
from erased import secret, secrets_in
from nodes import DEADLINE, Journal, book
from paxos.kv import values
from paxos.kv.machine import KvStateMachine
from paxos.offline import restore
from process_cluster import wait_until

pytestmark = pytest.mark.slow


@dataclass
class Joined:
    email: str


class Shop(paxos.Replicated):
    emits = Joined
    emails: paxos.Table[int, str]

    @paxos.command
    def put(self, number: int, email: str) -> None:
        self.emails[number] = email

    @paxos.command
    def announce(self, email: str) -> None:
        self.emit("joined", Joined(email))

    @paxos.command
    def pop(self, number: int) -> str:
        return self.emails.pop(number)

    @paxos.query
    def has(self, email: str) -> bool:
        return email in self.emails.values()

    @paxos.query
    def all(self) -> dict[int, str]:
        return dict(self.emails.items())


class Echo(Tidy):
    """Stores no value in its rows. But the marks have each value, as a result and as an event."""

    def apply(self, instance: int, value: bytes) -> object:
        self.emit("notes", value)
        self.insert(len(value))
        return value


KINDS: dict[str, Any] = {"shop": Shop, "sql": paxos.sql.Database, "echo": Echo, "kv": KvStateMachine}


class Nodes(dict[int, paxos.SyncNode]):
    def __init__(self, path: Path, count: int, **options: Any) -> None:
        path.mkdir(exist_ok=True)
        self.path, self.book = path, book(count)
        self.options = {"state_machine": Shop, "kinds": KINDS, "max_value": 1 << 20, **options}

    def at(self, id_: int) -> str:
        return f"unix:{self.path}/{id_}.sock"

    def start(self, *ids: int) -> None:
        for id_ in ids or self.book:
            data = self.path / str(id_)
            self[id_] = paxos.SyncNode.open(data, node_id=id_, cluster=self.book, serve=self.at(id_), **self.options)
        for node in self.values():
            node.wait_ready(DEADLINE)

    def stop(self, *ids: int) -> None:
        paxos.sql.disconnect()
        for id_ in ids or [*self]:
            self.pop(id_).close()

    def sql(self, id_: int = 1) -> contextlib.closing[sqlite3.Connection]:
        return contextlib.closing(paxos.sql.connect(self.at(id_), "db", timeout=DEADLINE, autocommit=True))


@contextlib.contextmanager
def running(path: Path, count: int = 3, **options: Any) -> Iterator[Nodes]:
    nodes = Nodes(path, count, **options)
    try:
        nodes.start()
        yield nodes
    finally:
        nodes.stop()


def live_rows(nodes: Nodes, id_: int) -> object:
    with nodes.sql(id_) as db:
        rows = db.execute("select rowid, * from people").fetchall(), db.execute("pragma integrity_check").fetchall()
    node = nodes[id_]
    groups = [(node, Shop.all()), (node.group("kept"), Shop.all()), (node.group("echo"), b"")]
    return rows, [group.read(query, timeout=DEADLINE) for group, query in groups]


def write_and_erase(nodes: Nodes) -> None:
    node = nodes[1]
    kept, gone, moved = (node.create_group(name, kind="shop", timeout=DEADLINE) for name in ("kept", "gone", "moved"))
    for group, way in (node, "first"), (kept, "row"), (gone, "tenant"), (moved, "moved"):
        group.execute(Shop.put(0, "a live row"), timeout=DEADLINE)
        group.execute(Shop.put(1, secret(way) + " " * 5000), timeout=DEADLINE)  # a checkpoint compresses this
        group.admin.checkpoint()
        group.execute(Shop.put(1, ""), timeout=DEADLINE)
    kept.execute(Shop.announce(secret("event")), timeout=DEADLINE)
    for way, key in ("key", "pop"), ("caller", None):
        kept.execute(Shop.put(2, secret(way)), timeout=DEADLINE)
        kept.execute(Shop.pop(2), key=key, timeout=DEADLINE)
    node.drop_group("gone", timeout=DEADLINE)
    node.admin.set_voters("moved", [2], timeout=DEADLINE)
    node.create_group("echo", kind="echo", timeout=DEADLINE).execute(secret("mark").encode(), timeout=DEADLINE)
    node.create_group("kv", kind="kv", timeout=DEADLINE).execute(WATCH, timeout=DEADLINE)
    node.create_group("db", kind="sql", timeout=DEADLINE)
    with nodes.sql() as db:
        db.executescript("pragma secure_delete=off; create table people (email); create index by on people (email)")
        for email in "ann", secret("cell"), "bob", secret("page") * 2000:
            db.execute("insert into people values (?)", (email,))
        db.execute("delete from people where email like 'erased%'")
        db.execute("insert into people values (?)", ("x" * 4200,))  # its overflow page had the erased text


WATCH = values.encode_many(values.OP_WATCH, [secret("watched").encode()])
WAYS = {"first", "row", "tenant", "moved", "event", "key", "caller", "mark", "watched", "cell", "page"}


def test_no_file_has_the_erased_text_and_all_live_rows_stay(tmp_path: Path) -> None:
    with running(tmp_path / "data") as nodes:
        with nodes[1].events() as early:
            nodes[1].execute(Shop.announce("hello"), timeout=DEADLINE)
            cursor = early.cursor
        write_and_erase(nodes)
        rows, purge = live_rows(nodes, 3), ("admin", "purge", "--at", nodes.at(2))
        history = "inspect", "history", "--group", "kept", "--at", nodes.at(1)
        assert secrets_in(nodes.path / "1") == WAYS
        assert secret("row") in printed(0, *history)

        nodes.stop(3)
        for name in "quarantine/001", "set-aside/001/state", "removed/001/log":
            shutil.copytree(nodes.path / "3/log", nodes.path / "3" / name)
        for name in "distrusted-0000000000000003-0.data", "g1-0000000000000002-0.part":
            (nodes.path / "3/checkpoints" / name).write_text(secret("leftover"))
        with nodes[1].events() as subscriber:
            assert "the nodes [3] have not purged" in complaint(1, *purge, "--timeout", 5)
            nodes[2].execute(Shop.announce("still here"), timeout=DEADLINE)
            assert subscriber.get(DEADLINE).value == Joined("still here")
        assert secrets_in(nodes.path / "1") == secrets_in(nodes.path / "2") == set()
        assert secrets_in(nodes.path / "3") >= {"row", "leftover"}
        nodes.start(3)
        wait_until((nodes.path / "3/checkpoints/purged").exists, "the node purges by itself")
        assert secrets_in(nodes.path) == set()

        assert "backups" in printed(0, *purge)
        assert "erased" not in printed(0, *history)
        with pytest.raises(paxos.ResultNotKept):  # a second run would raise KeyError
            nodes[3].group("kept").execute(Shop.pop(2), key="pop", timeout=DEADLINE)
        with pytest.raises(paxos.EventsLost), nodes[1].events(after=cursor) as late:
            late.get(DEADLINE)
        nodes.stop()
        nodes.start()
        assert [live_rows(nodes, id_) for id_ in nodes] == [rows] * 3
        nodes[2].admin.backup(tmp_path / "backup")
    restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
    with running(tmp_path / "new", 1) as nodes:
        assert live_rows(nodes, 1) == rows
        assert secrets_in(tmp_path) == set()
        nodes[1].execute(Shop.announce(secret("again")), timeout=DEADLINE)
        nodes[1].admin.purge()
        assert secrets_in(tmp_path) == set()


def test_recycled_segments_are_purged_and_the_archive_is_named(tmp_path: Path) -> None:
    tuning = paxos.Tuning(segment_bytes=1 << 17, batch_bytes=1 << 14, log_hold=0)
    options = {"kinds": {}, "max_value": 1 << 14, "tuning": tuning, "archive": tmp_path / "archive"}
    with running(tmp_path / "data", 1, **options) as nodes:
        for _ in range(100):
            nodes[1].execute(Shop.put(1, secret("spare") * 300), timeout=DEADLINE)
        nodes[1].execute(Shop.put(1, ""), timeout=DEADLINE)
        nodes[1].admin.checkpoint()
        log = nodes.path / "1/log"
        wait_until(lambda: any(b"erased" in path.read_bytes() for path in log.glob("spare-*")), "a segment is recycled")
        assert f"archive {tmp_path}/archive still has" in printed(0, "admin", "purge", "--at", nodes.at(1))
        assert secrets_in(nodes.path) == set()
        assert secrets_in(tmp_path / "archive") == {"spare"}


def test_a_restore_of_the_newest_state_has_no_erased_text(tmp_path: Path) -> None:
    with running(tmp_path / "data", archive=tmp_path / "archive") as nodes:
        write_and_erase(nodes)
        rows = live_rows(nodes, 1)
        nodes[3].admin.purge()
    restore(tmp_path / "archive", to=tmp_path / "new", nodes=[1], copy=False)
    with running(tmp_path / "new", 1) as nodes:
        assert live_rows(nodes, 1) == rows
        assert secrets_in(nodes.path) == set()


def test_a_query_leaves_no_argument_in_a_file(tmp_path: Path) -> None:
    with running(tmp_path, 1) as nodes:
        assert not nodes[1].read(Shop.has(secret("a")), timeout=DEADLINE)
        wait_until(lambda: not secrets_in(tmp_path), "the file running-calls forgets the query")


def test_a_purge_waits_for_an_old_transaction_while_the_database_serves(tmp_path: Path) -> None:
    with running(tmp_path, 1) as nodes:
        nodes[1].create_group("db", kind="sql", timeout=DEADLINE)
        with nodes.sql() as db, nodes.sql() as reader:
            db.executescript(f"create table people (email); insert into people values ('{secret('row')}')")
            reader.execute("begin").execute("select count(*) from sqlite_schema").fetchall()
            db.execute("delete from people")
            while "an old transaction" not in complaint(1, "admin", "purge", "--at", nodes.at(1), "--timeout", 1):
                pass
            db.execute("insert into people values ('live')")
            assert reader.execute("select * from people").fetchall() == [(secret("row"),)]
            reader.execute("commit")
            nodes[1].admin.purge()
            assert (secrets_in(tmp_path), reader.execute("select * from people").fetchall()) == (set(), [("live",)])


def test_a_database_that_is_too_large_still_takes_writes(tmp_path, monkeypatch):
    monkeypatch.setattr("paxos.sql.unused_bytes._MOST_PAGES", 8)
    with running(tmp_path, 1) as nodes:
        nodes[1].create_group("db", kind="sql", timeout=DEADLINE)
        with nodes.sql() as db:
            db.execute("create table t as select zeroblob(100000)")
            while "cannot be purged" not in complaint(1, "admin", "purge", "--at", nodes.at(1), "--timeout", 1):
                pass
            db.execute("drop table t")
            db.execute("vacuum")
        nodes[1].admin.purge(timeout=DEADLINE)


def test_a_database_takes_writes_while_its_purge_fails(tmp_path, monkeypatch):
    monkeypatch.setattr("paxos.sql.unused_bytes._unused", lambda read, size: 1 / 0)
    with running(tmp_path, 1) as nodes:
        nodes[1].create_group("db", kind="sql", timeout=DEADLINE)
        with nodes.sql() as db:
            db.execute("create table t (x)")
            while "by zero" not in complaint(1, "admin", "purge", "--at", nodes.at(1), "--timeout", 1):
                pass
            db.execute("insert into t values (1)")
            monkeypatch.undo()
            nodes[1].admin.purge(timeout=DEADLINE)
            assert db.execute("select x from t").fetchall() == [(1,)]


def test_a_database_is_purged_in_values_below_max_value(tmp_path):
    with running(tmp_path, 1, max_value=1 << 18) as nodes:
        nodes[1].create_group("db", kind="sql", timeout=DEADLINE)
        with nodes.sql() as db:
            db.executescript("pragma secure_delete = off; create table t (x)")
            for _ in range(20):
                db.execute("insert into t values (randomblob(100000) || ?)", [secret("row")])
            db.execute("delete from t")
        nodes[1].admin.purge(timeout=DEADLINE)
        assert secrets_in(tmp_path) == set()


def test_an_observer_purges_too(tmp_path: Path) -> None:
    with running(tmp_path, 1) as nodes:
        group = nodes[1].create_group("kept", kind="shop", timeout=DEADLINE)
        nodes.book[2] = book(1)[1]
        nodes[1].admin.add(2, nodes.book[2], observer=True, timeout=DEADLINE)
        nodes.start(2)
        for each in group, nodes[1]:
            each.execute(Shop.announce(secret("event")), timeout=DEADLINE)
        nodes[1].create_group("echo", kind="echo", timeout=DEADLINE).execute(secret("mark").encode(), timeout=DEADLINE)
        nodes[1].create_group("db", kind="sql", timeout=DEADLINE)
        with nodes.sql() as db:
            db.executescript(f"create table t (a); insert into t values ('{secret('row')}'); delete from t")
        wait_until(lambda: secrets_in(tmp_path / "2") == {"event", "mark", "row"}, "the observer has the texts")
        nodes[2].admin.purge(timeout=10)
        assert secrets_in(tmp_path) == set()


def test_a_state_machine_without_snapshots_is_refused(tmp_path: Path) -> None:
    with running(tmp_path, 1, state_machine=Journal) as nodes:
        assert "has no snapshot() and restore()" in complaint(1, "admin", "purge", "--at", nodes.at(1))


def test_a_user_needs_the_right_to_purge(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("word")
    (tmp_path / "acl").write_text("user app on >word ~* +@all -@admin\nuser admin on >word ~* +@all")
    at, access = book(1)[1], paxos.Access(acl_file=tmp_path / "acl")
    with paxos.SyncNode.open(
        tmp_path / "1", node_id=1, cluster=book(1), state_machine=Shop, serve=at, access=access
    ) as node:
        node.wait_ready(DEADLINE)
        purge = "admin", "purge", "--at", at, "--password-file", tmp_path / "password", "--user"
        assert "+paxos.purge" in complaint(1, *purge, "app")
        assert "all members have purged" in printed(0, *purge, "admin")


@pytest.mark.parametrize("auto_vacuum", ["none", "incremental"])
def test_a_database_keeps_its_rows_and_loses_all_others(tmp_path: Path, auto_vacuum: str) -> None:
    dice, tables = random.Random(auto_vacuum), ("plain", "keyed")
    with running(tmp_path, 1) as nodes:
        nodes[1].create_group("db", kind="sql", timeout=DEADLINE)
        with nodes.sql() as db:
            db.executescript(f"""
                pragma auto_vacuum={auto_vacuum}; pragma secure_delete=off; begin;
                create table plain (text); create index by on plain (text);
                create table dropped (text default '{secret("schema")}');
                create table keyed (text primary key) without rowid; drop table dropped;
            """)
            for number, table in itertools.product(range(600), tables):
                text = dice.choice([secret("row"), "live"]) * dice.choice([1, 9, 60, 250, 1030, 2100]) + str(number)
                db.execute(f"insert into {table} values (?)", (text,))
                if number % 100 == 99:
                    db.execute(f"delete from {table} where text like 'erased%'")
            db.execute("commit")
            queries = "select rowid, * from plain", "select * from keyed", "pragma integrity_check"
            rows = [db.execute(query).fetchall() for query in queries]
            assert b"erased" in db.serialize()
            nodes[1].admin.purge()
            assert [db.execute(query).fetchall() for query in queries] == rows
            assert b"erased" not in db.serialize()
            db.execute("insert into plain values ('later')")
        assert secrets_in(tmp_path) == set()
