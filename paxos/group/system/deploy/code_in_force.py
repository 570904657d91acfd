"""Chooses the classes that run the calls of a typed group, and that answer its queries (rule 38).

Such a class is the user's live class, or a frozen copy. A node that has neither still applies all commits, because they need no
class. It only answers no reads, and runs no calls.

A *switch* is a commit that gives the state to the classes of another version. The first state of a group is a switch, too.
The leader refuses a switch if the stored data do not fit, and its commit says so.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec

from paxos.errors import ConfigError, UnknownVersion, kind_title
from paxos.group.system.deploy.schemas import FIRST, GUIDE, NO_SCHEMAS, ROLL_BACK, LiveCode, Schemas, Version
from paxos.group.system.deploy.version_table import VersionTable
from paxos.group.system.records import GroupSchema, Switch
from paxos.logger import logger
from paxos.machine.context import Context
from paxos.machine.inspection import known_versions
from paxos.machine.statemachine import StateMachine
from paxos.native.engine._running import SWITCH, UNLOGGED_INSTANCE, RunningCall
from paxos.native.protocol._codec import checksum
from paxos.typed.replicated import applied_state, reads_rows, serve_with
from paxos.typed.tables.applied import AppliedState
from paxos.typed.tentative import Tentative


class Plan(NamedTuple):
    """A version, its :attr:`Version.number`, and its classes by the id of the state machine."""

    version: int
    number: int
    classes: Mapping[int, type]


class Position(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of all switches of a group. Checkpoints store it."""

    version: int = 0
    """The version in force. 0: the group has no state yet."""
    number: int = 1
    refused: int = 0
    """A higher version whose classes do not fit the stored data, or 0."""
    route: tuple[int, ...] = ()
    """The versions that a restored group has yet to pass."""

    def after(self, switch: Switch) -> Position:
        route = tuple(each for each in self.route if each > switch.version)
        if switch.refused:
            return Position(self.version, self.number, max(self.refused, switch.version), route)
        return Position(switch.version, switch.number, self.refused if self.refused > switch.version else 0, route)


class CodeInForce:
    """The typed ``machines`` of one group. Only the first group has a ``table``. Other threads may read the attributes."""

    def __init__(self, machines: Mapping[int, StateMachine], code: LiveCode, table: VersionTable | None) -> None:
        self.machines = {
            id_: each for id_, each in machines.items() if id_ in code.schema or isinstance(each, AppliedState)
        }
        self.kind, self._code, self._table = FIRST, code, table
        self._heard: Callable[[], Schemas] = lambda: NO_SCHEMAS
        self._live: Mapping[int, type] = {id_: type(machine) for id_, machine in self.machines.items()}
        self._newest_number = known_versions(self._live)[1]
        self._classes: dict[str, Mapping[int, type]] = {code.name: self._live}  # by the name of the code
        self._shown: Mapping[int, type] | None = None
        self.position = Position()
        #: False until typed state machines have their first state.
        self.begun = not self.machines
        #: Whether reads must wait for a switch, or for the code in force.
        self.waits = not self.begun
        #: The version in force. It has the live classes if this node lacks its code.
        self.taking = Plan(1, 1, self._live)
        #: Why this process has refused a switch as the leader, or None.
        self.misfit: TypeError | None = None
        self.running = RunningCall()

    # -- the versions of the kind

    def follow(self, kind: str, schemas: Callable[[], Schemas]) -> None:
        """Sets the kind of a named group, and the source of the versions that the node has heard of."""
        self.kind, self._heard = kind, schemas

    @property
    def is_first(self) -> bool:
        """Whether this is the first group."""
        return self._table is not None

    def schemas(self) -> Schemas:
        """Returns the versions by which this group chooses its code."""
        return self._heard() if self._table is None else self._table.schemas

    def bound(self, version: int) -> Version | None:
        """Returns a version of this kind, if it is known."""
        return self.schemas().bound.get(self.kind, {}).get(version)

    def _plan_for(self, version: int) -> Plan | None:
        """Returns None if this node has not heard of the version, or lacks its code."""
        bound = self.bound(version)
        if bound is None or not self._code.name or bound.number > self._newest_number:
            return None
        if bound.code not in self._classes:
            self._classes[bound.code] = self._frozen(self.schemas().schema(self.kind, version))
        classes = self._classes[bound.code]
        return Plan(version, bound.number, classes) if classes else None

    def _frozen(self, stored: GroupSchema) -> Mapping[int, type]:
        """Returns the classes for a schema, or none if one is missing."""
        if stored.keys() != self.machines.keys() or self._code.lacks(stored):
            return {}
        try:
            return self._code.classes_for(stored, self.machines)
        except ConfigError as error:
            logger.error("%s", error)
            return {}

    def missing(self, version: int, what: str) -> UnknownVersion:
        """Returns the error for missing code. The message begins with ``what``."""
        changes = self.schemas().changes(self.kind, version, self._code)
        bound = self.schemas().bound.get(self.kind, {})
        is_earlier = any(each.code == self._code.name for number, each in bound.items() if number < version)
        return UnknownVersion(
            f"{what} the code of version {version} of {kind_title(self.kind)}, but {self._code.title} differs from it, and has "
            f"no frozen copy of it: {changes}. Start this node with that code. Or add a copy to this code with "
            f"; see {GUIDE}" + f". {ROLL_BACK}" * is_earlier
        )

    # -- the leader

    def plan(self) -> Plan | None:
        """Returns the code that a leader must run now, or None if this node lacks it.

        No version changes a stored value, so a group that lags goes straight to the newest one.
        """
        now, newest = self.position, self.schemas().newest(self.kind)
        for version in now.route:
            if (step := self._plan_for(version)) is not None:
                return step
        if newest > max(now.version, now.refused):
            return self._plan_for(newest)
        if not self.begun and self.misfit is None:  # this process may give other arguments to __init__
            return self._plan_for(newest)
        return self._plan_for(now.version) if self.waits else self.taking

    @property
    def switch_is_due(self) -> bool:
        """Whether this node would propose a switch if it led."""
        plan = self.plan() if self.machines else None
        return plan is not None and plan.version != self.position.version

    @property
    def is_on_route(self) -> bool:
        """Whether this is a restored group that has yet to reach its version."""
        return any(map(self._plan_for, self.position.route))

    def note_misfit(self, error: Exception) -> None:
        """Sets ``misfit``, without the traceback, which holds half-built indexes."""
        self.misfit = TypeError(*error.args)

    # -- each node

    def move_to(self, position: Position) -> None:
        """Takes the position after a switch, or from a checkpoint. Reads wait until :meth:`show`."""
        self.position, self.begun, self.waits = position, position.version > 0, True
        if not position.refused:
            self.misfit = None

    @property
    def lacking(self) -> bool:
        """Whether the group has a state for which this node has no classes."""
        return self.position.version > 0 and not self._shown

    def show(self) -> None:
        """Lets the classes in force answer queries. Call this after a switch or a restore, and after news of a version."""
        if not (self._code.name and self.begun):
            return
        now = self.position
        plan = self._plan_for(now.version)
        classes = {} if plan is None else plan.classes
        if classes != self._shown or not all(applied_state(self.machines[id_]).is_shown for id_ in classes):
            try:
                self._serve_with(classes)
            except TypeError as error:  # after `paxos recover`, the number of a lost version may name other code
                logger.error("the code of version %d does not fit the stored data: %s", now.version, error)
                self._classes[self.schemas().bound[self.kind][now.version].code] = {}
                self._serve_with({})
        self.taking = Plan(now.version, now.number, self._shown or self._live)
        self.waits = not self._shown or self.is_on_route

    def _serve_with(self, classes: Mapping[int, type]) -> None:
        for id_, root in self.machines.items():
            serve_with(root, classes.get(id_))
        self._shown = classes

    # -- trials

    def scans_for(self, goal: GroupSchema) -> bool:
        """Whether a switch to the code with this schema would read rows, and so may block writes for a long time."""
        classes = self._code.classes_for(goal, self.machines)
        return any(reads_rows(self.machines[id_], kind) for id_, kind in classes.items())

    def try_switch(self, goal: GroupSchema) -> None:
        """Raises TypeError if the stored data do not fit the code with this schema. Changes nothing."""
        self.running.run(UNLOGGED_INSTANCE, self._try_switch, (goal,))

    def _try_switch(self, goal: GroupSchema) -> None:
        self.running.begin(SWITCH, checksum(self._code.name.encode()))  # corrected code gets a new trial
        for id_, kind in self._code.classes_for(goal, self.machines).items():
            Tentative(self.machines[id_], kind, Context(), lambda what, error: None)
