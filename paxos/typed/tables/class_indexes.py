"""Records the tables and indexes of a class in a state, and gives them to an object of that class (rule 79).

A state lists the indexes of each release that it has recorded, and a leader maintains them all. Those of its own class are
maintained from the objects of the rows. Each other one gets an ``IndexKeeper``, which works on their bytes. An index is
identified by the bytes of its definition, so releases share equal indexes. key_values.py explains *key values*.
"""

from collections.abc import Mapping

import msgspec

from paxos.errors import VersionRefused
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import describe, type_name
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.tables._entries import Entries
from paxos.typed.tables._index_keeper import IndexKeeper
from paxos.typed.tables._keys import decode_key, encode_key
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.declared import indexes_of, key_hint, key_type, row_classes
from paxos.typed.tables.enum_keys import with_enums, with_members
from paxos.typed.tables.index import IndexSpec
from paxos.typed.tables.key_values import key_values_of, may_hold
from paxos.typed.tables.names import StoredPart, names_of
from paxos.typed.tables.own_entries import OwnEntries
from paxos.typed.tables.stored import Stored, StoredState, stores_in
from paxos.typed.tables.stored_index import IndexDefinition
from paxos.typed.tables.table import end_of


@cached
def declared_by(owner: type) -> tuple[dict[str, IndexDefinition], dict[str, bytes]]:
    """Returns the indexes of a class by name, and its key values."""
    definitions = {spec.name: _definition(owner, spec) for spec in indexes_of(owner)}
    return definitions, key_values_of(rules_of(owner).stored.classes)


def _definition(owner: type, spec: IndexSpec) -> IndexDefinition:
    classes, names = row_classes(owner, spec, rules_of(owner).stored.classes), names_of(owner)
    fields = {type_name(cls): tuple(stored_name(cls, each) for each in spec.fields) for cls in classes}
    usual = min(fields.values())
    renamed = {name: own for name, own in sorted(fields.items()) if own != usual}
    parts = [names[name].parts[field] for name, own in fields.items() if name in names for field in own]
    written = with_enums(spec.key_type, lambda each: {"enum": each.name, "members": []})
    table = stored_name(owner, spec.table)
    return IndexDefinition(table, usual, renamed, spec.unique, written, any(map(_is_loose, parts)), {})


def _is_loose(field: StoredPart) -> bool:
    """Whether a field may differ from its annotation: by a validator, by its default, or as an optional key of a TypedDict."""
    return field.allows != field.type or field.default == "absent"


def _indexes_in(state: StoredState, owner: type) -> dict[str, bytes]:
    """Returns the bytes that identify each index of a class in a state."""
    definitions, key_values = declared_by(owner)
    changed = {name: value for name, value in key_values.items() if state.key_values.get(name, value) != value}
    found = {}
    for index, definition in definitions.items():
        own = {
            name: value for name, value in changed.items() if any(may_hold(each, value) for each in definition.key_type)
        }
        found[index] = msgspec.msgpack.encode(msgspec.structs.replace(definition, key_values=own))
    return found


@cached
def _key_types(owner: type) -> dict[str, object]:
    hints = rules_of(owner).hints
    return {stored_name(owner, name): key_type(key_hint(hints[name])) for name in sorted(describe(owner).tables)}


def with_class(state: StoredState, owner: type, checksum: str) -> StoredState:
    """Returns a state with the same rows, and with the tables and indexes of a class. The new ones are empty."""
    tables = dict(state.tables)
    for name, keys in _key_types(owner).items():
        table = tables.get(name, Stored(keys, Rows()))
        tables[name] = table._replace(key_type=with_members(table.key_type, keys))
    state = state._replace(tables=tables, key_values=declared_by(owner)[1] | state.key_values)
    return state.with_indexes(state.classes | {checksum: _indexes_in(state, owner)})


def attach_tables(machine: object, state: StoredState, writes: bool, own: Mapping[bytes, OwnEntries] = {}) -> None:
    """Gives an object the very rows of a state. Raises TypeError, also if it ``writes`` and lacks a complete index."""
    owner: type = type(machine)
    indexes = _indexes_in(state, owner)
    for name, store in stores_in(machine).items():
        stored = state.tables.get(stored_name(owner, name)) or Stored(store.key_type, Rows())
        if stored.key_type != store.key_type:
            raise TypeError(f"{store.name} is stored with another type of keys")
        others = [
            IndexKeeper(state, each) for each in sorted(stored.indexes) if writes and each not in indexes.values()
        ]
        store.load(stored.rows, ClassIndexes(state, indexes, own), others)
        for spec in store.specs.values():
            if state.is_complete(indexes[spec.name]) and indexes[spec.name] not in own:
                store.entries(spec)
            elif writes:
                raise TypeError(state.state_of(spec.title, indexes[spec.name]).text)
    TRANSACTIONS[id(machine)].hidden = state


class ClassIndexes:
    """Finds the indexes of a class in a state, for the stores of its tables. ``indexes`` identifies each one by its name."""

    __slots__ = ("_indexes", "_own", "_state")

    def __init__(self, state: StoredState, indexes: Mapping[str, bytes], own: Mapping[bytes, OwnEntries]) -> None:
        self._state, self._indexes, self._own = state, indexes, own

    def entries(self, spec: IndexSpec) -> Entries:
        """Raises VersionRefused until the index is complete."""
        index = self._indexes[spec.name]
        if not self._state.is_complete(index):
            raise VersionRefused(self._state.state_of(spec.title, index).text)
        own = self._own.get(index)
        return Entries(spec, self._state.stored_index(index).entries if own is None else own.entries())

    @staticmethod
    def is_lookup(spec: IndexSpec, low: bytes, high: bytes | None) -> bool:
        """Whether a range has one value for each field. No row with a field of another type belongs into it."""
        try:
            end = end_of(encode_key(spec.key_type, decode_key(spec.key_type, low)))
        except ValueError:  # the bound has fewer fields
            return False
        return end is None or (high is not None and high <= end)

    def places_of(self, indexes: list[Entries], data: bytes | None) -> list[tuple[tuple[object, ...], bytes | None]]:
        """Returns the fields and the head in each index, for a row that the class cannot read."""
        return [IndexKeeper(self._state, self._indexes[each.spec.name]).place_of(data) for each in indexes]
