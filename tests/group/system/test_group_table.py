"""The table of groups."""

import io
import random
from types import SimpleNamespace
from typing import Any

import pytest

from paxos.errors import ConfigError
from paxos.group.members.member_table import MAX_NAME_BYTES, MembershipTable
from paxos.group.system.group_names import checked_name
from paxos.group.system.group_table import GroupTable
from paxos.group.system.records import (
    BeginDrop,
    CreateGroup,
    DropGroup,
    KnownKinds,
    NodeJoining,
    NodeLeaving,
    ReportVoters,
    SetHosts,
    SetVoters,
)

MEMBERS = [(node, f"{node:032x}") for node in (1, 2, 3)]


def table_with(*kinds: str, listener: Any = None) -> GroupTable:
    table = GroupTable(listener)
    for node, _ in MEMBERS:
        table.change(node, KnownKinds(node, kinds))
    return table


def copy_of(table: GroupTable) -> GroupTable:
    out, copy = io.BytesIO(), GroupTable()
    table.snapshot(out)
    copy.restore(io.BytesIO(out.getvalue()))
    again = io.BytesIO()
    copy.snapshot(again)
    assert again.getvalue() == out.getvalue()
    return copy


def test_a_dropped_group_never_gives_its_id_to_another() -> None:
    made, dropped = [], []
    table = table_with("ledger", listener=SimpleNamespace(made=made.append, dropped=dropped.append))
    first = table.change(10, CreateGroup("orders", "ledger", MEMBERS, True)).group
    assert first is not None
    table.change(11, DropGroup("orders"))
    table = copy_of(table)
    again = table.change(12, CreateGroup("orders", "ledger", MEMBERS, True)).group
    assert again is not None
    assert (first.id, again.id) == (1, 2)
    assert [row.name for row in made] == ["orders"]
    assert dropped == [first]


def test_creating_an_existing_group_returns_it() -> None:
    table = table_with("ledger", "queue")
    first = table.change(10, CreateGroup("orders", "ledger", MEMBERS, True))
    assert table.change(11, CreateGroup("orders", "ledger", MEMBERS[:1], False)) == first
    refused = table.change(12, CreateGroup("orders", "queue", MEMBERS, True))
    assert refused.group is None
    assert "'ledger'" in refused.refusal


def test_a_group_needs_a_kind_that_all_its_voters_know() -> None:
    table = table_with("ledger")
    table.change(9, KnownKinds(3, ("other",)))
    answer = table.change(10, CreateGroup("orders", "ledger", MEMBERS, True))
    assert answer.missing == (3,)
    assert table.change(11, CreateGroup("orders", "ledger", MEMBERS[:2], False)).group is not None


def test_only_a_newer_report_changes_the_voters() -> None:
    table = table_with("ledger")
    table.change(10, CreateGroup("orders", "ledger", MEMBERS, True))
    table.change(11, ReportVoters(1, 5, [1, 2, 4]))
    table.change(12, ReportVoters(1, 4, [1, 2, 3]))
    assert copy_of(table).rows[1].voters == (1, 2, 4)


def test_the_first_members_are_voters_with_their_incarnations() -> None:
    row = table_with("ledger").change(10, CreateGroup("orders", "ledger", MEMBERS, True)).group
    assert row is not None
    table = MembershipTable.decode(row.first_members())
    assert table.version == 1
    assert [(r.node, r.inc_lo) for r in table.rows] == [(1, 1), (2, 2), (3, 3)]
    assert table.voters == {1, 2, 3}


def test_names_are_printable_and_short() -> None:
    assert checked_name("group", "Bücher 7") == "Bücher 7"
    for name in ("", "a\nb", 7, "x" * (MAX_NAME_BYTES + 1)):
        with pytest.raises(ConfigError):
            checked_name("group", name)


def test_only_one_node_leaves_the_groups_at_a_time() -> None:
    """Several removals at once could leave a group with a single voter."""
    table = GroupTable()
    assert not table.change(1, NodeLeaving(1, 0)).refusal
    assert table.change(2, NodeLeaving(2, 0)).refusal == "node 1 leaves first"
    assert table.leaving == {1: 0}
    table.change(3, NodeLeaving(1, None))
    assert not table.change(4, NodeLeaving(2, 3)).refusal
    assert not table.change(5, NodeLeaving(2, 0)).refusal
    assert table.leaving == {2: 0}


def test_no_group_is_made_with_a_node_that_is_leaving() -> None:
    """If a node is removed while a group with its vote is being made, that group could lose its majority."""
    table = table_with("ledger")
    table.change(10, NodeLeaving(3, 0))
    assert table.change(11, CreateGroup("orders", "ledger", MEMBERS, True)).missing == (3,)
    table.change(12, NodeLeaving(3, None))
    late = table.change(13, CreateGroup("orders", "ledger", MEMBERS, True))
    assert late.missing == (3,), "the request comes from a node that has not caught up"
    assert table.change(14, CreateGroup("orders", "ledger", MEMBERS[:2], True)).group


def test_a_late_request_makes_no_group_with_a_node_that_has_left_and_come_back() -> None:
    table, state = GroupTable(), io.BytesIO()
    for instance, record in enumerate([KnownKinds(1, ("a",)), NodeLeaving(1, None), KnownKinds(1, ("a",))]):
        table.change(instance, record)
    table.snapshot(state)
    table.restore(io.BytesIO(state.getvalue()))
    assert table.change(3, CreateGroup("g", "a", [(1, "01" * 16)], True, seen=0)).missing == (1,)
    assert table.change(4, CreateGroup("g", "a", [(1, "02" * 16)], True, seen=3)).group is not None


def test_a_node_is_joining_until_newer_members_do_not_have_it_as_a_learner() -> None:
    table = table_with("ledger")
    table.change(10, CreateGroup("a", "ledger", MEMBERS, True))
    for record, joining in (
        (NodeJoining(1, 2, 4), {1: {4: 2}}),
        (NodeJoining(1, 1, 4), {1: {4: 2}}),
        (ReportVoters(1, 2, [1, 2]), {1: {4: 2}}),
        (ReportVoters(1, 3, [1, 2], [4]), {1: {4: 2}}),
        (ReportVoters(1, 4, [1, 2, 4]), {}),
        (NodeJoining(1, 2, 4), {}),
        (NodeLeaving(5, 0), {}),
        (NodeJoining(1, 4, 5), {}),
        (NodeJoining(1, 4, 6), {1: {6: 4}}),
        (DropGroup("a"), {}),
    ):
        table.change(11, record)
        assert copy_of(table).joining == joining, record


def test_a_late_proposal_of_hosts_does_not_undo_the_choice_of_an_operator() -> None:
    table = table_with("ledger")
    row = table.change(10, CreateGroup("a", "ledger", MEMBERS, False)).group
    assert row is not None
    assert table.change(11, SetVoters(1, [1, 9])).missing == (9,)
    table.change(12, SetVoters(1, [2]))
    table.change(13, SetHosts(1, [1, 2], row.placement))
    assert [(each.hosts, each.wanted) for each in copy_of(table).rows.values()] == [((2,), 1)]


def test_a_late_record_neither_revives_a_dropped_group_nor_drops_a_new_one() -> None:
    """Rule 92. The node that proposes a record may not know the drop yet, so the table decides."""
    table = table_with("ledger")

    def create(name: str, since: int) -> int | None:
        row = table.change(10, CreateGroup(name, "ledger", MEMBERS, True, since=since)).group
        return row and row.id

    assert [create("a", 0), create("b", 0), create("c", 0)] == [1, 2, 3]
    table.change(10, DropGroup("b", 2))
    assert [create("a", 0), create("b", 0), create("b", 1), create("b", 2)] == [1, None, None, 4]
    table.change(10, BeginDrop("b", 2))
    assert not table.dropping
    table.change(10, DropGroup("b", 4))
    assert [create("b", 3), create("b", 4)] == [None, 5]


def test_names_ids_and_epochs_follow_a_model_through_any_creates_drops_and_restarts() -> None:
    """Rules 41 and 43. The clocks of the callers are wrong, groups end in any order, and records come late."""
    for seed in range(20):
        dice, table = random.Random(seed), table_with("ledger")
        ids: dict[str, int] = {}  # the groups that exist
        epochs: dict[str, int] = {}  # the newest epoch of each name
        dropping, newest = set(), 0
        for instance in range(10, 70):
            name, event = dice.choice("abc"), dice.random()
            if event < 0.45:
                wall = dice.randrange(1000)
                row = table.change(instance, CreateGroup(name, "ledger", MEMBERS, True, epoch=wall)).group
                assert (row is None) == (name in dropping)
                if row is not None and name not in ids:
                    assert row.first_epoch == row.epoch >= max(wall, epochs.get(name, 0) + 1)
                    ids[name], epochs[name], newest = newest + 1, row.epoch, newest + 1
            elif event < 0.6:
                table.change(instance, BeginDrop(name))
                dropping |= ids.keys() & {name}
            elif event < 0.9:
                id_ = dice.choice([0, ids.get(name, 0), dice.randint(0, newest)])
                table.change(instance, DropGroup(name, id_))
                if name in ids and id_ in (0, ids[name]):
                    del ids[name]
                    dropping.discard(name)
            else:
                table = copy_of(table)
            assert table.names == ids == {row.name: id_ for id_, row in table.rows.items()}
            assert table.dropping.keys() == {ids[name] for name in dropping}
            assert [id_ for id_ in range(1, newest + 2) if not table.was_dropped(id_)] == [*ids.values(), newest + 1]


def test_each_user_leaves_groups_to_the_others_and_to_operators(monkeypatch: pytest.MonkeyPatch) -> None:
    def fill(owner: str, creator: int = 1) -> int:
        before = table.newest
        for number in range(before, before + 40):
            table.change(9, CreateGroup(f"g{number}", "ledger", MEMBERS, True, creator=creator, owner=owner))
        return table.newest - before

    for name, value in {"MAX_GROUPS": 30, "USER_GROUPS": 16, "RESERVED_GROUPS": 4}.items():
        monkeypatch.setattr(f"paxos.group.system.group_table.{name}", value)
    table = table_with("ledger")
    assert table.limits() == [("groups", 0, 30), ("user-groups", 0, 12)]
    assert fill("greedy") == 12
    assert table.limits() == [("groups", 12, 30), ("user-groups", 12, 12)]
    table = copy_of(table)
    table.change(9, DropGroup("g0"))
    assert [fill(owner) for owner in ("greedy", "second", "third", "")] == [1, 3, 1, 14]
    table.change(9, DropGroup("g1"))
    assert (fill("late"), fill("restored", creator=0)) == (0, 1)


def test_a_kind_has_groups_until_the_last_is_dropped() -> None:
    table = table_with("ledger", "queue")
    for name in ("one", "one", "two"):
        table.change(10, CreateGroup(name, "ledger", MEMBERS, True))
    for each in (copy_of(table), table):
        for name in ("one", "one", "two"):
            assert (each.has_groups("ledger"), each.has_groups("queue")) == (True, False)
            each.change(11, DropGroup(name))
        assert not each.has_groups("ledger")
