"""Fixtures shared by the tests: checks that a test leaves nothing behind, the power-loss library, and clusters that are
always ended."""

import contextlib
import ctypes
import fcntl
import gc
import os
import resource
import runpy
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Generator, Iterator
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import HealthCheck, settings

import shim
from paxos.group.checks.skip_vote import Reply, SkipVote
from paxos.group.tasks.messages import AskSkip
from process_cluster import Cluster, MakeCluster

if TYPE_CHECKING:
    from engines import Engines, MakeEngines

LARGE_PROCESS_BYTES = 300 << 20  # the tests alone, without what they do, take 180 MiB
GROWTH_BYTES = 32 << 20  # a process that stays large must not walk through its heap after each test
ENDING_SECONDS = 20.0  # seconds for the threads and processes of a test to end after it
_LIBC = ctypes.CDLL(None)
_trimmed = 0  # the bytes of this process after it last gave memory back
_lasting = 0  # so many files at the start of same_code._seen are not temporary
SMALL_LOGS = Path(__file__).resolve().parent / "support" / "small_logs"

# An example may take any time. The checked build is several times slower, so it runs fewer examples of the same kinds.
# A change must not fail by chance, so only `make nightly` draws new examples.
settings.register_profile("paxos", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("paxos-random", settings.get_profile("paxos"), derandomize=False)
settings.register_profile("paxos-debug", deadline=None, max_examples=8)
settings.load_profile("paxos-debug" if os.environ.get("PAXOS_DEBUG") else "paxos")


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Keeps the other workers of pytest-xdist waiting, if they lock the same file or directory."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Lets only the first worker compile a test file. The other workers wait, and then find its bytecode.

    The module then leaves ``sys.modules`` until its tests run. The library takes all loaded modules of the tests for one
    program, so it would search hundreds of them for each state machine.
    """
    if not isinstance(collector, pytest.Module):
        return (yield)
    name = collector.nodeid.removesuffix(".py").replace("/", ".")
    is_shared = name in sys.modules  # another file has imported it
    with _locked(collector.path):
        report = yield
    if not is_shared:
        sys.modules.pop(name, None)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config) -> Generator[None]:
    """Lets only the first worker parse the package for the constants that Hypothesis tries. The others find its cache."""
    with _locked(SMALL_LOGS):
        if not (config.invocation_params.dir / ".hypothesis" / "constants").exists():
            return (yield)
    return (yield)


def pytest_collectstart() -> None:
    gc.disable()  # nearly all objects that the collection makes live until the end


def pytest_collection_finish() -> None:
    """Hides the collected tests from the garbage collector. A full pass over them would stop all threads for 0.2 s."""
    gc.freeze()
    gc.enable()


@pytest.fixture(scope="module", autouse=True)
def each_file(request: pytest.FixtureRequest) -> Iterator[None]:
    """Puts the module of these tests back into ``sys.modules``.

    It also collects the garbage of earlier files, and hides the rest. A pass over both could stop a test's nodes for seconds.
    """
    gc.collect()
    gc.freeze()
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, request.module.__name__, request.module)
        yield


@pytest.fixture(scope="session", autouse=True)
def small_logs() -> None:
    """Small log segments, in this process and in all that tests start: see small_logs/sitecustomize.py."""
    runpy.run_path(str(SMALL_LOGS / "sitecustomize.py"))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(SMALL_LOGS), os.environ.get("PYTHONPATH")]))


@pytest.fixture(scope="session", autouse=True)
def mirror_niceness(small_logs: None) -> int:
    """Gives mirrors the normal priority, because beside busy processes they would miss the deadlines of tests.

    Returns the niceness that mirrors have outside tests.
    """
    from paxos.group.checkpoints import mirror

    usual, mirror.NICE_LEVEL = mirror.NICE_LEVEL, 0  # type: ignore[misc]
    return usual


@pytest.fixture(scope="session", autouse=True)
def whole_batches() -> None:
    """A pause of this process neither splits a batch of a real node nor counts as its cost. Else it would reorder calls.

    Simulated nodes and other processes stay as they are. A test may set ``slice_ns`` and ``max_wait`` again.
    """
    from paxos.group.calls.proposals import Proposals
    from paxos.native.network._engine import Engine
    from paxos.typed.write_sets.write_set_maker import WriteSetMaker

    def set_at_real_nodes(cls: Any, name: str, value: int) -> None:
        init = cls.__init__

        def init_and_set(part: Any, *args: Any, **options: Any) -> None:
            init(part, *args, **options)
            if isinstance(getattr(part._engine, "node", None), Engine):
                setattr(part, name, value)

        cls.__init__ = init_and_set

    set_at_real_nodes(WriteSetMaker, "slice_ns", 3600 * 10**9)
    set_at_real_nodes(Proposals, "max_wait", 0)


@pytest.fixture(scope="session", autouse=True)
def ctrl_c() -> None:
    """Tests and their processes hear Ctrl-C, although a shell that runs pytest in the background ignores it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def large_states(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every state counts as large, so that a mirror makes its checkpoints."""
    monkeypatch.setattr("paxos.group.checkpoints.maker.SMALL_IN_MEMORY_BYTES", 0)


@pytest.fixture
def all_nodes_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed node soon stands for election. It would wait 4.5 s for a working node, and the test has none."""
    monkeypatch.setattr("paxos.group.life_cycle.last_resort.ELECTION_TIMEOUTS", 0.3)


@pytest.fixture
def silent_witnesses(monkeypatch: pytest.MonkeyPatch) -> None:
    """The answers of a node that has applied a value are lost. Only then can the others skip this value (rule 33)."""

    def answer(vote: SkipVote, node: int, question: AskSkip) -> None:
        if (reply := vote._answer(question)).reply != Reply.APPLIED:
            vote._peers.send(node, reply)

    monkeypatch.setattr(SkipVote, "_on_question", answer)


@pytest.fixture
def patient_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client waits long for a connection. Otherwise a pause of the process would send it to its next address."""
    monkeypatch.setattr("paxos.remote.client.connection._DIAL_SECONDS", ENDING_SECONDS)


@contextlib.contextmanager
def _same_signals() -> Iterator[None]:
    """Fails the test that leaves a signal handler behind. Otherwise some later test of the same worker would fail."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    finally:
        changed = [number.name for number, handler in before.items() if signal.signal(number, handler) != handler]
    assert not changed, f"the test has left handlers for {changed} behind"


def _children() -> dict[int, str]:
    """The command lines of the child processes, without the servers that ``multiprocessing`` keeps until the end."""
    found = {}
    if sys.platform == "linux":
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return {}  # the usual case, and much cheaper than the files below
    else:
        import psutil

        for child in psutil.Process().children():
            with contextlib.suppress(psutil.Error):
                found[child.pid] = " ".join(child.cmdline())
    for thread in os.listdir("/proc/self/task") if sys.platform == "linux" else ():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread or the child has just ended
            for pid in Path(f"/proc/self/task/{thread}/children").read_text().split():
                found[int(pid)] = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")
    servers = ("multiprocessing.resource_tracker", "multiprocessing.forkserver")
    return {pid: command for pid, command in found.items() if not any(server in command for server in servers)}


@contextlib.contextmanager
def _same_threads_and_processes() -> Iterator[None]:
    """Fails the test that leaves a thread or a child process behind. Otherwise some later test would fail."""

    def names() -> Counter[str]:
        """Threads count by name, because a test may restart a node of a fixture that outlives the test."""
        return Counter(thread.name for thread in threading.enumerate())

    threads, children = names(), _children()
    yield
    if (sessions := sys.modules.get("paxos.sql.session")) is not None:
        sessions.disconnect()  # a process keeps its clients after its last connection
    end = time.monotonic() + ENDING_SECONDS
    while True:
        left = [f"thread {name}" for name in names() - threads]
        left += [f"process {pid}: {command}" for pid, command in _children().items() if pid not in children]
        if not left:
            return
        assert time.monotonic() < end, f"the test has left behind: {left}"
        time.sleep(0.005)


def _resident() -> int:
    with open("/proc/self/statm", "rb", buffering=0) as statm:
        return int(statm.read(100).split()[1]) * resource.getpagesize()


def _free_memory() -> None:
    """Gives memory that a test has freed back to the system. The C library keeps it, and the next tests add to that."""
    global _trimmed
    if not hasattr(_LIBC, "malloc_trim"):  # only glibc has it
        return
    if _resident() > max(LARGE_PROCESS_BYTES, _trimmed + GROWTH_BYTES):
        _LIBC.malloc_trim(0)
        _trimmed = _resident()


def _forget_temporary_modules() -> None:
    """The files of modules that a test has written are deleted. Later mirrors would take that for a deployment."""
    global _lasting
    if (same_code := sys.modules.get("paxos.group.checkpoints.same_code")) is not None:
        seen = same_code._seen
        for file in [file for file in islice(reversed(seen), len(seen) - _lasting) if "/pytest-of-" in file]:
            del seen[file]
        _lasting = len(seen)


@pytest.fixture(autouse=True)
def nothing_left() -> Iterator[None]:
    """Cleans up after each test. It is one fixture, because each further one costs the whole run some seconds."""
    try:
        with _same_signals(), _same_threads_and_processes():
            yield
    finally:
        if (scripted := sys.modules.get("scripted_engine")) is not None:
            scripted.end_tasks()  # nobody closes a node with a scripted engine
        _forget_temporary_modules()
        _free_memory()


@pytest.fixture(scope="session")
def shim_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The compiled LD_PRELOAD library (see tests/support/shim/shim.h)."""
    folder = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        folder = folder.parent  # all workers of a run share one library
    with _locked(folder):
        return folder / shim.LIBRARY if (folder / shim.LIBRARY).exists() else shim.build(folder)


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    """Makes clusters of ``paxos run`` processes below the directory of the test, and ends them all afterwards."""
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
