"""A state apart from its class: the recorded schema, the attributes and the tables as bytes. Checkpoints hold it (rule 46)."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from paxos.machine._checksums import checksum_of
from paxos.machine.codec.classes import describe
from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.stored_names import stored_name
from paxos.machine.codec.texts import path_to
from paxos.machine.declarations import rules_of
from paxos.machine.tables._entries import Entries
from paxos.machine.tables._keys import CODES, DOTS, OR_NONE
from paxos.machine.tables._rows import Rows
from paxos.machine.tables._transaction import TRANSACTIONS, RowStore, store_of
from paxos.machine.tables.enum_keys import KeyEnum, with_enums
from paxos.machine.tables.index import IndexSpec
from paxos.machine.tables.table import Table


class _IndexHead(msgspec.Struct, array_like=True):
    sorts_by: bytes
    zones: tuple[int, ...]
    checksum: int


def _sorts_by(index: IndexSpec) -> bytes:
    """Returns what determines the entries for given rows. No name in the code does."""
    key_type = with_enums(index.key_type, lambda each: each.name)
    return msgspec.msgpack.encode((index.stored_fields, index.unique, key_type))


class _TableHead(msgspec.Struct, array_like=True):
    key_type: Any
    checksum: int
    indexes: list[_IndexHead]


class _Head(msgspec.Struct, array_like=True):
    recorded: bytes
    assigned: dict[str, bytes]
    defaults: dict[str, bytes]
    tables: dict[str, _TableHead]


class Stored(NamedTuple):
    """A snapshot of a table's content."""

    key_type: Any
    rows: Rows
    indexes: Sequence[tuple[_IndexHead, Rows]] = ()

    def indexes_for(self, table: RowStore) -> list[Entries]:
        """Returns copies of the stored indexes that a table can use."""
        found = {}
        for spec, (head, rows) in itertools.product(table.specs.values(), self.indexes):
            if head.sorts_by == _sorts_by(spec) and len(head.zones) == 2 * len(spec.fields):
                found[spec.name] = Entries(spec)
                found[spec.name].load(rows.copy(), head.zones)
        return [*found.values()]

    def encoded(self) -> Iterator[tuple[bytes, bytes]]:
        found = self.rows.after(b"", True)
        while found is not None:
            yield found
            found = self.rows.after(found[0], False)


class StoredState(NamedTuple):
    """A snapshot of a state, by stored names. An attribute has the bytes of a row."""

    recorded: bytes
    """The schema; see :mod:`paxos.machine.tables.view`."""
    assigned: dict[str, bytes]
    defaults: dict[str, bytes]
    """The attributes that still have their value from the class. A later class may have other defaults."""
    tables: dict[str, Stored]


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
    """Returns the checksums of the attributes and the tables, by stored names. It reads no row.

    An attribute counts by its bytes, because a restore keeps only these. Empty tables and unassigned attributes are left out,
    because a release of the library may add them to a recipe (rule 84).
    """
    owner: type = type(machine)
    transaction = TRANSACTIONS[id(machine)]
    found = {name: table.rows.checksum for name, table in stores_in(machine).items() if table.rows.count}
    for name, value in vars(machine).items():
        if name in rules_of(owner).hints and name not in transaction.tables:
            found[name] = checksum_of(transaction.codec.encode_row(value))
    return {stored_name(owner, name): each for name, each in found.items()}


def pinned(machine: object) -> StoredState:
    """Returns a snapshot of a state without copying rows. Later commands do not change it. Raises TypeError."""
    owner: type = type(machine)
    transaction = TRANSACTIONS[id(machine)]
    hidden, names = transaction.hidden, [each for each in rules_of(owner).hints if each not in transaction.tables]

    def encoded(name: str) -> tuple[str, bytes]:
        value = getattr(machine, name)
        try:
            return stored_name(owner, name), transaction.kept.get(name) or transaction.codec.encode_row(value)
        except Unstorable as error:
            raise TypeError(f"{owner.__name__}.{name}{path_to(error.value, value)} {error}") from None

    assigned = dict(encoded(name) for name in vars(machine) if name in names)
    defaults = dict(
        encoded(name)
        for name in names
        if name not in vars(machine) and name in describe(owner).defaults and hasattr(owner, name)
    )
    tables = {
        stored_name(owner, name): Stored(each.key_type, each.rows.copy(), [*_pinned_indexes(each)])
        for name, each in stores_in(machine).items()
    }
    return StoredState(hidden.recorded, assigned | hidden.assigned, defaults | hidden.defaults, tables | hidden.tables)


def _pinned_indexes(table: RowStore) -> Iterator[tuple[_IndexHead, Rows]]:
    for index in table.indexes:
        yield _IndexHead(_sorts_by(index.spec), index.zones, index.rows.checksum), index.rows.copy()


def write_state(state: StoredState, write: Callable[[Iterable[bytes]], object]) -> None:
    """Passes a header, each table and each index as a stream to ``write``, on any thread. Raises ValueError on bad memory."""
    heads = {
        name: _TableHead(_written(each.key_type), each.rows.checksum, [head for head, _ in each.indexes])
        for name, each in state.tables.items()
    }
    write([msgspec.msgpack.encode(_Head(state.recorded, state.assigned, state.defaults, heads))])
    for name, each in state.tables.items():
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


def read_state(more: Callable[[], bytes]) -> StoredState:
    """Reverses :func:`write_state`. ``more`` returns no bytes at the end of each stream. Raises ValueError."""
    tables = {}
    try:
        state = msgspec.msgpack.decode(b"".join(iter(more, b"")), type=_Head)
        for head in state.tables.values():
            head.key_type = _key_type(head.key_type)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"the list of the tables in the checkpoint is not valid: {error}") from None
    for name, head in state.tables.items():
        rows = Rows(iter(more, b""))
        indexes = [(each, Rows(iter(more, b""))) for each in head.indexes]
        if rows.checksum != head.checksum or any(each.checksum != entries.checksum for each, entries in indexes):
            raise ValueError(f"the rows of the table {name} in the checkpoint do not have their checksum")
        tables[name] = Stored(head.key_type, rows, indexes)
    return StoredState(state.recorded, state.assigned, state.defaults, tables)
