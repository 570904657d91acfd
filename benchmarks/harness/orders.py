"""The table of a service with worker processes. The functions prepare it, at a node or through a client."""

from dataclasses import dataclass
from itertools import islice

import paxos

ROWS_PER_COMMAND = 2000
CUSTOMERS = 9973
#: Multiplying by this odd number scatters the keys, and keeps them distinct.
SCATTER_FACTOR = 2654435761
NOTE = "x" * 60
REPORT_ROWS = 20_000


@dataclass
class Order:
    customer: int
    item: str
    cents: int
    note: str


def key_of(number: int) -> int:
    return number * SCATTER_FACTOR % 2**32


class Orders(paxos.Replicated):
    local_queries = True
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

    @paxos.query
    def report(self, start: int) -> int:
        """A slow query."""
        return sum(order.cents for order in islice(self.orders.values(start=start), REPORT_ROWS))


async def fill(group: paxos.Group, rows: int) -> None:
    for first in range(0, rows, ROWS_PER_COMMAND):
        await group.execute(Orders.add(first, min(first + ROWS_PER_COMMAND, rows)), timeout=60)


async def catch_up(group: paxos.Group) -> None:
    await group.read(Orders.get(0), timeout=60)


async def checkpoint(group: paxos.Group) -> None:
    await catch_up(group)
    await group.admin.checkpoint()


async def share_lease(group: paxos.Group, seconds: float) -> None:
    await group.admin.set_lease(seconds, shared=seconds > 0)
