"""``paxos status`` and ``paxos member`` against served clusters, and the commands of the service that they use."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import paxos
from commands import DEADLINE, one_line
from kv_fakes import FakeNode
from kv_wire import Wire, with_server
from paxos.cli import main
from paxos.kv import KvServer
from ports import free_port
from process_cluster import Cluster, MakeCluster, Node, wait_until


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs a command in this process, because ``wait_until`` repeats commands and a process takes long to start."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        status = main(arguments)
    return subprocess.CompletedProcess(arguments, status, out.getvalue(), err.getvalue())


def at(node: Node) -> str:
    return f"127.0.0.1:{node.resp}"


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


@pytest.mark.processes
def test_members_are_added_and_removed_by_command(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.wait_ready()
    one = cluster.nodes[1]
    wait_until(lambda: all(member["answers"] for member in show(one)["members"]), "one address shows all members")
    assert [member["address"] for member in show(one)["members"]] == [cluster.nodes[n].address for n in (1, 2, 3)]
    head, _, titles, *rows = run("status", "--at", at(one)).stdout.splitlines()
    assert head.endswith("as node 1 sees it")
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
    wait_until(five.info, "node 5 answers")
    info = five.info()
    assert info is not None
    assert (info["paxos_member_role"], int(info["paxos_members_version"])) == ("observer", show(five)["version"])
    assert run("member", "promote", "5", "--at", at(five)).returncode == 0
    wait_until(lambda: roles(one)[5] == "voter", "node 5 votes")
    six = newcomer(cluster, 6)
    done = run("member", "replace", "5", "6", six.address, "--at", at(one))
    assert "learner, for 5" in done.stdout
    cluster.arguments = ["--set=when_removed=idle"]
    six.start()
    wait_until(lambda: roles(one) == {1: "voter", 2: "voter", 3: "voter", 6: "voter"}, "node 6 has taken its place")
    assert five.process is not None
    assert five.process.wait(DEADLINE) == 0
    five.process = None
    # With --when-removed idle, the process stays.
    assert run("member", "remove", "6", "--at", at(one)).returncode == 0
    wait_until(lambda: "removed=1" in (six.info() or {}).get("paxos_alarms", ""), "node 6 raises the alarm")
    assert six.process is not None
    assert six.process.poll() is None


@pytest.mark.processes
def test_refusals_take_one_line_and_ctrl_c_interrupts(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(size=2)
    cluster.wait_ready()
    one = cluster.nodes[1]
    for arguments, words in (
        (["remove", "9"], "node 9 is no member; there are nodes 1, 2"),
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

    def connected() -> int:
        with one.client() as client:
            return len(client.client_list()) - 1

    wait_until(lambda: connected() == 0, "the server has seen that the last command is gone")
    with subprocess.Popen(
        [sys.executable, "-m", "paxos", "member", "add", "9", "127.0.0.1:9", "--timeout", "600", "--at", at(one)],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
    ) as process:  # fmt: skip
        wait_until(connected, "the command is connected")
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE) == 130
        assert process.stderr is not None
        assert process.stderr.read().splitlines()[-1] == "paxos: interrupted"


# ---- without processes ----


def test_an_address_without_a_node_gives_a_clear_error(capsys: pytest.CaptureFixture[str]) -> None:
    port = free_port()
    for command in (["status"], ["member", "remove", "1"]):
        assert main([*command, "--at", f"127.0.0.1:{port}"]) == 1
        assert f"127.0.0.1:{port}: nothing listens there. If that node is down, ask another" in (
            err := capsys.readouterr().err
        )
        assert "Name the address that a running node was given with --resp" in err
    with socket.create_server(("127.0.0.1", 0)) as listener:
        other = listener.getsockname()[1]

        def answer() -> None:
            for _ in range(2):
                connection = listener.accept()[0]
                with connection:
                    connection.recv(100)
                    connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        thread = threading.Thread(target=answer)
        thread.start()
        for command in (["status"], ["member", "promote", "1"]):
            assert main([*command, "--at", f"127.0.0.1:{other}"]) == 1
            assert "no port of a node for clients" in (err := capsys.readouterr().err)
            assert "Name the address that a running node was given with --resp" in err
        thread.join(DEADLINE)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["status"], "Missing option '--at'"),
        (["status", "--at", "nowhere"], "is not HOST:PORT"),
        (["member", "add", "4"], "Missing argument"),
        (["member", "add", "x", "h:1", "--at", "h:1"], "'x' is not a valid integer"),
        (["member", "add", "0", "h:1", "--at", "h:1"], "0 is not in the range"),
        (["member", "add", "4", "nowhere", "--at", "h:1"], "'nowhere' is not HOST:PORT"),
        (["member", "move", "4", "h:1", "--at", "h:1", "--timeout", "0"], "0.0 is not in the range"),
        (["member", "rename", "4"], "No such command 'rename'"),
    ],
)
def test_wrong_usage_of_member_commands_is_refused(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert words in err


@pytest.mark.parametrize("command", [[], ["add"], ["remove"], ["replace"], ["promote"], ["move"]])
def test_each_member_command_has_an_example_in_its_help(command: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["member", *command, "--help"]) == 0
    assert "paxos member " + "".join(command) in capsys.readouterr().out


MEMBERS = [
    b"version", 3, b"pending", 1, b"members",
    [
        [b"node_id", 1, b"role", b"voter", b"address", b"10.0.0.1:7101", b"incarnation", b"ab" * 16, b"replaces", None],
        [b"node_id", 4, b"role", b"learner", b"address", b"10.0.0.4:7101", b"incarnation", b"", b"replaces", 1],
    ],
    b"waiting",
    [b"a change is chosen but not in force yet", b"node 4 cannot get its vote, because there is no connection to it: start it"],
]  # fmt: skip


def test_the_service_checks_and_runs_member_commands() -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Callable[[], Awaitable[Wire]]) -> None:
        wire = await connect()
        good = {
            "paxos.members": None,
            "PAXOS.MEMBER ADD 4 h:1": ("add", 4, "h:1", False, 10.0),
            "paxos.member add 4 h:1 observer timeout 2.5": ("add", 4, "h:1", True, 2.5),
            "PAXOS.MEMBER REMOVE 4": ("remove", 4, False, 10.0),
            "PAXOS.MEMBER REMOVE 4 FORCE": ("remove", 4, True, 10.0),
            "PAXOS.MEMBER REPLACE 4 5 h:1": ("replace", 4, 5, "h:1", 10.0),
            "PAXOS.MEMBER PROMOTE 4 TIMEOUT 1": ("promote", 4, 1.0),
            "PAXOS.MEMBER MOVE 4 h:1": ("move", 4, "h:1", 10.0),
        }
        wire.send(*good)
        assert await wire.replies(len(good)) == [MEMBERS] * len(good)
        assert node.changes == [call for call in good.values() if call is not None]
        bad = {
            "PAXOS.MEMBER": "wrong number of arguments for 'paxos.member' command",
            "PAXOS.MEMBERS 1": "wrong number of arguments for 'paxos.members' command",
            "PAXOS.MEMBER ADD": "wrong number of arguments for 'paxos.member|add' command",
            "PAXOS.MEMBER ADD 4 h:1 LEARNER": "wrong number of arguments for 'paxos.member|add' command",
            "PAXOS.MEMBER REMOVE 4 FORCE FORCE": "wrong number of arguments for 'paxos.member|remove' command",
            "PAXOS.MEMBER ADD -4 h:1": "'-4' is not a node id: node ids are numbers from 1 on",
            "PAXOS.MEMBER REMOVE \xb2": "'\xb2' is not a node id: node ids are numbers from 1 on",
            "PAXOS.MEMBER MOVE 4 h:1 TIMEOUT soon": "TIMEOUT 'soon': give seconds, up to 86400",
            "PAXOS.MEMBER MOVE 4 h:1 TIMEOUT nan": "TIMEOUT 'nan': give seconds, up to 86400",
            "PAXOS.MEMBER RENAME 4": "unknown subcommand 'RENAME'. "
            "Known subcommands: ADD, REMOVE, REPLACE, PROMOTE, MOVE, VOTERS",
        }
        wire.send(*bad)
        assert await wire.replies(len(bad)) == [("error", f"ERR {words}") for words in bad.values()]
        node.error = paxos.ChangeRefused("it is the only voter")
        wire.send("PAXOS.MEMBER REMOVE 1", "PING")
        assert await wire.replies(2) == [("error", "ERR it is the only voter"), b"PONG"]
        assert len(node.changes) == len(good)

    with_server(body)


def statuses(node: FakeNode, *commands: list[str]) -> list[int]:
    """Runs commands against a served node, and returns their exit statuses."""

    async def serve() -> list[int]:
        kv = KvServer(node)
        await kv.start("127.0.0.1", 0)
        try:
            where = f"127.0.0.1:{kv.address[1]}"
            return [await asyncio.to_thread(main, [*command, "--at", where]) for command in commands]
        finally:
            await kv.close()

    return asyncio.run(serve())


def test_the_command_line_prints_the_members_of_the_service(capsys: pytest.CaptureFixture[str]) -> None:
    assert statuses(FakeNode(), ["member", "replace", "1", "4", "10.0.0.4:7101"]) == [0]
    shown = [
        "members, version 3, as node 1 knows them; a change of the voters is not in force yet",
        "node  role            address        data directory",
        "1     voter           10.0.0.1:7101  abababab",
        "4     learner, for 1  10.0.0.4:7101  not joined yet",
        "waiting: a change is chosen but not in force yet",
        "waiting: node 4 cannot get its vote, because there is no connection to it: start it",
    ]
    advice = "now start node 4, with an empty directory: paxos run node.toml --node-id 4 "
        "--cluster 1=10.0.0.1:7101,4=10.0.0.4:7101"
    other = "if the other nodes run your own program, run that instead, with the same id and cluster"
    reminder = "if the other nodes have secret= or tls=, node 4 needs the same secret, or a certificate of its own"
    joins = "a node with join= needs no list of the others, and may keep its directory from before a removal"
    assert capsys.readouterr().out.splitlines() == [*shown, advice, other, reminder, joins]
