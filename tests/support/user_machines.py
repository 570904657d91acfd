"""State machines and a client as users would write them, for the tests of paxos.testing."""

import asyncio
from collections.abc import Sequence

import paxos
from paxos.testing import SimCluster


class Counter(paxos.StateMachine):
    def __init__(self) -> None:
        self.total = 0

    def apply(self, instance: int, value: bytes) -> int:
        self.total += int(value)
        return self.total

    def digest(self) -> int:
        return self.total


class Account(paxos.Replicated):
    total: int = 0

    @paxos.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @paxos.query
    def get(self) -> int:
        return self.total


async def clients(cluster: SimCluster, number: int = 3) -> None:
    """Proposes at random nodes while faults happen."""

    async def client() -> None:
        while cluster.now < cluster.seconds:
            try:
                await cluster.propose(b"1", timeout=cluster.random.choice([0.3, 1, 5]))
            except paxos.PaxosError:
                await cluster.sleep(0.05)
            await cluster.sleep(cluster.random.random() * 0.2)

    await asyncio.gather(*(client() for _ in range(number)))


class Numbered(paxos.StateMachine):
    """Fails if ``self.paxos.instance`` is wrong in any method."""

    def __init__(self) -> None:
        self.last = -1

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        assert self.paxos.instance == instance
        self.last = instance
        return [instance] * len(values)

    def read(self, query: object) -> int:
        assert self.paxos.instance == self.last
        return self.last

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        assert self.paxos.instance == self.last
        writer.write(b"%d" % self.last)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.last = int(reader.read(100))
        assert self.paxos.instance == self.last
