"""What a node costs a service: with quiet tenants, with a large state, and with a tenth of a core.

Times are processor times. Clusters that are compared run at the same time, because each needs only a part of a core.
"""

import contextlib
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import paxos
from harness import probes, quota, shops
from harness.nodes import CALL_LIMIT_SECONDS, STEP_SECONDS, Nodes
from harness.report import Report
from harness.worker import full_name
from paxos.cli.demo_processes import NodeProcess, write_settings


def together(clusters: Sequence[Nodes], function: Callable[..., object], **arguments: object) -> list[Any]:
    """Calls a function at one node of each cluster."""
    for nodes in clusters:
        nodes.members[1].begin(function, **arguments)
    return [nodes.members[1].result() for nodes in clusters]


def everywhere(clusters: Sequence[Nodes], function: Callable[..., object]) -> list[list[Any]]:
    return [[*nodes.call_at(nodes.members, function).values()] for nodes in clusters]


def window(clusters: Sequence[Nodes], function: Callable[..., object], **arguments: object) -> list[dict[str, Any]]:
    """Adds to each result of a load the time of three nodes for a call, and the share of time that a loop computes."""
    before = everywhere(clusters, probes.usage)
    results = together(clusters, function, **arguments)
    for result, old, new in zip(results, before, everywhere(clusters, probes.usage), strict=True):
        cpu, loop, wall = (
            sum(b[name] - a[name] for a, b in zip(old, new, strict=True)) for name in ("cpu", "loop", "at")
        )
        result |= {"ms a call": 1000 * cpu / (result["all_calls"] or 1), "% of a loop": 100 * loop / wall}
        result["% of a core"] = 100 * cpu / wall
    return results


def test_quiet_tenants(report: Report, start_nodes: Callable[..., Nodes], tiny: bool) -> None:
    """Each tenant is a group with 1,000 rows. All of them together get 10 writes per second. The idle cost counts.

    Goals: a write costs at most 1.5 times as much as in one group, or 2.5 times with 1,000 tenants. 60 take 4 % of a loop.
    The longest turn leaves out the garbage collector.
    """
    clusters = [start_nodes(shops.Shop, group_count=count) for count in ((2,) if tiny else (1, 60, 1000))]
    writes = 1 if tiny else 30
    together(clusters, shops.grow_tenants)
    everywhere(clusters, shops.reach_tenants)
    together(clusters, shops.trickle, writes=writes)
    rounds = [window(clusters, shops.trickle, writes=writes) for _ in range(1 if tiny else 3)]
    everywhere(clusters, shops.watch_loop)  # only now, because its timer costs more than the writes
    together(clusters, shops.trickle, writes=writes)
    figures = {}
    for place, pauses in enumerate(everywhere(clusters, shops.longest_pause)):
        found = {name: statistics.median(each[place][name] for each in rounds) for name in ("ms a call", "% of a loop")}
        found["ratio"] = statistics.median(each[place]["ms a call"] / each[0]["ms a call"] for each in rounds)
        found["longest turn, ms"] = 1000 * max(each["without collections"] for each in pauses)
        figures |= {f"{len(clusters[place].groups)} groups: {name}": value for name, value in found.items()}
    report.times("quiet tenants", (each[-1]["ms a call"] / 1000 for each in rounds), figures)


def test_tenth_of_a_core(report: Report, start_nodes: Callable[..., Nodes], tmp_path: Path, tiny: bool) -> None:
    """Each of 1,000 groups has a busy caller. Goal: 0.8 times the rate of nodes without maintenance."""
    count, seconds, cores = (2, 0.03, 0.5) if tiny else (1000, 10, 0.1)
    with Nodes(tmp_path, shops.Shop, group_count=count) as without:
        clusters = [start_nodes(shops.Shop, group_count=count), without]
        load = {"command": "put", "rows": 100, "clients": count}
        together(clusters, shops.execute, seconds=seconds / 5, **load)  # the nodes spread the leaders meanwhile
        everywhere([without], probes.end_maintenance)
        with quota.limited([member.pid for nodes in clusters for member in nodes.members.values()], cores):
            results = window(clusters, shops.execute, seconds=seconds, **load)
    rates = [result["calls"] / result["seconds"] for result in results]
    figures = {"against no maintenance": rates[0] / (rates[1] or 1)}
    for prefix, rate, result in zip(("", "no maintenance: "), rates, results, strict=True):
        figures |= {f"{prefix}calls/s": rate, f"{prefix}failed": sum(result["errors"].values())}
        figures |= {prefix + name: result[name] for name in ("ms a call", "% of a core")}
    report.times("a tenth of a core", [results[0]["ms a call"] / 1000], figures)


def test_growing_state(report: Report, tmp_path: Path, tiny: bool) -> None:
    """One node of ``paxos run`` grows to a million rows. The reported time is the longest turn of its loop."""
    rows = 1000 if tiny else 1_000_000
    node = NodeProcess(write_settings(tmp_path, 1, f'state_machine = "{full_name(shops.Shop)}"'), 1)
    with contextlib.ExitStack() as stack:
        stack.callback(node.kill)
        node.start(detached=False)
        client = stack.enter_context(paxos.connect_sync(node.address, timeout=STEP_SECONDS))
        client.read(shops.Shop.watch(), timeout=STEP_SECONDS)
        for first in range(0, rows, shops.ROWS_PER_COMMAND):
            client.execute(shops.Shop.add(first, rows), timeout=CALL_LIMIT_SECONDS)
        longest = client.read(shops.Shop.longest(), timeout=STEP_SECONDS)
        figures = {"longest turn, ms": 1000 * longest["cpu"], "longest collection, ms": 1000 * longest["collection"]}
        report.times("a growing state", [longest["cpu"]], figures | {"cpu_s": quota.processor_time(node.process.pid)})
