"""A leader that cannot run its calls hands over, but not because of the group's own command (rule 78)."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from nodes import book
from paxos.errors import NotAvailable, OutcomeUnknown
from paxos.group.members.relief import Relief
from paxos.native.engine.engine_events import LeaderBusy
from paxos.node.cluster.balancer import Balancer
from paxos.testing import SimCluster
from process_cluster import wait_until

MS = 10**6


class Tally(paxos.Replicated):
    total: int

    def __init__(self) -> None:
        self.total = 0

    @paxos.command
    def add(self, seconds: float = 0) -> int:
        time.sleep(seconds)
        self.total += 1
        return self.total


def test_only_a_free_and_able_node_offers_relief() -> None:
    relief = Relief()

    def offers(asked_ms: int, now_ms: int, is_able: bool = True) -> bool:
        engine = Mock(now=lambda: now_ms * MS)
        relief.answer(engine, LeaderBusy(0, 2, asked_ms * MS), is_able)
        return bool(engine.offer_relief.called)

    assert offers(0, 10)
    assert not offers(100, 110, is_able=False)
    assert not offers(1000, 3000)
    assert not offers(2990, 3000), "the thread was blocked until a moment ago"
    assert offers(4000, 4000)
    assert relief.spared == {2: 64_000 * MS}


async def roles(cluster: SimCluster) -> list[Any]:
    """Returns the nodes after a first write, the leader first."""
    await cluster.node(1).execute(Tally.add())
    await asyncio.sleep(1)
    return sorted(cluster.nodes, key=lambda node: node is not cluster.leader())


def test_a_blocked_leader_delays_a_write_by_a_second() -> None:
    async def main() -> None:
        leader, second, third = await roles(cluster)
        for node in leader, second:
            cluster.cluster.world.pause_python(node._runtime.first.node_id - 1, True)
        assert await third.execute(Tally.add(), timeout=1.2) == 2
        assert third._runtime.first.leads()
        assert third._runtime.balancer._willing() == [second._runtime.first.node_id]
        for node in leader, second:
            cluster.cluster.world.pause_python(node._runtime.first.node_id - 1, False)

    with SimCluster(Tally, seed=1) as cluster:
        cluster.run(main())


def test_a_leader_without_the_code_hands_over_to_a_voter_that_has_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        leader, _, third = nodes = await roles(cluster)
        lacking = [node._runtime.first.committer.standing for node in nodes]
        monkeypatch.setattr(type(lacking[0]), "may_run", property(lambda self: self not in lacking, lambda *_: None))
        with pytest.raises(NotAvailable):
            await third.execute(Tally.add(), timeout=5)
        assert cluster.leader() is leader
        lacking.pop()
        assert await third.execute(Tally.add(), timeout=12) == 2
        assert cluster.leader() is third

    with SimCluster(Tally, seed=1) as cluster:
        cluster.run(main())


@contextmanager
def real_nodes(path: Path, **options: Any) -> Iterator[list[Any]]:
    """Three nodes with a thread each, the leader first. Their long timeouts keep a loaded machine from causing an election."""
    addresses = book()
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(
                paxos.SyncNode.open(
                    path=path / str(id_),
                    state_machine=Tally,
                    node_id=id_,
                    cluster=addresses,
                    auto_init=True,
                    election_timeout=5,
                    **options,
                )
            )
            for id_ in addresses
        ]
        for node in nodes:
            node.execute(Tally.add(), timeout=60)
        yield sorted(nodes, key=lambda node: node.status().role != "leader")


def test_a_slow_command_keeps_its_leader_even_beyond_stuck_limit(tmp_path: Path) -> None:
    with real_nodes(tmp_path, stuck_limit=1.5) as (leader, second, _):
        before = leader.status().leadership
        assert second.execute(Tally.add(3), timeout=20) == 4
        assert second.status().leadership == before


def test_a_command_that_hangs_beyond_its_limit_costs_the_leadership(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Tally, "time_limit", 0.5, raising=False)
    ends, sleep = threading.Event(), time.sleep
    with real_nodes(tmp_path, stuck_limit=1.5) as (leader, second, _):
        monkeypatch.setattr(time, "sleep", lambda seconds: ends.wait() if seconds == 999 else sleep(seconds))
        try:
            with pytest.raises(OutcomeUnknown):
                second.execute(Tally.add(999), timeout=1)
            assert second.execute(Tally.add(), timeout=20) == 4
            assert second.status().leader_id != leader._runtime.first.node_id
        finally:
            ends.set()


def test_each_call_of_a_batch_is_progress(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with real_nodes(tmp_path, stuck_limit=2) as (_, second, _):
        caplog.clear()
        assert second.execute_many([Tally.add(0.1)] * 35, timeout=30)[-1] == 38
        assert "stuck_limit" not in caplog.text


def test_a_closing_leader_hands_over_before_it_waits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with real_nodes(tmp_path) as (leader, second, _), ThreadPoolExecutor() as pool:
        may_stop, stop = threading.Event(), leader._runtime.stop
        monkeypatch.setattr(leader._runtime, "stop", lambda seconds: may_stop.wait() and stop(seconds))
        closed = pool.submit(leader.close)
        try:
            wait_until(lambda: second.status().leader_id != leader._runtime.first.node_id, "the leader has changed", 10)
            assert second.execute(Tally.add(), timeout=30) == 4
        finally:
            may_stop.set()
        closed.result()


def test_a_slow_command_drives_another_group_away_and_both_keep_committing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Tally, "time_limit", 60, raising=False)
    runs, ends, sleep = threading.Event(), threading.Event(), time.sleep

    def block() -> None:
        runs.set()
        ends.wait()

    def share_leader() -> None:
        for node in nodes[1:]:
            if node.status().node_id == other.status().leader_id:
                node.group("other").admin.transfer(before.leader_id, timeout=30)
        wait_until(lambda: other.status().leader_id == before.leader_id, "one node leads both groups", 30)

    monkeypatch.setattr(time, "sleep", lambda seconds: block() if seconds == 999 else sleep(seconds))
    monkeypatch.setattr(Balancer, "_give", Mock(return_value=False))
    with real_nodes(tmp_path, kinds={"tally": Tally}, stuck_limit=60) as nodes, ThreadPoolExecutor() as pool:
        second = nodes[1]
        before = second.status()
        other = second.create_group("other", kind="tally", timeout=30)
        assert other.execute(Tally.add(), timeout=30) == 1
        share_leader()
        slow = pool.submit(second.execute, Tally.add(999), timeout=60)
        try:
            assert runs.wait(30)
            assert other.execute(Tally.add(), timeout=20) == 2
            assert other.status().leader_id != before.leader_id
        finally:
            ends.set()
        assert slow.result() == 4
        assert second.status().leadership == before.leadership

        # Now each group gives the other one a reason to leave.
        share_leader()
        totals = pool.map(lambda group: [group.execute(Tally.add(1.3), timeout=30) for _ in range(2)], [second, other])
        assert list(totals) == [[5, 6], [3, 4]]
