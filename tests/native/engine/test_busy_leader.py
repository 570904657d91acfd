"""A leader that cannot run its calls hands over, but not because of the group's own command or timer (rule 78)."""

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, override
from unittest.mock import Mock

import pytest

import paxos
from marks import long_cases
from nodes import book
from paxos.errors import NotAvailable, OutcomeUnknown
from paxos.group.members.busy_leaders import BusyLeaders
from paxos.native.engine.engine_events import LeaderBusy
from paxos.node.cluster.balancer import Balancer
from paxos.testing import SimCluster
from process_cluster import wait_until

pytestmark = pytest.mark.slow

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


def test_only_a_free_and_eligible_node_offers_to_take_over() -> None:
    busy_leaders = BusyLeaders(())

    def offers(asked_ms: int, now_ms: int, is_eligible: bool = True) -> bool:
        engine = Mock(now=lambda: now_ms * MS)
        busy_leaders.answer(engine, LeaderBusy(0, 2, asked_ms * MS), is_eligible)
        return bool(engine.offer_takeover.called)

    assert offers(0, 10)
    assert not offers(100, 110, is_eligible=False)
    assert not offers(1000, 3000)
    assert not offers(2990, 3000), "the thread was blocked until a moment ago"
    assert offers(4000, 4000)
    assert busy_leaders.spared == {2: 64_000 * MS}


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
        lacking = [node._runtime.first.leader_work.eligibility for node in nodes]
        monkeypatch.setattr(type(lacking[0]), "may_run", property(lambda self: self not in lacking, lambda *_: None))
        with pytest.raises(NotAvailable):
            await third.execute(Tally.add(), timeout=5)
        assert cluster.leader() is leader
        lacking.pop()
        assert await third.execute(Tally.add(), timeout=12) == 2
        assert cluster.leader() is third

    with SimCluster(Tally, seed=1) as cluster:
        cluster.run(main())


@pytest.mark.parametrize(
    ("kind", "work_ms", "host_ms", "stays"),
    [("tally", 200, 0, True), ("bytes", 200, 0, True), ("tally", 50, 80, True), ("tally", 50, 200, False)],
)
def test_the_load_of_other_groups_makes_no_host_busy(
    monkeypatch: pytest.MonkeyPatch, kind: str, work_ms: int, host_ms: int, stays: bool
) -> None:
    """Each value takes ``work_ms`` at the leader. Its program takes ``host_ms`` after each turn that leaves work undone."""

    class Slow(paxos.StateMachine):
        @override
        def apply(self, instance: int, value: bytes) -> None:
            time.sleep(0)

    async def main() -> None:
        leader, second, _ = await roles(cluster)
        runtime, world = leader._runtime, cluster.cluster.world
        index, drain = runtime.first.node_id - 1, runtime.drain
        groups = {name: await second.create_group(name, kind=kind) for name in "abcdef"}
        value = Tally.add() if kind == "tally" else b""
        for name, group in groups.items():
            await group.execute(value)
            if (other := (await group.status()).leader_id) != index + 1:
                await cluster.node(other).group(name).admin.transfer(index + 1)

        def spend(ms: int) -> None:
            runtime.first.engine.poke()
            world.clock(index, jump=ms * MS)

        def slow_turn() -> int:
            with monkeypatch.context() as patch:
                patch.setattr(time, "sleep", lambda _: spend(work_ms))
                applied: int = drain()
            if runtime.behind:
                spend(host_ms)
            return applied

        monkeypatch.setattr(runtime, "drain", slow_turn)
        with monkeypatch.context() as patch:
            patch.setattr(BusyLeaders, "answer", Mock())  # the load must stay at this node
            for _ in range(15):
                world.pause_python(index, True)  # so one turn finds the values of all groups
                calls = asyncio.gather(*[group.execute(value) for group in groups.values()])
                await asyncio.sleep(0.03)
                world.pause_python(index, False)
                await calls
        assert runtime.first.leads()

        # Only a busy host hands over after so short a wait.
        world.pause_python(index, True)
        monkeypatch.setattr(runtime, "drain", lambda: 0)
        call = asyncio.ensure_future(second.execute(Tally.add()))
        await asyncio.sleep(0.5)
        assert call.done() is not stays
        monkeypatch.undo()
        world.pause_python(index, False)
        assert await call == 2

    monkeypatch.setattr(Balancer, "_transfer_surplus", Mock(return_value=False))
    with SimCluster(Tally, seed=1, kinds={"tally": Tally, "bytes": Slow}, election_timeout=10) as cluster:
        cluster.run(main())


@contextmanager
def real_nodes(path: Path, cls: type[Tally] = Tally, **options: Any) -> Iterator[list[Any]]:
    """Three nodes with a thread each, the leader first. Their long timeouts keep a loaded machine from causing an election."""
    addresses = book()
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(
                paxos.SyncNode.open(
                    path=path / str(id_),
                    state_machine=cls,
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


@pytest.mark.parametrize("name", ["", *long_cases("shop")])
@pytest.mark.parametrize("method", ["wake", *long_cases("wake_at")])
def test_a_timer_that_hangs_keeps_its_leader_and_is_named(tmp_path: Path, method: str, name: str) -> None:
    ends = threading.Event()
    alarms: list[paxos.Alarm] = []
    runs: list[str] = []

    def meet(place: str) -> None:
        if place == method and not ends.is_set():
            runs.append(place)
            ends.wait()

    class Timed(Tally):
        time_limit = 0.5
        is_due: bool = False

        @paxos.command
        def remind(self) -> None:
            self.is_due = True

        @override
        def wake_at(self) -> float | None:
            if self.total >= 100:
                meet("wake_at")
            return 0 if self.is_due else None

        @override
        def wake(self) -> None:
            self.total, self.is_due = 100, False
            meet("wake")

    with real_nodes(tmp_path, Timed, kinds={"timed": Timed}, stuck_limit=3, on_alarm=alarms.append) as nodes:
        if name:
            nodes[0].create_group(name, kind="timed", timeout=30).execute(Timed.add(), timeout=30)
        groups = [node.group(name) if name else node for node in nodes]
        group = next(each for each in groups if each.status().role != "leader")
        try:
            group.execute(Timed.remind(), timeout=30)
            alarm = wait_until(lambda: next((each for each in alarms if each.kind == "stuck"), None), "an alarm", 30)
            time.sleep(1.5)  # time for a wrong hand-over
        finally:
            ends.set()
        assert runs == [method], "another leader has begun the timer"
        assert alarm.group == (name or None)
        assert "the timer of Timed has blocked" in alarm.text
        assert group.execute(Timed.add(), timeout=30) > 0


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
    monkeypatch.setattr(Balancer, "_transfer_surplus", Mock(return_value=False))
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


def test_a_turn_that_only_works_off_a_backlog_tells_the_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such a turn takes no events. The engine would else count all its short waits as one long one."""

    async def main() -> None:
        leader, _, _ = await roles(cluster)
        runtime = leader._runtime
        with monkeypatch.context() as patch:
            patch.setattr(runtime, "engine", engine := Mock(wraps=runtime.engine))
            runtime._unhandled.append((0, []))
            runtime.drain()
        assert (engine.note_turn.call_count, engine.drain_groups.call_count) == (1, 0)

    with SimCluster(Tally, seed=1) as cluster:
        cluster.run(main())
