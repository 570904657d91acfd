"""Finds the groups that have fewer voters than they want, for the alarm ``few-voters`` and for the metrics."""

import logging
from typing import Final, NamedTuple

from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.group_members import staying_voters, wanted_everywhere
from paxos.group.system.group_table import GroupTable

#: A group raises the alarm after it has lacked voters for this many ns, if the cluster has no node for it.
WITHOUT_NODES_NS: Final = 3 * 10**9
#: The delay before that alarm if the cluster has enough nodes. A new voter needs some time to catch up.
WITH_NODES_NS: Final = 60 * 10**9
#: The largest number of alarms in one second.
MOST_ALARMS: Final = 50


class Shortage(NamedTuple):
    """The numbers of voters of a group."""

    present: int
    wanted: int


class MissingVoters:
    """Watches all groups of the ``table``, including those on other nodes. Use it while the ``first`` group is not applying."""

    def __init__(self, first: GroupRuntime, table: GroupTable) -> None:
        self._first = first
        self._table = table
        #: The groups that lack voters, by id. Any thread may read this dictionary, because it is replaced, never mutated.
        self.groups: dict[int, Shortage] = {}
        self._counted: object = None  # the state of the cluster that `groups` describes
        self._nodes = 0  # the number of nodes that can hold groups
        self._since: dict[int, int] = {}  # the time since which a group lacks voters, until it has raised its alarm

    def check(self) -> None:
        """Counts the voters after a change, and raises the alarms that are due. Call this every second."""
        now = self._first.engine.now()
        if (state := (self._table.revision, self._first.members.now)) != self._counted:
            self._counted = state
            self._count(now)
        for id_ in [id_ for id_, since in self._since.items() if now - since >= self._max_wait(id_)][:MOST_ALARMS]:
            del self._since[id_]
            present, wanted = self.groups[id_]
            advice = (
                f"The cluster has only {self._nodes} voters: add a node, or give the group fewer voters with "
                "admin.set_voters() or `paxos member voters`"
                if self._nodes < wanted
                else "`paxos status` shows what the group waits for"
            )
            self._first.alarms.of_group(self._table.rows[id_].name, id_).sound(
                "few-voters", "it has %d of the %d voters that it wants, so it survives fewer failures. %s",
                present, wanted, advice, level=logging.WARNING,
            )  # fmt: skip

    def _max_wait(self, group: int) -> int:
        return WITHOUT_NODES_NS if self._nodes < self.groups[group].wanted else WITH_NODES_NS

    def _count(self, now: int) -> None:
        members, leaving = self._first.members.now, self._table.leaving
        ids, everywhere = set(members.ids), wanted_everywhere(members, leaving)
        self._nodes = len(staying_voters(members, leaving))
        found = {}
        for id_, row in self._table.rows.items():
            # A group that was given up still lists voters that have left the cluster.
            present, wanted = len(ids.intersection(row.voters)), everywhere if row.everywhere else row.wanted
            if present < wanted:
                found[id_] = Shortage(present, wanted)
                if id_ not in self.groups or present < self.groups[id_].present:
                    self._since.setdefault(id_, now)
        self._since = {id_: since for id_, since in self._since.items() if id_ in found}
        self.groups = found
