"""The life cycle of a group on this node. Also makes the errors that callers get while the group does not work.

    RUNNING <-- RECOVER / LOSE_STATE --> RECOVERING      From each of these three:  FAIL    --> FAILED
       ^                                     ^                                      DIVERGE --> DIVERGED (only DROP leaves it)
       +-- RESUME -- FAILED ------ RETRY ----+                                      DROP    --> DROPPED (final)

The *first group* holds the cluster's metadata, including the *table of groups*. A *tombstone* ends the log of a dropped group.
"""

import enum
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final, NamedTuple

from paxos.errors import (
    ConfigError,
    Diverged,
    NodeClosed,
    NotAvailable,
    NotHere,
    OutcomeUnknown,
    PaxosError,
    StateMachineFailed,
    UnknownGroup,
    error_repr,
    no_cluster_advice,
)
from paxos.group.members.member_table import MembershipTable

if TYPE_CHECKING:  # the tools import this module, and need no running group
    from paxos.native.engine._node_engine import GroupEngine


class State(enum.Enum):
    """The state of a group on one node. The node votes in each of them (rule 17)."""

    RUNNING = enum.auto()
    #: The state machines need a checkpoint or a repair. The group accepts calls, but does not lead.
    RECOVERING = enum.auto()
    #: The group applies only the records of the table of groups, refuses calls, and leads only as a last resort.
    FAILED = enum.auto()
    #: The node's values or results differ from the cluster's (rules 16 and 19). It never leads, and accepts no checkpoint.
    DIVERGED = enum.auto()
    #: The log contains the tombstone of the group (rule 41). The group applies nothing, and refuses calls.
    DROPPED = enum.auto()


class StateChange(enum.Enum):
    """The events in the life of a group."""

    LOSE_STATE = enum.auto()
    RECOVER = enum.auto()
    FAIL = enum.auto()
    RETRY = enum.auto()  # a full disk has space again
    RESUME = enum.auto()  # a checkpoint has replaced the failed state, or an awaited skip is decided
    DIVERGE = enum.auto()
    DROP = enum.auto()
    # The following events change only a flag of GroupState, not its State.
    HANG = enum.auto()  # a hang begins or ends
    LEAVE = enum.auto()
    RETURN = enum.auto()
    CLOSE = enum.auto()


_ENDS: Final = {StateChange.FAIL: State.FAILED, StateChange.DIVERGE: State.DIVERGED, StateChange.DROP: State.DROPPED}
#: For each state: the allowed changes, and the states to which they lead. A change to the same state updates the cause.
ALLOWED: Final = {
    State.RUNNING: {StateChange.LOSE_STATE: State.RECOVERING, **_ENDS},
    State.RECOVERING: {StateChange.RECOVER: State.RUNNING, **_ENDS},
    State.FAILED: {StateChange.RETRY: State.RECOVERING, StateChange.RESUME: State.RUNNING, **_ENDS},
    State.DIVERGED: {
        StateChange.FAIL: State.DIVERGED,
        StateChange.DIVERGE: State.DIVERGED,
        StateChange.DROP: State.DROPPED,
    },
    State.DROPPED: {
        StateChange.FAIL: State.DROPPED,
        StateChange.DIVERGE: State.DROPPED,
        StateChange.RESUME: State.DROPPED,
    },
}


class Cause(NamedTuple):
    """Why a group has failed or diverged. ``error`` is None if it has done neither."""

    error: BaseException | None = None
    #: The error message for the proposals that were in flight.
    text: str = ""
    #: The lowest instance of a checkpoint with which the group can continue. None: no checkpoint helps.
    resumes_from: int | None = None
    #: Whether the values or results of this node differ from those of the cluster.
    differs: bool = False
    #: Whether a comparison of checksums found the divergence. If so, this node offers no checkpoints to other nodes.
    compared: bool = False

    def then(self, later: Cause) -> Cause:
        """Merges this cause with a later failure. The first error is kept, and ``differs`` stays true once it is set."""
        first = later if self.error is None else self
        differs = self.differs or later.differs
        resumes_from = None if differs else later.resumes_from
        return Cause(first.error, first.text, resumes_from, differs, self.compared or later.compared)


_NO_CAUSE: Final = Cause()


def node_closed() -> PaxosError:
    """Returns the error for calls at a closed node."""
    return NodeClosed("the node has been closed")


def dropped(name: str) -> UnknownGroup:
    """Returns the error for calls of a group that was dropped."""
    return UnknownGroup(f"group {name!r} has been dropped")


def moved_from(node_id: int) -> str:
    """Returns ``GroupState.outside`` for a node that has left the group, but not the cluster."""
    return f"the group has moved away from node {node_id}"


class GroupState:
    """The state of one group, with its cause. Only ``change`` changes them. Any thread may read the attributes.

    ``outside``, ``hangs`` and ``closed`` are separate flags, because they can be set in any state. A failed node may leave and
    rejoin. A group may fail while a method hangs. And a closed group applies its last instances, which may still fail.

    The first group has no ``name``. ``machines`` are the ids of the user's state machines.
    """

    __slots__ = (
        "_engine", "_last_resort", "_listeners", "_machines", "_may_lead", "awaits_checkpoint", "cause", "closed", "gone",
        "hangs", "log_end", "lost_majority", "moved_away", "name", "node_id", "outside", "serves", "stopped", "table_at", "value",
        "waits_for",
    )  # fmt: skip

    def __init__(self, engine: GroupEngine, node_id: int, name: str, machines: Collection[int]) -> None:
        self._engine = engine
        self.node_id = node_id
        self.name = name
        self._machines = machines
        self._listeners: tuple[Callable[[StateChange], object], ...] = ()
        self.value, self.cause = State.RUNNING, _NO_CAUSE
        #: Whether the group applies no more values.
        self.stopped = False
        #: Whether the group accepts proposals and reads.
        self.serves = True
        #: In a first group that has failed: the last instance that was applied to the table of groups. None: the table no longer
        #: advances, or the group has not failed.
        self.table_at: int | None = None
        #: Why this node is no longer a member. None: this node is a member.
        self.outside: str | None = None
        #: A message that the group can never elect a leader again. None: no loss of the majority is known.
        self.lost_majority: str | None = None
        #: A message that says what the group needs before it applies more values. None: no such need is known.
        self.waits_for: str | None = None
        #: The chosen watermark after the tombstone, and its chain checksum. None: the engine has delivered no tombstone.
        self.log_end: tuple[int, int] | None = None
        self.closed = False
        #: Whether the group was closed here because it has moved to other nodes. If it moves back, this node rebuilds it.
        self.moved_away = False
        #: Whether a method of a state machine has run on its own thread for longer than ``stuck_limit``.
        self.hangs = False
        self._last_resort = self.awaits_checkpoint = False
        self._may_lead = True  # the last value passed to `engine.allow_leading`
        #: Returns the error for calls after the group was closed.
        self.gone: Callable[[], PaxosError] = node_closed

    @property
    def error(self) -> BaseException | None:
        return self.cause.error

    @property
    def differs(self) -> bool:
        return self.cause.differs

    @property
    def needs_checkpoint(self) -> bool:
        return self.value is State.RECOVERING

    @property
    def tombstoned(self) -> bool:
        return self.value is State.DROPPED

    @property
    def follows_cluster(self) -> bool:
        """Whether this is a first group that has failed, but still applies the records about the cluster (rule 17)."""
        return self.table_at is not None and self.value is State.FAILED and self.outside is None and not self.closed

    def watch(self, listener: Callable[[StateChange], object]) -> None:
        """Calls ``listener`` after each change."""
        self._listeners += (listener,)

    def change(self, change: StateChange, cause: Cause = _NO_CAUSE) -> None:
        """Changes the state as ``ALLOWED`` says, and tells the engine and the listeners.

        Any other change is ignored. For example, a restore may end on its thread after the group has failed.
        """
        if (value := ALLOWED[self.value].get(change)) is None:
            return
        if change in (StateChange.RETRY, StateChange.RESUME) and not self.differs:  # a dropped group may be diverged
            self.cause, self.table_at = _NO_CAUSE, None
        elif cause.error is not None:
            self.cause = self.cause.then(cause)
        self.value, self.stopped = value, value not in (State.RUNNING, State.RECOVERING)
        self._announce(change)

    def fail(self, error: BaseException, text: str, resumes_from: int | None = None, *, differs: bool = False) -> None:
        """Stops applying values, and gives up the leadership. For the parameters, see :class:`Cause`."""
        cause = Cause(error, text, resumes_from, differs, differs and isinstance(error, Diverged))
        self.change(StateChange.DIVERGE if differs else StateChange.FAIL, cause)

    def _announce(self, change: StateChange) -> None:
        self.serves = not self.stopped and self.outside is None and not self.closed
        self._tell_engine()
        for listener in self._listeners:
            listener(change)

    def _tell_engine(self) -> None:
        """Tells the engine whether this node may lead the group."""
        works = self.error is None and not self.hangs
        may_lead = (not self.needs_checkpoint) if works else (self._last_resort and not self.differs)
        may_lead &= not self.awaits_checkpoint
        if may_lead != self._may_lead and not self.closed:
            self._may_lead = may_lead
            self._engine.allow_leading(may_lead)

    # -- flags and notes that are independent of the state

    def await_initial_checkpoint(self, waits: bool) -> None:
        """Keeps this node from leading. A leader that cannot fetch the initial checkpoint would block the group (rule 73)."""
        self.awaits_checkpoint = waits
        self._tell_engine()

    def set_hanging(self, hangs: bool) -> None:
        """Notes whether a method of a state machine hangs on its own thread. Another node should lead meanwhile."""
        self.hangs = hangs
        self._announce(StateChange.HANG)

    def set_table_at(self, instance: int | None) -> None:
        """Sets ``table_at``."""
        self.table_at = instance

    def lead_as_last_resort(self, allowed: bool) -> None:
        """Notes whether this node may lead although it has failed or hangs; see :mod:`paxos.group.life_cycle.last_resort`."""
        self._last_resort = allowed
        self._tell_engine()

    def set_outside(self, why: str | None) -> None:
        """Notes why this node is no longer a member. None: this node is a member again."""
        if why != self.outside:
            self.outside = why
            self._announce(StateChange.RETURN if why is None else StateChange.LEAVE)

    def note_lost_majority(self, text: str | None) -> None:
        """Sets ``lost_majority``, for the errors of calls that find no leader."""
        self.lost_majority = text

    def note_tombstone(self, instance: int, chain: int) -> None:
        """Sets ``log_end``. Later tombstones are ignored."""
        self.log_end = self.log_end or (instance + 1, chain)

    def note_waiting(self, text: str | None) -> None:
        """Sets ``waits_for``, for the errors of calls that time out."""
        self.waits_for = text

    def move_away(self) -> None:
        """Notes that the group will be closed on this node only."""
        self.moved_away = True

    def close(self, gone: Callable[[], PaxosError] = node_closed) -> None:
        """Refuses all further calls with ``gone()``. May be called on any thread. A second ``close`` does nothing."""
        if not self.closed:
            self.gone, self.closed = gone, True
            self._announce(StateChange.CLOSE)
            self._listeners = ()  # breaks the reference cycle with the listeners

    # -- errors for callers

    def refusal(self, machine: int | None = None, do: str = "propose") -> PaxosError | None:
        """Returns the error for a call of the state machine ``machine``, or None if this node accepts the call.

        ``do`` is the verb for the message.
        """
        if self.closed:
            return self.gone()
        if self.value is State.DROPPED:
            return dropped(self.name)
        if self.outside is not None:
            error_type = NotHere if self.outside == moved_from(self.node_id) else NotAvailable
            return error_type(
                f"{self.outside}, so it is not a member: {do} at another node, for example with paxos.connect()"
            )
        if self.cause.error is not None:
            why = "differs from others" if isinstance(self.error, Diverged) else "has failed"
            error = NotAvailable(
                f"the state machine of this node {why} ({error_repr(self.cause.error)}); {do} at another node"
            )
            error.__cause__ = self.error
            return self.explain(error)
        if machine is None or machine in self._machines:
            return None
        return ConfigError(f"there is no state machine {machine} in this group; it has {sorted(self._machines)}")

    def failure(self) -> PaxosError:
        """Returns the error for a proposal that was in flight when the group failed."""
        error = self.explain(StateMachineFailed(self.cause.text))
        error.__cause__ = self.error
        return error

    def explain[E: PaxosError](self, error: E) -> E:
        """Adds the name of the group to an error. If the group has lost its majority, also names the unreachable nodes."""
        if self.name:
            error.args = (f"group {self.name!r}: {error}{self._silent() if type(error) is NotAvailable else ''}",)
        elif (
            type(error) is NotAvailable
            and self.serves
            and not self._engine.node.bootstrapped()
            and (advice := no_cluster_advice(self._engine.node.knows_cluster())) not in str(error)
        ):
            error.args = (f"{error}. This node has no cluster yet. {advice}",)
        if self.waits_for is not None and self.serves and isinstance(error, NotAvailable | OutcomeUnknown):
            error.args = (f"{error}. Also, {self.waits_for}",)
        return error

    def _silent(self) -> str:
        if self.lost_majority is not None:
            return f". {self.lost_majority}"
        voters, up = sorted(MembershipTable.decode(self._engine.membership()).voters), self._engine.node.peers()
        silent = [node for node in voters if node != self.node_id and not up.get(node)]
        if 2 * len(silent) < len(voters):
            return ""
        return f". The group needs a majority of its nodes {voters}, but the nodes {silent} do not answer: start them"
