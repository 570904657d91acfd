"""Describes the typed state machines of a kind, and validates a new release of them against the earlier ones (rule 84).

A *kind* is the type of a group, and a *class* stands for all its typed state machines in one release. The cluster keeps a
registry of the classes of each kind, :class:`KindClasses`. node/cluster/known_classes.py calls this module, and registers the
node's class only after it has passed :meth:`Schema.validate`:

    the types must fit the union of all earlier classes           otherwise refused
    it must have or retire the names of the majority's class      otherwise refused; a lone node or a restored cluster only warns
    it must not change the default of a withdrawn release         likewise

The *majority's class* is the one that most members run. A release is *withdrawn* if it was registered and then rolled back, like
a failed canary. Its names bind nobody, but its types and defaults do: it may have written rows, and a row that lacks a field
shows the first default that was recorded for that field. typed/tables/changes.py does the comparisons. No row is read here;
:mod:`paxos.typed.releases.verdict` decides on the class in each group.

**The checksum** identifies a class, and is the same on every Python. It covers stored names, types, defaults, indexes, events
and signatures, but not the bodies of methods. Its first half leaves out the values of the defaults. Classes with the same first
half are *variants*, and count as one release. So a default such as ``datetime.now()`` does not make each start a new release.
"""

from __future__ import annotations

import datetime
import enum
import hashlib
import math
import shlex
import uuid
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec
import typing_extensions

from paxos.errors import SchemaDiffers, kind_title
from paxos.group.system.kind_classes import VARIANT_MARK, KindClasses, other_machines
from paxos.machine.statemachine import StateMachine
from paxos.node.cluster.extension import ClusterHost
from paxos.typed.codec.annotations import Annotations
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import describe, is_foreign, tuple_fields, type_name
from paxos.typed.codec.texts import exact, parts_of
from paxos.typed.declarations import rules_of
from paxos.typed.releases.data_drops import DataDrops, Name
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.declared import indexes_of
from paxos.typed.tables.dropping import droppable, full_name, holders_of, title_of
from paxos.typed.tables.names import (
    ROOT,
    TYPED_DICT,
    Names,
    StoredPart,
    decode_names,
    encode_names,
    fields_in,
    names_of,
    union_of,
)

GUIDE: Final = "`paxos help change-your-code`"
#: The shortest texts of a float, an int and a token that may come from a clock or from chance.
_GENERATED_FLOAT_CHARS, _GENERATED_INT_CHARS, _GENERATED_TOKEN_CHARS = 12, 10, 6
#: ``time.time()`` has been larger since 2001.
_EARLIEST_CLOCK_SECONDS: Final = 10**9


class Schema:
    """The description and the checksum of one class. ``owners`` has the Python class of each state machine, by its id."""

    def __init__(self, owners: Mapping[int, type]) -> None:
        self.owners = owners
        self.machines = tuple(owners)
        self.description = encode_names({id_: names_of(owner) for id_, owner in owners.items()})
        without_defaults = encode_names({id_: _without_defaults(names_of(owner)) for id_, owner in owners.items()})
        shared = _checksum_of(without_defaults, *[declarations_of(each, lambda _: "...") for each in owners.values()])
        self.checksum = shared + VARIANT_MARK + _checksum_of(self.description, *map(declarations_of, owners.values()))

    def validate(self, kind: str, known: KindClasses, *, lone: bool = False) -> list[str]:
        """Returns the warnings for this new class, or raises SchemaDiffers. ``lone``: the cluster is one node on loopback."""
        if not known.revision:
            return []  # this is the first class of its kind
        if (refusal := other_machines(kind, known, self.machines)) is not None:
            raise refusal
        warnings = []
        only_warns = lone or bool(known.restored_from)
        for id_, owner in self.owners.items():
            title = f"{owner.__name__} does not fit the earlier classes of {kind_title(kind)} (see {GUIDE})"
            changes = Changes(decode_names(known.union)[id_], owner)
            try:
                changes.check_types()
                if only_warns:  # check_release() covers the defaults, but its errors are only warnings in this case
                    changes.check_defaults()
            except TypeError as error:
                raise SchemaDiffers(f"{title}: {error}") from None
            warnings += [
                f"the default of {full_name(*field)} seems to differ at each start, and the existing data keep its first value. "
                "If you have corrected it, give the field another name"
                for field in self._changed_defaults(known, id_)
                if field not in self._withdrawn_defaults(known, id_)
            ]
            reasons = ".\n".join(self._release_errors(kind, known, id_))
            if not reasons:
                continue
            if not only_warns:
                raise SchemaDiffers(f"{title}: {reasons}")
            if known.restored_from:
                warnings.append(
                    f"a restored cluster takes this class, but a deployment would refuse it. {title}: {reasons}"
                )
            elif known.members:  # a drop may have forgotten the previous class
                warnings.append(f"a lone node takes this class, but a cluster would refuse it. {title}: {reasons}")
        return warnings

    def _release_errors(self, kind: str, known: KindClasses, id_: int) -> Iterator[str]:
        """Yields the reasons why this class cannot follow that of the majority."""
        if not known.classes:
            return
        owner = self.owners[id_]
        union = decode_names(known.union)[id_]
        if not known.variants(self.checksum):  # otherwise this may be a rollback
            try:
                Changes(_without_dropped_names(_majority_names(known, id_), union), owner).check_release()
            except TypeError as error:
                yield str(error)
        titles = []
        for class_name, name in self._withdrawn_defaults(known, id_):
            titles.append(title_of(kind, self.machines, id_, full_name(class_name, name)))
            yield Changes(union, owner).explain_withdrawn_default(class_name, name)
        if titles and known.variants(self.checksum):
            yield "If that default differs at each start, also replace it by a constant"
        if titles:
            yield (
                "Or DELETE the values of that release: start all nodes with the release before it, and run "
                f"`paxos admin drop-data {shlex.join(titles)}`, which counts them and asks"
            )

    def _withdrawn_defaults(self, known: KindClasses, id_: int) -> Iterator[tuple[str, str]]:
        """Yields the stored names of class and field, for each default that deliberately differs from a withdrawn release's.

        It leaves out the defaults that seem to come from a clock or from chance, because these differ at each start.
        """
        own_number = known.shared_number(self.checksum)  # 0 if no variant of this class is recorded
        is_rollback = own_number != 0 and own_number < known.number(known.of_majority())
        is_restart = is_rollback or known.is_in_use(self.checksum)
        for class_name, name in self._changed_defaults(known, id_):
            default = _default_value(self.owners[id_], class_name, name)
            first = decode_names(known.union)[id_][class_name].parts[name]
            differs_at_each_start = _is_generated(default) or (is_restart and _may_be_generated(default, first))
            if not differs_at_each_start:
                yield class_name, name

    def _changed_defaults(self, known: KindClasses, id_: int) -> Iterator[tuple[str, str]]:
        """Yields the fields that are new to the majority, but for which the older rows would show another default."""
        if not known.classes:
            return
        majority = _majority_names(known, id_)
        recorded = fields_in(decode_names(known.union)[id_])
        variants = [fields_in(decode_names(each.description)[id_]) for each in known.variants(self.checksum)]
        dropped = {each.name for each in known.drops if each.machine == id_}
        for (class_name, name), own in fields_in(names_of(self.owners[id_])).items():
            first = recorded.get((class_name, name), own)
            if not first.may_lack or first.default in ("", own.default):
                continue  # no row lacks the field, or no other default is recorded
            if class_name in majority:
                # A decorator that has outlived the drop of its name says nothing about the next use of that name.
                is_retired = name in majority[class_name].retired and full_name(class_name, name) not in dropped
                if is_retired or name in majority[class_name].parts:
                    continue
            # If a recorded variant has this default already, then the default is not new.
            if all(each[class_name, name].default != own.default for each in variants):
                yield class_name, name

    def withdrawn_names(self, known: KindClasses) -> list[Name]:
        """Returns the state machine and the name of each field to which a withdrawn release has given another default."""
        if not known.classes or known.machines != self.machines:
            return []
        if self.names_in_the_way("", known):
            return []  # the refusal is then about types
        return [(id_, full_name(*each)) for id_ in self.machines for each in self._withdrawn_defaults(known, id_)]

    def union_with(self, known: KindClasses) -> str:
        """Returns the kind's union with this new class."""
        if not known.revision:
            return self.description
        unions = decode_names(known.union)
        for id_, owner in self.owners.items():
            union = union_of(unions[id_], names_of(owner))
            unions[id_] = union
            # A field may get its first default in a later class. The rows that lack the field then show that one.
            for (class_name, name), own in fields_in(names_of(owner)).items():
                part = union[class_name].parts[name]
                if own.default and not part.default:
                    union[class_name].parts[name] = msgspec.structs.replace(part, default=own.default)
        return encode_names(unions)

    def names_in_the_way(self, kind: str, known: KindClasses) -> list[str]:
        """Returns the names that an operator must drop, so that the types of this class fit."""
        found = []
        for id_, union in decode_names(known.union).items():
            owner = self.owners[id_]
            names = set()
            for class_name, name in Changes(union, owner).incompatible_parts():
                names |= {full_name(class_name, name)} & droppable(union)
                if class_name == ROOT:
                    continue
                # No row would have a value for a field without a default, so the rows must go, too.
                if union[class_name].sort == TYPED_DICT or not names_of(owner)[class_name].parts[name].default:
                    names |= holders_of(union, class_name)
            found += [title_of(kind, self.machines, id_, name) for name in sorted(names)]
        return found

    def new_drops(self, host: ClusterHost) -> DataDrops:
        return DataDrops(host)


def _checksum_of(*parts: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(parts, order="sorted"), digest_size=8).hexdigest()


def _without_defaults(names: Names) -> Names:
    """Returns the names without the values of their defaults. ``declarations_of`` still has the values of enum members."""
    found = {}
    for class_name, each in names.items():
        parts = {}
        for name, part in each.parts.items():
            allows = part.allows.replace(f"Literal[{part.default}]", "")  # a default that its annotation does not allow
            parts[name] = msgspec.structs.replace(part, default="..." if part.default else "", allows=allows)
        found[class_name] = msgspec.structs.replace(each, parts=parts)
    return found


def _majority_names(known: KindClasses, id_: int) -> Names:
    return decode_names(known.classes[known.of_majority()].description)[id_]


def _default_value(owner: type, class_name: str, name: str) -> object:
    cls = owner if class_name == ROOT else rules_of(owner).rows.by_name[class_name]
    make = describe(cls).defaults.get(names_of(owner)[class_name].parts[name].name)
    return None if make is None else make()


def _is_generated(default: object, levels: int = 4) -> bool:
    """Whether a clock or chance has made a default, or a part of it. Another such value is no correction of the first one."""
    if isinstance(default, datetime.datetime | datetime.time):
        return default.microsecond not in (0, datetime.time.max.microsecond)
    if isinstance(default, float):
        return _EARLIEST_CLOCK_SECONDS < default < math.inf and not default.is_integer()
    if isinstance(default, uuid.UUID):
        return default.version is not None
    return levels > 0 and any(_is_generated(part, levels - 1) for _, part in parts_of(default))


def _may_be_generated(default: object, first: StoredPart) -> bool:
    """A weaker guess than :func:`_is_generated`: whether a default looks like a timestamp or a random token.

    A restart with such a default and a build that corrects only this default are both new variants. Only the value tells them
    apart. ``first`` has the first recorded default.
    """
    is_as_long = len(exact(default)) == len(first.default)
    if type(default) is int:
        return is_as_long and len(first.default) >= _GENERATED_INT_CHARS
    if type(default) is str:
        is_word = (default[1:].islower() or default.isupper()) and not any(map(str.isdigit, default))
        return is_as_long and len(default) >= _GENERATED_TOKEN_CHARS and not is_word
    if type(default) is float:
        return len(repr(default)) >= _GENERATED_FLOAT_CHARS
    if type(default) is bytes:
        return len(default) >= _GENERATED_TOKEN_CHARS
    return isinstance(default, datetime.date | datetime.time)


def _without_dropped_names(names: Names, union: Names) -> Names:
    """Returns ``names`` without the retired names whose data an operator has dropped. The next class need not retire them."""
    return {
        class_name: msgspec.structs.replace(
            each, retired=[name for name in each.retired if name in union.get(class_name, each).parts]
        )
        for class_name, each in names.items()
    }


def class_of(machines: Mapping[int, StateMachine]) -> Schema | None:
    """Returns the schema of these state machines, or None if none has a typed class."""
    owners = tuple((id_, owner) for id_ in sorted(machines) if (owner := machines[id_].commands_of) is not None)
    return _schema_of(owners) if owners else None


@cached
def _schema_of(owners: tuple[tuple[int, type], ...]) -> Schema:
    return Schema(dict(owners))


def declarations_of(owner: type, default_text: Callable[[object], str] = exact) -> dict[str, str]:
    """Returns a text for each declaration of a class, under a key such as ``class Order/field note``."""
    rules = rules_of(owner)
    found = {
        f"attribute {name}": shape.text + _default_suffix(owner, name, default_text)
        for name, shape in rules.attributes.items()
    }
    for index in indexes_of(owner):
        unique = ", unique" if index.unique else ""
        found[f"index {index.name}"] = f"{index.table} by {', '.join(index.fields)}{unique}"
    for noun, calls in ("command", rules.commands), ("query", rules.queries):
        for name, method in calls.methods.items():
            found[f"{noun} {name}"] = f"a {noun} that returns {method.signature.result.text}"
            for each in method.signature.parameters.values():
                default = "" if each.required else f" = {default_text(each.default)}"
                found[f"{noun} {name}/parameter {each.name}"] = each.shape.text + default
    found |= {f"event {shape.text}": "an event" for shape in rules.events.values()}
    for seen in rules.asked, rules.stored:
        found |= {f"alias {name}": text for name, text in seen.aliases.items()}
        for cls in {**seen.classes, **seen.fields}:
            found.update(_class_entries(f"class {type_name(cls)}", cls, seen, default_text))
    return found


def _class_entries(
    key: str, cls: type, annotations: Annotations, default_text: Callable[[object], str]
) -> Iterator[tuple[str, str]]:
    if is_foreign(cls):
        yield key, "a class of a library"
    elif issubclass(cls, enum.Enum):
        yield key, "an enum of flags" if issubclass(cls, enum.Flag) else "an enum"
        yield from ((f"{key}/member {name}", exact(each._value_)) for name, each in cls.__members__.items())
    else:
        description = None if typing_extensions.is_typeddict(cls) else describe(cls)
        bases = sorted(
            type_name(base) for base in cls.__mro__[1:] if base in annotations.classes and not is_foreign(base)
        )
        derived = "".join(f", derived from {name}" for name in bases if name != type_name(cls))
        yield key, "a TypedDict" if description is None else description.style + derived
        if items := tuple_fields(cls):
            yield f"{key}/order", ", ".join(items)  # an index may sort by such tuples
        for name, shape in annotations.fields[cls].items():
            yield (
                f"{key}/field {name}",
                shape.text + ("" if description is None else _default_suffix(cls, name, default_text)),
            )


def _default_suffix(cls: type, name: str, default_text: Callable[[object], str]) -> str:
    defaults = describe(cls).defaults
    return f" = {default_text(defaults[name]())}" if name in defaults else ""
