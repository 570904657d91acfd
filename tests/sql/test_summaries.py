"""Each commit names the kinds of its statements and their tables."""

import sqlite3
from typing import Any

import pytest

from paxos.sql import Connection
from paxos.sql.protocol import pack, pack_summary, summary_of
from sql_site import Site

pytestmark = pytest.mark.slow

TABLES = """
    pragma foreign_keys = on;
    begin;
    create table a (id integer primary key, v);
    create table b (id primary key references a on delete cascade) without rowid;
    create table c (v);
    commit;
"""
ADD = "insert into a (v) values ('secret')"


@pytest.mark.parametrize("authorizer", [None, lambda *_: sqlite3.SQLITE_OK])
def test_cached_statements_triggers_and_cascades(site: Site, authorizer: None) -> None:
    db, seen = site.connect(), site.summaries()
    db.set_authorizer(lambda *_: sqlite3.SQLITE_DENY)
    with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
        db.executescript(TABLES)
    db.set_authorizer(authorizer)
    db.set_trace_callback(len)
    db.executescript(TABLES)
    for sql, summary in 2 * [
        (ADD, "INSERT a"),
        (ADD, "INSERT a"),
        ("create trigger t after insert on a begin insert into c values (1); end", "CREATE TRIGGER ON a"),
        (ADD, "INSERT a, INSERT c"),
        ("drop trigger t", "DROP TRIGGER ON a"),
        ("with x as (select 1) update A set v = 2 returning id", "UPDATE a"),
        ("delete from a", "DELETE a, DELETE b"),
        ("delete from c", "DELETE c"),
        ("create table d as select zeroblob(1100000)", "CREATE d"),
        ("alter table d add w", "ALTER d"),
        ("drop table d", "DELETE d, DROP d"),
        ("vacuum", "unknown"),
    ]:
        db.execute(sql).fetchall()
        assert seen.pop() == summary, sql


def test_a_commit_names_only_its_own_transaction(site: Site) -> None:
    (db := site.connect()).executescript(TABLES)
    seen = site.summaries()
    db.executescript(f"begin; delete from c; rollback; {ADD}; update a set v = 'other'")
    with pytest.raises(sqlite3.OperationalError):
        db.execute("delete from c where nothing_")
    db.executemany("insert into c values (?)", [(1,), (2,)])
    for sql in (
        "begin",
        ADD,
        "explain delete from b",
        "create temp table t as select 1",
        "delete from t",
        "delete from c",
        "commit",
    ):
        db.execute(sql)
    with db.blobopen("a", "v", 1) as blob:
        blob.write(b"x")
    db.submit(lambda db: db.execute(ADD).rowcount).result()
    assert seen == ["INSERT a", "UPDATE a", "INSERT c", "INSERT c", "DELETE c, INSERT a", "UPDATE a", "INSERT a"]


@pytest.mark.parametrize("hidden", [ADD, "delete from c"])
def test_the_write_of_a_foreign_cursor_is_unknown(site: Site, hidden: str) -> None:
    db, seen = site.connect(), site.summaries()
    db.executescript(TABLES + "begin")
    db.execute(ADD)
    sqlite3.Cursor(db).execute(hidden)
    db.commit()
    assert seen[-1] == "INSERT a, unknown"


def test_the_authorizer_of_a_later_base_class_stays(site: Site) -> None:
    class Strict(sqlite3.Connection):
        def __init__(self, *arguments: Any, **keywords: Any) -> None:
            super().__init__(*arguments, **keywords)
            super().set_authorizer(lambda *_: sqlite3.SQLITE_DENY)

    with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
        site.connect(factory=type("Both", (Connection, Strict), {})).execute("select 1")


def test_a_summary_is_bounded() -> None:
    names = [f"DELETE ä{number:04}" for number in range(1000)]
    assert summary_of(pack([]) + pack_summary(names)) == [*names[:142], "unknown"]
    assert summary_of(pack([]) + pack_summary(["x" * 9999])) == summary_of(pack([])) == summary_of(b"") == ["unknown"]
