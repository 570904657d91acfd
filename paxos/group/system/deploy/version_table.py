"""The table of versions, which the first group keeps. It has the version of each kind of group, and a *version entry* for each
member, which names the member's code (rule 38).

An untyped state machine numbers its own versions. The cluster numbers the versions of a typed kind: each upgrade adds one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from paxos.errors import kind_title, listed
from paxos.group.system.deploy.schemas import FIRST, NO_SCHEMAS, Release, Schemas, Version
from paxos.group.system.kind_classes import NO_CLASSES, KindClasses
from paxos.group.system.records import AddClass, DropNames, GroupSchema, Incarnation, Knows, Raise, Rollback
from paxos.machine.inspection import UNVERSIONED, Span
from paxos.typed.releases.schema import CODE, identity


class VersionTable:
    """``of_first()`` returns the version that is in force in the first group. Other threads may read the attributes."""

    __slots__ = ("_of_first", "classes", "entries", "kinds", "schemas")

    def __init__(self, of_first: Callable[[], int]) -> None:
        self._of_first = of_first
        self.classes: dict[str, KindClasses] = {}
        self.restore({}, {}, NO_SCHEMAS)

    def restore(self, entries: dict[int, Knows], kinds: dict[str, int], schemas: Schemas) -> None:
        """Sets the entries by node, the versions of the named kinds, and the schemas."""
        self.entries, self.kinds, self.schemas = entries, kinds, schemas

    def add_entry(self, entry: Knows) -> None:
        """Replaces the entry of a member."""
        highs = [entry.spans.get(kind, UNVERSIONED)[1] for kind, code in entry.codes.items() if code]
        if highs and not self.schemas.recipes:  # a new cluster begins with the newest rules
            self.schemas = replace(self.schemas, recipes=min(highs))
        self.entries = {**self.entries, entry.node: replace(entry, texts={})}
        self._keep_texts(entry.texts)
        self.classes = {
            kind: known.with_member(entry.node, entry.classes.get(kind)) for kind, known in self.classes.items()
        }

    def change_classes(self, record: AddClass | DropNames) -> None:
        """Applies a record, unless the classes have changed since its proposer has judged it."""
        known = self.classes.get(record.kind, NO_CLASSES)
        if record.revision != known.revision:
            return
        if isinstance(record, DropNames):
            known = known.with_drops(record)
        else:
            known = known.with_class(record)
            for node, entry in self.entries.items():
                if entry.classes.get(record.kind) == record.checksum:
                    known = known.with_member(node, record.checksum)
        self.classes = self.classes | {record.kind: known}

    def version_of(self, kind: str) -> int:
        """Returns the version that all groups of a kind must upgrade to."""
        return self.schemas.newest(kind) or (self._of_first() if kind == FIRST else self.kinds.get(kind, 1))

    def rules_of(self, kind: str) -> Version:
        """Returns the code and the number that are in force for a kind. The code is empty for an untyped kind."""
        return self.schemas.in_force(kind) if kind in self.schemas.bound else Version("", self.version_of(kind))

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

    def offers(self, kind: str, members: Iterable[Incarnation]) -> dict[int, str]:
        """Returns the name of the live code of each member that knows ``kind``. The name is empty for an untyped kind.

        A member needs no entry as long as it runs the code in force.
        """
        found, in_force = {}, self.rules_of(kind).code
        for node, incarnation in members:
            entry = self.entries.get(node)
            if entry is None or entry.incarnation != incarnation or entry.codes.get(kind) == "":
                if in_force:
                    found[node] = in_force
            elif kind in entry.spans:
                found[node] = entry.codes.get(kind, "")
        return found

    def possible(
        self, members: Sequence[Incarnation], only: str | None = None, overrules: Mapping[str, int] = {}
    ) -> dict[str, Version]:
        """Returns the kinds whose version can rise, with the code and the highest number that all these members have.

        With ``only``, considers only this kind. A kind without a schema never gets a schema here. Rolled-back code is
        considered only if ``overrules`` has the version of that rollback.
        """
        found = {}
        for kind in sorted({kind for entry in self.entries.values() for kind in entry.spans if only in (None, kind)}):
            now, codes = self.rules_of(kind), set(self.offers(kind, members).values())
            number = min((high for _, high in self.spans(kind, members).values()), default=1)
            code = codes.pop() if now.code and len(codes) == 1 and self._same_machines(now.code, *codes) else now.code
            if code == self.schemas.withdrawn.get(kind) and overrules.get(kind) != self.version_of(kind):
                continue
            if (new := Version(code, max(number, now.number))) != now:
                found[kind] = new
        return found

    def _same_machines(self, code: str, other: str) -> bool:
        return self.schemas.texts.get(code, {}).keys() == self.schemas.texts.get(other, {}).keys()

    def upgrade(self, record: Raise) -> dict[str, int]:
        """Applies a Raise record, and returns the new version of each upgraded kind."""
        raised, release = self.possible(record.members, record.kind, record.overrules), self.schemas.release
        if record.only_code:
            limited = {kind: self._limited(kind, each, 0) for kind, each in raised.items()}
            raised = {kind: each for kind, each in limited.items() if each != self.rules_of(kind)}
        for kind, version in raised.items():
            self._note_release(kind, version.code)
        # An upgrade of a class of bytes cannot be rolled back, and it also prevents the rollback of the previous release.
        if self.schemas.release is release and not all(each.code for each in raised.values()):
            self.schemas = replace(self.schemas, release=None)
        return {kind: self.raise_to(kind, version) for kind, version in raised.items()}

    def _limited(self, kind: str, version: Version, most: int) -> Version:
        """Keeps the recipes at the version ``most``, or at the one in force. Only an upgrade may end the way back (rule 84)."""
        most = max(most, self.rules_of(kind).number) if version.code else version.number
        return Version(version.code, min(version.number, most))

    def _note_release(self, kind: str, code: str) -> None:
        """Notes what a rollback must undo. A release may upgrade its kinds in several separate records."""
        if self.rules_of(kind).code in ("", code):
            return
        last = self.schemas.release
        if last is None or last.rolled_back or last.codes.get(kind) != code or kind in last.before:
            last = Release(next(entry.codes for entry in self.entries.values() if entry.codes.get(kind) == code), {})
        self.schemas = replace(self.schemas, release=replace(last, before=last.before | {kind: self.version_of(kind)}))

    def roll_back(self, record: Rollback) -> dict[str, int]:
        """Applies a Rollback record, and returns the new version of each kind that was rolled back."""
        old = self.schemas
        if old.release is None or record.versions != old.versions() or not (previous := old.previous()):
            return {}
        raised = {kind: self.raise_to(kind, each, old.texts[each.code]) for kind, each in previous.items()}
        withdrawn = self.schemas.withdrawn | old.awaited() | {kind: old.in_force(kind).code for kind in previous}
        self.schemas = replace(self.schemas, release=replace(old.release, rolled_back=True), withdrawn=withdrawn)
        return raised

    def raise_to(self, kind: str, version: Version, schema: GroupSchema | None = None) -> int:
        """Adds the next version of a kind, and returns its number. Pass ``schema`` if no version entry supplies it."""
        if schema is not None:
            self.schemas = replace(self.schemas, texts=self.schemas.texts | {version.code: schema})
        if version.code:
            copies = {copy for entry in self.entries.values() for copy in entry.copies}
            self.schemas = self.schemas.with_next(kind, version, copies)
            self._keep_texts({})
            self.schemas = replace(self.schemas, recipes=max(self.schemas.recipes, version.number))
        number = self.schemas.newest(kind) or version.number
        if kind != FIRST:
            self.kinds = self.kinds | {kind: number}
        return number

    def _founders(self, voters: Sequence[Incarnation], others: Iterable[int], creator: int) -> list[Incarnation]:
        """Returns the nodes that decide with which version and schema a kind begins. ``creator`` comes first."""
        members = {node: entry.incarnation if (entry := self.entries.get(node)) else "" for node in others} | dict(
            voters
        )
        return sorted(members.items(), key=lambda member: member[0] != creator)

    def begin_kind(self, kind: str, voters: Sequence[Incarnation], others: Iterable[int], creator: int = 0) -> None:
        """Call this before a group is created for a kind that has no groups. ``others`` are all nodes that know the kind.

        The kind has no old state, so it begins with the newest code that its nodes have. This method cannot refuse the group,
        because tools replay the table of groups without version entries. So ``creator`` must check :meth:`first_conflict` first.
        """
        members = self._founders(voters, others, creator)
        version = self.possible(members, kind).get(kind)
        if creator and kind not in self.schemas.bound and (code := next(iter(self.offers(kind, members).values()), "")):
            # A member without an entry is assumed to know only version 1, which the creator may no longer support.
            lowest = self.spans(kind, members).get(creator, UNVERSIONED)[0]
            version = Version(code, max(lowest, min(high for _, high in self.spans(kind, members).values())))
        version = version and self._limited(kind, version, self.schemas.recipes)
        if version is not None and version != self.rules_of(kind):
            self._note_release(kind, version.code)
            self.raise_to(kind, version)

    def _keep_texts(self, new: Mapping[str, GroupSchema]) -> None:
        offered = (name for entry in self.entries.values() for name in entry.codes.values())
        self.schemas = self.schemas.with_texts(new, offered)

    def _conflict(self, kind: str, offers: Mapping[int, str]) -> str | None:
        """Describes how the code of some nodes differs. Returns None if it is the same."""
        if len(set(offers.values())) < 2:
            return None
        usual = max(offers.values(), key=list(offers.values()).count)
        same = [node for node, name in offers.items() if name == usual]
        others = [
            f"On node {node}: {listed(self.schemas.differences(usual, name), '; ')}"
            for node, name in offers.items()
            if name != usual
        ]
        return ". ".join([f"the new code of {kind_title(kind)} differs from that of the nodes {same}", *others])

    def conflicts(self, members: Sequence[Incarnation], only: str | None = None) -> dict[str, str]:
        """Returns the kinds for which these members have different new code, with the differences."""
        found = {}
        for kind in self.schemas.bound:
            new = {node: name for node, name in self.offers(kind, members).items() if name != self.rules_of(kind).code}
            if only in (None, kind) and (conflict := self._conflict(kind, new)) is not None:
                found[kind] = conflict
        return found

    def first_conflict(self, kind: str, voters: Sequence[Incarnation], others: Iterable[int]) -> str | None:
        """Returns how the code differs among the nodes that decide a kind's first version in :meth:`begin_kind`, or None."""
        if kind in self.schemas.bound:
            return None
        return self._conflict(kind, self.offers(kind, self._founders(voters, others, 0)))

    def fits(self, member: Incarnation, kinds: Iterable[str]) -> bool:
        """Returns whether a member has reported the code in force, live or frozen, for these typed kinds."""
        return self.has_code(member, {kind: self.rules_of(kind) for kind in kinds})

    def has_code(self, member: Incarnation, versions: Mapping[str, Version]) -> bool:
        """Returns whether a member has reported live or frozen code for all these ``versions`` of typed kinds."""
        entry = self.entries.get(member[0])
        if entry is None or entry.incarnation != member[1]:
            return not self.schemas.bound
        for kind, version in versions.items():
            stored = self.schemas.texts.get(version.code, {})
            for live in [self.schemas.texts.get(name, {}) for name in self.offers(kind, [member]).values()]:
                if live.keys() != stored.keys() or not all(
                    identity(each) == identity(live[id_]) or each[CODE] in entry.copies for id_, each in stored.items()
                ):
                    return False
        return True
