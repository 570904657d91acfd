"""A simulated cluster whose state machines may fail, for tests of the ways out of such failures."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import paxos
from nodes import merged
from paxos.config import NodeOptions
from paxos.testing import SimCluster

POISON = 13
BUDGET_BYTES = 1 << 20
LARGE = b"0 " + b"x" * 30_000


class Bug(Exception):
    pass


class Sum(paxos.StateMachine):
    """Adds the numbers at the beginning of its values."""

    def __init__(self) -> None:
        self.total = 0

    def apply(self, instance: int, value: bytes) -> int:
        self.total += int(value.split()[0])
        return self.total

    def read(self, query: object) -> int:
        return self.total

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"%d" % self.total)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.total = int(reader.read(100))


class Fussy(Sum):
    """Raises an exception at POISON, after it has changed its state."""

    def apply(self, instance: int, value: bytes) -> int:
        total = super().apply(instance, value)
        if value == b"%d" % POISON:
            raise Bug
        return total


class ThreadFussy(Fussy):
    own_thread = True


def knowing(*known: int) -> type[Sum]:
    """Returns code that knows these versions."""

    class Versioned(Sum):
        versions = known

    return Versioned


def no_machine() -> paxos.StateMachine:
    raise Bug


class Failing(SimCluster):
    """The ``first`` nodes bootstrap the cluster. The first group and the kind "shop" have the class ``code``."""

    def __init__(self, code: Any = Fussy, *, first: int = 3, **options: Any) -> None:
        self._first = first
        self.alarms: list[paxos.Alarm] = []
        small = {
            "log_budget": BUDGET_BYTES,
            "tuning": paxos.Tuning(segment_bytes=1 << 17, batch_bytes=1 << 15),
            "max_value": 1 << 15,
        }
        super().__init__(
            code,
            kinds={"shop": code, "sum": Sum},
            on_alarm=self.alarms.append,
            **merged(small, options),
        )

    def _below(self, nodes: int, options: NodeOptions) -> tuple[list[bool], list[int], dict[str, Any]]:
        direct, drifts, below = super()._below(nodes, options)
        expected = Bug, paxos.StateMachineFailed, paxos.UnknownVersion, paxos.Diverged
        return direct, drifts, below | {"first": self._first, "may_raise": expected}

    def at(self, node: int, name: str) -> Any:
        """Returns the handle of a group at a node. The first group has the name ""."""
        return self.node(node).group(name) if name else self.node(node)

    async def install(self, node: int, code: Any, first: Any = None) -> None:
        """Restarts a node with other code. The first group gets ``first`` if that is given."""
        await self.deploy(node, first or code, kinds={"shop": code, "sum": Sum})

    async def restart(self, *nodes: int) -> None:
        for node in nodes:
            await self.crash(node)
        for node in nodes:
            await self.start(node)

    async def wipe(self, node: int) -> None:
        """Stops a node, and gives it an empty disk."""
        await self.crash(node)
        self.cluster.world.wipe(node - 1)

    async def until(self, condition: Callable[[], object], seconds: float = 40) -> None:
        """Waits for a condition. An error of the library means that it does not hold yet."""
        async with asyncio.timeout(seconds):
            while True:
                with contextlib.suppress(paxos.PaxosError):
                    if condition():
                        return
                await asyncio.sleep(0.1)

    async def make(self, name: str, *, busy: bool = False) -> None:
        """Makes a group of the kind "shop", unless it is the first group. Its sum is 100 afterwards.

        With ``busy``, also makes the group that ``cut_log`` needs.
        """
        if busy:
            await self.node(1).create_group("busy", kind="sum")
        if name:
            await self.node(1).create_group(name, kind="shop")
        await self.at(1, name).propose(b"100")

    def failed(self, node: int, name: str) -> bool:
        return self.at(node, name).status().result().state_machine_error is not None

    async def poison(self, name: str, *failing: int) -> tuple[int, int | None, str | None]:
        """Proposes POISON, and waits until these nodes have failed. Returns the arguments of ``skip``."""
        with contextlib.suppress(paxos.PaxosError):
            await self.at(failing[0], name).propose(b"%d" % POISON)
        await self.until(lambda: all(self.failed(node, name) for node in failing))
        alarm = [alarm for alarm in self.alarms if alarm.kind == "apply-failed"][-1]
        assert alarm.instance is not None
        return alarm.instance, alarm.index, alarm.checksum

    async def cut_log(self, name: str, instance: int, *nodes: int) -> None:
        """Writes to another group until these nodes have deleted an instance of this group from their logs."""
        async with asyncio.timeout(100):
            while any(self.at(node, name).status().result().first_instance <= instance for node in nodes):
                with contextlib.suppress(paxos.PaxosError):
                    await self.at(nodes[0], "busy").propose(LARGE)
                await asyncio.sleep(0.1)

    async def total(self, node: int, name: str) -> Any:
        """Waits until a node answers a read, and returns the answer."""
        async with asyncio.timeout(60):
            while True:
                with contextlib.suppress(paxos.Refused):
                    return await self.at(node, name).read(None)
                await asyncio.sleep(0.2)


def longest(sim: Failing) -> int:
    return max(replica.status().log_size for replica in sim.cluster.replicas if replica.up)


def copied(sim: Failing, node: int) -> int:
    """Returns the bytes of the values that a node has copied out of its log."""
    return sum(group.checkpoints.unapplied.size for group in sim.cluster.replicas[node - 1].groups.running.values())


async def fill(sim: Failing, name: str, budgets: float, node: int = 1) -> None:
    """Writes to a group. No log may reach twice its budget meanwhile."""
    for _ in range(int(budgets * BUDGET_BYTES / len(LARGE))):
        await sim.at(node, name).propose(LARGE, timeout=20)
        await asyncio.sleep(0.1)
        assert longest(sim) < 2 * BUDGET_BYTES
