"""Functions that observe a node. They run in the process of the node."""

import resource
import time
from pathlib import Path
from typing import Any

import paxos

from .worker import resolved

#: Counters of ``NodeStatus`` that exist once for each node, and once for each group. None of them decreases.
OF_THE_NODE = ("log_writes", "log_bytes", "log_seconds", "frames_sent", "bytes_sent")
OF_A_GROUP = ("commits", "proposed_values", "rounds", "elections", "reads", "read_rounds")


async def wait_ready(node: paxos.Node, timeout: float) -> None:
    await resolved(node.wait_ready(timeout))


async def status(node: paxos.Node, names: list[str]) -> dict[str, Any]:
    """Returns some fields of the status."""
    found = await resolved(node.status())
    return {name: getattr(found, name) for name in names}


async def counters(node: paxos.Node, groups: list[str]) -> dict[str, float]:
    """Returns the counters of the node. The counts of the first group and of ``groups`` are added up."""
    statuses = [await resolved(group.status()) for group in (node, *map(node.group, groups))]
    of_the_node = {name: getattr(statuses[0], name) for name in OF_THE_NODE}
    return of_the_node | {name: sum(getattr(each, name) for each in statuses) for name in OF_A_GROUP}


async def checkpoint(node: paxos.Node) -> None:
    await resolved(node.admin.checkpoint())


def end_maintenance(node: paxos.Node) -> None:
    """No option does this, because a node needs its maintenance."""
    runtime = node._runtime
    type(runtime)._tend_groups = type(runtime._maintenance).run = lambda self: None
    type(runtime._comparisons).continue_with = lambda self, changed: None


async def usage(node: paxos.Node) -> dict[str, float]:
    """Returns the time, the processor seconds and the resident MB of the process, and two counters of the node."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    process = {"at": time.monotonic(), "cpu": used.ru_utime + used.ru_stime, "mb": pages * resource.getpagesize() / 1e6}
    process["loop"] = time.thread_time()
    return process | await status(node, ["frames_sent", "log_writes"])
