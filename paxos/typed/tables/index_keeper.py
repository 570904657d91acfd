"""Keeps an index right from the bytes of its rows, without any class (rule 79).

A leader needs this to backfill a new index, and to maintain the indexes that only other releases declare. An *entry* of an index
is its *head*, the encoded fields of a row, followed by the key of that row. The *cursor* is the key that the backfill has
reached. A *fault* is a row that the index cannot take: a duplicate in a unique index, or a value that cannot be sorted. Each
fault has a *note*, and the index is *complete* only when the backfill has ended and no fault is left.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any

from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.errors import MissingResource
from paxos.typed.tables._entries import Entries, TrackedRows
from paxos.typed.tables.index import IndexSpec
from paxos.typed.tables.key_values import OtherType, key_part
from paxos.typed.tables.row_codec import BareCodec
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.stored_index import DUPLICATE, FAULT, LACKING, UNSORTABLE
from paxos.typed.tables.view import Recorded

#: The key of a row, and its bytes before and after a transaction. None stands for no row.
RowChange = tuple[bytes, bytes | None, bytes | None]


@functools.lru_cache(maxsize=64)
def _bare_codec(recorded: bytes) -> BareCodec:
    return BareCodec(Recorded.decode(recorded).forms)


class IndexKeeper:
    """Changes the very rows of one index of ``state``. Its user writes ``tracked`` to a journal, or undoes them.

    The index has seen exactly the rows before its cursor. Until it is complete, it notes each fault. Afterwards it refuses them.
    """

    def __init__(self, state: StoredState, index: bytes) -> None:
        self._state, self._index, stored = state, index, state.stored_index(index)
        self._definition = definition = stored.definition
        self._codec, self._key_values = _bare_codec(state.recorded), state.key_values | definition.key_values
        name = min(name for each in state.classes.values() for name in each if each[name] == index)
        title = f"the index {name} of another release"
        spec = IndexSpec(name, title, definition.table, definition.fields, definition.unique, definition.with_texts())
        self._entries, self._notes = Entries(spec, stored.entries), TrackedRows(stored.notes)
        self.tracked = self._entries, self._notes

    def follow(self, changes: Iterable[RowChange], is_cleared: bool, location: Callable[[bytes], str]) -> None:
        """Takes in the changes of one transaction. A complete index raises DuplicateKey, TypeError or ValueError."""
        is_complete = self._state.is_complete(self._index)
        cursor = self._state.cursor(self._definition.table, self._index)
        if is_cleared:
            self._entries.clear()
            self._notes.clear()
        for key, old, new in changes:
            if is_complete:
                self._move(key, old, new, location)
            elif cursor is None or key < cursor:
                self._remove(key, old)
                self.add(key, new)
        if is_complete:
            self._entries.check(location)

    def _move(self, key: bytes, old: bytes | None, new: bytes | None, location: Callable[[bytes], str]) -> None:
        try:
            self._entries.move(key, *self.place_of(old), *self._new_place(new))
        except (TypeError, ValueError) as error:
            spec, error_type = self._entries.spec, TypeError if isinstance(error, TypeError) else ValueError
            raise error_type(f"{spec.title} cannot sort {location(key)} by {', '.join(spec.fields)}: {error}") from None

    # -- while the index is not complete

    def add(self, key: bytes, data: bytes | None) -> None:
        """Gives a row its entry, and notes its fault."""
        try:
            values, head = self._new_place(data)
        except (TypeError, ValueError, MissingResource) as error:
            self._notes.swap(FAULT + key, UNSORTABLE + f"{error!s:.200}".encode(errors="replace"))
            return
        self._entries.move(key, (), None, values, head)
        if head is not None and self._definition.unique and len(twins := self._entries.keys_at(head)) > 1:
            for each in key, *twins:
                if self._notes.rows.get(FAULT + each) is None:
                    self._notes.swap(FAULT + each, DUPLICATE + head)

    def _remove(self, key: bytes, data: bytes | None) -> None:
        note = self._notes.rows.get(FAULT + key) or b""
        if note:
            self._notes.swap(FAULT + key, None)
        if not note.startswith(UNSORTABLE):
            self._entries.move(key, *self.place_of(data), (), None)
        if note.startswith(DUPLICATE) and len(left := self._entries.keys_at(note.removeprefix(DUPLICATE))) == 1:
            self._notes.swap(FAULT + left[0], None)

    # -- from the bytes of a row to its entry

    def place_of(self, data: bytes | None) -> tuple[tuple[object, ...], bytes | None]:
        """Returns the fields of a row, and the head of its entry or None. Raises TypeError or ValueError for a fault."""
        return ((), None) if data is None else self._place(*self._fields(data))

    def _new_place(self, data: bytes | None) -> tuple[tuple[object, ...], bytes | None]:
        if data is None:
            return (), None
        fields, lacks_one = self._fields(data)
        if lacks_one and self._notes.rows.get(LACKING) is None:
            self._notes.swap(LACKING, b"1")
        return self._place(fields, lacks_one)

    def _fields(self, data: bytes) -> tuple[list[Any], bool]:
        """Returns the values of the fields, and whether the row's writer has lacked one of them."""
        row = self._codec.decode_row(data)
        names = self._definition.renamed.get(stands_for(row), self._definition.fields)
        attributes = getattr(row, "__dict__", {})
        if isinstance(row, dict) and not attributes.keys() & names:
            # This is a TypedDict, or else an object of a class that is derived from dict and lacks the fields.
            return [row.get(name) for name in names], bool(stands_for(row))
        return [attributes.get(name) for name in names], any([name not in attributes for name in names])

    def _place(self, fields: list[Any], lacks_one: bool) -> tuple[tuple[object, ...], bytes | None]:
        definition = self._definition
        if definition.unique and any([each is None for each in fields]):
            return (), None
        try:
            values = tuple(
                [key_part(*each, self._key_values) for each in zip(definition.key_type, fields, strict=True)]
            )
        except OtherType:
            if definition.is_loose and not lacks_one:
                raise
            return (), None  # no class with this index can read the row, so it must not stop the classes that can
        return values, self._entries.head(values)
