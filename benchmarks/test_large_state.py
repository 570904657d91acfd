"""A database that is larger than the memory of its nodes: a checkpoint, a backup, a start, and the repair of a lost disk.

Three ``paxos run`` processes have their default options, but a smaller ``log_budget`` below 4 GB. One writer at node 1
commits small transactions meanwhile. ``--benchmark-megabytes`` sets the size. The rows shrink to 30 % in a checkpoint, and the
run takes up to ten times the size of the database on the disk. The reported time is that of the longest write.
"""

import contextlib
import os
import random
import shutil
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import paxos
import paxos.sql
from harness.report import Report
from paxos.config import DEFAULTS
from process_cluster import wait_until
from sql_nodes import SqlNodes

pytestmark = pytest.mark.long

MB = 10**6
#: The memory that a node may have for itself. The page cache does not count, because the system takes it back.
MEMORY = 500 * MB
#: A row takes about this many bytes in the database, and a transaction of the load has this many rows.
ROW, ROWS = 1024, 800
TEXT = "'" + "The same words are in each row. " * 21 + "'"
#: Seconds between two writes, and the longest time for one step.
PAUSE, LIMIT = 0.005, 3600


@contextlib.contextmanager
def repeated(step: Callable[[], object], pause: float) -> Iterator[None]:
    """Calls ``step`` on another thread until the block ends. Raises its error."""
    stop, errors = threading.Event(), []

    def repeat() -> None:
        try:
            while not stop.wait(pause):
                step()
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    if errors:
        raise errors[0]


class Run:
    def __init__(self, nodes: SqlNodes, rows: int) -> None:
        self.nodes, self.rows = nodes, rows
        self.db = paxos.sql.connect(nodes.address(1), "shop", isolation_level=None, check_same_thread=False, timeout=60)
        self.figures: dict[str, float] = {}
        self.longest: list[float] = []
        #: The output of each node that has raised an unexpected alarm.
        self.alarms: dict[int, str] = {}
        self.memory = self.disk = 0
        self._free = shutil.disk_usage(nodes.folder).free

    def watch(self) -> None:
        """Notes the memory of the nodes, and the space on the disk."""
        self.disk = max(self.disk, self._free - shutil.disk_usage(self.nodes.folder).free)
        for process in list(self.nodes.running.values()):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the node was killed
                for line in Path(f"/proc/{process.pid}/status").read_text().splitlines():
                    if line.startswith("RssAnon:"):
                        self.memory = max(self.memory, int(line.split()[1]) * 1024)

    def size(self, pattern: str) -> int:
        total = 0
        for file in self.nodes.folder.glob(pattern):
            with contextlib.suppress(FileNotFoundError):  # the node has deleted it
                total += file.stat().st_size
        return total

    def status(self, node: int) -> paxos.NodeStatus:
        with paxos.connect_sync(self.nodes.address(node)) as client:
            return client.group("shop").status()

    def load(self) -> None:
        self.db.execute("create table rows (id integer primary key, changes, noise, text)")
        for _ in range(self.rows // ROWS):
            self.db.execute(
                f"with recursive n(i) as (select 1 union all select i + 1 from n where i < {ROWS}) "
                f"insert into rows select null, 0, randomblob(300), {TEXT} from n"
            )

    def grow_log(self, size: int) -> None:
        """Changes rows until the log of node 3 has ``size`` bytes."""
        first = 0
        while self.size("3/log/*.seg") < size:
            self.db.execute("update rows set noise = randomblob(300) where id between ? and ?", (first, first + ROWS))
            first = (first + ROWS) % self.rows

    @contextlib.contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Measures the block, and the writes that go on during it."""
        waits = []

        def write() -> None:
            begun = time.perf_counter()
            self.db.execute("update rows set changes = changes + 1 where id = ?", (random.randint(1, self.rows),))
            waits.append(time.perf_counter() - begun)

        write()
        waits.clear()
        with repeated(write, PAUSE):
            begun = time.perf_counter()
            yield
            self.figures[f"{name}_s"] = time.perf_counter() - begun
            time.sleep(min(self.rows * ROW / (500 * MB), 10) + 10 * PAUSE)  # old files are removed, and others verified
        self.longest.append(max(waits, default=0.0))
        self.figures[f"{name}_longest_write_ms"] = self.longest[-1] * 1e3

    def read_at(self, node: int) -> None:
        """Waits until a node answers a linearizable query."""
        end = time.monotonic() + LIMIT
        while True:
            try:
                with contextlib.closing(paxos.sql.connect(self.nodes.address(node), "shop")) as db:
                    assert db.execute("select max(id) from rows").fetchone() == (self.rows,)
                    return
            except sqlite3.OperationalError:
                assert time.monotonic() < end, self.nodes.output(node)
                assert self.nodes.running[node].poll() is None, self.nodes.output(node)
                time.sleep(0.02)


def forget_pages(folder: Path) -> None:
    """Takes the files out of the page cache, as a restart of the machine does."""
    for file in filter(Path.is_file, folder.rglob("*")):
        with file.open("rb") as opened:
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def test_large_database(report: Report, tmp_path: Path, tiny: bool, pytestconfig: pytest.Config) -> None:
    """Goals: no write waits 0.25 s, and a start takes at most 5 s."""
    size = (2 if tiny else pytestconfig.getoption("--benchmark-megabytes")) * MB
    budget = min(max(size // 4, 256 << 20), DEFAULTS.log_budget)
    try:
        # Node 1 leads. To kill the leader would cause the pause of an election, which has nothing to do with the size.
        arguments = "--set=databases=shop", "--set", f"log_budget={budget}"
        with SqlNodes(tmp_path, *arguments, each={1: ("--set", "priority=2")}) as nodes:
            run = Run(nodes, size // (ROW * ROWS) * ROWS)
            with contextlib.closing(run.db), repeated(run.watch, 0.02):
                try:
                    measure(run, nodes, 0 if tiny else budget)
                finally:  # a run takes long, so a failure must not take its figures along
                    run.figures |= {"memory_MB": run.memory / MB, "disk_MB": run.disk / MB}
                    print({name: round(value, 2) for name, value in run.figures.items()})
    finally:
        for node in (1, 2, 3):
            shutil.rmtree(tmp_path / str(node), ignore_errors=True)
        (tmp_path / "backup").unlink(missing_ok=True)
    report.times("a large database", [max(run.longest)], run.figures)
    assert run.memory <= MEMORY
    assert not run.alarms, run.alarms


def measure(run: Run, nodes: SqlNodes, budget: int) -> None:
    begun = time.perf_counter()
    run.load()
    run.figures |= {"load_s": time.perf_counter() - begun, "store_MB": run.size("1/group-*/state/*/*.db") / MB}
    with paxos.connect_sync(nodes.address(1)) as client:
        wait_until(
            lambda: all(group.status().leader_id == 1 for group in (client, client.group("shop"))), "node 1 leads"
        )
    with run.step("idle"):
        pass
    del run.figures["idle_s"]
    for node in (3, 2, 1):
        with paxos.connect_sync(nodes.address(node)) as client, run.step(f"checkpoint_{node}"):
            client.group("shop").admin.checkpoint()
    with paxos.connect_sync(nodes.address(1)) as client, run.step("backup"):
        stored = client.admin.backup(nodes.folder / "backup").bytes
    (nodes.folder / "backup").unlink()
    run.figures["backup_MB"] = stored / MB

    # A start reads the whole log. The log is longest shortly before the next checkpoint.
    for name, length in (("start", 0), ("start_with_long_log", stored + budget // 2)):
        run.grow_log(length)
        nodes.kill(3)
        run.figures[f"{name}_log_MB"] = run.size("3/log/*.seg") / MB
        forget_pages(nodes.folder / "3")
        with run.step(name):
            nodes.start(3)
            run.read_at(3)

    nodes.kill(3)
    shutil.rmtree(nodes.folder / "3")
    os.sync()
    with paxos.connect_sync(nodes.address(1)) as client:
        assert client.group("shop").status().first_instance or run.rows * ROW < 100 * MB, (
            "the repair needs a checkpoint"
        )
    with run.step("repair"):
        nodes.start(3)
        run.read_at(3)
        end = time.monotonic() + LIMIT
        while not run.status(3).votes:
            assert time.monotonic() < end, nodes.output(3)
            time.sleep(0.05)
    for node in (1, 2, 3):
        if run.status(node).alarms.keys() - {"log-lost"}:
            run.alarms[node] = nodes.output(node)
