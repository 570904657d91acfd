"""``paxos sql``: the shell, import and export, and the node without code."""

import io
import json
import os
import pty
import select
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import paxos
from commands import DEADLINE, complaint, one_line, printed
from marks import long_cases
from paxos.cli import main, sql_files, sql_shell
from paxos.cli.sql import command
from paxos.sql import session
from paxos.syscalls import sync_data
from ports import free_port
from process_cluster import wait_until
from sql_nodes import SqlNodes, environment
from sql_site import Site

Sql = Callable[..., tuple[int, str, str]]


@pytest.fixture
def sql(site: Site, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Sql:
    """Runs ``paxos sql`` in this process. Returns the exit status, stdout and stderr."""

    def run(*arguments: object, stdin: bytes = b"", terminal: bool = False) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        monkeypatch.setattr(sys.stdin, "isatty", lambda: terminal)
        return main(["sql", *map(str, arguments), "--at", site.address]), *capfd.readouterr()

    return run


def plain(path: Path, *pragmas: str, rows: int = 50) -> sqlite3.Connection:
    """Makes a file whose rowids have a gap."""
    db = sqlite3.connect(path, isolation_level=None)
    db.executescript("".join(f"pragma {pragma};" for pragma in ("synchronous=off", *pragmas, "user_version=7")))
    db.executescript(f"""
        create table t (a); create index i on t (a);
        with recursive n (i) as (values (1) union all select i + 1 from n where i < {rows})
        insert into t select randomblob(500) from n;
        delete from t where rowid = 2;
    """)
    return db


def content(db: sqlite3.Connection) -> list[Any]:
    queries = ("select rowid, a from t order by rowid", "pragma user_version", "pragma integrity_check")
    return [db.execute(query).fetchall() for query in queries]


def test_the_shell_runs_scripts_and_prints_rows(sql: Sql) -> None:
    script = b"""-- a comment; it's no statement
        create table t (a, b); create table log (a);  -- another one
        create trigger kept after insert on t begin insert into log values (new.a); end;
        insert into t values ('x;\r\n.tables\n-- y', x'00ff'), (null, 9e999)"""
    assert sql("shop", stdin=script + b";\n.tables\n.quit\nnonsense;") == (0, "log\nt\n", "")
    _, out, _ = sql("shop", "select * from t", "--format", "json")
    assert json.loads(out) == [{"a": "x;\r\n.tables\n-- y", "b": "00ff"}, {"a": None, "b": float("inf")}]
    assert sql("shop", ".mode csv", "select 'a,b' x, count(*) n from log", ".schema LOG")[1] == (
        'x,n\n"a,b",2\nCREATE TABLE log (a);\n'
    )
    _, out, _ = sql("shell", "shop", f"select '[bold]' || char(27) || '{'w' * 200}' as '[x]', null")
    assert [word for word in ("[x]", "NULL", "[bold]\\x1b" + "w" * 200) if word not in out] == []
    with closing(sqlite3.connect(":memory:")) as copy:
        copy.executescript(sql("shop", "update t set b = 1", ".dump")[1])
        assert copy.execute("select count(*) from log").fetchall() == [(2,)]


def test_json_loses_no_column_and_a_script_may_have_a_byte_order_mark(sql: Sql) -> None:
    _, out, _ = sql("shop", stdin=b"\xef\xbb\xbf.mode json\r\nselect 1 a, 2 a, 0.1 b;")
    assert json.loads(out) == [{"a:1": 1, "a": 2, "b": 0.1}]


def test_only_a_terminal_gets_no_escapes(sql: Sql, monkeypatch: pytest.MonkeyPatch) -> None:
    sql("shop", 'create table "\x1b\x9b" as select char(27, 155) a')
    rows = 'select * from "\x1b\x9b"'
    for is_terminal in True, False:
        monkeypatch.setattr(sys.stdout, "isatty", lambda answer=is_terminal: answer)
        for words in (rows, "--format=csv"), (rows, "--format=json"), (".dump",), (".schema",), (".tables",):
            assert {"\x1b", "\x9b"}.isdisjoint(sql("shop", *words)[1]) == is_terminal


def test_a_script_stops_at_its_first_error_and_commits_nothing_unfinished(sql: Sql) -> None:
    assert sql("shop", "create table t (a)")[0] == 0
    for script, words in [
        (b"begin; insert into t values (1); select * from none; commit;", "no such table: none"),
        (b"begin; insert into t values (1);", "has no COMMIT"),
        (b".nothing\ninsert into t values (1);", ".help"),
        (b"insert into t values ('\xff');", "UTF-8"),
        (b"insert into t values ('\0');", "null character"),
    ]:
        status, _, err = sql("shop", stdin=script)
        assert (status, words in one_line(err)) == (1, True), err
    assert sql("shop", "select count(*) n from t", "--format=csv")[1] == "n\n0\n"


def test_each_command_explains_a_wrong_group(site: Site, sql: Sql, tmp_path: Path) -> None:
    site.node.create_group("else", kind="other", timeout=DEADLINE)
    plain(tmp_path / "file").close()
    for group, words in [("none", "'none'"), ("else", "of the kind 'other'")]:
        for arguments in (group, "select 1"), ("import", group, tmp_path / "file"), ("export", group, tmp_path / "new"):
            status, _, err = sql(*arguments)
            assert (status, words in one_line(err)) == (1, True), err
    assert not list(tmp_path.glob("*new*"))
    assert sql("create", "else")[0] == 1
    assert sql("create", "list")[0] == 0
    assert [line.split()[0] for line in sql("list")[1].splitlines()] == ["database", "list", "shop"]


def test_the_list_has_sizes_and_quotas(site: Site, sql: Sql) -> None:
    site.connect().execute("create table t as select zeroblob(300000)")
    assert sql("list")[1] == "database  size     quota\nshop      0.3 MiB  none\n"
    assert sql("quota", "shop", 5)[0] == 0
    assert sql("list")[1].endswith("0.3 MiB  5.0 MiB\n")
    row = {"name": "shop", "bytes": site.write_lock().size * 4096, "quota": 5 << 20}
    assert json.loads(sql("list", "--json")[1]) == {"databases": [row]}


def test_a_dialogue_with_the_shell(sql: Sql, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    dialogue = [
        ("shop> ", "begin; create table", ""),
        ("  ...> ", "t (a); create index i on t (a);", ""),
        ("shop*> ", ".indexes T;", "i\n"),
        ("shop*> ", ".indexes u", ""),
        ("shop*> ", ".help", sql_shell._HELP + "\n"),
        ("shop*> ", "commit; select none; select 1;", ""),
        ("shop> ", "select 1 ab, x'0a' c;", "┌────┬───────┐\n│ ab │ c     │\n├────┼───────┤\n│  1 │ x'0a' │\n└────┴───────┘\n"),
        ("shop> ", ".mode json", ""),
        ("shop> ", "select -9e999 a union select 'ä';", '[{"a": -9e999},\n{"a": "ä"}]\n'),
    ]  # fmt: skip
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    status, out, err = sql("shop", stdin="\n".join(line for _, line, _ in dialogue).encode(), terminal=True)
    assert out.partition("commands.\n")[2] == "".join(prompt + said for prompt, _, said in dialogue) + "shop> \n"
    assert (status, err) == (0, "error: no such column: none\n")
    assert (tmp_path / "state/paxos/sql_history").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("size", "mode"), [(4096, "wal"), (512, "wal"), *long_cases((4096, "delete"), (65536, "delete"), (65536, "wal"))]
)
def test_a_file_is_imported_and_exported(site: Site, sql: Sql, tmp_path: Path, size: int, mode: str) -> None:
    file = tmp_path / "a ?#%.db"
    source = site.closing(plain(file, f"page_size={size}", f"journal_mode={mode}"))  # so the rows stay in its WAL
    before, db = file.read_bytes(), site.connect()
    assert sql("import", "shop", file)[0] == 0
    assert (file.read_bytes(), site.position(), content(db)) == (before, 1, content(source))
    assert sql("export", "shop", tmp_path / "copy")[0] == 0
    assert content(site.closing(sqlite3.connect(tmp_path / "copy"))) == content(source)
    assert [(path.name, path.stat().st_mode & 0o777) for path in tmp_path.glob("*copy*")] == [("copy", 0o600)]


def test_an_import_replaces_tables_only_on_request(site: Site, sql: Sql, tmp_path: Path) -> None:
    source, db, real = site.closing(plain(tmp_path / "file", rows=3)), site.connect(), sql_files._check

    def check_while_somebody_writes(*arguments: Any) -> None:
        db.execute("create table first as select randomblob(100000)")
        real(*arguments)

    site.patch.setattr(sql_files, "_check", check_while_somebody_writes)
    for _ in range(2):
        status, _, err = sql("import", "shop", tmp_path / "file")
        assert (status, "--replace" in one_line(err), site.position()) == (1, True, 1)
    site.patch.undo()
    db.execute("begin immediate")
    assert "locked" in sql("import", "shop", tmp_path / "file", "--replace", "--timeout=0")[2]
    db.rollback()
    site.fail_commits()
    assert one_line(sql("import", "shop", tmp_path / "file", "--replace")[2]).endswith("the test says so")
    interrupted = KeyboardInterrupt()
    interrupted.add_note("the transaction may be committed")
    site.fail_commits(interrupted)
    status, _, err = sql("import", "shop", tmp_path / "file", "--replace")
    assert (status, "may be committed" in err) == (130, True)
    site.patch.undo()
    assert sql("import", "shop", tmp_path / "file", "--replace")[0] == 0
    assert (content(db), sql("shop", ".tables")[1]) == (content(source), "t\n")


def test_a_bad_file_is_not_imported(site: Site, sql: Sql, tmp_path: Path) -> None:
    file = tmp_path / "file"
    with closing(plain(file)) as source:
        (value,) = source.execute("select a from t where rowid = 9").fetchone()
    good = file.read_bytes()
    value = b"\x09\x03\x87\x74" + value  # with its rowid and header, because the index may have left unused copies
    for data, words in [
        (b"some text" * 100, "not a database"),
        (b"", "no tables"),
        (good[:-8192], "malformed"),
        (good.replace(value, value[:-1] + bytes([value[-1] ^ 1]), 1), "corrupt"),
    ]:
        file.write_bytes(data)
        status, _, err = sql("import", "shop", file, "--replace")
        assert (status, words in one_line(err), site.position()) == (1, True, 0), err


def test_a_file_that_needs_its_own_program_is_imported_with_a_warning(site: Site, sql: Sql, tmp_path: Path) -> None:
    with closing(plain(tmp_path / "file", rows=3)) as source:
        source.create_collation("own", lambda a, b: 0)
        source.execute("create index j on t (a collate own)")
    status, _, err = sql("import", "shop", tmp_path / "file")
    assert (status, "no such collation" in err, site.position()) == (0, True, 1)


def test_an_export_has_one_state_and_overwrites_nothing(site: Site, sql: Sql, tmp_path: Path) -> None:
    db = site.connect()
    site.closing(plain(tmp_path / "file", rows=10)).backup(db)
    before, sync = content(db), sync_data
    writes = iter(["delete from t where rowid < 5"])

    def write_meanwhile(descriptor: int) -> None:
        sync(descriptor)
        if sys._getframe(1).f_code.co_name == "step":
            db.execute(next(writes, ""))

    site.patch.setattr(sql_files, "_STEP_PAGES", 1)
    site.patch.setattr(sql_files, "sync_data", write_meanwhile)
    assert sql("export", "shop", tmp_path / "copy")[0] == 0
    assert content(site.closing(sqlite3.connect(tmp_path / "copy"))) == before != content(db)
    (tmp_path / "imported-wal").touch()
    assert sql("export", "shop", tmp_path / "imported")[0] == 0
    (tmp_path / "old-wal").write_text("frames")
    for name in ("copy", "old"):
        status, _, err = sql("export", "shop", tmp_path / name)
        assert (status, "exists" in one_line(err)) == (1, True)


@pytest.mark.parametrize("name", sorted(command.commands))
def test_each_subcommand_has_an_example(name: str) -> None:
    assert "  paxos sql " in printed(0, "sql", name, "--help").partition("Example")[2]


@pytest.mark.processes
@pytest.mark.long
def test_the_interactive_shell_survives_errors_and_ctrl_c(site: Site, tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    site.stack.callback(os.close, ours)
    shell = subprocess.Popen(
        [sys.executable, "-m", "paxos", "sql", "shop", "--format=csv", "--at", site.address],
        stdin=theirs, stdout=theirs, stderr=theirs, env=environment(XDG_STATE_HOME=str(tmp_path), TERM="dumb"),
    )  # fmt: skip
    site.stack.callback(shell.wait)
    site.stack.callback(shell.kill)
    site.stack.callback(os.close, theirs)

    def answers(line: str, *words: str) -> None:
        os.write(ours, line.encode())
        said = ""
        while not all(word in said for word in words):
            assert select.select([ours], [], [], DEADLINE)[0], said
            said += os.read(ours, 4096).decode()

    answers("", "shop> ")
    answers("nonsense;\n", "syntax error", "shop> ")
    answers("begin; create table\n", "...> ")
    answers("t (a);\n", "shop*> ")
    endless = "with recursive n (i) as (values (1) union all select i + 1 from n) select i as head from n where i < 3"
    answers(f"commit; {endless};\n", "head\r\n1\r\n")
    shell.send_signal(signal.SIGINT)
    answers("", "interrupted", "shop> ")
    answers("\x04")
    assert (shell.wait(DEADLINE), site.position()) == (0, 1)
    history = tmp_path / "paxos" / "sql_history"
    assert ("nonsense;" in history.read_text(), history.stat().st_mode & 0o777) == (True, 0o600)


@pytest.fixture
def disconnecting() -> Iterator[None]:
    yield
    session.disconnect()


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.usefixtures("disconnecting")
def test_nodes_without_code_are_replaced_backed_up_and_restored(tmp_path: Path) -> None:
    def rows(address: str) -> list[Any]:
        with closing(paxos.sql.connect(address, "shop")) as db:
            return db.execute("select * from t").fetchall()

    def soon(address: str) -> list[Any]:
        """A node that has just started may not have the database yet."""
        wait_until(lambda: main(["sql", "shop", ".tables", "--at", address]) == 0, f"{address} has the database")
        return rows(address)

    assert main(["certs", "--secret", str(tmp_path / "secret")]) == 0
    with SqlNodes(tmp_path, "--set=databases=shop,second", f"--set=secret={tmp_path}/secret") as nodes:
        at = ["--at", nodes.address(2)]
        soon_ready = ["sql", "shop", "create table if not exists t as select 7 as a", *at]
        wait_until(lambda: main(soon_ready) == 0, "the database takes a write")
        nodes.kill(1)
        del nodes.cluster[1]
        nodes.cluster[4] = f"127.0.0.1:{free_port()}"
        assert main(["member", "replace", "1", "4", nodes.cluster[4], *at]) == 0
        nodes.start(4)
        assert soon(nodes.address(4)) == [(7,)]
        nodes.cluster[5] = f"127.0.0.1:{free_port()}"
        assert main(["member", "add", "5", nodes.cluster[5], "--observer", *at]) == 0
        nodes.start(5)
        assert soon(nodes.address(5)) == [(7,)]
        write = ["sql", "shop", "update t set a = 8", "--at", nodes.address(5)]
        wait_until(lambda: main(write) == 0, "an observer takes a write")
        assert main(["backup", "create", str(tmp_path / "backup"), *at]) == 0
        nodes.running[3].terminate()
        assert nodes.running[3].wait(DEADLINE) == 0
        assert main(["inspect", "verify", str(tmp_path / "3")]) == 0
    printed(0, "backup", "restore", "--replace", tmp_path / "backup", "--cluster=1=127.0.0.1:1", f"--to={tmp_path}/new")
    with SqlNodes(tmp_path / "new", size=1) as nodes:
        assert soon(nodes.address(1)) == [(8,)]


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.usefixtures("disconnecting")
def test_a_node_at_a_port_has_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "password").write_text("a&b =c")
    port = f"127.0.0.1:{free_port()}"
    credentials = f"--set=access.password_file={tmp_path}/password"
    with SqlNodes(tmp_path, "--set=databases=shop", f"--set=serve={port}", credentials, size=1):
        assert main(["sql", "shop", "create table t (a)", "--at", port]) == 1
        monkeypatch.setenv("PAXOS_PASSWORD", "a&b =c")
        assert main(["sql", "shop", "create table t (a)", "--at", port]) == 0
        assert main(["sql", "list", "--at", port]) == 0


def test_the_shell_does_not_wait_for_a_node_that_is_down(site: Site) -> None:
    site.node.close()
    said = complaint(1, "sql", "shop", "select 1", "--at", site.address)
    assert all(words in said for words in ("nothing listens there", site.address.removeprefix("unix:")))
