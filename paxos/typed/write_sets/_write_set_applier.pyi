"""Applies the write sets of a typed group, each only on the state from which it was computed (rule 86)."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from typing_extensions import disjoint_base

from paxos.group.system.records import WriteSet
from paxos.group.system.system_machine import SystemMachine
from paxos.machine.statemachine import StateMachine
from paxos.native.engine._receiver import CallAccounting
from paxos.native.engine.engine_events import RequestEnd
from paxos.typed.releases.schema_view import SchemaView
from paxos.typed.tables.applied_state import AppliedState

__test__: dict[str, str]

VOID: Final[RequestEnd]
NOT_RUN: Final[RequestEnd]

@disjoint_base
class WriteSetApplier(CallAccounting):
    """Takes the values for ``WRITE_SETS_ID``, as a state machine would. Use it on the applying thread only.

    This is the native part of ``WriteSetReplication``. ``checksum`` names the class of the ``machines``; "": a tool has none.
    """

    reads_wait: bool

    def __init__(self, machines: Mapping[int, StateMachine], system: SystemMachine, checksum: str) -> None: ...
    def take_description(self, description: str) -> None: ...
    @property
    def calls(self) -> int:
        """The number of calls in the valid write sets of the last instance."""
    @property
    def view(self) -> SchemaView: ...
    @property
    def states(self) -> dict[int, AppliedState]: ...
    @property
    def watchers(self) -> list[Callable[[int, WriteSet, bool], object]]:
        """Called after each write set with its instance, the write set, and whether it was valid."""
    def begin_restore(self) -> None: ...
    def end_restore(self) -> None: ...
    def apply_batch(self, instance: int, values: Iterable[bytes]) -> list[object]: ...

def write_sets_of(system: SystemMachine) -> WriteSetApplier:
    """Returns the typed state of a typed group. The kernel knows only a part of its attributes."""
