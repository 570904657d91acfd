"""Clusters of nodes inside the process of the test, for tests of the API."""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import paxos
from ports import free_port

DEADLINE = 30.0
#: With the default timeout, a disk that stands still for 0.3 s causes an election, and proposals end with OutcomeUnknown.
PATIENT: dict[str, Any] = {"election_timeout": 1.5}


class Journal(paxos.StateMachine):
    """Keeps all values, also by instance. The result of a value is the number of earlier values."""

    def __init__(self) -> None:
        self.values: list[bytes] = []
        self.instances: list[tuple[int, list[bytes]]] = []

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        first = len(self.values)
        self.instances.append((instance, list(values)))
        self.values += values
        return range(first, first + len(values))


#: The least status that an engine reports. It is member 1 in `table`.
STATUS: dict[str, Any] = {
    "node_id": 1, "restart_count": 1, "incarnation": f"{1:016x}" * 2, "chosen": 0, "replaced": False,
    "peers": {2: True, 3: True},
}  # fmt: skip


def table(*rows: tuple[int, int]) -> bytes:
    """A member table as an engine reports it, from rows of (node, role). The number of a node is also both halves of
    its incarnation."""
    head = struct.pack("<IIQQQQQII", 1, len(rows), 0, 0, 0, 0, 0, 0, 0)
    return head + b"".join(struct.pack("<IIQQQII", node, role, node, node, 0, 0, 0) for node, role in rows)


def book(count: int = 3) -> dict[int, str]:
    return {i: f"127.0.0.1:{free_port()}" for i in range(1, count + 1)}


async def until(condition: Callable[[], Any], what: str, deadline: float = DEADLINE) -> None:
    """Waits until the condition holds. Raises AssertionError after the deadline."""
    loop = asyncio.get_running_loop()
    end = loop.time() + deadline
    while not condition():
        assert loop.time() < end, f"not within {deadline:.0f} s: {what}"
        await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def cluster(
    path: Path, count: int = 3, *, machine: Any = Journal, addresses: dict[int, str] | None = None, **options: Any
) -> AsyncIterator[dict[int, paxos.Node]]:
    """A formed cluster in which all nodes know the master."""
    addresses = addresses or book(count)
    nodes: dict[int, paxos.Node] = {}
    try:
        for i in addresses:
            nodes[i] = await paxos.Node.open(
                path / str(i), node_id=i, cluster=addresses, state_machine=machine, **(PATIENT | options)
            )
        for node in nodes.values():
            await node.wait_ready(DEADLINE)
        yield nodes
    finally:
        for node in nodes.values():
            await node.close()


def master_of(nodes: dict[int, paxos.Node]) -> paxos.Node:
    return next(node for node in nodes.values() if node.is_master())
