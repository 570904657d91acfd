"""Finds the groups that can never elect a leader again, for the alarm ``majority-lost``.

A voter that has lost its disk gets its vote back only from a majority of the group (rule 10). The same holds for the successor of
a removed voter. A group may lack that majority although all its nodes run, so its errors alone would not show the cause.
"""

from collections.abc import Collection, Mapping
from typing import Final

from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.group_table import GroupTable

#: A group raises the alarm after this many ns. The delay is needed because a new host briefly knows only initial members.
GRACE_NS: Final = 10 * 10**9
#: The largest number of groups that one call checks again.
MOST_GROUPS: Final = 200

LOST: Final = (
    "The group has lost its majority for good: of its voters {voters}, the nodes {lost} have lost their data directory or have "
    "left the cluster. Keep all data directories. 'A group that has lost its majority' in `paxos help groups` has the ways out"
)


class LostMajorities:
    """Watches the named groups among the ``running`` ones. Use it while the ``first`` group is not applying."""

    def __init__(self, first: GroupRuntime, table: GroupTable, running: Mapping[int, GroupRuntime]) -> None:
        self._first = first
        self._table = table
        self._running = running
        self._searched: object = None  # the state of the cluster at the last search
        self._since: dict[int, int] = {}  # the groups that seem to have lost their majority, and since when

    def check(self) -> None:
        """Raises the alarms that are due. Call this every second."""
        now, members = self._first.engine.now(), self._first.members.now
        present = {(member.node_id, member.incarnation) for member in members.members}
        if (state := (self._table.revision, members, len(self._running))) != self._searched:
            self._searched = state
            for id_, group in self._running.items():
                if id_ and _lost_voters(group, present):
                    self._since.setdefault(id_, now)
        for id_ in list(self._since)[:MOST_GROUPS]:
            since = self._since.pop(id_)  # moves the group to the end of the queue
            if id_ not in self._running:
                continue
            group = self._running[id_]
            if not (lost := _lost_voters(group, present)):
                group.state.note_lost_majority(None)
                continue
            self._since[id_] = since = since if self._knows_members(group) else now
            if now - since >= GRACE_NS and group.state.lost_majority is None:
                text = LOST.format(voters=list(group.members.now.voters), lost=lost)
                group.state.note_lost_majority(text)
                group.alarms.sound("majority-lost", "%s", text)

    def _knows_members(self, group: GroupRuntime) -> bool:
        """Whether no other node is likely to know newer members of the cluster, or of the group."""
        row, up = self._table.rows.get(group.id), self._first.engine.node.peers()
        others = set(self._first.members.now.ids) - {group.node_id}
        return (
            row is not None
            and self._first.leadership.now is not None
            and group.state.outside is None
            and (group.leadership.now is None or group.leads())
            and group.members.now.version >= self._table.versions.get(group.id, 0)
            and all(up.get(node) for node in others.intersection(row.voters))
        )


def _lost_voters(group: GroupRuntime, present: Collection[tuple[int, str]]) -> list[int]:
    """Returns the voters whose logs are not ``present`` in the cluster, if the other voters are not a majority."""
    voters = [member for member in group.members.now.members if member.role == "voter"]
    lost = [member.node_id for member in voters if (member.node_id, member.incarnation) not in present]
    return lost if 2 * len(lost) >= len(voters) else []
