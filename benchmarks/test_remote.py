"""The time that a client in another process adds to one call, compared with a bare echo over the same kind of socket.

The client runs in the event loop of the node. So the figures contain the work of both sides. All calls take turns, so that
other work on the machine affects each of them.
"""

from __future__ import annotations

import asyncio
import math
import statistics
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import paxos
from harness.report import Report
from nodes import DEADLINE, book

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
    """The reported time is that of one proposal of the client."""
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
            thread.direct._dial_at = math.inf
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
