"""The plugin of pytest that divides the tests: into the tiers of ``make test`` and ``make test-all``, and into parts for CI."""

import hashlib
import re
import shlex
from argparse import ArgumentTypeError
from typing import Final

import pytest

#: Tests with these markers are in no tier. Each marker has a target of its own, such as `make test-long`.
LONG_MARKERS: Final = {"long", "mutants", "programs"}


def _part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise ArgumentTypeError(f"{text!r} is no part. Write 2/5 for the second of five parts")
    return int(found[1]), int(found[2])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=["quick", "slow", "all"],
        help="leave out the long tests, unless -m asks for their marker; the marker slow divides the others",
    )
    parser.addoption("--part", type=_part, metavar="K/N", help="run only part K of N; the name of a test decides")


def _tier(config: pytest.Config) -> str | None:
    """The tier of this run. A command that selects tests gets all of them, also the slow ones."""
    option = config.option
    if LONG_MARKERS.intersection(re.findall(r"(?<!not )\b\w+", option.markexpr)):
        return None
    chooses = config.args != ["tests"] or option.keyword or option.markexpr or getattr(option, "lf", False)
    return "all" if option.tier == "quick" and chooses else option.tier


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tier = _tier(config)
    part, parts = config.option.part or (1, 1)

    def in_tier(item: pytest.Item) -> bool:
        if tier is None:
            return True
        if any(mark.name in LONG_MARKERS for mark in item.iter_markers()):
            return False
        return tier in ("all", "slow" if item.get_closest_marker("slow") else "quick")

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
