"""Whether a group works on this node. If it does not, the errors for its callers."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection
from typing import TypeVar

from paxos.engine._node_engine import GroupEngine
from paxos.errors import (
    ConfigError,
    Diverged,
    NodeClosed,
    NotAvailable,
    OutcomeUnknown,
    PaxosError,
    StateMachineFailed,
    UnknownGroup,
    error_repr,
)
from paxos.members.member_table import Table

__all__ = ["GroupState", "State", "dropped", "node_closed"]

E = TypeVar("E", bound=PaxosError)


class State(enum.Enum):
    """The state of a group on one node. If several states apply, the last one in this list counts."""

    RUNNING = "running"
    NEEDS_CHECKPOINT = "needs a checkpoint"
    """The log lacks the next instance of the state machines. The group takes calls, but does not lead."""
    FAILED = "failed"
    """The group applies no more values until it gets a later checkpoint, or the node restarts. The node still votes (rule 17)."""
    OUTSIDE = "outside"
    """This node is no member of the group any more."""
    TOMBSTONED = "tombstoned"
    """The log has the record that ends a group which is being dropped (rule 41). The node still votes."""
    CLOSED = "closed"


def node_closed() -> PaxosError:
    """Returns the error for calls at a closed node."""
    return NodeClosed("the node has been closed")


def dropped(name: str) -> UnknownGroup:
    """Returns the error for calls of a group that was dropped."""
    return UnknownGroup(f"group {name!r} has been dropped")


class GroupState:
    """The state of one group, and the facts from which the state follows. Any thread may read the attributes.

    The first group has no ``name``. ``machines`` are the ids of the user's state machines.
    """

    __slots__ = (
        "_engine",
        "_failure",
        "_last_resort",
        "_listeners",
        "_machines",
        "_may_lead",
        "closed",
        "differs",
        "diverged",
        "error",
        "gone",
        "hangs",
        "lost_majority",
        "moved_away",
        "name",
        "needs_checkpoint",
        "node_id",
        "outside",
        "serves",
        "table_at",
        "tombstoned",
        "value",
        "waits_for",
    )  # fmt: skip

    def __init__(self, engine: GroupEngine, node_id: int, name: str, machines: Collection[int]) -> None:
        self._engine = engine
        self.node_id = node_id
        self.name = name
        self._machines = machines
        self._listeners: tuple[Callable[[State], object], ...] = ()
        self.value = State.RUNNING
        #: Whether the group takes proposals and reads.
        self.serves = True
        self.needs_checkpoint = False
        #: Why the group has stopped applying values. None: the group has not stopped.
        self.error: BaseException | None = None
        self._failure = ""
        #: In a first group that has failed: the last instance whose records the table of groups has. None: the table stands
        #: still, or the group has not failed.
        self.table_at: int | None = None
        #: Whether the values or results of this node differ from those of other nodes (rule 19).
        self.differs = False
        #: Whether a comparison has shown this. No other node may then get a checkpoint of this node.
        self.diverged = False
        #: Why this node is no member any more. None: this node is a member.
        self.outside: str | None = None
        #: Says that the group can never elect a leader again. None: nothing of this kind is known.
        self.lost_majority: str | None = None
        #: Says what the group needs before it applies more values. None: nothing of this kind is known.
        self.waits_for: str | None = None
        self.tombstoned = False
        self.closed = False
        #: Whether the group is closed here because other nodes hold it. If it returns, this node builds it again.
        self.moved_away = False
        #: Whether a method of a state machine has run on its own thread for longer than ``stuck_limit``.
        self.hangs = False
        self._last_resort = False
        self._may_lead = True  # what the engine was told last
        #: Returns the error for calls after the group was closed.
        self.gone: Callable[[], PaxosError] = node_closed

    @property
    def follows_cluster(self) -> bool:
        """Whether this is a first group that has failed, but still applies the records about the cluster (rule 17)."""
        return self.table_at is not None and self.value is State.FAILED and not self.differs

    def watch(self, listener: Callable[[State], object]) -> None:
        """After each new fact, calls ``listener`` with the state that this fact alone would cause."""
        self._listeners += (listener,)

    def _change(self, cause: State) -> None:
        if self.closed:
            self.value = State.CLOSED
        elif self.tombstoned:
            self.value = State.TOMBSTONED
        elif self.outside is not None:
            self.value = State.OUTSIDE
        elif self.error is not None:
            self.value = State.FAILED
        else:
            self.value = State.NEEDS_CHECKPOINT if self.needs_checkpoint else State.RUNNING
        self.serves = self.value in (State.RUNNING, State.NEEDS_CHECKPOINT)
        for listener in self._listeners:
            listener(cause)

    def _tell_engine(self) -> None:
        """Tells the engine whether this node may lead the group."""
        works = self.error is None and not self.hangs
        may_lead = not self.needs_checkpoint if works else self._last_resort and not self.differs
        if may_lead != self._may_lead and not self.closed:
            self._may_lead = may_lead
            self._engine.allow_leading(may_lead)

    # -- new facts

    def set_hanging(self, hangs: bool) -> None:
        """Notes whether a method of a state machine hangs on its own thread. Another node should lead meanwhile."""
        self.hangs = hangs
        self._tell_engine()
        self._change(State.RUNNING)

    def set_table_at(self, instance: int | None) -> None:
        """Sets ``table_at``."""
        self.table_at = instance

    def lead_as_last_resort(self, allowed: bool) -> None:
        """Notes whether this node may lead although it has failed or hangs; see :mod:`paxos.group.last_resort`."""
        self._last_resort = allowed
        self._tell_engine()

    def need_checkpoint(self, needed: bool) -> None:
        """Notes whether the log lacks the next instance. This node must not lead until it has fetched a checkpoint."""
        if needed != self.needs_checkpoint:
            self.needs_checkpoint = needed
            self._tell_engine()
            self._change(State.NEEDS_CHECKPOINT if needed else State.RUNNING)

    def fail(self, error: BaseException, text: str, *, differs: bool = False) -> None:
        """Stops applying values, and gives up the leadership. Waiting proposals end with an error that says ``text``.

        If the group has failed already, its first error stays.
        """
        if self.error is None:
            self._failure, self.error = text, error
        self.differs |= differs
        self.diverged |= differs and isinstance(error, Diverged)
        self._tell_engine()
        self._change(State.FAILED)

    def resume(self) -> None:
        """Notes that a checkpoint has replaced the failed state, so that the group applies values again."""
        assert not self.differs
        self.error = self.table_at = None
        self._tell_engine()
        self._change(State.RUNNING)

    def set_outside(self, why: str | None) -> None:
        """Notes why this node is no member any more. None: this node is a member again."""
        if why != self.outside:
            self.outside = why
            self._change(State.RUNNING if why is None else State.OUTSIDE)

    def note_lost_majority(self, text: str | None) -> None:
        """Sets ``lost_majority``, for the errors of calls that find no leader."""
        self.lost_majority = text

    def note_waiting(self, text: str | None) -> None:
        """Sets ``waits_for``, for the errors of calls whose time limit ends."""
        self.waits_for = text

    def tombstone(self) -> None:
        """Stops applying values, and refuses all calls, because the group is being dropped."""
        if not self.tombstoned:
            self.tombstoned = True
            self._change(State.TOMBSTONED)

    def move_away(self) -> None:
        """Notes that the group will be closed on this node only."""
        self.moved_away = True

    def close(self, gone: Callable[[], PaxosError] = node_closed) -> None:
        """Refuses all further calls with ``gone()``. May be called on any thread. Only the first call counts."""
        if not self.closed:
            self.gone, self.closed = gone, True
            self._change(State.CLOSED)
            self._listeners = ()  # the listeners and this object would keep each other alive

    # -- errors for callers

    def refusal(self, machine: int | None = None, do: str = "propose") -> PaxosError | None:
        """Returns the error for a call of the state machine ``machine``, or None if this node takes the call.

        ``do`` is the verb for the message.
        """
        if self.closed:
            return self.gone()
        if self.tombstoned:
            return dropped(self.name)
        if self.outside is not None:
            return NotAvailable(f"{self.outside}, so it is not a member: {do} at another node")
        if self.error is not None:
            why = "differs from others" if isinstance(self.error, Diverged) else "has failed"
            error = NotAvailable(
                f"the state machine of this node {why} ({error_repr(self.error)}); {do} at another node"
            )
            error.__cause__ = self.error
            return self.explain(error)
        if machine is None or machine in self._machines:
            return None
        return ConfigError(f"there is no state machine {machine} in this group; it has {sorted(self._machines)}")

    def failure(self) -> PaxosError:
        """Returns the error for a proposal that was under way when the group failed."""
        error = self.explain(StateMachineFailed(self._failure))
        error.__cause__ = self.error
        return error

    def explain(self, error: E) -> E:
        """Adds the name of the group to an error. If the group has lost its majority, also names the silent nodes."""
        if self.name:
            error.args = (f"group {self.name!r}: {error}{self._silent() if type(error) is NotAvailable else ''}",)
            if self.waits_for is not None and self.serves and isinstance(error, NotAvailable | OutcomeUnknown):
                error.args = (f"{error}. Also, {self.waits_for}",)
        return error

    def _silent(self) -> str:
        if self.lost_majority is not None:
            return f". {self.lost_majority}"
        voters, up = sorted(Table.decode(self._engine.membership()).voters), self._engine.node.peers()
        silent = [node for node in voters if node != self.node_id and not up.get(node)]
        if 2 * len(silent) < len(voters):
            return ""
        return f". The group needs a majority of its nodes {voters}, but the nodes {silent} do not answer: start them"
