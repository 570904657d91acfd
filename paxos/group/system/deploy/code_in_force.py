"""Runs each typed state machine with the code that is in force (rule 38).

This code is the user's live class, or a frozen copy. If the node has neither, the group keeps the raw bytes of its checkpoint.
The group can then apply the log only as long as no value arrives and no timer is due. A later upgrade reads these bytes.

A *switch* hands the states of a group to the classes of another version. The group refuses it if the stored data do not fit.
That depends only on the data and the classes, so each node, mirror and replay finds the same answer alone.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from paxos.errors import UnknownVersion, kind_title, listed
from paxos.group.system.deploy.schemas import (
    FIRST,
    GUIDE,
    NO_SCHEMAS,
    ROLL_BACK,
    LiveCode,
    Schemas,
    StoppedVersion,
    Version,
)
from paxos.group.system.deploy.version_table import VersionTable
from paxos.group.system.records import GroupSchema
from paxos.group.tasks.garbage import unfreeze
from paxos.machine.deploy.schema import stored_names
from paxos.machine.replicated import prepare_state, reads_rows, serve_new, serve_with, serving
from paxos.machine.statemachine import StateMachine
from paxos.native.engine._running import SWITCH, RunningCall
from paxos.native.protocol._codec import checksum

#: A trial belongs to no instance. Its deaths are counted under this number.
_TRIAL_INSTANCE: Final = -2


class Taking(NamedTuple):
    """A version, and the classes that execute commands in that version, by the id of the state machine."""

    version: int
    classes: Mapping[int, type]
    number: int = 1
    """See :attr:`Version.number`."""


class _Choice(NamedTuple):
    """The class for a state machine in a version, or None. ``stands_in``: newer code substitutes for that version's code."""

    kind: type | None
    stands_in: bool = False


class CodeInForce:
    """The typed ``machines`` of one group.

    Only the first group has a ``table``. Other threads may read the attributes.
    """

    def __init__(self, machines: Mapping[int, StateMachine], code: LiveCode, table: VersionTable | None) -> None:
        self.kind, self._group, self._table = FIRST, 0, table
        self._of_node: Callable[[], Schemas] = lambda: NO_SCHEMAS
        #: In a named group with typed state machines: returns the highest version that the node has heard of.
        self.heard: Callable[[], int] | None = None
        #: False until the typed state machines have their first version. A named group takes it from its first timestamp.
        self.begun = table is None or not code.name
        #: Whether the group must answer no reads and make no checkpoints, because it waits for a version.
        self.waits = False
        #: The last instance at which this process has made or refused a switch, or -1.
        self.switched_at = -1
        #: Whether :meth:`after_restore` still has to be called.
        self.restoring = False
        self.machines = {id_: machines[id_] for id_ in code.schema}
        self._code = code
        self.running = RunningCall()
        self.taking = Taking(1, {id_: type(machine) for id_, machine in self.machines.items()})
        #: The state machines whose code this node lacks.
        self.lacking: frozenset[int] = frozenset()
        #: ``stands_in``: newer code substitutes for the code in force. ``unchecked``: the substitute's results are not compared.
        self.stands_in = self.unchecked = False
        #: The instance at which newer code will replace the code in force, or None.
        self.replaced_at: int | None = None
        #: Whether the group has needed code that this node lacks, since its last restore.
        self.has_missed = False
        #: Why this process has refused its last switch, or None.
        self.misfit: TypeError | None = None
        self._on_begin: Callable[[GroupSchema], object] = lambda schema: None

    def watch(self, call: Callable[[GroupSchema], object]) -> None:
        """Calls ``call`` with the schema of the group's first version, after ``__init__`` has made the first states."""
        self._on_begin = call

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

    def may_skip_a_fill(self, first: int, goal: int) -> bool:
        """For a restored group: whether ``goal`` retires a name, while names that came after ``first`` are still empty."""
        stored, now, then = (self.schemas().schema(self.kind, each) for each in (first, self.taking.version, goal))
        for id_ in stored:
            before, present, after = (stored_names(each[id_]) for each in (stored, now, then))
            if (added := (present & after) - before) and (gone := (present & before) - after):
                self.misfit = TypeError(
                    f"the code in force lacks {listed(sorted(gone))}, and no command has filled {listed(sorted(added))} here"
                )
                return True
        return False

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
        if found is not None and (stop is None or version < stop.in_force):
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

    def note_begun(self, begun: bool) -> None:
        """Takes ``begun`` from a checkpoint."""
        self.begun = begun or not self.chooses

    def before_restore(self, version: int, instance: int) -> None:
        """Prepares the state machines to restore a checkpoint of ``version``. ``instance`` is the checkpoint's last instance."""
        version, self.restoring = version if self.begun else 0, True
        self.misfit = None
        if version and not self.schemas().schema(self.kind, version):
            raise self.missing(version, "the checkpoint needs")
        self.has_missed = False
        choices = self._choose_all(version, instance)
        for id_, (found, stands_in) in choices.items():
            serve_with(self.machines[id_], None if stands_in else found)
        self._note(version or 1, choices if version else {})

    def after_restore(self) -> None:
        """Hands the restored state to any stand-in code. A group that has no version yet ignores its checkpoint."""
        self.restoring = False
        if not self.begun:
            for machine in self.machines.values():
                serve_new(machine)
        elif self.stands_in:
            classes = {id_: kind for id_, kind in self.taking.classes.items() if id_ not in self.lacking}
            self._hand_over(self._prepare(classes))

    # -- switches

    def switch_to(self, version: int, instance: int) -> bool:
        """Switches to ``version``, or makes the first states. Raises UnknownVersion, and errors of the host.

        Returns False if the stored data do not fit. All state machines then keep their code, and ``misfit`` says why.
        """
        choices = self._choose_all(version, instance)
        classes = {id_: each.kind for id_, each in choices.items() if each.kind is not None}
        if len(classes) < len(choices):
            raise self.missing(version, "the log needs")
        stands_in = any(each.stands_in for each in choices.values())
        self.running.begin(SWITCH, version)
        self.misfit = None
        self.switched_at = instance if self.begun else -1  # also for a refusal: a checkpoint spares replays the check
        try:
            switches = self._prepare(classes)
        except TypeError as error:
            if stands_in:  # the data may have fitted the real code, with which other nodes have gone on
                raise
            self.misfit = TypeError(*error.args)  # without the traceback, which holds half-built indexes
            self._choose_all(self.taking.version, instance)  # sets `replaced_at` for the code that stays
        else:
            self._hand_over(switches)
            if not (self.begun or stands_in):  # stand-in code may have a different __init__
                self._on_begin(self.schemas().schema(self.kind, version))
            self.begun = True
            self._note(version, choices)
        self.running.end()
        return self.misfit is None

    def _prepare(self, classes: Mapping[int, type]) -> list[Callable[[], None]]:
        """Returns a function for each state machine that gives it its class. Changes nothing. Raises TypeError."""
        if not self.begun:
            return [partial(serve_with, self.machines[id_], kind, new=True) for id_, kind in classes.items()]
        return [prepare_state(self.machines[id_], kind) for id_, kind in self._changed(classes).items()]

    def _changed(self, classes: Mapping[int, type]) -> dict[int, type]:
        return {id_: kind for id_, kind in classes.items() if type(serving(self.machines[id_])) is not kind}

    def _hand_over(self, switches: list[Callable[[], None]]) -> None:
        for switch in switches:
            switch()
        if switches and self.begun:
            unfreeze()

    def _note(self, version: int, choices: Mapping[int, _Choice]) -> None:
        self.lacking = frozenset(id_ for id_, each in choices.items() if each.kind is None)
        self.stands_in = any(each.stands_in for each in choices.values())
        self.unchecked = self.stands_in and self.schemas().accepted[self.kind].alone
        if self.begun:
            self.waits = bool(self.lacking) or self.stands_in
        else:  # the group's initial state may turn out to differ from a new object of the live class
            heard = self._of_node()
            self.waits = self.kind in heard.bound and heard.in_force(self.kind).code != self._code.name
        found = {id_: each.kind for id_, each in choices.items() if each.kind is not None}
        classes = {id_: found.get(id_, type(machine)) for id_, machine in self.machines.items()}
        self.taking = Taking(version, classes, (self.bound(version) or Version("")).number)

    # -- trials

    def scans_for(self, goal: GroupSchema) -> bool:
        """Whether a switch to the code with this schema would read rows, and so may block writes for a long time."""
        changed = self._changed(self._code.classes_for(goal, self.machines))
        return any(reads_rows(self.machines[id_], kind) for id_, kind in changed.items())

    def try_switch(self, goal: GroupSchema) -> None:
        """Raises TypeError if the stored data do not fit the code with this schema. Changes nothing."""
        self.running.run(_TRIAL_INSTANCE, self._try_switch, (goal,))

    def _try_switch(self, goal: GroupSchema) -> None:
        self.running.begin(SWITCH, checksum(self._code.name.encode()))  # corrected code gets a new trial
        self._prepare(self._code.classes_for(goal, self.machines))
