"""The *recorded schemas*: the releases of the code that each typed kind has had, and which member runs which (rule 84).

A *kind* is the type of a group. A *schema* describes all typed state machines of a kind in one release, and a checksum identifies
it. The recorded schemas are replicated state of the *first group*, which holds the cluster's metadata. version_table.py changes
them when it applies a record, so the methods here must be deterministic. typed/releases/schema.py validates a new schema.

The descriptions are opaque texts here. Only ``paxos.typed`` can read them. So a node whose state machines take bytes, and a tool,
keep the same recorded schemas as all other nodes without that package.

Schemas that differ only in the values of their defaults are *variants*, and share a number. With ``datetime.now()`` as a default,
each start of one release is another variant. A *drop* is an operator's order to delete the stored values of a name.
"""

import struct
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from paxos import old_formats
from paxos.errors import SchemaDiffers, kind_title, listed
from paxos.group.system.records import AddSchema, Drop, DropNames
from paxos.logger import logger
from paxos.native.log import quarantine_mark
from paxos.native.log._python_files import Files
from paxos.native.protocol._codec import checksum as crc_of

#: A kind keeps this many of its newest schemas, and those of its members.
KEPT_SCHEMAS: Final = 32
#: A kind keeps this many variants of each of these schemas, and those of its members.
KEPT_VARIANTS: Final = 4
#: The checksums of variants are equal up to this mark.
VARIANT_MARK: Final = "-"
#: The file beside the checkpoints has a copy of the schemas, so that ``open`` can validate its own without reading the log.
FILE: Final = "schemas"
#: This file has only the drops that an operator has ordered while the node was stopped (rule 90).
DROPS_FILE: Final = "drops"
_HEAD: Final = struct.Struct("<I16s")  # the checksum of the rest, and the cluster token


def are_variants(checksum: str, other: str) -> bool:
    """Whether two schemas differ at most in the values of their defaults."""
    return checksum.partition(VARIANT_MARK)[0] == other.partition(VARIANT_MARK)[0]


class RecordedSchema(msgspec.Struct, frozen=True, array_like=True):
    """One schema of a kind."""

    number: int
    """Schemas are numbered from 1, in the order of their first appearance."""
    description: str


class RecordedSchemas(msgspec.Struct, frozen=True, omit_defaults=True):
    """The schemas of one kind. Each change makes a new object, so other threads may read an old one."""

    revision: int = 0
    """Rises with each change. 0: the kind has no schema."""
    machines: tuple[int, ...] = ()
    """The ids of the typed state machines."""
    schemas: dict[str, RecordedSchema] = {}
    """By checksum, the oldest first."""
    last_number: int = 0
    union: str = ""
    """Describes the stored names of all schemas, including those that are no longer kept."""
    members: dict[int, str] = {}
    """The checksum of the last recorded schema that each member has run. The member that has last changed it comes last."""
    drops: tuple[Drop, ...] = ()
    restored_from: str = ""
    """After a restore or a recovery, until a member has a recorded schema: the checksum of the old majority's schema."""

    def number(self, checksum: str) -> int:
        """Returns the number of a schema, or 0 if it is not recorded."""
        found = self.schemas.get(checksum)
        return 0 if found is None else found.number

    def variants(self, checksum: str) -> list[RecordedSchema]:
        """Returns the recorded variants of a schema, the oldest first. The schema itself need not be recorded."""
        return [each for other, each in self.schemas.items() if are_variants(checksum, other)]

    def shared_number(self, checksum: str) -> int:
        """Returns the number of any variant of a schema, or 0."""
        return self.number(checksum) or max((each.number for each in self.variants(checksum)), default=0)

    def is_in_use(self, checksum: str) -> bool:
        """Whether a member has a variant of a schema."""
        return any(are_variants(checksum, each) for each in self.members.values())

    def has_drop(self, drop: Drop) -> bool:
        return any(each.id == drop.id for each in self.drops)

    def of_majority(self) -> str:
        """Returns the checksum of the schema that most members run, and of the older one in a tie.

        Without members, the newest schema counts. Without schemas, the text is empty.
        """
        if self.restored_from in self.schemas:
            return self.restored_from
        if not self.members:
            return max(self.schemas, key=self.number, default="")
        counts = Counter(map(self.number, self.members.values()))
        return max(sorted(self.members.values()), key=lambda each: (counts[self.number(each)], -self.number(each)))

    def last_deployed(self) -> str:
        """Returns the checksum of the schema to which a deployment or a rollback is moving the members, or ""."""
        return next(reversed(self.members.values()), "")

    def _members_with(self, node: int, checksum: str) -> dict[int, str]:
        """Returns ``members`` with this schema for ``node``. A change of its release moves the node to the end of the order."""
        members = dict(self.members)
        if not are_variants(members.get(node, checksum), checksum):
            del members[node]
        return members | {node: checksum}

    def after_restore(self) -> RecordedSchemas:
        return replace(self, restored_from=self.of_majority())

    def of_members(self, nodes: Collection[int]) -> RecordedSchemas:
        """Returns a copy without the nodes that have left the cluster."""
        return replace(self, members={node: each for node, each in self.members.items() if node in nodes})

    def with_member(self, node: int, checksum: str | None) -> RecordedSchemas:
        """Records the schema of a member, if that schema is recorded. None: the member lacks the kind."""
        members = dict(self.members)
        restored_from = self.restored_from
        if checksum is None:
            members.pop(node, None)
        elif checksum in self.schemas:
            members = self._members_with(node, checksum)
            restored_from = ""
        revision = self.revision if members == self.members else self.revision + 1
        return replace(self, revision=revision, members=members, restored_from=restored_from)

    def with_schema(self, record: AddSchema) -> RecordedSchemas:
        """Adds a schema, and forgets old ones."""
        number = self.shared_number(record.checksum) or self.last_number + 1
        added = replace(
            self,
            machines=record.machines,
            schemas=self.schemas | {record.checksum: RecordedSchema(number, record.description)},
            last_number=max(number, self.last_number),
            members=self.of_members(record.members)._members_with(record.node, record.checksum),
            restored_from="",
        )
        return added._without(added.schemas.keys() - added._kept(), record.union)

    def _kept(self) -> set[str]:
        """Returns the checksums of the schemas that must not be forgotten; see ``KEPT_SCHEMAS`` and ``KEPT_VARIANTS``."""
        by_number: dict[int, list[str]] = {}
        for checksum, each in self.schemas.items():
            by_number.setdefault(each.number, []).append(checksum)
        kept = set(self.members.values())
        for number in sorted(by_number)[-KEPT_SCHEMAS:]:
            kept.update(by_number[number][-KEPT_VARIANTS:])
        return kept

    def with_drops(self, record: DropNames) -> RecordedSchemas:
        """Adds drops, and forgets the schemas that have their names."""
        return replace(self, drops=(*self.drops, *record.drops))._without(record.forgotten, record.union)

    def _without(self, forgotten: Collection[str], union: str) -> RecordedSchemas:
        schemas = {checksum: each for checksum, each in self.schemas.items() if checksum not in forgotten}
        members = {node: checksum for node, checksum in self.members.items() if checksum in schemas}
        return replace(self, revision=self.revision + 1, schemas=schemas, union=union, members=members)


NO_SCHEMAS: Final = RecordedSchemas()


def other_machines(
    kind: str, known: RecordedSchemas, ids: Collection[int], *, used: bool = False
) -> SchemaDiffers | None:
    """Returns the error for code whose typed state machines have other ``ids`` than those of a kind, or None.

    ``used`` says that the kind already has a state. A used kind without a schema has state machines that take bytes.
    """
    differing = sorted({*ids} ^ {*known.machines})
    if not differing or not (known.revision or used):
        return None
    reasons = [
        f"state machine {id_} has typed commands in this code, but not in the cluster"
        if id_ in ids
        else f"state machine {id_} has typed commands in the cluster, but not in this code"
        for id_ in differing
    ]
    whose, setting = (kind_title(kind), "kinds") if kind else ("this node", "state_machine")
    return SchemaDiffers(
        f"the state machines of {whose} are not those of the cluster: {listed(reasons, '; ')}. No release can add or remove a "
        f"state machine, or change it between bytes and typed commands. Check the setting {setting}=. If the code has changed, "
        "restore the old code, and give the new state machine a new kind in kinds=. While you develop, you can instead keep "
        "this directory, and start with a new directory"
    )


def read_schemas(files: Files, cluster_token: str, name: str = FILE) -> dict[str, RecordedSchemas]:
    """Returns the schemas in the file, by kind. The log and the checkpoints have them, too, so a corrupt file does no harm."""
    if name not in files.names():
        return read_schemas(files, cluster_token, old_formats.SCHEMAS_FILE) if name == FILE else {}
    try:
        with files.open(name) as file:
            data = file.read(0, file.size)
        crc, cluster = _HEAD.unpack_from(data)
        if crc != crc_of(data[4:]):
            raise ValueError("its checksum is wrong")
        if cluster.hex() != cluster_token:
            return {}
        return msgspec.json.decode(old_formats.schemas_by_kind(data[_HEAD.size :]), type=dict[str, RecordedSchemas])
    except (OSError, ValueError, struct.error) as error:
        logger.warning("%s/%s is corrupt, so this node does without it: %s", files.path, name, error)
        return {}


def write_schemas(files: Files, cluster_token: str, schemas: Mapping[str, RecordedSchemas], name: str = FILE) -> None:
    """Replaces the file durably. Raises OSError."""
    data = bytes.fromhex(cluster_token) + msgspec.json.encode(schemas)
    quarantine_mark.replace(files, name, struct.pack("<I", crc_of(data)) + data)
    if name == FILE and old_formats.SCHEMAS_FILE in files.names():
        files.remove(old_formats.SCHEMAS_FILE)
