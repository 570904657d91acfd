"""Measures what metrics cost: for each value, and for each scrape.

A node with a collector and a node without one take rounds of 1,000 proposals, in turns. So other work on the machine
affects both alike. Each node is alone, because the node that takes the proposals counts the most. The native thread always
fills its two histograms, with one entry for each log write and at most one for each instance. This is not part of the
difference.
"""

import asyncio
import contextlib
import statistics
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest

import paxos
from harness.report import Report
from nodes import book
from paxos.metrics import Collector

VALUE = b"v" * 100
AT_ONCE = 1000
SCRAPE_EVERY = 15  # seconds
PATIENCE = 120  # seconds


class Nothing(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        return None


@contextlib.asynccontextmanager
async def node_with_groups(path: Path, count: int) -> AsyncIterator[tuple[paxos.Node, list[paxos.Group]]]:
    """Yields a node with ``count`` groups, and the group for each proposal of a round."""
    async with paxos.Node.open(path, node_id=1, cluster=book(1), state_machine=Nothing, kinds={"k": Nothing}) as node:
        groups: list[paxos.Group] = [node]
        while len(groups) < count:
            names = range(len(groups), min(len(groups) + 100, count))
            groups += await asyncio.gather(*[node.create_group(str(n), kind="k", timeout=PATIENCE) for n in names])
        for group in groups:
            await group.wait_ready(PATIENCE)
        yield node, [groups[n % count] for n in range(AT_ONCE)]


async def measure(path: Path, count: int, rounds: int) -> tuple[list[float], dict[str, float]]:
    """Returns the processor seconds of one value with metrics, for each round. Also returns the figures."""
    async with (
        node_with_groups(path / "with", count) as (node, with_metrics),
        node_with_groups(path / "without", count) as (_, without),
    ):
        registry = CollectorRegistry()
        registry.register(Collector(node))
        times: dict[bool, list[float]] = {False: [], True: []}
        for turn in range(rounds):
            for on in (True, False) if turn % 2 else (False, True):
                begun = time.thread_time()
                await asyncio.gather(
                    *[group.propose(VALUE, timeout=PATIENCE) for group in (with_metrics if on else without)]
                )
                times[on].append((time.thread_time() - begun) / AT_ONCE)
        assert registry.get_sample_value("paxos_proposal_duration_seconds_count", {"node_id": "1"}) >= rounds * AT_ONCE
        scrapes = []
        for _ in range(9):
            begun = time.thread_time()
            page = generate_latest(registry)
            scrapes.append(time.thread_time() - begun)
    added = statistics.median(on - off for on, off in zip(times[True], times[False], strict=True))
    scrape = statistics.median(scrapes)
    return times[True], {
        "ns_per_value_without": 1e9 * statistics.median(times[False]),
        "added_ns_per_value": 1e9 * added,
        "scrape_ms": 1e3 * scrape,
        "series": page.count(b"\npaxos_"),
        "percent_of_a_core_at_100k_per_s": 100 * (100_000 * added + scrape / SCRAPE_EVERY),
    }


@pytest.mark.long
@pytest.mark.parametrize(("groups", "rounds"), [(1, 1000), (10_000, 300)])
def test_cost_of_metrics(report: Report, tmp_path: Path, tiny: bool, groups: int, rounds: int) -> None:
    size = (min(groups, 10), 2) if tiny else (groups, rounds)
    report.times("metrics", *asyncio.run(measure(tmp_path, *size)))
