"""The agreed time, which one wrong clock does not move (rule 37), and the steady time (rule 45)."""

import contextlib
import itertools
import operator
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import paxos
from handles import leads
from marks import first_seeds
from nodes import DEADLINE, Cluster, run
from paxos.group.system.machines import Machines
from paxos.recipes import Counter, Lock
from paxos.testing import SimCluster, simulate
from paxos.testing.cluster import EPOCH_NS
from support.alarm_causes import causes

pytestmark = pytest.mark.slow


class Timer(paxos.Replicated):
    times: tuple[float, ...] = ()
    at: float | None = None
    late: tuple[float, ...] = ()

    @paxos.command
    def note(self, ring_after: float | None = None) -> float:
        assert self.paxos.now >= (self.times[-1] if self.times else 1e9), "each value has a time, which never goes back"
        self.times += (self.paxos.now,)
        if ring_after is not None:
            self.at = self.paxos.steady + ring_after
        return self.paxos.now

    @paxos.query
    def state(self) -> tuple[float, list[float], list[float]]:
        return self.paxos.now, [*self.times], [*self.late]

    def wake_at(self) -> float | None:
        return self.at

    def wake(self) -> None:
        assert self.at is not None
        self.late += (self.paxos.steady - self.at,)
        self.at = None


class TimerOfBytes(paxos.StateMachine):
    """Each node wakes it, whereas only the leader wakes a typed class. A value has the seconds until it rings, or is "-"."""

    at: float | None = None
    rings = 0

    def apply(self, instance: int, value: bytes) -> tuple[float, int]:
        if value != b"-":
            self.at = self.paxos.steady + float(value)
        return self.read(None)

    def read(self, query: object) -> tuple[float, int]:
        return self.paxos.now, self.rings

    def wake_at(self) -> float | None:
        return self.at

    def wake(self) -> None:
        self.at, self.rings = None, self.rings + 1


class RemoteTimerOfBytes(TimerOfBytes):
    """Its results can go to a client."""

    def read(self, query: object) -> Any:
        return [self.rings]


class Now(paxos.StateMachine):
    """Takes the fast path. No inspection of its code could show that it reads the time."""

    def apply(self, instance: int, value: bytes) -> object:
        return operator.attrgetter("paxos.now", "paxos.steady")(self)


async def error_at(world: SimCluster, node: int) -> float:
    """Returns how far the agreed time is ahead of the right time."""
    return await world.node(node).execute(Timer.note()) - (EPOCH_NS + world.cluster.now) / 1e9


async def lead(world: SimCluster, node: int) -> None:
    while not leads(world.node(node)):
        with contextlib.suppress(paxos.PaxosError):
            await (world.leader() or world.node(node)).admin.transfer(node)
        await world.sleep(0.1)


@first_seeds(3)
@simulate(Timer, seeds=12, tuning=paxos.Tuning(checkpoint_instances=30))
async def test_all_nodes_and_replays_see_the_same_times(world: SimCluster) -> None:
    while world.now < world.seconds:
        with contextlib.suppress(paxos.PaxosError):
            await world.propose(Timer.note(world.random.choice([None, 0.05])).data, timeout=1)
        await world.sleep(0.04)


@pytest.mark.parametrize("named", [False, True])
def test_a_timer_keeps_the_fast_path_and_fires_in_time(sim_cluster: Any, named: bool) -> None:
    world = sim_cluster(Timer, kinds={"timer": Timer}, check_results=False)

    async def story() -> None:
        group = await world.node(1).create_group("g", kind="timer") if named else world.node(1)
        await group.execute(Timer.note(3000))
        await world.sleep(1)
        with patch.object(Machines, "apply", side_effect=AssertionError("the general path")):
            await group.execute(Timer.note(0))
            await group.execute(Timer.note())  # this instance wakes the state machine, before the leader's timer does
            assert len((await group.read(Timer.state()))[2]) == 1
            await world.sleep(1)
            await group.execute(Timer.note(5))
            await world.sleep(4)
        await world.sleep(1.1)  # no event has told the nodes of this timer
        late = (await group.read(Timer.state()))[2]
        assert len(late) == 2
        assert 0 <= late[1] < 0.05

    world.run(story())


@simulate(TimerOfBytes, seeds=1, faults="none", check_results=False)
async def test_the_fast_path_wakes_a_state_machine_of_bytes(world: SimCluster) -> None:
    await world.node(1).propose(b"3000")
    await world.sleep(1)
    with patch.object(Machines, "apply", side_effect=AssertionError("the general path")):
        await world.node(1).propose(b"0")
        _, rings = await world.node(1).propose(b"-")
    assert rings == 1


@pytest.mark.long
@pytest.mark.parametrize("ahead", [3600, -3600])
def test_one_wrong_clock_neither_moves_nor_stops_the_time(sim_cluster: Any, ahead: int) -> None:
    world = sim_cluster(Timer)
    world.set_clock(2, ahead)

    async def story() -> None:
        for restarted in ((), (2,), (1, 2, 3)):
            for node in restarted:
                await world.crash(node)
            await world.sleep(60 if restarted else 0)
            for node in restarted:
                await world.start(node)
            for leader in (2, 1):
                await lead(world, leader)
                for _ in range(3):
                    assert abs(await error_at(world, 3)) < 0.1
                    await world.sleep(6)
        assert [causes(node) for node in world.nodes] == [{}, {"clock-wrong": 1}, {}]

    world.run(story())


def test_the_time_follows_a_majority_and_goes_back_only_at_a_reset(sim_cluster: Any) -> None:
    world = sim_cluster(Timer, kinds={"now": Now})

    async def set_clocks(ahead: int) -> None:
        for node in (1, 2, 3):
            world.set_clock(node, ahead)
        await world.sleep(3)

    async def story() -> None:
        plain = await world.node(1).create_group("plain", kind="now")
        await set_clocks(3600)
        assert await error_at(world, 1) == pytest.approx(3600, abs=0.1)
        await plain.propose(b"")
        await set_clocks(0)
        await world.sleep(7)
        assert await error_at(world, 1) == pytest.approx(3600 - 0.11, abs=0.03), "it goes on, but 1 % slower"
        before, steady = await plain.propose(b"")
        await world.sleep(2)
        assert causes(world.node(1))["time-ahead"] == 2, "once for each group"
        await plain.admin.reset_time()
        now, later = await plain.propose(b"")
        assert (before - now, later - steady) == pytest.approx((3597.9, 2), abs=0.1)
        # A reset counts once, and the next time far ahead raises the alarm again.
        await set_clocks(3600)
        times = [(await plain.propose(b""))[0]]
        await set_clocks(0)
        for _ in range(3):
            await world.sleep(3)
            times.append((await plain.execute(b""))[0])  # a value with a key does not take the fast path
        assert times == sorted(times)
        assert causes(world.node(1))["time-ahead"] == 4, "once more for each group"

    world.run(story())


@simulate(Timer, seeds=2, faults="none", check_results=False)
async def test_an_idle_group_is_woken_once_also_by_another_leader(world: SimCluster) -> None:
    await lead(world, 1)
    await world.node(1).execute(Timer.note(20))
    await world.crash(1)
    await world.sleep(10)
    chosen = (await world.node(2).status()).chosen
    await world.sleep(30)
    now, (begun,), (late,) = await world.node(2).read(Timer.state())
    assert 0 <= late < 0.05
    assert 0 <= now - (begun + 40) < 0.2, "a query sees the present"
    assert (await world.node(2).status()).chosen == chosen + 1


@simulate(Timer, seeds=5, faults="none")
async def test_values_wait_for_the_wall_clocks_of_a_majority_but_not_for_python(world: SimCluster) -> None:
    before = await world.node(1).execute(Timer.note())
    for node in (1, 2, 3):
        await world.crash(node)
    await world.sleep(100)
    world.set_clock(1, -2e9)  # a time before 1970 does not count, so node 2 knows only its own clock
    await world.start(1)
    node = await world.start(2)
    await lead(world, 2)
    call = node.propose(Timer.note(), timeout=30)
    await world.sleep(0.5)
    await world.start(3)
    world.cluster.world.pause_python(2, True)
    assert await call > before + 100
    world.cluster.world.pause_python(2, False)


def test_a_group_takes_its_time_from_its_own_voters_only(sim_cluster: Any) -> None:
    world = sim_cluster(Timer, kinds={"timer": Timer})

    async def story() -> None:
        await (await world.node(3).create_group("small", kind="timer", voters=[3])).execute(Timer.note())
        for node in (1, 2, 3):
            await world.crash(node)
        world.set_clock(3, 365 * 86400)
        await world.sleep(20)
        await world.start(3)
        await world.sleep(5)
        assert await world.node(3).group("small").execute(Timer.note()) > EPOCH_NS / 1e9 + 365 * 86400
        await world.start(1)
        await world.start(2)
        await lead(world, 3)
        assert abs(await error_at(world, 3)) < 0.1

    world.run(story())


@pytest.mark.parametrize("cause", ["outage", "wall clocks"])
def test_no_jump_of_the_time_ends_a_lease_or_a_key(sim_cluster: Any, cause: str) -> None:
    world = sim_cluster(Counter, kinds={"lock": Lock}, limit=5000)

    async def story() -> None:
        locks = await world.node(1).create_group("lock", kind="lock")
        assert await locks.execute(Lock.acquire("db", b"me", 60)) is not None
        assert await world.node(1).execute(Counter.add("paid", 10), key="order") == 10
        before = (await world.node(1).status()).time
        for node in (1, 2, 3):
            await world.crash(node) if cause == "outage" else world.set_clock(node, 4000)
        await world.sleep(4000 if cause == "outage" else 3)
        for node in (1, 2, 3) if cause == "outage" else ():
            await world.start(node)
        assert await world.node(2).execute(Counter.add("paid", 10), key="order", timeout=30) == 10
        assert await world.node(2).group("lock").execute(Lock.acquire("db", b"other", 60), timeout=30) is None
        assert (await world.node(2).status()).time > before + 4000

    world.run(story())


@pytest.mark.parametrize(("restarts", "latest"), [(False, 13.2), (True, 30)])
def test_frequent_elections_do_not_stop_the_steady_time(sim_cluster: Any, restarts: bool, latest: float) -> None:
    world = sim_cluster(Timer)

    async def story() -> None:
        begun = await world.node(1).execute(Timer.note(12))
        for node in itertools.cycle((1, 2, 3)):
            await lead(world, node)
            if restarts:
                await world.crash(node % 3 + 1)
                await world.start(node % 3 + 1)
            await world.sleep(0.7)
            now, _, late = await world.node(node).read(Timer.state())
            if late or world.now > 40:
                break
        assert late
        assert 12 <= now - begun < latest

    world.run(story())


async def ring_after(group: paxos.Group, machine: type, seconds: float) -> None:
    await group.execute(Timer.note(seconds) if machine is Timer else b"%f" % seconds, timeout=30)


async def has_rung(group: paxos.Group, machine: type) -> bool:
    *_, rings = await group.read(Timer.state() if machine is Timer else b"", timeout=30)
    return bool(rings)


@pytest.mark.parametrize("machine", [Timer, RemoteTimerOfBytes])
@pytest.mark.parametrize("named", [False, True], ids=["first", "named"])
@pytest.mark.parametrize("outage", ["followers die", "leader and follower die", "split", "last node restarts"])
def test_an_outage_ends_no_lease(sim_cluster: Any, machine: type, named: bool, outage: str) -> None:
    """The time before each outage still counts, and so does the time after it."""
    world = sim_cluster(machine, kinds={"timer": machine}, on_alarm=lambda alarm: None)

    async def story() -> None:
        client = await world.connect()
        group = await client.create_group("g", kind="timer") if named else client
        await ring_after(group, machine, 20)
        for _ in range(2):
            leader = (await group.leader()).node_id
            first, second = (node for node in (1, 2, 3) if node != leader)
            down = {"split": [], "leader and follower die": [leader, first]}.get(outage, [first, second])
            await world.sleep(3)
            if down:  # a crash may lose the time since the last write
                await group.execute(Timer.note() if machine is Timer else b"-")
            if outage == "last node restarts":
                down.append(leader)
            world.partition([1], [2], [3])
            for node in down:
                await world.crash(node)
            if len(down) == 3:
                await world.start(down.pop())
            await world.sleep(25)
            world.heal()
            for node in down:
                await world.start(node)
            await has_rung(group, machine)
            await world.sleep(1)
            assert not await has_rung(group, machine)
        await world.sleep(13)
        assert await has_rung(group, machine)

    world.run(story())


@pytest.mark.parametrize("machine", [Timer, RemoteTimerOfBytes])
def test_a_lease_ends_while_leaders_die_every_few_seconds(sim_cluster: Any, machine: type) -> None:
    world = sim_cluster(machine)

    async def story() -> None:
        client, begun = await world.connect(), world.now
        await ring_after(client, machine, 10)
        while not await has_rung(client, machine):
            assert world.now < begun + 20
            leader = (await client.leader()).node_id
            await world.crash(leader)
            await world.sleep(1.5)
            await world.start(leader)
            await world.sleep(0.5)
        assert world.now >= begun + 10

    world.run(story())


@simulate(Now, seeds=1, faults="none")
async def test_a_leader_that_returns_leaves_out_the_outage(world: SimCluster) -> None:
    for _ in range(20):  # until the election has the same winner
        await lead(world, 1)
        _, before = await world.node(1).execute(b"")
        world.partition([1], [2], [3])
        await world.sleep(10)
        world.heal()
        _, after = await world.node(1).execute(b"", timeout=30)
        assert after - before < 3
        if leads(world.node(1)):
            return
    pytest.fail("another node has won each election")


@simulate(Timer, seeds=1, faults="none")
async def test_a_restarted_node_counts_the_time_in_which_it_follows(world: SimCluster) -> None:
    await lead(world, 1)
    await world.node(1).execute(Timer.note(1000))
    await world.sleep(30)
    before = world.machine(1).paxos.steady
    for node in 2, 3:
        await world.crash(node)
        await world.start(node)
        await world.node(node).wait_ready()
    await world.sleep(15)
    await world.crash(1)
    await world.sleep(3)
    assert world.machine(2).paxos.steady - before > 15


@simulate(Timer, seeds=1, faults="none")
async def test_a_new_leader_writes_down_how_long_a_timer_has_waited(world: SimCluster) -> None:
    await lead(world, 1)
    begun = await world.node(1).execute(Timer.note(1000))
    await world.sleep(30)  # until the checks of that call are in the log, because they have timestamps, too
    await world.crash(1)
    await world.sleep(1.5)
    now, _, _ = await world.node(2).read(Timer.state())
    assert now - begun > 29


@simulate(TimerOfBytes, seeds=1, faults="none")
async def test_a_new_leader_writes_down_how_long_a_timer_of_bytes_has_waited(world: SimCluster) -> None:
    await lead(world, 1)
    begun, _ = await world.node(1).propose(b"1000")
    await world.sleep(30)
    await world.crash(1)
    await world.sleep(1.5)
    now, _ = await world.node(2).read(None)
    assert now - begun > 29


@simulate(Timer, seeds=1, faults="none")
async def test_a_restarted_node_does_not_guess_the_expiry_of_a_call(world: SimCluster) -> None:
    await lead(world, 1)
    await world.node(1).execute(Timer.note())
    await world.sleep(30)
    await world.crash(2)
    await (await world.start(2)).execute(Timer.note(), timeout=3)


@pytest.mark.long
@pytest.mark.usefixtures("large_states")
def test_real_nodes_keep_the_times_in_groups_and_in_checkpoints_of_a_mirror(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        group = await c.nodes[1].create_group("timer", kind="timer", timeout=DEADLINE)
        assert abs(await group.execute(Timer.note()) - time.time()) < DEADLINE
        assert await c.nodes[1].execute(Lock.acquire("a", b"me", 3600), key="mine") == 1
        before = await group.status()
        await group.admin.checkpoint()
        await c.nodes[1].admin.checkpoint()
        await c.stop()
        await c.start()
        group = c.nodes[1].group("timer")
        await group.read(Timer.state(), timeout=DEADLINE)
        after = await group.status()
        assert (after.time, after.steady_time) == (before.time, before.steady_time)
        assert await c.nodes[1].execute(Lock.acquire("a", b"other", 3600)) is None
        assert await c.nodes[1].execute(Lock.acquire("a", b"me", 3600), key="mine") == 1

    # A record of the checks would advance the times.
    run(tmp_path, story, machine=Lock, kinds={"timer": Timer}, check_results=False)


def test_the_context_is_no_part_of_the_state() -> None:
    timer = Timer()
    timer.paxos.now = 2e9
    assert timer.note() == 2e9
    assert vars(timer).keys() == {"times"}
    assert Timer().paxos.now == 0


@simulate(Timer, seeds=1, faults="none")
async def test_the_third_node_decides_between_two_clocks_that_differ(world: SimCluster) -> None:
    for node in (1, 2, 3):
        await world.crash(node)
    world.set_clock(2, -3600)
    await world.start(1)
    await world.start(2)
    await world.sleep(3)
    await world.start(3)
    await lead(world, 3)
    assert abs(await error_at(world, 1)) < 0.1


@pytest.mark.parametrize("how", ["crash", "close", "transfer"])
def test_restarts_do_not_postpone_the_timer_of_a_quiet_group(how: str) -> None:
    quiet = 65 if how == "crash" else 30  # only a crash needs the regular timestamps

    async def story() -> None:
        await lead(world, 1)
        await world.node(1).execute(Timer.note(1000))
        begun = (await world.node(1).status()).steady_time
        await world.sleep(quiet)
        for node in (3, 2, 1):
            if node == 1 and how == "transfer":
                await lead(world, 2)
            await (world.node(node).close() if how == "close" else world.crash(node))
            await world.start(node)
            await world.sleep(1)
        await world.node(1).execute(Timer.note())
        assert (await world.node(1).status()).steady_time - begun > quiet - 6

    with SimCluster(Timer) as world:
        world.run(story())
