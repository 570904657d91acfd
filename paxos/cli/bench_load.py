"""The load of ``paxos bench``. Tasks in the process of a node propose or read values. Each task has one call under
way."""

from __future__ import annotations

import asyncio
import math
import time
from array import array
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import paxos


@dataclass(frozen=True)
class LoadOptions:
    """The size of the load. Times are in seconds."""

    clients: int
    value_size: int
    """Size of a value in bytes."""
    batch: int
    """Number of values in one call."""
    seconds: float
    """Length of the measurement."""
    warmup: float
    """Time for which the load runs before the measurement begins."""
    read: bool = False
    """Whether the tasks read instead of proposing."""
    beside: int = 0
    """If this is not 0, one more task proposes values of this size in the last group. They are not measured."""


@dataclass(frozen=True)
class LoadResult:
    """The results. ``values`` counts the calls that ended during the measurement. The latencies are those of calls that
    also began during it."""

    values: int
    seconds: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    refused: int


def percentile(ordered: Sequence[float], share: float) -> float:
    """Returns a percentile of sorted samples. ``share`` 0.5 is the median. Returns 0.0 if there are no samples."""
    return ordered[max(math.ceil(len(ordered) * share), 1) - 1] if ordered else 0.0


async def run_load(
    node: paxos.Node, options: LoadOptions, opened: Callable[[], Awaitable[object]], closed: Callable[[], None]
) -> LoadResult:
    """Runs the load during the warm-up and the measurement. Spreads the clients over the groups, if there are any.

    ``opened`` is called before the measurement, and ``closed`` after it, while the load runs. They may take long without
    an effect on the results. Refused calls are counted and repeated. After any other error, the load ends and this
    function raises the error.
    """
    value = b"v" * options.value_size
    values = [value] * options.batch
    groups = [node.group(row.name) for row in node.groups()]
    # A single client calls at the master, as it does without groups.
    groups = sorted(groups, key=lambda group: not group.is_master()) or [node]
    clock = time.perf_counter
    samples = array("d")
    measuring = stopping = False
    refused = ended = 0
    start = 0.0

    async def client(group: paxos.NodeGroup) -> None:
        nonlocal refused, ended
        one, many = (group.read, group.read_many) if options.read else (group.propose, group.propose_many)
        while not stopping:
            began = clock()
            try:
                if options.batch == 1:
                    await one(value)
                else:
                    await many(values)
            except (paxos.Refused, paxos.PartialOutcome) as error:
                if isinstance(error, paxos.PartialOutcome) and any(
                    isinstance(outcome, paxos.OutcomeUnknown) for outcome in error.outcomes
                ):
                    raise
                refused += 1
                await asyncio.sleep(0.001)
                continue
            if measuring:
                ended += 1
                if began >= start:
                    samples.append(clock() - began)

    async def beside(large: bytes) -> None:
        while large and not stopping:
            await groups[-1].propose(large, timeout=60)

    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(beside(bytes(options.beside)))
            for i in range(options.clients):
                tasks.create_task(client(groups[i % len(groups)]))
            await asyncio.sleep(options.warmup)
            await opened()
            refused = 0
            measuring = True
            start = clock()
            await asyncio.sleep(options.seconds)
            measuring = False
            seconds = clock() - start
            closed()
            stopping = True
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    ordered = sorted(samples)
    return LoadResult(
        values=ended * options.batch,
        seconds=seconds,
        p50_ms=percentile(ordered, 0.50) * 1000,
        p99_ms=percentile(ordered, 0.99) * 1000,
        max_ms=(ordered[-1] if ordered else 0.0) * 1000,
        refused=refused,
    )
