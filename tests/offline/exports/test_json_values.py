"""Rows as JSON data and as cells: their plain form, the exact way back, and bad input."""

import enum
import sqlite3
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from http import HTTPStatus
from pathlib import Path
from random import Random
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pydantic_core
import pytest

import paxos
from drawn_values import LEAVES, PARIS, STYLES, Arguments, Drawn
from paxos.offline.exports._columns import Columns
from paxos.offline.exports._json_reader import JsonReader
from paxos.offline.exports._json_writer import JsonWriter
from paxos.offline.exports.exact_json import parse_json
from paxos.offline.exports.header import MachineHeader
from paxos.offline.exports.import_file import FILE_ERRORS
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.stored import held_by

T = TypeVar("T")


class Color(enum.Enum):
    RED = "r"


class Right(enum.Flag):
    READ, WRITE = 1, 16


@paxos.retired("old")
@paxos.stored_as(buyer="customer")
@dataclass
class Order:
    buyer: str
    due: date | None = None
    price: float = 0
    paid: bool = False
    tags: list[Color] = field(default_factory=list)


class Point(NamedTuple):
    x: int
    y: int = 0


class Pin(msgspec.Struct):
    x: int


class Span(TypedDict):
    start: date


class Page(pydantic.BaseModel, Generic[T]):  # noqa: UP046 (users also write this)
    first: T
    size: int = 10


class Name(str):
    pass


def tagged(name: str, value: object, **more: object) -> dict[str, object]:
    return {"$type": name, "$value": value} | {f"${key}": each for key, each in more.items()}


DAY, ISO = date(2026, 12, 27), "2026-12-27"
FORMS: list[tuple[Any, object, object]] = [
    (date | None, DAY, ISO),
    (date | str, DAY, tagged("datetime.date", ISO)),
    (date | str, ISO, ISO),
    (datetime, datetime(2026, 12, 27, tzinfo=UTC), f"{ISO}T00:00:00.000000+00:00"),
    (timedelta, timedelta(1, 2), "P1DT2S"),
    (Decimal, Decimal("1.50"), "1.50"),
    (Fraction, Fraction(1, 3), "1/3"),
    (bytes, b"\xff", "/w=="),
    (float, 1, 1),
    (int | float, 1, 1),
    (float, float("nan"), tagged("float", "nan")),
    (int, 1 << 63, tagged("int", str(1 << 63))),
    (int, True, tagged("bool", True)),
    (Path, Path("[1]"), "[1]"),
    (Name, Name("a"), "a"),
    (Literal[Color.RED], Color.RED, "RED"),
    (HTTPStatus, HTTPStatus.OK, "OK"),
    (Right, Right.READ | Right.WRITE, 17),
    (pydantic.HttpUrl, pydantic.TypeAdapter(pydantic.HttpUrl).validate_python("http://a.b/"), "http://a.b/"),
    (Any, pydantic_core.Url("http://a.b/"), tagged("pydantic_core.Url", "http://a.b/")),
    (set[str], {*"cab"}, [*"abc"]),
    (Sequence[date], [DAY], [ISO]),
    (Sequence[int], (1,), tagged("tuple", [1])),
    (tuple[int, date], (1, DAY), [1, ISO]),
    (deque[int], deque([1], 2), tagged("collections.deque", [1], maxlen=2)),
    (Counter[str], Counter("a"), {"a": 1}),
    (dict[date, date], {DAY: DAY}, {ISO: ISO}),
    (dict[int, date], {1: DAY}, tagged("dict", [[1, ISO]])),
    (Any, {"$type": "int"}, tagged("dict", [["$type", "int"]])),
    (Any, {"$value": [1]}, {"$value": [1]}),
    (Span, {"start": DAY}, {"start": ISO}),
    (Point, Point(1), {"x": 1, "y": 0}),
    (Point | None, None, None),
    (Point | Pin, Pin(1), {"$type": "Pin", "x": 1}),
    (Order, Order("ada", DAY), {"customer": "ada", "due": ISO, "price": 0, "paid": False, "tags": []}),
    (Page[date], Page[date](first=DAY), {"first": ISO, "size": 10}),
    (Page[int], Page[int](first=1, size=10), {"first": 1, "size": 10, "$fields_set": ["first", "size"]}),
]


def owner_of(row: Any, key: Any = int) -> Any:
    return type("Box", (paxos.Replicated,), {"__annotations__": {"rows": paxos.Table[key, row]}})


def header_of(box: Any) -> MachineHeader:
    types = JsonWriter(held_by(box)).types
    return MachineHeader({}, [], types.keys, types.fields)


def through_sqlite(columns: Columns, key: object, row: object) -> dict[str, Any]:
    types = columns.sql_types()
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(f"create table t ({', '.join(map(' '.join, types.items()))})")
        database.execute(f"insert into t values ({', '.join('?' * len(types))})", columns.cells(key, row))
        return dict(zip(types, database.execute("select * from t").fetchone(), strict=True))


def round_trip(box: Any, value: object, key: object = 0) -> Any:
    """Returns the data of a row, after it has come back from both formats with the same bytes."""
    box.rows[key] = value
    store, writer, reader = store_of(box.rows), JsonWriter(held_by(box)), JsonReader(type(box), header_of(box))
    stored = store.rows.get(store.encoded(key))
    data = writer.key("rows", store.encoded(key)), writer.value("rows", stored)
    cells = through_sqlite(Columns(writer.types, "rows"), *data)
    for key_data, row in parse_json(msgspec.json.encode(data).decode()), Columns(reader.types, "rows").read(cells):
        assert reader.key("rows", key_data) == key
        assert store.codec.encode_row(reader.value("rows", row)) == stored or writer.rows_with_copies, row
    return data[1]


@pytest.mark.parametrize(("hint", "value", "data"), FORMS, ids=map(str, range(len(FORMS))))
def test_the_form_of_a_value(hint: Any, value: object, data: object) -> None:
    assert round_trip(owner_of(hint)(), value) == data


def test_each_leaf_comes_back_with_and_without_its_annotation() -> None:
    box = owner_of(Any)()
    for value in [*LEAVES, Random(1), msgspec.UNSET]:
        if type(value) is not int or value.bit_length() < 10_000:  # no call can carry the others
            round_trip(box, value)
            round_trip(owner_of(type(value))(), value)


def test_keys_come_back() -> None:
    for hint, key in [
        (tuple[Color, bytes, UUID | None, bool], (Color.RED, b"\0", UUID(int=1), True)),
        (tuple[date, ...], (DAY, DAY)),
        (tuple[int, float], (10**30, float("inf"))),
        (tuple[int], (1,)),
        (tuple[int, int] | None, None),
    ]:
        round_trip(owner_of(None, hint)(), None, key)


@pytest.mark.parametrize("seeds", [2, pytest.param(40, marks=pytest.mark.long)])
def test_drawn_values_come_back_and_run_no_code(seeds: int) -> None:
    for dice in map(Random, range(seeds)):
        drawn = Drawn(dice, STYLES)
        box = drawn.module.Box()
        for _ in range(25):
            value = Arguments(drawn, dice).value()
            drawn.module.RAN.clear()
            round_trip(box, value)
            assert not drawn.module.RAN


def test_an_export_keeps_its_meaning_for_a_wider_class() -> None:
    assert JsonReader(owner_of(date | str), header_of(owner_of(date)())).value("rows", ISO) == DAY


def test_shared_parts_are_counted_and_cycles_are_refused() -> None:
    box = owner_of(Any)()
    writer, encode = JsonWriter(held_by(box)), store_of(box.rows).codec.encode_row
    part: list[object] = []
    assert writer.value("rows", encode([part, part])) == [[], []]
    assert writer.rows_with_copies == 1
    part.append(part)
    with pytest.raises(ValueError, match="contains itself"):
        writer.value("rows", encode(part))


def test_a_changed_text_never_loses_to_the_exact_form() -> None:
    owner = owner_of(datetime)
    data = round_trip(owner(), datetime(2026, 12, 27, tzinfo=PARIS))
    assert (data["$value"], data["$zone"]) == (f"{ISO}T00:00:00.000000+01:00", "Europe/Paris")
    with pytest.raises(ValueError, match=r"remove \$stored"):
        JsonReader(owner).value("rows", data | {"$value": ISO})
    columns = Columns(JsonReader(owner).types, "rows")
    cells = through_sqlite(columns, 1, data)
    assert cells["_row"] == data["$value"]
    assert columns.read(cells | {"_key": 2}) == (2, data)
    assert columns.read(cells | {"_row": ISO}) == (1, ISO)


@dataclass
class Account:
    password: str = ""
    credit: Decimal = Decimal(0)


@dataclass
class Admin(Account):
    level: int = 0


class Sparse(TypedDict, total=False):
    a: int | None
    b: int | None


@pytest.mark.parametrize("hint", [Account, Account | Pin])
@pytest.mark.parametrize("row", [Account("secret", Decimal("1.50")), Admin("secret", Decimal("1.50"), 3)])
def test_a_dropped_column_is_gone(hint: Any, row: Account) -> None:
    box = owner_of(hint)()
    reader = JsonReader(type(box), header_of(box))
    columns = Columns(reader.types, "rows")
    cells = through_sqlite(columns, 1, round_trip(box, row))
    del cells["password"]
    assert "secret" not in str(cells)
    assert repr(reader.value("rows", columns.read(cells)[1])) == repr(replace(row, password=""))
    del cells["credit"]
    assert reader.value("rows", columns.read(cells)[1]) == replace(row, password="", credit=Decimal(0))


def test_the_exact_column_has_only_the_cells_that_need_it() -> None:
    columns = Columns(JsonWriter(held_by(owner_of(Account)())).types, "rows")
    assert columns.cells(1, {"password": "a", "credit": "1.50"}) == [1, "a", 1.5, '{"credit":"1.50"}']
    columns = Columns(JsonReader(owner_of(list[float])).types, "rows")
    assert columns.cells(1, [1e-7])[-1] is None


def test_a_missing_entry_differs_from_none() -> None:
    for key in 1, 10**30:
        for row in {}, {"a": None}, {"a": None, "b": 1}, {"b": 1, "a": None}, None:
            round_trip(owner_of(Sparse | None)(), row, key)


def test_columns_that_do_not_fit_the_table_are_refused() -> None:
    columns = Columns(JsonReader(owner_of(int)).types, "rows")
    for cells in {"_row": 1}, {"_key": 1, "_exact": "[]"}, {"_key": 1, "_exact": 5}:
        with pytest.raises(ValueError, match="needs the columns _key"):
            columns.read(cells)
    for exact in '{"$names": 1}', '{"$others": []}':
        with pytest.raises(FILE_ERRORS):
            columns.read({"_key": 1, "_exact": exact})
    with pytest.raises(ValueError, match="needs 1 column"):
        columns.foreign({"a": "1", "b": "2"}, ["a", "b"], is_csv=True, is_sqlite=False)
    with pytest.raises(ValueError, match="take one column"):
        columns.foreign({"id": "1", "a": "1", "b": "2"}, ["id"], is_csv=True, is_sqlite=False)


def test_a_row_may_grow_only_by_a_limited_number_of_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.offline.exports._json_writer._MOST_COPIES", 100)
    box, part = owner_of(Any)(), [0] * 99
    round_trip(box, [part] * 2)
    with pytest.raises(ValueError, match="too often"):
        round_trip(box, [part] * 3)


@paxos.stored_as(left="right", right="left")
@dataclass
class Swapped:
    left: int
    right: int


def test_the_stored_names_of_an_export_are_not_renamed_again() -> None:
    assert round_trip(owner_of(Swapped)(), Swapped(1, 2)) == {"right": 1, "left": 2}


def test_the_cells_of_another_program() -> None:
    reader = JsonReader(owner_of(Order))
    cells = {"buyer": "", "due": "", "price": "", "paid": "TRUE", "tags": '["r", "RED"]'}
    _, data = Columns(reader.types, "rows").foreign(cells | {"id": "1"}, ["id"], is_csv=True, is_sqlite=False)
    assert reader.value("rows", data) == Order("", paid=True, tags=[Color.RED] * 2)


def test_a_blob_of_another_program_never_becomes_a_text() -> None:
    def read(hint: Any) -> object:
        reader = JsonReader(owner_of(hint))
        _, data = Columns(reader.types, "rows").foreign(
            {"id": 1, "data": b"\xff"}, ["id"], is_csv=False, is_sqlite=True
        )
        return reader.value("rows", data)

    assert read(Any) == read(bytes) == b"\xff"
    with pytest.raises(ValueError, match="must be str"):
        read(str)


BAD: list[tuple[Any, object, str]] = [
    (Order, {}, "value.buyer: it is missing"),
    (Point, {}, "Point.x is missing"),
    (Pin, {}, "value.x: it is missing"),
    (Pin, {"x": 1, "z": 1}, "Pin has no attribute 'z'"),
    (Order, {"buyer": 1}, "value.buyer: it is the int 1, but must be str"),
    (Order, {"buyer": "a", "nope": 1}, "value.nope: Order has no such field"),
    (Order, {"buyer": "a", "old": 1}, "no field 'old'"),
    (Order, {"buyer": "a", "due": "soon"}, "value.due: 'soon' is no valid datetime.date"),
    (Order, {"buyer": "a", "tags": ["BLUE"]}, "value.tags[0]: 'BLUE' is no member"),
    (Decimal, 0.1 + 0.2, "rounded"),
    (Order, 1, "must be an object"),
    (date, tagged("datetime.date", ISO, zone="UTC"), "other entries"),
    (Decimal, "1" * 20_000, "at most 16384 characters"),
    (Any, msgspec.json.decode("[" * 101 + "1" + "]" * 101), "more than 100 levels"),
    (Fraction, "1e999999999", "no valid"),
    (Any, tagged("os.system", "true"), "cannot hold the class"),
    (Any, tagged("dict", [[1, 1], [1, 2]]), "two equal keys"),
    (set[Point], [{"x": each * (2**61 - 1)} for each in range(200)], "collide"),
    (Any, msgspec.json.decode("[" * 200 + "]" * 200), "more than 100 levels"),
]


@pytest.mark.parametrize(("hint", "data", "message"), BAD, ids=map(str, range(len(BAD))))
def test_bad_data_are_refused_with_their_place(hint: Any, data: object, message: str) -> None:
    with pytest.raises(ValueError, match=r"^value") as raised:
        JsonReader(owner_of(hint)).value("rows", data)
    assert message in str(raised.value)


def test_any_tag_with_any_content_is_a_value_or_a_value_error() -> None:
    owner = owner_of(Order | Page[int] | Point | Right | Name | Any)
    reader = JsonReader(owner)
    others = "type", "range", "zoneinfo.ZoneInfo", "pydantic.NoUrl", "datetime.timezone", "uuid.UUID", ""
    for name in *store_of(owner().rows).codec.forms, *others:
        for entry in "$value", "$stored", "$fields_set", "$maxlen", "__class__", "default_factory":
            for data in None, 10**12, "", "8c", [], [10**12], ["d", 5], [[1]], {"a": 1}:
                for content in {}, {"$value": []}:
                    with suppress(ValueError):
                        reader.value("rows", {"$type": name, **content, entry: data})
