"""A replicated database behaves like a plain file: the same statements give the same results, errors and bytes."""

import contextlib
import random
import secrets
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import paxos.sql
from marks import long_cases
from sql_site import Site

pytestmark = pytest.mark.slow

Step = Callable[[sqlite3.Connection], object]


def outcome(step: Step, db: sqlite3.Connection) -> object:
    try:
        return step(db)
    except sqlite3.Error as error:
        return type(error), str(error)


def statement(rng: random.Random) -> str:
    table, low = f"t{rng.randrange(2)}", rng.randrange(300)
    some = f"id between {low} and {low + rng.choice([0, 5, 100])}"
    text = f"printf('%.*c', {rng.choice([3, 100, 3000, 9000])}, '{rng.choice('abc')}')"
    rows = f"with recursive n(i) as (select {low} union all select i + 1 from n where i < {low + rng.choice([0, 40])})"
    return rng.choice(
        [f"{rows} insert or {rng.choice(['replace', 'replace', 'abort', 'rollback'])} into {table} select i, {text} from n"] * 8
        + [f"update {table} set v = {text} where {some}", f"delete from {table} where {some} returning id"] * 3
        + [f"select id, length(v), substr(v, -1) from {table} where {some}"] * 3
        + ["begin", "begin immediate", "commit", "commit", "commit", "rollback", "savepoint s", "release s", "rollback to s"]
        + [f"create table if not exists {table} (id integer primary key, v)"] * 3
        + [f"drop table {table}", f"create index i{table} on {table} (substr(v, 1, 50))", f"drop index i{table}"]
        + [f"create temp table copy as select * from {table}", "drop table copy", f"replace into {table} select * from copy"]
        + ["vacuum", f"pragma auto_vacuum = {rng.randrange(3)}", "pragma incremental_vacuum", "pragma page_count"]
        + [f"pragma cache_size = {rng.choice([1, 10, 2000])}", f"pragma secure_delete = {rng.randrange(2)}"]
    )  # fmt: skip


def steps(rng: random.Random) -> Iterator[Step]:
    cursors: dict[sqlite3.Connection, sqlite3.Cursor] = {}

    def open_cursor(db: sqlite3.Connection) -> None:
        cursors[db] = db.execute("select id, length(v) from t0")

    def write_blob(db: sqlite3.Connection) -> object:
        with db.blobopen("t1", "v", db.execute("select coalesce(max(id), 0) from t1").fetchone()[0]) as blob:
            blob[len(blob) - 2 :] = b"zz"
            return blob.read()

    while True:
        sql = statement(rng)
        yield rng.choice(
            [lambda db, sql=sql: db.execute(sql).fetchall()] * 30
            + [open_cursor, write_blob, lambda db: db in cursors and cursors[db].fetchmany(3)]
            + [lambda db: db in cursors and cursors.pop(db).close()]
        )


def content(db: sqlite3.Connection) -> object:
    return (
        list(db.iterdump()),
        db.execute("pragma integrity_check").fetchall(),
        db.execute("pragma page_count").fetchall(),
    )


@pytest.mark.parametrize(("seed", "count"), [(0, 200), *long_cases(*((seed, 600) for seed in range(1, 4)))])
def test_random_statements(site: Site, tmp_path: Path, seed: int, count: int) -> None:
    plain = site.closing(sqlite3.connect(tmp_path / "plain", isolation_level=None))
    plain.execute("pragma synchronous = off")
    db = site.closing(
        sqlite3.connect(site.uri(reads=("stale", "linearizable")[seed % 2]), uri=True, isolation_level=None)
    )
    ours, theirs = site.connect(), site.closing(sqlite3.connect(tmp_path / "plain", timeout=0))
    for each in (plain, db):
        each.executescript(f"pragma auto_vacuum = {seed % 3}; create table t0 (id integer primary key, v)")
    for number, step in zip(range(count), steps(random.Random(seed)), strict=False):
        assert outcome(step, db) == outcome(step, plain), number
        if number % 20 == 0 and not plain.in_transaction:
            assert content(ours) == content(theirs), number
    db.close()
    plain.close()
    assert content(ours) == content(theirs)


def fill(db: sqlite3.Connection, rows: int, letter: str = "a") -> None:
    db.execute("create table if not exists t (id integer primary key, v)")
    db.execute(
        "with recursive n(i) as (select 1 union all select i + 1 from n where i < ?) "
        "replace into t select i, printf('%.*c', 3900, ?) from n",
        (rows, letter),
    )


def letters(db: sqlite3.Connection) -> list[tuple[str, int]]:
    return db.execute("select substr(v, -1), count(*) from t group by 1").fetchall()


def test_a_rollback_proposes_nothing(site: Site) -> None:
    """Rule 60."""
    fill(db := site.connect(), 50)
    site.fail_commits()
    db.executescript("pragma cache_size = 1; begin")
    fill(db, 100, "b")
    db.rollback()
    db.executescript("begin immediate; commit")
    assert letters(db) == [("a", 50)]


@pytest.mark.long
def test_changes_and_journal_beyond_the_memory_go_to_files(site: Site) -> None:
    fill(db := site.connect(), 1500)
    db.execute("begin")
    fill(db, 1600, "b")
    db.execute("savepoint s")
    fill(db, 1700, "c")
    db.execute("rollback to s")
    assert letters(db) == [("b", 1600)]
    db.rollback()
    assert letters(db) == [("a", 1500)]
    fill(db, 1500, "d")
    assert letters(other := site.connect()) == [("d", 1500)]
    db.executescript("delete from t where id % 5 = 0; vacuum")
    assert letters(other) == [("d", 1200)]
    assert other.execute("pragma integrity_check").fetchall() == [("ok",)]


def test_an_open_cursor_sees_the_commits_of_its_connection_and_no_others(site: Site) -> None:
    fill(db := site.connect(timeout=0), 30)
    db.execute("pragma cache_size = 1")
    cursor = db.execute("select substr(v, -1) from t")
    fill(db, 30, "b")
    fill(db, 40, "c")
    db.execute("begin")
    fill(db, 50, "x")
    db.rollback()
    fill(site.connect(), 40, "d")
    assert cursor.fetchmany(5)[1:] == [("c",)] * 4
    assert letters(db) == [("c", 40)]
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        fill(db, 1)
    cursor.close()
    assert letters(db) == [("d", 40)]


def test_pragmas_that_would_break_a_promise_have_no_effect(site: Site) -> None:
    db, other = site.closing(sqlite3.connect(site.uri(), uri=True, isolation_level=None)), site.connect()
    for pragma, answer in {
        "page_size = 512": [("4096",)],
        "journal_mode = WAL": [("wal",)],
        "main.JOURNAL_MODE = off": [("off",)],
        "locking_mode = exclusive": [("normal",)],
        "synchronous = off": [],
    }.items():
        assert db.execute(f"pragma {pragma}").fetchall() == answer
    db.execute("pragma mmap_size = 1000000")
    fill(db, 3)
    assert letters(other) == [("a", 3)]
    fill(other, 3, "b")
    assert letters(db) == [("b", 3)]
    for option in ("nolock=1", "immutable=true", "cache=shared"):
        with pytest.raises(sqlite3.OperationalError, match="unable to open"):
            sqlite3.connect(site.uri().replace("cache=private", option), uri=True)
        assert option in str(paxos.sql.last_error())
    with pytest.raises(sqlite3.NotSupportedError):
        other.deserialize(other.serialize())


def test_copies_to_and_from_plain_files(site: Site, tmp_path: Path) -> None:
    source = site.closing(sqlite3.connect(tmp_path / "source", isolation_level=None))
    source.execute("pragma journal_mode = wal")
    fill(source, 20)
    source.backup(db := site.connect())
    fill(db, 25, "b")
    assert letters(site.connect()) == [("b", 25)]
    db.execute("vacuum into ?", (str(tmp_path / "vacuumed"),))
    db.backup(site.closing(sqlite3.connect(tmp_path / "copy")), pages=3)
    assert db.serialize()[100:] == (tmp_path / "copy").read_bytes()[100:]
    assert letters(site.closing(sqlite3.connect(tmp_path / "vacuumed"))) == [("b", 25)]


@pytest.mark.parametrize(("size", "rows"), [(1024, 0), (8192, 2), *long_cases((1024, 2), (65536, 0))])
def test_a_source_with_another_page_size_is_refused(site: Site, size: int, rows: int) -> None:
    source = site.closing(sqlite3.connect(":memory:", factory=paxos.sql.Connection, isolation_level=None))
    source.execute(f"pragma page_size = {size}")
    fill(source, 5, "x")
    db = site.connect()
    if rows:
        fill(db, rows)
    with pytest.raises(paxos.sql.NotCommitted, match="PRAGMA page_size=4096"):
        source.backup(db)
    fill(db := site.connect(), 1, "b")
    assert letters(db) == [("a", 1)] * bool(rows) + [("b", 1)]


def test_only_a_replicated_database_attaches_one(site: Site) -> None:
    """The layer would not see the pragmas of a plain main database, which hold for all files."""
    db = site.closing(sqlite3.connect(":memory:", uri=True, factory=paxos.sql.Connection))
    db.execute("pragma locking_mode = exclusive")
    with pytest.raises(sqlite3.NotSupportedError, match="attach the plain file"):
        db.execute("attach ? as shop", (site.uri(),))


def test_one_transaction_covers_an_attached_file(site: Site, tmp_path: Path) -> None:
    site.node.create_group(name := f"shop{secrets.token_hex(8)}", kind="sql")
    db = site.connect(group=name)
    db.execute("attach ? as other", (str(tmp_path / "plain"),))
    db.executescript("pragma main.auto_vacuum = 1; pragma other.auto_vacuum = 1; create table other.t (v)")
    fill(db, 20)
    db.executescript("begin; insert into other.t select v from main.t; delete from main.t where id > 5; commit")
    ours, plain = site.connect(group=name), site.closing(sqlite3.connect(tmp_path / "plain"))
    assert sorted(letters(ours) + letters(plain)) == [("a", 5), ("a", 20)]
    assert len(ours.serialize()) == 4096 * site.session(group=name)._shared.write_locks.write_lock.size
    site.fail_commits()
    with pytest.raises(paxos.sql.NotCommitted):
        db.executescript("begin; delete from other.t; delete from main.t; commit")
    assert sorted(letters(ours) + letters(plain)) == [("a", 5), ("a", 20)]
    assert db.execute("select count(*) from main.t, other.t").fetchall() == [(100,)]
    assert not list(Path("/var/tmp").glob(f"paxos:{name}*"))  # the super-journal


def test_no_transaction_writes_to_two_replicated_databases(site: Site) -> None:
    site.node.create_group("second", kind="sql")
    fill(site.connect(group="second"), 3)
    fill(db := site.connect(), 1)
    db.execute("attach ? as second", (site.uri("second"),))
    with pytest.raises(paxos.sql.NotCommitted, match="two replicated databases"):
        db.executescript("begin; delete from main.t; delete from second.t; commit")
    with contextlib.suppress(sqlite3.OperationalError):
        db.rollback()
    db.execute("detach second")
    db.execute("attach ? as second", (site.uri("second") + "&mode=ro",))
    db.executescript("begin immediate; insert into main.t select id + 1, v from second.t; commit")
    assert letters(db) == [("a", 4)]


def test_a_later_connection_reads_wal_back(site: Site) -> None:
    site.connect().executescript("pragma journal_mode = wal")
    cursor = site.connect(1).execute("pragma journal_mode")
    assert (cursor.description[0][0], cursor.fetchall()) == ("journal_mode", [("wal",)])


def test_a_uri_that_a_library_takes_for_a_path_makes_no_file(tmp_path: Path) -> None:
    name = paxos.sql.uri("unix:s", "shop")
    for path in tmp_path / name, tmp_path / name.partition("?")[0].removeprefix("file:"):
        with pytest.raises(sqlite3.OperationalError, match="unable to open"):
            sqlite3.connect(path)
    assert not list(tmp_path.iterdir())


def test_a_name_from_an_earlier_release_opens_the_same_database(site: Site) -> None:
    fill(site.connect(), 3)
    name = f"file:paxos:shop?{site.uri().partition('?')[2]}"
    assert letters(site.closing(sqlite3.connect(name, uri=True))) == [("a", 3)]


def test_the_class_of_connections_refuses_a_local_file(tmp_path: Path) -> None:
    path = tmp_path / "shop?password=hush"
    with pytest.raises(sqlite3.NotSupportedError, match=r"shop is a local file.*redirect"):
        sqlite3.connect(path, uri=True, factory=paxos.sql.Connection)
