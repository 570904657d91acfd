"""Measures the cost of many idle groups, and the time until all groups take writes again.

The groups lose their leaders, their nodes start again, or a node loses its disk. Three nodes run in three processes.
"""

import shutil
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness import groups, probes
from harness.machines import Counting
from harness.nodes import CALL_LIMIT_SECONDS, Nodes
from harness.report import Report


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with Nodes(tmp_path, Counting, kinds={groups.KIND: Counting}) as started:
        yield started


def used(nodes: Nodes, seconds: float) -> dict[str, float]:
    """Returns what the busiest node uses in a second, its memory, and the log writes of all nodes."""
    before = nodes.call_at(nodes.members, probes.usage).values()
    time.sleep(seconds)
    pairs = list(zip(before, nodes.call_at(nodes.members, probes.usage).values(), strict=True))

    def rates(name: str) -> list[float]:
        return [(b[name] - a[name]) / (b["at"] - a["at"]) for a, b in pairs]

    return {
        "processor, % of a core": 100 * max(rates("cpu")),
        "messages/s": max(rates("frames_sent")),
        "log writes": sum(b["log_writes"] - a["log_writes"] for a, b in pairs),
        "memory, MB": max(b["mb"] for _, b in pairs),
    }


def test_memory_of_idle_groups(report: Report, nodes: Nodes, tiny: bool) -> None:
    """Groups are made and written once. The reported time is that to make one group, with 500 calls at a time."""
    count, first = 20 if tiny else 1000, nodes.members[1]
    before = used(nodes, 0)["memory, MB"]
    made = max(first.call(groups.make, count=count))
    first.call(groups.write)
    nodes.call_at(nodes.members, groups.wait_ready, count=count, timeout=CALL_LIMIT_SECONDS)
    after = used(nodes, 0 if tiny else 2)["memory, MB"]
    figures = {"groups": count, "memory, MB": after, "kB for each group": 1000 * (after - before) / count}
    report.times("groups", [made / count], figures)


@pytest.mark.long
def test_idle(report: Report, nodes: Nodes, tiny: bool) -> None:
    """Groups are made, written once and left alone. After the nodes have compared them, they send and write nothing.

    The reported time is that of these comparisons, for one group.
    """
    (count, seconds), first = (20, 0.5) if tiny else (1000, 10.0), nodes.members[1]
    first.call(groups.make, count=1)
    if not tiny:
        time.sleep(4)  # the group becomes idle meanwhile
    one = used(nodes, seconds)
    first.call(groups.make, count=count)
    first.call(groups.write)
    written = time.monotonic()
    while True:
        waited, idle = time.monotonic() - written, used(nodes, seconds)
        if not idle["log writes"] and idle["messages/s"] <= 1.1 * one["messages/s"] + 1:
            break
        assert waited < 3 * CALL_LIMIT_SECONDS, f"the groups do not become idle: {idle}; with one group: {one}"
    figures = {"groups": count, "idle after s": waited, "messages/s of one group": one["messages/s"]}
    report.times("groups", [waited / count], figures | idle)


@pytest.mark.long
def test_many_groups(report: Report, nodes: Nodes, tiny: bool) -> None:
    """Many groups are made and written once. The figures are from the comparisons that follow, which have a budget of time.

    The reported time is that to make one group.
    """
    (count, seconds), first = (20, 0.5) if tiny else (10_000, 20.0), nodes.members[1]
    made = max(first.call(groups.make, count=count))
    first.call(groups.write)
    time.sleep(seconds)  # the groups stop their heartbeats meanwhile
    figures = used(nodes, seconds)
    dropped = max(first.call(groups.drop))
    report.times("groups", [made / count], {"groups": count, "made in s": made, "dropped in s": dropped} | figures)


@pytest.mark.long
def test_back_to_work(report: Report, nodes: Nodes, tiny: bool) -> None:
    """A node with a third of the leaders is killed, and started again, and loses its disk while clients write.

    The reported times are those from the kill until a group takes writes.
    """
    count, log = (20, 1_000_000) if tiny else (1000, 200_000_000)
    first, _, last = nodes.members.values()
    first.call(groups.make, count=count)
    first.call(groups.write)
    time.sleep(0.3 if tiny else 10)  # the nodes spread the leaderships meanwhile
    last.kill()
    after_kill = first.call(groups.write)
    last.start()
    for member in nodes.members.values():
        member.call(groups.checkpoint)
    first.call(groups.write, size=log // count, timeout=60)
    last.kill()
    begun = time.perf_counter()
    last.start()
    last.call(groups.write)
    started = time.perf_counter() - begun
    last.kill()
    shutil.rmtree(last.data)
    first.begin(groups.write_in_turn, seconds=1 if tiny else 60)
    begun = time.perf_counter()
    last.start()
    while last.call(groups.votes) < count:
        assert time.perf_counter() - begun < CALL_LIMIT_SECONDS, (
            "the node with the new disk does not vote in all groups"
        )
        time.sleep(0.2)
    voting = time.perf_counter() - begun
    assert first.result() == 0, "writes have failed"
    figures = {
        "groups": count,
        "after a kill, until a group takes writes: p50 s": statistics.median(after_kill),
        "the same, longest s": max(after_kill),
        "start until all groups take writes, s": started,
        "new disk until the node votes in all groups, s": voting,
    }
    report.times("recovery", after_kill, figures)
