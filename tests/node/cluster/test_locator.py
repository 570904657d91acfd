"""A node tells a client's node how well it can serve a group, and at which address."""

from pathlib import Path
from unittest.mock import Mock

import pytest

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


@pytest.mark.parametrize(
    ("hosts", "zones", "serves", "hidden"),
    [
        ("a b", "ab", ["a:1", "b:1"], []),
        ("a b", "zz", ["a:1", ""], [2]),
        ("a b", "ab", ["127.0.0.1:1", "unix:2"], [1, 2]),
        ("a b", "ab", ["unix:1", "unix:1"], [1, 2]),
        ("a a", "aa", ["", "unix:2"], []),
        ("localhost localhost", "ab", ["localhost:1", "localhost:2"], []),
        ("localhost localhost", "ab", ["unix:1", "unix:2"], []),
        ("localhost localhost", "ab", ["unix:1", "unix:elsewhere"], [1, 2]),
    ],
)
def test_clients_on_other_machines_need_a_tcp_address(
    hosts: str, zones: str, serves: list[str], hidden: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for socket in "12":
        Path(socket).touch()
    groups = Mock()
    groups.first.members.now = {}
    locator = Locator(groups, Mock(), {node: f"{host}:7101" for node, host in enumerate(hosts.split(), 1)})
    assert locator.out_of_reach(dict(enumerate(serves, 1)), set(zones)) == hidden
