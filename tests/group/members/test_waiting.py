"""A change of the members that waits names its real reason."""

import pytest

from paxos.group.members.member_table import Member, Members, Role
from paxos.group.members.wait_reasons import group_waits_for, waits_for
from paxos.status import GroupInfo, Leader


def cluster(*roles: Role, pending: bool = False) -> Members:
    return Members(1, tuple(Member(node, role, "", "", None) for node, role in enumerate(roles, 1)), pending)


def group(name: str = "a", joining: tuple[int, ...] = (), *, led: bool = True, here: bool = True) -> GroupInfo:
    """Returns a group on the nodes 1 to 3 that node 3 leaves."""
    leader, instance = Leader(1, 1) if led else None, 5 if here else None
    return GroupInfo(name, "kind", 1, (1, 2, 3), leader, instance, 0, joining, (3,), False, 3)


@pytest.mark.parametrize(
    ("members", "reached", "said"),
    [
        (cluster("voter", "voter", "voter", "observer"), {1, 2}, []),
        (cluster("voter", pending=True), {1}, ["not in force yet"]),
        (
            cluster("voter", "voter", "observer"),
            {1, 3},
            ["majority of the voters must be up, but there is no connection to node 2"],
        ),
        (
            cluster("voter", "learner", "learner"),
            {1, 2},
            ["node 2 gets its vote when it has caught up", "node 3 cannot get its vote"],
        ),
    ],
)
def test_the_cluster_says_what_it_waits_for(members: Members, reached: set[int], said: list[str]) -> None:
    for part, sentence in zip(said, waits_for(members, [], reached), strict=True):
        assert part in sentence


@pytest.mark.parametrize(
    ("info", "reached", "said"),
    [
        (group(led=False), {1}, "no majority without nodes 2, 3"),
        (group(led=False), {1, 2}, "no leader"),
        (group(led=False, here=False), {1, 2}, "not moved yet"),
        (group(joining=(4, 5)), {1, 2, 4}, "waiting for node 5, to which there is no connection"),
        (group(joining=(4,)), {1, 2, 4}, "waiting for node 4 to catch up"),
        (group(), {1, 3}, "the other voters are not a majority without node 2"),
    ],
)
def test_a_group_says_what_it_waits_for(info: GroupInfo, reached: set[int], said: str) -> None:
    assert group_waits_for(info, reached).startswith(said)


def test_only_a_member_must_be_kept_for_its_groups() -> None:
    groups = [group("a"), group("b", led=False), group("c")]
    assert waits_for(cluster("voter", "voter", "leaving"), groups, {1, 2, 3}) == [
        "node 3 still votes in groups, so keep it and its data directory ('a', 'c': not moved yet; 'b': no leader)"
    ]
    assert waits_for(cluster("voter", "voter"), groups, {1, 2}) == [], "the groups were given up"
