"""A decoded row takes at most 1.2 times the memory of the original."""

import gc
import tracemalloc
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pydantic
import pytest

import paxos

pytestmark = pytest.mark.slow

COUNT = 2000
#: A row repeats each text. Python shares only those of one letter by itself.
WORDS = "abcde"


@dataclass(frozen=True)
class Order:
    number: int
    word: str
    price: float


@dataclass(slots=True)
class Slotted:
    number: int
    word: str
    price: float


class Model(pydantic.BaseModel):
    number: int
    word: str
    price: int = 5


class Row(NamedTuple):
    number: int
    word: str


class Store(paxos.Replicated):
    rows: paxos.Table[int, list[Order | Slotted | Model | Row | Any]]

    @paxos.command
    def touch(self) -> None:
        pass


ITEMS: dict[str, Callable[[int], object]] = {
    "dataclasses": lambda n: Order(n, WORDS[n % 5], n / 7),
    "dataclasses as keys": lambda n: {Order(n + each, WORDS[n % 5], n / 7): 1 for each in range(3)},
    "dataclasses with slots": lambda n: Slotted(n, WORDS[n % 5], n / 7),
    "pydantic models": lambda n: Model(number=n, word=WORDS[n % 5]),
    "named tuples": lambda n: Row(n, WORDS[n % 5]),
    "small lists": lambda n: [n, 1],
    "empty lists": lambda _: [],
    "small dicts": lambda n: {"n": n, "w": WORDS[n % 5]},
    "counters and deques": lambda n: (Counter(WORDS[: n % 5]), deque([n])),
    "sets": lambda n: set(WORDS[: n % 5]),
    "times": lambda n: datetime(2026, 1, 1, microsecond=n, tzinfo=ZoneInfo("Europe/Paris")),
}


def kept_by(work: Callable[[], Any]) -> int:
    gc.collect()  # also empties the lists of free objects, whose use tracemalloc does not see
    tracemalloc.start()
    try:
        work()
        gc.collect()
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", ITEMS)
def test_a_decoded_row_is_not_much_larger(name: str) -> None:
    store, rows = Store(), []
    original = kept_by(lambda: rows.append([ITEMS[name](n) for n in range(COUNT)]))
    store.rows[0] = rows[0]
    again = kept_by(lambda: rows.append(store.rows[0]))
    assert rows[0] == rows[1]
    assert again <= 1.2 * original
