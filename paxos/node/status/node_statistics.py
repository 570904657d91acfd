"""A copy of the statistics of a running node, for its metrics and its health checks. Any thread may take a snapshot.

The node does not pause for a snapshot. So two values may be from slightly different moments.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from paxos.group.group_runtime import GroupRuntime
from paxos.native.engine.engine_status import EngineLink, EngineStatus
from paxos.node.node_runtime import NodeRuntime
from paxos.node.status.state_machine_statistics import Reports
from paxos.status import NodeStatus

if TYPE_CHECKING:
    from paxos.native.engine._meter import _Histogram


class GroupSnapshot:
    """The statistics of a group that are cheap enough to copy for thousands of groups."""

    def __init__(self, group: GroupRuntime, reports: Reports) -> None:
        self.name = group.name
        #: Returns the statistics of the state machines.
        self.statistics: Callable[[], Mapping[str, float]] = partial(reports.statistics, group)
        #: The number of applied instances.
        self.applied = group.applied + 1
        self.reported_chosen, self.pending, self.pending_bytes = group.engine.backlog()
        self.lag = max(self.reported_chosen - self.applied, 0)
        self.leads = group.leadership.leader_id == group.node_id
        self.has_leader = group.leadership.settled
        self.failed, self.hangs = group.error is not None, group.state.hangs
        self.outside = group.state.outside is not None
        self.needs_checkpoint = group.state.needs_checkpoint
        self.limits = group.alarms.limits
        self.members, self.machines = group.members.now, group.agreed.machines
        self.reads = group.reads.answered
        self.checkpoint, self.checkpoint_size = group.checkpoints.newest, group.checkpoints.size
        self.checkpoint_failed = group.checkpoints.failures.last is not None
        self.installed = group.checkpoints.installed
        events = group.applier.machines.system.events
        self.event_bytes, self.event_limit, self.subscribers = events.size, events.limit, len(group.publisher.feeds)
        #: Reads the remaining statistics, which cost more. Raises NodeClosed if the group was dropped meanwhile.
        self.engine_status: Callable[[], EngineStatus] = group.engine.status


@dataclass(frozen=True, slots=True)
class NodeSnapshot:
    """The statistics of a node and of its groups."""

    status: NodeStatus
    #: Whether the native thread and the applying thread, respectively, have been stalled for ``stuck_limit``.
    stuck: tuple[bool, bool]
    log_size: int
    disk_free: int
    links: dict[int, EngineLink]
    #: The latency of log writes, and the latency from an ACCEPT until its instance is chosen.
    histograms: tuple[_Histogram, _Histogram]
    #: Whether this node has kinds of groups, and so may have named groups.
    has_kinds: bool
    #: Whether groups of the table wait to be started.
    groups_starting: bool
    #: By id. The first group has id 0.
    groups: dict[int, GroupSnapshot]
    #: The number of voters that each group lacks, by id. Lists only groups that lack some, including those on other nodes.
    missing_voters: dict[int, int]
    #: The number of groups on other nodes of which this node reaches no voter.
    unreached_groups: int


def take_snapshot(runtime: NodeRuntime, *, named: bool = True) -> NodeSnapshot | None:
    """Returns the present statistics, or None if the node is closed. Without ``named``, copies only the first group."""
    if runtime.first.closed:
        return None
    # Read in this order: a group that is missing in the copy is then still starting, or is newer than `applied`.
    first, starting = GroupSnapshot(runtime.first, runtime.reports), runtime.groups.starting
    groups = runtime.groups.snapshot() if named else {}
    others = {id_: GroupSnapshot(group, runtime.reports) for id_, group in groups.items() if id_}
    for id_ in filter(runtime.groups.has_moved, others):  # the engine may never learn that its removal is in force
        others[id_].outside = True
    return NodeSnapshot(
        status=runtime.status(runtime.first),
        stuck=runtime.engine.stuck(),
        log_size=runtime.engine.log_used(),
        disk_free=runtime.survey.disk_free(),
        links=runtime.engine.links(),
        histograms=runtime.engine.histograms(),
        has_kinds=bool(runtime.cluster.kinds),
        groups_starting=starting,
        groups={0: first} | others,
        missing_voters={
            id_: wanted - present for id_, (present, wanted) in runtime.cluster.missing_voters.groups.items()
        },
        unreached_groups=_count_unreached(runtime, others) if named and not first.outside else 0,
    )


def _count_unreached(runtime: NodeRuntime, running: Mapping[int, GroupSnapshot]) -> int:
    reached = {runtime.engine.node_id, *(node for node, up in runtime.engine.peers().items() if up)}
    elsewhere = [
        row for id_, row in runtime.groups.table.rows.copy().items() if id_ not in running or running[id_].outside
    ]
    return sum(reached.isdisjoint(row.voters) for row in elsewhere)
