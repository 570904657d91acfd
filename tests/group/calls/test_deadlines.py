"""Calls with different timeouts share a batch, and each keeps its own deadline (rules 18 and 39)."""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Iterator
from typing import Any
from unittest.mock import MagicMock

import pytest

import paxos
from marks import long_cases
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


class Tally(paxos.StateMachine):
    def __init__(self) -> None:
        self.applied = Counter[bytes]()

    def apply(self, instance: int, value: bytes) -> bytes:
        self.applied[value] += 1
        return value


class Scene:
    """A follower or its client, and their calls. Each call has a new value."""

    def __init__(self, world: SimCluster, remote: bool, keys: bool) -> None:
        self.world, self.remote, self.keys = world, remote, keys
        self.numbers = itertools.count()
        self.outcomes: dict[bytes, object] = {}

    async def begin(self) -> None:
        await self.world.execute(b"first")
        self.leader = (await self.world.node(1).status()).leader_id
        self.at = self.leader % 3 + 1
        self.proposals = self.world.node(self.at)._calls.group.proposals
        self.caller: Any = await self.world.connect(self.at) if self.remote else self.world.node(self.at)
        for _ in range(2):
            await self.calls(9, 9, 9)

    async def call(self, timeout: float) -> object:
        value, begun = b"%d" % next(self.numbers), self.world.now
        try:
            assert await self.caller.execute(value, key=value if self.keys else None, timeout=timeout) == value
            self.outcomes[value] = "done"
        except paxos.PaxosError as error:
            self.outcomes[value] = type(error)
            assert self.world.now - begun > timeout - 0.26  # the last pause between attempts is left out
        assert self.world.now - begun < timeout + 0.07
        return self.outcomes[value]

    def calls(self, *timeouts: float) -> asyncio.Future[list[object]]:
        self.proposals.collector.alone = self.proposals.keyed.alone = False
        return asyncio.gather(*map(self.call, timeouts))

    def cut_off(self, node: int) -> None:
        self.world.partition([node], [other for other in (1, 2, 3) if other != node])

    async def check(self) -> None:
        await self.world.settle()
        for value, outcome in self.outcomes.items():
            allowed = {"done": [1], paxos.OutcomeUnknown: [0, 1]}.get(outcome, [0])
            assert self.world.machine(1).applied[value] in allowed
        numbers = self.caller._link.numbers if self.remote else self.proposals.numbers
        _, number, watermark = numbers.name(numbers.open(lambda: bytes(16)))
        assert number == watermark, "a batch has kept its number"


@pytest.fixture(params=["node", "node, keys", "client", "client, keys"])
def scene(request: pytest.FixtureRequest) -> Iterator[Scene]:
    with SimCluster(Tally, seed=1, tuning=paxos.Tuning(batch_bytes=1 << 16)) as world:
        made = Scene(world, "client" in request.param, "keys" in request.param)
        world.run(made.begin())
        yield made
        world.run(made.check())


def test_they_share_one_proposal(scene: Scene) -> None:
    async def main() -> None:
        calls, proposed = scene.calls(*range(1, 51)), set()
        while not calls.done():
            proposed |= scene.proposals.waiting.keys()
            await asyncio.sleep(1e-5)
        assert (calls.result(), len(proposed)) == (["done"] * 50, 1)

    scene.world.run(main())


@pytest.mark.parametrize("order", [1, -1])
def test_only_the_patient_call_waits_for_the_next_leader(scene: Scene, order: int) -> None:
    async def main() -> None:
        scene.cut_off(scene.leader)
        assert (await scene.calls(*[0.01, 0.06, 20][::order]))[::order] == [paxos.OutcomeUnknown] * 2 + ["done"]

    scene.world.run(main())


def test_a_cancelled_call_does_not_pass_on_its_deadline(scene: Scene) -> None:
    async def main() -> None:
        scene.cut_off(scene.at)
        calls, patient = scene.calls(0.5, 3), asyncio.ensure_future(scene.call(5))
        await asyncio.sleep(0.1)
        patient.cancel()
        assert await calls == [paxos.OutcomeUnknown] * 2
        await asyncio.sleep(3)

    scene.world.run(main())


def test_without_a_leader_the_hasty_calls_are_refused(scene: Scene) -> None:
    async def main() -> None:
        scene.cut_off(scene.at)
        await asyncio.sleep(5)
        calls = scene.calls(0.5, 20, 1, 0.5)
        await asyncio.sleep(1.5)
        scene.world.heal()
        assert await calls == [paxos.NotAvailable, "done", paxos.NotAvailable, paxos.NotAvailable]

    scene.world.run(main())


def test_without_room_the_hasty_calls_are_refused(scene: Scene) -> None:
    async def main() -> None:
        lock = MagicMock()
        lock.__enter__.side_effect = paxos.Overloaded
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(scene.proposals, "lock", lock)
            calls = scene.calls(20, 0.3, 0.6)
            await asyncio.sleep(0.9)
        assert await calls == ["done", paxos.Overloaded, paxos.Overloaded]

    scene.world.run(main())


@pytest.mark.parametrize("seed", [0, *long_cases(1, 2, 3)])
def test_random_timeouts_meet_random_partitions(scene: Scene, seed: int) -> None:
    async def main() -> None:
        chance, calls = random.Random(seed), []
        for _ in range(20):
            scene.world.heal()
            if chance.random() < 0.6:
                scene.cut_off(chance.randint(1, 3))
            calls.append(scene.calls(*[3 * chance.random() ** 3 for _ in range(4)], 60))
            await asyncio.sleep(chance.random())
        scene.world.heal()
        assert {outcomes[-1] for outcomes in await asyncio.gather(*calls)} == {"done"}

    scene.world.run(main())
