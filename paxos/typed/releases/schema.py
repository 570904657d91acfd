"""The schema of a state machine: its commands, events and state, down to nested fields, and the checksums of its code.

Queries are not part of it, because neither the log nor a checkpoint depends on them.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec
import typing_extensions

from paxos.errors import SchemaDiffers, kind_title
from paxos.group.system.kind_classes import KindClasses, other_machines
from paxos.machine.inspection import annotated_names, of_library
from paxos.machine.statemachine import StateMachine
from paxos.typed.codec.annotations import Annotations
from paxos.typed.codec.caching import cached
from paxos.typed.codec.class_codec import names_for
from paxos.typed.codec.classes import describe, is_foreign, type_name
from paxos.typed.codec.texts import exact
from paxos.typed.declarations import rules_of
from paxos.typed.state import StateSpec
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.declared import indexes_of
from paxos.typed.tables.names import FIELD, Names, names_of, union_of

#: Maps each key to a type, as text. It is the same on every Python. A key is a noun and a name, such as ``class Order``.
#: A key for a part adds ``_PART`` and the part's name, as in ``class Order/field note``.

#: The keys of the checksums of the user's code, and of the entries that the user has declared.
CODE, _LAYOUT = "code", "layout"
#: The key of the stored names, by which the next release is judged.
_NAMES: Final = "names"
_PART: Final = "/"
_ORDER: Final = "order of the fields"


GUIDE: Final = "docs/how-to/change-your-code.md"


class Schema:
    """Describes the classes ``owners`` of the state machines of a kind, by their ids."""

    def __init__(self, owners: Mapping[int, type]) -> None:
        self.owners = owners
        self.machines = tuple(owners)
        #: The names of the classes, for messages.
        self.title = " and ".join(owner.__name__ for owner in owners.values())
        self.description = encode_names({id_: names_of(owner) for id_, owner in owners.items()})
        text = msgspec.json.encode([self.description, *map(declarations_of, owners.values())], order="sorted")
        self.checksum = hashlib.blake2b(text, digest_size=16).hexdigest()
        self._warned: set[str] = set()

    def judge(self, kind: str, known: KindClasses, *, lone: bool = False) -> str:
        """Returns the kind's union with this new class. Raises SchemaDiffers. A developer's ``lone`` node may lack names."""
        if not known.revision:
            return self.description
        if (refusal := other_machines(kind, known, self.machines)) is not None:
            raise refusal
        union, usual = decode_names(known.union), known.usual()
        try:
            for id_, owner in self.owners.items():
                Changes(union[id_], owner).check_types()
                if usual is not None:
                    Changes(decode_names(usual.description)[id_], owner).check_release()
        except TypeError as error:
            raise SchemaDiffers(
                f"{self.title} does not fit the earlier classes of {kind_title(kind)}, so nothing was changed (see {GUIDE}): "
                f"{error}"
            ) from None
        return encode_names({id_: union_of(union[id_], names_of(owner)) for id_, owner in self.owners.items()})


def class_of(machines: Mapping[int, StateMachine]) -> Schema | None:
    """Returns the schema of these state machines, or None if none has a typed class."""
    owners = tuple((id_, owner) for id_ in sorted(machines) if (owner := machines[id_].commands_of) is not None)
    return _schema_of(owners) if owners else None


@cached
def _schema_of(owners: tuple[tuple[int, type], ...]) -> Schema:
    return Schema(dict(owners))


def encode_names(names: Mapping[int, Names]) -> str:
    """Returns the description of a class or of a union. ``names`` are by the id of the state machine."""
    return msgspec.json.encode(names).decode()


def decode_names(description: str) -> dict[int, Names]:
    """Undoes :func:`encode_names`."""
    return msgspec.json.decode(description, type=dict[int, Names])


def declarations_of(owner: type) -> dict[str, str]:
    """Returns a text for each declaration of a class, under a key such as ``class Order/field note``."""
    rules = rules_of(owner)
    found = {f"attribute {name}": shape.text + _default(owner, name) for name, shape in rules.attributes.items()}
    for index in indexes_of(owner):
        unique = ", unique" if index.unique else ""
        found[f"index {index.name}"] = f"{index.table} by {', '.join(index.fields)}{unique}"
    for noun, calls in ("command", rules.commands), ("query", rules.queries):
        for name, method in calls.methods.items():
            found[f"{noun} {name}"] = f"a {noun} that returns {method.signature.result.text}"
            for each in method.signature.parameters.values():
                default = "" if each.required else f" = {exact(each.default)}"
                found[f"{noun} {name}/parameter {each.name}"] = each.shape.text + default
    found |= {f"event {shape.text}": "an event" for shape in rules.events.values()}
    for annotations in rules.asked, rules.stored:
        found |= {f"alias {name}": text for name, text in annotations.aliases.items()}
        for kind in {**annotations.classes, **annotations.fields}:
            found.update(_class_entries(f"class {type_name(kind)}", kind, annotations))
    return found


@cached
def schema_of(state: StateSpec) -> Schema:
    """Returns the schema of the class that has this state."""

    owner: Any = state.rules.owner
    entries, apart = dict(_entries(state)), set(_library_keys(state))
    recipes = [base.__name__ for base in owner.__mro__ if of_library(base) and _is_named_base(base, owner)]
    entries["bases"] = ", ".join(recipes)
    # The layout checksum omits subclasses that no annotation names, because they may be unrelated to the state.
    own = {
        key: text
        for key, text in entries.items()
        if key.partition(_PART)[0] not in apart and not key.startswith("subclass ")
    }
    layout = hashlib.blake2b(msgspec.json.encode(own, order="sorted"), digest_size=8).hexdigest()
    return entries | {CODE: layout, _NAMES: msgspec.json.encode(names_of(owner)).decode(), _LAYOUT: layout}


def identity(schema: Schema) -> tuple[str, str]:
    """Returns the checksums that identify a version of a class. A new release of this library does not change them."""
    return schema[CODE], schema[_LAYOUT]


def check_release(stored: Schema, after: StateSpec) -> None:
    """Raises TypeError if the schemas alone show that a class cannot follow a stored one."""
    Changes(msgspec.json.decode(stored[_NAMES], type=Names), after.rules.owner).check_release()


def stored_names(schema: Schema) -> set[str]:
    """Returns the attributes, tables and fields of a state, such as ``orders`` and ``Order.price``."""
    classes = msgspec.json.decode(schema[_NAMES], type=Names).items()
    return {f"{kind}.{name}".lstrip(".") for kind, each in classes if each.in_state for name in each.parts}


def _is_named_base(base: type, owner: type) -> bool:
    """Whether the user's code names this library class directly. Indirect bases may change with a release of the library."""
    return issubclass(base, StateMachine) and (
        base is owner or any(base in each.__bases__ for each in owner.__mro__ if not of_library(each))
    )


def _library_keys(state: StateSpec) -> Iterator[str]:
    """Yields the schema keys that a recipe declares. The library tracks changes to them with its own ``versions``."""
    for base in filter(of_library, state.rules.owner.__mro__):
        yield from (f"attribute {name}" for name in annotated_names(base))
        yield from (f"{noun} {name}" for name in vars(base) for noun in ("command", "index"))
    for kind in filter(of_library, state.logged.classes):
        yield from (f"class {type_name(kind)}", f"event {type_name(kind)}")


def _entries(state: StateSpec) -> Iterator[tuple[str, str]]:
    rules = state.rules
    yield from (
        (f"attribute {name}", shape.text + _default(rules.owner, name)) for name, shape in rules.attributes.items()
    )
    for index in indexes_of(rules.owner):
        yield f"index {index.name}", f"{index.table} by {', '.join(index.fields)}" + ", unique" * index.unique
    for name, method in rules.commands.methods.items():
        yield f"command {name}", f"a command that returns {method.signature.result.text}"
        for each in method.signature.parameters.values():
            default = "" if each.required else f" = {exact(each.default)}"
            yield f"command {name}{_PART}parameter {each.name}", each.shape.text + default
    yield from ((f"event {shape.text}", "an event") for shape in rules.events.values())
    yield from ((f"alias {name}", text) for name, text in state.logged.aliases.items())
    for kind, name in names_for({**state.logged.classes, **state.logged.fields}).items():
        yield from _class_entries(f"class {name}", kind, state.logged)
    for kind in state.stored.classes:
        if kind not in state.logged.classes:
            yield from _class_entries(f"subclass {type_name(kind)}", kind, state.stored)


def _class_entries(key: str, kind: type, annotations: Annotations) -> Iterator[tuple[str, str]]:
    if is_foreign(kind):
        yield key, "a class of a library"
    elif issubclass(kind, enum.Enum):
        yield key, "an enum of flags" if issubclass(kind, enum.Flag) else "an enum"
        yield from ((f"{key}{_PART}member {name}", exact(each._value_)) for name, each in kind.__members__.items())
    else:
        description = None if typing_extensions.is_typeddict(kind) else describe(kind)
        bases = sorted(
            type_name(base) for base in kind.__mro__[1:] if base in annotations.classes and not is_foreign(base)
        )
        derived = "".join(f", derived from {name}" for name in bases if name != type_name(kind))
        yield key, "a TypedDict" if description is None else description.style + derived
        if description is not None and not issubclass(kind, tuple) and len(annotations.fields[kind]) > 1:
            # Field order affects the encoding of a result, and so the checksums that nodes compare.
            yield f"{key}{_PART}{_ORDER}", ", ".join(annotations.fields[kind])
        for name, shape in annotations.fields[kind].items():
            yield f"{key}{_PART}field {name}", shape.text + ("" if description is None else _default(kind, name))


def _default(kind: type, name: str) -> str:
    defaults = describe(kind).defaults
    return f" = {exact(defaults[name]())}" if name in defaults else ""


def differences(stored: Schema, own: Schema) -> list[str]:
    """Returns a sentence for each entry in which the code differs from a stored schema."""
    if identity(stored) == identity(own):
        return []
    old, new = ({at.partition(".")[0] for at in each if at.startswith(CODE) and "." in at} for each in (stored, own))
    if len(old - new) == len(new - old) == 1:  # the same class may have been renamed
        (was,), (now,) = old - new, new - old
        stored = {now + at[len(was) :] if at.partition(".")[0] == was else at: text for at, text in stored.items()}
    renames = [*_renames(stored, own)]
    keys = {was: now for was, now, _ in renames}
    stored = {keys.get(key, key): text for key, text in stored.items()}
    found, code = [sentence for _, _, sentence in renames], []
    for key in dict.fromkeys([*stored, *own]):
        whole, _, part = key.partition(_PART)
        noun = whole.partition(" ")[0]
        on_both_sides = whole in stored and whole in own
        if stored.get(key) == own.get(key) or key in (CODE, _NAMES, _LAYOUT):
            continue
        if whole == CODE:
            change = "is new" if key not in stored else "has changed" if key in own else "is gone"
            declared = [f"{sort} {part.partition('.')[2]}" for sort in ("attribute", "command", "index")]
            if all((each in stored) == (each in own) for each in declared):  # otherwise it is reported separately
                code.append(f"{part} {change}")
            continue
        if part == _ORDER and {*stored.get(key, "").split(", ")} != {*own.get(key, "").split(", ")}:
            continue  # added and removed fields are reported separately
        if on_both_sides or not (part or noun == "subclass"):
            found.append(_sentence(whole, part, stored.get(key), own.get(key)))
    return found + code or ["the code has changed"]


def _renames(stored: Schema, own: Schema) -> Iterator[tuple[str, str, str]]:
    """Yields the old key, the new key and a sentence for each stored name that has another name in the code."""
    old, new = (msgspec.json.decode(each[_NAMES], type=Names) for each in (stored, own))
    for kind in [each for each in old if each in new]:
        for name, was in old[kind].parts.items():
            if was.name != (now := new[kind].parts.get(name, was).name):
                noun = "field" if was.sort == FIELD else "member"
                key, title = (
                    (f"class {kind}{_PART}{noun} ", f"{noun} {kind}.") if kind else ("attribute ", "attribute ")
                )
                yield key + was.name, key + now, f"the {title}{was.name} is renamed to {now}"


def _sentence(whole: str, part: str, stored: str | None, own: str | None) -> str:
    noun, _, name = part.partition(" ")
    if noun in ("field", "member"):
        subject = f"the {noun} {whole.partition(' ')[2]}.{name}"
    else:
        subject = f"the {part} of the {whole}" if part else f"the {whole}"
    if stored is None:
        return f"{subject} is new in this code ({own})"
    if own is None:
        return f"{subject} is missing in this code ({stored})"
    return f"{subject} is `{own}` in this code, but was `{stored}`"
