"""Measures how long ``paxos status`` and the status page take with many groups, and what watching both costs the writes.

Three nodes run in three processes. The command runs in a process of its own, so its time includes the start of Python.
A thread makes the requests of the page, because an operator's browser does not use the processors of a node.
"""

import json
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from harness import groups
from harness.machines import Counting
from harness.nodes import CALL_LIMIT_SECONDS, NODES, Nodes
from harness.report import Report
from ports import free_ports
from scraping import get

pytestmark = pytest.mark.long


@contextmanager
def served(path: Path, count: int) -> Iterator[tuple[Nodes, list[str], str]]:
    """Yields nodes with ``count`` named groups, the command that asks the leader, and the address of its page.

    The leader also gets the writes, so this is the worst case.
    """
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        each = {
            number: {"serve": f"unix:{folder}/{number}", "metrics": f"127.0.0.1:{port}"}
            for number, port in enumerate(free_ports(NODES), 1)
        }
        with Nodes(path, Counting, kinds={groups.KIND: Counting}, each=each) as nodes:
            nodes.members[1].call(groups.make, count=count)
            nodes.call_at(nodes.members, groups.wait_ready, count=count, timeout=CALL_LIMIT_SECONDS)
            leader = each[nodes.leader()]
            yield nodes, [sys.executable, "-m", "paxos", "status", "--json", "--at", leader["serve"]], leader["metrics"]


def seconds_of(command: list[str], count: int) -> float:
    began = time.perf_counter()
    done = subprocess.run(command, capture_output=True, check=False, timeout=CALL_LIMIT_SECONDS)
    took = time.perf_counter() - began
    assert done.returncode in (0, 3, 4), done.stderr
    assert json.loads(done.stdout)["group_count"] == count
    return took


def seconds_of_page(page: str, count: int) -> float:
    began = time.perf_counter()
    answers = [get(page, path) for path in ("/", "/page.css", "/page.js", "/status.json")]
    took = time.perf_counter() - began
    assert [status for status, _ in answers] == [200] * 4
    assert json.loads(answers[-1][1])["group_count"] == count
    return took


@contextmanager
def watched(command: list[str], page: str) -> Iterator[None]:
    """Runs ``paxos status --watch``, and asks as an open page does."""
    done = threading.Event()

    def read_page() -> None:
        while True:
            assert get(page, "/status.json")[0] == 200
            if done.wait(1):
                return

    with subprocess.Popen([*command, "--watch"], stdout=subprocess.PIPE) as watch, ThreadPoolExecutor(1) as pool:
        try:
            assert watch.stdout.readline(), "the command has started"
            reading = pool.submit(read_page)
            yield
        finally:
            done.set()
            watch.kill()
        reading.result()


@pytest.mark.parametrize("count", [0, 10_000])
def test_status(report: Report, tmp_path: Path, tiny: bool, count: int) -> None:
    """Reports the time of the command. The goal is 1 s, also for the page. Watched writes should keep 0.97 of their rate."""
    count, rounds, seconds = (min(count, 5), 1, 0.05) if tiny else (count, 10, 4.0)
    load = {"clients": 10 if tiny else 1000, "seconds": seconds, "warmup": seconds / 8}
    times, page_times, ratios = [], [], []
    with served(tmp_path, count) as (nodes, command, page):
        for number in range(rounds):
            rates = {}
            for watching in (True, False) if number % 2 else (False, True):  # so a drift favours neither
                with watched(command, page) if watching else nullcontext():
                    rates[watching] = nodes.window(**load)["values_per_s"]
            ratios.append(rates[True] / rates[False])
            time.sleep(seconds / 4)  # so the node does not reuse the last answers of the other nodes
            times.append(seconds_of(command, count))
            time.sleep(seconds / 4)
            page_times.append(seconds_of_page(page, count))
        figures = {
            "groups": count,
            "seconds of the page": statistics.median(page_times),
            "watched writes, as a share": statistics.median(ratios),
            "lowest share": min(ratios),
            "highest share": max(ratios),
        }
        if not tiny:
            figures["seconds with --all"] = seconds_of([*command, "--all"], count)
    report.times("status", times, figures)
