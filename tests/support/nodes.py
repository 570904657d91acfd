"""Clusters of real nodes inside the process of the test, which can stop them, delete their disks and start them again.

The leader can change at any time. So a test gets it from ``wait_leader`` or ``leader_of``, once, and keeps the answer.
"""

import asyncio
import contextlib
import functools
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any, Self

import mirror_machines
import paxos
from handles import leads
from ports import free_port

DEADLINE = 30.0
#: With the default timeout, a disk that stands still for 0.3 s causes an election, and proposals end with OutcomeUnknown.
#: With the default max_wait, a process that stands still for a second causes Overloaded.
PATIENT: dict[str, Any] = {"election_timeout": 1.5, "max_wait": DEADLINE}
#: Limits with which a node soon makes checkpoints and deletes log.
SMALL: dict[str, Any] = {
    "tuning": paxos.Tuning(segment_bytes=1 << 18, batch_bytes=1 << 16, log_hold=0), "max_value": 1 << 16, "log_budget": 1 << 20,
}  # fmt: skip
VALUE = b"x" * 500


def story(test: Callable[..., Any]) -> Callable[..., None]:
    """Runs an asynchronous test on a real event loop."""
    return functools.wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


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


def table(*rows: tuple[int, int]) -> bytes:
    """A member table as an engine reports it, from rows of (node, role). The number of a node is also both halves of
    its incarnation."""
    head = struct.pack("<IIQQQQQII", 1, len(rows), 0, 0, 0, 0, 0, 0, 0)
    return head + b"".join(struct.pack("<IIQQQII", node, role, node, node, 0, 0, 0) for node, role in rows)


def merged(*layers: dict[str, Any]) -> dict[str, Any]:
    """Merges options of a node, also those inside ``tuning``. Later layers win."""
    options: dict[str, Any] = {"tuning": paxos.Tuning()}
    for layer in layers:
        options |= layer | {"tuning": options["tuning"] | layer.get("tuning", paxos.Tuning())}
    return options


def book(count: int = 3) -> dict[int, str]:
    return {i: f"127.0.0.1:{free_port()}" for i in range(1, count + 1)}


async def until[T](condition: Callable[[], T | None], what: str, deadline: float = DEADLINE) -> T:
    """Waits until the condition returns a true value, and returns that. Raises AssertionError after the deadline."""
    loop = asyncio.get_running_loop()
    end = loop.time() + deadline
    while not (result := condition()):
        assert loop.time() < end, f"not within {deadline:.0f} s: {what}"
        await asyncio.sleep(0.01)
    return result


def _only_leader(nodes: dict[int, paxos.Node]) -> int:
    leaders = [id_ for id_, node in nodes.items() if leads(node)]
    return leaders[0] if len(leaders) == 1 else 0


async def leader_of(nodes: dict[int, paxos.Node]) -> paxos.Node:
    """Waits until exactly one of these nodes is the leader, and returns that node."""
    return nodes[await until(lambda: _only_leader(nodes), "one node is the leader")]


class Cluster:
    """Nodes that the test can stop and start. Inside ``async with``, the cluster is bootstrapped and all nodes know the leader.

    ``limits`` and ``options`` are options of the nodes.
    """

    def __init__(
        self,
        path: Path,
        machine: Any = mirror_machines.Journal,
        count: int = 3,
        *,
        addresses: dict[int, str] | None = None,
        limits: dict[str, Any] = SMALL,
        **options: Any,
    ) -> None:
        self.path = path
        self.machine = machine
        self.options = merged(limits, PATIENT, options)
        self.addresses = addresses or book(count)
        self.nodes: dict[int, paxos.Node] = {}

    def address(self, id_: int) -> str:
        """Returns the address of a node. A new node gets a free address."""
        if id_ not in self.addresses:
            self.addresses[id_] = book(1)[1]
        return self.addresses[id_]

    async def open(self, id_: int, known: Sequence[int] = (), **options: Any) -> paxos.Node:
        """Starts a node that knows its own address, and those of ``known`` or else of the running nodes."""
        told = {i: self.address(i) for i in [*(known or self.nodes), id_]}
        options = merged({"machine": self.machine}, self.options, options)
        self.nodes[id_] = node = await paxos.Node.open(
            self.path / str(id_), node_id=id_, cluster=told, state_machine=options.pop("machine"), **options
        )
        return node

    async def start(self, *ids: int, **options: Any) -> None:
        """Starts these nodes, or all nodes. Each of them knows all addresses."""
        known = tuple(self.addresses)
        ids = ids or known
        if len(ids) == 1 or not all((self.path / str(id_)).exists() for id_ in ids):
            for id_ in ids:
                await self.open(id_, known, **options)
            return
        # A node that starts again waits an election timeout for the others, so they start together.
        results = await asyncio.gather(*(self.open(id_, known, **options) for id_ in ids), return_exceptions=True)
        for id_, result in zip(ids, results, strict=True):
            if isinstance(result, BaseException):
                raise result
            self.nodes[id_] = self.nodes.pop(id_)  # the order must not depend on timing

    async def ready(self) -> None:
        """Waits until all running nodes know the leader."""
        for node in self.nodes.values():
            await node.wait_ready(DEADLINE)

    async def stop(self, *ids: int) -> None:
        for id_ in ids or tuple(self.nodes):
            await self.nodes.pop(id_).close()

    async def __aenter__(self) -> Self:
        try:
            await self.start()
            await self.ready()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.stop()

    def leader(self) -> int:
        """The id of the only leader at this moment, or 0. This is for the conditions of ``until``."""
        return _only_leader(self.nodes)

    async def wait_leader(self) -> int:
        return await until(self.leader, "one node is the leader")

    async def other_than_leader(self, *but: int) -> int:
        """Waits for a leader, and returns the id of another running node that is not in ``but``."""
        leader = await self.wait_leader()
        return min(id_ for id_ in self.nodes if id_ not in (leader, *but))

    async def write(self, count: int, at: int | None = None) -> None:
        """Writes this many values of 500 bytes, and waits for all answers, also while the leader changes."""
        left = count
        while left:
            node = self.nodes[at or self.leader() or min(self.nodes)]
            with contextlib.suppress(paxos.PaxosError):  # during an election the outcome of a proposal may be unknown
                await node.propose_many([VALUE] * min(left, 500), timeout=2)
                left -= min(left, 500)

    def of(self, id_: int) -> mirror_machines.Journal:
        machine = self.nodes[id_]._calls.group.applier.by_id[0]
        assert isinstance(machine, mirror_machines.Journal)
        return machine

    async def deleted(self, *ids: int) -> None:
        """Writes until all these nodes have deleted log."""
        while not all(self.nodes[id_].status().result().first_instance for id_ in ids or self.nodes):
            await self.write(500)
            await self.checkpoints_made(*ids)

    async def checkpoints_made(self, *ids: int) -> None:
        """Waits while these nodes make checkpoints. A mirror has a low priority, so more writes would only hold it up."""
        groups = [group for id_ in ids or self.nodes for group in self.nodes[id_]._runtime.groups.snapshot().values()]
        await until(
            lambda: not any(group.checkpoints.running_or_postponed for group in groups), "the checkpoints are made"
        )

    async def level(self, what: str = "all nodes have caught up and have a vote") -> None:
        def there() -> bool:
            seen = {
                (s.chosen, s.applied, s.checksum, s.votes) for s in (n.status().result() for n in self.nodes.values())
            }
            return len(seen) == 1 and next(iter(seen))[3]

        await until(there, what)
        assert len({tuple(self.of(id_).values) for id_ in self.nodes}) == 1


@contextlib.asynccontextmanager
async def cluster(
    path: Path, count: int = 3, *, machine: Any = Journal, **options: Any
) -> AsyncIterator[dict[int, paxos.Node]]:
    """The nodes of a bootstrapped ``Cluster`` with the default limits."""
    async with Cluster(path, machine, count, limits={}, **options) as made:
        yield made.nodes


def run(path: Path, story: Callable[[Cluster], Any], **options: Any) -> None:
    async def main() -> None:
        async with Cluster(path, **options) as cluster:
            await story(cluster)

    asyncio.run(main())


def other_than(*ids: int) -> int:
    return next(id_ for id_ in (1, 2, 3) if id_ not in ids)


def flip(file: Path, offset: int) -> None:
    data = bytearray(file.read_bytes())
    data[offset] ^= 0x10
    file.write_bytes(data)


async def archived(node: paxos.Node) -> None:
    """Waits until the archive has what the first group has chosen. The lag in the status may be a second old."""
    chosen, backlog = (await node.status()).chosen, node._runtime.archiver.backlog
    await until(lambda: backlog.of(0).restorable >= chosen, "the archive has caught up", 4 * DEADLINE)
