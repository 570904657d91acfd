"""The population (clause 4.3 of the specification) and the mix of calls (clauses 2 and 5.2)."""

import itertools
import random
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from examples.tpcc import DISTRICTS, Address, Customer, District, History, Item, Order, OrderLine, Stock, Warehouse

SYLLABLES = ("BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING")
READS = ("order_status", "stock_level")
THEN = datetime(2026, 1, 2, 3, 4, 5, 678, UTC)
#: At the start, each customer has paid this amount.
PAID = Decimal("10.00")
BATCH_ROWS = 1000

Rows = list[tuple[Any, Any]]


class Workload:
    """Equal arguments give equal rows and calls. ``scale`` shrinks the numbers of items, customers and orders."""

    def __init__(self, warehouses: int, scale: float, seed: int = 0) -> None:
        self.warehouses, self.items, self.customers = warehouses, round(100_000 * scale), round(3000 * scale)
        self._names, self._random = self.customers // 3, random.Random(seed)

    def districts(self) -> list[tuple[int, int]]:
        return list(itertools.product(range(1, self.warehouses + 1), DISTRICTS))

    def _number(self, low: int, high: int) -> int:
        return low + int(self._random.random() * (high - low + 1))  # randint would take several times as long

    def _chance(self, percent: int) -> bool:
        return self._random.random() * 100 < percent

    def _skewed(self, mask: int, low: int, high: int, shift: int = 42) -> int:
        """The function NURand of the specification."""
        return ((self._number(0, mask) | self._number(low, high)) + shift) % (high - low + 1) + low

    def _text(self, low: int, high: int = 0) -> str:
        size = self._number(low, high) if high else low
        return self._random.randbytes(size // 2 + 1).hex()[:size]

    def _decimal(self, low: int, high: int, places: int = 2) -> Decimal:
        return Decimal(self._number(low, high)).scaleb(-places)

    def _last_name(self, number: int | None = None) -> str:
        if number is None or number >= self._names:
            # With equal shifts, calls would prefer the names that most customers have (clause 2.1.6.1).
            number = self._skewed(255, 0, self._names - 1, shift=223 if number is None else 157)
        return "".join(SYLLABLES[int(digit)] for digit in f"{number:03}")

    def _address(self) -> Address:
        text = self._text
        return Address(text(10, 20), text(10, 20), text(10, 20), text(2), f"{self._number(0, 9999):04}11111")

    def _data(self) -> str:
        return f"{self._text(9, 21)}ORIGINAL{self._text(9, 21)}" if self._chance(10) else self._text(26, 50)

    def _stock(self) -> Stock:
        return Stock(self._number(10, 100), tuple(self._text(24) for _ in DISTRICTS), 0, 0, 0, self._data())

    def _customer(self, w: int, d: int, c: int) -> Customer:
        return Customer(
            w, d, c, self._text(8, 16), "OE", self._last_name(c - 1), self._address(), self._text(16), THEN,
            "BC" if self._chance(10) else "GC", Decimal("50000.00"), self._decimal(0, 5000, 4), -PAID, PAID, 1, 0,
            self._text(300, 500),
        )  # fmt: skip

    def _line(self, order: Order) -> OrderLine:
        delivered, amount = (THEN, Decimal("0.00")) if order.carrier else (None, self._decimal(1, 999_999))
        return OrderLine(self._number(1, self.items), order.warehouse, delivered, 5, amount, self._text(24))

    def _tables(self) -> Iterator[tuple[str, Iterable[tuple[Any, Any]]]]:
        number, text, decimal = self._number, self._text, self._decimal
        items, people, payments = range(1, self.items + 1), range(1, self.customers + 1), itertools.count()
        ytd = PAID * len(people)
        yield "items", ((i, Item(number(1, 10_000), text(14, 24), decimal(100, 10_000), self._data())) for i in items)
        for w in range(1, self.warehouses + 1):
            yield "warehouses", [(w, Warehouse(text(6, 10), self._address(), decimal(0, 2000, 4), 10 * ytd))]
            yield "stock", (((w, i), self._stock()) for i in items)
        for w, d in self.districts():
            district = District(text(6, 10), self._address(), decimal(0, 2000, 4), ytd, len(people) + 1)
            yield "districts", [((w, d), district)]
            yield "customers", (((w, d, c), self._customer(w, d, c)) for c in people)
            yield "history", ((next(payments), History((w, d, c), (w, d), THEN, PAID, text(12, 24))) for c in people)
            orders = []
            for o, c in enumerate(self._random.sample(people, len(people)), 1):
                carrier = number(1, 10) if 10 * o <= 7 * len(people) else None
                orders.append(((w, d, o), Order(w, d, o, c, THEN, carrier, number(5, 15), True)))
            yield "orders", orders
            yield "new_orders", ((key, None) for key, order in orders if order.carrier is None)
            yield "lines", (((*key, n + 1), self._line(row)) for key, row in orders for n in range(row.line_count))

    def population(self) -> Iterator[tuple[str, Rows]]:
        """Yields the arguments of ``Wholesale.load``."""
        for table, rows in self._tables():
            left = iter(rows)
            while batch := list(itertools.islice(left, BATCH_ROWS)):
                yield table, batch

    def _sometimes_other(self, w: int, percent: int) -> int:
        if self.warehouses > 1 and self._chance(percent):
            return (w + self._number(0, self.warehouses - 2)) % self.warehouses + 1
        return w

    def _who(self) -> int | str:
        return self._last_name() if self._chance(60) else self._skewed(1023, 1, self.customers)

    def call(self) -> tuple[str, tuple[Any, ...]]:
        """Returns the name of a transaction, and its arguments."""
        number = self._number
        w, d, dice = number(1, self.warehouses), number(1, 10), number(1, 100)
        if dice <= 45:
            # The items are distinct and sorted, so that PostgreSQL meets no deadlock.
            items = sorted({self._skewed(8191, 1, self.items) for _ in range(number(5, 15))})
            if self._chance(1):
                items[-1] = self.items + 1
            wanted = [(item, self._sometimes_other(w, 1), number(1, 10)) for item in items]
            return "new_order", (w, d, self._skewed(1023, 1, self.customers), wanted)
        if dice <= 88:
            home = self._sometimes_other(w, 15)
            return "payment", (w, d, home, d if home == w else number(1, 10), self._who(), self._decimal(100, 500_000))
        if dice <= 92:
            return "order_status", (w, d, self._who())
        return ("delivery", (w, number(1, 10))) if dice <= 96 else ("stock_level", (w, d, number(10, 20)))
