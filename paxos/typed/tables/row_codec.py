"""Encodes the rows and attributes of a typed state, so that every release reads the same values from the same bytes (rule 85).

The bytes do not follow the Python classes of this release. They follow the *form* that the state has recorded for each class: all
field names that any release has had, in the order of their first appearance, each with its first default. An object is stored as

    the CRC-32 of its class's stored name | the names of its further attributes, if any | its values, in the order of the form

A *further* attribute is one that the form lacks. A field with a recorded default is left out while it has that value, and
otherwise follows a *tag*, which is derived from its name. docs/internals/value-format.md has the details.

**Why a release needs no migration.** A form only grows, and a recorded default never changes. So old bytes keep their meaning,
even if the code changes a default. The fields of a form that a class lacks are *hidden*: the reader skips them, and
hidden_values.py preserves them in a write. A *stand-in* is a generic class that replaces one which this release lacks.

view.py makes the codec for a class and a state. The compiled base class, ``Codec``, writes and reads the bytes. It asks this
module for a ``Layout``, the plan for one class with one set of attributes, and caches the answer.
"""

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
from paxos.typed.codec.errors import Malformed, Unbound, Unknown, Unstorable
from paxos.typed.codec.stored_names import renames_of, retired_of, stored_name
from paxos.typed.tables.hidden_values import HiddenValues

_ID_BYTES, _TAG_BYTES = 4, 2
#: A form has a dropped field under its name, this mark and its position (rule 90).
DROPPED_MARK: Final = " dropped "
_MOST_FIELD_NAMES: Final = 4096  # of a form, so that each one finds a free tag
_read_further_names: Final = msgspec.msgpack.Decoder(list[str]).decode


class Form(msgspec.Struct, frozen=True, array_like=True):
    """How the objects of one class are written."""

    base: str = ""
    """The name of the built-in container that the class is derived from."""
    fields: dict[str, bytes | None] = {}
    """The stored names in the order of their first appearance, each with its encoded first default.

    None: the field has no default, and each object has it. NO_VALUE: it came later without a default, so older objects lack it.
    """
    fillers: dict[str, bytes] = {}
    """The first default of each field that got one only later. It stands in where the writer's class has lacked the field."""


def base_of(cls: type) -> str:
    """Returns :attr:`Form.base` for a class. A named tuple has fields, like a dataclass."""
    container = describe(cls).container if ClassCodec.has_layout(cls) and not tuple_fields(cls) else None
    return "" if container is None else container.base


def _fields_of(cls: type) -> list[str]:
    return [*(tuple_fields(cls) or describe(cls).fields), *model_slots(cls)] if ClassCodec.has_layout(cls) else []


def attributes_of(cls: type) -> list[str]:
    """Returns the names that an object of a class is known to have in the code, also those without an annotation."""
    if not ClassCodec.has_layout(cls):
        return []
    description, of_attrs = describe(cls), [each.name for each in getattr(cls, "__attrs_attrs__", ())]
    excluded = {*description.skipped, *getattr(cls, "__private_attributes__", ())}
    others = [each for each in (*of_attrs, *description.slots) if each not in excluded]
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
        while number in names:
            number = (number + 1) & 0xFFFF
        names[number] = name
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
    No annotation of the state names the ``unbound`` classes. A release may change them freely, so no row may have their objects.
    """

    def __init__(self, classes: ClassCodec, recorded: Mapping[str, Form] = {}, unbound: Set[str] = frozenset()) -> None:
        self.classes = classes
        self._unbound = unbound
        #: By the stored name of the class.
        self.forms = dict(recorded)
        self._names: dict[bytes, str] = {}  # the stored name of each class, by its class_id()
        self._defaults: dict[type, dict[str, bytes]] = {}  # the present ones, by stored name
        for name in sorted({*recorded, *classes.by_name}):
            other = self._names.setdefault(class_id(name), name)
            if other != name:
                raise TypeError(
                    f"the names of the classes {name} and {other} have one checksum. Rename the newer class"
                )
        for cls in classes.by_name.values():
            self._record(cls)
        self.forms = dict(sorted(self.forms.items()))
        #: The hidden fields of each class that has any.
        self._hidden = {name: found for name, cls in classes.by_name.items() if (found := self._hidden_in(name, cls))}
        #: The hidden fields that are neither retired nor dropped, with their classes. Another release may still use them.
        self._unknown = {
            (name, field)
            for name, fields in self._hidden.items()
            for field in fields - retired_of(classes.by_name[name])
            if DROPPED_MARK not in field
        }
        #: A row can have hidden values only if it contains one of these bytes.
        self.hiding = self.with_defaults(self._marks_of_hidden())

    def _record(self, cls: type) -> None:
        """Adds the new fields of a class to its form, or makes its first form. Raises TypeError."""
        if cls in self._defaults:
            return
        name = self.classes.name_of(cls, cls).decode()
        defaults = self._defaults.setdefault(cls, {})
        old = self.forms.pop(name, None)  # so a default that contains its own class finds no form
        default_makers = describe(cls).defaults if self.classes.has_layout(cls) else {}
        for field, make in default_makers.items():
            # Two sorts of defaults are not recorded. One that cannot be stored belongs to the code, and is never part of a row.
            # One that is beyond the reader's limits for defaults is written into each row instead.
            with contextlib.suppress(Unstorable, Malformed):
                data = self.encode_row(make()) if name in self._unbound else self.encode_default(cls, field, make())
                self.check_default(data)
                defaults[stored_name(cls, field)] = data
        defaults |= {each: self.encode_row(b"" if each == FIELDS_SET else None) for each in model_slots(cls)}
        fields = {} if old is None else dict(old.fields)
        for field in [stored_name(cls, each) for each in _fields_of(cls)]:
            fields.setdefault(field, defaults.get(field, None if old is None else NO_VALUE))
        if len(fields) > _MOST_FIELD_NAMES or (old is not None and old.base != base_of(cls)):
            raise TypeError(f"{name} has too many fields, or is stored with another built-in base. Use another class")
        fillers = {field: data for field, data in defaults.items() if fields.get(field) in (None, NO_VALUE)}
        self.forms[name] = Form(base_of(cls), fields, dict(sorted((fillers | (old.fillers if old else {})).items())))

    def encode_default(self, cls: type, field: str, default: object) -> bytes:
        """Raises Unstorable for a marker. Raises a plain TypeError for an unbound class, whose next release could change rows."""
        try:
            return self.encode_row(default)
        except Unbound as error:
            raise TypeError(f"the default of {cls.__name__}.{field} {error}") from None

    def _hidden_in(self, name: str, cls: type) -> frozenset[str]:
        return retired_of(cls).union(self.forms[name].fields).difference(_names_in_code(cls), [FIELDS_SET])

    def _marks_of_hidden(self) -> Iterator[bytes]:
        """Yields the byte strings that betray a hidden value in a row, so that most rows need a search and no decoding."""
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
        """Returns the plan for writing the objects of this class that have the attributes ``names``. Raises Unstorable."""
        cls = type(value)
        text = self.name_of(cls, value)
        name = self._names[text]
        if name in self._unbound:
            raise Unbound(value)
        if name in self.classes.by_name:
            self._record(cls)  # the default of another class may need this form first
        if (form := self.forms.get(name)) is None:
            raise Unstorable(value, "is a part of a default of its own class")
        stored = self._stored_names(value, name, names)
        own = _names_in_code(cls)
        index = {each: at for at, each in enumerate(stored)}  # an object may have very many attributes
        # The row may need fields that the object has no attribute for. The writer gets their values after the attributes.
        fillers = []
        for field, default in form.fields.items():
            if field not in index and (field in own or default is None):
                index[field] = len(index)
                fillers.append(self._value_in_class(cls, own[field]) if field in own else ABSENT)
        if further := [each for each in stored if each not in form.fields]:
            text += msgspec.msgpack.encode(further)
        order = [each for each in _in_order(form) if each in index] + further
        positions = None if order == stored else tuple(index[each] for each in order)
        in_code = tuple(own.get(each, each) for each in order)
        tags = tuple(map(_tags(form).get, order))
        defaults = tuple(map(form.fields.get, order))
        container = describe(cls).container if form.base else None
        layout = Layout(cls, container, text, in_code, in_code, defaults, (), None, positions)
        return layout.renaming(dict(renames_of(cls))).for_row(tags, tuple(fillers))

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
        """Returns the plan for reading an object. ``text`` has its class id and its further names. Raises Malformed."""
        name = self._name(text)
        form = self.forms[name]
        cls = self.class_named(text)
        if not self.classes.has_layout(cls) or len(form.fields) > _MOST_FIELD_NAMES:
            raise Malformed(f"{name} has no fields, or too many")
        further = _read_further_names(text[_ID_BYTES:]) if text[_ID_BYTES:] else []
        fields = _in_order(form)
        description = describe(cls)
        items = tuple_fields(cls)
        own = _names_in_code(cls)
        hidden = frozenset[str]()
        if not stands_for(cls):  # a stand-in takes all fields
            hidden = self._hidden_in(name, cls) | ({FIELDS_SET} - own.keys())
        order = [*fields, *further]
        in_code = tuple(own.get(each, each) for each in order)
        # A further attribute may have become a field since. Then the form has the name too, but the row's value comes last.
        index = {in_code[at]: at for at, each in enumerate(order) if each not in hidden}
        setters: list[object] = [False] * len(order)  # False makes the reader skip a value
        for each, at in index.items():
            setters[at] = items.index(each) if each in items else setter_of(description, each)
        # The reader sets the attributes in the order in which the class declares them, which may differ from the form's.
        declared = tuple(index[each] for each in dict.fromkeys([*_fields_of(cls), *index]))
        positions = None if declared == tuple(range(len(order))) and not items else declared
        defaults = (*map(form.fields.get, fields), *[None] * len(further))
        container = description.container if form.base else None
        resets = resets_of(description)
        layout = Layout(cls, container, text, in_code, (*setters,), defaults, resets, completion_of(cls), positions)
        fillers = tuple(map(form.fillers.get, order))
        return layout.renaming(dict.fromkeys(hidden) | own).for_row(tuple(map(_tags(form).get, order)), fillers)

    # -- hidden values

    def unknown_in(self, row: bytes, found: Set[tuple[str, str]] = frozenset()) -> set[tuple[str, str]]:
        """Returns the hidden fields that have a value in a row, and are not retired. It may omit those ``found`` earlier."""
        if self._unknown <= found or not any(mark in row for mark in self.hiding):
            return set()
        return self._unknown & self._hidden_values.fields_in(row)

    @functools.cached_property
    def fields_with_defaults(self) -> frozenset[tuple[type, str]]:
        """The fields that the class of a caller may lack, with their names in the code."""
        classes = filter(self.classes.has_layout, self.classes.by_name.values())
        return frozenset((cls, name) for cls in classes for name in describe(cls).defaults)

    def keep_hidden(self, before: bytes, row: bytes) -> bytes:
        """Returns a row with the hidden values of the row that it replaces. Raises Unstorable if such a value would be lost."""
        return self._hidden_values.merged(before, row)

    @functools.cached_property
    def _hidden_values(self) -> HiddenValues:
        # The stand-ins lack each hidden field that is at its default, and get no filler. So only real values count.
        forms = {}
        for name, form in self.forms.items():
            optional = [each for each in self._hidden.get(name, ()) if form.fields.get(each)]
            forms[name] = Form(form.base, form.fields | dict.fromkeys(optional, NO_VALUE))
        bare = BareCodec(forms)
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
