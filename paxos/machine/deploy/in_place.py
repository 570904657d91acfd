"""Moves a state to code with the same types, mostly without copying. The result equals that of :func:`convert` (rule 46).

An object changes its class in place if only the state refers to it and a conversion would neither add nor remove attributes. All
other objects (the *rest*), such as enum members and module constants, are copied by encoding and decoding them.
"""

from __future__ import annotations

import inspect
import io
from collections import deque
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from paxos.machine.codec._objects import attributes
from paxos.machine.codec._owned import Owned, can_become
from paxos.machine.codec.class_codec import ClassCodec, resets_of, setter_of
from paxos.machine.codec.classes import FIELDS_SET, describe, type_name
from paxos.machine.codec.errors import Malformed, Unstorable
from paxos.machine.deploy.conversion import surprise
from paxos.machine.deploy.old_state import OldReader, can_hold, fill
from paxos.machine.deploy.old_tables import stays
from paxos.machine.deploy.schema import IN_ATTRIBUTES, STORAGE, Schema, schema_of
from paxos.machine.deploy.schema_changes import Changes
from paxos.machine.state import StateSpec
from paxos.machine.tables.stored import pinned, stores_in, tables_in

#: The prefixes of the schema keys that describe the state.
_TYPES: Final = ("attribute ", "class ", "subclass ", "alias ", "note/", STORAGE)


def plan(
    root: object, old: object, before: StateSpec, machine: object, after: StateSpec, limit: float
) -> Callable[[], None] | None:
    """Returns a function that moves the state from ``old`` to the new ``machine``. Nothing changes until it is called.

    Returns None if the state needs :func:`convert`, or if over ``limit`` bytes need copying. ``root`` is the user's object.
    """
    schema = schema_of(before)
    changes, initial = Changes(schema, after), attributes(machine)
    if not _keeps_types(schema, after) or changes.changed or changes.obstacles:
        return None
    tables = pinned(old)
    if not all(stays(name, each, machine, changes) for name, each in tables.items()):
        return None
    stores = stores_in(machine)
    if any(len(each.indexes_for(stores[name])) < len(stores[name].specs) for name, each in tables.items()):
        return None  # a new index takes time, and may refuse the rows
    if tables_in(machine) and not tables:
        return None  # the class gets its first table or becomes transactional, so `convert` must check the attributes
    reader = OldReader(changes, after, fill)
    try:
        owned = Owned(
            [value for name, value in attributes(old).items() if name != FIELDS_SET],
            [],
            cache(partial(_class_for, before, changes)),
        )
        new = dict(zip(owned.rest, _copies([*owned.rest.values()], before, reader, limit), strict=True))
    except (Unstorable, Malformed):
        return None  # `convert` repairs the value, or raises the error with its location
    stored = attributes(old)
    data = reader.defaults(changes.old[""]) | stored
    carried = {*initial, *stored, *reader.other_defaults(changes.old[""], type(machine))}
    if reader.stand_ins or any(surprise(changes, type(machine), name, data[name], initial.get(name)) for name in data):
        return None

    def move() -> None:
        owned.change(new)
        fill(machine, {name: new.get(id(value), value) for name, value in data.items() if name in carried})
        for name, each in tables.items():
            each.give_to(stores[name])
        before.clear(old)

    return move


def _keeps_types(schema: Schema, after: StateSpec) -> bool:
    types = {(key, text) for key, text in schema.items() if key.startswith(_TYPES) and "/initial " not in key}
    return schema[STORAGE] == IN_ATTRIBUTES and types <= schema_of(after).items()


def _class_for(before: StateSpec, changes: Changes, kind: type, names: tuple[str, ...]) -> type | None:
    """Returns the new class for an object with these names in its ``__dict__``, or None if the object must be copied."""
    new: Any = changes.new.get(type_name(kind))
    if new is None or not before.codec.name_of(kind, kind) or hasattr(kind, "__del__") or hasattr(new, "__del__"):
        return None
    was, now = describe(kind), describe(new)
    names = (*was.slots, *names)
    if now.container is not None and not issubclass(new, dict | list | tuple | deque):
        return None
    has_fields = now.fields.keys() <= {*names} and [*was.fields] == [*now.fields]
    is_complete = not names if issubclass(new, tuple) else has_fields
    gets_more = FIELDS_SET in names and (new.__private_attributes__ or new.model_config.get("extra") == "allow")
    has_cache = resets_of(now) or was.skipped.intersection(names)
    if not is_complete or gets_more or has_cache or not all(_is_ordinary(new, name) for name in names):
        return None
    return new if new is kind or can_become(kind, new, was.container) else None


def _is_ordinary(kind: type, name: object) -> bool:
    """Whether a class stores an attribute, and no property hides it."""
    if type(name) is not str or not can_hold(kind, name):
        return False
    setter = setter_of(describe(kind), name)
    return setter is None or setter is inspect.getattr_static(kind, name)


def _copies(values: list[object], before: StateSpec, reader: OldReader, limit: float) -> list[object]:
    written = io.BytesIO()

    def write(piece: bytes) -> None:
        written.write(piece)
        if written.tell() > limit:
            raise Unstorable(values, "is too large")

    # Leave out the state machine's class: a reference to the machine would also copy the objects that change in place.
    codec = ClassCodec([each for each in before.stored.classes if each is not before.rules.owner], before.stored.fields)
    codec.write_state(values, write)
    return list(reader.decode_result(written.getvalue()))
