"""State machines that emit events, and ways to subscribe to them in a simulated cluster. A mirror can import this module."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

import pytest

import paxos
from paxos.testing import SimCluster

MIB: Final = 1 << 20
#: The places of a subscriber. A test runs at each of them.
everywhere: Final = pytest.mark.parametrize("where", ["node", "client", "named node", "named client"])


@dataclass
class Said:
    number: int
    text: str = ""


class Declined(Exception):
    pass


class Board(paxos.Replicated):
    """Numbers its events from 1 on, so a gap or a repetition shows."""

    emits = Said
    count: int = 0
    due: float | None = None

    @paxos.command
    def say(self, topic: str = "a", times: int = 1, size: int = 0) -> int:
        for _ in range(times):
            self.count += 1
            self.emit(topic, Said(self.count, "x" * size))
        return self.count

    @paxos.command(raises=Declined)
    def say_and_decline(self) -> None:
        self.say()
        raise Declined

    @paxos.command
    def pad(self, size: int) -> bytes:
        """Fills the log, which has each result."""
        return bytes(size)

    @paxos.command
    def say_later(self, seconds: float) -> None:
        self.due = self.paxos.steady + seconds

    @paxos.query
    def said(self) -> int:
        return self.count

    def wake_at(self) -> float | None:
        return self.due

    def wake(self) -> None:
        self.due = None
        self.say("woken")


class ByteBoard(paxos.StateMachine):
    """A Board of bytes. The static methods make its values and its query."""

    count = 0

    @staticmethod
    def say(topic: str = "a", times: int = 1, size: int = 0) -> bytes:
        return json.dumps([topic, times, size]).encode()

    @staticmethod
    def pad(size: int) -> bytes:
        return ByteBoard.say("x" * size, 0)

    @staticmethod
    def said() -> bytes:
        return b""

    def apply(self, instance: int, value: bytes) -> int:
        topic, times, size = json.loads(value)
        for _ in range(times):
            self.count += 1
            self.emit(topic, b"%d" % self.count + b" " * size)
        return self.count

    def read(self, query: bytes) -> int:
        return self.count

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"%d" % self.count)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.count = int(reader.read())


class ThreadBoard(ByteBoard):
    own_thread = True


class Crier(paxos.StateMachine):
    """Emits each value. The value ``later`` also sets its timer."""

    due = False

    def apply(self, instance: int, value: bytes) -> None:
        self.due |= value == b"later"
        self.emit("a", value)

    def wake_at(self) -> float | None:
        return 0.0 if self.due else None

    def wake(self) -> None:
        self.due = False
        self.emit("woken", b"!")

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(bytes(self.due))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.due = bool(reader.read(1))


def simulated(story: Callable[[SimCluster], Awaitable[object]], machine: Any = Board, **options: Any) -> None:
    """Runs a story in a cluster whose first group and whose kind "board" have this state machine."""

    async def run() -> None:
        await story(sim)

    with SimCluster(machine, kinds={"board": machine}, **options) as sim:
        sim.run(run())


def name_at(where: str) -> str:
    """The name of the group of a place."""
    return "g" if "named" in where else ""


async def handles(sim: SimCluster, where: str, *nodes: int) -> tuple[paxos.Group, paxos.Group]:
    """Returns a group at node 1 for the writes, and the same group for subscribers, at node 3 or at a client of ``nodes``."""
    at = await sim.connect(*(nodes or [3])) if "client" in where else sim.node(3)
    if not name_at(where):
        return sim.node(1), at
    return await sim.node(1).create_group("g", kind="board"), at.group("g")


async def taken(subscription: paxos.Subscription, count: int) -> list[paxos.Event]:
    async with asyncio.timeout(30):
        return [await anext(subscription) for _ in range(count)]


def number_of(event: paxos.Event) -> int:
    return int(event.value if isinstance(event.value, bytes) else event.value.number)


async def numbers(subscription: paxos.Subscription, count: int) -> list[int]:
    return [number_of(event) for event in await taken(subscription, count)]


async def cursor_of(group: paxos.Group) -> str:
    return (await group.read_many([], with_cursor=True, machine=0))[1]


async def flood(group: paxos.Group, mebibytes: int, topic: str = "noise", board: Any = Board) -> None:
    """Emits 8 events for each MiB, in as many instances as MiB."""
    for _ in range(mebibytes):
        await group.execute(board.say(topic, 8, MIB // 8), timeout=30)
