"""The table of groups."""

from __future__ import annotations

import io
from types import SimpleNamespace
from typing import Any

import pytest

from paxos.errors import ConfigError
from paxos.members.membership import Table
from paxos.system.group_table import (
    MAX_NAME,
    GroupTable,
    checked_name,
    pack_create,
    pack_drop,
    pack_joining,
    pack_kinds,
    pack_leaving,
    pack_voters,
)

MEMBERS = [(node, f"{node:032x}") for node in (1, 2, 3)]


def table_with(*kinds: str, listener: Any = None) -> GroupTable:
    table = GroupTable(listener)
    for node, _ in MEMBERS:
        table.apply(node, pack_kinds(node, kinds))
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
    first = table.apply(10, pack_create("orders", "ledger", MEMBERS, True)).group
    assert first is not None
    table.apply(11, pack_drop("orders"))
    table = copy_of(table)
    again = table.apply(12, pack_create("orders", "ledger", MEMBERS, True)).group
    assert again is not None
    assert (first.id, again.id) == (1, 2)
    assert [row.name for row in made] == ["orders"]
    assert dropped == [first]


def test_creating_an_existing_group_returns_it() -> None:
    table = table_with("ledger", "queue")
    first = table.apply(10, pack_create("orders", "ledger", MEMBERS, True))
    assert table.apply(11, pack_create("orders", "ledger", MEMBERS[:1], False)) == first
    refused = table.apply(12, pack_create("orders", "queue", MEMBERS, True))
    assert refused.group is None
    assert "'ledger'" in refused.refusal


def test_a_group_needs_a_kind_that_all_its_voters_know() -> None:
    table = table_with("ledger")
    table.apply(9, pack_kinds(3, ["other"]))
    answer = table.apply(10, pack_create("orders", "ledger", MEMBERS, True))
    assert answer.missing == (3,)
    assert table.apply(11, pack_create("orders", "ledger", MEMBERS[:2], False)).group is not None


def test_only_a_newer_report_changes_the_voters() -> None:
    table = table_with("ledger")
    table.apply(10, pack_create("orders", "ledger", MEMBERS, True))
    table.apply(11, pack_voters(1, 5, [1, 2, 4]))
    table.apply(12, pack_voters(1, 4, [1, 2, 3]))
    assert copy_of(table).rows[1].voters == (1, 2, 4)


def test_the_first_members_are_voters_with_their_incarnations() -> None:
    row = table_with("ledger").apply(10, pack_create("orders", "ledger", MEMBERS, True)).group
    assert row is not None
    table = Table.decode(row.first_members())
    assert table.version == 1
    assert [(r.node, r.inc_lo) for r in table.rows] == [(1, 1), (2, 2), (3, 3)]
    assert table.voters == {1, 2, 3}


@pytest.mark.parametrize("record", [b"", b"\x02{}", b"\x01", b"\x01[]", b'\x01{"do":"fly"}', b'\x01{"do":"drop"}'])
def test_bytes_that_are_no_record_change_nothing(record: bytes) -> None:
    table = table_with("ledger")
    assert table.apply(10, record).refusal
    assert not table.rows


def test_names_are_printable_and_short() -> None:
    assert checked_name("group", "Bücher 7") == "Bücher 7"
    for name in ("", "a\nb", 7, "x" * (MAX_NAME + 1)):
        with pytest.raises(ConfigError):
            checked_name("group", name)


def test_only_one_node_leaves_the_groups_at_a_time() -> None:
    """Several requests to remove nodes at once left a group with a single voter. Simulated campaigns found this."""
    table = GroupTable()
    assert not table.apply(1, pack_leaving(1, 0)).refusal
    assert table.apply(2, pack_leaving(2, 0)).refusal == "node 1 leaves first"
    assert table.leaving == {1: 0}
    table.apply(3, pack_leaving(1, None))
    assert not table.apply(4, pack_leaving(2, 3)).refusal
    assert not table.apply(5, pack_leaving(2, 0)).refusal
    assert table.leaving == {2: 0}


def test_no_group_is_made_with_a_node_that_is_leaving() -> None:
    """A node was removed while a group with its vote was being made. The group had no majority any more. Simulated
    campaigns found this."""
    table = table_with("ledger")
    table.apply(10, pack_leaving(3, 0))
    assert table.apply(11, pack_create("orders", "ledger", MEMBERS, True)).missing == (3,)
    table.apply(12, pack_leaving(3, None))
    late = table.apply(13, pack_create("orders", "ledger", MEMBERS, True))
    assert late.missing == (3,), "the request comes from a node that has not caught up"
    assert table.apply(14, pack_create("orders", "ledger", MEMBERS[:2], True)).group


def test_a_late_request_makes_no_group_with_a_node_that_has_left_and_come_back() -> None:
    table, state = GroupTable(), io.BytesIO()
    for instance, record in enumerate([pack_kinds(1, ["a"]), pack_leaving(1, None), pack_kinds(1, ["a"])]):
        table.apply(instance, record)
    table.snapshot(state)
    table.restore(io.BytesIO(state.getvalue()))
    assert table.apply(3, pack_create("g", "a", [(1, "01" * 16)], True, seen=0)).missing == (1,)
    assert table.apply(4, pack_create("g", "a", [(1, "02" * 16)], True, seen=3)).group is not None


def test_a_node_is_joining_until_newer_members_do_not_have_it_as_a_learner() -> None:
    table = table_with("ledger")
    table.apply(10, pack_create("a", "ledger", MEMBERS, True))
    for record, joining in (
        (pack_joining(1, 2, 4), {1: {4: 2}}),
        (pack_joining(1, 1, 4), {1: {4: 2}}),
        (pack_voters(1, 2, [1, 2]), {1: {4: 2}}),
        (pack_voters(1, 3, [1, 2], [4]), {1: {4: 2}}),
        (pack_voters(1, 4, [1, 2, 4]), {}),
        (pack_joining(1, 2, 4), {}),
        (pack_leaving(5, 0), {}),
        (pack_joining(1, 4, 5), {}),
        (pack_joining(1, 4, 6), {1: {6: 4}}),
        (pack_drop("a"), {}),
    ):
        table.apply(11, record)
        assert copy_of(table).joining == joining, record
