"""The cost of a new handle for each call: ``node.group(name).execute(...)`` against a stored handle, with 200 calls in flight.

One node and its client share an event loop, so no other work hides the cost. The two loads take turns in short rounds.
"""

import asyncio
import itertools
import statistics
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import paxos
from harness.report import Report
from harness.store import Store
from nodes import DEADLINE, book

IN_FLIGHT = 200
VALUE = b"v" * 100
KEYS = map(str, itertools.count())

Call = Callable[[paxos.Group, int], Awaitable[object]]
CALLS: dict[str, Call] = {
    "execute": lambda group, number: group.execute(Store.put(number, VALUE)),
    "keyed": lambda group, number: group.execute(Store.put(number, VALUE), key=next(KEYS)),
    "read": lambda group, number: group.read(Store.get(number)),
}


async def load(at: paxos.Node | paxos.Client, stored: paxos.Group | None, call: Call, each: int) -> tuple[float, float]:
    """Returns the seconds per call, by the wall clock and of the processor."""

    async def caller(number: int) -> None:
        for _ in range(each):
            await call(stored or at.group("a"), number)

    wall, processor, calls = time.perf_counter(), time.process_time(), each * IN_FLIGHT
    await asyncio.gather(*map(caller, range(IN_FLIGHT)))
    return (time.perf_counter() - wall) / calls, (time.process_time() - processor) / calls


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("where", ["node", "client"])
def test_against_a_stored_handle(report: Report, tmp_path: Path, tiny: bool, where: str, call: str) -> None:
    """The reported time is that of one call with a new handle. A ratio of 1 says that the handle costs nothing."""
    rounds, each = (1, 1) if tiny else (7, 10)

    async def measure() -> list[list[tuple[float, float]]]:
        serve = f"unix:{tmp_path}/s"
        async with (
            paxos.Node.open(tmp_path / "1", node_id=1, cluster=book(1), kinds={"store": Store}, serve=serve) as node,
            paxos.connect(serve) as client,
        ):
            at = node if where == "node" else client
            stored = await at.create_group("a", kind="store", timeout=DEADLINE)
            await stored.execute(Store.put(0, VALUE))
            return [[await load(at, handle, CALLS[call], each) for handle in (stored, None)] for _ in range(rounds)]

    pairs = asyncio.run(measure())
    figures = {
        "rate ratio": statistics.median(stored[0] / new[0] for stored, new in pairs),
        "rate ratio by processor time": statistics.median(stored[1] / new[1] for stored, new in pairs),
        "stored: processor_us": 1e6 * statistics.median(stored[1] for stored, _ in pairs),
    }
    report.times("new handles", (new[0] for _, new in pairs), figures)
