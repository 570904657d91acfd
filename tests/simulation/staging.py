"""A staging cluster: a majority of copies that runs on, changes its members, and gets ahead of the real cluster (rule 30).

Its table still names the real nodes that were not copied, so its nodes dial them. One of these is cut off from its own cluster
meanwhile. The checker fails the run if a real node takes a value or a checkpoint of the copies, and this module if it takes their
members. A third of the runs with spare nodes have such a cluster.
"""

import random
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from paxos.errors import ConfigError, PaxosError
from paxos.group.members.member_table import LEARNER, OBSERVER, VOTER, MemberRow, MembershipTable
from paxos.testing.cluster import MS, SECOND, SimReplica, Violation
from paxos.testing.faults import Faults
from simulation.callback import Callback

__all__ = ["Staging"]

STEP_NS: Final = 100 * MS
#: The addresses that only the copies store begin with this word.
HOST: Final = "staging"
#: The copies make no further changes while they are so many instances ahead.
AHEAD_INSTANCES: Final = 200


def _table(replica: SimReplica) -> MembershipTable:
    data = b"" if replica.handle is None else replica.handle.group(0).membership()
    return MembershipTable.decode(data) if data else MembershipTable()


class Staging:
    """Drives the copies of one run, until its faults end. The copies then keep running."""

    def __init__(self, seed: int, faults: Faults) -> None:
        self._dice = random.Random(f"staging {seed}")
        self._active = self._dice.random() < 1 / 3
        self._faults = faults
        self._cluster = faults.cluster
        self._copied: list[int] = []
        self._new = 0  # the id of the node that the copies add
        self._victim: SimReplica | None = None  # a real voter that was not copied
        self._isolated_until = 0

    def begin(self) -> None:
        if self._active:
            self._cluster.world.call_at(self._cluster.now + self._dice.randint(1, 20) * STEP_NS, self._step)

    def _step(self) -> None:
        cluster = self._cluster
        for replica in cluster.replicas:
            if any(row.address.startswith(HOST) for row in _table(replica).rows):
                raise Violation(f"node {replica.id} has taken members that only copies have chosen (rule 30)")
        cluster.world.call_at(cluster.now + STEP_NS, self._step)
        if self._faults.over or not self._faults.log:  # a run without faults stays so
            return
        copies = [copy for copy in cluster.copies.values() if copy.up]
        if not copies:  # the fault "clone" ends all copies
            self._copy_a_majority()
        for copy in copies:
            if copy.status().role == "leader" and self._new:
                self._get_ahead(copy)
        if self._victim is not None:
            self._isolate(self._victim)

    def _copy_a_majority(self) -> None:
        cluster, dice = self._cluster, self._dice
        if (leader := cluster.leader()) is None:
            return
        table = _table(leader)
        voters = dice.sample(sorted(table.voters), len(table.voters))
        absent = [replica.id for replica in cluster.replicas if table.find(replica.id) is None]
        self._copied, others = voters[: len(voters) // 2 + 1], voters[len(voters) // 2 + 1 :]
        if not others or not absent or not cluster.clone(self._copied, together=True):
            return
        self._faults.hits["staging"] += 1
        self._new = dice.choice(absent)
        machines = {node: cluster.nodes + node - 1 for node in (*self._copied, self._new)}
        new = cluster.copies.setdefault(machines[self._new], SimReplica(cluster, machines[self._new]))
        cluster.wipe(new)
        for machine in machines.values():
            cluster.world.addresses(machine, machines, members=False)
        new.start()
        if self._victim is None and not self._isolated_until:
            self._victim = cluster.replicas[others[0] - 1]
            self._isolated_until = cluster.now + dice.choice([3, 15, 15]) * SECOND

    def _get_ahead(self, leader: SimReplica) -> None:
        """Adds the new node. Then gives and takes its vote, because each such change fills many instances."""
        assert leader.handle is not None
        assert leader.group is not None
        table = _table(leader)
        if leader.status().chosen > self._cluster.world.chosen + AHEAD_INSTANCES:
            self._faults.hits["staging is ahead"] += 1
            with suppress(PaxosError):
                leader.group.checkpoint(Callback())
            return
        address, rows = f"{HOST}{self._new}:7101", list(table.rows)
        if (row := table.find(self._new)) is None:
            rows.append(MemberRow(self._new, LEARNER, address=address))
        elif row.inc_hi or row.inc_lo:
            rows[rows.index(row)] = replace(row, role=OBSERVER if row.role == VOTER else VOTER, address=address)
        else:
            return
        with suppress(ConfigError):  # the fault "clone" may have copied a cluster in which this node is the last voter
            leader.handle.group(0).change_members(replace(table, rows=tuple(rows)).change())

    def _isolate(self, victim: SimReplica) -> None:
        """Cuts a node off from the real nodes. Each step repeats this, because the end of any partition heals all."""
        cluster = self._cluster
        if cluster.now < self._isolated_until:
            cluster.cut([victim], [replica for replica in cluster.replicas if replica is not victim])
        else:
            self._victim = None
            cluster.world.heal()
