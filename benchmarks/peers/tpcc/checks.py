"""Checks that the systems do the same work, and that their data stay consistent."""

from collections.abc import Iterable, Sequence
from datetime import datetime
from decimal import Decimal
from typing import Any, NamedTuple

import paxos
from examples.tpcc import Wholesale
from paxos.cli.bench import BenchFailed

from .workload import PAID, Workload

#: sqlite3 has no decimal numbers. It gets integers, of which so many make 1.
UNITS = 10_000
SCALARS = {int, str, bool, float, Decimal, datetime, type(None)}


class Audit(NamedTuple):
    """The sums of one district, with money in ``UNITS``."""

    w: int
    d: int
    warehouse_ytd: int
    ytd: int
    next_order: int
    last_order: int
    first_waiting: int
    last_waiting: int
    waiting: int
    ordered_lines: int
    lines: int


class Audited(Wholesale):
    @paxos.query
    def audit(self, w: int, d: int) -> tuple[int | Decimal, ...]:
        """Returns the fields of an ``Audit``."""
        district, orders = self.districts[w, d], list(self.orders.values(prefix=(w, d)))
        waiting = [number for _, _, number in self.new_orders.keys(prefix=(w, d))]
        return (
            w, d, self.warehouses[w].ytd, district.ytd, district.next_order, orders[-1].number,
            min(waiting, default=0), max(waiting, default=0), len(waiting),
            sum(order.line_count for order in orders), len(self.lines.keys(prefix=(w, d))),
        )  # fmt: skip


def flat(values: Iterable[Any]) -> list[Any]:
    """Unpacks all nested sequences and dataclasses."""
    found = []
    for value in values:
        if type(value) in SCALARS:
            found.append(value)
        else:
            found += flat(vars(value).values() if hasattr(value, "__dict__") else value)
    return found


def plain(result: object) -> list[Any]:
    """Returns a result in a form that all systems share. Their clocks differ, so all times count as equal."""
    values = ["a time" if isinstance(value, datetime | float) else value for value in flat([result])]
    return [int(value * UNITS) if isinstance(value, Decimal) else value for value in values]


def check_equal(call: object, ours: object, theirs: object) -> None:
    if plain(ours) != plain(theirs):
        raise BenchFailed(f"the results of {call} differ: tables give {plain(ours)}, and SQL gives {plain(theirs)}")


class Acknowledged:
    """Counts the orders and the money that a system has confirmed to its callers."""

    def __init__(self) -> None:
        self.orders = self.paid = 0

    def add(self, kind: str, arguments: Sequence[Any], result: object) -> None:
        """The result of an order that was undone is None."""
        if kind == "new_order" and result is not None:
            self.orders += 1
        elif kind == "payment":
            self.paid += int(arguments[-1] * UNITS)


def check_consistent(system: str, rows: Iterable[object], work: Workload, acknowledged: Acknowledged) -> None:
    """Checks the conditions 1 to 4 of clause 3.3.2, and that each acknowledged order and payment counts once."""
    audits = [Audit(*plain(row)) for row in rows]
    for each in audits:
        conditions = {
            1: each.warehouse_ytd == sum(other.ytd for other in audits if other.w == each.w),
            2: each.next_order - 1 == each.last_order and (not each.waiting or each.last_waiting == each.last_order),
            3: not each.waiting or each.last_waiting - each.first_waiting + 1 == each.waiting,
            4: each.ordered_lines == each.lines,
        }
        if broken := [number for number, holds in conditions.items() if not holds]:
            raise BenchFailed(f"{system} breaks the conditions of consistency {broken}: {each}")
    at_start = work.customers * len(work.districts())
    orders = sum(each.last_order for each in audits) - at_start
    paid = sum(each.ytd for each in audits) - int(at_start * PAID * UNITS)
    if (orders, paid) != (acknowledged.orders, acknowledged.paid):
        raise BenchFailed(f"{system} has {orders=} and {paid=}, but has acknowledged {vars(acknowledged)}")
