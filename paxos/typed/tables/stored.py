"""The state of a typed state machine as bytes, and its format in a checkpoint (rule 46).

Nothing here needs the user's classes. So a node can apply write sets and make checkpoints whichever release it runs, and a tool
can work on a state without the code. applied_state.py keeps a :class:`StoredState`, which has two halves:

    the layout      the names, the first defaults, the list of the tables, and the covered schemas with their indexes;
                    no command changes it, and a schema change replaces it as a whole
    the sections    sorted maps from bytes to bytes, which write sets change: one for the attributes, one for each table,
                    two for each index, and one for the cursors of the backfills

A *backfill* goes through a table in pages, and its *cursor* is the key at which it goes on. It fills a new index, or it is a
*sweep*, which removes the values of dropped fields from the rows, or it is a *recorded backfill*, which calls a method of the
user. The cursors are replicated, so a new leader can continue.

A checkpoint is a header with the layout, the attributes and the checksums, followed by one stream for each other section.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from paxos.typed.codec.classes import describe
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.texts import path_to
from paxos.typed.tables._journal import ATTRIBUTES
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import TRANSACTIONS, RowStore, store_of
from paxos.typed.tables.attributes import attribute_names, defaults_of
from paxos.typed.tables.enum_keys import read_key_type, written_key_type
from paxos.typed.tables.stored_index import IndexState, StoredIndex, read_definition
from paxos.typed.tables.table import Table

#: The section of an index has the name of its table, this mark, and its position. No text has this byte.
INDEX_MARK: Final = b"\xff"
#: The name of the section that has the cursors.
BACKFILLS: Final = INDEX_MARK
#: A cursor is stored as this byte and the key at which its backfill goes on. The key may be empty, but a row must not be.
#: So this byte alone starts a backfill at the first row.
CURSOR: Final = b">"
#: The cursor of a recorded backfill has the number of its finished rows before the key, in so many bytes.
COUNT_BYTES: Final = 8


class _TableLayout(msgspec.Struct, array_like=True):
    key_type: Any
    sweeps: int


class _Layout(msgspec.Struct, array_like=True):
    recorded: bytes
    defaults: dict[str, bytes]
    tables: dict[Annotated[str, msgspec.Meta(min_length=1)], _TableLayout]
    classes: dict[str, dict[str, bytes]]
    key_values: dict[str, Annotated[bytes, msgspec.Meta(min_length=1)]]
    drops: tuple[bytes, ...] = ()
    dropped: frozenset[str] = frozenset()
    records: dict[str, str] = {}  # left out if it is empty, so that nodes before format 8 compute the same bytes


class _Head(msgspec.Struct, array_like=True):
    layout: bytes
    assigned: dict[str, Annotated[bytes, msgspec.Meta(min_length=1)]]
    #: The checksum and the ``Rows.zones`` of each section. The zones count an index's datetimes with and without a time zone.
    sums: list[tuple[int, tuple[Annotated[int, msgspec.Meta(le=(1 << 63) - 1)], ...]]]


class Stored(NamedTuple):
    """The content of a table. The keys of ``indexes`` are the bytes of their definitions."""

    key_type: Any
    rows: Rows
    indexes: Mapping[bytes, StoredIndex] = {}
    sweeps: int = 0
    """A layout that raises this number starts the sweep that removes dropped values from the rows."""

    def copy(self) -> Stored:
        return self._replace(rows=self.rows.copy(), indexes={name: each.copy() for name, each in self.indexes.items()})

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
    """The first default of each attribute, which counts while it is not assigned. A later class may have another."""
    tables: dict[str, Stored]
    classes: dict[str, dict[str, bytes]]
    """For the checksum of each class: its indexes by their names in the code. An object without a node has the checksum ""."""
    key_values: dict[str, bytes]
    """The first ones that any class has had; see :mod:`paxos.typed.tables.key_values`."""
    backfills: Rows
    """The cursor of each backfill that is not done; see :mod:`paxos.typed.tables.backfills`."""
    drops: tuple[bytes, ...] = ()
    """The ids of the drops that the state has begun; see :mod:`paxos.typed.tables.dropping`."""
    dropped: frozenset[str] = frozenset()
    """The names that were dropped since the last class was recorded. Sweeps remove their values."""
    records: dict[str, str] = {}  # noqa: RUF012 (no code changes it)
    """The table of each recorded backfill, or a mark of recorded_backfills.py. "": the group was born with it."""

    def copy(self) -> StoredState:
        """Returns a snapshot without copying rows. A change of one state does not reach the other."""
        return self._replace(
            tables={name: each.copy() for name, each in self.tables.items()}, backfills=self.backfills.copy()
        )

    def all_rows(self) -> Iterator[tuple[str, bytes, Rows]]:
        """Yields each section but the attributes: the table's name for messages, the section's name, and its rows."""
        for name, table in sorted(self.tables.items()):
            yield name, name.encode(), table.rows
            for position, index in enumerate(sorted(table.indexes)):
                section = b"%b%b%d" % (name.encode(), INDEX_MARK, position)
                yield name, section, table.indexes[index].entries
                yield name, section + INDEX_MARK, table.indexes[index].notes
        yield "of backfills", BACKFILLS, self.backfills

    def sections(self) -> dict[bytes, Rows]:
        """Returns the tables, the indexes and a copy of the attributes, by the names that write sets use."""
        attributes = Rows()
        for name, data in self.assigned.items():
            attributes.swap(name.encode(), data)
        return {ATTRIBUTES: attributes} | {section: rows for _, section, rows in self.all_rows()}

    # -- the layout

    def layout(self) -> bytes:
        """Returns all that no command changes: the schema, the defaults, the tables, and the classes with their indexes."""
        tables = {
            name: _TableLayout(written_key_type(each.key_type), each.sweeps) for name, each in self.tables.items()
        }
        layout = self.recorded, self.defaults, tables, self.classes, self.key_values, self.drops, self.dropped
        return msgspec.msgpack.encode((*layout, self.records) if self.records else layout, order="deterministic")

    def laid_out(self, data: bytes) -> StoredState:
        """Returns a state with another layout, the same rows, and the backfills that this needs. Raises ValueError."""
        try:
            return self._laid_out(msgspec.msgpack.decode(data, type=_Layout))
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"the list of the tables is not valid: {error}") from None

    def _laid_out(self, layout: _Layout) -> StoredState:
        tables = {}
        backfills = self.backfills.copy()
        for name, new in layout.tables.items():
            old = self.tables.get(name, Stored(None, Rows()))
            indexes = {
                index: each
                for index, each in old.indexes.items()
                if not each.is_outdated(self.recorded, layout.recorded)
            }
            tables[name] = Stored(read_key_type(new.key_type), old.rows, indexes, new.sweeps)
            if new.sweeps != old.sweeps and old.rows.count:
                backfills.swap(_backfill_key(name), CURSOR)
        for name, table in layout.records.items():
            if self.records.get(name) not in ("", table):
                backfills.swap(record_key(name), CURSOR if table in tables and tables[table].rows.count else None)
        state = self._replace(
            records=layout.records,
            recorded=layout.recorded,
            defaults=layout.defaults,
            tables=tables,
            key_values=layout.key_values,
            drops=layout.drops,
            dropped=layout.dropped,
            backfills=backfills,
        )
        return state.with_indexes(layout.classes)

    def with_indexes(self, classes: dict[str, dict[str, bytes]]) -> StoredState:
        """Returns a state with these classes, and with exactly their indexes. Each new one gets a backfill. Raises ValueError."""
        indexes: dict[str, dict[bytes, StoredIndex]] = {name: {} for name in self.tables}
        backfills = Rows()
        for going_on in (*map(_backfill_key, self.tables), *map(record_key, self.records)):
            backfills.swap(going_on, self.backfills.get(going_on))
        for index in sorted({index for each in classes.values() for index in each.values()}):
            definition = read_definition(index)
            if (table := self.tables.get(definition.table)) is None:
                raise ValueError(f"an index needs the table {definition.table!r:.100}, which the layout lacks")
            indexes[definition.table][index] = table.indexes.get(index) or StoredIndex.empty(definition)
            backfill = _backfill_key(definition.table, index)
            if index in table.indexes:
                backfills.swap(backfill, self.backfills.get(backfill))
            elif table.rows.count:
                backfills.swap(backfill, CURSOR)
        tables = {name: each._replace(indexes=indexes[name]) for name, each in self.tables.items()}
        return self._replace(tables=tables, classes=classes, backfills=backfills)

    def with_schemas(self, kept: Container[str]) -> StoredState:
        """Returns a state that has forgotten all other classes, and the indexes that only they have."""
        return self.with_indexes({checksum: each for checksum, each in self.classes.items() if checksum in kept})

    # -- backfills and indexes

    def cursor(self, table: str, index: bytes = b"") -> bytes | None:
        """Returns the key at which the sweep of a table or the filling of an index goes on. None: it is done."""
        found = self.backfills.get(_backfill_key(table, index))
        return None if found is None else found.removeprefix(CURSOR)

    def is_filled(self, name: str) -> bool:
        """Whether a recorded backfill is complete."""
        return name in self.records and self.backfills.get(record_key(name)) is None

    def position(self, name: str) -> tuple[int, bytes]:
        """Returns how many rows an incomplete recorded backfill has done, and the key at which it goes on."""
        cursor = (self.backfills.get(record_key(name)) or b"").removeprefix(CURSOR)
        return int.from_bytes(cursor[:COUNT_BYTES]), cursor[COUNT_BYTES:]

    def unfinished(self) -> list[str]:
        return [name for name in self.records if not self.is_filled(name)]

    def progress(self, name: str) -> str:
        """Says how far an incomplete recorded backfill has come. The text has no stored data."""
        if (table := self.tables.get(self.records.get(name, ""))) is None:
            return f"the backfill {name} has not run, or a release without it has led since"
        return f"the backfill {name} has done {self.position(name)[0]:,} of {table.rows.count:,} rows"

    def first_backfill(self) -> tuple[bytes, bytes] | None:
        """Returns the key and the cursor of the first backfill that needs no code of the user."""
        first = self.backfills.after(b"", True)
        return None if first is None or first[0].startswith(INDEX_MARK) else first

    def stored_index(self, index: bytes) -> StoredIndex:
        return self.tables[read_definition(index).table].indexes[index]

    def _is_recorded(self, index: bytes) -> bool:
        return any(index in each.values() for each in self.classes.values())

    def is_complete(self, index: bytes) -> bool:
        """Whether an index is filled, and no row violates it.

        From then on, a write that would violate the index is refused. So only a new layout can make it incomplete again.
        """
        if not self._is_recorded(index) or self.cursor(read_definition(index).table, index) is not None:
            return False
        return self.stored_index(index).is_sound()

    def state_of(self, title: str, index: bytes) -> IndexState:
        """Returns whether an index can be used, and otherwise why not. ``title`` is its name in the code."""
        if self.is_complete(index):
            return IndexState(True)
        if not self._is_recorded(index):
            return IndexState(False, False, f"the group has not recorded the index {title} yet")
        stored = self.stored_index(index)
        table = self.tables[stored.definition.table]
        if self.cursor(stored.definition.table, index) is not None:
            progress = f"{stored.entries.count:,} of {table.rows.count:,} rows have an entry"
            return IndexState(False, False, f"the index {title} is being filled: {progress}")
        why = stored.why_unsound(table.key_type, table.rows.count)
        way_out = "Correct or delete these rows with a command, while a release without this index runs"
        return IndexState(False, True, f"the index {title} cannot be built: {why}. {way_out}")

    def index_state(self, checksum: str, expiries: Iterable[Any] = ()) -> IndexState:
        """Returns the worst state among the indexes of a class. It reads no row."""
        if checksum not in self.classes:
            return IndexState(False, False, "the group has not recorded the schema yet")
        states = [self.state_of(name, index) for name, index in self.classes[checksum].items()]
        for each in expiries:
            if count := self.stored_index(self.classes[checksum][each.name]).entries.zones[0]:
                why = f"`{each.fields[0]}` has no time zone in {count:,} rows. Use a new field, and fill it with a backfill"
                return IndexState(False, True, f"{each.title} cannot end its rows: {why}")
        return max(states, key=lambda each: (each.is_refused, not each.is_complete), default=IndexState(True))


NO_STATE: Final = StoredState(b"", {}, {}, {}, {}, {}, Rows())


def _backfill_key(table: str, index: bytes = b"") -> bytes:
    return table.encode() + INDEX_MARK + index


def record_key(name: str) -> bytes:
    """Returns the key for the cursor of a recorded backfill. It comes after all others."""
    return INDEX_MARK + name.encode()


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
    """Returns the state of a state machine object. It shares the rows that the object's commands change. Raises TypeError."""
    owner: type = type(machine)
    transaction = TRANSACTIONS[id(machine)]
    loaded = transaction.hidden  # it also has the attributes and tables that this class lacks
    assigned = dict(loaded.assigned)
    defaults = defaults_of(owner, transaction.codec) | loaded.defaults  # the recorded default wins

    def encoded(name: str) -> bytes:
        try:
            return transaction.kept.get(name) or transaction.codec.encode_row(getattr(machine, name))
        except Unstorable as error:
            raise TypeError(f"{owner.__name__}.{name}{path_to(error.value, getattr(machine, name))} {error}") from None

    for stored, name in attribute_names(owner).items():
        if name in vars(machine):
            data = encoded(name)
            is_recorded_default = name in transaction.fallbacks and stored not in assigned and data == defaults[stored]
            if not is_recorded_default:
                assigned[stored] = data
        elif name not in transaction.unreadable:
            assigned.pop(stored, None)
            if name in describe(owner).defaults and hasattr(owner, name) and stored not in defaults:
                encoded(name)  # raises the error that says why the default cannot be stored
    return loaded._replace(assigned=assigned, defaults=defaults)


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
            f"the table {name} is corrupt in the memory of this process: {error}. Restart this node, which builds the table "
            "again from its disk"
        ) from None


def read_head(more: Callable[[], bytes]) -> tuple[StoredState, list[tuple[int, tuple[int, ...]]]]:
    """Reads the first stream. Returns a state without rows, and the checksum and the zones of each section."""
    try:
        head = msgspec.msgpack.decode(b"".join(iter(more, b"")), type=_Head)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"the list of the tables in the checkpoint is not valid: {error}") from None
    state = NO_STATE._replace(assigned=head.assigned).laid_out(head.layout)
    if [len(rows.zones) for _, _, rows in state.all_rows()] != [len(zones) for _, zones in head.sums]:
        raise ValueError("the list of the tables in the checkpoint is not valid: it does not match their checksums")
    return state, head.sums


def read_state(more: Callable[[], bytes]) -> StoredState:
    """Reverses :func:`write_state`. ``more`` returns no bytes at the end of each stream. Raises ValueError."""
    state, sums = read_head(more)
    for (name, _, rows), (checksum, zones) in zip(state.all_rows(), sums, strict=True):
        rows.become(Rows(iter(more, b"")))
        rows.zones = zones
        if rows.checksum != checksum:
            raise ValueError(f"the rows of the table {name} in the checkpoint do not have their checksum")
    return state
