"""A state apart from its class: the recorded schema, the attributes and the tables as bytes. Checkpoints hold it (rule 46)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from paxos.typed.codec.classes import describe
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.codec.texts import path_to
from paxos.typed.declarations import rules_of
from paxos.typed.tables._entries import Entries
from paxos.typed.tables._journal import ATTRIBUTES
from paxos.typed.tables._keys import CODES, DOTS, OR_NONE
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import TRANSACTIONS, RowStore, store_of
from paxos.typed.tables.enum_keys import KeyEnum, with_enums
from paxos.typed.tables.index import IndexSpec
from paxos.typed.tables.table import Table

#: The section of an index has the name of its table, this mark, and its position. No text has this byte.
INDEX_MARK: Final = b"\xff"
_MOST_ZONES: Final = 8192  # two for each field of a class


def sorts_by(index: IndexSpec) -> bytes:
    """Returns what determines the entries for given rows. No name in the code does."""
    key_type = with_enums(index.key_type, lambda each: each.name)
    return msgspec.msgpack.encode((index.stored_fields, index.unique, key_type))


class _TableLayout(msgspec.Struct, array_like=True):
    key_type: Any
    indexes: dict[bytes, Annotated[int, msgspec.Meta(ge=0, le=_MOST_ZONES)]]  # the number of zones, by `sorts_by`


class _Layout(msgspec.Struct, array_like=True):
    recorded: bytes
    defaults: dict[str, bytes]
    tables: dict[Annotated[str, msgspec.Meta(min_length=1)], _TableLayout]


class _Head(msgspec.Struct, array_like=True):
    layout: bytes
    assigned: dict[str, Annotated[bytes, msgspec.Meta(min_length=1)]]
    #: The checksum and the zones of each table and index.
    sums: list[tuple[int, tuple[Annotated[int, msgspec.Meta(le=(1 << 63) - 1)], ...]]]


class Stored(NamedTuple):
    """The content of a table. The keys of ``indexes`` come from :func:`sorts_by`."""

    key_type: Any
    rows: Rows
    indexes: Mapping[bytes, Rows] = {}

    def copy(self) -> Stored:
        return Stored(self.key_type, self.rows.copy(), {name: rows.copy() for name, rows in self.indexes.items()})

    def indexes_for(self, table: RowStore) -> list[Entries]:
        """Returns the stored indexes that a table can use."""
        found, unused = [], dict(self.indexes)
        for spec in table.specs.values():
            rows = unused.pop(sorts_by(spec), None)
            if rows is not None and len(rows.zones) == 2 * len(spec.fields):
                found.append(Entries(spec, rows))
        return found

    def encoded(self) -> Iterator[tuple[bytes, bytes]]:
        found = self.rows.after(b"", True)
        while found is not None:
            yield found
            found = self.rows.after(found[0], False)


class StoredState(NamedTuple):
    """A state, by stored names. An attribute has the bytes of a row."""

    recorded: bytes
    """The schema; see :mod:`paxos.typed.tables.view`."""
    assigned: dict[str, bytes]
    defaults: dict[str, bytes]
    """The values in the class, which count for the attributes that are not assigned. A later class may have others."""
    tables: dict[str, Stored]

    def copy(self) -> StoredState:
        """Returns a snapshot without copying rows. A change of one state does not reach the other."""
        return self._replace(tables={name: each.copy() for name, each in self.tables.items()})

    def all_rows(self) -> Iterator[tuple[str, bytes, Rows]]:
        """Yields the rows of each table and index, after the names of the table and of the section."""
        for name, table in sorted(self.tables.items()):
            yield name, name.encode(), table.rows
            for position, (_, rows) in enumerate(sorted(table.indexes.items())):
                yield name, b"%b%b%d" % (name.encode(), INDEX_MARK, position), rows

    def sections(self) -> dict[bytes, Rows]:
        """Returns the tables, the indexes and a copy of the attributes, by the names that commits use."""
        attributes = Rows()
        for name, data in self.assigned.items():
            attributes.swap(name.encode(), data)
        return {ATTRIBUTES: attributes} | {section: rows for _, section, rows in self.all_rows()}

    def layout(self) -> bytes:
        """Returns all that no command changes: the schema, the defaults, and the list of the tables and indexes."""
        tables = {}
        for name, table in sorted(self.tables.items()):
            indexes = {index: len(rows.zones) for index, rows in sorted(table.indexes.items())}
            tables[name] = _TableLayout(_written(table.key_type), indexes)
        return msgspec.msgpack.encode(_Layout(self.recorded, dict(sorted(self.defaults.items())), tables))

    def laid_out(self, data: bytes) -> StoredState:
        """Returns a state with another layout and the same rows. New tables and indexes are empty. Raises ValueError."""
        try:
            layout = msgspec.msgpack.decode(data, type=_Layout)
            tables = {name: self._table_for(name, each) for name, each in layout.tables.items()}
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"the list of the tables is not valid: {error}") from None
        return StoredState(layout.recorded, self.assigned, layout.defaults, tables)

    def _table_for(self, name: str, layout: _TableLayout) -> Stored:
        old, indexes = self.tables.get(name, Stored(None, Rows())), {}
        for index, zones in layout.indexes.items():
            empty = Rows()
            empty.zones = (0,) * zones
            indexes[index] = old.indexes.get(index, empty)
        return Stored(_key_type(layout.key_type), old.rows, indexes)


NO_STATE: Final = StoredState(b"", {}, {}, {})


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


def held_by(machine: object) -> StoredState:
    """Returns the state of an object, with the very rows that its commands change. Raises TypeError."""
    owner: type = type(machine)
    transaction = TRANSACTIONS[id(machine)]
    hidden, names = transaction.hidden, [each for each in rules_of(owner).hints if each not in transaction.tables]

    def encoded(name: str, value: object) -> bytes:
        try:
            return transaction.codec.encode_row(value)
        except Unstorable as error:
            raise TypeError(f"{owner.__name__}.{name}{path_to(error.value, value)} {error}") from None

    assigned, defaults = {}, {}
    for name in names:
        if name in vars(machine):
            assigned[stored_name(owner, name)] = transaction.kept.get(name) or encoded(name, vars(machine)[name])
        if name in describe(owner).defaults and hasattr(owner, name):
            try:
                defaults[stored_name(owner, name)] = encoded(name, getattr(owner, name))
            except TypeError:
                if name not in vars(machine):  # otherwise the default is only a placeholder
                    raise
    tables = {
        stored_name(owner, name): Stored(
            store.key_type, store.rows, {sorts_by(each.spec): each.rows for each in store.indexes}
        )
        for name, store in stores_in(machine).items()
    }
    return StoredState(hidden.recorded, assigned | hidden.assigned, defaults | hidden.defaults, tables | hidden.tables)


def write_state(state: StoredState, write: Callable[[Iterable[bytes]], object]) -> None:
    """Passes a header, each table and each index as a stream to ``write``, on any thread. Raises ValueError on bad memory."""
    sums = [(rows.checksum, rows.zones) for _, _, rows in state.all_rows()]
    write([msgspec.msgpack.encode(_Head(state.layout(), state.assigned, sums))])
    for name, _, rows in state.all_rows():
        write(_verified(name, rows))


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
        raise ValueError("a table has an unknown type of keys")
    return written


def read_state(more: Callable[[], bytes]) -> StoredState:
    """Reverses :func:`write_state`. ``more`` returns no bytes at the end of each stream. Raises ValueError."""
    try:
        head = msgspec.msgpack.decode(b"".join(iter(more, b"")), type=_Head)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"the list of the tables in the checkpoint is not valid: {error}") from None
    state = NO_STATE._replace(assigned=head.assigned).laid_out(head.layout)
    if [len(rows.zones) for _, _, rows in state.all_rows()] != [len(zones) for _, zones in head.sums]:
        raise ValueError("the list of the tables in the checkpoint is not valid: it does not match their checksums")
    for (name, _, rows), (checksum, zones) in zip(state.all_rows(), head.sums, strict=True):
        rows.become(Rows(iter(more, b"")))
        rows.zones = zones
        if rows.checksum != checksum:
            raise ValueError(f"the rows of the table {name} in the checkpoint do not have their checksum")
    return state
