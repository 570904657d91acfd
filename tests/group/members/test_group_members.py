"""How the members of a group follow the members of the cluster."""

from collections import Counter

import pytest

from paxos.config import MAX_MEMBERS
from paxos.group.members.group_members import next_members, observers, staying_voters, wanted_voters
from paxos.group.members.member_table import LEARNER, LEAVING, OBSERVER, VOTER, MemberRow, MembershipTable
from paxos.group.members.placement import Placement


def table(**roles: int) -> MembershipTable:
    """A table such as table(n1=VOTER, n2=LEARNER). Node n has the incarnation n."""
    return MembershipTable(
        1, 0, tuple(MemberRow(int(name[1:]), role, inc_lo=int(name[1:])) for name, role in roles.items())
    )


THREE = table(n1=VOTER, n2=VOTER, n3=VOTER)


def steps(group: MembershipTable, cluster: MembershipTable, wanted: set[int]) -> list[dict[int, int]]:
    """All steps until the group fits. Learners become voters, and voters that leave are gone before the next step."""
    seen = []
    while (after := next_members(group, cluster, wanted)) is not None:
        seen.append({row.node: row.role for row in after.rows if row.node})
        for row in after.rows:
            if row.node and row.role == LEARNER:
                after = after.put(MemberRow(row.node, VOTER, inc_lo=row.inc_lo))
                if row.instead:
                    after = after.without(row.instead)
        group = MembershipTable(1, 0, tuple(MemberRow() if row.role == LEAVING else row for row in after.rows))
        assert len(seen) < 10
    return seen


def test_a_group_that_fits_needs_no_step() -> None:
    assert next_members(THREE, THREE, {1, 2, 3}) is None


def test_a_new_voter_takes_the_place_of_one_that_must_go() -> None:
    cluster = table(n1=VOTER, n2=VOTER, n3=VOTER, n4=VOTER)
    after = next_members(THREE, cluster, {1, 2, 4})
    assert after is not None
    assert after.find(4) == MemberRow(4, LEARNER, inc_lo=4, instead=3)
    assert len(steps(THREE, cluster, {1, 2, 4})) == 1


def test_the_last_voter_of_a_group_always_stays() -> None:
    assert next_members(table(n1=VOTER), THREE, {2}) is not None
    assert next_members(table(n1=VOTER), table(n1=VOTER), set()) is None


def test_a_group_waits_until_its_learner_votes() -> None:
    group = table(n1=VOTER, n2=VOTER, n3=VOTER, n4=LEARNER)
    assert next_members(group, group, {1, 2, 4}) is None


def test_a_group_gets_the_observers_of_the_cluster() -> None:
    cluster = table(n1=VOTER, n2=VOTER, n3=VOTER, n4=OBSERVER)
    joining = MembershipTable(1, 0, (*THREE.rows, MemberRow(4, OBSERVER)))
    assert (observers(cluster), observers(joining)) == ({4}, frozenset())
    after = next_members(THREE, cluster, {1, 2, 3}, {4})
    assert after == cluster
    assert next_members(cluster, cluster, {1, 2, 3}, {4}) is None
    promoted = next_members(cluster, table(n1=VOTER, n2=VOTER, n3=VOTER, n4=VOTER), {1, 2, 3, 4})
    assert promoted is not None
    assert promoted.find(4) == MemberRow(4, LEARNER, inc_lo=4)
    removed = next_members(cluster, THREE, {1, 2, 3})
    assert removed is not None
    assert removed.find(4) is None


def test_an_observer_stays_in_the_groups_while_it_is_promoted() -> None:
    """Otherwise the groups would remove it, and add it again a second later."""
    group = table(n1=VOTER, n2=VOTER, n3=VOTER, n4=OBSERVER)
    cluster = table(n1=VOTER, n2=VOTER, n3=VOTER, n4=LEARNER)
    assert next_members(group, cluster, cluster.voters, observers(cluster)) is None


@pytest.mark.parametrize(("old", "new"), [(OBSERVER, OBSERVER), (LEARNER, VOTER)])
def test_a_full_group_loses_a_member_before_it_gets_another(old: int, new: int) -> None:
    """The engine refuses a table with 32 rows."""
    others = {f"n{node}": VOTER if node < 4 else OBSERVER for node in range(1, MAX_MEMBERS)}
    group, cluster = table(**others, n31=old), table(**others, n32=new)
    removed = next_members(group, cluster, cluster.voters, observers(cluster))
    assert removed is not None
    assert removed.find(31) is None
    added = next_members(removed, cluster, cluster.voters, observers(cluster))
    assert added is not None
    assert added.find(32) is not None
    assert len(added.rows) == MAX_MEMBERS


def test_a_node_that_has_not_joined_the_cluster_joins_no_group() -> None:
    cluster = MembershipTable(1, 0, (*THREE.rows, MemberRow(4, VOTER)))
    assert next_members(THREE, cluster, {1, 2, 3, 4}) is None


def test_a_group_on_some_nodes_keeps_its_size_when_a_node_leaves() -> None:
    cluster = table(n1=VOTER, n2=VOTER, n3=VOTER, n4=VOTER, n5=VOTER, n6=OBSERVER)
    choose = Placement({}, (), Counter({4: 9, 5: 2})).choose
    assert choose("a", 3, staying_voters(cluster.members(0), {3: 0}), keep=(1, 2, 3)) == {1, 2, 5}
    assert choose("a", 3, {1, 2}, keep=(1, 2, 3)) == {1, 2}


def test_a_replaced_node_votes_until_the_new_one_does() -> None:
    cluster = table(n1=VOTER, n2=VOTER, n3=VOTER, n4=VOTER)
    assert wanted_voters(THREE, cluster, {3: 4}) == {1, 2, 3, 4}
    assert wanted_voters(cluster, cluster, {3: 4}) == {1, 2, 4}
    assert wanted_voters(THREE, THREE, {3: 0}) == {1, 2}


def test_a_voter_stays_while_the_group_needs_it_for_one_that_lost_its_log() -> None:
    """Node 3 has a new incarnation, which the group has not taken in yet. Without node 1, node 2 would be no majority."""
    cluster = MembershipTable(1, 0, (*table(n1=VOTER, n2=VOTER).rows, MemberRow(3, VOTER, inc_lo=33)))
    assert next_members(THREE, cluster, {2, 3}) is None
    after = next_members(THREE, table(n1=VOTER, n2=VOTER, n3=VOTER), {2, 3})
    assert after is not None
    assert after.voters == {2, 3}


def test_an_unwanted_learner_does_not_wait_for_another_learner() -> None:
    group, cluster = table(n1=VOTER, n2=LEARNER, n3=LEARNER), THREE
    assert next_members(group, cluster, {1, 3}) == group.without(2)


def test_a_replaced_voter_does_not_wait_for_a_dead_learner_that_is_not_its_successor() -> None:
    group = table(n1=VOTER, n2=VOTER, n3=VOTER, n4=LEARNER, n5=VOTER)
    assert next_members(group, group, {1, 2, 4, 5}, down={4}) == group.without(3)
    assert next_members(group, group, {1, 2, 4, 5}) is None
    assert next_members(group.put(MemberRow(4, LEARNER, inc_lo=4, instead=3)), group, {1, 2, 4, 5}, down={4}) is None
