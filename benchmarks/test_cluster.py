"""Three nodes in three processes, on loopback and this disk. The clients run in the leader's process.

Each benchmark is one way to call the library, with values of 100 bytes. Its time is that of one value: the length of a
window, divided by the values that were completed in it. Its counts come from ``NodeStatus``, never from a formula.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness.floor import measure_floor
from harness.nodes import NODES, Nodes
from harness.report import Report
from harness.store import Store

APIS = ("asyncio", "threads")
OUTSTANDING = (1, 1000)
Windows = list[dict[str, Any]]
Measure = Callable[..., Windows]
StartNodes = Callable[..., Nodes]


@pytest.fixture
def measure(report: Report, tiny: bool) -> Measure:
    """Gives a function that measures some windows of a load, and reports them."""
    count, seconds, warmup = (1, 0.03, 0.0) if tiny else (3, 0.4, 0.1)

    def windows(window: Callable[..., dict[str, Any]], call: str, outstanding: int, batch: int = 1) -> Windows:
        clients = max(1, outstanding // batch)
        found = [window(call, clients=clients, batch=batch, seconds=seconds, warmup=warmup) for _ in range(count)]
        report.windows(f"three nodes, {outstanding:,} outstanding", found)
        return found

    return windows


def total(window: dict[str, Any], name: str) -> float:
    return sum(counts[name] for counts in window["counts"].values())


def check_rounds(windows: Windows) -> None:
    for window in windows:
        assert total(window, "rounds") == total(window, "proposed_values"), "not one message round per value"


def check_one_write_per_call(windows: Windows, batch: int) -> None:
    for window in windows:
        calls = window["all_values"] / batch
        # The nodes write the watermark after the last value. Now and then the log starts a new segment.
        slack = 3 + calls / 100
        for node, counts in window["counts"].items():
            assert counts["log_writes"] <= calls + slack, f"more than one log write per value on node {node}: {counts}"
        # A node that is late catches up by writing two values at once. But each value waits for a majority.
        majority = len(window["counts"]) // 2 + 1
        assert total(window, "log_writes") >= majority * (calls - slack), (
            f"values without writes of their own: {window}"
        )


def check_sharing(windows: Windows) -> None:
    """How many values share a write depends on the speed of disk and processor. That most of them do does not."""
    for window in windows:
        assert window["syncs_per_value"] < 0.5, "values do not share their log writes"
        assert window["messages_per_value"] < 2, "values do not share their messages"


def check_writes(windows: Windows, outstanding: int, batch: int = 1) -> None:
    check_rounds(windows)
    if outstanding == batch:
        check_one_write_per_call(windows, batch)


@pytest.mark.parametrize("outstanding", OUTSTANDING)
@pytest.mark.parametrize("api", APIS)
def test_propose_bytes(measure: Measure, start_nodes: StartNodes, api: str, outstanding: int) -> None:
    """``propose(bytes)``, the fastest call for one value."""
    nodes = start_nodes(threads=api == "threads")
    windows = measure(nodes.steady_window, "propose(bytes)", outstanding)
    check_writes(windows, outstanding)
    # Threads and commands make their values more slowly, so a fast disk could keep up with them.
    if (api, outstanding) == ("asyncio", 1000):
        check_sharing(windows)


@pytest.mark.parametrize("outstanding", [100, 1000])
def test_propose_many_by_100(measure: Measure, start_nodes: StartNodes, outstanding: int) -> None:
    """One call and ten calls with 100 values each. The latencies are those of a whole call."""
    windows = measure(start_nodes().steady_window, "propose_many(bytes)", outstanding, batch=100)
    check_writes(windows, outstanding, batch=100)
    check_sharing(windows)


@pytest.mark.long
def test_propose_bytes_in_100_groups(measure: Measure, start_nodes: StartNodes, tiny: bool) -> None:
    """1,000 clients at one node share the groups. The leaders are spread over all nodes."""
    nodes = start_nodes(group_count=5 if tiny else 100)
    if not tiny:
        nodes.window(clients=1000, seconds=3, warmup=0)  # the nodes spread the busy groups meanwhile
    # The nodes may still hand over a group, so an election is a part of this load.
    for window in measure(nodes.window, "propose(bytes)", 1000):
        assert window["syncs_per_value"] < 0.5, "groups do not share their log writes"


@pytest.mark.parametrize("outstanding", OUTSTANDING)
@pytest.mark.long
def test_propose_command(measure: Measure, start_nodes: StartNodes, outstanding: int) -> None:
    """``propose(Store.put(key, value))``: a typed command, which is not tried again after a change of the leader."""
    check_writes(measure(start_nodes(Store).steady_window, "propose(command)", outstanding), outstanding)


@pytest.mark.parametrize("outstanding", OUTSTANDING)
@pytest.mark.parametrize("api", APIS)
def test_execute_command(measure: Measure, start_nodes: StartNodes, api: str, outstanding: int) -> None:
    """``execute(Store.put(key, value))``, the call of the README's example."""
    nodes = start_nodes(Store, threads=api == "threads")
    check_writes(measure(nodes.steady_window, "execute(command)", outstanding), outstanding)


@pytest.mark.parametrize("outstanding", OUTSTANDING)
@pytest.mark.parametrize("api", APIS)
def test_read_query(measure: Measure, start_nodes: StartNodes, api: str, outstanding: int) -> None:
    """``read(Store.get(key))``, which is linearizable."""
    nodes = start_nodes(Store, threads=api == "threads")
    for window in measure(nodes.steady_window, "read(query)", outstanding):
        assert total(window, "log_writes") == 0, f"reads cost log writes: {window}"
        assert total(window, "reads") == window["all_values"], f"the node did not answer each read once: {window}"
        assert window["rtts_per_value"] < 1.5, "more than one round per read"


def test_floor(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The lower bound for any design: three bare synchronous writes of 4 KiB at once, and a bare round trip."""
    floor = measure_floor(tmp_path, NODES, 0.02 if tiny else 1.5)
    report.times("three nodes, 1 outstanding", [(floor["floor_write_ms"] + floor["floor_rtt_ms"]) / 1000], floor)
