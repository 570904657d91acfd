"""The steps by which the members of all groups follow those of the cluster. :mod:`paxos.members.group_members` has the rules."""

from __future__ import annotations

import contextlib
from collections import Counter
from typing import TYPE_CHECKING, Final

from paxos.engine._node_base import NodeBase
from paxos.errors import PaxosError
from paxos.group.group import Group
from paxos.members.group_members import dispensable, followers, next_members, wanted_hosts, wanted_voters
from paxos.members.membership import VOTER, Table
from paxos.system.group_table import GroupRow, GroupTable
from paxos.system.records import NodeJoining, NodeLeaving, ReportVoters, SetHosts
from paxos.tasks.completion import NOBODY, Completion

if TYPE_CHECKING:
    pass

__all__ = ["MOST", "MemberSteps"]

#: Seconds until a record that was not chosen is proposed again.
ASK_AGAIN: Final = 2
#: The largest number of groups whose values a node compares in one second, and whose members it changes.
MOST: Final = 50
#: The largest number of groups whose members a node looks at in one second.
LOOKS: Final = 500


class MemberSteps:
    """The base class of :class:`paxos.node.groups.Groups`, which sets the attributes."""

    _asked: dict[tuple[bytes, ...], int]
    _engine: NodeBase
    _fitted: object
    _groups: dict[int, Group]
    _turns: int
    _unfit: dict[int, None]
    _wanted_here: bool
    first: Group
    table: GroupTable

    def propose(self, completion: Completion, record: bytes, timeout: float) -> None:
        """Proposes a record for the table of groups. May be called on any thread."""
        self.first.submit_record(completion, record, timeout)

    def _find_members(self) -> None:
        """Asks for the members of the groups whose members on this node are out of date.

        The group itself cannot tell them if all members that this node knows were replaced: while this node was away, or
        before it got the group. Then only the table of groups names nodes that know the group.
        """
        for id_, version in self.table.versions.items():
            group = self._groups.get(id_)
            if group is not None and group.changes.members.version < version:
                others = [node for node in self.table.rows[id_].voters if node != self.first.node_id]
                self._turns += 1
                if others:
                    group.changes.ask(others[self._turns % len(others)])  # another one each time: some may be down

    def _follow(self, stirred: dict[int, None]) -> None:
        """Does the next steps of the groups that this node leads, so that their members fit those of the cluster."""
        cluster, _ = self.first.changes.read()
        wish = (cluster.version, tuple(self.table.leaving.items()))
        self._unfit |= stirred if wish == self._fitted else dict.fromkeys(self._groups)
        self._unfit |= dict.fromkeys(self.table.joining)
        self._fitted = wish
        changes, down = 0, self._down()
        rows, groups = self.table.rows, self._groups
        # When this node becomes the master of another group, an event will say so. While a group applies, events wait.
        there = [id_ for id_ in self._unfit if id_ in rows and id_ in groups]
        self._unfit = {id_: None for id_ in there if groups[id_].leads() or groups[id_].applying}
        for id_ in [id_ for id_ in self._unfit if groups[id_].leads()][:LOOKS]:
            if changes == MOST:
                break
            row, group = rows[id_], groups[id_]
            del self._unfit[id_]
            self._unfit[id_] = None  # the others come first the next time
            members, chosen = group.changes.read()
            wanted = self._wanted(row, members, cluster)
            if wanted is None:
                changes += 1
                continue
            spare = dispensable(members.voters, self.table.leaving, down) if members.learners <= down else 0
            after = next_members(members, cluster, wanted, followers(cluster) if row.everywhere else (), spare)
            if members.pending(chosen):
                continue
            joining = self.table.joining.get(id_, {})
            if after is None and members.version in joining.values():
                # An announced node is not wanted any more. A new version cancels a change that may still add it.
                after = members
            if after is not None:
                if not self._announced(id_, members, after):
                    continue
                changes += 1
                with contextlib.suppress(PaxosError):  # the next call tries again
                    group.change_members(after.change())
            elif frozenset(row.voters) != members.voters or joining.keys() - members.learners:
                self._once(
                    ReportVoters(id_, members.version, sorted(members.voters), sorted(members.learners)).encode()
                )
            elif members.voters == wanted:
                del self._unfit[id_]
        if self.first.leads():
            for node, instead in list(self.table.leaving.items()):
                self._let_go(cluster, node, instead)

    def _down(self) -> set[int]:
        """Returns the members to which this node has no connection."""
        return {node for node, up in self._engine.status()["peers"].items() if not up}

    def _announced(self, group: int, members: Table, after: Table) -> bool:
        """Whether the table of groups knows the learner that a change adds. If not, tells the table."""
        for node in after.learners - members.learners:
            if self.table.joining.get(group, {}).get(node) != members.version:
                self._once(NodeJoining(group, members.version, node).encode())
                return False
        return True

    def _wanted(self, row: GroupRow, members: Table, cluster: Table) -> frozenset[int] | None:
        """Returns the voters that a group should have. None: first, the table must name a new host."""
        if row.everywhere:
            return wanted_voters(members, cluster, self.table.leaving)
        if cluster.voters - self.table.leaving.keys() >= (hosts := frozenset(row.hosts)):
            return hosts
        load = Counter(node for each in self.table.rows.values() for node in each.hosts)
        wanted = wanted_hosts(cluster, self.table.leaving, row.hosts, load, self._down())
        if wanted == hosts:
            return hosts
        self._once(SetHosts(row.id, sorted(wanted)).encode())  # the new host makes the group before it becomes a member
        return None

    def _let_go(self, cluster: Table, node: int, instead: int) -> None:
        """As the master of the first group, removes a node from the cluster after all other groups do without it."""
        successor = cluster.find(instead)
        if cluster.find(node) is None or (instead and successor is None):  # it has left, or it stays
            self._once(NodeLeaving(node, None).encode())
        elif instead and not self.held(node) and successor is not None and successor.role == VOTER:
            self._once(NodeLeaving(node, 0).encode())  # from now on the other groups are not asked again
        elif not instead and not self.held(node):
            self.first.changes.remove_as_master(node)

    def _once(self, *records: bytes) -> None:
        """Proposes records in this order, but not again within some seconds."""
        now = self._engine.now()
        self._asked = {asked: at for asked, at in self._asked.items() if now - at < ASK_AGAIN * 10**9}
        if records not in self._asked:
            self._asked[records] = now
            with contextlib.suppress(PaxosError):  # the next call tries again
                for record in records:
                    self.propose(NOBODY, record, 5.0)

    def any(self) -> bool:
        """Whether the cluster has other groups, or a program has asked for one.

        A node reports its kinds only after this is true.
        """
        return self._wanted_here or not self.table.unused

    def held(self, node: int) -> list[str]:
        """Returns the names of the groups in which a node votes, or may have got a vote."""
        rows, joining = self.table.rows.copy(), self.table.joining
        return [row.name for row in rows.values() if node in row.voters or node in joining.get(row.id, ())]

    def hold(self, node: int) -> bool:
        """Whether a node votes in other groups, or may get a vote there. If so, asks the groups to do without it."""
        if not self.any():
            return False
        if node in self.table.leaving.values() and node not in self.first.changes.present().voters:
            # Nodes leave one at a time, but this node is to replace the one that is leaving. Each would wait for the other.
            return bool(self.held(node))
        if other := self._waiting_for(node):
            # The records go together, so that a request to remove the other node cannot take the turn between them.
            self._once(NodeLeaving(other, None).encode(), NodeLeaving(node, 0).encode())
            return True
        return not self.leave(node, 0) or bool(self.held(node))

    def _waiting_for(self, node: int) -> int:
        """Returns the leaving node that a group keeps until ``node`` votes there, or 0."""
        if node in self.first.changes.present().voters:
            leaving, down = self.table.leaving, self._down()
            for other in leaving.keys() - {node}:
                rows = (row for row in self.table.rows.values() if other in row.voters and row.awaits(node))
                if any(node not in down or not dispensable(row.voters, leaving, down) for row in rows):
                    return other
        return 0

    def leave(self, node: int, instead: int) -> bool:
        """Notes that ``instead`` takes the place of ``node`` in all groups. Returns whether this is chosen."""
        if self.table.leaving.get(node) == instead:
            return True
        self._once(NodeLeaving(node, instead).encode())
        return False

    def forgotten(self, node: int) -> bool:
        """Whether the groups have forgotten an earlier member with this id. If not, asks them to forget it."""
        if node not in self.table.leaving:
            return True
        self._once(NodeLeaving(node, None).encode())
        return False
