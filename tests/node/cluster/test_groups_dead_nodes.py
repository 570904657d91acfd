"""Two of five simulated nodes are dead, and an operator removes them. No group may wait for either of them."""

import contextlib
from collections.abc import Iterator

import pytest

from calls import ask, finish, leader_of
from marks import long_cases
from paxos.group.members.member_table import ChangeKind, Members
from paxos.testing.cluster import Cluster
from simulation.callback import Callback
from simulation.workload import Registers

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    kinds = {"registers": lambda node, before: Registers()}
    with contextlib.closing(Cluster(kinds["registers"], kinds=kinds, nodes=5)) as cluster:
        yield cluster


def make(cluster: Cluster, groups: str) -> None:
    """Makes a group for each word. Its digits are the voters. Node 1 must be one of them."""
    for id_, word in enumerate(groups.split(), 1):
        leader_of(cluster).runtime.cluster.create_group(
            Callback(), str(id_), "registers", None if word == "all" else map(int, word), 10
        )
        assert cluster.run_until(lambda id_=id_: id_ in cluster.rows() and cluster.leader(id_) is not None, 10)


def inside(cluster: Cluster, group: int) -> Members:
    return cluster.replicas[0].sides[group].members.present()


def remove_both(cluster: Cluster, first: list[object]) -> None:
    """Removes node 5 while ``first`` removes node 4. No group may have fewer than three voters meanwhile."""
    removals = [first, ask(cluster, ChangeKind.REMOVE, 5)]
    groups = list(cluster.rows())
    cluster.run_until(lambda: all(removals) or any(len(inside(cluster, id_).voters) < 3 for id_ in groups), 40)
    assert all(len(inside(cluster, id_).voters) >= 3 for id_ in groups)
    for removal in removals:
        finish(cluster, removal)
    assert cluster.run_until(lambda: all(inside(cluster, id_).ids == (1, 2, 3) for id_ in groups), 10)


# The groups "123" give node 3 the highest load, so the load alone would choose a dead node as the next host.
GROUPS = ["all", "124 125 123 123 123", "1234 1235", "124 1235 123 123", "1234 125 123 123"]


@pytest.mark.parametrize("groups", [*GROUPS[:2], *long_cases(*GROUPS[2:])])
def test_two_dead_nodes_are_removed(cluster: Cluster, groups: str) -> None:
    make(cluster, groups)
    for replica in cluster.replicas[3:]:
        cluster.crash(replica)
    remove_both(cluster, ask(cluster, ChangeKind.REMOVE, 4))


@pytest.mark.parametrize("groups", [GROUPS[1], *long_cases(*GROUPS[2:])])
def test_two_nodes_die_while_one_takes_the_place_of_the_other(cluster: Cluster, groups: str) -> None:
    make(cluster, groups)
    cluster.crash(cluster.replicas[3])
    removal = ask(cluster, ChangeKind.REMOVE, 4)
    assert cluster.run_until(lambda: 5 in cluster.rows()[1].hosts, 10)
    cluster.crash(cluster.replicas[4])
    assert cluster.run_until(lambda: 5 in inside(cluster, 1).ids, 10)
    remove_both(cluster, removal)


def test_a_dead_voter_does_not_wait_for_a_dead_successor(cluster: Cluster) -> None:
    make(cluster, "1234")
    for replica in cluster.replicas[3:]:
        cluster.crash(replica)
    finish(cluster, ask(cluster, ChangeKind.REMOVE, 4))
    assert inside(cluster, 1).voters == (1, 2, 3)


def test_a_running_voter_stays_until_its_successor_votes(cluster: Cluster) -> None:
    make(cluster, "1234")
    cluster.crash(cluster.replicas[4])
    removal = ask(cluster, ChangeKind.REMOVE, 4)
    assert not cluster.run_until(lambda: 4 not in inside(cluster, 1).voters, 8)
    assert cluster.replicas[4].start()
    finish(cluster, removal)
    assert inside(cluster, 1).voters == (1, 2, 3, 5)


def test_a_group_of_three_keeps_a_dead_voter_until_its_successor_votes(cluster: Cluster) -> None:
    make(cluster, "124 123")
    cluster.crash(cluster.replicas[3])
    ask(cluster, ChangeKind.REMOVE, 4)
    assert cluster.run_until(lambda: 5 in cluster.rows()[1].hosts, 10)
    cluster.crash(cluster.replicas[4])
    assert not cluster.run_until(lambda: len(inside(cluster, 1).voters) < 3, 8)
