"""The plugin of pytest through which ``sampling`` chooses tests and learns their results.

Both use files in the working directory, which is a copy of the project.
"""

import json
import os
import resource
import time
import zlib
from collections.abc import Generator
from pathlib import Path
from typing import Final

import pytest

from mutation.mutations import PROBE_BYTES, PROBES

PLAN: Final = "plan.json"  # the tests in their order, each with its time limit; empty for all tests
RESULTS: Final = "results.jsonl"  # a line at the start of each test, and one at its end if it has passed
_PROBES: Final = Path(f"../probes-{os.getpid()}").absolute()  # each worker shares one with the processes that it starts
_MEMORY_BYTES: Final = 4 << 30  # a mutant may fill a list in an endless loop
_FAILED: Final = pytest.StashKey[bool]()


def pytest_addoption() -> None:
    """This hook runs before the next plugin imports the package."""
    _PROBES.write_bytes(bytes(PROBE_BYTES))
    os.environ[PROBES] = str(_PROBES)
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES, _MEMORY_BYTES))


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
    begun = time.monotonic()
    with (item.config.rootpath / RESULTS).open("ab", buffering=0) as results, _PROBES.open("r+b") as probes:
        results.write(json.dumps([item.nodeid, None]).encode() + b"\n")
        outcome = yield
        passed = {
            "seconds": time.monotonic() - begun,
            "slow": item.get_closest_marker("slow") is not None,
            "probes": zlib.compress(probes.read(), 1).hex(),
        }
        os.pwrite(probes.fileno(), bytes(PROBE_BYTES), 0)
        if _FAILED not in item.stash:
            results.write(json.dumps([item.nodeid, passed]).encode() + b"\n")
    return outcome
