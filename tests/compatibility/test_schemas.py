"""A directory has the schema of its classes as text. A release that words a schema differently would know no earlier class.

So change neither these classes nor ``schema.json``. They have the forms that ``service.py`` lacks.
"""

import enum
import json
from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypeAliasType, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic

import paxos
from paxos.typed.releases.schema import Schema, declarations_of

T = TypeVar("T", int, str)
Id = NewType("Id", UUID)
Pair = TypeAliasType("Pair", tuple[T, T], type_params=(T,))  # noqa: UP040 (as it was recorded)


class Right(enum.Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: float
    y: float = 0.5


class Note(TypedDict):
    text: str
    file: NotRequired[Path]


class Customer(pydantic.BaseModel):
    id: Id
    seen: pydantic.AwareDatetime | None = None


@attrs.define
class Line:
    price: Decimal = Decimal("1.50")


class Stock(msgspec.Struct):
    count: Annotated[int, msgspec.Meta(ge=0, lt=100)]


@dataclass(slots=True)
class Order:
    lines: list[Line] = field(default_factory=list)
    rights: Right = Right.READ | Right.WRITE


class Gift(Order):
    mode: Literal["fast", 2] = "fast"


class Shelf(dict[str, Stock]):
    pass


class Shop(paxos.Replicated):
    orders: paxos.Table[int, deque[Order]]
    visits: paxos.Table[tuple[str, Id], defaultdict[str, Counter[str]]]
    shelves: paxos.Table[str, Shelf | None]
    place: Point | None = None

    @paxos.command
    def visit(self, who: Customer, pair: Pair[int] = (1, 2), *way: Point, **notes: Note) -> Mapping[str, Sequence[Any]]:
        return {}


def texts() -> dict[str, str]:
    schema = Schema({0: Shop})
    return declarations_of(Shop) | {"description": schema.description, "checksum": schema.checksum}


def test_the_texts_of_a_schema_stay() -> None:
    """The arguments of a generic alias have replaced its name. That changes only the checksum, as each deployment does."""
    then = json.loads(Path(__file__).with_name("schema.json").read_text())
    del then["alias Pair"]
    pair = then["command visit/parameter pair"].replace("Pair[int]", "tuple[int, int]")
    assert texts() == then | {"command visit/parameter pair": pair, "checksum": "a062e2152c33ad61-b97a71601c56e5fe"}
