"""Django and SQLAlchemy on a replicated database."""

import json
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

import paxos.sql
from commands import DEADLINE
from marks import long_cases
from ports import free_port
from process_cluster import TOP, wait_until
from sql_nodes import SqlNodes, environment
from sql_site import LONG_TURN_SECONDS, Site, in_child

pytestmark = pytest.mark.slow


def python(*arguments: str, cwd: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs Python in a process of its own, because the settings of Django are global."""
    variables = environment(TOP / "examples", cwd, **{"DJANGO_SETTINGS_MODULE": "shop.settings", **variables})
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, cwd=cwd, env=variables, capture_output=True, text=True, timeout=DEADLINE, check=False
    )


def succeeds(*arguments: str, cwd: Path, **variables: str) -> str:
    done = python(*arguments, cwd=cwd, **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.processes
def test_settings_need_no_node_and_load_no_orm(tmp_path: Path) -> None:
    code = "import shop.settings, sys; print([name for name in ('django', 'sqlalchemy') if name in sys.modules])"
    assert succeeds("-c", code, cwd=tmp_path) == "[]\n"


# -- SQLAlchemy (rule 72)


def engine_of(site: Site, **options: Any) -> Any:
    import sqlalchemy  # here, so that only the process that runs these tests pays for it

    engine = sqlalchemy.create_engine(
        paxos.sql.sqlalchemy_url(site.address, "shop", lock_timeout=LONG_TURN_SECONDS, **options)
    )
    site.stack.callback(engine.dispose)
    return engine


@pytest.mark.parametrize(
    "between", ["select 1", "pragma foreign_keys=off", "/* */ PRAGMA table_info(t)", "attach '' as b", "begin"]
)
def test_a_write_after_an_outdated_read_is_refused(site: Site, between: str) -> None:
    from sqlalchemy.exc import OperationalError

    engine, other = engine_of(site), site.connect(timeout=0)
    other.executescript("create table t (a); insert into t values (1)")
    with engine.connect() as connection, engine.connect() as second:
        assert connection.exec_driver_sql("select a from t").scalar() == 1
        assert second.exec_driver_sql("select a from t").scalar() == 1  # a reader blocks nobody
        other.execute("update t set a = 2")
        connection.exec_driver_sql(between)
        with pytest.raises(OperationalError, match="locked"):
            connection.exec_driver_sql("update t set a = 1 + 1")
        connection.rollback()
        connection.exec_driver_sql("update t set a = a + 1")
        connection.commit()
    assert other.execute("select a from t").fetchall() == [(3,)]


@pytest.mark.parametrize(
    ("before", "fetch", "change", "refused"),
    [
        ("select a from t where a = 1", "fetchall", "insert into t values (7)", False),
        ("select a from t where a = 7", "fetchall", "insert into t values (7)", True),
        ("select a from t where a = 7", "fetchone", "insert into t values (7)", True),
        ("select a from t where a = 1", "__next__", "insert into t values (1)", False),
        ("select a from t where a = 1", "__next__", "update t set a = 7 where a = 1", True),
        ("select a from t where a < 5", "fetchone", "insert into t values (7)", True),  # its cursor stays open
        ("savepoint s; select count(*) from u", "fetchall", "insert into t values (7)", False),
        ("select 1 from t; pragma table_info(u)", "fetchall", "alter table u add b", True),
        ("select zeroblob(2000000) from t", "fetchall", "insert into u values (7)", True),
        ("create temp table k (a); select a from t", "fetchall", "insert into u values (7)", True),
        ("select * from u", "fetchall", "alter table u add b", True),
        ('pragma "main".user_version /* a=b */', "fetchall", "pragma user_version = 1", True),
        ("select abs(-9223372036854775806 - a) from t", "fetchall", "insert into u values (7)", True),
        ("select a from t; select wrong", "fetchall", "insert into u values (7)", True),
    ],
)
@pytest.mark.parametrize("write", ["insert into u (a) values (0)", *long_cases("begin immediate")])
def test_a_write_is_refused_only_if_a_result_has_changed(
    site: Site, before: str, fetch: str, change: str, refused: bool, write: str
) -> None:
    other = site.connect(timeout=0)
    other.executescript("create table t (a); insert into t values (1), (2); create table u (a)")
    with engine_of(site).begin() as connection:
        db = connection.connection.driver_connection
        cursor = db.cursor()
        for sql in before.split(";"):
            with suppress(sqlite3.OperationalError):
                getattr(cursor.execute(sql), fetch)()
        other.execute(change)
        if before.startswith("savepoint") and write.startswith("begin"):
            write = "delete from u"  # a plain file would refuse BEGIN here
        for _ in range(2 * refused):
            with pytest.raises(sqlite3.OperationalError, match="database is locked"):
                db.execute(write)
        if not refused:
            db.execute(write)
            with pytest.raises(sqlite3.OperationalError, match="locked"):
                other.execute(change)
            db.execute("rollback to s" if before.startswith("savepoint") else "select 1")
        cursor.close()
    assert other.execute("select count(*) from u where a = 0").fetchone()[0] == (
        not refused and "insert" in write and "savepoint" not in before
    )


def test_a_session_goes_on_after_a_refused_write_in_a_savepoint(site: Site) -> None:
    from sqlalchemy import exc, orm, text

    other = site.connect()
    other.executescript("create table t (a); insert into t values (1)")
    with orm.Session(engine_of(site)) as session:
        session.scalar(text("select a from t"))
        other.execute("update t set a = 2")
        session.begin_nested()
        with pytest.raises(exc.OperationalError, match="another writer"):
            session.execute(text("update t set a = 1 + 1"))
        session.rollback()
        session.execute(text("update t set a = a + 1"))
        session.commit()
    assert other.execute("select a from t").fetchall() == [(3,)]


def test_a_transaction_that_sqlite_has_rolled_back_takes_no_write(site: Site) -> None:
    from sqlalchemy import exc

    site.connect().executescript("create table t (a unique); insert into t values (1)")
    with engine_of(site).connect() as connection:
        connection.exec_driver_sql("select a from t").all()
        with pytest.raises(exc.IntegrityError):
            connection.exec_driver_sql("insert or rollback into t values (1)")
        with pytest.raises(exc.OperationalError, match="an error has ended it"):
            connection.exec_driver_sql("update t set a = 1 + 1")
        connection.exec_driver_sql("rollback")
        connection.exec_driver_sql("insert into t values (2)")
        with pytest.raises(exc.IntegrityError), connection.begin_nested():
            connection.exec_driver_sql("insert or rollback into t values (1)")
        with pytest.raises(exc.OperationalError, match="not committed"):
            connection.commit()


@pytest.mark.parametrize("read", ["a blob", "a copy", "a function", "a list", "nothing"])
def test_a_read_that_no_refresh_can_compare_makes_any_commit_a_conflict(site: Site, read: str) -> None:
    other = site.connect()
    other.executescript("create table t (a); insert into t values (x'01')")
    with engine_of(site).begin() as connection:
        db = connection.connection.driver_connection
        db.create_function("f", 0, lambda: db.execute("select a from t").fetchall() and None)
        db.execute("select count(*) from t").fetchall()
        db.execute("pragma defer_foreign_keys=on")
        db.execute("pragma cache_size=100")
        if read == "a blob":
            db.blobopen("t", "a", 1, readonly=True).close()
        elif read == "a copy":
            db.backup(site.closing(sqlite3.connect(":memory:")))
        elif read != "nothing":
            db.text_factory = list
            db.execute("select f()" if read == "a function" else "select 'a'").fetchall()
        other.execute("update t set a = x'02'")
        with nullcontext() if read == "nothing" else pytest.raises(sqlite3.OperationalError, match="locked"):
            db.execute("delete from t")
            assert db.execute("pragma defer_foreign_keys").fetchall() == [(1,)]


@pytest.mark.parametrize("way", ["url", "engine", "statement"])
def test_an_immediate_transaction_keeps_other_writers_out_from_its_first_read(site: Site, way: str) -> None:
    import sqlalchemy

    engine, other = engine_of(site), site.connect(timeout=0)
    if way == "url":
        engine = sqlalchemy.create_engine(engine.url.update_query_dict({"isolation_level": "immediate"}))
        site.stack.callback(engine.dispose)
    elif way == "statement":  # the recipe in the manual of SQLAlchemy
        sqlalchemy.event.listen(engine, "begin", lambda each: each.exec_driver_sql("BEGIN IMMEDIATE"))
    other.executescript("create table t (a); insert into t values (1)")
    with (engine.execution_options(isolation_level="IMMEDIATE") if way == "engine" else engine).begin() as connection:
        connection.exec_driver_sql("select a from t").all()
        connection.exec_driver_sql("pragma foreign_keys=on")
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            other.execute("update t set a = 3")
    if way == "engine":
        with engine.connect() as connection:  # the pool has reset the level
            connection.exec_driver_sql("select a from t").all()
            other.execute("update t set a = 3")


def test_a_connection_begins_no_transaction_for_handlers_or_in_autocommit(site: Site) -> None:
    import sqlalchemy

    class Own(sqlite3.Connection): ...

    engine = sqlalchemy.create_engine(engine_of(site).url, connect_args={"factory": Own}, pool_pre_ping=True)
    site.stack.callback(engine.dispose)
    sqlalchemy.event.listen(engine, "connect", lambda db, _: db.execute("create temp view v as select 7").close())
    for _ in range(2):
        with engine.connect() as connection:
            db = connection.connection.driver_connection
            assert (isinstance(db, Own), db.in_transaction) == (True, False)
            connection.exec_driver_sql("vacuum")
            assert (connection.exec_driver_sql("select * from v").scalar(), db.in_transaction) == (7, True)
    with engine.connect() as connection:
        for level in "READ UNCOMMITTED", "SERIALIZABLE", "IMMEDIATE", "AUTOCOMMIT":
            assert connection.execution_options(isolation_level=level).get_isolation_level() == level
        connection.exec_driver_sql("create table t (a)")
    assert site.connect().execute("select * from t").fetchall() == []


#: The pragmas whose answer depends on the kind of file, on the process, or on the moment.
INCOMPARABLE = {
    "page_size", "locking_mode", "journal_mode", "mmap_size", "hard_heap_limit", "soft_heap_limit", "temp_store_directory",
    "database_list", "data_version", "schema_version", "compile_options", "function_list", "defer_foreign_keys",
}  # fmt: skip


@pytest.mark.parametrize("level", ["SERIALIZABLE", *long_cases("IMMEDIATE")])
@pytest.mark.parametrize("before", ["", "select * from t", "create table u (a)", "insert into t values (1)"])
def test_a_pragma_works_as_with_a_plain_file_or_raises(site: Site, tmp_path: Path, before: str, level: str) -> None:
    import sqlalchemy

    def outcome(engine: Any, name: str, value: str) -> object:
        with engine.connect() as connection:
            try:
                connection.exec_driver_sql("pragma foreign_keys=" + ("on" if value == "'no'" else "off"))
                connection.exec_driver_sql(before or "pragma encoding").close()
                connection.exec_driver_sql(f"-- a note\nPragma {name} = {value}").close()
                found = connection.exec_driver_sql(f"pragma {name}")
                return found.all() if found.returns_rows else None
            except sqlalchemy.exc.OperationalError:
                return "an error"
            finally:
                connection.rollback()
                connection.invalidate()

    plain = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/plain")
    ours = engine_of(site).execution_options(isolation_level=level)
    with closing(sqlite3.connect(tmp_path / "plain", isolation_level=None)) as db:
        db.execute("pragma synchronous=off")
        for each in db, site.connect():
            each.execute("create table t (a)")
        names = {name for (name,) in db.execute("pragma pragma_list")} - INCOMPARABLE
        refused = set()
        for name, value in [("foreign_keys", "'no'"), *[(name, "1") for name in sorted(names)]]:
            wanted, found = outcome(plain, name, value), outcome(ours, name, value)
            db.execute("drop table if exists u")
            if found != wanted:
                assert found == "an error", name
                refused.add(name)
    has_written = before.startswith("create") or (before and level == "IMMEDIATE")
    assert refused <= {"wal_checkpoint", *["synchronous"] * bool(has_written)}


@pytest.mark.parametrize(
    "first", ["", 'savepoint a; savepoint b; update child set id = 1; release b; release savepoint "A"']
)
def test_a_rebuilt_parent_table_keeps_its_children_in_one_transaction(site: Site, first: str) -> None:
    """These are the steps of a batch migration of Alembic."""
    other, engine = site.connect(), engine_of(site)
    other.executescript("""
        create table parent (id integer primary key); create table child (id references parent on delete cascade);
        insert into parent values (1); insert into child values (1)
    """)
    script = f"""
        pragma foreign_keys=on; select * from parent; create table version (a); {first}; pragma foreign_keys=off;
        create table new (id integer primary key); insert into new select * from parent; drop table parent;
        alter table new rename to parent
    """
    with engine.begin() as connection:
        for statement in script.split(";"):
            connection.exec_driver_sql(statement).close()
        assert other.execute("select count(*) from sqlite_master").fetchall() == [(2,)]
    assert other.execute("select * from child join parent using (id)").fetchall() == [(1,)]


@pytest.mark.processes
def test_a_url_alone_is_enough(site: Site, tmp_path: Path) -> None:
    code = """if True:
        import sys, sqlalchemy
        with (engine := sqlalchemy.create_engine(sys.argv[1])).begin() as connection:
            connection.exec_driver_sql("create table t as select 7")
        print(engine.name, engine.url.get_backend_name())
    """
    assert succeeds("-c", code, f"sqlite+paxos:///shop?address={site.address}", cwd=tmp_path) == "sqlite sqlite\n"
    assert site.connect().execute("select * from t").fetchall() == [(7,)]


@pytest.mark.parametrize(
    ("rest", "words"),
    [("/shop", "the form"), ("host/shop?address=a:1", "the form"), ("/a?address=a:1&isolation_level=x", "one of")],
)
def test_a_wrong_url_is_explained(rest: str, words: str) -> None:
    import sqlalchemy

    with pytest.raises(sqlalchemy.exc.ArgumentError, match=words):
        sqlalchemy.create_engine(f"sqlite+paxos://{rest}")


def test_sqlalchemy_tells_what_has_become_of_a_commit(site: Site) -> None:
    from sqlalchemy.exc import OperationalError

    engine = engine_of(site)
    for error in (paxos.sql.NotCommitted("no"), paxos.sql.MayBeCommitted("perhaps")):
        site.fail_commits(error)
        with pytest.raises(OperationalError) as raised, engine.begin() as connection:
            connection.exec_driver_sql("create table t (a)")
        assert raised.value.orig is error
    site.patch.undo()
    site.node.drop_group("shop", timeout=DEADLINE)
    site.node.create_group("shop", kind="sql", timeout=DEADLINE)
    with pytest.raises(OperationalError), engine.begin() as connection:
        connection.exec_driver_sql("create table t (a)")
    with engine.begin() as connection:  # the pool has new connections
        connection.exec_driver_sql("create table t (a)")


@pytest.mark.parametrize("failing", ["insert into t values (1)", "insert into absent values (1)"])
def test_the_pooled_connection_of_sqlalchemy_works_after_an_error(site: Site, failing: str) -> None:
    from sqlalchemy.exc import OperationalError

    def run(statement: str) -> Any:
        with engine.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return result.all() if result.returns_rows else None

    engine = engine_of(site)
    run("create table t (a)")
    for number in (2, 3):
        site.fail_commits()
        with pytest.raises(OperationalError):
            run(failing)
        site.patch.undo()
        run(f"insert into t values ({number})")
    assert run("select a from t") == [(2,), (3,)]


def test_a_refused_commit_of_sqlalchemy_ends_its_transaction(site: Site) -> None:
    from sqlalchemy import event, exc

    db = site.connect()
    db.executescript("create table p (i primary key); create table c (p references p deferrable initially deferred)")
    event.listen(engine := engine_of(site), "connect", lambda db, _: db.execute("pragma foreign_keys = on"))
    with engine.connect() as connection:
        connection.exec_driver_sql("insert into c values (7)")
        with pytest.raises(exc.IntegrityError):
            connection.commit()
        connection.rollback()
        connection.exec_driver_sql("insert into p values (7)")
        connection.commit()
    assert db.execute("select count(*) from p union all select count(*) from c").fetchall() == [(1,), (0,)]


FORKING = """
import multiprocessing, sys, paxos.sql, sqlalchemy
from sqlalchemy import orm

class Base(orm.DeclarativeBase): ...
class Counter(Base):
    __tablename__ = "counter"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    value: orm.Mapped[int]

def count():
    for _ in range(10):
        with orm.Session(engine) as session:
            session.get(Counter, 1).value += 1
            session.commit()

url = paxos.sql.sqlalchemy_url(sys.argv[1], "shop", timeout=60, lock_timeout=500)
engine = sqlalchemy.create_engine(url, isolation_level="IMMEDIATE")
Base.metadata.create_all(engine)
with orm.Session(engine) as session, session.begin():
    session.add(Counter(id=1, value=0))
children = [multiprocessing.get_context("fork").Process(target=count) for _ in range(3)]
for child in children: child.start()
count()
for child in children: child.join()
"""


@pytest.mark.processes
@pytest.mark.long
def test_forked_sessions_use_the_pool_of_their_parent_and_lose_no_update(site: Site, tmp_path: Path) -> None:
    succeeds("-c", FORKING, site.address, cwd=tmp_path)
    assert site.connect().execute("select value from counter").fetchall() == [(40,)]


def test_a_password_is_not_shown_but_reaches_the_connection() -> None:
    import sqlalchemy

    options = {"user": "app", "password": "hidden &@/", "tls_ca": Path("ca.crt"), "reads": "stale"}
    url = paxos.sql.sqlalchemy_url("localhost:1", "a/b?", **options)
    assert "hidden" not in str(url) + paxos.sql.django_settings("localhost:1", "shop", **options)["NAME"]
    (name,), _ = sqlalchemy.create_engine(url).dialect.create_connect_args(url)
    assert sorted(name.split("&")) == sorted(paxos.sql.uri("localhost:1", "a/b?", **options).split("&"))


def test_the_engine_of_the_first_group_has_a_pool_a_cache_and_the_default_timeout() -> None:
    import sqlalchemy

    url = paxos.sql.sqlalchemy_url("localhost:1", "")
    assert (url.username, url.query) == (None, {"address": "localhost:1", "timeout": "5.0"})
    assert "secret" in paxos.sql.sqlalchemy_url("localhost:1", "", password="secret").render_as_string(False)
    engine = sqlalchemy.create_engine("sqlite+paxos://@?address=localhost:1")
    dialect, ((name,), arguments) = engine.dialect, engine.dialect.create_connect_args(engine.url)
    assert (name, arguments["check_same_thread"]) == (paxos.sql.uri("localhost:1", ""), False)
    assert isinstance(engine.pool, sqlalchemy.QueuePool)
    assert all(each.supports_statement_cache for each in (dialect, dialect.get_async_dialect_cls(url)))
    assert dialect.is_disconnect(sqlite3.ProgrammingError("Cannot operate on a closed database."), None, None)


# -- Django


def backend_of_django(site: Site) -> None:
    import django
    from django.conf import settings
    from django.core.exceptions import ImproperlyConfigured
    from django.db import ConnectionHandler, OperationalError

    def backend(**more: object) -> Any:
        return ConnectionHandler({"default": given | more})["default"]

    def shell(db: Any) -> Any:
        return db.client.settings_to_cmd_args_env(db.settings_dict, [".tables"])

    settings.configure()
    django.setup()
    given = paxos.sql.django_settings(site.address, "shop")
    db, secret, plain = backend(), backend(PASSWORD="a&b"), backend(NAME="plain.db")
    assert (given["ENGINE"].rpartition(".")[2], db.vendor) == ("sqlite3", "sqlite")
    assert (given["PASSWORD"], given["OPTIONS"]["timeout"]) == ("", 5)
    assert paxos.sql.django_settings(site.address, "shop", password="a&b")["PASSWORD"] == "a&b"
    names = [each.get_connection_params()["database"] for each in (db, secret)]
    assert names == [given["NAME"], given["NAME"] + "&password=a%26b"]
    assert "factory" not in plain.get_connection_params()
    assert {f"--at={site.address}", "--reads=linearizable", "shop", ".tables"} <= set(shell(db)[0])
    assert [shell(db)[1], shell(secret)[1], shell(plain)[0][0]] == [None, {"PAXOS_PASSWORD": "a&b"}, "sqlite3"]

    assert "memory" in db.creation._create_test_db(0, True)
    assert backend(TEST={"NAME": site.uri("tests")}).creation._create_test_db(0, True, True) == site.uri("tests")
    for group, *keepdb in (("tests",), ("shop", True)):
        with pytest.raises(ImproperlyConfigured, match="would delete the rows"):
            backend(TEST={"NAME": site.uri(group)}).creation._create_test_db(0, True, *keepdb)

    site.fail_commits()
    for statement, usable in (("select wrong", True), ("create table t (a)", False)):
        with pytest.raises(OperationalError):
            db.cursor().execute(statement)
        assert db.is_usable() == usable
    db.rollback()
    assert db.is_usable()
    db.connection.close()
    assert not db.is_usable()


def test_the_backend_of_django(site: Site) -> None:
    in_child(lambda: backend_of_django(site))  # the settings of Django are global


IN_DJANGO = """
import django, paxos.sql, pytest, sqlite3
from django.db import OperationalError, connection, transaction
django.setup()
from shop.models import Order

Order.objects.create(key="kept", seat=1)
other = paxos.sql.connect(connection.settings_dict["ADDRESS"], "shop", timeout=0, password="a&b =c")
with transaction.atomic(), pytest.raises(sqlite3.OperationalError, match="locked"):
    other.execute("begin immediate")

def create(): Order.objects.create(key="lost", seat=2)
for error in (paxos.sql.NotCommitted("no"), paxos.sql.MayBeCommitted("perhaps")):
    def commit(*_): raise error
    paxos.sql.session.SqlSession.commit = commit
    for write in (create, transaction.atomic(create), Order.objects.all().delete):
        with pytest.raises(OperationalError) as raised:
            write()
        assert raised.value.__cause__ is error
with pytest.raises(OperationalError):
    create()
assert not connection.is_usable()  # after an error, it does not wait for a node
connection.close_if_unusable_or_obsolete()
assert Order.objects.count() == 1 and connection.is_usable()
with pytest.raises(OperationalError, match="no such column"):
    connection.cursor().execute("select wrong")
assert connection.is_usable()
with paxos.connect_sync(connection.settings_dict["ADDRESS"], password="a&b =c") as client:
    assert Order.objects.count() == 1
    client.drop_group("shop", timeout=60)
assert not connection.is_usable()
"""


@pytest.mark.processes
@pytest.mark.long
def test_the_commands_and_errors_of_django(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("a&b =c")
    address = f"127.0.0.1:{free_port()}"
    (tmp_path / "own.py").write_text(f"""
from shop.settings import *
DATABASES = {{"default": paxos.sql.django_settings({address!r}, "shop", password="a&b =c") | {{"ADDRESS": {address!r}}}}}
if "RECKLESS" in os.environ:
    DATABASES["default"]["TEST"] = {{"NAME": DATABASES["default"]["NAME"]}}
""")
    own = {"cwd": tmp_path, "DJANGO_SETTINGS_MODULE": "own"}
    succeeds("-m", "django", "test", "shop", **own)  # without a node
    assert "would delete the rows" in python("-m", "django", "test", "shop", "--keepdb", RECKLESS="", **own).stderr
    with SqlNodes(
        tmp_path,
        "--set=databases=shop",
        f"--set=serve={address}",
        f"--set=access.password_file={tmp_path}/password",
        size=1,
    ):
        succeeds("-m", "django", "migrate", **own)
        assert succeeds("-m", "django", "dbshell", "--", ".tables", **own) == "django_migrations\nshop_order\n"
        succeeds("-c", IN_DJANGO, **own)


@pytest.mark.processes
@pytest.mark.long
def test_the_shop_under_gunicorn_sells_each_seat_once_although_a_node_is_killed(tmp_path: Path) -> None:
    ports = {me: free_port() for me in (1, 2, 3)}

    def ask(me: int, method: str, path: str) -> Any:
        """Returns the answer, or None if the request should be repeated."""
        with closing(HTTPConnection("127.0.0.1", ports[me], timeout=DEADLINE)) as connection:
            try:
                connection.request(method, path)
            except ConnectionRefusedError:
                return None
            answer = connection.getresponse()
            return json.loads(answer.read()) if answer.status == 200 else None

    def buy(keys: str, *machines: int) -> dict[str, int]:
        def one(me: int, key: str) -> tuple[str, int]:
            return key, wait_until(lambda: ask(me, "PUT", f"/orders/{quote(key)}"), f"machine {me} sells a seat")[
                "seat"
            ]

        with ThreadPoolExecutor(6) as pool:
            return dict(pool.map(one, machines * 10, (f"{keys}{number}" for number in range(30))))

    with SqlNodes(tmp_path, "--set=databases=shop") as nodes, ExitStack() as stack:
        wait_until(lambda: python("-m", "django", "migrate", cwd=tmp_path).returncode == 0, "the table is made")
        for me, port in ports.items():
            variables = {"DJANGO_SETTINGS_MODULE": "shop.settings", "ME": str(me), "XDG_RUNTIME_DIR": str(tmp_path)}
            server = subprocess.Popen(
                [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", f"--bind=127.0.0.1:{port}",
                 "django.core.wsgi:get_wsgi_application()"],
                cwd=tmp_path, env=environment(TOP / "examples", **variables),
            )  # fmt: skip
            stack.callback(server.wait, DEADLINE)
            stack.callback(server.terminate)
        seats = buy("a", 1, 2, 3)
        with paxos.connect_sync(nodes.address(1), timeout=DEADLINE) as client:
            leader = wait_until(client.group("shop").leader, "the database has a leader").node_id
        nodes.kill(leader)
        seats |= buy("b", *(me for me in ports if me != leader))
        nodes.start(leader)
        seats |= buy("c", leader)
        assert sorted(seats.values()) == list(range(1, len(seats) + 1))
        for me in ports:
            assert wait_until(lambda me=me: ask(me, "GET", "/orders"), f"machine {me} reads") == seats


@pytest.mark.parametrize("settings", [paxos.sql.django_settings, paxos.sql.sqlalchemy_url])
def test_a_wrong_address_is_refused_before_the_first_query(settings: Callable[[str, str], object]) -> None:
    with pytest.raises(paxos.ConfigError, match="write unix: before the path"):
        settings("/run/shop/paxos.sock", "shop")
