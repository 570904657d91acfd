"""Random changes of the membership in simulated clusters.

A change may add learners and observers, replace a node, or replace the set of voters by a different set. As soon as a
change is in force, the disks of removed nodes may be destroyed. Only runs with spare nodes (``Plan.spares``) have
membership changes. This module has its own random generator.

The module does not use the library's functions to change a table of members. So it can also ask for unusual changes.
For example, the old and the new voters have no node in common, a leader removes itself, or a new voter knows no
instances yet.
"""

import random
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from paxos.errors import PaxosError
from paxos.group.members.member_table import (
    FREE_ROW,
    HEAD,
    LEARNER,
    LEAVING,
    OBSERVER,
    VOTER,
    ChangeKind,
    MemberRow,
    MembershipChange,
    MembershipTable,
)
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica, Violation
from paxos.testing.faults import Faults
from simulation.callback import Callback
from simulation.rivals import Rivals
from simulation.staging import Staging

__all__ = ["REQUEST_SECONDS", "Moves", "Operator"]

#: All membership changes must be complete this many simulated seconds after the last fault.
SETTLED_WITHIN_SECONDS: Final = 30
#: The time limit of an operator's requests in seconds.
REQUEST_SECONDS: Final = 5.0


class Moves:
    """Makes random membership changes during one simulated run. ``hits`` counts them by kind."""

    def __init__(self, seed: int, cluster: Cluster, faults: Faults) -> None:
        self.dice = random.Random(seed * 2 + 5)
        self.cluster = cluster
        self.faults = faults
        self.hits: Counter[str] = Counter()
        self.gap = self.dice.choice([50, 300, 1000, 3000]) * MS
        self.destroys = self.dice.choice([0.0, 0.5, 1.0])
        self.been: set[int] = set()  # nodes that have become members after their disk was last wiped
        self.end = 0
        self.asked: list[MembershipTable] = []  # the most recently proposed tables; each of them may still be chosen
        self.rivals = Rivals(seed, faults, self._change_at)
        self.staging = Staging(seed, faults)
        if self.rivals.active:
            self.gap = min(self.gap, 300 * MS)
        faults.limit_rot(self._may_rot, changing_members=True)

    def begin(self, seconds: float) -> None:
        """Asks the leader for a membership change from time to time, until the faults end."""
        self.end = self.cluster.now + int(seconds * SECOND)
        self.cluster.world.call_at(self.cluster.now + 200 * MS, self._change_if_settled)
        self.staging.begin()
        self._follow_alarms()

    def _follow_alarms(self) -> None:
        """Restarts each node that knows no live member with a corrected ``cluster=``, as its alarm advises."""
        for replica in self.cluster.replicas:
            raised = [] if replica.group is None else replica.group.alarms.raised
            if any(alarm.cause == "no-live-member" and not alarm.ended for alarm in raised):
                present = [row.node for row in self._newest().rows if row.node]
                if replica.status().membership_version < self._newest().version:
                    self.hits["cluster= corrected"] += 1
                    self.cluster.world.configured = present
                    self.faults.reopen(replica)
        self.cluster.world.call_at(self.cluster.now + 500 * MS, self._follow_alarms)

    def _change_if_settled(self) -> None:
        leader = self.cluster.leader()
        if leader is not None and leader.handle is not None and not self.faults.over:
            self.rivals.change(leader)
        if self.cluster.now < self.end:
            wait = 1 + int(self.dice.expovariate(1 / self.gap))
            self.cluster.world.call_at(self.cluster.now + wait, self._change_if_settled)

    def _change_at(self, leader: SimReplica) -> None:
        if leader.handle is not None:
            table = MembershipTable.decode(leader.handle.group(0).membership())
            self.been |= {row.node for row in table.rows if row.node and (row.inc_hi or row.inc_lo)}
            # Ignore a leader with an outdated table. A node that is missing in this table may be a member again.
            if leader.status().chosen > table.in_force and table.version == self._newest().version:
                self._settled(table)
                self._change(leader, table)

    def _change(self, leader: SimReplica, table: MembershipTable) -> None:
        """Asks the leader for a random change."""
        rows = self._draw(table)
        if rows is not None and leader.handle is not None:
            self.asked = [*self.asked[-4:], replace(table, rows=tuple(rows))]
            leader.handle.group(0).change_members(self.asked[-1].change())

    # -- after a change is in force

    def _settled(self, table: MembershipTable) -> None:
        """Updates the configured list of nodes after a change of the membership, as an operator would.

        Also destroys the disks of some nodes that are no longer members.
        """
        present = [row.node for row in table.rows if row.node]
        self.cluster.world.configured = present
        for replica in self.cluster.replicas:
            if replica.id not in present and replica.id in self.been and self.dice.random() < self.destroys:
                self._destroy(replica)

    def _destroy(self, replica: SimReplica) -> None:
        self.hits["destroyed"] += 1
        self.been.discard(replica.id)
        self.faults.contradicted.discard(replica.id)
        self.faults.rotten.pop(replica.id, None)
        if replica.up:
            self.cluster.crash(replica)
        replica.error = None
        self.cluster.wipe(replica)
        self.cluster.world.call_at(self.cluster.now + 20 * MS, lambda: self.faults.revive(replica))

    def _restart(self, replica: SimReplica) -> None:
        """Restarts a node that was never a member, so that it gets the present list of nodes."""
        if replica.up and replica.id not in self.been:
            self.cluster.crash(replica)

    def _fresh(self, replica: SimReplica) -> bool:
        """Whether a node has not become a member since its disk was last wiped. Only such a node may be added."""
        if replica.id in self.been:
            return False
        if replica.handle is not None and replica.handle.group(0).status().replaced:
            self.been.add(replica.id)  # the node was added and removed since the last check
            return False
        return True

    # -- the changes

    def _here(self, row: MemberRow) -> bool:
        """Whether the incarnation in the row is the present incarnation of the node."""
        incarnation = (row.inc_hi, row.inc_lo)
        return incarnation != (0, 0) and self.cluster.world.incarnation(row.node - 1) == incarnation

    def _may_rot(self, replica: SimReplica) -> bool:
        """Whether this node may lose its log now.

        After the loss, a majority of the present voters must still have their logs. The same holds for each set of
        voters that may replace the present voters.
        """
        membership = self._membership()
        newest, before = MembershipTable.decode(membership), HEAD.unpack_from(membership)[-1]
        lost = {*self.faults.rotten, replica.id}
        tables = [newest, *self.asked]
        if any(row.node == replica.id and row.role == LEARNER for table in tables for row in table.rows):
            return False  # a learner may become a voter at any moment
        sets = [{row.node for i, row in enumerate(newest.rows) if before >> i & 1}, *(table.voters for table in tables)]
        return all(2 * len(voters & lost) < len(voters) for voters in sets if voters)

    def _sound(self, rows: Sequence[MemberRow]) -> bool:
        """Whether a majority of the proposed voters are present and still have their logs."""
        voters = [row for row in rows if row.node and row.role == VOTER]
        well = [row for row in voters if self._here(row) and row.node not in self.faults.rotten]
        return 2 * len(well) > len(voters)

    def _draw(self, table: MembershipTable) -> list[MemberRow] | None:
        dice = self.dice
        rows = list(table.rows)
        kind = dice.choice(["add", "add", "remove", "set", "set", "role", "replace", "address"])
        absent = [replica for replica in self.cluster.replicas if table.find(replica.id) is None]
        if kind == "add" or kind == "replace":
            fresh = [replica for replica in absent if self._fresh(replica)]
            voters = [row.node for row in rows if row.node and row.role == VOTER]
            if not fresh or (kind == "replace" and len(voters) < 2):
                return None
            new = dice.choice(fresh)
            instead = dice.choice(voters) if kind == "replace" else 0
            role = LEARNER if kind == "replace" else dice.choice([LEARNER, LEARNER, OBSERVER])
            row = MemberRow(new.id, role, instead=instead, address=f"node{new.id}:7101")
            vacant = next((i for i, place in enumerate(rows) if not place.node), None)
            if vacant is None:
                rows.append(row)
            else:
                rows[vacant] = row
            self._restart(new)
        else:
            present = [i for i, row in enumerate(rows) if row.node]
            if kind == "remove":
                self._remove(rows, dice.choice(present))
            elif kind == "set":
                for i in present:
                    self._set(rows, i, dice.random() < 0.6)
            elif kind == "role":
                i = dice.choice(present)
                self._set(rows, i, rows[i].role != VOTER)
            else:
                i = dice.choice(present)
                rows[i] = replace(rows[i], address=f"elsewhere{dice.randint(1, 9)}:7101")
        if not self._sound(rows):
            return None
        self.hits[kind] += 1
        return rows

    @staticmethod
    def _remove(rows: list[MemberRow], i: int) -> None:
        rows[i] = replace(rows[i], role=LEAVING, instead=0) if rows[i].role == VOTER else FREE_ROW

    def _set(self, rows: list[MemberRow], i: int, votes: bool) -> None:
        """Makes a member a voter, or takes its vote away.

        A member that loses its vote is removed, or becomes an observer or a learner.
        """
        row = rows[i]
        if votes:
            if row.role != VOTER and self._here(row):
                rows[i] = replace(row, role=VOTER, instead=0)
        elif self.dice.random() < 0.5:
            self._remove(rows, i)
        elif row.role == VOTER:
            rows[i] = replace(row, role=self.dice.choice([OBSERVER, LEARNER]))

    # -- after the last fault

    def _membership(self) -> bytes:
        """The newest membership that any running node knows, as the node encodes it."""
        handles = [replica.handle for replica in self.cluster.replicas if replica.handle is not None]
        newest = max(
            handles, key=lambda handle: (handle.group(0).status().membership_version, handle.group(0).status().chosen)
        )
        return newest.group(0).membership()

    def _newest(self) -> MembershipTable:
        return MembershipTable.decode(self._membership())

    def versions(self) -> int:
        """The number of membership changes that were chosen."""
        return self._newest().version if any(replica.up for replica in self.cluster.replicas) else 0

    def _comes(self, row: MemberRow) -> bool:
        """Whether the row contains the present incarnation of the node, or will soon contain it."""
        replica = self.cluster.replicas[row.node - 1]
        if replica.log_corruption is not None:
            return False  # it cannot read who the members are, so it waits for its operator
        return self._here(row) or row.node in self.faults.rotten or self._fresh(replica)

    def _unrest(self) -> list[int]:
        """The ids of the members whose removal, promotion or first start is not complete."""
        return [row.node for row in self._newest().rows if row.node and (
            row.role == LEAVING or ((row.role == LEARNER or not (row.inc_hi or row.inc_lo)) and self._comes(row)))]  # fmt: skip

    def peace(self) -> list[SimReplica]:
        """Waits until all changes of the membership are complete, and returns the members.

        Other nodes need not catch up.
        """
        self.cluster.run(5.0)  # in this time, the last proposed change is either chosen or lost
        if not self.cluster.run_until(lambda: not self._unrest(), SETTLED_WITHIN_SECONDS):
            raise Violation(
                f"membership changes of nodes {self._unrest()} are unfinished {SETTLED_WITHIN_SECONDS} s after the last "
                f"fault: {self._newest()}"
            )
        rows = {row.node: row for row in self._newest().rows if row.node}
        return [r for r in self.cluster.replicas if r.id in rows and self._comes(rows[r.id])]

    def voters(self) -> list[SimReplica]:
        """The members that have a vote."""
        voters = self._newest().voters
        return [replica for replica in self.cluster.replicas if replica.id in voters]


class Operator(Moves):
    """Changes the members as an operator does, with the methods of a node.

    Clusters with many groups need this: a node may leave only after all groups do without it.
    """

    def begin(self, seconds: float) -> None:
        super().begin(seconds)
        self.cluster.world.call_at(self.end + int(3 * REQUEST_SECONDS * SECOND), self._renew)

    def _renew(self) -> None:
        """Gives a new disk to each node that one request has removed and another one has added, as its alarm advises."""
        table, newest = self._newest(), self.cluster.newest()
        for replica in self.cluster.replicas:
            row = table.find(replica.id)
            # A replacement waits for its new node, and an upgrade waits for all members.
            awaited = newest is not None and (
                replica.id in newest.groups.table.leaving.values() or bool(newest.groups.first.agreed.versions.entries)
            )
            if (
                replica.up
                and awaited
                and row is not None
                and not self._here(row)
                and replica.runtime.cluster.own_membership.removed
            ):
                self.cluster.world.configured = [row.node for row in table.rows if row.node]
                self._destroy(replica)

    def _change(self, leader: SimReplica, table: MembershipTable) -> None:
        dice = self.dice
        voters = sorted(table.voters)
        fresh = [
            replica for replica in self.cluster.replicas if table.find(replica.id) is None and self._fresh(replica)
        ]
        kind = dice.choice([ChangeKind.ADD, ChangeKind.REMOVE, ChangeKind.REPLACE])
        # A cluster of three may lose a voter first. Its groups must then take the next node.
        if (kind is ChangeKind.REMOVE and len(voters) < 3) or (kind is not ChangeKind.REMOVE and not fresh):
            return
        gone = 0 if kind is ChangeKind.ADD else dice.choice(voters)
        left = [row for row in table.rows if row.node != gone]
        if not self._sound(left) or self.faults.rotten:
            return
        new = None if kind is ChangeKind.REMOVE else dice.choice(fresh)
        if new is not None:
            self._restart(new)
        self.asked = [*self.asked[-4:], replace(table, rows=tuple(left))]
        if kind is ChangeKind.REMOVE and dice.random() < 0.3:
            kind = ChangeKind.REMOVE_FORCED
        change = MembershipChange.checked(
            kind, gone if new is None else new.id, gone, "" if new is None else f"node{new.id}:7101"
        )
        if leader.group is not None:
            with suppress(PaxosError):
                leader.runtime.cluster.changes.request(
                    Callback(lambda members: self.hits.update([kind.name.lower()])), change, REQUEST_SECONDS
                )
