"""The allowlist of classes for decoding. No other class is instantiated, so neither a file nor a peer can run other code."""

from __future__ import annotations

import array
import collections
import enum
import functools
import random
import sys
import types
import zlib
from collections.abc import Collection, Iterable, Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final, NamedTuple

import msgspec

from paxos.machine.codec._objects import attributes
from paxos.machine.codec._shapes import Shape
from paxos.machine.codec._values import Codec, Layout, set_attribute
from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import FIELDS_SET, Description, describe, name_of_member, type_name
from paxos.machine.codec.containers import CONTAINERS
from paxos.machine.codec.errors import Malformed, Undeclared, Unknown, Unstorable
from paxos.machine.codec.leaves import leaf_of
from paxos.machine.codec.ordered_set import FrozenOrderedSet, OrderedSet
from paxos.machine.codec.texts import brief
from paxos.machine.codec.urls import allows, stand_ins

#: Classes that need no annotation.
_ALWAYS: Final = (
    collections.defaultdict, collections.OrderedDict, collections.Counter, collections.deque, OrderedSet, FrozenOrderedSet,
    set, frozenset, bytearray, array.array, functools.partial, random.Random, types.SimpleNamespace,
)  # fmt: skip
#: Class objects that can be stored as values, such as ``list`` in ``defaultdict(list)``. Their objects have no layout.
FACTORIES: Final = (bool, int, float, str, bytes, list, tuple, dict, Decimal, Fraction)
_ROOT: Final = ""  # stands for the state machine's class, so that the class can be renamed at any time
_ATTRS_HASH: Final = "_attrs_cached_hash"


class _Written(NamedTuple):
    """The serialized form of a layout."""

    name: str
    types: dict[str, int]  # a checksum of the type of each field
    names: tuple[str, ...] | None  # of the attributes. None stands for the names of the fields
    base: str = ""  # the built-in container, for a reader that lacks the class


read_layout: Final = msgspec.msgpack.Decoder(_Written).decode


def names_for(classes: Iterable[type]) -> dict[type, str]:
    """Returns a name for each class. Raises TypeError if two classes have the same name."""
    by_name: dict[str, type] = {}
    for kind in classes:
        name = type_name(kind)
        if (other := by_name.setdefault(name, kind)) is not kind:
            raise TypeError(
                f"two classes have the name {name}, in the modules {other.__module__} and {kind.__module__}. The log and the "
                "checkpoints know a class by its name: rename one of them"
            )
    return {kind: name for name, kind in by_name.items()}


def setter_of(description: Description, name: str) -> object:
    """Returns how an attribute is set; see :class:`Layout`."""
    if name in description.slots:
        return description.slots[name]
    if not description.kind.__dictoffset__:
        raise Unknown(f"{description.kind.__name__} has no attribute {name!r:.60}")
    # inspect.getattr_static would take seconds for the names in a megabyte.
    found = next((vars(base)[name] for base in description.kind.__mro__ if name in vars(base)), None)
    return True if hasattr(type(found), "__set__") else None


def _is_plain(value: object) -> bool:
    """Whether the bytes of a value are the same wherever it occurs, and equal bytes mean an equal value."""
    if type(value) is tuple:
        return all(map(_is_plain, value))
    if type(value) in (list, dict):
        return not value
    return type(value) in (type(None), *FACTORIES) or isinstance(value, enum.Enum) or leaf_of(type(value)) is not None


class ClassCodec(Codec):
    """A codec for some ``classes``. ``fields`` has the shapes of their fields. Any thread may use it.

    With a ``root``, the codec handles the state of that state machine class, and all fields must match the writer's.
    Otherwise it handles arguments and results, whose writer may run another version. A field known to only one side must then
    hold its default value.
    """

    def __init__(
        self, classes: Iterable[type], fields: Mapping[type, Mapping[str, Shape]], root: type | None = None
    ) -> None:
        self._names = names_for(dict.fromkeys([*_ALWAYS, *FACTORIES, *classes]))
        self._root = root
        if root is not None:
            self._names[root] = _ROOT
        self._classes = {name: kind for kind, name in self._names.items()}
        self._fields = fields
        self._urls = stand_ins(self._names)

    def encoded_default(self, value: object) -> bytes | None:
        """Returns the bytes by which a writer recognizes a default, or None if the default cannot be recognized."""
        try:
            return self.encode_arguments(b"", (value,), None) if _is_plain(value) else None
        except Unstorable:
            return None

    @staticmethod
    def has_layout(kind: type) -> bool:
        """Whether the objects of a class are written with the names of their attributes."""
        return kind not in FACTORIES and not issubclass(kind, enum.Enum) and leaf_of(kind) is None

    def types_of(self, kind: type) -> dict[str, int]:
        """Returns a checksum of the type of each field."""
        if issubclass(kind, tuple):
            return dict.fromkeys(getattr(kind, "_fields", ()), 0)
        return self._types(kind)

    def _types(self, kind: type) -> dict[str, int]:
        return {name: zlib.crc32(shape.text.encode()) for name, shape in self._fields.get(kind, {}).items()}

    # -- the compiled writer calls these methods

    def name_of(self, kind: type, value: object) -> bytes:
        if kind not in self._names:
            raise Undeclared(value, kind)
        return self._names[kind].encode()

    @staticmethod
    def member_name(member: enum.Enum) -> bytes:
        if isinstance(member, enum.Flag):
            return b"%x" % member._value_
        if type(member).__members__.get(member._name_) is not member:
            raise Unstorable(member, f"is not a member of {type(member).__name__}. Add it to the enum")
        return name_of_member(member).encode()

    def url_prefix(self, url: Any) -> bytes:
        kind = next((each for each in self._urls if each.core is type(url) and allows(each, url.scheme)), type(url))
        return b"" if kind.__module__.startswith("pydantic_core") else f"{kind.__name__} ".encode()

    def layout_to_write(self, value: object, names: tuple[Any, ...]) -> Layout:
        kind = type(value)
        name, description, types = self.name_of(kind, value), describe(kind), self.types_of(kind)
        if not all(type(each) is str for each in names) or len(names) != len(attributes(value)):
            raise Unstorable(value, "has an attribute whose name is not a string, or two attributes with one name")
        base = [description.container.kind.__name__] if description.container and kind not in _ALWAYS else []
        try:
            text = msgspec.msgpack.encode((name.decode(), types, None if names == (*types,) else names, *base))
        except UnicodeError:
            raise Unstorable(value, "has an attribute whose name is not valid Unicode") from None
        made = description.defaults
        defaults = tuple(self.encoded_default(made[each]()) if each in made else None for each in names)
        return Layout(kind, description.container, text, names, names, defaults if any(defaults) else None, ())

    # -- the compiled reader calls these methods

    def class_named(self, name: bytes) -> type:
        text = name.decode()
        kind = self._classes.get(text)
        if kind is None:
            raise Unknown(f"there is no class {text!r:.80}")
        return kind

    def member_named(self, name: bytes, member: bytes) -> enum.Enum:
        kind = self.class_named(name)
        if not issubclass(kind, enum.Enum):
            raise Unknown(f"{kind.__name__} is not an enum")
        if not issubclass(kind, enum.Flag):
            found = kind.__members__.get(member.decode())
        else:
            try:
                found = kind(int(member, 16))
            except ValueError:
                found = None
        if not isinstance(found, kind) or (isinstance(found, enum.Flag) and self.member_name(found) != member):
            raise Unknown(f"{kind.__name__} has no member {member.decode()!r:.80}")
        return found

    def layout_to_read(self, text: bytes) -> Layout:
        return self._layout(text, ())

    def _layout(self, text: bytes, tolerant: Collection[type]) -> Layout:
        """The ``tolerant`` classes ignore the fields that only the writer has."""
        name, theirs, names, _ = read_layout(text)
        kind = self.class_named(name.encode())
        if not self.has_layout(kind):
            raise Unknown(f"{kind.__name__} has no fields")
        description, own = describe(kind), self._types(kind)
        # Python finds interned names faster. It may never free them, so the bytes must not choose them.
        names = tuple(sys.intern(each) if each in own else each for each in (theirs if names is None else names))
        if description.container is not None and description.container.kind is tuple:
            if (*theirs,) != getattr(kind, "_fields", ()):
                if kind in tolerant and own and own.keys() < theirs.keys() and not names:
                    positions = tuple([*own].index(each) if each in own else -1 for each in theirs)
                    layout = functools.partial(Layout, kind, description.container, text, (), (), None, ())
                    return layout(positions=positions, blank=lambda filler: [filler] * len(own))
                raise Unknown(f"{kind.__name__} has other fields than {', '.join(theirs):.200}")
            own = theirs
        unknown = dict.fromkeys(each for each in theirs if each not in own)
        missing = [each for each in own if each not in theirs and kind is not self._root]
        changed = [each for each in own if theirs.get(each, own[each]) != own[each]]
        if self._root is not None and (differing := [*unknown, *missing, *changed]):
            raise Unknown(f"the field {kind.__name__}.{differing[0]:.80} was added, removed or changed since then")
        if lacking := [each for each in missing if each not in description.defaults and each not in names]:
            raise Unknown(f"the field {kind.__name__}.{lacking[0]} is missing")
        if skipped := description.skipped.intersection(names).difference(unknown):
            raise Unknown(f"{kind.__name__}.{min(skipped)} is not stored")
        # If a field is missing, an unknown field may be the same one renamed. The default would then hide the real value.
        ignores = kind in tolerant and not missing
        refusals = {each: None if ignores else f"field {kind.__name__}.{each:.80}" for each in unknown}
        setters = [refusals[each] if each in unknown else setter_of(description, each) for each in names]
        resets = resets_of(description)
        adapt = None
        if unknown or missing or changed or issubclass(kind, OrderedSet | FrozenOrderedSet):
            adapt = functools.partial(self._adapt, description, unknown, missing, changed)
        return Layout(kind, description.container, text, names, tuple(setters), None, resets, adapt)

    def _adapt(
        self, description: Description, unknown: Collection[str], missing: list[str], changed: list[str], target: object,
        values: dict[str, Any],
    ) -> None:  # fmt: skip
        """Sets the attributes of an object that another version has written, or of an ordered set."""
        kind = description.kind
        if issubclass(kind, OrderedSet | FrozenOrderedSet) and type(values.get("_items")) is not dict:
            raise Malformed("an ordered set has no items")
        for name in changed if description.validates else ():  # other classes are checked with the whole argument
            if name in values and not self._fits(kind, name, values[name]):
                raise Unknown(f"the field {kind.__name__}.{name} cannot be {brief(values[name])}")
        for name in missing:
            if name not in values:
                values[name] = description.defaults[name]()
        if FIELDS_SET in values:
            if not isinstance(extra := values.get("__pydantic_extra__"), dict | None):  # a range may have any length
                raise Malformed("the extra fields of a model are not a dict")
            values[FIELDS_SET] &= {*description.fields, *(extra or ())}
        for name in dict.fromkeys([*description.fields, *values]):
            if name in values and name not in unknown:
                set_attribute(target, name, setter_of(description, name), values[name])

    def _fits(self, kind: type, name: str, value: object) -> bool:
        try:
            self.encode_arguments(b"", (value,), None)  # only a tree of a limited depth is safe to check
        except Unstorable as error:
            raise Malformed(f"the field {kind.__name__}.{name} {error}") from None
        return self._fields[kind][name].misfit(value) is None


class TolerantCodec(ClassCodec):
    """Reads the results of newer code. The ``tolerant`` classes ignore the fields that they lack.

    An ignored field may hold a class or an enum member that ``codec`` lacks. A stand-in replaces that value during decoding.
    """

    def __init__(self, codec: ClassCodec, tolerant: Collection[type]) -> None:
        super().__init__(codec._names, codec._fields)
        self._codec, self._tolerant = codec, tolerant

    def decode_result(self, data: bytes, start: int = 0) -> Any:
        value = super().decode_result(data, start)
        try:
            self.encode_result(value, False)  # raises Undeclared if a stand-in would reach the caller
        except Undeclared as error:
            raise Unknown(error.kind.__doc__) from None
        except Unstorable as error:
            raise Malformed(f"a value {error}") from None
        return value

    def class_named(self, name: bytes) -> type:
        try:
            return self._codec.class_named(name)
        except Unknown as error:
            return _stand_in(str(error))

    def member_named(self, name: bytes, member: bytes) -> Any:
        try:
            return self._codec.member_named(name, member)
        except Unknown as error:
            return _stand_in(str(error))()

    def layout_to_read(self, text: bytes) -> Layout:
        try:
            return self._codec._layout(text, self._tolerant)
        except Unknown as error:
            _, theirs, names, base = read_layout(text)
            kind, names = _stand_in(str(error), base), (*theirs,) if names is None else names
            return Layout(kind, describe(kind).container, text, names, (True,) * len(names), None, ())


@cached
def _stand_in(why: str, base: str = "") -> type:
    bases = tuple(each for each in CONTAINERS if each.__name__ == base)
    return type("StandIn", bases, {"__doc__": why, "__hash__": object.__hash__})


def resets_of(description: Description) -> tuple[str, ...]:
    """Returns the attribute in which attrs keeps the hash, if any. attrs recomputes the hash if the attribute is None."""
    kind = description.kind
    hashing = getattr(getattr(kind, "__attrs_props__", None), "hashability", None)
    return (
        (_ATTRS_HASH,) if _ATTRS_HASH in description.slots or getattr(hashing, "name", "") == "HASHABLE_CACHED" else ()
    )
