"""Nothing falls between ``make check`` and ``make nightly``.

The tests run each step with a ``make`` that only prints its commands, and look at these commands.
"""

import ast
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from ci.steps import CHECK, NIGHTLY, Step
from sources import TOP

STEPS = {"check": CHECK, "nightly": NIGHTLY}
Commands = dict[str, list[str]]


@pytest.fixture(scope="module")
def commands() -> Commands:
    """The commands that ``make`` would run for each group of ``STEPS``."""
    idle = "".join(f"{name}() {{ :; }}; " for name in ("bash", "mkdir", "sh"))
    fakes = f'{idle}tee() {{ {shutil.which("cat")}; }}; make() {{ {shutil.which("make")} --just-print "$@"; }}; '

    def lines(step: Step) -> list[str]:
        words = [str(shutil.which("bash")), "-c", fakes + step.command]
        run = subprocess.run(words, cwd=TOP, env={"PATH": "/nowhere"}, capture_output=True, text=True, check=True)
        return [line.strip() for line in run.stdout.splitlines()]

    return {when: [line for step in steps for line in lines(step)] for when, steps in STEPS.items()}


def part_of(command: str, path: str, markers: set[str]) -> str | None:
    """The part or the tier that a command runs of the tests in ``path`` that have exactly these markers."""
    options = shlex.split(command.partition(" -m pytest ")[2])

    def values(option: str) -> list[str]:
        return [word.removeprefix(f"{option}=") for word in options if word.startswith(f"{option}=")]

    paths = ["benchmarks"] if "--benchmark" in options else [word for word in options if word.startswith("tests")]
    if "-k" in options or values("--ignore") or not any(map(Path(path).is_relative_to, paths)):
        return None
    if "-m" not in options:
        return None if markers else values("--tier")[-1]
    expression = compile(options[options.index("-m") + 1], "markers", "eval")
    if not eval(expression, {name: name in markers for name in expression.co_names}):
        return None
    return next(iter(values("--part")), "1/1")


def test_each_check_runs_both_tiers_and_the_quick_one_on_the_newest_python(commands: Commands) -> None:
    tiers = [(line.split()[0], tier) for line in commands["check"] if (tier := part_of(line, "tests", set()))]
    own, newest = ".venv/bin/python", "build/venv-3.15/bin/python"
    assert tiers == [(own, "quick"), (own, "slow"), (newest, "quick")]


@pytest.mark.parametrize(
    ("when", "path", "markers"),
    [
        ("check", "benchmarks", ""),
        ("check", "tests/end_to_end/docs", "long"),
        ("check", "tests/mutation", "mutants"),
        ("check", "tests/model_checking/test_model_checker.py", "long"),
        ("nightly", "tests", "programs"),
        ("nightly", "tests", "programs nightly"),
        ("nightly", "tests", "long"),
        ("nightly", "tests", "long nightly"),
        ("nightly", "tests/mutation", "mutants"),
        ("nightly", "tests/mutation", "mutants nightly"),
        ("nightly", "benchmarks", "long"),
    ],
)
def test_each_kind_of_test_is_run_once(commands: Commands, when: str, path: str, markers: str) -> None:
    parts = [part for command in commands[when] if (part := part_of(command, path, set(markers.split())))]
    assert parts
    assert parts == [f"{number}/{len(parts)}" for number in range(1, len(parts) + 1)]


def test_mutants_are_only_where_make_looks_for_them() -> None:
    mark = "mark" + ".mutants"  # joined from parts, so that this file does not match
    assert {path.parent.name for path in (TOP / "tests").rglob("*.py") if mark in path.read_text()} == {
        "mutation",
        "model_checking",
    }


@pytest.mark.parametrize(
    ("when", "pattern"),
    [
        ("check", "ruff check"),
        ("check", "cython-lint"),
        ("check", "mypy$"),
        ("check", "performance_hints"),
        ("check", "-m sphinx .*--fail-on-warning"),
        ("check", "-m ci.instructions$"),
        ("check", "-m fuzz --runs 0$"),
        ("check", "venv-3.15/bin/python -m paxos demo$"),
        ("check", "wheels/build"),
        ("check", "-m end_to_end.faults --seconds 180$"),
        ("nightly", "cross.py$"),
        ("nightly", "-m end_to_end.faults --seconds 900$"),
        ("nightly", "-m simulation --seeds new:200$"),
        ("nightly", "-m simulation --seeds new:.* --rare-states$"),
        ("nightly", "-m model_checking.search --seconds"),
        ("nightly", "-m end_to_end.runbooks$"),
        ("nightly", "-m fuzz$"),
        ("nightly", "-m fuzz --large"),
        ("nightly", r"debug_test.sh .*python$"),
    ],
)
def test_each_other_tool_is_run(commands: Commands, when: str, pattern: str) -> None:
    assert any(re.search(pattern, command) for command in commands[when])


def test_each_step_has_its_own_name() -> None:
    names = [step.name for step in CHECK + NIGHTLY] + ["check", "list", "nightly"]
    assert len(set(names)) == len(names)


def test_each_hot_module_exists() -> None:
    """After a rename, that module would silently lose its optimization."""
    hot = ast.literal_eval(re.findall(r"^HOT = (\{.*?^\})", (TOP / "setup.py").read_text(), re.M | re.S)[0])
    assert [name for folder in hot for name in hot[folder] if not (TOP / folder / f"{name}.pyx").exists()] == []
