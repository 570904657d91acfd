"""Reads the file of ``paxos import``: JSON Lines, CSV or SQLite, from ``paxos export`` or from another program."""

import csv
import itertools
import json
import sqlite3
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec

from paxos.errors import listed
from paxos.offline.exports.exact_json import Invalid, duplicate_in, parse_json
from paxos.offline.exports.export import quoted
from paxos.offline.exports.header import FORMAT, Header
from paxos.old_formats import OLDEST_EXPORT_VERSION

#: The limit for one record. No command may change more bytes than this.
MOST_RECORD_BYTES: Final = 64 << 20
#: Reading raises these for a bad file.
FILE_ERRORS: Final = ValueError, RecursionError, msgspec.DecodeError, csv.Error, sqlite3.Error
_SQLITE_MAGIC: Final = b"SQLite format 3\0"
_GZIP_MAGIC: Final = b"\x1f\x8b"
#: The progress bar moves after this many rows.
_PROGRESS_ROWS: Final = 100

Record = dict[str, Any]


class ImportFile:
    """Yields the records of a file. ``place`` names the one that is being read, for an error."""

    def __init__(self, path: Path, progress: Callable[[str, int, int], None]) -> None:
        self._path, self._progress, self._size = path, progress, path.stat().st_size
        with path.open("rb") as file:
            self.is_sqlite = file.read(len(_SQLITE_MAGIC)) == _SQLITE_MAGIC
        self.is_csv = not self.is_sqlite and path.suffix.lower() == ".csv"
        self.place = ""
        #: The format of an export. :meth:`header` sets it.
        self.version = FORMAT
        self._record_bytes = 0

    def header(self) -> Header:
        """Returns the header of an export."""
        data: Any = None
        if self.is_sqlite:
            with self._database() as (db, tables):
                if "_paxos_export" in tables:
                    data = _json(db.execute("select max(header) from _paxos_export").fetchone()[0])
        elif not self.is_csv:
            data = next(self._json_records(), None)
        self.place = ""
        if not isinstance(data, dict) or "paxos_export" not in data:
            raise ValueError("this is no file of `paxos export`. For another file, name one table, and give --key")
        if data["paxos_export"] not in range(OLDEST_EXPORT_VERSION, FORMAT + 1):
            raise ValueError(f"the export has the format {data['paxos_export']!r:.20}. Use the release that wrote it")
        header = msgspec.convert(data, Header, str_keys=True)
        self.version = header.paxos_export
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
        """Yields the records of another program. Only SQLite needs ``table``."""
        if self.is_sqlite:
            return self._sqlite_records(table)
        return self._csv_records() if self.is_csv else self._json_records()

    def _lines(self) -> Iterator[str]:
        with self._path.open("rb") as file:
            for number, line in enumerate(iter(lambda: file.readline(MOST_RECORD_BYTES + 1), b""), 1):
                if number == 1 and line.startswith(_GZIP_MAGIC):
                    raise ValueError("the file is compressed. Unpack it with gunzip first")
                if not self._record_bytes:  # a record of CSV may have several lines
                    self.place = f"line {number}"
                self._record_bytes += len(line)
                if self._record_bytes > MOST_RECORD_BYTES:
                    raise ValueError(f"a row may have at most {MOST_RECORD_BYTES:,} bytes")
                if self.is_csv and not line.endswith(b"\n"):  # the rest of a number would be a valid number
                    raise ValueError("the file may be cut off. If it is complete, end it with a line break")
                if number % _PROGRESS_ROWS == 1:
                    self._progress("reading", file.tell(), self._size)
                try:
                    yield line.decode("utf-8-sig" if number == 1 else "utf-8")
                except UnicodeDecodeError as error:
                    raise ValueError(f"byte {error.start + 1} is not valid. Save the file as UTF-8") from None

    def _json_records(self) -> Iterator[Record]:
        for line in self._lines():
            self._record_bytes = 0
            if line.strip():
                if not isinstance(record := _json(line), dict):
                    raise ValueError("each line must be one JSON object")
                yield record

    def _csv_records(self) -> Iterator[Record]:
        csv.field_size_limit(MOST_RECORD_BYTES)
        names: list[str] = []
        for cells in csv.reader(self._lines(), strict=True):
            self._record_bytes = 0
            if not any(cells) and len(cells) != 1:  # Excel writes the commas of rows that were cleared
                continue
            if not names:
                names = cells
                if len(set(names)) < len(names):
                    raise ValueError(duplicate_in(names))
            elif len(cells) == len(names):
                yield dict(zip(names, cells, strict=True))
            else:
                raise ValueError(f"it has {len(cells)} cells, but the first line names {len(names)} columns")

    @contextmanager
    def _database(self) -> Iterator[tuple[sqlite3.Connection, list[str]]]:
        """Also yields the names of the real tables. A view or a virtual table could run for ever."""
        with closing(sqlite3.connect(f"{self._path.absolute().as_uri()}?mode=ro", uri=True)) as db:
            db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MOST_RECORD_BYTES)
            db.executescript("pragma trusted_schema=off; pragma cell_size_check=on")
            if self._size % db.execute("pragma page_size").fetchone()[0]:  # SQLite would fill the page with zeros
                raise ValueError("the file is cut off. Copy it again")
            found = db.execute("select name from sqlite_master where type = 'table' and sql like 'create table%'")
            yield db, [name for (name,) in found]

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
