"""The reconciliation loop that moves the replicas of all groups when nodes join or leave the cluster.

A cluster runs many Paxos groups. The members of the *first group* are the members of the cluster, and an operator changes only
those. The state of the first group contains the *table of groups*. For each other group, the table lists its *hosts* (the nodes
that should vote in it) and the voters that its leader has last reported. A group changes its members only through its own log.
:class:`~paxos.node.cluster.cluster_runtime.ClusterRuntime` calls ``reconcile`` once a second on every node, which does two jobs.

**1. The leader of each group takes one step** towards the wanted voters. :mod:`paxos.group.members.group_members` computes the
step. All records below go into the log of the first group.

    SetHosts ------------> NodeJoining ---------> the group changes -------> ReportVoters
    the table gets new     announces the          its members: it adds a     the table gets
    hosts, if needed       learner to be added    learner, or removes one    the new voters

**2. The leader of the first group drains a leaving node.** Nodes take turns: the table has at most one node in ``leaving``.

    replace --> REPLACING    NodeLeaving(node, successor). Each group swaps the node for its successor.
                    |        The successor votes in the cluster, and no group needs the node, or the grace period is over.
                    v
    remove ---> DRAINING     NodeLeaving(node, 0). No group may add the node, and each group removes it.
                 |    |      The grace period is over, but a group still needs the node.
        no group |    v
        needs it |  DEPARTING   The node has no vote in the first group, but stays connected. The next node gets its turn.
                 v    v         No group needs the node any more.
                REMOVED      The first group removes the node. NodeLeaving(node, None) ends a turn.

These states are not stored as such. They follow from ``GroupTable.leaving`` and from the members of the first group.
:mod:`paxos.group.members.membership_changes` begins a turn, and makes the changes of the first group. It uses this module through
its protocol ``OtherGroups``.

**Why no removal takes the majority of a group** (rule 44). A group announces a learner in the table before it adds the learner,
and the table refuses to announce a draining node. So the reported voters and the announced learners include every node that may
vote in a group, even if the reports lag. A node stays a member of the cluster as long as the table names it in one of these ways.
The only exception is a group that the operator has *given up* by name.

Each step is computed again from the replicated state. So a lost proposal or a new leader only delays the work.
"""

import contextlib
import enum
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from paxos.errors import PaxosError, listed
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.group_members import (
    dispensable,
    next_members,
    observers,
    staying_voters,
    wanted_voters,
)
from paxos.group.members.member_table import LEAVING, VOTER, MemberRow, MembershipTable, node_names
from paxos.group.members.placement import Placement
from paxos.group.members.wait_reasons import waits_for
from paxos.group.system.group_table import GroupRow, GroupTable
from paxos.group.system.records import NodeJoining, NodeLeaving, NodeRemoved, ReportVoters, SetHosts
from paxos.group.tasks.completion import NOBODY
from paxos.status import GroupInfo

#: Seconds until a record that was not chosen is proposed again.
ASK_AGAIN_SECONDS: Final = 2
#: The largest number of groups whose members a node changes in one second.
CHANGES_PER_SECOND: Final = 50
#: The largest number of groups whose members a node checks in one second.
CHECKS_PER_SECOND: Final = 500
#: The grace period: the groups get this many ns to remove a leaving node. After that, the first group stops waiting for them.
GRACE_NS: Final = 5 * 10**9
#: A group that needs a voter takes another node if its new host has been down for this many ns.
HOST_DOWN_NS: Final = 10 * 10**9
#: In place of the id of a successor: the node leaves without one.
NO_SUCCESSOR_ID: Final = 0


class _ClusterFacts(NamedTuple):
    """The facts about the cluster for one call of ``reconcile``."""

    members: MembershipTable
    """The members of the first group."""
    leaving: Mapping[int, int]
    """The successor of each node that the groups must remove. Includes the departing nodes."""
    staying: frozenset[int]
    """The voters of the cluster that may host groups."""
    down: set[int]
    """The members to which this node has no connection."""
    placement: Placement


class _StepResult(enum.Enum):
    """The result of one step for one group."""

    CHANGING = enum.auto()  # the step has asked for other hosts or members; this counts towards CHANGES_PER_SECOND
    WAITING = enum.auto()  # the group waits, for example for a record, a learner or a change that is not in force yet
    RECONCILED = enum.auto()  # the group has the wanted voters, and the table of groups knows that


class MemberSteps:
    """Changes the members of the ``running`` groups that this node leads, and reports them to the ``table``.

    Use it on the applying thread, while the ``first`` group is not applying. ``infos`` describes all groups.
    """

    def __init__(
        self,
        first: GroupRuntime,
        table: GroupTable,
        running: Mapping[int, GroupRuntime],
        infos: Callable[[], list[GroupInfo]],
    ) -> None:
        self._infos = infos
        self._first = first
        self._table = table
        self._running = running
        self._to_check: dict[int, None] = {}  # a queue of the groups that may not have the wanted members
        self._last_cluster_state: object = None  # if this changes, all groups must be checked again
        self._proposed_at: dict[tuple[bytes, ...], int] = {}  # the time at which records were last proposed
        self._member_queries = 0  # counts the membership requests, to rotate among the nodes
        self._groups_expected = False  # whether the program has asked this node for a group
        self._down_since: dict[int, int] = {}  # the members without a connection, and since when
        self._grace_began: dict[int, int] = {}  # on the leader, by leaving node: the start of its grace period

    # -- the members of the groups

    def refresh_stale_members(self) -> None:
        """Asks other nodes for the members of each group whose members on this node are older than the reported ones.

        All members that this node knows may have been replaced, while this node was down or before it got the group. Then only
        the table of groups names nodes that can be asked.
        """
        for id_, version in self._table.versions.items():
            group = self._running.get(id_)
            if group is not None and group.members.now.version < version:
                others = [node for node in self._table.rows[id_].voters if node != self._first.node_id]
                self._member_queries += 1
                if others:  # ask another one each time, because some may be down
                    group.members.ask(others[self._member_queries % len(others)])

    def reconcile(self, active: Mapping[int, None]) -> list[int]:
        """Takes the next step for each group that this node leads, and for the leaving node.

        The groups ``active`` have had events. Returns the nodes that this node, as the leader, must now remove from the cluster.
        """
        cluster, _ = self._first.members.read()
        self._update_queue(cluster, active)
        down = self._disconnected_nodes()
        now = self._first.engine.now()
        self._down_since = {node: self._down_since.get(node, now) for node in down}
        leaving = dict.fromkeys(cluster.departing, NO_SUCCESSOR_ID) | self._table.leaving
        staying = staying_voters(cluster.members(0), leaving)
        facts = _ClusterFacts(cluster, leaving, staying, down, self._table.placement())

        led = [id_ for id_ in self._to_check if self._running[id_].leads()]
        changes = 0
        for id_ in led[:CHECKS_PER_SECOND]:
            if changes == CHANGES_PER_SECOND:
                break
            # Move the group to the end of the queue, so that the limits starve no group.
            del self._to_check[id_]
            self._to_check[id_] = None
            result = self._step_group(self._table.rows[id_], self._running[id_], facts)
            if result is _StepResult.CHANGING:
                changes += 1
            elif result is _StepResult.RECONCILED:
                del self._to_check[id_]
        return self._step_leaving_nodes(cluster, now)

    def _update_queue(self, cluster: MembershipTable, active: Mapping[int, None]) -> None:
        """Queues the groups whose members may need a change, and drops those that this node cannot change."""
        cluster_state = (cluster.version, tuple(self._table.leaving.items()))
        if cluster_state == self._last_cluster_state:
            self._to_check |= active
        else:
            self._to_check |= dict.fromkeys(self._running)
        self._to_check |= dict.fromkeys(self._table.joining)
        self._last_cluster_state = cluster_state
        # A group that another node leads can be dropped, because a new leadership causes an event, which queues it again.
        # A group that is busy applying stays, because its events are delayed.
        groups = self._running
        existing = [id_ for id_ in self._to_check if id_ in self._table.rows and id_ in groups]
        self._to_check = {id_: None for id_ in existing if groups[id_].leads() or groups[id_].applier.applying}

    def _step_group(self, row: GroupRow, group: GroupRuntime, facts: _ClusterFacts) -> _StepResult:
        """Takes one step towards the wanted members of a group that this node leads."""
        if row.restoring:  # the checkpoint from which the group is restored would undo a change (rule 73)
            return _StepResult.WAITING
        members, chosen = group.members.read()
        if row.everywhere:
            wanted = wanted_voters(members, facts.members, facts.leaving)
            wanted_observers = observers(facts.members)
        else:
            wanted = self._choose_hosts(row, members, facts)
            wanted_observers = None
            if wanted != frozenset(row.hosts):
                # The table changes first, because a new host must create its replica before it becomes a member.
                facts.placement.load.update(wanted.difference(row.hosts))
                self.propose_once(SetHosts(row.id, sorted(wanted), row.placement).encode())
                return _StepResult.CHANGING
        if members.pending(chosen):
            return _StepResult.WAITING

        no_learner_is_up = members.learners <= facts.down
        spare = dispensable(members.voters, facts.leaving, facts.down) if no_learner_is_up else 0
        after = next_members(members, facts.members, wanted, wanted_observers, spare, facts.down, facts.placement.zones)
        announced = self._table.joining.get(row.id, {})
        if after is None and members.version in announced.values():
            # An announced node is not wanted any more, but a change that adds it may still be in flight. That change applies
            # only to the present version of the members. So an empty change, which raises the version, cancels it.
            after = members
        if after is not None:
            if not self._ensure_announced(row.id, members, after):
                return _StepResult.WAITING
            with contextlib.suppress(PaxosError):  # the next call tries again
                group.engine.change_members(after.change())
            return _StepResult.CHANGING

        has_stale_announcement = not members.learners.issuperset(announced)
        if frozenset(row.voters) != members.voters or has_stale_announcement:
            report = ReportVoters(row.id, members.version, sorted(members.voters), sorted(members.learners))
            self.propose_once(report.encode())
            return _StepResult.WAITING
        return _StepResult.RECONCILED if members.voters == wanted else _StepResult.WAITING

    def _choose_hosts(self, row: GroupRow, members: MembershipTable, facts: _ClusterFacts) -> frozenset[int]:
        """Returns the nodes that should host a group that is not on all nodes. Usually, these are its present hosts."""
        hosts, staying = frozenset(row.hosts), facts.staying
        # A node that has not reported its kinds of state machines yet is assumed to know this one.
        without_kind = {node for node in staying if row.kind not in self._table.kinds.get(node, (row.kind,))}
        unsuitable = without_kind | self._down_since.keys()
        keep = hosts
        lacks_voters = len(members.voters & staying) < row.wanted
        if lacks_voters:
            now = self._first.engine.now()
            dead = {node for node, since in self._down_since.items() if now - since >= HOST_DOWN_NS}
            alternatives = staying - hosts - unsuitable
            if alternatives:
                # A learner gets its vote only after it has applied the log (rule 83). These hosts would never get that far.
                keep -= (dead | without_kind) - members.voters
        all_hosts_stay = keep == hosts and hosts.issubset(staying)
        has_enough_hosts = len(hosts) >= min(row.wanted, len(staying))
        if all_hosts_stay and has_enough_hosts:
            return hosts
        successors = [self._table.leaving.get(node, NO_SUCCESSOR_ID) for node in hosts]
        return facts.placement.choose(row.name, row.wanted, staying, keep=keep, prefer=successors, down=unsuitable)

    def _ensure_announced(self, group: int, members: MembershipTable, after: MembershipTable) -> bool:
        """Returns whether the table of groups knows the learner that a change adds. If not, proposes to announce it."""
        for node in after.learners - members.learners:
            if self._table.joining.get(group, {}).get(node) != members.version:
                self.propose_once(NodeJoining(group, members.version, node).encode())
                return False
        return True

    # -- draining a node: the leader of the first group

    def _step_leaving_nodes(self, cluster: MembershipTable, now: int) -> list[int]:
        """Takes the next step for the nodes that leave. Returns the node that the first group must now remove, if any."""
        if not self._first.leads():
            self._grace_began = {}
            return []
        leaving = self._table.leaving
        # The grace period of a node that is being replaced begins when its successor votes in the cluster.
        self._grace_began = {
            node: self._grace_began.get(node, now)
            for node, successor in leaving.items()
            if successor == NO_SUCCESSOR_ID or successor in cluster.voters
        }
        if not leaving:  # no node has the turn, so a departing node may finish
            drained = [node for node in sorted(cluster.departing) if not self.groups_needing(node)]
            return drained[:1]
        to_remove = []
        for node, successor in leaving.items():
            row = cluster.find(node)
            if row is None:  # the node has left
                self._end_turn(node)
            elif successor != NO_SUCCESSOR_ID:
                self._step_replacing(node, cluster.find(successor))
            elif not self.grace_expired(node):
                if not self.groups_needing(node):
                    to_remove.append(node)
            elif self._is_removal_blocked(row, cluster):
                self._end_turn(node)  # a departing node stays departing, and a voter keeps its vote
            elif row.role != LEAVING:  # else the first group is already removing it
                to_remove.append(node)  # if a group still needs the node, this request only makes it departing
        return to_remove

    def _step_replacing(self, node: int, successor: MemberRow | None) -> None:
        """Moves a node from REPLACING to DRAINING when it is time."""
        if successor is None:  # the successor is no member any more, so the node stays
            self._end_turn(node)
            return
        # Even after the grace period, a running node is not given up for a successor that is down.
        only_successor_is_down = successor.node in self._down_since and node not in self._down_since
        stops_waiting = self.grace_expired(node) and not only_successor_is_down
        if successor.role == VOTER and (stops_waiting or not self.groups_needing(node)):
            self.propose_once(NodeLeaving(node, NO_SUCCESSOR_ID).encode())

    def _is_removal_blocked(self, row: MemberRow, cluster: MembershipTable) -> bool:
        """Whether the first group can do no more for a draining node whose grace period is over."""
        if row.departing:
            return True
        remaining = cluster.voters - {row.node}
        connected = remaining.difference(self._down_since)
        return row.role == VOTER and 2 * len(connected) <= len(remaining)

    def _end_turn(self, node: int) -> None:
        """Proposes to take a node out of ``GroupTable.leaving``, so that another node may leave."""
        self.propose_once(NodeLeaving(node, None).encode())

    def groups_needing(self, node: int, given_up: Collection[str] = ()) -> list[str]:
        """Returns the names of the groups in which a node votes, or may have got a vote, except those ``given_up``."""
        rows, joining = self._table.rows.copy(), self._table.joining
        names = (row.name for row in rows.values() if node in row.voters or node in joining.get(row.id, ()))
        return [name for name in names if name not in given_up]

    # -- the protocol `OtherGroups`, for the requests of an operator

    def groups_in_use(self) -> bool:
        """Whether the cluster has other groups, or a program has asked for one.

        A node reports its kinds only after this is true.
        """
        return self._groups_expected or not self._table.unused

    def expect_groups(self) -> None:
        """Records that the program asks for a group. May be called on any thread."""
        self._groups_expected = True

    def removal_must_wait(self, node: int, given_up: Collection[str]) -> bool:
        """Whether the removal of a node must wait for the other groups. Also begins to drain the node, if it can."""
        if not self.groups_in_use():
            return False
        cluster = self._first.members.present()
        if node in cluster.leaving and self.groups_needing(node, given_up):
            return True  # the groups know that the node leaves, so it need not take the turn from other nodes
        is_unpromoted_successor = node in self._table.leaving.values() and node not in cluster.voters
        if is_unpromoted_successor:
            # The node that has the turn waits for this node. If this node waited for the turn, they would deadlock.
            return bool(self.groups_needing(node, given_up))
        blocked = self._leaving_node_blocked_by(node)
        if blocked is not None:
            # Take the turn from the blocked node. Propose both records at once, so that it cannot take the turn back in between.
            self.propose_once(NodeLeaving(blocked, None).encode(), NodeLeaving(node, NO_SUCCESSOR_ID).encode())
            return True
        if not self.ensure_leaving(node, NO_SUCCESSOR_ID):
            return True
        return bool(self.groups_needing(node, given_up))

    def _leaving_node_blocked_by(self, node: int) -> int | None:
        """Returns the leaving node that some group keeps until ``node`` votes in that group, or None."""
        if node not in self._first.members.present().voters:
            return None
        leaving, down = self._table.leaving, self._disconnected_nodes()
        for other in leaving.keys() - {node}:
            waiting = (row for row in self._table.rows.values() if other in row.voters and row.awaits(node))
            # A group does not wait for a node that is down if it can do without the leaving voter.
            if any(node not in down or not dispensable(row.voters, leaving, down) for row in waiting):
                return other
        return None

    def grace_expired(self, node: int) -> bool:
        """Whether the first group has waited long enough for the other groups to remove a node."""
        return node in self._grace_began and self._first.engine.now() - self._grace_began[node] >= GRACE_NS

    def is_leaving(self, node: int, successor: int) -> bool:
        """Whether the table of groups says that ``node`` leaves, and that ``successor`` (0: no node) takes its place."""
        return self._table.leaving.get(node) == successor

    def ensure_leaving(self, node: int, successor: int) -> bool:
        """Like :meth:`is_leaving`. If the answer is no, proposes the record that gives the node its turn."""
        if self.is_leaving(node, successor):
            return True
        self.propose_once(NodeLeaving(node, successor).encode())
        return False

    def ensure_not_leaving(self, node: int) -> bool:
        """Returns whether this id is free of the turn of an earlier member. If not, proposes to end that turn."""
        if node not in self._table.leaving:
            return True
        self._end_turn(node)
        return False

    def ensure_removal_recorded(self, node: int) -> bool:
        """Returns whether the table of groups lists this id as removed. If not, proposes that."""
        if node not in self._table.removed:
            self.propose_once(NodeRemoved(node).encode())
        return node in self._table.removed

    def removed_ids(self, as_of: int) -> Collection[int] | None:
        """Returns the ids that were removed, or None if the table of groups lacks an instance below ``as_of``."""
        return self._table.removed if self._first.applier.table_applied + 1 >= as_of else None

    def waits_for(self, node: int, given_up: Collection[str]) -> list[str]:
        """Returns sentences that say what the changes of the members wait for. ``node`` is the node to remove, or 0."""
        reached = {self._first.node_id, *(peer for peer, up in self._first.engine.node.peers().items() if up)}
        found = waits_for(self._first.members.now, self._infos(), reached)
        if node and (others := self._table.leaving.copy().keys() - {node}):
            found.insert(0, f"nodes leave one at a time, and {node_names(others)} leaves first")
        if given_up and (needing := self.groups_needing(node, given_up)):
            names = listed([repr(name) for name in needing])
            found.append(f"a group is given up only for the call that names it, and this call does not name {names}")
        return found

    # -- shared by all parts

    def propose_once(self, *records: bytes) -> None:
        """Proposes records in this order, unless the same records were proposed in the last ``ASK_AGAIN_SECONDS``."""
        now = self._first.engine.now()
        self._proposed_at = {each: at for each, at in self._proposed_at.items() if now - at < ASK_AGAIN_SECONDS * 10**9}
        if records not in self._proposed_at:
            self._proposed_at[records] = now
            with contextlib.suppress(PaxosError):  # the next call tries again
                for record in records:
                    self._first.proposals.submit_cluster_record(NOBODY, record, 5.0)

    def _disconnected_nodes(self) -> set[int]:
        """Returns the members to which this node has no connection."""
        return {node for node, up in self._first.engine.node.peers().items() if not up}
