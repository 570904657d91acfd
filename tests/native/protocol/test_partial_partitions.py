"""Partial partitions: as long as one node reaches a majority, the cluster makes progress, and the leadership comes to
rest.

The first three partitions are those of OmniPaxos (EuroSys 2023, section 2). Every node proposes all the time, and the
partition lasts. All times are simulated, so each run gives the same ones.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import closing
from itertools import pairwise

import pytest

from marks import long_cases
from paxos.errors import PaxosError
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica
from simulation.workload import Registers

pytestmark = pytest.mark.slow

ELECTION_TIMEOUT = 300 * MS  # the default
Cut = Callable[[Cluster, SimReplica, list[SimReplica]], None]


class Call:
    """One proposal."""

    def __init__(self, run: Run, replica: SimReplica) -> None:
        self.run = run
        self.replica = replica
        self.settled = False

    def done(self) -> bool:
        return self.settled

    def set_result(self, result: object, /) -> None:
        self.settled = True
        self.run.answered.append((self.run.cluster.now, self.replica.id))

    def set_exception(self, error: BaseException, /) -> None:
        assert isinstance(error, PaxosError)
        self.settled = True


class Run:
    """A cluster with a leader, in which a value is proposed at each node every 20 ms."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.cluster = cluster = Cluster(lambda node, before: Registers(), nodes=nodes, seed=seed)
        assert cluster.run_until(
            lambda: all(r.group is not None and r.group.leadership.settled for r in cluster.replicas), 20
        )
        leader = cluster.leader()
        assert leader is not None
        self.leader = leader
        self.others = [replica for replica in cluster.replicas if replica is not leader]
        self.answered: list[tuple[int, int]] = []
        self.number = 0
        self.propose()
        cluster.run(1.0)

    def propose(self) -> None:
        for replica in self.cluster.replicas:
            self.number += 1
            call = Call(self, replica)
            try:
                replica.submit(call, b"set:k1:%d:" % self.number, 2.0)
            except PaxosError as error:
                call.set_exception(error)
        self.cluster.world.call_at(self.cluster.now + 20 * MS, self.propose)

    def elections(self) -> int:
        return sum(int(replica.status().elections) for replica in self.cluster.replicas)


def quorum_loss(cluster: Cluster, leader: SimReplica, others: list[SimReplica]) -> None:
    """All nodes reach one node, and no other."""
    everybody = [leader, *others[1:]]
    cluster.cut(everybody, everybody)


def constrained(cluster: Cluster, leader: SimReplica, others: list[SimReplica]) -> None:
    """As in quorum_loss, and the leader reaches no node at all."""
    quorum_loss(cluster, leader, others)
    cluster.cut([leader], others)


def chained(cluster: Cluster, leader: SimReplica, others: list[SimReplica]) -> None:
    """Each node reaches only its neighbours in a row, and the leader stands at one end."""
    row = [leader, *others]
    for i, replica in enumerate(row):
        cluster.cut([replica], row[i + 2 :])


def leader_is_not_heard(cluster: Cluster, leader: SimReplica, others: list[SimReplica]) -> None:
    """The links to a majority work in one direction: the leader hears these nodes, but they do not hear it."""
    cluster.cut([leader], others[: 1 + len(others) // 2], both=False)


def leader_does_not_hear(cluster: Cluster, leader: SimReplica, others: list[SimReplica]) -> None:
    """The links to a majority work in one direction: these nodes hear the leader, but it does not hear them."""
    cluster.cut(others[: 1 + len(others) // 2], [leader], both=False)


def one_link_out(cluster: Cluster, leader: SimReplica, others: list[SimReplica]) -> None:
    """One node does not hear the leader."""
    cluster.cut([leader], [others[0]], both=False)


def one_link_in(cluster: Cluster, leader: SimReplica, others: list[SimReplica]) -> None:
    """The leader does not hear one node."""
    cluster.cut([others[0]], [leader], both=False)


def one_link(cluster: Cluster, leader: SimReplica, others: list[SimReplica]) -> None:
    """The leader and one node do not hear each other. All other links work."""
    cluster.cut([leader], [others[0]])


CUTS = [
    quorum_loss,
    constrained,
    chained,
    leader_is_not_heard,
    leader_does_not_hear,
    one_link_out,
    one_link_in,
    one_link,
]


# With seed 15 and five nodes in a row, a leader loses its ballot to a candidate that it does not reach. If this leader
# stood again at once, both could take the ballot from each other for more than ten seconds.
@pytest.mark.parametrize("seed", [15, *long_cases(1, 2)])
@pytest.mark.parametrize("nodes", [5, *long_cases(3)])
@pytest.mark.parametrize("cut", CUTS, ids=lambda cut: str(cut.__name__))
def test_progress_resumes_within_four_election_timeouts_and_elections_stop(cut: Cut, nodes: int, seed: int) -> None:
    run = Run(nodes, seed)
    with closing(run.cluster) as cluster:
        begun = cluster.now
        cut(cluster, run.leader, run.others)
        cluster.run(5.0)
        elections = run.elections()
        cluster.run(7.0)
        first = next(at for at, _ in run.answered if at > begun + MS)
        assert first - begun <= 4 * ELECTION_TIMEOUT
        assert run.elections() == elections, "elections go on"
        late = [at for at, _ in run.answered if at > begun + 5 * SECOND]
        assert max(b - a for a, b in pairwise(late)) <= ELECTION_TIMEOUT


@pytest.mark.parametrize("lease", [0, 2 * SECOND])
def test_all_nodes_are_served_when_one_link_to_the_leader_fails(lease: int) -> None:
    """Rule 6: one of five nodes reaches a majority, but not the leader, which may hold a lease."""
    run = Run(5, 1)
    with closing(run.cluster) as cluster:
        assert run.leader.handle is not None
        run.leader.handle.group(0).set_lease(lease)
        cluster.run(1.0)
        one_link(cluster, run.leader, run.others)
        cluster.run(8.0)
        elections = run.elections()
        begun = cluster.now
        cluster.run(4.0)
        served = Counter(node for at, node in run.answered if at > begun)
        assert min(served[replica.id] for replica in cluster.replicas) >= 190, "of two hundred at each node"
        assert run.elections() == elections


@pytest.mark.parametrize("cut", [quorum_loss, chained], ids=lambda cut: str(cut.__name__))
def test_the_leadership_moves_to_the_node_that_reaches_all(cut: Cut) -> None:
    """Of three nodes in a row the middle one reaches both others. The leader hands over to it, so no further elections
    follow."""
    run = Run(3, 1)
    with closing(run.cluster) as cluster:
        before = run.elections()
        cut(cluster, run.leader, run.others)
        cluster.run(5.0)
        served = Counter(node for at, node in run.answered if at > cluster.now - 2 * SECOND)
        assert run.elections() == before + 1
        middle = cluster.leader()
        assert middle is not None
        assert middle is not run.leader
        assert min(served[replica.id] for replica in cluster.replicas) >= 90, "of a hundred at each node"
