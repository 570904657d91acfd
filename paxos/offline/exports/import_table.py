"""Checks the rows of ``paxos import`` against each other, and keeps them until they are sent.

The rows wait in the *spool*, a temporary SQLite file, whose primary key also finds duplicates in keys and unique indexes. A
row's *place* is its line or row in the file, for messages. An *exported* row comes from ``paxos export``, and a *foreign* one
from another program.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cached_property
from typing import Any

from paxos.errors import listed, shell_command
from paxos.offline.exports._columns import EXACT, Columns
from paxos.offline.exports._json_reader import JsonReader
from paxos.offline.exports.csv_cells import BINARY, Notations
from paxos.offline.exports.csv_file import CsvFile
from paxos.offline.exports.header import title
from paxos.offline.exports.import_file import FILE_ERRORS, ImportFile, Record
from paxos.typed.codec.classes import describe
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.replicated import Replicated
from paxos.typed.table_calls import MOST_PAGE_ROWS, PAGE_BYTES, recipe_of
from paxos.typed.tables._entries import Entries
from paxos.typed.tables._keys import check_zones, decode_key, encode_key, has_datetimes
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.attributes import attribute_names
from paxos.typed.tables.declared import indexes_of, key_hint, key_type
from paxos.typed.tables.names import ROOT
from paxos.typed.tables.view import view_of

#: The rows of one call: the place in the file, the key and the value.
Page = list[tuple[str, Any, Any]]


def open_spool() -> sqlite3.Connection:
    """Returns a temporary file for checked rows. So they take no memory, and a change of their file does not matter."""
    spool = sqlite3.connect("")
    spool.execute("create table rows (name, key, place, value, primary key (name, key))")
    return spool


def _looking_ahead(file: ImportFile) -> Iterator[Record]:
    with suppress(*FILE_ERRORS):  # the first pass raises this when it gets there
        yield from file.again().foreign("")


class ImportTable:
    """The rows for one table. An attribute is a table with one row, whose key is None. Bad rows raise ValueError."""

    def __init__(
        self, machine: int, owner: type[Replicated], name: str, reader: JsonReader, spool: sqlite3.Connection
    ) -> None:
        self.machine, self.owner, self.name, self.title = machine, owner, name, title(machine, name)
        self.is_attribute = name not in describe(owner).tables
        self.count, self.is_assigned = 0, False
        self._stored, self._reader, self._spool = stored_name(owner, name), reader, spool.cursor()
        self._codec = view_of(owner, b"").codec
        self._key_type = None if self.is_attribute else key_type(key_hint(rules_of(owner).hints[name]))
        self._indexes = [Entries(each, Rows()) for each in indexes_of(owner) if each.table == name]
        self._has_zone: dict[str, bool] = {}  # by the name of an indexed field
        self._dated_keys = Rows() if not self.is_attribute and has_datetimes(self._key_type) else None

    @cached_property
    def _columns(self) -> Columns:
        return Columns(self._reader.types, self._stored)

    def counters(self) -> dict[str, str]:
        """Returns the attributes that might count the keys of this table: their names in the code, by stored names."""
        types = self._reader.types
        return {
            stored: name
            for stored, name in attribute_names(self.owner).items()
            if "int" in types.hint(types.fields[ROOT][stored]).bases and not recipe_of(self.owner, name)
        }

    def add_exported(self, file: ImportFile, record: Record) -> None:
        if file.is_sqlite and not self.is_attribute:
            self._add(file.place, *self._columns.read(record, file.version))
        else:
            self._add(file.place, record.get("key"), record.get("value"))
            self.is_assigned = bool(record.get("assigned"))

    def add_foreign(
        self, file: ImportFile, source: str, key: Sequence[str], skip: Sequence[str] = (), readings: Sequence[str] = ()
    ) -> None:
        """Adds all rows of a file. Only SQLite needs the table ``source``, and it has no ``readings``."""
        if file.is_csv:
            csv_file = CsvFile(file, self._columns, key, skip, readings)
            records, key = csv_file.records(), csv_file.key
        else:
            records = ({name: each[name] for name in each if name not in skip} for each in file.foreign(source))
            if not file.is_sqlite:
                names = [*key, *self._columns.fields, *next(_looking_ahead(file), ())]
                hints = {
                    name: hint for name, hint in self._columns.hints_of(key, names).items() if hint.bases <= BINARY
                }
                records = map(Notations(hints, readings, "", _looking_ahead(file)).convert, records)
        for record in records:
            self._add_record(file, record, key)
        if not self.count:
            raise ValueError("the file has no rows")

    def _add_record(self, file: ImportFile, record: Record, key_names: Sequence[str]) -> None:
        if EXACT in record:
            raise ValueError(
                f"the row is from an export, and only {EXACT} has all digits and types. Import the export itself, without "
                "--key. You may delete or change its rows first"
            )
        key, row = self._columns.foreign(record, key_names, file.is_csv, file.is_sqlite)
        try:
            self._add(file.place, key, row)
        except ValueError as error:
            fields = self._columns.fields
            unknown = [shell_command("", skip=name) for name in record if name not in (*fields, *key_names)]
            if fields and unknown:
                raise ValueError(f"{error}. Rename unknown columns, or add{''.join(unknown):.300}") from None
            raise

    def _add(self, place: str, key_data: object, data: object) -> None:
        key = None if self.is_attribute else self._reader.key(self._stored, key_data)
        encoded = b"" if self.is_attribute else encode_key(self._key_type, key)
        value = self._reader.value(self._stored, data)
        try:
            if self._dated_keys is not None:
                check_zones(self._key_type, key, encoded, self._dated_keys)
                self._dated_keys.swap(encoded, b"")
            if other := self._claim(self.title, encoded, place, self._codec.encode_row(value)):
                what = self.title if self.is_attribute else f"the key {key!r:.100}"
                raise ValueError(f"{other} has {what}, too. Remove one of them")
            for index in self._indexes:
                self._check_entry(index, place, value)
        except TypeError as error:
            raise ValueError(str(error)) from None
        self.count += 1

    def _check_entry(self, index: Entries, place: str, row: object) -> None:
        spec = index.spec
        values = spec.values_in(row)
        try:
            head = index.head(values)
        except (TypeError, ValueError) as error:
            raise ValueError(f"{spec.title} cannot sort by {listed(spec.fields)}: {error}") from None
        if head is None:
            return
        for at, value in enumerate(values):
            if isinstance(value, datetime):
                name, has_zone = spec.fields[at], value.tzinfo is not None
                if self._has_zone.setdefault(name, has_zone) != has_zone:
                    raise ValueError(f"{spec.title} sorts by {name}. Give it a time zone in all rows, or in none")
        if spec.unique and (other := self._claim(title(self.machine, spec.name), head, place)):
            raise ValueError(f"{spec.title} is unique, and {other} has {spec.key_of(values)!r:.100}, too")

    def _claim(self, name: str, key: bytes, place: str, value: bytes = b"") -> str:
        """Stores a key of a table or an index. If it is taken, returns the place of the earlier row."""
        row = name, bytearray(key), place, bytearray(value)  # for bytes, sqlite3 would look for an adapter
        if self._spool.execute("insert or ignore into rows values (?, ?, ?, ?)", row).rowcount:
            return ""
        return str(self._spool.execute("select place from rows where name = ? and key = ?", (name, key)).fetchone()[0])

    def pages(self) -> Iterator[Page]:
        """Yields all rows in the order of their keys."""
        page: Page = []
        size = 0
        rows = self._spool.execute("select place, key, value from rows where name = ? order by key", (self.title,))
        for place, encoded, data in rows:
            key = None if self.is_attribute else decode_key(self._key_type, encoded)
            page.append((place, key, self._codec.decode_row(data)))
            size += len(encoded) + len(data)
            if size >= PAGE_BYTES or len(page) == MOST_PAGE_ROWS:
                yield page
                page, size = [], 0
        if page:
            yield page
