"""The schemas that a cluster has bound, and the comparison of code with them (rule 38).

The first group keeps the schemas of all kinds; see :mod:`paxos.system.agreed`. A schema is stored once, under its checksum.
The checksum is only a name: code with another checksum may still fit.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec.structs import replace

from paxos.errors import SchemaDiffers, kind_title, listed
from paxos.machine.inspection import UNVERSIONED, Span, known_versions
from paxos.machine.schema import differences, schemas_of
from paxos.machine.statemachine import StateMachine
from paxos.system.records import GroupSchema

__all__ = ["BYTES", "FILE", "NO_SCHEMAS", "Code", "SchemaPending", "Schemas", "code_of"]

#: The cluster keeps the schemas of this many versions of a kind, and those of all versions that a member knows.
RETAINED: Final = 32
#: The file beside the checkpoints with a copy of the bound schemas; see :mod:`paxos.cluster.schema_guard`.
FILE: Final = "schemas"
_NEW_DIRECTORY: Final = "While you develop, you can instead keep this directory, and start with a new directory"
_GUIDE: Final = "docs/how-to/change-your-code.md"


class SchemaPending(Exception):
    """A checkpoint of a named group has a version whose schema this node has not heard of yet. Nothing was restored."""

    def __init__(self, version: int) -> None:
        super().__init__(f"this node has not heard of the schema of version {version} yet")
        self.version = version


@dataclass(frozen=True, slots=True, eq=False)
class Code:
    """The schemas of the state machines of a group on this node. All groups with the same classes share one object."""

    #: The names of the typed classes, by the id of the state machine.
    classes: Mapping[int, str]
    known: Span
    #: The checksum of the schema of each known version. It is empty if all state machines take bytes.
    checksums: dict[int, str]
    texts: dict[str, GroupSchema]

    def fits(self, other: Code) -> bool:
        """Returns whether this code could take the place of ``other`` in all versions."""
        return self.checksums.keys() == other.checksums.keys() and not any(
            _places(other.texts[name], self.texts[self.checksums[version]]) for version, name in other.checksums.items()
        )


BYTES: Final = Code({}, UNVERSIONED, {}, {})
_codes: dict[object, Code] = {}


def code_of(machines: Mapping[int, StateMachine]) -> Code:
    """Returns the schemas of new state machines."""
    typed = {id_: machine for id_, machine in machines.items() if machine.commands_of is not None}
    if not typed:
        return BYTES
    classes = {id_: type(machine) for id_, machine in machines.items()}
    own = {id_: schemas_of(typed[id_]) for id_ in sorted(typed)}
    key = tuple(classes.items()), tuple(map(id, own.values()))  # `schemas_of` keeps its results for ever
    if (code := _codes.get(key)) is None:
        low, high = known_versions(classes)
        code = Code({id_: classes[id_].__name__ for id_ in own}, (low, high), {}, {})
        for version in range(low, high + 1):
            # A class of the library may know fewer versions than its group. It then serves all versions alike.
            schema = {id_: dict(each.get(version, each[max(each)])) for id_, each in own.items()}
            text = msgspec.json.encode(list(schema.items()), order="sorted")
            name = hashlib.blake2b(text, digest_size=16).hexdigest()
            code.checksums[version], code.texts[name] = name, schema
        code = _codes.setdefault(key, code)
    return code


def _places(stored: GroupSchema, own: GroupSchema) -> list[tuple[int, str]]:
    """Returns each difference between code and a stored schema, with the id of its state machine."""
    found = []
    for id_ in sorted({*stored, *own}):
        if id_ not in own:
            found.append((id_, f"state machine {id_} has typed commands in the cluster, but not in this code"))
        elif id_ not in stored:
            found.append((id_, f"state machine {id_} has typed commands in this code, but not in the cluster"))
        else:
            found += [(id_, place) for place in differences(stored[id_], own[id_])]
    return found


class Schemas(msgspec.Struct, frozen=True):
    """The schemas in the first group. Each change makes a new object, so other threads may read an old one."""

    #: By kind and version: the checksum of the schema. A kind whose state machines take bytes has no entry.
    bound: dict[str, dict[int, str]] = {}
    #: By checksum: the bound schemas, and those in the rows of the members.
    texts: dict[str, GroupSchema] = {}
    #: By kind: the highest version whose schema is not kept any more.
    forgotten: dict[str, int] = {}

    def newest(self, kind: str) -> int:
        """Returns the highest version of a kind that has a schema, or 0."""
        return max(self.bound.get(kind, ()), default=0)

    def reaches(self, other: Schemas) -> bool:
        """Returns whether this object has come at least as far in the log as ``other``."""
        return all(self.newest(kind) >= other.newest(kind) for kind in other.bound)

    def with_texts(self, new: Mapping[str, GroupSchema], offered: Iterable[str]) -> Schemas:
        """Adds texts. Keeps only those that are bound, or whose checksums are ``offered``."""
        used = {*offered, *(name for versions in self.bound.values() for name in versions.values())}
        return replace(self, texts={name: text for name, text in {**new, **self.texts}.items() if name in used})

    def with_bound(self, kind: str, version: int, checksum: str, lowest_known: int = 1) -> Schemas:
        """Binds a schema. Forgets old versions below ``lowest_known``."""
        versions, forgotten = self.bound.get(kind, {}) | {version: checksum}, self.forgotten
        if old := [each for each in versions if each < lowest_known and each <= version - RETAINED]:
            forgotten = forgotten | {kind: max(old)}
        kept = {each: name for each, name in versions.items() if each not in old}
        return replace(self, bound=self.bound | {kind: kept}, forgotten=forgotten)

    def places(self, stored: str, own: str) -> list[str]:
        """Returns the differences between the schemas with these checksums. The empty checksum stands for bytes."""
        found = [] if stored == own else _places(self.texts.get(stored, {}), self.texts.get(own, {}))
        return [place for _, place in found]

    def common(self, offers: Iterable[str]) -> str | None:
        """Returns the first of these checksums whose schema all others fit, or None."""
        names = dict.fromkeys(offers)
        return next((name for name in names if not any(self.places(name, other) for other in names)), None)

    def refusal(self, kind: str, code: Code, *, used: bool = False) -> SchemaDiffers | None:
        """Returns the error for code that differs from the schemas of a kind, or None.

        ``used``: the kind has a state. If it has no schema all the same, its state machines take bytes.
        """
        versions, where = self.bound.get(kind, {}), kind_title(kind)
        if not code.checksums or not versions:
            if not (versions or (used and code.checksums)):
                return None
            stored = self.texts.get(versions[max(versions)], {}) if versions else {}
            return _other_machines(where, code, _places(stored, {id_: {} for id_ in code.classes}))
        if code.known[0] <= (forgotten := self.forgotten.get(kind, 0)):
            return SchemaDiffers(
                f"{' and '.join(code.classes.values())} knows version {code.known[0]} of {where}, but the cluster has forgotten "
                f"the schemas up to version {forgotten}, because no member knew them any more. Remove them from `versions`"
            )
        for version, name in sorted(versions.items()):
            own = code.checksums.get(version, name)
            if own != name and (places := _places(stored := self.texts.get(name, {}), code.texts[own])):
                if stored.keys() != code.classes.keys():
                    return _other_machines(where, code, places)
                return _other_schema(where, code, version, max(versions), places)
        return None


NO_SCHEMAS: Final = Schemas()


def _other_machines(where: str, code: Code, places: list[tuple[int, str]]) -> SchemaDiffers:
    names = f" ({' and '.join(code.classes.values())})" if code.classes else ""
    return SchemaDiffers(
        f"the state machines of {where}{names} are not those of the cluster: {listed([place for _, place in places], '; ')}. "
        "No version can add or remove a state machine, or change it between bytes and typed commands. Restore the old code, "
        f"and give the new state machine a new kind in kinds=. {_NEW_DIRECTORY}"
    )


def _other_schema(where: str, code: Code, version: int, newest: int, places: list[tuple[int, str]]) -> SchemaDiffers:
    names = list(dict.fromkeys(code.classes[id_] for id_, _ in places))
    old = f"{names[0]}V{newest}"
    new = (
        f"give the new class `versions = {tuple(range(code.known[0], newest + 2))}` and "
        f"`def upgrade_from(self, old: {old}) -> None`"
    )
    if version == newest == code.known[1]:
        way = f"Restore the old class. Or make a new version: keep the old class as {old}, and {new}"
    else:
        way = f"Restore the class that serves version {version}. The change needs a new version, {newest + 1} or higher"
    return SchemaDiffers(
        f"{' and '.join(names)} differs from the schema that the cluster has stored for version {version} of {where}: "
        f"{listed([place for _, place in places], '; ')}. {way}; see {_GUIDE}. {_NEW_DIRECTORY}"
    )
