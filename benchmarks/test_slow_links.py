"""Three nodes, each in a network namespace whose link sends at a given rate (``tc``).

At the leader, one client proposes values of 10 MiB, and four clients propose small ones.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from harness import load
from harness.nodes import NODES, Nodes
from harness.report import Report
from netns import Network

pytestmark = [pytest.mark.long, pytest.mark.namespaces]

PORT = 7101
MIB = 1 << 20
RATES = ("1gbit", "400mbit", "100mbit")  # as tc writes them


def test_slow_links(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The reported time is that of one large value on the slowest link."""
    size, seconds = (MIB // 4, 0.03) if tiny else (10 * MIB, 6.0)
    window = {"seconds": seconds, "warmup": 0, "timeout": 60}
    figures = {}
    with Network(NODES) as network:
        cluster = {number: f"{host}:{PORT}" for number, host in network.hosts.items()}
        each = {number: {"prefix": network.prefixes[number]} for number in cluster}
        with Nodes(tmp_path, cluster=cluster, each=each, insecure=True) as nodes:
            for rate in RATES:
                shape = f"tc qdisc replace dev up0 root tbf rate {rate} burst 64kb latency 100ms"
                for number in cluster:
                    subprocess.run([*network.prefixes[number], *shape.split()], check=True)
                leader, before = nodes.leader(), nodes.counters()
                loads = [{"clients": 1, "size": size, **window}, {"clients": 4, **window}]
                large, small = nodes.members[leader].call(load.run_together, loads=loads)
                counts = nodes.growth(before)
                assert large["all_values"], f"no large value was chosen at {rate}: {large}"
                figures |= {
                    f"{rate}: large values": large["all_values"],
                    f"{rate}: large p50 s": large["p50_ms"] / 1000,
                    f"{rate}: small p99 s": small["p99_ms"] / 1000,
                    f"{rate}: new ballots": sum(grown["elections"] for grown in counts.values()),
                    f"{rate}: MiB sent for each large value": counts[leader]["bytes_sent"] / large["all_values"] / MIB,
                    f"{rate}: failed calls": sum(large["errors"].values()) + sum(small["errors"].values()),
                }
    report.times("large values", [large["p50_ms"] / 1000], figures)
