"""When the leader runs a request, and what it reports (rules 86 and 87)."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import pytest

import paxos
from failing import Failing
from paxos.group.system.records import CALLS_ID
from paxos.native.engine.engine_events import Intake
from paxos.testing import SimCluster
from paxos.typed.commits import committer
from paxos.typed.commits.branch import Branch


class Tally(paxos.Replicated):
    count: int = 0

    @paxos.command
    def add(self) -> None:
        self.count += 1

    @paxos.command
    def divide(self, by: int) -> None:
        self.count //= by

    @paxos.query
    def total(self) -> int:
        return self.count


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_request_that_arrives_with_a_read_index_runs_at_once(nodes: int) -> None:
    async def story() -> None:
        await cluster.execute(Tally.add())
        leader = cluster.node((await cluster.node(1).leader()).node_id)
        await leader.execute(Tally.add())
        for microseconds in range(0, 600, 3):
            reading = asyncio.ensure_future(leader.read(Tally.total()))
            await asyncio.sleep(microseconds / 1e6)
            async with asyncio.timeout(0.02):
                await leader.execute(Tally.add())
            await reading

    with SimCluster(Tally, nodes=nodes) as cluster:
        cluster.run(story())


def test_the_leader_waits_for_its_state_and_leaves_the_thread_when_its_turn_ends() -> None:
    async def story() -> None:
        await cluster.execute(Tally.add())
        group: Any = cluster.node((await cluster.node(1).leader()).node_id)._runtime.first
        with mock.patch.object(group.committer._sender, "is_busy", True):
            calls = asyncio.gather(*[node.execute(Tally.add()) for node in cluster.nodes])
            while len(group.committer.inbox) < 3:
                await asyncio.sleep(0.001)
        with mock.patch.object(group.applier, "intake", Intake.SUSPENDED):
            group.committer.run(until=0)
        assert len(group.committer.inbox) == 3
        with mock.patch.object(committer, "COMMIT_BYTES", 0):
            group.committer.run(until=0)
        assert len(group.committer.inbox) == 2
        await calls
        assert await cluster.node(1).read(Tally.total()) == 4

    with SimCluster(Tally) as cluster:
        cluster.run(story())


def test_later_commits_do_not_report_a_failure_again() -> None:
    async def story() -> None:
        with pytest.raises(paxos.CommandFailed):
            await cluster.execute(Tally.divide(0))
        for _ in range(committer.QUIET_NS // 10**9 + 5):
            await cluster.execute(Tally.add())
            await asyncio.sleep(1)
        assert [alarm.kind for alarm in cluster.alarms] == ["command-failed"]

    with Failing(Tally, nodes=1, first=1) as cluster:
        cluster.run(story())


def test_a_request_that_no_node_could_apply_gets_into_no_commit() -> None:
    async def story() -> None:
        with mock.patch.object(Branch, "run", autospec=True, side_effect=Branch.run) as run:
            await cluster.node(1).execute(Tally.add(), key="a")
        branch, _, (head, *_) = run.call_args.args
        with pytest.raises(ValueError, match="100 calls, but fewer keys"):
            branch.run(CALLS_ID, [head, *[Tally.add().data] * 100])
        with pytest.raises(ValueError, match="state machine 7"):
            branch.run(7, [Tally.add().data])

    with SimCluster(Tally, nodes=1) as cluster:
        cluster.run(story())
