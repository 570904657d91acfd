"""A simulated cluster whose calls take time, for the tests of split batches and of overload."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import count
from typing import Any

import paxos
from paxos.recipes import Lock, Queue
from paxos.testing import SimCluster
from paxos.testing.loop import take_time

CALLERS = ["node", "node, keys", "client", "client, keys"]


class Workshop(Lock, Queue[int]):
    done: paxos.Table[int, int]
    pages_left: int = 0
    page_seconds: float = 0.0

    @paxos.command
    def work(self, number: int, seconds: float) -> int:
        take_time(seconds)
        self.done[len(self.done)] = number
        return number

    @paxos.command
    def work_on(self, data: bytes, seconds: float) -> None:
        take_time(seconds)

    @paxos.command
    def glance(self) -> int:
        return self.pages_left

    @paxos.query
    def report(self, seconds: float) -> int:
        take_time(seconds)
        return self.pages_left

    @paxos.command
    def fetch(self, size: int, seconds: float = 0.0) -> bytes:
        take_time(seconds)
        return bytes(size)

    @paxos.command
    def purge(self, pages: int, seconds: float) -> None:
        self.pages_left, self.page_seconds = pages, seconds

    def wake_at(self) -> float | None:
        return 0.0 if self.pages_left else None

    def wake(self) -> None:
        if self.pages_left:
            take_time(self.page_seconds)
            self.pages_left -= 1


class RawWorkshop(paxos.StateMachine):
    def __init__(self) -> None:
        self.done: dict[int, int] = {}

    @staticmethod
    def work(number: int, seconds: float) -> bytes:
        return b"%d %f" % (number, seconds)

    def apply(self, instance: int, value: bytes) -> int:
        number, seconds = value.split()
        take_time(float(seconds))
        self.done[len(self.done)] = int(number)
        return int(number)


@dataclass
class Ended:
    """A call that has ended. Times are in seconds."""

    number: int
    error: paxos.PaxosError | None
    begun: float
    took: float


def kinds(calls: list[Ended]) -> Counter[str]:
    return Counter("result" if call.error is None else type(call.error).__name__ for call in calls)


class Scene:
    """``caller`` and ``other`` are the two followers, or their clients. ``how`` may name client, keys, bytes and propose."""

    def __init__(self, sim: SimCluster, how: str) -> None:
        self.sim, self.how = sim, how
        self.work: Any = RawWorkshop.work if "bytes" in how else Workshop.work
        self.ended: list[Ended] = []
        self._numbers = count()

    async def begin(self) -> None:
        sim = self.sim
        await self.call(0, at=sim.node(1))
        self.leader, self.at, third = sorted([1, 2, 3], key=lambda id_: sim.node(id_) is not sim.leader())
        self.proposals = sim.node(self.at)._calls.group.proposals
        self.caller: Any = await sim.connect(self.at) if "client" in self.how else sim.node(self.at)
        self.other: Any = await sim.connect(third) if "client" in self.how else sim.node(third)
        for at in self.other, self.caller:
            await self.call(0, at=at)
            await self.together(50, 0, at=at)  # the day begins with cheap calls

    async def call(self, seconds: float, timeout: float = 30, at: Any = None) -> Ended:
        number, begun, error = next(self._numbers), self.sim.now, None
        write = getattr(at or self.caller, "propose" if "propose" in self.how else "execute")
        options = {"key": str(number)} if "keys" in self.how else {}
        try:
            assert await write(self.work(number, float(seconds)), timeout=timeout, **options) == number
        except paxos.PaxosError as failure:
            error = failure
        self.ended.append(Ended(number, error, begun, self.sim.now - begun))
        return self.ended[-1]

    def together(self, calls: int, seconds: float, timeout: float = 30, at: Any = None) -> asyncio.Future[list[Ended]]:
        self.proposals.collector.alone = self.proposals.keyed.alone = False
        return asyncio.gather(*[self.call(seconds, timeout, at) for _ in range(calls)])

    async def flood(self, load: float, seconds: float, timeout: float, length: float, at: Any = None) -> list[Ended]:
        """Begins ``load`` times as many calls as the group can do, whether or not they end."""
        begun, calls = self.sim.now, list[asyncio.Future[Ended]]()
        while (passed := self.sim.now - begun) < length:
            while len(calls) < passed * load / seconds:
                calls.append(asyncio.ensure_future(self.call(seconds, timeout, at)))
            await asyncio.sleep(0.02)
        return await asyncio.gather(*calls)

    def done(self) -> list[int]:
        return list(self.sim.machine(self.at).done.values())

    async def check(self) -> None:
        """Each outcome was true, and nothing is held."""
        await self.sim.settle()
        await asyncio.sleep(2)
        runs = Counter(self.done())
        for call in self.ended:
            assert call.error is None or isinstance(call.error, paxos.Refused | paxos.OutcomeUnknown), call
            allowed = [1] if call.error is None else [0] if isinstance(call.error, paxos.Refused) else [0, 1]
            assert runs[call.number] in allowed, call
        assert (self.proposals.in_flight, self.proposals.queue) == (0, None)
        numbers = self.caller._link.numbers if "client" in self.how else self.proposals.numbers
        _, number, watermark = numbers.name(numbers.open(lambda: bytes(16)))
        assert number == watermark, "a batch has kept its number"


def play(story: Callable[[Scene], Awaitable[None]], how: str, seed: int = 1, **tuning: Any) -> None:
    async def main() -> None:
        await scene.begin()
        await story(scene)
        await scene.check()

    machine = RawWorkshop if "bytes" in how else Workshop
    with SimCluster(machine, seed=seed, max_wait=1, tuning=paxos.Tuning(batch_bytes=1 << 17, **tuning)) as sim:
        scene = Scene(sim, how)
        sim.run(main())
