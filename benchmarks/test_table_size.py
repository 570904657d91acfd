"""Each operation on a table of 50,000 rows and on one of five million. Goal: the large table takes at most twice as long.

One thread plays a leader without a log: it runs each write set on the tentative state, and applies it. The rows are dataclasses
with an index, under scattered keys. All times are processor times in µs.

Two operations miss the goal: the first write after idle time, and the moment when the leader shares its blocks with
the applied state again. In both, the leader frees the blocks that it has changed.
"""

import itertools
import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from random import Random

import pytest

import paxos
from harness.orders import CUSTOMERS, NOTE, ROWS_PER_COMMAND, Order, Orders, key_of
from harness.report import Report
from lone_leader import LoneLeader
from paxos.typed.write_sets._branch import DIVERGED_BYTES

pytestmark = pytest.mark.long

CALLS_PER_WRITE_SET = 100


class Shop(Orders):
    @paxos.command
    def remove(self, key: int) -> None:
        del self.orders[key]

    @paxos.query
    def of_customer(self, customer: int) -> list[Order]:
        return [*itertools.islice(self.by_customer.values(start=(customer,)), 5)]


def microseconds(work: Callable[[], object]) -> float:
    begun = time.thread_time()
    work()
    return (time.thread_time() - begun) * 1e6


class Table:
    def __init__(self, rows: int) -> None:
        self.leader, self.rows, self.dice = LoneLeader(Shop()), rows, Random(1)
        for first in range(0, rows, ROWS_PER_COMMAND):
            self.leader.run(Shop.add(first, min(first + ROWS_PER_COMMAND, rows)))

    def restart(self) -> None:
        """Loads the rows as from a checkpoint. All blocks are then full."""
        for rows in self.leader.applied.sections.values():
            rows.become(type(rows)(rows.pieces()))
        self.leader.lead(Shop)

    def _put(self, number: int) -> paxos.Command[None]:
        return Shop.put(key_of(number), Order(self.dice.randrange(CUSTOMERS), "tea", 7, NOTE))

    def _each(self, calls: list[paxos.Command[None]]) -> float:
        return microseconds(lambda: self.leader.run(*calls)) / len(calls)

    def measure(self) -> dict[str, float]:
        leader, view = self.leader, self.leader.view
        old = self.dice.sample(range(self.rows), CALLS_PER_WRITE_SET)
        new = self.dice.sample(range(self.rows, 2**31), CALLS_PER_WRITE_SET)
        return {
            "insert": self._each([*map(self._put, new)]),
            "replace": self._each([*map(self._put, old)]),
            "get": microseconds(lambda: [view.get(key_of(number - 1)) for number in old]) / len(old),
            "five rows of an index": microseconds(lambda: [view.of_customer(each % CUSTOMERS) for each in old])
            / len(old),
            "delete": self._each([Shop.remove(key_of(number)) for number in new]),
            "the first write after a snapshot": microseconds(
                lambda: (leader.applied.pinned(), leader.run(self._put(old[0])))
            ),
            "the first write after idle time": microseconds(lambda: (leader.lead(Shop), leader.run(self._put(old[1])))),
        }

    def share_again(self) -> float:
        """Changes rows until the leader shares its blocks anew, or has changed all. Returns the time of that step."""
        while self.leader.tentative.journal.diverged < min(DIVERGED_BYTES, self.leader.applied.size() // 2):
            self.leader.run(*[self._put(self.dice.randrange(self.rows)) for _ in range(CALLS_PER_WRITE_SET)])
        return microseconds(lambda: self.leader.lead(Shop))


def test_operations(report: Report, tiny: bool) -> None:
    """The reported time is that of an insert into the large table."""
    tables = {"small": Table(200 if tiny else 50_000), "large": Table(2000 if tiny else 5_000_000)}
    found: dict[str, list[float]] = defaultdict(list)
    for when in "", ", after a restart":
        for _, (size, table) in itertools.product(range(1 if tiny else 15), tables.items()):
            for operation, took in table.measure().items():
                found[f"{operation}{when}: {size}"].append(took)
        for size, table in tables.items():
            found[f"sharing again{when}: {size}"].append(table.share_again())
            table.restart()
    figures = {name: statistics.median(each) for name, each in sorted(found.items())}
    report.times("table size", [each / 1e6 for each in found["insert: large"]], figures)
