"""Two releases of a recipe in one simulated cluster. tests/promise/test_next_release.py has real processes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import paxos
from next_release import TEST, next_counter
from paxos.recipes import Counter
from paxos.testing import SimCluster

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
