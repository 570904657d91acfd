"""Slow commands, queries and timers: goodput under overload, and what is left for other callers.

The callers use ``execute`` and ``read``. They run in the process of the leader, in that of a follower, or as one client for each
node. They keep their rate, whatever becomes of their calls. ``--benchmark-seconds`` sets the length of a load. Its second half
counts as the steady state.
"""

import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness import slow_work
from harness.load import percentile
from harness.nodes import NODES, Member, Nodes
from harness.report import Report
from harness.slow_work import PATIENT_SECONDS, RESULT, Backlog, Call, Sessions, Slow, SlowBytes

pytestmark = pytest.mark.long

TIMEOUT_SECONDS = 3.0
FEW_GROUPS = 2
MACHINES = {"commands": Slow, "bytes": SlowBytes}

each_place = pytest.mark.parametrize("place", ["leader", "follower", "clients"])
each_machine = pytest.mark.parametrize("call", MACHINES)
each_work = pytest.mark.parametrize("work", [0.001, 0.04], ids=["1ms", "40ms"])


class Cluster:
    """Three nodes that serve clients. One node leads all named groups, if they are few. ``stack`` ends the processes."""

    def __init__(self, stack: contextlib.ExitStack, folder: Path, machine: type, group_count: int) -> None:
        self._stack = stack
        self._clients: dict[tuple[int, str], Member] = {}
        self.addresses = {number: f"unix:{folder}/{number}.sock" for number in range(1, NODES + 1)}
        each = {number: {"serve": address} for number, address in self.addresses.items()}
        self.nodes = stack.enter_context(Nodes(folder, machine, group_count=group_count, each=each))
        self.leader = self.nodes.members[self.nodes.leader()]
        # The balancer spares only a leader that an operator has chosen. So each group first goes to another node.
        for to in self.nodes.follower(), self.leader.node_id:
            for group in self.nodes.groups if group_count <= FEW_GROUPS else ():
                self.nodes.call_at(self.addresses, slow_work.hand_over, group=group, leader=to)
        self._before = self.nodes.counters()

    def client(self, node_id: int, tenant: str = "") -> Member:
        """Returns the process in which a tenant has its client of a node."""
        if (node_id, tenant) not in self._clients:
            client = self._clients[node_id, tenant] = self.leader.client(self.addresses[node_id])
            self._stack.callback(client.kill)
        return self._clients[node_id, tenant]

    def callers(self, place: str) -> list[Member]:
        if place == "clients":
            return [self.client(number) for number in self.addresses]
        return [self.leader if place == "leader" else self.nodes.members[self.nodes.follower()]]

    def capacity(self, call: str, work: float, seconds: float) -> float:
        """Returns the throughput of a burst at the leader that takes about ``seconds``."""
        load = {"call": call, "work": work, "seconds": 0, "timeout": PATIENT_SECONDS}
        offer([self.leader], 1, **load)  # the first call of a node takes longer
        calls = offer([self.leader], seconds / work, **load)
        self.begin_counting()
        return len(calls) / max(call.began + call.seconds for call in calls)

    def begin_counting(self) -> None:
        self._before = self.nodes.counters()

    def costs(self, results: int) -> dict[str, float]:
        """Returns what the nodes have counted since ``begin_counting``."""
        grown: Counter[str] = sum(map(Counter, self.nodes.growth(self._before).values()), Counter())
        return {
            "round trips per entry": grown["rounds"] / max(grown["proposed_values"], 1),
            "syncs per result": grown["log_writes"] / NODES / max(results, 1),
            "elections": grown["elections"],
        }


Start = Callable[..., Cluster]


# As with `start_nodes`, a tiny run uses the same nodes again.
@pytest.fixture(scope="module")
def start(tmp_path_factory: pytest.TempPathFactory, tiny: bool) -> Iterator[Start]:
    """Gives a function that replaces the running cluster by a new one."""
    running: dict[object, Cluster] = {}

    def start(machine: type, group_count: int = 0) -> Cluster:
        if not tiny or (machine, group_count) not in running:
            stack.close()
            running.clear()
            running[machine, group_count] = Cluster(stack, tmp_path_factory.mktemp("slow"), machine, group_count)
        running[machine, group_count].begin_counting()
        return running[machine, group_count]

    with contextlib.ExitStack() as stack:
        yield start


@pytest.fixture
def seconds(pytestconfig: pytest.Config, tiny: bool) -> float:
    return 0.01 if tiny else pytestconfig.getoption("--benchmark-seconds")


@pytest.fixture
def timeout(tiny: bool) -> float:
    return 0.2 if tiny else TIMEOUT_SECONDS


def offer(callers: list[Member], count: float, **load: Any) -> list[Call]:
    """Divides ``count`` calls among the callers. ``load`` has the other arguments of :func:`slow_work.offer`."""
    for caller in callers:
        caller.begin(slow_work.offer, count=math.ceil(count / len(callers)), **load)
    return [Call(*call) for caller in callers for call in caller.result()]


def outcomes(calls: list[Call]) -> Counter[str]:
    return Counter(call.outcome for call in calls)


@each_place
@pytest.mark.parametrize("times", [2, 10], ids=["2x", "10x"])
@each_work
@each_machine
def test_goodput(
    report: Report, start: Start, seconds: float, timeout: float, call: str, work: float, times: int, place: str
) -> None:
    """The reported time is that of one result in the steady state. A refusal is early within a tenth of the timeout."""
    cluster = start(MACHINES[call])
    callers, capacity = cluster.callers(place), cluster.capacity(call, work, min(seconds, 0.8))
    calls = offer(callers, times * capacity * seconds, call=call, work=work, seconds=seconds, timeout=timeout)
    half = seconds / 2
    in_time = [one for one in calls if one.outcome == RESULT and one.seconds <= timeout]
    latencies = sorted(one.seconds for one in in_time if half <= one.began + one.seconds < seconds)
    steady = [one for one in calls if one.began >= half]
    failed = [one for one in steady if one.outcome != RESULT or one.seconds > timeout]
    early = [one for one in failed if one.outcome == "Overloaded" and one.seconds <= timeout / 10]
    figures = {
        "goodput / capacity": len(latencies) / half / capacity,
        "early refusals / failed calls": len(early) / max(len(failed), 1),
        "capacity/s": capacity,
        "offered / capacity": sum(one.began < seconds for one in steady) / half / capacity,
        "p50 of results, s": percentile(latencies, 0.5),
    }
    report.times("goodput", [half / max(len(latencies), 1)], figures | outcomes(steady) | cluster.costs(len(in_time)))


@each_place
def test_goodput_of_callers_that_cancel(report: Report, start: Start, seconds: float, tiny: bool, place: str) -> None:
    """Callers give up through ``asyncio.timeout``, which no node can see, and retry. A third of them can be served in time."""
    cluster, work, patience = start(Slow), 0.02, 0.05 if tiny else 1.0
    callers, capacity = cluster.callers(place), cluster.capacity("commands", work, min(seconds, 0.8))
    count = math.ceil(3 * capacity * patience / len(callers))
    for caller in callers:
        caller.begin(slow_work.insist, work=work, count=count, seconds=seconds, patience=patience)
    calls, half = [Call(*call) for caller in callers for call in caller.result()], seconds / 2
    results = sum(half <= one.began + one.seconds < seconds for one in calls)
    figures = {"goodput / capacity": results / half / capacity, "capacity/s": capacity}
    report.times("goodput", [half / max(results, 1)], figures | cluster.costs(len(calls)))


@pytest.mark.parametrize("times", [2, 10], ids=["2x", "10x"])
def test_goodput_of_many_groups(
    report: Report, start: Start, seconds: float, timeout: float, tiny: bool, times: int
) -> None:
    """100 groups get commands of 40 ms through clients. A quiet tenant holds a lock, and makes two cheap writes a second.

    Each node leads about a third of the groups, so the capacity is that of three threads.
    """
    cluster, work = start(Slow, 2 if tiny else 101), 0.04
    quiet, *busy = cluster.nodes.groups
    callers, holder, capacity = cluster.callers("clients"), cluster.client(cluster.leader.node_id, quiet), NODES / work
    for caller in callers:  # the first call of a node in a group takes longer
        caller.call(
            slow_work.offer_to_groups,
            groups=busy,
            count=1,
            seconds=0,
            call="commands",
            work=0.0,
            timeout=PATIENT_SECONDS,
        )
    time.sleep(seconds / 2)  # the leaders spread
    cluster.begin_counting()
    load = {"call": "commands", "seconds": seconds, "timeout": timeout}
    holder.begin(slow_work.offer_with_lock, lease=10, group=quiet, count=math.ceil(2 * seconds), work=0.0, **load)
    for caller in callers:
        caller.begin(slow_work.offer_to_groups, groups=busy, count=math.ceil(times * seconds / work), work=work, **load)
    calls = [Call(*call) for caller in callers for call in caller.result()]
    light, lost = holder.result()
    half = seconds / 2
    results = sum(
        one.outcome == RESULT and one.seconds <= timeout and half <= one.began + one.seconds < seconds for one in calls
    )
    figures = {
        "goodput / capacity": results / half / capacity,
        "offered / capacity": sum(half <= one.began < seconds for one in calls) / half / capacity,
        "failed calls of the quiet tenant": sum(Call(*call).outcome != RESULT for call in light),
        "lost locks": lost,
    }
    report.times("goodput of many groups", [half / max(results, 1)], figures | outcomes(calls) | cluster.costs(results))


@each_place
@each_work
def test_held_lock(report: Report, start: Start, seconds: float, timeout: float, work: float, place: str) -> None:
    """The holder itself offers ten times the capacity. The reported time lasts until the lock is released."""
    cluster = start(Slow)
    holder = cluster.client(cluster.nodes.follower()) if place == "clients" else cluster.callers(place)[0]
    lease = min(max(seconds / 2, 3), 10)  # a short load must outlast the lease, too
    load = {"call": "commands", "work": work, "seconds": seconds, "timeout": timeout}
    began = time.monotonic()
    calls, lost = holder.call(slow_work.offer_with_lock, lease=lease, count=int(10 * seconds / work), **load)
    took, ended = time.monotonic() - began, outcomes([Call(*call) for call in calls])
    report.times("held lock", [took], {"lost": lost, "lease": lease} | ended | cluster.costs(ended[RESULT]))


@each_place
@each_work
@each_machine
def test_burst(report: Report, start: Start, seconds: float, call: str, work: float, place: str) -> None:
    """All calls begin at once, and together need half of their timeout. The reported time is the longest latency."""
    cluster = start(MACHINES[call])
    callers, capacity = cluster.callers(place), cluster.capacity(call, work, min(seconds, 0.8))
    calls = offer(callers, capacity * seconds / 2, call=call, work=work, seconds=0, timeout=seconds)
    ended = outcomes(calls)
    figures = {"failed calls": len(calls) - ended[RESULT]} | ended | cluster.costs(ended[RESULT])
    report.times("burst", [max(one.seconds for one in calls)], figures)


@each_place
@pytest.mark.parametrize("call", ["commands", "queries", "stale_reads", "read_many"])
def test_other_tenant(report: Report, start: Start, seconds: float, timeout: float, call: str, place: str) -> None:
    """One group gets ten times its capacity in calls of 10 ms. The reported time is the p99 of a write to another group.

    The writer is a client of a flooded node, and makes 20 calls per second.
    """
    cluster = start(Slow, 2)
    flooded, other = cluster.nodes.groups
    callers = cluster.callers(place)
    writer = cluster.client((callers[0] if place == "follower" else cluster.leader).node_id, other)
    writes = {"call": "commands", "work": 0.0, "timeout": PATIENT_SECONDS, "group": other}
    offer([writer], 1, seconds=0, **writes)
    writer.begin(slow_work.offer, count=math.ceil(20 * seconds), seconds=seconds, **writes)
    work = min(0.01, seconds / 10)  # shorter in a tiny run
    count = 1000 * seconds / (slow_work.QUERIES_PER_CALL if call == "read_many" else 1)
    flood = outcomes(offer(callers, count, call=call, work=work, seconds=seconds, timeout=timeout, group=flooded))
    calls = [Call(*call) for call in writer.result()]
    latencies, written = sorted(one.seconds for one in calls), outcomes(calls)[RESULT]
    figures = {
        "p99 ms": 1000 * percentile(latencies, 0.99),
        "p50 ms": 1000 * percentile(latencies, 0.5),
        "failed writes": len(calls) - written,
        **{f"flood: {outcome}": count for outcome, count in flood.items()},
    }
    report.times("other tenant", [percentile(latencies, 0.99)], figures | cluster.costs(written + flood[RESULT]))


@pytest.mark.parametrize("rows", [100_000, 1_000_000], ids=["100k", "million"])
def test_expiring_rows(report: Report, start: Start, rows: int, tiny: bool) -> None:
    """All rows are due at once, while a follower makes one write at a time. The reported time is the p99 of these writes."""
    rows = 100 if tiny else rows
    found = start(Sessions).callers("follower")[0].call(slow_work.order_while_rows_expire, rows=rows)
    latencies = found["latencies"]
    figures = {
        "rows/s": rows / found["seconds"],
        "writes": len(latencies),
        "p50 ms": 1000 * percentile(latencies, 0.5),
        "longest ms": 1000 * latencies[-1],
    }
    report.times("expiring rows", [percentile(latencies, 0.99)], figures)


def test_timer_backlog(report: Report, start: Start, seconds: float) -> None:
    """40 clients each make one write at a time, while a timer of 10 ms is always due. The reported time is that of one write."""
    cluster = start(Backlog)
    addresses = [cluster.addresses[1 + number % NODES] for number in range(40)]
    found = cluster.client(1).call(slow_work.order, addresses=addresses, seconds=seconds)
    writes = len(found["latencies"])
    figures = {
        "writes/s": writes / found["seconds"],
        "p99 ms": 1000 * percentile(found["latencies"], 0.99),
        "the timer's share of the time": found["pages"] * slow_work.PAGE_SECONDS / found["seconds"],
    }
    report.times("timer backlog", [found["seconds"] / writes], figures | cluster.costs(writes))
