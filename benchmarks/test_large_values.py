"""Values of 10 MiB beside small ones: how long the small ones take, and how long a slow peer hears nothing from the leader.

A listener replaces one of three nodes. The other two nodes are a majority. The leader proposes large values, and the
follower small ones. No time decides whether the benchmark passes. It only checks that heartbeats arrive while a value is on
its way that takes longer than the window.
"""

import contextlib
import itertools
import time
from pathlib import Path

import pytest

from harness import load
from harness.listener import Listener
from harness.nodes import Nodes
from harness.report import Report

pytestmark = pytest.mark.long

MIB = 1 << 20
LARGE = 10 * MIB
WARMUP = 0.2  # seconds


@pytest.mark.parametrize("rate", [0, 50 * MIB, 10 * MIB, 2 * MIB], ids=["loopback", "50_mib_s", "10_mib_s", "2_mib_s"])
def test_large_beside_small(report: Report, tmp_path: Path, rate: int, tiny: bool) -> None:
    """The listener reads ``rate`` bytes per second; 0 means no limit. The reported time is that of one small value."""
    seconds = 0.5 if tiny else 4.0
    with Nodes(tmp_path) as nodes:
        gone = nodes.members.pop(nodes.follower())
        gone.kill()
        leader, follower = nodes.members[nodes.leader()], nodes.members[nodes.follower()]
        host, port = nodes.cluster[gone.node_id].rsplit(":", 1)
        with contextlib.closing(Listener((host, int(port)), rate)) as listener:
            before = nodes.counters()
            leader.begin(load.run, clients=1, size=LARGE, seconds=seconds, warmup=WARMUP)
            follower.begin(load.run, clients=4, seconds=seconds, warmup=WARMUP)
            time.sleep(WARMUP)
            begin, had = time.perf_counter(), listener.bytes
            time.sleep(seconds)
            end, has = time.perf_counter(), listener.bytes
            large, small = leader.result(), follower.result()
            elections = sum(counts["elections"] for counts in nodes.growth(before).values())
    times = [begin, *(at for at in listener.heartbeats if begin < at < end), end]
    found = {
        "heartbeat_gap_ms": max(b - a for a, b in itertools.pairwise(times)) * 1000,
        "heartbeats_per_s": (len(times) - 2) / (end - begin),
        "small_p50_ms": small["p50_ms"],
        "small_p99_ms": small["p99_ms"],
        "small_per_s": small["values_per_s"],
        "large_per_s": large["values_per_s"],
        "large_p50_ms": large["p50_ms"],
        "listener_mib_per_s": (has - had) / (end - begin) / MIB,
        "elections": elections,
        "errors": sum(large["errors"].values()) + sum(small["errors"].values()),
    }
    report.times("large values", [small["seconds"] / max(small["values"], 1)], found)
    if rate and LARGE / rate > seconds:
        assert found["heartbeats_per_s"] > 1, "heartbeats wait for a value"
