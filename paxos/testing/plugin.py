"""The pytest plugin: options that select a seed and its faults, and a fixture that makes simulated clusters.

pytest loads this module in every project where the package is installed. So the module does not import the simulator.
The first test that uses the simulator loads it.
"""

import shlex
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from paxos.testing.settings import Settings, current, parse_keep

if TYPE_CHECKING:
    from paxos.testing.simcluster import SimCluster
    from paxos.testing.simulation import Report

    type MakeSimCluster = Callable[..., SimCluster]

SETTINGS = pytest.StashKey[Settings]()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("paxos", "paxos.testing: simulated clusters")
    group.addoption("--paxos-seed", type=int, metavar="N", help="run simulations with this seed only")
    group.addoption("--paxos-seeds", type=int, metavar="N", help="run simulations with this many seeds")
    group.addoption(
        "--paxos-keep",
        metavar="LIST",
        help="keep only these faults of --paxos-seed, by number (0,3), or none; a failed simulation prints the numbers",
    )
    group.addoption(
        "--paxos-trace",
        metavar="FILE",
        help="write the timeline of the run that fails, or of the only run, to this file",
    )


def pytest_configure(config: pytest.Config) -> None:
    option = config.getoption
    seed, seeds, keep = option("--paxos-seed"), option("--paxos-seeds"), option("--paxos-keep")
    if seed is not None and seed < 0:
        raise pytest.UsageError(f"--paxos-seed {seed}: a seed is 0 or more")
    if seeds is not None and seeds < 1:
        raise pytest.UsageError(f"--paxos-seeds {seeds}: give 1 or more")
    if seed is not None and seeds is not None:
        raise pytest.UsageError(
            "--paxos-seed and --paxos-seeds exclude each other: one selects a seed, the other sets how many there are"
        )
    if keep is not None and seed is None:
        raise pytest.UsageError("--paxos-keep needs --paxos-seed, because each seed has its own faults")
    try:
        numbers = None if keep is None else parse_keep(keep)
    except ValueError as error:
        raise pytest.UsageError(f"--paxos-keep {keep}: give the numbers of faults, as in 0,3, or none") from error
    config.stash[SETTINGS] = Settings(seed=seed, seeds=seeds, keep=numbers, trace=option("--paxos-trace"))


# ``hookwrapper`` is the old way to wrap a hook, but it works with every version of pytest.
@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Passes the command line's settings to the simulations of this test, and adds their reports to the test report."""
    wanted = item.config.stash[SETTINGS]

    def report(name: str, what: Report) -> None:
        item.add_report_section("call", "paxos", f"{name}: {what}")
        item.user_properties.append(("paxos", f"{name}: {what}"))

    def command(seed: int, keep: str) -> str:
        return f"pytest {shlex.quote(item.nodeid)} --paxos-seed {seed} --paxos-keep {keep}"

    token = current.set(replace(wanted, command=command, report=report))
    yield
    current.reset(token)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """With -v, prints what happened in the simulations that passed."""
    if terminalreporter.verbosity < 1:
        return
    lines = [
        str(value)
        for report in terminalreporter.getreports("passed")
        if report.when == "call"
        for name, value in report.user_properties
        if name == "paxos"
    ]
    if lines:
        terminalreporter.write_sep("-", "paxos simulations")
        for line in lines:
            terminalreporter.write_line(line)


@pytest.fixture
def sim_cluster() -> Iterator[MakeSimCluster]:
    """Makes simulated clusters, as in ``sim_cluster(MyMachine, nodes=3, seed=1)``, and closes them.

    See paxos.testing.SimCluster.
    """
    from paxos.testing.simcluster import SimCluster

    made: list[SimCluster] = []

    def make(*args: Any, **kwargs: Any) -> SimCluster:
        made.append(SimCluster(*args, **kwargs))
        return made[-1]

    yield make
    for cluster in made:
        cluster.close()
