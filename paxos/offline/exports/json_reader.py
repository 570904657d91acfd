"""Turns JSON data into the keys and rows of a class.

It builds stand-ins, and the codec of rows makes the objects from their bytes. So no constructor and no validator runs.

A *stand-in* is an object of a generated class that has only the *stored names* of the user's class: the names in the data,
which a rename in the code does not change. The *hint* from the annotation says which class plain JSON stands for; a ``$type``
tag overrides it (stored_types.py). A *leaf* is a single value, such as a date (leaf_texts.py).

    JSON data --_read--> stand-ins --BareCodec--> bytes of a row --the class's codec--> objects --> check of the types
"""

import enum
import json
import sys
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final

from paxos.errors import shell_command
from paxos.offline.exports.exact_json import Invalid, Number
from paxos.offline.exports.header import MachineHeader
from paxos.offline.exports.json_writer import toggled_fields
from paxos.offline.exports.leaf_texts import STORED, has_text, parse_leaf, stored_leaf
from paxos.offline.exports.stored_types import FIELDS_GIVEN, MAXLEN, NO_HINT, TYPE, VALUE, Hint, StoredTypes
from paxos.typed.codec._shapes import row_violation
from paxos.typed.codec._values import set_attribute
from paxos.typed.codec.call_codec import MOST_ROW_LEVELS, CallCodec
from paxos.typed.codec.class_codec import setter_of
from paxos.typed.codec.classes import EXTRA, FIELDS_SET, describe, is_foreign
from paxos.typed.codec.containers import Container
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

_JSON_TYPES: Final = ANY, "bool", "int", "float", "str"


class JsonReader:
    """Reads values for the state machine ``owner``. Its methods take stored names, and raise ValueError. Not thread-safe.

    An export has a ``header`` and stored names. Any other file names fields and members as the code does.
    ``zone`` is for a datetime without one: "utc" gives it that zone, "none" keeps it, and None refuses it.
    ``skip`` has the fields of an export that the class lacks, and that are left out, such as ``Order.note``.
    """

    def __init__(
        self, owner: type, header: MachineHeader | None = None, zone: str | None = "none", skip: Collection[str] = ()
    ) -> None:
        view = view_of(owner, b"")
        self._codec, self._bare, self._classes = view.codec, BareCodec(view.codec.forms), view.codec.classes
        self._is_export, self._zone = header is not None, zone
        self._skip, self._names, self._exported = skip, view.names, {} if header is None else header.types
        #: The fields that the export is too old to have, and that have got their present default.
        self.defaulted: set[str] = set()
        self._key_types, self._shapes = {}, {}
        for name, hint in rules_of(owner).hints.items():
            is_table, stored = name in describe(owner).tables, stored_name(owner, name)
            self._shapes[stored] = shapes_of(owner).shape(row_hint(hint) if is_table else hint)
            if is_table:
                self._key_types[stored] = key_type(key_hint(hint))
        self.types = StoredTypes(view.names, view.codec.forms, self._key_types, header)
        for name in self.types.fields.keys() - {ROOT} if header is None else ():
            self.types.fields[name] = {part.name: part.type for part in view.names[name].parts.values()}
        self._path: list[Any] = []  # the steps to the part that is being read

    def key(self, table: str, data: object) -> Any:
        with self._naming("key"):
            key = self._object(data, self.types.keys[table])
            encode_key(self._key_types[table], key)
            return key

    def value(self, name: str, data: object) -> Any:
        """Returns an attribute, or a row of a table."""
        with self._naming("value"):
            value = self._object(data, self.types.fields[ROOT][name])
            if (violation := row_violation(self._shapes[name], value)) is None:
                return value
            self._path = violation.path
            if violation.expected is None:
                raise ValueError(f"{type(violation.value).__name__} has no such field")
            raise ValueError(f"it is {with_class(violation.value)}, but must be {violation.expected}")

    @contextmanager
    def _naming(self, root: str) -> Iterator[None]:
        self._path = []
        try:
            yield
        except (ValueError, TypeError, LookupError, ArithmeticError, MissingResource) as error:
            raise ValueError(f"{root}{path_text(self._path):.300}: {error}") from None

    def _object(self, data: object, text: str) -> Any:
        return self._with_classes(self._read(data, self.types.hint(text)))

    def _with_classes(self, value: object) -> Any:
        return self._codec.decode_row(self._bare.encode_row(value))

    def _part(self, step: object, data: object, text: str) -> Any:
        self._path.append(step)
        if len(self._path) > MOST_ROW_LEVELS:
            raise ValueError(f"it has more than {MOST_ROW_LEVELS} levels")
        value = self._read(data, self.types.hint(text))
        self._path.pop()
        return value

    def _read(self, data: Any, hint: Hint) -> Any:
        """Returns a value with stand-ins. Plain data of a wrong class may pass, because the whole value is checked later."""
        if isinstance(data, Invalid):
            raise ValueError(data.why)
        if isinstance(data, dict) and TYPE in data:
            entries = dict(data)
            name = _expect(entries.pop(TYPE), str)
            return self._from_entries(name, entries, hint if hint.name == name else NO_HINT)
        if isinstance(data, float) and hint.name in _JSON_TYPES:
            return _number(data, hint)
        if data is None or hint.name in _JSON_TYPES:
            is_nested = isinstance(data, (list, dict))
            return self._from_entries(type(data).__name__, {VALUE: data}, NO_HINT) if is_nested else data
        form = self._bare.forms.get(hint.name)
        has_fields = isinstance(data, dict) and hint.name != "dict" and not (form and form.base)
        return self._from_entries(hint.name, dict(data) if has_fields else {VALUE: data}, hint)

    def _from_entries(self, name: str, entries: dict[str, Any], hint: Hint) -> Any:
        """Builds a value of the class ``name`` from the entries of its tagged form, without the tag."""
        if STORED in entries:
            return stored_leaf(name, entries)
        if name in ("bool", "type") or has_text(name) or issubclass(self._class(name), enum.Enum):
            if entries.keys() != {VALUE}:
                raise ValueError(f"it is an object with other entries than a {name:.80} has")
            return self._single(name, entries[VALUE])
        cls: Any = self._bare.class_named(class_id(name))
        if container := describe(cls).container:
            value = self._container(cls, container, entries, hint)
        elif VALUE in entries:
            raise ValueError(f"it is {with_class(entries[VALUE])}, but must be an object with the fields of {name}")
        else:
            value = cls()
        self._set_fields(value, name, entries)
        return value

    def _class(self, name: str) -> type:
        if name not in self._classes.by_name:
            raise ValueError(f"the state cannot hold the class {name!r:.80}. Name one of its classes in {TYPE}")
        return self._classes.by_name[name]

    def _single(self, name: str, data: Any) -> object:
        """Builds a leaf, a class or a member of an enum."""
        if isinstance(data, Number):
            data = data.text if name in ("float", "decimal.Decimal") else data.exact()
        if name == type(data).__name__:
            return data
        if name == "type":
            self._class(_expect(data, str))
            return self._bare.class_named(class_id(data))
        if name == "decimal.Decimal" and type(data) in (int, float):
            if type(data) is float and float(f"{data:.{sys.float_info.dig}g}") != data:
                raise ValueError(
                    f"the number {data} may have been rounded. Write it as a text, or with at most 15 digits"
                )
            return Decimal(str(data))
        if has_text(name):
            return self._with_zone(parse_leaf(name, _expect(data, str)))
        member = self._member(name, self._class(name), data)
        return stand_in_member(name, self._classes.member_name(member))

    def _with_zone(self, value: object) -> object:
        if not isinstance(value, datetime) or value.tzinfo or self._zone == "none":
            return value
        if self._zone is None:  # after a wrong guess, an index would refuse each new row of the program
            raise ValueError(
                f"{value} has no time zone. Add --zone utc if it is UTC, as in Django's databases, "
                "or --zone none if your code uses times without a zone"
            )
        return value.replace(tzinfo=UTC)

    def _member(self, name: str, cls: Any, data: Any) -> Any:
        if issubclass(cls, enum.Flag) and not is_foreign(cls):
            bits = parse_leaf("int", data) if type(data) is str else _expect(data, int)
            return self._classes.member_named(name.encode(), b"%x" % bits)
        if self._is_export or not issubclass(cls, enum.Enum):
            return self._classes.member_named(name.encode(), _expect(data, str).encode())
        members = {str(each.value): each for each in cls}
        members |= {str(each.value): each for each in cls if type(each.value) is type(data)}  # tells 1 from "1"
        members |= cls.__members__
        if type(data) not in (str, int, float) or str(data) not in members:
            raise ValueError(f"{brief(data)} is no member of {name}, which has {', '.join(cls.__members__):.200}")
        return members[str(data)]

    def _container(self, cls: Any, container: Container, entries: dict[str, Any], hint: Hint) -> Any:
        """Removes the entries that it has used."""
        data = entries.pop(VALUE, None)
        if issubclass(cls, bytes | bytearray):
            items = [parse_leaf("bytes", _expect(data, str))]
        elif issubclass(cls, str | int | float) and not isinstance(data, list):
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

    def _pairs(self, data: Any, hint: Hint) -> Iterator[object]:
        for pair in map(list, data.items()) if isinstance(data, dict) else _expect(data, list):
            key, item = _expect(pair, list)
            if type(key) is str and hint.argument(0) == "int":  # other programs write such keys as texts
                key = parse_leaf("int", key)
            yield self._part("keys()", key, hint.argument(0))
            yield self._part([key], item, hint.entry(key))

    def _set_fields(self, value: object, name: str, entries: dict[str, Any]) -> None:
        cls, types = self._class(name), self.types.fields.get(name, {})
        fields_set, retired = entries.pop(FIELDS_GIVEN, None), retired_of(cls)
        field_by_stored_name: dict[str, str] = {}
        unknown: set[str] = set()
        if name in self._exported and name in self._names:
            own, exported = self._names[name].parts.keys(), self._exported[name].keys()
            self.defaulted.update(f"{name}.{each}" for each in own - exported - entries.keys())
            unknown = exported - own
        for field, data in entries.items():
            stored = field if self._is_export else stored_name(cls, field)
            if stored in retired and self._is_export:
                continue
            if stored in unknown:  # its name may now be that of another field in the code
                if f"{name}.{stored}" in self._skip:
                    continue
                raise ValueError(
                    f"your code lacks the stored name {name}.{stored:.80}. If its release was withdrawn, leave these values "
                    f"out with{shell_command('', skip=f'{name}.{stored:.80}')}"
                )
            if stored in retired or field.startswith("$") or field == FIELDS_SET:
                raise ValueError(f"{cls.__name__} has no field {field!r:.80}")
            if EXTRA in types and field not in types and not (self._is_export or field.startswith("_")):
                # As a plain attribute, it would be missing in each dump of the model.
                raise ValueError(f"{cls.__name__} has no field {field!r:.80}. Put extra fields into an object {EXTRA}")
            if stored in field_by_stored_name:
                raise ValueError(f"{field_by_stored_name[stored]} and {field} are the same field. Remove one of them")
            field_by_stored_name[stored] = field
            setter = setter_of(describe(type(value)), stored)
            set_attribute(value, stored, setter, self._part(field, data, types.get(field, ANY)))
        if fields_set is not None:
            names = toggled_fields(self._bare, value, [_expect(each, str) for each in _expect(fields_set, list)])
            vars(value)[FIELDS_SET] = json.dumps(names).encode()


def _number(data: float, hint: Hint) -> float:
    """Only a plain ``float`` takes the nearest value. Any other annotation could have meant the exact one."""
    if isinstance(data, Number):
        data = parse_leaf("float", data.text) if hint.bases == {"float"} else data.exact()
    if hint.name == "int" and data.is_integer() and abs(data) < 2**sys.float_info.mant_dig:
        return int(data)  # pandas makes floats of a column with a gap
    return data


def _expect(data: Any, cls: type) -> Any:
    if isinstance(data, Invalid):
        raise ValueError(data.why)
    if type(data) is not cls:
        raise ValueError(f"it is {with_class(data)}, but must be written as a JSON {cls.__name__}")
    return data
