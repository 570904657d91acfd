"""Reads the state of old code with the classes of new code.

A field that the conversion must set holds an :class:`Unset`. An object whose class does not convert becomes a record.
"""

from __future__ import annotations

import collections
import copy
import enum
import functools
import operator
from collections.abc import Callable, Hashable
from typing import Any, Final, NoReturn, TypeVar, cast

from paxos.machine.codec._objects import attributes
from paxos.machine.codec._values import Layout, set_attribute
from paxos.machine.codec.class_codec import ClassCodec, read_layout, resets_of, setter_of
from paxos.machine.codec.classes import FIELDS_SET, describe, is_foreign, type_name
from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.ordered_set import FrozenOrderedSet, OrderedSet
from paxos.machine.codec.texts import exact
from paxos.machine.deploy.schema_changes import MODEL, Changes, OldClass, defaults_of, literal
from paxos.machine.deploy.steps import full_name
from paxos.machine.inspection import of_library
from paxos.machine.state import StateSpec

T = TypeVar("T")

_EXTRA: Final = "__pydantic_extra__"
_PRIVATE: Final = "__pydantic_private__"
#: Prefixes the name of a class whose objects a conversion has written. They must not be converted a second time.
_READY = "="


class NoData:
    """A placeholder for a value that cannot be stored, such as a function or an open file."""


class Unset:
    """Fills a field that a conversion must set. A missing attribute would not do: the default of its class would show."""

    def __init__(self, name: str) -> None:
        self._paxos_name = name

    def __repr__(self) -> str:
        return "<unset>"

    def _refuse(self, *_: object) -> NoReturn:
        raise TypeError(
            f"{self._paxos_name} is unset, because it does not convert by itself. Assign it before you read it. A conversion "
            "finds the stored value in `old`, and a reverse finds it in `self`"
        )

    def __getattr__(self, name: str) -> object:
        if name.startswith(("__", "_paxos")):  # copy and others look for optional methods
            raise AttributeError(name)
        self._refuse()

    __hash__ = object.__hash__
    __bool__ = __str__ = __format__ = __index__ = __round__ = __neg__ = __abs__ = __eq__ = __lt__ = __le__ = _refuse
    __gt__ = __ge__ = __len__ = __iter__ = __contains__ = __getitem__ = __setitem__ = __delitem__ = _refuse
    __add__ = __sub__ = __mul__ = __truediv__ = __floordiv__ = __mod__ = __or__ = _refuse
    __radd__ = __rsub__ = __rmul__ = __rtruediv__ = __rfloordiv__ = __rmod__ = __ror__ = _refuse


class OldWriter(ClassCodec):
    """Writes any state, even one that no checkpoint can hold, because only new code can repair that state."""

    def __init__(self, state: StateSpec) -> None:
        super().__init__(state.stored.classes, state.stored.fields, state.rules.owner)
        #: The classes that the state holds, although no annotation names them.
        self.undeclared: list[type] = []

    def name_of(self, kind: type, value: object) -> bytes:
        if kind not in self._names and self._classes.setdefault(type_name(kind), kind) is kind:
            self._names[kind] = type_name(kind)
            self.undeclared.append(kind)
        return super().name_of(kind, value)

    def pieces(self, machine: object) -> list[bytes]:
        """Returns the bytes of a state."""
        found: list[bytes] = []
        try:
            self.write_state(machine, found.append)
        except Unstorable:
            found.clear()
            self.write_state(machine, found.append, _storable)
        return found


def _storable(value: object) -> object:
    if isinstance(value, set | frozenset):
        return OrderedSet(value) if isinstance(value, set) else FrozenOrderedSet(value)
    try:
        attributes(value)
    except Unstorable:
        return NoData()
    return value


class _Record:
    """The data of an old object, without its methods."""

    def __getattr__(self, name: str) -> object:
        if name in (
            "__pydantic_decorators__",
            "__pydantic_validator__",
        ):  # isinstance() of older pydantic looks for these
            return getattr(self.__class__, name)
        for holder in () if name.startswith("__") else (_EXTRA, _PRIVATE):
            if name in (values := getattr(self, holder, None) or {}):
                return values[name]
        raise AttributeError(
            f"the old {type(self).__name__} has no attribute {name}. It has only its stored data, and no methods or constants"
        )


def is_users(kind: type) -> bool:
    """Whether the user has written a class, or the class that it stands for."""
    return issubclass(kind, _Record) or not (is_foreign(kind) or of_library(kind))


class _Value(_Record):
    """The record of a frozen object. It is hashable, because the object may be a dict key."""

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash(frozenset(each for each in vars(self).values() if isinstance(each, Hashable)))


def can_hold(kind: type, name: str) -> bool:
    """Whether the objects of a class can store an attribute."""
    description = describe(kind)
    return name not in description.skipped and (name in description.slots or kind.__dictoffset__ != 0)


@functools.lru_cache(4096)
def _setter(kind: Any, name: str) -> object:
    return setter_of(describe(kind), name)


def fill(target: Any, values: dict[str, Any]) -> None:
    """Sets attributes without calling code of the class. A pydantic model also gets its new private attributes."""
    kind: Any = type(target)
    if FIELDS_SET in values:
        if kind.model_config.get("extra") == "allow" and values.get(_EXTRA) is None:
            values[_EXTRA] = {}
        for name in kind.__private_attributes__:
            if values.get(_PRIVATE) is None:
                values[_PRIVATE] = {}
            if name not in values[_PRIVATE] and name in defaults_of(kind):
                values[_PRIVATE][name] = defaults_of(kind)[name]()
    for name, value in values.items():
        set_attribute(target, name, _setter(kind, name), value)


def replace(row: T, /, **fields: object) -> T:
    """Returns a shallow copy of an object with other values in some fields. A conversion changes a frozen row with it.

    Unlike ``dataclasses.replace``, it calls no constructor and no validator, so these cannot change the other fields. It takes
    dataclasses, named tuples, plain classes, and those of attrs, msgspec and pydantic. Any thread may call it.

    :raises TypeError: the class has no such field.
    """
    kind: Any = type(row)
    description, items = describe(kind), getattr(kind, "_fields", ())
    if unknown := fields.keys() - {*description.fields, *attributes(row), *items}:
        raise TypeError(f"{kind.__name__} has no field {min(unknown)}")
    if isinstance(row, tuple):
        return cast("T", tuple.__new__(kind, map(fields.get, items, row)))
    fill(made := copy.copy(row), fields | dict.fromkeys(resets_of(description)))
    getattr(made, FIELDS_SET, set[str]()).update(fields)
    for name in description.cached:
        getattr(made, "__dict__", {}).pop(name, None)
    return made


def _is_default(old: OldClass, name: str, value: object) -> bool:
    return exact(value) == old.defaults.get(name)


def _fill_record(record: object, values: dict[str, Any]) -> None:
    del values[FIELDS_SET]  # so vars() of the record has just the fields
    fill(record, values)


class OldReader(ClassCodec):
    """Reads one old state. ``take`` is called with the new state machine and the stored attributes of the old one.

    It also writes the unfinished rows of a conversion, whatever they hold, so that these can share a table with old rows.

    For a reverse, ``newer`` describes the state that is read. Its objects keep their classes where they can, because the reverse
    compares them with the classes of its own code. The reader from :meth:`final` converts those objects afterwards.
    """

    def __init__(
        self,
        changes: Changes,
        after: StateSpec,
        take: Callable[[Any, dict[str, Any]], None],
        stand_ins: dict[type, str] | None = None,
        newer: StateSpec | None = None,
    ) -> None:
        super().__init__(
            after.stored.classes, {**(newer or after).stored.fields, **after.stored.fields}, after.rules.owner
        )
        self._classes |= {_READY + name: kind for name, kind in self._classes.items()}
        self._names = {kind: name and _READY + name for kind, name in self._names.items()}
        self._changes, self._after, self._new, self._take = changes, after, after.codec, take
        self._newer = newer and newer.codec
        self._own = {type_name(kind): kind for kind in newer.stored.classes if kind not in self._names} if newer else {}
        self._names |= {kind: name for name, kind in self._own.items()}
        #: The dropped attributes and fields that held a non-default value.
        self.lost: set[str] = set()
        #: Placeholders for old classes and enum members that do not convert, with the reason. The new state must hold none.
        self.stand_ins = {} if stand_ins is None else stand_ins
        self._records: dict[str, type] = {}
        self._members: dict[tuple[bytes, bytes], enum.Enum] = {}

    def final(self) -> OldReader:
        """Returns a reader that gives the classes of the receiving code to all that this one has written."""
        made = OldReader(self._changes, self._after, fill, self.stand_ins)
        made._classes, made.lost = self._classes, self.lost
        return made

    def name_of(self, kind: type, value: object) -> bytes:
        if kind not in self._names:
            name = self._names[kind] = f"{_READY}{len(self._names)}"
            self._classes[name] = kind
        return super().name_of(kind, value)

    def defaults(self, old: OldClass) -> dict[str, object]:
        """Returns the class-level defaults of an old class. An object stores such an attribute only once it is assigned."""
        found = {name: value for name, text in old.defaults.items() if (value := literal(text)) is not ...}
        return found | {name: self.decode_arguments(data, 0, (None,))[0] for name, data in old.encoded.items()}

    def other_defaults(self, old: OldClass, kind: type) -> dict[str, object]:
        """Returns the :meth:`defaults` that the body of the new class does not have."""
        found = self.defaults(old)
        same = [name for name, make in describe(kind).defaults.items() if exact(make()) == old.defaults.get(name)]
        return {
            name: found[name] for name in found if name not in same or name in (*describe(kind).slots, *old.renamed)
        }

    def moved(self, name: str, values: dict[str, Any]) -> dict[str, Any]:
        """Renames, drops and unsets the values of an object of the old class ``name``."""
        old = self._changes.old[name]
        for field in old.dropped.intersection(values):
            if (where := full_name(name, field)) not in self.lost and not _is_default(old, field, values[field]):
                self.lost.add(where)
        if FIELDS_SET in values:
            values[FIELDS_SET] = {*old.moved(dict.fromkeys(values[FIELDS_SET]))}
        return old.moved(values) | {each: Unset(full_name(name, each)) for each in sorted(old.unset)}

    def record(self, name: str, title: str, fields: tuple[str, ...] = ()) -> type:
        """Returns the class of the records for an old class. ``fields`` are those of a named tuple."""
        if name not in self._records:
            old = self._changes.old[name]
            base = collections.namedtuple("Old", fields, rename=True) if fields else old.container
            bases = (_Value if old.by_value else _Record, *([base] if base else []))
            body: dict[str, object] = {"__slots__": (_EXTRA, _PRIVATE)} if old.style.startswith(MODEL) else {}
            if name and self._changes.has_fields(name):  # isinstance() must not depend on what else a release changes
                kind = self._changes.new[name]
                body["__class__"] = property(lambda _: kind)
            self._records[name] = type(title, bases, body | self.defaults(old))
        return self._records[name]

    def _stand_in(self, kind: type, name: str, why: str = "") -> type:
        if name == NoData.__name__:
            why = "it is not data, but a function or the like"
        elif name not in self._classes:
            why = f"no annotation of the new code names the class {name}"
        self.stand_ins[kind] = why or self._changes.changed.get(name, "")
        return kind

    # -- the compiled reader calls these methods

    def class_named(self, name: bytes) -> type:
        text = name.decode()
        # Substitute ordered sets: a factory of built-in sets would again produce a state that no checkpoint can hold.
        kind = {"set": OrderedSet, "frozenset": FrozenOrderedSet}.get(text) or self._classes.get(text)
        return kind or self._stand_in(type(text, (_Record,), {}), text)

    def member_named(self, name: bytes, member: bytes) -> enum.Enum:
        if name.startswith(_READY.encode()):
            return super().member_named(name, member)
        if self._newer and name.decode() in self._own:
            return self._newer.member_named(name, member)
        if (name, member) not in self._members:
            is_of_library = is_foreign(self._classes.get(name.decode(), NoData))
            self._members[name, member] = (
                self._new.member_named(name, member) if is_of_library else self._member(name.decode(), member.decode())
            )
        return self._members[name, member]

    def _member(self, name: str, member: str) -> Any:
        kind: Any = self._classes.get(name)
        old, members = self._changes.old[name], getattr(kind, "__members__", {})
        value = literal(old.members.get(member, ""))
        if old.style == "an enum of flags":  # flags are stored as bits, and auto() may have renumbered them
            value = int(member, 16)
            bits = {each: bit for each, text in old.members.items() if (bit := literal(text)) is not ...}
            if (
                members
                and issubclass(kind, enum.Flag)
                and bits.items() <= {each: members[each].value for each in members}.items()
            ):
                return kind(value)
            names = [each for each, bit in bits.items() if bit.bit_count() == 1 and bit & value]
            if (
                members
                and issubclass(kind, enum.Flag)
                and {*names} <= {*members}
                and sum({bits[each] for each in names}) == value
            ):
                return functools.reduce(operator.or_, [members[each] for each in names], kind(0))
            member = "|".join(names) or member
        elif member in members:
            return members[member]
        # Mix in int or str: members of the old IntEnum or StrEnum compared equal to their values.
        made: Any = cast("Any", enum.Enum)(
            name, {member: value}, type=type(value) if type(value) in (int, str) else None
        )
        self._stand_in(made, name, f"{name}.{member} is gone")
        return made[member]

    def layout_to_read(self, text: bytes) -> Layout:
        name, theirs, stored, _ = read_layout(text)
        if name.startswith(_READY):
            return super().layout_to_read(text)
        names = (*theirs,) if stored is None else stored
        kind, old = self._classes.get(name), self._changes.old[name]
        if kind is not None and kind is self._root:
            return Layout(kind, None, text, names, (None,) * len(names), None, (), self._take)
        if kind is not None and is_foreign(kind):
            return self._new.layout_to_read(text)
        if self._newer and name in self._own and not (old.renamed or old.unset):
            return self._newer.layout_to_read(text)
        why = self._changes.changed.get(name, "")
        if kind is not None and not why:
            needed = old.moved(dict.fromkeys(names))
            why = next((f"{name} cannot store {each}" for each in needed if not can_hold(kind, each)), "")
            if taken := {*old.renamed.values()}.intersection(names) - old.renamed.keys() - old.dropped:
                why = f"a rename would overwrite {name}.{min(taken)}"
            if not why:
                return self._converted(kind, old, text, names, (*theirs,))
        kind = self._stand_in(self.record(name, name, (*theirs,) if old.container is tuple else ()), name, why)
        setters = tuple(_setter(kind, each) for each in names)
        return Layout(
            kind,
            describe(kind).container,
            text,
            names,
            setters,
            None,
            (),
            _fill_record if FIELDS_SET in names else None,
        )

    def _converted(
        self, kind: Any, old: OldClass, text: bytes, names: tuple[str, ...], theirs: tuple[str, ...]
    ) -> Layout:
        description, name = describe(kind), type_name(kind)
        moves = old.dropped or old.renamed or old.unset
        setters = tuple(None if moves and old.container is not tuple else _setter(kind, each) for each in names)
        layout = functools.partial(
            Layout, kind, description.container, text, names, setters, None, resets_of(description)
        )
        if issubclass(kind, tuple):
            is_same = getattr(kind, "_fields", ()) == theirs and not moves
            return layout() if is_same else layout(None, *self._items_of(kind, theirs))
        had = {*old.moved(dict.fromkeys([*old.fields, *names])), *old.unset}
        new = {each: defaults_of(kind)[each] for each in description.fields if each not in had}
        kept = {each: value for each, value in self.other_defaults(old, kind).items() if each not in names}
        has_more = FIELDS_SET in names and (kind.__private_attributes__ or kind.model_config.get("extra") == "allow")
        if not (new or kept or has_more or moves) and theirs == (*description.fields,):
            return layout()  # fast path: no Python code runs per object
        present = [*old.moved(dict.fromkeys([*names, *kept])), *new, *sorted(old.unset)]
        order = [each for each in dict.fromkeys([*description.fields, *present]) if each in present]

        def adapt(target: object, values: dict[str, Any]) -> None:
            values = self.moved(name, values | kept) if moves else values | kept
            extras: Any = values.get(_EXTRA) or {}  # a pydantic model may have had a new field as an extra
            for each, make in new.items():
                values[each] = extras.pop(each) if each in extras else make()
            fill(target, {each: values[each] for each in order})

        return layout(adapt)

    def _items_of(self, kind: Any, theirs: tuple[str, ...]) -> tuple[tuple[int, ...], Callable[[object], list[object]]]:
        """Returns ``positions`` and ``blank`` for the layout of a named tuple."""
        old = self._changes.old[name := type_name(kind)]
        kept = {was: now for now, was in old.moved({each: each for each in theirs}).items() if now not in old.unset}
        self.lost |= {full_name(name, each) for each in old.dropped}  # the reader skips these items unseen

        def item(filler: object, field: str) -> object:
            if field in old.unset:
                return Unset(full_name(name, field))
            return filler if field in kept.values() else defaults_of(kind)[field]()

        positions = tuple(kind._fields.index(kept[each]) if each in kept else -1 for each in theirs)
        return positions, lambda filler: [item(filler, each) for each in kind._fields]
