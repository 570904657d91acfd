"""Nothing falls between ``make check`` and ``make nightly``.

The tests run ``.ci/run`` with a ``make`` that only prints its commands, and look at these commands.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from sources import TOP

#: The programs that ``.ci/run`` really calls here, and those that do nothing here. It finds no others.
REAL = ("cat", "dirname", "mktemp", "nice", "tail", "tee")
IDLE = ("bash", "clang", "rm", "sh")
Commands = dict[str, list[str]]


@pytest.fixture(scope="module")
def commands(tmp_path_factory: pytest.TempPathFactory) -> Commands:
    """The commands that ``make`` would run for "check" and for "nightly"."""
    folder = tmp_path_factory.mktemp("ci")
    make = f'exec {shutil.which("make")} --just-print "$@" >>"$COMMANDS"'
    for name, text in {"make": make, **dict.fromkeys(IDLE, "")}.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    for name in REAL:
        (folder / name).symlink_to(str(shutil.which(name)))
    found = {}
    for part in ("check", "nightly"):
        environment = {"PATH": str(folder), "TMPDIR": str(folder), "COMMANDS": str(folder / part)}
        # A step that needs another program fails. That matters only if the tests below miss a command.
        subprocess.run([str(shutil.which("bash")), TOP / ".ci/run", part], env=environment, check=False)
        found[part] = [line.strip() for line in (folder / part).read_text().replace("\\\n", " ").splitlines()]
    return found


def has_test(command: str, folder: str, markers: set[str]) -> bool:
    """Whether a command runs every test in this folder that has exactly these markers."""
    options = shlex.split(command.partition(" -m pytest ")[2])
    paths = ["benchmarks"] if "--benchmark" in options else [word for word in options if word.startswith("tests")]
    if "-k" in options or not any(Path(folder).is_relative_to(path) for path in paths):
        return False
    expression = compile(options[options.index("-m") + 1] if "-m" in options else "True", "markers", "eval")
    return bool(eval(expression, {name: name in markers for name in expression.co_names}))


@pytest.mark.parametrize(
    ("part", "folder", "markers"),
    [
        ("check", "tests", ""),
        ("check", "tests", "nightly"),  # this marker alone moves no test
        ("check", "tests", "programs"),
        ("nightly", "tests", "programs nightly"),
        ("check", "tests", "proof"),
        ("nightly", "tests", "proof nightly"),
        ("check", "tests/proof", "mutants"),
        ("nightly", "tests/proof", "mutants nightly"),
        ("check", "benchmarks", ""),
        ("nightly", "benchmarks", "long"),
    ],
)
def test_each_kind_of_test_is_run(commands: Commands, part: str, folder: str, markers: str) -> None:
    assert any(has_test(command, folder, set(markers.split())) for command in commands[part])


def test_mutants_are_only_where_make_looks_for_them() -> None:
    mark = "mark" + ".mutants"  # joined from parts, so that this file does not match
    assert {path.parent.name for path in (TOP / "tests").rglob("*.py") if mark in path.read_text()} == {"proof"}


@pytest.mark.parametrize(
    ("part", "pattern"),
    [
        ("check", "ruff check"),
        ("check", "mypy$"),
        ("check", "performance_hints"),
        ("check", "cross.py$"),
        ("check", "-m sphinx .*--fail-on-warning"),
        ("check", "-m instructions$"),
        ("check", "-m fuzz --runs 0$"),
        ("check", r"\.ci/newest"),
        ("check", "wheels/build"),
        ("check", "-m faults --seconds 180$"),
        ("nightly", "-m faults --seconds 900$"),
        ("nightly", "-m campaign --seeds new:1000$"),
        ("nightly", "-m pages$"),
        ("nightly", r"\.ci/lowest"),
        ("nightly", "-m fuzz$"),
        ("nightly", "-m fuzz --large"),
        ("nightly", r"debug_test.sh .*python$"),
    ],
)
def test_each_other_tool_is_run(commands: Commands, part: str, pattern: str) -> None:
    assert any(re.search(pattern, command) for command in commands[part])
