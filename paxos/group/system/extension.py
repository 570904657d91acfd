"""The interface through which the kernel reaches typed classes. :mod:`paxos.typed.extension` implements it.

The kernel never imports ``paxos.typed``. It asks a state machine for its extension, so a node of bytes loads none of that code.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from paxos.machine.statemachine import StateMachine, extension_hook

if TYPE_CHECKING:
    import decimal

    from paxos.errors import SchemaDiffers
    from paxos.group.group_runtime import GroupRuntime
    from paxos.group.system.kind_classes import KindClasses
    from paxos.group.system.records import Drop, DropNames
    from paxos.group.system.system_machine import SystemMachine
    from paxos.group.tasks.messages import AskUnused
    from paxos.group.tasks.runner import Tasks
    from paxos.native.engine.engine_events import GivenRequest
    from paxos.status import UnusedData


class OwnClass(Protocol):
    """The typed state machines that this process has for a kind. All groups with the same classes share one object."""

    machines: tuple[int, ...]
    checksum: str
    description: str

    def validate(self, kind: str, known: KindClasses, *, lone: bool = False) -> list[str]:
        """Returns the warnings for this new class, or raises SchemaDiffers. ``lone``: it is at a developer's node."""

    def union_with(self, known: KindClasses) -> str:
        """Returns the kind's union with this new class."""

    def withdrawn_names(self, known: KindClasses) -> list[tuple[int, str]]:
        """Returns the state machine and the name of each field to which a withdrawn release has given another default."""

    def names_in_the_way(self, kind: str, known: KindClasses) -> list[str]:
        """Returns the names that an operator must drop, so that the types of this class fit."""

    def new_drops(
        self,
        first: GroupRuntime,
        running: Mapping[int, GroupRuntime],
        tasks: Tasks,
        known_classes: Callable[[], Mapping[str, KindClasses]],
    ) -> TypedDrops: ...


class TypedDrops(Protocol):
    """Serves ``paxos admin drop-data`` for all kinds of a node (rule 90)."""

    def unused_names(self) -> list[str]: ...
    def record_for(self, kind: str, known: KindClasses, drops: Sequence[Drop]) -> DropNames: ...
    def answer(self, node: int, question: AskUnused) -> None: ...
    async def count(self, timeout: float) -> list[UnusedData]: ...
    async def count_names(self, kind: str, names: Sequence[tuple[int, str]], timeout: float) -> int: ...
    async def drop(self, tickets: Sequence[bytes], timeout: float) -> None: ...
    async def tables_left(self, timeout: float) -> dict[str, int]: ...


class TypedState(Protocol):
    """The typed state of one group, on a node or in a tool. Only write sets change it."""

    #: The number of calls in the valid write sets of the last instance.
    calls: int
    #: The ids of the state machines that have tables, and so may grow to gigabytes.
    large: set[int]
    #: Whether reads must wait, because the class of this process does not show the state.
    waits: bool

    def hide(self) -> None:
        """Lets reads wait until :meth:`show`. Call this before a restore."""

    def show(self) -> None:
        """Lets the state machines answer queries again, if they can. Call this after a restore."""

    def apply_batch(self, instance: int, values: Iterable[bytes]) -> list[object]:
        """Applies the values for ``WRITE_SETS_ID``, as a state machine would."""


class TypedLeader(Protocol):
    """Makes the write sets of one group while this node leads it."""

    @property
    def inbox(self) -> deque[GivenRequest]:
        """The requests that the engine has handed to this node, in their order."""

    @property
    def is_eligible(self) -> bool:
        """Whether this node could run calls now, if it were the leader."""

    @property
    def unready(self) -> str:
        """Why the class of this node is not ready in the group, or "". It has no stored data. Any thread may read it."""

    @property
    def refusal(self) -> str:
        """Why the group or its kind refuses the class of this node, or "". Any thread may read it."""

    def run(self, until: int) -> None:
        """Works up to the time ``until`` in ns. The group calls this after each of its events."""

    def set_classes(self, classes: KindClasses, refusal: SchemaDiffers | None) -> None:
        """Takes the classes of the kind, and why they refuse that of this node. The node calls this after each change."""

    def follow_leader(self, leader: int, round_: int) -> None:
        """Takes the ballot of the present leader."""


class Extension(Protocol):
    """Makes the parts that only typed groups have."""

    def class_of(self, machines: Mapping[int, StateMachine]) -> OwnClass | None: ...

    def new_state(self, machines: Mapping[int, StateMachine], system: SystemMachine) -> TypedState: ...

    def new_call_clock(self, later: Callable[[float, Callable[[], object]], object] | None) -> object:
        """Returns the clock for the time limits of calls. All groups of a node share it, and so need only one timer."""

    def new_leader(
        self, group: GroupRuntime, salt: bytes, call_clock: Any, decimal_context: decimal.Context
    ) -> TypedLeader: ...


def class_of(machines: Mapping[int, StateMachine]) -> OwnClass | None:
    """Returns None if the state machines take bytes, or stand in for the user's in a tool."""
    extension = extension_of(machines)
    return None if extension is None else extension.class_of(machines)


def extension_of(machines: Mapping[int, StateMachine]) -> Extension | None:
    """Returns None if the state machines take bytes."""
    for machine in machines.values():
        extension: Extension | None = extension_hook(machine)()
        if extension is not None:
            return extension
    return None
