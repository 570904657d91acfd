"""A fake node for the tests of the service. It applies values at once in this process, or fails on request."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from paxos.kv import KvStateMachine
from paxos.kv.clock import Clock


@dataclass
class FakeStatus:
    node_id: int = 1
    role: str = "leader"
    leader_id: int = 1
    members_version: int = 0
    member_role: str = "voter"
    bootstrapped: bool = True
    chosen: int = 0
    applied: int = 0
    commits: int = 0
    checksum: int = 12345
    log_writes: int = 8
    log_bytes: int = 9
    log_records: int = 10
    log_mode: str = "direct"
    log_segments: int = 3
    first_instance: int = 40
    checkpoint: int = 50
    votes: bool = True
    disk_full: bool = False
    elections: int = 1
    reads: int = 60
    read_rounds: int = 6
    pending: int = 0
    groups: int = 0
    version: int = 1
    format: int = 2
    held_back_by: tuple[int, ...] = ()
    peers: Mapping[int, bool] = field(default_factory=lambda: {2: True, 3: False})
    state_machine_error: str | None = None
    checkpoint_error: str | None = None
    alarms: Mapping[str, int] = field(default_factory=lambda: {"data-corrupt": 1, "disk-full": 2})


def known[T](fact: T) -> asyncio.Future[T]:
    """Returns a fact as a node gives it."""
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    future.set_result(fact)
    return future


class FakeNode:
    """Each call is one instance. ``error`` is raised instead of applying, and ``hold`` delays outcomes until
    ``release``."""

    def __init__(self) -> None:
        #: Seconds by which a test has moved all clocks forward.
        self.ahead = 0.0
        self.machine = KvStateMachine(Clock(self.now, self.now))
        self.error: Exception | None = None
        self.calls: list[list[bytes]] = []
        self.reads: list[tuple[str, list[bytes]]] = []
        self.held: list[asyncio.Future[None]] = []
        self.hold = False

    def now(self) -> float:
        return time.time() + self.ahead

    async def work(self, *_: object) -> int:
        """Stands for an action of the node that takes time."""
        if self.hold:
            gate = asyncio.get_running_loop().create_future()
            self.held.append(gate)
            await gate
        if self.error is not None:
            raise self.error
        return len(self.calls)

    async def wait_ready(self) -> None:
        if self.error is not None:
            raise self.error

    async def propose(self, value: bytes, *, timeout: float = 5.0) -> object:
        return (await self.propose_many([value]))[0]

    async def read(self, query: bytes, *, consistency: str = "linearizable", timeout: float = 5.0) -> object:
        return (await self.read_many([query], consistency=consistency))[0]

    def status(self) -> asyncio.Future[FakeStatus]:
        return known(FakeStatus(chosen=len(self.calls), applied=len(self.calls), commits=sum(map(len, self.calls))))

    async def propose_many(self, values: Sequence[bytes], *, timeout: float = 5.0) -> Sequence[object]:
        self.calls.append(list(values))
        instance = len(self.calls) - 1
        if self.hold:
            gate = asyncio.get_running_loop().create_future()
            self.held.append(gate)
            await gate
        if self.error is not None:
            raise self.error
        self.machine.paxos.now = self.now()
        if (due := self.machine.wake_at()) is not None and due <= self.machine.paxos.steady:
            self.machine.wake()
        return self.machine.apply_batch(instance, values)

    async def read_many(
        self, queries: Sequence[bytes], *, consistency: str = "linearizable", timeout: float = 5.0
    ) -> Sequence[object]:
        self.reads.append((consistency, list(queries)))
        if self.hold:
            gate = asyncio.get_running_loop().create_future()
            self.held.append(gate)
            await gate
        if self.error is not None:
            raise self.error
        return self.machine.read_batch(queries)

    def release(self) -> None:
        """Lets all delayed calls continue, and delays no more."""
        self.hold = False
        held, self.held = self.held, []
        for gate in held:
            if not gate.done():
                gate.set_result(None)
