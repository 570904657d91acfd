"""The groups of a node share its thread fairly, and leases wait behind one command or query at most (rule 91)."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import paxos
from paxos.native.engine.engine_events import UNKNOWN_CODE, GivenRequest
from paxos.recipes import Lock, Queue
from paxos.testing import SimCluster
from paxos.typed.write_sets._branch import Branch
from paxos.typed.write_sets.write_set_maker import WriteSetMaker
from simulation.watched_branches import running_requests_with
from workshop import Ended, Scene, Workshop, kinds, play


class Tenants:
    """``busy`` has a handle of each busy group at each client. The group ``quiet`` gets no load."""

    def __init__(self, sim: SimCluster) -> None:
        self.sim, self._dice = sim, random.Random(1)

    async def begin(self, count: int, nodes: int) -> None:
        clients = [await self.sim.connect(id_) for id_ in range(1, nodes + 1)]
        names = [f"tenant{number}" for number in range(count)]
        await asyncio.gather(*[clients[0].create_group(name, kind="shop", timeout=90) for name in [*names, "quiet"]])
        self.busy, self.quiet = [client.group(name) for name in names for client in clients], clients[0].group("quiet")
        await asyncio.gather(*[each.execute(Workshop.glance(), timeout=90) for each in [*self.busy, self.quiet]])
        await asyncio.sleep(6)  # the leaders spread

    async def call(self, group: Any, seconds: float, timeout: float = 3, reads: str = "") -> Ended:
        """Runs a command, or a query if ``reads`` names a consistency."""
        begun, error = self.sim.now, None
        try:
            if reads:
                await group.read(Workshop.report(float(seconds)), consistency=reads, timeout=timeout)
            else:
                await group.execute(Workshop.work(0, float(seconds)), timeout=timeout)
        except paxos.PaxosError as failure:
            error = failure
        return Ended(0, error, begun, self.sim.now - begun)

    async def flood(
        self, groups: list[Any], rate: float, seconds: float, length: float, reads: str = ""
    ) -> list[Ended]:
        due, end, calls = self.sim.now, self.sim.now + length, []
        while (due := due + self._dice.expovariate(rate)) < end:
            await asyncio.sleep(max(due - self.sim.now, 0))
            calls.append(asyncio.ensure_future(self.call(self._dice.choice(groups), seconds, reads=reads)))
        return await asyncio.gather(*calls)


def with_tenants(story: Callable[[Tenants], Awaitable[None]], count: int, nodes: int = 1) -> None:
    async def main() -> None:
        tenants = Tenants(sim)
        await tenants.begin(count, nodes)
        await story(tenants)

    tuning = paxos.Tuning(batch_bytes=1 << 17, window=8)
    with SimCluster(kinds={"shop": Workshop}, nodes=nodes, seed=1, max_wait=1, tuning=tuning) as sim:
        sim.run(main())


@contextmanager
def skipped_calls() -> Iterator[list[bytes]]:
    """Gives the values of the requests that leaders have not begun."""
    skipped: list[bytes] = []

    def note(branch: Branch, into: int, values: list[bytes], until: int | None) -> None:
        skipped.extend([] if until else values)
        Branch.run(branch, into, values, until)

    with running_requests_with(note):
        yield skipped


async def hold(group: Any, seconds: float) -> None:
    async with Lock.on(group, "nightly"):
        await asyncio.sleep(seconds)


@pytest.mark.parametrize("load", [2, 10])
@pytest.mark.parametrize(("count", "nodes"), [(33, 1), pytest.param(100, 3, marks=pytest.mark.long)])
def test_many_groups_keep_their_goodput_their_locks_and_a_quiet_tenant(count: int, nodes: int, load: int) -> None:
    async def story(tenants: Tenants) -> None:
        holders = asyncio.gather(*[hold(group, 16) for group in [tenants.quiet, *tenants.busy[:: 5 * nodes + 1]]])
        await asyncio.sleep(1)
        steady = tenants.sim.now + 8
        busy, quiet = await asyncio.gather(
            tenants.flood(tenants.busy, nodes * load / 0.04, 0.04, 16), tenants.flood([tenants.quiet], 2, 0, 16)
        )
        results = [call for call in busy if not call.error and 0 < call.begun + call.took - steady < 8]
        assert sum(call.took <= 3 for call in results) > 0.9 * nodes * 8 / 0.04
        assert kinds(quiet).keys() == {"result"}
        assert max(call.took for call in quiet if call.begun > steady) < 0.5
        await holders

    with_tenants(story, count, nodes)


@pytest.mark.parametrize("reads", ["linearizable", "stale"])
@pytest.mark.parametrize(
    ("count", "nodes", "seconds"), [(20, 1, 0.15), pytest.param(100, 3, 0.04, marks=pytest.mark.long)]
)
def test_slow_queries_cost_no_lock_and_no_call_of_a_quiet_tenant(
    count: int, nodes: int, seconds: float, reads: str
) -> None:
    async def story(tenants: Tenants) -> None:
        holders = asyncio.gather(*[hold(group, 16) for group in [tenants.quiet, *tenants.busy[:: 5 * nodes + 1]]])
        await asyncio.sleep(1)
        flood = asyncio.ensure_future(tenants.flood(tenants.busy, nodes * 3 / seconds, seconds, 16, reads))
        await asyncio.sleep(6)  # until each busy group has had a turn, none is known to be busy
        quiet = await asyncio.gather(*[tenants.flood([tenants.quiet], 2, 0, 10, each) for each in ("", reads)])
        for calls in quiet:
            assert kinds(calls).keys() == {"result"}
            assert max(call.took for call in calls) < 1
        await asyncio.gather(flood, holders)

    with_tenants(story, count, nodes)


def test_queries_and_commands_get_equal_time() -> None:
    async def story(tenants: Tenants) -> None:
        async def used(group: Any, seconds: float, reads: str) -> float:
            calls = await tenants.flood([group], 1 / seconds, seconds, 3, reads)
            return seconds * sum(not call.error and call.begun + call.took < end for call in calls)

        end = tenants.sim.now + 3
        queries, commands = await asyncio.gather(used(tenants.busy[0], 0.1, "stale"), used(tenants.busy[1], 0.005, ""))
        assert 0.75 < queries / commands < 1.33

    with_tenants(story, 2)


def test_a_renewal_waits_behind_one_query_at_most() -> None:
    async def story(tenants: Tenants) -> None:
        async with Lock.on(tenants.quiet, "nightly") as token:
            flood = asyncio.ensure_future(tenants.flood(tenants.busy, 3, 1, 10, "stale"))
            while not flood.done():
                begun = tenants.sim.now
                assert await tenants.quiet.execute(Lock.renew("nightly", token))
                assert tenants.sim.now - begun < 1.1
                await asyncio.sleep(0.37)

    with_tenants(story, 5)


@pytest.mark.long
def test_a_busy_node_takes_no_group_from_another_busy_one() -> None:
    async def story(tenants: Tenants) -> None:
        before = [(await group.leader()).node_id for group in tenants.busy]
        flood = asyncio.ensure_future(tenants.flood(tenants.busy, 100, 0.1, 6))
        await asyncio.sleep(5)
        assert [(await group.leader()).node_id for group in tenants.busy] == before
        await flood

    with_tenants(story, 45, 3)


def test_groups_get_equal_time_whatever_their_commands_cost_and_however_long_they_were_idle() -> None:
    async def story(tenants: Tenants) -> None:
        async def used(group: Any, seconds: float) -> float:
            calls = await tenants.flood([group], 1 / seconds, seconds, 4)
            return seconds * sum(not call.error and call.begun + call.took < end for call in calls)

        await tenants.flood(tenants.busy[:1], 20, 0.04, 5)
        end = tenants.sim.now + 4
        slow, quick = await asyncio.gather(used(tenants.busy[0], 0.04), used(tenants.busy[1], 0.005))
        assert 0.75 < slow / quick < 1.33

    with_tenants(story, 2)


def test_a_call_with_little_time_runs_alone_and_behind_one_long_command() -> None:
    async def story(tenants: Tenants) -> None:
        first, second, third = tenants.busy
        assert not (await tenants.call(first, 0.04, 0.05)).error
        for group, seconds in (tenants.quiet, 0.01), (third, 0.02):  # so these two come last
            await tenants.call(group, seconds)
        calls = [tenants.call(second, 1), tenants.call(tenants.quiet, 0, 1.3), tenants.call(third, 0)]
        assert kinds(await asyncio.gather(*calls)) == {"result": 3}

    with skipped_calls() as skipped:
        with_tenants(story, 3)
    assert not skipped


@pytest.mark.parametrize(
    ("ahead", "timeout", "has_others", "is_skipped"),
    [(8, 1.2, True, True), (8, 1.2, False, False), (4, 1.2, True, False), (30, 5.5, True, False)],
    ids=["late", "nobody else waits", "half is left", "plenty is left"],
)
def test_the_leader_skips_a_request_whose_answer_might_be_late(
    ahead: int, timeout: float, has_others: bool, is_skipped: bool
) -> None:
    async def story(tenants: Tenants) -> None:
        *crowd, last = tenants.busy
        for group, seconds in (tenants.quiet, 0.01), (last, 0.02):  # so these two come last
            await tenants.call(group, seconds)
        calls = [tenants.call(group, 0.1, 30) for group in crowd + [last] * has_others]
        await asyncio.gather(*calls, tenants.call(tenants.quiet, 0, timeout))

    with skipped_calls() as skipped:
        with_tenants(story, ahead + 1)
    assert bool(skipped) is is_skipped


def test_the_rest_of_a_list_and_a_lease_are_never_too_late() -> None:
    async def story(tenants: Tenants) -> None:
        work = tenants.sim.node(1).group("quiet")._calls.group.leader_work
        rest, other = Workshop.work(2, 0.06).data, Workshop.work(3, 0.06).data
        await tenants.quiet.execute_many([Workshop.work(1, 0.06), Workshop.work(2, 0.06)])
        calls = other, Lock.renew("nightly", 1).data, rest, rest
        requests = [GivenRequest(0, 0, [call], b"", 0, None, deadline=100) for call in calls]
        assert [work._is_too_late(request, 99) for request in requests] == [True, False, False, True]

    with_tenants(story, 1)


@pytest.mark.parametrize("key", [None, "order"])
def test_a_skipped_retry_of_a_call_in_doubt_is_not_refused(monkeypatch: pytest.MonkeyPatch, key: str | None) -> None:
    """The first attempt runs, and its answer is lost. The leader would skip each further one."""

    def is_too_late(_: WriteSetMaker, request: GivenRequest, now: int) -> bool:
        attempts.extend([request] if call.data in request.values[-1] else [])
        return request in attempts

    async def story(tenants: Tenants) -> None:
        group = tenants.sim.node(1).group("quiet")
        proposals = group._calls.group.proposals
        await tenants.call(group, 0.03)  # so it waits behind several turns
        crowd = asyncio.gather(*[tenants.call(each, 0.02, 30) for each in tenants.busy * 20])
        await asyncio.sleep(0.001)
        outcome = asyncio.gather(group.execute(call, key=key, timeout=1.5), return_exceptions=True)
        while not proposals.in_flight:
            await asyncio.sleep(1e-5)
        proposals.settle(max(proposals.waiting), UNKNOWN_CODE)
        (result,), _ = await outcome, await crowd
        assert attempts
        assert result == 7 or type(result) is paxos.OutcomeUnknown
        assert list(tenants.sim.machine(1, group="quiet").done.values()).count(7) == 1

    call, attempts = Workshop.work(7, 0.03), list[GivenRequest]()
    monkeypatch.setattr(WriteSetMaker, "_is_too_late", is_too_late)
    with_tenants(story, 6)


@pytest.mark.parametrize(("load", "pages"), [(0.8, 0), (2, 0), (2, 3000)])
@pytest.mark.parametrize("place", ["leader", "follower"])
def test_a_renewal_waits_behind_one_command_at_most(place: str, load: float, pages: int) -> None:
    async def story(scene: Scene) -> None:
        client = await scene.sim.connect(scene.leader if place == "leader" else scene.at)
        async with Lock.on(client, "nightly") as token:
            await client.execute(Workshop.purge(pages, 0.001))
            flood = asyncio.ensure_future(scene.flood(load, 1, 15, 20, scene.other))
            while not flood.done():
                begun = scene.sim.now
                assert await client.execute(Lock.renew("nightly", token))
                assert scene.sim.now - begun < 1.1
                await asyncio.sleep(0.37)
        assert kinds(await flood)["result"] >= min(load, 1) * 19 - pages / 1000

    play(story, "client")


@pytest.mark.parametrize("lease", ["lock", "job"])
def test_a_renewal_waits_for_as_long_as_its_lock_is_certain(lease: str) -> None:
    """The renewal waits at the leader for more than a quarter of the lease."""

    async def story(scene: Scene) -> None:
        jobs = Queue.on(scene.caller, "mails", visibility=8)
        await jobs.put(1)
        async with jobs.job() if lease == "job" else Lock.on(scene.caller, "nightly"):
            await scene.flood(2, 5, 60, 18, scene.other)
        assert not any(b"renew(" in value or b"extend_job(" in value for value in skipped)

    with skipped_calls() as skipped:
        play(story, "node")


@pytest.mark.parametrize("lease", [2, 4, 5])
def test_a_lock_survives_when_the_node_of_its_client_is_cut_off(lease: int) -> None:
    async def main() -> None:
        await sim.execute(Workshop.glance())
        leader = (await sim.node(1).leader()).node_id
        others = sorted({1, 2, 3} - {leader})
        async with Lock.on(await sim.connect(leader, *others), "nightly", lease=lease):
            await asyncio.sleep(1.1)
            sim.partition([leader], others)
            await asyncio.sleep(2 * lease)

    with SimCluster(Workshop, seed=1) as sim:
        sim.run(main())


def test_a_renewal_gives_a_timer_with_a_backlog_no_extra_page() -> None:
    async def story(tenants: Tenants) -> None:
        locks = asyncio.gather(*[hold(each, 20) for each in [tenants.quiet, *tenants.busy]])
        await asyncio.sleep(1)
        await asyncio.gather(*[each.execute(Workshop.purge(1000, 0.1), timeout=60) for each in tenants.busy])
        assert kinds(await tenants.flood([tenants.quiet], 3, 0, 15)).keys() == {"result"}
        await locks

    with_tenants(story, 20)


def test_a_lock_is_free_when_its_lease_ends_although_its_timer_waits() -> None:
    async def story(tenants: Tenants) -> None:
        group = tenants.busy[0]
        flood = asyncio.ensure_future(tenants.flood(tenants.busy, 10, 0.2, 10))
        await asyncio.sleep(4)
        await group.execute(Lock.acquire("nightly", b"dead", 2.0))
        await asyncio.sleep(2.05)
        assert await group.execute(Lock.acquire("nightly", b"next", 2.0))
        await flood

    with_tenants(story, 20)


def test_a_timer_with_short_pages_gets_its_share_beside_a_busy_group() -> None:
    async def story(tenants: Tenants) -> None:
        await tenants.quiet.execute(Workshop.purge(10_000, 0.001))
        begun = tenants.sim.now
        await tenants.flood(tenants.busy, 50, 0.04, 5)
        pages = 10_000 - await tenants.quiet.execute(Workshop.glance())
        assert 0.33 < pages * 0.001 / (tenants.sim.now - begun) < 0.65

    with_tenants(story, 1)


def test_a_simulated_node_counts_the_bytes_that_it_receives() -> None:
    """The signs of life of a node depend on this counter."""

    async def story(scene: Scene) -> None:
        before = (await scene.caller.status()).bytes_received
        await scene.call(0)
        assert (await scene.caller.status()).bytes_received > before

    play(story, "node")
