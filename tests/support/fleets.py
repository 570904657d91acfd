"""Clusters whose members change while clients write all the time, for tests of membership."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import paxos
from nodes import DEADLINE, Cluster, Journal, until


class Kept(Journal):
    """A journal that can be read and restored from a checkpoint."""

    def read(self, query: object) -> int:
        return len(self.values)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"\n".join(self.values))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        data = b""
        while part := reader.read(1 << 16):
            data += part
        self.values = data.split(b"\n") if data else []


class Fleet(Cluster):
    """A cluster that grows and shrinks, and clients that write to it all the time."""

    def __init__(self, path: Path, count: int = 3, **options: Any) -> None:
        super().__init__(path, Kept, count, limits={}, **options)
        self.usable = set(self.addresses)
        self.in_flight: dict[int, int] = {}
        self.results: list[int] = []
        self.going = True
        self.clients: list[asyncio.Task[None]] = []

    async def votes(self, *voters: int) -> None:
        """Waits until these nodes know exactly each other as voters, and every change is in force."""
        await until(
            lambda: all(
                self.nodes[i].members().result().voters == voters and not self.nodes[i].members().result().pending
                for i in voters
            ),
            f"{voters} vote: {[await n.members() for n in self.nodes.values()]}",
        )

    async def leave(self, node_id: int) -> None:
        """Makes the clients stop writing at this node."""
        self.usable.discard(node_id)
        await until(lambda: not self.in_flight.get(node_id), f"node {node_id} has no pending proposals")

    async def remove(self, node_id: int) -> paxos.Members:
        await self.leave(node_id)
        at = await self.other_than_leader(node_id)
        return await self.nodes[at].admin.remove(node_id, timeout=DEADLINE)

    async def write(self, name: bytes) -> None:
        number = 0
        while self.going:
            number += 1
            node_id = sorted(self.usable)[number % len(self.usable)]
            self.in_flight[node_id] = self.in_flight.get(node_id, 0) + 1
            try:
                self.results.append(await self.nodes[node_id].propose(b"%b%d" % (name, number), timeout=DEADLINE))
            except paxos.Overloaded:
                await asyncio.sleep(0)
            finally:
                self.in_flight[node_id] -= 1

    @contextlib.asynccontextmanager
    async def written(self, clients: int = 4) -> AsyncIterator[None]:
        """Clients write during the block. At the end each value was applied once, and no node lacks any."""
        self.clients = [asyncio.create_task(self.write(b"%d." % i)) for i in range(clients)]
        try:
            yield
            await self.more()
        finally:
            self.going = False
            await asyncio.gather(*self.clients)  # raises the error of any client
        assert sorted(self.results) == list(range(len(self.results)))
        last = await self.nodes[min(self.usable)].propose(b"the last", timeout=DEADLINE)
        assert last == len(self.results)
        for i in self.usable:
            assert await self.nodes[i].read(None, timeout=DEADLINE) == last + 1

    async def more(self, count: int = 20) -> None:
        have = len(self.results)
        await until(
            lambda: len(self.results) >= have + count or any(client.done() for client in self.clients),
            "values are chosen",
        )


def run(main: Callable[[], Any]) -> None:
    asyncio.run(asyncio.wait_for(main(), 4 * DEADLINE))
