"""The recipe ``Queue``: its commands with a million items, and idle workers."""

import contextlib
import gc
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness import probes, workers
from harness.nodes import NODES, Member, Nodes
from harness.report import Report
from paxos.recipes import Queue

pytestmark = pytest.mark.long


def test_commands_of_a_long_queue(report: Report, tiny: bool) -> None:
    """The processor time of each call in the state machine, without the garbage collector.

    Half of the items are ready, and the others become so at one time. The reported time is the longest one of each kind of call.
    """
    count, rounds = (2000, 20) if tiny else (1_000_000, 2000)
    machine, draw = Queue(), random.Random(1)
    times: dict[str, list[float]] = defaultdict(list)

    def timed(name: str, call: Callable[..., Any], *arguments: object) -> Any:
        began = time.thread_time()
        result = call(*arguments)
        times[name].append(time.thread_time() - began)
        return result

    gc.disable()
    try:
        for number in range(count):
            machine.put("q", number, 60 * (number % 2))
        for number in range(rounds):
            ticket = f"{number:032}"
            timed("put", machine.put, "q", number)
            timed("put with a delay", machine.put, "q", number, 30)
            timed("get", machine.take_job, "q", ticket, 30, 1, True)
            timed("extend", machine.extend_job, ticket, 40)
            timed("cancelled get", machine.void_ticket, "q", ticket, False)
            job = machine.take_job("q", ticket, 30, 1, True)
            assert job is not None
            timed("nack", machine.nack_job, ticket, 0, "")
            timed("counts", machine.count_jobs, "q")
            timed("dead_letters", machine.dead_jobs, "q", 100)
            if number % 2:
                timed("retry", machine.retry_job, "q", job.id)
            timed("late ack", machine.delete_job, "q", draw.randrange(count))
        machine.paxos.steady = 60
        for _ in range(rounds):
            timed("wake", machine.wake)
    finally:
        gc.enable()
    figures = {}
    for name, each in times.items():
        figures |= {f"{name}: p50 ms": 1e3 * statistics.median(each), f"{name}: longest ms": 1e3 * max(each)}
    report.times("recipes", map(max, times.values()), figures)


def test_idle_workers(report: Report, tmp_path: Path, tiny: bool) -> None:
    """1,000 workers wait at a follower, or at its client. The reported time is the processor time of both in a second."""
    serve = {number: {"serve": f"unix:{tmp_path}/{number}.sock"} for number in range(1, NODES + 1)}
    figures = {}
    with Nodes(tmp_path, Queue, each=serve) as nodes:
        follower = nodes.members[nodes.follower()]
        with contextlib.closing(follower.client(serve[follower.node_id]["serve"])) as client:

            def used(name: str, place: Member, count: int) -> float:
                place.call(workers.begin, count=count)
                time.sleep(0 if tiny else 5)  # the checksums of earlier writes get their record
                before = [member.call(probes.usage) for member in (follower, client)]
                time.sleep(0.02 if tiny else 6)
                pairs = list(zip(before, [member.call(probes.usage) for member in (follower, client)], strict=True))
                assert tiny or pairs[0][0]["log_writes"] == pairs[0][1]["log_writes"]
                if count:
                    for _ in range(5):
                        place.call(workers.one_item)
                    writes = follower.call(probes.usage)["log_writes"] - pairs[0][1]["log_writes"]
                    figures[f"{name}: log writes for an item"] = writes / 5
                place.call(workers.end)
                part: float = sum((b["cpu"] - a["cpu"]) / (b["at"] - a["at"]) for a, b in pairs)
                figures[f"{name}: % of a core"] = 100 * part
                return part

            count = 10 if tiny else 1000
            parts = used("none", client, 0), used("at the node", follower, count), used("at the client", client, count)
    report.times("recipes", parts, figures)
