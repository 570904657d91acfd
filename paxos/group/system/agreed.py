"""The replicated environment of the state machines: the time, the version of their code's behaviour, and idempotency keys.

Replicas stay equal only if all inputs of a state machine come from the log. So this *agreed state* changes only when an instance
is applied, and each checkpoint contains it (rules 37 to 39). It is a part of the system state machine. The user's state machines
read it through ``self.paxos``, the *context*. machines.py applies an instance in this order:

    begin           takes the leader's timestamp, expires keys, and runs the timers that are due
    the records     the library's own values; they call change, take_keyed, begin_again and change_schemas
    check_values    raises an error if the code of this node must not apply the user's values
    the values      (not in this module)
    end             does what the records have deferred, and asks the state machines for their next timer

- *Steady time* is a monotonic clock that the timestamps advance. Timers and the expiry of keys use it.
- The *rules* are the behaviour of the state machines. For rolling upgrades they have a version, and all nodes switch to a new one
  at the same instance. A node whose code lacks the version *in force* raises UnknownVersion, and so cannot diverge.
- The *first group* holds the cluster's metadata. Only there, this state also has the *format* (the version of the library's
  records), and the versions and classes of each *kind* (type of group); see version_table.py and recorded_schemas.py.
- State machines *of bytes* run each value on each node. In a *typed* group only the leader runs code, and replicates the changes
  as a *write set*.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import ClassVar, Final, NamedTuple

import msgspec

from paxos.errors import SchemaDiffers, UnknownVersion
from paxos.group.system.answers import Answer, GivenMany, Runs, Step
from paxos.group.system.key_table import KeyTable
from paxos.group.system.recorded_schemas import NO_SCHEMAS, RecordedSchemas, other_machines
from paxos.group.system.records import (
    SYSTEM_ID,
    AddSchema,
    DropNames,
    Incarnation,
    KeyedCalls,
    KeyLimit,
    Knows,
    Lifetime,
    NewEpoch,
    Purge,
    Quota,
    Raise,
    ResetTime,
    Resume,
    SchemasSeen,
    Stamp,
    TimerPauses,
    WriteSet,
    sized,
    take_sized,
)
from paxos.group.system.timers import NEVER_SECONDS, checked_wake_at, due_ns, has_timers, maintenance_bases
from paxos.group.system.version_table import FIRST, VersionTable
from paxos.machine.context import Context, GroupContext
from paxos.machine.inspection import known_versions, of_library, span_text
from paxos.machine.statemachine import StateMachine, forget_hook, has_marks, unwrapped
from paxos.native.engine import formats
from paxos.native.engine._running import NEXT_WAKE, TIMER, RunningCall
from paxos.native.engine._timeline import SAVED_BYTES, Timeline

__all__ = ["FIRST", "Agreed", "AgreedByWriteSets", "is_stamp", "saved_position", "wall_of"]

LONGEST_JSON_BYTES: Final = 1 << 28  # the maximum size of the JSON text in a snapshot, in bytes


class _Saved(msgspec.Struct, omit_defaults=True):
    """The agreed state in a checkpoint, without the times and the keys."""

    format: int
    in_force: int
    rows: dict[int, Knows]
    kinds: dict[str, int]
    epoch: int
    instance: int
    schemas: dict[str, RecordedSchemas] = {}
    unbound: bool = False
    ancestors: tuple[str, ...] = ()
    schemas_seen: SchemasSeen = SchemasSeen()
    due: int | None = None
    pauses: dict[int, TimerPauses] = {}
    quota: int = 0
    paused: bool = False
    cluster: str = ""
    purge: Purge | None = None
    forgotten: int = 0
    forgotten_at: int = 0


class _Descent(NamedTuple):
    """The token of a restored or recovered cluster, and the tokens of the clusters that it replaces."""

    cluster: str
    ancestors: tuple[str, ...]


def _read_saved(take: Callable[[int], bytes]) -> _Saved:
    return msgspec.json.decode(take_sized(take, LONGEST_JSON_BYTES, "versions"), type=_Saved)


def saved_position(take: Callable[[int], bytes]) -> tuple[int, int]:
    """Returns the version in force and ``times.wall`` from a snapshot's header. The version is 0 if none is in force yet."""
    saved, times = _read_saved(take), Timeline(Context())
    times.restore(take(SAVED_BYTES))
    return saved.in_force if saved.instance >= 0 else 0, times.wall


def is_stamp(record: bytes) -> bool:
    """Returns whether a record for the system state machine is a timestamp."""
    return len(record) == Stamp.LAYOUT.size and record.startswith(Stamp.PREFIX)


def wall_of(runs: Runs) -> int:
    """Returns the wall time in the timestamp of an instance, in ns since 1970. 0: the instance has none."""
    if not runs or runs[-1][0] != SYSTEM_ID or not is_stamp(stamp := runs[-1][1][-1]):
        return 0
    return int(Stamp.LAYOUT.unpack(stamp)[2])


class Agreed:
    """The agreed state of one group. It keeps the context of the ``machines`` up to date, and calls their ``wake``.

    ``last`` maps each state machine to the last instance in its own storage. ``first``: whether this is the first group.
    Other threads may read the attributes. This class is for state machines of bytes; see :class:`AgreedByWriteSets`.
    """

    _TIMES_BY_WRITE_SETS: ClassVar[bool] = False

    def __init__(self, machines: Mapping[int, StateMachine], last: Mapping[int, int], *, first: bool = False) -> None:
        # Remove the wrappers with which the simulator checks results. Sort by id, because that determines the order of events.
        bare = {id_: unwrapped(machines[id_]) for id_ in sorted(machines)}
        classes = {id_: type(machine) for id_, machine in bare.items()}
        #: The oldest and the newest version of the rules that the code of this process knows.
        self.known = known_versions(classes)
        self._context = GroupContext()
        self.machines = bare
        # Only the leader runs the timers of typed classes.
        self._with_timers = {id_: each for id_, each in bare.items() if has_timers(type(each)) and not each.commands_of}
        #: Whether a state machine has ``wake_at``.
        self.has_timers = any(map(has_timers, classes.values()))
        self.schemas_seen = SchemasSeen()
        #: The timers of typed state machines that pause after an exception.
        self.pauses: dict[int, TimerPauses] = {}
        #: Changes with each ``Resume``; see group/applying/deaths.py. It is only a hint, so no checkpoint has it.
        self.resume_mark = 0
        self._last_stored = last
        #: Whether the state has changed since the last call of :meth:`clear_changed`.
        self.changed = False
        #: The earliest steady time in ns at which a state machine wants to be woken, or None.
        self.due: int | None = None
        #: Returns whether the format of the cluster lets the outcomes of failed commands have frames.
        self.stores_frames: Callable[[], bool] = bool
        #: The newest format that this build knows.
        self.newest_format = formats.NEWEST_FORMAT
        #: The format of the cluster. It rises only in the first group.
        self.format = formats.OLDEST_FORMAT
        #: The version in force, and the highest version that the log has named. They are equal between two instances.
        self.in_force = self.goal = 1
        self._resets_time = False
        #: In the first group: the newest order to purge.
        self.purge: Purge | None = None
        #: The highest number of a ``Forget`` record, and the instance of that record.
        self.forgotten = self.forgotten_at = 0
        self.keys = KeyTable()
        self.versions = VersionTable(lambda: self.in_force)
        self._descent = _Descent("", ())  # one object, because other threads must see both fields change together
        self._refusal: SchemaDiffers | None = None  # why the state machines of the first group must apply nothing more
        self._is_first = first
        self.running = RunningCall()
        self.times = Timeline(self._context, self._TIMES_BY_WRITE_SETS)
        self._context.share(bare, self.times.last_stamp)
        #: Whether this is a first group with typed state machines, and the log has not recorded their class (their schema) yet.
        self.unbound = False

    def store_frames_if(self, has_format: Callable[[], bool]) -> None:
        self.stores_frames = has_format

    @property
    def fast_path(self) -> bool:
        """Whether an instance without records or a new version needs only ``times.take``, ``pass_time`` and ``plan_wake``."""
        return self.has_begun and self.known[0] <= self._context.version

    @property
    def has_begun(self) -> bool:
        """False until the first write set has given typed state machines their initial state."""
        return True

    @property
    def context(self) -> GroupContext:
        """The facts that the state machines read from ``self.paxos``."""
        return self._context

    @property
    def epoch(self) -> int:
        """The epoch of the last applied instance (rule 43)."""
        return self._context.epoch

    def raise_epoch(self, least: int) -> None:
        """Begins a new epoch. A named group also gets its first epoch in this way, before its first instance."""
        self._context.epoch = max(least, self.epoch + 1)
        self.purge, self.forgotten, self.forgotten_at = None, 0, 0  # later purges may have lower numbers

    def begin_again(self, record: NewEpoch) -> None:
        """Applies a NewEpoch record. In a restored or recovered group, it comes right after the instances that were kept."""
        self.raise_epoch(record.least)
        self._context.paused |= record.paused
        self.versions.note_restore()
        ancestors = (*self._descent.ancestors, record.parent) if record.parent else ()
        self._descent = _Descent(record.cluster, ancestors)

    def is_copy(self, cluster_token: str) -> bool:
        """Returns whether this cluster was restored as a copy: it runs beside its original, and so has no ancestors."""
        return self._descent == (cluster_token, ())

    def ancestors(self, cluster_token: str) -> tuple[str, ...]:
        """In the first group: returns the clusters that the cluster with this token replaces (rule 47)."""
        cluster, ancestors = self._descent
        # Until it applies its NewEpoch record, a new cluster has the old cluster's state, and cannot know whether it is a copy.
        return ancestors if cluster == cluster_token else ()

    def return_to(self, times: bytes) -> None:
        """Rewinds the times when a failed group resumes. A failed first group has kept taking timestamps.

        Also sets ``changed``, because the node has ignored all updates during the failure.
        """
        self.times.restore(times)
        self.changed = True

    def clear_changed(self) -> None:
        """Call this when the node has noticed all changes so far."""
        self.changed = False

    def _unknown_version_error(self, what: str) -> UnknownVersion:
        classes = [type(machine) for machine in self.machines.values()]
        if all(map(of_library, classes)):
            return UnknownVersion(
                f"{what} version {self._context.version} of the library's rules, but this release of paxos knows "
                f"{span_text(self.known)}. Install the release of paxos that the cluster had at its last upgrade"
            )
        names = " and ".join(cls.__name__ for cls in classes)
        return UnknownVersion(
            f"{what} version {self._context.version} of the rules, but the code of {names} on this node knows "
            f"{span_text(self.known)}. Start this node with code that knows version {self._context.version}"
        )

    # -- applying an instance, in this order: `begin`, the records, `check_values`, the values, `end`

    def begin(self, instance: int, runs: Runs) -> None:
        """Applies the timestamp of an instance, which is valid for all its values. Wakes the state machines that are due."""
        self._context.instance = instance
        if not runs or runs[-1][0] != SYSTEM_ID or not is_stamp(stamp := runs[-1][1][-1]):
            return
        self._apply_stamp(self.times.take(instance, stamp))

    def _apply_stamp(self, version: int) -> None:
        if version:
            self.goal = max(self.goal, version)
            self._put_in_force()
        self.pass_time(self.times.steady)

    def after_stamp(self) -> Callable[[int], object] | None:
        """Returns what the fast path must call in place of :meth:`pass_time`, or None if nothing can become due."""
        if self._with_timers:
            return self.pass_time
        return self.keys.forget if self.keys else None  # only the general path adds keys

    @property
    def runs_timers(self) -> bool:
        """Whether each node calls ``wake`` of its own state machines."""
        return bool(self._with_timers)

    def pass_time(self, steady: int) -> None:
        """Expires old keys, and wakes the state machines whose timers are due. Call this with each timestamp, in ns."""
        self.keys.forget(steady)
        for id_, machine in self._with_timers.items():
            if self._is_new_to(id_):
                self.running.begin(TIMER, id_)
                if self._wake_at(machine) <= self._context.steady:
                    self.check_values([id_])
                    machine.wake()
                self.running.end()

    def _wake_at(self, machine: StateMachine) -> float:
        """Returns the steady time of the next timer, in seconds. In a paused group, only maintenance timers count."""
        if self._context.paused:
            times = [checked_wake_at(machine, base.wake_at(machine)) for base in maintenance_bases(machine)]
            return min(times, default=NEVER_SECONDS)
        return checked_wake_at(machine, machine.wake_at())

    def _put_in_force(self) -> None:
        """Raises the version of state machines of bytes to ``goal``."""
        self.changed = True
        self.in_force = self._context.version = self.goal
        if self._context.version > self.known[1]:
            raise self._unknown_version_error(f"since instance {self._context.instance}, the cluster uses")

    @property
    def too_old(self) -> bool:
        """After UnknownVersion: whether no later checkpoint can help, because this process lacks newer rules or formats."""
        return self._context.version >= self.known[0]

    def raise_version(self, version: int) -> None:
        """Gives state machines of bytes this version at the end of the instance."""
        self.goal = max(self.goal, version)

    def version_to_announce(self, of_kind: int) -> int:
        """Returns the version that the next timestamp must name, so that the group follows its kind. 0: none."""
        return of_kind if of_kind > self.goal else 0

    def move(self, version: int) -> None:
        """Turns this into the state of a restored group, which keeps no version table. ``version`` is that of its new kind."""
        self.unbound = False
        self.versions.restore({}, {}, {})
        self._set_version(version)

    def _set_version(self, version: int) -> None:
        self.goal = version
        self._put_in_force()

    def applies(self, machine: int) -> bool:
        """Returns whether the current instance yields results for ``machine``.

        During a replay, a state on disk skips the instances that it has stored. Their results are then known only if it keeps
        them in *marks*; see marked_machines.py.
        """
        return self._context.instance > self._last_stored.get(machine, -1) or has_marks(self.machines[machine])

    def _is_new_to(self, machine: int) -> bool:
        """Whether the state machine has yet to apply the current instance, because its own storage lacks it."""
        return self._context.instance > self._last_stored.get(machine, -1)

    def take_keyed(self, record: KeyedCalls, step: Step, values: list[bytes] | None = None) -> Answer | GivenMany:
        """Gives the values of a batch to their state machine, except for those whose keys have an outcome already."""
        return self.keys.take(record, self.times.steady, step, self.applies, values)

    def change(self, change: Knows | Raise | Lifetime | KeyLimit | Quota | ResetTime | Resume) -> None:
        """Applies a record. Raises UnknownVersion if the record names a format that this build does not know."""
        self.changed = True
        if isinstance(change, Knows):
            self.versions.add_entry(change)
        elif isinstance(change, Raise):
            self._raise_format(change.format)
            self.raise_version(self.versions.upgrade(change.members, change.kind).get(FIRST, 0))
        elif isinstance(change, ResetTime):
            self._resets_time = True  # deferred to `end`, so that all values of an instance see the same time
        elif isinstance(change, Resume):
            self._resume_timers()
        elif isinstance(change, Quota):
            self._context.quota = change.size
        elif isinstance(change, KeyLimit):
            self.keys.set_limit(change.keys)
        else:
            self.keys.set_lifetime(change.ns, self.times.steady)

    def order_purge(self, record: Purge) -> None:
        self.purge = max(self.purge or record, record, key=lambda each: each.number)

    def forget(self, number: int, instance: int) -> None:
        """Applies the part of a ``Forget`` record that concerns the keys and the state machines."""
        self.forgotten, self.forgotten_at = number, instance
        self.keys.drop_results()
        for machine in self.machines.values():
            forget_hook(machine)()

    def suspect_resume(self, instances: int) -> None:
        """Call this for a fetched checkpoint, because the ``instances`` that it covers may have a ``Resume``."""
        self.resume_mark = instances

    def _resume_timers(self) -> None:
        self._context.paused, self.pauses, self.resume_mark = False, {}, self.times.steady

    def _raise_format(self, number: int) -> None:
        if number > self.newest_format:
            raise UnknownVersion(
                f"the cluster has format {number}, but this release of paxos knows only the formats up to "
                f"{self.newest_format}. Start this node with the release that the other nodes run"
            )
        self.format = max(self.format, number)

    def check_values(self, machines: Iterable[int]) -> None:
        """Raises UnknownVersion if one of these state machines would get values under rules that this node lacks.

        Raises SchemaDiffers if the state machines of the first group are not those of the cluster.
        """
        if self.unbound and any(id_ in self.machines for id_ in machines):
            self.note_use()
        if self._refusal is not None:
            raise self._refusal
        if self._context.version < self.known[0] and any(
            id_ in self.machines and self._is_new_to(id_) for id_ in machines
        ):
            raise self._unknown_version_error(f"instance {self._context.instance} needs")

    def end(self) -> None:
        """Call this after the state machines have applied an instance, or were restored."""
        if self.goal != self.in_force:
            self._put_in_force()
        if self._resets_time:
            self._resets_time = False
            self.times.reset_time()
        # Do not query timers while an on-disk state is ahead of the replay: its version may be later than the context shows.
        if self._with_timers and self._context.instance >= max(self._last_stored.values(), default=-1):
            self.plan_wake()

    def plan_wake(self, *_instance: object) -> None:
        """Sets ``due``. Call this after each instance of a group with timers. Any arguments are ignored."""
        first = NEVER_SECONDS
        for id_, machine in self._with_timers.items():
            self.running.begin(NEXT_WAKE, id_)
            if (at := self._wake_at(machine)) < first:
                first = at
            self.running.end()
        if (due := due_ns(first)) != self.due:
            self.due, self.changed = due, True

    # -- the kinds in the first group

    def begin_kind(self, kind: str, voters: Sequence[Incarnation], others: Iterable[int]) -> None:
        """See :meth:`VersionTable.begin_kind`."""
        self.versions.begin_kind(kind, voters, others)
        self.changed = True

    def change_schemas(self, instance: int, record: AddSchema | DropNames, *, has_groups: bool) -> None:
        """Applies a record to the recorded schemas; see recorded_schemas.py.

        A kind gets its first class only while it is unused. Otherwise its log may have values of bytes, and no code would fit
        the whole log. The first group is unused if the record was chosen in the instance for which it was proposed.
        """
        is_unused = isinstance(record, AddSchema) and (
            instance == record.instance if record.kind == FIRST else not has_groups
        )
        if is_unused or record.kind in self.versions.classes:
            self.versions.change_schemas(record)
            self.changed = True
            self._check_machines()

    def note_use(self) -> None:
        """Call this for each value or record that a typed node would propose only after the first group has a class.

        If no class is recorded yet, a node with state machines of bytes has proposed it. So this node's code does not fit.
        """
        if self.unbound:
            self._check_machines(used=True)

    def typed_ids(self) -> Collection[int]:
        """Returns the ids of the typed state machines."""
        return ()

    def _check_machines(self, *, used: bool = False) -> None:
        """Sets ``_refusal`` if this node and the cluster disagree on which state machines of the first group are typed."""
        if self._is_first:
            ids = self.typed_ids()
            self._refusal = other_machines(FIRST, self.versions.classes.get(FIRST, NO_SCHEMAS), ids, used=used)
            self.unbound &= FIRST not in self.versions.classes

    # -- checkpoints

    def check_restored(self, machines: Iterable[int]) -> None:
        """Raises UnknownVersion if these state machines cannot take the checkpoint that this object has restored."""
        if self._refusal is not None:
            raise self._refusal
        is_retired = self._context.version < self.known[0] and any(id_ in self.machines for id_ in machines)
        if is_retired or self._context.version > self.known[1]:
            raise self._unknown_version_error("the checkpoint was made under")

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the state to a checkpoint."""
        saved = _Saved(
            self.format,
            self.in_force,
            self.versions.entries,
            self.versions.kinds,
            self.epoch,
            self._context.instance,
            self.versions.classes,
            self.unbound,
            self._descent.ancestors,
            self.schemas_seen,
            self._due_to_save(),
            self.pauses,
            self._context.quota,
            self._context.paused,
            self._descent.cluster,
            self.purge,
            self.forgotten,
            self.forgotten_at,
        )
        text = msgspec.json.encode(saved)
        write(sized(text) + self.times.save())
        self.keys.snapshot(write)

    def _due_to_save(self) -> int | None:
        """A checkpoint of bytes needs no ``due``, because ``end`` asks the state machines again after a restore."""
        return None

    def restore(self, take: Callable[[int], bytes]) -> None:
        """Reads the state. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        saved = _read_saved(take)
        self._raise_format(saved.format)
        self.versions.restore(saved.rows, saved.kinds, saved.schemas)
        self.in_force = self.goal = self._context.version = saved.in_force
        self.schemas_seen = saved.schemas_seen
        self.due = saved.due
        # The repair of a stored state may rewind to a point before the first class.
        self.unbound |= saved.unbound and bool(self.typed_ids())
        self._check_machines(used=not saved.unbound)
        self.times.restore(take(SAVED_BYTES))
        self._context.epoch = saved.epoch
        self._context.quota = saved.quota
        self._context.paused = saved.paused
        self._descent = _Descent(saved.cluster, saved.ancestors)
        self.pauses = saved.pauses
        self.purge, self.forgotten, self.forgotten_at = saved.purge, saved.forgotten, saved.forgotten_at
        self._context.instance = saved.instance
        self._context.rewind()
        self._resets_time = False
        self.keys = KeyTable.restored(take)
        self.changed = True


class AgreedByWriteSets(Agreed):
    """The agreed state of a typed group. Only the leader runs code, so only its write sets move the time and the timers.

    The rules have no version here, because the other nodes run none of them.
    """

    _TIMES_BY_WRITE_SETS = True

    def __init__(self, machines: Mapping[int, StateMachine], last: Mapping[int, int], *, first: bool = False) -> None:
        super().__init__(machines, last, first=first)
        self.unbound = first

    def typed_ids(self) -> Collection[int]:
        return self.machines.keys()

    @property
    def has_begun(self) -> bool:
        return bool(self.schemas_seen.leaders)

    def take_write_set(self, write_set: WriteSet) -> None:
        """Applies the times and the timers of a valid write set."""
        self.times.set(write_set.steady, write_set.time)
        self.keys.forget(write_set.steady)
        self.pauses = write_set.pauses
        if write_set.due != self.due:
            self.due, self.changed = write_set.due, True
        if write_set.seen is not None:
            self.schemas_seen = write_set.seen

    def _apply_stamp(self, version: int) -> None:
        pass

    def after_stamp(self) -> None:
        return None

    def raise_version(self, version: int) -> None:
        pass

    def _set_version(self, version: int) -> None:
        pass

    def version_to_announce(self, of_kind: int) -> int:
        return 0

    def _resume_timers(self) -> None:
        if self._context.paused or self.pauses:
            self.due = 0  # only the leader's class can tell whether a timer is due
        super()._resume_timers()

    def _due_to_save(self) -> int | None:
        return self.due
