"""A worker process of a service. It makes one call at a time: it replaces a random order, and then reads another one.

The workers of the library run in ``harness.worker``. ``python -m harness.orders FOLDER`` is a worker of the PostgreSQL server
that has its socket in FOLDER, and takes the same requests. ``--threads`` gives it a blocking driver.
"""

import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import paxos

from .worker import answer_requests, resolved

ROWS_PER_COMMAND = 2000
CUSTOMERS = 9973
#: Multiplying by this odd number scatters the keys, and keeps them distinct.
SCATTER_FACTOR = 2654435761
NOTE = "x" * 60


@dataclass
class Order:
    customer: int
    item: str
    cents: int
    note: str


def key_of(number: int) -> int:
    return number * SCATTER_FACTOR % 2**32


class Orders(paxos.Replicated):
    orders: paxos.Table[int, Order]
    by_customer = paxos.Index[Order]("orders", "customer")

    @paxos.command
    def add(self, first: int, end: int) -> None:
        for number in range(first, end):
            self.orders[key_of(number)] = Order(number % CUSTOMERS, "tea", 5, NOTE)

    @paxos.command
    def put(self, key: int, order: Order) -> None:
        self.orders[key] = order

    @paxos.query
    def get(self, key: int) -> Order | None:
        return self.orders.get(key)


async def fill(node: paxos.Node, rows: int) -> None:
    for first in range(0, rows, ROWS_PER_COMMAND):
        await node.execute(Orders.add(first, min(first + ROWS_PER_COMMAND, rows)))


async def checkpoint(node: paxos.Node) -> None:
    await node.read(Orders.get(0), timeout=60)  # then this node has applied all rows
    await node.admin.checkpoint()


async def set_lease(node: paxos.Node, seconds: float) -> None:
    await node.admin.set_lease(seconds)


def _calls(group: Any, lease: bool) -> tuple[Callable[[int, Order], Any], Callable[[int], Any]]:
    if isinstance(group, Database):
        return group.put, group.get
    read = partial(group.read, consistency="lease") if lease else group.read
    return lambda key, order: group.execute(Orders.put(key, order)), lambda key: read(Orders.get(key))


async def work(group: Any, rows: int, begin: float, end: float, lease: bool) -> dict[str, Any]:
    """Makes calls until ``end``. Returns their number, and the seconds of each write and read that has ended after ``begin``.

    Both are times of ``time.monotonic``, which all processes share.
    """
    put, get = _calls(group, lease)
    writes, reads, calls, now = [], [], 0, time.monotonic()
    while now < end or not (writes and reads):
        began, key, writing = now, key_of(random.randrange(rows)), calls % 2 == 0
        if writing:
            await resolved(put(key, Order(random.randrange(CUSTOMERS), "tea", calls, NOTE)))
        elif await resolved(get(key)) is None:
            raise LookupError(f"the order {key} is missing")
        calls, now = calls + 1, time.monotonic()
        if now >= begin:
            (writes if writing else reads).append(now - began)
    return {"all_calls": calls, "writes": writes, "reads": reads}


# -- PostgreSQL


@dataclass
class Database:
    """One connection in autocommit. ``put`` and ``get`` send one prepared statement each."""

    execute: Callable[[str], Any]
    put: Callable[[int, Order], Any]
    get: Callable[[int], Any]


async def with_asyncpg(sockets: str) -> Database:
    import asyncpg  # only `make peers` installs the drivers, and a test reads the class of this module

    connection = await asyncpg.connect(host=sockets, port=1, user="postgres")
    update = "UPDATE orders SET customer = $2, item = $3, cents = $4, note = $5 WHERE key = $1"
    select = "SELECT customer, item, cents, note FROM orders WHERE key = $1"
    return Database(
        connection.execute,
        lambda key, order: connection.execute(update, key, order.customer, order.item, order.cents, order.note),
        lambda key: connection.fetchrow(select, key),
    )


def with_psycopg(sockets: str) -> Database:
    import psycopg

    cursor = psycopg.connect(host=sockets, port=1, user="postgres", autocommit=True, prepare_threshold=0).cursor()
    update = "UPDATE orders SET customer = %s, item = %s, cents = %s, note = %s WHERE key = %s"
    select = "SELECT customer, item, cents, note FROM orders WHERE key = %s"
    return Database(
        cursor.execute,
        lambda key, order: cursor.execute(update, (order.customer, order.item, order.cents, order.note, key)),
        lambda key: cursor.execute(select, (key,)).fetchone(),
    )


async def create_table(database: Database, rows: int) -> None:
    for statement in (
        "CREATE TABLE orders (key bigint PRIMARY KEY, customer int, item text, cents int, note text)",
        f"""INSERT INTO orders SELECT n * {SCATTER_FACTOR} % {2**32}, n % {CUSTOMERS}, 'tea', 5, '{NOTE}'
            FROM generate_series(0::bigint, {rows - 1}) n""",
        "CREATE INDEX ON orders (customer)",
        "VACUUM ANALYZE orders",
        "CHECKPOINT",
        # The standbys must have caught up.
        """DO $$ BEGIN WHILE (SELECT count(*) FROM pg_stat_replication
            WHERE sync_state = 'quorum' AND replay_lsn >= pg_current_wal_flush_lsn()) < 2
            LOOP PERFORM pg_sleep(0.05), pg_stat_clear_snapshot(); END LOOP; END $$""",
    ):
        await resolved(database.execute(statement))


async def main(sockets: str, *options: str) -> None:
    await answer_requests(with_psycopg(sockets) if "--threads" in options else await with_asyncpg(sockets))


if __name__ == "__main__":
    import uvloop

    from harness import orders  # the requests name the functions of that module

    uvloop.run(orders.main(*sys.argv[1:]))
