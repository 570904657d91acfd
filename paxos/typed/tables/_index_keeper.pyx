# cython: language_level=3
"""Keeps an index right from the bytes of its rows, without any class (rule 79). See the stub _index_keeper.pyi.

A leader needs this to backfill a new index, and to maintain the indexes that only other releases declare. An *entry* of an index
is its *head*, the encoded fields of a row, followed by the key of that row. The *cursor* is the key that the backfill has
reached. A *fault* is a row that the index cannot take: a duplicate in a unique index, or a value that cannot be sorted. Each
fault has a *note*, and the index is *complete* only when the backfill has ended and no fault is left.
"""
cimport cython
from paxos.typed.codec._cache cimport Cache
from paxos.typed.tables._entries cimport Entries, TrackedRows

import functools
from enum import EnumType

from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.errors import MissingResource
from paxos.typed.tables.index import IndexSpec
from paxos.typed.tables.key_values import OtherType, key_part
from paxos.typed.tables.row_codec import BareCodec
from paxos.typed.tables.stored_index import DUPLICATE, FAULT, LACKING, UNSORTABLE
from paxos.typed.tables.view import Recorded


@functools.lru_cache(maxsize=64)
def _bare_codec(recorded):
    return BareCodec(Recorded.decode(recorded).forms)


@cython.final
cdef class IndexKeeper:
    """See the stub _index_keeper.pyi."""

    cdef readonly tuple tracked
    cdef object state, index, definition, key_values, decode
    cdef Entries entries
    cdef TrackedRows notes
    cdef frozenset names    # of the fields, in all classes of rows
    cdef list plain         # for each field: the classes whose values have turned out to be parts of keys as they are
    cdef list members       # for each field: a Cache with the parts for members of enums

    def __init__(self, state, bytes index not None):
        self.state, self.index, stored = state, index, state.stored_index(index)
        self.definition = definition = stored.definition
        self.decode, self.key_values = _bare_codec(state.recorded).decode_row, state.key_values | definition.key_values
        name = min([name for each in state.classes.values() for name in each if each[name] == index])
        title = f"the index {name} of another release"
        spec = IndexSpec(name, title, definition.table, definition.fields, definition.unique, definition.with_texts())
        self.tracked = self.entries, self.notes = Entries(spec, stored.entries), TrackedRows(stored.notes)
        self.names = frozenset(definition.fields).union(*definition.renamed.values())
        self.plain, self.members = [set() for _ in definition.fields], [Cache() for _ in definition.fields]

    def follow(self, changes, bint is_cleared, location):
        is_complete = self.state.is_complete(self.index)
        cursor = self.state.cursor(self.definition.table, self.index)
        if is_cleared:
            self.entries.clear()
            self.notes.clear()
        for key, old, new in changes:
            if is_complete:
                self.move(key, old, new, location)
            elif cursor is None or key < cursor:
                self.remove(key, old)
                self.add(key, new)
        if is_complete:
            self.entries.check(location)

    cdef move(self, bytes key, bytes old, bytes new, location):
        try:
            (before, old_head), (after, new_head) = self.place_of(old), self.place_of(new, is_new=True)
            self.entries.move(key, before, old_head, after, new_head)
        except (TypeError, ValueError) as error:
            spec, error_type = self.entries.spec, TypeError if isinstance(error, TypeError) else ValueError
            raise error_type(f"{spec.title} cannot sort {location(key)} by {', '.join(spec.fields)}: {error}") from None

    # -- while the index is not complete

    def fill(self, list page not None):
        self.entries.most_swaps = len(page)     # so that it copies no blocks
        for at in range(0, len(page), 2):
            self.add(page[at], page[at + 1])
        return self.tracked

    cdef add(self, bytes key, bytes data):
        """Gives a row its entry, and notes its fault."""
        try:
            values, head = self.place_of(data, is_new=True)
        except (TypeError, ValueError, MissingResource) as error:
            self.notes.swap(FAULT + key, UNSORTABLE + f"{error!s:.200}".encode(errors="replace"))
            return
        self.entries.move(key, (), None, values, head)
        if self.entries.suspects and head in self.entries.suspects and len(twins := self.entries.keys_at(head)) > 1:
            for each in key, *twins:
                if self.notes.rows.get(FAULT + each) is None:
                    self.notes.swap(FAULT + each, DUPLICATE + head)

    cdef remove(self, bytes key, bytes data):
        note = self.notes.rows.get(FAULT + key) or b""
        if note:
            self.notes.swap(FAULT + key, None)
        if not note.startswith(UNSORTABLE):
            values, head = self.place_of(data)
            self.entries.move(key, values, head, (), None)
        if note.startswith(DUPLICATE) and len(left := self.entries.keys_at(note.removeprefix(DUPLICATE))) == 1:
            self.notes.swap(FAULT + left[0], None)

    # -- from the bytes of a row to its entry

    cpdef tuple place_of(self, bytes data, bint is_new=False):
        cdef list fields
        cdef Py_ssize_t at
        if data is None:
            return (), None
        fields, lacks_one = self.fields_in(data)
        if is_new and lacks_one and self.notes.rows.get(LACKING) is None:
            self.notes.swap(LACKING, b"1")
        if self.entries.is_unique and any([each is None for each in fields]):
            return (), None
        try:
            for at in range(len(fields)):
                if type(fields[at]) not in <set>self.plain[at]:
                    fields[at] = self.part(at, fields[at])
        except OtherType:
            if self.definition.is_loose and not lacks_one:
                raise
            return (), None  # no class with this index can read the row, so it must not stop the classes that can
        values = tuple(fields)
        return values, self.entries.head(values)

    cdef tuple fields_in(self, bytes data):
        """Returns the values of the fields, and whether the row's writer has lacked one of them."""
        row = self.decode(data, None, self.names)
        attributes = getattr(row, "__dict__", {})
        renamed = self.definition.renamed
        cdef tuple names = renamed.get(stands_for(row), self.entries.fields) if renamed else self.entries.fields
        if isinstance(row, dict) and not attributes.keys() & names:
            # This is a TypedDict, or else an object of a class that is derived from dict and lacks the fields.
            return [row.get(name) for name in names], bool(stands_for(row))
        return [attributes.get(name) for name in names], any([name not in attributes for name in names])

    cdef object part(self, Py_ssize_t at, value):
        cdef Cache members = self.members[at]
        if (found := members.get(value)) is None:
            found = key_part(self.definition.key_type[at], value, self.key_values)
            if isinstance(type(value), EnumType):
                members.add(value, found)
            elif found is value and type(value) is not tuple:
                self.plain[at].add(type(value))
        return found
