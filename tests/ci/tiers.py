"""The plugin of pytest that divides the tests: into the tiers of ``make test`` and ``make test-all``, and into parts for CI."""

import hashlib
import re
import shlex
import tomllib
from argparse import ArgumentTypeError
from pathlib import Path
from typing import Final

import pytest

SLOW_TESTS: Final = "tests/slow_tests.toml"
#: Tests with these markers are in no tier. Each marker has a target of its own, such as `make test-long`.
LONG_MARKERS: Final = {"long", "mutants", "programs"}
#: For each file and each of its slow tests, the cases that `make test` runs nevertheless.
SlowTests = dict[str, dict[str, list[str]]]


def read_slow_tests(top: Path) -> SlowTests:
    return tomllib.loads((top / SLOW_TESTS).read_text())


def split(nodeid: str) -> tuple[str, str, str]:
    """The file, the function and the case of a test."""
    file, _, name = nodeid.partition("::")
    function, _, case = name.partition("[")
    return file, function, case.removesuffix("]")


def is_quick(nodeid: str, slow: SlowTests) -> bool:
    """A test that the list does not know is quick. So `make test` runs each new test."""
    file, function, case = split(nodeid)
    cases = slow.get(file, {}).get(function)
    return cases is None or case in cases


def _part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise ArgumentTypeError(f"{text!r} is no part. Write 2/5 for the second of five parts")
    return int(found[1]), int(found[2])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=["quick", "slow", "all"],
        help=f"leave out the long tests, unless -m asks for their marker; {SLOW_TESTS} divides the others",
    )
    parser.addoption("--part", type=_part, metavar="K/N", help="run only part K of N; the name of a test decides")


def _tier(config: pytest.Config) -> str | None:
    """The tier of this run. A command that selects tests gets all of them, also the slow ones."""
    option = config.option
    if LONG_MARKERS.intersection(re.findall(r"(?<!not )\b\w+", option.markexpr)):
        return None
    chooses = config.args != ["tests"] or option.keyword or option.markexpr or getattr(option, "lf", False)
    return "all" if option.tier == "quick" and chooses else option.tier


def _forget_changed(slow: SlowTests, items: list[pytest.Item]) -> None:
    """A function whose quick cases have got other names counts as new. Otherwise none of its cases would be quick."""
    present = {split(item.nodeid) for item in items}
    for file, functions in slow.items():
        for function, cases in list(functions.items()):
            if any((file, function, case) not in present for case in cases):
                del functions[function]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tier = _tier(config)
    slow = read_slow_tests(config.rootpath) if tier in ("quick", "slow") else {}
    _forget_changed(slow, items)
    part, parts = config.option.part or (1, 1)

    def in_tier(item: pytest.Item) -> bool:
        if tier is None:
            return True
        if any(mark.name in LONG_MARKERS for mark in item.iter_markers()):
            return False
        return tier in ("all", "quick" if is_quick(item.nodeid, slow) else "slow")

    def in_part(item: pytest.Item) -> bool:
        """Not by position: a new test would then move others into a part that `make nightly` has already run."""
        return int.from_bytes(hashlib.sha256(item.nodeid.encode()).digest()) % parts == part - 1

    wanted = {item for item in items if in_tier(item) and in_part(item)}
    config.hook.pytest_deselected(items=[item for item in items if item not in wanted])
    items[:] = [item for item in items if item in wanted]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if _tier(config) == "quick":
        terminalreporter.write_line("These were the quick tests. `make test-all` also runs the slow ones.")
    elif _tier(config) == "all":
        command = shlex.join(["make", "test-long", f"TESTS={' '.join(config.args)}"])
        terminalreporter.write_line(f"If there are tests with the marker long, they have not run. They need: {command}")
