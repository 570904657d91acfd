# cython: language_level=3
"""Turns the JSON data of a row into the cells of SQLite, and those of SQLite or CSV into JSON data.

A table has these columns: ``_key``, or ``_key_1`` and so on for a tuple; one for each field, or ``_row`` for the whole row; and
``_exact``. A cell is made for queries, so it may lose something: a Decimal becomes a REAL, for example. ``_exact`` then has the
original data as JSON, so that an import loses nothing. A *hint* is the class that a field's annotation names (stored_types.py).
"""
cimport cython
from libc.math cimport isnan

import base64
import re

import msgspec

from paxos.errors import listed
from paxos.offline.exports.exact_json import Invalid, Number, parse_json
from paxos.offline.exports.header import FORMAT
from paxos.offline.exports.leaf_texts import parse_leaf
from paxos.offline.exports.stored_types import NO_HINT, TYPE, VALUE
from paxos.old_formats import exported_row
from paxos.typed.codec.annotations import ITEMS
from paxos.typed.codec.classes import EXTRA
from paxos.typed.codec.type_texts import ANY, either
from paxos.typed.tables.names import ROOT

_KEY, _ROW, EXACT = "_key", "_row", "_exact"
#: Two more entries of ``_exact``: the names that the row has, in their order, and its values that have no column.
_NAMES, _OTHERS = "$names", "$others"
#: A Decimal is a number, because the text 9.50 would be more than 10.
_SQL_TYPES = {"int": "INTEGER", "bool": "INTEGER", "float": "REAL", "decimal.Decimal": "REAL", ANY: ""}
_BOOLS = {"1": True, "true": True, "t": True, "0": False, "false": False, "f": False}
_encode = msgspec.json.Encoder(enc_hook=float).encode  # the hook gets each Number


@cython.internal
cdef class ColumnPlan:
    """Converts the cells for one hint."""

    cdef object hint
    cdef str name, sql_type
    cdef bint allows_none, allows_int, allows_str, allows_empty, is_scalar

    def __init__(self, hint):
        self.hint, self.name, self.allows_none = hint, hint.name, hint.allows_none
        self.sql_type = _SQL_TYPES.get(hint.name, "BLOB" if hint.bases <= {"bytes", "bytearray"} else "TEXT")
        self.allows_int, self.allows_str = "int" in hint.bases, "str" in hint.bases
        self.allows_empty = not hint.bases.isdisjoint(("str", "bytes", "bytearray", ANY))
        self.is_scalar = hint.bases <= {"bool", "int", "float", "str"}

    cdef cell(self, data):
        """Returns a value that SQLite does not convert in this column."""
        cdef double number
        if _has_tag(data) and self.sql_type in ("TEXT", "REAL", ""):
            data = data.get(VALUE, data)
        if isinstance(data, (list, dict)) or (isinstance(data, (int, float)) and self.sql_type == "TEXT"):
            return _encode(data).decode()
        if self.sql_type == "BLOB" and isinstance(data, str):
            return base64.b64decode(data)
        if self.sql_type == "REAL" and data is not None:  # such a column has neither an int, nor -0.0, nor NaN
            try:
                number = float(data)
            except (ValueError, TypeError, OverflowError):
                return None
            return None if isnan(number) else number + 0.0
        return int(data) if isinstance(data, bool) else data

    cdef bint is_null(self, cell) except -1:
        """An empty cell of CSV is ``""`` if it has quotes. That is a value only for texts and bytes."""
        return not cell and (cell is None or not self.allows_empty)

    cdef from_csv(self, cell):
        return None if self.allows_none and self.is_null(cell) else self.data(cell or "")

    cdef from_sqlite(self, cell):
        if isinstance(cell, bytes):
            text = base64.b64encode(cell).decode()
            return text if self.sql_type == "BLOB" else {TYPE: "bytes", VALUE: text}
        if isinstance(cell, str) and self.sql_type == "BLOB" and not _has_tag(_parsed(cell)):
            return Invalid(f"it is the text {cell!r:.80}, but bytes need a BLOB. Decode it, or use cast(... as blob)")
        return self.data(cell)

    cdef data(self, cell):
        """A cell that does not fit its hint stays as it is. The check of the whole row then names its field."""
        if self.name == "bool":
            return _BOOLS.get(str(cell).lower(), cell)
        if not isinstance(cell, str) or self.name == "str":
            return cell
        if self.name in ("int", "float"):
            if self.allows_int and (number := _leaf_or_none("int", cell)) is not None:
                return number
            # Excel rounds a long int to 1.23457E+11.
            if (self.name == "float" or re.fullmatch(r"-?\d+\.0", cell)) and _leaf_or_none("float", cell) is not None:
                return Number(cell)
        data = _parsed(cell) if (<str>cell).startswith(("[", "{")) else cell
        return cell if self.is_scalar and not _has_tag(data) else data


@cython.final
cdef class Columns:
    cdef readonly dict fields
    cdef dict _keys, _plans
    cdef list _binary
    cdef set _reserved
    cdef ColumnPlan _extra_items

    def __init__(self, types, table):
        key, row = types.hint(types.keys[table]), types.fields[ROOT][table]
        self._keys = {_KEY: ColumnPlan(key)}
        if key.name == "tuple" and "..." not in key.arguments and not key.allows_none:
            self._keys = {f"{_KEY}_{at}": ColumnPlan(types.hint(each)) for at, each in enumerate(key.arguments, 1)}
        texts = {}
        for choice in types.choices(row):
            texts |= {name: either(texts.get(name, text), text) for name, text in choice.fields.items() if name not in (EXTRA, ITEMS)}
        self._reserved = {*self._keys, _ROW, EXACT, _NAMES, _OTHERS}
        if len({name.lower() for name in texts} - self._reserved) < len(texts):  # SQLite ignores the case of names
            texts = {}
        self.fields = {name: ColumnPlan(types.hint(text)) for name, text in texts.items()}
        self._extra_items = ColumnPlan(types.hint(types.hint(row).fields.get(ITEMS, ANY)))
        self._plans = self._keys | (self.fields or {_ROW: ColumnPlan(types.hint(row))})
        self._binary = [name for name, sql_type in self.sql_types().items() if sql_type == "BLOB"]

    def sql_types(self):
        return {name: (<ColumnPlan>plan).sql_type for name, plan in self._plans.items()} | {EXACT: "TEXT"}

    def cells(self, key, row):
        cdef ColumnPlan plan
        cdef dict record = {_KEY: key} if _KEY in self._keys else dict(zip(self._keys, key, strict=True))
        record |= row if self.fields and isinstance(row, dict) and self._reserved.isdisjoint(row) else {_ROW: row}
        cells, exact = [], {}
        for name, plan in self._plans.items():
            cells.append(cell := plan.cell(data := record.get(name)))
            if name in record and (back := plan.from_sqlite(cell)) is not data and _encode(back) != _encode(data):
                exact[name] = data
        if [*record] != [*self._plans]:
            exact[_NAMES] = [*record]
            if others := {name: data for name, data in record.items() if name not in self._plans}:
                exact[_OTHERS] = others
        return [*cells, _encode(exact).decode() if exact else None]

    def read(self, cells, version=FORMAT):
        cdef ColumnPlan plan
        exact = {} if cells.get(EXACT) is None else _parsed(cells[EXACT])
        if not isinstance(exact, dict) or not self._keys.keys() <= cells.keys():
            raise ValueError(f"a row needs the columns {', '.join(self._keys)}, and NULL or a JSON object in {EXACT}")
        cells, exact = exported_row(version, cells, exact, self._keys, self._binary)
        columns = [name for name in cells if name != EXACT]
        names = msgspec.convert(exact.get(_NAMES, columns), list[str])
        values = msgspec.convert(exact.get(_OTHERS, {}), dict[str, object])
        for name in columns:
            cell, plan = cells[name], self._plans.get(name) or ColumnPlan(NO_HINT)
            if name in exact and cell == plan.cell(exact[name]):
                values[name] = exact[name]
            elif cell is not None or name in names:
                values[name] = plan.from_sqlite(cell)
        record = {name: values[name] for name in [*names, *values] if name in values}
        key = [record.pop(name, None) for name in self._keys]
        row = record[_ROW] if record.keys() == {_ROW} else record
        return (key[0] if _KEY in self._keys else key), row

    def hints_of(self, key, names):
        known = dict(zip(key, self._keys.values(), strict=False)) | self.fields
        return {name: (<ColumnPlan>known.get(name, self._plans.get(_ROW, self._extra_items))).hint for name in names}

    def foreign(self, dict record not None, key, bint is_csv, bint is_sqlite):
        cdef ColumnPlan plan
        if missing := [name for name in key if name not in record]:
            raise ValueError(f"--key names {listed(missing)}, but the row has only {listed([*record]):.300}")
        if len(key) != len(self._keys):
            raise ValueError(f"the key needs {len(self._keys)} column(s), but has {len(key)}")
        parts = []
        for plan in self._keys.values():
            cell = record[key[len(parts)]]
            parts.append(plan.from_csv(cell) if is_csv else plan.from_sqlite(cell) if is_sqlite else plan.data(cell))
        row = {name: each for name, each in record.items() if name in self.fields or name not in key}
        if not self.fields and len(row) > 1:
            what = f"column, but not {', '.join(row):.200}" if is_csv or is_sqlite else f"value, but not {listed([*row]):.300}"
            raise ValueError(f"the rows have no fields, so they take one {what}")
        for name, cell in [*row.items()] if is_csv or is_sqlite else ():
            plan = self.fields.get(name, self._extra_items) if self.fields else self._plans[_ROW]
            is_absent = plan.is_null(cell) and not plan.allows_str if is_csv else cell is None and name not in self.fields
            if is_absent and self.fields and not plan.allows_none:
                del row[name]
            else:
                row[name] = plan.from_csv(cell) if is_csv else plan.from_sqlite(cell)
        return (parts[0] if _KEY in self._keys else parts), row if self.fields else next(iter(row.values()), None)


cdef bint _has_tag(data) except -1:
    return isinstance(data, dict) and TYPE in data


cdef _leaf_or_none(name, text):
    try:
        return parse_leaf(name, text)
    except ValueError:
        return None


cdef _parsed(cell):
    try:
        return parse_json(cell)
    except (ValueError, RecursionError, TypeError):
        return cell
