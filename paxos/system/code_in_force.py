"""Gives the state of each typed state machine to the code that is in force (rule 38).

This code is the user's live class, or a frozen copy. If the node has neither, the group holds the bytes of its checkpoint. It
can then follow the log only as long as no value arrives and no timer is due. A later version converts these bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from paxos.errors import UnknownVersion, kind_title
from paxos.machine.inspection import NEWEST
from paxos.machine.replicated import convert_files, convert_state, serve_new, serve_with, serving, state_in
from paxos.machine.schema import HOOK, TIMER, Schema, schema_of
from paxos.machine.source import source_of
from paxos.machine.statemachine import StateMachine, stores_state
from paxos.system.records import GroupSchema
from paxos.system.schemas import GUIDE, Code, Schemas

__all__ = ["CodeInForce", "Taking"]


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

    Other threads may read the attributes.
    """

    __slots__ = (
        "_applies", "_code", "_converted", "_machines", "_schemas", "converting", "has_missed", "lacking",
        "stands_in", "taking", "unchecked",
    )  # fmt: skip

    def __init__(self, machines: Mapping[int, StateMachine], code: Code, applies: Callable[[int], bool]) -> None:
        self._machines = {id_: machines[id_] for id_ in code.schema}
        self._code = code
        self._applies = applies
        self._schemas: dict[int, Schema] = {}  # of the present states; empty before the first version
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

    def _choose(self, kind: str, schemas: Schemas, version: int, id_: int) -> _Choice:
        def find(version: int) -> type | None:
            stored = schemas.schema(kind, version).get(id_)
            return None if stored is None else self._code.class_for(id_, stored, self._machines[id_])

        found, accepted = find(version), schemas.accepted.get(kind)
        if accepted is None or version > accepted.version:
            return _Choice(found)
        if found is not None and (accepted.stop is None or version < accepted.version):
            return _Choice(found)
        newer = find(accepted.version + 1) if accepted.version < schemas.newest(kind) else type(self._machines[id_])
        return _Choice(newer, newer not in (None, found))

    def missing(self, kind: str, schemas: Schemas, version: int, what: str) -> UnknownVersion:
        """Returns the error for missing code. ``what`` begins its sentence."""
        self.has_missed = True
        return UnknownVersion(
            f"{what} the code of version {version} of {kind_title(kind)}, but {self._code.title} differs from it, and has no "
            f"frozen copy of it: {schemas.changes(kind, version, self._code)}. Start this node with that code. Or add a copy to "
            f"this code with `paxos freeze MODULE:CLASS --from OLD_CHECKOUT`; see {GUIDE}"
        )

    def check_copies(self, stored: GroupSchema) -> None:
        """Raises ConfigError if a frozen copy of this code is there, but cannot be used."""
        self._code.check_copies(stored, self._machines)

    def lacks_timer_on_disk(self) -> bool:
        """Whether missing code may have a timer in a stored state. No checkpoint says when that timer is due."""
        return any(stores_state(self._machines[id_]) and TIMER in self._schemas[id_] for id_ in self.lacking)

    def before_restore(self, kind: str, schemas: Schemas, version: int) -> None:
        """Prepares the objects that read a checkpoint of a version. 0: the group had not begun."""
        stored = schemas.schema(kind, version)
        if version and not stored:
            raise self.missing(kind, schemas, version, "the checkpoint needs")
        self._schemas, self._converted = dict(stored), dict.fromkeys(stored, version)
        self.converting = self.has_missed = False
        choices = {
            id_: self._choose(kind, schemas, version, id_) if version else _Choice(None) for id_ in self._machines
        }
        for id_, (found, stands_in) in choices.items():
            machine = self._machines[id_]
            if stores_state(machine):
                serve_with(machine, found if version else type(machine))
            else:
                serve_with(machine, None if stands_in else found)
        self._note(kind, schemas, version or 1, choices if version else {})

    def after_restore(self, kind: str, schemas: Schemas) -> None:
        """Gives the restored state to code that stands in. A group that has not begun ignores its checkpoint."""
        for id_, machine in self._machines.items():
            if not self._schemas:
                serve_new(machine)
            elif self.stands_in and id_ not in self.lacking and not stores_state(machine):
                self._convert(kind, schemas, self.taking.version, id_, self.taking.classes[id_])

    def move_to(self, kind: str, schemas: Schemas, version: int) -> None:
        """Begins with the new objects of a version, or converts the states from the version before. Raises UnknownVersion."""
        choices = {id_: self._choose(kind, schemas, version, id_) for id_ in self._machines}
        if any(found is None and self._applies(id_) for id_, (found, _) in choices.items()):
            raise self.missing(kind, schemas, version, "the log needs")
        self.converting = True
        for id_, (found, _) in choices.items():
            machine = self._machines[id_]
            if stores_state(machine) or found is None:
                serve_with(machine, found)
                begins, self._schemas[id_] = id_ not in self._schemas, schemas.schema(kind, version).get(id_, {})
                if found is not None and self._applies(id_):
                    runs_in = self._hook_version(kind, schemas, id_, found)
                    if runs_in == version or (begins and 0 < runs_in < version):
                        convert_files(machine)
            elif id_ in self._schemas:
                self._convert(kind, schemas, version, id_, found)
            else:
                serve_with(machine, found, new=True)
                self._took_over(id_, version)
        self.converting = False
        self._note(kind, schemas, version, choices)

    def _convert(self, kind: str, schemas: Schemas, version: int, id_: int, found: type) -> None:
        machine = self._machines[id_]
        if type(serving(machine)) is not found:
            hook = self._hook_version(kind, schemas, id_, found) > self._converted[id_]
            convert_state(machine, found, self._schemas[id_], hook=hook)
        self._took_over(id_, version)

    def _took_over(self, id_: int, version: int) -> None:
        self._schemas[id_], self._converted[id_] = schema_of(state_in(serving(self._machines[id_]))), version

    def _hook_version(self, kind: str, schemas: Schemas, id_: int, found: type) -> int:
        """Returns the version for which the ``upgrade_from`` of a class runs, or 0."""
        version, accepted = schemas.hook_version(kind, id_, source_of(found).conversion), schemas.accepted.get(kind)
        corrects = accepted is not None and accepted.stop is not None and accepted.stop.converting
        if accepted is not None and corrects and version in (accepted.version + 1, NEWEST):
            return accepted.version  # the groups that the faulty hook could convert must not be converted twice
        return version

    def _note(self, kind: str, schemas: Schemas, version: int, choices: Mapping[int, _Choice]) -> None:
        self.lacking = frozenset(id_ for id_, each in choices.items() if each.kind is None)
        self.stands_in = any(each.stands_in for each in choices.values())
        self.unchecked = self.stands_in and schemas.accepted[kind].alone
        found = {id_: each.kind for id_, each in choices.items() if each.kind is not None}
        self.taking = Taking(version, {id_: found.get(id_, type(machine)) for id_, machine in self._machines.items()})

    def try_upgrade(self, kind: str, schemas: Schemas) -> None:
        """Converts the states in memory for the live code, and drops the result. Raises each error of the conversion."""
        for id_, old in self._schemas.items():
            machine, new = self._machines[id_], self._code.schema[id_]
            if not stores_state(machine) and type(serving(machine)) is not type(machine):
                hook = schemas.hook_version(kind, id_, new[HOOK]) == NEWEST
                convert_state(machine, type(machine), old, hook=hook, trial=True)
