"""The figures and the warnings of a state machine."""

import asyncio

import pytest

import paxos
from paxos.testing import SimCluster


@pytest.mark.parametrize("on_worker", [False, True], ids=["on the node's thread", "own_thread"])
def test_figures_are_kept_and_a_warning_becomes_one_alarm(on_worker: bool) -> None:
    class Tank(paxos.StateMachine):
        own_thread = on_worker
        level = 0

        def apply(self, instance: int, value: bytes) -> None:
            self.level = int(value)

        def local_status(self) -> tuple[dict[str, float], str | None]:
            figures = {"level": self.level, "share": 1 / (self.level - 13)}
            return figures, f"the level is {self.level}" if self.level > 5 else None

    alarms: list[paxos.Alarm] = []

    async def story() -> None:
        group, runtime = await cluster.node(1).create_group("g", kind="tank"), cluster.cluster.replicas[0].runtime
        for level in (1, 6, 7, 2, 8, 13, 13):
            await group.execute(b"%d" % level)
            await asyncio.sleep(2.5)
            assert runtime.reports.statistics(runtime.groups.running[max(runtime.groups.running)])["level"] == min(
                level, 8
            )

    with SimCluster(kinds={"tank": Tank}, nodes=1, on_alarm=alarms.append) as cluster:
        cluster.run(story())
    assert [(alarm.kind, alarm.group) for alarm in alarms] == [("state-warning", "g")] * 2 + [("callback-failed", "g")]
    assert "the level is 6" in alarms[0].text


def test_the_figures_of_an_idle_group_follow_its_files() -> None:
    class Tank(paxos.StateMachine):
        def apply(self, instance: int, value: bytes) -> None:
            pass

        def local_status(self) -> tuple[dict[str, float], str | None]:
            return figures, None

    figures = {"level": 0.0}

    async def story() -> None:
        group, runtime = await cluster.node(1).create_group("g", kind="tank"), cluster.cluster.replicas[0].runtime
        await group.execute(b"a")
        await asyncio.sleep(6)
        figures["level"] = 1
        await asyncio.sleep(12)
        assert runtime.reports.statistics(runtime.groups.get("g")) == {"level": 1}

    with SimCluster(kinds={"tank": Tank}, nodes=1) as cluster:
        cluster.run(story())
