"""The load of ``paxos bench``. Tasks in the process of a node propose or read values. Each task has one call in flight."""

import asyncio
import math
import random
import time
from array import array
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import paxos

#: Only this many clients time their calls. Sampling every call would slow the node down, and would need more memory than the node
#: itself.
TIMED_CLIENTS: Final = 32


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
    """The results. ``values`` counts the calls that ended during the measurement. The latencies cover only calls that both began
    and ended during the measurement, from at most :data:`TIMED_CLIENTS` clients."""

    values: int
    seconds: float
    p50_ms: float
    p95_ms: float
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

    ``opened`` is called before the measurement, and ``closed`` after it, while the load runs. Their duration does not affect the
    results. Refused calls are counted and retried. After any other error, the load ends and this function raises the error.
    """
    value = b"v" * options.value_size
    argument = value if options.batch == 1 else [value] * options.batch
    method = ("read" if options.read else "propose") + ("" if options.batch == 1 else "_many")
    own = (await node.status()).node_id
    # Put the groups that this node leads first, so that a single client calls the leader, as it does without groups.
    rows = sorted(await node.groups(), key=lambda row: row.leader is None or row.leader.node_id != own)
    groups = [node.group(row.name) for row in rows] or [node]
    calls = [getattr(group, method) for group in groups]
    clock = time.perf_counter
    samples = array("d")
    measuring = stopping = False
    refused = ended = 0

    # Pick the timed clients at random: with a fixed stride, all their groups could have the same leader.
    timed = random.Random(0).sample(range(options.clients), min(TIMED_CLIENTS, options.clients))

    async def client(call: Callable[[Any], Awaitable[object]], is_timed: bool) -> None:
        nonlocal refused, ended
        while not stopping:
            try:
                if is_timed and measuring:
                    began = clock()
                    await call(argument)
                    if measuring:
                        samples.append(clock() - began)
                else:
                    await call(argument)
                ended += 1
            except (paxos.Refused, paxos.PartialOutcome) as error:
                if isinstance(error, paxos.PartialOutcome) and any(
                    isinstance(outcome, paxos.OutcomeUnknown) for outcome in error.outcomes
                ):
                    raise
                refused += 1
                await asyncio.sleep(0.001)

    async def beside(large: bytes) -> None:
        while large and not stopping:
            await groups[-1].propose(large, timeout=60)

    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(beside(bytes(options.beside)))
            for i in range(options.clients):
                tasks.create_task(client(calls[i % len(calls)], i in timed))
            await asyncio.sleep(options.warmup)
            await opened()
            refused = ended = 0
            measuring = True
            start = clock()
            await asyncio.sleep(options.seconds)
            measuring = False
            seconds = clock() - start
            values = ended * options.batch
            closed()
            stopping = True
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    ordered = sorted(samples)
    return LoadResult(
        values=values,
        seconds=seconds,
        p50_ms=percentile(ordered, 0.50) * 1000,
        p95_ms=percentile(ordered, 0.95) * 1000,
        p99_ms=percentile(ordered, 0.99) * 1000,
        max_ms=(ordered[-1] if ordered else 0.0) * 1000,
        refused=refused,
    )
