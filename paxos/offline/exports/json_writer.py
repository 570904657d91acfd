"""Turns stored keys and rows into JSON data, without any class of the user. ``json_reader.py`` reverses this.

A row is decoded into *stand-ins*: objects of generated classes that have only the stored names. A value is written as plain
JSON if its annotation (the *hint*) implies its class. Otherwise it gets the *tagged form* ``{"$type": ..., "$value": ...}``, or
``$type`` and its fields. JSON has no references, so an object that a row holds twice becomes two copies.
"""

import enum
import json
import math
import re
from collections import deque
from collections.abc import Iterable
from typing import Any, Final

from paxos.offline.exports.leaf_texts import is_leaf, leaf_json
from paxos.offline.exports.stored_types import FIELDS_GIVEN, MAXLEN, NO_HINT, TYPE, VALUE, Hint, StoredTypes
from paxos.typed.codec._objects import attributes
from paxos.typed.codec.call_codec import MOST_ROW_LEVELS
from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.classes import EXTRA, FIELDS_SET, PRIVATE, describe, type_name
from paxos.typed.codec.containers import Container
from paxos.typed.codec.set_order import in_order
from paxos.typed.codec.type_texts import ANY
from paxos.typed.tables._keys import decode_key
from paxos.typed.tables.enum_keys import KeyEnum, with_enums
from paxos.typed.tables.names import FLAGS, ROOT
from paxos.typed.tables.row_codec import DROPPED_MARK, BareCodec, stand_in_member
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.view import Recorded

_SURROGATE: Final = re.compile("[\ud800-\udfff]")
#: A row may grow by so many values. A few lists that hold each other twice would otherwise fill the memory.
_MOST_COPIES: Final = 1 << 22


class JsonWriter:
    """Converts the values of a state, by stored names. The methods raise ValueError or MissingResource. Not thread-safe."""

    def __init__(self, state: StoredState) -> None:
        recorded = Recorded.decode(state.recorded)
        self._codec = BareCodec(recorded.forms)
        self._key_types = {name: with_enums(each.key_type, _with_stand_ins) for name, each in state.tables.items()}
        self._flags = {name for name, each in recorded.names.items() if each.sort == FLAGS}
        self._values_left = 0  # how many more values the present row may produce; negative: no limit
        self.types = StoredTypes(recorded.names, recorded.forms, self._key_types)
        for name, form in recorded.forms.items():  # only a form has the fields in the order of their class
            if types := self.types.fields.get(name):
                self.types.fields[name] = {field: types[field] for field in form.fields if field in types}
        #: The number of rows in which a shared part has become copies.
        self.rows_with_copies = 0

    def key(self, table: str, stored: bytes) -> Any:
        self._values_left = _MOST_COPIES
        return self._data(decode_key(self._key_types[table], stored), self.types.keys[table], 0)

    def value(self, name: str, stored: bytes) -> Any:
        """Returns the data for an attribute, or for a row of a table."""
        objects: list[object] = []
        value = self._codec.decode_row(stored, objects)
        shares = None in objects
        self.rows_with_copies += shares
        self._values_left = _MOST_COPIES + len(stored) if shares else -1
        return self._data(value, self.types.fields[ROOT][name], 0)

    def _data(self, value: Any, text: str, level: int) -> Any:
        self._values_left -= 1
        if level > MOST_ROW_LEVELS or self._values_left == 0:
            raise ValueError(
                f"it contains itself, has more than {MOST_ROW_LEVELS} levels, or repeats its parts too often"
            )
        if value is None:
            return None
        hint = self.types.hint(text)
        if _is_json(value):
            name = type(value).__name__
            is_plain = hint.name in (name, ANY) or (name, hint.name) == ("int", "float")
            return value if is_plain else {TYPE: name, VALUE: value}
        name, entries = self._entries(value, hint, level + 1)
        if name == hint.name and VALUE not in entries:
            return entries
        if name in ("list", "dict", "int", "float"):  # JSON has these, so neither pairs nor a text may stand for them
            is_plain = hint.name in (name, ANY) and type(entries[VALUE]) is type(value)
        else:
            is_plain = hint.name == name and len(entries) == 1
        return entries[VALUE] if is_plain else {TYPE: name, **entries}

    def _entries(self, value: Any, hint: Hint, level: int) -> tuple[str, dict[str, Any]]:
        """Returns the name of the class of a value, and the other entries of its tagged form."""
        if isinstance(value, type):
            return "type", {VALUE: stands_for(value) or type_name(value)}
        name = stands_for(value) or type_name(type(value))
        if isinstance(value, enum.Enum):
            member = value.value.decode()
            name = name.removesuffix(f".{member}")
            return name, {VALUE: _bits(member) if name in self._flags else member}
        if is_leaf(value):
            return name, leaf_json(name, value)
        entries = {}
        if container := describe(type(value)).container:
            entries = self._content(value, container, hint if hint.name == name else NO_HINT, level)
        types = self.types.fields.get(name, {})
        for field, each in attributes(value).items():
            if field.startswith("$"):
                raise ValueError(f"the name of its attribute {field!r} begins with $")
            if field == FIELDS_SET:
                if isinstance(each, bytes) and each:
                    entries[FIELDS_GIVEN] = toggled_fields(self._codec, value, json.loads(each))
            elif DROPPED_MARK not in field and not (each is None and field in (EXTRA, PRIVATE)):
                entries[field] = self._data(each, types.get(field, ANY), level)
        return name, entries

    def _content(self, value: Any, container: Container, hint: Hint, level: int) -> dict[str, Any]:
        items, entries = [*container.items(value)], dict[str, Any]()
        if isinstance(value, bytes | bytearray):
            return leaf_json("bytes", bytes(value))
        if isinstance(value, str | int | float):
            data = self._data(items[0], ANY, level)
            return {VALUE: [data] if isinstance(data, dict) else data}
        if isinstance(value, dict):
            keys = [self._data(key, hint.argument(0), level) for key in items[::2]]
            values = [self._data(each, hint.entry(key), level) for key, each in zip(keys, items[1::2], strict=True)]
            pairs = zip(keys, values, strict=True)
            return {
                VALUE: dict(pairs) if all(type(key) is str and key != TYPE for key in keys) else [*map(list, pairs)]
            }
        if isinstance(value, deque) and items.pop(0) is not None:
            entries[MAXLEN] = value.maxlen
        if isinstance(value, set | frozenset):
            items = in_order(items)
        return {VALUE: [self._data(each, hint.item(at), level) for at, each in enumerate(items)], **entries}


def _is_json(value: Any) -> bool:
    """Whether the common readers of JSON, and SQLite, hold this single value exactly."""
    cls = type(value)
    if cls is str:
        return value.isascii() or not _SURROGATE.search(value)
    return cls is bool or (cls is int and value.bit_length() < 64) or (cls is float and math.isfinite(value))


def _bits(member: str) -> int | str:
    bits = int(member, 16)
    return bits if _is_json(bits) else str(bits)


def _with_stand_ins(key_enum: KeyEnum) -> KeyEnum:
    return KeyEnum(key_enum.name, {name: stand_in_member(key_enum.name, name.encode()) for name in key_enum.by_name})


def toggled_fields(codec: BareCodec, model: object, names: Iterable[str]) -> list[str]:
    """Turns pydantic's set of fields into the names that a row stores for it, or back. ``model`` is a stand-in."""
    defaults = codec.forms[stands_for(model)].fields
    written = {name for name, value in vars(model).items() if codec.encode_row(value) != defaults.get(name)}
    toggled = written.symmetric_difference(names) - {EXTRA, PRIVATE, FIELDS_SET}
    return sorted(name for name in toggled if DROPPED_MARK not in name)
