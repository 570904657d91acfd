"""Leases in the simulation: random runs use them, and read under them."""

import random
from collections import Counter
from contextlib import closing

import pytest

from calls import Call, leader_of
from paxos.group.leader_calls import set_lease
from paxos.group.members.leadership import LEASE_SHARED
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica
from paxos.testing.faults import KINDS, draw
from simulation.callback import Callback
from simulation.leases import DRIFT_PPM, Leases, lease_of
from simulation.runner import Plan, run, schedule_of
from simulation.workload import Registers

pytestmark = pytest.mark.slow


def leased(cluster: Cluster, seconds: float = 2.0) -> None:
    """Gives the leader a lease."""
    leader = leader_of(cluster)
    assert leader.group is not None
    set_lease(leader.group, seconds, Callback())
    assert cluster.run_until(lambda: leader.handle is not None and leader.handle.group(0).lease() >= 0, 5)


def test_a_third_of_all_runs_use_leases_with_allowed_clock_drift() -> None:
    lives = {seed: lease for seed in range(400) if (lease := lease_of(seed)) is not None}
    assert 100 < len(lives) < 180
    drifts = [ppm for lease in lives.values() for ppm in lease.drifts(5)]
    assert max(drifts) == DRIFT_PPM == -min(drifts)
    kinds = Counter(fault.kind for seed in lives for fault in schedule_of(Plan(nodes=5), seed))
    assert "jump" not in kinds
    assert set(kinds) == set(KINDS) - {"jump"}
    assert any(
        fault.kind == "jump" for seed in range(400) if seed not in lives for fault in schedule_of(Plan(nodes=5), seed)
    )


@pytest.mark.long
def test_runs_with_leases_read_under_them_without_violations() -> None:
    seed = next(seed for seed in range(7_000_000, 7_000_100) if lease_of(seed) is not None)
    total: Counter[str] = Counter()
    for number in range(seed, seed + 12):
        outcome = run(Plan(seconds=5), number)
        assert outcome.violation is None, (number, outcome.violation)
        total.update(outcome.operations)
        total["leased"] += outcome.world["leased"]
        total["transfer"] += outcome.faults["transfer"]
    assert total["lengths of leases chosen"]
    assert total["leased"]
    assert total["transfer"]


def test_transfer_faults_do_not_change_the_rest_of_a_schedule() -> None:
    for seed in range(50):
        old = draw(random.Random(seed), 3, 30 * SECOND, [kind for kind in KINDS if kind != "transfer"], 300 * MS)
        new = draw(random.Random(seed), 3, 30 * SECOND, KINDS, 300 * MS)
        assert [fault for fault in new if fault.kind != "transfer"] == old
        assert new == sorted(new, key=lambda fault: fault.at)


def test_a_read_under_a_lease_sends_nothing_until_the_lease_ends() -> None:
    with closing(Cluster(lambda node, before: Registers(), seed=1)) as cluster:
        leased(cluster)
        leader = leader_of(cluster)
        write = Call(leader, b"set:k:1:")
        assert cluster.run_until(write.done, 5)
        rounds = leader.status().read_rounds

        class Read:
            result: object = None

            def done(self) -> bool:
                return self.result is not None

            def set_result(self, result: object, /) -> None:
                self.result = result

            def set_exception(self, error: BaseException, /) -> None:
                raise error

        for _ in range(20):
            read = Read()
            leader.read(read, b"k", consistency="lease")
            assert read.done(), "at once"
            assert read.result == (write.result[0], b"1")  # type: ignore[index]
            cluster.run(0.05)
        assert leader.status().read_rounds == rounds
        # After it is cut off, the leader answers reads only until its lease ends. Later reads wait for the next leader.
        others = [replica for replica in cluster.replicas if replica is not leader]
        cluster.cut([leader], others)
        cluster.run(0.5)
        read = Read()
        leader.read(read, b"k", consistency="lease")
        assert read.done()
        cluster.run(0.7)
        assert leader.handle is not None
        assert leader.handle.group(0).lease() == -1

        def successor() -> SimReplica | None:
            return next(
                (o for o in others if o.group and o.group.leadership.settled and o.group.leadership.leader_id == o.id),
                None,
            )

        assert cluster.run_until(lambda: successor() is not None, 5)
        second = Call(successor() or leader, b"set:k:2:")
        assert cluster.run_until(second.done, 5)
        read = Read()
        leader.read(read, b"k", consistency="lease", timeout=20.0)
        cluster.run(1.0)
        assert not read.done()
        cluster.world.heal()
        assert cluster.run_until(read.done, 10)
        assert read.result[1] == b"2"  # type: ignore[index]


def test_the_first_lease_length_is_set_after_the_first_election() -> None:
    with closing(Cluster(lambda node, before: Registers(), seed=2)) as cluster:
        lease = Leases(random.Random(0))
        lease.begin(cluster, 3.0)
        cluster.run(3.0)
        assert lease.chosen
        assert leader_of(cluster).status().lease_ns & ~LEASE_SHARED in [
            int(length * SECOND) for length in lease.lengths
        ]
