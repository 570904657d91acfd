"""Where a node serves other processes, and who may use it."""

import asyncio
import json
import os
import socket
import stat
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Journal, book
from paxos.cli import main
from paxos.syscalls import SOCKET_PATH_BYTES
from ports import free_port

pytestmark = pytest.mark.slow


class Echo(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        return value

    def read(self, query: bytes) -> bytes:
        return query

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"nothing")

    def restore(self, reader: paxos.SnapshotReader) -> None:
        reader.read()


def opened(path: Path, serve: str) -> paxos.SyncNode:
    return paxos.SyncNode.open(path / "data", node_id=1, cluster=book(1), state_machine=Echo, serve=serve)


def test_only_the_own_user_can_use_the_socket_and_closing_removes_it(tmp_path: Path) -> None:
    path = tmp_path / "node.sock"
    with opened(tmp_path, f"unix:{path}"):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert not path.exists()


def test_the_socket_of_a_dead_process_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "node.sock"
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))
    with opened(tmp_path, f"unix:{path}"), paxos.connect_sync(f"unix:{path}") as client:
        assert client.read(b"a", consistency="stale") == b"a"


def test_the_socket_of_a_running_process_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "node.sock"
    with opened(tmp_path, f"unix:{path}"):
        for _ in range(2):
            with pytest.raises(paxos.ConfigError, match="another process serves there"):
                opened(tmp_path / "other", f"unix:{path}")
        with paxos.connect_sync(f"unix:{path}") as client:
            assert client.read(b"a", consistency="stale") == b"a"


def test_a_new_socket_at_the_same_path_is_not_removed(tmp_path: Path) -> None:
    path = tmp_path / "node.sock"
    with opened(tmp_path, f"unix:{path}"), socket.socket(socket.AF_UNIX) as other:
        path.unlink()
        other.bind(str(path))
    assert path.exists()


@pytest.mark.parametrize(
    ("serve", "words"),
    [
        ("unix:{tmp}/data.txt", "this is a file, and no socket"),
        ("unix:{tmp}/none/node.sock", "create the folder .*/none first"),
        ("unix:{tmp}/" + 100 * "x", f"has at most {SOCKET_PATH_BYTES} bytes"),
        ("node.sock", "is not HOST:PORT"),
        ("0.0.0.0:{port}", "need no password.*access.password_file.*insecure=True"),
        ("127.0.0.1:{taken}", "the port is in use.*serve="),
        (7201, "is not a string such as"),
    ],
)
def test_an_unusable_address_is_refused_with_the_way_out(serve: Any, words: str, tmp_path: Path) -> None:
    (tmp_path / "data.txt").write_text("kept")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        if isinstance(serve, str):
            serve = serve.format(tmp=tmp_path, port=free_port(), taken=taken.getsockname()[1])
        with pytest.raises(paxos.ConfigError, match=words):
            opened(tmp_path, serve)

        async def main() -> None:
            with pytest.raises(paxos.ConfigError, match=words):
                await paxos.Node.open(tmp_path / "data", node_id=1, cluster=book(1), state_machine=Echo, serve=serve)

        asyncio.run(main())
    assert (tmp_path / "data.txt").read_text() == "kept"


def test_a_node_also_serves_a_tcp_port(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with opened(tmp_path, address), paxos.connect_sync(address) as client:
        client.wait_ready(DEADLINE)
        values = [bytes([i]) * 100_000 for i in range(40)]
        assert client.propose_many(values) == values


def test_a_node_that_does_not_open_leaves_no_socket(tmp_path: Path) -> None:
    path = tmp_path / "node.sock"
    usual: dict[str, Any] = {"node_id": 2, "cluster": book(1), "state_machine": Journal, "serve": f"unix:{path}"}
    with pytest.raises(paxos.ConfigError, match="node_id=2 is not in cluster="):
        paxos.SyncNode.open(tmp_path / "data", **usual)
    assert not path.exists()
    with pytest.raises(paxos.ConfigError, match="node_id=2 is not in cluster="):
        asyncio.run(paxos.Node.open(tmp_path / "data", **usual))
    assert not path.exists()


def test_a_request_of_a_web_page_is_refused(tmp_path: Path) -> None:
    """A page in a browser can send any body to a port of this machine."""
    port = free_port()
    with opened(tmp_path, f"127.0.0.1:{port}") as node:
        node.wait_ready(DEADLINE)
        with socket.create_connection(("127.0.0.1", port), DEADLINE) as browser:
            browser.sendall(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nCALL 1 '' PROPOSE 5 0 '' '' stolen\r\n")
            answer = b""
            while part := browser.recv(1000):
                answer += part
        assert answer.startswith(b"-PaxosError this is a node for paxos.connect()")
        assert answer.count(b"\r\n") == 1
        node.propose(b"later")
        assert node.status().commits == 1, "the value in the request was not proposed"


def test_the_command_line_reaches_an_embedded_node(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def run(*words: str) -> Any:
        status = main([*words, "--json"] if "skip" not in words else words)
        out, err = capsys.readouterr()
        return json.loads(out) if status in (0, 3) else err

    address = f"unix:{tmp_path}/node.sock"
    at = ["--at", address]
    with opened(tmp_path, address) as node:
        node.wait_ready(DEADLINE)
        node.propose(b"a")
        assert run("admin", "checkpoint", *at) == {
            "node": 1,
            "groups": [{"name": "", "checkpoint": node.status().chosen, "before": 0}],
            "elsewhere": [],
        }
        assert run("status", *at)["members"][0]["role"] == "voter"
        other = f"127.0.0.1:{free_port()}"
        changes = {
            ("add", "2", other, "--observer"): {1: "voter", 2: "observer"},
            ("promote", "2"): {1: "voter", 2: "learner"},
            ("move", "2", f"127.0.0.1:{free_port()}"): {1: "voter", 2: "learner"},
            ("remove", "2"): {1: "voter"},
            ("replace", "1", "3", other): {1: "voter", 3: "learner"},
        }
        for words, members in changes.items():
            told = run("member", *words, *at)
            assert {member["node_id"]: member["role"] for member in told["members"]} == members, words
        assert told["members"][1]["replaces"] == 1
        assert "node.sock: node 9 is not a member; there are nodes 1, 3" in run("member", "remove", "9", *at)
        assert "node.sock: this node has not failed" in run("admin", "skip", "1", "0", "1a2b3c4d", *at)
    assert "node.sock: nothing listens there" in run("status", *at)


FORK = """
import os, signal, sys, time, paxos
from remote_fork import Echo

signal.alarm(60)  # a process that hangs must end
path, port = sys.argv[1:]
node = paxos.SyncNode.open(
    path + "/data", node_id=1, cluster={1: "127.0.0.1:" + port}, state_machine=Echo, serve=f"unix:{path}/node.sock"
)
client = paxos.connect_sync(f"unix:{path}/node.sock")
client.wait_ready(30)
assert client.propose(b"parent") == b"parent"
parent = os.getpid()
child = os.fork()
if child == 0:
    signal.alarm(60)
    assert client.propose(b"child") == b"child"  # the client connects again
    client.close()
    print("child", os.getpid(), flush=True)
    while os.getppid() == parent:  # the next line of the input is for the parent
        time.sleep(0.01)
    sys.stdin.read()  # until the test ends
    os._exit(0)
assert client.propose(b"parent") == b"parent"
sys.stdin.readline()
os._exit(0)
"""


@pytest.mark.long
@pytest.mark.processes
def test_a_forked_child_does_not_keep_the_node_of_a_dead_parent(tmp_path: Path) -> None:
    (tmp_path / "remote_fork.py").write_text(
        "import paxos\n\nclass Echo(paxos.StateMachine):\n    def apply(self, instance, value):\n        return value\n"
    )
    address = f"unix:{tmp_path}/node.sock"
    command = [sys.executable, "-c", FORK, str(tmp_path), str(free_port())]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as parent:
        assert parent.stdin is not None
        assert parent.stdout is not None
        assert parent.stdout.readline().startswith("child")
        with paxos.connect_sync(address) as client:
            parent.stdin.write("\n")
            parent.stdin.flush()
            assert parent.wait(DEADLINE) == 0
            begun = time.monotonic()
            with pytest.raises((paxos.NotAvailable, paxos.OutcomeUnknown)):
                client.propose(b"a", timeout=1)
            assert time.monotonic() - begun < DEADLINE
        with opened(tmp_path / "new", address), paxos.connect_sync(address) as client:  # the child still lives
            assert client.status().node_id == 1
