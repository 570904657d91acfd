"""A worker process of a service, with this library or with PostgreSQL: ``python -m harness.order_worker SETTINGS``.

It replaces and reads random rows of ``harness.orders``, and takes requests as ``harness.worker`` does. Its connections stay open
from one load to the next.
"""

import asyncio
import contextlib
import json
import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import uvloop

import paxos

from .orders import CUSTOMERS, NOTE, REPORT_ROWS, Order, Orders, key_of
from .worker import answer_requests, resolved

_UPDATE = "UPDATE orders SET customer = {}, item = {}, cents = {}, note = {} WHERE key = {}"
_GET = "SELECT customer, item, cents, note FROM orders WHERE key = {}"
_REPORT = f"SELECT sum(cents) FROM (SELECT cents FROM orders WHERE key >= {{}} ORDER BY key LIMIT {REPORT_ROWS}) found"


@dataclass
class Calls:
    """The calls of one task. Each is one round trip, or one prepared statement in autocommit."""

    put: Callable[[int, Order], Any]
    get: Callable[[int], Any]
    report: Callable[[int], Any]
    get_by_lease: Callable[[int], Any] | None = None
    execute: Callable[[str], Any] | None = None


async def with_library(blocking: bool, addresses: list[str], **credentials: str) -> Calls:
    client = await resolved((paxos.connect_sync if blocking else paxos.connect)(addresses, timeout=60, **credentials))
    return Calls(
        lambda key, order: client.execute(Orders.put(key, order)),
        lambda key: client.read(Orders.get(key)),
        lambda key: client.read(Orders.report(key)),
        get_by_lease=lambda key: client.read(Orders.get(key), consistency="lease"),
    )


async def with_asyncpg(sockets: str) -> Calls:
    import asyncpg

    db = await asyncpg.connect(host=sockets, port=1, user="postgres")
    update, get, report = (text.format("$1", "$2", "$3", "$4", "$5") for text in (_UPDATE, _GET, _REPORT))
    return Calls(
        lambda key, order: db.execute(update, order.customer, order.item, order.cents, order.note, key),
        lambda key: db.fetchrow(get, key),
        lambda key: db.fetchval(report, key),
        execute=db.execute,
    )


def with_psycopg(sockets: str) -> Calls:
    import psycopg

    run = psycopg.connect(host=sockets, port=1, user="postgres", autocommit=True, prepare_threshold=0).cursor().execute
    update, get, report = (text.format(*["%s"] * 5) for text in (_UPDATE, _GET, _REPORT))
    return Calls(
        lambda key, order: run(update, (order.customer, order.item, order.cents, order.note, key)),
        lambda key: run(get, (key,)).fetchone(),
        lambda key: run(report, (key,)).fetchone(),
        execute=run,
    )


@dataclass
class Worker:
    #: The folder of PostgreSQL's ``sockets``, or the arguments of ``with_library``.
    settings: dict[str, Any]
    #: The connections, by whether they block.
    opened: dict[bool, list[Calls]] = field(default_factory=dict)

    async def calls_of(self, tasks: int, blocking: bool) -> list[Calls]:
        """The tasks share one client of the library. But each needs its own connection to PostgreSQL, as from a pool."""
        opened, sockets = self.opened.setdefault(blocking, []), self.settings.get("sockets")
        while len(opened) < (tasks if sockets else 1):
            if sockets:
                opened.append(with_psycopg(sockets) if blocking else await with_asyncpg(sockets))
            else:
                opened.append(await with_library(blocking, **self.settings))
            await resolved(opened[-1].report(0))  # so a backend of PostgreSQL has mapped most pages of the table
        return (opened * tasks)[:tasks]


@dataclass
class Window:
    """The calls of a worker until ``end``. Times are those of ``time.monotonic``, which all processes share."""

    rows: int
    begin: float
    end: float
    blocking: bool
    #: The seconds of each call that has ended after ``begin``.
    reads: list[float] = field(default_factory=list)
    writes: list[float] = field(default_factory=list)
    all_reads: int = 0
    all_writes: int = 0

    async def repeat(self, calls: Calls, share: float, request_reads: int, lease: bool) -> None:
        """Makes one call after the other, of which ``share`` are reads. Goes on until it has timed both kinds."""
        get, clock, chance = calls.get_by_lease if lease else calls.get, time.monotonic, random.random
        block = paxos.request if request_reads > 1 else contextlib.nullcontext
        writes_due, now = chance(), clock()
        while now < self.end or not (self.reads and self.writes):
            with block():
                for _ in range(request_reads):
                    found = get(key := key_of(int(chance() * self.rows)))
                    if (found if self.blocking else await found) is None:
                        raise LookupError(f"the order {key} is missing")
                    began, now = now, clock()
                    if now >= self.begin:
                        self.reads.append(now - began)
            self.all_reads += request_reads
            writes_due += request_reads * (1 - share) / share
            while writes_due >= 1:
                order = Order(int(chance() * CUSTOMERS), "tea", self.all_writes, NOTE)
                written = calls.put(key_of(int(chance() * self.rows)), order)
                if not self.blocking:
                    await written
                began, now = now, clock()
                if now >= self.begin:
                    self.writes.append(now - began)
                self.all_writes, writes_due = self.all_writes + 1, writes_due - 1


async def connect(worker: Worker, tasks: int, blocking: bool) -> None:
    await worker.calls_of(tasks, blocking)


async def work(worker: Worker, tasks: int, window: dict[str, Any], **mix: Any) -> dict[str, Any]:
    found = Window(**window)
    await asyncio.gather(*[found.repeat(calls, **mix) for calls in await worker.calls_of(tasks, found.blocking)])
    return vars(found) | {"ended": time.monotonic()}


async def run_reports(worker: Worker, end: float) -> int:
    """Runs one slow query after the other, and returns their number."""
    (calls,), count = await worker.calls_of(1, False), 0
    while time.monotonic() < end:
        await calls.report(random.randrange(2**31))
        count += 1
    return count


async def execute(worker: Worker, statement: str) -> None:
    """Runs a statement on each connection to PostgreSQL."""
    for opened in worker.opened.values():
        for calls in opened:
            await resolved(calls.execute(statement))


if __name__ == "__main__":
    uvloop.run(answer_requests(Worker(json.loads(sys.argv[1]))))
