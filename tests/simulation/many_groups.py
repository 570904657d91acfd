"""Many groups in simulated clusters. A part of the seeds has 2 to 20 groups besides the first one.

The groups are made and dropped during the run, and a new group may get the name of a dropped one. Some groups are on a
part of the nodes only. Each group has its own clients. Some groups have so few that they sleep most of the time.

This module has its own random generator, so that it does not change the runs of seeds without groups.
"""

import random
from collections import Counter
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from paxos.config import Tuning
from paxos.errors import PaxosError, Refused
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.group_table import GroupRow
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica, Violation
from paxos.testing.faults import Faults
from simulation.callback import Callback
from simulation.key_clients import KeyClient, check_tables
from simulation.member_changes import REQUEST_SECONDS
from simulation.sites import round_trips
from simulation.workload import LARGEST_BURST, Probe, Workload

__all__ = ["KIND", "Majorities", "ManyGroups", "groups_of"]

#: The only kind of groups in campaigns.
KIND: Final = "registers"
#: Limits in simulated seconds after the last fault. ANSWERED_WITHIN_SECONDS: each node must get a value chosen in each of its
#: groups. LEVEL_WITHIN_SECONDS: then, all nodes must have the same values and their votes. SERVED_WITHIN_SECONDS: when all is
#: calm, a node must answer a call, even if the group sleeps, or if its leadership is just moving to another node.
ANSWERED_WITHIN_SECONDS: Final = 10
LEVEL_WITHIN_SECONDS: Final = 30
#: The members of the groups must follow those of the cluster within this many simulated seconds.
FITTING_WITHIN_SECONDS: Final = 60
SERVED_WITHIN_SECONDS: Final = 0.5


def groups_of(seed: int) -> int:
    """The number of groups of a seed besides the first one, if the seed decides it."""
    dice = random.Random(f"groups {seed}")
    return dice.choice([2, 3, 5, 10, 20]) if dice.random() < 0.3 else 0


class Majorities:
    """Keeps faults from destroying the logs of a majority of any group. ``changing``: the members of the cluster change."""

    def __init__(self, cluster: Cluster, faults: Faults, *, changing: bool) -> None:
        self.changing = changing
        self.cluster = cluster
        self.faults = faults
        self.asked: list[tuple[int, ...]] = []  # the voters of the newest groups that are not on all nodes
        self.no_rot_until = 0  # until then, a group may come whose members include a log that is lost
        faults.limit_rot(self._may_rot)

    def allows_new_group(self) -> bool:
        """Whether a majority of a new group would have their logs. An earlier request may remove a healthy voter first."""
        if not self.changing or (newest := self.cluster.newest()) is None:
            return True
        gone = {"{:016x}{:016x}".format(*incarnation) for incarnation in self.faults.rotten.values()}
        voters = [member for member in newest.groups.first.members.now.members if member.role == "voter"]
        lost = sum(member.incarnation in gone for member in voters)
        return not lost or 2 * lost < len(voters) - 1

    def note_new_group(self, voters: tuple[int, ...] | None) -> None:
        """Call this before a node is asked to make a group."""
        if voters is not None:
            self.asked = [*self.asked[-9:], voters]
        if self.faults.rotten:
            self.no_rot_until = self.cluster.now + 3 * SECOND

    def _may_rot(self, replica: SimReplica) -> bool:
        """Whether this node may lose its log now. Afterwards, a majority of each group must still have theirs."""
        lost = {*self.faults.rotten, replica.id}
        sets = [*self.asked, *(row.voters for row in self.cluster.rows().values())]
        if (newest := self.cluster.newest()) is not None:  # the voters after the next node has left
            sets.append(tuple(set(newest.groups.first.members.now.voters) - newest.groups.table.leaving.keys()))
        # A change of the members may bring any node into any group, even a node that has not noticed its corruption yet.
        if self.changing and any(2 * len(lost) >= len(voters) for voters in sets):
            return False
        # The table of groups lags. If most voters of a group are down, no running node may know that the group has shrunk.
        up = {each.id for each in self.cluster.replicas if each.up}
        if self.changing and any(
            2 * len(up.intersection(row.voters)) <= len(row.voters) for row in self.cluster.rows().values()
        ):
            return False
        return (
            self.cluster.now >= self.no_rot_until
            and all(2 * len(lost.intersection(voters)) < len(voters) for voters in sets)
            and all(self._survives(side, lost) for each in self.cluster.replicas for side in each.sides.values())
        )

    def _survives(self, side: GroupRuntime, lost: Collection[int]) -> bool:
        """Whether a majority of a group still have their logs. While voters are replaced, the table of groups does not say
        who they are."""
        voters = [member for member in side.members.now.members if member.role == "voter"]
        here = [
            member
            for member in voters
            if member.node_id not in lost
            and member.incarnation == "{:016x}{:016x}".format(*self.cluster.world.incarnation(member.node_id - 1))
        ]
        return 2 * len(here) > len(voters) or not voters


def least_window(cluster: Cluster, replicas: Sequence[SimReplica]) -> int:
    """The smallest number of instances that a leader may have in flight."""
    return min(
        int((cluster.options | cluster.own.get(each.id, {})).get("window", Tuning().window)) for each in replicas
    )


class ManyGroups:
    """Makes and drops groups during one simulated run, and runs their clients. ``hits`` counts what happened."""

    def __init__(
        self,
        seed: int,
        cluster: Cluster,
        faults: Faults,
        *,
        count: int,
        machines: int,
        leased: bool = False,
        changing: bool = False,
    ) -> None:
        self.dice = random.Random(f"many groups {seed}")
        self.cluster = cluster
        self.faults = faults
        self.count = count
        self.machines = machines
        self.leased = leased  # whether clients read under leases
        self.hits: Counter[str] = Counter()
        self.gap = self.dice.choice([300, 1000, 5000]) * MS
        self.rate = self.dice.choice([1.0, 10.0, 50.0]) / count  # operations of a busy group per second
        self.loads: dict[int, Workload] = {}  # by the id of the group
        self.end = 0
        self.spread = self.dice.choice([0.0, 0.5])  # the share of groups that are not on all nodes
        self.majorities = Majorities(cluster, faults, changing=changing)

    def begin(self, seconds: float) -> None:
        """Makes the groups as soon as there is a leader. Drops some of them and makes new ones, until the faults end."""
        self.end = self.cluster.now + int(seconds * SECOND)
        self.cluster.world.call_at(self.cluster.now + 200 * MS, self._make_or_drop)

    def _make_or_drop(self) -> None:
        self._update_clients()
        if self.cluster.now >= self.end or self.faults.over:
            return
        rows = self.cluster.rows()
        up = [replica for replica in self.cluster.replicas if replica.up]
        wait = 50 * MS
        if up and len(rows) < self.count:
            free = sorted({f"g{number}" for number in range(self.count)} - {row.name for row in rows.values()})
            self._make(self.dice.choice(up), self.dice.choice(free))
        elif up:
            self._drop(self.dice.choice(up), self.dice.choice(sorted(rows.values(), key=lambda row: row.id)))
            wait = int(self.dice.expovariate(1 / self.gap)) + MS
        self.cluster.world.call_at(self.cluster.now + wait, self._make_or_drop)

    def _make(self, replica: SimReplica, name: str) -> None:
        voters = None
        assert replica.group is not None
        members = sorted(set(replica.group.members.now.voters).difference(self.faults.rotten))
        may_be_small = not (self.majorities.changing and self.faults.rotten)  # a corrupt node may join a small group
        if self.dice.random() < self.spread and len(members) > 1 and may_be_small:
            voters = tuple(self.dice.sample(members, min(len(members), self.dice.choice([2, 3, 3]))))
        if not self.majorities.allows_new_group():
            return
        self.majorities.note_new_group(voters)
        try:
            replica.runtime.cluster.create_group(Callback(partial(self._hit, "made")), name, KIND, voters, 2.0)
        except PaxosError:
            self.hits["refused"] += 1

    def _drop(self, replica: SimReplica, row: GroupRow) -> None:
        try:
            replica.runtime.cluster.drop_group(Callback(partial(self._hit, "dropped")), row.name, 2.0)
        except PaxosError:
            self.hits["refused"] += 1

    def _hit(self, what: str, result: object) -> None:
        self.hits[what] += 1

    def _update_clients(self) -> None:
        """Starts the clients of new groups, and stops those of dropped groups."""
        rows = self.cluster.rows()
        for id_ in rows:
            if id_ not in self.loads:
                self.loads[id_] = self._load(id_)
        for id_, load in self.loads.items():
            if id_ not in rows:
                load.stop()

    def _load(self, group: int) -> Workload:
        dice = random.Random(self.dice.getrandbits(64))
        idle = dice.random() < 0.3
        load = Workload(
            self.cluster,
            dice,
            clients=dice.choice([1, 2, 3]),
            keys=dice.choice([1, 3]),
            rate=0.1 if idle else self.rate,
            machines=self.machines,
            group=group,
        )
        if self.leased:
            load.use_leases(random.Random(f"leases {group} {load.mean}"))
        if not idle and dice.random() < 0.3:
            load.clients.append(KeyClient(load, 1, dice))
        load.start()
        return load

    def process_ended(self, replica: SimReplica) -> None:
        """Tells all clients that the process of this node has ended."""
        for load in self.loads.values():
            load.process_ended(replica)

    # -- after the last fault

    def follow(self) -> None:
        """Waits until the members of all groups have followed those of the cluster, and no group misses a voter."""

        def fitting() -> bool:
            newest = self.cluster.newest()
            if newest is None or newest.groups.table.leaving or (members := newest.groups.first.members.now).leaving:
                return False
            return all(
                set(row.voters) == {host.id for host in self._hosts(id_, self.cluster.replicas)}
                and (row.everywhere or len(row.members) <= len(row.voters) or row.voters == members.voters)
                for id_, row in newest.groups.table.rows.items()
            )

        self.cluster.run(REQUEST_SECONDS + 1)  # until then, the last requests may still change the members
        for _ in range(FITTING_WITHIN_SECONDS):
            if fitting():
                return
            self.cluster.run(1.0)
        newest = self.cluster.newest()
        assert newest is not None
        table = newest.groups.table
        raise Violation(
            f"the groups have not followed the members within {FITTING_WITHIN_SECONDS} s: node {newest.id} knows the members "
            f"{newest.group and newest.group.members.now.ids}, of which {table.leaving} leave, and the voters "
            f"{ ({id_: row.voters for id_, row in table.rows.items()}) }"
        )

    def peace(self, replicas: Sequence[SimReplica]) -> None:
        """Checks that all groups work on these nodes. They have applied the same instances of the first group."""
        self._update_clients()
        rows = dict(self.cluster.rows())
        for replica in replicas:
            if replica.groups.table.rows != rows:
                raise Violation(f"node {replica.id} has another table of groups: {replica.groups.table.rows}, {rows}")
        probes = [Probe(self.loads[id_], replica) for id_ in rows for replica in self._hosts(id_, replicas)]

        def silent() -> list[Probe]:
            # The last drop may be chosen only now.
            return [p for p in probes if not p.answered and p.workload.group in self.cluster.rows()]

        def settled(group: int) -> bool:
            hosts = self._hosts(group, replicas)
            return self.cluster.level(hosts, group) and all(host.status(group).votes for host in hosts)

        # A probe may wait behind all bursts of its group, because a leader proposes forwarded bytes also after their
        # callers have left. Each value may fill an instance, and each window takes a round trip.
        ahead = max([LARGEST_BURST, *(load.burst_values for load in self.loads.values())])
        within = ANSWERED_WITHIN_SECONDS + round_trips(self.cluster, ahead / least_window(self.cluster, replicas))
        if not self.cluster.run_until(lambda: not silent(), within):
            group, node = silent()[0].workload.group, silent()[0].replica.id
            raise Violation(
                f"no proposal of node {node} in group {group} was answered within {within:g} s after the last fault: "
                f"{self._states(group, replicas)}"
            )
        for load in self.loads.values():
            load.stop()
        for id_ in rows:
            if not self.cluster.run_until(lambda: id_ not in self.cluster.rows() or settled(id_), LEVEL_WITHIN_SECONDS):  # noqa: B023
                raise Violation(
                    f"the nodes have not caught up in group {id_}, or have no vote there, {LEVEL_WITHIN_SECONDS} s after "
                    f"the last fault: {self._states(id_, replicas)}"
                )
        for load in self.loads.values():
            load.finish()

    def _hosts(self, group: int, replicas: Sequence[SimReplica]) -> list[SimReplica]:
        """Those of the nodes that must vote in a group."""
        row = self.cluster.rows().get(group)
        newest = self.cluster.newest()
        if row is None or newest is None or newest.group is None:
            return []
        voters = newest.group.members.now.voters if row.everywhere else row.hosts
        return [replica for replica in replicas if replica.id in voters]

    def serve(self, replicas: Sequence[SimReplica]) -> None:
        """Checks that each group answers proposals while all is calm, even if it sleeps."""
        for id_ in sorted(self.cluster.rows().keys() & self.loads.keys()):  # without a group that was made only now
            replica = self.dice.choice(self._hosts(id_, replicas))
            call = Callback(failed=partial(self._refused, id_, replica))
            try:
                replica.submit(call, self.loads[id_].probe_value(), group=id_)
            except Refused as error:
                self._refused(id_, replica, error)
            begun = self.cluster.now
            if not self.cluster.run_until(call.done, SERVED_WITHIN_SECONDS + round_trips(self.cluster, 8)):
                self.cluster.run_until(call.done, ANSWERED_WITHIN_SECONDS)
                took = (self.cluster.now - begun) / MS
                raise Violation(
                    f"while all was calm, a proposal at node {replica.id} in group {id_} took {took:.0f} ms: "
                    f"{self._states(id_, replicas)}"
                )

    def _refused(self, group: int, replica: SimReplica, error: PaxosError) -> None:
        raise Violation(f"a proposal at node {replica.id} in group {group} was refused while all was calm: {error!r}")

    def check(self, replicas: Sequence[SimReplica]) -> None:
        """Checks all answers of all groups, also of dropped ones."""
        for load in self.loads.values():
            load.check()
        for id_ in list(self.cluster.rows()):
            # Parts of a large value may still be on their way.
            self.cluster.run_until(partial(self.cluster.level, self._hosts(id_, replicas), id_), LEVEL_WITHIN_SECONDS)
            check_tables(self._hosts(id_, replicas), id_)

    def _states(self, group: int, replicas: Sequence[SimReplica]) -> str:
        texts = []
        for replica in replicas:
            side = replica.side(group)
            if side is None:
                texts.append(f"node {replica.id} does not run it")
                continue
            status = replica.status(group)
            texts.append(
                f"node {replica.id}: {status.role}, leader {status.leader_id}, chosen {status.chosen}, applied "
                f"{side.applied}, votes {status.votes}"
            )
        return "; ".join(texts)
