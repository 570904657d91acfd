"""Which node leads which groups, and in which order a node with a new disk gets its votes back."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from collections.abc import Iterable
from typing import Any

import pytest

from calls import leader_of
from campaign.callback import Callback
from campaign.workload import Registers
from paxos.testing.cluster import Cluster


def cluster_of(**options: Any) -> contextlib.closing[Cluster]:
    kinds = {"registers": lambda node, before: Registers()}
    return contextlib.closing(Cluster(kinds["registers"], kinds=kinds, **options))


def make(cluster: Cluster, count: int, *voters: int) -> list[int]:
    rows: list[Any] = []
    for number in range(count):
        leader_of(cluster).runtime.cluster.create_group(
            Callback(rows.append), f"{voters} {number}", "registers", voters or None, 10
        )
    assert cluster.run_until(lambda: len(rows) == count, 10)
    cluster.run(2)
    return [row.id for row in rows]


def led(cluster: Cluster, groups: Iterable[int]) -> Counter[int]:
    return Counter(leader.id for group in groups if (leader := cluster.leader(group)))


def test_groups_stay_at_the_node_with_the_highest_priority() -> None:
    with cluster_of(own={2: {"priority": 2}}) as cluster:
        groups = make(cluster, 6)
        cluster.run(3)
        before = len(cluster.leaders)
        cluster.run(30)
        assert (led(cluster, groups), len(cluster.leaders)) == ({2: 6}, before)


@pytest.mark.proof
def test_busy_groups_spread_and_then_stay() -> None:
    with cluster_of() as cluster:
        groups = make(cluster, 9)
        busy = [group for group in groups if cluster.leader(group) is cluster.replicas[0]]
        changes = []
        for _ in range(1200):
            for group in busy:
                cluster.replicas[0].submit(Callback(), b"set:k:v:", group=group)
            cluster.run(0.05)
            changes.append(len(cluster.leaders))
        assert (led(cluster, busy), led(cluster, groups)) == ({1: 1, 2: 1, 3: 1}, {1: 3, 2: 3, 3: 3})
        assert changes[800] == changes[-1]


def test_a_node_hands_over_all_groups_and_gets_none_for_a_minute() -> None:
    with cluster_of() as cluster:
        groups, leader, done = make(cluster, 6), leader_of(cluster), Callback()
        leader.runtime.balancer.transfer_all(done, 0, 10)
        assert cluster.run_until(done.done, 5)
        cluster.replicas[leader.id % 3].runtime.balancer.transfer_all(Callback(), 0, 10)
        cluster.run(50)
        assert len(led(cluster, [0, *groups])) == 1
        assert leader.id not in led(cluster, [0, *groups])
        cluster.run(30)
        assert led(cluster, groups) == {1: 2, 2: 2, 3: 2}


@pytest.mark.proof
def test_a_new_disk_gets_its_votes_in_endangered_groups_first_and_dead_groups_delay_nothing() -> None:
    with cluster_of(nodes=5) as cluster:
        make(cluster, 10, 1, 2)  # these lose their majority
        safe, endangered = make(cluster, 24), make(cluster, 4, 1, 2, 3)
        wiped = cluster.replicas[0]
        cluster.crash(wiped)
        cluster.world.wipe(wiped.index)
        assert wiped.start()

        def voting(groups: list[int]) -> int:
            return sum(wiped.side(group) is not None and wiped.status(group).votes for group in groups)

        assert cluster.run_until(lambda: voting(endangered) == 4, 20)
        assert voting(safe) < 12
        assert cluster.run_until(lambda: voting(safe) == 24, 20)


def test_groups_with_different_voters_come_to_rest() -> None:
    with cluster_of(nodes=4) as cluster:
        groups = [group for voters in itertools.combinations((1, 2, 3, 4), 2) for group in make(cluster, 2, *voters)]
        before = len(cluster.leaders)
        cluster.run(20)
        assert (set(led(cluster, groups).values()), len(cluster.leaders)) == ({3}, before)
