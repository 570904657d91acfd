"""The plugin of pytest through which ``sampling`` chooses tests and learns their results.

Both use files in the working directory, which is a copy of the project.
"""

from __future__ import annotations

import json
import resource
import time
from collections.abc import Generator
from pathlib import Path
from typing import Final

import pytest

PLAN: Final = "plan.json"  # the tests in their order, each with its time limit; empty for all tests
RESULTS: Final = "results.jsonl"  # a line at the start of each test, and one at its end if it has passed
PROBES: Final = "probes"  # the folder with the files of `with_probes`
_MEMORY: Final = 4 << 30  # bytes; a mutant may fill a list in an endless loop
_FAILED: Final = pytest.StashKey[bool]()


def pytest_configure() -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY, _MEMORY))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if plan := json.loads((config.rootpath / PLAN).read_text()):
        known = {item.nodeid: item for item in items}
        items[:] = [known[name] for name in plan if name in known]
        for item in items:
            item.add_marker(pytest.mark.timeout(plan[item.nodeid]))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        item.stash[_FAILED] = True
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    top, begun = item.config.rootpath, time.monotonic()
    with (top / RESULTS).open("a", buffering=1) as results:
        print(json.dumps([item.nodeid, None]), file=results)
        outcome = yield
        lines = {str(path.relative_to(top / PROBES)): _take_lines(path) for path in (top / PROBES).rglob("*.py")}
        if _FAILED not in item.stash:
            print(json.dumps([item.nodeid, {"seconds": time.monotonic() - begun, "lines": lines}]), file=results)
    return outcome


def _take_lines(path: Path) -> list[int]:
    with path.open("r+b") as file:
        reached = file.read()
        file.seek(0)
        file.write(bytes(len(reached)))
    return [line for line, byte in enumerate(reached) if byte]
