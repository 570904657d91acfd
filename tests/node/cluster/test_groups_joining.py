"""Changes of the members of a simulated cluster, while a node still joins a group."""

import contextlib
from collections.abc import Iterator
from concurrent.futures import Future

import pytest

from calls import ask, finish, leader_of
from paxos import ChangeRefused
from paxos.group.members.member_table import ChangeKind, Members, MembershipChange
from paxos.testing.cluster import Cluster
from simulation.callback import Callback
from simulation.workload import Registers

pytestmark = pytest.mark.slow

GROUP = 1


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Three members with a group, and two spare nodes."""
    kinds = {"registers": lambda node, before: Registers()}
    with contextlib.closing(Cluster(kinds["registers"], kinds=kinds, nodes=5, first=3)) as cluster:
        leader_of(cluster).runtime.cluster.create_group(Callback(), "one", "registers", None, 10)
        assert cluster.run_until(lambda: GROUP in cluster.rows() and cluster.leader(GROUP) is not None, 10)
        yield cluster


def inside(cluster: Cluster) -> Members:
    """Returns the newest members of the group. A node that has left may never learn that its removal is in force."""
    known = (r.sides[GROUP].members.present() for r in cluster.replicas[:3] if r.up)
    return max(known, key=lambda members: (members.version, not members.pending))


def test_a_report_of_the_voters_erases_no_announcement(cluster: Cluster) -> None:
    groups, steps = leader_of(cluster).groups, leader_of(cluster).runtime.cluster.steps
    finish(cluster, ask(cluster, ChangeKind.ADD, 4))
    assert cluster.run_until(lambda: bool(steps.groups_needing(4)), 10)
    cluster.crash(cluster.replicas[3])
    finish(cluster, ask(cluster, ChangeKind.ADD, 5))
    assert cluster.run_until(lambda: 5 in groups.table.rows[GROUP].voters, 20)
    assert steps.groups_needing(4) == ["one"]


@pytest.mark.parametrize("kind", [ChangeKind.REPLACE, ChangeKind.ADD], ids=["replace", "add and remove"])
def test_a_stopped_learner_leaves_before_the_node_that_waits_for_it(cluster: Cluster, kind: ChangeKind) -> None:
    """Nodes leave one at a time, so each of the two could wait for the other."""
    groups = leader_of(cluster).groups
    old = groups.first.node_id % 3 + 1
    ask(cluster, kind, 4, old if kind is ChangeKind.REPLACE else 0)
    assert cluster.run_until(lambda: 4 in groups.first.members.now.voters, 10)
    cluster.crash(cluster.replicas[3])
    removal = ask(cluster, ChangeKind.REMOVE, old) if kind is ChangeKind.ADD else None
    assert cluster.run_until(lambda: old in groups.table.leaving and 4 in inside(cluster).ids, 10)
    finish(cluster, ask(cluster, ChangeKind.REMOVE, 4))
    assert 4 not in inside(cluster).ids
    if removal is not None:
        finish(cluster, removal)
    assert cluster.run_until(lambda: not groups.table.leaving and 4 not in inside(cluster).ids, 10)
    stay = tuple(node for node in (1, 2, 3) if removal is None or node != old)
    assert groups.first.members.now.ids == inside(cluster).ids == stay


@pytest.mark.parametrize(
    ("added", "new", "address", "reason"),
    [
        (None, 2, "node2:7101", "node 2 is a voter already"),
        (ChangeKind.ADD_OBSERVER, 4, "node4:7101", "use promote"),
        (ChangeKind.ADD, 4, "elsewhere:7101", "node4:7101"),
    ],
)
def test_no_node_leaves_for_a_member_that_cannot_replace_it(
    cluster: Cluster, added: ChangeKind | None, new: int, address: str, reason: str
) -> None:
    if added is not None:
        cluster.crash(cluster.replicas[new - 1])  # so that it gets no vote
        finish(cluster, ask(cluster, added, new))
    leader = leader_of(cluster)
    done: Future[Members] = Future()
    leader.runtime.cluster.changes.request(done, MembershipChange.checked(ChangeKind.REPLACE, new, 1, address), 10)
    assert cluster.run_until(done.done, 10)
    with pytest.raises(ChangeRefused, match=reason):
        done.result()
    assert not leader.groups.table.leaving


def test_a_replacement_may_be_repeated_while_both_nodes_vote(cluster: Cluster) -> None:
    first = leader_of(cluster).groups.first
    old = first.node_id % 3 + 1
    finish(cluster, ask(cluster, ChangeKind.REPLACE, 4, old))
    assert cluster.run_until(lambda: {4, old} <= {*first.members.now.voters}, 10)
    finish(cluster, ask(cluster, ChangeKind.REPLACE, 4, old))


def test_a_former_leader_does_not_remove_a_node_that_was_added_again(cluster: Cluster) -> None:
    """It must not send its own request for the last step of a replacement to the next leader."""
    former = leader_of(cluster)
    old = cluster.replicas[former.id % 3]
    finish(cluster, ask(cluster, ChangeKind.REPLACE, 4, old.id))
    assert cluster.run_until(lambda: old.id in former.groups.first.members.present().leaving, 20)
    cluster.world.pause_python(former.index, True)
    runtime = cluster.replicas[3].runtime
    changes, members = runtime.cluster.changes, runtime.first.members
    assert cluster.run_until(lambda: old.id not in members.now.ids, 10)
    cluster.crash(old)
    assert former.handle is not None
    former.handle.group(0).transfer(4)
    assert cluster.run_until(cluster.replicas[3].groups.first.leads, 10)
    changes.request(Callback(), MembershipChange.checked(ChangeKind.ADD, old.id, 0, f"node{old.id}:7101"), 10)
    assert cluster.run_until(lambda: old.id in members.now.ids, 10)
    cluster.run(0.1)  # the former leader learns of it, too
    cluster.world.pause_python(former.index, False)
    assert not cluster.run_until(lambda: old.id not in members.now.ids, 12)
