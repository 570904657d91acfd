"""Draws rows as tables, for ``paxos shell``."""

import sys
from collections.abc import Mapping, Sequence
from types import GeneratorType
from typing import Any, Final

from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from paxos import Command, Query, Row
from paxos.errors import printable
from paxos.offline.json_data import to_json

#: Among several rows, a longer cell is cut.
_MOST_CHARS: Final = 100
#: If the columns would be narrower, each row gets a table of its own.
_LEAST_CHARS: Final = 10


def text_of(value: object) -> str:
    """Returns a table for a row or a list of rows, and the ``repr`` of any other value."""
    if isinstance(value, Command | Query):  # its repr alone looks as if it had run
        return f"<a call for client.{'read' if isinstance(value, Query) else 'execute'}(...), which runs it: {value!r}>"
    if isinstance(value, GeneratorType):  # printing its items would use them up
        return "<an iterator for a loop. After a scan, list(_) prints all its rows>"
    rows: list[Any] = value if isinstance(value, list) else [value]
    if not rows or not all(isinstance(row, Row) for row in rows):
        return repr(value)
    console = Console(width=None if sys.stdout.isatty() else 1 << 30)
    fields = [_fields(row) for row in rows]
    names = list(dict.fromkeys(name for each in fields for name in each))
    is_too_wide = (len(names) + 1) * _LEAST_CHARS > console.width
    with console.capture() as drawn:
        if isinstance(value, Row) or is_too_wide or len({row.table for row in rows}) > 1:
            for row, own in zip(rows, fields, strict=True):
                console.print(_table([row.table, _key(row)], list(own.items())))
        else:
            lines = [
                [_key(row), *(_cut(own.get(name, "")) for name in names)] for row, own in zip(rows, fields, strict=True)
            ]
            console.print(_table([rows[0].table, *names], lines))
    return drawn.get().rstrip("\n")


def _key(row: Row) -> str:
    return "" if row.key is None else repr(row.key)


def _fields(row: Row) -> dict[str, str]:
    if row.unreadable:
        return {"unreadable": row.unreadable}
    data = to_json(row.value)
    if not isinstance(data, dict) or isinstance(row.value, Mapping):
        return {"value": str(data)}
    return {name: str(each) for name, each in data.items()}


def _cut(text: str) -> str:
    return text if len(text) <= _MOST_CHARS else text[:_MOST_CHARS] + "..."


def _table(names: Sequence[str], lines: Sequence[Sequence[str]]) -> Table:
    """Data must be neither markup for rich nor commands for the terminal."""
    table = Table(*(Column(Text(printable(name)), overflow="fold") for name in names), box=box.SQUARE)
    for line in lines:
        table.add_row(*(Text(printable(cell)) for cell in line))
    return table
