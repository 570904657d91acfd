"""Checkpoints that fail or hang: operators hear of them, and no healthy cluster stops because of them."""

import asyncio
import functools
import os
import threading
from pathlib import Path

import pytest

import mirror_machines as machines
import paxos
from failing import Failing, Sum
from nodes import DEADLINE, SMALL, Cluster, book, run, until
from paxos.alarm import Alarms
from paxos.errors import CheckpointFailed
from paxos.group.checkpoints import checkpoint_manager as manager
from paxos.group.checkpoints.progress import HANG_SECONDS, FailureAlarms, Progress

pytestmark = pytest.mark.slow


class Unwilling(machines.Journal):
    """Its snapshot always fails."""

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        raise TypeError("cannot pickle this")


def test_a_snapshot_that_raises_causes_one_alarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "MAKE_AGAIN_SECONDS", 0.1)
    heard: list[paxos.Alarm] = []

    async def story(c: Cluster) -> None:
        node = c.nodes[1]
        while not heard:
            await c.write(500)
        with pytest.raises(TypeError):
            await node.admin.checkpoint()
        assert [alarm.kind for alarm in heard] == ["checkpoint-failed"], "the same cause is told once"
        assert "cannot pickle this" in heard[0].text
        assert "cannot pickle this" in ((await node.status()).checkpoint_error or "")

    run(tmp_path, story, machine=Unwilling, count=1, on_alarm=heard.append, mirror=False)


@pytest.mark.parametrize("fault", ["hang", "die"])
def test_a_failed_checkpoint_is_repeated_although_none_is_due(fault: str) -> None:
    async def story(sim: Failing) -> None:
        await sim.node(3).execute(b"1")
        getattr(sim.cluster.replicas[2].maker, fault)()
        with pytest.raises(CheckpointFailed):
            await sim.node(3).admin.checkpoint()
        assert (await sim.node(3).status()).checkpoint_error
        await asyncio.sleep(manager.MAKE_AGAIN_SECONDS + 5)
        status = await sim.node(3).status()
        assert (status.checkpoint_error, status.checkpoint > 0) == (None, True)

    with Failing(Sum) as sim:
        sim.run(story(sim))


def test_a_snapshot_that_blocks_the_node_causes_an_alarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node uses no child process, so the snapshot blocks the thread that would otherwise raise the alarm."""
    monkeypatch.setattr(manager, "HANG_SECONDS", 0.2)
    heard = threading.Event()

    class Slow(machines.Journal):
        def snapshot(self, writer: paxos.SnapshotWriter) -> None:
            assert heard.wait(DEADLINE)

    with paxos.SyncNode.open(
        tmp_path / "1", node_id=1, cluster=book(1), state_machine=Slow, on_alarm=lambda _: heard.set(), **SMALL
    ) as node:
        node.wait_ready(DEADLINE)
        node.propose(b"x")
        node.admin.checkpoint()
        assert node.status().alarms == {"checkpoint-failed": 1}
        assert node.status().checkpoint_error is None, "it succeeded in the end"


def test_each_cause_raises_one_alarm_until_a_checkpoint_succeeds() -> None:
    heard: list[paxos.Alarm] = []
    failures = FailureAlarms(Alarms(1, heard.append))
    failures.add("instance 5: no room")
    failures.add("instance 6: no room")
    assert len(heard) == 1
    failures.add("it hangs")
    assert len(heard) == 2
    failures.clear()
    assert failures.last is None
    failures.add("instance 7: no room")
    assert len(heard) == 3


def test_only_time_without_any_work_counts_as_a_hang() -> None:
    progress = Progress()
    progress.begin(0)
    for second in range(1, 100):
        progress.measure(second, (second, 0))
        assert progress.still == 0, "it reads or writes"
    for second in range(100, 200):
        progress.measure(second, (99, second))
    assert 0 < progress.still < HANG_SECONDS, "it computes"
    progress.measure(10_000, (99, 199))
    assert progress.still < HANG_SECONDS, "this whole process was stopped, so the child could not do anything"
    for second in range(10_001, 10_040):
        progress.measure(second, (99, 199))
    assert progress.still > HANG_SECONDS


def stuck(tmp_path: Path) -> functools.partial[machines.Stuck]:
    """Makes state machines that sleep for ever in apply(), but only in the process that makes checkpoints."""
    return functools.partial(machines.Stuck, str(tmp_path / "stuck"), os.getpid())


@pytest.mark.long
@pytest.mark.usefixtures("large_states")
def test_the_leadership_moves_while_the_leaders_checkpoint_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk has no room beyond the budget, so at first new values have to wait. Later the child is killed."""
    monkeypatch.setattr(manager, "STALL_SECONDS", 1.0)
    heard: list[paxos.Alarm] = []

    async def story(c: Cluster) -> None:
        await c.start(2, 3)
        c.machine = stuck(tmp_path)
        await c.start(1, priority=2)
        await until(lambda: c.leader() == 1, "node 1 leads")
        for node in c.nodes.values():
            node._calls.group.checkpoints._free = lambda: 0
        await c.write(1)
        begun = asyncio.create_task(c.nodes[1].admin.checkpoint())
        await until((tmp_path / "stuck").exists, "the child is at work")
        monkeypatch.setattr(
            manager, "HANG_SECONDS", 6.0
        )  # only now, because a busy machine may hold up the start of the child
        await asyncio.wait_for(c.write(20_000), DEADLINE)  # more than twice the budget
        await until(lambda: c.leader() in (2, 3), "another node leads")
        with pytest.raises(CheckpointFailed, match="no progress"):
            await begun
        assert [(alarm.cause, alarm.node_id) for alarm in heard if alarm.cause != "log-too-long"] == [
            ("checkpoint-failed", 1)
        ]

    async def main() -> None:
        c = Cluster(tmp_path, on_alarm=heard.append)
        try:
            await story(c)
        finally:
            await c.stop()

    asyncio.run(main())


@pytest.mark.parametrize(("room", "stalls"), [(1 << 40, 3600.0), (0, 1.0)], ids=["room", "hangs"])
@pytest.mark.usefixtures("large_states")
def test_the_log_exceeds_its_budget_rather_than_stop_the_only_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room: int, stalls: float
) -> None:
    monkeypatch.setattr(manager, "STALL_SECONDS", stalls)

    async def story(c: Cluster) -> None:
        c.nodes[1]._calls.group.checkpoints._free = lambda: room
        await c.write(1)
        begun = asyncio.create_task(c.nodes[1].admin.checkpoint())
        await until((tmp_path / "stuck").exists, "the child is at work")
        await asyncio.wait_for(c.write(20_000), DEADLINE)
        await c.stop()
        with pytest.raises(paxos.PaxosError):
            await begun

    run(tmp_path, story, machine=stuck(tmp_path), count=1)


def test_a_troubled_node_still_leads_if_all_nodes_are_troubled(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        for node in c.nodes.values():
            node._engine.group(0).report_checkpoint(False, 0)  # type: ignore[attr-defined]
        await c.stop(await c.wait_leader())
        await until(c.leader, "another node leads")
        await c.write(10)

    run(tmp_path, story)
