"""Keeps the members of each group in line with the members of the cluster.

An operator adds, removes and replaces nodes once, in the first group. The voters of any other group change only through a
value in its own log (rule 7). So the leader of each group compares the members of its group with those of the cluster,
and proposes the next step, until both match. A new incarnation of a member needs no step here: it asks to rejoin by itself
(rule 10).

The *table of groups*, in the first group, lists the nodes of all groups. It learns of a new voter only after its promotion. So
the leader of a group announces each learner in the table before it adds the learner. The removal of a node waits for all groups
that have announced it. An *observer* gets all values, but never votes. ``row.instead`` is the voter that a learner replaces.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from paxos.group.members.member_table import LEARNER, OBSERVER, VOTER, MemberRow, Members, MembershipTable

#: The smallest number of voters with which a group survives the loss of one of them.
ENOUGH_VOTERS: Final = 3


def staying_voters(cluster: Members, leaving: Mapping[int, int]) -> frozenset[int]:
    """Returns the voters of the cluster that may host groups.

    ``leaving`` maps each leaving node to its successor (0: none). The old node keeps its groups until
    the new one votes in the cluster. A replacement that began before there were groups does not wait for any group.
    """
    voters = frozenset(cluster.voters)
    gone = {node for node, instead in leaving.items() if instead == 0 or instead in voters}
    return voters - gone - {member.replaces for member in cluster.members}


def wanted_everywhere(cluster: Members, leaving: Mapping[int, int]) -> int:
    """Returns the target number of voters for a group that runs on all nodes."""
    return len(staying_voters(cluster, leaving)) + sum(member.replaces is not None for member in cluster.members)


def wanted_voters(group: MembershipTable, cluster: MembershipTable, leaving: Mapping[int, int]) -> frozenset[int]:
    """Returns the voters that a group on all nodes should have: those of the cluster, without the ones that leave.

    ``leaving`` maps each leaving node to its successor (0: none). A leaving node stays until its successor votes in this group.
    """
    gone = {node for node, instead in leaving.items() if instead == 0 or instead in group.voters}
    return cluster.voters - gone - {row.instead for row in cluster.rows}


def dispensable(voters: Collection[int], leaving: Mapping[int, int], down: Collection[int]) -> int:
    """Returns a voter that may leave the group even though its successor is down, or 0 if there is none.

    This voter is being removed and is down itself, so its vote does not help the group. If it waited, two dead nodes could
    each be the successor of the other, and neither could leave.
    """
    if len(voters) <= ENOUGH_VOTERS:
        return 0
    return next((node for node in voters if leaving.get(node) == 0 and node in down), 0)


def observers(table: MembershipTable) -> frozenset[int]:
    """Returns the ids of the observers that have joined."""
    return frozenset(row.node for row in table.rows if row.public_role == "observer" and row.incarnation)


def _keeps_majority(group: MembershipTable, cluster: MembershipTable, gone: int, down: Collection[int]) -> bool:
    """Whether a majority of the voters are up and have their logs after ``gone`` has left the group (rule 44).

    A voter has lost its log if the cluster knows another incarnation of it. Its vote comes back when the group has admitted the
    new incarnation. Until then, the group may need the vote of the node that leaves.
    """
    left = [row for row in group.rows if row.node in group.voters and row.node != gone]
    eligible = [
        row
        for row in left
        if row.node not in down
        and (known := cluster.find(row.node)) is not None
        and known.incarnation == row.incarnation
    ]
    return 2 * len(eligible) > len(left)


def next_members(
    group: MembershipTable,
    cluster: MembershipTable,
    wanted: Collection[int],
    following: Collection[int] | None = (),
    spare: int = 0,
    down: Collection[int] = (),
    zones: Mapping[int, str] = {},
) -> MembershipTable | None:
    """Returns the next table of members of a group, or None if the group already has the ``wanted`` voters and the observers
    in ``following``. If ``following`` is None, the group must have no observers.

    New voters are added first, each replacing a voter that must leave. So the group never has fewer voters than before.
    The voter ``spare`` does not wait for its successor: see :func:`dispensable`. A voter stays as long as too many of the other
    voters are ``down`` to form a majority. Voters leave the fullest of the ``zones`` first, so that the group stays spread
    between the steps (rule 81).
    """

    def fullest_first(rows: list[MemberRow], *new: int) -> list[MemberRow]:
        count = Counter(zones.get(node, node) for node in (*group.voters, *new))
        return sorted(rows, key=lambda row: -count[zones.get(row.node, row.node)])

    # Non-voters that have left the cluster are removed before any node is added, because the table may be full. An observer
    # that is being promoted has another role in the cluster for a while. It stays until the group promotes it.
    for row in group.rows:
        if row.node and row.role in (OBSERVER, LEARNER) and cluster.find(row.node) is None:
            return group.without(row.node)
        if row.role == OBSERVER and following is None and row.node not in wanted:
            return group.without(row.node)
    # Add a missing voter as a learner. Prefer a node in the zone of one that leaves.
    unwanted = [row for row in group.rows if row.node and row.role in (VOTER, LEARNER) and row.node not in wanted]
    replaced = {row.instead for row in group.rows if row.instead}
    vacated = {zones.get(row.node) for row in unwanted}
    for node in sorted(wanted, key=lambda node: (zones.get(node) not in vacated, node)):
        there, known = group.find(node), cluster.find(node)
        if (there is None or there.role == OBSERVER) and known is not None and known.incarnation:
            free = [row for row in unwanted if row.role == VOTER and row.node not in replaced]
            instead = fullest_first(free, node)[0].node if free else 0
            return group.put(MemberRow(node, LEARNER, known.inc_hi, known.inc_lo, instead=instead))
    if needless := group.learners.difference(wanted):  # remove unwanted learners even if a wanted one is down
        return group.without(min(needless))
    if group.learners:
        if spare and _keeps_majority(group, cluster, spare, down):
            return group.without(spare)
        if not (group.learners.issubset(down) and len(group.voters) > ENOUGH_VOTERS):
            return None  # the next step comes after the learner has caught up, and has become a voter
        unwanted = [row for row in unwanted if row.node not in replaced]  # a replaced voter waits for its learner
    # Remove an unwanted voter. If there is none that may go, add a missing observer.
    for row in fullest_first(unwanted):
        if _keeps_majority(group, cluster, row.node, down):
            return group.without(row.node)
    for node in sorted(set(following or ()) - {row.node for row in group.rows}):
        if (known := cluster.find(node)) is not None:
            return group.put(MemberRow(node, OBSERVER, known.inc_hi, known.inc_lo))
    return None
