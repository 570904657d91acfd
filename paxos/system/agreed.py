"""The agreed state of a group: the times, the version of the rules, and keys (rules 37 to 39).

The agreed state is a part of the system state machine. In the first group it also has the format of the cluster, the version
for each kind of groups, the schemas, and a row for each member. A row names the code of the member.

A state machine of bytes numbers its versions itself. The cluster numbers those of a typed kind: each upgrade adds one.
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
from paxos.machine.inspection import NEWEST, UNVERSIONED, Span, known_versions, span_text
from paxos.machine.replicated import serving
from paxos.machine.rules import CONVERT
from paxos.machine.schema import CODE, identity
from paxos.machine.statemachine import StateMachine, has_marks
from paxos.system.answers import Answer, GivenMany, Runs, Step
from paxos.system.code_in_force import CodeInForce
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
from paxos.system.schemas import NO_SCHEMAS, NodeCode, SchemaPending, Schemas, Version, code_of
from paxos.system.timers import NEVER, Pauses, Timers

__all__ = ["FIRST", "PAUSED", "Agreed", "is_stamp"]

#: The kind of the first group.
FIRST: Final = ""
#: A timestamp with this version wakes no state machine. Its leader lacks the code in force, and waits for the upgrade.
PAUSED: Final = NEWEST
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
    begun: bool = True
    due: int | None = None
    pauses: Pauses = {}


def is_stamp(record: bytes) -> bool:
    """Returns whether a record for the system state machine is a timestamp."""
    return len(record) == Stamp.LAYOUT.size and record.startswith(Stamp.PREFIX)


def _has_timers(machine: StateMachine) -> bool:
    return type(machine).wake_at is not StateMachine.wake_at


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
        #: The live code of this process.
        self.code = code_of(bare)
        self._first = first
        self._context = GroupContext()
        self._machines = bare
        self._with_timers = {id_: machine for id_, machine in bare.items() if _has_timers(machine)}
        self._live_timers = bool(self._with_timers)
        self._timers = Timers(self._context, self.check_values, {})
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
        self.unbound = first and bool(self.code.name)
        self._refusal: SchemaDiffers | None = None  # why the state machines of the first group must apply nothing more
        #: In a named group with typed state machines: returns the highest version for which the node has checked their schema.
        self.heard: Callable[[], int] | None = None
        self.kind = FIRST
        self._of_node: Callable[[], Schemas] = lambda: NO_SCHEMAS
        #: The classes that serve the typed state machines.
        self.typed = CodeInForce(bare, self.code, self._applies)
        #: False until the typed state machines have their first version. A named group takes it from its first timestamp.
        self.begun = not self.unbound
        #: Whether the group must answer no reads and make no checkpoints, because it waits for a version.
        self.waits = False
        #: The last instance at which this process has given the state to other code, or -1.
        self.converted_at = -1
        self._restored = False

    @property
    def fast_path(self) -> bool:
        """Whether an instance without records or a new version needs only ``times.take``, ``pass_time`` and ``plan_wake``."""
        # The fast path calls `plan_wake` only if the live code has a timer.
        usual = self.begun and not self.waits and (self._live_timers or not self._with_timers)
        return usual and self.known[0] <= self._context.version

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

    def follow(self, kind: str, schemas: Callable[[], Schemas]) -> None:
        """Tells the group its kind, and the versions that the node has heard of. Call this before anything else."""
        self.kind, self._of_node = kind, schemas
        if self.code.name and not self._first:
            self.heard, self.begun = lambda: schemas().newest(kind), False
        if self.code.name:
            self._note_code()

    @property
    def _chooses_code(self) -> bool:
        return bool(self.code.name) and (self._first or self.heard is not None)

    def versions(self) -> Schemas:
        """Returns the versions by which this group chooses its code."""
        heard = self._of_node()
        # The first group has its own versions. But the code that stands in for a version is that of a later one.
        if not self._first or (FIRST in heard.accepted and heard.reaches(self.schemas)):
            return heard
        return replace(self.schemas, accepted=heard.accepted)

    def for_mirror(self) -> NodeCode:
        """Returns what a mirror needs to choose the same code."""
        return NodeCode(self.code.name, self.kind, self._of_node())

    def _note_code(self) -> None:
        """Call this after other classes may have begun to serve."""
        self._with_timers = {id_: each for id_, each in self._machines.items() if _has_timers(serving(each))}
        if self.begun:
            self.waits = bool(self.typed.lacking) or self.typed.stands_in
        else:  # a new live object may not be the state with which the group will begin
            versions = self._of_node()
            other = self.kind in versions.bound and versions.in_force(self.kind).code != self.code.name
            self.waits = other or any(has_marks(each) and hasattr(each, CONVERT) for each in self._machines.values())
        if not (self._with_timers or self.typed.lacking):
            self.due = None

    def clear_news(self) -> None:
        """Call this when the node has noticed all changes so far."""
        self.news = False

    def _unknown(self, what: str) -> UnknownVersion:
        names = " and ".join(kind.__name__ for kind in self.classes.values())
        return UnknownVersion(
            f"{what} version {self._context.version} of the rules, but the code of {names} on this node knows "
            f"{span_text(self.known)}. Start this node with code that knows version {self._context.version}"
        )

    # -- an instance: begin, the records, check_values, the values, end

    def unheard(self, runs: Runs) -> int:
        """Returns the version that an instance brings into force, if the node has not heard of its schema yet. Otherwise 0."""
        if self.heard is None or not runs or runs[-1][0] != SYSTEM or not is_stamp(stamp := runs[-1][1][-1]):
            return 0
        version = int.from_bytes(stamp[4:8], "little")
        return version if self.heard() < version < PAUSED else 0

    def begin(self, instance: int, runs: Runs) -> None:
        """Takes the timestamp of an instance, which holds for all its values. Wakes the state machines whose time has come."""
        self._instance = self._context.instance = instance
        if not runs or runs[-1][0] != SYSTEM or not is_stamp(stamp := runs[-1][1][-1]):
            return
        if (version := self.times.take(instance, stamp)) == PAUSED:
            return
        # After the first group has a schema, only a record raises its version, because the record binds the next schema.
        if (version or not self.begun) and not (self.unbound or FIRST in self.schemas.bound):
            self._next = max(self.in_force, version)
            self._put_in_force()
        if self.typed.lacking and (self.typed.lacks_timer_on_disk() or self._is_due()):
            self.check_values(self.typed.lacking)
        self.pass_time(self.times.steady)

    def _is_due(self) -> bool:
        return self.due is not None and self.due <= self.times.steady + 1000  # `due` is rounded

    def pass_time(self, steady: int) -> None:
        """Forgets old keys, and wakes the state machines whose time has come. Call this with each timestamp, in ns."""
        self._instance = self._context.instance  # the fast path does not call `begin`
        self.keys.forget(steady)
        for id_, machine in self._with_timers.items():
            if self._applies(id_) and not self.unbound:
                self._timers.run(id_, machine)

    def _put_in_force(self) -> None:
        self.news, what = True, f"since instance {self._instance}, the cluster uses"
        if not self.code.name:
            self._set_version(self._next, NO_SCHEMAS)
            if self.in_force > self.known[1]:
                raise self._unknown(what)
            return
        if self._refusal is not None:
            raise self._refusal
        versions = self.versions()
        # An idle group may get several versions at once. Each `upgrade_from` expects the state of the version before it.
        for version in range(self.in_force + 1 if self.begun else self._next, self._next + 1):
            self._set_version(version, versions)
            if self._context.version > self.known[1]:
                raise self._unknown(what)
            self.typed.move_to(self.kind, versions, version)
            self._timers.pauses.clear()  # the new code may have the correction
            self.converted_at = self._instance if self.begun else -1
        self.begun = True
        self._note_code()

    def _set_version(self, version: int, versions: Schemas) -> None:
        self.in_force = self._context.version = version
        if self.code.name:
            self._context.version = versions.bound.get(self.kind, {}).get(version, Version("")).number

    @property
    def outdated(self) -> bool:
        """Whether an upgrade would bring other rules of this process into force."""
        bound = self.versions().bound.get(self.kind, {}).get(self.in_force)
        return self._context.version < self.known[1] or (bound is not None and bound.code != self.code.name)

    @property
    def too_old(self) -> bool:
        """After UnknownVersion: whether no later checkpoint can help, because this process lacks newer rules or formats."""
        return not self.typed.has_missed and self._context.version >= self.known[0]

    def rehearse_upgrade(self, instance: int) -> None:
        """Brings the live code into force, as ``instance`` might. Only for a copy outside of any node."""
        self.begin(instance, [])
        self._next = self.known[1]
        if self.code.name:
            versions, live = self.versions(), Version(self.code.name, self.known[1])
            if self.kind not in versions.bound or versions.in_force(self.kind) != live:
                versions = versions.with_texts({live.code: self.code.schema}, [live.code]).with_next(self.kind, live)
            self._of_node, self._next = lambda: versions, versions.newest(self.kind)
            self.schemas = versions if self._first else self.schemas
        self._put_in_force()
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
            for kind, version in self.possible(change.members, change.kind).items():
                self._raise(kind, version)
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
        """Raises UnknownVersion if one of these state machines would get values under rules or code that this node lacks.

        Raises SchemaDiffers if the state machines of the first group do not fit its schemas.
        """
        if self.unbound and any(id_ in self.classes for id_ in machines):
            self.note_use()
        if self._refusal is not None:
            raise self._refusal
        if not self.begun and any(id_ in self.classes for id_ in machines):
            self._put_in_force()
        if self.typed.lacking and any(id_ in self.typed.lacking and self._applies(id_) for id_ in machines):
            raise self.typed.missing(self.kind, self.versions(), self.in_force, f"instance {self._instance} needs")
        if self._context.version < self.known[0] and any(
            id_ in self.classes and self._applies(id_) for id_ in machines
        ):
            raise self._unknown(f"instance {self._instance} needs")

    def end(self) -> None:
        """Call this after the state machines have applied an instance, or were restored."""
        if self._restored:
            self._restored = False
            self.typed.after_restore(self.kind, self.versions())
            self._note_code()
        if self._next != self.in_force or (self._first and not (self.begun or self.unbound)):
            self._put_in_force()
        if self._resets_time:
            self._resets_time = False
            self.times.reset_time()
        # A stored state that is ahead of the replay may belong to a later version than its code would be told.
        if self._with_timers and self._context.instance >= max(self._last.values(), default=-1):
            self.plan_wake()

    def plan_wake(self, *_instance: object) -> None:
        """Sets ``due``. Call this after each instance of a group with timers. It needs no arguments."""
        first = NEVER
        for id_, machine in self._with_timers.items():
            if (at := self._timers.due(id_, machine)) < first:
                first = at
        due = int(max(first, 0) * 1e9) if first < NEVER else None
        if due != self.due and not self.typed.lacking:  # else only the checkpoint knows the timer
            self.due, self.news = due, True

    # -- the rows of the first group

    def version_of(self, kind: str) -> int:
        """Returns the version that all groups of a kind must get."""
        return self.schemas.newest(kind) or (self.in_force if kind == FIRST else self.kinds.get(kind, 1))

    def rules_of(self, kind: str) -> Version:
        """Returns the code and the number that are in force for a kind. The code is empty for bytes."""
        return self.schemas.in_force(kind) if kind in self.schemas.bound else Version("", self.version_of(kind))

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

    def offers(self, kind: str, members: Iterable[Incarnation]) -> dict[int, str]:
        """Returns the name of the live code of each member that has a kind. It is empty for bytes.

        A member needs no row as long as it runs the code in force.
        """
        found, in_force = {}, self.rules_of(kind).code
        for node, incarnation in members:
            row = self.rows.get(node)
            if row is None or row.incarnation != incarnation or row.codes.get(kind) == "":
                if in_force:
                    found[node] = in_force
            elif kind in row.spans:
                found[node] = row.codes.get(kind, "")
        return found

    def possible(self, members: Sequence[Incarnation], only: str | None = None) -> dict[str, Version]:
        """Returns the kinds whose version can rise, with the code and the highest number that all these members have.

        With ``only``, considers only this kind. A kind without a schema gets none.
        """
        found = {}
        for kind in sorted({kind for row in self.rows.values() for kind in row.spans if only in (None, kind)}):
            now, codes = self.rules_of(kind), set(self.offers(kind, members).values())
            number = min((high for _, high in self.spans(kind, members).values()), default=1)
            code = codes.pop() if now.code and len(codes) == 1 and self._same_machines(now.code, *codes) else now.code
            if (new := Version(code, max(number, now.number))) != now:
                found[kind] = new
        return found

    def _same_machines(self, code: str, other: str) -> bool:
        return self.schemas.texts.get(code, {}).keys() == self.schemas.texts.get(other, {}).keys()

    def _raise(self, kind: str, version: Version) -> None:
        self.news = True
        if version.code:
            copies = {copy for row in self.rows.values() for copy in row.copies}
            self.schemas = self.schemas.with_next(kind, version, copies)
            self._keep_texts({})
        if kind == FIRST:
            self._next = max(self._next, self.schemas.newest(kind) or version.number)
        else:
            self.kinds = self.kinds | {kind: self.schemas.newest(kind) or version.number}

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
        version = self.possible(members, kind).get(kind)
        if creator and kind not in self.schemas.bound and (code := next(iter(self.offers(kind, members).values()), "")):
            # A member without a row counts as knowing only the number 1. The creator may not know that one any more.
            lowest = self.spans(kind, members).get(creator, UNVERSIONED)[0]
            version = Version(code, max(lowest, min(high for _, high in self.spans(kind, members).values())))
        if version is not None:
            self._raise(kind, version)

    # -- the schemas in the first group

    def bind(self, instance: int, record: Bind) -> None:
        """Applies a record. The group has had no values."""
        if instance == record.instance and FIRST not in self.schemas.bound:
            self.schemas = replace(self.schemas, texts=self.schemas.texts | {record.code: record.schema})
            self._raise(FIRST, Version(record.code, record.number))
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
        offered = (name for row in self.rows.values() for name in row.codes.values())
        self.schemas = self.schemas.with_texts(new, offered)

    def _conflict(self, kind: str, offers: Mapping[int, str]) -> str | None:
        """Describes how the code of some nodes differs. Returns None if it is the same."""
        if len(set(offers.values())) < 2:
            return None
        usual = max(offers.values(), key=list(offers.values()).count)
        same = [node for node, name in offers.items() if name == usual]
        others = [
            f"On node {node}: {listed(self.schemas.places(usual, name), '; ')}"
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
        """Returns how the code differs from which :meth:`begin_kind` would take the first version of a kind, or None."""
        if kind in self.schemas.bound:
            return None
        return self._conflict(kind, self.offers(kind, self._founders(voters, others, 0)))

    def fits(self, member: Incarnation, kinds: Iterable[str]) -> bool:
        """Returns whether a member has reported the code in force, live or frozen, for these typed kinds."""
        row = self.rows.get(member[0])
        if row is None or row.incarnation != member[1]:
            return not self.schemas.bound
        for kind in kinds:
            stored = self.schemas.schema(kind, self.version_of(kind))
            for live in [self.schemas.texts.get(name, {}) for name in self.offers(kind, [member]).values()]:
                if live.keys() != stored.keys() or not all(
                    identity(each) == identity(live[id_]) or each[CODE] in row.copies for id_, each in stored.items()
                ):
                    return False
        return True

    # -- checkpoints

    def check_restored(self, machines: Iterable[int]) -> None:
        """Prepares these state machines for the checkpoint that this object has restored. Raises UnknownVersion."""
        if self._refusal is not None:
            raise self._refusal
        old = self.begun and self._context.version < self.known[0] and any(id_ in self.classes for id_ in machines)
        if old or self._context.version > self.known[1]:
            raise self._unknown("the checkpoint was made under")
        if self._chooses_code:
            self.typed.before_restore(self.kind, self.versions(), self.in_force if self.begun else 0)
            self._restored = True
            self._note_code()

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
            self.begun,
            self.due if self.code.name else None,
            self._timers.pauses,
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
        if self.heard is not None and self.heard() < saved.in_force:
            raise SchemaPending(saved.in_force)
        self._raise_format(saved.format)
        self.rows, self.kinds, self.schemas = saved.rows, saved.kinds, saved.schemas
        self._set_version(saved.in_force, self.versions())
        self._next, self.due = saved.in_force, saved.due
        self.begun = not self._chooses_code or (saved.begun and saved.instance >= 0)
        self.unbound |= saved.unbound and bool(self.code.name)  # the repair of a stored state goes back
        self._check_schemas(used=not saved.unbound)
        self.times.restore(take(SAVED_BYTES))
        self._context.epoch = saved.epoch
        self.ancestors = saved.ancestors
        self._timers = Timers(self._context, self.check_values, saved.pauses)
        self._context.instance = saved.instance
        self._context.rewind()
        self._resets_time = False
        self.keys = KeyTable.restored(take)
        self.news = True
