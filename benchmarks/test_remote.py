"""The cost of calls from other processes. All calls take turns, so that other work on the machine affects each of them.

The first two benchmarks run the client in the process of a single node. The others have a process for each node and client.
"""

import asyncio
import contextlib
import math
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

import paxos
from harness import load
from harness.nodes import NODES, Member, Nodes
from harness.report import Report
from harness.store import Store
from nodes import DEADLINE, book
from paxos.offline.authority import Authority
from ports import free_ports

VALUE = b"v" * 100


class Same(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        return value

    def read(self, query: bytes) -> bytes:
        return query


class Echo(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


class Caller(Echo):
    def __call__(self) -> asyncio.Future[bytes]:
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.transport.write(VALUE)
        return self.answer

    def data_received(self, data: bytes) -> None:
        self.answer.set_result(data)


async def measure(path: Path, rounds: int) -> dict[str, list[float]]:
    """Returns the seconds of all calls, by kind."""
    loop = asyncio.get_running_loop()
    serve = f"unix:{path}/node.sock"
    times: dict[str, list[float]] = {}
    async with (
        paxos.Node.open(path / "data", node_id=1, cluster=book(1), state_machine=Same, serve=serve) as node,
        paxos.connect(serve) as client,
        await loop.create_unix_server(Echo, path / "echo.sock"),
    ):
        await client.wait_ready(DEADLINE)
        _, echo = await loop.create_unix_connection(Caller, path / "echo.sock")
        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "echo": echo,
            "propose_here": lambda: node.propose(VALUE),
            "propose_by_client": lambda: client.propose(VALUE),
            "stale_read_here": lambda: node.read(VALUE, consistency="stale"),
            "stale_read_by_client": lambda: client.read(VALUE, consistency="stale"),
        }
        for _ in range(rounds):
            for name, call in calls.items():
                began = time.perf_counter()
                await call()
                times.setdefault(name, []).append(time.perf_counter() - began)
        echo.transport.close()
    return times


def test_one_call_of_a_client(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The reported time is that of one proposal of the client. A bare echo uses the same kind of socket."""
    times = asyncio.run(measure(tmp_path, 20 if tiny else 800))
    found = {f"{name}_us": 1e6 * statistics.median(each) for name, each in times.items()}
    added = found["propose_by_client_us"] - found["propose_here_us"]
    report.times("other processes", times["propose_by_client"], found | {"added_over_echo": added / found["echo_us"]})


def test_one_call_of_a_thread(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The reported time is that of one ``execute`` of a ``SyncClient``. A second client may use only its link."""
    serve = f"unix:{tmp_path}/node.sock"
    times: dict[str, list[float]] = {}

    def call() -> None:
        with paxos.connect_sync(serve) as direct, paxos.connect_sync(serve) as linked:
            thread: Any = linked._thread._made
            thread.direct._shared_until = math.inf
            for _ in range(20 if tiny else 500):
                for name, client in ("direct", direct), ("by_link", linked):
                    for method in "execute", "read":
                        began = time.perf_counter()
                        getattr(client, method)(VALUE)
                        times.setdefault(f"{method}_{name}", []).append(time.perf_counter() - began)

    async def main() -> None:
        async with paxos.Node.open(tmp_path / "data", node_id=1, cluster=book(1), state_machine=Same, serve=serve):
            await asyncio.to_thread(call)

    asyncio.run(main())
    found = {f"{name}_us": 1e6 * statistics.median(each) for name, each in times.items()}
    report.times("other processes", times["execute_direct"], found)


@contextlib.contextmanager
def production(path: Path) -> Iterator[dict[str, Member]]:
    """Yields the leader and its clients. As in docs/how-to/run.md, the nodes have uvloop, TLS and a password."""
    authority, each = Authority(path / "certs"), {}
    (password := path / "password").touch(0o600)
    password.write_text(secret := "s" * 64)
    for node, port in enumerate(free_ports(NODES), 1):
        tls = str(authority.issue(node, 1, [x509.IPAddress(ip_address("127.0.0.1"))]))
        access = paxos.Access(password_file=str(password), tls=tls)
        each[node] = {"tls": tls, "access": access, "serve": f"127.0.0.1:{port}"}
    with Nodes(path, Store, each=each, loop="uvloop", election_timeout=1.5) as nodes, contextlib.ExitStack() as stack:
        callers = {"node": (leader := nodes.members[nodes.leader()])}
        credentials = {"password": secret, "tls_ca": str(path / "certs" / "ca.crt")}
        for name, threads in ("connect_sync", True), ("connect", False):
            callers[name] = leader.client(each[leader.node_id]["serve"], threads=threads, **credentials)
            stack.callback(callers[name].kill)
        yield callers


@pytest.fixture(scope="module")
def callers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Member]]:
    with production(tmp_path_factory.mktemp("production")) as started:
        yield started


def window(caller: Member, call: str, clients: int, tiny: bool) -> dict[str, Any]:
    found = caller.call(load.run, call=call, clients=clients, seconds=0.01 if tiny else 0.3, warmup=0 if tiny else 0.1)
    assert not found["errors"]
    return found


@pytest.mark.long
def test_one_caller_in_production(report: Report, callers: dict[str, Member], tiny: bool) -> None:
    """The reported time is that of one ``execute`` of a ``SyncClient``."""
    turns = [
        {name: window(caller, "execute(command)", 1, tiny)["p50_ms"] for name, caller in callers.items()}
        for _ in range(1 if tiny else 15)
    ]
    figures = {f"{name}: p50_ms": statistics.median(turn[name] for turn in turns) for name in callers}
    for name in "connect_sync", "connect":
        figures[f"{name} / node"] = statistics.median(turn[name] / turn["node"] for turn in turns)
    report.times("other processes", (turn["connect_sync"] / 1000 for turn in turns), figures)


@pytest.mark.long
@pytest.mark.parametrize("call", ["execute(command)", "read(query)"])
def test_timeouts_that_differ(report: Report, callers: dict[str, Member], tiny: bool, call: str) -> None:
    """The cost of a call if each of 100 callers has a timeout of its own, against the cost with equal timeouts."""
    figures, calls = {}, (call, call.replace(")", ", deadline)"))
    for name, caller in callers.items():
        turns = [[window(caller, each, 100, tiny)["values_per_s"] for each in calls] for _ in range(1 if tiny else 5)]
        figures[f"{name}: cost ratio"] = statistics.median(equal / own for equal, own in turns)
    report.times("other processes", (1 / own for _, own in turns), figures)
