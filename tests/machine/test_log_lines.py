"""A replay does not repeat the log lines of commands and timers."""

import logging
from typing import override

import pytest

import paxos
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow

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


def test_a_restart_repeats_no_line(caplog: pytest.LogCaptureFixture) -> None:
    async def story() -> None:
        await world.node(1).execute(Shop.place("tea"))
        await world.sleep(1)
        await world.node(1).execute(Shop.rest())
        await world.crash(1)
        await world.start(1)
        await world.settle()
        log.warning("open")
        await world.node(1).execute(Shop.place("jam"))
        lines = [each.message for each in caplog.records if each.name == log.name]
        assert lines == ["tea", "sent", "open", "jam"]

    with SimCluster(Shop, nodes=1) as world:
        world.run(story())
