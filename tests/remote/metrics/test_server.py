"""The port of the option ``metrics`` answers when it is needed most: at the start, and while the node is stuck."""

import asyncio
import os
import resource
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest

import paxos
import shim
from any_disk import mount_of
from nodes import DEADLINE, Journal, book, until
from paxos.config import parse_address
from paxos.remote.metrics.server import MAX_REQUEST_BYTES, MetricsServer
from paxos.syscalls import PORTABLE
from process_cluster import wait_until
from scraping import figure, get

pytestmark = pytest.mark.slow

OK = (200, "ok\n")


@pytest.fixture
def at() -> str:
    return book(1)[1]


def arguments(at: str, **more: Any) -> dict[str, Any]:
    return {"node_id": 1, "cluster": book(1), "state_machine": Journal, "metrics": at, **more}


def threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith("paxos-metrics")]


def test_the_pages_from_open_to_close(tmp_path: Path, at: str) -> None:
    seen = []

    def machine() -> Journal:
        seen[:] = get(at, "/healthz"), get(at, "/readyz")
        return Journal()

    with paxos.SyncNode.open(tmp_path, **arguments(at, state_machine=machine, mirror=False)) as node:
        assert seen == [OK, (503, "the node is starting\n")]
        node.propose(b"x", timeout=DEADLINE)
        wait_until(lambda: get(at, "/readyz?verbose") == OK, "the node is ready")
        assert figure(at, "proposals_total", outcome="applied") == 1
        node.propose(b"x", timeout=DEADLINE)
        wait_until(lambda: figure(at, "proposals_total", outcome="applied") == 2, "the page is made again")
    assert (get(at, "/healthz")[0], threads()) == (0, [])


def test_a_blocked_event_loop_is_reported(tmp_path: Path, at: str) -> None:
    async def main() -> None:
        async with paxos.Node.open(tmp_path, **arguments(at, stuck_limit=0.1)) as node:
            await node.wait_ready(DEADLINE)
            answer = node.propose(b"x", timeout=DEADLINE)
            wait_until(lambda: "event loop" in get(at, "/healthz")[1], "the node is stuck")  # blocks the event loop
            assert (get(at, "/healthz")[0], get(at, "/readyz")[0], figure(at, "healthy")) == (503, 503, 0)
            await answer
            await until(lambda: get(at, "/healthz") == OK, "the node works again")
        assert (get(at, "/healthz")[0], threads()) == (0, [])

    asyncio.run(main())


def test_a_node_is_not_ready_while_its_state_machine_hangs_on_its_own_thread(tmp_path: Path, at: str) -> None:
    class Hanging(paxos.StateMachine):
        own_thread = True

        def apply(self, instance: int, value: bytes) -> None:
            free.wait(DEADLINE)

    free = threading.Event()
    options = arguments(at, state_machine=Hanging, stuck_limit=0.5, mirror=False)
    with ThreadPoolExecutor(1) as caller, paxos.SyncNode.open(tmp_path, **options) as node:
        caller.submit(node.propose, b"x", timeout=DEADLINE)
        wait_until(lambda: "state machine" in get(at, "/readyz")[1], "the node is not ready")
        wait_until(lambda: get(at, "/healthz") == OK, "the other threads work")
        free.set()
        wait_until(lambda: get(at, "/readyz") == OK, "the node is ready again")


def test_an_open_that_fails_leaves_nothing(tmp_path: Path, at: str) -> None:
    with (
        socket.create_server(parse_address(at)),
        pytest.raises(paxos.ConfigError, match=f"{at}: the port is in use"),
    ):
        paxos.SyncNode.open(tmp_path / "data", **arguments(at))
    assert not (tmp_path / "data").exists()
    with pytest.raises(paxos.ConfigError, match="option metrics: address 9464 is not HOST:PORT"):
        paxos.SyncNode.open(tmp_path / "data", **arguments(at, metrics=9464))
    with pytest.raises(paxos.ConfigError, match="node_id=2"):
        paxos.SyncNode.open(tmp_path / "data", **arguments(at, node_id=2))
    assert (get(at, "/healthz")[0], threads()) == (0, [])


@pytest.fixture
def server(at: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[MetricsServer]:
    """A port whose limits of time do not run out."""
    monkeypatch.setattr("paxos.remote.metrics.server.MOST_SECONDS", 1000)
    monkeypatch.setattr("paxos.remote.server.unauthenticated.MOST_SECONDS", 1000)
    with closing(MetricsServer(at, 1)) as server:
        yield server


@pytest.fixture
def connect(at: str) -> Iterator[Callable[[bytes], socket.socket]]:
    with ExitStack() as stack:

        def connect(first: bytes) -> socket.socket:
            sock = stack.enter_context(socket.create_connection(parse_address(at), DEADLINE))
            sock.sendall(first)
            return sock

        yield connect


@pytest.mark.parametrize("first", [b"", b"G"])
def test_a_slow_health_check_outlasts_many_other_connections(
    server: MetricsServer, at: str, connect: Any, first: bytes
) -> None:
    check = connect(b"GET /healthz")
    for _ in range(100):
        connect(first)
    assert get(at, "/healthz") == OK
    wait_until(
        lambda: len(server.unauthenticated) == (101 if first or PORTABLE else 1),
        "only connections that have spoken count",
    )
    check.sendall(b" HTTP/1.1\r\n\r\n")
    assert check.recv(1000).split()[1] == b"200"


def test_unauthenticated_clients_get_a_sixteenth_of_the_descriptors(
    server: MetricsServer, at: str, connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda what: (128, 128))
    ended = select.poll()
    for _ in range(20):
        ended.register(connect(b"G"), select.POLLIN)
    wait_until(lambda: len(ended.poll(0)) == 12, "all but 8 are disconnected")
    assert get(at, "/healthz") == OK


def test_few_answers_wait_for_clients_that_do_not_read(
    server: MetricsServer, connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []
    monkeypatch.setattr("paxos.remote.metrics.server.MAX_UNSENT_ANSWERS", 2)
    monkeypatch.setattr(server, "answer", lambda path: asked.append(path) or (HTTPStatus.OK, bytes(16 << 20)))
    for _ in range(4):
        connect(b"GET /metrics HTTP/1.1\r\n\r\n")
    wait_until(lambda: len(asked) == 4 and len(server.connections) <= 2, "the oldest two are disconnected")


def test_bad_and_frequent_requests_take_little(tmp_path: Path, at: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.remote.metrics.server.REUSE_FACTOR", 10**9)
    with ExitStack() as stack, paxos.SyncNode.open(tmp_path, **arguments(at)) as node:

        def connect() -> socket.socket:
            return stack.enter_context(socket.create_connection(parse_address(at), DEADLINE))

        for request, status in {
            b"G" * MAX_REQUEST_BYTES: b"431", b"\x16\x03\x01": b"400", b"PING\r\n\r\n": b"400", b"GET /\xff HTTP/1.0\n\n": b"404",
            b"POST /metrics HTTP/1.1\r\n\r\n": b"405", b"HEAD /healthz HTTP/1.1\r\n\r\n": b"200",
        }.items():  # fmt: skip
            (sock := connect()).sendall(request)
            assert sock.recv(1000).split()[1] == status
        page = get(at, "/metrics")
        node.propose(b"x", timeout=DEADLINE)
        assert get(at, "/metrics") == page, "frequent requests do not make the node collect again"


FORKS = """
import os, sys, paxos, paxos.metrics, paxos.recipes
def start():
    return paxos.SyncNode.open(sys.argv[1], node_id=1, cluster={1: sys.argv[2]}, metrics=sys.argv[3],
                               state_machine=paxos.recipes.Counter)
node = start()
collector = paxos.metrics.Collector(node)
(forked, tell_forked), (done, tell_done) = os.pipe(), os.pipe()
if os.fork() == 0:
    os.close(tell_done)
    assert list(collector.collect()) == [] and not paxos.metrics.Health.of(node).healthy
    node.close()
    os.close(tell_forked)
    os.read(done, 1)
    sys.exit()
os.close(tell_forked)
os.read(forked, 1)
node.close()
start().close()
os.close(tell_done)
assert os.wait()[1] == 0
"""


@pytest.mark.long
@pytest.mark.processes
def test_a_forked_child_does_not_keep_the_port(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", FORKS, tmp_path, *book(2).values()], check=True, timeout=2 * DEADLINE)


@pytest.mark.long
@pytest.mark.processes
def test_paxos_serve_reports_a_disk_that_hangs(tmp_path: Path, at: str, shim_library: Path) -> None:
    peer, resp = book(2).values()
    data, hang = tmp_path / "data", tmp_path / "hang"
    data.mkdir()
    serve = ["run", "--node-id", "1", "--cluster", f"1={peer}", "--path", str(data), f"--set=redis.bind={resp}"]
    command = [sys.executable, "-m", "paxos", *serve, f"--set=metrics={at}", "--set", "stuck_limit=1"]
    with subprocess.Popen(command, env={**os.environ, **shim.environment(shim_library, data, hang=hang)}) as node:
        try:
            wait_until(lambda: get(at, "/readyz") == OK, "the node is ready")
            hang.touch()
            with socket.create_connection(parse_address(resp)) as client:
                client.sendall(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nb\r\n")
                wait_until(lambda: "check the disk" in get(at, "/healthz")[1], "the node is stuck")
            assert figure(at, "healthy") == 0
            hang.unlink()
            wait_until(lambda: get(at, "/healthz") == OK, "the node works again")
        finally:
            node.kill()


def test_only_probes_answer_to_a_foreign_host_name(
    tmp_path: Path, at: str, connect: Callable[[bytes], socket.socket]
) -> None:
    def refused(path: str, host: str) -> bool:
        return connect(f"GET {path} HTTP/1.1\r\nhOst: {host}\r\n\r\n".encode()).recv(12).endswith(b"421")

    options = arguments(at, cluster={1: "one.test:1"}, bind=book(1)[1], insecure=True, mirror=False)
    with paxos.SyncNode.open(tmp_path, require_mount=mount_of(tmp_path), **options):
        for host in (at, "10.0.0.1", "[::1]:9464", "LocalHost:1", socket.gethostname(), "one.test.:9464"):
            assert not refused("/metrics", host), host
        for host in ("evil.test:9464", "127.0.0.1.evil.test", "localhost.evil.test"):
            assert all(refused(path, host) for path in ("/", "/metrics", "/status.json?/healthz"))
            assert not any(refused(path, host) for path in ("/healthz", "/readyz"))
