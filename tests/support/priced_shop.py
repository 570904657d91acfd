"""The releases of a shop that goes from euros to cents with a recorded backfill."""

import functools
from dataclasses import dataclass
from typing import Any

import paxos
from paxos.testing import SimCluster

#: Before the change; with the backfill; relying on it; and without the declaration.
OLD, FILLS, RELIES, LATER = range(4)
#: New releases: two that take FILLS back, and keep or remove ``cents``; and one after RELIES that removes ``price``.
REVERTED, WITHOUT_CENTS, WITHOUT_PRICE = range(4, 7)


@functools.cache
def shop(release: int) -> Any:
    """``cents`` stays optional, so that only the record of the backfill can refuse a release."""

    @dataclass
    class Order:
        if release != WITHOUT_PRICE:
            price: int = 0
        if release not in (OLD, WITHOUT_CENTS):
            cents: int | None = None

    if release in (WITHOUT_CENTS, WITHOUT_PRICE):
        paxos.retired("cents" if release == WITHOUT_CENTS else "price")(Order)

    class Shop(paxos.Replicated):
        orders: paxos.Table[int, Order]
        notes: paxos.Table[int, str]

        @paxos.command
        def set_prices(self, keys: list[int], euros: int) -> int:
            for key in keys:
                order = self.orders.setdefault(key, Order())
                if release != WITHOUT_PRICE:
                    order.price = euros
                if release not in (OLD, REVERTED, WITHOUT_CENTS):
                    order.cents = 100 * euros
            return self.stale_seen()

        @paxos.command
        def remove(self, key: int) -> int:
            self.orders.pop(key, None)
            return self.stale_seen()

        @paxos.query
        def stale(self) -> int:
            return sum(each.cents != 100 * each.price for each in self.orders.values())

        @paxos.query
        def stale_seen(self) -> int:
            """Returns the number of wrong rows on which this release would rely."""
            return self.stale() if release in (RELIES, LATER) else 0

        if release == FILLS:

            @paxos.backfill("orders")
            def fill_cents(self, key: int, order: Order) -> None:
                order.cents = 100 * order.price

        elif release == RELIES:
            fill_cents = paxos.filled()
        elif release == REVERTED:

            @paxos.command
            def nothing(self) -> None: ...

    return Shop


async def roll_out(cluster: SimCluster, code: Any, *nodes: int) -> None:
    """Deploys a class for the first group and for the kind "shop"."""
    for node in nodes or (1, 2, 3):
        await (await cluster.deploy(node, code, kinds={"shop": code})).wait_ready(60)
