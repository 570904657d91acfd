"""Nodes of one cluster may have different options. No difference stops a node, or the cluster."""

from typing import Any

import pytest

import paxos
from paxos.errors import ValueTooLarge
from paxos.testing.cluster import MS, Cluster, SimReplica
from simulation.callback import Callback

pytestmark = pytest.mark.slow


class Sizes(paxos.StateMachine):
    """Keeps the size of each value. The result of a value is the number of values."""

    def __init__(self) -> None:
        self.sizes: list[int] = []

    def apply(self, instance: int, value: bytes) -> object:
        self.sizes.append(len(value))
        return len(self.sizes)


def propose(cluster: Cluster, replica: SimReplica, value: bytes, seconds: float = 2) -> object:
    """Proposes a value at a node, and returns its result."""
    results: list[object] = []
    replica.submit(Callback(results.append, results.append), value)
    assert cluster.run_until(lambda: bool(results), seconds), f"node {replica.id} has no answer"
    return results[0]


def bootstrapped(own: dict[int, dict[str, Any]], **options: Any) -> Cluster:
    """A cluster that has a leader. ``own`` contains the options of single nodes."""
    cluster = Cluster(lambda node, before: Sizes(), own=own, **({"segment_size": 1 << 20} | options))
    assert cluster.run_until(lambda: cluster.leader() is not None, 10)
    return cluster


def lead(cluster: Cluster, replica: SimReplica) -> None:
    """Makes a node the leader."""
    for other in cluster.replicas:
        if other is not replica and other.handle is not None:
            other.handle.group(0).allow_leading(False)
    assert cluster.run_until(lambda: cluster.leader() is replica, 10)


@pytest.mark.parametrize("leader", [1, 3])
def test_max_value_limits_only_what_a_node_proposes_itself(leader: int) -> None:
    """Node 3 has lower limits than the others, as in the middle of a rolling change."""
    low = {"max_value": 100, "batch_bytes": 100, "max_pending_bytes": 1000, "segment_size": 1 << 16, "least_segment": 0}
    cluster = bootstrapped({3: low}, max_value=3_000_000)
    lead(cluster, cluster.replicas[leader - 1])
    large = bytes(2_000_000)
    for at in cluster.replicas[:2]:
        assert isinstance(propose(cluster, at, large), int)
    assert isinstance(propose(cluster, cluster.replicas[2], b"small"), int)
    with pytest.raises(ValueTooLarge):
        propose(cluster, cluster.replicas[2], large)
    assert cluster.run_until(cluster.level, 5), "node 3 has learned the large values"
    cluster.crash(cluster.replicas[2])
    assert cluster.replicas[2].start(), "node 3 reads the large values in its own log"
    assert cluster.run_until(cluster.level, 5)
    cluster.close()


def test_short_segments_hold_the_largest_values_of_other_nodes() -> None:
    """Nodes 2 and 3 would otherwise learn no more values, and the cluster would stop for good."""
    cluster = bootstrapped({1: {"max_value": 3_000_000}}, max_value=60_000, batch_bytes=60_000, segment_size=1 << 17)
    lead(cluster, cluster.replicas[0])
    assert propose(cluster, cluster.replicas[0], bytes(2_000_000)) == 1
    assert cluster.run_until(cluster.level, 5)
    for replica in cluster.replicas:
        cluster.crash(replica)
        assert replica.start(), f"node {replica.id} reads the value in its own log"
    assert cluster.run_until(cluster.level, 10)
    cluster.close()


def beat(milliseconds: int) -> dict[str, Any]:
    """The options for a time between heartbeats, and a fitting election timeout."""
    shortest = 3 * milliseconds * MS
    return {"heartbeat_ns": milliseconds * MS, "election_min_ns": shortest, "election_max_ns": 2 * shortest}


@pytest.mark.parametrize("nodes", [3, 5])
def test_nodes_wait_longer_for_a_leader_with_rare_heartbeats(nodes: int) -> None:
    """Node 1 is preferred as the leader. The others would elect another one after 0.3 s, and hand back to node 1."""
    cluster = bootstrapped({1: beat(1000) | {"priority": 5}}, nodes=nodes, **beat(100))
    assert cluster.run_until(lambda: cluster.leader() is cluster.replicas[0], 60)
    before = cluster.leaders.copy()
    cluster.run(60)
    assert cluster.leaders == before, "no other node has taken over"
    cluster.crash(cluster.replicas[0])
    assert cluster.run_until(lambda: cluster.leader() not in (None, cluster.replicas[0]), 2), "the failover is quick"
    cluster.close()
