"""The schema of a state machine: its commands, parameters, results, events and state, down to the fields of nested types.

Queries and declared exceptions are no part of it, because neither the log nor a checkpoint depends on them.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from typing import Final

import typing_extensions

from paxos.codec.annotations import Annotations
from paxos.codec.caching import cached
from paxos.codec.classes import describe, is_foreign, type_name
from paxos.codec.table import names_for
from paxos.codec.texts import exact
from paxos.machine.changes import notes
from paxos.machine.inspection import known_versions
from paxos.machine.replicated import states_of
from paxos.machine.state import State
from paxos.machine.statemachine import StateMachine

__all__ = ["Schema", "differences", "schemas_of"]

#: The type of each place, as text. It is the same on every Python. A place is a noun and a name, such as ``class Order``.
#: A part of a place follows after ``_PART``, as in ``class Order/field note``.
Schema = Mapping[str, str]

_PART: Final = "/"
_ORDER: Final = "order of the fields"
_UNANNOTATED: Final = "not annotated"


def schemas_of(machine: StateMachine) -> Mapping[int, Schema]:
    """Returns the schema of each version that a state machine knows. A state machine for bytes has no schemas."""
    if machine.commands_of is None:
        return {}
    return _schemas(*states_of(getattr(machine, "__wrapped__", machine)))  # the simulator wraps state machines


@cached
def _schemas(*states: State) -> dict[int, Schema]:
    lowest = known_versions(states[0].rules.owner)[0]
    found = [(state.rules.versions, dict(_places(state))) for state in states[::-1]]
    return {version: schema for versions, schema in found for version in versions if version >= lowest}


def _places(state: State) -> Iterator[tuple[str, str]]:
    rules = state.rules
    # A value in the class body is in no checkpoint until a command assigns the attribute. So another one changes the state.
    yield from (
        (f"attribute {name}", shape.text + _default(rules.owner, name)) for name, shape in rules.attributes.items()
    )
    yield from ((f"attribute {name}", _UNANNOTATED) for name in state.unannotated)
    for name, method in rules.commands.methods.items():
        yield f"command {name}", f"a command that returns {method.signature.result.text}"
        for each in method.signature.parameters.values():
            default = "" if each.required else f" = {exact(each.default)}"
            yield f"command {name}{_PART}parameter {each.name}", each.shape.text + default
    yield from ((f"event {shape.text}", "an event") for shape in rules.events.values())
    yield from ((f"alias {name}", text) for name, text in state.logged.aliases.items())
    for kind, name in names_for({**state.logged.classes, **state.logged.fields}).items():
        yield from _class_places(f"class {name}", kind, state.logged)
    for kind in state.stored.classes:
        if kind not in state.logged.classes:
            yield from _class_places(f"subclass {type_name(kind)}", kind, state.stored)
    yield from notes(state)


def _class_places(place: str, kind: type, annotations: Annotations) -> Iterator[tuple[str, str]]:
    if is_foreign(kind):
        yield place, "a class of a library"
    elif issubclass(kind, enum.Enum):
        yield place, "an enum of flags" if issubclass(kind, enum.Flag) else "an enum"
        yield from ((f"{place}{_PART}member {name}", exact(each._value_)) for name, each in kind.__members__.items())
    else:
        description = None if typing_extensions.is_typeddict(kind) else describe(kind)
        bases = sorted(
            type_name(base) for base in kind.__mro__[1:] if base in annotations.classes and not is_foreign(base)
        )
        derived = "".join(f", derived from {name}" for name in bases if name != type_name(kind))
        yield place, "a TypedDict" if description is None else description.style + derived
        if description is not None and not issubclass(kind, tuple) and len(annotations.fields[kind]) > 1:
            # The order shows in the bytes of a result, and so in the checksums that nodes compare.
            yield f"{place}{_PART}{_ORDER}", ", ".join(annotations.fields[kind])
        for name, shape in annotations.fields[kind].items():
            yield f"{place}{_PART}field {name}", shape.text + ("" if description is None else _default(kind, name))


def _default(kind: type, name: str) -> str:
    defaults = describe(kind).defaults
    return f" = {exact(defaults[name]())}" if name in defaults else ""


def differences(stored: Schema, own: Schema) -> list[str]:
    """Returns a sentence for each place in which the code differs from a stored schema. No sentence: the code fits.

    Two differences do not count. The code may annotate an attribute that had no annotation, with any classes. And a subclass
    that no annotation names may come and go, because it may have nothing to do with the state.
    """
    annotated = {place for place, text in stored.items() if text == _UNANNOTATED != own.get(place, text)}
    found = []
    for place in dict.fromkeys([*stored, *own]):
        whole, _, part = place.partition(_PART)
        noun = whole.partition(" ")[0]
        on_both_sides = whole in stored and whole in own
        is_new_type = annotated and noun in ("class", "alias") and whole not in stored
        if stored.get(place) == own.get(place) or place in annotated or is_new_type:
            continue
        if part == _ORDER and {*stored.get(place, "").split(", ")} != {*own.get(place, "").split(", ")}:
            continue  # other sentences name these fields
        if on_both_sides or not (part or noun == "subclass"):
            found.append(_sentence(whole, part, stored.get(place), own.get(place)))
    return found


def _sentence(whole: str, part: str, stored: str | None, own: str | None) -> str:
    noun, _, name = part.partition(" ")
    if noun in ("field", "member"):
        place = f"the {noun} {whole.partition(' ')[2]}.{name}"
    else:
        place = f"the {part} of the {whole}" if part else f"the {whole}"
    if stored is None:
        return f"{place} is new in this code ({own})"
    if own is None:
        return f"{place} is missing in this code ({stored})"
    return f"{place} is `{own}` in this code, but was `{stored}`"
