"""The codec for rows and attributes. Their bytes follow the *forms* that a state has recorded, and not the present classes.

An object names its class by a checksum, and stores no field names. A field at its recorded default is left out. A form only
grows, so no release changes the meaning of a row. A class is a view of its form: the fields that it lacks are *hidden* (rule 85).
"""

from __future__ import annotations

import contextlib
import enum
import functools
import inspect
import zlib
from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Any, Final

import msgspec

from paxos.typed.codec._shapes import ABSENT
from paxos.typed.codec._values import FIELD_TAG, NO_VALUE, Codec, Layout
from paxos.typed.codec.class_codec import ClassCodec, completion_of, resets_of, setter_of, stand_in, stands_for
from paxos.typed.codec.classes import FIELDS_SET, describe, model_slots, tuple_fields
from paxos.typed.codec.errors import Malformed, Unknown, Unstorable
from paxos.typed.codec.stored_names import renames_of, retired_of, stored_name
from paxos.typed.tables.hidden_values import HiddenValues

_ID_BYTES, _TAG_BYTES = 4, 2
#: A form has a dropped field under its name, this mark and its position (rule 90).
DROPPED_MARK: Final = " dropped "
_MOST_FIELD_NAMES: Final = 4096  # of a form, so that each one finds a free tag
_read_further: Final = msgspec.msgpack.Decoder(list[str]).decode


class Form(msgspec.Struct, frozen=True, array_like=True):
    """How the objects of one class are written."""

    base: str = ""
    """The name of the built-in container that the class is derived from."""
    fields: dict[str, bytes | None] = {}
    """The stored names in the order of their first appearance, each with its first default. None: each object has the field."""
    fillers: dict[str, bytes] = {}
    """The first default of each field that got one only later. It stands in where the writer's class has lacked the field."""


def base_of(cls: type) -> str:
    """Returns :attr:`Form.base` for a class. A named tuple has fields, like a dataclass."""
    container = describe(cls).container if ClassCodec.has_layout(cls) and not tuple_fields(cls) else None
    return "" if container is None else container.cls.__name__


def _fields_of(cls: type) -> list[str]:
    return [*(tuple_fields(cls) or describe(cls).fields), *model_slots(cls)] if ClassCodec.has_layout(cls) else []


def attributes_of(cls: type) -> list[str]:
    """Returns the names that an object of a class is known to have in the code, also those without an annotation."""
    if not ClassCodec.has_layout(cls):
        return []
    description, of_attrs = describe(cls), [each.name for each in getattr(cls, "__attrs_attrs__", ())]
    apart = {*description.skipped, *getattr(cls, "__private_attributes__", ())}
    others = [each for each in (*of_attrs, *description.slots) if each not in apart]
    return [*dict.fromkeys([*_fields_of(cls), *others])]


def _names_in_code(cls: type) -> dict[str, str]:
    return {stored_name(cls, each): each for each in attributes_of(cls)}


def class_id(name: str) -> bytes:
    """Returns the bytes that stand for the stored name of a class in a row."""
    return zlib.crc32(name.encode()).to_bytes(_ID_BYTES, "little")


def _tags(form: Form) -> dict[str, bytes]:
    """Returns the tag of each field. If two names have one checksum, the later field takes the next free number."""
    names: dict[int, str] = {}
    for name in form.fields:
        number = zlib.crc32(name.partition(DROPPED_MARK)[0].encode()) & 0xFFFF
        while names.setdefault(number, name) != name:
            number = (number + 1) & 0xFFFF
    return {name: FIELD_TAG + number.to_bytes(_TAG_BYTES, "little") for number, name in names.items()}


@functools.lru_cache(maxsize=1024)
def comes_back_alike(cls: type, names: tuple[str, ...]) -> bool:
    """Whether a decoded copy of an object with these names in its ``__dict__`` has all its attributes, in the same order."""
    description = describe(cls)
    if description.cached & {*description.slots} or description.skipped.intersection(names):
        return False
    fields = () if issubclass(cls, tuple) else [each for each in description.fields if each not in description.slots]
    first = tuple(each for each in fields if each in names or each in description.defaults)
    return names[: len(first)] == first


class RowCodec(Codec):
    """Writes and reads rows with some ``classes``. It adds their new names to the ``recorded`` forms. Any thread may use it.

    A stand-in takes the place of each class or member that ``classes`` lacks. Raises TypeError if a class cannot have its form.
    """

    def __init__(self, classes: ClassCodec, recorded: Mapping[str, Form] = {}) -> None:
        self.classes, self.url_prefix = classes, classes.url_prefix
        #: By the stored name of the class.
        self.forms = dict(recorded)
        self._names: dict[bytes, str] = {}
        self._defaults: dict[type, dict[str, bytes]] = {}  # the present ones, by stored name
        for name in sorted({*recorded, *classes.by_name}):
            if (other := self._names.setdefault(class_id(name), name)) != name:
                raise TypeError(
                    f"the names of the classes {name} and {other} have one checksum. Rename the newer class"
                )
        for cls in classes.by_name.values():
            self._record(cls)
        self.forms = dict(sorted(self.forms.items()))
        self._hidden = {name: found for name, cls in classes.by_name.items() if (found := self._hidden_in(name, cls))}
        self._unknown = {
            (name, field)
            for name, fields in self._hidden.items()
            for field in fields - retired_of(classes.by_name[name])
            if DROPPED_MARK not in field
        }
        #: A row can have hidden values only if it contains one of these bytes.
        self.hiding = self.with_defaults(self._marks_of_hidden())

    def _record(self, cls: type) -> None:
        if cls in self._defaults:
            return
        name, defaults = self.classes.name_of(cls, cls).decode(), self._defaults.setdefault(cls, {})
        old = self.forms.pop(name, None)  # so a default that contains its own class finds no form
        for field, make in describe(cls).defaults.items() if self.classes.has_layout(cls) else ():
            # An unstorable default is code, and never a part of a row. Each row has a default that is beyond the reader's limits.
            with contextlib.suppress(Unstorable, Malformed):
                self.check_default(data := self.encode_row(make()))
                defaults[stored_name(cls, field)] = data
        defaults |= {each: self.encode_row(b"" if each == FIELDS_SET else None) for each in model_slots(cls)}
        fields = {} if old is None else dict(old.fields)
        for field in [stored_name(cls, each) for each in _fields_of(cls)]:
            fields.setdefault(field, defaults.get(field, None if old is None else NO_VALUE))
        if len(fields) > _MOST_FIELD_NAMES or (old is not None and old.base != base_of(cls)):
            raise TypeError(f"{name} has too many fields, or is stored with another built-in base. Use another class")
        fillers = {field: data for field, data in defaults.items() if fields.get(field) in (None, NO_VALUE)}
        self.forms[name] = Form(base_of(cls), fields, dict(sorted((fillers | (old.fillers if old else {})).items())))

    def _hidden_in(self, name: str, cls: type) -> frozenset[str]:
        return retired_of(cls).union(self.forms[name].fields).difference(_names_in_code(cls), [FIELDS_SET])

    def _marks_of_hidden(self) -> Iterator[bytes]:
        for name, hidden in self._hidden.items():
            fields, tags = self.forms[name].fields, _tags(self.forms[name])
            for field in sorted(hidden):
                yield msgspec.msgpack.encode(field)  # as a further attribute
                if field in fields and DROPPED_MARK not in field:
                    yield class_id(name) if fields[field] is None else tags[field]

    def with_defaults(self, wanted: Iterable[bytes]) -> tuple[bytes, ...]:
        """Returns the bytes to search a row for: the ``wanted`` ones, and the classes that have them in an omitted default."""
        marks = [*dict.fromkeys(wanted)]
        for mark in marks:  # the list grows
            for name, form in self.forms.items():
                defaults = filter(None, (form.fields | form.fillers).values())
                if class_id(name) not in marks and any(mark in each for each in defaults):
                    marks.append(class_id(name))
        return tuple(marks)

    # -- the compiled writer calls these methods

    def name_of(self, cls: type, value: object) -> bytes:
        return class_id(self.classes.name_of(cls, value).decode())

    def member_name(self, member: enum.Enum) -> bytes:
        return self.classes.member_name(member)

    def layout_to_write(self, value: object, names: tuple[Any, ...]) -> Layout:
        cls = type(value)
        name = self._names[text := self.name_of(cls, value)]
        if name in self.classes.by_name:
            self._record(cls)  # the default of another class may need this form first
        if (form := self.forms.get(name)) is None:
            raise Unstorable(value, "is a part of a default of its own class")
        stored, own = self._stored_names(value, name, names), _names_in_code(cls)
        index = {each: at for at, each in enumerate(stored)}  # an object may have very many attributes
        fillers = []
        for field, default in form.fields.items():
            if field not in index and (field in own or default is None):
                index[field] = len(index)
                fillers.append(self._value_in_class(cls, own[field]) if field in own else ABSENT)
        if further := [each for each in stored if each not in form.fields]:
            text += msgspec.msgpack.encode(further)
        order = [each for each in _in_order(form) if each in index] + further
        positions = None if order == stored else tuple(index[each] for each in order)
        in_code, tags = tuple(own.get(each, each) for each in order), _tags(form)
        container = describe(cls).container if form.base else None
        layout = Layout(cls, container, text, in_code, in_code, tuple(map(form.fields.get, order)), (), None, positions)
        return layout.renaming(dict(renames_of(cls))).for_row(tuple(map(tags.get, order)), tuple(fillers))

    def _stored_names(self, value: object, name: str, names: tuple[Any, ...]) -> list[str]:
        """Returns the stored names of the items and attributes of an object. Raises Unstorable."""
        cls = type(value)
        stored = [*(stored_name(cls, each) for each in tuple_fields(cls)), *self.classes.stored_names(value, names)]
        if len({*stored}) != len(stored):
            raise Unstorable(value, "has an attribute with the name of one of its items. Remove it")
        if name in self.classes.by_name and (hidden := self._hidden_in(name, cls).intersection(stored)):
            raise Unstorable(
                value, f"has the attribute {min(hidden)}, but only another release has that field. Remove it"
            )
        return stored

    def _value_in_class(self, cls: type, field: str) -> object:
        """Returns what an object without an attribute gets from its class. The row needs it, because a release may change it."""
        if stored_name(cls, field) not in self._defaults[cls] or field in describe(cls).slots:
            return ABSENT
        return inspect.getattr_static(cls, field, ABSENT)

    # -- the compiled reader calls these methods

    def _name(self, text: bytes) -> str:
        if self._names.get(text[:_ID_BYTES]) not in self.forms:
            raise Malformed("a row names no class")
        return self._names[text[:_ID_BYTES]]

    def class_named(self, text: bytes) -> type:
        name = self._names.get(text[:_ID_BYTES], "")
        return self.classes.by_name.get(name) or stand_in(self._name(text), self.forms[name].base)

    def member_named(self, text: bytes, member: bytes) -> enum.Enum:
        name = self._names.get(text) or self._name(text)
        with contextlib.suppress(Unknown):
            found = self.classes.member_named(name.encode(), member)
            if self.classes.member_name(found) == member:  # an alias would give the row another member
                return found
        return stand_in_member(name, member)

    def layout_to_read(self, text: bytes) -> Layout:
        form, cls = self.forms[name := self._name(text)], self.class_named(text)
        if not self.classes.has_layout(cls) or len(form.fields) > _MOST_FIELD_NAMES:
            raise Malformed(f"{name} has no fields, or too many")
        further = _read_further(text[_ID_BYTES:]) if text[_ID_BYTES:] else []
        fields, description, items = _in_order(form), describe(cls), tuple_fields(cls)
        own, hidden = _names_in_code(cls), frozenset[str]()
        if not stands_for(cls):
            hidden = self._hidden_in(name, cls) | ({FIELDS_SET} - own.keys())
        order = [*fields, *further]
        in_code = tuple(own.get(each, each) for each in order)
        # A further attribute may have become a field since. Then the form has the name too, but the row's value comes last.
        index = {in_code[at]: at for at, each in enumerate(order) if each not in hidden}
        setters: list[object] = [False] * len(order)
        for each, at in index.items():
            setters[at] = items.index(each) if each in items else setter_of(description, each)
        declared = tuple(index[each] for each in dict.fromkeys([*_fields_of(cls), *index]))
        positions = None if declared == tuple(range(len(order))) and not items else declared
        defaults = (*map(form.fields.get, fields), *[None] * len(further))
        container, resets = description.container if form.base else None, resets_of(description)
        layout = Layout(cls, container, text, in_code, (*setters,), defaults, resets, completion_of(cls), positions)
        fillers = tuple(map(form.fillers.get, order))
        return layout.renaming(dict.fromkeys(hidden) | own).for_row(tuple(map(_tags(form).get, order)), fillers)

    # -- hidden values

    def unknown_in(self, row: bytes, found: Set[tuple[str, str]] = frozenset()) -> set[tuple[str, str]]:
        """Returns the hidden fields that have a value in a row, and are not retired. It may omit those ``found`` earlier."""
        if self._unknown <= found or not any(mark in row for mark in self.hiding):
            return set()
        return self._unknown & self._keeper.fields_in(row)

    @functools.cached_property
    def fields_with_defaults(self) -> frozenset[tuple[type, str]]:
        """The fields that the class of a caller may lack, with their names in the code."""
        classes = filter(self.classes.has_layout, self.classes.by_name.values())
        return frozenset((cls, name) for cls in classes for name in describe(cls).defaults)

    def keep_hidden(self, before: bytes, row: bytes) -> bytes:
        """Returns a row with the hidden values of the row that it replaces. Raises Unstorable if such a value would be lost."""
        return self._keeper.merged(before, row)

    @functools.cached_property
    def _keeper(self) -> HiddenValues:
        # The stand-ins lack each hidden field that is at its default, and get no filler. So only real values count.
        forms = {}
        for name, form in self.forms.items():
            optional = [each for each in self._hidden.get(name, ()) if form.fields.get(each)]
            forms[name] = Form(form.base, form.fields | dict.fromkeys(optional, NO_VALUE))
        bare = BareCodec(forms)
        bare.url_prefix = self.url_prefix
        hidden = {bare.class_named(class_id(name)): fields for name, fields in self._hidden.items()}
        retired = {
            name: retired_of(self.classes.by_name[name]) | {each for each in fields if DROPPED_MARK in each}
            for name, fields in self._hidden.items()
        }
        return HiddenValues(self, bare, hidden, retired)


class BareCodec(RowCodec):
    """Reads rows without any class of the user, and writes them back. Each object is a stand-in with the stored names."""

    def __init__(self, forms: Mapping[str, Form]) -> None:
        super().__init__(ClassCodec((), {}), forms)

    def name_of(self, cls: type, value: object) -> bytes:
        if issubclass(cls, enum.Enum):
            return class_id(stands_for(cls).removesuffix(f".{cls['MEMBER'].value.decode()}"))
        return class_id(stands_for(value)) if stands_for(value) else super().name_of(cls, value)

    def member_name(self, member: Any) -> bytes:
        return bytes(member.value)


def _in_order(form: Form) -> list[str]:
    """Returns the fields as a row has them. Pydantic's set of fields comes last, because it refers to the others."""
    return sorted(form.fields, key=FIELDS_SET.__eq__)


@functools.lru_cache(maxsize=4096)
def stand_in_member(name: str, member: bytes) -> enum.Enum:
    class StandIn(enum.Enum):
        __stands_for__ = f"{name}.{member.decode()}"
        MEMBER = member

    return StandIn.MEMBER
