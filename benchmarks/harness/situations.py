"""Situations with distance and thin links, for ``test_links.py`` and ``make peers ARGS=--links``.

Each function starts the nodes of its sites. ``scale`` is 1, or less to shorten times and sizes for a tiny run.
"""

import math
import os
import statistics
import time
from collections.abc import Iterable
from typing import NamedTuple

import paxos

from . import groups, paced
from .load import percentile
from .machines import MIB
from .nodes import STEP_SECONDS
from .paced import Call, load
from .proxy import CLIENT, MBIT
from .sites import FIRST, NEW, LibrarySites, Sites
from .slow_disk import Delays
from .store import Store

#: The round trip of the thin links.
NEAR_SECONDS = 0.04
MONTH_SECONDS = 30 * 24 * 3600
#: The size of the values of a state that a node must fetch.
ITEM_BYTES = 50_000
#: With these options, a node deletes its log soon after a checkpoint.
SHORT_LOG = {
    "max_value": MIB,
    "log_budget": 8 * MIB,
    "tuning": paxos.Tuning(segment_bytes=MIB, log_hold=0, checkpoints_kept=1),
}


class Found(NamedTuple):
    """``seconds`` is the time by which two runs are compared. Each row has a name and a figure."""

    title: str
    seconds: float
    rows: list[tuple[str, float]]


def median(calls: Iterable[Call]) -> float:
    return statistics.median(call.seconds for call in calls if call.good)


def failed(calls: Iterable[Call]) -> int:
    return sum(not call.good for call in calls)


def distance(sites: Sites, scale: float) -> Found:
    trip = 0.1
    leader, other = sites.start(trip)
    rows = []
    for name, calls in (
        ("a write", {"size": 100}),
        ("a lone read", {}),
        ("a read beside others", {"callers": 60, "every": 0.42 * scale}),
    ):
        for node, place in ((leader, "at the leader"), (other, "elsewhere")):
            rows.append((f"{name} {place}", median(sites.calls(node, seconds=1.5 * scale, **calls)) / trip))
    write = rows[0][1] * trip
    assert write >= trip, "the proxy has not delayed the write"
    return Found("100 ms, in round trips", write, rows)


def full_link(sites: Sites, scale: float) -> Found:
    rate, size = 10 * MBIT, 10_000
    leader, other = sites.start(NEAR_SECONDS, rate)
    rows, failures = [], 0
    # The leader sends a value to both other nodes. From another node, it first goes to the leader.
    for node, place, links in ((leader, "at the leader", 2), (other, "elsewhere", 3)):
        before = sites.proxy.carried()
        calls = sites.calls(node, callers=32, size=size, seconds=8 * scale)
        useful, seconds = size * (len(calls) - failed(calls)), calls[-1].ended
        assert useful <= rate * seconds, "the proxy has not limited the rate"
        failures += failed(calls)
        rows += [
            (f"callers {place}: new values, % of the rate", 100 * useful / seconds / rate),
            (f"callers {place}: bytes sent / needed", (sites.proxy.carried() - before) / links / useful),
        ]
    return Found("10 Mbit/s, full", seconds / len(calls), [*rows, ("failed calls", failures)])


def burst(sites: Sites, scale: float) -> Found:
    """16 callers write values of 50 KB for 3 s. All nodes read meanwhile, and afterwards."""
    leader, _ = sites.start(NEAR_SECONDS, 5 * MBIT)
    writes = load(callers=16, size=int(50_000 * scale), seconds=3 * scale)
    for node in FIRST:
        sites.begin(node, load(seconds=10 * scale, every=0.1), *([writes] if node == leader else []))
    reads = [call for node in FIRST for call in sites.result(node)[0]]
    longest = max(call.seconds for call in reads)
    late = [call.ended - writes["seconds"] for call in reads if call.seconds > 0.5 or not call.good]
    rows = [
        ("failed reads", failed(reads)),
        ("longest read, s", longest),
        ("s after it until reads take under 0.5 s", max([0, *late])),
    ]
    return Found("5 Mbit/s, a burst", longest, rows)


def one_value(sites: Sites, scale: float) -> Found:
    rate, size = 2 * MBIT, int(900_000 * scale)
    leader, _ = sites.start(NEAR_SECONDS, rate)
    term, before = sites.term(), sites.proxy.carried()
    (call,) = sites.calls(leader, size=size)
    time.sleep(scale)  # copies and elections may follow
    rows = [
        ("time / time on the wire", call.seconds * rate / size if call.good else math.inf),
        ("bytes sent / needed", (sites.proxy.carried() - before) / 2 / size),
        ("elections", sites.term() - term),
    ]
    return Found("2 Mbit/s, one value of 900 KB", call.seconds, rows)


def large_values(sites: LibrarySites, scale: float) -> Found:
    rate, size = 100 * MBIT, int(10_000_000 * scale)
    leader, _ = sites.start(0.001, rate)
    term, before = sites.term(), sites.proxy.carried()
    sites.begin(leader, load(size=size, seconds=6 * scale), load(callers=4, size=100, seconds=6 * scale))
    large, small = sites.result(leader)
    rows = [
        ("time / time on the wire", median(large) * rate / size),
        ("bytes sent / needed", (sites.proxy.carried() - before) / 2 / size / len(large)),
        ("p99 of small writes beside them, s", percentile(sorted(call.seconds for call in small), 0.99)),
        ("elections and failed calls", sites.term() - term + failed(large + small)),
    ]
    return Found("100 Mbit/s, 1 ms, values of 10 MB", median(large), rows)


def _transfer(title: str, seconds: float, sent: int, size: int, rate: float) -> Found:
    assert sent >= size, "the data has not crossed the link"
    rows = [("bytes sent / needed", sent / size), ("time / time on the wire", seconds * rate / size)]
    return Found(title, seconds, rows)


def _delete_logs(sites: LibrarySites) -> None:
    """Overwrites a value and makes checkpoints, until no running node has any of the present log."""
    nodes, end = sites.nodes, time.monotonic() + STEP_SECONDS
    chosen = sites.status(sites.leader(), "chosen")
    while any(sites.status(node, "first_instance") <= chosen for node in nodes.members):
        assert time.monotonic() < end, f"the nodes still have their logs after {STEP_SECONDS:.0f} s"
        for size in (MIB // 2, MIB // 2, MIB // 2, ITEM_BYTES):
            sites.calls(sites.leader(), size=size)
        nodes.call_at(nodes.members, groups.checkpoint)


def _catching_up(sites: LibrarySites, node: int) -> float:
    """Starts a node. Returns the seconds until it has applied all values, with the start of its process."""
    chosen, began = sites.status(sites.leader(), "chosen"), time.monotonic()
    sites.open(node)
    while sites.status(node, "applied") < chosen:
        assert time.monotonic() < began + 2 * STEP_SECONDS, (
            f"node {node} is still behind after {2 * STEP_SECONDS:.0f} s"
        )
        time.sleep(0.1)
    return time.monotonic() - began


def _fetch(sites: LibrarySites, scale: float, title: str, *, from_log: bool) -> Found:
    rate, count = 10 * MBIT, int(280 * scale)
    leader, away = sites.start(**({} if from_log else SHORT_LOG))
    sites.kill(away)
    sites.nodes.members[leader].call(paced.fill, count=count, size=ITEM_BYTES)
    if not from_log:
        _delete_logs(sites)
    sites.proxy.shape(NEAR_SECONDS, rate, of=away)
    before = sites.proxy.carried(target=away)
    seconds = _catching_up(sites, away)
    time.sleep(scale)  # copies may follow
    return _transfer(title, seconds, sites.proxy.carried(target=away) - before, count * ITEM_BYTES, rate)


def catch_up(sites: LibrarySites, scale: float) -> Found:
    return _fetch(sites, scale, "10 Mbit/s, 14 MB of missed values", from_log=True)


def checkpoint(sites: LibrarySites, scale: float) -> Found:
    return _fetch(sites, scale, "10 Mbit/s, a checkpoint of 14 MB", from_log=False)


def upload(sites: LibrarySites, scale: float) -> Found:
    rate, size = 5 * MBIT, int(5_000_000 * scale)
    sites.start()
    sites.proxy.shape(NEAR_SECONDS, rate, of=CLIENT)
    with sites.connect() as client:
        began = time.monotonic()
        client.execute(Store.put(0, os.urandom(size)))
        seconds = time.monotonic() - began
    return _transfer("5 Mbit/s, 5 MB from a client", seconds, sites.proxy.carried(source=CLIENT), size, rate)


def failover(sites: Sites, scale: float) -> Found:
    leader, other = sites.start(0.6 * scale)
    sites.kill(leader)
    began = time.monotonic()
    sites.leader()
    assert not failed(sites.calls(other, size=100)), "the new leader takes no write"
    seconds = time.monotonic() - began
    return Found("600 ms, the leader dies", seconds, [("s until a new one has chosen a write", seconds)])


def new_node(sites: LibrarySites, scale: float) -> Found:
    leader, _ = sites.start(**SHORT_LOG)
    sites.nodes.members[leader].call(paced.fill, count=int(40 * scale), size=ITEM_BYTES)
    _delete_logs(sites)
    sites.proxy.shape(0.6 * scale)
    time.sleep(10 * scale)  # the sudden distance may cause an election
    sites.prepare_new(**SHORT_LOG)
    seconds = _catching_up(sites, NEW)
    return Found("600 ms, a node joins", seconds, [("s until it has a state of 2 MB", seconds)])


def _move(sites: Sites, title: str, leader: int, caller: int, limit: float) -> Found:
    began = time.monotonic()
    while (stays := sites.leader() == leader) and time.monotonic() < began + limit:
        sites.calls(caller, size=100, seconds=0.5, every=0.05)
    seconds = time.monotonic() - began
    return Found(title, seconds, [("s until another node leads", math.inf if stays else seconds)])


def far_leader(sites: LibrarySites, scale: float) -> Found:
    leader, other = sites.start(0.002)
    sites.proxy.shape(0.2, of=leader)
    return _move(sites, "the leader is 200 ms away", leader, other, 90 * scale)


def slow_leader(sites: LibrarySites, scale: float) -> Found:
    delays = Delays(sites.directory, FIRST)
    leader, other = sites.start(0.002, each=delays.settings)
    delays.set(leader, 50_000)
    return _move(sites, "the leader's disk takes 50 ms", leader, other, 90 * scale)


def equal_nodes(sites: LibrarySites, scale: float) -> Found:
    leader, _ = sites.start(NEAR_SECONDS, 10 * MBIT)
    before, calls = sites.status(leader, "leadership"), []
    for _ in range(int(100 * scale)):
        calls += sites.calls(leader, callers=8, size=10_000, seconds=6 * scale)
    moves = sites.status(leader, "leadership") - before
    rows = [("changes of the leader", moves), ("failed calls", failed(calls))]
    return Found("10 Mbit/s, full for 10 minutes", median(calls), rows)


def _idle(sites: Sites, scale: float, title: str) -> Found:
    """The compared time is the part of a second for which this traffic would fill 1 Mbit/s."""
    time.sleep(12 * scale)
    before, began = sites.proxy.carried(), time.monotonic()
    time.sleep(max(10 * scale, 1))
    rate = (sites.proxy.carried() - before) / (time.monotonic() - began)
    return Found(title, rate / MBIT, [("GB a month, without headers of packets", rate * MONTH_SECONDS / 1e9)])


def idle(sites: Sites, scale: float) -> Found:
    sites.start(0.02)
    return _idle(sites, scale, "idle")


def idle_groups(sites: LibrarySites, scale: float) -> Found:
    leader, _ = sites.start(0.02)
    sites.nodes.members[leader].call(groups.make, count=10)
    return _idle(sites, scale, "idle, with ten groups")
