"""Stores the tables of a state machine in checkpoints, and transfers them to the object of another version."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from paxos.machine.codec.class_codec import ClassCodec
from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.row_codec import Form, RowCodec
from paxos.machine.codec.texts import path_to
from paxos.machine.tables._keys import CODES, DOTS, decode_key
from paxos.machine.tables._rows import Rows
from paxos.machine.tables._transaction import TRANSACTIONS, RowStore, store_of
from paxos.machine.tables.table import Table


class _Head(msgspec.Struct, array_like=True):
    key_type: int | list[Any]
    forms: dict[str, Form]
    checksum: int


class Stored(NamedTuple):
    """A snapshot of a table's content. It can be read even by code that lacks the classes of the rows."""

    key_type: Any
    forms: dict[str, Form]
    rows: Rows

    def fits(self, table: RowStore) -> bool:
        """Whether a table would write the same bytes for these keys and rows."""
        return self.key_type == table.key_type and table.codec.continues(self.forms)

    def give_to(self, table: RowStore) -> None:
        """Replaces the content of ``table`` with these rows, without decoding them. :meth:`fits` must be true for the table."""
        table.codec.adopt(self.forms)
        table.load(self.rows.copy())

    def encoded(self) -> Iterator[tuple[bytes, bytes]]:
        found = self.rows.after(b"", True)
        while found is not None:
            yield found
            found = self.rows.after(found[0], False)

    def decoded(self, classes: ClassCodec) -> dict[Any, Any]:
        """Returns all rows as objects of these classes. Raises Malformed."""
        decode = RowCodec(classes, self.forms).decode_row
        return {decode_key(self.key_type, key): decode(row) for key, row in self.encoded()}


def tables_in(machine: object) -> Mapping[str, Table[Any, Any]]:
    """Returns the tables of a state machine by name."""
    return TRANSACTIONS[id(machine)].tables if id(machine) in TRANSACTIONS else {}


def stores_in(machine: object) -> dict[str, RowStore]:
    return {name: store_of(table) for name, table in tables_in(machine).items()}


def copy_for(table: Table[Any, Any], item: object) -> Any:
    """Returns a copy of an item, as the table would store it and read it back. Raises TypeError if it cannot be stored."""
    if item is None or type(item) in (str, int, bytes, float, bool):
        return item
    codec = store_of(table).codec
    try:
        return codec.decode_row(codec.encode_row(item))
    except Unstorable as error:
        raise TypeError(f"the item {type(item).__name__}{path_to(error.value, item)} {error}") from None


def checksums_in(machine: object) -> dict[str, int]:
    """Returns the checksum of each non-empty table, without reading its rows."""
    return {name: table.rows.checksum for name, table in stores_in(machine).items() if table.rows.count}


def pinned(machine: object) -> dict[str, Stored]:
    """Returns a snapshot of the tables without copying rows. Later commands do not change it."""
    tables = stores_in(machine).items()
    return {name: Stored(each.key_type, each.codec.forms.copy(), each.rows.copy()) for name, each in tables}


def write_tables(tables: Mapping[str, Stored], write: Callable[[Iterable[bytes]], object]) -> None:
    """Passes a header stream, then one stream per table, to ``write``, on any thread. Raises ValueError on memory corruption."""
    heads = {name: _Head(each.key_type, each.forms, each.rows.checksum) for name, each in tables.items()}
    write([msgspec.msgpack.encode(heads)])
    for name, each in tables.items():
        write(_verified(name, each.rows))


def _verified(name: str, rows: Rows) -> Iterator[bytes]:
    try:
        yield from rows.pieces()
    except ValueError as error:
        raise ValueError(
            f"the table {name} is damaged in the memory of this process: {error}. Restart this node, which builds the table "
            "again from its disk"
        ) from None


def _is_key_type(found: object) -> bool:
    """Compiled code trusts a key type, and uses its numbers as indexes."""
    if type(found) is list:
        return bool(found) and all(map(_is_key_type, found[:1] if found[1:] == [DOTS] else found))
    return type(found) is int and found in CODES.values()


def read_tables(more: Callable[[], bytes]) -> dict[str, Stored]:
    """Reverses :func:`write_tables`. ``more`` returns no bytes at the end of each stream. Raises ValueError."""
    tables = {}
    try:
        heads = msgspec.msgpack.decode(b"".join(iter(more, b"")), type=dict[str, _Head])
        if not all(_is_key_type(head.key_type) for head in heads.values()):
            raise ValueError("a table in the checkpoint has an unknown type of keys")
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"the list of the tables in the checkpoint is not valid: {error}") from None
    for name, head in heads.items():
        rows = Rows(iter(more, b""))
        if rows.checksum != head.checksum:
            raise ValueError(f"the rows of the table {name} in the checkpoint do not have their checksum")
        tables[name] = Stored(head.key_type, head.forms, rows)
    return tables


def restore_tables(machine: object, stored: Mapping[str, Stored]) -> None:
    """Replaces the content of the tables with content that the same version has stored. Raises ValueError."""
    tables = stores_in(machine)
    if {name: each.key_type for name, each in stored.items()} != {name: each.key_type for name, each in tables.items()}:
        raise ValueError(f"the tables in the checkpoint do not fit {type(machine).__name__}: {', '.join(stored)}")
    for name, table in tables.items():
        if stored[name].fits(table):
            stored[name].give_to(table)
            continue
        # Re-encode the rows: a subclass that no annotation names can be removed without a new version, if no row uses it.
        table.load(Rows())
        old = RowCodec(table.codec.classes, stored[name].forms)
        for key, row in stored[name].encoded():
            table.rows.swap(key, table.codec.encode_row(old.decode_row(row)))
