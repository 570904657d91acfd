"""A file as people and their programs save it gives the rows of the clean file, or a message that names the cause."""

import json
import sqlite3
import tracemalloc
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import paxos
from paxos.offline.exports.import_choice import table_named
from paxos.offline.exports.import_file import FILE_ERRORS, ImportFile
from paxos.offline.exports.import_table import open_spool
from paxos.offline.stopped_node import silent

MAX_VALUE = 1 << 20


@dataclass
class Item:
    name: str = ""
    note: str | None = None
    count: int | None = None
    price: Decimal | None = None
    day: date | None = None
    at: datetime | None = None
    blob: bytes | None = None


class Shop(paxos.Replicated):
    items: paxos.Table[int, Item]
    rates: paxos.Table[date, float]
    files: paxos.Table[bytes, bytes]


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read(
    text: str | None,
    *readings: str,
    name: str = "a.csv",
    table: str = "items",
    key: str = "id",
    skip: Sequence[str] = (),
) -> tuple[Any, list[str]]:
    """Returns the rows or the refusal, and the warnings."""
    if text is not None:
        Path(name).write_bytes(text.encode(errors="surrogateescape"))
    warnings: list[str] = []
    with closing(open_spool()) as spool:
        file = ImportFile(Path(name), silent, warnings.append, MAX_VALUE)
        target = table_named(table, {0: Shop}, spool, "none")
        try:
            target.add_foreign(file, table, [key], skip, readings)
        except FILE_ERRORS as error:
            return f"{file.place}: {error}", warnings
        return {key: row for page in target.pages() for _, key, row in page}, warnings


def column(field: str, cells: Sequence[str], *readings: str, separator: str = ";") -> Any:
    lines = [f"id{separator}{field}", *(f'{at}{separator}"{cell}"' for at, cell in enumerate(cells))]
    rows, _ = read("\n".join(lines) + "\n", *readings)
    return rows if isinstance(rows, str) else [getattr(each, field) for each in rows.values()]


CLEAN = {1: Item("Zoë", "a,;\tb"), 2: Item("Bob")}
CSV = 'id,name,note\n1,Zoë,"a,;\tb"\n2,Bob,\n'
OBJECTS = [{"id": 1, "name": "Zoë", "note": "a,;\tb"}, {"id": 2, "name": "Bob"}]
SEMICOLONS = 'id;name;note\n1;Zoë;"a,;\tb"\n2;Bob;\n'
TABS = 'id\tname\tnote\n1\tZoë\t"a,;\tb"\n2\tBob\t\n'


@pytest.mark.parametrize("start", ["", "\ufeff"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("name", "text", "reported"),
    [
        ("a.csv", CSV, []),
        ("a.CSV", SEMICOLONS, []),
        ("a.tsv", TABS, []),
        ("a.txt", TABS, []),
        ("a.csv", CSV[:-1], ["line 3 has no line break"]),
        ("a.csv", CSV.replace("\n", ",,\n"), []),
        ("a.csv", CSV.replace("\n2", "\n\n,,\n  \n2"), ["line 3 is skipped", "line 4 is skipped", "line 5 is skipped"]),
        ("a.csv", CSV.replace("id,name,note", "ID,Name ,NOTE"), []),
        ("a.csv", '"id", "name", "note"\n1, Zoë, "a,;\tb"\n2, Bob, \n', []),
        ("a.csv", f"Customers,,\n,,\n{CSV}", ["line 1 is skipped: 'Customers'", "line 2 is skipped"]),
        ("a.csv", f"Customers, by id\n{SEMICOLONS}", ["line 1 is skipped: 'Customers, by id'"]),
        ("a.csv", f"sep=;\n{SEMICOLONS}", ["line 1 is skipped"]),
        ("a.jsonl", "\n\n".join(map(json.dumps, OBJECTS)), ["line 2 is skipped"]),
        ("a.json", json.dumps(OBJECTS), []),
        ("a.txt", f"\n{json.dumps(OBJECTS, indent=2, ensure_ascii=False)}\n", []),
    ],
)
def test_an_ordinary_file_gives_the_clean_rows(name: str, text: str, reported: list[str], start: str, end: str) -> None:
    rows, warnings = read(start + text.replace("\n", end), name=name)
    assert rows == CLEAN
    assert [each[: len(words)] for each, words in zip(warnings, reported, strict=True)] == reported


@pytest.mark.parametrize(
    ("text", "place", "cause"),
    [
        ("1,Ada\nid,name\n2,Bob\n", "line 1", "above the header"),
        ("number,name\n1,Ada\n", "line 1", "only number, name"),
        ("id,name,NAME\n1,a,b\n", "line 1", "twice"),
        ("id,name,,\n1,Ada,,\n2,Bob,lost,\n", "line 3", "--skip ''"),
        ("id,name,note\n1,Smith, John,\n", "line 2", "4 cells"),
        ('id,name\n1,a\n"",""\n', "line 3", "key"),
        ("id\tnote\n1\t\\N\n", "line 2", "NULL"),
        ("id,name\n1,a\n2,Zo\udceb\n", "line 3", "UTF-8"),
        ("id;price\n1;1,234\n2\n", "line 2", "ambiguous"),
        ("id,price\n1,1.234\n2\n", "line 3", "1 cells"),
        ('[{"id": 1}, {"id": 2}', "item 3", "cut off"),
        ('[{"id": 1}, {"id": 2', "item 2", "cut off"),
        ('[{"id": 1}, 5, {"id": 2}]', "item 2", "objects"),
        ('[{"id": 1} {"id": 2}]', "item 2", "array"),
        ('[{"id": 1}][{"id": 2}]', "item 2", "array"),
        ('[{"id": 1}, {"id": 2, "name": 5}]', "item 2", "name"),
        ("[ ]", "item 1", "no rows"),
    ],
)
def test_a_refusal_names_the_place_and_the_cause(text: str, place: str, cause: str) -> None:
    said, _ = read(text, name="a.txt")
    assert said.startswith(f"{place}: ")
    assert cause in said


def test_options_name_columns_in_any_case() -> None:
    assert read("ID,Name,More\n1,Ada,'=x\n", key="Id", skip=["more"])[0] == {1: Item("Ada")}
    assert read("COUNT\n7\n", key="COUNT")[0] == {7: Item(count=7)}


def test_many_empty_lines_are_counted() -> None:
    rows, warnings = read(CSV + ",,\n" * 5000)
    assert (rows, len(warnings) < 30, "5,000" in warnings[-1]) == (CLEAN, True, True)


def test_quotes_tell_an_empty_value_from_null() -> None:
    rows, _ = read('id,name,note,count,blob\n1,"","","",""\n2,,,,\n')
    assert rows == {1: Item("", "", None, blob=b""), 2: Item("", None, None, blob=None)}


def test_line_ends_in_a_cell_stay() -> None:
    assert column("note", cells := ["a\rb", "a\r\nb", "a\nb", " a "]) == cells


@pytest.mark.parametrize(
    ("field", "cells", "meant"),
    [
        ("price", ["1,50", "-20,00", "3"], "1.50 -20.00 3"),
        ("price", ["1,234", "7", "0,5"], "1.234 7 0.5"),
        ("price", ["1,234", "7", "0.5"], "1234 7 0.5"),
        ("price", ["1.234", "1.234,5", "1\xa0234,5", "1,5E-3"], "1234 1234.5 1234.5 0.0015"),
        ("price", ["1.234", "0.125"], "1.234 0.125"),
        ("count", ["1,234", "1,234,567"], "1234 1234567"),
        ("day", ["01/02/2024", "31/1/2024"], "2024-02-01 2024-01-31"),
        ("day", ["01/02/2024", "1/31/2024"], "2024-01-02 2024-01-31"),
        ("day", ["01.02.2024", "2024-03-04", "13.02.2024"], "2024-02-01 2024-03-04 2024-02-13"),
        ("day", ["02/02/2024", "2024/1/2", "3 Feb 2024"], "2024-02-02 2024-01-02 2024-02-03"),
        ("day", ["March 4, 2024", "05-Apr-2024"], "2024-03-04 2024-04-05"),
        ("at", ["1/2/2024 12:05 AM", "1/13/2024 1:05:09 PM"], "2024-01-02T00:05 2024-01-13T13:05:09"),
        ("at", ["13.02.2024 9:30:00.5+01:00"], "2024-02-13T09:30:00.5+01:00"),
        ("blob", ["deadbeef", r"\x00ff", r"\x"], "deadbeef 00ff "),
        ("blob", ["DEADBEEF", "0xFFFF"], "deadbeef ffff"),
        ("blob", ["deadbeef", "/w=="], "75e69d6de79f ff"),
    ],
)
@pytest.mark.parametrize("separator", ";,")
def test_a_column_with_one_reading(field: str, cells: list[str], meant: str, separator: str) -> None:
    parsers: dict[str, Any] = {
        "price": Decimal, "count": int, "day": date.fromisoformat, "at": datetime.fromisoformat, "blob": bytes.fromhex
    }  # fmt: skip
    assert column(field, cells, separator=separator) == [*map(parsers[field], meant.split(" "))]


@pytest.mark.parametrize(
    ("field", "cell", "meanings"),
    [
        ("price", "1,234", {"decimal-point": 1234, "decimal-comma": Decimal("1.234")}),
        ("price", "1.234", {"decimal-point": Decimal("1.234"), "decimal-comma": 1234}),
        ("day", "01/02/2024", {"day-first": date(2024, 2, 1), "month-first": date(2024, 1, 2)}),
        ("blob", "0000", {"hex": b"\0\0", "base64": b"\xd3\x4d\x34"}),
        ("note", "'=1+1", {"guarded": "=1+1", "verbatim": "'=1+1"}),
    ],
)
def test_an_ambiguous_cell_needs_an_option(field: str, cell: str, meanings: dict[str, object]) -> None:
    for said in column(field, ["", cell]), column(field, ["", cell], *meanings):
        assert all(each in said for each in ("line 3: ", field, cell, *(f"--read-as {each}" for each in meanings)))
    assert {each: column(field, [cell], each)[0] for each in meanings} == meanings


def test_a_file_with_commas_has_decimal_points() -> None:
    assert column("price", ["1.234"], separator=",") == [Decimal("1.234")]
    assert "ambiguous" in column("price", ["1.234", "1,234"], separator=",")


@pytest.mark.parametrize(
    ("field", "cells"),
    [
        ("price", ["1,5", "1.5"]),
        ("price", ["1.5", "1,5"]),
        ("price", ["1", "1,23,4"]),
        ("count", ["1", "1,5"]),
        ("day", ["13/01/2024", "01/13/2024"]),
        ("day", ["13/01/2024", "14/01/24"]),
        ("day", ["13/01/2024", "30/02/2024"]),
        ("day", ["13/01/2024", "14/01/2024 10:00"]),
        ("day", ["13/01/2024", "45322"]),
        ("blob", ["ff", "/w=="]),
    ],
)
def test_a_cell_that_does_not_fit_its_column_is_refused(field: str, cells: list[str]) -> None:
    said = column(field, cells)
    assert (said[:8], field in said) == ("line 3: ", True)


def test_each_column_has_its_own_reading_and_texts_have_none() -> None:
    rows, _ = read("id;price;count;note\n1;1,234;1,234;1,5\n2;0,5;;\n3;;1,000,000;\n")
    assert rows[1] == Item(note="1,5", count=1234, price=Decimal("1.234"))
    assert read("on;rate\n13.01.2024;0,5\n", table="rates", key="on")[0] == {date(2024, 1, 13): 0.5}


def test_an_array_is_read_in_pieces() -> None:
    notes = {at: '}{"\\ä' * (at * 997 % 5000) for at in range(100)}
    text = json.dumps([{"id": at, "note": note} for at, note in notes.items()])
    assert len(text) > 2 * MAX_VALUE
    assert read(text, name="a.json")[0] == {at: Item(note=note) for at, note in notes.items()}


@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.csv", "a.db"])
def test_a_record_beyond_max_value_is_not_parsed(name: str) -> None:
    lists = f"[{'[],' * 8 * MAX_VALUE}[]]"
    if name == "a.db":
        with closing(sqlite3.connect(name)) as db:
            db.execute("create table items as select 1 as id, ? as day", [lists])
    else:
        line = f'{{"id": 1, "day": {lists}}}'
        Path(name).write_text({"a.jsonl": line, "a.json": f"[{line}]", "a.csv": f'id,day\n1,"{lists}"'}[name])
    tracemalloc.start()
    try:
        said, _ = read(None, name=name)
        assert tracemalloc.get_traced_memory()[1] < 10 * MAX_VALUE
    finally:
        tracemalloc.stop()
    assert "max_value" in said


@pytest.mark.parametrize("is_array", [False, True])
def test_hexadecimal_bytes_in_json_are_not_taken_for_base64(is_array: bool) -> None:
    """``paxos sql --format json`` writes blobs in this way, and PostgreSQL with a prefix."""

    def blobs(cells: list[object], *readings: str) -> Any:
        records = [{"id": at, "blob": cell} for at, cell in enumerate(cells)]
        text = json.dumps(records) if is_array else "\n".join(map(json.dumps, records))
        rows, _ = read(text, *readings, name="a.json")
        return rows if isinstance(rows, str) else [each.blob.hex() for each in rows.values() if each.blob is not None]

    assert "--read-as hex" in blobs(["", None, "deadbeef"])
    assert blobs(["", None, "deadbeef"], "hex") == ["", "deadbeef"]
    assert blobs(["deadbeef"], "base64") == ["75e69d6de79f"]
    assert blobs(["deadbeef", "00", r"\xff"]) == ["deadbeef", "00", "ff"]
    assert blobs(["deadbeef", {"$type": "bytes", "$value": "AA=="}, "/w=="]) == ["75e69d6de79f", "00", "ff"]
    assert "value.blob" in blobs([1234, "deadbeef"])


def test_json_has_readings_for_keys_and_whole_rows_but_only_of_bytes() -> None:
    text = '{"id": "cafe", "data": "beef"}'
    assert read(text, "hex", name="a.json", table="files")[0] == {b"\xca\xfe": b"\xbe\xef"}
    assert read('{"id": 1, "price": "1.234"}', name="a.json")[0] == {1: Item(price=Decimal("1.234"))}
