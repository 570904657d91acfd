"""The code that a cluster has put in force for each version, and the comparison of a node's code with it (rule 38).

The first group keeps the versions of all typed kinds; see :mod:`paxos.group.system.agreed`. It stores only schemas and checksums.
The code itself always comes from the program of the node.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec.structs import replace

from paxos.errors import SchemaDiffers, kind_title, listed
from paxos.group.system.records import GroupSchema
from paxos.logger import logger
from paxos.machine.statemachine import StateMachine
from paxos.native.log import quarantine_mark
from paxos.native.log._python_files import Files
from paxos.native.protocol._codec import checksum
from paxos.typed.releases.schema import CODE, check_release, differences, identity, schema_of
from paxos.typed.replicated import state_in
from paxos.typed.state import StateSpec

#: The kind of the first group.
FIRST: Final = ""
#: The cluster keeps the schemas of the last KEPT_VERSIONS of a kind, and of older versions whose code a member still has.
KEPT_VERSIONS: Final = 32
#: The file beside the checkpoints with a copy of the bound schemas; see :mod:`paxos.node.cluster.deploy.schema_guard`.
FILE: Final = "schemas"
GUIDE: Final = "docs/how-to/change-your-code.md"
#: The advice for a node that has the code of an earlier version.
ROLL_BACK: Final = (
    "To take a release back, start this node with the newer build again, and run `paxos admin rollback`. When that has "
    "succeeded, start the previous build"
)
_NEW_DIRECTORY: Final = "While you develop, you can instead keep this directory, and start with a new directory"
_HEAD: Final = struct.Struct("<I16s")  # the file header: the checksum of the rest, and the signature of the cluster


@dataclass(frozen=True, slots=True, eq=False)
class LiveCode:
    """The live code of the typed state machines of a group. All groups with the same classes share one object."""

    #: By the id of the state machine.
    states: Mapping[int, StateSpec] = field(default_factory=dict)
    schema: GroupSchema = field(default_factory=dict)
    #: The checksum by which the cluster knows this code. It is empty if the state machines take bytes.
    name: str = ""

    @property
    def title(self) -> str:
        """The names of the classes, for messages."""
        return " and ".join(state.rules.owner.__name__ for state in self.states.values())

    def lacks(self, stored: GroupSchema) -> bool:
        """Returns whether ``stored`` needs code that is neither this live code nor one of its frozen copies."""
        return any(identity(each) != identity(self.schema[id_]) for id_, each in stored.items())

    def classes_for(self, stored: GroupSchema, machines: Mapping[int, StateMachine]) -> dict[int, type]:
        """Returns the classes that this node has for ``stored``. Raises ConfigError if a copy cannot be used."""
        return {} if self.lacks(stored) else {id_: type(machines[id_]) for id_ in stored}


BYTES: Final = LiveCode()
_codes: dict[object, LiveCode] = {}


def code_of(machines: Mapping[int, StateMachine]) -> LiveCode:
    """Returns the :class:`LiveCode` that describes these newly created state machines. Raises ConfigError."""
    states = {id_: state_in(machines[id_]) for id_ in sorted(machines) if machines[id_].commands_of is not None}
    if not states:
        return BYTES
    if (code := _codes.get(key := tuple(states.items()))) is None:
        schema = {id_: dict(schema_of(state)) for id_, state in states.items()}
        text = msgspec.json.encode([(id_, identity(each)) for id_, each in schema.items()])
        name = hashlib.blake2b(text, digest_size=16).hexdigest()
        code = _codes.setdefault(key, LiveCode(states, schema, name))
    return code


def _differences(stored: GroupSchema, own: GroupSchema) -> list[str]:
    """Returns each difference between code and a stored schema."""
    found = []
    for id_ in sorted({*stored, *own}):
        if id_ not in own:
            found.append(f"state machine {id_} has typed commands in the cluster, but not in this code")
        elif id_ not in stored:
            found.append(f"state machine {id_} has typed commands in this code, but not in the cluster")
        else:
            found += differences(stored[id_], own[id_])
    return found


class Version(msgspec.Struct, frozen=True, array_like=True):
    """One version of a typed kind."""

    code: str
    """The name of its :class:`LiveCode`."""
    number: int = 1
    """``self.paxos.version``: the version of the recipes (rule 84), or of the state machines of bytes."""


class Release(msgspec.Struct, frozen=True):
    """A build whose code has come into force."""

    codes: dict[str, str]
    """The name of its code for each kind."""
    before: dict[str, int]
    """The earlier version of each kind that this release has changed."""
    rolled_back: bool = False


class Schemas(msgspec.Struct, frozen=True, omit_defaults=True):
    """The versions of the typed kinds. Each change makes a new object, so other threads may read an old one."""

    #: By kind and number. A kind whose state machines take bytes has no entry.
    bound: dict[str, dict[int, Version]] = {}
    #: By the name of the code: the bound schemas, and those in the version entries of the members.
    texts: dict[str, GroupSchema] = {}
    #: The last release. A rollback undoes only this release, so rollbacks are idempotent.
    release: Release | None = None
    #: For each kind without an upgrade since a rollback: the name of the code that was rolled back.
    withdrawn: dict[str, str] = {}
    #: The version of the recipes with which a new typed kind begins (rule 84). 0: the cluster has not met a typed kind yet.
    recipes: int = 0

    def newest(self, kind: str) -> int:
        """Returns the highest version of a typed kind, or 0."""
        return next(reversed(self.bound.get(kind, ())), 0)

    def in_force(self, kind: str) -> Version:
        """Returns the highest version of a typed kind."""
        return self.bound[kind][self.newest(kind)]

    def schema(self, kind: str, version: int) -> GroupSchema:
        """Returns the schema of a version. It is empty if the version is not known, or not known any more."""
        found = self.bound.get(kind, {}).get(version)
        return {} if found is None else self.texts.get(found.code, {})

    def versions(self) -> dict[str, int]:
        """Returns the highest version of each typed kind."""
        return {kind: self.newest(kind) for kind in self.bound}

    def previous(self) -> dict[str, Version]:
        """Returns the version that a rollback would add to each kind. It is empty if no rollback is possible."""
        before = self.release.before if self.release and not self.release.rolled_back else {}
        return {kind: Version(self.bound[kind][each].code, self.in_force(kind).number) for kind, each in before.items()}

    def awaited(self) -> dict[str, str]:
        """Returns the code of the last release for the kinds that still await their upgrade. A rollback withdraws it, too."""
        codes = self.release.codes if self.release else {}
        return {kind: codes[kind] for kind in self.bound if codes.get(kind, "") not in ("", self.in_force(kind).code)}

    def earlier(self, kind: str, code: LiveCode) -> int:
        """Returns the last version of a kind that had this code, or 0. Returns 0 for code that a rollback has withdrawn."""
        found = [number for number, each in self.bound.get(kind, {}).items() if each.code == code.name]
        return 0 if code.name == self.withdrawn.get(kind) else max(found, default=0)

    def reaches(self, other: Schemas) -> bool:
        """Returns whether this object is at least as up to date as ``other`` for every kind."""
        return all(self.newest(kind) >= other.newest(kind) for kind in other.bound)

    def with_texts(self, new: Mapping[str, GroupSchema], offered: Iterable[str]) -> Schemas:
        """Returns a copy with the ``new`` schemas in ``texts``. Keeps only schemas that are bound, or named in ``offered``."""
        used = {*offered, *(each.code for versions in self.bound.values() for each in versions.values())}
        return replace(self, texts={name: text for name, text in {**new, **self.texts}.items() if name in used})

    def with_next(self, kind: str, version: Version, copies: Container[str] = ()) -> Schemas:
        """Binds the next version, whose schema must be in ``texts``. Drops old versions whose code is not in ``copies``."""
        number = self.newest(kind) + 1
        kept = {
            old: each
            for old, each in self.bound.get(kind, {}).items()
            if old > number - KEPT_VERSIONS or all(schema[CODE] in copies for schema in self.schema(kind, old).values())
        }
        withdrawn = {each: code for each, code in self.withdrawn.items() if each != kind}
        return replace(self, bound=self.bound | {kind: kept | {number: version}}, withdrawn=withdrawn)

    def differences(self, stored: str, own: str) -> list[str]:
        """Returns the differences between two named versions of code. An empty name means untyped state machines."""
        return [] if stored == own else _differences(self.texts.get(stored, {}), self.texts.get(own, {}))

    def changes(self, kind: str, version: int, code: LiveCode) -> str:
        """Describes how code differs from that of a version."""
        stored = self.schema(kind, version)
        return listed(_differences(stored, code.schema), "; ") if stored else "the cluster has forgotten this version"

    def refusal(self, kind: str, code: LiveCode, *, used: bool = False) -> SchemaDiffers | None:
        """Returns the error for code whose state machines differ from those of a kind, or None.

        ``used``: the kind has a state. A kind with a state but no schema has state machines that take bytes.
        """
        stored = self.schema(kind, self.newest(kind))
        if stored.keys() == code.schema.keys() or not (stored or used):
            return None
        names = f" ({code.title})" if code.name else ""
        return SchemaDiffers(
            f"the state machines of {kind_title(kind) if kind else 'this node'}{names} are not those of the cluster: "
            f"{listed(_differences(stored, code.schema), '; ')}. No version can add or remove a state machine, or change it "
            f"between bytes and typed commands. Check the setting {'kinds' if kind else 'state_machine'}=. If the code has "
            f"changed, restore the old code, and give the new state machine a new kind in kinds=. {_NEW_DIRECTORY}"
        )

    def check_upgrade(self, kind: str, code: LiveCode) -> None:
        """Raises SchemaDiffers if the schemas show that live code cannot follow the code in force."""
        try:
            for id_, stored in self.schema(kind, self.newest(kind)).items():
                if identity(stored) != identity(code.schema.get(id_, stored)):
                    check_release(stored, code.states[id_])
        except TypeError as error:
            earlier = self.earlier(kind, code)
            was = f", which is the code of the earlier version {earlier}," if earlier else ""
            raise SchemaDiffers(
                f"{code.title}{was} cannot follow version {self.newest(kind)} of {kind_title(kind)}, so nothing was changed "
                f"(see {GUIDE}): {error}" + f"\n\n{ROLL_BACK}" * bool(earlier)
            ) from None

    # -- the file

    @staticmethod
    def read(files: Files, signature: str) -> Schemas:
        """Returns the schemas in the file. The log and the checkpoints have them, too, so a damaged file does no harm."""
        if FILE not in files.names():
            return NO_SCHEMAS
        try:
            with files.open(FILE) as file:
                data = file.read(0, file.size)
            crc, cluster = _HEAD.unpack_from(data)
            if crc != checksum(data[4:]):
                raise ValueError("its checksum is wrong")
            return msgspec.json.decode(data[_HEAD.size :], type=Schemas) if cluster.hex() == signature else NO_SCHEMAS
        except (OSError, ValueError, struct.error) as error:
            logger.warning("%s/%s is damaged, so this node writes it again: %s", files.path, FILE, error)
            return NO_SCHEMAS

    def write(self, files: Files, signature: str) -> None:
        """Replaces the file durably. Raises OSError."""
        data = bytes.fromhex(signature) + msgspec.json.encode(self)
        quarantine_mark.replace(files, FILE, struct.pack("<I", checksum(data)) + data)


NO_SCHEMAS: Final = Schemas()
