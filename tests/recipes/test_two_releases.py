"""Two releases of a recipe in one simulated cluster. tests/compatibility/test_next_release.py has real processes."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

import paxos
from next_release import TEST, next_counter
from paxos.recipes import Counter, Outbox, Queue, run_outbox
from paxos.testing import SimCluster
from releases import named, roll

pytestmark = pytest.mark.slow

Next = next_counter()


def test_the_test_of_the_guide_passes() -> None:
    names = {"Counter": Next}
    exec(TEST.replace("from paxos.recipes import Counter\n", ""), names)
    names["test_a_reset_returns_the_last_total"]()


@pytest.mark.parametrize("group", ["", "a"])
def test_a_recipe_rolls_in_and_out_like_any_class(group: str) -> None:
    def visits(node: int) -> Any:
        return Next.on(world.node(node).group(group) if group else world.node(node), "visits", timeout=30)

    async def install(code: Any) -> None:
        await (await world.deploy(3, code, kinds={"counter": code})).wait_ready(30)
        await asyncio.sleep(5)

    async def story() -> None:
        await world.node(1).create_group("a", kind="counter")
        for key in "first", "second":
            await install(Counter)
            await visits(1).add(5)
            with pytest.raises(paxos.VersionRefused, match="no command"):
                await visits(1).reset(key=key)
            await install(Next)
            assert await visits(1).reset(key=key) == 5
            assert await visits(2).total() == 0
        assert world.machine(3, group=group)._paxos_resets["visits"] == 2

    alarms: list[paxos.Alarm] = []
    with SimCluster(Counter, kinds={"counter": Counter}, on_alarm=alarms.append) as world:
        world.run(story())
    assert alarms == []


@dataclass
class Sms:
    text: str


class Sends(Queue[Any], Outbox[str]):
    @paxos.command
    def send(self, item: Any) -> None:
        self.put("q", item)
        self.add_effect(item)


@named("Sends")
class SendsSms(Sends):
    emits = Sms
    drafts: paxos.Table[int, Sms]


def test_an_item_of_a_withdrawn_release_blocks_no_other_and_waits_for_its_class() -> None:
    async def delivered(code: Any) -> list[object]:
        effects, queue = asyncio.Queue[Any](), code.on(world.node(1), "q", attempts=1)
        job = await queue.get(30)
        await queue.ack(job)
        outbox = asyncio.ensure_future(run_outbox(world.node(1), code, effects.put, attempts=1))
        effect = await asyncio.wait_for(effects.get(), 30)
        await asyncio.sleep(1)
        outbox.cancel()
        return [job.item, effect.item]

    async def story() -> None:
        await world.node(1).wait_ready(30)
        await roll(world, SendsSms, nodes=[3])
        queue = SendsSms.on(world.node(3), "q", attempts=1)
        await queue.put(Sms("dead"))
        await queue.nack(await queue.get())
        await world.node(3).execute_many([SendsSms.send(Sms("new")), SendsSms.send("old")])
        await roll(world, Sends, nodes=[3])
        assert await delivered(Sends) == ["old"] * 2
        assert [each.item for each in await Sends.on(world.node(1), "q").dead_letters()] == [None]
        await roll(world, SendsSms)
        assert await delivered(SendsSms) == [Sms("new")] * 2

    with SimCluster(Sends) as world:
        world.run(story())
