"""``paxos member rebalance``. tests/node/cluster/test_placing.py has the moves themselves."""

import contextlib
import io
import json
from pathlib import Path

import pytest

import paxos
from commands import complaint, printed
from nodes import DEADLINE, book
from paxos.cli import main
from paxos.offline.stopped_node import StoppedNode
from user_machines import Account


@pytest.mark.long
def test_nothing_changes_before_the_plan_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    cluster, command = book(3), ("member", "rebalance", "--at", "unix:1.sock")
    with contextlib.ExitStack() as stack:
        nodes = [
            stack.enter_context(paxos.SyncNode.open(
                str(id_), node_id=id_, cluster=cluster, kinds={"account": Account}, serve=f"unix:{id_}.sock",
                zone="far" if id_ == 3 else None, mirror=False, election_timeout=2.0,
            ))
            for id_ in cluster
        ]  # fmt: skip
        for name, voters in {"a": None, "b": None, "mine": [1, 2, 3]}.items():
            nodes[0].create_group(name, kind="account", voters=voters, timeout=DEADLINE)
        plan = printed(0, *command, "--replicas", "2", "--dry-run")
        assert ["1", "127.0.0.1", "3", "2"] in map(str.split, plan.splitlines())
        assert ["3", "far", "3", "3"] in map(str.split, plan.splitlines())
        assert "groups to move: 2 of 3; copies to make: 0\npinned, so not moved: mine\n" in plan
        assert "2 of the groups will survive fewer losses of nodes: 0 instead of 1" in plan
        assert "callers at an embedded node or a Unix socket cannot follow" in plan
        monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
        assert main([*command, "--replicas", "2"])
        assert "replicas: all; groups to move: 0" in printed(0, *command)
        capsys.readouterr()
        assert not main([*command, "--replicas", "2", "--yes", "--json"])
        assert sorted(move["after"] for move in json.loads(capsys.readouterr().out)["moves"]) == [[1, 3], [2, 3]]
        assert sorted(group.voters for group in nodes[0].groups()) == [(1, 2, 3), (1, 3), (2, 3)]
        assert "replicas: 2; groups to move: 0" in printed(0, *command)
        main(["status", "--at", "unix:1.sock"])  # a slow disk may make the cluster degraded
        assert "; replicas: 2\n" in capsys.readouterr().out
        nodes[2].admin.backup("saved")
    new = "4=one:4,5=ONE:5,6=one:6,7=two:7"
    said = printed(0, "backup", "restore", "saved", "--copy", "--cluster", new, "--to", "new")
    assert "paxos member rebalance" in said
    with StoppedNode("new/7") as alone:
        assert len(alone.groups()) == 3


@pytest.mark.long
def test_no_group_leaves_a_machine_unless_clients_can_follow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    cluster, serves = book(3), book(1) | {2: "unix:2.sock"}
    command = "member", "rebalance", "--at", serves[1], "--yes", "--replicas"
    with contextlib.ExitStack() as stack:
        node, *_ = [
            stack.enter_context(paxos.SyncNode.open(
                str(id_), node_id=id_, cluster=cluster, kinds={"account": Account}, serve=serves.get(id_),
                zone=f"z{id_}", mirror=False, election_timeout=2.0,
            ))
            for id_ in cluster
        ]  # fmt: skip
        node.create_group("a", kind="account", voters=[1, 3], timeout=DEADLINE)
        printed(0, *command, "all", "--unpin", "a")
        assert "cannot follow a group to nodes 2, 3" in complaint(1, *command, "2")
        node.admin.remove(3, timeout=DEADLINE)


@pytest.mark.parametrize("wrong", ["0", "-1", "three"])
def test_wrong_replicas_are_refused(wrong: str) -> None:
    assert "such as 3" in complaint(2, "member", "rebalance", "--at", "unix:nobody", "--replicas", wrong)


def test_replicas_in_a_file_name_the_command(tmp_path: Path) -> None:
    (file := tmp_path / "node.toml").write_text("replicas = 3\n")
    assert "paxos member rebalance --replicas N" in complaint(2, "run", str(file))
