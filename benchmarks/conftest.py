"""Chooses the benchmarks and their length, and ends a run with their figures.

Each file ``test_*.py`` of this folder has benchmarks. ``harness/`` has what they share, and ``peers/`` is ``make peers``.
"""

import contextlib
import os
import shutil
import sys
from collections.abc import Callable, Generator
from pathlib import Path

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

# With --import-mode=importlib, pytest does not make the package harness importable.
sys.path.insert(0, str(Path(__file__).resolve().parent))

from harness.machines import Length
from harness.nodes import Nodes
from harness.report import Report, links_table, other_figures, table
from harness.service import Service, running_service

LEFT_OUT = pytest.StashKey[int]()
#: The figures of each benchmark that has reported some, by its name.
FIGURES = pytest.StashKey[dict[str, dict[str, object]]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--benchmark-tiny",
        action="store_true",
        default=os.environ.get("PAXOS_BENCH_TINY", "") not in ("", "0"),
        help="run all benchmarks, also the long ones, as briefly as possible: the times mean nothing, but counts are "
        "still checked (also PAXOS_BENCH_TINY=1, and with --benchmark-disable)",
    )
    parser.addoption(
        "--benchmark-megabytes",
        type=int,
        default=500,
        metavar="N",
        help="the size of the database in test_large_state.py (default: 500); the disk needs ten times as much",
    )
    parser.addoption(
        "--benchmark-seconds",
        type=float,
        default=10.0,
        metavar="N",
        help="the length of each load in test_slow_work.py (default: 10)",
    )


def _tiny(config: pytest.Config) -> bool:
    return bool(config.getoption("--benchmark-tiny") or config.getoption("benchmark_disable"))


# This runs before pytest-benchmark creates its session from these options.
@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    config.stash[FIGURES] = {}
    config.option.benchmark_columns = config.option.benchmark_columns or ["min", "median", "max", "ops", "rounds"]
    if _tiny(config):
        config.option.benchmark_min_rounds = 1
        config.option.benchmark_min_time = 0.0001
        config.option.benchmark_max_time = 0.01


@pytest.hookimpl(trylast=True)  # after -k has chosen, so that the message counts only benchmarks that were asked for
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leaves out the long benchmarks, unless ``-m`` names them or the run is tiny. Gives ``report`` its clock."""
    if not config.getoption("--benchmark"):
        return
    if not _tiny(config) and "long" not in config.option.markexpr:
        long = [item for item in items if item.get_closest_marker("long")]
        items[:] = [item for item in items if item not in long]
        config.hook.pytest_deselected(items=long)
        config.stash[LEFT_OUT] = len(long)
    for item in items:
        if "report" in item.fixturenames:
            item.add_marker(pytest.mark.benchmark(timer=Report.timer))


def pytest_report_collectionfinish(config: pytest.Config) -> list[str]:
    count = config.stash.get(LEFT_OUT, 0)
    return [f"left out: {count} long benchmarks; -m long runs them"] if count else []


@pytest.hookimpl(wrapper=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> Generator[None]:
    """Prints the figures after the tables of pytest-benchmark, even if --benchmark-compare-fail raises its error."""
    try:
        return (yield)
    finally:
        note = " (tiny run: the times mean nothing)" if _tiny(config) else ""
        results = config.stash[FIGURES]
        for title, lines in (
            ("results", other_figures(results, 120)),
            ("distance and thin links", links_table(results.values())),
            ("three nodes under load", table(results)),
        ):
            if lines:
                terminalreporter.section(title + note)
                terminalreporter.write_line("\n".join(lines))


@pytest.fixture(autouse=True)
def keep_figures(request: pytest.FixtureRequest, benchmark: BenchmarkFixture) -> Generator[None]:
    yield
    if benchmark.extra_info:
        request.config.stash[FIGURES][benchmark.name.removeprefix("test_")] = benchmark.extra_info


@pytest.fixture(scope="session")
def tiny(pytestconfig: pytest.Config) -> bool:
    """Whether this run only checks that the benchmarks still work."""
    return _tiny(pytestconfig)


@pytest.fixture
def report(request: pytest.FixtureRequest, benchmark: BenchmarkFixture) -> Generator[Report]:
    """Takes the results of a benchmark that measures its own times."""
    failed_before = request.session.testsfailed
    yield Report(benchmark)
    # Otherwise pytest-benchmark would add a second error to a failure or to Ctrl-C: that nothing was measured.
    interrupted = request.session.exitstatus == pytest.ExitCode.INTERRUPTED
    benchmark.skipped = interrupted or request.session.testsfailed > failed_before


def _scope_of_nodes(fixture_name: str, config: pytest.Config) -> str:
    """Each benchmark gets new nodes, so its figures do not depend on the benchmarks before it. But a tiny run uses the
    same nodes again, because their start would take most of its time."""
    return "session" if _tiny(config) else "function"


def _remove(folder: Path) -> None:
    """The logs of a whole run would take many GB. The mirror of a killed node may still write; pytest removes the rest."""
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope=_scope_of_nodes)
def start_nodes(tmp_path_factory: pytest.TempPathFactory) -> Generator[Callable[..., Nodes]]:
    """Gives a function that starts three nodes with default options, unless such nodes run already."""
    running: dict[object, Nodes] = {}

    def start(machine: type = Length, *, threads: bool = False, group_count: int = 0) -> Nodes:
        if (kind := (machine, threads, group_count)) not in running:
            nodes = Nodes(folder / str(len(running)), machine, threads=threads, group_count=group_count)
            running[kind] = stack.enter_context(nodes)
        return running[kind]

    folder = tmp_path_factory.mktemp("nodes")
    with contextlib.ExitStack() as stack:
        yield start
    _remove(folder)


@pytest.fixture(scope=_scope_of_nodes)
def service(tmp_path_factory: pytest.TempPathFactory) -> Generator[Service]:
    """Three nodes of ``paxos run``."""
    folder = tmp_path_factory.mktemp("service")
    with running_service(folder) as started:
        yield started
    _remove(folder)
