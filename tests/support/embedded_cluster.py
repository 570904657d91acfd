"""Nodes inside the process of the test, which stops them, deletes their disks and starts them again."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import paxos
from mirror_machines import Journal
from nodes import DEADLINE, PATIENT, book, until

SMALL: dict[str, Any] = {
    "segment_bytes": 1 << 18, "max_value": 1 << 16, "batch_bytes": 1 << 16, "log_budget": 1 << 20, "log_hold": 0,
}  # fmt: skip


VALUE = b"x" * 500


class Cluster:
    """Nodes that the test can stop and start."""

    def __init__(self, path: Path, machine: Any = Journal, count: int = 3, **options: Any) -> None:
        self.path = path
        self.machine = machine
        self.options = SMALL | PATIENT | options
        self.addresses = book(count)
        self.nodes: dict[int, paxos.Node] = {}

    def spare(self, id_: int) -> str:
        """Returns a free address for one more node."""
        self.addresses[id_] = book(1)[1]
        return self.addresses[id_]

    async def start(self, *ids: int, **options: Any) -> None:
        for id_ in ids or tuple(self.addresses):
            self.nodes[id_] = await paxos.Node.open(
                self.path / str(id_), node_id=id_, cluster=self.addresses, state_machine=self.machine,
                **(self.options | options),
            )  # fmt: skip

    async def stop(self, *ids: int) -> None:
        for id_ in ids or tuple(self.nodes):
            await self.nodes.pop(id_).close()

    async def __aenter__(self) -> Cluster:
        await self.start()
        for node in self.nodes.values():
            await node.wait_ready(DEADLINE)
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.stop()

    def master(self) -> int:
        return next((id_ for id_, node in self.nodes.items() if node.is_master()), 0)

    async def write(self, count: int, at: int | None = None) -> None:
        """Writes this many values of 500 bytes, and waits for all answers, also while the master changes."""
        left = count
        while left:
            node = self.nodes[at or self.master() or min(self.nodes)]
            with contextlib.suppress(paxos.PaxosError):  # during an election the outcome of a proposal may be unknown
                await node.propose_many([VALUE] * min(left, 500), timeout=2)
                left -= min(left, 500)

    def of(self, id_: int) -> Journal:
        machine = self.nodes[id_]._group.machines[0]
        assert isinstance(machine, Journal)
        return machine

    async def deleted(self, *ids: int) -> None:
        """Writes until all these nodes have deleted log."""
        while not all(self.nodes[id_].status().first_kept for id_ in ids or self.nodes):
            await self.write(500)

    async def level(self, what: str = "all nodes have caught up and have a vote") -> None:
        def there() -> bool:
            seen = {(s.chosen, s.applied, s.checksum, s.votes) for s in (n.status() for n in self.nodes.values())}
            return len(seen) == 1 and next(iter(seen))[3]

        await until(there, what)
        assert len({tuple(self.of(id_).values) for id_ in self.nodes}) == 1


def run(path: Path, story: Callable[[Cluster], Any], **options: Any) -> None:
    async def main() -> None:
        async with Cluster(path, **options) as cluster:
            await story(cluster)

    asyncio.run(main())


def used(path: Path) -> int:
    return sum(file.stat().st_size for file in (path / "log").iterdir())


def other_than(*ids: int) -> int:
    return next(id_ for id_ in (1, 2, 3) if id_ not in ids)


def flip(file: Path, offset: int) -> None:
    data = bytearray(file.read_bytes())
    data[offset] ^= 0x10
    file.write_bytes(data)
