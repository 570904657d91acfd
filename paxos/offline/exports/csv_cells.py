"""Brings the cells of a CSV file, and the bytes in a JSON file, into the notation of an export.

A *reading* is one way to understand a cell, such as ``day-first``. It returns None for a cell that it cannot read. All cells of
a column share one reading. A *guarded* cell has got a leading apostrophe, so that no spreadsheet runs it as a formula.
"""

import base64
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from datetime import datetime
from functools import partial
from typing import Final

from paxos.offline.exports.import_file import Record
from paxos.offline.exports.stored_types import Hint

#: Matches a text that needs a guard. One that only looks guarded needs it too, or its reader would remove the apostrophe.
FORMULA: Final = re.compile(r"'*([\t\r]|\s*[-+=@\uff0d\uff0b\uff1d\uff20])")
_MOMENT: Final = re.compile(r"(\w+)[-./ ]+(\w+)[-./, ]+(\d+)(?:,?[ T](\d\d?)(:\d\d[^AP]*?) ?([AP]M)?)?", re.IGNORECASE)
_HEX: Final = re.compile(r"\\x([0-9a-f]*)|(?:0x)?([0-9a-f]+|[0-9A-F]+)")
_POINT: Final = "decimal-point"
_BASE64: Final = re.compile("[0-9A-Za-z+/]+=*")

type _Reading = Callable[[str], str | None]


def _number(point: str, other: str) -> _Reading:
    marks = f"{other} '\u2019\xa0\u202f"  # between thousands
    form = re.compile(rf"[-+]?(?:\d*|[1-9]\d?\d?([{marks}])\d{{3}}(?:\1\d{{3}})*)(?:[{point}]\d*|)(?:[eE][-+]?\d+|)")
    table = str.maketrans(point, ".", marks)
    return lambda cell: cell.translate(table) if form.fullmatch(cell) else None


def _date(order: str, cell: str) -> str | None:
    if not (found := _MOMENT.fullmatch(cell)):
        return None
    first, second, last, hour, rest, half = found.groups("")
    if first.isalpha() or second.isalpha():
        order = " ".join("%d" if each.isdigit() else "%b" if len(each) == 3 else "%B" for each in (first, second))
    form = "%Y %m %d" if re.fullmatch(r"\d{4}", first) else f"{order} %Y"
    try:
        at = datetime.strptime(f"{first} {second} {last} {hour or 0}{half}", f"{form} {'%I%p' if half else '%H'}")
    except ValueError:
        return None
    return f"{at.date()}T{at:%H}{rest}" if hour else str(at.date())


def _hex(cell: str) -> str | None:
    found = _HEX.fullmatch(cell) if len(cell) % 2 == 0 else None
    return found and base64.b64encode(bytes.fromhex(found[1] or found[2] or "")).decode()


_NUMBERS: Final = {_POINT: _number(".", ","), "decimal-comma": _number(",", ".")}
_DATES: Final[dict[str, _Reading]] = {"day-first": partial(_date, "%d %m"), "month-first": partial(_date, "%m %d")}
_BYTES: Final = {"hex": _hex, "base64": lambda cell: cell if len(cell) % 4 == 0 and _BASE64.fullmatch(cell) else None}
READINGS: Final = *_NUMBERS, *_DATES, *_BYTES, "guarded", "verbatim"
BINARY: Final = {"bytes", "bytearray"}
#: The classes of a column, the cells that need no reading, and the readings of the others.
_NOTATIONS: Final[list[tuple[set[str], Callable[[str], object], Mapping[str, _Reading]]]] = [
    ({"int", "float", "decimal.Decimal"}, re.compile(r"-?\d+").fullmatch, _NUMBERS),
    ({"datetime.date", "datetime.datetime"}, re.compile(r"\d{4}-\d\d-\d\d($|[T ]\d\d)").match, _DATES),
    (BINARY, lambda cell: not isinstance(cell, str) or cell.isspace(), _BYTES),
]


def unguarded(name: str, cell: str, chosen: Collection[str]) -> str:
    """``chosen`` has the readings that the user has named. Raises ValueError."""
    if not (cell.startswith("'") and FORMULA.match(cell)):
        return cell
    if ("guarded" in chosen) == ("verbatim" in chosen):
        raise ValueError(
            f"{name!r:.80} is {cell!r:.80}, whose first ' may be a guard against spreadsheets. Add --read-as guarded to "
            "remove it, or --read-as verbatim to keep it"
        )
    return cell[1:] if "guarded" in chosen else cell


class Notations:
    """Finds the reading of each column. ``ahead`` is a second pass over the file, which only an ambiguous cell advances."""

    def __init__(
        self, hints: Mapping[str, Hint], chosen: Collection[str], separator: str, ahead: Iterator[Record]
    ) -> None:
        self._separator, self._ahead = separator, ahead
        self._columns = [
            (name, is_plain, readings)
            for name, hint in hints.items()
            for classes, is_plain, readings in _NOTATIONS
            if hint.bases <= classes
        ]
        #: For each column, the readings that fit all its cells so far.
        self._left = {name: [each for each in all_ if each in chosen] or [*all_] for name, _, all_ in self._columns}

    def convert(self, record: Record) -> Record:
        """Raises ValueError. A cell without any reading stays, and the check of its row decides."""
        for name, is_plain, readings in self._columns:
            if (cell := record.get(name)) and not is_plain(cell):
                left = self._left[name]
                text = readings[left[0]](cell) if len(left) == 1 else None
                record[name] = self._decide(name, cell, readings) if text is None else text
        return record

    def _decide(self, name: str, cell: str, readings: Mapping[str, _Reading]) -> str:
        texts = self._narrow(name, cell, readings)
        while (
            len({texts.get(each) for each in self._left[name]}) > 1 and (later := next(self._ahead, None)) is not None
        ):
            for other, is_plain, its_readings in self._columns:
                if len(self._left[other]) > 1 and later.get(other) and not is_plain(later[other]):
                    self._narrow(other, later[other], its_readings)
        left = self._left[name]
        if texts and left[0] not in texts:
            raise ValueError(f"{name!r:.80} is {cell!r:.80}, but its column is read as {left[0]}. Use one notation")
        # Programs that separate by commas write a decimal point.
        if len({texts.get(each) for each in left}) > 1 and not (self._separator == "," and cell == texts.get(_POINT)):
            raise ValueError(
                f"{name!r:.80} is {cell!r:.80}, which is ambiguous. Add --read-as {' or --read-as '.join(left)}"
            )
        return texts.get(left[0], cell)

    def _narrow(self, name: str, cell: str, readings: Mapping[str, _Reading]) -> dict[str, str]:
        """Drops the readings that a cell excludes, unless none would be left. Returns the text of each that fits the cell."""
        texts = {each: text for each, read in readings.items() if (text := read(cell.strip())) is not None}
        self._left[name] = [each for each in self._left[name] if each in texts] or self._left[name]
        return texts
