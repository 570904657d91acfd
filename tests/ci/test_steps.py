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

from ci.choosing import SLICE_SECONDS, slice_of
from ci.steps import ALWAYS, DOCS, EXPLORED_CORE, EXPLORED_NODES, LONG, MANY_CASES, Step
from sources import TOP

STEPS = {"always": ALWAYS, "changed": [step for step in LONG if step.sources], "nightly": LONG}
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

    printed = {step: lines(step) for step in ALWAYS + LONG}
    return {when: [line for step in steps for line in printed[step]] for when, steps in STEPS.items()}


def part_of(command: str, path: str, markers: set[str]) -> str | None:
    """The part or the tier that a command runs of the tests in ``path`` that have exactly these markers."""
    options = shlex.split(command.partition(" -m pytest ")[2])

    def values(option: str) -> list[str]:
        return [word.removeprefix(f"{option}=") for word in options if word.startswith(f"{option}=")]

    paths = ["benchmarks"] if "--benchmark" in options else [word for word in options if word.startswith("tests")]
    is_below = Path(path).is_relative_to
    if "-k" in options or not any(map(is_below, paths)) or any(map(is_below, values("--ignore"))):
        return None
    if "-m" not in options:
        return None if markers else values("--tier")[-1]
    expression = compile(options[options.index("-m") + 1], "markers", "eval")
    if not eval(expression, {name: name in markers for name in expression.co_names}):
        return None
    return next(iter(values("--part")), "1/1")


def test_each_check_runs_both_tiers(commands: Commands) -> None:
    assert [tier for command in commands["always"] if (tier := part_of(command, "tests", set()))] == ["quick", "slow"]


@pytest.mark.parametrize(
    ("when", "path", "markers"),
    [
        ("always", "benchmarks", ""),
        ("changed", "tests/mutation", "mutants"),
        ("changed", "tests/mutation", "mutants compiled"),
        ("changed", EXPLORED_CORE, "long"),
        ("changed", EXPLORED_NODES, "long"),
        ("nightly", "tests", "programs"),
        ("nightly", "tests", "programs nightly"),
        *[
            ("nightly", path, markers)
            for path in ("tests", EXPLORED_CORE, EXPLORED_NODES, *DOCS, *MANY_CASES)
            for markers in ("long", "long nightly")
        ],
        ("nightly", "tests/mutation", "mutants nightly"),
        ("nightly", "tests/mutation", "mutants compiled nightly"),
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
        ("always", "ruff check"),
        ("always", "mypy$"),
        ("changed", "performance_hints"),
        ("changed", "cross.py$"),
        ("always", "-m sphinx .*--fail-on-warning"),
        ("always", "-m ci.instructions$"),
        ("changed", "-m fuzz --runs 0$"),
        ("changed", r"\.ci/newest"),
        ("always", "wheels/build"),
        ("always", "-m end_to_end.faults --seconds 180$"),
        ("nightly", "-m end_to_end.faults --seconds 900$"),
        ("nightly", "-m simulation --seeds new:200$"),
        ("nightly", "-m simulation --seeds new:.* --rare-states$"),
        ("nightly", "-m model_checking.search --seconds"),
        ("nightly", "-m end_to_end.runbooks$"),
        ("nightly", r"\.ci/lowest"),
        ("nightly", "-m fuzz$"),
        ("nightly", "-m fuzz --large"),
        ("nightly", r"debug_test.sh .*python$"),
    ],
)
def test_each_other_tool_is_run(commands: Commands, when: str, pattern: str) -> None:
    assert any(re.search(pattern, command) for command in commands[when])


def test_each_step_has_its_own_name() -> None:
    names = [step.name for step in ALWAYS + LONG] + ["changed", "check", "list", "nightly", "slice"]
    assert len(set(names)) == len(names)


def test_each_pattern_of_sources_has_files() -> None:
    """After a rename, a change of that file would no longer start its step."""
    assert [each for each in {each for step in LONG for each in step.sources} if not any(TOP.glob(each))] == []


def test_each_hot_module_exists() -> None:
    """After a rename, that module would silently lose its optimization."""
    hot = ast.literal_eval(re.findall(r"^HOT = (\{.*?^\})", (TOP / "setup.py").read_text(), re.M | re.S)[0])
    assert [name for folder in hot for name in hot[folder] if not (TOP / folder / f"{name}.pyx").exists()] == []


def test_slices_fill_their_time_and_reach_each_short_step_without_new_seeds() -> None:
    slices = [slice_of(LONG, str(seed)) for seed in range(1000)]
    assert all(0.75 * SLICE_SECONDS <= sum(step.seconds for step in each) <= SLICE_SECONDS for each in slices)
    drawn = {step for each in slices for step in each}
    assert drawn == {step for step in LONG if step.seconds <= SLICE_SECONDS and not step.random}
    assert [step.name for step in drawn if re.search("new:|random|make faults", step.command)] == []
