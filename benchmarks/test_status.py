"""Measures how long ``paxos status`` takes with many groups, and what ``--watch`` costs the writes.

Three nodes run in three processes. The command runs in a process of its own, so its time includes the start of Python.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness import groups
from harness.machines import Counting
from harness.nodes import LIMIT, Nodes
from harness.report import Report

pytestmark = pytest.mark.long


@contextmanager
def served(path: Path, count: int) -> Iterator[tuple[Nodes, list[str]]]:
    """Yields nodes with ``count`` named groups, and the command that asks node 1."""
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        at = f"unix:{folder}/socket"
        with Nodes(path, Counting, kinds={groups.KIND: Counting}, each={1: {"serve": at}}) as nodes:
            nodes.members[1].call(groups.make, count=count)
            nodes.call_at(nodes.members, groups.wait_ready, count=count, timeout=LIMIT)
            yield nodes, [sys.executable, "-m", "paxos", "status", "--json", "--at", at]


def seconds_of(command: list[str], count: int) -> float:
    began = time.perf_counter()
    done = subprocess.run(command, capture_output=True, check=False, timeout=LIMIT)
    took = time.perf_counter() - began
    assert done.returncode in (0, 3, 4), done.stderr
    assert json.loads(done.stdout)["group_count"] == count
    return took


@pytest.mark.parametrize("count", [0, 10_000])
def test_status(report: Report, tmp_path: Path, tiny: bool, count: int) -> None:
    """Reports the time of the command; the goal is 1 s. With ``--watch``, writes should keep 0.97 of their rate."""
    count, rounds, seconds = (min(count, 5), 1, 0.05) if tiny else (count, 7, 4.0)
    load = {"clients": 10 if tiny else 1000, "seconds": seconds, "warmup": seconds / 8}
    times, ratios = [], []
    with served(tmp_path, count) as (nodes, command):
        for _ in range(rounds):
            without = nodes.window(**load)["values_per_s"]
            with subprocess.Popen([*command, "--watch"], stdout=subprocess.PIPE) as watch:
                try:
                    assert watch.stdout.readline(), "the command has started"
                    ratios.append(nodes.window(**load)["values_per_s"] / without)
                finally:
                    watch.kill()
            time.sleep(seconds / 8)  # so the node does not reuse the last answers of the other nodes
            times.append(seconds_of(command, count))
        figures = {"groups": count, "writes with --watch, as a share": statistics.median(ratios)}
        if not tiny:
            figures["seconds with --all"] = seconds_of([*command, "--all"], count)
    report.times("status", times, figures)
