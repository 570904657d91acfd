"""A bad call or timer of a typed class fails alone, also while nodes are down (rule 64)."""

import asyncio
import builtins
import contextlib
import gc
import itertools
import traceback
import weakref
from collections.abc import Awaitable, Callable
from typing import Any, override
from unittest.mock import Mock

import pytest

import paxos
from failing import Bug, Failing
from paxos.group.system.agreed import AgreedByWriteSets
from paxos.group.system.records import WriteSet
from paxos.recipes import Dict
from paxos.testing import SimCluster, Violation

pytestmark = pytest.mark.slow

lacking = Mock(return_value="")


class SoldOut(Exception):
    pass


class Bank(paxos.Replicated):
    """A transfer raises the exception that ``lacking()`` names. It stands for a property of the hosts."""

    emits = int
    ada: int = 100
    bob: int = 0
    note: str = ""

    @paxos.command
    def transfer(self, amount: int) -> int:
        self.ada -= amount
        self.emit("moved", amount)
        if lacking():
            raise getattr(builtins, lacking())("zone")
        self.bob += amount
        return self.bob

    @paxos.command(raises=Exception)
    def broad(self) -> int:
        return self.transfer(1)

    @paxos.command(raises=OSError)
    def named(self) -> int:
        return self.transfer(1)

    @paxos.command(raises=SoldOut)
    def take(self, name: str) -> None:
        raise SoldOut(name)

    @paxos.command
    def order(self, name: str) -> None:
        self.take(name)

    @paxos.command
    def gift(self) -> int:
        self.bob += 1
        self.emit("moved", 1)
        return self.bob

    @paxos.command
    def write(self, note: str, size: int) -> str:
        before, self.note = self.note, note.ljust(size)
        return before

    @paxos.query
    def view(self) -> tuple[int, int]:
        return self.ada, self.bob


class Banks(Failing):
    def __init__(
        self, lacks: str = "", nodes: int = 3, code: Any = Bank, name: str = "", first: int = 0, **options: Any
    ) -> None:
        self.ids, self.name, lacking.return_value = range(1, nodes + 1), name, lacks
        super().__init__(code, nodes=nodes, first=first or nodes, **options)

    def play(self, story: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            if self.name:
                await self.node(1).create_group(self.name, kind="shop")
            await self.sleep(5)  # a named group falls asleep
            await story()

        with self:
            self.run(main(), limit=300)
        assert not self.alarmed("bug")

    def __getitem__(self, node: int) -> Any:
        return self.at(node, self.name)

    def alarmed(self, kind: str) -> dict[int, paxos.Alarm]:
        return {alarm.node_id: alarm for alarm in self.alarms if alarm.kind == kind}

    async def stopped(self) -> list[int]:
        await self.sleep(15)
        return [each.id for each in self.cluster.replicas if each.up and self.failed(each.id, self.name)]

    async def views(self, *nodes: int) -> set[tuple[int, int]]:
        return {await self[node].read(Bank.view(), timeout=20) for node in nodes or self.ids}


KINDS = pytest.mark.parametrize(
    "options", [{}, {"name": "shop"}, {"check_results": False}], ids=lambda each: "".join(each)
)


@KINDS
@pytest.mark.parametrize("nodes", [1, 3])
def test_the_call_fails_and_the_group_goes_on(options: dict[str, Any], nodes: int) -> None:
    sim = Banks("KeyError", nodes, **options)

    async def story() -> None:
        client = await sim.connect()
        for handle in [*map(sim.__getitem__, sim.ids), client.group(sim.name) if sim.name else client]:
            begun = sim.now
            with pytest.raises(paxos.CommandFailed, match=r"Bank\.transfer has raised KeyError: 'zone'") as failed:
                await handle.execute(Bank.transfer(30), key="once")
            assert repr(failed.value.__cause__) == "KeyError('zone')"
            assert sim.now - begun < 0.2
        await sim[1].admin.checkpoint()
        calls = [sim[1].propose(Bank.gift()), sim[1].execute(Bank.transfer(5)), sim[1].execute(Bank.gift())]
        first, second, third = await asyncio.gather(*calls, return_exceptions=True)
        assert ({first, third}, type(second)) == ({1, 2}, paxos.CommandFailed)
        assert await sim.stopped() == []
        await sim.restart(*sim.ids)
        assert await sim.views() == {(100, 2)}
        assert [alarm.kind for alarm in sim.alarms] == ["command-failed"]
        alarm = sim.alarms[0]
        assert f"KeyError at instance {alarm.instance}. The nodes go on." in alarm.text
        assert "in transfer" in "".join(traceback.format_exception(alarm.error))

    sim.play(story)


def test_a_failed_call_leaves_no_cycle_and_no_slow_path() -> None:
    sim = Banks("KeyError")

    async def story() -> None:
        for _ in range(2):  # the first call of a node takes another path
            try:
                await sim[1].execute(Bank.transfer(1))
            except paxos.CommandFailed as error:
                failed = weakref.ref(error)
        await sim.sleep(1)
        assert failed() is None
        assert all(each.groups.first.applier.fast_path for each in sim.cluster.replicas)

    gc.disable()
    try:
        sim.play(story)
    finally:
        gc.enable()


def test_the_error_of_a_nested_command_fails_the_call_and_is_kept_however_large() -> None:
    sim = Banks("")

    async def story() -> None:
        for _ in range(2):
            with pytest.raises(paxos.CommandFailed) as failed:
                await sim[1].execute(Bank.order("é" * 5000), key="once")
            assert type(failed.value.__cause__) is SoldOut

    sim.play(story)


@KINDS
def test_a_stream_of_failing_calls_starves_nothing(options: dict[str, Any]) -> None:
    sim = Banks("KeyError", **options)

    async def story() -> None:
        calls = []

        async def stream() -> None:
            for node in itertools.cycle(sim.ids):
                calls.append(asyncio.ensure_future(sim[node].execute(Bank.transfer(1))))
                await sim.sleep(0.0005)

        streaming = asyncio.create_task(stream())
        await sim.sleep(0.02)
        async with asyncio.timeout(0.5):
            await asyncio.gather(sim.views(), *[sim[node].admin.checkpoint() for node in sim.ids])
        streaming.cancel()
        assert {*map(type, await asyncio.gather(*calls, return_exceptions=True))} == {paxos.CommandFailed}
        assert len(sim.alarms) == 1
        await sim.restart(1, 2, 3)
        assert await sim.views() == {(100, 0)}

    sim.play(story)


@pytest.mark.parametrize(
    ("lacks", "call", "error"),
    [
        ("SystemError", Bank.transfer(1), paxos.CommandFailed),
        ("GeneratorExit", Bank.transfer(1), paxos.CommandFailed),
        ("RecursionError", Bank.transfer(1), paxos.CommandFailed),
        ("PermissionError", Bank.transfer(1), paxos.CommandFailed),
        ("MemoryError", Bank.transfer(1), paxos.CommandFailed),
        ("KeyError", Bank.broad(), KeyError),
        ("PermissionError", Bank.named(), PermissionError),
    ],
)
def test_no_exception_stops_a_group_while_a_node_is_down(lacks: str, call: Any, error: type[Exception]) -> None:
    sim = Banks(lacks)

    async def story() -> None:
        await sim.crash(3)
        with pytest.raises(error):
            await sim[1].execute(call, timeout=20)
        assert await sim[2].execute(Bank.gift()) == 1
        await sim.start(3)
        assert await sim.views() == {(100, 1)}
        assert [alarm.kind for alarm in sim.alarms] == ["command-failed"] * (error is paxos.CommandFailed)

    sim.play(story)


@KINDS
@pytest.mark.parametrize(("before", "after"), [("OSError", ""), ("", "OSError")])
def test_an_outcome_stays_when_the_hosts_change(options: dict[str, Any], before: str, after: str) -> None:
    sim = Banks(before, first=2, **options)

    async def transfer(node: int) -> None:
        with pytest.raises(paxos.CommandFailed) if before else contextlib.nullcontext():
            assert await sim[node].execute(Bank.transfer(30), key="once", timeout=20) == 30

    async def story() -> None:
        await transfer(1)
        await sim.sleep(1)
        sim.alarms.clear()
        lacking.return_value = after
        await sim.restart(1, 2)
        await sim.node(1).admin.add(3, "node3:7000", timeout=30)
        assert await sim.stopped() == []
        await transfer(3)
        assert await sim.views() == {(100, 0) if before else (70, 30)}
        assert not sim.alarmed("command-failed")

    sim.play(story)


def test_a_failed_call_publishes_no_event() -> None:
    sim = Banks("KeyError")

    async def story() -> None:
        event = asyncio.ensure_future(anext(sim[2].events("", timeout=60)))
        await sim.sleep(1)
        with pytest.raises(paxos.CommandFailed):
            await sim[1].execute(Bank.transfer(30))
        await sim[1].execute(Bank.gift())
        assert (await event).value == 1

    sim.play(story)


@KINDS
@pytest.mark.parametrize("size", [1, 200_000], ids=["small", "in parts"])
def test_a_skipped_write_set_is_void(options: dict[str, Any], size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    sim, take = Banks(**options), AgreedByWriteSets.take_write_set

    def take_and_fail(agreed: AgreedByWriteSets, write_set: WriteSet) -> None:
        take(agreed, write_set)  # the rows have changed by now
        if b"poison" in b"".join(write_set.changes.values()):
            raise Bug

    async def story() -> None:
        await sim[1].execute(Bank.gift())
        first = asyncio.ensure_future(sim[1].execute(Bank.write("poison", size), key="a"))
        await sim.sleep(0.0002)
        ends = await asyncio.gather(first, sim[1].execute(Bank.gift(), key="b"), return_exceptions=True)
        assert all(isinstance(each, paxos.PaxosError) for each in ends)
        assert await sim.stopped() == [1, 2, 3]
        alarm = sim.alarmed("apply-failed")[2]
        await sim[2].admin.skip(alarm.instance, alarm.index, alarm.checksum)
        await sim.until(lambda: len(sim.alarmed("restart-needed")) == 3)
        await sim.restart(1, 2, 3)
        assert (await sim.stopped(), await sim.views()) == ([], {(100, 1)})
        assert await sim[3].execute(Bank.gift(), key="b") == 2
        assert await sim[3].execute(Bank.write("", 0), key="a") == ""
        await sim[1].admin.checkpoint()
        await sim.restart(1, 2, 3)
        assert (await sim.stopped(), await sim.views()) == ([], {(100, 2)})

    monkeypatch.setattr(AgreedByWriteSets, "take_write_set", take_and_fail)
    sim.play(story)


WOKEN: set[float] = set()  # the times of all nodes; a `wake` that raises leaves nothing in the state


class Sleeper(Dict[int]):
    bug: str = ""

    @paxos.command
    def plant(self, bug: str) -> None:
        self.bug = bug

    @override
    def wake_at(self) -> float | None:
        return {"": None, "wake": 0, "slow": 0}[self.bug]

    @override
    def wake(self) -> None:
        WOKEN.add(self.paxos.steady)
        raise TimeoutError if self.bug == "slow" else KeyError


@pytest.mark.parametrize("bug", ["wake", "wake_at"])
def test_a_timer_that_raises_pauses_and_those_of_recipes_go_on(bug: str) -> None:
    sim = Banks(code=Sleeper)
    WOKEN.clear()

    async def story() -> None:
        await sim[1].execute(Sleeper.plant(bug))
        await sim.sleep(8)
        follower = next(node for node in sim.ids if sim[node] is not sim.leader)
        await sim[follower].admin.checkpoint()
        await sim.restart(follower)
        await Sleeper.on(sim[1]).set("key", 1, ttl=1)
        assert Dict.wake_at(sim.machine(1)) is not None
        await sim.sleep(1.5)
        assert Dict.wake_at(sim.machine(1)) is None
        assert await sim.stopped() == []
        pauses = [round(after - before) for before, after in itertools.pairwise(sorted(WOKEN))]
        assert pauses == ([1, 2, 4, 8] if bug == "wake" else [])
        assert f"Sleeper.{bug} has raised KeyError" in sim.alarms[0].text
        assert (await sim[1].status()).chosen < 40

    sim.play(story)


def test_the_pause_after_the_time_limit_leaves_time_for_commands() -> None:
    sim = Banks(code=Sleeper)
    WOKEN.clear()

    async def story() -> None:
        await sim[1].execute(Sleeper.plant("slow"))
        await sim.sleep(100)
        assert [round(after - before) for before, after in itertools.pairwise(sorted(WOKEN))] == [30, 60]

    sim.play(story)


class Corrected(Bank):
    @paxos.command
    def order(self, name: str) -> None:
        self.bob += 1


def test_a_correction_begins_with_the_restarts() -> None:
    sim = Banks()

    async def story() -> None:
        with pytest.raises(paxos.CommandFailed):
            await sim[1].execute(Bank.order("tea"), timeout=20)
        for node in sim.ids:
            await sim.deploy(node, Corrected)
        await sim[1].execute(Corrected.order("tea"))
        await sim.restart(1, 2, 3)
        assert await sim.views() == {(100, 1)}

    sim.play(story)


def test_a_simulated_test_still_shows_the_bug() -> None:
    async def story() -> None:
        await asyncio.gather(sim.execute(Bank.order("tea")), return_exceptions=True)

    with SimCluster(Bank) as sim, pytest.raises(Violation, match=r"raised: SoldOut\('tea'\)"):
        sim.run(story())
