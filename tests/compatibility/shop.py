"""The part of the promised service that has tables, indexes and an outbox.

The data of a release were written by ``FIRST``. A later release must serve them with that class, and with the next one.
"""

import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import paxos
from paxos.recipes import Effect, run_outbox
from projects import project_in

DEADLINE = 30.0
FIRST = """
from dataclasses import dataclass

import paxos
from paxos.recipes import Outbox


@dataclass
class Order:
    customer: str
    invoice: str | None
    price: int


@dataclass(frozen=True)
class Mail:
    to: str


class Shop(Outbox[Mail]):
    orders: paxos.Table[int, Order]
    by_customer = paxos.Index[Order]("orders", "customer")
    by_invoice = paxos.Index[Order]("orders", "invoice", unique=True)
    last: int = 0

    @paxos.command
    def place(self, customer: str, invoice: str | None, price: int) -> int:
        self.last += 1
        self.orders[self.last] = Order(customer, invoice, price)
        self.add_effect(Mail(customer))
        return self.last

    @paxos.query
    def prices(self, customer: str) -> list[int]:
        return [order.price for order in self.by_customer.values(prefix=(customer,))]

    @paxos.query
    def buyer(self, invoice: str) -> str:
        return self.by_invoice[invoice].customer
"""
#: The next code renames a field, and adds a field and an index.
SECOND = (
    FIRST.replace("@dataclass\nclass Order", '@paxos.stored_as(euros="price")\n@dataclass\nclass Order')
    .replace("    price: int\n", "    euros: int\n    cents: int = 0\n")
    .replace("order.price", "order.euros + order.cents")
    .replace("    last: ", '    by_euros = paxos.Index[Order]("orders", "euros")\n    last: ')
)


@contextmanager
def loaded(folder: Path, text: str) -> Iterator[Any]:
    """Yields the class in a text."""
    with project_in(folder, {"promised_shop.py": text}) as project:
        yield project.load("promised_shop:Shop")


def fill(group: paxos.SyncGroup, shop: Any, number: int) -> None:
    """Writes one round."""
    group.execute(shop.place("Zoë", f"A-{number}", number))
    group.execute(shop.place("Ada", None, 10 * number))


def check(node: paxos.SyncNode, shop: Any, rounds: tuple[int, ...]) -> None:
    """Reads all back, writes more, and delivers the outbox. Closes the node."""
    group, mails = node.group("shop"), []
    for _ in range(2):
        assert group.read(shop.prices("Ada"), timeout=DEADLINE) == [10 * number for number in rounds]
        assert {group.read(shop.buyer(f"A-{number}")) for number in rounds} == {"Zoë"}
        with pytest.raises(paxos.DuplicateKey):
            group.execute(shop.place("Ada", "A-1", 0))
        mails.append(shop.outbox(group).counts().ready)
        group.execute(shop.place("Grace", None, 1))
    assert mails == [2 * len(rounds), 2 * len(rounds) + 1]
    assert group.read(shop.prices("Grace")) == [1, 1]
    sent: queue.Queue[Effect[Any]] = queue.Queue()
    with ThreadPoolExecutor() as threads, node:  # the delivery ends with the node
        threads.submit(run_outbox, node, shop, sent.put)
        receivers = sorted(sent.get(timeout=DEADLINE).item.to for _ in range(mails[-1] + 1))
    assert receivers == sorted(["Ada", "Zoë"] * len(rounds) + ["Grace"] * 2)
