"""Reads the file of ``paxos import``: JSON, CSV or SQLite, from ``paxos export`` or from another program."""

import csv
import itertools
import json
import re
import sqlite3
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, TextIO

import msgspec

from paxos.errors import PaxosError, listed
from paxos.offline.exports.exact_json import Invalid, parse_json
from paxos.offline.exports.export import quoted
from paxos.offline.exports.header import FORMAT, Header
from paxos.old_formats import OLDEST_EXPORT_VERSION

#: A record of this size is always parsed. Its names may be longer than the row that it makes.
_HARMLESS_BYTES: Final = 1 << 20
#: The header of CSV must be within this start of the file. An array is read in such pieces.
_PIECE_CHARS: Final = 1 << 16
_NEXT_BRACE: Final = re.compile(r'(?:[^"{}]++|"(?:[^"\\]++|\\.)*+")*+[{}]')
#: Reading raises these for a bad file.
FILE_ERRORS: Final = ValueError, RecursionError, msgspec.DecodeError, csv.Error, sqlite3.Error
_SQLITE_MAGIC: Final = "SQLite format 3\0"
_GZIP_MAGIC: Final = "\x1f\udc8b"
#: The progress bar moves after this many rows.
_PROGRESS_ROWS: Final = 100

_TOO_LARGE: Final = (
    "a record may have at most {:,} bytes, because of max_value. If the nodes take its row, add --set max_value=64M"
)
_NO_ARRAY: Final = "the JSON array is cut off, or has something else than objects"
_MOST_NAMED_LINES: Final = 20

Record = dict[str, Any]


class ImportFile:
    """Yields the records of a file. ``place`` names the one that is being read, for an error."""

    def __init__(
        self, path: Path, progress: Callable[[str, int, int], None], warn: Callable[[str], None], max_value: int
    ) -> None:
        self._path, self._progress, self._warn, self._size = path, progress, warn, path.stat().st_size
        self.most_bytes = max(max_value, _HARMLESS_BYTES)
        with self._open() as file:
            self.start = file.read(_PIECE_CHARS)
        if self.start.startswith(_GZIP_MAGIC):
            raise PaxosError(f"{path} is compressed. Unpack it with gunzip first")
        first, suffix = self.start.lstrip()[:1], path.suffix.lower()
        self.is_sqlite = self.start.startswith(_SQLITE_MAGIC)
        self.is_csv = not self.is_sqlite and (suffix in (".csv", ".tsv") or not (first in "[{" or "json" in suffix))
        self._is_array = first == "[" and not self.is_csv
        self.place = ""
        #: The format of an export. :meth:`header` sets it.
        self.version = FORMAT
        self._record_bytes = self._empty_lines = 0

    def again(self) -> ImportFile:
        """Returns a silent reader of the same file."""
        return ImportFile(self._path, lambda *_: None, lambda _: None, self.most_bytes)

    def header(self) -> Header:
        """Returns the header of an export."""
        data: Any = None
        if self.is_sqlite:
            with self._database() as (db, tables):
                if "_paxos_export" in tables:
                    data = _json(db.execute("select max(header) from _paxos_export").fetchone()[0])
        elif not (self.is_csv or self._is_array):
            data = next(self._json_records(), None)
        self.place = ""
        if not isinstance(data, dict) or "paxos_export" not in data:
            raise ValueError("this is no file of `paxos export`. For another file, name one table, and give --key")
        if data["paxos_export"] not in range(OLDEST_EXPORT_VERSION, FORMAT + 1):
            raise ValueError(f"the export has the format {data['paxos_export']!r:.20}. Use the release that wrote it")
        header = msgspec.convert(data, Header, str_keys=True)
        self.version = header.paxos_export
        self.most_bytes *= 2  # the row was within max_value, but base64 and escapes make its record larger
        return header

    def exported(self, tables: Collection[str]) -> Iterator[tuple[str, Record]]:
        """Yields the attributes of an export, and at least the rows of ``tables``, each with its name."""
        if self.is_sqlite:
            for record in self._sqlite_records("_paxos_attributes"):
                yield str(record.get("name")), record | {"value": _json(record.get("value"))}
            for name in tables:
                yield from ((name, record) for record in self._sqlite_records(name))
            return
        records = self._json_records()
        next(records, None)  # the header
        for record in records:
            match record:
                case {"table": str(name), "key": _, "value": _} | {"attribute": str(name), "value": _}:
                    yield name, record
                case {"end": True}:
                    if next(records, None) is not None:
                        raise ValueError("the export has ended before this line. Import each export by itself")
                    return
                case _:
                    raise ValueError('a line needs "table", "key" and "value", or "attribute" and "value"')
        raise ValueError("the export is cut off after this line. Copy or export it again")

    def foreign(self, table: str) -> Iterator[Record]:
        """Yields the records of another program, unless they are CSV. Only SQLite needs ``table``."""
        if self.is_sqlite:
            return self._sqlite_records(table)
        return self._array_records() if self._is_array else self._json_records()

    def _open(self) -> TextIO:
        """An invalid byte passes here, so that :meth:`_count` can name its line."""
        return self._path.open(encoding="utf-8-sig", errors="surrogateescape", newline="")

    def _count(self, text: str) -> None:
        """Checks a part of the present record, before it is parsed."""
        try:
            self._record_bytes += len(text.encode())
        except UnicodeEncodeError:
            raise ValueError("it is not UTF-8. Save the file as CSV or JSON in that encoding") from None
        if self._record_bytes > self.most_bytes:
            raise ValueError(_TOO_LARGE.format(self.most_bytes))

    def lines(self) -> Iterator[str]:
        """The reader calls :meth:`end_record` after each record, which may have several lines."""
        line = "\n"
        with self._open() as file:
            for number, line in enumerate(iter(partial(file.readline, self.most_bytes + 1), ""), 1):
                if not self._record_bytes:
                    self.place = f"line {number}"
                self._count(line)
                if number % _PROGRESS_ROWS == 1:
                    self._progress("reading", file.buffer.tell(), self._size)
                yield line
        if self._empty_lines > _MOST_NAMED_LINES:
            self._warn(f"empty lines that were skipped in all: {self._empty_lines:,}")
        if self.is_csv and not line.endswith(("\r", "\n")):  # the rest of a number would be a valid number
            self._warn(f"{self.place} has no line break, so the file may be cut off. Check that row")

    def end_record(self) -> None:
        self._record_bytes = 0

    def skip(self, title: str = "") -> None:
        """Reports a line that is no record."""
        self._empty_lines += not title
        if title or self._empty_lines <= _MOST_NAMED_LINES:
            self._warn(f"{self.place} is skipped: {f'{title!r:.80} is above the header' if title else 'it is empty'}")

    def _json_records(self) -> Iterator[Record]:
        for line in self.lines():
            self.end_record()
            if not line.strip():
                self.skip()
            elif isinstance(record := _json(line), dict):
                yield record
            else:
                raise ValueError("each line must be one JSON object")

    def _array_records(self) -> Iterator[Record]:
        """Finds the end of each object by its braces. So an array needs no more memory than JSON Lines."""
        text, number = "", 1
        with self._open() as file:
            while more := file.read(max(len(text), _PIECE_CHARS)):
                self._progress("reading", file.buffer.tell(), self._size)
                text, start, end, depth = text + more, 0, 0, 0
                while found := _NEXT_BRACE.match(text, end):
                    end = found.end()
                    if not (depth := depth + (1 if text[end - 1] == "{" else -1)):
                        self.place, self._record_bytes = f"item {number}", 0
                        self._count(item := text[start:end].lstrip())
                        if item[0] != ("," if number > 1 else "[") or not item[1:].lstrip().startswith("{"):
                            raise ValueError(_NO_ARRAY)
                        yield _json(item[1:])
                        start, number = end, number + 1
                self.place, self._record_bytes = f"item {number}", 0
                self._count(text := text[start:])
        if "".join(text.split()) != ("]" if number > 1 else "[]"):
            raise ValueError(_NO_ARRAY)

    @contextmanager
    def _database(self) -> Iterator[tuple[sqlite3.Connection, list[str]]]:
        """Also yields the names of the real tables. A view or a virtual table could run for ever."""
        with closing(sqlite3.connect(f"{self._path.absolute().as_uri()}?mode=ro", uri=True)) as db:
            db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, self.most_bytes)
            db.executescript("pragma trusted_schema=off; pragma cell_size_check=on")
            if self._size % db.execute("pragma page_size").fetchone()[0]:  # SQLite would fill the page with zeros
                raise ValueError("the file is cut off. Copy it again")
            found = db.execute("select name from sqlite_master where type = 'table' and sql like 'create table%'")
            try:
                yield db, [name for (name,) in found]
            except sqlite3.DataError:
                raise ValueError(_TOO_LARGE.format(self.most_bytes)) from None

    def _sqlite_records(self, table: str) -> Iterator[Record]:
        self.place = ""
        with self._database() as (db, tables):
            if table not in tables:
                raise ValueError(f"the file has no table {table!r}. Its tables: {listed(tables) or 'none'}")
            # `hidden = 2` marks a virtual generated column. The first one raises.
            for (name,) in db.execute("select name from pragma_table_xinfo(?) where hidden = 2", [table]):
                # Such columns could make gigabytes from a few bytes.
                raise ValueError(f"{table} computes its column {name!r:.80}. Import a copy without that column")
            (count,) = db.execute(f"select count(*) from {quoted(table)}").fetchone()
            rows = db.execute(f"select * from {quoted(table)}")
            names = [each[0] for each in rows.description]
            for number in itertools.count(1):
                self.place = f"row {number} of {table}"  # before the row is read, because its texts may be invalid
                if (cells := rows.fetchone()) is None:
                    break
                if number % _PROGRESS_ROWS == 1:
                    self._progress("reading", number, count)
                yield dict(zip(names, cells, strict=True))


def _json(text: object) -> Any:
    try:
        data = parse_json(str(text))
    except json.JSONDecodeError as error:
        raise ValueError(f"it is cut off, or no JSON: {error.msg} (character {error.pos + 1})") from None
    if isinstance(data, Invalid):
        raise ValueError(data.why)
    return data
