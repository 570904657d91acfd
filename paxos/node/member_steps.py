"""The steps by which the members of all groups follow those of the cluster. :mod:`paxos.members.group_members` has the rules."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Mapping
from typing import Final

from paxos.errors import PaxosError
from paxos.group.group import Group
from paxos.members.group_members import dispensable, followers, next_members, wanted_hosts, wanted_voters
from paxos.members.membership import VOTER, Table
from paxos.system.group_table import GroupRow, GroupTable
from paxos.system.records import NodeJoining, NodeLeaving, ReportVoters, SetHosts
from paxos.tasks.completion import NOBODY

__all__ = ["MemberSteps"]

#: Seconds until a record that was not chosen is proposed again.
ASK_AGAIN: Final = 2
#: The largest number of groups whose members a node changes in one second.
MOST: Final = 50
#: The largest number of groups whose members a node checks in one second.
MOST_CHECKED: Final = 500


class MemberSteps:
    """Changes the members of the ``running`` groups that this node leads, and tells the ``table`` about them.

    Use it on the applying thread, while the ``first`` group is not applying.
    """

    def __init__(self, first: Group, table: GroupTable, running: Mapping[int, Group]) -> None:
        self._first = first
        self._table = table
        self._running = running
        self._unfit: dict[int, None] = {}  # groups whose members may not be those that the cluster wants
        self._fitted: object = None  # the state of the cluster that all other groups fit
        self._asked: dict[tuple[bytes, ...], int] = {}  # the time at which records were last proposed
        self._questions = 0  # counts the questions for the members of groups
        self._expected = False  # whether the program has asked this node for a group

    def expect_groups(self) -> None:
        """Notes that the program asks for a group. May be called on any thread."""
        self._expected = True

    def find_members(self) -> None:
        """Asks for the members of the groups whose members on this node are out of date.

        The group itself cannot tell them if all members that this node knows were replaced: while this node was away, or
        before it got the group. Then only the table of groups names nodes that know the group.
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

        The groups ``active`` have had events. Returns the nodes that this node, as the master, must now remove from the cluster.
        """
        cluster, _ = self._first.members.read()
        state = (cluster.version, tuple(self._table.leaving.items()))
        self._unfit |= active if state == self._fitted else dict.fromkeys(self._running)
        self._unfit |= dict.fromkeys(self._table.joining)
        self._fitted = state
        changes, down = 0, self._down()
        rows, groups = self._table.rows, self._running
        # When this node becomes the master of another group, an event will say so. While a group applies, events wait.
        there = [id_ for id_ in self._unfit if id_ in rows and id_ in groups]
        self._unfit = {id_: None for id_ in there if groups[id_].leads() or groups[id_].applier.applying}
        for id_ in [id_ for id_ in self._unfit if groups[id_].leads()][:MOST_CHECKED]:
            if changes == MOST:
                break
            row, group = rows[id_], groups[id_]
            del self._unfit[id_]
            self._unfit[id_] = None  # the others come first the next time
            members, chosen = group.members.read()
            wanted = self._wanted(row, members, cluster)
            if wanted is None:
                changes += 1
                continue
            spare = dispensable(members.voters, self._table.leaving, down) if members.learners <= down else 0
            after = next_members(members, cluster, wanted, followers(cluster) if row.everywhere else (), spare)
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
        leaving = list(self._table.leaving.items()) if self._first.leads() else []
        return [node for node, instead in leaving if self._let_go(cluster, node, instead)]

    def _down(self) -> set[int]:
        """Returns the members to which this node has no connection."""
        return {node for node, up in self._first.engine.node.peers().items() if not up}

    def _announced(self, group: int, members: Table, after: Table) -> bool:
        """Whether the table of groups knows the learner that a change adds. If not, tells the table."""
        for node in after.learners - members.learners:
            if self._table.joining.get(group, {}).get(node) != members.version:
                self.propose_once(NodeJoining(group, members.version, node).encode())
                return False
        return True

    def _wanted(self, row: GroupRow, members: Table, cluster: Table) -> frozenset[int] | None:
        """Returns the voters that a group should have. None: first, the table must name a new host."""
        if row.everywhere:
            return wanted_voters(members, cluster, self._table.leaving)
        if cluster.voters - self._table.leaving.keys() >= (hosts := frozenset(row.hosts)):
            return hosts
        load = Counter(node for each in self._table.rows.values() for node in each.hosts)
        wanted = wanted_hosts(cluster, self._table.leaving, row.hosts, load, self._down())
        if wanted == hosts:
            return hosts
        self.propose_once(
            SetHosts(row.id, sorted(wanted)).encode()
        )  # the new host makes the group before it becomes a member
        return None

    def _let_go(self, cluster: Table, node: int, instead: int) -> bool:
        """Does the next step for a node that leaves. Returns whether the node may go, because no other group needs it."""
        successor = cluster.find(instead)
        if cluster.find(node) is None or (instead and successor is None):  # it has left, or it stays
            self.propose_once(NodeLeaving(node, None).encode())
        elif instead and not self.held(node) and successor is not None and successor.role == VOTER:
            self.propose_once(NodeLeaving(node, 0).encode())  # from now on the other groups are not asked again
        else:
            return not instead and not self.held(node)
        return False

    def propose_once(self, *records: bytes) -> None:
        """Proposes records in this order, but not again within some seconds."""
        now = self._first.engine.now()
        self._asked = {asked: at for asked, at in self._asked.items() if now - at < ASK_AGAIN * 10**9}
        if records not in self._asked:
            self._asked[records] = now
            with contextlib.suppress(PaxosError):  # the next call tries again
                for record in records:
                    self._first.proposals.submit_record(NOBODY, record, 5.0)

    def any(self) -> bool:
        """Whether the cluster has other groups, or a program has asked for one.

        A node reports its kinds only after this is true.
        """
        return self._expected or not self._table.unused

    def held(self, node: int) -> list[str]:
        """Returns the names of the groups in which a node votes, or may have got a vote."""
        rows, joining = self._table.rows.copy(), self._table.joining
        return [row.name for row in rows.values() if node in row.voters or node in joining.get(row.id, ())]

    def hold(self, node: int) -> bool:
        """Whether a node votes in other groups, or may get a vote there. If so, asks the groups to do without it."""
        if not self.any():
            return False
        if node in self._table.leaving.values() and node not in self._first.members.present().voters:
            # Nodes leave one at a time, but this node is to replace the one that is leaving. Each would wait for the other.
            return bool(self.held(node))
        if other := self._waiting_for(node):
            # The records go together, so that a request to remove the other node cannot take the turn between them.
            self.propose_once(NodeLeaving(other, None).encode(), NodeLeaving(node, 0).encode())
            return True
        return not self.leave(node, 0) or bool(self.held(node))

    def _waiting_for(self, node: int) -> int:
        """Returns the leaving node that a group keeps until ``node`` votes there, or 0."""
        if node in self._first.members.present().voters:
            leaving, down = self._table.leaving, self._down()
            for other in leaving.keys() - {node}:
                rows = (row for row in self._table.rows.values() if other in row.voters and row.awaits(node))
                if any(node not in down or not dispensable(row.voters, leaving, down) for row in rows):
                    return other
        return 0

    def leave(self, node: int, instead: int) -> bool:
        """Notes that ``instead`` takes the place of ``node`` in all groups. Returns whether this is chosen."""
        if self._table.leaving.get(node) == instead:
            return True
        self.propose_once(NodeLeaving(node, instead).encode())
        return False

    def forgotten(self, node: int) -> bool:
        """Whether the groups have forgotten an earlier member with this id. If not, asks them to forget it."""
        if node not in self._table.leaving:
            return True
        self.propose_once(NodeLeaving(node, None).encode())
        return False
