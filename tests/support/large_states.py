"""States of many shapes, for the tests and the benchmark of samples."""

from __future__ import annotations

import array
import enum
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import date, timedelta
from decimal import Decimal
from functools import cached_property, partial
from pathlib import PurePosixPath
from types import SimpleNamespace
from typing import Any

import attrs
import pydantic

import paxos


class Color(enum.Enum):
    RED = 1


@dataclass(frozen=True)
class Key:
    color: Color
    number: int

    @cached_property
    def double(self) -> int:
        return 2 * self.number


@dataclass(eq=False, repr=False)  # the text of a graph would take minutes
class Box:
    content: Any = 5
    owner: Any = None
    cache: paxos.Transient[int] = 0

    def after_restore(self) -> None:
        self.cache = -1


@dataclass
class Ticket:
    id: uuid.UUID = field(default_factory=uuid.uuid4)


class Numbered:
    def __init__(self, counter: list[int]) -> None:
        counter[0] += 1


@attrs.frozen(cache_hash=True)
class Name:
    text: str


class Model(pydantic.BaseModel):
    number: int
    text: str = "a"
    tags: list[str] = []


class Holder(paxos.Replicated):
    data: Any
    known: Key | Box | Name | Model | Ticket | Numbered | None
    calls: paxos.Transient[int]

    def __init__(self) -> None:
        self.data = self.known = None
        self.calls = 0

    @paxos.command
    def put(self, key: int, value: int) -> None:
        self.data[key] = value


def holding(data: object) -> Holder:
    machine = Holder()
    machine._paxos_check()
    machine.data = data(machine) if callable(data) and not isinstance(data, type) else data
    return machine


def numbers(size: int) -> dict[int, int]:
    return {number: number + 1 for number in range(size)}


def thinned(size: int, kept: slice) -> dict[int, int]:
    mapping = numbers(size)
    for number in set(mapping).difference(range(size)[kept]):
        del mapping[number]
    return mapping


def moved(size: int) -> OrderedDict[int, int]:
    mapping = OrderedDict(numbers(size))
    for number in range(0, size, 3):
        mapping.move_to_end(number)
    return mapping


def family(size: int, machine: Holder) -> dict[int, Box]:
    children: dict[int, Box] = {}
    children.update((number, Box([number, machine], children)) for number in range(size))
    return children


def graph(size: int) -> dict[int, Box]:
    boxes = {number: Box(number) for number in range(size)}
    for number, box in boxes.items():
        box.owner = [boxes[(number * step + step) % size] for step in (1, 7, 31)]
    return boxes


def chain(size: int, last: int = 0) -> Box:
    box = Box(last)
    for number in range(size):
        box = Box(number, box)
    return box


#: Each function gets a size. It returns the data for :func:`holding`.
SHAPES: dict[str, Callable[[int], object]] = {
    "dict": numbers,
    "texts": lambda size: {f"account {number}": number for number in range(size)},
    "nested": lambda size: {"a": Box(numbers(size)), "b": Box()},
    "lists in a dict": lambda size: {number: list(range(1000)) for number in range(size // 1000 + 1)},
    "list": lambda size: list(range(size)),
    "deque": lambda size: deque(range(size)),
    "OrderedDict": moved,
    "Counter": lambda size: Counter(numbers(size)),
    "defaultdict": lambda size: defaultdict(int, numbers(size)),
    "defaultdicts": lambda size: defaultdict(
        partial(defaultdict, int), {number: defaultdict(int, numbers(10)) for number in range(size // 10)}
    ),
    "OrderedSet": lambda size: paxos.OrderedSet(range(size)),
    "str": lambda size: "ä€" * 20 * size,
    "bytes": lambda size: bytes(100 * size),
    "buffers": lambda size: [bytearray(100 * size), array.array("d", bytes(80 * size))],
    "int": lambda size: [-(1 << 20 * size), 1 << 400 * size],
    "Decimal": lambda size: Decimal("1" * 10 * size),
    "attributes": lambda size: SimpleNamespace(**{f"a{number}": number for number in range(size)}),
    "models": lambda size: {number: Model(number=number, text="b") for number in range(size // 10)},
    "first deleted": lambda size: thinned(size, slice(-size // 50, None)),
    "last deleted": lambda size: thinned(size, slice(size // 10)),
    "most deleted": lambda size: thinned(size, slice(size // 2, size // 2 + 3)),
    "parents": lambda size: partial(family, size // 10),
    "graph": lambda size: graph(size // 10),
    "chain": lambda size: chain(size // 10),
    "tuple keys": lambda size: {(number, "a"): number for number in range(size)},
    "UUID keys": lambda size: {uuid.UUID(int=number): number for number in range(size // 10)},
    "date keys": lambda size: {date.min + timedelta(number): number for number in range(size // 10)},
    "path keys": lambda size: {PurePosixPath(f"/a/{number}"): number for number in range(size // 10)},
    "object keys": lambda size: {Key(Color.RED, number): Name(str(number)) for number in range(size // 10)},
    "identity keys": lambda size: {Box(number): number for number in range(size // 10)},
    "NaN keys": lambda size: {float("nan"): number for number in range(size)},
    "long keys": lambda size: {f"{number:1000}": number for number in range(size // 100)},
}
