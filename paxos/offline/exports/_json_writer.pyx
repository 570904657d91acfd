# cython: language_level=3
"""Turns stored keys and rows into JSON data, without any class of the user. _json_reader.pyx reverses this.

A row is decoded into *stand-ins*: objects of generated classes that have only the stored names. A value is written as plain
JSON if its annotation (the *hint*) implies its class. Otherwise it gets the *tagged form* ``{"$type": ..., "$value": ...}``, or
``$type`` and its fields. JSON has no references, so an object that a row holds twice becomes two copies.
"""
cimport cython
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.math cimport isfinite
from paxos.typed.codec._objects cimport access_of

import enum
import functools
import json
from collections import deque

from paxos.offline.exports.leaf_texts import SURE_TEXTS, is_leaf, leaf_json
from paxos.offline.exports.stored_types import FIELDS_GIVEN, MAXLEN, NO_HINT, TYPE, VALUE, StoredTypes
from paxos.typed.codec.call_codec import MOST_ROW_LEVELS
from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.classes import EXTRA, FIELDS_SET, PRIVATE, describe, type_name
from paxos.typed.codec.set_order import in_order
from paxos.typed.codec.type_texts import ANY
from paxos.typed.tables._keys import decode_key
from paxos.typed.tables.enum_keys import KeyEnum, with_enums
from paxos.typed.tables.names import FLAGS, ROOT
from paxos.typed.tables.row_codec import DROPPED_MARK, BareCodec, stand_in_member
from paxos.typed.tables.view import Recorded

#: A row may grow by so many values. A few lists that hold each other twice would otherwise fill the memory.
_MOST_COPIES = 1 << 22
cdef int MOST_LEVELS = MOST_ROW_LEVELS


@cython.internal
cdef class WritePlan:
    """The decisions that hold for all values of one class under one annotation."""

    cdef dict types
    cdef object name, hint, container, member, sure_text
    cdef bint is_leaf, is_hinted, is_implied, is_in_json

    def __init__(self, types, flags, cls, text):
        name, self.hint = "type" if issubclass(cls, type) else stands_for(cls) or type_name(cls), types.hint(text)
        if issubclass(cls, enum.Enum):
            self.member = cls["MEMBER"].value.decode()
            if (name := name.removesuffix(f".{self.member}")) in flags:
                self.member = bits if _is_json(bits := int(self.member, 16)) else str(bits)
        elif cls is bool or is_leaf(cls):
            self.is_leaf, self.sure_text = True, SURE_TEXTS.get(cls)
        elif not issubclass(cls, type):
            self.container, self.types = describe(cls).container, types.fields.get(name, {})
        self.name, self.is_hinted, self.is_implied = name, self.hint.name == name, self.hint.name in (name, ANY)
        self.is_in_json = name in ("list", "dict", "int", "float")


@cython.final
cdef class JsonWriter:
    cdef readonly object types
    cdef readonly Py_ssize_t rows_with_copies
    cdef object _codec, _key_types, _plan
    cdef Py_ssize_t _values_left  # how many more values the present row may produce; negative: no limit

    def __init__(self, state):
        recorded = Recorded.decode(state.recorded)
        self._codec = BareCodec(recorded.forms)
        self._key_types = {name: with_enums(each.key_type, _with_stand_ins) for name, each in state.tables.items()}
        self.types = StoredTypes(recorded.names, recorded.forms, self._key_types)
        for name, form in recorded.forms.items():  # only a form has the fields in the order of their class
            if types := self.types.fields.get(name):
                self.types.fields[name] = {field: types[field] for field in form.fields if field in types}
        flags = {name for name, each in recorded.names.items() if each.sort == FLAGS}
        self._plan = functools.lru_cache(4096)(functools.partial(WritePlan, self.types, flags))  # each value of a flag is a class

    def key(self, table, stored):
        self._values_left = _MOST_COPIES
        return self._data(decode_key(self._key_types[table], stored), self.types.keys[table], 0)

    def value(self, name, stored):
        objects = []
        value = self._codec.decode_row(stored, objects)
        self.rows_with_copies += (shares := None in objects)
        self._values_left = _MOST_COPIES + len(stored) if shares else -1
        return self._data(value, self.types.fields[ROOT][name], 0)

    cdef _data(self, value, text, int level):
        self._values_left -= 1
        if level > MOST_LEVELS or self._values_left == 0:
            raise ValueError(f"it contains itself, has more than {MOST_LEVELS} levels, or repeats its parts too often")
        if value is None:
            return None
        cdef WritePlan plan = self._plan(type(value), text)
        if _is_json(value):
            is_plain = plan.is_implied or (type(value) is int and plan.hint.name == "float")
            return value if is_plain else {TYPE: plan.name, VALUE: value}
        if (data := plan.member if plan.sure_text is None else plan.sure_text(value)) is not None:
            return data if plan.is_hinted else {TYPE: plan.name, VALUE: data}
        cdef dict entries = self._entries(value, plan, level + 1)
        if plan.is_hinted and VALUE not in entries:
            return entries
        if plan.is_in_json:  # neither pairs nor a text may stand for these
            is_plain = plan.is_implied and type(entries[VALUE]) is type(value)
        else:
            is_plain = plan.is_hinted and len(entries) == 1
        return entries[VALUE] if is_plain else {TYPE: plan.name, **entries}

    cdef dict _entries(self, value, WritePlan plan, int level):
        """Returns the entries of the tagged form of a value, without the tag."""
        cdef str field
        if isinstance(value, type):
            return {VALUE: stands_for(value) or type_name(value)}
        if plan.is_leaf:
            return leaf_json(plan.name, value)
        hint = plan.hint if plan.is_hinted else NO_HINT
        cdef dict entries = {} if plan.container is None else self._content(value, plan.container, hint, level)
        cdef list values = []
        for at, field in enumerate(access_of(value).gather(value, values)):
            each = values[at]
            if field.startswith("$"):
                raise ValueError(f"the name of its attribute {field!r} begins with $")
            if field == FIELDS_SET:
                if isinstance(each, bytes) and each:
                    entries[FIELDS_GIVEN] = toggled_fields(self._codec, value, json.loads(each))
            elif DROPPED_MARK not in field and not (each is None and field in (EXTRA, PRIVATE)):
                entries[field] = self._data(each, plan.types.get(field, ANY), level)
        return entries

    cdef dict _content(self, value, container, hint, int level):
        items, entries = [*container.items(value)], {}
        if isinstance(value, (bytes, bytearray)):
            return leaf_json("bytes", bytes(value))
        if isinstance(value, (str, int, float)):
            data = self._data(items[0], ANY, level)
            return {VALUE: [data] if isinstance(data, dict) else data}
        if isinstance(value, dict):
            keys = [self._data(key, hint.argument(0), level) for key in items[::2]]
            values = [self._data(each, hint.entry(key), level) for key, each in zip(keys, items[1::2], strict=True)]
            pairs = zip(keys, values, strict=True)
            return {VALUE: dict(pairs) if all([type(key) is str and key != TYPE for key in keys]) else [*map(list, pairs)]}
        if isinstance(value, deque) and items.pop(0) is not None:
            entries[MAXLEN] = value.maxlen
        if isinstance(value, (set, frozenset)):
            items = in_order(items)
        return {VALUE: [self._data(each, hint.item(at), level) for at, each in enumerate(items)], **entries}


cdef bint _is_json(value) except -1:
    """Whether the common readers of JSON, and SQLite, hold this single value exactly."""
    cls = type(value)
    if cls is str:
        try:
            return PyUnicode_AsUTF8AndSize(value, NULL) != NULL  # the text keeps these bytes for its encoder
        except UnicodeEncodeError:  # a surrogate
            return False
    return cls is bool or (cls is int and value.bit_length() < 64) or (cls is float and isfinite(value))


def _with_stand_ins(key_enum):
    return KeyEnum(key_enum.name, {name: stand_in_member(key_enum.name, name.encode()) for name in key_enum.by_name})


def toggled_fields(codec, model, names):
    defaults = codec.forms[stands_for(model)].fields
    written = {name for name, each in vars(model).items() if not defaults.get(name) or codec.encode_row(each) != defaults[name]}
    toggled = written.symmetric_difference(names) - {EXTRA, PRIVATE, FIELDS_SET}
    return sorted(name for name in toggled if DROPPED_MARK not in name)
