"""Rules 7 to 10 and 15 for two groups that share a log. Each test is a schedule that would break one of them.

The safety checker checks each group by itself. So a test also fails if the broken rule has no effect here.
"""

from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from model_checking._sim_access import is_sealed
from model_checking.bare_nodes import Nodes
from paxos.group.members.member_table import LEAVING, MembershipTable

pytestmark = pytest.mark.slow

PREPARE = 18


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    nodes = Nodes()
    yield nodes
    nodes.world.close()


def test_a_late_node_does_not_take_the_clusters_members_for_the_groups(nodes: Nodes) -> None:
    """Rules 7 and 9. Nodes 1 and 2 choose X, and then leave the cluster. The others make the group only now. If they took
    the members of the cluster for its first members, they would choose Y."""
    nodes.make(1, 1, 2, 3, but=3)
    nodes.write(1, 1, b"X")
    nodes.lead(4, 0)
    nodes.change(0, lambda table: tuple(replace(r, role=LEAVING) if r.node in (1, 2) else r for r in table.rows))
    for i in range(70):
        nodes.write(4, 0, b"%d" % i)
    nodes.make(1, 3, 4, 5)
    for node in (3, 4, 5):
        nodes.submit(node, 1, b"Y")
    nodes.run(5)
    assert b"Y" not in nodes.values[3, 1] + nodes.values[4, 1] + nodes.values[5, 1]


def test_a_promise_in_one_group_does_not_count_in_another(nodes: Nodes) -> None:
    """Rule 8. Nodes 3 to 5 have promised the ballot of node 1 in the first group. They become voters of the other group,
    but all messages that ask for their promise there are lost."""
    nodes.make(1, 1, 2)
    nodes.make(1, 3, 4, 5)
    nodes.lead(1, 0)
    nodes.lead(1, 1)
    nodes.write(1, 1, b"before")
    nodes.world.picky({PREPARE: 1.0})
    cluster = MembershipTable.decode(nodes.handles[1].group(0).membership())
    nodes.change(1, lambda table: (*table.rows, *(row for row in cluster.rows if row.node > 2)))
    view = nodes.handles[1].group(1)
    first = MembershipTable.decode(view.membership()).in_force
    for i in range(80):
        nodes.submit(1, 1, b"%d" % i)
        nodes.run(0.05)
    assert view.status().chosen == first
    nodes.write(1, 0, b"the first group goes on")
    nodes.world.picky({})
    nodes.until(lambda: b"79" in nodes.values[1, 1])


def test_a_new_incarnation_does_not_vote_before_each_group_knows_it(nodes: Nodes) -> None:
    """Rule 10. Nodes 1 and 3 choose X while node 2 is away. Node 1 fails, and node 3 loses its log. The cluster takes it
    in again, but the group cannot. If node 3 voted there, nodes 2 and 3 would choose Y."""
    nodes.make(1, 1, 2, 3)
    nodes.lead(1, 1)
    nodes.stop(2)
    nodes.write(1, 1, b"X")
    nodes.stop(3)
    nodes.world.wipe(2)
    nodes.stop(1)
    for node in (2, 3):
        nodes.start(node)
    nodes.until(lambda: bool(nodes.handles[3].group(0).status().votes))
    nodes.make(1, 2, 3)
    nodes.submit(2, 1, b"Y")
    nodes.run(5)
    assert b"Y" not in nodes.values[2, 1]
    nodes.start(1)
    nodes.until(lambda: nodes.values[3, 1] == [b"X", b"Y"])


def test_checkpoints_of_one_group_do_not_delete_the_votes_of_another(nodes: Nodes) -> None:
    """Rule 15. The oldest segment has all records of a group that sleeps. If it was deleted after a checkpoint of the
    first group, the next start would make the group again, with nodes that have forgotten their votes."""
    nodes.make(1, 1, 2, 3)
    nodes.write(1, 1, b"X")
    for i in range(60):
        nodes.write(1, 0, b"%d:" % i + b"x" * 30_000)
        for node, handle in nodes.handles.items():
            handle.group(0).trim_log_below(nodes.applied[node, 0])
    assert all(nodes.handles[node].oldest_log_user() == 1 for node in (1, 2, 3))
    assert nodes.handles[5].log_span()[0] > 1
    for node in (1, 2, 3):
        nodes.handles[node].group(1).trim_log_below(
            nodes.applied[node, 1]
        )  # from now on, the records are written again
    nodes.until(lambda: all(nodes.handles[node].log_span()[0] > 1 for node in (1, 2, 3)))
    for node in (1, 2, 3):
        nodes.stop(node)
        nodes.start(node)
        assert nodes.handles[node].group_ids() == [1]
        nodes.make(1, node)
    nodes.write(2, 1, b"Y")


def test_records_that_a_group_repeats_during_a_seal_are_sealed_as_well(nodes: Nodes) -> None:
    """Rule 13. A node writes the records of a sleeping group again as soon as the log continues in a new segment. This may be
    the write that seals the old one."""
    nodes.make(1, 1, 2, 3)
    nodes.write(1, 1, b"X")
    for node in (1, 2, 3):
        nodes.handles[node].group(1).trim_log_below(nodes.applied[node, 1])
    for i in range(40):
        nodes.write(1, 0, b"%d:" % i + b"x" * (i % 7 * 4000))
        for node, handle in nodes.handles.items():
            handle.group(0).trim_log_below(nodes.applied[node, 0])
        nodes.run(0.5)
        assert all(is_sealed(nodes.world, node - 1) for node in nodes.handles), i


def test_a_copy_of_a_replaced_incarnation_has_no_vote_in_a_group_that_still_names_it(nodes: Nodes) -> None:
    """Rules 10 and 31. After the first group has replaced an incarnation, no node can tell that its copy is old."""
    nodes.make(1, 3, 4, 5)
    nodes.lead(3, 1)
    copy, applied = nodes.world.snapshot(2), nodes.applied.copy()
    nodes.stop(5)
    nodes.write(3, 1, b"acknowledged")
    nodes.stop(3)
    nodes.stop(4)
    nodes.world.wipe(2)
    nodes.applied[3, 0] = 0
    for node in (3, 5):
        nodes.start(node)
    nodes.make(1, 5)
    nodes.until(lambda: nodes.handles[3].group(0).status().votes)
    nodes.stop(3)
    nodes.world.restore(2, copy)
    nodes.applied[3, 0], nodes.applied[3, 1] = applied[3, 0], applied[3, 1]
    nodes.start(3)
    nodes.make(1, 3)
    nodes.submit(5, 1, b"other")
    nodes.run(5)
    assert nodes.values[5, 1] == []
