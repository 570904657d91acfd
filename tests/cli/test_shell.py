"""``paxos shell``."""

import io
import os
import pty
import re
import select
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import paxos
from commands import complaint, printed, shows
from nodes import DEADLINE, PATIENT, book
from paxos.cli import main
from paxos.cli.app_option import load_app
from paxos.cli.line_history import private_history
from paxos.cli.shell_rows import text_of
from sources import TOP

CODE = """
from dataclasses import dataclass
import paxos
from paxos.recipes import Counter

@dataclass
class User:
    email: str
    name: str

class Blog(paxos.Replicated):
    users: paxos.Table[int, User]
    by_email = paxos.Index[User]("users", "email", unique=True)
    last_id: int = 0

    @paxos.command
    def sign_up(self, email: str, name: str) -> int:
        self.last_id += 1
        self.users[self.last_id] = User(email, name)
        return self.last_id

both = {0: Counter, 1: lambda: Blog()}
client = "a name that the shell needs"
"""
SETTINGS = """
serve = "unix:node.sock"
state_machine = "shell_blog:Blog"
kinds = { both = "shell_blog:both" }
"""
SHELL = "shell", "-c", "node.toml"


@pytest.fixture(autouse=True)
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[paxos.SyncNode]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("shell_blog.py").write_text(CODE)
    Path("node.toml").write_text(SETTINGS)
    blog = load_app("shell_blog:Blog")
    with paxos.SyncNode.open(
        tmp_path / "data", node_id=1, cluster=book(1), state_machine=blog, kinds={"both": load_app("shell_blog:both")},
        serve=f"unix:{tmp_path}/node.sock", **PATIENT,
    ) as node:  # fmt: skip
        node.execute_many([blog.sign_up("ada@x.org", "Adda"), blog.sign_up("bob@x.org", "Bob")], timeout=DEADLINE)
        yield node
    del sys.modules["shell_blog"]


def test_two_lines_correct_a_row_and_rows_print_as_tables() -> None:
    lines = "row = tables.get('by_email', 'ada@x.org')\ntables.change(row.to_update(name='Ada'))"
    shows(
        printed(0, *SHELL, "-c", lines, "-c", "row; tables.page('users'); len(_); []; tables.get('last_id')"),
        """
        ┌───────┬───────────┐
        │ users │ 1         │
        ├───────┼───────────┤
        │ email │ ada@x.org │
        │ name  │ Adda      │
        └───────┴───────────┘
        ┌───────┬───────────┬──────┐
        │ users │ email     │ name │
        ├───────┼───────────┼──────┤
        │ 1     │ ada@x.org │ Ada  │
        │ 2     │ bob@x.org │ Bob  │
        └───────┴───────────┴──────┘
        2
        []
        ┌─────────┬───┐
        │ last_id │   │
        ├─────────┼───┤
        │ value   │ 2 │
        └─────────┴───┘
        """,
    )


def test_data_are_no_markup_and_only_a_page_cuts_them() -> None:
    text = r"[/red]:smile:\x1b[2J\n"
    assert printed(0, *SHELL, "-c", f"client.execute(Blog.sign_up('{text}', 'x' * 500))") == "3\n"
    page, row = (printed(0, *SHELL, "-c", line) for line in ("tables.page('users')", "tables.get('users', 3)"))
    assert (text in page, f" {'x' * 100}... " in page, text in row, "x" * 500 in row) == (True, True, True, True)


def test_a_page_shows_why_a_row_is_unreadable() -> None:
    rows = [paxos.Row("users", 1, None, b"", None, "it needs Role.GUEST"), paxos.Row("users", 2, "ada", b"")]
    assert all(each in text_of(rows) for each in ("unreadable", "it needs Role.GUEST", "ada"))


def test_a_scan_says_how_to_see_its_rows() -> None:
    advice, rows = printed(0, *SHELL, "-c", "tables.scan('users'); list(_)").split("\n", 1)
    assert ("list(_)" in advice, rows) == (True, printed(0, *SHELL, "-c", "tables.page('users')"))


def test_a_narrow_terminal_gets_a_table_for_each_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "25")
    line = "import sys; sys.stdout.isatty = lambda: True; tables.page('users')"
    assert printed(0, *SHELL, "-c", line).count("email") == 2


def test_a_named_group_gets_the_classes_of_its_kind(node: paxos.SyncNode) -> None:
    node.create_group("europe", kind="both", timeout=DEADLINE).wait_ready(DEADLINE)
    line = "client.execute(Blog.sign_up('e', 'Eve')); tables.count('users'); Counter.on(client, 'a').add(5)"
    assert printed(0, *SHELL, "--group", "europe", "-c", line) == "1\n1\n5\n"
    assert "knows no group 'asia'. Its groups: europe" in complaint(1, *SHELL, "--group", "asia")


def test_scripts_and_stdin(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    code = (
        "7\ndef count() -> int:\n    return tables.count('users')\nshow((__name__, count(), count.__annotations__))\n"
    )
    said = "('__main__', 2, {'return': <class 'int'>})\n"
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(code.encode())))
    assert printed(0, "shell", "--app", "shell_blog:Blog", "--at", "unix:node.sock") == "7\n" + said
    Path("job.py").write_text(code + "tables.count('none')\nprint('too far')\n")
    hook = sys.displayhook
    assert (main([*SHELL, "job.py"]), sys.displayhook) == (1, hook)
    out, err = capsys.readouterr()
    assert (out, re.findall(r'File "(.*)", line (\d+)', err)) == (said, [("job.py", "5")])


def test_exit_statuses_and_refusals() -> None:
    for line, status in ("raise SystemExit", 0), ("raise SystemExit(3)", 3), ("print(1); (", 1), ("", 0):
        assert printed(status, *SHELL, "-c", line) == ""
    assert complaint(1, *SHELL, "-c", "raise SystemExit('no')") == "no\n"
    assert "does not exist" in complaint(2, "shell", "-c", "other.toml")
    assert "either SCRIPT or" in complaint(2, *SHELL, "shell_blog.py", "-c", "1")
    assert "give --app" in complaint(2, "shell", "--at", "unix:node.sock")
    assert "nothing listens" in complaint(1, *SHELL, "--at", "unix:other.sock")
    assert "`paxos sql`" in complaint(1, *SHELL, "--app", "paxos.sql:Database")


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize("has_ipython", [False, True])
def test_at_a_terminal(tmp_path: Path, has_ipython: bool) -> None:
    def answers(line: str, pattern: str) -> None:
        os.write(ours, line.encode())
        said = b""
        while not re.search(rf"(?s){pattern}.*{prompt}", said.decode(errors="replace")):
            assert select.select([ours], [], [], DEADLINE)[0], said
            said += os.read(ours, 4096)

    prompt, hide = (r"In \[\d+\]: ", "") if has_ipython else (">>> ", "sys.modules['IPython'] = None")
    program = f"import sys, paxos.cli\n{hide}\nsys.exit(paxos.cli.main())"
    environment = {"HOME": str(tmp_path), "TERM": "dumb", "IPY_TEST_SIMPLE_PROMPT": "1", "PYTHONPATH": str(TOP)}
    with ExitStack() as stack:
        ours, theirs = pty.openpty()
        stack.callback(os.close, ours)
        stack.callback(os.close, theirs)
        shell = stack.enter_context(subprocess.Popen(
            [sys.executable, "-c", program, *SHELL], stdin=theirs, stdout=theirs, stderr=theirs, env=environment,
            umask=0o022,
        ))  # fmt: skip
        stack.callback(shell.kill)
        answers("", "by_email")
        answers("row = tables.get('by_email', 'ada@x.org'); row\n", "│ Adda")
        answers("tables.change(row.to_update(name='Ada')); tables.page('users')\n", "│ Ada ")
        answers("tables.change(row.to_delete())\n", "RowChanged")
        answers("[tables.count(name) for name in ['users']]\n", r"\[2\]")
        answers("Blog.sign_up('a', 'b')\n", "a call for client.execute")
        answers("tables.scan('users')\n", "an iterator")
        answers("list(_)\n", "│ Bob")
        os.write(ours, b"exit()\n")
        assert shell.wait(DEADLINE) == 0
    (history,) = [each for each in tmp_path.rglob("*") if each.is_file() and b"to_delete" in each.read_bytes()]
    assert (history.parent, history.stat().st_mode & 0o777) == (tmp_path / ".local/state/paxos", 0o600)


def test_an_existing_history_becomes_private(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    path = private_history("lines")
    path.write_text("secret")
    path.chmod(0o644)
    path.parent.chmod(0o755)
    assert private_history("lines").read_text() == "secret"
    assert [each.stat().st_mode & 0o777 for each in (path, path.parent)] == [0o600, 0o700]
