"""Lets this process show the applied state of a group, as soon as the layout has the schema of its release (rule 89).

The *layout* of a state machine has its stored names, tables and indexes, and lists the schemas that it covers. The applied state
is only bytes. To *show* it is to give the user's object access to these bytes, so that it can answer queries. eligibility.py has
the stages through which a schema goes.
"""

from collections.abc import Mapping
from hashlib import blake2b

import msgspec

from paxos.group.system.records import SchemasSeen
from paxos.machine.statemachine import StateMachine
from paxos.typed.bookkeeping import applied_state
from paxos.typed.tables.index import expiries_of
from paxos.typed.tables.loading import extended_layout
from paxos.typed.tables.own_entries import OwnEntries
from paxos.typed.tables.recorded_backfills import Role, roles_in, why_unfilled


class SchemaView:
    """The typed ``machines`` of one group. ``checksum`` names their schema, and is empty in a tool without the code."""

    __slots__ = ("_compared", "_expiries", "_violation", "checksum", "extended", "machines", "roles", "states")

    def __init__(self, machines: Mapping[int, StateMachine], checksum: str) -> None:
        self.machines, self.checksum = machines, checksum
        self.states = {id_: applied_state(machine) for id_, machine in machines.items()}
        #: The layouts that would record the schema, for each state machine that lacks it.
        self.extended: dict[int, bytes] = {}
        #: The roles of the schema in its backfills, by state machine, as the cluster has recorded them.
        self.roles: dict[int, dict[str, Role]] = {}
        self._violation, self._expiries = "", {id_: expiries_of(type(each)) for id_, each in machines.items()}
        self._compared: list[int] = []

    def show(self) -> bool:
        """Lets the state machines answer queries, if they can. Returns whether they do."""
        if not self.checksum or not all([state.has_layout for state in self.states.values()]):
            return False
        self._compare()
        if self._violation or self.extended or self.unfinished_index() or self.why_unfilled():
            return False
        for id_, state in self.states.items():
            if not state.is_shown:
                state.show_in(self.machines[id_])
        return True

    def hide_if_unfilled(self, description: str) -> bool:
        """Takes the recorded description of the schema. Returns whether it relies on an incomplete backfill."""
        self.roles = roles_in(description)
        if why := self.why_unfilled():
            for state in self.states.values():
                state.show_in(None)  # so the next write set checks again
        return bool(why)

    def _compare(self) -> None:
        """Compares the schema with the layouts. That is too slow for each write set, so it happens once for each layout."""
        layouts = [state.layout_changes for state in self.states.values()]
        if layouts == self._compared:
            return
        self._compared, self.extended, self._violation = layouts, {}, ""
        try:
            for id_, state in self.states.items():
                if (layout := extended_layout(state.present(), type(self.machines[id_]), self.checksum)) is not None:
                    self.extended[id_] = layout
        except TypeError as error:
            self.extended, self._violation = {}, str(error)

    def refusal(self) -> str:
        """Returns why the stored types, an index or a backfill refuse the schema, or ""."""
        if self._violation or self.extended:
            return self._violation or self.why_unfilled()
        indexes = [state.index_state(self.checksum, self._expiries[id_]) for id_, state in self.states.items()]
        return next((each.text for each in indexes if each.is_refused), "") or self.why_unfilled()

    def why_unfilled(self) -> str:
        return next(filter(None, [why_unfilled(self.states[id_].present(), of) for id_, of in self.roles.items()]), "")

    def unfinished_index(self) -> str:
        """Describes an index of the recorded schema that is not complete. Returns "" if there is none."""
        indexes = [state.index_state(self.checksum, self._expiries[id_]) for id_, state in self.states.items()]
        return next((each.text for each in indexes if not each.is_complete), "")

    def why_unreadable(self) -> str:
        """Names an attribute that this machine cannot read, or returns ""."""
        return next(filter(None, [state.why_unreadable() for state in self.states.values()]), "")

    def unchecked_entries(self) -> list[OwnEntries]:
        """Returns the indexes that are still being compared with the time zone rules of this machine."""
        return [
            each for state in self.states.values() for each in state.own_entries.values() if each.cursor is not None
        ]

    def basis(self, seen: SchemasSeen) -> bytes:
        """Returns the checksum of all from which a schema step is computed."""
        layouts = [self.states[id_].present().layout() for id_ in sorted(self.states)]
        return blake2b(msgspec.msgpack.encode((seen, layouts)), digest_size=16).digest()
