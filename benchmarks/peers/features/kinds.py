"""The classes of the named groups."""

from collections.abc import Callable
from dataclasses import asdict
from datetime import datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from pydantic import BaseModel

import paxos
from paxos.recipes import Counter, Dict, Lock, Outbox, Queue

from .rows import Cart, Letter, Member, Notice, Order, Status, cart, letter, member, notice, order
from .shop import Shop


class OrderModel(BaseModel):
    customer: str
    total: Decimal
    placed: datetime
    token: UUID
    status: Status
    quantity: int
    note: str | None = None


class LineModel(BaseModel):
    article: str
    price: Decimal
    count: int


class CartModel(BaseModel):
    placed: datetime
    quantity: int
    lines: list[LineModel]


#: Makes a row for each table of ``Shapes``.
SHAPES: dict[str, Callable[[int], Any]] = {
    "dataclass": order,
    "model": lambda number: OrderModel(**asdict(order(number))),
    "nested": cart,
    "nested_model": lambda number: CartModel(**asdict(cart(number))),
    "text": letter,
}


class Shapes(paxos.Replicated):
    dataclass: paxos.Table[int, Order]
    model: paxos.Table[int, OrderModel]
    nested: paxos.Table[int, Cart]
    nested_model: paxos.Table[int, CartModel]
    text: paxos.Table[int, Letter]

    @paxos.command
    def change(self, table: str, key: int) -> None:
        getattr(self, table)[key].quantity += 1

    @paxos.command
    def put_dataclass(self, key: int, row: Order) -> None:
        self.dataclass[key] = row

    @paxos.command
    def put_model(self, key: int, row: OrderModel) -> None:
        self.model[key] = row

    @paxos.command
    def put_nested(self, key: int, row: Cart) -> None:
        self.nested[key] = row

    @paxos.command
    def put_nested_model(self, key: int, row: CartModel) -> None:
        self.nested_model[key] = row

    @paxos.command
    def put_text(self, key: int, row: Letter) -> None:
        self.text[key] = row

    @paxos.query
    def get_dataclass(self, key: int) -> Order:
        return self.dataclass[key]

    @paxos.query
    def get_model(self, key: int) -> OrderModel:
        return self.model[key]

    @paxos.query
    def get_nested(self, key: int) -> Cart:
        return self.nested[key]

    @paxos.query
    def get_nested_model(self, key: int) -> CartModel:
        return self.nested_model[key]

    @paxos.query
    def get_text(self, key: int) -> Letter:
        return self.text[key]


class Club(paxos.Replicated):
    """Each call works on many rows, and returns their number."""

    time_limit = 600  # a slow command belongs into the table
    members: paxos.Table[int, Member]
    by_email = paxos.Index[Member]("members", "email", unique=True)

    @paxos.command
    def reset(self, count: int) -> None:
        self.members.clear()
        self.members.update({key: member(key) for key in range(count)})

    @paxos.command
    def add_all(self, members: list[Member]) -> int:
        for key, each in enumerate(members):
            self.members[key] = each
        return len(self.members)

    @paxos.command
    def add_new(self, members: list[Member]) -> int:
        for key, each in enumerate(members):
            if each.email not in self.by_email:
                self.members[key] = each
        return len(self.members)

    @paxos.command
    def reward_by_key(self, keys: list[int]) -> int:
        for key in keys:
            self.members[key].points += 1
        return len(keys)

    @paxos.command
    def reward_by_email(self, emails: list[str]) -> int:
        for email in emails:
            self.by_email[email].points += 1
        return len(emails)

    @paxos.query
    def everybody(self) -> list[Member]:
        return list(self.members.values())


class Notices(Dict[Notice]):
    pass


class Mails(Queue[Notice]):
    pass


class Mailer(Outbox[Notice]):
    @paxos.command
    def send(self, count: int) -> None:
        for number in range(count):
            self.add_effect(notice(number))


KINDS = {
    "shop": Shop, "shapes": Shapes, "club": Club, "counter": Counter, "dict": Notices, "lock": Lock, "queue": Mails,
    "outbox": Mailer,
}  # fmt: skip
