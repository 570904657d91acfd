"""Gives the state of each typed state machine to the code that is in force (rule 38).

This code is the user's live class, or a frozen copy. If the node has neither, the group holds the bytes of its checkpoint. It
can then follow the log only as long as no value arrives and no timer is due. A later version converts these bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from paxos.errors import UnknownVersion, kind_title
from paxos.machine.inspection import NEWEST
from paxos.machine.replicated import convert_files, convert_state, serve_new, serve_with, serving, state_in
from paxos.machine.schema import HOOK, TIMER, Schema, schema_of
from paxos.machine.source import source_of
from paxos.machine.statemachine import StateMachine, has_marks, stores_state
from paxos.system.records import GroupSchema
from paxos.system.schemas import FIRST, GUIDE, NO_SCHEMAS, Code, NodeCode, Schemas, Stop, Version
from paxos.system.version_table import VersionTable


class Taking(NamedTuple):
    """A version, and the classes that take the commands in it, by the id of the state machine."""

    version: int
    classes: Mapping[int, type]


class _Choice(NamedTuple):
    """The class for a state machine in a version, or None. It may only stand in for the right one."""

    kind: type | None
    stands_in: bool = False


class CodeInForce:
    """The typed ``machines`` of one group. ``applies(id)``: whether a state machine lacks the present instance.

    Only the first group has a ``table``. Other threads may read the attributes.
    """

    def __init__(
        self,
        machines: Mapping[int, StateMachine],
        code: Code,
        applies: Callable[[int], bool],
        table: VersionTable | None,
    ) -> None:
        self.kind, self._table = FIRST, table
        self._of_node: Callable[[], Schemas] = lambda: NO_SCHEMAS
        #: In a named group with typed state machines: returns the highest version that the node has heard of.
        self.heard: Callable[[], int] | None = None
        #: False until the typed state machines have their first version. A named group takes it from its first timestamp.
        self.begun = table is None or not code.name
        #: Whether the group must answer no reads and make no checkpoints, because it waits for a version.
        self.waits = False
        #: The last instance at which this process has given the state to other code, or -1.
        self.converted_at = -1
        #: Whether :meth:`after_restore` is due.
        self.restoring = False
        self._machines = {id_: machines[id_] for id_ in code.schema}
        self._code = code
        self._applies = applies
        self._layouts: dict[int, Schema] = {}  # of the present states; empty before the first version
        self._converted: dict[int, int] = {}  # the version up to which each state has had its `upgrade_from`
        self.taking = Taking(1, {id_: type(machine) for id_, machine in self._machines.items()})
        #: The state machines whose code this node lacks.
        self.lacking: frozenset[int] = frozenset()
        #: Whether newer code takes the place of the code in force, and whether its results are then left unchecked.
        self.stands_in = self.unchecked = False
        #: Whether a conversion runs, or has failed.
        self.converting = False
        #: Whether the group has needed code that this node lacks, since its last restore.
        self.has_missed = False
        self._watcher: Callable[[GroupSchema, GroupSchema], object] = lambda old, new: None

    def watch(self, call: Callable[[GroupSchema, GroupSchema], object]) -> None:
        """Calls ``call`` with the old and the new schema, after the code of a version has taken over."""
        self._watcher = call

    # -- the versions of the kind

    def follow(self, kind: str, schemas: Callable[[], Schemas]) -> None:
        """Takes the kind of the group, and the versions that the node has heard of."""
        self.kind, self._of_node = kind, schemas
        if self._code.name and self._table is None:
            self.heard, self.begun = lambda: schemas().newest(kind), False
        self._note(1, {})

    @property
    def chooses(self) -> bool:
        """Whether the group has typed state machines, and knows versions for them."""
        return bool(self._code.name) and (self._table is not None or self.heard is not None)

    def schemas(self) -> Schemas:
        """Returns the versions by which this group chooses its code."""
        heard = self._of_node()
        # The first group has its own versions. But the code that stands in for a version is that of a later one.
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
            self._table.restore(self._table.rows, self._table.kinds, schemas)
        return schemas.newest(self.kind)

    def renumber(self, kind: str, schemas: Schemas, version: int) -> None:
        """For a seed: goes on in another kind or cluster, where the code of the present state has this version."""
        self.kind, self._of_node, self._table = kind, lambda: schemas, None
        self._converted = dict.fromkeys(self._converted, version)

    # -- the classes

    def _choose(self, version: int, id_: int) -> _Choice:
        def find(version: int) -> type | None:
            stored = self.schemas().schema(self.kind, version).get(id_)
            return None if stored is None else self._code.class_for(id_, stored, self._machines[id_])

        found, accepted = find(version), self.schemas().accepted.get(self.kind)
        if accepted is None or version > accepted.version:
            return _Choice(found)
        if found is not None and (accepted.stop is None or version < accepted.version):
            return _Choice(found)
        newer = (
            find(accepted.version + 1)
            if accepted.version < self.schemas().newest(self.kind)
            else type(self._machines[id_])
        )
        return _Choice(newer, newer not in (None, found))

    def missing(self, version: int, what: str) -> UnknownVersion:
        """Returns the error for missing code. ``what`` begins its sentence."""
        self.has_missed = True
        changes = self.schemas().changes(self.kind, version, self._code)
        return UnknownVersion(
            f"{what} the code of version {version} of {kind_title(self.kind)}, but {self._code.title} differs from it, and has "
            f"no frozen copy of it: {changes}. Start this node with that code. Or add a copy to this code with "
            f"{self._code.freeze_command}; see {GUIDE}"
        )

    def check_copies(self, stored: GroupSchema) -> None:
        """Raises ConfigError if a frozen copy of this code is there, but cannot be used."""
        self._code.check_copies(stored, self._machines)

    def lacks_timer_on_disk(self) -> bool:
        """Whether missing code may have a timer in a stored state. No checkpoint says when that timer is due."""
        return any(stores_state(self._machines[id_]) and TIMER in self._layouts[id_] for id_ in self.lacking)

    def note_begun(self, begun: bool) -> None:
        """Takes ``begun`` from a checkpoint."""
        self.begun = begun or not self.chooses

    def before_restore(self, version: int) -> None:
        """Prepares the objects that read a checkpoint of a version."""
        version, self.restoring = version if self.begun else 0, True
        stored = self.schemas().schema(self.kind, version)
        if version and not stored:
            raise self.missing(version, "the checkpoint needs")
        self._layouts, self._converted = dict(stored), dict.fromkeys(stored, version)
        self.converting = self.has_missed = False
        choices = {id_: self._choose(version, id_) if version else _Choice(None) for id_ in self._machines}
        for id_, (found, stands_in) in choices.items():
            machine = self._machines[id_]
            if stores_state(machine):
                serve_with(machine, found if version else type(machine))
            else:
                serve_with(machine, None if stands_in else found)
        self._note(version or 1, choices if version else {})

    def after_restore(self) -> None:
        """Gives the restored state to code that stands in. A group that has not begun ignores its checkpoint."""
        self.restoring = False
        for id_, machine in self._machines.items():
            if not self._layouts:
                serve_new(machine)
            elif self.stands_in and id_ not in self.lacking and not stores_state(machine):
                self._convert(self.taking.version, id_, self.taking.classes[id_])

    def move_to(self, version: int, instance: int) -> None:
        """Begins with the new objects of a version, or converts the states from the version before. Raises UnknownVersion."""
        choices = {id_: self._choose(version, id_) for id_ in self._machines}
        if any(found is None and self._applies(id_) for id_, (found, _) in choices.items()):
            raise self.missing(version, "the log needs")
        if any(self._loses_hook(version, id_, each) for id_, each in choices.items()):
            raise self.missing(version, f"accepted code must keep the upgrade_from of version {version}. The log needs")
        self.converting = True
        for id_, (found, _) in choices.items():
            machine = self._machines[id_]
            if stores_state(machine) or found is None:
                serve_with(machine, found)
                begins, self._layouts[id_] = (
                    id_ not in self._layouts,
                    self.schemas().schema(self.kind, version).get(id_, {}),
                )
                if found is not None and self._applies(id_):
                    runs_in = self._hook_version(id_, found)
                    if runs_in == version or (begins and 0 < runs_in < version):
                        convert_files(machine)
            elif id_ in self._layouts:
                self._convert(version, id_, found)
            else:
                serve_with(machine, found, new=True)
                self._took_over(id_, version)
        if not any(each.stands_in for each in choices.values()):  # accepted code may have another __init__
            old = self.schemas().schema(self.kind, version - 1) if self.begun else {}
            self._watcher(old, self.schemas().schema(self.kind, version))
        self.converting, self.converted_at, self.begun = False, instance if self.begun else -1, True
        self._note(version, choices)

    def _loses_hook(self, version: int, id_: int, choice: _Choice) -> bool:
        """Whether live code that stands in would leave out a sound conversion. That changes the whole state."""
        if not (choice.stands_in and self.begun and self._applies(id_)):
            return False
        schemas = self.schemas()
        accepted, hook = schemas.accepted[self.kind], schemas.schema(self.kind, version).get(id_, {}).get(HOOK, "")
        if accepted.version < schemas.newest(self.kind) or accepted.stop == Stop(version, converting=True):
            return False
        own = self._code.schema[id_][HOOK]
        corrects = bool(own and accepted.stop)  # the conversion may have been the cause of a later stop
        return schemas.hook_version(self.kind, id_, hook) == version and hook != own and not corrects

    def _convert(self, version: int, id_: int, found: type) -> None:
        machine = self._machines[id_]
        if type(serving(machine)) is not found:
            hook = self._hook_version(id_, found) > self._converted[id_]
            convert_state(machine, found, self._layouts[id_], hook=hook)
        self._took_over(id_, version)

    def _took_over(self, id_: int, version: int) -> None:
        self._layouts[id_], self._converted[id_] = schema_of(state_in(serving(self._machines[id_]))), version

    def _hook_version(self, id_: int, found: type) -> int:
        """Returns the version for which the ``upgrade_from`` of a class runs, or 0."""
        version, accepted = (
            self.schemas().hook_version(self.kind, id_, source_of(found).conversion),
            self.schemas().accepted.get(self.kind),
        )
        corrects = accepted is not None and accepted.stop is not None and accepted.stop.converting
        if accepted is not None and corrects and version in (accepted.version + 1, NEWEST):
            return accepted.version  # the groups that the faulty hook could convert must not be converted twice
        return version

    def _note(self, version: int, choices: Mapping[int, _Choice]) -> None:
        self.lacking = frozenset(id_ for id_, each in choices.items() if each.kind is None)
        self.stands_in = any(each.stands_in for each in choices.values())
        self.unchecked = self.stands_in and self.schemas().accepted[self.kind].alone
        if self.begun:
            self.waits = bool(self.lacking) or self.stands_in
        else:  # a new live object may not be the state with which the group will begin
            heard = self._of_node()
            other = self.kind in heard.bound and heard.in_force(self.kind).code != self._code.name
            self.waits = other or any(
                has_marks(each) and self._code.schema[id_][HOOK] for id_, each in self._machines.items()
            )
        found = {id_: each.kind for id_, each in choices.items() if each.kind is not None}
        self.taking = Taking(version, {id_: found.get(id_, type(machine)) for id_, machine in self._machines.items()})

    def try_upgrade(self) -> None:
        """Converts the states in memory for the live code, and drops the result. Raises each error of the conversion."""
        for id_, old in self._layouts.items():
            machine, new = self._machines[id_], self._code.schema[id_]
            if not stores_state(machine) and type(serving(machine)) is not type(machine):
                hook = self.schemas().hook_version(self.kind, id_, new[HOOK]) == NEWEST
                convert_state(machine, type(machine), old, hook=hook, trial=True)
