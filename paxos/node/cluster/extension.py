"""The interface between a node and typed classes. The kernel never imports ``paxos.typed``, so a node of bytes does not load it.

    the node calls                  typed/ calls
    `Extension`   makes the parts   `GroupHost`    one group at this node
    `OwnSchema`    one for a kind    `ClusterHost`  the first group, and the table of groups
    `TypedDrops`  one for a node

The node finds the ``Extension`` through a hook of the state machine. It has two parts for each group, which take the place of
those for bytes: see :mod:`paxos.group.system.replication` and :mod:`paxos.group.leader_work`.
"""

import decimal
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from paxos.group.leader_work import LeaderWork
from paxos.group.system.group_table import GroupTable
from paxos.group.system.recorded_schemas import RecordedSchemas
from paxos.group.system.records import Drop, DropNames
from paxos.group.system.replication import Replication
from paxos.group.tasks.messages import AskUnused
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Future, Tasks
from paxos.machine.statemachine import StateMachine, extension_of
from paxos.node.cluster.commits import commit
from paxos.status import Leader, UnusedData

if TYPE_CHECKING:  # the tools import this module, and need no running group
    from paxos.group.applying.applier import Applier
    from paxos.group.calls._run_queue import RunQueue
    from paxos.group.calls.proposals import Proposals
    from paxos.group.group_runtime import GroupRuntime
    from paxos.native.engine._node_engine import GroupEngine

# -- what typed/ offers


class Extension(Protocol):
    """The module :mod:`paxos.typed.extension`."""

    #: The class that tells which watched queries a write set touches; see :mod:`paxos.node.watches`.
    QueryTracker: Any

    @property
    def replication_class(self) -> type[Replication]: ...
    def schema_of(self, machines: Mapping[int, StateMachine]) -> OwnSchema | None: ...

    def new_call_clock(self, later: Callable[[float, Callable[[], object]], object] | None) -> object:
        """Returns the clock for the time limits of calls. All groups of a node share it, and so need only one timer."""

    def new_leader_work(
        self, host: GroupHost, engine: GroupEngine, applier: Applier, proposals: Proposals, salt: bytes, call_clock: Any,
        decimal_context: decimal.Context, run_queue: RunQueue,
    ) -> LeaderWork:  # fmt: skip
        """The steps for each write set call ``engine``, ``applier`` and ``proposals`` directly. All others use ``host``."""


class OwnSchema(Protocol):
    """The typed state machines that this process has for a kind. All groups with the same classes share one object."""

    machines: tuple[int, ...]
    checksum: str
    #: The declarations that an older cluster cannot have, each with the format that it needs.
    needs: dict[str, int]

    def validate(self, kind: str, known: RecordedSchemas, *, lone: bool = False) -> list[str]:
        """Returns the warnings for this new class, or raises SchemaDiffers. ``lone``: it is at a developer's node."""

    def description_in(self, known: RecordedSchemas) -> str:
        """Returns the description to record for this new class."""

    def union_with(self, known: RecordedSchemas) -> str:
        """Returns the kind's union with this new class."""

    def names_in_the_way(self, kind: str, known: RecordedSchemas) -> list[str]:
        """Returns the names that an operator must drop, so that this class fits at a lone node."""

    def new_drops(self, host: ClusterHost) -> TypedDrops: ...


class TypedDrops(Protocol):
    """Serves ``paxos admin drop-data`` for all kinds of a node (rule 90)."""

    def unused_names(self) -> list[str]: ...
    def record_for(self, kind: str, known: RecordedSchemas, drops: Sequence[Drop]) -> DropNames: ...
    def answer(self, node: int, question: AskUnused) -> None: ...
    async def count(self, timeout: float) -> list[UnusedData]: ...
    async def drop(self, tickets: Sequence[bytes], timeout: float) -> None: ...
    async def tables_left(self, timeout: float) -> dict[str, int]: ...


def schema_of(machines: Mapping[int, StateMachine]) -> OwnSchema | None:
    """Returns None if the state machines take bytes."""
    extension: Extension | None = extension_of(machines)
    return None if extension is None else extension.schema_of(machines)


# -- what the kernel offers


class GroupHost:
    """All that typed code may know of a group, or ask of it, apart from the steps for each write set."""

    __slots__ = ("_group", "agreed", "alarms", "id", "kind", "node_id", "replication", "state", "tasks")

    def __init__(self, group: GroupRuntime) -> None:
        self._group = group
        self.id = group.id
        self.kind = group.kind
        self.node_id = group.node_id
        self.state = group.state
        self.agreed = group.agreed
        self.replication = group.applier.machines.system.replication
        self.tasks = group.tasks
        self.alarms = group.alarms

    def watch(self, on_change: Callable[[Any], object]) -> None:
        """Calls ``on_change`` after each change of the leader, or of ``state``."""
        self._group.leadership.watch(on_change)
        self._group.state.watch(on_change)

    @property
    def leader(self) -> Leader | None:
        """The leader that has taken over."""
        return self._group.leadership.now

    @property
    def heartbeats_from(self) -> int:
        """The node that leads, even if it has not taken over yet. 0: none."""
        return self._group.leadership.leader_id

    def leads(self) -> bool:
        return self._group.leads()

    @property
    def voters(self) -> Collection[int]:
        return self._group.members.now.voters

    def is_connected(self, node: int) -> bool:
        return self._group.peers.link(node) is not None

    def stretch(self, seconds: float, exchanges: float = 1) -> float:
        """Extends a timeout meant for a LAN by the time of ``exchanges`` with the farthest node."""
        return self._group.peers.stretch(seconds, exchanges)

    def chosen(self) -> int:
        """Returns the number of chosen instances that this node has."""
        return self._group.engine.chosen()

    def known_chosen(self) -> int:
        """Returns the number of chosen instances that this node has, or knows of."""
        reported_chosen, _, _ = self._group.engine.backlog()
        return max(self._group.engine.chosen(), reported_chosen)

    def has_applied(self, instances: int) -> bool:
        return self._group.applied + 1 >= instances

    @property
    def is_suspended(self) -> bool:
        """Whether the group applies no instances for now, for example during a restore."""
        return self._group.applier.suspended

    @property
    def restores(self) -> int:
        """How often the state machines were restored from a checkpoint."""
        return self._group.applier.restores

    def transfer_leadership(self) -> None:
        """Asks the engine to let the best other voter lead."""
        self._group.engine.transfer(0, False)

    def set_rank(self, rank: int) -> None:
        """Sets the rank with which this node wants to lead. It counts before the priority. 0: the node is not eligible."""
        self._group.checkpoints.set_rank(rank)
        self._group.reads.wake_leader()  # only the answer to a heartbeat has the rank, and an idle group sends none

    def set_waiting(self, why: str | None) -> None:
        """Sets why calls wait at this node, for the errors of those that time out. None: they need not wait."""
        self._group.state.note_waiting(why)
        self._group.engine.poke()  # requests and reads may go on

    def defer_reads(self, defers: bool) -> None:
        """Lets linearizable reads wait, or go on."""
        self._group.reads.defer(defers)

    async def request_write_set(self, record: bytes, timeout: float) -> None:
        """Sends a request of the library to the leader, and waits for its write set. Raises PaxosError."""
        answered: Future[object] = Future()
        self._group.proposals.request_write_set(answered, timeout, record)
        await answered


class ClusterHost:
    """All that typed code may know of the cluster, or ask of it. ``classes()`` returns the recorded schemas, by kind."""

    def __init__(
        self,
        first: GroupRuntime,
        running: Mapping[int, GroupRuntime],
        tasks: Tasks,
        classes: Callable[[], Mapping[str, RecordedSchemas]],
    ) -> None:
        self._first = first
        self._running = running
        self.peers = first.peers
        self.tasks = tasks
        self.classes = classes

    def cluster_token(self) -> str:
        return self._first.engine.node.cluster_token()

    async def catch_up(self, timeout: float) -> None:
        """Waits until this node has applied all that the first group had chosen. Raises PaxosError."""
        first, done = self._first, self.tasks.future()
        first.reads.submit(done, (), False, first.proposals.machine, "linearizable", None, timeout)
        await done

    async def commit(self, record: bytes, timeout: float) -> None:
        """Proposes a record that may be repeated in the first group, and waits until it is applied here. Raises PaxosError."""
        await commit(self._first, self.tasks, record, Retry(self.peers.deadline(timeout) / 1e9), repeatable=True)

    def groups_of(self, kind: str) -> dict[int, str]:
        """Returns the names of all groups of a kind, by their ids."""
        names = {row.id: row.name for row in self._table().rows.values() if row.kind == kind}
        return names if kind else {0: ""} | names

    def voters_of(self, group: int) -> Collection[int] | None:
        """Returns None if the group was dropped, or is being dropped."""
        if group == 0:
            return self._first.members.now.voters
        table = self._table()
        return table.rows[group].voters if group in table.rows and group not in table.dropping else None

    def running_group(self, group: int) -> GroupHost | None:
        """Returns None if the group does not run on this node."""
        return GroupHost(self._running[group]) if group in self._running else None

    def _table(self) -> GroupTable:
        table = self._first.applier.machines.system.table
        assert table is not None
        return table
