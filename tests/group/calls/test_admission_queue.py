"""Under overload, a group stays busy with calls whose callers still wait, and refuses the others early (rule 91)."""

import asyncio
import math
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, override
from unittest import mock

import pytest

import paxos
from nodes import DEADLINE
from paxos.group.calls.admission_queue import AdmissionQueue, Priority
from paxos.recipes import Lock, Queue
from paxos.testing import SimCluster
from ports import free_port
from workshop import CALLERS, Scene, Workshop, kinds, play

WITH_BYTES = [*CALLERS, "node, bytes", "client, bytes"]


@pytest.mark.parametrize("how", [*WITH_BYTES, "node, propose", "node, bytes, propose"])
@pytest.mark.parametrize(("load", "timeout"), [(2, 3), (10, 3), (4, 0.6)])
def test_goodput_stays_and_refusals_come_early(how: str, load: int, timeout: float) -> None:
    async def story(scene: Scene) -> None:
        steady = scene.sim.now + 10  # bytes that were chosen before their cost was known take seconds
        floods = await asyncio.gather(
            *[scene.flood(load / 2, 0.04, timeout, 16, at) for at in (scene.caller, scene.other)]
        )
        results = [
            sum(not call.error and 0 < call.begun + call.took - steady < 6 for call in calls) for calls in floods
        ]
        assert sum(results) > 0.9 * 6 / 0.04
        assert min(results) > 0.3 * sum(results)
        for calls in floods:
            failed = [call for call in calls if call.error and call.begun > steady]
            early = [call for call in failed if type(call.error) is paxos.Overloaded and call.took < 0.3]
            assert len(early) > 0.9 * len(failed)
        if "propose" in how:  # max_wait is 1
            assert max(call.took for call in calls if not call.error and call.begun > steady) < 1.7

    play(story, how)


@pytest.mark.parametrize("how", WITH_BYTES)
def test_no_call_of_a_burst_fails_if_it_needs_half_of_the_timeout(how: str) -> None:
    async def story(scene: Scene) -> None:
        for _ in "before", "after the cost is known":
            bursts = scene.together(100, 0.04, 12), scene.together(50, 0.04, 12, scene.other)
            assert kinds(await bursts[0] + await bursts[1]) == {"result": 150}

    play(story, how)


@pytest.mark.parametrize("how", WITH_BYTES)
def test_the_hopeless_part_of_a_burst_is_refused_at_half_time(how: str) -> None:
    async def story(scene: Scene) -> None:
        await scene.flood(0.5, 0.04, 30, 1)
        calls = await scene.together(400, 0.04, 8)
        assert kinds(calls).keys() == {"result", "Overloaded"}
        assert kinds(calls)["result"] > 140
        assert sum(bool(call.error) and call.took < 5 for call in calls) > 200
        *_, last = [call.error for call in calls if call.error]  # a short last batch may pass the long ones
        assert 2 < last.expected_wait < 16
        assert "left of its timeout" in str(last)

    play(story, how)


@pytest.mark.parametrize(("how", "share"), [("node", 0.2), ("node, bytes", 0.1)])
def test_a_share_of_a_short_timeout_takes_the_place_of_max_wait(how: str, share: float) -> None:
    async def story(scene: Scene) -> None:
        window_ns, enough_ns = scene.proposals.window_ns, scene.proposals.max_wait / share
        assert window_ns(0.99 * enough_ns) < window_ns(1.01 * enough_ns) == window_ns(math.inf)

    play(story, how)


@pytest.mark.parametrize("how", ["node", "client"])
def test_the_backlog_of_one_node_does_not_wait_at_the_leader(how: str) -> None:
    async def story(scene: Scene) -> None:
        flood = asyncio.ensure_future(scene.flood(3, 0.04, 30, 4))
        await asyncio.sleep(3)
        assert (await scene.call(0, at=scene.other)).took < 0.5
        assert kinds(await flood).keys() == {"result"}

    play(story, how)


@pytest.mark.parametrize("how", ["node", "node, propose", "node, bytes", "client"])
def test_an_old_cost_refuses_nothing(how: str) -> None:
    async def story(scene: Scene) -> None:
        await scene.flood(0.5, 0.2, 30, 2)
        assert kinds(await scene.together(300, 0.005, 4)) == {"result": 300}

    play(story, how)


@pytest.mark.parametrize("how", CALLERS)
def test_the_leader_returns_a_burst_that_came_before_its_cost_was_known(how: str) -> None:
    async def story(scene: Scene) -> None:
        burst = []
        for _ in range(150):
            burst.append(asyncio.ensure_future(scene.call(0.04)))
            await asyncio.sleep(1e-4)
        await asyncio.sleep(0.6)
        assert (await scene.call(0, at=scene.other)).took < 1.2
        assert kinds(await asyncio.gather(*burst)) == {"result": 150}

    play(story, how)


@pytest.mark.parametrize("how", ["node", "client", "client, bytes"])
def test_the_slow_calls_of_one_node_do_not_shrink_the_window_of_another(how: str) -> None:
    async def story(scene: Scene) -> None:
        flood = asyncio.ensure_future(scene.flood(2, 0.1, 30, 4, scene.other))
        await asyncio.sleep(1)
        assert max(call.took for call in await scene.flood(0.001, 1e-5, 30, 3)) < 1.5
        await flood

    play(story, how)


@pytest.mark.parametrize("how", ["node", "client", "client, bytes"])
def test_a_slow_neighbour_does_not_shrink_the_batches_of_a_list(how: str) -> None:
    async def story(scene: Scene) -> None:
        flood = asyncio.ensure_future(scene.flood(1, 0.05, 30, 3))
        await asyncio.sleep(1)
        await scene.caller.execute_many([scene.work(-1, 0.0)] * 3000, timeout=1.5)
        await flood

    play(story, how)


@pytest.mark.parametrize("method", ["execute_many", "propose_many"])
def test_long_lists_take_turns_with_other_calls(method: str) -> None:
    async def story(scene: Scene) -> None:
        lists = asyncio.gather(
            *[getattr(scene.caller, method)([scene.work(-1, 0.01)] * 80, timeout=30) for _ in range(8)]
        )
        await asyncio.sleep(1)
        assert max(call.took for call in await scene.flood(0.3, 0.01, 30, 3)) < 0.5
        await lists

    play(story, "node")


@pytest.mark.parametrize("how", ["node", "client"])
@pytest.mark.parametrize("load", [1.5, 4])
def test_begun_lists_end_before_new_ones_begin_and_single_calls_pass_them(how: str, load: float) -> None:
    async def one_list(at: Any) -> str:
        try:
            await at.execute_many([Workshop.work(-1, 0.04)] * 20, timeout=5)
        except paxos.PaxosError as error:
            return type(error).__name__
        return "result"

    async def story(scene: Scene) -> None:
        lists, singles = [], []
        at_leader = await scene.sim.connect(scene.leader)
        for at in [scene.caller, at_leader] * int(load * 25):
            lists.append(asyncio.ensure_future(one_list(at)))
            singles.append(asyncio.ensure_future(scene.call(0, 5, at)))
            await asyncio.sleep(0.8 / load)
        steady = Counter((await asyncio.gather(*lists))[len(lists) // 2 :])  # of 20 s
        assert steady["result"] * 0.8 > 0.8 * 20
        assert steady["PartialOutcome"] <= 0.2 * steady["result"]
        assert kinds(await asyncio.gather(*singles)).keys() == {"result"}

    play(story, how)


@pytest.mark.parametrize("how", ["node", "client"])
def test_a_short_list_does_not_wait_for_the_end_of_a_long_one(how: str) -> None:
    async def story(scene: Scene) -> None:
        long = asyncio.ensure_future(scene.caller.execute_many([Workshop.work(-1, 0.04)] * 200, timeout=30))
        await asyncio.sleep(1)
        for _ in range(2):
            await scene.caller.execute_many([Workshop.work(-2, 0.04)] * 10, timeout=2.5)
        assert not long.done()
        await long

    play(story, how)


@pytest.mark.parametrize("how", ["node", "client"])
def test_a_long_list_that_waits_neither_delays_nor_fails_short_ones(how: str) -> None:
    async def story(scene: Scene) -> None:
        imports = []
        for count in 10, 200, 200, 200:
            imports.append(
                asyncio.ensure_future(scene.caller.execute_many([Workshop.work(-1, 0.04)] * count, timeout=99))
            )
            await asyncio.sleep(1)
        for _ in range(4):
            await asyncio.sleep(1)
            await scene.caller.execute_many([Workshop.glance()] * 5, timeout=3)
            await asyncio.gather(*[scene.caller.execute(Workshop.glance(), timeout=3) for _ in range(10)])
        assert not imports[-1].done()
        await asyncio.gather(*imports)

    play(story, how)


def test_a_large_value_waits_in_the_queue_only_once() -> None:
    async def story(scene: Scene) -> None:
        scene.proposals.large.above = scene.proposals.large.part_size = 1000
        flood = asyncio.ensure_future(scene.flood(2, 0.04, 3, 10))
        await asyncio.sleep(4)
        assert await scene.caller.execute(b"-1 0".ljust(10_000), timeout=6) == -1
        await flood

    play(story, "node, bytes")


def test_a_proposal_that_passes_an_empty_queue_is_sent_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(scene: Scene) -> None:
        await scene.flood(4, 0.04, 30, 6)
        assert scene.proposals.queue is not None
        calls = await scene.flood(0.5, 0.04, 30, 1) + await scene.together(3, 0.04)
        assert kinds(calls).keys() == {"result"}
        assert scene.proposals.queue._calls == 0
        scene.proposals.queue._lingers_until = 0
        await scene.call(0.04)

    monkeypatch.setattr("paxos.group.calls.admission_queue.LINGER_NS", 100 * 10**9)
    play(story, "node, propose")


def test_one_slow_instance_of_bytes_sets_the_cost_but_one_slow_value_does_not() -> None:
    async def story(scene: Scene) -> None:
        await scene.call(1)
        assert scene.proposals.call_ns == 0
        await scene.together(10, 0.02)
        assert scene.proposals.call_ns == pytest.approx(0.02e9, rel=0.01)

    play(story, "node, bytes")


def test_very_slow_calls_count_as_a_quarter_of_a_second() -> None:
    """Otherwise the estimate would need minutes of cheap calls to recover."""

    async def story(scene: Scene) -> None:
        for _ in range(3):
            await scene.call(1)
        assert scene.proposals.call_ns == pytest.approx(0.25e9, rel=0.01)

    play(story, "node, bytes")


@pytest.mark.parametrize("how", ["node", "client"])
def test_slow_calls_do_not_fail_the_quick_ones_behind_them(how: str) -> None:
    async def story(scene: Scene) -> None:
        slow = scene.together(12, 0.5)
        await asyncio.sleep(3)
        assert kinds(await scene.together(1000, 0) + await slow) == {"result": 1012}
        assert scene.proposals.batch_calls > 20, "the estimate has followed"

    play(story, how)


@pytest.mark.parametrize(("how", "timeout"), [("node", 14), ("client", 20)])  # the retries of a client wait, too
def test_an_election_is_no_overload(how: str, timeout: int) -> None:
    async def story(scene: Scene) -> None:
        flood = asyncio.ensure_future(scene.flood(2, 0.04, timeout, 6))
        await asyncio.sleep(2)
        scene.sim.partition([1], [2], [3])
        await asyncio.sleep(2)
        scene.sim.heal()
        assert kinds(await flood).keys() == {"result"}

    play(story, how)


def test_an_election_does_not_count_as_the_cost_of_calls() -> None:
    """The timeout is just long enough for the queue. An estimate that includes the election would refuse two thirds of it."""

    async def story(scene: Scene) -> None:
        flood = asyncio.ensure_future(scene.flood(2, 0.04, 9, 6))
        await asyncio.sleep(2)
        scene.sim.partition([1], [2], [3])
        await asyncio.sleep(3)
        scene.sim.heal()
        calls = await flood
        assert kinds(calls)["result"] > 0.75 * len(calls)

    play(story, "node")


@pytest.mark.parametrize("how", ["node", "client"])
def test_load_refuses_no_lease_no_record_and_no_rest(how: str) -> None:
    async def story(scene: Scene) -> None:
        async with Lock.on(scene.caller, "nightly", lease=2):
            flood = asyncio.ensure_future(scene.flood(10, 0.04, 8, 12))
            await asyncio.sleep(5)
            assert type((await scene.call(0, 1)).error) is paxos.Overloaded
            assert not (await scene.caller.abandon("order", timeout=0.3)).applied
            await scene.caller.admin.set_key_limit(1000, timeout=0.3)
            await asyncio.sleep(2)
        numbers = list(range(-1, -11, -1))
        calls = [Workshop.work(each, 0.04) for each in numbers]
        with mock.patch.object(AdmissionQueue, "add", autospec=True, side_effect=AdmissionQueue.add) as add:
            assert await scene.caller.execute_many(calls, timeout=12) == numbers
        chunks = [each.args[1] for each in add.call_args_list]
        rests = [chunk for chunk in chunks if chunk.calls[0] in [call.data for call in calls[1:]]]
        assert {chunk.priority for chunk in rests} == {Priority.BEGUN}
        await flood

    play(story, how)


@pytest.mark.parametrize("how", ["node, propose", "client, propose"])
def test_a_lease_overtakes_what_has_reached_the_leader_before_its_cost_was_known(how: str) -> None:
    async def story(scene: Scene) -> None:
        async with Lock.on(scene.caller, "nightly", lease=2):
            assert kinds(await scene.together(110, 0.04)) == {"result": 100, "Overloaded": 10}

    play(story, how, max_pending=100)


class OwnRenewal(Workshop):
    @override
    @paxos.command
    def renew(self, name: str, token: int) -> bool:
        return super().renew(name, token)


@pytest.mark.parametrize("how", ["node", "client"])
def test_load_refuses_no_renewal_that_a_subclass_overrides(how: str) -> None:
    async def story(scene: Scene) -> None:
        flood = asyncio.ensure_future(scene.flood(10, 0.04, 8, 4))
        await asyncio.sleep(3)
        assert type((await scene.call(0, 0.5)).error) is paxos.Overloaded
        assert not await scene.caller.execute(OwnRenewal.renew("nightly", 1), timeout=0.5)
        await flood

    with mock.patch("workshop.Workshop", OwnRenewal):
        play(story, how)


def test_abandon_overtakes_what_has_reached_the_leader_before_its_cost_was_known() -> None:
    async def story(scene: Scene) -> None:
        burst = scene.together(100, 0.04)
        await asyncio.sleep(0.1)
        assert not (await scene.other.abandon("order", timeout=0.5)).applied
        await burst

    play(story, "node, propose")


@pytest.mark.parametrize("how", ["node", "client"])
def test_a_lease_overtakes_large_calls_that_wait_in_the_engine(how: str) -> None:
    async def story(scene: Scene) -> None:
        async with Lock.on(scene.caller, "nightly", lease=2):
            await asyncio.gather(*[scene.other.execute(Workshop.work_on(bytes(40_000), 0.04)) for _ in range(100)])

    play(story, how)


def test_the_large_calls_of_a_client_do_not_fill_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node would stop reading. The lease would then wait in the socket, and so would calls whose time runs out."""

    async def story(scene: Scene) -> None:
        async with Lock.on(scene.caller, "nightly", lease=2):
            calls = [scene.caller.execute(Workshop.work_on(bytes(40_000), 0.04), timeout=5) for _ in range(200)]
            outcomes = Counter(map(type, await asyncio.gather(*calls, return_exceptions=True)))
        assert outcomes[type(None)] > 0.8 * 5 / 0.04
        assert outcomes[paxos.Overloaded] > 60

    monkeypatch.setattr("paxos.remote.server._dispatch.CALL_BYTES", 800_000)
    monkeypatch.setattr("paxos.remote.client._session.WRITE_WINDOW_BYTES", 600_000)
    play(story, "client")


@pytest.mark.parametrize("end", ["close", "crash"])
def test_writes_that_wait_for_their_connection_outlast_it(monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    async def story(scene: Scene) -> None:
        client = await scene.sim.connect(third := 6 - scene.at - scene.leader, scene.at)
        await client.execute(Workshop.glance())
        calls = [client.execute(Workshop.work_on(bytes(40_000), 0.1)) for _ in range(10)]
        ended = asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(0.05)
        await (client.close() if end == "close" else scene.sim.crash(third))
        outcomes = Counter(map(type, await ended))
        assert outcomes.keys() == ({type(None)} if end == "crash" else {paxos.OutcomeUnknown, paxos.NodeClosed})

    monkeypatch.setattr("paxos.remote.client._session.WRITE_WINDOW_BYTES", 1)
    play(story, "client")


def test_a_write_that_waits_for_its_connection_leaves_a_silent_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(scene: Scene) -> None:
        client = await scene.sim.connect(third := 6 - scene.at - scene.leader, scene.at)
        await client.execute(Workshop.glance())
        scene.sim.partition([third], [scene.at, scene.leader])
        ahead = asyncio.ensure_future(client.propose(Workshop.work_on(bytes(40_000), 0.0), timeout=30))
        await asyncio.sleep(0.05)
        await client.execute(Workshop.work_on(bytes(40_000), 0.0), timeout=7)
        scene.sim.heal()
        await asyncio.gather(ahead, return_exceptions=True)

    monkeypatch.setattr("paxos.remote.client._session.WRITE_WINDOW_BYTES", 1)
    play(story, "client")


def test_the_large_writes_of_one_group_leave_room_for_another(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        client = await sim.connect(1)
        busy, idle = [await client.create_group(name, kind="workshop") for name in ("busy", "idle")]
        calls = asyncio.gather(*[busy.propose(Workshop.work_on(bytes(40_000), 0.1), timeout=30) for _ in range(40)])
        await asyncio.sleep(0.2)
        await idle.execute(Workshop.work_on(bytes(5000), 0.0), timeout=1)
        assert not calls.done()
        await calls

    monkeypatch.setattr("paxos.remote.client._session.WRITE_WINDOW_BYTES", 100_000)
    with SimCluster(kinds={"workshop": Workshop}, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("how", ["node", "client"])
def test_a_waiter_gets_its_lock_under_load(how: str) -> None:
    async def wait(scene: Scene) -> None:
        async with Lock.on(scene.caller, "nightly", timeout=1):
            pass

    async def story(scene: Scene) -> None:
        async with Lock.on(scene.caller, "nightly", lease=2):
            waiter = asyncio.ensure_future(wait(scene))
            await asyncio.sleep(0.1)
            burst = scene.together(200, 0.04)
            await asyncio.sleep(3)
        await waiter
        assert not burst.done()
        await burst

    play(story, how)


def test_the_quick_calls_of_another_node_do_not_lower_the_cost() -> None:
    async def story(scene: Scene) -> None:
        flood = asyncio.ensure_future(scene.flood(4, 0.04, 3, 6))
        await asyncio.sleep(2)
        while not flood.done():
            await scene.call(0, at=scene.other)
            assert scene.proposals.call_ns > 0.039e9

    play(story, "node")


def test_a_worker_ends_its_job_under_load_and_waits_for_the_next() -> None:
    async def story(scene: Scene) -> None:
        jobs = Queue.on(scene.caller, "mails", timeout=2)
        for item in 1, 2:
            await jobs.put(item)
        async with jobs.job():
            burst = scene.together(140, 0.04)
            await asyncio.sleep(2)
        begun = scene.sim.now
        with pytest.raises(paxos.NotAvailable, match="no capacity for 2 s"):
            await jobs.get()
        assert scene.sim.now - begun > 1.7
        await burst

    play(story, "node")


def test_proposals_in_the_queue_are_limited_and_keep_their_order() -> None:
    async def story(scene: Scene) -> None:
        await scene.flood(0.5, 0.04, 30, 1)
        assert kinds(await scene.together(100, 0.04)) == {"result": 67, "Overloaded": 33}
        assert scene.done() == sorted(scene.done())

    play(story, "node, propose", max_pending=60)


@pytest.mark.parametrize("how", ["node", "client"])
def test_a_short_timeout_among_long_ones_is_refused_alone(how: str) -> None:
    async def story(scene: Scene) -> None:
        flood = asyncio.ensure_future(scene.flood(3, 0.01, 30, 2))
        await asyncio.sleep(1.9)
        patient, hasty = await asyncio.gather(scene.call(0, 29), scene.call(0, 1))
        assert (patient.error, type(hasty.error), hasty.took < 0.1) == (None, paxos.Overloaded, True)
        await flood

    play(story, how)


def test_queued_calls_of_a_node_that_is_cut_off_end_on_time_as_not_executed() -> None:
    async def story(scene: Scene) -> None:
        await scene.flood(0.5, 0.04, 30, 1)
        scene.sim.partition([1], [2], [3])
        ahead = scene.together(8, 0.04)
        await asyncio.sleep(0.01)
        calls = await scene.together(20, 0.04, 2)
        assert kinds(calls) == {"NotAvailable": 20}
        assert all(2 <= call.took < 2.1 for call in calls)
        scene.sim.heal()
        await ahead

    play(story, "node")


def test_a_node_that_closes_refuses_its_queued_calls() -> None:
    async def story(scene: Scene) -> None:
        await scene.flood(0.5, 0.04, 30, 1)
        burst = scene.together(300, 0.04, at=scene.other)
        await asyncio.sleep(0.1)
        await scene.other.close()
        assert kinds(await burst)["NodeClosed"] > 200

    play(story, "node")


def test_a_node_that_closes_refuses_its_queued_lists() -> None:
    async def story(scene: Scene) -> None:
        await scene.flood(0.5, 0.04, 30, 1, scene.other)
        lists = [scene.other.execute_many([Workshop.work(-1, 0.04)] * 20, timeout=30) for _ in range(20)]
        ended = asyncio.gather(*lists, return_exceptions=True)
        await asyncio.sleep(0.1)
        await scene.other.close()
        assert Counter(map(type, await ended))[paxos.NodeClosed] > 15

    play(story, "node")


def test_a_busy_node_does_not_extend_the_timeouts_of_a_client_that_connects() -> None:
    async def story(scene: Scene) -> None:
        scene.sim.cluster.world.take_time(scene.at - 1, 2 * 10**9)
        client = await scene.sim.connect(scene.at, timeout=30)
        scene.sim.cluster.world.take_time(scene.at - 1, 5 * 10**9)
        assert (await scene.call(0, 1, client)).took < 2.3

    play(story, "node")


class Sleeper(paxos.Replicated):
    runs: int = 0

    @paxos.command
    def nap(self) -> int:
        time.sleep(0.004)
        self.runs += 1
        return self.runs


def test_threads_pass_the_queue_of_a_real_node_and_each_call_runs_once(tmp_path: Path) -> None:
    cluster, serve = {1: f"127.0.0.1:{free_port()}"}, f"127.0.0.1:{free_port()}"
    with (
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=cluster, serve=serve, state_machine=Sleeper) as node,
        paxos.connect_sync(serve) as client,
        ThreadPoolExecutor(40) as threads,
    ):
        group = node._calls.group
        # Each batch is split, and the window is smallest.
        group.leader_work.slice_ns, group.proposals.max_wait = 0, 1

        def call(number: int) -> int:
            caller = client if number % 2 else node
            return caller.execute(Sleeper.nap(), key=None if number % 3 else str(number), timeout=10 * DEADLINE)

        assert sorted(threads.map(call, range(200))) == list(range(1, 201))
        assert group.proposals.in_flight == 0
