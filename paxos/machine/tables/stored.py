"""Stores the tables of a state machine in checkpoints, and transfers them to the object of another version."""

from __future__ import annotations

import enum
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from paxos.machine.codec.class_codec import ClassCodec
from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.row_codec import Form, RowCodec
from paxos.machine.codec.texts import exact, path_to
from paxos.machine.tables._entries import Entries
from paxos.machine.tables._keys import CODES, DOTS, OR_NONE, decode_key, encode_key
from paxos.machine.tables._rows import Rows
from paxos.machine.tables._transaction import TRANSACTIONS, RowStore, store_of
from paxos.machine.tables.enum_keys import KeyEnum, keeps_keys, with_enums
from paxos.machine.tables.index import IndexSpec
from paxos.machine.tables.table import Table


class _IndexHead(msgspec.Struct, array_like=True):
    sorts_by: bytes
    zones: tuple[int, ...]
    checksum: int


def _sorts_by(index: IndexSpec, classes: ClassCodec, forms: Iterable[str]) -> bytes:
    """Returns all that determines the entries for the bytes of given rows. The name of the index does not."""
    # An `int` field may hold a member of an IntEnum. Then the row has the name of that member, but the entry has its value.
    kinds = [classes.class_named(name.encode()) for name in sorted(forms)]
    enums = [kind for kind in kinds if issubclass(kind, enum.Enum) and issubclass(kind, (*CODES, tuple))]
    values = [{each.name: exact(each._value_) for each in kind} for kind in enums]
    key_type = with_enums(index.key_type, lambda each: each.name)
    return msgspec.msgpack.encode((index.fields, index.unique, key_type, values))


class _Head(msgspec.Struct, array_like=True):
    key_type: Any
    forms: dict[str, Form]
    checksum: int
    indexes: list[_IndexHead]


class Stored(NamedTuple):
    """A snapshot of a table's content. It can be read even by code that lacks the classes of the rows."""

    key_type: Any
    forms: dict[str, Form]
    rows: Rows
    indexes: Sequence[tuple[_IndexHead, Rows]] = ()

    def fits(self, table: RowStore) -> bool:
        """Whether a table would write the same bytes for these keys and rows."""
        return keeps_keys(self.key_type, table.key_type) and table.codec.continues(self.forms)

    def indexes_for(self, table: RowStore) -> list[Entries]:
        """Returns copies of the stored indexes that a table can use. :meth:`fits` must be true for it."""
        found = {}
        for spec, (head, rows) in itertools.product(table.specs.values(), self.indexes):
            is_same = head.sorts_by == _sorts_by(spec, table.codec.classes, self.forms)
            if is_same and len(head.zones) == 2 * len(spec.fields):
                found[spec.name] = Entries(spec)
                found[spec.name].load(rows.copy(), head.zones)
        return [*found.values()]

    def give_to(self, table: RowStore) -> None:
        """Replaces the content of a table for which :meth:`fits` is true. It decodes rows only to build a new index."""
        table.codec.adopt(self.forms)
        table.load(self.rows.copy(), self.indexes_for(table))
        table.build_indexes()

    def encoded(self) -> Iterator[tuple[bytes, bytes]]:
        found = self.rows.after(b"", True)
        while found is not None:
            yield found
            found = self.rows.after(found[0], False)

    def with_keys(self, name: str, key_type: Any) -> Stored:
        """Returns a copy of the table ``name`` with another key type. Raises TypeError if a key does not fit."""
        if keeps_keys(self.key_type, key_type):
            return Stored(key_type, self.forms, self.rows.copy())
        rows = Rows()
        for data, row in self.encoded():
            key = decode_key(self.key_type, data)
            try:
                rows.swap(encode_key(key_type, key), row)
            except TypeError as error:
                raise TypeError(
                    f"the keys of {name} have changed, and {key!r:.100} does not fit: {error}. Move or delete all such "
                    "rows, with a command or in a conversion"
                ) from None
        check_count(name, self.rows.count, rows.count)
        return Stored(key_type, self.forms, rows)

    def read_by(self, name: str, classes: ClassCodec) -> Stored:
        """Returns a copy whose keys have the enums of these classes. A name that is an alias there is replaced."""
        key_type = with_enums(self.key_type, lambda each: each.read_by(classes))
        return self._replace(key_type=key_type).with_keys(name, key_type)

    def decoded(self, name: str, classes: ClassCodec) -> dict[Any, Any]:
        """Returns all rows as objects of these classes. Raises Malformed."""
        decode, table = RowCodec(classes, self.forms).decode_row, self.read_by(name, classes)
        rows = {decode_key(table.key_type, key): decode(row) for key, row in table.encoded()}
        check_count(name, self.rows.count, len(rows))  # the stand-in for a member may equal a member of an IntEnum
        return rows


def check_count(table: str, given: int, stored: int) -> None:
    if given != stored:
        raise TypeError(
            f"two keys for {table} are the same moment, number or member, so one row would be lost. Use other keys"
        )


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
    return {
        name: Stored(each.key_type, each.codec.forms.copy(), each.rows.copy(), [*_pinned_indexes(each)])
        for name, each in stores_in(machine).items()
    }


def _pinned_indexes(table: RowStore) -> Iterator[tuple[_IndexHead, Rows]]:
    for index in table.indexes:
        sorts_by = _sorts_by(index.spec, table.codec.classes, table.codec.forms)
        yield _IndexHead(sorts_by, index.zones, index.rows.checksum), index.rows.copy()


def write_tables(tables: Mapping[str, Stored], write: Callable[[Iterable[bytes]], object]) -> None:
    """Passes a header, each table and each index as a stream to ``write``, on any thread. Raises ValueError on bad memory."""
    heads = {
        name: _Head(_written(each.key_type), each.forms, each.rows.checksum, [head for head, _ in each.indexes])
        for name, each in tables.items()
    }
    write([msgspec.msgpack.encode(heads)])
    for name, each in tables.items():
        write(_verified(name, each.rows))
        for _, entries in each.indexes:
            write(_verified(name, entries))


def _verified(name: str, rows: Rows) -> Iterator[bytes]:
    try:
        yield from rows.pieces()
    except ValueError as error:
        raise ValueError(
            f"the table {name} is damaged in the memory of this process: {error}. Restart this node, which builds the table "
            "again from its disk"
        ) from None


def _written(key_type: Any) -> Any:
    return with_enums(key_type, lambda each: {"enum": each.name, "members": sorted(each.by_name)})


def _key_type(written: object) -> Any:
    """Reverses :func:`_written`. Compiled code trusts a key type, and uses its numbers as indexes."""
    match written:
        case [inner, int(mark)] if mark in (DOTS, OR_NONE):
            return [_key_type(inner), mark]
        case [*parts] if parts:
            return [*map(_key_type, parts)]
        case {"enum": str(name), "members": [*names]} if all(type(each) is str for each in names):
            return KeyEnum(name, dict.fromkeys(names))
    if type(written) is not int or written not in CODES.values():
        raise ValueError("a table in the checkpoint has an unknown type of keys")
    return written


def read_tables(more: Callable[[], bytes]) -> dict[str, Stored]:
    """Reverses :func:`write_tables`. ``more`` returns no bytes at the end of each stream. Raises ValueError."""
    tables = {}
    try:
        heads = msgspec.msgpack.decode(b"".join(iter(more, b"")), type=dict[str, _Head])
        for head in heads.values():
            head.key_type = _key_type(head.key_type)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"the list of the tables in the checkpoint is not valid: {error}") from None
    for name, head in heads.items():
        rows = Rows(iter(more, b""))
        indexes = [(each, Rows(iter(more, b""))) for each in head.indexes]
        if rows.checksum != head.checksum or any(each.checksum != entries.checksum for each, entries in indexes):
            raise ValueError(f"the rows of the table {name} in the checkpoint do not have their checksum")
        tables[name] = Stored(head.key_type, head.forms, rows, indexes)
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
        table.build_indexes()
