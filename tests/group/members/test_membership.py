"""The membership table, and the result of each operation on it."""

import pytest

import paxos
from paxos.config import parse_cluster
from paxos.group.members.member_table import (
    ChangeKind,
    ClusterView,
    Member,
    MemberRow,
    MembershipChange,
    MembershipTable,
    member_address,
    validate_change,
)

ROWS = (
    MemberRow(1, 0, 1, 1, 7, 0, "h:1"),
    MemberRow(),
    MemberRow(2, 0, 2, 2, 7, 0, "h:2"),
    MemberRow(3, 1, 0, 0, 0, 2, "h:3"),
    MemberRow(4, 2, 4, 4, 0, 0, "h:4"),
    MemberRow(5, 3, 5, 5, 7, 0, "h:5"),
)
TABLE = MembershipTable(9, 100, ROWS)
HERE = ClusterView({1: "c:1", 4: "c:4"}, {1, 2, 5})


def encoded(table: MembershipTable) -> bytes:
    change = table.change()
    head = table.version.to_bytes(4, "little") + len(table.rows).to_bytes(4, "little")
    return head + bytes(24) + table.in_force.to_bytes(8, "little") + bytes(16) + change[8:]


def test_a_membership_table_decodes_to_members_with_roles() -> None:
    assert MembershipTable.decode(encoded(TABLE)) == TABLE
    members = TABLE.members(101)
    assert (members.version, members.pending) == (9, False)
    assert TABLE.members(100).pending, "the change is pending until instance e itself is chosen"
    assert members.ids == (1, 2, 3, 4, 5)
    assert (members.voters, members.learners, members.observers, members.leaving) == ((1, 2), (3,), (4,), (5,))
    assert members.get(3) == Member(3, "learner", "h:3", "", 2)
    assert members.get(1) == Member(1, "voter", "h:1", "0000000000000001" * 2, None)
    assert members.get(9) is None
    assert not MembershipTable.decode(encoded(MembershipTable())).members(0).pending
    for cut in range(len(encoded(TABLE))):
        with pytest.raises(ValueError, match="not a table of members"):
            MembershipTable.decode(encoded(TABLE)[:cut])


@pytest.mark.parametrize(
    ("change", "changed"),
    [
        (MembershipChange(ChangeKind.ADD, 6, address="h:6"), {1: MemberRow(6, 1, address="h:6")}),
        (MembershipChange(ChangeKind.ADD_OBSERVER, 6, address="h:6"), {1: MemberRow(6, 2, address="h:6")}),
        (MembershipChange(ChangeKind.ADD, 3, address="h:3"), None),
        (MembershipChange(ChangeKind.ADD, 1, address="h:1"), None),
        (MembershipChange(ChangeKind.ADD_OBSERVER, 4, address="h:4"), None),
        (MembershipChange(ChangeKind.REMOVE, 1), {0: MemberRow(1, 3, 1, 1, 7, 0, "h:1")}),
        # Node 3, which was to replace node 2, becomes an ordinary learner.
        (
            MembershipChange(ChangeKind.REMOVE_FORCED, 2),
            {2: MemberRow(2, 3, 2, 2, 7, 0, "h:2"), 3: MemberRow(3, 1, address="h:3")},
        ),
        (MembershipChange(ChangeKind.REMOVE, 3), {3: MemberRow()}),
        (MembershipChange(ChangeKind.REMOVE, 4), {4: MemberRow()}),
        (MembershipChange(ChangeKind.REMOVE, 5), None),
        (MembershipChange(ChangeKind.REPLACE, 6, 1, "h:6"), {1: MemberRow(6, 1, instead=1, address="h:6")}),
        (MembershipChange(ChangeKind.REPLACE, 3, 2, "h:3"), None),
        (MembershipChange(ChangeKind.REPLACE, 4, 1, "h:4"), {4: MemberRow(4, 1, 4, 4, 0, 1, "h:4")}),
        (MembershipChange(ChangeKind.REPLACE, 1, 5, "h:1"), None),
        (MembershipChange(ChangeKind.REPLACE, 3, 5, "h:3"), None),
        (MembershipChange(ChangeKind.PROMOTE, 4), {4: MemberRow(4, 1, 4, 4, 0, 0, "h:4")}),
        (MembershipChange(ChangeKind.PROMOTE, 3), None),
        (MembershipChange(ChangeKind.PROMOTE, 1), None),
        (MembershipChange(ChangeKind.MOVE, 1, address="h:9"), {0: MemberRow(1, 0, 1, 1, 7, 0, "h:9")}),
        (MembershipChange(ChangeKind.MOVE, 1, address="h:1"), None),
    ],
    ids=str,
)
def test_each_operation_gives_the_expected_next_table(
    change: MembershipChange, changed: dict[int, MemberRow] | None
) -> None:
    found = validate_change(TABLE, change, HERE)
    if changed is None:
        assert found is None
        return
    assert found is not None
    assert (found.version, found.in_force) == (9, 100)
    assert {i: row for i, row in enumerate(found.rows) if row != ROWS[i]} == changed


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (MembershipChange(ChangeKind.ADD, 4, address="h:4"), "node 4 is an observer: use promote to give it a vote"),
        (MembershipChange(ChangeKind.ADD_OBSERVER, 3, address="h:3"), "node 3 is a learner already"),
        (MembershipChange(ChangeKind.REMOVE, 2), "no connection to node 9"),
        (
            MembershipChange(ChangeKind.REPLACE, 6, 4, "h:6"),
            "node 4 is an observer, not a voter.*add node 6, and remove node 4",
        ),
        (MembershipChange(ChangeKind.REPLACE, 6, 5, "h:6"), "node 5 is leaving, not a voter"),
        (MembershipChange(ChangeKind.REPLACE, 1, 99, "h:1"), "node 99 is not a member; there are nodes 1, 2, 3, 4, 5"),
        (MembershipChange(ChangeKind.REPLACE, 3, 99, "h:3"), "node 99 is not a member"),
        (
            MembershipChange(ChangeKind.REPLACE, 4, 5, "h:4"),
            "node 5 has no vote any more, and node 4 is an observer: use promote",
        ),
        (MembershipChange(ChangeKind.REPLACE, 3, 1, "h:3"), "node 3 is already replacing node 2"),
        (MembershipChange(ChangeKind.PROMOTE, 5), "being removed"),
        (MembershipChange(ChangeKind.MOVE, 1, address="h:4"), "node 4 is at h:4 already"),
    ],
    ids=str,
)
def test_impossible_operations_are_refused_with_a_reason(change: MembershipChange, why: str) -> None:
    table, here = TABLE, HERE
    if change.kind is ChangeKind.REMOVE:
        table = MembershipTable(9, 100, (*ROWS, MemberRow(9, 0, 9, 9, 0, 0, "h:99")))
    with pytest.raises(paxos.ChangeRefused, match=why):
        validate_change(table, change, here)


def test_a_repeated_removal_succeeds_after_the_member_is_gone() -> None:
    gone = MembershipChange(ChangeKind.REMOVE, 8)
    assert validate_change(TABLE, gone, ClusterView({}, {1, 2}, seen=True)) is None
    with pytest.raises(paxos.ChangeRefused, match="node 8 is not a member"):
        validate_change(TABLE, gone, HERE)
    # A replacement is complete, too, if the new node is a member.
    for new in (1, 3):
        assert (
            validate_change(
                TABLE, MembershipChange(ChangeKind.REPLACE, new, 8, f"h:{new}"), ClusterView({}, {1, 2}, seen=True)
            )
            is None
        )
    with pytest.raises(paxos.ChangeRefused, match="use promote"):
        validate_change(TABLE, MembershipChange(ChangeKind.REPLACE, 4, 8, "h:4"), ClusterView({}, {1, 2}, seen=True))
    assert [
        MembershipChange(kind, 1, 2).outgoing_node
        for kind in (ChangeKind.REMOVE, ChangeKind.REMOVE_FORCED, ChangeKind.REPLACE)
    ] == [1, 1, 2]
    assert MembershipChange(ChangeKind.ADD, 1).outgoing_node == 0


def test_a_cluster_has_at_most_31_members() -> None:
    full = MembershipTable(1, 0, tuple(MemberRow(i, 0, i, i, address=f"h:{i}") for i in range(1, 32)))
    with pytest.raises(paxos.ChangeRefused, match="31 members"):
        validate_change(full, MembershipChange(ChangeKind.ADD, 40, address="h:40"), HERE)
    with pytest.raises(paxos.ChangeRefused, match="31 members"):
        validate_change(full, MembershipChange(ChangeKind.REPLACE, 40, 1, "h:40"), HERE)
    place = MembershipTable(1, 0, (*full.rows[:5], MemberRow(), *full.rows[6:]))
    found = validate_change(place, MembershipChange(ChangeKind.ADD, 40, address="h:40"), HERE)
    assert found is not None
    assert found.rows[5].node == 40


def test_a_change_stores_only_the_address_that_it_names() -> None:
    """The leader's own cluster= may be wrong, so its addresses must not become those of the whole cluster."""
    table = MembershipTable(0, 0, (MemberRow(1), MemberRow(2), MemberRow()))
    here = ClusterView({1: "0.0.0.0:1", 2: "c:2", 3: "c:3"}, {1, 2})
    found = validate_change(table, MembershipChange(ChangeKind.ADD, 6, address="h:6"), here)
    assert found is not None
    assert [row.address for row in found.rows] == ["", "", "h:6"]
    moved = validate_change(table, MembershipChange(ChangeKind.MOVE, 2, address="c:2"), here)
    assert moved is not None
    assert [row.address for row in moved.rows] == ["", "c:2", ""], "the operator has named it"
    with pytest.raises(paxos.ChangeRefused, match="node 2 is at c:2"):
        validate_change(table, MembershipChange(ChangeKind.ADD, 6, address="c:2"), here)


@pytest.mark.parametrize("address", ["127.0.0.1:7", "[::1]:7", "localhost:7", "127.1:7", "[::ffff:127.0.0.1]:7"])
def test_a_loopback_address_is_refused_if_members_have_other_machines(address: str) -> None:
    table = MembershipTable(0, 0, (MemberRow(1), MemberRow(2)))
    add = MembershipChange.checked(ChangeKind.ADD, 6, 0, address)
    with pytest.raises(paxos.ChangeRefused, match=r"leads each machine to itself, and node 2 is at 10\.0\.0\.2:7"):
        validate_change(table, add, ClusterView({1: "0.0.0.0:7", 2: "10.0.0.2:7"}, {1, 2}))
    assert validate_change(table, add, ClusterView({1: "127.0.0.1:1", 2: "127.0.0.1:2"}, {1, 2})) is not None


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "0", "[::ffff:0.0.0.0]"])
def test_an_address_without_a_machine_is_refused(host: str) -> None:
    with pytest.raises(paxos.ConfigError, match="others cannot find it there: give the address of its machine"):
        member_address(f"{host}:7101")


def test_addresses_are_stored_in_one_form() -> None:
    assert member_address(" 127.0.0.1:7101 ") == "127.0.0.1:7101"
    assert member_address("[0:0::1]:7101") == "[::1]:7101"
    assert member_address("db-1.example:7101") == "db-1.example:7101"
    assert member_address("bücher.example:7101") == "xn--bcher-kva.example:7101"
    book = parse_cluster(1, {1: "bücher.example:7", 2: "[0:0::1]:7", 3: "127.0.0.1:7"})
    assert book == {1: ("xn--bcher-kva.example", 7), 2: ("::1", 7), 3: ("127.0.0.1", 7)}
