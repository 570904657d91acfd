"""The state machines that the targets attack. They have one class of each style that the codec treats differently."""

import enum
from dataclasses import dataclass, field
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, Generic, NamedTuple, TypeVar
from uuid import UUID

import msgspec
import pydantic

import paxos

#: Separates the parts of an input. A target adds their lengths and checksums, which a fuzzer cannot guess.
CUT = b"\xfe|\xfe"


class Color(enum.Enum):
    RED = 1


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


class Pair(NamedTuple):
    left: Any
    right: int = 0


class Packed(msgspec.Struct, frozen=True):
    inner: Any = None


@paxos.stored_as(inner="first")
class Model(pydantic.BaseModel, extra="allow"):
    inner: Any = "model"


class Text(str):
    pass


@paxos.retired("gone")
@dataclass(frozen=True, slots=True)
class Key:
    inner: Any = "key"


@dataclass
class Order:
    inner: Any = None
    key: Key = Key()
    notes: list[str] = field(default_factory=list)


Declared = Color | Rights | Pair | Packed | Model | Text | Key | Order | None


class Refusal(Exception):
    pass


class Naming(paxos.Replicated, Generic[TypeVar("T")]):  # noqa: UP046 (users also write this)
    """Its argument names classes, without a table."""


class Holder(Naming[Declared]):
    """Its snapshot has only attributes."""

    value: Any = None

    @paxos.command
    def put(self, value: Declared) -> None:
        self.value = value


class Box(paxos.Replicated):
    emits = Key
    rows: paxos.Table[int, Any]
    declared: paxos.Table[int, Declared]

    @paxos.command(raises=(Refusal, ExceptionGroup))
    def put(self, value: Any) -> Any:
        if type(value) is str and value == "fail":
            raise ExceptionGroup("all", [Refusal(1, [2])])
        self.rows[0] = value
        return value

    @paxos.command
    def typed(self, one: Declared, many: dict[str, list[int]] | tuple[float, ...] = ()) -> Declared:
        self.emit("typed", Key())
        return one

    @paxos.query
    def echo(self, value: Any) -> Any:
        return value


class Shop(paxos.Replicated):
    last: Key = Key(1)
    orders: paxos.Table[int, Declared]
    keys: paxos.Table[
        tuple[str, bytes, float, date, datetime, time, UUID, tuple[int, ...], bool, Decimal, Color | None], int
    ]

    @paxos.command
    def place(self, number: int, row: Declared) -> None:
        self.orders[number] = row


@dataclass
class Visit:
    at: datetime
    text: str


class Sorted(Shop):
    emits = int
    visits: paxos.Table[int, Visit]
    by_time = paxos.Index[Visit]("visits", "at")

    @paxos.command
    def visit(self, number: int) -> None:
        if number == 0:
            self.visits.clear()
        self.visits.pop(number - 1, None)
        self.visits[number], self.last = Visit(datetime.min, str(len(self.visits)) * number), Key(number)
        self.emit("visits", number)


class Unique(Sorted):
    only_one = paxos.Index[Visit]("visits", "at", unique=True)
    by_text = paxos.Index[Visit]("visits", "text", "at")
