"""Runs each typed state machine with the code that is in force (rule 38).

This code is the user's live class, or a frozen copy. If the node has neither, the group keeps the raw bytes of its checkpoint.
The group can then apply the log only as long as no value arrives and no timer is due. A later upgrade converts these bytes.

A group with tables converts in two steps. It *prepares* the new states at the end of an instance, beside the old ones. At the
beginning of the next instance it adopts all of them or none, as the verdict says; see :mod:`paxos.group.system.failed_calls`.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from paxos.errors import UnknownVersion, kind_title
from paxos.group.system.deploy.schemas import (
    FIRST,
    GUIDE,
    NO_SCHEMAS,
    ROLL_BACK,
    LiveCode,
    NodeCode,
    Schemas,
    StoppedVersion,
    Version,
)
from paxos.group.system.deploy.version_table import VersionTable
from paxos.group.system.records import GroupSchema
from paxos.group.tasks.garbage import unfreeze
from paxos.machine.deploy.comparison import Counts, summed
from paxos.machine.deploy.route import route
from paxos.machine.deploy.schema import CONVERSIONS, TIMER, Schema, conversions_in, schema_of
from paxos.machine.deploy.source import source_of
from paxos.machine.deploy.steps import Conversions, Steps
from paxos.machine.failed_calls import is_local
from paxos.machine.replicated import (
    Actions,
    call_steps,
    convert_state,
    free_rows,
    moves_in_place,
    prepare_steps,
    serve_new,
    serve_with,
    serving,
    state_in,
)
from paxos.machine.statemachine import StateMachine, has_marks, stores_state
from paxos.native.engine._running import CONVERSION, RunningCall
from paxos.native.protocol._codec import checksum

#: A trial belongs to no instance. Its deaths are counted under this number.
_TRIAL_INSTANCE: Final = -2


@dataclass(slots=True)
class Prepared:
    """A conversion to ``version`` that has run in this process at the end of ``instance``, and has no effect yet."""

    instance: int
    version: int
    actions: Actions = field(default_factory=list)
    #: Whether the group keeps its old states, because the conversion has failed here, or because a verdict says so.
    failed: bool = False

    def give_up(self) -> None:
        """Call this after a verdict of failure."""
        self.failed = True


class Taking(NamedTuple):
    """A version, and the classes that execute commands in that version, by the id of the state machine."""

    version: int
    classes: Mapping[int, type]
    number: int = 1
    """See :attr:`Version.number`."""


class Goal(NamedTuple):
    """The target version of a trial upgrade. For ``drop`` and ``only_defaults``, see :class:`Steps`."""

    schema: GroupSchema
    drop: tuple[str, ...] = ()
    only_defaults: bool = False


class _Choice(NamedTuple):
    """The class for a state machine in a version, or None. ``stands_in``: newer code substitutes for that version's code."""

    kind: type | None
    stands_in: bool = False


class _Watchers(NamedTuple):
    on_switch: Callable[[GroupSchema, GroupSchema], object]
    on_prepared: Callable[[Prepared], object]


class CodeInForce:
    """The typed ``machines`` of one group. ``applies(id)``: whether a state machine must still apply this instance.

    Only the first group has a ``table``. Other threads may read the attributes.
    """

    def __init__(
        self,
        machines: Mapping[int, StateMachine],
        code: LiveCode,
        applies: Callable[[int], bool],
        table: VersionTable | None,
    ) -> None:
        self.kind, self._group, self._table = FIRST, 0, table
        self._of_node: Callable[[], Schemas] = lambda: NO_SCHEMAS
        #: In a named group with typed state machines: returns the highest version that the node has heard of.
        self.heard: Callable[[], int] | None = None
        #: False until the typed state machines have their first version. A named group takes it from its first timestamp.
        self.begun = table is None or not code.name
        #: Whether the group must answer no reads and make no checkpoints, because it waits for a version.
        self.waits = False
        #: The last instance at which this process switched the state to another version's code, or -1.
        self.converted_at = -1
        #: Whether :meth:`after_restore` still has to be called.
        self.restoring = False
        self.machines = {id_: machines[id_] for id_ in code.schema}
        self._code = code
        self._applies = applies
        self.running = RunningCall()
        self._layouts: dict[int, Schema] = {}  # the schemas of the current states; empty before the first version
        self.taking = Taking(1, {id_: type(machine) for id_, machine in self.machines.items()})
        #: The state machines whose code this node lacks.
        self.lacking: frozenset[int] = frozenset()
        #: ``stands_in``: newer code substitutes for the code in force. ``unchecked``: the substitute's results are not compared.
        self.stands_in = self.unchecked = False
        #: The instance at which newer code will replace the code in force, or None.
        self.replaced_at: int | None = None
        #: Whether a conversion runs, or has failed.
        self.converting = False
        #: Whether the group has needed code that this node lacks, since its last restore.
        self.has_missed = False
        self.prepared: Prepared | None = None
        #: The exception of the last prepared conversion in this process.
        self.error: Exception | None = None
        self._again_at: int | None = None
        self._watchers: _Watchers | None = None  # None: the group has no verdicts

    def watch(
        self, call: Callable[[GroupSchema, GroupSchema], object], on_prepared: Callable[[Prepared], object]
    ) -> None:
        """Calls ``call`` with the old and the new schema, after the code of a version has taken over.

        Calls ``on_prepared`` with each conversion that needs a verdict.
        """
        self._watchers = _Watchers(call, on_prepared)

    # -- the versions of the kind

    def follow(self, kind: str, schemas: Callable[[], Schemas], group: int) -> None:
        """Sets the kind and the id of the group, and the versions that the node has heard of."""
        self.kind, self._of_node, self._group = kind, schemas, group
        if self._code.name and self._table is None:
            self.heard, self.begun = lambda: schemas().newest(kind), False
        self._note(1, {})

    @property
    def is_first(self) -> bool:
        """Whether this is the first group."""
        return self._table is not None

    @property
    def chooses(self) -> bool:
        """Whether the group has typed state machines, and knows versions for them."""
        return bool(self._code.name) and (self._table is not None or self.heard is not None)

    def schemas(self) -> Schemas:
        """Returns the versions by which this group chooses its code."""
        heard = self._of_node()
        # The first group normally uses its own table. But stand-in code is of a later version, which that table may still lack.
        if self._table is None or (FIRST in heard.accepted and heard.reaches(self._table.schemas)):
            return heard
        return replace(self._table.schemas, accepted=heard.accepted)

    def bound(self, version: int) -> Version | None:
        """Returns a version of this kind, if it is known."""
        return self.schemas().bound.get(self.kind, {}).get(version)

    def for_mirror(self) -> NodeCode:
        """Returns what a mirror needs to choose the same code."""
        return NodeCode(self._code.name, self.kind, self._of_node())

    def add_live_version(self, number: int) -> int:
        """For a rehearsal: makes the live code the newest version, and returns this version."""
        schemas, live = self.schemas(), Version(self._code.name, number)
        if self.bound(schemas.newest(self.kind)) != live:
            schemas = schemas.with_texts({live.code: self._code.schema}, [live.code]).with_next(self.kind, live)
        self._of_node = lambda: schemas
        if self._table is not None:
            self._table.restore(self._table.entries, self._table.kinds, schemas)
        return schemas.newest(self.kind)

    def renumber(self, kind: str, schemas: Schemas) -> None:
        """For a restored group: switches to the versions of another kind or cluster."""
        self.kind, self._of_node, self._table = kind, lambda: schemas, None

    # -- the classes

    def _stop(self) -> StoppedVersion | None:
        """Returns the :class:`StoppedVersion` at which the operator lets newer code take over this group, or None."""
        accepted = self.schemas().accepted.get(self.kind)
        return None if accepted is None else accepted.stops.get(self._group)

    def _choose_all(self, version: int, instance: int) -> dict[int, _Choice]:
        stop = self._stop()
        self.replaced_at = stop.instance if stop and 0 < version <= stop.version and instance < stop.instance else None
        return {id_: self._choose(version, id_, instance) if version else _Choice(None) for id_ in self.machines}

    def _choose(self, version: int, id_: int, instance: int) -> _Choice:
        def find(version: int) -> type | None:
            stored = self.schemas().schema(self.kind, version).get(id_)
            return None if stored is None else self._code.class_for(id_, stored, self.machines[id_])

        found, accepted = find(version), self.schemas().accepted.get(self.kind)
        stop = self._stop()
        if accepted is None or version > (last := (stop or accepted).version):
            return _Choice(found)
        if accepted.stops and (stop is None or instance < stop.instance):  # callers have seen the old code's results
            return _Choice(found)
        if found is not None and (stop is None or version < last):
            return _Choice(found)
        newer = find(last + 1) if last < self.schemas().newest(self.kind) else type(self.machines[id_])
        return _Choice(newer, newer not in (None, found))

    def missing(self, version: int, what: str) -> UnknownVersion:
        """Returns the error for missing code. The message begins with ``what``."""
        self.has_missed = True
        changes = self.schemas().changes(self.kind, version, self._code)
        bound = self.schemas().bound.get(self.kind, {})
        is_earlier = any(each.code == self._code.name for number, each in bound.items() if number < version)
        return UnknownVersion(
            f"{what} the code of version {version} of {kind_title(self.kind)}, but {self._code.title} differs from it, and has "
            f"no frozen copy of it: {changes}. Start this node with that code. Or add a copy to this code with "
            f"{self._code.freeze_command}; see {GUIDE}" + f". {ROLL_BACK}" * is_earlier
        )

    def lacks_timer_on_disk(self) -> bool:
        """Whether an on-disk state whose code is missing may have a timer. No checkpoint says when that timer is due."""
        return any(stores_state(self.machines[id_]) and TIMER in self._layouts[id_] for id_ in self.lacking)

    def note_begun(self, begun: bool) -> None:
        """Takes ``begun`` from a checkpoint."""
        self.begun = begun or not self.chooses

    def before_restore(self, version: int, instance: int) -> None:
        """Prepares the state machines to restore a checkpoint of ``version``. ``instance`` is the checkpoint's last instance."""
        version, self.restoring = version if self.begun else 0, True
        self.prepared = self.error = self._again_at = None
        stored = self.schemas().schema(self.kind, version)
        if version and not stored:
            raise self.missing(version, "the checkpoint needs")
        self._layouts = dict(stored)
        self.converting = self.has_missed = False
        choices = self._choose_all(version, instance)
        for id_, (found, stands_in) in choices.items():
            machine = self.machines[id_]
            if stores_state(machine):
                serve_with(machine, found if version else type(machine))
                if version:
                    self._layouts[id_] = self._layout_on_disk(version, id_, choices[id_])
            else:
                serve_with(machine, None if stands_in else found)
        self._note(version or 1, choices if version else {})

    def after_restore(self) -> None:
        """Converts the restored state for any stand-in code. A group that has no version yet ignores its checkpoint."""
        self.restoring = False
        for id_, machine in self.machines.items():
            if not self._layouts:
                serve_new(machine)
            elif self.stands_in and id_ not in self.lacking and not stores_state(machine):
                self._convert(self.taking.version, id_, self.taking.classes[id_])

    def _choose_needed(self, version: int, instance: int) -> dict[int, _Choice]:
        choices = self._choose_all(version, instance)
        if any(found is None and self._applies(id_) for id_, (found, _) in choices.items()):
            raise self.missing(version, "the log needs")
        return choices

    def needs_verdict(self, old: int, new: int) -> bool:
        """Whether a change of the version takes two steps. This depends only on the schemas, so all processes agree on it."""
        schemas = self.schemas()
        has_tables = schemas.has_tables(self.kind, old) or schemas.has_tables(self.kind, new)
        return has_tables and self.begun and self._watchers is not None and not schemas.same_code(self.kind, old, new)

    def note_attempt(self, instance: int) -> None:
        """Call this if a failed conversion runs again at the end of ``instance``."""
        self._again_at = instance

    def next_version(self, old: int, goal: int, instance: int) -> int:
        """Returns the version to prepare. A further attempt uses the newest code, which may correct the conversion.

        It passes no reverse, because a later release may have given the same number to another conversion.
        """
        goes_back = any(self.schemas().needs_reverse(self.kind, old, each) for each in range(old + 1, goal + 1))
        return goal if instance == self._again_at and not goes_back else old + 1

    def prepare(self, version: int, instance: int) -> None:
        """Converts the states for ``version``, but keeps the old ones in use. Raises UnknownVersion, and errors of the host."""
        choices, prepared = self._choose_needed(version, instance), Prepared(instance, version)
        self.converting, self.error = True, None
        self.running.begin(CONVERSION, version)
        try:
            if self.schemas().lacks_reverse(self.kind, self.taking.version, version):
                raise TypeError("the group has the newer code, which has no reverse. So only `upgrade` can help")
            for id_, (found, _) in choices.items():
                if found is not None and type(serving(machine := self.machines[id_])) is not found:
                    steps = self._steps(version, id_, found)
                    prepared.actions += prepare_steps(machine, found, self._layouts[id_], steps)
        except Exception as error:
            if is_local(error) or isinstance(error, UnknownVersion) or any(each.stands_in for each in choices.values()):
                raise
            traceback.clear_frames(error.__traceback__)  # they hold the half-made state
            prepared.failed, self.error = True, error
        self.running.end()
        self.converting, self.waits, self.prepared = False, True, prepared
        assert self._watchers is not None
        self._watchers.on_prepared(prepared)

    def discard(self, version: int) -> None:
        """Drops the prepared states, if there are any. ``version`` stays in force."""
        if self.prepared is not None:
            for machine in self.machines.values():
                if serving(machine) is not machine:
                    free_rows(machine)
            self._note(version, self._choose_all(version, self.prepared.instance))
            self.converted_at, self.prepared = self.prepared.instance, None  # a checkpoint spares replays the attempt
            unfreeze()

    def move_to(self, version: int, instance: int) -> None:
        """Switches to ``version``: creates new states, or converts those of the previous version. Raises UnknownVersion."""
        choices = self._choose_needed(version, instance)
        self.converting = True
        self.running.begin(CONVERSION, version)
        if (prepared := self.prepared) is not None:
            for action in prepared.actions:
                action()
            self.prepared = None
            unfreeze()
        for id_, (found, _) in choices.items():
            machine = self.machines[id_]
            if stores_state(machine) or found is None:
                self._convert_files(version, id_, choices[id_])
            elif id_ in self._layouts:
                self._convert(version, id_, found)
            else:
                serve_with(machine, found, new=True)
                self._took_over(id_)
        # Stand-in code may have a different __init__.
        if self._watchers and not any(each.stands_in for each in choices.values()):
            old = self.schemas().schema(self.kind, min(self.taking.version, version - 1)) if self.begun else {}
            self._watchers.on_switch(old, self.schemas().schema(self.kind, version))
        self.running.end()
        self.converting, self.converted_at, self.begun = False, instance if self.begun else -1, True
        self._note(version, choices)

    def _steps(self, version: int, id_: int, found: type, count: int | None = None) -> Steps:
        """Returns the steps that convert the present state for the class of a version. Raises UnknownVersion."""
        had = conversions_in(self._layouts.get(id_, {}))
        try:
            steps = had.steps_to(Conversions(source_of(found).conversion), count)
            if id_ in self._layouts:
                route(self._layouts[id_], type(self.machines[id_]), found, steps)
        except TypeError as error:  # this node may lack a conversion, or the copy of a skipped release
            raise self.missing(version, f"{error}. The log needs") from None
        if steps.down and serving(self.machines[id_]).commands_of is None:
            raise self.missing(version - 1, "the reverse of a conversion needs")
        return steps._replace(drop=self.schemas().drops.get(self.kind, {}).get(version, ()))

    def _convert(self, version: int, id_: int, found: type) -> None:
        machine = self.machines[id_]
        if type(serving(machine)) is not found:
            convert_state(machine, found, self._layouts[id_], self._steps(version, id_, found))
            unfreeze()
        self._took_over(id_)

    def _took_over(self, id_: int) -> None:
        self._layouts[id_] = schema_of(state_in(serving(self.machines[id_])))

    def _convert_files(self, version: int, id_: int, choice: _Choice) -> None:
        """Converts a state on disk, in the transaction of the present instance. A new state runs all conversions."""
        machine, layout, steps = self.machines[id_], self._layout_on_disk(version, id_, choice), Steps()
        if choice.kind is not None and self._applies(id_):
            steps = self._steps(version, id_, choice.kind, conversions_in(layout).count)
        call_steps(serving(machine), steps.down)
        serve_with(machine, choice.kind)
        call_steps(serving(machine), steps.up)
        self._layouts[id_] = layout

    def _layout_on_disk(self, version: int, id_: int, choice: _Choice) -> Schema:
        """Returns the schema for a state on disk.

        Changes on disk outlast a replay. So stand-in code runs its own conversions only to replace a conversion that has failed.
        """
        layout, stop = self.schemas().schema(self.kind, version).get(id_, {}), self._stop()
        if choice.stands_in and choice.kind and stop and stop.converting and version >= stop.version:
            return layout | {CONVERSIONS: source_of(choice.kind).conversion}
        return layout

    def _note(self, version: int, choices: Mapping[int, _Choice]) -> None:
        self.lacking = frozenset(id_ for id_, each in choices.items() if each.kind is None)
        self.stands_in = any(each.stands_in for each in choices.values())
        self.unchecked = self.stands_in and self.schemas().accepted[self.kind].alone
        if self.begun:
            self.waits = bool(self.lacking) or self.stands_in
        else:  # the group's initial state may turn out to differ from a new object of the live class
            heard = self._of_node()
            other = self.kind in heard.bound and heard.in_force(self.kind).code != self._code.name
            self.waits = other or any(
                has_marks(each) and self._code.schema[id_][CONVERSIONS] for id_, each in self.machines.items()
            )
        found = {id_: each.kind for id_, each in choices.items() if each.kind is not None}
        classes = {id_: found.get(id_, type(machine)) for id_, machine in self.machines.items()}
        self.taking = Taking(version, classes, (self.bound(version) or Version("")).number)

    def needs_trial(self, goal: Goal) -> bool:
        """Whether the conversion to the next version may fail, or block writes for a long time."""
        moves = self._moves(goal)
        return any(steps.up or steps.down or not moves_in_place(machine, kind) for machine, kind, _, steps in moves)

    def try_upgrade(self, goal: Goal) -> Counts:
        """Converts the states in memory, and drops the result. Raises each error of the conversion."""
        return self.running.run(_TRIAL_INSTANCE, self._try_upgrade, (goal,))

    def _try_upgrade(self, goal: Goal) -> Counts:
        self.running.begin(CONVERSION, checksum(self._code.name.encode()))  # corrected code gets a new trial
        return summed(convert_state(*arguments, trial=True) for arguments in self._moves(goal))

    def _moves(self, goal: Goal) -> Iterator[tuple[StateMachine, type, Schema, Steps]]:
        """Yields the arguments of ``convert_state`` for each in-memory state whose class changes."""
        for id_, old in self._layouts.items():
            machine, new = self.machines[id_], goal.schema[id_]
            kind = self._code.class_for(id_, new, machine)
            if kind is not None and not stores_state(machine) and type(serving(machine)) is not kind:
                up, down, *_ = conversions_in(old).steps_to(conversions_in(new))
                yield machine, kind, old, Steps(up, down, goal.drop, goal.only_defaults)
