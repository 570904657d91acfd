"""Three releases of a shop: one has some names, the next retires them, and the last gives them other types."""

from dataclasses import dataclass

import paxos

NAMES = ["Order.note", "coupons", "motto"]


@dataclass
class Order:
    price: int
    note: str = ""


class Shop(paxos.Replicated):
    orders: paxos.Table[int, Order]
    coupons: paxos.Table[str, int]
    motto: str = ""

    @paxos.command
    def fill(self, count: int, text: str = "secret") -> None:
        for key in range(count):
            self.orders[key] = Order(key, text)
        self.coupons[text], self.motto = 1, text

    @paxos.query
    def seen(self, key: int) -> tuple[int, str, int, str]:
        return self.orders[key].price, self.orders[key].note, len(self.coupons), self.motto


@paxos.retired("note")
@paxos.stored_as("Order")
@dataclass
class SmallOrder:
    price: int


@paxos.retired("coupons", "motto")
class Retired(paxos.Replicated):
    orders: paxos.Table[int, SmallOrder]

    @paxos.command
    def add(self, key: int) -> int:
        self.orders[key].price += 1
        return self.orders[key].price


@paxos.stored_as("Order")
@dataclass
class OtherOrder:
    price: int
    note: int = 7


class Retyped(paxos.Replicated):
    orders: paxos.Table[int, OtherOrder]
    coupons: paxos.Table[int, str]
    motto: int = 8

    @paxos.command
    def mark(self, key: int) -> None:
        self.orders[key].note = self.motto = 9

    @paxos.query
    def seen(self, key: int) -> tuple[int, int, int, int]:
        return self.orders[key].price, self.orders[key].note, len(self.coupons), self.motto
