"""When the leader runs a request, and what it reports (rules 86 and 87)."""

import asyncio
from typing import Any
from unittest import mock

import pytest

import paxos
from failing import Failing
from paxos.group.system.records import CALLS_ID
from paxos.native.engine.engine_events import Intake
from paxos.testing import SimCluster
from paxos.typed.write_sets import _write_set_loop, write_set_maker
from paxos.typed.write_sets._branch import Branch
from simulation.watched_branches import running_requests_with

pytestmark = pytest.mark.slow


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


def test_a_read_index_takes_no_shortcut_past_a_waiting_request() -> None:
    with SimCluster(Tally, nodes=1) as cluster:
        for _ in range(3):
            cluster.run(cluster.execute(Tally.add()))
        group = cluster.node(1)._runtime.first
        with mock.patch.object(group, "applier", mock.Mock(fast_path=True, applied=0)):
            assert group.is_up_to(0)
            with mock.patch.object(group, "leader_work", mock.Mock(inbox=[object()])):
                assert not group.is_up_to(0)


def test_the_leader_waits_for_its_state_leaves_the_thread_in_time_and_joins_requests() -> None:
    async def story() -> None:
        await cluster.execute(Tally.add())
        node = cluster.node((await cluster.node(1).leader()).node_id)
        group: Any = node._runtime.first
        leader, calls = group.leader_work, []
        with mock.patch.object(leader._sender, "is_busy", True):
            for each in cluster.nodes:
                calls.append(asyncio.ensure_future(each.propose(Tally.add())))
                await asyncio.sleep(0.01)
        with mock.patch.object(group.applier, "intake", Intake.SUSPENDED):
            leader.run(until=0)
        assert len(leader.inbox) == 3
        with mock.patch.object(_write_set_loop, "WRITE_SET_BYTES", 0):
            leader.run(until=0)
        assert len(leader.inbox) == 2
        leader.run(until=0)
        assert not leader.inbox, "one write set takes both, and does not wait for the pending one"
        assert len(leader._branch.pending) == 2
        await asyncio.gather(*calls)
        assert await node.read(Tally.total()) == 4
        assert (leader._branch.pending, leader._branch.pending_bytes) == ([], 0)

    with SimCluster(Tally) as cluster:
        cluster.run(story())


def test_later_write_sets_do_not_report_a_failure_again() -> None:
    async def story() -> None:
        with pytest.raises(paxos.CommandFailed):
            await cluster.execute(Tally.divide(0))
        for _ in range(write_set_maker.QUIET_NS // 10**9 + 5):
            await cluster.execute(Tally.add())
            await asyncio.sleep(1)
        assert [alarm.kind for alarm in cluster.alarms] == ["command-failed"]

    with Failing(Tally, nodes=1, first=1) as cluster:
        cluster.run(story())


def test_an_invalid_request_or_write_set_is_refused() -> None:
    requests = []

    def note(*request: Any) -> None:
        requests.append(request)
        Branch.run(*request)

    async def story() -> None:
        await cluster.node(1).execute(Tally.add(), key="a")
        branch, _, (head, *_), until = requests[-1]
        with pytest.raises(ValueError, match="100 calls, but fewer keys"):
            branch.run(CALLS_ID, [head, *[Tally.add().data] * 100], until)
        with pytest.raises(ValueError, match="state machine 7"):
            branch.run(7, [Tally.add().data], until)
        with pytest.raises(ValueError, match="1025 calls, but the limit is 1024"):
            branch.run(0, [Tally.add().data] * 1025, until)
        with pytest.raises(ValueError, match="instance 9 has a write set that cannot be read"):
            cluster.node(1)._runtime.first.applier.machines.system.replication.apply_batch(9, [head])

    with running_requests_with(note), SimCluster(Tally, nodes=1) as cluster:
        cluster.run(story())
