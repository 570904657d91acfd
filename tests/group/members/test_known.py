"""The log lines of a node that reads each table of the members."""

from unittest.mock import Mock

from paxos.group.members.known_members import KnownMembers
from paxos.group.members.member_table import LEARNER, LEAVING, VOTER, MemberRow, MembershipTable


def test_each_step_of_a_member_is_logged() -> None:
    lines: list[str] = []
    table = MembershipTable()

    class Scripted(KnownMembers):
        def read(self) -> tuple[MembershipTable, int]:
            return table, 0

    known = Scripted(Mock(), Mock(), Mock(log=lambda _, text, *values: lines.append(text % values)), (1, ""))
    steps = [
        [],
        [MemberRow(4, LEARNER, address="h:4")],
        *([MemberRow(4, role, 7, address="h:4")] for role in (LEARNER, VOTER, LEAVING)),
        [],
    ]
    for version, rows in enumerate(steps):
        table = MembershipTable(version=version, rows=(MemberRow(1, VOTER, 1), *rows))
        known.mark_changed()
        known.refresh()
    assert lines == [
        "node 4 is a member now, as a learner, at h:4 (change 1)",
        "node 4 has joined (change 2)",
        "node 4 is a voter now, and was a learner (change 3)",
        "node 4 is leaving now, and was a voter (change 4)",
        "node 4 is not a member any more (change 5)",
    ]
