"""A small state that no checkpoint can hold raises its alarm at once."""

from __future__ import annotations

from typing import Any

import pytest

import paxos
from paxos.testing import SimCluster


class Box(paxos.Replicated):
    items: list[Any]

    def __init__(self) -> None:
        self.items = []

    @paxos.command
    def fill(self, count: int, bad: bool) -> None:
        self.items = [*range(count), *[Ellipsis][:bad]]


class ThreadBox(Box):
    own_thread = True


@pytest.mark.parametrize("name", ["", "apart"])
def test_the_alarm_comes_within_seconds_and_ends_with_its_cause(name: str) -> None:
    alarms: list[paxos.Alarm] = []

    async def story(sim: SimCluster) -> None:
        group = await sim.node(1).create_group(name, kind="box") if name else sim.node(1)
        for count, bad, fails in (
            (3, False, False),
            (1000, True, True),
            (3, True, True),
            (3, False, False),
            (10**5, True, False),
        ):
            await group.execute(Box.fill(count, bad))
            await sim.sleep(2.5)
            assert ((await group.status()).checkpoint_error is not None) == fails

    with SimCluster(Box, kinds={"box": ThreadBox}, nodes=1, on_alarm=alarms.append) as sim:
        sim.run(story(sim))
        assert [(alarm.kind, "Box.items[1000]" in alarm.text) for alarm in alarms] == [("checkpoint-failed", True)]
