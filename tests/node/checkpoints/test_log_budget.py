"""No group keeps the shared log from being deleted, and no group takes more than its share of the disk."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, cast
from unittest.mock import Mock

import pytest

import paxos
from failing import BUDGET_BYTES, LARGE, Bug, Failing, Sum, copied, fill, longest
from marks import long_cases, nightly
from nodes import merged
from paxos.errors import CheckpointFailed
from paxos.group.checkpoints.maker import Maker
from paxos.group.checkpoints.progress import HANG_SECONDS, STALL_SECONDS
from paxos.node.checkpoints.checkpoint_scheduler import MOST_MIRRORS
from paxos.node.checkpoints.log_budget import LogBudget
from paxos.testing.simbackground import SimMaker, hang_while

pytestmark = pytest.mark.slow


class Unsavable(Sum):
    """Cannot make a snapshot while its sum is odd."""

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        if self.total % 2:
            raise Bug("odd")
        super().snapshot(writer)


class ThreadUnsavable(Unsavable):
    own_thread = True


class ThreadSum(Sum):
    own_thread = True


class Unrestorable(Sum):
    def restore(self, reader: paxos.SnapshotReader) -> None:
        raise Bug


def play(story: Callable[[Failing], Awaitable[None]], code: Any = Sum, **options: Any) -> None:
    async def run() -> None:
        await story(sim)

    with Failing(code, **merged({"tuning": paxos.Tuning(window=8, direct_io=True)}, options)) as sim:
        sim.run(run())


async def start_busy(sim: Failing) -> None:
    await sim.node(1).create_group("busy", kind="sum")


@pytest.mark.parametrize("name", [*long_cases(""), "idle"])
@pytest.mark.parametrize("code", [Sum, Unrestorable])
def test_a_start_knows_the_checkpoint_of_an_idle_group(name: str, code: Any) -> None:
    """The log has kept the last instances of the checkpoint for other nodes. So it does not show the checkpoint."""

    async def story(sim: Failing) -> None:
        await start_busy(sim)
        await sim.make(name)
        await asyncio.sleep(5)  # simulated seconds, after which the group has written its checksums and is idle
        await sim.at(1, name).admin.checkpoint()
        await sim.crash(1)
        await sim.deploy(1, kinds={"shop": code, "sum": Sum})
        await sim.total(1, "busy")
        await fill(sim, "busy", 2.5)

    play(story, tuning=paxos.Tuning(log_hold=1000))


@pytest.mark.parametrize("restart", [False, True])
def test_a_group_that_has_moved_away_holds_no_log(restart: bool) -> None:
    async def story(sim: Failing) -> None:
        await sim.node(1).create_group("moves", kind="sum", voters=[1, 2, 3])
        for _ in range(3):
            await sim.at(1, "moves").propose(b"1")
        (id_,) = sim.cluster.rows()
        await sim.node(2).admin.set_voters("moves", [2, 3])
        await sim.until(lambda: sim.cluster.replicas[0].side(id_) is None)
        if restart:
            await sim.restart(1)
            await sim.total(1, "")
            await sim.until(lambda: sim.cluster.replicas[0].side(id_) is None)
        await fill(sim, "", 2.5)

    play(story, tuning=paxos.Tuning(log_hold=1000))


@pytest.mark.parametrize(
    ("name", "code"), [("shop", Unsavable), *long_cases(("", Unsavable), ("shop", ThreadUnsavable))]
)
def test_a_failing_snapshot_costs_only_its_group(name: str, code: Any) -> None:
    """Rule 26. The values must survive in the files, and the group must stay within its share."""

    async def story(sim: Failing) -> None:
        await start_busy(sim)
        await sim.make(name)
        await sim.at(1, name).propose(b"1")
        await fill(sim, "busy", 2.2)
        assert await sim.at(1, name).propose(b"2") == 103, "the group is within its share"
        with pytest.raises(paxos.DiskFull, match=r"odd.*share.*drop.*checkpoint\(\)"):
            await fill(sim, name, 3)
        assert BUDGET_BYTES < copied(sim, 1) < 2.5 * BUDGET_BYTES
        for node in (1, 2, 3):
            await sim.crash(node, power=True)
        await sim.restart(1, 2, 3)
        assert [await sim.total(node, name) for node in (1, 2, 3)] == [103] * 3
        await asyncio.sleep(3)
        group = sim.at(1, name)
        for refused in (group.propose, lambda value: group.propose_many([value]), partial(group.execute, timeout=0.5)):
            with pytest.raises(paxos.DiskFull, match="share"):
                await refused(b"2")
        await sim.node(1).drop_group("busy")
        with pytest.raises(Bug):
            await group.admin.checkpoint()
        await asyncio.sleep(3)
        assert await group.propose(b"1") == 104
        await sim.until(lambda: not any(copied(sim, node) for node in (1, 2, 3)), 70)
        await asyncio.sleep(2)
        assert [await sim.at(node, name).propose(b"0") for node in (1, 2, 3)] == [104] * 3

    play(story, code)


def test_groups_whose_snapshots_fail_share_one_budget() -> None:
    async def story(sim: Failing) -> None:
        for name in ("a", "b"):
            await sim.make(name)
            await sim.at(1, name).propose(b"1")
        await fill(sim, "", 1.5)  # both groups have files afterwards
        with pytest.raises(paxos.DiskFull, match=rf"its share of the disk \({BUDGET_BYTES // 2} bytes\)"):
            await fill(sim, "a", 3)
        assert await sim.at(1, "b").propose(b"2") == 103, "the other group is within its share"

    play(story, Unsavable, nodes=1, first=1)


def test_a_group_that_a_value_has_corrected_makes_checkpoints_again_at_once() -> None:
    async def story(sim: Failing) -> None:
        await start_busy(sim)
        await sim.make("shop")
        group = sim.at(1, "shop")
        await group.propose(b"1")
        with pytest.raises(Bug):
            await group.admin.checkpoint()
        await group.propose(b"1")
        await group.admin.checkpoint()
        await group.propose(b"2")
        await fill(sim, "busy", 2.5)

    play(story, Unsavable)


def test_a_node_whose_snapshot_fails_takes_the_checkpoints_of_others() -> None:
    """The group has writes all the time, so no checkpoint of another node is ever as new as the log."""

    class Never(Sum):
        def snapshot(self, writer: paxos.SnapshotWriter) -> None:
            raise Bug

    async def story(sim: Failing) -> None:
        await sim.make("shop")
        await sim.deploy(3, kinds={"shop": Never, "sum": Sum})
        await sim.total(3, "shop")
        await fill(sim, "shop", 4)
        assert copied(sim, 3) < BUDGET_BYTES
        assert await sim.at(3, "shop").propose(b"1") == 101

    play(story)


def test_a_group_without_a_majority_holds_no_log() -> None:
    """Not even the first group, of which a restarted node has never heard a majority."""

    async def story(sim: Failing) -> None:
        await sim.node(1).create_group("alone", kind="sum", voters=[1])
        await sim.make("shop")
        await asyncio.sleep(1)
        for node in (1, 2, 3):
            await sim.crash(node)
        await sim.start(1)
        await sim.total(1, "alone")
        await fill(sim, "alone", 2.5)
        await sim.restart(2, 3)
        assert await sim.total(1, "shop") == 100

    play(story)


def test_a_long_log_is_an_alarm_that_names_the_group(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(sim: Failing) -> None:
        await sim.make("shop")
        await sim.at(1, "shop").propose(b"1")
        with monkeypatch.context() as patch:
            patch.setattr("paxos.group.checkpoints.unapplied.Unapplied.start_copy", lambda *arguments: None)
            for _ in range(80):
                await sim.node(1).propose(LARGE)
            await asyncio.sleep(20)
            (alarm,) = [alarm for alarm in sim.alarms if alarm.cause == "log-too-long"]
            assert alarm.group == "shop"
            assert "group 'shop' needs it: odd" in alarm.text
            await sim.restart(1)
        await sim.until(lambda: longest(sim) <= BUDGET_BYTES)  # although nobody writes

    play(story, Unsavable, nodes=1, first=1)


def test_a_long_log_is_an_alarm_each_time_that_it_lasts_or_doubles() -> None:
    engine, first = Mock(), Mock()
    first.checkpoints.unapplied.size = first.checkpoints.extra_budget.return_value = 0
    watch, clock = LogBudget(engine, {0: first}, Mock(), 100), itertools.count(0, 10**9)
    engine.oldest_log_user.return_value = 0
    phases = [
        (200, 20, 0),
        (300, 3, 0),
        (150, 20, 0),
        (300, 3, 0),
        (300, 20, 1),
        (700, 20, 1),
        (100, 1, 0),
        (300, 20, 1),
    ]
    for size, seconds, alarms in phases:
        first.alarms.reset_mock()
        for _ in range(seconds):
            engine.log_used.return_value, engine.now.return_value = size, next(clock)
            watch.check()
        assert first.alarms.sound.call_count == alarms, (size, seconds)


def test_a_long_log_is_an_alarm_even_if_its_group_is_unknown() -> None:
    engine, first = Mock(log_used=lambda: 300, oldest_log_user=lambda: 7), Mock()
    first.checkpoints.unapplied.size = first.checkpoints.extra_budget.return_value = 0
    watch = LogBudget(engine, {0: first}, Mock(rows={}), 100)
    for second in range(20):
        engine.now.return_value = second * 10**9
        watch.check()
    assert "the group with the id 7" in first.alarms.sound.call_args.args


def test_values_wait_if_the_checkpoints_of_small_groups_fall_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(sim: Failing) -> None:
        node = sim.node(1)
        made = await asyncio.gather(*(node.create_group(str(n), kind="sum", timeout=60) for n in range(40)))
        await asyncio.gather(*(group.propose(b"1", timeout=60) for group in made))
        for group in sim.cluster.replicas[0].groups.running.values():
            group.checkpoints._free = lambda: 1 << 40  # on a small disk, values always wait at the budget
        make = Maker.make

        def slow(maker: Maker, cut: Any, done: Any, newest: Any, *, in_process: bool) -> None:
            later = partial(maker._background.later, 0.9)
            make(maker, cut, lambda *outcome: later(partial(done, *outcome)), newest, in_process=in_process)

        monkeypatch.setattr(Maker, "make", slow)
        await fill(sim, "0", 3)

    play(story, nodes=1, first=1)


async def large_groups(sim: Failing, count: int, takes: float) -> dict[str, SimMaker]:
    """Makes groups whose checkpoints need a mirror for ``takes`` seconds. Returns their makers by name."""
    node, replica = sim.node(1), sim.cluster.replicas[0]
    for number in range(count):
        await (await node.create_group(str(number), kind="shop", timeout=60)).propose(b"1", timeout=60)
    makers = {}
    for group in replica.groups.running.values():
        group.checkpoints._free = lambda: 1 << 40  # on a small disk, values always wait at the budget
        if group.name:
            maker = makers[group.name] = cast("SimMaker", group.checkpoints._maker)
            maker.slow_down(int(takes * 1e9))
    return makers


@pytest.mark.parametrize(("count", "code"), [(8, Sum), (3, ThreadSum)])
def test_large_groups_get_the_mirror_in_the_order_of_their_calls(count: int, code: Any) -> None:
    """Each group calls again at once. A group with its own thread is always applying a value when its turn comes."""
    order: list[str] = []

    async def save(group: paxos.Group, name: str) -> None:
        while len(order) < 2 * count:
            await group.propose(b"1", timeout=60)
            await group.admin.checkpoint()
            order.append(name)

    async def keep_busy(group: paxos.Group) -> None:
        while len(order) < 2 * count:
            await group.propose(b"1", timeout=60)

    async def story(sim: Failing) -> None:
        names = await large_groups(sim, count, 0.05)
        busy = [keep_busy(sim.at(1, "2")) for _ in range(3 * (code is ThreadSum))]
        await asyncio.gather(*(save(sim.at(1, name), name) for name in names), *busy)
        assert sorted(order[:count]) == list(names)
        assert order[count : 2 * count] == order[:count]

    play(story, code, nodes=1, first=1)


def test_a_group_that_hangs_in_apply_loses_its_turn_for_the_mirror() -> None:
    class Hanging(ThreadSum):
        def apply(self, instance: int, value: bytes) -> int:
            if value == b"2":
                hang_while(lambda: True)
            return super().apply(instance, value)

    async def story(sim: Failing) -> None:
        first, hanging, last = [sim.at(1, name) for name in await large_groups(sim, 3, 1)]
        calls = [asyncio.ensure_future(group.admin.checkpoint()) for group in (first, hanging, last)]
        await asyncio.sleep(0.5)
        with pytest.raises(paxos.OutcomeUnknown):
            await hanging.propose(b"2", timeout=0.1)
        assert await asyncio.wait_for(calls[2], 10)
        assert calls[1].cancel()

    play(story, Hanging, nodes=1, first=1)


@pytest.mark.long
def test_the_log_of_many_large_groups_stays_within_one_round_of_mirrors() -> None:
    """The groups write one budget while all of them make a checkpoint."""

    async def story(sim: Failing) -> None:
        names = await large_groups(sim, 20, 0.5)
        for _ in range(60):
            await asyncio.gather(*(sim.at(1, name).propose(b"1 " + b"x" * 5000, timeout=60) for name in names))
            await asyncio.sleep(1)
            assert longest(sim) < 2 * BUDGET_BYTES

    play(story, nodes=1, first=1)


@pytest.mark.parametrize("hanging", [1, 2])
def test_a_mirror_that_hangs_costs_only_its_group(hanging: int) -> None:
    """The node gives a mirror up only after a long time. The other groups write many budgets meanwhile."""

    async def story(sim: Failing) -> None:
        makers = await large_groups(sim, hanging + 1, 0.2)
        healthy = str(hanging)
        calls = []
        for name in list(makers)[:hanging]:
            makers[name].hang()
            calls.append(asyncio.ensure_future(sim.at(1, name).admin.checkpoint()))
        await asyncio.sleep(hanging * (STALL_SECONDS + 1))
        await fill(sim, healthy, 4)
        assert not any(call.done() for call in calls)
        for call in calls:
            with pytest.raises(CheckpointFailed, match="no progress"):
                await call
        await sim.restart(1)
        assert [await sim.total(1, name) for name in makers] == [1] * len(makers)

    play(story, nodes=1, first=1)


def test_mirrors_that_hang_are_few() -> None:
    async def story(sim: Failing) -> None:
        makers = await large_groups(sim, MOST_MIRRORS + 2, 0.2)
        for maker in makers.values():
            maker.hang()
        calls = asyncio.gather(*(sim.at(1, name).admin.checkpoint() for name in makers), return_exceptions=True)
        await asyncio.sleep(HANG_SECONDS - 2)
        assert sum(maker.hanging for maker in makers.values()) == MOST_MIRRORS
        assert all(isinstance(error, CheckpointFailed) for error in await calls)

    play(story, nodes=1, first=1)


@pytest.mark.long
@pytest.mark.parametrize("groups", [100, *nightly(1000)])
def test_many_groups_under_writes_keep_the_log_within_twice_its_budget(groups: int) -> None:
    """The writes fill the budget in one second."""

    async def story(sim: Failing) -> None:
        node = sim.node(1)
        made = await asyncio.gather(*(node.create_group(str(n), kind="sum", timeout=60) for n in range(groups)))
        for _ in range(12):
            await asyncio.gather(*(group.propose(b"1 " + b"x" * 2500, timeout=60) for group in made))
            await asyncio.sleep(0.25)
            assert longest(sim) <= 2 * budget

    budget = BUDGET_BYTES * groups // 100
    play(story, nodes=1, first=1, log_budget=budget, tuning=paxos.Tuning(log_hold=1000))
