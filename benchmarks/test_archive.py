"""Measures the cost of an archive, the writes that it lacks after a disaster, and the time of a restore.

The archive is a folder on the disk of the nodes. Loads that are compared take turns, and the figures are medians.
"""

import contextlib
import itertools
import os
import random
import shutil
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
import paxos.sql
from harness import archives, groups, probes
from harness.archives import Sequence
from harness.nodes import CALL_LIMIT_SECONDS, STEP_SECONDS, Nodes
from harness.report import Report
from harness.store import Store
from paxos.node.archive.backlog import INSTANCE_COST_BYTES, PACK_COST_BYTES
from paxos.offline import restore
from paxos.offline.backups.archive_catalog import list_archive
from ports import free_port

pytestmark = pytest.mark.long

(DATABASE,) = groups.names(1)
TABLE = "create table rows (id integer primary key, data)"
INSERT = "insert into rows values (null, randomblob(100))"


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path
    shutil.rmtree(tmp_path, ignore_errors=True)


def one_node(folder: Path, cls: type, **settings: Any) -> Nodes:
    return Nodes(folder, cluster={1: f"127.0.0.1:{free_port()}"}, kinds={groups.KIND: cls}, **settings)


def connect(address: str) -> contextlib.closing[paxos.sql.Connection]:
    return contextlib.closing(paxos.sql.connect(address, DATABASE, isolation_level=None, timeout=CALL_LIMIT_SECONDS))


def restored_writes(folder: Path, names: list[str]) -> dict[str, int]:
    """Returns how many writes of each group a new cluster has. They must be a prefix of its history."""
    restore(folder / "archive", to=folder / "new", nodes=[1], copy=False)
    with one_node(folder / "new", Sequence, machine=Sequence) as new:
        new.members[1].call(groups.wait_ready, count=len(names), timeout=STEP_SECONDS)
        found = {name: new.members[1].call(archives.numbers, name=name) for name in names}
    assert all(numbers == list(range(len(numbers))) for numbers in found.values())
    return {name: len(numbers) for name, numbers in found.items()}


def test_all_disks_lost(report: Report, folder: Path, tiny: bool) -> None:
    """Four groups take 1 MB/s, and a request takes 100 ms. The reported time is the age of the oldest lost write."""
    rounds, seconds = (1, 0.2) if tiny else (8, 5.0)
    missing, rates = [], []
    for number in range(rounds):
        place = folder / str(number)
        with Nodes(place, Sequence, group_count=4, archive=str(place / "archive")) as nodes:
            nodes.call_at(nodes.members, archives.disturb, delay=0.1)
            nodes.call_at(nodes.members, archives.caught_up)
            nodes.members[1].call(archives.begin_writes, rate=25, size=10_000)
            time.sleep(took := seconds + number / rounds)  # the kills meet all phases of the second between two packs
            answered = nodes.members[1].call(archives.end_writes)
        killed = time.monotonic()
        lost = [at for name, count in restored_writes(place, nodes.groups).items() for at in answered[name][count:]]
        missing.append(killed - min(lost, default=killed))
        rates.append(sum(map(len, answered.values())) / 100 / took)
    report.times("archive: lost", missing, {"most seconds missing": max(missing), "least MB/s": min(rates)})


@pytest.mark.parametrize("log_budget", [None, 16 << 20], ids=["default log", "short log"])
def test_outage(report: Report, folder: Path, tiny: bool, log_budget: int | None) -> None:
    """The archive is away for 10 minutes, under 200 kB/s. The reported time is that from its return until it has caught up."""
    limits = (
        {"log_budget": log_budget, "max_value": 1 << 16, "tuning": {"segment_bytes": 4 << 20}} if log_budget else {}
    )
    with Nodes(folder, Sequence, group_count=1, archive=str(folder / "archive"), **limits) as nodes:
        nodes.call_at(nodes.members, archives.caught_up)
        nodes.call_at(nodes.members, archives.disturb, away=True)
        nodes.members[1].call(archives.begin_writes, rate=10, size=20_000)
        time.sleep(0.2 if tiny else 600)
        figures = nodes.members[1].status("archive_lag")
        figures["MB of log"] = sum(file.stat().st_size for file in folder.glob("1/log/*.seg")) / 1e6
        nodes.call_at(nodes.members, archives.disturb)
        began = time.monotonic()
        nodes.call_at(nodes.members, archives.caught_up)
        took = time.monotonic() - began
        ((name, answered),) = nodes.members[1].call(archives.end_writes).items()
        nodes.call_at(nodes.members, archives.caught_up)
    assert restored_writes(folder, [name])[name] >= len(answered)
    (info,) = list_archive(folder / "archive", verify=True)
    assert not info.corruption
    figures |= {"writes": len(answered), "gaps": len(info.groups[-1].periods) - 1}
    report.times("archive: outage", [took], figures)


@pytest.mark.parametrize("count", [1, 1000])
def test_requests(report: Report, folder: Path, tiny: bool, count: int) -> None:
    """Each group is written all the time. The reported time is that of one call."""
    count, seconds = (min(count, 5), 0.1) if tiny else (count, 35.0)
    with Nodes(folder, Store, group_count=count, archive=str(folder / "archive")) as nodes:
        nodes.call_at(nodes.members, archives.caught_up)
        nodes.call_at(nodes.members, archives.disturb)
        found = nodes.window("execute(command)", clients=max(count, 100), seconds=seconds, warmup=0.0)
        rates = [each / found["all_seconds"] for each in nodes.call_at(nodes.members, archives.requests).values()]
        lag = nodes.members[1].status("archive_lag")["archive_lag"]
    figures = {
        "requests/s of the busiest node": max(rates),
        "of all nodes": sum(rates),
        "calls/s": found["values_per_s"],
    }
    report.times("archive: requests", [1 / found["values_per_s"]], figures | {"lag at the end, s": lag})


@pytest.mark.parametrize("load", ["execute", "sql"])
def test_cost(report: Report, folder: Path, tiny: bool, load: str) -> None:
    """``execute`` has 100 calls in flight, and SQL has one writer. The reported time is that of a call with an archive.

    Both clusters rest equally long after a window. The processor time includes this rest, and so the last uploads.
    """
    turns, seconds = (1, 0.05) if tiny else (11, 3.0)
    found: dict[str, list[float]] = defaultdict(list)

    def window(nodes: Nodes, addresses: dict[int, str]) -> tuple[int, float]:
        """Returns the number of calls, and their rate."""
        if load == "execute":
            result = nodes.window("execute(command)", clients=100, seconds=seconds, warmup=seconds / 3)
            return result["all_values"], result["values_per_s"]
        with paxos.connect_sync(addresses[1], timeout=STEP_SECONDS) as client:
            client.group(DATABASE).wait_ready(STEP_SECONDS)
            leader = client.group(DATABASE).status().leader_id
        with connect(addresses[leader]) as db:
            calls, began = 0, time.monotonic()
            while (took := time.monotonic() - began) < seconds or not calls:
                calls += db.execute(INSERT).rowcount
        return calls, calls / took

    def used(nodes: Nodes) -> float:
        return sum(each["cpu"] for each in nodes.call_at(nodes.members, probes.usage).values())

    with contextlib.ExitStack() as stack:
        clusters = {}
        for name, archive in ("without", None), ("with", str(folder / "archive")):
            addresses = {number: f"unix:{folder}/{name}{number}.sock" for number in (1, 2, 3)}
            each = {number: {"serve": address} for number, address in addresses.items()}
            nodes = Nodes(folder / name, Store, kinds={groups.KIND: paxos.sql.Database}, each=each, archive=archive)
            clusters[name] = stack.enter_context(nodes), addresses
            if load == "sql":
                nodes.members[1].call(groups.make, count=1)
                with connect(addresses[1]) as db:
                    db.execute(TABLE)
        for _, (name, (nodes, addresses)) in itertools.product(range(turns), clusters.items()):
            before = used(nodes)
            calls, rate = window(nodes, addresses)
            time.sleep(seconds / 2)
            if name == "with":
                nodes.call_at(nodes.members, archives.caught_up)
            found[f"{name}: calls/s"].append(rate)
            found[f"{name}: us of the nodes"].append(1e6 * (used(nodes) - before) / calls)
    for figure in "calls/s", "us of the nodes":
        pairs = zip(found[f"with: {figure}"], found[f"without: {figure}"], strict=True)
        found[f"with / without: {figure}"] = [a / b for a, b in pairs]
    figures = {name: statistics.median(each) for name, each in found.items()}
    figures |= {f"{end.__name__} of with / without": end(found["with / without: calls/s"]) for end in (min, max)}
    report.times("archive: cost", (1 / rate for rate in found["with: calls/s"]), figures)


def write_a_cycle(folder: Path, megabytes: int, rate: int) -> dict[str, tuple[int, int]]:
    """Makes an archive and a backup. Returns two points of the cycle of checkpoints: their instances, and the commits so far."""
    address, draw, rows = f"unix:{folder}/old.sock", random.Random(0), megabytes * 1000
    with one_node(folder / "old", paxos.sql.Database, serve=address, archive=str(folder / "archive")) as nodes:
        nodes.members[1].call(groups.make, count=1)
        with connect(address) as db, paxos.connect_sync(address, timeout=STEP_SECONDS) as client:

            def commit(first: int, end: int) -> tuple[int, int]:
                for number in range(first, end):
                    db.execute("update rows set n = ? where id in (1, ?)", (1e9 + number + 1, draw.randrange(rows)))
                return client.group(DATABASE).status().chosen, end

            db.execute("create table rows (id integer primary key, n integer, data)")
            for _ in range(megabytes):
                db.execute(
                    "with recursive n(i) as (select 1 union all select i + 1 from n where i < 1000) "
                    "insert into rows select null, 1e9, randomblob(1000) from n"
                )
            _, size = nodes.members[1].call(archives.upload_checkpoint, id_=1)
            # The bytes of the commits would make the cycle a little shorter.
            cycle = rate * size // (PACK_COST_BYTES + rate * INSTANCE_COST_BYTES)
            points = {"mean": commit(0, cycle // 2), "worst": commit(cycle // 2, cycle)}
            nodes.members[1].call(archives.caught_up)
            client.admin.backup(folder / "backup", timeout=CALL_LIMIT_SECONDS)
    shutil.rmtree(folder / "old", ignore_errors=True)
    assert archives.spread(folder / "archive", rate) >= cycle // rate
    return points


def time_restore(source: Path, commits: int, **moment: Any) -> tuple[float, float]:
    """Returns the seconds until the restore has ended, and until the new node has answered a query."""
    # The client of an earlier address would insist on the earlier cluster.
    new, address = source.with_name("new"), f"unix:{source.parent}/{os.urandom(4).hex()}.sock"
    os.sync()
    began = time.monotonic()
    restore(source, to=new, nodes=[1], copy=False, **moment)
    restored = time.monotonic() - began
    with one_node(new, paxos.sql.Database, serve=address) as nodes:
        nodes.members[1].call(groups.wait_ready, count=1, timeout=CALL_LIMIT_SECONDS)
        with connect(address) as db:
            assert db.execute("select n - 1e9 from rows where id = 1").fetchall() == [(commits,)]
            answered = time.monotonic() - began
    shutil.rmtree(new)
    return restored, answered


def test_restore(report: Report, folder: Path, tiny: bool) -> None:
    """A database of 1 GB that cannot be compressed gets ten commits in a second, each of which changes two rows.

    They are made at full speed, and then spread over packs. The last checkpoint is as old as the archive allows.
    A restore reads no earlier one, so those are left out. The reported time is that until the first answer.
    """
    megabytes, rate, turns = (1, 1, 1) if tiny else (1000, 10, 3)
    points = write_a_cycle(folder, megabytes, rate)
    found = defaultdict(list)
    for _ in range(turns):
        found["backup"].append(time_restore(folder / "backup", points["worst"][1]))
        for name, (instance, commits) in points.items():
            found[name].append(time_restore(folder / "archive", commits, before=instance, group=DATABASE))
    figures = {}
    for (name, times), (column, step) in itertools.product(found.items(), enumerate(["restore", "first answer"])):
        median = figures[f"{name}: {step}, s"] = statistics.median(each[column] for each in times)
        figures[f"{name}: {step} / backup"] = median / figures[f"backup: {step}, s"]
    report.times("archive: restore", (answered for _, answered in found["worst"]), figures)
