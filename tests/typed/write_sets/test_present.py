"""A typed class sees the present: in queries, after restarts, and with timers at dates (rule 88)."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any, override
from unittest import mock
from uuid import UUID

import pytest

import paxos
from nodes import Cluster, story
from paxos.node.cluster.extension import GroupHost
from paxos.recipes import Dict, Queue
from paxos.testing import SimCluster
from paxos.testing.loop import take_time

pytestmark = pytest.mark.slow

QUIET_SECONDS = 100
YEAR_SECONDS = 365 * 86400


class Clock(paxos.Replicated):
    writes: int = 0

    @paxos.command
    def write(self) -> tuple[float, float]:
        self.writes += 1
        return self.paxos.steady, self.paxos.now

    @paxos.query
    def times(self) -> tuple[float, float]:
        return self.paxos.steady, self.paxos.now

    @paxos.query
    def readings(self) -> int:
        return len({(self.paxos.steady, self.paxos.now) for _ in range(1000)})

    @paxos.command
    def drawn(self) -> UUID:
        return self.paxos.uuid4()

    @paxos.query
    def fresh(self) -> UUID:
        return self.paxos.uuid4()


def play(machine: Any, work: Callable[[SimCluster], Coroutine[Any, Any, None]], **options: Any) -> None:
    with SimCluster(machine, **{"seed": 1, **options}) as sim:
        sim.run(work(sim))


async def roles(group: paxos.Group) -> tuple[int, int, int]:
    """Returns the leader, and the two followers."""
    leader = (await group.leader()).node_id
    return leader, leader % 3 + 1, (leader + 1) % 3 + 1


def after(times: tuple[float, float], steady: float, now: float | None = None) -> object:
    return pytest.approx((times[0] + steady, times[1] + (steady if now is None else now)), abs=2, rel=0)


# -- queries


@pytest.mark.parametrize("name", ["", "tenant"])
def test_a_query_sees_what_a_command_would_get_and_writes_nothing(name: str) -> None:
    async def main(sim: SimCluster) -> None:
        client = await sim.connect()
        if name:
            await client.create_group(name, kind="clock")
        groups: list[paxos.Group] = [each.group(name) if name else each for each in (*sim.nodes, client)]
        begun = await groups[0].execute(Clock.write())
        await sim.sleep(10)
        chosen = (await groups[0].status()).chosen
        await sim.sleep(QUIET_SECONDS - 10)
        for group in groups:
            assert await group.read(Clock.times()) == after(begun, QUIET_SECONDS)
            assert await group.read(Clock.times(), consistency="stale") == after(begun, QUIET_SECONDS)
        await sim.sleep(5)
        assert (await groups[0].status()).chosen == chosen
        assert await groups[0].execute(Clock.write()) == after(begun, QUIET_SECONDS + 5)

    play(Clock, main, kinds={"clock": Clock})


def test_a_query_follows_the_clocks_of_a_majority_and_not_its_own() -> None:
    async def main(sim: SimCluster) -> None:
        begun = await sim.execute(Clock.write())
        sim.set_clock(1, 5000)
        await sim.sleep(5)
        assert [await node.read(Clock.times()) for node in sim.nodes] == [after(begun, 5)] * 3
        sim.set_clock(2, 3000)
        await sim.sleep(5)
        assert [await node.read(Clock.times()) for node in sim.nodes] == [after(begun, 10, 3010)] * 3
        await sim.sleep(5)
        chosen = (await sim.node(1).status()).chosen
        for _ in range(10):
            await sim.sleep(1)
            await sim.node(3).read(Clock.times())
        assert (await sim.node(1).status()).chosen == chosen

    play(Clock, main)


def test_an_outage_moves_only_the_agreed_time_of_a_query() -> None:
    async def main(sim: SimCluster) -> None:
        begun = await sim.execute(Clock.write())
        sim.partition([1], [2], [3])
        await sim.sleep(QUIET_SECONDS)
        for node in sim.nodes:
            assert await node.read(Clock.times(), consistency="stale") == after(begun, 0, QUIET_SECONDS)
        sim.heal()
        await sim.settle()
        for node in sim.nodes:
            assert (await node.read(Clock.times()))[0] < begun[0] + 10

    play(Clock, main)


def test_the_first_query_of_a_lone_node_sees_the_date() -> None:
    async def main(sim: SimCluster) -> None:
        begun = await sim.execute(Clock.write())
        await sim.crash(1)
        await sim.sleep(QUIET_SECONDS)
        assert await (await sim.start(1)).read(Clock.times()) == after(begun, 0, QUIET_SECONDS)

    play(Clock, main, nodes=1)


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("absence", ["down", "cut off"])
def test_the_first_query_after_an_absence_sees_the_present(absence: str, writes: bool) -> None:
    async def main(sim: SimCluster) -> None:
        begun = await sim.execute(Clock.write())
        leader, away, other = await roles(sim.node(1))
        await sim.sleep(1)
        if absence == "down":
            await sim.crash(away)
        else:
            sim.partition([away], [leader, other])
        if writes:  # the node applies this write set late
            await sim.node(leader).execute(Clock.write())
        await sim.sleep(QUIET_SECONDS)
        sim.heal()
        seen = await (await sim.start(away)).read(Clock.times(), timeout=30)
        assert seen[0] > begun[0] + QUIET_SECONDS
        assert await sim.node(leader).execute(Clock.write()) == after(seen, 0)

    play(Clock, main)


def test_the_first_query_after_a_late_write_set_sees_the_present() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.execute(Clock.write())
        leader, slow, _ = await roles(sim.node(1))
        await sim.sleep(1)
        with pytest.MonkeyPatch.context() as patch:  # the event loop of this node is busy, but its engine runs
            patch.setattr(sim.node(slow)._runtime, "drain", lambda: 0)
            begun = await sim.node(leader).execute(Clock.write())
            await sim.sleep(10)
        await sim.sleep(0.01)
        assert await sim.node(slow).read(Clock.times()) == after(begun, 10)

    play(Clock, main)


def test_a_node_sees_the_present_when_a_quiet_group_returns_to_it() -> None:
    async def main(sim: SimCluster) -> None:
        client = await sim.connect()
        group = await client.create_group("tenant", kind="clock", voters=[1, 2, 3])
        await group.execute(Clock.write())
        await client.admin.set_voters("tenant", [3, 4, 5], timeout=60)
        await sim.sleep(20)
        moving, seen = asyncio.create_task(client.admin.set_voters("tenant", [1, 4, 5], timeout=60)), None
        while seen is None:
            await sim.sleep(0.05)
            with contextlib.suppress(paxos.NotAvailable):
                seen = await sim.node(1).group("tenant").read(Clock.times())
        assert seen == after(await group.execute(Clock.write()), 0)
        await moving

    play(None, main, kinds={"clock": Clock}, nodes=5)


def test_a_follower_asks_for_the_time_again_after_a_failure() -> None:
    async def refuse(*_: object) -> None:
        raise paxos.NotAvailable("the leader is busy")

    async def main(sim: SimCluster) -> None:
        begun = await sim.execute(Clock.write())
        _, follower, _ = await roles(sim.node(1))
        await sim.sleep(20)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("paxos.node.cluster.extension.GroupHost.request_write_set", refuse)
            node = await sim.deploy(follower)
            await sim.sleep(3)
        await sim.sleep(7)
        assert await node.read(Clock.times()) == after(begun, 30)

    play(Clock, main)


def test_a_dict_does_not_hide_a_key_before_its_expiry_is_logged() -> None:
    async def main(sim: SimCluster) -> None:
        leader, *followers = await roles(sim.node(1))
        await sim.node(leader).execute(Dict.set("key", "value", 5.0))
        await sim.sleep(4.9)
        sim.partition([leader], followers)
        await sim.sleep(0.2)
        assert await sim.node(followers[0]).read(Dict.get("key"), consistency="stale") == "value"

    play(Dict, main)


# -- restarts


@pytest.mark.parametrize("name", ["", "tenant"])
def test_a_rolling_restart_keeps_the_quiet_time_even_if_each_node_is_killed(name: str) -> None:
    async def main(sim: SimCluster) -> None:
        group = await sim.node(1).create_group(name, kind="clock") if name else sim.node(1)
        begun = await group.execute(Clock.write())
        await sim.sleep(QUIET_SECONDS)
        for node in reversed(await roles(group)):
            await (await sim.deploy(node)).wait_ready(timeout=30)
        group = sim.node(1).group(name) if name else sim.node(1)
        assert (await group.execute(Clock.write()))[0] > begun[0] + QUIET_SECONDS - 1

    play(Clock, main, kinds={"clock": Clock})


def test_a_node_that_closes_logs_the_quiet_time() -> None:
    async def main(sim: SimCluster) -> None:
        begun = await sim.execute(Clock.write())
        await sim.sleep(QUIET_SECONDS)
        await sim.node(1).close()
        assert await (await sim.deploy(1)).execute(Clock.write()) == after(begun, QUIET_SECONDS)

    play(Clock, main, nodes=1)


# -- timers at dates


class Auction(paxos.Replicated):
    ends: float | datetime | None = None
    ended_at: float | None = None

    @paxos.command
    def begin(self, seconds: float, form: str) -> float:
        date = self.paxos.now + seconds
        forms: dict[str, Callable[[], float | datetime]] = {
            "number": lambda: date,
            "utc": lambda: datetime.fromtimestamp(date, UTC),
            "zone": lambda: datetime.fromtimestamp(date, timezone(timedelta(hours=-7))),
            "naive": lambda: datetime.fromtimestamp(date, UTC).replace(tzinfo=None),
            "steady": lambda: self.paxos.steady + seconds,
        }
        self.ends, self.ended_at = forms[form](), None
        return date

    @paxos.query
    def end(self) -> float | None:
        return self.ended_at

    def wake_at(self) -> Any:
        return self.ends

    def wake(self) -> None:
        self.ends, self.ended_at = None, self.paxos.now


class AuctionWithQueue(Auction, Queue[str]):
    pass


@pytest.mark.parametrize("form", ["number", "utc", "zone"])
@pytest.mark.parametrize("cls", [Auction, AuctionWithQueue])
def test_a_timer_fires_at_its_date_in_spite_of_an_outage(cls: type[Auction], form: str) -> None:
    async def main(sim: SimCluster) -> None:
        date = await sim.execute(cls.begin(60, form))
        await sim.crash(1)
        await sim.sleep(30)
        node = await sim.start(1)
        await sim.sleep(32)
        assert date - 1e-6 <= await node.read(cls.end()) < date + 0.5

    play(cls, main, nodes=1)


def test_a_date_fires_when_the_clocks_jump_beyond_it() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.execute(Auction.begin(86400, "utc"))
        await sim.sleep(3)
        sim.set_clock(1, 90000)
        await sim.sleep(5)
        assert await sim.node(1).read(Auction.end()) is not None

    play(Auction, main, nodes=1)


@pytest.mark.parametrize("cls", [Auction, AuctionWithQueue])
def test_far_times_sleep_and_past_dates_fire(cls: type[Auction]) -> None:
    async def main(sim: SimCluster) -> None:
        far = [(years * YEAR_SECONDS, "steady") for years in (50, 100, math.inf)]
        far += [(years * YEAR_SECONDS, "utc") for years in (52, 500)]
        for seconds, form in [*far, (-1, "number"), (-40 * YEAR_SECONDS, "utc")]:
            await sim.execute(cls.begin(seconds, form))
            await sim.sleep(1)
            assert (await sim.node(1).read(cls.end()) is None) == (seconds > 0), (seconds, form)
        assert (await sim.node(1).status()).chosen < 30

    play(cls, main, nodes=1)


def test_a_date_without_a_zone_raises_an_alarm() -> None:
    async def main(sim: SimCluster) -> None:
        await sim.execute(Auction.begin(1, "naive"))
        await sim.sleep(3)
        assert await sim.node(1).read(Auction.end()) is None

    alarms: list[paxos.Alarm] = []
    play(Auction, main, nodes=1, on_alarm=alarms.append)
    assert [(alarm.kind, type(alarm.error)) for alarm in alarms] == [("command-failed", TypeError)]


def test_a_day_without_a_time_is_refused_with_the_type_to_return() -> None:
    class Daily(Auction):
        @override
        def wake_at(self) -> Any:
            return datetime(2030, 1, 1).date() if self.ends else None

    async def main(sim: SimCluster) -> None:
        await sim.execute(Auction.begin(1, "utc"))
        await sim.sleep(3)

    alarms: list[paxos.Alarm] = []
    play(Daily, main, nodes=1, on_alarm=alarms.append)
    assert ["datetime with a time zone" in str(alarm.error) for alarm in alarms] == [True]


# -- random numbers


def test_each_simulated_query_gets_another_id_and_a_seed_repeats_them() -> None:
    async def main(sim: SimCluster) -> None:
        ids.append(await sim.execute(Clock.drawn()))
        await sim.settle()
        ids.extend([await node.read(Clock.fresh()) for node in sim.nodes * 2])
        ids.append(await (await sim.deploy(1)).read(Clock.fresh()))

    ids: list[UUID] = []
    for _ in range(2):
        play(Clock, main)
    assert ids[:8] == ids[8:]
    assert len(set(ids)) == 8


@story
async def test_a_real_node_draws_from_the_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, Clock, 1) as cluster:
        node = cluster.nodes[1]
        commands = await node.execute_many([Clock.drawn()] * 2)
        assert len({*commands, *await asyncio.gather(node.read(Clock.fresh()), node.read(Clock.fresh()))}) == 4
        assert await node.read(Clock.readings()) == 1
        # With the same bytes from the system, two write sets draw the same. So nothing in the log determines an id.
        seeds = iter([b"1", b"2", b"3", b"4", b"1", b"2"])
        monkeypatch.setattr("paxos.machine.context.os", type("System", (), {"urandom": lambda _: next(seeds)}))
        draws = [[await node.execute(Clock.drawn()), await node.read(Clock.fresh())] for _ in range(3)]
        assert draws[0] == draws[2] != draws[1]


class SlowClock(Clock):
    @paxos.command
    def think(self, seconds: float) -> None:
        take_time(seconds)


def test_a_follower_counts_the_time_of_a_long_command_and_need_not_ask_for_it() -> None:
    async def work(sim: SimCluster) -> None:
        await sim.node(1).execute(Clock.write())
        leader, follower, _ = await roles(sim.node(1))
        with mock.patch.object(GroupHost, "request_write_set") as ask:
            await sim.node(leader).execute(SlowClock.think(3), timeout=30)
            seen, _ = await sim.node(follower).read(Clock.times())
            ask.assert_not_called()
        steady, _ = await sim.node(leader).execute(Clock.write())
        assert 0 <= steady - seen < 0.5

    play(SlowClock, work)
