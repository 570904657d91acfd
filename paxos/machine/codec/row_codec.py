"""The codec for the rows of a table. The bytes of a row depend only on its value and on the classes.

An object names its class by a checksum, and stores no field names. A field at its default value is left out. So a new field
with a default changes no row, and rows have the same checksums no matter when a node switched to the new code (rule 77).
"""

from __future__ import annotations

import contextlib
import enum
import functools
import inspect
import zlib
from collections import Counter, OrderedDict, deque
from collections.abc import Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from paxos.machine.codec._values import FIELD_TAG, Codec, Layout
from paxos.machine.codec.class_codec import ClassCodec
from paxos.machine.codec.classes import FIELDS_SET, describe, written_defaults
from paxos.machine.codec.errors import Malformed, Unknown, Unstorable
from paxos.machine.codec.ordered_set import FrozenOrderedSet, OrderedSet

_OF_MODELS: Final = "__pydantic_extra__", "__pydantic_private__"
#: These factories give a constant default, like list and dict.
_EMPTY: Final = OrderedSet, FrozenOrderedSet, deque, Counter, OrderedDict
_ID_BYTES: Final = 4
_read_irregular: Final = msgspec.msgpack.Decoder(tuple[set[str], list[str]]).decode


class Form(msgspec.Struct, frozen=True, array_like=True):
    """How the objects of one class are written."""

    fields: dict[str, bytes | None] = {}
    """The attributes in their order, each with its encoded default."""
    types: dict[str, int] = {}
    """A checksum of the type of each field."""
    traits: tuple[str, ...] = ()
    """Any other properties of the class that affect the meaning of the bytes."""
    irregular: bool = False
    """Whether any object was written with a missing or an extra attribute. The bytes of that object list these attributes."""

    def continues(self, old: Form) -> bool:
        """Whether every object written in the form ``old`` would have the same bytes in this form."""
        shared = [each for each in self.fields.items() if each[0] in old.fields or each[1] is None or old.irregular]
        return shared == [*old.fields.items()] and self.traits == old.traits


def _id(name: str) -> bytes:
    return zlib.crc32(name.encode()).to_bytes(_ID_BYTES, "little")


def _tag(field: str) -> bytes:
    return FIELD_TAG + _id(field)[:2]


#: The keys are weak, because the codec of a conversion refers to a whole state.
_forms: Final = WeakKeyDictionary[ClassCodec, dict[type, dict[str, Form]]]()


def _forms_for(classes: ClassCodec, kind: type) -> dict[str, Form]:
    known = _forms.setdefault(classes, {})
    return known.get(kind) or known.setdefault(kind, _new_forms(classes, kind))


def _new_forms(classes: ClassCodec, kind: Any) -> dict[str, Form]:
    """Returns the form of a class, and those of the classes in its defaults."""
    name = classes.name_of(kind, kind).decode()
    if issubclass(kind, enum.Flag):  # flags are stored as bits, not names
        return {name: Form(traits=tuple(f"{key}={each._value_}" for key, each in kind.__members__.items()))}
    if issubclass(kind, enum.Enum):  # a member that has become an alias is written under another name
        return {name: Form(traits=tuple(key for key, each in kind.__members__.items() if key != each._name_))}
    if not classes.has_layout(kind):
        return {name: Form()}
    description, scratch = describe(kind), RowCodec(classes)
    if issubclass(kind, tuple):
        return {name: Form(types=classes.types_of(kind), traits=(description.style,))}
    names, defaults, traits = [*description.fields], dict(description.defaults), [description.style]
    defaults |= {field: make for field, _, make, _ in written_defaults(kind, description.fields) if make in _EMPTY}
    if hasattr(kind, FIELDS_SET):
        names += [*_OF_MODELS, FIELDS_SET]
        defaults |= dict.fromkeys([each for each in _OF_MODELS if getattr(kind, each) is not None], lambda: None)
        traits += [*kind.__private_attributes__, str(kind.model_config.get("extra") == "allow")]
    fields: dict[str, bytes | None] = dict.fromkeys(names)
    for field in {_tag(each): each for each in reversed(names) if each in defaults}.values():  # one field per tag
        # An unstorable default is code, and never a part of a row. A default beyond the reader's limits is written in each row.
        with contextlib.suppress(Unstorable, Malformed):
            scratch.check_default(data := scratch.encode_row(defaults[field]()))
            fields[field] = data
    return scratch.forms | {name: Form(fields, classes.types_of(kind), (*traits,))}


@functools.lru_cache(maxsize=1024)
def comes_back_alike(kind: type, names: tuple[str, ...]) -> bool:
    """Whether a decoded copy of an object with these names in its ``__dict__`` has all its attributes, in the same order."""
    description = describe(kind)
    if description.cached & {*description.slots} or description.skipped.intersection(names):
        return False
    fields = () if issubclass(kind, tuple) else [each for each in description.fields if each not in description.slots]
    first = tuple(each for each in fields if each in names or each in description.defaults)
    return names[: len(first)] == first


class RowCodec(Codec):
    """The codec of one table. ``forms`` are those of existing rows. One thread may write while others read."""

    def __init__(self, classes: ClassCodec, forms: Mapping[str, Form] = {}) -> None:
        self.classes, self.url_prefix = classes, classes.url_prefix
        #: The classes that rows may contain, by name.
        self.forms = dict(forms)
        self._names = {_id(name): name for name in forms}
        self._ids: dict[type, bytes] = {}

    def continues(self, forms: Mapping[str, Form]) -> bool:
        """Whether rows that were written in these forms have the bytes that this codec would give them."""
        try:
            kinds = {name: self.classes.class_named(name.encode()) for name in forms}
        except Unknown:
            return False
        return all(_forms_for(self.classes, kind)[name].continues(forms[name]) for name, kind in kinds.items())

    def adopt(self, forms: Mapping[str, Form]) -> None:
        """Prepares to use the rows of an old table, for which :meth:`continues` is true."""
        for name, old in forms.items():
            self.name_of(self.classes.class_named(name.encode()), None)
            if old.irregular:
                self.forms[name] = replace(self.forms[name], irregular=True)

    # -- the compiled writer calls these methods

    def name_of(self, kind: type, value: object) -> bytes:
        if kind not in self._ids:
            if not (own := self.classes.name_of(kind, value).decode()):
                raise Unstorable(value, "is the state machine itself, which no row can hold")
            for name, form in _forms_for(self.classes, kind).items():
                if (other := self._names.setdefault(_id(name), name)) != name:
                    raise Unstorable(
                        value, f"needs the class {name}, whose name has the checksum of {other}. Rename it"
                    )
                self.forms.setdefault(name, form)
            self._ids[kind] = _id(own)
        return self._ids[kind]

    member_name = staticmethod(ClassCodec.member_name)

    def layout_to_write(self, value: object, names: tuple[Any, ...]) -> Layout:
        self.classes.layout_to_write(value, names)  # refuses bad names
        text = self.name_of(type(value), value)
        form = self.forms[self._names[text]]
        index = {name: at for at, name in enumerate(names)}  # an object may have very many attributes
        lacking = [each for each in form.fields if each not in index and not self._has_default(type(value), each, form)]
        further = [each for each in names if each not in form.fields]
        if lacking or further:
            self.forms[self._names[text]] = replace(form, irregular=True)
            text += msgspec.msgpack.encode((lacking, further))
        order = tuple(each for each in _attributes(form, text) if each in index)
        positions = None if order == names else tuple(index[each] for each in order)
        return _for_row(Layout(type(value), None, text, order, order, None, (), None, positions), form, order)

    def _has_default(self, kind: type, field: str, form: Form) -> bool:
        """Whether an object without an attribute gets the default from its class. A subclass may override that value."""
        try:
            return self.encode_row(inspect.getattr_static(kind, field)) == form.fields[field]
        except (AttributeError, Unstorable):
            return False

    # -- the compiled reader calls these methods

    def _name(self, text: bytes) -> str:
        if text[:_ID_BYTES] not in self._names:
            raise Malformed("a row names no class")
        return self._names[text[:_ID_BYTES]]

    def class_named(self, name: bytes) -> type:
        return self.classes.class_named(self._name(name).encode())

    def member_named(self, name: bytes, member: bytes) -> enum.Enum:
        return self.classes.member_named(self._name(name).encode(), member)

    def layout_to_read(self, text: bytes) -> Layout:
        form = self.forms[name := self._name(text)]
        order = _attributes(form, text)
        return _for_row(self.classes.layout_to_read(msgspec.msgpack.encode((name, form.types, order))), form, order)


def _attributes(form: Form, text: bytes) -> tuple[str, ...]:
    lacking, further = _read_irregular(text[_ID_BYTES:]) if text[_ID_BYTES:] else ((), ())
    return *(each for each in form.fields if each not in lacking), *further


def _for_row(layout: Layout, form: Form, names: tuple[str, ...]) -> Layout:
    return layout.for_row(tuple(map(form.fields.get, names)), tuple(map(_tag, names)))
