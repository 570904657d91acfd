"""Generated cells in JSON Lines, CSV and SQLite arrive exactly, or are refused with their line and their field.

A generator draws the meaning first, and then writes its text. So no expected value comes from a parser of the import.
"""

import base64
import csv
import enum
import json
import math
import sqlite3
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import cache
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID

import pydantic
import pytest

import paxos
from paxos.offline.exports.import_choice import table_named
from paxos.offline.exports.import_file import FILE_ERRORS, ImportFile
from paxos.offline.exports.import_table import open_spool
from paxos.offline.stopped_node import silent

FORMATS = "jsonl", "csv", "db"
KEY_TYPES = int, float, Decimal, str, bytes, bool, date, time, datetime, UUID
REFUSED = object()
TABLE: Any = paxos.Table


class Json(str):
    """A number, an array or an object. JSON Lines have it without quotes."""


class Cell(NamedTuple):
    hint: Any
    written: Any
    meant: Any
    formats: tuple[str, ...] = FORMATS


class Level(enum.Enum):
    NUMBER, TEXT, HALF, TWO = 1, "1", 0.5, 2


class Right(enum.Flag):
    READ, WRITE = 1, 4


class Token(bytes):
    pass


class Weight(float):
    pass


class Name(str):
    pass


@paxos.stored_as(new="old")
@dataclass(frozen=True)
class Renamed:
    new: int = 0


class Open(pydantic.BaseModel, extra="allow"):
    size: int = 0


def numbers(dice: Random) -> Iterator[Cell]:
    sign = dice.choice([1, -1])
    for whole in sign * dice.randrange(1, 1000), sign * (2**53 + 1), sign * (dice.getrandbits(90) | 1):
        for hint in int, int | float:
            yield Cell(hint, Json(whole), whole)
        yield Cell(Any, Json(whole), whole, ("jsonl",))
        yield Cell(Decimal, Json(whole), Decimal(whole))
        yield Cell(float, str(whole), float(whole), ("csv", "db"))
        yield Cell(int, Json(f"{whole}.0"), whole if abs(whole) < 2**53 else REFUSED)
        text = Json(f"{whole}.{'0' * dice.randrange(20, 40)}1")
        yield Cell(Decimal, text, Decimal(text))
        yield Cell(float, text, float(Fraction(text)))
        yield Cell(Weight, text, Weight(Fraction(text)))
        for hint in int, int | float, bool, Fraction:
            yield Cell(hint, text, REFUSED)
        for hint in Any, Decimal | float, str:
            yield Cell(hint, text, REFUSED, ("jsonl",))
    real = math.ldexp(sign * dice.random(), dice.randrange(-1000, 1000))
    for hint in float, int | float, Any:
        yield Cell(hint, Json(real), real, ("jsonl",))
        yield Cell(hint, real, real, ("db",))
    yield Cell(Any, Json(Decimal.from_float(0.1)), 0.1, ("jsonl",))
    yield Cell(int | float, Json("2.50"), 2.5)
    yield Cell(Decimal, Json("2.50"), Decimal("2.50"))
    yield Cell(Decimal, 0.1, Decimal("0.1"), ("db",))
    yield Cell(Decimal, 0.1 + 0.2, REFUSED, ("db",))
    yield Cell(int, 3.0, 3, ("db",))
    yield Cell(int, 3.5, REFUSED, ("db",))
    yield Cell(int, Json("1e-999"), REFUSED)
    yield Cell(int | float, Json("1e-" + "9" * 30), REFUSED)
    yield Cell(int | float, "-Infinity", -math.inf, ("csv", "db"))
    yield Cell(int | float, "9" * 5000, REFUSED)
    yield Cell(complex, f"1{real:+}j", complex(1, real))
    yield Cell(Fraction, f"{whole}/7", Fraction(whole, 7))
    for hint in float, Weight, complex, int | float, int:
        yield Cell(hint, Json(f"{sign}e{dice.randrange(309, 999)}"), REFUSED)
    for hint in int, float, Weight, Decimal, Fraction, complex:
        yield Cell(hint, "2026_01", REFUSED)


def times(dice: Random) -> Iterator[Cell]:
    second = datetime(2000, 1, 1) + timedelta(seconds=dice.randrange(10**9))
    micros, day = dice.randrange(10**6), second.date()
    for suffix, zone in ("", None), ("Z", UTC), ("-03:30", timezone(-timedelta(minutes=210))):
        at = second.replace(microsecond=micros, tzinfo=zone)
        for more in "", "000", f"{dice.randrange(1, 1000):03}":
            is_finer = more.strip("0")
            clock = second.strftime(dice.choice(["%H:%M:%S.", "%H%M%S,"])) + f"{micros:06}{more}{suffix}"
            yield Cell(datetime, f"{day}{dice.choice('T ')}{clock}", REFUSED if is_finer else at)
            yield Cell(time, clock, REFUSED if is_finer else at.timetz())
    for clock in "10.5", "10:30.5", "10:30:00:25", "10:30+01:99", "10:30+01.5", "10:30+00:00:00.5", "23:59:60":
        yield Cell(time, clock, REFUSED)
        yield Cell(datetime, f"{day}T{clock}", REFUSED)
    yield Cell(datetime, f"{day}+02:00", REFUSED)
    yield Cell(datetime, str(day), datetime.combine(day, time()))
    for form in "%Y-%m-%d", "%Y%m%d", "%G-W%V-%u":
        yield Cell(date, day.strftime(form), day)
    for form in "%Y-%m-%d %H:%M", "%Y%m%d%H", "%G-W%V":
        yield Cell(date, second.strftime(form), REFUSED)
    yield Cell(timedelta, f"-P2DT1H1M5.{micros:06}0S", -timedelta(2, 3665, micros))
    yield Cell(timedelta, "PT1.5H", timedelta(minutes=90))
    for text in f"PT5.{micros:06}4S", "PT0.00000001M", "P1M":
        yield Cell(timedelta, text, REFUSED)


def texts(dice: Random) -> Iterator[Cell]:
    for text in "".join(dice.choices(' \t\r\n,"\\0é😀', k=8)), "", "007", "1.0", "null", "[1]":
        yield Cell(str, text, text)
        yield Cell(int | str, text, text)
        yield Cell(Name, text, Name(text))
    data = dice.randbytes(16)
    for cls in bytes, bytearray, Token:
        yield Cell(cls, base64.b64encode(data).decode(), cls(data), ("jsonl", "csv"))
        yield Cell(cls, data, cls(data), ("db",))
        yield Cell(cls, data.hex(), REFUSED, ("db",))
        yield Cell(cls, "QR==", REFUSED)
    yield Cell(Any, data, data, ("db",))
    yield Cell(str, data, REFUSED, ("db",))
    yield Cell(UUID, data.hex().upper(), UUID(bytes=data))
    yield Cell(UUID, UUID(bytes=data).urn, UUID(bytes=data))
    yield Cell(UUID, f"{{{UUID(bytes=data)}}}", UUID(bytes=data))
    yield Cell(UUID, f"0x{data[1:].hex()}", REFUSED)
    yield Cell(IPv4Address, ".".join(map(str, data[:4])), IPv4Address(data[:4]))
    yield Cell(IPv4Network, "10.0.0.1/8", REFUSED)
    yield Cell(Path, f"/{data.hex()}", Path("/", data.hex()))


def members(dice: Random) -> Iterator[Cell]:
    for text in "1", "TRUE", "t", "0", "False", "f":
        yield Cell(bool, text, text[0] in "1Tt", ("csv", "db"))
    yield Cell(bool, Json(dice.randrange(2, 99)), REFUSED)
    yield Cell(Level, "HALF", Level.HALF)
    yield Cell(Level, "1", Level.TEXT)
    yield Cell(Level, Json(1), Level.NUMBER, ("jsonl",))
    yield Cell(Level, Json(2), Level.TWO)
    yield Cell(Level, Json(0.5), Level.HALF)
    yield Cell(Level, Json("0.5000000000000000000001"), REFUSED)
    yield Cell(Right, Json(5), Right.READ | Right.WRITE)
    for bits in "7", "-1", "1.5":
        yield Cell(Right, Json(bits), REFUSED)


def containers(dice: Random) -> Iterator[Cell]:
    n = dice.randrange(1, 1000)
    for hint in Any, dict[str, int], dict[int, int], Counter[str], OrderedDict[str, int]:
        yield Cell(hint, Json(f'{{"{n}": 1, "{n}": 2}}'), REFUSED)
    for hint in dict[int, int], dict[Decimal, int]:
        yield Cell(hint, Json(f'{{"{n}": 1, "0{n}": 2}}'), REFUSED)
    for hint in set[int], frozenset[float], set[Any], set[Decimal]:
        yield Cell(hint, Json(f"[{n}, {n}.0]"), REFUSED)
    yield Cell(SimpleNamespace, Json(f"[{n}]"), REFUSED)
    yield Cell(Random, Json([2**32 + n] * 624 + [0]), REFUSED)
    yield Cell(Open, Json(f'{{"more": {n}}}'), REFUSED)
    yield Cell(
        Open, Json(f'{{"size": 1, "__pydantic_extra__": {{"more": {n}}}}}'), Open.model_validate({"size": 1, "more": n})
    )
    yield Cell(set[str], Json('["a", "a"]'), REFUSED)
    yield Cell(set[Level], Json('["TWO", 2]'), REFUSED)
    yield Cell(set[Renamed], Json('[{}, {"new": 0}]'), REFUSED)
    yield Cell(set[datetime], Json('["2026-01-01T10:00Z", "2026-01-01T11:00+01"]'), REFUSED)
    yield Cell(Renamed, Json('{"new": 1, "old": 2}'), REFUSED)
    yield Cell(Renamed, Json(f'{{"new": {n}}}'), Renamed(n))
    yield Cell(dict[int, int], Json(f'{{"{n}": 1}}'), {n: 1})
    yield Cell(deque[int], Json('{"$type": "collections.deque", "$value": [1, 2], "$maxlen": 1}'), REFUSED)
    yield Cell(deque[int], Json('{"$type": "collections.deque", "$value": [1], "$maxlen": 1}'), deque([1], 1))


def as_json(written: Any) -> str:
    return written if isinstance(written, Json) else json.dumps(written)


def nested(cell: Cell, dice: Random) -> Cell:
    hint, text, meant = cell.hint, as_json(cell.written), cell.meant
    choices = [
        Cell(list[hint], Json(f"[{text}]"), [meant]),  # type: ignore[valid-type]
        Cell(dict[str, tuple[int, hint | None]], Json(f'{{"a": [1, {text}]}}'), {"a": (1, meant)}),  # type: ignore[valid-type]
    ]
    return dice.choice(choices)._replace(meant=REFUSED) if meant is REFUSED else dice.choice(choices)


@cache
def owner_of(key: Any, field: Any) -> Any:
    row = make_dataclass("Entry", [("cell", field)], namespace={"__module__": __name__})
    return type("Box", (paxos.Replicated,), {"__annotations__": {"rows": TABLE[key, row]}})


def write(path: Path, key: Any, cell: Any) -> None:
    path.unlink(missing_ok=True)
    if path.suffix == ".jsonl":
        path.write_text(f'\n{{"id": {as_json(key)}, "cell": {as_json(cell)}}}\n')
    elif path.suffix == ".csv":
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([("id", "cell"), (key, cell)])
    else:
        with closing(sqlite3.connect(path)) as db:
            db.execute("pragma synchronous=off")
            db.execute("create table rows as select ? as id, ? as cell", (key, cell))


def imported(path: Path, owner: Any, *names: str) -> tuple[Any, Any]:
    """Returns the key and the cell that would be sent. A refusal must have one of the ``names``."""
    with closing(open_spool()) as spool:
        file, table = ImportFile(path, silent, print, 1 << 20), table_named("rows", {0: owner}, spool, "none")
        try:
            table.add_foreign(file, "rows", ["id"])
        except FILE_ERRORS as error:
            message = str(error)
        else:
            [[(_, key, row)]] = table.pages()
            return key, row.cell
    assert file.place == ("row 1 of rows" if file.is_sqlite else "line 2")
    assert any(name in message for name in names), message
    return REFUSED, REFUSED


@pytest.mark.parametrize("seeds", [1, pytest.param(10, marks=pytest.mark.long)])
@pytest.mark.parametrize("suffix", FORMATS)
@pytest.mark.parametrize("draw", [numbers, times, texts, members, containers])
def test_a_cell_is_exact_or_refused(
    tmp_path: Path, draw: Callable[[Random], Iterator[Cell]], suffix: str, seeds: int
) -> None:
    path = tmp_path / f"rows.{suffix}"
    for dice in map(Random, range(seeds)):
        cells = [*draw(dice)]
        cells += [nested(each, dice) for each in cells if "jsonl" in each.formats]
        for cell in [each for each in cells if suffix in each.formats]:
            write(path, 1, cell.written)
            _, value = imported(path, owner_of(int, cell.hint), "value.cell", "'cell'")
            assert (type(value), repr(value)) == (type(cell.meant), repr(cell.meant)), cell
            if cell.hint in KEY_TYPES and not (isinstance(cell.meant, time) and cell.meant.tzinfo):
                write(path, cell.written, 1)
                assert imported(path, owner_of(cell.hint, int), "key")[0] == cell.meant, cell


def test_a_text_that_is_no_utf_8_is_refused_with_its_row(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "a.db")) as db:
        db.execute("create table rows as select 1 as id, cast(x'ff' as text) as cell")
    assert imported(tmp_path / "a.db", owner_of(int, str), "'cell'") == (REFUSED, REFUSED)


@pytest.mark.parametrize(
    ("name", "text"), [("a.csv", "\nid,cell,cell\n1,2,3\n"), ("a.jsonl", '\n{"id": 1, "cell": 2, "cell": 3}')]
)
def test_two_columns_with_one_name_are_refused(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    assert imported(tmp_path / name, owner_of(int, int), "'cell' twice") == (REFUSED, REFUSED)


@pytest.mark.parametrize(
    ("hint", "refused", "advice", "followed", "meant"),
    [
        (Any, "[Infinity]", "value.cell[0]: JSON has no", '[{"$type": "float", "$value": "Infinity"}]', [math.inf]),
        (bytes, "ab12", "cast", b"ab12", b"ab12"),
        (time, "10:00:00.0000011", "microseconds", "10:00:00.000001", time(10, microsecond=1)),
        (Any, "[0.10000000000000001]", "Write 0.1,", "[0.1]", [0.1]),
        (Any, "[1e-999]", "decimal.Decimal", '[{"$type": "decimal.Decimal", "$value": 1e-999}]', [Decimal("1e-999")]),
    ],
)
def test_the_advice_works(tmp_path: Path, hint: Any, refused: str, advice: str, followed: Any, meant: Any) -> None:
    for written, expected in (refused, REFUSED), (followed, meant):
        write(tmp_path / "a.db", 1, written)
        assert imported(tmp_path / "a.db", owner_of(int, hint), advice)[1] == expected
