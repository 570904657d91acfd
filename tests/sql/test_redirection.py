"""``paxos sql exec`` and ``redirect`` give an unchanged program a replicated database (rule 71)."""

import _sqlite3
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import paxos
import paxos.sql
from commands import DEADLINE, one_line
from paxos.cli import main
from paxos.sql.startup.sitecustomize import FOLDER, VARIABLE
from sql_nodes import environment
from sql_site import LONG_TURN_SECONDS, Site

pytestmark = pytest.mark.slow

Redirect = Callable[..., Path]


@pytest.fixture
def redirect(site: Site, tmp_path: Path) -> Iterator[Redirect]:
    """Redirects a file in this process, until the end of the test."""

    def run(name: str = "app.db", group: str = "shop", **options: Any) -> Path:
        paxos.sql.redirect(name, site.address, group, lock_timeout=LONG_TURN_SECONDS, **options)
        return tmp_path / name

    with pytest.MonkeyPatch.context() as patch:
        for module in (sqlite3, sqlite3.dbapi2, _sqlite3):
            patch.setattr(module, "connect", module.connect)
        patch.setenv(VARIABLE, "{}")
        patch.setenv("PYTHONPATH", "")
        patch.chdir(tmp_path)
        yield run


def rows(db: sqlite3.Connection, sql: str = "select * from t") -> list[Any]:
    with closing(db):
        return db.execute(sql).fetchall()


def test_each_spelling_of_the_path_leads_to_the_database(site: Site, redirect: Redirect, tmp_path: Path) -> None:
    site.connect().execute("create table t as select 7")
    path = redirect("a b?%/é.db")
    (tmp_path / "link").symlink_to(path.parent)
    spellings = [path, bytes(path), "a b?%/é.db", "link/../link/é.db", "file:link/%C3%A9.db#a"]
    spellings += [f"{path.as_uri()}?{query}" for query in ("mode=rwc", "cache=shared&nolock=1", "vfs=unix-excl")]
    for name in spellings:
        assert rows(sqlite3.connect(name, uri=str(name).startswith("file:"))) == [(7,)], name
    assert rows(sqlite3.dbapi2.connect(database=path)) == rows(_sqlite3.connect(path, timeout=1.0)) == [(7,)]
    assert rows(sqlite3.connect(path), "pragma database_list") == [(0, "main", str(path))]
    for query in ("mode=ro", "immutable=1"):
        with pytest.raises(sqlite3.OperationalError, match="readonly"):
            rows(sqlite3.connect(f"{path.as_uri()}?{query}", uri=True), "drop table t")
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("insert into t values (8)")
        assert os.listdir(path.parent) == [path.name], "the journal is no file"
    assert rows(site.connect()) == [(7,), (8,)]


def test_other_paths_and_the_arguments_stay_as_they_are(redirect: Redirect) -> None:
    class Own(sqlite3.Connection): ...

    path = redirect()
    for name in ("app.db2", ":memory:", "", "file:app.db?mode=memory"):
        with closing(sqlite3.connect(name, uri=True)) as db:
            assert type(db) is sqlite3.Connection
    with closing(sqlite3.connect(path, isolation_level="EXCLUSIVE", factory=Own)) as db:
        assert (isinstance(db, Own), isinstance(db, paxos.sql.Connection)) == (True, True)
        assert db.isolation_level == "EXCLUSIVE"
    for arguments, keywords in [((), {}), ((7,), {}), ((path,), {"database": path}), ((path,), {"wrong": 1})]:
        with pytest.raises(TypeError):
            sqlite3.connect(*arguments, **keywords)


def test_a_transaction_covers_an_attached_file(site: Site, redirect: Redirect) -> None:
    path = redirect()
    with closing(sqlite3.connect(path)) as db:
        db.executescript("attach 'plain' as p; begin; create table t as select 1; create table p.t as select 2; commit")
    assert (rows(site.connect()), rows(sqlite3.connect("plain"))) == ([(1,)], [(2,)])


def test_no_way_around_reads_or_writes_a_local_file(redirect: Redirect) -> None:
    path = redirect()
    before = path.read_bytes()
    shutil.copy(path, "copy")
    for sql in ("select * from sqlite_master", "create table t (a)"):
        for db in (sqlite3.Connection(path), sqlite3.connect("copy")):
            with pytest.raises(sqlite3.DatabaseError, match=r"paxos sql exec|readonly"):
                rows(db, sql)
    for first in (":memory:", path):
        with pytest.raises(sqlite3.DatabaseError, match="paxos sql exec"):
            rows(sqlite3.connect(first), "attach 'app.db' as other")
    with pytest.raises(sqlite3.DatabaseError):
        rows(sqlite3.connect(":memory:"), "vacuum into 'app.db'")
    for sql in ("pragma user_version = 1", "pragma journal_mode = wal", "vacuum"):  # some need no schema
        with pytest.raises(sqlite3.DatabaseError):
            rows(sqlite3.Connection(path), sql)
    with closing(sqlite3.connect(":memory:")) as source, closing(sqlite3.Connection(path)) as target:
        source.execute("create table t (a)")
        with pytest.raises(sqlite3.DatabaseError):
            source.backup(target)
    assert path.read_bytes() == before


@pytest.mark.parametrize("then", [None, b"", b"an old copy"])
def test_a_program_that_deletes_or_replaces_the_file_is_told(redirect: Redirect, then: bytes | None) -> None:
    (path := redirect()).unlink()
    if then is not None:
        path.write_bytes(then)
    with pytest.raises(paxos.sql.Unavailable, match="deleted or replaced"):
        sqlite3.connect(path)
    assert (path.read_bytes() if path.exists() else None) == then


def test_a_link_that_leads_elsewhere_later_gives_no_local_file(redirect: Redirect) -> None:
    for release in ("1", "2"):
        Path(release).mkdir()
    (current := Path("current")).symlink_to("1")
    path = redirect("current/app.db")
    current.unlink()
    current.symlink_to("2")
    with pytest.raises(paxos.sql.Unavailable, match="deleted or replaced"):
        sqlite3.connect(path)
    assert os.listdir("2") == []


@pytest.mark.parametrize(
    ("name", "data", "words"),
    [
        ("app.db", b"x" * 512, "paxos sql import new "),
        ("app.db", b"", "It is empty"),
        ("app.db-wal", b"x", "last commits"),
        ("app.db-journal", b"x", "last commits"),
    ],
)
def test_an_existing_file_is_left_alone(site: Site, redirect: Redirect, name: str, data: bytes, words: str) -> None:
    Path(name).write_bytes(data)
    with pytest.raises(paxos.ConfigError, match=words):
        redirect(group="new", create=True)
    assert {path.name: path.read_bytes() for path in Path().glob("app*")} == {name: data}
    assert "new" not in [group.name for group in site.node.groups()]


def test_a_database_is_made_only_on_request(site: Site, redirect: Redirect, capfd: pytest.CaptureFixture[str]) -> None:
    for pairs, status, words in [
        (["a=new"], 1, "--create"),
        (["a"], 2, "PATH=DATABASE"),
        (["a=shop", "b=shop"], 2, "of its own"),
        (["a=shop", "./a=new"], 2, "of its own"),
        ([".=shop"], 1, "is a folder"),
        (["/dev/null/a=shop"], 1, "cannot put a placeholder"),
    ]:
        assert main(["sql", "exec", *[f"--file={pair}" for pair in pairs], "--at", site.address, "--", "-"]) == status
        assert words in one_line(capfd.readouterr().err)
    assert not Path("a").exists()
    for _ in range(2):  # the second time, there is a placeholder
        path = redirect("a", "new", create=True)
        assert rows(sqlite3.connect(path), "select * from sqlite_master") == []


PROGRAM = """
import multiprocessing, os, signal, subprocess, sys
assert not {"paxos", "sqlite3"} & sys.modules.keys()
assert "json" not in sys.modules or __name__ != "__main__"  # multiprocessing imports it in a spawned child
from sqlite3 import connect
import sitecustomize

def add(who):
    with connect(os.environ["APP"], timeout=60) as db:
        db.execute("insert into t values (?)", [who])

if __name__ == "__main__":
    add(sitecustomize.NAME)
    os.chdir("/")
    for method in ("fork", "spawn"):
        (child := multiprocessing.get_context(method).Process(target=add, args=[method])).start()
        child.join()
    code = "import os, sqlite3; sqlite3.connect(os.environ['APP']).execute('delete from t')"
    assert "paxos sql exec" in subprocess.run([sys.executable, "-I", "-c", code], capture_output=True, text=True).stderr
    code = "import sys, sqlite3; sys.modules['paxos'] = None; sqlite3.connect('/dev/null'); print('plain');" + code
    without = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert without.stdout == "plain\\n" and "Install the package cypaxos" in without.stderr
    subprocess.run([sys.executable, "-m", "paxos", "sql", "list", "--set=serve=" + sys.argv[1]], check=True)
    sys.exit(7)
"""


def start(site: Site, *words: str, **more: Any) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "paxos", "sql", "exec", "--file=app.db=shop", "--at=unix:s", "--", *words]
    return subprocess.Popen(command, cwd=site.path, env=environment(site.path, APP=f"{site.path}/app.db"), **more)


@pytest.mark.processes
@pytest.mark.long
def test_the_children_of_a_program_get_the_database_and_its_own_sitecustomize_runs(site: Site) -> None:
    site.connect().execute("create table t (who)")
    (site.path / "sitecustomize.py").write_text("NAME = 'its own'")
    (site.path / "program.py").write_text(PROGRAM)
    assert start(site, sys.executable, "-Wignore", "program.py", site.address).wait(DEADLINE) == 7
    assert rows(site.connect()) == [("its own",), ("fork",), ("spawn",)]


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGPIPE])
def test_the_program_gets_the_signals(site: Site, number: int) -> None:
    with start(site, "sh", "-c", "echo; read line", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"\n"
        process.send_signal(number)
        assert process.wait(DEADLINE) == -number


LATE = {
    "a first connection after the main thread": """
        threading.Thread(target=lambda: (threading.main_thread().join(), add())).start()
    """,
    "a commit in an exit handler": """
        atexit.register(lambda: (db.commit(), db.close()))
        db = sqlite3.connect("app.db")
        db.execute("insert into t values (1)")
    """,
    "gevent after a connection": """
        sqlite3.connect("app.db").close()
        import gevent.monkey
        gevent.monkey.patch_all(ssl=False)
        gevent.joinall([gevent.spawn(add) for _ in range(4)], raise_error=True)
    """,
}


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize("case", LATE)
def test_a_program_may_use_its_database_late(site: Site, case: str) -> None:
    site.connect().execute("create table t (a)")
    add = "def add(): sqlite3.connect('app.db', timeout=60).executescript('insert into t values (1)')"
    program = f"import atexit, sqlite3, threading\n{add}\n{textwrap.dedent(LATE[case])}"
    assert start(site, sys.executable, "-c", program).wait(DEADLINE) == 0
    assert rows(site.connect(), "select distinct a from t") == [(1,)]


@pytest.mark.processes
@pytest.mark.long
def test_a_missing_program_has_the_status_of_a_shell(site: Site) -> None:
    assert start(site, "no such program").wait(DEADLINE) == 127


def test_the_folder_in_the_search_path_hides_no_other_module() -> None:
    assert {path.stem for path in Path(FOLDER).glob("*.py")} == {"__init__", "sitecustomize"}
