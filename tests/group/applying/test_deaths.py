"""A node does not run a call for a third time after it has died twice in it (rule 17)."""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from typing_extensions import override

import paxos
from commands import printed
from disk_machines import Table
from marks import proofs
from nodes import DEADLINE, book
from paxos.group.applying.deaths import Deaths
from paxos.group.life_cycle.failures import DiedTwice
from paxos.machine.replicated import prepare_state
from paxos.native.engine._running import SIZE, TIMER, VALUE, CallSlots, RunningCall
from paxos.native.log._data_dir import DataDir
from paxos.node.cluster.deploy.trials import Trials
from paxos.testing import SimCluster
from process_cluster import wait_until
from releases import follows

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
        meet(value)  # paxos: allow
        self.count += 1
        return self.count


class Apart(Plain):
    own_thread = True


class Stored(Table):
    def apply(self, instance: int, value: bytes) -> object:
        meet(value)  # paxos: allow
        return super().apply(instance, value)


class Typed(paxos.Replicated):
    count: int = 0

    @paxos.command
    def add(self, value: bytes) -> int:
        meet(value)  # paxos: allow
        self.count += 1
        return self.count


class Lone:
    """A simulated node that is killed in the values of ``deadly``, one after the other."""

    def __init__(self, kind: type[paxos.StateMachine], name: str = "") -> None:
        self.kind, self.name, self.deadly, self.alarms = kind, name, list[bytes](), list[paxos.Alarm]()
        self.sim = SimCluster(
            kind, kinds={"a": kind}, nodes=1, on_alarm=self.alarms.append, tuning=paxos.Tuning(batch_bytes=4096)
        )
        self.sim.cluster.may_raise += (Exception,)
        self.dead = False
        meet.side_effect = self._meet

    def _meet(self, value: bytes) -> None:
        if self.deadly[:1] == [value]:
            del self.deadly[0]
            self.sim.cluster.replicas[0].runtime.hangs.slots.close()
            self.dead = True
            raise Killed

    @property
    def group(self) -> Any:
        return self.sim.node(1).group(self.name) if self.name else self.sim.node(1)

    async def write(self, *values: bytes, keyed: bool = False) -> Any:
        calls = [Typed.add(each) if self.kind is Typed else each for each in values]
        with contextlib.suppress(paxos.PaxosError):
            if keyed:
                return await asyncio.gather(*[self.group.execute(each, key=repr(each), timeout=1) for each in calls])
            return await self.group.execute_many(calls, timeout=1)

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


@pytest.mark.parametrize(("name", "beside", "keyed"), [("", 2, False), *proofs(("a", 0, False), ("a", 2, True))])
@pytest.mark.parametrize("kind", [Plain, Typed, *proofs(Apart, Stored)])
def test_after_two_deaths_the_call_can_be_skipped(kind: Any, name: str, beside: int, keyed: bool) -> None:
    async def story(node: Lone) -> None:
        node.deadly = [b"bad"] * 3
        await node.write(*[b"a", b"b"][:beside], b"bad", *[b"c", b"d"][:beside], keyed=keyed)
        assert await node.restart()
        alarm = await node.restart()
        assert alarm
        assert node.deadly == [b"bad"]
        assert keyed or (alarm.index or 0) >= beside
        await node.group.admin.skip(alarm.instance, alarm.index, alarm.checksum)
        assert not await node.restart()
        if keyed:  # the dead node may not have proposed these calls
            await node.write(b"c", b"d", keyed=True)
        assert await node.write(b"last") == [2 + 2 * beside]

    Lone(kind, name).play(story)


@pytest.mark.parametrize("kind", [Plain, *proofs(Typed)])
def test_two_deadly_neighbours_are_held_in_turn_and_a_retry_costs_one_death(kind: Any) -> None:
    async def story(node: Lone) -> None:
        node.deadly = [b"x"] * 3 + [b"y"] * 2
        await node.write(b"a", b"b", b"x", b"y", b"c")
        for left, retry in (3, True), (2, False), (0, False):
            alarm = await node.restart()
            assert alarm
            assert len(node.deadly) == left
            await node.group.admin.skip(alarm.instance, alarm.index, alarm.checksum, retry=retry)
            await node.sim.sleep(1)
        assert await node.write(b"last") == [5]
        assert [each.args[0] for each in meet.call_args_list[-4:]] == [b"a", b"b", b"c", b"last"]

    Lone(kind).play(story)


def test_a_call_that_has_succeeded_runs_once_more_without_an_operator() -> None:
    async def story(node: Lone) -> None:
        await node.write(b"a")
        await node.sim.sleep(15)  # until the log has its checksum
        node.deadly = [b"a"] * 2
        await node.restart()
        assert await node.write(b"last") == [3]

    Lone(Plain).play(story)


def test_the_end_of_a_call_clears_its_count() -> None:
    async def story(node: Lone) -> None:
        await node.write(b"a", b"b", b"c")
        for node.deadly in [b"b", b"c", b"b"], [b"b"], [b"b"]:
            assert not await node.restart()
            assert not node.deadly
        assert not node.sim.cluster.replicas[0].runtime.first.applier.machines.skips.values()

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
        groups = [MagicMock(running=RunningCall(), results=Mock(tail_end=0)) for _ in range(2)]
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
        for error in Killed, Killed, DiedTwice:
            with pytest.raises(error):
                live()
        assert {id_: each.twice for id_, each in Deaths(folder.files()).suspects.items()} == {0: True, 1: False}


# -- calls without a value


class Timed(Typed):
    def wake_at(self) -> float | None:
        return 0.0 if self.count == 1 else None

    def wake(self) -> None:
        meet(b"bad")  # paxos: allow


@follows(Timed)
class Retimed(Timed):
    @override
    def wake(self) -> None:
        self.count = 10


@follows(Typed)
class Greedy(Typed):
    rows: paxos.Table[int, int]


@follows(Typed, Greedy)
class Modest(Greedy):
    @paxos.command
    def add(self, value: bytes) -> int:
        self.count += 10
        return self.count


@pytest.fixture
def deadly_switch(monkeypatch: pytest.MonkeyPatch) -> None:
    """The switch to ``Greedy`` kills the node, as an index would that does not fit into the memory."""

    def prepare(machine: paxos.StateMachine, kind: type, *rest: Any) -> Callable[[], None]:
        if kind is Greedy:
            meet(b"bad")
        return prepare_state(machine, kind, *rest)

    monkeypatch.setattr("paxos.group.system.deploy.code_in_force.prepare_state", prepare)


class Real:
    """A real node. A death leaves the file of running calls as it was in the call."""

    def __init__(self, path: Path, name: str) -> None:
        self.path, self.name, self.cluster, self.alarms = path, name, book(1), list[paxos.Alarm]()
        self.left: bytes | None = None
        meet.side_effect = self._meet

    def _meet(self, value: bytes) -> None:
        if value == b"bad":
            self.left = self.left or (self.path / "running-calls").read_bytes()
            raise Killed

    @contextlib.contextmanager
    def open(self, kind: Any, **options: Any) -> Iterator[Any]:
        self.left, self.alarms = None, []
        options |= {"kinds": {"a": kind}} if self.name else {"state_machine": kind}
        with paxos.SyncNode.open(
            self.path, node_id=1, cluster=self.cluster, on_alarm=self.alarms.append, **options
        ) as node:
            self.node = node
            yield node.create_group("a", kind="a", timeout=DEADLINE) if self.name else node
        if self.left:
            (self.path / "running-calls").write_bytes(self.left)

    def dies(self) -> None:
        wait_until(lambda: self.left, "the call runs")

    def stops(self) -> None:
        wait_until(lambda: any("accept-code" in each.text for each in self.alarms), "the group stops")
        assert not self.left


@pytest.mark.proof
@pytest.mark.parametrize("name", ["", "a"])
@pytest.mark.parametrize(("old", "bad", "good"), [(Timed, Timed, Retimed), (Typed, Greedy, Modest)])
@pytest.mark.usefixtures("deadly_switch")
def test_accept_code_replaces_a_timer_or_a_switch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, old: Any, bad: Any, good: Any
) -> None:
    monkeypatch.setattr(Trials, "run", AsyncMock(return_value=(0, [])))
    real = Real(tmp_path, name)
    with monkeypatch.context() as patch:  # a dead process notes no failure
        patch.setattr("paxos.node.cluster.deploy.schema_guard.SchemaChecks.note_stop", Mock())
        with real.open(old) as group:
            group.execute(old.add(b""), timeout=DEADLINE)
            if old is bad:
                real.dies()
        for _ in range(2 - (old is bad)):
            with real.open(bad, auto_upgrade=True):
                real.dies()
    for _ in range(2):
        with real.open(bad):
            real.stops()
    assert "acknowledged writes stay" in printed(0, "admin", "accept-code", tmp_path)
    with real.open(good) as group:
        assert group.execute(good.add(b""), timeout=DEADLINE) == 11


@pytest.mark.proof
@pytest.mark.usefixtures("deadly_switch")
def test_a_trial_is_refused_after_two_deaths_until_the_code_is_corrected(tmp_path: Path) -> None:
    real = Real(tmp_path, "")
    with real.open(Typed) as node:
        node.execute(Typed.add(b""), timeout=DEADLINE)
    for text in "Killed", "Killed", "has ended twice in a switch":
        with real.open(Greedy, auto_upgrade=False) as node, pytest.raises(paxos.VersionRefused, match=text):
            node.admin.upgrade(timeout=DEADLINE)
    with real.open(Modest) as node:
        node.admin.upgrade(timeout=DEADLINE)
        assert node.execute(Modest.add(b""), timeout=DEADLINE) == 11


class Joining(paxos.StateMachine):
    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        meet(b"".join(values))
        return values


@pytest.mark.proof
def test_accept_code_lets_a_state_machine_of_bytes_try_once_more(tmp_path: Path) -> None:
    real = Real(tmp_path, "")
    with real.open(Joining) as node, pytest.raises(paxos.PaxosError):
        node.propose_many([b"b", b"ad"], timeout=DEADLINE)
    for _ in range(2):
        for step in real.dies, real.stops:
            with real.open(Joining):
                step()
        assert "tries again" in printed(0, "admin", "accept-code", tmp_path)
