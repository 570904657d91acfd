"""Small disks, in the simulation: checkpoints free old log before the disks are full, or as soon as they are."""

from collections.abc import Iterator

import pytest

from calls import Call, leader_of
from paxos.errors import DiskFull
from paxos.testing.cluster import Cluster
from simulated_disk import work
from simulation.workload import Registers

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    made = Cluster(
        lambda node, before: Registers(),
        nodes=3,
        seed=5,
        segment_size=1 << 20,
        least_segment=0,
        max_value=1 << 13,
        batch_bytes=1 << 13,
        log_budget=1 << 30,
    )
    yield made
    made.close()


def test_a_cluster_on_small_disks_takes_writes_for_ever(cluster: Cluster) -> None:
    """The disks have 2 MiB each, and ``log_budget`` is 1 GiB."""
    leader_of(cluster)
    for replica in cluster.replicas:
        cluster.world.disk(replica.index, full=True, free_bytes=2 << 20)
    for number in range(1500):
        call = Call(cluster.replicas[number % 3], b"set:k:%d:%b" % (number, b"." * 4000))
        assert cluster.run_until(call.done, 5)
        assert call.error is None
    assert cluster.run_until(cluster.level, 5)


def test_a_leader_refuses_values_when_most_disks_are_full(cluster: Cluster) -> None:
    leader = leader_of(cluster)
    others = [each for each in cluster.replicas if each is not leader]
    for replica in others:
        cluster.world.disk(replica.index, full=True)

    def noticed() -> bool:
        cluster.run(0.05)  # faster writes may use up the log before a node has tried to make its next spare segment
        return all(replica.status().disk_full for replica in others)

    work(cluster, leader, noticed, size=100)
    assert cluster.leader() is leader
    cluster.run(0.2)
    with pytest.raises(DiskFull, match="too many nodes"):
        Call(leader, b"set:k:v:")
    for replica in others:
        cluster.world.disk(replica.index, full=False)
    assert cluster.run_until(lambda: not any(each.status().disk_full for each in others), 5)
    cluster.run(0.2)
    call = Call(leader, b"set:k:v:")
    assert cluster.run_until(call.done, 5)
    assert call.error is None


def test_a_full_log_keeps_room_for_the_records_that_free_it(cluster: Cluster) -> None:
    """Its disk has no room at all until the node is silent. Then there is room for a checkpoint, but for no segment."""
    leader = leader_of(cluster)
    full = next(each for each in cluster.replicas if each is not leader)
    cluster.world.disk(full.index, full=True)
    work(cluster, leader, lambda: full.status().chosen + 20 < leader.status().chosen)
    cluster.world.disk(full.index, full=True, free_bytes=40000)
    assert cluster.run_until(lambda: not full.status().disk_full, 100)
    assert cluster.run_until(cluster.level, 10)
