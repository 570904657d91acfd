"""The agreed state of a group: the times, the version of the rules, and keys (rules 37 to 39).

The agreed state is a part of the system state machine. In the first group it also has the format of the cluster, the version
for each kind of groups, the schemas, and a row for each member. A row names the versions that the code of the member knows, and
their schemas.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from paxos.engine import formats
from paxos.engine._timeline import SAVED_BYTES, Timeline
from paxos.errors import SchemaDiffers, UnknownVersion, kind_title, listed
from paxos.machine.context import Context, GroupContext
from paxos.machine.inspection import UNVERSIONED, Span, known_versions, span_text
from paxos.machine.replicated import convert_files, serving, wake
from paxos.machine.rules import classes_of
from paxos.machine.statemachine import StateMachine, has_marks
from paxos.system.answers import Answer, GivenMany, Runs, Step
from paxos.system.keys import KeyTable
from paxos.system.records import (
    SYSTEM,
    Bind,
    GroupSchema,
    Incarnation,
    KeyedCalls,
    KeyLimit,
    Knows,
    Lifetime,
    Raise,
    ResetTime,
    Stamp,
)
from paxos.system.schemas import NO_SCHEMAS, SchemaPending, Schemas, code_of

__all__ = ["FIRST", "Agreed", "is_stamp"]

#: The kind of the first group.
FIRST: Final = ""
_NEVER: Final = 9e9  # seconds; later times do not fit into a timestamp
_SIZE: Final = struct.Struct("<I")  # bytes of the JSON text in a snapshot
_LONGEST: Final = 1 << 28  # bytes of this text


class _Saved(msgspec.Struct, omit_defaults=True):
    """The agreed state in a checkpoint, without the times and the keys."""

    format: int
    in_force: int
    rows: dict[int, Knows]
    kinds: dict[str, int]
    epoch: int
    instance: int
    schemas: Schemas = NO_SCHEMAS
    unbound: bool = False
    ancestors: tuple[str, ...] = ()


def is_stamp(record: bytes) -> bool:
    """Returns whether a record for the system state machine is a timestamp."""
    return len(record) == Stamp.LAYOUT.size and record.startswith(Stamp.PREFIX)


def _has_timers(machine: StateMachine) -> bool:
    classes = [type(machine)] if machine.commands_of is None else classes_of(type(machine))
    return any(kind.wake_at is not StateMachine.wake_at for kind in classes)  # type: ignore[attr-defined]


def _wake_at(machine: StateMachine) -> float:
    at = serving(machine).wake_at()
    if not isinstance(at, int | float | None):
        raise TypeError(
            f"{type(machine).__name__}.wake_at() must return a steady time in seconds, or None, but not {at!r:.80}"
        )
    return _NEVER if at is None else at


class Agreed:
    """The agreed state of one group. It keeps the context of the ``machines`` up to date, and calls their ``wake``.

    ``last`` has the last instance that each state machine has stored itself. ``first``: whether this is the first group.
    Other threads may read the attributes.
    """

    def __init__(self, machines: Mapping[int, StateMachine], last: Mapping[int, int], *, first: bool = False) -> None:
        # The simulator wraps state machines, to check their results. The order of the ids is the order of their events.
        bare = {id_: getattr(machines[id_], "__wrapped__", machines[id_]) for id_ in sorted(machines)}
        self.classes: dict[int, type] = {id_: type(machine) for id_, machine in bare.items()}
        #: The versions that the code of this process knows.
        self.known = known_versions(self.classes)
        #: The schemas of the code of this process.
        self.code = code_of(bare)
        self._first = first
        self._context = GroupContext()
        self._machines = bare
        self._with_timers = {id_: machine for id_, machine in bare.items() if _has_timers(machine)}
        self._last = last
        self._instance = -1
        #: Whether the state has changed since the last call of :meth:`clear_news`.
        self.news = False
        #: The earliest steady time in ns at which a state machine wants to be woken, or None.
        self.due: int | None = None
        #: The newest format that this build knows.
        self.newest_format = formats.NEWEST
        #: The format of the cluster. It rises only in the first group.
        self.format = formats.OLDEST
        self.in_force = self._next = 1
        self.times = Timeline(self._context)
        self._context.share(bare, self.times.last_stamp)
        self._resets_time = False
        self.keys = KeyTable()
        self.rows: dict[int, Knows] = {}
        self.kinds: dict[str, int] = {}
        self.schemas = NO_SCHEMAS
        #: In the first group: the signatures of the clusters from which this one was restored or recovered (rule 47).
        self.ancestors: tuple[str, ...] = ()
        #: Whether this is a first group with typed state machines that has no schema yet. It must get no values.
        self.unbound = first and bool(self.code.checksums)
        self._refusal: SchemaDiffers | None = None  # why the state machines of the first group must apply nothing more
        #: In a named group with typed state machines: returns the highest version for which the node has checked their schema.
        self.heard: Callable[[], int] | None = None

    @property
    def fast_path(self) -> bool:
        """Whether an instance without records or a new version needs only ``times.take``, ``pass_time`` and ``plan_wake``."""
        return self.known[0] <= self.in_force and not self.unbound

    @property
    def has_timers(self) -> bool:
        """Whether a state machine has ``wake_at``."""
        return bool(self._with_timers)

    @property
    def context(self) -> Context:
        """The facts that the state machines read from ``self.paxos``."""
        return self._context

    @property
    def epoch(self) -> int:
        """The epoch of the last applied instance (rule 43)."""
        return self._context.epoch

    def raise_epoch(self, least: int, parent: str = "") -> None:
        """Begins a new epoch. A named group also gets its first epoch in this way, before its first instance."""
        self._context.epoch = max(least, self.epoch + 1)
        if parent:
            self.ancestors += (parent,)

    def go_only_to(self, heard: Callable[[], int]) -> None:
        """Sets ``heard``. Call this before the first instance or restore."""
        self.heard = heard

    def clear_news(self) -> None:
        """Call this when the node has noticed all changes so far."""
        self.news = False

    def _unknown(self, what: str) -> UnknownVersion:
        names = " and ".join(kind.__name__ for kind in self.classes.values())
        return UnknownVersion(
            f"{what} version {self.in_force} of the rules, but the code of {names} on this node knows "
            f"{span_text(self.known)}. Start this node with code that knows version {self.in_force}"
        )

    # -- an instance: begin, the records, check_values, the values, end

    def unheard(self, runs: Runs) -> int:
        """Returns the version that an instance brings into force, if the node has not heard of its schema yet. Otherwise 0."""
        if self.heard is None or not runs or runs[-1][0] != SYSTEM or not is_stamp(stamp := runs[-1][1][-1]):
            return 0
        version = int.from_bytes(stamp[4:8], "little")
        return version if self.in_force < version <= self.known[1] and version > self.heard() else 0

    def begin(self, instance: int, runs: Runs) -> None:
        """Takes the timestamp of an instance, which holds for all its values. Wakes the state machines whose time has come."""
        self._instance = self._context.instance = instance
        if not runs or runs[-1][0] != SYSTEM or not is_stamp(stamp := runs[-1][1][-1]):
            return
        # After the first group has a schema, only a record raises its version, because the record binds the next schema.
        if (version := self.times.take(instance, stamp)) and FIRST not in self.schemas.bound:
            self._next, self.news = max(self.in_force, version), True
            self._put_in_force()
        self.pass_time(self.times.steady)

    def pass_time(self, steady: int) -> None:
        """Forgets old keys, and wakes the state machines whose time has come. Call this with each timestamp, in ns."""
        self._instance = self._context.instance  # the fast path does not call `begin`
        self.keys.forget(steady)
        for id_, machine in self._with_timers.items():
            if self._applies(id_) and not self.unbound and _wake_at(machine) <= self._context.steady:
                self.check_values([id_])
                wake(machine)

    def _put_in_force(self) -> None:
        self.in_force = self._next
        if self.in_force > self.known[1]:
            raise self._unknown(f"since instance {self._instance}, the cluster uses")
        before, self._context.version = self._context.version, self.in_force
        for id_, machine in self._machines.items():
            serving(machine)  # converts the state, if another class serves this version
            if self._applies(id_):
                convert_files(machine, before)

    def rehearse_upgrade(self, instance: int) -> None:
        """Brings the newest version of the code into force, as ``instance`` might. Only for a copy outside of any node."""
        self.begin(instance, [])
        self._next = self.known[1]
        self.end()

    def applies(self, machine: int) -> bool:
        """Returns whether the results of the present instance are known. A state machine may have stored it already."""
        return self._instance > self._last.get(machine, -1) or has_marks(self._machines[machine])

    def _applies(self, machine: int) -> bool:
        return self._instance > self._last.get(machine, -1)

    def take_keyed(self, record: KeyedCalls, step: Step, values: list[bytes] | None = None) -> Answer | GivenMany:
        """Gives the values of a batch to their state machine, except for those whose keys have an outcome already."""
        return self.keys.take(record, self.times.steady, self.in_force, step, self.applies, values)

    def change(self, change: Knows | Raise | Lifetime | KeyLimit | ResetTime) -> None:
        """Applies a record. Raises UnknownVersion if the record names a format that this build does not know."""
        self.news = True
        if isinstance(change, Knows):
            self.rows = {**self.rows, change.node: replace(change, texts={})}
            self._keep_texts(change.texts)
        elif isinstance(change, Raise):
            self._raise_format(change.format)
            raised = self.possible(change.members, change.kind)
            for kind, version in raised.items():
                self._bind_up_to(kind, version, change.members)
            self._next = max(self._next, raised.pop(FIRST, 1))
            self.kinds = self.kinds | raised
        elif isinstance(change, ResetTime):
            self._resets_time = True  # all values of an instance have the same time
        elif isinstance(change, KeyLimit):
            self.keys.set_limit(change.keys)
        else:
            self.keys.set_lifetime(change.ns, self.times.steady)

    def _raise_format(self, number: int) -> None:
        if number > self.newest_format:
            raise UnknownVersion(
                f"the cluster has format {number}, but this release of paxos knows only the formats up to "
                f"{self.newest_format}. Start this node with the release that the other nodes run"
            )
        self.format = max(self.format, number)

    def check_values(self, machines: Iterable[int]) -> None:
        """Raises UnknownVersion if one of these state machines would get values under rules that its code no longer knows.

        Raises SchemaDiffers if the state machines of the first group do not fit its schemas.
        """
        if self.unbound and any(id_ in self.classes for id_ in machines):
            self.note_use()
        if self._refusal is not None:
            raise self._refusal
        if self.in_force < self.known[0] and any(id_ in self.classes and self._applies(id_) for id_ in machines):
            raise self._unknown(f"instance {self._instance} needs")

    def end(self) -> None:
        """Call this after the state machines have applied an instance, or were restored."""
        if self._next != self.in_force:
            self._put_in_force()
        if self._resets_time:
            self._resets_time = False
            self.times.reset_time()
        # A stored state that is ahead of the replay may belong to a later version than its code would be told.
        if self._with_timers and self._context.instance >= max(self._last.values(), default=-1):
            self.plan_wake()

    def plan_wake(self, *_instance: object) -> None:
        """Sets ``due``. Call this after each instance of a group with timers. It needs no arguments."""
        first = _NEVER
        for machine in self._with_timers.values():
            if (at := _wake_at(machine)) < first:
                first = at
        due = int(max(first, 0) * 1e9) if first < _NEVER else None
        if due != self.due:
            self.due, self.news = due, True

    # -- the rows of the first group

    def version_of(self, kind: str) -> int:
        """Returns the version that all groups of a kind must get."""
        return self.in_force if kind == FIRST else self.kinds.get(kind, 1)

    def spans(self, kind: str, members: Iterable[Incarnation]) -> dict[int, Span]:
        """Returns the versions of a kind that each member knows. Leaves out members that do not have this kind."""
        found = {}
        for node, incarnation in members:
            row = self.rows.get(node)
            if row is None or row.incarnation != incarnation:
                found[node] = UNVERSIONED
            elif kind in row.spans:
                found[node] = row.spans[kind]
        return found

    def possible(self, members: Sequence[Incarnation], only: str | None = None) -> dict[str, int]:
        """Returns the kinds whose version can rise, with the highest version that all these members know.

        With ``only``, considers only this kind. Leaves out the kinds in :meth:`conflicts`.
        """
        conflicts = self.conflicts(members, only)
        return {kind: version for kind, version in self._known_by_all(members, only).items() if kind not in conflicts}

    def _known_by_all(self, members: Sequence[Incarnation], only: str | None) -> dict[str, int]:
        kinds = sorted({kind for row in self.rows.values() for kind in row.spans if only in (None, kind)})
        common = {kind: min((high for _, high in self.spans(kind, members).values()), default=1) for kind in kinds}
        return {kind: version for kind, version in common.items() if version > self.version_of(kind)}

    def _founders(self, voters: Sequence[Incarnation], others: Iterable[int], creator: int) -> list[Incarnation]:
        """Returns the nodes that decide with which version and schema a kind begins. ``creator`` comes first."""
        members = {node: row.incarnation if (row := self.rows.get(node)) else "" for node in others} | dict(voters)
        return sorted(members.items(), key=lambda member: member[0] != creator)

    def begin_kind(self, kind: str, voters: Sequence[Incarnation], others: Iterable[int], creator: int = 0) -> None:
        """Call this before a kind without groups gets one. ``others`` are all nodes that know the kind.

        Such a kind has no old state. So it begins with the highest version that its nodes know. The group is made in any
        case, because tools replay the table without the rows. So the ``creator`` asks :meth:`first_conflict` before.
        """
        members = self._founders(voters, others, creator)
        if (version := self.possible(members, kind).get(kind)) is not None:
            self._bind_up_to(kind, version, members)
            self.kinds = self.kinds | {kind: version}
            self.news = True
        if creator and kind not in self.schemas.bound:
            # A member without a row counts as knowing version 1. But a typed group without a schema could never run.
            own = self.rows[creator].schemas.get(kind) if creator in self.rows else None
            if own and min(own) > self.version_of(kind) and not self._offers(kind, self.version_of(kind), members):
                self.kinds = self.kinds | {kind: min(own)}
            offers = list(self._offers(kind, self.version_of(kind), members).values())
            if checksum := self.schemas.common(offers) or next(iter(offers), ""):
                self.schemas, self.news = self.schemas.with_bound(kind, self.version_of(kind), checksum), True

    # -- the schemas in the first group

    def bind(self, instance: int, record: Bind) -> None:
        """Applies a record. The group has had no values, so it may begin with a later version than the one in force."""
        version = min((each for each in record.schemas if each >= self.in_force), default=None)
        if instance == record.instance and version is not None and FIRST not in self.schemas.bound:
            self._next, self.news = version, True
            self.schemas = self.schemas.with_bound(FIRST, version, record.schemas[version])
            self._keep_texts(record.texts)
            self._check_schemas()

    def note_use(self) -> None:
        """Call this at a value or a record that a node with typed state machines proposes only after the schema is bound."""
        if self.unbound:
            self._check_schemas(used=True)

    def _check_schemas(self, *, used: bool = False) -> None:
        if self._first:
            self._refusal = self.schemas.refusal(FIRST, self.code, used=used)
            self.unbound &= FIRST not in self.schemas.bound

    def _keep_texts(self, new: Mapping[str, GroupSchema]) -> None:
        offered = (name for row in self.rows.values() for each in row.schemas.values() for name in each.values())
        self.schemas = self.schemas.with_texts(new, offered)

    def _offers(self, kind: str, version: int, members: Iterable[Incarnation]) -> dict[int, str]:
        """Returns the checksum of the schema of each member that knows a version. It is empty for bytes."""
        found = {}
        for node, incarnation in members:
            row = self.rows.get(node)
            if row is not None and row.incarnation == incarnation and kind in row.spans:
                if kind not in row.schemas:
                    found[node] = ""
                elif version in row.schemas[kind]:
                    found[node] = row.schemas[kind][version]
        return found

    def _unbound_up_to(self, kind: str, version: int, members: Iterable[Incarnation]) -> list[int]:
        """Returns the versions that get a schema if a kind rises to ``version``. A kind without a schema gets none."""
        rows = [self.rows[node] for node, _ in members if node in self.rows]
        offered = {version, *(each for row in rows for each in row.schemas.get(kind, ()))}
        return sorted(each for each in offered if 0 < self.schemas.newest(kind) < each <= version)

    def _bind_up_to(self, kind: str, version: int, members: Sequence[Incarnation]) -> None:
        lowest = min(low for low, _ in self.spans(kind, members).values())
        for each in self._unbound_up_to(kind, version, members):
            if checksum := self.schemas.common(self._offers(kind, each, members).values()):
                self.schemas = self.schemas.with_bound(kind, each, checksum, lowest)
        self._keep_texts({})
        self._check_schemas()

    def _conflict(self, kind: str, version: int, offers: Mapping[int, str]) -> str | None:
        """Describes how the schemas of some nodes differ. Returns None if they all fit one of them."""
        if not offers or self.schemas.common(offers.values()) is not None:
            return None
        usual = max(offers.values(), key=list(offers.values()).count)
        same = [node for node, name in offers.items() if name == usual]
        others = [
            f"On node {node}: {listed(places, '; ')}"
            for node, name in offers.items()
            if (places := self.schemas.places(usual, name))
        ]
        where = f"version {version} of {kind_title(kind)}"
        return ". ".join([f"the schemas for {where} differ from that of the nodes {same}", *others])

    def conflicts(self, members: Sequence[Incarnation], only: str | None = None) -> dict[str, str]:
        """Returns the kinds whose version cannot rise only because the schemas of these members differ, with the reasons."""
        found = {}
        for kind, version in self._known_by_all(members, only).items():
            for each in self._unbound_up_to(kind, version, members):
                offers = self._offers(kind, each, members)
                if each == version and not any(offers.values()):
                    found[kind] = f"no member has a schema for version {each} of {kind_title(kind)}"
                elif (conflict := self._conflict(kind, each, offers)) is not None:
                    found.setdefault(kind, conflict)
        return found

    def first_conflict(self, kind: str, voters: Sequence[Incarnation], others: Iterable[int]) -> str | None:
        """Returns how the schemas differ from which :meth:`begin_kind` would take the first one of a kind, or None."""
        if kind in self.schemas.bound:
            return None
        members = self._founders(voters, others, 0)
        version = self.possible(members, kind).get(kind, self.version_of(kind))
        return self._conflict(kind, version, self._offers(kind, version, members))

    def fits(self, member: Incarnation) -> bool:
        """Returns whether a member has reported code that fits all bound schemas."""
        row = self.rows.get(member[0])
        return not self.schemas.bound or (
            row is not None
            and row.incarnation == member[1]
            and not any(
                self.schemas.places(stored, own)
                for kind, versions in self.schemas.bound.items()
                for version, stored in versions.items()
                for own in self._offers(kind, version, [member]).values()
            )
        )

    # -- checkpoints

    def check_restored(self, machines: Iterable[int]) -> None:
        """Raises UnknownVersion if these state machines cannot be restored from the same checkpoint as this object."""
        if self._refusal is not None:
            raise self._refusal
        old = self.in_force < self.known[0] and any(id_ in self.classes for id_ in machines)
        if old or self.in_force > self.known[1]:
            raise self._unknown("the checkpoint was made under")

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the state to a checkpoint."""
        saved = _Saved(
            self.format,
            self.in_force,
            self.rows,
            self.kinds,
            self.epoch,
            self._context.instance,
            self.schemas,
            self.unbound,
            self.ancestors,
        )
        text = msgspec.json.encode(saved)
        write(_SIZE.pack(len(text)) + text + self.times.save())
        self.keys.snapshot(write)

    def restore(self, take: Callable[[int], bytes]) -> None:
        """Reads the state. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid.

        Raises SchemaPending, and changes nothing, if the node must first hear of the schema.
        """
        (size,) = _SIZE.unpack(take(_SIZE.size))
        if size > _LONGEST:
            raise ValueError(f"the versions in the checkpoint have {size} bytes; the limit is {_LONGEST}")
        saved = msgspec.json.decode(take(size), type=_Saved)
        if self.heard is not None and self.heard() < saved.in_force <= self.known[1]:
            raise SchemaPending(saved.in_force)
        self._raise_format(saved.format)
        self.in_force = self._next = self._context.version = saved.in_force
        self.rows, self.kinds, self.schemas = saved.rows, saved.kinds, saved.schemas
        self.unbound |= saved.unbound and bool(self.code.checksums)  # the repair of a stored state goes back
        self._check_schemas(used=not saved.unbound)
        self.times.restore(take(SAVED_BYTES))
        self._context.epoch = saved.epoch
        self.ancestors = saved.ancestors
        self._context.instance = saved.instance
        self._context.rewind()
        self._resets_time = False
        self.keys = KeyTable.restored(take)
        self.news = True
