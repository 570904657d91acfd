"""One client of ``serve=``, slow or greedy, takes a bounded amount of the node's memory."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import hiredis
import pytest

import paxos
from kv_wire import until
from nodes import DEADLINE, book
from paxos.errors import ValueTooLarge
from paxos.server import server

LARGE = bytes(100_000)


class Large(paxos.StateMachine):
    reads = 0

    def apply(self, instance: int, value: bytes) -> bytes:
        return LARGE

    def read(self, query: bytes) -> bytes:
        Large.reads += query == b"large"
        return LARGE if query == b"large" else query

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"nothing")

    def restore(self, reader: paxos.SnapshotReader) -> None:
        reader.read()


@pytest.fixture(autouse=True)
def small_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_REPLY_BYTES", 500_000)
    monkeypatch.setattr(server, "_RESULT_BYTES", 2_000_000)
    monkeypatch.setattr(Large, "reads", 0)


@asynccontextmanager
async def serving(path: Path, threads: bool, nodes: int = 1) -> AsyncIterator[tuple[Any, paxos.Client, socket.socket]]:
    """Yields the server of a node, a client, and a bare connection."""
    at = f"unix:{path}/s"
    given: Any = {"node_id": 1, "cluster": book(nodes), "state_machine": Large, "kinds": {"k": Large}, "mirror": False}
    node: Any = (paxos.SyncNode if threads else paxos.Node).open(path / "1", serve=at, **given)
    node = node if threads else await node
    try:
        if nodes == 1:
            made = node.create_group("g", kind="k", timeout=DEADLINE)
            if not threads:
                await made
        async with paxos.connect(at) as client:
            with socket.socket(socket.AF_UNIX) as sock:
                sock.connect(f"{path}/s")
                sock.setblocking(False)
                yield node._server, client, sock
    finally:
        await (asyncio.to_thread(node.close) if threads else node.close())


def reads(count: int, group: str, consistency: str) -> bytes:
    words: Any = ("READ", DEADLINE, 0, "", consistency, "", 1, "large")
    return b"".join(hiredis.pack_command(("CALL", number, group, *words)) for number in range(count))


@pytest.mark.parametrize("threads", [False, True])
@pytest.mark.parametrize(("group", "consistency"), [("", "stale"), ("", "linearizable"), ("g", "linearizable")])
def test_reads_wait_until_the_client_takes_its_replies(
    threads: bool, group: str, consistency: str, tmp_path: Path
) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        async with serving(tmp_path, threads) as (port, client, sock), asyncio.timeout(DEADLINE):
            await loop.sock_sendall(sock, reads(100, group, consistency))
            await until(lambda: any(one.held >= 500_000 for one in list(port.connections)))
            assert await (client.group(group) if group else client).read(b"other") == b"other"
            assert Large.reads < 20
            parser, numbers = hiredis.Reader(), []
            while len(numbers) < 100:
                parser.feed(await loop.sock_recv(sock, 1 << 20))
                while reply := parser.gets():
                    assert reply[1] == LARGE
                    numbers.append(reply[0])
            assert sorted(numbers) == list(range(100))
            await until(lambda: not any(one._asked or one._todo for one in list(port.connections)))

    asyncio.run(main())


@pytest.mark.parametrize("threads", [False, True])
def test_one_call_cannot_ask_for_more_than_the_budget(threads: bool, tmp_path: Path) -> None:
    async def main() -> None:
        async with serving(tmp_path, threads) as (_, client, _):
            with pytest.raises(ValueTooLarge, match="Read less in one call"):
                await client.read_many([b"large"] * 1000, timeout=DEADLINE)
            assert Large.reads < 40
            for many in (client.propose_many, client.execute_many):
                with pytest.raises(paxos.PartialOutcome) as raised:
                    await many([b"x"] * 100, timeout=DEADLINE)
                assert list(map(type, raised.value.outcomes)) == [bytes] * 19 + [paxos.Applied] * 81
                assert "does not send it" in str(raised.value.outcomes[-1])
            queries = [b"%d" % number for number in range(40)]
            assert await client.read_many(queries, timeout=DEADLINE) == queries
            assert await client.propose(b"x", timeout=DEADLINE) == LARGE

    asyncio.run(main())


def test_calls_that_cannot_end_are_not_all_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_CALL_BYTES", 20_000)

    async def main() -> None:
        async with serving(tmp_path, False, nodes=3) as (port, client, sock):
            await asyncio.get_running_loop().sock_sendall(sock, reads(100, "", "linearizable"))
            await until(lambda: any(len(one._todo) > 80 and not one._reading for one in port.connections))
            assert (await client.status()).node_id == 1

    asyncio.run(main())
