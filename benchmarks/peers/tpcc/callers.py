"""The callers of all replicated systems. Each one waits for its call, and then makes the next one."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from examples.tpcc import UnknownItem
from harness.load import percentile

from .checks import Acknowledged, Audited
from .workload import READS, Workload

#: Takes the name and the arguments of a transaction. The result is None if the transaction was undone.
Caller = Callable[[str, Sequence[Any]], Awaitable[object]]


async def call_tables(node: Any, kind: str, arguments: Sequence[Any]) -> object:
    try:
        return await (node.read if kind in READS else node.execute)(getattr(Audited, kind)(*arguments))
    except UnknownItem:
        return None


async def run(callers: Sequence[Caller], seconds: float, **workload: Any) -> dict[str, float]:
    """Returns the number and the times of the calls, and the counts of an ``Acknowledged``."""
    work, acknowledged, times = Workload(**workload), Acknowledged(), []
    end = time.perf_counter() + seconds

    async def repeat(caller: Caller) -> None:
        while not times or time.perf_counter() < end:
            call = work.call()
            began = time.perf_counter()
            result = await caller(*call)
            times.append(time.perf_counter() - began)
            acknowledged.add(*call, result)

    await asyncio.gather(*map(repeat, callers))
    times.sort()
    latencies = {f"p{share}_ms": 1000 * percentile(times, share / 100) for share in (50, 99)}
    return {"values": len(times), **latencies, **vars(acknowledged)}


async def run_at_node(node: Any, count: int, **arguments: Any) -> dict[str, float]:
    return await run([partial(call_tables, node)] * count, **arguments)
