"""A replay does not repeat the log lines of commands and timers."""

from __future__ import annotations

import logging

import pytest
from typing_extensions import override

import paxos
from paxos.testing import SimCluster

log = logging.getLogger("shop.orders")


class Shop(paxos.Replicated):
    due: float | None = None

    @paxos.command
    def place(self, item: str) -> None:
        log.warning(item)
        self.due = self.paxos.steady + 0.1

    @override
    def wake_at(self) -> float | None:
        return self.due

    @override
    def wake(self) -> None:
        log.warning("sent")
        self.due = None

    @paxos.command
    def rest(self) -> None: ...


@pytest.mark.parametrize(("level", "times"), [(logging.INFO, 1), (logging.DEBUG, 2)])
def test_only_the_debug_log_has_the_lines_of_a_replay(caplog: pytest.LogCaptureFixture, level: int, times: int) -> None:
    async def story() -> None:
        logging.getLogger("paxos").setLevel(level)  # `run` has set another level, and restores the first one
        await world.node(1).execute(Shop.place("tea"))
        await world.sleep(1)
        await world.node(1).execute(Shop.rest())
        await world.crash(1)
        await world.start(1)
        await world.settle()
        log.warning("open")
        await world.node(1).execute(Shop.place("jam"))
        lines = [each.message for each in caplog.records if each.name == log.name]
        assert lines == [*["tea", "sent"] * times, "open", "jam"]

    with SimCluster(Shop, nodes=1) as world:
        world.run(story())
