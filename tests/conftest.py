"""Fixtures shared by the tests: the power-loss library, and clusters of real processes that are always ended."""

from __future__ import annotations

import ctypes
import os
import resource
import runpy
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import settings

import shim
from process_cluster import Cluster, MakeCluster

if TYPE_CHECKING:
    from engines import Engines, MakeEngines

LARGE = 150 << 20  # bytes; the tests alone, without what they do, take 120 MiB
SMALL_LOGS = Path(__file__).resolve().parent / "support" / "small_logs"

# An example may take any time. The checked build is several times slower, so it runs fewer examples of the same kinds.
settings.register_profile("paxos", deadline=None)
settings.register_profile("paxos-debug", deadline=None, max_examples=8)
settings.load_profile("paxos-debug" if os.environ.get("PAXOS_DEBUG") else "paxos")


@pytest.fixture(scope="session", autouse=True)
def small_logs() -> None:
    """Small log segments, in this process and in all that tests start: see small_logs/sitecustomize.py."""
    runpy.run_path(str(SMALL_LOGS / "sitecustomize.py"))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(SMALL_LOGS), os.environ.get("PYTHONPATH")]))


@pytest.fixture(scope="session", autouse=True)
def ctrl_c() -> None:
    """Tests and their processes hear Ctrl-C, although a shell that runs pytest in the background ignores it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def same_signals() -> Iterator[None]:
    """Fails the test that leaves a signal handler behind. Otherwise some later test of the same worker would fail."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    changed = [number.name for number, handler in before.items() if signal.signal(number, handler) != handler]
    assert not changed, f"the test has left handlers for {changed} behind"


@pytest.fixture(autouse=True)
def free_memory() -> Iterator[None]:
    """Gives memory that a test has freed back to the system. The C library keeps it, and the next tests add to that."""
    yield
    with open("/proc/self/statm") as statm:
        pages = int(statm.read().split()[1])
    if pages * resource.getpagesize() > LARGE:
        ctypes.CDLL(None).malloc_trim(0)


@pytest.fixture(scope="session")
def shim_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The compiled LD_PRELOAD library (see tests/support/shim/shim.h)."""
    return shim.build(tmp_path_factory.mktemp("shim"))


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    """Makes clusters of ``paxos serve`` processes below the directory of the test, and ends them all afterwards."""
    made: list[Cluster] = []

    def make(*, start: bool = True, **options: Any) -> Cluster:
        cluster = Cluster(tmp_path / f"cluster{len(made)}", **options)
        made.append(cluster)
        if start:
            cluster.start()
        return cluster

    yield make
    for cluster in made:
        cluster.close()


@pytest.fixture
def make_engines(tmp_path: Path) -> Iterator[MakeEngines]:
    """Makes clusters of engines in this process, and stops them in the end."""
    from engines import Engines

    made: list[Engines] = []

    def engines(count: int = 3, **options: Any) -> Engines:
        made.append(Engines(tmp_path / f"cluster{len(made)}", count, **options))
        return made[-1]

    yield engines
    for each in made:
        each.stop()
