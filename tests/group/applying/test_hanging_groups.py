"""A state machine that hangs on its own thread costs only its group. So does a group that differs from other nodes."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

import paxos
from failing import BUDGET_BYTES, LARGE, POISON, Bug, Failing, Fussy, Sum, copied, fill
from nodes import merged
from paxos.group.checkpoints.progress import STALL_SECONDS
from paxos.testing.simbackground import hang_while

pytestmark = pytest.mark.slow

#: The methods that hang now, each with the class of its state machine.
HANGING: set[tuple[type, str]] = set()
LONG = pytest.mark.long


class Hanging(Sum):
    own_thread = True

    def _hang(self, method: str) -> None:
        hang_while(lambda: (type(self), method) in HANGING)

    def apply(self, instance: int, value: bytes) -> int:
        if value == b"7":
            self._hang("apply")
        return super().apply(instance, value)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        self._hang("snapshot")
        super().snapshot(writer)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self._hang("restore")
        super().restore(reader)


class Lonely(Hanging):
    """The code of a node that hangs alone."""


@pytest.fixture(autouse=True)
def nothing_hangs() -> Iterator[None]:
    yield
    HANGING.clear()


def play(story: Callable[[Failing], Awaitable[None]], code: Any = Hanging, **options: Any) -> None:
    async def run() -> None:
        await story(sim)

    with Failing(
        code, **merged({"tuning": paxos.Tuning(window=8, direct_io=True), "stuck_limit": 0.5}, options)
    ) as sim:
        sim.run(run(), limit=300)


def sides(sim: Failing, name: str) -> list[Any]:
    """Returns the parts of a group on all running nodes."""
    running = [group for replica in sim.cluster.replicas if replica.up for group in replica.groups.running.values()]
    return [group for group in running if group.name == name]


async def hang(sim: Failing, name: str, method: str, code: type = Hanging, nodes: tuple[int, ...] = (1, 2, 3)) -> None:
    """Adds 7 to the sum, and lets a method hang on these nodes."""
    await sim.total(nodes[-1], name)
    if method == "restore":
        for node in nodes:
            await sim.at(node, name).admin.checkpoint()
    HANGING.add((code, method))
    with contextlib.suppress(paxos.OutcomeUnknown):
        await sim.at(1, name).propose(b"7", timeout=1)
    if method == "restore":
        await sim.restart(*nodes)
    elif method == "snapshot":
        for group in sides(sim, name):
            if group.node_id in nodes:
                group.checkpoints.make(lambda manifest, error: None)
    await sim.until(lambda: sum(group.state.hangs for group in sides(sim, name)) == len(nodes))


@pytest.mark.parametrize(
    ("name", "method", "restart"),
    [
        ("shop", "apply", True),
        ("shop", "restore", False),
        pytest.param("shop", "apply", False, marks=LONG),
        pytest.param("shop", "snapshot", False, marks=LONG),
        pytest.param("", "apply", False, marks=LONG),
        pytest.param("", "snapshot", False, marks=LONG),
    ],
)
def test_a_group_that_hangs_on_all_nodes_holds_no_log(name: str, method: str, restart: bool) -> None:
    """Rule 26. After the hang, the group applies the values from its files, and then those in the log."""

    async def story(sim: Failing) -> None:
        await sim.make(name, busy=True)
        await hang(sim, name, method)
        calls = [sim.at(1, name).propose(b"1", timeout=200)]
        await fill(sim, "busy", 2.2)
        assert all(copied(sim, node) for node in (1, 2, 3))
        if restart:
            await sim.restart(1, 2, 3)
            await asyncio.gather(calls.pop(), return_exceptions=True)
            await sim.total(1, "busy")
            await sim.until(lambda: sum(group.state.hangs for group in sides(sim, name)) == 3)
        calls.append(sim.at(2, name).propose(b"10", timeout=200))
        await sim.until(lambda: all(group.leadership.now for group in sides(sim, name)))
        await asyncio.sleep(1)
        HANGING.clear()
        assert await asyncio.gather(*calls) == [108, 118][restart:]
        assert [await sim.total(node, name) for node in (1, 2, 3)] == [118] * 3
        await sim.until(lambda: not any(copied(sim, node) for node in (1, 2, 3)))

    play(story)


@pytest.mark.parametrize("method", ["apply", *(pytest.param(each, marks=LONG) for each in ("snapshot", "restore"))])
def test_a_node_that_hangs_alone_takes_the_checkpoints_of_others(method: str) -> None:
    async def story(sim: Failing) -> None:
        await sim.make("shop")
        await sim.install(3, Lonely, Hanging)
        await hang(sim, "shop", method, Lonely, (3,))
        call = sim.at(3, "shop").propose(b"1", timeout=200)
        await fill(sim, "shop", 2.5)
        assert copied(sim, 3) < BUDGET_BYTES
        HANGING.clear()
        with pytest.raises(paxos.OutcomeUnknown):  # a checkpoint has no results
            await asyncio.wait_for(call, 10)
        assert await sim.at(3, "shop").propose(b"1") == 109

    play(story)


@LONG
@pytest.mark.parametrize("name", ["", "shop"])
def test_a_group_that_hangs_stays_within_its_share(name: str) -> None:
    async def story(sim: Failing) -> None:
        await sim.make(name)
        await hang(sim, name, "apply")
        with pytest.raises(paxos.DiskFull, match=r"has not returned.*share"):
            await write_without_answers(sim, name)
        assert BUDGET_BYTES < copied(sim, 1) < 2.5 * BUDGET_BYTES
        HANGING.clear()
        await sim.until(lambda: not copied(sim, 1))
        await asyncio.sleep(2)
        assert await sim.at(1, name).propose(b"1") == 108

    async def write_without_answers(sim: Failing, name: str) -> None:
        for _ in range(150):
            with contextlib.suppress(paxos.OutcomeUnknown, paxos.NotAvailable):
                await sim.at(1, name).propose(LARGE, timeout=0.1)

    play(story)


@pytest.mark.long
@pytest.mark.parametrize("method", ["apply", pytest.param("restore", marks=LONG)])
def test_a_group_that_hangs_follows_a_replacement_and_can_be_dropped(method: str) -> None:
    """Rule 17. No log and no checkpoint has the values that the new node needs."""

    async def story(sim: Failing) -> None:
        await sim.crash(4)
        await sim.make("shop", busy=True)
        await hang(sim, "shop", method)
        await sim.cut_log("shop", sides(sim, "shop")[0].engine.chosen() - 1, 1, 2, 3)
        await sim.crash(3)
        await sim.until(lambda: sim.node(1).leader().result() and sim.node(1).leader().result().node_id != 3)  # type: ignore[union-attr]
        await sim.node(1).admin.replace(3, 4, "node4:1", timeout=30)
        await sim.start(4)
        await sim.until(lambda: [group.voters for group in sim.node(1).groups().result()] == [(1, 2, 4)] * 2)
        await sim.until(lambda: sim.node(1).members().result().ids == (1, 2, 4))  # until then, node 2 is needed
        await sim.crash(2)
        await sim.until(lambda: sim.node(1).leader().result() and sim.node(1).leader().result().node_id != 2)  # type: ignore[union-attr]
        await sim.node(1).drop_group("shop", timeout=30)
        HANGING.clear()
        assert await sim.total(4, "busy") == 0

    play(story, nodes=4)


@LONG
def test_a_method_that_raises_after_a_hang_fails_as_usual() -> None:
    class Raising(Hanging):
        def apply(self, instance: int, value: bytes) -> int:
            total = super().apply(instance, value)
            if value == b"7":
                raise Bug
            return total

    async def story(sim: Failing) -> None:
        await sim.make("shop", busy=True)
        await hang(sim, "shop", "apply", Raising)
        await sim.cut_log("shop", sides(sim, "shop")[0].applied + 1, 1, 2, 3)
        HANGING.clear()
        await sim.until(lambda: all(sim.failed(node, "shop") for node in (1, 2, 3)))
        await sim.at(1, "shop").admin.skip(*sides(sim, "shop")[0].applier.machines.failed, timeout=30)
        await sim.until(lambda: [alarm.cause for alarm in sim.alarms].count("value-skipped") == 3)
        await sim.restart(1, 2, 3)
        assert await sim.total(1, "shop") == 100

    play(story, Raising)


@pytest.mark.parametrize("name", ["shop", pytest.param("", marks=LONG)])
def test_a_group_that_differs_keeps_its_values_within_its_share(name: str) -> None:
    """Rule 19. The node takes no checkpoint of the others, although they go on writing."""

    async def story(sim: Failing) -> None:
        await sim.make(name, busy=True)
        await sim.total(3, name)
        group = sides(sim, name)[2]
        group.divergence._stop(group.applied, paxos.Diverged("other results"))
        await asyncio.sleep(2)
        await fill(sim, name, 4)
        assert BUDGET_BYTES < copied(sim, 3) < 2.8 * BUDGET_BYTES
        assert [alarm.group or "" for alarm in sim.alarms if "neither votes nor learns" in alarm.text] == [name]
        assert group.checkpoints.installed == 0
        assert group.checkpoints.unapplied.read_values(0)
        assert await sim.at(3, "busy").propose(b"1") == 1
        await sim.restart(3)
        assert await sim.total(3, name) == 100

    play(story, Sum)


def test_values_do_not_wait_for_a_snapshot_that_hangs() -> None:
    """The disks of the simulator have no room beyond the budget. So all groups wait for a checkpoint, unless it stalls."""

    async def story(sim: Failing) -> None:
        await sim.make("shop", busy=True)
        await hang(sim, "shop", "snapshot")
        await sim.sleep(STALL_SECONDS + 3)
        for group in sides(sim, "shop"):
            assert group.checkpoints.stalls

    play(story)


class FussyHanging(Hanging, Fussy):
    """Hangs like its first base class, and fails like the second."""


class FussyLonely(FussyHanging):
    """The code of a node that hangs alone."""


@pytest.mark.parametrize("values", [[POISON], [1, POISON, 2], [POISON, 1, 2]], ids=str)
def test_callers_at_a_slow_node_get_the_results_of_all_values_but_the_skipped_one(values: list[int]) -> None:
    """Rule 34. The node never fails at the value, so its callers still wait when it applies the instance."""

    async def story(sim: Failing) -> None:
        await sim.make("shop")
        await sim.install(3, FussyLonely, FussyHanging)
        await hang(sim, "shop", "apply", FussyLonely, (3,))
        calls = [sim.at(3, "shop").propose(b"%d" % value, timeout=200) for value in values]
        await sim.until(lambda: sim.failed(1, "shop") and sim.failed(2, "shop"))
        alarm = [alarm for alarm in sim.alarms if alarm.kind == "apply-failed"][-1]
        assert alarm.index == values.index(POISON), "all values are in one instance"
        await sim.at(1, "shop").admin.skip(alarm.instance, alarm.index, alarm.checksum, timeout=30)
        await sim.restart(1, 2)
        await sim.total(1, "shop")
        HANGING.clear()
        with pytest.raises(paxos.OutcomeUnknown, match="skipped"):
            await asyncio.wait_for(calls.pop(alarm.index), 10)
        assert await asyncio.gather(*calls) == [108, 110][: len(calls)]
        assert await sim.total(3, "shop") == 107 + sum(values) - POISON

    play(story, FussyHanging)


def test_a_replay_from_copied_values_may_be_ahead_of_the_state() -> None:
    """A group that waits for a skip reads on in its files. It resumes at the record of the skip, and must go back from there."""

    async def story() -> None:
        await sim.make("")
        applier = sim.cluster.replicas[0].groups.first.applier
        applier.suspend()
        applier.apply(applier.applied + 3, 0, [(0, [b"5"])], ())
        assert not applier.stopped
        assert await sim.node(1).propose(b"1") == 101

    with Failing() as sim:
        sim.run(story())
