"""Calls at a node that installs a checkpoint of another node while they wait."""

import asyncio

import pytest

from support.failing import Failing, Sum

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["", "g"])
@pytest.mark.parametrize("first_call", [True, False])
def test_execute_returns_if_a_fetched_checkpoint_covers_its_attempt(name: str, first_call: bool) -> None:
    """The node never sees the instance, and the leader stays. The first call of a process begins with an empty record."""

    async def story() -> None:
        await sim.make(name, busy=True)
        await sim.sleep(10)
        leader = (await sim.at(1, name).status()).leader_id
        deaf, other = sorted({1, 2, 3} - {leader}, reverse=True)
        await sim.restart(deaf)
        await sim.total(deaf, name)
        if not first_call:
            await sim.at(deaf, name).execute(b"0")
        sim.partition([leader, other], [deaf], both=False)
        call = asyncio.ensure_future(sim.at(deaf, name).execute(b"1", timeout=200))
        await sim.sleep(1)
        for node in leader, other:
            instance = await sim.at(node, name).admin.checkpoint()
        await sim.cut_log(name, instance - 1, leader, other)
        sim.heal()
        await sim.until(lambda: sim.at(deaf, name).status().result().installed)
        assert await asyncio.wait_for(call, 2) == 101
        assert await sim.total(deaf, name) == 101

    with Failing(Sum) as sim:
        sim.run(story())
