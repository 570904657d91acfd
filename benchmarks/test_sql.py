"""The replicated SQLite database. Three nodes run in three processes, and the callers in others.

Loads that are compared take turns, so that other work on the machine slows down all of them. The figures are medians.
"""

import asyncio
import contextlib
import itertools
import os
import shutil
import sqlite3
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import pytest

import paxos
import paxos.sql
from harness import django_worker, dqlite, groups, probes, row_writers
from harness.nodes import NODES, STEP_SECONDS, TRIES, Nodes
from harness.report import Report
from ports import free_ports

pytestmark = pytest.mark.long

TABLE = "create table rows (id integer primary key, text)"
INSERT = row_writers.INSERT

Figures = dict[str, float]


class Databases:
    """Three nodes. Each benchmark makes a new database in them."""

    def __init__(self, nodes: Nodes, addresses: Mapping[int, str], tiny: bool) -> None:
        self.nodes, self.addresses = nodes, addresses
        self.turns, self.seconds = (1, 0.05) if tiny else (5, 1.0)
        self.name = ""

    def make(self) -> None:
        count = len(self.nodes.groups) + 1
        self.nodes.members[1].call(groups.make, count=count)
        self.nodes.call_at(self.nodes.members, groups.wait_ready, count=count, timeout=STEP_SECONDS)
        self.nodes.groups = groups.names(count)
        self.name = self.nodes.groups[-1]

    def address(self, place: str) -> str:
        """The address of the leader of the newest database, or of a follower."""
        with paxos.connect_sync(self.addresses[1], timeout=STEP_SECONDS) as client:
            client.group(self.name).wait_ready(STEP_SECONDS)
            leader = client.group(self.name).status().leader_id
        return self.addresses[leader if place == "leader" else max(self.addresses.keys() - {leader})]

    def connect(self, place: str, **arguments: object) -> contextlib.closing[paxos.sql.Connection]:
        return contextlib.closing(paxos.sql.connect(self.address(place), self.name, timeout=STEP_SECONDS, **arguments))

    def processor_time(self) -> float:
        return sum(used["cpu"] for used in self.nodes.call_at(self.nodes.members, probes.usage).values())

    @contextlib.contextmanager
    def counting(self, figures: Figures) -> Iterator[None]:
        """Adds the costs of one call at the nodes, from their own counters. The block sets ``figures["calls"]``."""
        # The leader publishes its rounds for a follower's reads only at the next heartbeat, or with a read of its own.
        # Without these two reads, a window would count rounds of the window before it.
        with self.connect("leader") as leader:
            leader.execute("pragma schema_version").fetchall()
            before, used = self.nodes.counters(), self.processor_time()
            yield
            figures["us of the nodes"] = 1e6 * (self.processor_time() - used) / figures["calls"]
            leader.execute("pragma schema_version").fetchall()
            grown = self.nodes.growth(before).values()
        total = {name: sum(each[name] for each in grown) for name in before[1]}
        figures["elections"] = total["elections"]
        figures["log entries"] = total["proposed_values"] / figures["calls"]
        total["read_rounds"] -= 1  # the second read above
        figures["round trips"] = (total["rounds"] + total["read_rounds"]) / figures["calls"]
        figures["syncs"] = total["log_writes"] / NODES / figures["calls"]

    def window(self, call: Callable[[], object]) -> Figures:
        """Repeats a call for a while. A window with an election is repeated."""
        for _ in range(TRIES):
            with self.counting(figures := {}):
                figures |= repeat(call, self.seconds)
            if not figures.pop("elections"):
                return figures
        raise AssertionError(f"each of {TRIES} windows had an election")

    def in_turns(self, loads: Mapping[str, Callable[[], Figures]]) -> dict[str, list[Figures]]:
        rounds = [[load() for load in loads.values()] for _ in range(self.turns)]
        return dict(zip(loads, map(list, zip(*rounds, strict=True)), strict=True))


def repeat(call: Callable[[], object], seconds: float) -> Figures:
    """Makes at least 20 calls, so that the first one, which takes the turn, counts little."""
    calls, began, used = 0, time.perf_counter(), time.process_time()
    while (took := time.perf_counter() - began) < seconds or calls < 20:
        call()
        calls += 1
    return {"calls": calls, "calls/s": calls / took, "us of the caller": 1e6 * (time.process_time() - used) / calls}


def medians(found: Mapping[str, Sequence[Figures]]) -> Figures:
    return {
        f"{load}: {figure}": statistics.median(window[figure] for window in windows)
        for load, windows in found.items()
        for figure in windows[0]
        if figure != "calls"
    }


def ratio(found: Mapping[str, Sequence[Figures]], load: str, other: str) -> float:
    """How many times as fast a load is as another one, as the median of the turns."""
    return statistics.median(a["calls/s"] / b["calls/s"] for a, b in zip(found[load], found[other], strict=True))


def times(windows: Sequence[Figures]) -> list[float]:
    return [1 / window["calls/s"] for window in windows]


def texts(count: int) -> list[str]:
    return [os.urandom(50).hex() for _ in range(count)]


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory, tiny: bool) -> Iterator[Databases]:
    folder = tmp_path_factory.mktemp("sql")
    addresses = {number: f"unix:{folder}/{number}.sock" for number in range(1, NODES + 1)}
    each = {number: {"serve": address} for number, address in addresses.items()}
    with Nodes(folder, kinds={groups.KIND: paxos.sql.Database}, each=each) as nodes:
        yield Databases(nodes, addresses, tiny)
    shutil.rmtree(folder)


@pytest.fixture
def databases(running: Databases) -> Databases:
    running.make()
    return running


@pytest.mark.parametrize("rows", [1, 100])
def test_one_writer(report: Report, databases: Databases, tmp_path: Path, rows: int) -> None:
    """Inserts rows of 100 bytes. The reported time is that of one transaction at the leader.

    The client of dqlite talks to the leader, and sends all rows in one prepared statement. The load "autocommit"
    does the same. The other loads use BEGIN, a statement for each row, and COMMIT. Both systems answer after
    a majority has written the transaction with O_DIRECT and O_DSYNC.
    """

    def insert(db: sqlite3.Connection) -> None:
        with db:
            db.executemany(INSERT, zip(texts(rows)))

    def insert_at_dqlite() -> None:
        assert client.execute(statement, texts(rows)) == rows

    def ours(place: str, reads: str = "linearizable") -> Figures:
        with databases.connect(place, reads=reads) as db:
            insert(db)
            return databases.window(partial(insert, db))

    def autocommit() -> Figures:
        with databases.connect("leader", isolation_level=None) as db:
            db.execute(statement, texts(rows))
            return databases.window(lambda: db.execute(statement, texts(rows)))

    def theirs() -> Figures:
        used = processor_time(client.pids)
        figures = repeat(insert_at_dqlite, databases.seconds)
        return figures | {"us of the nodes": 1e6 * (processor_time(client.pids) - used) / figures["calls"]}

    with databases.connect("leader") as db:
        db.execute(TABLE)
    loads = {place: partial(ours, place) for place in ("leader", "follower")}
    loads["leader, stale reads"] = partial(ours, "leader", "stale")
    loads["leader, autocommit"] = autocommit
    places, statement = list(loads), INSERT + ", (?)" * (rows - 1)
    with contextlib.ExitStack() as stack:
        if not dqlite.missing():
            client = stack.enter_context(dqlite.running(tmp_path, free_ports(NODES)))
            client.execute(TABLE)
            loads["dqlite"] = theirs
        found = databases.in_turns(loads)
    figures: dict[str, object] = {**medians(found)}
    for place in places:
        figures[f"{place} / dqlite"] = ratio(found, place, "dqlite") if "dqlite" in found else "needs libdqlite0"
    report.times("sql", times(found["leader"]), figures)
    # A lone writer keeps its turn. So a transaction needs one round trip for its read, and one for its commit.
    for place in places:
        assert figures[f"{place}: log entries"] < 1.5
        assert figures[f"{place}: syncs"] < 1.5
        assert figures[f"{place}: round trips"] < (1.3 if "autocommit" in place else 2.5)


def processor_time(pids: Sequence[int]) -> float:
    ticks = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13] for pid in pids]
    return sum(map(int, itertools.chain(*ticks))) / os.sysconf("SC_CLK_TCK")


def test_several_writers(report: Report, databases: Databases, tmp_path: Path) -> None:
    """Threads in three processes insert single rows. The reported time is that of one transaction of 8 writers at the leader."""

    def window(places: Sequence[str | int], writers: int) -> Figures:
        for number, (worker, at) in enumerate(zip(workers, places, strict=True)):
            threads = len(range(number, writers, NODES))
            worker.begin(row_writers.write, at=at, group=databases.name, threads=threads, seconds=databases.seconds)
        ends = [end for worker in workers for end in worker.result()]
        calls = sum(end["calls"] for end in ends)
        return {
            "calls": calls,
            "calls/s": calls / (max(end["ended"] for end in ends) - min(end["began"] for end in ends)),
            "longest transaction, ms": 1000 * max(end["longest"] for end in ends),
        }

    def ours(places: Sequence[str], writers: int) -> Figures:
        used = processor_time(pids)
        with databases.counting(figures := {}):
            figures |= window(places, writers)
        written.append(figures["calls"])
        return figures | {"us of the callers": 1e6 * (processor_time(pids) - used) / figures["calls"]}

    workers, written = [], []
    with databases.connect("leader") as db, contextlib.ExitStack() as stack:
        db.execute(TABLE)
        for number, address in databases.addresses.items():
            workers.append(databases.nodes.members[number].client(address))
            stack.callback(workers[-1].kill)
        pids, leader = [worker.pid for worker in workers], [databases.address("leader")] * NODES
        loads = {f"{count} at the leader": partial(ours, leader, count) for count in (1, 3, 8)}
        loads["8 at all nodes"] = partial(ours, list(databases.addresses.values()), 8)
        theirs = {}
        if not dqlite.missing():
            stack.enter_context(dqlite.running(tmp_path, ports := free_ports(NODES))).execute(TABLE)
            theirs = {f"{count} at dqlite": partial(window, [ports[0]] * NODES, count) for count in (1, 2, 4, 8)}
        found = databases.in_turns(loads | theirs)
        assert db.execute("select count(*) from rows").fetchone() == (sum(written),)
    figures: dict[str, object] = {**medians(found)}
    for load in loads:
        ratios = [ratio(found, load, other) for other in theirs]
        figures[f"{load} / best of dqlite"] = min(ratios, default="needs libdqlite0")
    report.times("sql", times(found["8 at the leader"]), figures)


def test_django_workers(report: Report, databases: Databases) -> None:
    """A worker at each node adds 1 to the same counter. The reported time is that of one transaction of all workers."""

    def window() -> Figures:
        with databases.counting(figures := {}):
            for worker in workers:
                worker.begin(django_worker.count, seconds=databases.seconds)
            ends = [worker.result() for worker in workers]
            figures["calls"] = sum(len(end["values"]) for end in ends)
        written.extend(value for end in ends for value in end["values"])
        return figures | {
            "calls/s": figures["calls"] / (max(end["ended"] for end in ends) - min(end["began"] for end in ends)),
            "smallest share of a worker": min(len(end["values"]) for end in ends) / figures["calls"],
            "longest transaction, ms": 1000 * max(end["longest"] for end in ends),
        }

    workers, written = [], []
    with contextlib.ExitStack() as stack:
        for number, address in databases.addresses.items():
            workers.append(databases.nodes.members[number].client(address))
            stack.callback(workers[-1].kill)
            workers[-1].call(django_worker.set_up, address=address, group=databases.name)
        found = databases.in_turns({"workers": window})
    report.times("sql", times(found["workers"]), medians(found))
    assert sorted(written) == list(range(1, len(written) + 1)), "an update was lost"


@pytest.mark.parametrize("place", ["leader", "follower"])
def test_a_query_by_key(report: Report, databases: Databases, tmp_path: Path, place: str, tiny: bool) -> None:
    """Each query is a transaction, and reads another of 10,000 rows. The reported time is that of a linearizable query."""
    count = 100 if tiny else 10_000
    keys = itertools.count(step=7919)

    def query(db: sqlite3.Connection) -> None:
        assert db.execute("select text from rows where id = ?", (next(keys) % count + 1,)).fetchall()

    with (
        contextlib.closing(sqlite3.connect(tmp_path / "plain")) as plain,
        databases.connect(place) as linearizable,
        databases.connect(place, reads="stale") as stale,
        databases.connect(place, reads="lease") as leased,
        databases.connect(place, reads="request") as in_request,
        paxos.connect_sync(databases.address(place)) as client,
    ):
        for db in plain, linearizable:
            with db:
                db.execute(TABLE)
                db.executemany(INSERT, zip(texts(count)))
        # The client reads in the first group, which must have the same leader as the database.
        if (wanted := client.group(databases.name).status().leader_id) != (leader := databases.nodes.leader()):
            with paxos.connect_sync(databases.addresses[leader]) as first:
                first.admin.transfer(wanted, STEP_SECONDS)
        with paxos.connect_sync(databases.address("leader")) as leading:
            leading.group(databases.name).admin.set_lease(1.0, STEP_SECONDS)
        databases.nodes.wait_for_idle_logs()
        found = databases.in_turns({
            "plain file": partial(repeat, partial(query, plain), databases.seconds / 2),
            "stale": partial(repeat, partial(query, stale), databases.seconds / 2),
            "lease": partial(databases.window, partial(query, leased)),
            "in a request": paxos.sql.request()(partial(repeat, partial(query, in_request), databases.seconds / 2)),
            "request of 20": partial(databases.window, paxos.sql.request()(lambda: [query(in_request) for _ in range(20)])),
            "read of a client": partial(databases.window, partial(client.read, b"")),
            "linearizable": partial(databases.window, partial(query, linearizable)),
        })  # fmt: skip
    figures = medians(found) | {
        "time of stale / plain file": ratio(found, "plain file", "stale"),
        "time of lease / plain file": ratio(found, "plain file", "lease"),
        "time in a request / plain file": ratio(found, "plain file", "in a request"),
        "time of linearizable / read of a client": ratio(found, "read of a client", "linearizable"),
    }
    report.times("sql", times(found["linearizable"]), figures)
    question = 1 if place == "follower" else 0  # a follower's round trip to the leader, which no counter has
    assert 0.5 < question + figures["linearizable: round trips"] < 1.5
    assert 0.5 < question + figures["request of 20: round trips"] < 1.3
    assert figures["linearizable: syncs"] < 0.5


def test_run_with_100_callers(report: Report, databases: Databases) -> None:
    """Each task inserts one row with ``run``, again and again. The reported time is that of one call."""

    async def caller(end: float) -> int:
        calls = 0
        while time.perf_counter() < end or calls < 5:
            await db.run(lambda db: db.execute(INSERT, texts(1)).lastrowid)
            calls += 1
        return calls

    async def window() -> Figures:
        with databases.counting(figures := {}):
            began = time.perf_counter()
            figures["calls"] = sum(await asyncio.gather(*[caller(began + databases.seconds) for _ in range(100)]))
            figures["calls/s"] = figures["calls"] / (time.perf_counter() - began)
        return figures

    with databases.connect("leader") as db, asyncio.Runner() as runner:
        db.execute(TABLE)
        found = databases.in_turns({"callers": lambda: runner.run(window())})
        assert db.execute("select count(*) from rows").fetchone() == (sum(each["calls"] for each in found["callers"]),)
    report.times("sql", times(found["callers"]), figures := medians(found))
    assert figures["callers: log entries"] < 0.5, "the callers share no transactions"
