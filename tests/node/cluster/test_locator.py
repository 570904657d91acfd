"""A node tells a client's node how well it can serve a group, and at which address."""

from __future__ import annotations

from unittest.mock import Mock

from paxos.group.tasks.messages import AskHosting, Hosting
from paxos.node.cluster.locator import Locator


def answer(
    *,
    leads: bool = False,
    hosts: tuple[int, ...] = (1,),
    hangs: bool = False,
    arrives: bool = False,
    moved_to: str = "",
    serve: str = "0.0.0.0:7201",
) -> Hosting:
    group = Mock(node_id=1, leads=lambda: leads, state=Mock(needs_checkpoint=False, hangs=hangs))
    groups = Mock(running={7: group}, is_arriving=lambda row: arrives, first=Mock(node_id=1))
    groups.table.rows = {7: Mock(everywhere=False, hosts=hosts)}
    groups.first.members.now = {1: Mock(address=moved_to)}
    locator = Locator(groups, Mock(), {1: "10.0.0.1:7101"})
    locator.serve_at(serve)
    return locator._own(AskHosting(7))


def test_the_leader_comes_first_and_a_node_without_the_state_last() -> None:
    worst_first = answer(arrives=True), answer(hangs=True), answer(hosts=(2,), leads=True), answer(), answer(leads=True)
    assert [each.rank for each in worst_first] == [0, 1, 2, 3, 4]


def test_a_node_that_serves_at_all_addresses_names_its_newest_host() -> None:
    assert answer().address == "10.0.0.1:7201"
    assert answer(moved_to="10.0.1.1:7101").address == "10.0.1.1:7201"
    assert answer(serve="10.0.2.1:7201").address == "10.0.2.1:7201"
