"""The cost of many groups. Clusters with different numbers of groups take turns, so other work slows down all of them.

The clients run at one node, and share the groups.
"""

import statistics
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import pytest

from harness import load
from harness.nodes import Nodes
from harness.report import Report

pytestmark = pytest.mark.long

LARGE = 10 << 20


def beside_large_values(nodes: Nodes, size: int, **window: float) -> dict[str, Any]:
    """Measures one client, while another group takes large values."""
    loads = [
        {"clients": 1, "groups": nodes.groups[:-1], **window},
        {"clients": 1, "groups": nodes.groups[-1:], "size": size, "timeout": 60, **window},
    ]
    return nodes.members[nodes.leader()].call(load.run_together, loads=loads)[0]


def test_numbers_of_groups(report: Report, start_nodes: Callable[..., Nodes], tiny: bool) -> None:
    """The reported time is that of one value of 1,000 clients, in the cluster with the most groups."""
    counts, with_large, turns = ((0, 5), 5, 1) if tiny else ((0, 1, 20, 100, 1000), 20, 7)
    window = {"seconds": 0.03, "warmup": 0.0} if tiny else {"seconds": 2.0, "warmup": 0.5}
    found: dict[str, list[float]] = defaultdict(list)
    clusters = {f"{count} groups": start_nodes(group_count=count) for count in counts}
    for _ in range(turns):
        for name, nodes in clusters.items():
            many, one = nodes.window(clients=1000, **window), nodes.window(clients=1, **window)
            found[f"{name}: values/s"].append(many["values_per_s"])
            found[f"{name}: syncs per value"].append(many["syncs_per_value"])
            found[f"{name}: p50 ms of one client"].append(one["p50_ms"])
            if len(nodes.groups) == with_large:
                beside = beside_large_values(nodes, LARGE // 5 if tiny else LARGE, **window)
                found[f"{name}: p99 ms of one client"].append(one["p99_ms"])
                found[f"{name}: p50 ms beside large values"].append(beside["p50_ms"])
                found[f"{name}: p99 ms beside large values"].append(beside["p99_ms"])
    figures = {name: statistics.median(each) for name, each in found.items()}
    report.times("groups", (1 / rate for rate in found[f"{counts[-1]} groups: values/s"]), figures)
