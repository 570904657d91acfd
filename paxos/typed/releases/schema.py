"""The schema of a class, and the verdict at its first appearance (rule 84).

Two classes differ if their stored names, types, defaults, indexes, events or signatures differ. The bodies of methods do not
count. The checksum is the same on every Python.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec
import typing_extensions

from paxos.errors import SchemaDiffers, kind_title
from paxos.group.system.extension import TypedDrops
from paxos.group.system.kind_classes import KindClasses, other_machines
from paxos.machine.statemachine import StateMachine
from paxos.typed.codec.annotations import Annotations
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import describe, is_foreign, tuple_fields, type_name
from paxos.typed.codec.texts import exact
from paxos.typed.declarations import rules_of
from paxos.typed.releases.data_drops import DataDrops
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.declared import indexes_of
from paxos.typed.tables.dropping import droppable, full_name, holders_of, title_of
from paxos.typed.tables.names import TYPED_DICT, Names, decode_names, encode_names, names_of, union_of

GUIDE: Final = "docs/how-to/change-your-code.md"


class Schema:
    """Describes the classes ``owners`` of the state machines of a kind, by their ids."""

    def __init__(self, owners: Mapping[int, type]) -> None:
        self.owners = owners
        self.machines = tuple(owners)
        self.description = encode_names({id_: names_of(owner) for id_, owner in owners.items()})
        text = msgspec.json.encode([self.description, *map(declarations_of, owners.values())], order="sorted")
        self.checksum = hashlib.blake2b(text, digest_size=16).hexdigest()

    def judge(self, kind: str, known: KindClasses, *, lone: bool = False) -> str:
        """Returns the kind's union with this new class. Raises SchemaDiffers. A developer's ``lone`` node may lack names."""
        if not known.revision:
            return self.description
        if (refusal := other_machines(kind, known, self.machines)) is not None:
            raise refusal
        union, usual = decode_names(known.union), known.usual()
        for id_, owner in self.owners.items():
            try:
                Changes(union[id_], owner).check_types()
                if lone:
                    Changes(union[id_], owner).check_defaults()
                elif usual is not None:
                    Changes(_still_retired(decode_names(usual.description)[id_], union[id_]), owner).check_release()
            except TypeError as error:
                raise SchemaDiffers(
                    f"{owner.__name__} does not fit the earlier classes of {kind_title(kind)} (see {GUIDE}): {error}"
                ) from None
        return encode_names({id_: union_of(union[id_], names_of(owner)) for id_, owner in self.owners.items()})

    def names_in_the_way(self, kind: str, known: KindClasses) -> list[str]:
        """Returns the names that an operator must drop, so that the types of this class fit."""
        found = []
        for id_, union in decode_names(known.union).items():
            owner, names = self.owners[id_], set()
            for name, part in Changes(union, owner).conflicts():
                names |= {full_name(name, part)} & droppable(union)
                # No row would have a value for a field without a default, so the rows must go, too.
                if name and (union[name].sort == TYPED_DICT or not names_of(owner)[name].parts[part].default):
                    names |= holders_of(union, name)
            found += [title_of(kind, self.machines, id_, name) for name in sorted(names)]
        return found

    def new_drops(self, *parts_of_node: Any) -> TypedDrops:
        return DataDrops(*parts_of_node)


def _still_retired(names: Names, union: Names) -> Names:
    """Returns a class without the retired names that were dropped. Its successor need not retire them."""
    return {
        kind: msgspec.structs.replace(
            each, retired=[name for name in each.retired if name in union.get(kind, each).parts]
        )
        for kind, each in names.items()
    }


def class_of(machines: Mapping[int, StateMachine]) -> Schema | None:
    """Returns the schema of these state machines, or None if none has a typed class."""
    owners = tuple((id_, owner) for id_ in sorted(machines) if (owner := machines[id_].commands_of) is not None)
    return _schema_of(owners) if owners else None


@cached
def _schema_of(owners: tuple[tuple[int, type], ...]) -> Schema:
    return Schema(dict(owners))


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
    for seen in rules.asked, rules.stored:
        found |= {f"alias {name}": text for name, text in seen.aliases.items()}
        for kind in {**seen.classes, **seen.fields}:
            found.update(_class_entries(f"class {type_name(kind)}", kind, seen))
    return found


def _class_entries(key: str, kind: type, annotations: Annotations) -> Iterator[tuple[str, str]]:
    if is_foreign(kind):
        yield key, "a class of a library"
    elif issubclass(kind, enum.Enum):
        yield key, "an enum of flags" if issubclass(kind, enum.Flag) else "an enum"
        yield from ((f"{key}/member {name}", exact(each._value_)) for name, each in kind.__members__.items())
    else:
        description = None if typing_extensions.is_typeddict(kind) else describe(kind)
        bases = sorted(
            type_name(base) for base in kind.__mro__[1:] if base in annotations.classes and not is_foreign(base)
        )
        derived = "".join(f", derived from {name}" for name in bases if name != type_name(kind))
        yield key, "a TypedDict" if description is None else description.style + derived
        if items := tuple_fields(kind):
            yield f"{key}/order", ", ".join(items)  # an index may sort by such tuples
        for name, shape in annotations.fields[kind].items():
            yield f"{key}/field {name}", shape.text + ("" if description is None else _default(kind, name))


def _default(kind: type, name: str) -> str:
    defaults = describe(kind).defaults
    return f" = {exact(defaults[name]())}" if name in defaults else ""
