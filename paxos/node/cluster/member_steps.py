"""The steps that reconcile the members of each group with the members of the cluster.

:mod:`paxos.group.members.group_members` has the rules.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping
from typing import Final

from paxos.errors import PaxosError, listed
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.group_members import (
    dispensable,
    next_members,
    observers,
    staying_voters,
    wanted_voters,
)
from paxos.group.members.member_table import LEAVING, VOTER, MembershipTable, node_names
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
#: The groups get this many ns to remove a leaving node. After that, the first group stops waiting for them.
GRACE_NS: Final = 5 * 10**9
#: A group that needs a voter takes another node if its new host has been down for this many ns.
HOST_DOWN_NS: Final = 10 * 10**9


class MemberSteps:
    """Changes the members of the ``running`` groups that this node leads, and tells the ``table`` about them.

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
        self._unfit: dict[int, None] = {}  # groups whose members may not be those that the cluster wants
        self._fitted: object = None  # the cluster state that all groups outside `_unfit` match
        self._asked: dict[tuple[bytes, ...], int] = {}  # the time at which records were last proposed
        self._questions = 0  # counts the membership requests, to rotate among the nodes
        self._expected = False  # whether the program has asked this node for a group
        self._down_since: dict[int, int] = {}  # the members without a connection, and since when
        self._leaves_since: dict[int, int] = {}  # on the leader: the node whose turn it is to leave, and since when

    def expect_groups(self) -> None:
        """Notes that the program asks for a group. May be called on any thread."""
        self._expected = True

    def find_members(self) -> None:
        """Asks for the members of the groups whose members on this node are out of date.

        All members that this node knows may have been replaced, while this node was down or before it got the group. Then only
        the table of groups names nodes that can be asked.
        """
        for id_, version in self._table.versions.items():
            group = self._running.get(id_)
            if group is not None and group.members.now.version < version:
                others = [node for node in self._table.rows[id_].voters if node != self._first.node_id]
                self._questions += 1
                if others:
                    group.members.ask(others[self._questions % len(others)])  # another one each time: some may be down

    def follow_cluster(self, active: Mapping[int, None]) -> list[int]:
        """Does the next steps of the groups that this node leads, so that their members fit those of the cluster.

        The groups ``active`` have had events. Returns the nodes that this node, as the leader, must now remove from the cluster.
        """
        cluster, _ = self._first.members.read()
        state = (cluster.version, tuple(self._table.leaving.items()))
        self._unfit |= active if state == self._fitted else dict.fromkeys(self._running)
        self._unfit |= dict.fromkeys(self._table.joining)
        self._fitted = state
        changes, down, now = 0, self._down(), self._first.engine.now()
        self._down_since = {node: self._down_since.get(node, now) for node in down}
        leaving = dict.fromkeys(cluster.departing, 0) | self._table.leaving
        staying = staying_voters(cluster.members(0), leaving)
        rows, groups, placement = self._table.rows, self._running, self._table.placement()
        # Forget groups led by other nodes: a new leadership causes an event. Keep groups busy applying, whose events are delayed.
        there = [id_ for id_ in self._unfit if id_ in rows and id_ in groups]
        self._unfit = {id_: None for id_ in there if groups[id_].leads() or groups[id_].applier.applying}
        for id_ in [id_ for id_ in self._unfit if groups[id_].leads()][:CHECKS_PER_SECOND]:
            if changes == CHANGES_PER_SECOND:
                break
            row, group = rows[id_], groups[id_]
            del self._unfit[id_]
            self._unfit[id_] = None  # move the group to the end of the queue
            if row.restoring:  # the initial checkpoint would undo a change (rule 73)
                continue
            members, chosen = group.members.read()
            wanted = (
                wanted_voters(members, cluster, leaving)
                if row.everywhere
                else self._hosts(row, members, staying, placement)
            )
            if wanted is None:
                changes += 1
                continue
            spare = dispensable(members.voters, leaving, down) if members.learners <= down else 0
            following = observers(cluster) if row.everywhere else None
            after = next_members(members, cluster, wanted, following, spare, down, placement.zones)
            if members.pending(chosen):
                continue
            joining = self._table.joining.get(id_, {})
            if after is None and members.version in joining.values():
                # An announced node is not wanted any more. A new version cancels a change that may still add it.
                after = members
            if after is not None:
                if not self._announced(id_, members, after):
                    continue
                changes += 1
                with contextlib.suppress(PaxosError):  # the next call tries again
                    group.engine.change_members(after.change())
            elif frozenset(row.voters) != members.voters or joining.keys() - members.learners:
                self.propose_once(
                    ReportVoters(id_, members.version, sorted(members.voters), sorted(members.learners)).encode()
                )
            elif members.voters == wanted:
                del self._unfit[id_]
        return self._removable(cluster, now)

    def _down(self) -> set[int]:
        """Returns the members to which this node has no connection."""
        return {node for node, up in self._first.engine.node.peers().items() if not up}

    def _announced(self, group: int, members: MembershipTable, after: MembershipTable) -> bool:
        """Whether the table of groups knows the learner that a change adds. If not, proposes a record that announces it."""
        for node in after.learners - members.learners:
            if self._table.joining.get(group, {}).get(node) != members.version:
                self.propose_once(NodeJoining(group, members.version, node).encode())
                return False
        return True

    def _hosts(
        self, row: GroupRow, members: MembershipTable, staying: frozenset[int], placement: Placement
    ) -> frozenset[int] | None:
        """Returns the desired voters of a group with selected hosts, or None if its hosts in the table must change first."""
        hosts = keep = frozenset(row.hosts)
        lacking = {node for node in staying if row.kind not in self._table.kinds.get(node, (row.kind,))}
        unable = lacking | self._down_since.keys()
        if len(members.voters & staying) < row.wanted:
            now = self._first.engine.now()
            dead = {node for node, since in self._down_since.items() if now - since >= HOST_DOWN_NS}
            if staying - hosts - unable:
                keep -= (dead | lacking) - members.voters  # these would never get their votes (rule 83)
        if keep == hosts <= staying and len(hosts) >= min(row.wanted, len(staying)):
            return hosts
        successors = [self._table.leaving.get(node, 0) for node in hosts]
        wanted = placement.choose(row.name, row.wanted, staying, keep=keep, prefer=successors, down=unable)
        if wanted == hosts:
            return hosts
        placement.load.update(wanted - hosts)
        # The new host makes the group before it becomes a member.
        self.propose_once(SetHosts(row.id, sorted(wanted), row.placement).encode())
        return None

    def _removable(self, cluster: MembershipTable, now: int) -> list[int]:
        """Does the next step for the nodes that leave. Returns the node that this node, as the leader, must now remove."""
        leaving = self._table.leaving if self._first.leads() else {}
        ready = [node for node, instead in leaving.items() if not instead or instead in cluster.voters]
        self._leaves_since = {node: self._leaves_since.get(node, now) for node in ready}
        if leaving or not self._first.leads():
            return [node for node, instead in leaving.items() if self._let_go(cluster, node, instead)]
        return [node for node in sorted(cluster.departing) if not self.held(node)][:1]

    def _let_go(self, cluster: MembershipTable, node: int, instead: int) -> bool:
        """Does the next step for the node whose turn it is to leave. Returns whether the first group must remove that node."""
        row, successor, down = cluster.find(node), cluster.find(instead), self._down_since
        if row is None or (instead and successor is None):  # the node has left, or stays for lack of a successor
            self.propose_once(NodeLeaving(node, None).encode())
        elif instead:
            waits = self.held(node) and not (self.overdue(node) and (node in down or instead not in down))
            if successor is not None and successor.role == VOTER and not waits:
                self.propose_once(NodeLeaving(node, 0).encode())  # from now on no group adds the node
        elif not self.overdue(node):
            return not self.held(node)
        elif row.departing or (
            row.role == VOTER and 2 * len((left := cluster.voters - {node}) - down.keys()) <= len(left)
        ):
            # The removal is blocked, so give the turn to another node. A departing node stays marked; a voter keeps its vote.
            self.propose_once(NodeLeaving(node, None).encode())
        else:
            return row.role != LEAVING
        return False

    def overdue(self, node: int) -> bool:
        """Whether the first group has waited long enough for the other groups to remove a node."""
        return node in self._leaves_since and self._first.engine.now() - self._leaves_since[node] >= GRACE_NS

    def propose_once(self, *records: bytes) -> None:
        """Proposes records in this order, unless the same records were proposed in the last ``ASK_AGAIN_SECONDS``."""
        now = self._first.engine.now()
        self._asked = {asked: at for asked, at in self._asked.items() if now - at < ASK_AGAIN_SECONDS * 10**9}
        if records not in self._asked:
            self._asked[records] = now
            with contextlib.suppress(PaxosError):  # the next call tries again
                for record in records:
                    self._first.proposals.submit_cluster_record(NOBODY, record, 5.0)

    def any(self) -> bool:
        """Whether the cluster has other groups, or a program has asked for one.

        A node reports its kinds only after this is true.
        """
        return self._expected or not self._table.unused

    def held(self, node: int, given_up: Collection[str] = ()) -> list[str]:
        """Returns the names of the groups in which a node votes, or may have got a vote, except those ``given_up``."""
        rows, joining = self._table.rows.copy(), self._table.joining
        names = (row.name for row in rows.values() if node in row.voters or node in joining.get(row.id, ()))
        return [name for name in names if name not in given_up]

    def waits_for(self, node: int, given_up: Collection[str]) -> list[str]:
        """Returns sentences that say what the changes of the members wait for. ``node`` is the node to remove, or 0."""
        reached = {self._first.node_id, *(peer for peer, up in self._first.engine.node.peers().items() if up)}
        found = waits_for(self._first.members.now, self._infos(), reached)
        if node and (others := self._table.leaving.copy().keys() - {node}):
            found.insert(0, f"nodes leave one at a time, and {node_names(others)} leaves first")
        if given_up and (held := self.held(node, given_up)):
            names = listed([repr(name) for name in held])
            found.append(f"a group is given up only for the call that names it, and this call does not name {names}")
        return found

    def hold(self, node: int, given_up: Collection[str]) -> bool:
        """Whether a node votes in other groups, or may get a vote there. If so, asks the groups to remove the node."""
        if not self.any():
            return False
        if node in self._first.members.present().leaving and self.held(node, given_up):
            return True  # the groups know that the node leaves, so it need not keep other nodes from leaving
        if node in self._table.leaving.values() and node not in self._first.members.present().voters:
            # Nodes leave one at a time, but this node is to replace the one that is leaving. Queuing would deadlock them.
            return bool(self.held(node, given_up))
        if other := self._waiting_for(node):
            # Propose both records at once, so that a request to remove the other node cannot take the turn between them.
            self.propose_once(NodeLeaving(other, None).encode(), NodeLeaving(node, 0).encode())
            return True
        return not self.leave(node, 0) or bool(self.held(node, given_up))

    def _waiting_for(self, node: int) -> int:
        """Returns the leaving node that a group keeps until ``node`` votes there, or 0."""
        if node in self._first.members.present().voters:
            leaving, down = self._table.leaving, self._down()
            for other in leaving.keys() - {node}:
                rows = (row for row in self._table.rows.values() if other in row.voters and row.awaits(node))
                if any(node not in down or not dispensable(row.voters, leaving, down) for row in rows):
                    return other
        return 0

    def successor(self, node: int) -> int | None:
        """Returns the node that takes the place of ``node``. 0: none does. None: ``node`` is not leaving."""
        return self._table.leaving.get(node)

    def leave(self, node: int, instead: int) -> bool:
        """Proposes that ``instead`` replace ``node`` in all groups. Returns whether that record is already chosen."""
        if self.successor(node) == instead:
            return True
        self.propose_once(NodeLeaving(node, instead).encode())
        return False

    def removed(self, as_of: int) -> Collection[int] | None:
        """Returns the ids that were removed, or None if the table of groups lacks an instance below ``as_of``."""
        return self._table.removed if self._first.applier.table_applied + 1 >= as_of else None

    def note_removal(self, node: int) -> bool:
        """Proposes a record of the node's removal. Returns whether that record is already chosen."""
        if node not in self._table.removed:
            self.propose_once(NodeRemoved(node).encode())
        return node in self._table.removed

    def forgotten(self, node: int) -> bool:
        """Whether the groups have forgotten an earlier member with this id. If not, asks them to forget it."""
        if node not in self._table.leaving:
            return True
        self.propose_once(NodeLeaving(node, None).encode())
        return False
