"""Encodes objects of the user's classes in arguments, results and events, between processes that may run different releases.

The compiled base class, ``Codec``, writes and reads the bytes. For each class, it asks this module for a ``Layout``: the plan for
the objects with one set of attributes. declarations.py makes the codecs of a state machine. Rows have their own format, in
tables/row_codec.py.

**Safety.** A codec has an allowlist: the classes that the annotations name, and some of the standard library. Unlike pickle, it
imports nothing and instantiates no other class. So neither a file nor a peer can run other code.

**Other releases.** The bytes describe each class that they use: its name, and the name and a checksum of the type of each field.
These are *stored names*, which ``@paxos.stored_as`` keeps across a rename. The reader compares that with its own class:

    a field that                the reader
    only the reader has         takes its default, and refuses the object if there is none
    only the writer has         refuses the object unless the value is the writer's default, or the reader has retired the field
    has another type            checks the value if the class validates its fields. A call checks its whole arguments anyway

A refusal raises Unknown. If each side has a field that the other lacks, a rename is possible, and even a retired field must be at
its default. :class:`TolerantCodec` ignores more fields, for results. A *stand-in* is a generic class that replaces one which the
reader lacks.
"""

import array
import collections
import copy
import enum
import functools
import random
import sys
import types
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final, NamedTuple

import msgspec

from paxos.machine.calls import WITHHELD_TYPE
from paxos.typed.codec._shapes import Shape
from paxos.typed.codec._values import Codec, Layout, set_attribute
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import (
    EXTRA,
    FIELDS_SET,
    PRIVATE,
    Description,
    describe,
    is_immutable,
    model_slots,
    name_of_member,
    private_defaults,
    tuple_fields,
    type_name,
)
from paxos.typed.codec.containers import CONTAINERS, FROZEN_DICTS
from paxos.typed.codec.errors import Malformed, Undeclared, Unknown, Unstorable
from paxos.typed.codec.leaves import leaf_of
from paxos.typed.codec.sentinels import as_member
from paxos.typed.codec.stored_names import renames_of, retired_of, stored_name
from paxos.typed.codec.texts import brief

#: Classes that need no annotation.
_ALWAYS: Final = (
    collections.defaultdict, collections.OrderedDict, collections.Counter, collections.deque,
    set, frozenset, bytearray, array.array, functools.partial, random.Random, types.SimpleNamespace,
)  # fmt: skip
#: Class objects that can be stored as values, such as ``list`` in ``defaultdict(list)``. Their objects have no layout.
FACTORIES: Final = (bool, int, float, str, bytes, list, tuple, dict, Decimal, Fraction)
_ATTRS_HASH: Final = "_attrs_cached_hash"


class _Written(NamedTuple):
    """The description of a class in the bytes. It is the ``text`` of a layout."""

    name: str
    types: dict[str, int]  # a checksum of the type of each field
    names: tuple[str, ...] | None  # of the attributes. None stands for the names of the fields
    base: str = ""  # the built-in container, for a reader that lacks the class


read_layout: Final = msgspec.msgpack.Decoder(_Written).decode


def names_for(classes: Iterable[type]) -> dict[type, str]:
    """Returns a name for each class. Raises TypeError if two classes have the same name."""
    by_name: dict[str, type] = {}
    for cls in classes:
        name = type_name(cls)
        if (other := by_name.setdefault(name, cls)) is not cls:
            raise TypeError(
                f"two classes have the name {name}, in the modules {other.__module__} and {cls.__module__}. The log and the "
                "checkpoints know a class by its name: rename one of them"
            )
    return {cls: name for name, cls in by_name.items()}


def with_frozen_dict(classes: Collection[type]) -> list[type]:
    """Returns the classes of calls, results and events. They take a frozendict unnamed, unless another class has its name.

    A row does not, because only a recorded name tells a node of Python 3.14 to refuse the row.
    """
    return [*classes, *(each for each in FROZEN_DICTS if type_name(each) not in map(type_name, classes))]


def setter_of(description: Description, name: str) -> object:
    """Returns how an attribute is set; see :class:`Layout`."""
    if name in description.slots:
        return description.slots[name]
    if not description.cls.__dictoffset__:
        raise Unknown(f"{description.cls.__name__} has no attribute {name!r:.60}")
    # inspect.getattr_static would take seconds for the names in a megabyte.
    found = next((vars(base)[name] for base in description.cls.__mro__ if name in vars(base)), None)
    return True if hasattr(type(found), "__set__") else None


def _is_plain(value: object) -> bool:
    """Whether the bytes of a value are the same wherever it occurs, and equal bytes mean an equal value."""
    if type(value) is tuple:
        return all(map(_is_plain, value))
    if type(value) in (list, dict):
        return not value
    is_member = isinstance(as_member(value), enum.Enum)
    return type(value) in (type(None), *FACTORIES) or is_member or leaf_of(type(value)) is not None


class ClassCodec(Codec):
    """A codec for some ``classes``. ``fields`` has the shapes of their fields. Any thread may use it.

    It handles arguments, results and events, whose writer may run another release. They have the stored names. A field known to
    only one side must hold its default value, unless the reader has retired it.
    """

    def __init__(self, classes: Iterable[type], fields: Mapping[type, Mapping[str, Shape]]) -> None:
        self._names = names_for(dict.fromkeys([*_ALWAYS, *FACTORIES, *classes]))
        #: The classes by their stored names.
        self.by_name = {name: cls for cls, name in self._names.items()}
        self._fields = fields

    def encoded_default(self, value: object) -> bytes | None:
        """Returns the bytes by which a writer recognizes a default, or None if the default cannot be recognized."""
        try:
            return self.encode_arguments(b"", (value,), None) if _is_plain(value) else None
        except Unstorable:
            return None

    @staticmethod
    def has_layout(value_type: type) -> bool:
        """Whether the objects of a class are written with the names of their attributes."""
        return value_type not in FACTORIES and not issubclass(value_type, enum.Enum) and leaf_of(value_type) is None

    def _types(self, cls: type) -> dict[str, int]:
        """Returns a checksum of the type of each field, by its stored name."""
        if issubclass(cls, tuple):
            return {stored_name(cls, name): 0 for name in tuple_fields(cls)}
        fields = self._fields.get(cls, {})
        return {stored_name(cls, name): zlib.crc32(shape.text.encode()) for name, shape in fields.items()}

    @staticmethod
    def stored_names(value: object, names: tuple[Any, ...]) -> tuple[str, ...]:
        """Returns the stored names for the attributes of an object. Raises Unstorable if the bytes cannot have them."""
        renames = renames_of(type(value))
        stored = tuple(renames.get(each, each) for each in names)
        if not all(type(each) is str for each in names) or len({*stored}) != len(names):
            raise Unstorable(value, "has an attribute whose name is not a string, or two attributes with one name")
        try:
            "".join(stored).encode()
        except UnicodeError:
            raise Unstorable(value, "has an attribute whose name is not valid Unicode") from None
        return stored

    # -- the compiled writer calls these methods

    def name_of(self, cls: type, value: object) -> bytes:
        if cls not in self._names:
            raise Undeclared(value, cls)
        return self._names[cls].encode()

    @staticmethod
    def member_name(member: enum.Enum) -> bytes:
        if isinstance(member, enum.Flag):
            return b"%x" % member._value_
        if type(member).__members__.get(member._name_) is not member:
            raise Unstorable(member, f"is not a member of {type(member).__name__}. Add it to the enum")
        return name_of_member(member).encode()

    def layout_to_write(self, value: object, names: tuple[Any, ...]) -> Layout:
        cls = type(value)
        name = self.name_of(cls, value)
        description = describe(cls)
        types = self._types(cls)
        stored = self.stored_names(value, names)
        base = [description.container.base] if description.container and cls not in _ALWAYS else []
        # This tuple is a _Written, which leaves out an empty base.
        text = msgspec.msgpack.encode((name.decode(), types, None if stored == (*types,) else stored, *base))
        made: dict[str, Callable[[], object]] = {**description.defaults, EXTRA: lambda: None, PRIVATE: lambda: None}
        defaults = tuple(self.encoded_default(made[each]()) if each in made else None for each in names)
        layout = Layout(cls, description.container, text, names, names, defaults if any(defaults) else None, ())
        return layout.renaming(dict(renames_of(cls)))

    # -- the compiled reader calls these methods

    def class_named(self, name: bytes) -> type:
        text = name.decode()
        cls = self.by_name.get(text)
        if cls is None:
            raise Unknown(f"there is no class {text!r:.80}" + ", which needs Python 3.15" * (text == "frozendict"))
        return cls

    def member_named(self, name: bytes, member: bytes) -> enum.Enum:
        cls = self.class_named(name)
        if not issubclass(cls, enum.Enum):
            raise Unknown(f"{cls.__name__} is not an enum")
        if not issubclass(cls, enum.Flag):
            found = {stored_name(cls, name): each for name, each in cls.__members__.items()}.get(member.decode())
        else:
            try:
                found = cls(int(member, 16))
            except ValueError:
                found = None
        if not isinstance(found, cls) or (isinstance(found, enum.Flag) and self.member_name(found) != member):
            raise Unknown(f"{cls.__name__} has no member {member.decode()!r:.80}")
        return found

    def layout_to_read(self, text: bytes) -> Layout:
        return self._layout(text, is_tolerant=False)

    def _layout(self, text: bytes, *, is_tolerant: bool, in_state: Collection[type] = ()) -> Layout:
        """Compares the writer's description of a class with the reader's class, and returns the plan for reading its objects.

        Raises Unknown if they do not fit. See :class:`TolerantCodec` for ``is_tolerant`` and ``in_state``.
        """
        # `theirs` and `own` have the checksum of each field's type, by stored name, in the writer's and the reader's class.
        name, theirs, names, base = read_layout(text)
        cls = self.class_named(name.encode())
        if not self.has_layout(cls):
            raise Unknown(f"{cls.__name__} has no fields")
        description = describe(cls)
        own = self._types(cls)
        if (base == "tuple") != issubclass(cls, tuple):
            raise Unknown(f"{cls.__name__} is a tuple in only one of the releases")
        if withheld := [each for each in own if theirs.get(each) == WITHHELD_TYPE]:
            raise Unknown(f"{cls.__name__}.{withheld[0]} has a stored value, but the node's class lacks that field")
        stored = tuple(theirs if names is None else names)
        if issubclass(cls, tuple):
            if [*theirs] != [*own]:  # the items of a named tuple must be reordered, or left out
                is_known = own.keys() == theirs.keys() or (is_tolerant and own.keys() < theirs.keys())
                if not own or not is_known or stored:
                    raise Unknown(f"{cls.__name__} has other fields than {', '.join(theirs):.200}")
                positions = tuple([*own].index(each) if each in own else -1 for each in theirs)
                return Layout(cls, description.container, text, (), (), None, (), None, positions)
            own = theirs
        # Python finds interned names faster. It may never free them, so the bytes must not choose them.
        in_code = {stored_name(cls, each): sys.intern(each) for each in (*description.fields, *renames_of(cls))}
        # The writer's class may be a pydantic model, while the reader's is not.
        foreign_slots = {EXTRA, PRIVATE, FIELDS_SET}.intersection(stored).difference(description.slots)
        # Only the writer has the `unknown` fields, only the reader has the `missing` ones, and the `changed` have another type.
        unknown = {*theirs, *foreign_slots, *retired_of(cls).intersection(stored)} - own.keys()
        missing = [in_code[each] for each in own if each not in theirs and each not in stored]
        changed = [in_code[each] for each in own if theirs.get(each, own[each]) != own[each]]
        if lacking := [each for each in missing if each not in description.defaults]:
            raise Unknown(f"the field {cls.__name__}.{lacking[0]} is missing")
        if skipped := description.skipped.intersection(stored).difference(unknown):
            raise Unknown(f"{cls.__name__}.{min(skipped)} is not stored")
        ignored = {FIELDS_SET}
        # After a rename, an unknown field has the value of a missing one. The default would then hide the real value.
        if not missing or cls in in_state:
            ignored.update(unknown if is_tolerant else retired_of(cls))
        # As a setter, False skips the value. A text refuses the object unless the value is the writer's default.
        refusals = {each: False if each in ignored else f"field {cls.__name__}.{each:.80}" for each in unknown}
        names = tuple(in_code.get(each, each) for each in stored)
        setters = [
            refusals[each] if each in unknown else setter_of(description, in_code.get(each, each)) for each in stored
        ]
        adapt = None
        has_same_fields = [*theirs] == [*own]
        has_all_slots = set(names).issuperset(model_slots(cls))
        must_rename_fields_set = bool(renames_of(cls)) and FIELDS_SET in names
        is_alike = has_same_fields and has_all_slots and not must_rename_fields_set
        if unknown or changed or not is_alike or completion_of(cls):
            adapt = functools.partial(self._adapt, description, dict.fromkeys(unknown, "") | in_code, missing, changed)
        return Layout(cls, description.container, text, names, tuple(setters), None, resets_of(description), adapt)

    def _adapt(
        self, description: Description, in_code: Mapping[str, str], missing: list[str], changed: list[str], target: object,
        values: dict[str, Any],
    ) -> None:  # fmt: skip
        """Sets the attributes of an object that another release has written, or that needs more than its bytes."""
        cls = description.cls
        if description.validates:  # other classes are checked with the whole argument
            for name in changed:
                if name in values and not self._fits(cls, name, values[name]):
                    raise Unknown(f"the field {cls.__name__}.{name} cannot be {brief(values[name])}")
        if slots := model_slots(cls):  # a pydantic model also has its extras, and the set of the fields that were given
            extra = values.get(EXTRA)
            if not isinstance(extra, dict | None):  # a forged range could fill the memory
                raise Malformed("the extra fields of a model are not a dict")
            given = (
                {in_code.get(each, each) for each in set.copy(values[FIELDS_SET])}
                if FIELDS_SET in values
                else {*values}
            )
            values = dict.fromkeys(slots) | values | {FIELDS_SET: given & {*description.fields, *(extra or ())}}
        for name in missing:
            values[name] = self._default_for(cls, name)
        for name in dict.fromkeys([*description.fields, *values]):
            if name in values:
                set_attribute(target, name, setter_of(description, name), values[name])
        if (complete := completion_of(cls)) is not None:
            complete(target)

    def _default_for(self, cls: type, name: str) -> object:
        """Returns the value for a field that the writer's class lacks. The reader may change it, so it is a copy."""
        default = describe(cls).defaults[name]()
        return default if is_immutable(default) else copy.deepcopy(default)

    def _fits(self, cls: type, name: str, value: object) -> bool:
        try:
            self.encode_arguments(b"", (value,), None)  # only a tree of a limited depth is safe to check
        except Unstorable as error:
            raise Malformed(f"the field {cls.__name__}.{name} {error}") from None
        return self._fields[cls][name].violation(value) is None


class TolerantCodec(ClassCodec):
    """Reads the results of newer code, and ignores the fields that its classes lack.

    A class that has also lost a field may have renamed it, and is refused. The classes ``in_state`` keep their stored names.
    An ignored field may hold a class or an enum member that ``codec`` lacks. A stand-in replaces that value during decoding.
    """

    def __init__(self, codec: ClassCodec, in_state: Collection[type]) -> None:
        super().__init__(codec._names, codec._fields)
        self._codec, self._in_state = codec, in_state

    def decode_result(self, data: bytes, start: int = 0) -> Any:
        value = super().decode_result(data, start)
        try:
            self.encode_result(value)  # raises Undeclared if a stand-in would reach the caller
        except Undeclared as error:
            raise Unknown(stands_for(error.cls)) from None
        except Unstorable as error:
            raise Malformed(f"a value {error}") from None
        return value

    def class_named(self, name: bytes) -> type:
        try:
            return self._codec.class_named(name)
        except Unknown as error:
            return stand_in(str(error))

    def member_named(self, name: bytes, member: bytes) -> Any:
        try:
            return self._codec.member_named(name, member)
        except Unknown as error:
            return stand_in(str(error))()

    def layout_to_read(self, text: bytes) -> Layout:
        try:
            return self._codec._layout(text, is_tolerant=True, in_state=self._in_state)
        except Unknown as error:
            return _layout_of_stand_in(str(error), text)


class _Withholding(ClassCodec):
    """Writes results that list the ``withheld`` fields: the stored data have values for them, but the node's class lacks them.

    A newer reader that has such a field then refuses the object. Otherwise it would mistake its default for the stored value.
    """

    def __init__(self, codec: ClassCodec, withheld: frozenset[tuple[str, str]]) -> None:
        super().__init__(codec._names, codec._fields)
        self._withheld = sorted(withheld)

    def _types(self, cls: type) -> dict[str, int]:
        if issubclass(cls, tuple):  # a reader with more items refuses it anyway
            return super()._types(cls)
        withheld = {field: WITHHELD_TYPE for name, field in self._withheld if name == self._names[cls]}
        return super()._types(cls) | withheld


withholding: Final = functools.lru_cache(maxsize=64)(_Withholding)


class BareResults(ClassCodec):
    """Reads results without any class of the user. An object becomes a stand-in, and a member of an enum becomes a text."""

    def __init__(self) -> None:
        super().__init__(FROZEN_DICTS, {})

    def member_named(self, name: bytes, member: bytes) -> Any:
        return f"{name.decode()}.{member.decode()}"

    def layout_to_read(self, text: bytes) -> Layout:
        name = read_layout(text).name
        return super().layout_to_read(text) if name in self.by_name else _layout_of_stand_in(name, text)


def _layout_of_stand_in(title: str, text: bytes) -> Layout:
    _, theirs, names, base = read_layout(text)
    cls = stand_in(title, base)
    if names is None:
        names = (*theirs,)
    return Layout(cls, describe(cls).container, text, names, (True,) * len(names), None, ())


@cached
def stand_in(text: str, base: str = "") -> type:
    """Returns a class in the place of one that the reader lacks. ``base`` names its built-in container."""
    bases = tuple(each for each in CONTAINERS if each.__name__ == base and each not in FROZEN_DICTS)
    return type("StandIn", bases, {"__stands_for__": text, "__hash__": object.__hash__, "__eq__": object.__eq__})


def stands_for(value: object) -> str:
    """Returns the text of a stand-in, and an empty text for any other class or object."""
    return str(getattr(value if isinstance(value, type) else type(value), "__stands_for__", ""))


@cached
def completion_of(cls: Any) -> Callable[[Any], None] | None:
    """Returns the function that a reader must call with each new object of a class, if any."""
    allows_extras = EXTRA in model_slots(cls) and cls.model_config.get("extra") == "allow"
    if allows_extras or (PRIVATE in model_slots(cls) and cls.__private_attributes__):
        return functools.partial(_complete_model, allows_extras, private_defaults(cls))
    return None


def _complete_model(allows_extras: bool, defaults: Mapping[str, Callable[[], object]], model: Any) -> None:
    """Gives a pydantic model the private attributes and the extras that the writer's release has lacked."""
    for slot, is_used in (EXTRA, allows_extras), (PRIVATE, model.__private_attributes__):
        if is_used and getattr(model, slot) is None:
            object.__setattr__(model, slot, {})
    for name, make in defaults.items():
        if name not in dict.keys(private := getattr(model, PRIVATE)):
            private[name] = make()


def resets_of(description: Description) -> tuple[str, ...]:
    """Returns the attribute in which attrs keeps the hash, if any. attrs recomputes the hash if the attribute is None."""
    cls = description.cls
    hashing = getattr(getattr(cls, "__attrs_props__", None), "hashability", None)
    return (
        (_ATTRS_HASH,) if _ATTRS_HASH in description.slots or getattr(hashing, "name", "") == "HASHABLE_CACHED" else ()
    )
