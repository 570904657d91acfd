"""Moves tables to the code of another version, row by row.

A conversion works on *drafts*. A draft begins with the bytes of the old table, and converts a row when it is read. It accepts
unfinished rows. Afterwards, each row is checked, and gets the bytes that the new code would give it.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, Final, NoReturn

from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.row_codec import RowCodec
from paxos.machine.codec.texts import path_to
from paxos.machine.declarations import rules_of
from paxos.machine.deploy.old_state import OldReader, Unset
from paxos.machine.deploy.schema_changes import Changes
from paxos.machine.tables._rows import Rows
from paxos.machine.tables._transaction import TRANSACTIONS, RowStore, TableTransaction, store_of
from paxos.machine.tables.declared import key_hint, text_of
from paxos.machine.tables.enum_keys import KeyEnum, with_enums
from paxos.machine.tables.stored import Stored, check_count, stores_in, tables_in
from paxos.machine.tables.table import Table

#: An :class:`OldTable` notices changes to this many of its latest rows. So it sees a loop's changes with little memory.
_WATCHED_ROWS: Final = 256


def stays(name: str, stored: Stored, machine: object, changes: Changes) -> bool:
    """Whether the new ``machine`` can use an old table unchanged, because converting the rows would give the same bytes."""
    classes = [changes.old[each] for each in stored.forms if each in changes.old]
    moves = any(each.renamed or each.dropped or each.unset for each in classes)
    fits = changes.changed.keys().isdisjoint(stored.forms) and changes.unsure.isdisjoint([name, *stored.forms])
    return fits and not moves and name in tables_in(machine) and stored.fits(stores_in(machine)[name])


class OldTable(Table[Any, Any]):
    """A read-only table of the state that is converted."""

    _refusal = ""
    _watches = False
    _given: deque[tuple[object, bytes]]

    @classmethod
    def of(cls, name: str, stored: Stored, reader: OldReader) -> OldTable:
        codec, stored = RowCodec(reader, stored.forms), stored.read_by(name, reader)
        store = RowStore(TableTransaction(codec, frozenset(), str), name, stored.key_type, "as they were stored", codec)
        store.load(stored.rows)
        (table := cls(store))._given = deque()
        return table

    def guard(self, refusal: str, *, rows: bool) -> None:
        """Sets the message for a change. With ``rows``, a change within a row counts too: it would silently have no effect."""
        self._refusal, self._watches = refusal, rows

    def check(self, keep: int = 0) -> None:
        """Raises TypeError if a row was changed. Leaves the latest ``keep`` rows for a later check."""
        while len(self._given) > keep:
            row, data = self._given.popleft()
            if store_of(self).codec.encode_row(row) != data:
                self._refuse()

    def _watch(self, row: Any) -> Any:
        if self._watches:
            self._given.append((row, store_of(self).codec.encode_row(row)))
            self.check(_WATCHED_ROWS)
        return row

    def _scan(self, *bounds: Any) -> Iterator[Any]:
        return map(self._watch, super()._scan(*bounds))

    def __getitem__(self, key: Any) -> Any:
        return self._watch(super().__getitem__(key))

    def get(self, key: Any, default: Any = None) -> Any:
        return Mapping.get(self, key, default)

    def _refuse(self, *_: object) -> NoReturn:
        raise TypeError(self._refusal)

    __setitem__ = __delitem__ = setdefault = _refuse


class Drafts:
    """The tables of a new ``machine`` during its conversion. ``old`` has the tables that fill them, by their new names."""

    def __init__(self, machine: object, old: Mapping[str, Stored], reader: OldReader) -> None:
        self._machine, self._old, self._real = machine, old, stores_in(machine)
        self._transaction = TableTransaction(RowCodec(reader), frozenset(), str)
        self._tables, hints = self._transaction.tables, rules_of(type(machine)).hints
        for name, real in self._real.items():
            key_type = _open(real.key_type)
            first = old[name].read_by(real.name, reader) if name in old else Stored(key_type, {}, Rows())
            if first.key_type != key_type:
                first = first.with_keys(real.name, key_type)
            codec, key_text = RowCodec(reader, first.forms), text_of(key_hint(hints[name]))
            indexes = [each._replace(key_type=_open(each.key_type)) for each in real.specs.values()]
            store = RowStore(self._transaction, real.name, first.key_type, key_text, codec, specs=indexes)
            store.load(first.rows)
            self._tables[name] = Table(store)
            if name in old:
                vars(machine)[name] = self._tables[name]

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Lets code change the rows in place, as in a command. The machine gets its real tables back at the end."""
        if id(self._machine) not in TRANSACTIONS:
            yield
            return
        key, holder = id(self._machine), SimpleNamespace(**self._tables)  # other attributes are checked at the end
        real, TRANSACTIONS[key] = TRANSACTIONS[key], self._transaction
        self._transaction.begin(holder, defers=False)
        try:
            self._take_rows()
            yield
            self._take_rows()
            self._transaction.commit(holder)
        finally:
            self._transaction.undo(holder)  # does nothing after the commit
            self._transaction.close()
            TRANSACTIONS[key] = real
            vars(self._machine).update(real.tables)

    def _take_rows(self) -> None:
        """Where an attribute holds a mapping in place of its draft, fills the draft with the mapping's rows."""
        own, assigned = vars(self._machine), dict[str, dict[Any, Any]]()
        for name, table in self._tables.items():
            if (rows := own.get(name)) is table or type(rows) is Unset:
                continue
            if not isinstance(rows, Mapping):
                raise TypeError(f"{name} is a table, so a conversion must give it a dict, not a {type(rows).__name__}")
            assigned[name] = dict(rows.items())
        for name, rows in assigned.items():
            table = own[name] = self._tables[name]
            table.clear()
            table.update(rows)
            check_count(store_of(table).name, len(rows), len(table))

    def finish(self, changes: Changes, final: OldReader, refusal: Callable[[str, Unstorable], TypeError]) -> list[str]:
        """Moves the rows into the real tables, and returns the untouched tables. Raises TypeError if a row does not fit."""
        untouched = []
        for name, real in self._real.items():
            draft, old, unchanged = store_of(self._tables[name]), self._old.get(name), Rows()
            rows = (
                Stored(draft.key_type, {}, draft.rows)
                .read_by(real.name, final)
                .with_keys(real.name, real.key_type)
                .rows
            )
            draft.load(rows)  # frees each block as soon as its rows are converted
            decode = RowCodec(final, draft.codec.forms).decode_row
            if old is not None and stays(name, old, self._machine, changes):
                if rows.checksum == (unchanged := old.rows).checksum:
                    old.give_to(real)
                    untouched.append(name)
                    continue
                real.codec.adopt(old.forms)
            for key, data in Stored(real.key_type, {}, rows).encoded():
                if data == unchanged.get(key):
                    continue
                try:
                    rows.swap(key, real.codec.encode_row(row := decode(data)))
                except Unstorable as error:
                    where = real.location(key) + path_to(error.value, row)
                    raise refusal(where, error) from None
                if why := real.misfit(key, row):
                    raise TypeError(why)
            real.load(rows)
            real.build_indexes()
        return untouched


def _open(key_type: Any) -> Any:
    return with_enums(key_type, lambda each: KeyEnum(each.name, {}, is_open=True))
