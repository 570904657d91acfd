"""Settings for tests and benchmarks: an option that chooses between the two, time limits, and the rules for leaving out
tests that need network namespaces or file systems which this machine does not provide."""

import faulthandler
import importlib
import os
import re
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
from pytest_timeout import Settings

pytest_plugins = ["ci.tiers"]

TOP = Path(__file__).resolve().parent
LEFT_OUT = pytest.StashKey[list[str]]()
STDERR = pytest.StashKey[int]()
LIMIT = pytest.StashKey[float]()
FAILED = pytest.StashKey[bool]()

LONG_LIMIT_SECONDS = 3600  # for a long test, a mutant or a benchmark; pyproject.toml has the limit of all other tests
GRACE_SECONDS = 30  # seconds between the time limit of a test and the end of its process
#: .ci/run collects the failed tests in this file. A pytest that a test starts may fail on purpose, so it must not inherit it.
FAILURES = os.environ.pop("FAILED_TESTS", os.devnull)
#: The lines of a failure that give its place and its reason.
REASON = re.compile(r"[E>] |\S+:\d+: |worker ")
#: A file of tests with such a word observes or disturbs its nodes with tools of Linux.
LINUX_TOOLS = re.compile(
    r"/proc\b|/dev/(shm|full)|shim|descriptors import|epoll|sched_|TCP_KEEPIDLE"
    r"|os\.(O_DIRECT\b|f(data)?sync)|127\.0\.0\.[2-9]|objdump"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--benchmark",
        action="store_true",
        default=False,
        help="run only the benchmarks; without this option only the tests run",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.stash[STDERR] = os.dup(2)  # while a test runs, pytest captures descriptor 2
    config.add_cleanup(lambda: os.close(config.stash[STDERR]))
    # Child processes import the classes of a test from this folder. It comes last, so that it hides no mutant's package.
    sys.path.append(str(TOP))
    # The usual temporary folder of macOS is so deep that the path of a socket in ``tmp_path`` would be too long.
    if "/var/folders/" in tempfile.gettempdir():
        tempfile.tempdir = os.environ["TMPDIR"] = "/tmp"


def pytest_itemcollected(item: pytest.Item) -> None:
    option = item.config.getoption
    long = option("--benchmark") or item.get_closest_marker("long") or item.get_closest_marker("mutants")
    if long and option("--timeout") is None:
        item.add_marker(pytest.mark.timeout(LONG_LIMIT_SECONDS))


def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> None:
    """Adds a watchdog to the timer of pytest-timeout.

    That timer raises an exception in the test, so the fixtures still end their processes. But native code that spins
    never sees the exception, and an event loop may swallow it. The watchdog needs no GIL, and it ends the process.
    """
    item.stash[LIMIT] = settings.timeout
    _start_watchdog(item)


def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    node.stash[FAILED] = True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Gives the teardown of a failed test its own watchdog, because pytest stops all timers when a test fails."""
    if FAILED in item.stash:
        _start_watchdog(item)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


def _start_watchdog(item: pytest.Item) -> None:
    if LIMIT in item.stash:
        faulthandler.dump_traceback_later(item.stash[LIMIT] + GRACE_SECONDS, exit=True, file=item.config.stash[STDERR])


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leaves out the benchmarks in a run of the tests, and the tests in a run of the benchmarks, whatever the paths."""
    other = "tests" if config.getoption("--benchmark") else "benchmarks"
    unwanted = TOP / other
    is_test = collection_path.match("test_*.py")
    if sys.platform != "linux" and is_test and LINUX_TOOLS.search(collection_path.read_text()):
        return True
    return True if collection_path == unwanted or unwanted in collection_path.parents else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leaves out, with a message, tests that need network namespaces or mounts which this machine does not provide."""
    words = config.stash[LEFT_OUT] = [] if sys.platform == "linux" else ["left out: the files that use tools of Linux"]
    kind = "benchmarks" if config.getoption("--benchmark") else "tests"
    marked: dict[str, set[pytest.Item]] = {}
    for item in items:
        for mark in item.iter_markers():
            marked.setdefault(mark.name, set()).add(item)
    for marker, module, what in (
        ("namespaces", "netns", "network partitions"),
        ("mounts", "mounts", "small file systems"),
        ("linux_calls", "linux_calls", "calls that only Linux has"),
        ("tcp_filters", "tcp_filters", "packet filters on TCP sockets"),
        ("tsan", "tsan", "ThreadSanitizer"),
        ("python315", "python315", "features of Python 3.15"),
        ("cpython_tests", "cpython_tests", "CPython's own tests"),
    ):
        wanting = [item for item in items if item in marked.get(marker, ())]
        if wanting and (reason := importlib.import_module(module).missing()) is not None:
            items[:] = [item for item in items if item not in wanting]
            config.hook.pytest_deselected(items=wanting)
            words.append(f"left out: {len(wanting)} {kind} with {what}: {reason}")
    getattr(config, "workeroutput", {})["left_out"] = words


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """With pytest-xdist, only the workers collect the tests, and they have no terminal."""
    if words := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[LEFT_OUT] = words


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    for line in config.stash.get(LEFT_OUT, []):
        terminalreporter.write_line(line)
    failures = [*terminalreporter.stats.get("failed", []), *terminalreporter.stats.get("error", [])]
    with open(FAILURES, "a") as summary:
        for report in failures:
            lines = [line for line in report.longreprtext.splitlines() if REASON.match(line)]
            print(report.nodeid, *[line[:300] for line in lines[-12:]], sep="\n    ", file=summary)
