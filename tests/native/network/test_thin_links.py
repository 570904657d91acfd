"""Simulated nodes with default timers on thin or long links: they send each byte once, and keep their leader."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from paxos.group.leader_calls import hand_over
from paxos.testing import Link
from paxos.testing.cluster import Cluster, quiet
from paxos.testing.simlinks import Links
from simulation.callback import Callback
from simulation.sites import MBIT
from simulation.traffic import Loop, Meter
from simulation.workload import Registers

pytestmark = pytest.mark.slow

type Sites = Callable[..., Cluster]
THIN = Link(round_trip=0.04, rate=2 * MBIT)
LARGE = 900_000


def registers(node: int, before: object) -> Registers:
    return Registers()


def lead(cluster: Cluster, group: int = 0) -> None:
    """Makes node 1 the leader of a group."""
    for _ in range(20):
        cluster.run(1)
        if (leader := cluster.leader(group)) is cluster.replicas[0]:
            return
        if leader is not None:
            hand_over(leader.groups.running[group], 1, Callback())
    pytest.fail("node 1 does not lead")


@pytest.fixture
def sites() -> Iterator[Sites]:
    def make(links: Links, **options: Any) -> Cluster:
        cluster = Cluster(
            registers, kinds={"registers": registers}, links=links, max_value=1 << 20, batch_bytes=1 << 20,
            segment_size=1 << 22, log_budget=1 << 28, log_hold=10_000, **options,
        )  # fmt: skip
        stack.enter_context(closing(cluster))
        lead(cluster)
        Loop(cluster.replicas[0], size=10).finish()
        return cluster

    with quiet(), ExitStack() as stack:
        yield make


@pytest.mark.parametrize(("node", "share"), [(1, 0.9), (2, 0.8)])
def test_a_full_link_carries_new_values(sites: Sites, node: int, share: float) -> None:
    cluster = sites(Link(round_trip=0.04, rate=10 * MBIT))
    meter = Meter(cluster)
    writes = Loop(cluster.replicas[node - 1], size=10_000, callers=32, seconds=4).finish()
    assert writes.written / meter.seconds / (10 * MBIT) >= share
    meter.check_bytes(writes.written)
    meter.check_elections()


def test_reads_go_on_during_a_burst_and_are_prompt_after_it(sites: Sites) -> None:
    cluster = sites(Link(round_trip=0.04, rate=5 * MBIT))
    meter = Meter(cluster)
    writes = Loop(cluster.replicas[0], size=50_000, callers=16, seconds=3)
    for reads in [Loop(replica, seconds=6, pause=0.2) for replica in cluster.replicas]:
        assert reads.finish().slowest() < 1
        assert reads.slowest(after=5) < 0.13
    meter.check_bytes(writes.finish().written)
    meter.check_elections()


@pytest.mark.parametrize(("node", "hops"), [(1, 1), (2, 2)])
def test_a_large_value_takes_its_time_on_the_wire(sites: Sites, node: int, hops: int) -> None:
    cluster = sites(THIN)
    meter = Meter(cluster)
    assert Loop(cluster.replicas[node - 1], size=LARGE).finish().slowest() < 1.2 * hops * LARGE / THIN.rate
    cluster.run(2)
    meter.check_bytes(LARGE)
    meter.check_elections()


@pytest.mark.parametrize("size", [10_000, LARGE])
def test_a_node_that_catches_up_gets_each_byte_once(sites: Sites, size: int) -> None:
    cluster = sites({(1, 3): THIN, (2, 3): THIN})
    first, _, third = cluster.replicas
    cluster.crash(third)
    needed = sum(Loop(first, size=size).finish().written for _ in range(2 * LARGE // size))
    meter = Meter(cluster)
    third.start()
    assert cluster.run_until(cluster.level, 1.3 * needed / THIN.rate)
    cluster.run(2)
    meter.check_bytes(needed)
    meter.check_elections()


@pytest.mark.parametrize("hangs", [False, True])
def test_nodes_600_ms_apart_replace_their_leader(sites: Sites, hangs: bool) -> None:
    cluster = sites(Link(round_trip=0.6, rate=10 * MBIT))
    first, second, third = cluster.replicas
    if hangs:
        cluster.cut([first], [second, third])
    else:
        cluster.crash(first)
    assert cluster.run_until(lambda: cluster.leader() in (second, third), 15)
    meter = Meter(cluster)
    Loop(second, size=10_000, callers=20).finish()
    cluster.world.heal()
    if hangs:
        cluster.crash(first)
    cluster.wipe(first)
    assert first.start()
    assert cluster.run_until(lambda: cluster.level() and cluster.votes(first), 30)
    meter.check_elections()


def test_a_node_behind_thin_links_does_not_set_the_pace(sites: Sites) -> None:
    cluster = sites({(1, 3): THIN, (2, 3): THIN})
    meter = Meter(cluster)
    reads = Loop(cluster.replicas[2], seconds=3, pause=0.1)
    writes = Loop(cluster.replicas[0], size=20_000, seconds=3, pause=0.02).finish()
    assert writes.slowest() < 0.005
    assert cluster.run_until(cluster.level, 1.3 * writes.written / THIN.rate - 3)
    reads.finish()
    cluster.run(2)
    meter.check_bytes(writes.written)
    meter.check_elections()


@pytest.mark.parametrize("nodes", [3, 5])
def test_a_new_leader_takes_over_a_large_accepted_value(sites: Sites, nodes: int) -> None:
    cluster = sites(THIN, nodes=nodes)
    first, *others = cluster.replicas
    logged, chosen = others[0].status().log_bytes, cluster.world.chosen
    first.submit(Callback(), value := b"set:k:v:".ljust(LARGE), 60)
    meter = Meter(cluster)
    while any(other.status().log_bytes < logged + LARGE // 2 for other in others):
        assert meter.seconds < 10
        cluster.run(0.005)
    assert cluster.world.chosen == chosen
    cluster.crash(first)
    ballots = cluster.world.ballots
    # The value travels to the candidate in the promises, and back in its proposal.
    assert cluster.run_until(lambda: cluster.leader() is not None, 2.5 * LARGE / THIN.rate)
    assert cluster.world.ballots - ballots < nodes
    assert any(value in values for values, _ in cluster.history)


def test_large_values_of_one_group_do_not_stop_another_group(sites: Sites) -> None:
    cluster = sites(THIN)
    first, second, _ = cluster.replicas
    first.runtime.cluster.create_group(Callback(), "small", "registers", None, 5)
    assert cluster.run_until(lambda: bool(cluster.rows()), 5)
    (group,) = cluster.rows()
    lead(cluster, group)
    meter = Meter(cluster)
    large = Loop(first, size=LARGE, callers=3)
    reads = Loop(second, seconds=10, pause=0.3, group=group)
    small = Loop(first, size=100, seconds=10, pause=0.3, group=group)
    assert reads.finish().slowest() < 1
    assert small.finish().slowest() < 0.5
    meter.check_bytes(large.finish().written)
    meter.check_elections()


def test_a_read_does_not_fetch_a_value_that_its_node_has_accepted(sites: Sites) -> None:
    cluster = sites(Link())
    first, second, _ = cluster.replicas
    meter = Meter(cluster)
    Loop(second, seconds=0.05)
    meter.check_bytes(Loop(first, size=100_000, seconds=0.05, pause=0.005).finish().written)


def test_copies_for_a_near_member_do_not_put_off_the_copy_for_a_far_one(sites: Sites) -> None:
    cluster = sites({(1, 3): Link(round_trip=0.2), (2, 3): Link(round_trip=0.2)})
    first, second, third = cluster.replicas
    cluster.crash(second)
    cluster.run(1)
    write = Loop(first, size=100)
    cluster.run(0.15)
    cluster.world.reset(third.index, first.index)  # the vote is on its way
    assert write.finish().slowest() < 4


def test_a_value_is_not_forwarded_again_while_it_travels_to_the_majority(sites: Sites) -> None:
    cluster = sites({(1, node): THIN for node in (3, 4, 5)}, nodes=5)
    meter = Meter(cluster)
    Loop(cluster.replicas[1], size=LARGE).finish()
    meter.check_bytes(LARGE)


@pytest.mark.parametrize("links", [THIN, {(1, 3): THIN, (2, 3): THIN}])
def test_a_hand_over_does_not_overtake_the_last_value(sites: Sites, links: Links) -> None:
    cluster = sites(links)
    first, _, third = cluster.replicas
    meter = Meter(cluster)
    Loop(first, size=100_000).finish()
    hand_over(first.groups.first, third.id, Callback())
    assert cluster.run_until(lambda: cluster.leader() is third, 2)
    meter.check_bytes(100_000)
    meter.check_elections()


def test_a_far_node_gets_back_in_step_under_unbroken_load(sites: Sites) -> None:
    far = Link(round_trip=0.1, rate=15 * MBIT)
    cluster = sites({(1, 3): far, (2, 3): far})
    first, _, third = cluster.replicas
    writes = Loop(first, size=2000, seconds=4, pause=0.001)
    cluster.run(0.3)
    cluster.world.reset(first.index, third.index)
    cluster.run(3.5)
    assert first.status().chosen - third.status().chosen < 40  # so many instances are on their way
    writes.finish()
    carried = cluster.carried()
    assert carried[1, 3] + carried[2, 3] < 1.1 * carried[1, 2]


@pytest.mark.parametrize("successor", [2, 3])
def test_a_value_on_its_way_to_the_leader_survives_a_hand_over(sites: Sites, successor: int) -> None:
    cluster = sites(THIN)
    cluster.run(2)
    write = Loop(cluster.replicas[1], size=LARGE)
    cluster.run(1)
    hand_over(cluster.replicas[0].runtime.first, successor, Callback())
    write.finish()
    assert cluster.leader() is cluster.replicas[successor - 1]


@pytest.mark.parametrize("at_leader", [True, False])
def test_the_first_burst_on_a_very_thin_link_deposes_no_sleeping_leader(sites: Sites, at_leader: bool) -> None:
    cluster = sites(Link(rate=40_000))
    cluster.replicas[0].runtime.cluster.create_group(Callback(), "sleepy", "registers", None, 5)
    cluster.run(8)
    (group,) = cluster.rows()
    meter = Meter(cluster)
    writer = next(replica for replica in cluster.replicas if (replica is cluster.leader(group)) == at_leader)
    meter.check_bytes(Loop(writer, size=400_000, group=group).finish().written)
    meter.check_elections()


def test_kept_values_do_not_overrun_the_log_on_a_full_disk() -> None:
    far = Link(round_trip=0.1, rate=100 * MBIT)
    cluster = Cluster(
        registers, links={(1, 3): far, (2, 3): far}, max_value=1 << 15, batch_bytes=1 << 15, segment_size=1 << 18,
        log_budget=1 << 28, log_hold=10_000,
    )  # fmt: skip
    with quiet(), closing(cluster):
        lead(cluster)
        first, _, third = cluster.replicas
        writes = Loop(first, size=2000, seconds=2, pause=0.001)
        cluster.run(0.5)
        cluster.world.reset(first.index, third.index)
        cluster.run(0.3)
        cluster.world.disk(third.index, full=True)
        writes.finish()
        assert third.status().disk_full
        assert third.status().chosen <= third.status().log_records
