"""Turns the JSON data of a row into the cells of SQLite, and those of SQLite or CSV into JSON data."""

from __future__ import annotations

import base64
import contextlib
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from paxos.offline.exports.stored_types import TYPE, VALUE, Hint, StoredTypes
from paxos.typed.codec.classes import EXTRA
from paxos.typed.codec.type_texts import ANY, either
from paxos.typed.tables.names import ROOT

_KEY, _ROW, EXACT = "_key", "_row", "_exact"
_SQL_TYPES: Final = {
    "int": "INTEGER",
    "bool": "INTEGER",
    "float": "REAL",
    "decimal.Decimal": "REAL",  # as a text, 9.50 would be more than 10
    "bytes": "BLOB",
    "bytearray": "BLOB",
    ANY: "",
}
_BOOLS: Final = {"1": True, "true": True, "t": True, "0": False, "false": False, "f": False}
_encode: Final = msgspec.json.encode


class Columns:
    """The columns of one table. Cells are made for queries. If they lose something, the last one has the row as JSON."""

    def __init__(self, types: StoredTypes, table: str) -> None:
        key, row = types.hint(types.keys[table]), types.fields[ROOT][table]
        self._keys = {_KEY: key}
        if key.name == "tuple" and "..." not in key.arguments and not key.allows_none:
            self._keys = {f"{_KEY}_{at}": types.hint(each) for at, each in enumerate(key.arguments, 1)}
        texts: dict[str, str] = {}
        for choice in types.choices(row):
            texts |= {
                name: either(texts.get(name, text), text) for name, text in choice.fields.items() if name != EXTRA
            }
        self._reserved = {*self._keys, _ROW, EXACT}
        if len({name.lower() for name in texts} - self._reserved) < len(texts):  # SQLite ignores the case of names
            texts = {}
        #: Empty if one column has the whole row.
        self.fields = {name: types.hint(text) for name, text in texts.items()}
        self._hints = self._keys | (self.fields or {_ROW: types.hint(row)})

    def sql_types(self) -> dict[str, str]:
        return {name: _SQL_TYPES.get(hint.name, "TEXT") for name, hint in self._hints.items()} | {EXACT: "TEXT"}

    def cells(self, key: Any, row: Any) -> list[object]:
        """Returns a cell for each of :meth:`sql_types`."""
        record = dict(zip(self._keys, [key] if _KEY in self._keys else key, strict=True))
        record |= row if self.fields and isinstance(row, dict) and self._reserved.isdisjoint(row) else {_ROW: row}
        cells = {name: _cell(record.get(name), hint) for name, hint in self._hints.items()}
        exact, back = _encode(record), _encode({name: _data(cells[name], hint) for name, hint in self._hints.items()})
        return [*cells.values(), None if back == exact else exact.decode()]

    def read(self, cells: Mapping[str, Any]) -> tuple[Any, Any]:
        """Reverses :meth:`cells`. A cell that somebody has changed wins over the JSON of its row. Raises ValueError."""
        record = {} if cells.get(EXACT) is None else _parsed(cells[EXACT])
        if not isinstance(record, dict) or not self._keys.keys() <= cells.keys():
            raise ValueError(f"a row needs the columns {', '.join(self._keys)}, and NULL or a JSON object in {EXACT}")
        is_exact = bool(record)
        for name in [each for each in cells if each != EXACT]:
            hint = self._hints.get(name, Hint(ANY))
            if not is_exact or cells[name] != _cell(record.get(name), hint):
                record[name] = _data(cells[name], hint)
        key = [record.pop(name, None) for name in self._keys]
        return key[0] if _KEY in self._keys else key, record[_ROW] if record.keys() == {_ROW} else record

    def key_data(self, cells: Sequence[object], *, is_csv: bool) -> Any:
        """Returns the key in some cells of another program. Raises ValueError."""
        if len(cells) != len(self._keys):
            raise ValueError(f"the key needs {len(self._keys)} column(s), but has {len(cells)}")
        key = [_data(cell, hint, is_csv) for cell, hint in zip(cells, self._keys.values(), strict=True)]
        return key[0] if _KEY in self._keys else key

    def row_data(self, cells: Mapping[str, object], *, is_csv: bool) -> Any:
        """Returns the row in some cells of another program. Raises ValueError."""
        if not self.fields:
            if len(cells) > 1:
                raise ValueError(f"the rows have no fields, so they take one column, but not {', '.join(cells):.200}")
            return _data(next(iter(cells.values()), None), self._hints[_ROW], is_csv)
        row = {}
        for name, cell in cells.items():
            hint = self.fields.get(name, Hint(ANY))
            if not (is_csv and cell == "") or hint.allows_none or hint.name == "str":  # otherwise it takes its default
                row[name] = _data(cell, hint, is_csv)
        return row


def _cell(data: Any, hint: Hint) -> object:
    """Returns a value that SQLite does not convert in the column for this hint."""
    sql_type = _SQL_TYPES.get(hint.name, "TEXT")
    if sql_type in ("TEXT", "REAL", "") and isinstance(data, dict) and TYPE in data:
        data = data.get(VALUE, data)
    if isinstance(data, list | dict) or (sql_type == "TEXT" and isinstance(data, int | float)):
        return _encode(data).decode()
    if sql_type == "BLOB" and isinstance(data, str):
        return base64.b64decode(data)
    if sql_type == "REAL":  # such a column has neither an int, nor -0.0, nor NaN
        with contextlib.suppress(ValueError, TypeError, OverflowError):
            if not math.isnan(number := float(data)):
                return number + 0.0
        return None
    return int(data) if isinstance(data, bool) else data


def _data(cell: Any, hint: Hint, is_csv: bool = False) -> Any:
    """A cell that does not fit its hint stays as it is. The check of the whole row then names its field."""
    if cell is None or (is_csv and cell == "" and hint.allows_none):
        return None
    if isinstance(cell, bytes):
        text = base64.b64encode(cell).decode()
        return text if _SQL_TYPES.get(hint.name) == "BLOB" else {TYPE: "bytes", VALUE: text}
    if hint.name == "bool":
        return _BOOLS.get(str(cell).lower(), cell)
    if not isinstance(cell, str) or hint.name == "str":
        return cell
    if hint.name in ("int", "float"):
        with contextlib.suppress(ValueError):
            return int(cell) if hint.name == "int" and not re.fullmatch(r"-?\d+\.0", cell) else float(cell)
    return _parsed(cell) if cell.startswith(("[", "{")) else cell


def _parsed(cell: Any) -> Any:
    try:
        return msgspec.json.decode(cell)
    except (msgspec.DecodeError, RecursionError, TypeError):
        return cell
