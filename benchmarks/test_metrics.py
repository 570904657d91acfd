"""Measures what metrics cost: for each value, and for each scrape.

The same node takes rounds of 1,000 proposals with and without its meter, in turns. So other work on the machine affects both
alike. The node is alone, because the node that takes the proposals counts the most. The native thread always fills its two
histograms, with one entry for each log write and at most one for each instance. This is not part of the difference.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from pytest_benchmark.fixture import BenchmarkFixture

import paxos
from nodes import book
from paxos.metrics import Collector

VALUE = b"v" * 100
AT_ONCE = 1000
SCRAPE_EVERY = 15  # seconds
PATIENCE = 120  # seconds


class Nothing(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        return None


async def measure(path: Path, count: int, rounds: int) -> dict[str, float]:
    async with paxos.Node.open(path, node_id=1, cluster=book(1), state_machine=Nothing, kinds={"k": Nothing}) as node:
        groups: list[paxos.NodeGroup] = [node]
        while len(groups) < count:
            names = range(len(groups), min(len(groups) + 100, count))
            groups += await asyncio.gather(*[node.create_group(str(n), kind="k", timeout=PATIENCE) for n in names])
        for group in groups:
            await group.wait_ready(PATIENCE)
        registry = CollectorRegistry()
        registry.register(Collector(node))
        meter, used = node._group.meter, [groups[n % count] for n in range(AT_ONCE)]
        times: dict[bool, list[float]] = {False: [], True: []}
        for turn in range(rounds):
            for on in (True, False) if turn % 2 else (False, True):
                for group in used:
                    group._group.meter = meter if on else None
                begun = time.thread_time()
                await asyncio.gather(*[group.propose(VALUE, timeout=PATIENCE) for group in used])
                times[on].append((time.thread_time() - begun) / AT_ONCE)
        node._group.meter = meter
        assert registry.get_sample_value("paxos_proposal_duration_seconds_count", {"node_id": "1"}) >= rounds * AT_ONCE
        scrapes = []
        for _ in range(9):
            begun = time.thread_time()
            page = generate_latest(registry)
            scrapes.append(time.thread_time() - begun)
    added = statistics.median(on - off for on, off in zip(times[True], times[False], strict=True))
    scrape = statistics.median(scrapes)
    return {
        "ns_per_value_without": 1e9 * statistics.median(times[False]),
        "added_ns_per_value": 1e9 * added,
        "scrape_ms": 1e3 * scrape,
        "series": page.count(b"\npaxos_"),
        "percent_of_a_core_at_100k_per_s": 100 * (100_000 * added + scrape / SCRAPE_EVERY),
    }


@pytest.mark.parametrize(("groups", "rounds"), [(1, 1000), (10_000, 300)])
def test_cost_of_metrics(benchmark: BenchmarkFixture, tmp_path: Path, tiny: bool, groups: int, rounds: int) -> None:
    size = (min(groups, 10), 2) if tiny else (groups, rounds)
    benchmark.group = "metrics"
    benchmark.pedantic(
        lambda: benchmark.extra_info.update(asyncio.run(measure(tmp_path, *size))), rounds=1, iterations=1
    )
