"""An export keeps its bytes, and a row is converted alike whatever rows came before it.

recorded_rows.txt has a line for each row of ``ROWS``: its JSON, and its cells in SQLite.
Change it only with the format of exports.
"""

import enum
import hashlib
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID, SafeUUID

import msgspec
import pydantic
import pytest

from drawn_values import LEAVES, PARIS
from paxos.offline.exports._columns import Columns
from paxos.offline.exports._json_reader import JsonReader
from paxos.offline.exports._json_writer import JsonWriter
from paxos.offline.exports.header import MachineHeader
from paxos.offline.exports.leaf_texts import leaf_json
from paxos.typed.codec.classes import type_name
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.stored import held_by
from tests.offline.exports.test_json_values import FORMS, Account, Order, header_of, owner_of


class Level(enum.Enum):
    NUMBER, TEXT, ZERO = 1, "1", 0.0


class Wide(enum.Flag):
    LOW, HIGH = 1, 1 << 70


class Line(pydantic.BaseModel):
    price: Decimal
    count: int = 1


@dataclass
class Invoice:
    total: Decimal
    sent: datetime
    token: UUID
    level: Level = Level.TEXT
    lines: list[Line] = field(default_factory=list)
    note: str | None = None
    scan: bytes = b""


NOON = datetime(2026, 3, 4, 12, 0, 0, 5)
ODD = [
    *LEAVES, Decimal("1" * 17_000), Decimal("sNaN5"), NOON.replace(fold=1), datetime.min, date.min, UUID(int=2**128 - 1),
    NOON.replace(tzinfo=timezone(timedelta(hours=2))), NOON.replace(tzinfo=timezone(timedelta(0), "UTC")), "[1]", "{}",
    '{"$type":"int","$value":1}', "Zoë " * 5000, "Zoë\udc80", Wide.LOW, Wide.LOW | Wide.HIGH,
]  # fmt: skip
INVOICES = [
    Invoice(Decimal("9.50"), NOON.replace(tzinfo=UTC), UUID(int=7 << 99)),
    Invoice(Decimal(0), NOON, UUID(int=0), Level.NUMBER, [Line(price=Decimal(2)), Line(price=Decimal(3), count=1)]),
    Invoice(
        Decimal("-1E+9"), NOON.replace(tzinfo=PARIS), UUID(int=1), note='Zoë said "no"\n' * 999, scan=b"\xff" * 999
    ),
]
#: The rows of each table, after their annotation.
ROWS: list[tuple[Any, list[Any]]] = [
    (Invoice, INVOICES),
    (Invoice | Wide | Any, [*INVOICES, *ODD]),
    *((cls, [each for each in ODD if type(each) is cls]) for cls in dict.fromkeys(map(type, ODD)) if cls is not type),
    *((hint, [value]) for hint, value, _ in FORMS),
]


def lines_of(hint: Any, values: list[Any]) -> list[str]:
    box, lines = owner_of(hint)(), []
    writer, encode = JsonWriter(held_by(box)), store_of(box.rows).codec.encode_row
    for value in values:
        data = writer.value("rows", encode(value))
        line = f"{msgspec.json.encode(data).decode()} {Columns(writer.types, 'rows').cells(1, data)!a}"
        lines.append(line if len(line) < 1000 else f"{line[:100]} ... {hashlib.sha256(line.encode()).hexdigest()}")
    return lines


def test_rows_have_their_recorded_form() -> None:
    recorded = Path(__file__).with_name("recorded_rows.txt").read_text("utf-8").splitlines()
    assert [line for hint, values in ROWS for line in lines_of(hint, values)] == recorded


def test_the_order_of_the_rows_does_not_matter() -> None:
    for hint, values in ROWS[:2]:
        assert lines_of(hint, values[::-1]) == lines_of(hint, values)[::-1]


def test_a_text_stands_alone_exactly_if_it_brings_its_value_back() -> None:
    dice, box = Random(1), owner_of(Any)()
    writer, encode = JsonWriter(held_by(box)), store_of(box.rows).codec.encode_row
    for _ in range(200):
        at = datetime.min + timedelta(microseconds=dice.randrange(3 * 10**17))
        zone = dice.choice([None, UTC, PARIS, timezone(timedelta(0), "Z"), timezone(timedelta(minutes=90))])
        for value in (
            at.replace(tzinfo=zone, fold=dice.randrange(2)),
            at.date(),
            Decimal(f"{dice.choice('+-')}{'7' * dice.choice([1, 30, 16_384, 16_385])}E{dice.choice([0, -5, 999])}"),
            UUID(int=dice.getrandbits(128), is_safe=dice.choice([*SafeUUID])),
            dice.randbytes(dice.randrange(9)),
        ):
            name = type_name(type(value))
            assert writer.value("rows", encode(value)) == {"$type": name, **leaf_json(name, value)}


def test_equal_data_of_another_class_name_another_member() -> None:
    reader = JsonReader(owner_of(Level))
    assert [reader.value("rows", each).name for each in (1, "1", 1, 0.0)] == ["NUMBER", "TEXT", "NUMBER", "ZERO"]
    for each in True, -0.0, [1]:
        with pytest.raises(ValueError, match="is no member"):
            reader.value("rows", each)


def test_a_later_row_is_checked_like_the_first() -> None:
    reader = JsonReader(owner_of(Order))
    for _ in range(2):
        assert reader.value("rows", {"buyer": "ada"}) == Order("ada")
        with pytest.raises(ValueError, match="are the same field"):
            reader.value("rows", {"buyer": "ada", "customer": "bob"})
        with pytest.raises(ValueError, match=r"value\.due: "):  # the first fault of a row is the one in the message
            reader.value("rows", {"due": "soon", "old": 1})


def test_a_default_is_reported_if_any_row_takes_it() -> None:
    header = header_of(owner_of(Account)())
    older = MachineHeader({}, [], header.keys, header.types | {"Account": {"password": "str"}})
    reader = JsonReader(owner_of(Account), older)
    reader.value("rows", {"password": "a", "credit": "1"})
    assert not reader.defaulted
    reader.value("rows", {"password": "a"})
    assert reader.defaulted == {"Account.credit"}


class Session(pydantic.BaseModel):
    _uses: int = 0


def test_the_default_of_a_private_attribute_is_reported_only_if_a_row_takes_it() -> None:
    reader = JsonReader(owner := owner_of(Session), header_of(owner()))
    assert reader.value("rows", {"__pydantic_private__": {"_uses": 1}})._uses == 1
    assert not reader.defaulted
    assert reader.value("rows", {})._uses == 0
    assert reader.defaulted == {"Session._uses"}
