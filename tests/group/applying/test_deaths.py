"""A node does not run a call for a third time after it has died twice in it (rule 17)."""

import asyncio
import contextlib
import copy
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

import paxos
from disk_machines import Table
from marks import long_cases
from paxos.group.applying.deaths import Deaths
from paxos.group.system.machines import ValueBlocked
from paxos.native.engine._running import SIZE, TIMER, VALUE, CallSlots, RunningCall
from paxos.native.log._data_dir import DataDir
from paxos.testing import SimCluster

#: The state machines call this with each value. A test lets it kill the node.
meet = Mock()


class Killed(SystemError):
    """Ends a call in a process that counts as dead."""


@pytest.fixture(autouse=True)
def harmless() -> Iterator[None]:
    yield
    meet.reset_mock(side_effect=True)


class Plain(paxos.StateMachine):
    count = 0

    def apply(self, instance: int, value: bytes) -> object:
        meet(value)
        self.count += 1
        return self.count


class OwnThread(Plain):
    own_thread = True


class Stored(Table):
    def apply(self, instance: int, value: bytes) -> object:
        meet(value)
        return super().apply(instance, value)


class Lone:
    """A simulated node that is killed in the values of ``poison``, one after the other."""

    def __init__(self, cls: type[paxos.StateMachine], name: str = "") -> None:
        self.cls, self.name, self.poison, self.alarms = cls, name, list[bytes](), list[paxos.Alarm]()
        self.sim = SimCluster(
            cls, kinds={"a": cls}, nodes=1, on_alarm=self.alarms.append, tuning=paxos.Tuning(batch_bytes=4096)
        )
        self.sim.cluster.may_raise += (Exception,)
        self.dead = False
        meet.side_effect = self._meet

    def _meet(self, value: bytes) -> None:
        if self.poison[:1] == [value]:
            del self.poison[0]
            self.sim.cluster.replicas[0].runtime.hangs.slots.close()
            self.dead = True
            raise Killed

    @property
    def group(self) -> Any:
        return self.sim.node(1).group(self.name) if self.name else self.sim.node(1)

    async def write(self, *values: bytes, keyed: bool = False) -> Any:
        with contextlib.suppress(paxos.PaxosError):
            if keyed:
                return await asyncio.gather(*[self.group.execute(each, key=repr(each), timeout=1) for each in values])
            return await self.group.execute_many(values, timeout=1)

    async def restart(self) -> paxos.Alarm | None:
        """Restarts the node until it survives. Returns the alarm if its group has stopped."""
        self.dead = True
        while self.dead:
            await self.sim.crash(1)
            self.dead = False
            self.alarms.clear()
            await self.sim.start(1)
            await self.sim.sleep(8)
        return next((each for each in self.alarms if each.kind == "apply-failed"), None)

    def play(self, story: Callable[[Lone], Awaitable[None]]) -> None:
        async def whole() -> None:
            await self.sim.node(1).create_group("a", kind="a")
            assert await self.write(b"first") == [1]
            await story(self)

        with self.sim:
            self.sim.run(whole())


@pytest.mark.parametrize(("name", "beside", "keyed"), [("", 2, False), *long_cases(("a", 0, False), ("a", 2, True))])
@pytest.mark.parametrize("cls", [Plain, *long_cases(OwnThread, Stored)])
def test_after_two_deaths_the_call_can_be_skipped(cls: Any, name: str, beside: int, keyed: bool) -> None:
    async def story(node: Lone) -> None:
        node.poison = [b"bad"] * 3
        await node.write(*[b"a", b"b"][:beside], b"bad", *[b"c", b"d"][:beside], keyed=keyed)
        alarm = await node.restart()
        assert alarm
        assert node.poison == [b"bad"]
        assert keyed or (alarm.index or 0) >= beside
        await node.group.admin.skip(alarm.instance, alarm.index, alarm.checksum)
        assert not await node.restart()
        if keyed:  # the dead node may not have proposed these calls
            await node.write(b"c", b"d", keyed=True)
        assert await node.write(b"last") == [2 + 2 * beside]

    Lone(cls, name).play(story)


def test_two_poison_neighbours_are_held_in_turn_and_a_restart_costs_one_death() -> None:
    async def story(node: Lone) -> None:
        node.poison = [b"x"] * 3 + [b"y"] * 2
        await node.write(b"a", b"b", b"x", b"y", b"c")
        for left, skips in (3, False), (2, True), (0, True):
            alarm = await node.restart()
            assert alarm
            assert len(node.poison) == left
            if skips:
                await node.group.admin.skip(alarm.instance, alarm.index, alarm.checksum)
        assert not await node.restart()
        assert await node.write(b"last") == [5]
        assert [each.args[0] for each in meet.call_args_list[-4:]] == [b"a", b"b", b"c", b"last"]

    Lone(Plain).play(story)


def test_a_call_that_has_succeeded_is_not_skipped_and_runs_after_a_restart() -> None:
    async def story(node: Lone) -> None:
        await node.write(b"a")
        await node.sim.sleep(15)  # until the log has its checksum
        node.poison = [b"a"] * 2
        alarm = await node.restart()
        assert alarm
        with pytest.raises(paxos.Refused, match="acknowledged"):
            await node.group.admin.skip(alarm.instance, alarm.index, alarm.checksum)
        assert not await node.restart()
        assert await node.write(b"last") == [3]

    Lone(Plain).play(story)


def test_the_end_of_a_call_clears_its_count() -> None:
    async def story(node: Lone) -> None:
        await node.write(b"a", b"b", b"c")
        for node.poison in [b"b", b"c", b"b"], [b"b"], [b"b"]:
            assert not await node.restart()
            assert not node.poison
        assert not node.sim.cluster.replicas[0].runtime.first.applier.machines.failed

    Lone(Plain).play(story)


def test_the_slots_follow_the_iterator_of_the_present_batch_only() -> None:
    running, slots = RunningCall(), CallSlots(bytearray(SIZE))
    running.attach(slots, 7, b"", False, 0)
    kept = running.run(1, running.track, (0, [b"x", b"y"]))

    def apply() -> None:
        for index, _ in enumerate(running.track(3, [b"a", b"b"])):
            assert [*kept] == copy.deepcopy(kept) == [b"x", b"y"]
            assert [each[1:] for each in slots.calls()] == [(7, (2, VALUE, 3, index))]
        assert slots.calls()[0][2] == (2, VALUE, 3, -1)

    for _ in range(100):  # more than there are slots
        running.run(2, apply)
    assert not slots.calls()


def test_suspects_take_turns_and_only_the_one_that_began_last_is_blamed(tmp_path: Path) -> None:
    memory, folder = bytearray(SIZE), DataDir(str(tmp_path))

    def live() -> None:
        (deaths := Deaths(folder.files())).count(memory)
        groups = [
            MagicMock(running=RunningCall(), results=Mock(tail_end=0), replication=Mock(time_limit=0)) for _ in range(2)
        ]
        for id_, each in enumerate(groups):
            deaths.watch(id_, "", each)

        def call(id_: int) -> None:
            groups[id_].running.begin(TIMER)
            assert deaths.turn.locked() == bool(deaths.suspects)
            if id_:
                groups[0].running.run(5, call, (0,))
            deaths.slots.close()
            raise Killed

        groups[1].running.run(5, call, (1,))

    with contextlib.closing(folder):
        for error in Killed, Killed, ValueBlocked:
            with pytest.raises(error):
                live()
        assert {id_: each.twice for id_, each in Deaths(folder.files()).suspects.items()} == {0: True, 1: False}


# -- calls without a value


class Joining(Plain):
    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        meet(b"bad" * (b"b" in values))
        return super().apply_batch(instance, values)


class Timed(Plain):
    woken = False

    def wake_at(self) -> float | None:
        return 0.0 if self.count == 4 and not self.woken else None

    def wake(self) -> None:
        meet(b"bad")
        self.woken = True


@pytest.mark.parametrize("cls", [Joining, Timed])
def test_each_restart_lets_a_call_without_a_value_try_once_more(cls: Any) -> None:
    async def story(node: Lone) -> None:
        node.poison = [b"bad"] * 3
        await node.write(b"a", b"b", b"c")
        await node.sim.sleep(1)
        for left in 1, 0:
            alarm = await node.restart()
            assert alarm
            assert (alarm.index, len(node.poison)) == (None, left)
        assert not await node.restart()
        assert await node.write(b"last") == [5]

    Lone(cls).play(story)
