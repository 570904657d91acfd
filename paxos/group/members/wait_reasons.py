"""Explains what pending membership changes are waiting for. Errors and the command line show these sentences."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

from paxos.errors import listed
from paxos.group.members.member_table import Members, node_names
from paxos.status import GroupInfo


def waits_for(members: Members, groups: Sequence[GroupInfo], reached: Collection[int]) -> list[str]:
    """Returns a sentence for each change that is in progress. ``reached``: this node, and the nodes connected to it."""
    return [*_cluster(members, reached), *_groups(members, groups, reached)]


def _cluster(members: Members, reached: Collection[int]) -> Iterator[str]:
    if members.pending:
        yield "a change is chosen but not in force yet"
    if down := _missing_majority(members.voters, reached):
        yield f"a majority of the voters must be up, but there is no connection to {node_names(down)}"
    for member in members.members:
        if member.role != "learner":
            continue
        if member.node_id in reached:
            yield f"node {member.node_id} gets its vote when it has caught up, if its code knows the versions in force"
        else:
            yield f"node {member.node_id} cannot get its vote, because there is no connection to it: start it"


def _groups(members: Members, groups: Sequence[GroupInfo], reached: Collection[int]) -> Iterator[str]:
    held: defaultdict[int, defaultdict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for group in groups:
        for node in group.leaving:
            held[node][group_waits_for(group, reached)].append(repr(group.name))
    for node in sorted(held.keys() & set(members.ids)):
        reasons = listed([f"{listed(names)}: {reason}" for reason, names in held[node].items()], "; ")
        yield f"node {node} still votes in groups, so keep it and its data directory ({reasons})"


def group_waits_for(group: GroupInfo, reached: Collection[int]) -> str:
    """Returns why a group has not finished the change of its voters."""
    if down := _missing_majority(group.voters, reached):
        return f"no majority without {node_names(down)}, to which there is no connection"
    if group.instance is not None and group.leader is None:
        return "no leader"
    if down := [node for node in group.joining if node not in reached]:
        return f"waiting for {node_names(down)}, to which there is no connection"
    if group.joining:
        return f"waiting for {node_names(group.joining)} to catch up"
    if down := _missing_majority(set(group.voters).difference(group.leaving), reached):
        return f"the other voters are not a majority without {node_names(down)}, to which there is no connection"
    return "not moved yet"


def _missing_majority(voters: Collection[int], reached: Collection[int]) -> list[int]:
    """Returns the unreachable voters if the reachable voters are not a majority, and otherwise an empty list."""
    down = [node for node in voters if node not in reached]
    return down if 2 * len(down) >= len(voters) else []
