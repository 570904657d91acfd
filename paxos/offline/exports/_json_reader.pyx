# cython: language_level=3
"""Turns JSON data into the keys and rows of a class.

It builds stand-ins, and the codec of rows makes the objects from their bytes. So no constructor and no validator runs.

A *stand-in* is an object of a generated class that has only the *stored names* of the user's class: the names in the data,
which a rename in the code does not change. The *hint* from the annotation says which class plain JSON stands for; a ``$type``
tag overrides it (stored_types.py). A *leaf* is a single value, such as a date (leaf_texts.py).

    JSON data --_read--> stand-ins --BareCodec--> bytes of a row --the class's codec--> objects --> check of the types
"""
cimport cython

import enum
import functools
import json
import sys
from collections import deque
from datetime import UTC, datetime
from decimal import Decimal

from paxos.errors import shell_command
from paxos.offline.exports._json_writer import toggled_fields
from paxos.offline.exports.exact_json import Invalid, Number
from paxos.offline.exports.leaf_texts import STORED, has_text, parse_leaf, stored_leaf
from paxos.offline.exports.stored_types import FIELDS_GIVEN, MAXLEN, NO_HINT, TYPE, VALUE, StoredTypes
from paxos.typed.codec._shapes import row_violation
from paxos.typed.codec._values import set_attribute
from paxos.typed.codec.call_codec import MOST_ROW_LEVELS, CallCodec
from paxos.typed.codec.class_codec import setter_of
from paxos.typed.codec.classes import EXTRA, FIELDS_SET, PRIVATE, describe, is_foreign
from paxos.typed.codec.errors import MissingResource
from paxos.typed.codec.stored_names import retired_of, stored_name
from paxos.typed.codec.texts import brief, path_text, with_class
from paxos.typed.codec.type_texts import ANY
from paxos.typed.declarations import rules_of
from paxos.typed.tables._keys import encode_key
from paxos.typed.tables.declared import key_hint, key_type, row_hint
from paxos.typed.tables.names import ROOT, shapes_of
from paxos.typed.tables.row_codec import BareCodec, class_id, stand_in_member
from paxos.typed.tables.view import view_of

cdef Py_ssize_t MOST_LEVELS = MOST_ROW_LEVELS
cdef frozenset _JSON_TYPES = frozenset([ANY, "bool", "int", "float", "str"])
cdef tuple _MISTAKES = (ValueError, TypeError, LookupError, ArithmeticError, MissingResource)


@cython.internal
cdef class ReadPlan:
    """The decisions that hold for all values of the class with one name."""

    cdef object name, cls, container  # `cls` is a stand-in; None for a leaf, a class or a member of an enum
    cdef set newer, unknown  # the stored names that only the code has, and those that only the export has
    cdef dict types, fields  # `fields` keeps the results of JsonReader._field


@cython.final
cdef class JsonReader:
    cdef readonly object types
    cdef readonly set defaulted
    cdef object _codec, _bare, _classes, _zone, _skip, _names, _exported, _known_member, _hint
    cdef dict _key_types, _shapes, _plans
    cdef list _path  # the steps to the part that is being read
    cdef bint _is_export

    def __init__(self, owner, header=None, zone="none", skip=()):
        view = view_of(owner, b"")
        self._codec, self._bare, self._classes = view.codec, BareCodec(view.codec.forms), view.codec.classes
        self._is_export, self._zone = header is not None, zone
        self._skip, self._names, self._exported = skip, view.names, {} if header is None else header.types
        self._key_types, self._shapes, self._plans, self._path, self.defaulted = {}, {}, {}, [], set()
        self._known_member = functools.lru_cache(4096)(self._member)
        for name, hint in rules_of(owner).hints.items():
            is_table, stored = name in describe(owner).tables, stored_name(owner, name)
            self._shapes[stored] = shapes_of(owner).shape(row_hint(hint) if is_table else hint)
            if is_table:
                self._key_types[stored] = key_type(key_hint(hint))
        self.types = StoredTypes(view.names, view.codec.forms, self._key_types, header)
        self._hint = self.types.hint
        for name in self.types.fields.keys() - {ROOT} if header is None else ():
            self.types.fields[name] = {part.name: part.type for part in view.names[name].parts.values()}

    def key(self, table, data):
        try:
            key = self._object(data, self.types.keys[table])
            encode_key(self._key_types[table], key)
            return key
        except _MISTAKES as error:
            raise ValueError(f"key{path_text(self._path):.300}: {error}") from None

    def value(self, name, data):
        try:
            value = self._object(data, self.types.fields[ROOT][name])
            if (violation := row_violation(self._shapes[name], value)) is None:
                return value
            self._path = violation.path
            if violation.expected is None:
                raise ValueError(f"{type(violation.value).__name__} has no such field")
            raise ValueError(f"it is {with_class(violation.value)}, but must be {violation.expected}")
        except _MISTAKES as error:
            raise ValueError(f"value{path_text(self._path):.300}: {error}") from None

    cdef _object(self, data, text):
        self._path = []
        value = self._read(data, self._hint(text))
        return value if type(value) is int or type(value) is str else self._with_classes(value)

    cdef _with_classes(self, value):
        return self._codec.decode_row(self._bare.encode_row(value))

    cdef _part(self, step, data, text):
        self._path.append(step)
        if len(self._path) > MOST_LEVELS:
            raise ValueError(f"it has more than {MOST_LEVELS} levels")
        value = self._read(data, self._hint(text))
        self._path.pop()
        return value

    cdef _read(self, data, hint):
        """Returns a value with stand-ins. Plain data of a wrong class may pass, because the whole value is checked later."""
        if type(data) is Invalid:
            raise ValueError(data.why)
        if isinstance(data, dict) and TYPE in data:
            entries = dict(data)
            name = _expect(entries.pop(TYPE), str)
            return self._from_entries(name, entries, hint if hint.name == name else NO_HINT)
        if (name := hint.name) in _JSON_TYPES and isinstance(data, float):
            return _number(data, hint)
        if data is None or name in _JSON_TYPES:
            is_nested = isinstance(data, (list, dict))
            return self._from_entries(type(data).__name__, {VALUE: data}, NO_HINT) if is_nested else data
        if not isinstance(data, dict) and self._plan_of(name).cls is None:
            return self._single(name, data)
        has_fields = isinstance(data, dict) and name != "dict" and not ((form := self._bare.forms.get(name)) and form.base)
        return self._from_entries(name, dict(data) if has_fields else {VALUE: data}, hint)

    cdef _from_entries(self, name, dict entries, hint):
        """Builds a value of the class ``name`` from the entries of its tagged form, without the tag."""
        if STORED in entries:
            return stored_leaf(name, entries)
        cdef ReadPlan plan = self._plan_of(name)
        if plan.cls is None:
            if len(entries) != 1 or VALUE not in entries:
                raise ValueError(f"it is an object with other entries than a {name:.80} has")
            return self._single(name, entries[VALUE])
        if plan.container is not None:
            value = self._container(plan.cls, plan.container, entries, hint)
        elif VALUE in entries:
            raise ValueError(f"it is {with_class(entries[VALUE])}, but must be an object with the fields of {name}")
        else:
            value = plan.cls()
        self._set_fields(value, plan, entries)
        return value

    cdef ReadPlan _plan_of(self, name):
        cdef ReadPlan plan = self._plans.get(name)
        if plan is not None:
            return plan
        plan = ReadPlan()
        plan.name, plan.types, plan.fields = name, self.types.fields.get(name, {}), {}
        if not (name in ("bool", "type") or has_text(name) or issubclass(self._class(name), enum.Enum)):
            plan.cls = self._bare.class_named(class_id(name))
            plan.container = describe(plan.cls).container
        is_known = name in self._exported and name in self._names
        own, exported = ({*self._names[name].parts}, {*self._exported[name]}) if is_known else (set(), set())
        plan.newer, plan.unknown = own - exported, exported - own
        return self._plans.setdefault(name, plan)

    cdef _class(self, name):
        if name not in self._classes.by_name:
            raise ValueError(f"the state cannot hold the class {name!r:.80}. Name one of its classes in {TYPE}")
        return self._classes.by_name[name]

    cdef _single(self, name, data):
        """Builds a leaf, a class or a member of an enum."""
        if type(data) is Number:
            data = data.text if name in ("float", "decimal.Decimal") else data.exact()
        if name == ("str" if type(data) is str else type(data).__name__):
            return data
        if name == "type":
            self._class(_expect(data, str))
            return self._bare.class_named(class_id(data))
        if name == "decimal.Decimal" and type(data) in (int, float):
            if type(data) is float and float(f"{data:.{sys.float_info.dig}g}") != data:
                raise ValueError(f"the number {data} may have been rounded. Write it as a text, or with at most 15 digits")
            return Decimal(str(data))
        if has_text(name):
            return self._with_zone(parse_leaf(name, _expect(data, str)))
        return self._known_member(name, data) if type(data) in (str, int) else self._member(name, data)

    cdef _with_zone(self, value):
        if self._zone == "none" or not isinstance(value, datetime) or value.tzinfo:
            return value
        if self._zone is None:  # after a wrong guess, an index would refuse each new row of the program
            raise ValueError(
                f"{value} has no time zone. Add --zone utc if it is UTC, as in Django's databases, "
                "or --zone none if your code uses times without a zone"
            )
        return value.replace(tzinfo=UTC)

    def _member(self, name, data):
        if issubclass(cls := self._class(name), enum.Flag) and not is_foreign(cls):
            bits = parse_leaf("int", data) if type(data) is str else _expect(data, int)
            member = self._classes.member_named(name.encode(), b"%x" % bits)
        elif self._is_export or not issubclass(cls, enum.Enum):
            member = self._classes.member_named(name.encode(), _expect(data, str).encode())
        else:
            members = {str(each.value): each for each in cls}
            members |= {str(each.value): each for each in cls if type(each.value) is type(data)}  # tells 1 from "1"
            members |= cls.__members__
            if type(data) not in (str, int, float) or (member := members.get(str(data))) is None:
                raise ValueError(f"{brief(data)} is no member of {name}, which has {', '.join(cls.__members__):.200}")
        return stand_in_member(name, self._classes.member_name(member))

    cdef _container(self, cls, container, dict entries, hint):
        """Removes the entries that it has used."""
        data = entries.pop(VALUE, None)
        if issubclass(cls, (bytes, bytearray)):
            items = [parse_leaf("bytes", _expect(data, str))]
        elif issubclass(cls, (str, int, float)) and not isinstance(data, list):
            items = [self._single(container.cls.__name__, data)]
        elif issubclass(cls, dict):
            items = [*self._pairs(data, hint)]
        else:
            items = [self._part([at], each, hint.item(at)) for at, each in enumerate(_expect(data, list))]
        if container.keys:
            CallCodec.check_keys(self._with_classes(items[:: container.keys]), container.keys == 1)
        if issubclass(cls, tuple):
            return cls(items)
        if issubclass(cls, deque):
            if (maxlen := entries.pop(MAXLEN, None)) is not None and maxlen < len(items):
                raise ValueError(f"it has more items than its {MAXLEN}")
            items.insert(0, maxlen)
        value = container.make(cls, items) if container.make else cls.__new__(cls)
        if container.fill:
            container.fill(value, items)
            if not (container.keys or container.copies) and [*container.items(value)] != items:
                raise ValueError(f"a {container.cls.__name__} cannot hold these items. Write it as an export does")
        return value

    def _pairs(self, data, hint):
        for pair in map(list, data.items()) if isinstance(data, dict) else _expect(data, list):
            if (count := len(_expect(pair, list))) != 2:
                raise ValueError(f"{'too many' if count > 2 else 'not enough'} values to unpack (expected 2, got {count})")
            key, item = pair
            if type(key) is str and hint.argument(0) == "int":  # other programs write such keys as texts
                key = parse_leaf("int", key)
            yield self._part("keys()", key, hint.argument(0))
            yield self._part([key], item, hint.entry(key))

    cdef _set_fields(self, value, ReadPlan plan, dict entries):
        cdef tuple found
        cdef dict field_by_stored_name = {}
        fields_set = entries.pop(FIELDS_GIVEN, None)
        if plan.newer:
            private = entries[PRIVATE] if type(entries.get(PRIVATE)) is dict else ()  # no header lists these attributes
            self.defaulted.update([f"{plan.name}.{each}" for each in plan.newer if each not in entries and each not in private])
        for field, data in entries.items():
            if (found := plan.fields.get(field)) is None:
                found = self._field(plan, type(value), field)
                if field in plan.types:  # other names may differ in each row
                    plan.fields[field] = found
            if found:
                stored, setter, text = found
                if stored in field_by_stored_name:
                    raise ValueError(f"{field_by_stored_name[stored]} and {field} are the same field. Remove one of them")
                field_by_stored_name[stored] = field
                set_attribute(value, stored, setter, self._part(field, data, text))
        if fields_set is not None:
            names = toggled_fields(self._bare, value, [_expect(each, str) for each in _expect(fields_set, list)])
            vars(value)[FIELDS_SET] = json.dumps(names).encode()

    cdef tuple _field(self, ReadPlan plan, stand_in, field):
        """Returns the stored name of a field, its setter and its type, or nothing if the import leaves it out."""
        name, cls = plan.name, self._class(plan.name)
        stored = field if self._is_export else stored_name(cls, field)
        if stored in retired_of(cls) and self._is_export:
            return ()
        if stored in plan.unknown:  # its name may now be that of another field in the code
            if f"{name}.{stored}" in self._skip:
                return ()
            raise ValueError(
                f"your code lacks the stored name {name}.{stored:.80}. If its release was withdrawn, leave these values "
                f"out with{shell_command('', skip=f'{name}.{stored:.80}')}"
            )
        if stored in retired_of(cls) or field.startswith("$") or field == FIELDS_SET:
            raise ValueError(f"{cls.__name__} has no field {field!r:.80}")
        if EXTRA in plan.types and field not in plan.types and not (self._is_export or field.startswith("_")):
            # As a plain attribute, it would be missing in each dump of the model.
            raise ValueError(f"{cls.__name__} has no field {field!r:.80}. Put extra fields into an object {EXTRA}")
        return stored, setter_of(describe(stand_in), stored), plan.types.get(field, ANY)


cdef _number(data, hint):
    """Only a plain ``float`` takes the nearest value. Any other annotation could have meant the exact one."""
    if isinstance(data, Number):
        data = parse_leaf("float", data.text) if hint.bases == {"float"} else data.exact()
    if hint.name == "int" and data.is_integer() and abs(data) < 2**sys.float_info.mant_dig:
        return int(data)  # pandas makes floats of a column with a gap
    return data


cdef _expect(data, cls):
    if type(data) is Invalid:
        raise ValueError(data.why)
    if type(data) is not cls:
        raise ValueError(f"it is {with_class(data)}, but must be written as a JSON {cls.__name__}")
    return data
