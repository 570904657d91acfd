"""``make peers ARGS=--operations``: the benchmarks of ``pytest --benchmark`` with whose figures an operator plans."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Collection
from pathlib import Path

from . import programs
from .results import Measured, Results

SYSTEM = "operations"
#: The median of the times that a benchmark reports.
REPORTED = "reported ms"
#: By name: the benchmark, and its rows. A row has a title, a text, and the names of the figures in that text.
OPERATIONS = {
    "lone": ("test_cluster.py::test_execute_command[asyncio-1]", [
        ("`execute`, 1 call in flight", "{} round trips and {} syncs for a value", "rtts_per_value", "syncs_per_value"),
    ]),
    "many": ("test_cluster.py::test_execute_command[asyncio-1000]", [
        ("`execute`, 1,000 calls in flight", "{} round trips and {} syncs for a value", "rtts_per_value", "syncs_per_value"),
    ]),
    "killed": ("test_handover.py::test_killed", [
        ("The leader is killed.", "Writes pause for {} ms, and at most {} ms.", "pause p50 ms", "pause max ms"),
    ]),
    "silent": ("test_handover.py::test_silent", [
        (f"The leader falls silent. The client is connected to {node}.", "A write takes {} ms, and at most {} ms.",
         f"write at {node} p50 ms", f"write at {node} max ms")
        for node in ("a follower", "the leader")
    ]),
    "transfer": ("test_handover.py::test_hand_over[transfer]", [
        ("The leader hands over.", "Writes pause for {} ms, and at most {} ms.", "gap p50 ms", "gap max ms"),
    ]),
    "restart": ("test_getting_well.py::test_restart", [
        ("A node restarts with 2 GB of log, nearly all in its checkpoint.", "It opens in {} s.", "open_s"),
    ]),
    "catch-up": ("test_getting_well.py::test_alignment", [
        ("A node has missed a million values of 100 bytes.", "It catches up in {} s, beside 5,000 writes/s.", "align_s"),
    ]),
    "group": ("test_idle_groups.py::test_memory_of_idle_groups", [
        ("one more idle group, with an empty state", "{} kB at each node", "kB for each group"),
    ]),
    "idle": ("test_idle_groups.py::test_idle", [
        ("a node with 1,000 idle groups", "{} % of a core and {} messages/s, {} s after their last write",
         "processor, % of a core", "messages/s", "idle after s"),
    ]),
    "compared": ("test_idle_groups.py::test_many_groups", [
        ("a node that compares 10,000 groups", "{} MB, {} % of a core and {} messages/s",
         "memory, MB", "processor, % of a core", "messages/s"),
    ]),
    "writer": ("test_sql.py::test_one_writer[1]", [
        ("one writer at the leader, one row in each transaction", "{} commits/s in autocommit, and {} with `BEGIN`",
         "leader, autocommit: calls/s", "leader: calls/s"),
    ]),
    "writers": ("test_sql.py::test_several_writers", [
        ("eight writers in three processes, in autocommit", "{} commits/s at the leader, and {} at all nodes",
         "8 at the leader: calls/s", "8 at all nodes: calls/s"),
    ]),
    "watches": ("test_watches.py::test_writes_beside_watches[node-keys]", [
        ("100 callers write the keys of 10,000 watches at the leader.", "They keep {} of their throughput.", "ratio"),
    ]),
    "expiry": ("test_slow_work.py::test_expiring_rows[million]", [
        ("A million rows expire at once.", "{} rows/s are deleted. Writes have a p99 of {} ms, and take at most {} ms.",
         "rows/s", REPORTED, "longest ms"),
    ]),
    "backfill": ("test_tables.py::test_backfill", [
        ("A backfill changes a million rows.", "It takes {} s. Writes have a p99 of {} ms, and take at most {} ms.",
         "backfill_s", "p99_ms", "longest_ms"),
    ]),
}  # fmt: skip


def measure(results: Results, names: Collection[str], data: Path) -> Results:
    """Adds one window for each name. With a ``results.scale`` below 1, the benchmarks run as briefly as possible."""
    tests = {f"benchmarks/{OPERATIONS[name][0]}": name for name in names}
    system = results.systems[SYSTEM] = Measured("this library", programs.harness(programs.TOP)[1])
    # Some benchmarks run a changed copy of `harness`, which the path of `make peers` would hide.
    environment = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PAXOS_BENCH_TINY")}
    with tempfile.TemporaryDirectory(dir=data.resolve()) as folder:
        file = Path(folder, "figures.json")
        options = ["--benchmark", "-m", "long or not long", f"--benchmark-json={file}", f"--basetemp={folder}/t"]
        options += ["--benchmark-tiny"] if results.scale < 1 else []
        command = [sys.executable, "-m", "pytest", *options, *tests]
        if status := subprocess.run(command, cwd=programs.TOP, env=environment, check=False).returncode:
            results.problems.append(f"--operations failed: pytest ended with status {status}, and its output says why.")
        written = file.read_text() if file.exists() else ""
    for found in json.loads(written)["benchmarks"] if written else ():
        figures = {name: value for name, value in found["extra_info"].items() if not isinstance(value, str)}
        system.add(tests[found["fullname"]], figures | {REPORTED: 1000 * found["stats"]["median"]})
    return results
