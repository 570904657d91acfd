"""The two ways in which the nodes of a group reach the same state. A group chooses one of them when it is built.

    the user's state machines   the log holds   each node                     the object
    take bytes                  values          calls `apply` for each one    `Replication`, below
    are typed classes           write sets      copies the leader's changes   `WriteSetReplication`, in typed/

The first way is state machine replication, and the second is primary-backup replication (Schneider, "Implementing Fault-Tolerant
Services Using the State Machine Approach", 1990; Budhiraja et al., "The Primary-Backup Approach", 1993).

The code that applies, checks and saves a state calls this object, and does not ask which one it has. Nodes, mirrors and offline
tools all use it. :mod:`paxos.node.cluster.extension` has the rest of the interface, which only nodes need.
"""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Protocol

from paxos.errors import Diverged
from paxos.group.system.agreed import Agreed
from paxos.group.system.caller_table import CallerTable
from paxos.group.system.records import RECEIPT, WRITE_SETS_ID, GiveBack
from paxos.group.system.results import OtherResults, ways_on
from paxos.machine.statemachine import StateMachine, extension_of, stores_state
from paxos.native.engine._receiver import CallAccounting


class Consumer(Protocol):
    """Takes the values that have a certain id in the log."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]: ...


class Replication(CallAccounting):
    """Replicates values: each node applies each of them. The subclass for typed groups overrides all of this.

    ``machines`` are the user's state machines. ``system`` is the ``SystemMachine`` of the group, which owns this object.
    """

    #: The class of the agreed state.
    agreed_class: ClassVar[type[Agreed]] = Agreed
    #: The estimated ns that a checkpoint costs for each byte of the state.
    checkpoint_byte_ns: ClassVar[int] = 200
    #: Whether ``snapshot`` only pins the state, so that a thread can write it while the node goes on. No mirror is needed then.
    pins_snapshots: ClassVar[bool] = False
    #: Whether a tool needs the state before an instance, to show the calls in it.
    log_needs_state: ClassVar[bool] = False
    #: Whether a node that closes first applies all that was chosen. A group with timers does so in any case.
    catches_up_at_close: ClassVar[bool] = False

    def __init__(self, machines: Mapping[int, StateMachine], system: Any) -> None:
        #: By the id in the log: who gets the values.
        self.consumers: Mapping[int, Consumer] = machines
        #: The ids of the state machines that are made for gigabytes.
        self.large = {id_ for id_, machine in machines.items() if stores_state(machine)}
        #: The seconds after which a node interrupts the user's code. 0: the library cannot interrupt it.
        self.time_limit = 0.0
        #: Whether reads must wait, because the state machines do not show the applied state.
        self.reads_wait = False

    def begin_restore(self) -> None:
        """Call this before the state machines restore a checkpoint."""

    def end_restore(self) -> None:
        """Call this after they have restored it."""

    def for_fast_path(self, callers: CallerTable) -> CallerTable | None:
        """Returns the table with which the fast path filters out repeated calls, or None if the log has no such calls."""
        return callers

    def is_stray(self, id_: int, values: list[bytes]) -> bool:
        """Whether values without a consumer come from a node with the other way of replication.

        Such a node may propose before it learns of its mistake. That must not stop the others (rule 84).
        """
        return id_ == WRITE_SETS_ID and all(each.startswith((GiveBack.PREFIX, RECEIPT)) for each in values)

    def is_skippable(self, value: bytes) -> bool:
        """Whether an operator's skip leaves this value out."""
        return True

    def explain_divergence(self, error: OtherResults, revision: int) -> Diverged:
        """Returns the error for a node whose checksums are not the expected ones. ``revision`` is its results_revision."""
        if error.own:
            return Diverged(
                f"{error.what} are not those that this node has computed before its restart. This node stops applying, but "
                f"still votes. {ways_on(revision)}. If the code before the restart was the wrong one, stop the node, and delete "
                "only the files checkpoints/shutdown_checksums*. Keep all other files of its data directory"
            )
        return Diverged(
            f"{error.what} are not those of the majority. This node stops applying, but still votes. {ways_on(revision)}. If "
            "this node stops with the old code, too, the state machine is not deterministic, or a query or other code has "
            "changed its state. Then keep the node running, and let a node with a new id take its place: `paxos member replace`. "
            "Keep its data directory until the new node votes"
        )

    def advice_without_majority(self, last_resort: str, revision: int) -> str:
        """Returns what an operator should do if no majority has the same checksums."""
        return (
            "If the state machine is not deterministic, correct it: paxos.testing.check_determinism helps to find the error. "
            f"If the corrected nodes stop again, {last_resort}. {ways_on(revision)}"
        )


def replication_class_of(machines: Mapping[int, StateMachine]) -> type[Replication]:
    """Chooses the way of replication for the state machines of a group."""
    extension = extension_of(machines)
    return Replication if extension is None else extension.replication_class
