"""Which node leads which groups, and in which order a node with a new disk gets its votes back."""

import contextlib
import itertools
import logging
import re
from collections import Counter
from collections.abc import Iterable
from typing import Any
from unittest.mock import Mock

import pytest

from banks import Bank
from calls import leader_of
from marks import long_cases, nightly
from paxos.group.leader_calls import hand_over
from paxos.node.cluster.leader_scores import LeaderScores
from paxos.node.status.overview import take_overview
from paxos.testing import Link, SimCluster
from paxos.testing.cluster import MS, Cluster
from simulation.callback import Callback
from simulation.workload import Registers

pytestmark = pytest.mark.slow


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


@pytest.mark.long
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


@pytest.mark.long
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


def triples(cluster: Cluster, *steps: tuple[int, int]) -> list[int]:
    """Makes groups with different voters. Each node votes in equally many, and the lowest voter leads."""
    nodes, rows = len(cluster.replicas), list[Any]()
    for at, step in itertools.product(range(nodes), steps):
        voters = sorted((at + each) % nodes + 1 for each in (0, *step))
        leader_of(cluster).runtime.cluster.create_group(Callback(rows.append), f"{voters}", "registers", voters, 10)
    assert cluster.run_until(lambda: len(rows) == nodes * len(steps), 10)
    cluster.run(2)
    for row in rows:
        if leader := cluster.leader(row.id):
            leader.groups.running[row.id].engine.transfer(row.voters[0])
    return [row.id for row in rows]


@pytest.mark.parametrize("nodes", [*long_cases(9), *nightly(30)])
def test_leaders_spread_although_no_two_groups_have_the_same_voters(nodes: int) -> None:
    with cluster_of(nodes=nodes) as cluster:
        groups = triples(cluster, (1, 2), (1, 4), (2, 5))
        cluster.run(15)
        before, counts = len(cluster.leaders), led(cluster, groups)
        cluster.run(25)
        assert {counts[node + 1] for node in range(nodes)} <= {2, 3, 4}
        assert len(cluster.leaders) == before


@pytest.mark.long
def test_busy_groups_with_different_voters_spread_but_avoid_a_low_priority() -> None:
    with cluster_of(nodes=7, own={7: {"priority": 0}}) as cluster:
        groups = triples(cluster, (1, 2), (1, 3), (2, 4))
        cluster.run(15)
        busy, changes = [group for group in groups if cluster.leader(group) is cluster.replicas[0]], []
        for _ in range(800):
            for group in busy:
                cluster.replicas[0].submit(Callback(), b"set:k:v:", group=group)
            cluster.run(0.07)
            changes.append(len(cluster.leaders))
        assert len(led(cluster, busy)) == len(busy) > 2
        assert sorted(led(cluster, groups).values()) == [3, 3, 3, 4, 4, 4]
        assert changes[500] == changes[-1]


def far(node: int, nodes: int = 3, round_trip: float = 0.1) -> dict[tuple[int, int], Link]:
    return {(node, other): Link(round_trip=round_trip) for other in range(1, nodes + 1) if other != node}


def disk(cluster: Cluster, node: int, ms: int) -> None:
    cluster.world.disk(node - 1, low=ms * MS // 2, high=ms * MS * 3 // 2)


def write(cluster: Cluster, seconds: int) -> None:
    for _ in range(2 * seconds):
        cluster.replicas[0].submit(Callback(), b"set:k:v:")
        cluster.run(0.5)


def elect(cluster: Cluster, node: int) -> None:
    """Makes a node the leader, as an election would."""
    cluster.run(3)
    if (leader := leader_of(cluster)).id != node:
        hand_over(leader.runtime.first, node, Callback())
    assert cluster.run_until(lambda: node in led(cluster, [0]), 5)


def test_a_far_leader_hands_over_each_time_and_says_why(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "paxos")
    with cluster_of(links=far(3, round_trip=0.2), own={1: {"priority": 0}}) as cluster:
        for _ in range(2):
            elect(cluster, 3)
            cluster.run(30)
            assert leader_of(cluster).id == 2
        assert re.search(r"the main state machine to node 2: this node needs 20\d ms to reach a majority", caplog.text)
        assert "to node 1" not in caplog.text
        overview = take_overview(cluster.replicas[0].runtime, 0)
        assert overview is not None
        assert {link.to: round(link.round_trip or 1, 2) for link in overview.members[0].links or ()} == {2: 0, 3: 0.2}


def test_a_far_node_loses_its_groups_unless_their_other_voters_are_as_far() -> None:
    with cluster_of(nodes=4, links=Link()) as cluster:
        everywhere, three, two = make(cluster, 6), make(cluster, 4, 1, 2, 3), make(cluster, 2, 1, 2)
        cluster.set_links(far(1, 4))
        cluster.run(45)
        assert 1 not in led(cluster, [0, *everywhere, *three])
        cluster.run(15)
        before = len(cluster.leaders)
        cluster.run(30)
        assert sorted(led(cluster, everywhere + three).values()) == [3, 3, 4]
        assert (led(cluster, two), len(cluster.leaders)) == ({1: 2}, before)


def test_only_a_disk_that_stays_slow_loses_the_leadership() -> None:
    with cluster_of(links=Link()) as cluster:
        elect(cluster, 1)
        disk(cluster, 1, 40)
        write(cluster, 10)
        cluster.run(30)  # the last measurement is bad, but old
        assert leader_of(cluster).id == 1
        write(cluster, 35)
        assert leader_of(cluster).id != 1


@pytest.mark.parametrize("seconds", [150, *long_cases(600)])
def test_a_slowness_that_follows_the_leader_does_not_chase_it_around(seconds: int) -> None:
    with cluster_of(links=Link()) as cluster:
        elect(cluster, 1)
        write(cluster, 1)
        before = len(cluster.leaders)
        for _ in range(seconds):
            for node in (1, 2, 3):
                disk(cluster, node, 40 if node in led(cluster, [0]) else 1)
            write(cluster, 1)
        assert len(cluster.leaders) == before + 2


def test_far_nodes_with_a_higher_priority_share_the_groups() -> None:
    with cluster_of(nodes=5, links=far(1, 5) | far(2, 5), own={1: {"priority": 2}, 2: {"priority": 2}}) as cluster:
        groups = make(cluster, 1)
        cluster.run(15)
        groups += make(cluster, 3, 1, 2, 3, 4, 5)
        cluster.run(30)
        assert led(cluster, groups) == {1: 2, 2: 2}


@pytest.mark.parametrize(("name", "id_"), [("", 0), ("named", 1)])
def test_the_choice_of_an_operator_holds_until_the_node_gets_much_worse(name: str, id_: int) -> None:
    async def story() -> None:
        await sim.sleep(2)
        await sim.node(1).create_group("named", kind="bank")
        await sim.sleep(30)
        node = sim.node(*led(sim.cluster, [id_]))
        await (node.group(name) if name else node).admin.transfer(3)
        await sim.sleep(60)
        assert led(sim.cluster, [id_]) == {3: 1}
        sim.cluster.set_links(far(3))
        await sim.sleep(45)
        assert led(sim.cluster, [id_]) in ({1: 1}, {2: 1})

    with SimCluster(Bank, kinds={"bank": Bank}, seed=1, limit=1000, links=far(3, round_trip=0.03)) as sim:
        sim.run(story())


def test_nodes_in_a_lan_ask_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaderScores, "_receive", receive := Mock())
    with cluster_of(links=Link(round_trip=0.002)) as cluster:
        make(cluster, 3)
        write(cluster, 15)
    receive.assert_not_called()


@pytest.mark.long
@pytest.mark.parametrize(("link", "ms", "size"), [(Link(), 30, 1), (Link(round_trip=0.002, rate=100_000), 1, 4000)])
def test_the_leader_stays_among_equal_nodes_under_full_load(link: Link, ms: int, size: int) -> None:
    with cluster_of(links=link) as cluster:
        elect(cluster, 1)
        write(cluster, 1)
        for node in (1, 2, 3):
            disk(cluster, node, ms)
        before, calls = len(cluster.leaders), list[Callback]()
        for _ in range(6000):
            calls = [call for call in calls if not call.done()]
            while len(calls) < 24:
                calls.append(Callback())
                cluster.replicas[0].submit(calls[-1], b"set:k:v:" + bytes(size))
            cluster.run(0.1)
        assert len(cluster.leaders) == before
        assert size == 1 or cluster.carried()[1, 2] > 0.9 * 600 * link.rate
