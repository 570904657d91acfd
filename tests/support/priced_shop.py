"""The releases of a shop that goes from euros to cents with a recorded backfill."""

import functools
from dataclasses import dataclass
from typing import Any

import paxos
from paxos.testing import SimCluster

#: Before the change; with the backfill; relying on it; without the declaration; and a new release that takes FILLS back.
OLD, FILLS, RELIES, LATER, REVERTED = range(5)


@functools.cache
def shop(release: int) -> Any:
    """``cents`` stays optional, so that only the record of the backfill can refuse a release."""

    @dataclass
    class Order:
        price: int
        if release != OLD:
            cents: int | None = None

    class Shop(paxos.Replicated):
        orders: paxos.Table[int, Order]

        @paxos.command
        def set_prices(self, keys: list[int], euros: int) -> int:
            for key in keys:
                self.orders.setdefault(key, Order(0)).price = euros
                if release not in (OLD, REVERTED):
                    self.orders[key].cents = 100 * euros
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
            return self.stale() if release == RELIES else 0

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
