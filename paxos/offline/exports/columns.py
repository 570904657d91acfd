"""Turns the JSON data of a row into the cells of SQLite, and those of SQLite or CSV into JSON data.

A table has these columns: ``_key``, or ``_key_1`` and so on for a tuple; one for each field, or ``_row`` for the whole row; and
``_exact``. A cell is made for queries, so it may lose something: a Decimal becomes a REAL, for example. ``_exact`` then has the
original data as JSON, so that an import loses nothing. A *hint* is the class that a field's annotation names (stored_types.py).
"""

import base64
import contextlib
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from paxos.offline.exports.exact_json import Invalid, Number, parse_json
from paxos.offline.exports.header import FORMAT
from paxos.offline.exports.leaf_texts import parse_leaf
from paxos.offline.exports.stored_types import NO_HINT, TYPE, VALUE, Hint, StoredTypes
from paxos.old_formats import exported_row
from paxos.typed.codec.annotations import ITEMS
from paxos.typed.codec.classes import EXTRA
from paxos.typed.codec.type_texts import ANY, either
from paxos.typed.tables.names import ROOT

_KEY, _ROW, EXACT = "_key", "_row", "_exact"
#: Two more entries of ``_exact``: the names that the row has, in their order, and its values that have no column.
_NAMES, _OTHERS = "$names", "$others"
_SQL_TYPES: Final = {
    "int": "INTEGER",
    "bool": "INTEGER",
    "float": "REAL",
    "decimal.Decimal": "REAL",  # as a text, 9.50 would be more than 10
    ANY: "",
}
_BOOLS: Final = {"1": True, "true": True, "t": True, "0": False, "false": False, "f": False}
_encode: Final = msgspec.json.Encoder(enc_hook=float).encode  # the hook gets each Number


class Columns:
    """The columns of one table. Cells are made for queries. The last one has what the others lose, as JSON."""

    def __init__(self, types: StoredTypes, table: str) -> None:
        key, row = types.hint(types.keys[table]), types.fields[ROOT][table]
        self._keys = {_KEY: key}
        if key.name == "tuple" and "..." not in key.arguments and not key.allows_none:
            self._keys = {f"{_KEY}_{at}": types.hint(each) for at, each in enumerate(key.arguments, 1)}
        texts: dict[str, str] = {}
        for choice in types.choices(row):
            texts |= {
                name: either(texts.get(name, text), text)
                for name, text in choice.fields.items()
                if name not in (EXTRA, ITEMS)
            }
        self._reserved = {*self._keys, _ROW, EXACT, _NAMES, _OTHERS}
        if len({name.lower() for name in texts} - self._reserved) < len(texts):  # SQLite ignores the case of names
            texts = {}
        #: Empty if one column has the whole row.
        self.fields = {name: types.hint(text) for name, text in texts.items()}
        self._extra_items = types.hint(types.hint(row).fields.get(ITEMS, ANY))
        self._hints = self._keys | (self.fields or {_ROW: types.hint(row)})
        self._binary = [name for name, hint in self._hints.items() if _sql_type(hint) == "BLOB"]

    def sql_types(self) -> dict[str, str]:
        return {name: _sql_type(hint) for name, hint in self._hints.items()} | {EXACT: "TEXT"}

    def cells(self, key: Any, row: Any) -> list[object]:
        """Returns a cell for each of :meth:`sql_types`."""
        record = dict(zip(self._keys, [key] if _KEY in self._keys else key, strict=True))
        record |= row if self.fields and isinstance(row, dict) and self._reserved.isdisjoint(row) else {_ROW: row}
        cells = {name: _cell(record.get(name), hint) for name, hint in self._hints.items()}
        exact = {
            name: record[name]
            for name, hint in self._hints.items()
            if name in record and _encode(_sqlite_data(cells[name], hint)) != _encode(record[name])
        }
        if [*record] != [*cells]:
            exact[_NAMES] = [*record]
        if others := {name: data for name, data in record.items() if name not in cells}:
            exact[_OTHERS] = others
        return [*cells.values(), _encode(exact).decode() if exact else None]

    def read(self, cells: Mapping[str, Any], version: int = FORMAT) -> tuple[Any, Any]:
        """Reverses :meth:`cells`. A changed cell and a dropped column win over ``_exact``. Raises ValueError."""
        exact = {} if cells.get(EXACT) is None else _parsed(cells[EXACT])
        if not isinstance(exact, dict) or not self._keys.keys() <= cells.keys():
            raise ValueError(f"a row needs the columns {', '.join(self._keys)}, and NULL or a JSON object in {EXACT}")
        cells, exact = exported_row(version, cells, exact, self._keys, self._binary)
        columns = [name for name in cells if name != EXACT]
        names = msgspec.convert(exact.get(_NAMES, columns), list[str])
        values = msgspec.convert(exact.get(_OTHERS, {}), dict[str, Any])
        for name in columns:
            cell, hint = cells[name], self._hints.get(name, NO_HINT)
            if name in exact and cell == _cell(exact[name], hint):
                values[name] = exact[name]
            elif cell is not None or name in names:
                values[name] = _sqlite_data(cell, hint)
        record = {name: values[name] for name in [*names, *values] if name in values}
        key = [record.pop(name, None) for name in self._keys]
        row = record[_ROW] if record.keys() == {_ROW} else record
        return (key[0] if _KEY in self._keys else key), row

    def hints_of(self, key: Sequence[str], names: Sequence[str]) -> dict[str, Hint]:
        """Returns the hints for the columns of another program."""
        known = dict(zip(key, self._keys.values(), strict=False)) | self.fields
        return {name: known.get(name, self._hints.get(_ROW, self._extra_items)) for name in names}

    def key_data(self, cells: Sequence[object], *, is_csv: bool, is_sqlite: bool) -> Any:
        """Returns the key in some cells of another program. Raises ValueError."""
        if len(cells) != len(self._keys):
            raise ValueError(f"the key needs {len(self._keys)} column(s), but has {len(cells)}")
        read = _csv_data if is_csv else _sqlite_data if is_sqlite else _data
        key = [read(cell, hint) for cell, hint in zip(cells, self._keys.values(), strict=True)]
        return key[0] if _KEY in self._keys else key

    def row_data(self, cells: Mapping[str, object], *, is_csv: bool) -> Any:
        """Returns the row in some cells of another program. Raises ValueError."""
        read = _csv_data if is_csv else _sqlite_data
        if not self.fields:
            if len(cells) > 1:
                raise ValueError(f"the rows have no fields, so they take one column, but not {', '.join(cells):.200}")
            return read(next(iter(cells.values())), self._hints[_ROW]) if cells else None
        row = {}
        for name, cell in cells.items():
            hint = self.fields.get(name, self._extra_items)
            if is_csv:
                is_absent = not cell and not hint.allows_none and "str" not in hint.bases and _is_null(cell, hint)
            else:
                is_absent = cell is None and name not in self.fields and not hint.allows_none
            if not is_absent:
                row[name] = read(cell, hint)
        return row


def _sql_type(hint: Hint) -> str:
    return _SQL_TYPES.get(hint.name, "BLOB" if hint.bases <= {"bytes", "bytearray"} else "TEXT")


def _cell(data: Any, hint: Hint) -> object:
    """Returns a value that SQLite does not convert in the column for this hint."""
    sql_type = _sql_type(hint)
    if sql_type in ("TEXT", "REAL", "") and _has_tag(data):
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


def _csv_data(cell: Any, hint: Hint) -> Any:
    return None if not cell and hint.allows_none and _is_null(cell, hint) else _data(cell or "", hint)


def _is_null(empty: object, hint: Hint) -> bool:
    """An empty cell of CSV is ``""`` if it has quotes. That is a value only for texts and bytes."""
    return empty is None or hint.bases.isdisjoint(("str", "bytes", "bytearray", ANY))


def _sqlite_data(cell: Any, hint: Hint) -> Any:
    if isinstance(cell, bytes):
        text = base64.b64encode(cell).decode()
        return text if _sql_type(hint) == "BLOB" else {TYPE: "bytes", VALUE: text}
    if isinstance(cell, str) and _sql_type(hint) == "BLOB" and not _has_tag(_parsed(cell)):
        return Invalid(f"it is the text {cell!r:.80}, but bytes need a BLOB. Decode it, or use cast(... as blob)")
    return _data(cell, hint)


def _data(cell: Any, hint: Hint) -> Any:
    """A cell that does not fit its hint stays as it is. The check of the whole row then names its field."""
    if hint.name == "bool":
        return _BOOLS.get(str(cell).lower(), cell)
    if not isinstance(cell, str) or hint.name == "str":
        return cell
    if hint.name in ("int", "float"):
        with contextlib.suppress(ValueError):
            return _number(cell, hint)
    data = _parsed(cell) if cell.startswith(("[", "{")) else cell
    return cell if hint.bases <= {"bool", "int", "float", "str"} and not _has_tag(data) else data


def _number(text: str, hint: Hint) -> Any:
    """Raises ValueError if the text is no number for this hint."""
    if "int" in hint.bases:
        with contextlib.suppress(ValueError):
            return parse_leaf("int", text)
    if hint.name == "int" and not re.fullmatch(r"-?\d+\.0", text):  # Excel rounds a long int to 1.23457E+11
        raise ValueError(text)
    parse_leaf("float", text)
    return Number(text)


def _has_tag(data: object) -> bool:
    return isinstance(data, dict) and TYPE in data


def _parsed(cell: Any) -> Any:
    try:
        return parse_json(cell)
    except ValueError, RecursionError, TypeError:
        return cell
