"""Decides when a rolling upgrade may switch to new behaviour. The first group keeps this table for the whole cluster.

A *kind* is a type of group. Each member reports in a *version entry* which code it has. A kind whose state machines take bytes
has a version, which rises only to one that all members know (rule 38). A *span* is the oldest and the newest version that a
member knows. A typed kind has *schemas* instead, the releases of its code (rule 84); see recorded_schemas.py.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from paxos.group.system.recorded_schemas import NO_SCHEMAS, RecordedSchemas
from paxos.group.system.records import AddSchema, DropNames, Incarnation, Knows
from paxos.machine.inspection import UNVERSIONED, Span

#: The kind of the first group.
FIRST: Final = ""


class VersionTable:
    """``of_first()`` returns the version that is in force in the first group. Other threads may read the attributes."""

    __slots__ = ("_of_first", "classes", "entries", "kinds")

    def __init__(self, of_first: Callable[[], int]) -> None:
        self._of_first = of_first
        self.restore({}, {}, {})

    def restore(self, entries: dict[int, Knows], kinds: dict[str, int], classes: dict[str, RecordedSchemas]) -> None:
        """Sets the entries by node, the versions of the named kinds, and the schemas of the typed kinds."""
        self.entries, self.kinds, self.classes = entries, kinds, classes

    def add_entry(self, entry: Knows) -> None:
        """Replaces the entry of a member."""
        self.entries = {**self.entries, entry.node: entry}
        self.classes = self._schemas_with(entry)

    def has_entry(self, entry: Knows) -> bool:
        """Whether an entry would change nothing. The proposer of a schema may have left out a member that was new."""
        return self.entries.get(entry.node) == entry and self._schemas_with(entry) == self.classes

    # -- schemas

    def _schemas_with(self, entry: Knows) -> dict[str, RecordedSchemas]:
        return {kind: known.with_member(entry.node, entry.schemas.get(kind)) for kind, known in self.classes.items()}

    def change_schemas(self, record: AddSchema | DropNames) -> None:
        """Applies a record, unless the schemas have changed since its proposer has validated it."""
        known = self.classes.get(record.kind, NO_SCHEMAS)
        if record.revision != known.revision:
            return
        if isinstance(record, DropNames):
            known = known.with_drops(record)
        else:
            known = known.with_schema(record)
            for node, entry in self.entries.items():
                if entry.schemas.get(record.kind) == record.checksum:
                    known = known.with_member(node, record.checksum)
        self.classes = self.classes | {record.kind: known}

    def note_restore(self) -> None:
        """Call this for a new epoch. The new nodes may run a release that came long after the recorded ones."""
        self.classes = {kind: known.after_restore() for kind, known in self.classes.items()}

    def has_schemas(self, member: Incarnation, kinds: Sequence[str]) -> bool:
        """Whether a member has reported a recorded schema for each of these typed kinds that it can run."""
        entry = self.entries.get(member[0])
        if entry is None or entry.incarnation != member[1]:
            return not self.classes
        runs = [kind for kind in kinds if kind in entry.spans and entry.schemas.get(kind) != ""]
        return all(entry.schemas.get(kind) in self.classes[kind].schemas for kind in runs)

    # -- versions

    def version_of(self, kind: str) -> int:
        """Returns the version that all groups of a kind must upgrade to."""
        return self._of_first() if kind == FIRST else self.kinds.get(kind, 1)

    def spans(self, kind: str, members: Iterable[Incarnation]) -> dict[int, Span]:
        """Returns the versions of a kind that each member knows. Leaves out members that do not have this kind."""
        found = {}
        for node, incarnation in members:
            entry = self.entries.get(node)
            if entry is None or entry.incarnation != incarnation:
                found[node] = UNVERSIONED
            elif kind in entry.spans:
                found[node] = entry.spans[kind]
        return found

    def possible(self, members: Sequence[Incarnation], only: str | None = None) -> dict[str, int]:
        """Returns the kinds whose version can rise, with the highest version that all these members know.

        With ``only``, considers only this kind.
        """
        found = {}
        for kind in sorted({kind for entry in self.entries.values() for kind in entry.spans if only in (None, kind)}):
            version = min((high for _, high in self.spans(kind, members).values()), default=1)
            if version > self.version_of(kind):
                found[kind] = version
        return found

    def upgrade(self, members: Sequence[Incarnation], only: str | None) -> dict[str, int]:
        """Raises the versions that are :meth:`possible`, and returns them. The caller raises that of the first group."""
        raised = self.possible(members, only)
        self.kinds = self.kinds | {kind: version for kind, version in raised.items() if kind != FIRST}
        return raised

    def begin_kind(self, kind: str, voters: Sequence[Incarnation], others: Iterable[int]) -> None:
        """Call this before a group is created for a kind that has no groups. ``others`` are all nodes that know the kind.

        The kind has no old state, so it begins with the newest version that its nodes know.
        """
        members = {node: self.entries[node].incarnation if node in self.entries else "" for node in others}
        self.upgrade(list((members | dict(voters)).items()), kind)
