"""The command line as a user runs it."""

import difflib
import io
import re
import shlex
import subprocess
import sys
import textwrap
from contextlib import redirect_stderr, redirect_stdout

from paxos.cli import main

DEADLINE = 60


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "paxos", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE, check=False)


def one_line(text: str) -> str:
    lines = [line for line in text.splitlines() if line.startswith("paxos")]
    assert len(lines) == 1, text
    assert "Traceback" not in text
    return lines[0]


def _streams(status: int, *words: object) -> tuple[str, str]:
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        assert (found := main([*map(str, words)])) == status, f"status {found}: {out.getvalue()}{err.getvalue()}"
    return out.getvalue(), err.getvalue()


def printed(status: int, *words: object) -> str:
    """Runs a command in this process, checks its exit status, and returns its stdout."""
    return _streams(status, *words)[0]


def complaint(status: int, *words: object) -> str:
    """Returns the error of a command, which must be one line and its only output. Wrong usage must point to the help."""
    out, err = _streams(status, *words)
    assert (out, err.count("\n"), status != 2 or "--help" in err) == ("", 1, True), out + err
    return err


def shows(text: str, expected: str) -> None:
    """Compares a whole text. ``~`` stands for a word or a number that varies, and ``...`` for any part of one line."""
    expected, text = textwrap.dedent(expected).strip("\n"), text.rstrip("\n")
    pattern = re.escape(expected).replace(r"\~", r"\S+").replace(r"\.\.\.", ".*")
    assert re.fullmatch(pattern, text), "\n".join(difflib.ndiff(expected.splitlines(), text.splitlines()))


def session(script: str) -> None:
    """Runs each line ``$ COMMAND`` or ``$ COMMAND  # EXIT STATUS``. The lines below it are its whole stdout."""
    for step in textwrap.dedent(script).split("\n$ ")[1:]:
        line, _, expected = step.partition("\n")
        shows(printed(int(line.partition("#")[2] or 0), *shlex.split(line, comments=True)), expected)
