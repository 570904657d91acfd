"""``paxos status`` and ``paxos member`` against served clusters."""

import contextlib
import io
import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import paxos
from commands import DEADLINE, complaint, one_line, printed, shows
from paxos.cli import main
from paxos.recipes import Dict
from ports import free_port
from process_cluster import Cluster, MakeCluster, Node, wait_until


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs a command in this process, because ``wait_until`` repeats commands and a process takes long to start."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        status = main(arguments)
    return subprocess.CompletedProcess(arguments, status, out.getvalue(), err.getvalue())


def at(node: Node) -> str:
    return node.serve


def show(node: Node) -> dict[str, Any]:
    done = run("status", "--json", "--at", at(node))
    assert done.returncode in (0, 3, 4), done.stderr
    told: dict[str, Any] = json.loads(done.stdout)
    return told


def roles(node: Node) -> dict[int, str]:
    return {member["node_id"]: member["role"] for member in show(node)["members"]}


def newcomer(cluster: Cluster, node_id: int) -> Node:
    cluster.nodes[node_id] = node = Node(cluster, node_id, "127.0.0.1", free_port(), free_port())
    return node


@pytest.mark.long
@pytest.mark.processes
def test_members_are_added_and_removed_by_command(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.wait_ready()
    one = cluster.nodes[1]
    wait_until(lambda: all(member["answers"] for member in show(one)["members"]), "one address shows all members")
    assert [member["address"] for member in show(one)["members"]] == [cluster.nodes[n].address for n in (1, 2, 3)]
    head, identity, _, titles, *rows = run("status", "--at", at(one)).stdout.splitlines()
    assert head.endswith("as node 1 sees it")
    assert identity.startswith("its id is ")
    assert titles.split()[:8] == ["node", "role", "address", "data", "directory", "release", "lag", "free"]
    assert [row.replace(",", "").split()[:2] for row in rows[:3]] == [["1", "voter"], ["2", "voter"], ["3", "voter"]]

    four = newcomer(cluster, 4)
    done = run("member", "add", "4", four.address, "--at", at(cluster.nodes[2]))
    assert done.returncode == 0, done.stderr
    assert f"4     learner  {four.address}  not joined yet" in done.stdout
    assert (
        f"now start node 4, with an empty directory: paxos run node.toml --node-id 4 --cluster LIST,4={four.address}."
        in done.stdout
    )
    four.start()
    wait_until(lambda: roles(one) == {1: "voter", 2: "voter", 3: "voter", 4: "voter"}, "node 4 votes")
    assert run("member", "move", "4", four.address, "--at", at(four)).returncode == 0
    cluster.wait_ready()

    # The process of a removed node prints a line and ends with status 0.
    done = run("member", "remove", "4", "--json", "--at", at(four))
    assert done.returncode == 0, done.stderr
    assert [member["node_id"] for member in json.loads(done.stdout)["members"]] == [1, 2, 3]
    assert four.process is not None
    assert four.process.wait(DEADLINE) == 0
    four.process = None
    assert "paxos: node 4 has been removed from the cluster, and ends" in four.output.read_text()

    five = newcomer(cluster, 5)
    del cluster.nodes[4]
    assert run("member", "add", "5", five.address, "--observer", "--at", at(one)).returncode == 0
    five.start()
    wait_until(lambda: show(one)["members"][3]["incarnation"], "node 5 has joined")
    wait_until(lambda: (five.info() or {}).get("paxos_member_role") == "observer", "node 5 observes the keys")
    with paxos.connect_sync(at(five)) as client:
        keys = client.group("redis")  # INFO describes this group
        wait_until(lambda: int(five.info()["paxos_members_version"]) == keys.status().members_version, "one version")
    assert run("member", "promote", "5", "--at", at(five)).returncode == 0
    wait_until(lambda: roles(one)[5] == "voter", "node 5 votes")
    six = newcomer(cluster, 6)
    done = run("member", "replace", "5", "6", six.address, "--at", at(one))
    assert f"6     learner  {six.address}" in done.stdout  # with named groups, the members do not name the old node
    cluster.arguments = ["--set=when_removed=idle"]
    six.start()
    wait_until(lambda: roles(one) == {1: "voter", 2: "voter", 3: "voter", 6: "voter"}, "node 6 has taken its place")
    assert five.process is not None
    assert five.process.wait(DEADLINE) == 0
    five.process = None
    # With when_removed=idle, the process stays.
    assert run("member", "remove", "6", "--at", at(one)).returncode == 0
    wait_until(lambda: "removed=1" in (six.info() or {}).get("paxos_alarms", ""), "node 6 raises the alarm")
    assert six.process is not None
    assert six.process.poll() is None


@pytest.mark.long
@pytest.mark.processes
def test_refusals_take_one_line_and_ctrl_c_interrupts(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(size=2)
    cluster.wait_ready()
    one = cluster.nodes[1]
    for arguments, words in (
        (["remove", "9"], "node 9 is not a member; there are nodes 1, 2"),
        (["add", "9", cluster.nodes[2].address], "node 2 is at"),
        (["replace", "1", "2", cluster.nodes[2].address], "node 2 is a voter already"),
    ):
        done = run("member", *arguments, "--at", at(one))
        assert done.returncode == 1
        assert words in one_line(done.stderr)
    cluster.nodes[2].kill()
    done = run("member", "add", "9", "127.0.0.1:9", "--timeout", "0.5", "--at", at(one))
    assert done.returncode == 1
    assert f"{at(one)}: adding node 9 was not finished within 0.5 s, but may still happen" in one_line(done.stderr)

    def asked() -> int:
        return one.output.read_text().count("asks for 'CHANGEMEMBERS")

    before = asked()
    with subprocess.Popen(
        [sys.executable, "-m", "paxos", "member", "add", "9", "127.0.0.1:9", "--timeout", "600", "--at", at(one)],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
    ) as process:  # fmt: skip
        wait_until(lambda: asked() > before, "the node has the call")
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE) == 130
        assert process.stderr is not None
        assert process.stderr.read().splitlines()[-1] == "paxos: interrupted"


# ---- without processes ----


def test_an_address_without_a_node_gives_a_clear_error() -> None:
    port = free_port()
    for command in (["status"], ["member", "remove", "1"]):
        err = complaint(1, *command, "--at", f"127.0.0.1:{port}")
        assert f"127.0.0.1:{port}: nothing listens there. If that node is down, ask another" in err
        assert "Name the address that a running node has as serve" in err


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["status"], "give --at ADDRESS, or -c FILE"),
        (["status", "--at", "nowhere"], "is not HOST:PORT"),
        (["member", "add", "4"], "Missing argument"),
        (["member", "add", "x", "h:1", "--at", "h:1"], "'x' is not a valid integer"),
        (["member", "add", "0", "h:1", "--at", "h:1"], "0 is not in the range"),
        (["member", "add", "4", "nowhere", "--at", "h:1"], "'nowhere' is not HOST:PORT"),
        (["member", "move", "4", "h:1", "--at", "h:1", "--timeout", "0"], "0.0 is not in the range"),
        (["member", "rename", "4"], "No such command 'rename'"),
    ],
)
def test_wrong_usage_of_member_commands_is_refused(arguments: list[str], words: str) -> None:
    assert words in complaint(2, *arguments)


def test_a_change_prints_the_members_and_what_to_do_next(tmp_path: Path) -> None:
    one, four, serve = (f"127.0.0.1:{free_port()}" for _ in range(3))
    with paxos.SyncNode.open(
        tmp_path, node_id=1, cluster={1: one}, state_machine=Dict, serve=serve, mirror=False
    ) as node:
        node.admin.move(1, one, timeout=DEADLINE)
        assert "now start" not in printed(0, "member", "move", 1, one, "--at", serve)
        said, members = printed(0, "member", "replace", 1, 4, four, "--at", serve), node.members()
    expected = f"""
        members, version {members.version}, as node 1 knows them
        node  role            address ... data directory
        1     voter           {one} ...{members.members[0].incarnation[:8]}
        4     learner, for 1  {four} ...not joined yet
        waiting: node 4 cannot get its vote, because there is no connection to it: start it
        now start node 4, with an empty directory: paxos run node.toml --node-id 4 --cluster 1={one},4={four}
        if the other nodes run your own program, ...
        if the other nodes have secret= or tls=, node 4 needs ...
        a node with join= ...
    """
    shows(said, expected)
