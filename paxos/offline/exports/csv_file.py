"""Finds the header and the separator of a CSV file, and yields its rows as records."""

import csv
import io
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from paxos.errors import listed
from paxos.offline.exports._columns import Columns
from paxos.offline.exports.csv_cells import Notations, unguarded
from paxos.offline.exports.exact_json import duplicate_in
from paxos.offline.exports.import_file import ImportFile, Record

#: The header is one of so many first rows.
_MOST_HEAD_ROWS: Final = 20


class CsvFile:
    """The header is the first row that names the key. ``chosen`` has the readings that the user has named. Raises ValueError."""

    def __init__(
        self, file: ImportFile, columns: Columns, key: Sequence[str], skip: Collection[str], chosen: Collection[str]
    ) -> None:
        self._file, self._chosen = file, chosen
        self.key = [_spelled(each, columns.fields) for each in key]
        self._skip = {_spelled(each, columns.fields) for each in skip}
        csv.field_size_limit(file.most_bytes)
        rows = [
            (at, separator, cells)
            for separator in ",;\t"
            for at, cells in enumerate(
                islice(csv.reader(io.StringIO(file.start, ""), delimiter=separator), _MOST_HEAD_ROWS)
            )
            if any(cells)
        ]
        rows.sort(key=lambda row: (row[0], -len(row[2])))
        headers = [row for row in rows if all(_spelled(each, row[2]) in row[2] for each in self.key)]
        # Without a header, the first row gets the blame for the missing key.
        self._at, self._separator, cells = (headers or rows or [(0, ",", [])])[0]
        self._is_spaced = len(cells) > 1 and all(each.startswith(" ") for each in cells[1:])
        known = {*columns.fields, *self.key, *self._skip}
        self._names = [_spelled(each.lstrip(" ").strip('"') if self._is_spaced else each, known) for each in cells]
        self._hints = columns.hints_of(self.key, self._names)

    def records(self) -> Iterator[Record]:
        notations = Notations(self._hints, self._chosen, self._separator, self._looking_ahead())
        return map(notations.convert, self._rows(self._file))

    def _looking_ahead(self) -> Iterator[Record]:
        with suppress(ValueError, csv.Error):  # the first pass raises this when it gets there
            yield from self._rows(self._file.again())

    def _rows(self, file: ImportFile) -> Iterator[Record]:
        """An empty cell is None, unless it has quotes."""
        rows: Iterator[list[Any]] = csv.reader(
            file.lines(), delimiter=self._separator, skipinitialspace=self._is_spaced, quoting=csv.QUOTE_NOTNULL, strict=True
        )  # fmt: skip
        names, skip, chosen = self._names, self._skip, self._chosen
        for at, cells in enumerate(rows):
            file.end_record()
            if at == self._at:
                if len(named := [*filter(None, names)]) > len({*named}):
                    raise ValueError(duplicate_in(named))
                if missing := [each for each in self.key if each not in names]:
                    raise ValueError(f"--key names {listed(missing)}, but the header has only {listed(names):.300}")
            elif cells.count(None) == len(cells) or (len(cells) == 1 < len(names) and cells[0].isspace()):
                file.skip()
            elif at < self._at:
                if sum(map(bool, cells)) > max(len(names) // 2, 1):
                    raise ValueError("it looks like a row, but is above the header. Move or remove it")
                file.skip(self._separator.join(filter(None, cells)))
            elif len(cells) != len(names):
                raise ValueError(f"it has {len(cells)} cells, but the header names {len(names)} columns")
            elif self._separator == "\t" and r"\N" in cells and "verbatim" not in chosen:
                raise ValueError(r"\N is NULL in the text format of a database. Export CSV, or add --read-as verbatim")
            else:
                yield {
                    name: unguarded(name, cell, chosen) if cell and cell[0] == "'" else cell
                    for name, cell in zip(names, cells, strict=True)
                    if (name or cell) and name not in skip
                }


def _spelled(name: str, names: Collection[str]) -> str:
    """Returns the one of ``names`` that equals ``name`` but for letter case and outer spaces. Otherwise returns ``name``."""
    found = {each for each in names if each.strip().casefold() == name.strip().casefold()}
    return found.pop() if len(found) == 1 else name
