"""The code that a cluster has put in force for each version, and the comparison of a node's code with it (rule 38).

The first group keeps the versions of all typed kinds; see :mod:`paxos.system.agreed`. It stores only schemas and checksums.
The code itself always comes from the program of the node.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from paxos.errors import ConfigError, SchemaDiffers, kind_title, listed
from paxos.log import quarantine_mark
from paxos.log._files import Files
from paxos.logger import logger
from paxos.machine.conversion import check_conversion
from paxos.machine.declarations import CONVERT
from paxos.machine.frozen import copies_of, history_of
from paxos.machine.imported import file_of, is_standard
from paxos.machine.inspection import NEWEST
from paxos.machine.replicated import new_object, state_in
from paxos.machine.schema import CODE, HOOK, IN_ATTRIBUTES, ON_DISK, STORAGE, Schema, differences, identity, schema_of
from paxos.machine.state import State
from paxos.machine.statemachine import StateMachine
from paxos.protocol._codec import checksum
from paxos.system.records import GroupSchema

#: The kind of the first group.
FIRST: Final = ""
#: The cluster keeps the schemas of this many versions of a kind, and those of all versions whose code a member has.
RETAINED: Final = 32
#: The file beside the checkpoints with a copy of the bound schemas; see :mod:`paxos.cluster.schema_guard`.
FILE: Final = "schemas"
GUIDE: Final = "docs/how-to/change-your-code.md"
_NEW_DIRECTORY: Final = "While you develop, you can instead keep this directory, and start with a new directory"
_HEAD: Final = struct.Struct("<I16s")  # of the file: the checksum of its rest, and the signature of the cluster


class SchemaPending(Exception):
    """A checkpoint of a named group has a version whose schema this node has not heard of yet. Nothing was restored."""

    def __init__(self, version: int) -> None:
        super().__init__(f"this node has not heard of the schema of version {version} yet")
        self.version = version


@dataclass(frozen=True, slots=True, eq=False)
class Code:
    """The live code of the typed state machines of a group. All groups with the same classes share one object."""

    #: By the id of the state machine.
    states: Mapping[int, State] = field(default_factory=dict)
    schema: GroupSchema = field(default_factory=dict)
    #: The checksum by which the cluster knows this code. It is empty if all state machines take bytes.
    name: str = ""

    @property
    def title(self) -> str:
        """The names of the classes, for messages."""
        return " and ".join(state.rules.owner.__name__ for state in self.states.values())

    @property
    def freeze_command(self) -> str:
        """The command that adds a copy of earlier code, for messages."""
        owners = [state.rules.owner for state in self.states.values()]
        own = [each for each in owners if not is_standard(file_of(each.__module__).name)]  # a recipe has no copies
        names = " ".join(f"{file_of(each.__module__).name}:{each.__qualname__}" for each in own or owners)
        return f"`paxos freeze {names} --from OLD_CHECKOUT`"

    def copies(self) -> list[str]:
        """Returns the checksums of the frozen copies."""
        return [copy.checksum for state in self.states.values() for copy in copies_of(state.rules.owner)]

    def lacks(self, stored: GroupSchema) -> bool:
        """Returns whether some stored code is neither this one nor a frozen copy."""
        other = [each for id_, each in stored.items() if identity(each) != identity(self.schema[id_])]
        return bool(other) and not {each[CODE] for each in other} <= {*self.copies()}

    def check_copies(self, stored: GroupSchema, machines: Mapping[int, StateMachine]) -> None:
        """Raises ConfigError if a frozen copy of stored code is there, but cannot be used. ``machines`` are live objects."""
        for id_, schema in stored.items():
            if self.class_for(id_, schema, machines[id_]) is None and not self.lacks(stored):
                raise SchemaDiffers(
                    f"the frozen copy of {self.title} does not have the schema that the cluster has stored. Give the class the "
                    f"arguments and the installed libraries that it had before: {listed(_places(stored, self.schema), '; ')}"
                )

    def class_for(self, id_: int, stored: Schema, root: StateMachine) -> type | None:
        """Returns the live or frozen class that has a stored schema, or None. ``root`` is an object of the live class.

        Raises ConfigError if the frozen copy cannot be used.
        """
        if identity(stored) == identity(self.schema[id_]):
            return type(root)
        for kind in [copy.load() for copy in copies_of(type(root)) if copy.checksum == stored[CODE]]:
            try:
                if identity(schema_of(state_in(new_object(root, kind)))) == identity(stored):
                    return kind
            except TypeError as error:
                raise ConfigError(f"the frozen copy in {kind.__module__} cannot be used: {error}") from error
        return None


BYTES: Final = Code()
_codes: dict[object, Code] = {}


def code_of(machines: Mapping[int, StateMachine]) -> Code:
    """Returns the code of new state machines."""
    states = {id_: state_in(machines[id_]) for id_ in sorted(machines) if machines[id_].commands_of is not None}
    if not states:
        return BYTES
    if (code := _codes.get(key := tuple(states.items()))) is None:
        schema = {id_: dict(schema_of(state)) for id_, state in states.items()}
        text = msgspec.json.encode([(id_, identity(each)) for id_, each in schema.items()])
        code = _codes.setdefault(key, Code(states, schema, hashlib.blake2b(text, digest_size=16).hexdigest()))
    return code


def _places(stored: GroupSchema, own: GroupSchema) -> list[str]:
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
    """The name of its :class:`Code`."""
    number: int = 1
    """``self.paxos.version``, for the classes that number their own rules: state machines of bytes, and those of the library."""


class Stop(msgspec.Struct, frozen=True, order=True):
    """The code of this version has stopped a group."""

    version: int
    converting: bool
    """Whether the conversion to this version has failed."""


class Accepted(msgspec.Struct, frozen=True):
    """The operator's leave to replay values with newer code: see ``paxos admin accept-code``."""

    version: int
    """The code that follows this version takes the place of missing code, up to this version."""
    stop: Stop | None
    """With a stop, it takes the place of this version even if the node has its code."""
    alone: bool
    """Whether the cluster has only this node. The results are not compared then."""


class Schemas(msgspec.Struct, frozen=True, omit_defaults=True):
    """The versions of the typed kinds. Each change makes a new object, so other threads may read an old one."""

    #: By kind and number. A kind whose state machines take bytes has no entry.
    bound: dict[str, dict[int, Version]] = {}
    #: By the name of the code: the bound schemas, and those in the rows of the members.
    texts: dict[str, GroupSchema] = {}
    #: By kind, state machine and checksum: the first version that had this ``upgrade_from``. It runs for no other version.
    hooks: dict[str, dict[int, dict[str, int]]] = {}
    #: These two are facts about one node, by kind. Only its file has them.
    stopped: dict[str, Stop] = {}
    accepted: dict[str, Accepted] = {}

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

    def hook_version(self, kind: str, id_: int, hook: str) -> int:
        """Returns the version for which an ``upgrade_from`` runs: NEWEST if no version has had it, and 0 without a hook."""
        return self.hooks.get(kind, {}).get(id_, {}).get(hook, NEWEST) if hook else 0

    def reaches(self, other: Schemas) -> bool:
        """Returns whether this object has come at least as far in the log as ``other``."""
        return all(self.newest(kind) >= other.newest(kind) for kind in other.bound)

    def with_texts(self, new: Mapping[str, GroupSchema], offered: Iterable[str]) -> Schemas:
        """Adds texts. Keeps only those that are bound, or whose names are ``offered``."""
        used = {*offered, *(each.code for versions in self.bound.values() for each in versions.values())}
        return replace(self, texts={name: text for name, text in {**new, **self.texts}.items() if name in used})

    def with_next(self, kind: str, version: Version, copies: Container[str] = ()) -> Schemas:
        """Binds the next version, whose text must be there. Forgets old versions whose code is not among ``copies``."""
        number, hooks = self.newest(kind) + 1, dict(self.hooks.get(kind, {}))
        kept = {
            old: each
            for old, each in self.bound.get(kind, {}).items()
            if old > number - RETAINED or all(schema[CODE] in copies for schema in self.schema(kind, old).values())
        }
        for id_, schema in self.texts.get(version.code, {}).items():
            if hook := schema.get(HOOK):
                hooks[id_] = {hook: number} | hooks.get(id_, {})
        return replace(self, bound=self.bound | {kind: kept | {number: version}}, hooks=self.hooks | {kind: hooks})

    def places(self, stored: str, own: str) -> list[str]:
        """Returns the differences between the codes with these names. The empty name stands for bytes."""
        return [] if stored == own else _places(self.texts.get(stored, {}), self.texts.get(own, {}))

    def changes(self, kind: str, version: int, code: Code) -> str:
        """Describes how code differs from that of a version."""
        stored = self.schema(kind, version)
        return listed(_places(stored, code.schema), "; ") if stored else "the cluster has forgotten this version"

    def refusal(self, kind: str, code: Code, *, used: bool = False) -> SchemaDiffers | None:
        """Returns the error for code that has other state machines than a kind, or None.

        ``used``: the kind has a state. If it has no schema all the same, its state machines take bytes.
        """
        stored = self.schema(kind, self.newest(kind))
        if stored.keys() == code.schema.keys() or not (stored or used):
            return None
        names = f" ({code.title})" if code.name else ""
        return SchemaDiffers(
            f"the state machines of {kind_title(kind) if kind else 'this node'}{names} are not those of the cluster: "
            f"{listed(_places(stored, code.schema), '; ')}. No version can add or remove a state machine, or change it between "
            f"bytes and typed commands. Check the setting {'kinds' if kind else 'state_machine'}=. If the code has changed, "
            f"restore the old code, and give the new state machine a new kind in kinds=. {_NEW_DIRECTORY}"
        )

    def check_upgrade(self, kind: str, code: Code, *, may_lag: bool = False) -> None:
        """Raises SchemaDiffers if the state of a kind could not be converted for this code.

        ``may_lag``: a later frozen copy may have come into force meanwhile.
        """
        newest = self.newest(kind)
        for id_, stored in self.schema(kind, newest).items():
            if identity(stored) == identity(own := code.schema.get(id_, stored)):
                continue
            ran = self.hook_version(kind, id_, own[HOOK])
            try:
                _check_storage(stored, own)
                if (copy := self._passed_over(kind, id_, stored, code)) and not may_lag:
                    raise TypeError(
                        f"the frozen copy {copy} has an {CONVERT} that has never run in this cluster. Deploy that release "
                        "first, and upgrade. If this code replaces that conversion, delete that copy, or its line in "
                        "paxos_frozen/__init__.py if it was pruned"
                    )
                if stored[STORAGE] == IN_ATTRIBUTES and not copy:
                    check_conversion(stored, own, code.states[id_], hook=ran > newest)
            except TypeError as error:
                earlier = [number for number, each in self.bound[kind].items() if each.code == code.name]
                was = f", which is the code of the earlier version {earlier[-1]}," if earlier else ""
                raise SchemaDiffers(
                    f"{code.title}{was} cannot follow version {newest} of {kind_title(kind)}, so nothing was changed "
                    f"(see {GUIDE}): {error}"
                ) from None

    def _passed_over(self, kind: str, id_: int, stored: Schema, code: Code) -> str | None:
        """Returns the name of a copy after the one in force, if this code would leave out its ``upgrade_from``.

        Raises TypeError if this code brings back the ``upgrade_from`` of a release from before the cluster.
        """
        history, own = history_of(code.states[id_].rules.owner), code.schema[id_][HOOK]
        checksums = [checksum for _, checksum, _ in history]
        for at, (name, _, hook) in enumerate(history) if stored[CODE] in checksums else ():
            if self.hook_version(kind, id_, hook) == NEWEST:
                is_later = at >= checksums.index(stored[CODE])
                if is_later and hook != own:
                    return name
                if not is_later and hook == own and stored[STORAGE] != ON_DISK:
                    raise TypeError(
                        f"its {CONVERT} (of {name}) is older than the state of this cluster. Remove it. But if the state "
                        "still needs it, the copies are out of order: keep it, and delete that copy, which never ran here"
                    )
        return None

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


class NodeCode(NamedTuple):
    """Tells a mirror the name of the live code of its node, the kind of its group, and the versions."""

    name: str
    kind: str
    schemas: Schemas


def _check_storage(stored: Schema, own: Schema) -> None:
    before, after = stored[STORAGE], own[STORAGE]
    if before != after and (before != IN_ATTRIBUTES or after == ON_DISK):
        raise TypeError(
            f"the state is {before}, but this code keeps it {after}. Make a group of a new kind, and copy the data with commands"
        )


def with_leave(schemas: Schemas, files: Files, signature: str) -> Schemas:
    """Adds what ``paxos admin accept-code`` has allowed at a node. A replay must choose the same code as that node."""
    return replace(schemas, accepted=Schemas.read(files, signature).accepted)
