"""The recipe ``Dict``: its calls with a million keys, and idle watches."""

import contextlib
import gc
import random
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from harness import dict_watches, probes
from harness.nodes import NODES, Member, Nodes
from harness.report import Report
from paxos.recipes import Dict

pytestmark = pytest.mark.long


def test_calls_of_a_large_dict(report: Report, tiny: bool) -> None:
    """The processor time of each call in the state machine, without the garbage collector. All keys expire at one time.

    The reported time is the longest one of each kind of call.
    """
    count, rounds = (2000, 20) if tiny else (1_000_000, 2000)
    machine, draw = Dict(), random.Random(1)
    keys = [f"users/{draw.getrandbits(64):016x}" for _ in range(count)]
    calls: dict[str, Callable[[str], object]] = {
        "get": machine.get,
        "set": lambda key: machine.set(key, 1, 60),
        "set of a new key": lambda key: machine.set(key + "+", 1, 60),
        "compare_and_set": lambda key: machine.compare_and_set(key, 1, 2, 60),
        "touch": lambda key: machine.touch(key, 60),
        "page": lambda key: machine.page("users/", key),
        "delete": machine.delete,
        "wake": lambda _: machine.wake(),
    }
    figures, longest = {}, []
    gc.disable()
    try:
        for key in keys:
            machine.set(key, 1, 60)
            machine.paxos.emitted.clear()
        for name, call in calls.items():
            machine.paxos.steady = 60 if name == "wake" else 0
            times = []
            for key in draw.sample(keys, rounds):
                began = time.thread_time()
                call(key)
                times.append(time.thread_time() - began)
                machine.paxos.emitted.clear()
            longest.append(max(times))
            figures |= {f"{name}: p50 ms": 1e3 * statistics.median(times), f"{name}: longest ms": 1e3 * max(times)}
    finally:
        gc.enable()
    report.times("recipes", longest, figures)


def test_idle_watches(report: Report, tmp_path: Path, tiny: bool) -> None:
    """1,000 watches wait at a follower, or at its client. The reported time is the processor time of both in a second."""
    serve = {number: {"serve": f"unix:{tmp_path}/{number}.sock"} for number in range(1, NODES + 1)}
    with Nodes(tmp_path, Dict, each=serve) as nodes:
        follower = nodes.members[nodes.follower()]
        with contextlib.closing(follower.client(serve[follower.node_id]["serve"])) as client:

            def used(place: Member, count: int) -> float:
                place.call(dict_watches.begin, count=count)
                time.sleep(0 if tiny else 4)  # the checksums of earlier writes get their record
                before = [member.call(probes.usage) for member in (follower, client)]
                time.sleep(0.02 if tiny else 6)
                pairs = list(zip(before, [member.call(probes.usage) for member in (follower, client)], strict=True))
                place.call(dict_watches.end)
                assert tiny or pairs[0][0]["log_writes"] == pairs[0][1]["log_writes"]
                return sum((b["cpu"] - a["cpu"]) / (b["at"] - a["at"]) for a, b in pairs)

            count = 10 if tiny else 1000
            found = {
                "none": used(client, 0),
                "at the node": used(follower, count),
                "at the client": used(client, count),
            }
    report.times("recipes", found.values(), {f"{name}: % of a core": 100 * part for name, part in found.items()})
