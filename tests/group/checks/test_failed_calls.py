"""An undeclared exception fails its call, after the nodes have agreed on it (rule 64)."""

from __future__ import annotations

import asyncio
import builtins
import gc
import itertools
import os
import traceback
import weakref
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from typing_extensions import override

import paxos
from failing import Failing
from hosts import host_of, set_host
from marks import proofs
from mirror_machines import Prices
from nodes import Cluster
from paxos.group.checkpoints import maker
from paxos.group.checks.failed_call_vote import Verdicts
from paxos.group.system.failed_calls import as_verdict, comparisons_in
from paxos.group.system.records import NO_STATE, SYSTEM_ID, Failure, Verdict
from paxos.machine.deploy.frozen import EARLIER_CLASSES
from paxos.offline.recovery import new_cluster
from paxos.recipes import Dict
from paxos.testing import SimCluster, Violation


class SoldOut(Exception):
    pass


class Bank(paxos.Replicated):
    """``lacks`` stands for a difference between the hosts. It names the exception that a transfer raises."""

    emits = int
    ada: int = 100
    bob: int = 0

    def __init__(self, lacks: str = "") -> None:
        set_host(self, lacks)

    @paxos.command
    def transfer(self, amount: int) -> int:
        self.ada -= amount
        self.emit("moved", amount)
        if host_of(self):
            raise getattr(builtins, host_of(self))("zone")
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
        return self.bob

    @paxos.query
    def view(self) -> tuple[int, int]:
        return self.ada, self.bob


class ThreadBank(Bank):
    own_thread = True


class Banks(Failing):
    """Each node ``lacks`` something. The simulator does not compare their results."""

    def __init__(self, *lacks: str, code: Any = Bank, name: str = "", first: int = 0, **options: Any) -> None:
        self.lacks, self.code, self.name = dict(enumerate(lacks, 1)), code, name
        super().__init__(code, nodes=len(lacks), first=first or len(lacks), **options)
        self.cluster.compare = lambda *anything: None  # type: ignore[method-assign]
        self.cluster.may_raise = KeyError, ValueError, OSError, MemoryError, SystemError, GeneratorExit, paxos.Diverged

    def _below(self, nodes: int, options: Any) -> Any:
        for node in self.lacks:
            self._factories[node] = self._kinds[node]["shop"] = partial(lambda at: self.code(self.lacks[at]), node)
        return super()._below(nodes, options)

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
        return {await self[node].read(Bank.view(), timeout=20) for node in nodes or self.lacks}

    def deafen(self, *nodes: int, deaf: bool = True) -> None:
        """These nodes vote and apply, but hear no question about a failed call, and no answer."""
        for node in nodes:
            for group in self.cluster.replicas[node - 1].groups.running.values():
                handlers: Any = group.peers._handlers
                for kind in paxos.group.tasks.messages.AskFailures, paxos.group.tasks.messages.Failures:
                    old, new = (kind, kind.__name__) if deaf else (kind.__name__, kind)
                    handlers[new] = handlers.pop(old)


ALL = ("KeyError",) * 3
KINDS = pytest.mark.parametrize(
    "options", [{}, {"name": "shop"}, {"code": ThreadBank}, {"check_results": False}], ids=lambda each: "".join(each)
)


@KINDS
@pytest.mark.parametrize("nodes", [1, 3])
def test_the_call_fails_and_the_group_goes_on(options: dict[str, Any], nodes: int) -> None:
    sim = Banks(*ALL[:nodes], **options)

    async def story() -> None:
        client = await sim.connect()
        for handle in [*map(sim.__getitem__, sim.lacks), client.group(sim.name) if sim.name else client]:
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
        await sim.restart(*sim.lacks)
        assert await sim.views() == {(100, 2)}
        assert [alarm.kind for alarm in sim.alarms] == ["command-failed"] * nodes
        alarm = sim.alarms[0]
        assert f"KeyError at instance {alarm.instance}. The nodes go on." in alarm.text
        assert "in transfer" in "".join(traceback.format_exception(alarm.error))

    sim.play(story)


@KINDS
def test_a_node_with_a_new_disk_reports_only_new_failures(options: dict[str, Any]) -> None:
    sim = Banks(*ALL, **options)

    async def fail() -> None:
        with pytest.raises(paxos.CommandFailed):
            await sim[1].execute(Bank.transfer(1))
        assert await sim.stopped() == []

    def reports() -> int:
        return sum((alarm.node_id, alarm.kind) == (2, "command-failed") for alarm in sim.alarms)

    async def story() -> None:
        await fail()
        await sim.wipe(2)
        await sim.start(2)
        assert (await sim.stopped(), await sim.views(), reports()) == ([], {(100, 0)}, 1)
        await fail()
        assert reports() == 2

    sim.play(story)


@pytest.mark.parametrize("name", ["", "shop"])
@pytest.mark.parametrize("way", ["voter", "promoted", "wiped"])  # the last two begin as observers
def test_a_new_member_reports_only_new_failures(way: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.group.checks.failed_call_vote.QUIET_NS", 5 * 10**9)
    sim = Banks(*ALL, first=2, name=name)

    async def reporters() -> list[int]:
        await sim.sleep(10)  # an alarm for an old failure must not silence the new one
        with pytest.raises(paxos.CommandFailed):
            await sim[1].execute(Bank.transfer(1))
        await sim.sleep(15)
        found = sorted(alarm.node_id for alarm in sim.alarms if alarm.kind == "command-failed")
        sim.alarms.clear()
        return found

    async def story() -> None:
        assert await reporters() == [1, 2]
        await sim.node(1).admin.add(3, "node3:7000", observer=way != "voter")
        assert await reporters() == [1, 2, 3]
        if way == "promoted":
            await sim.node(1).admin.promote(3)
        elif way == "wiped":
            await sim.wipe(3)
            await sim.start(3)
        assert await reporters() == [1, 2, 3]

    sim.play(story)


def test_a_failed_call_leaves_no_cycle_and_no_slow_path() -> None:
    sim = Banks(*ALL)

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


def test_frequent_verdicts_do_not_each_take_a_digest() -> None:
    verdicts: Any = Verdicts(*[MagicMock() for _ in range(9)])
    verdicts._results.configure_mock(cost=1, scope=lambda: 7)
    for now, scope in (100, 7), (139, NO_STATE), (140, 7), (141, NO_STATE):
        verdicts._engine.now.return_value = now
        assert verdicts._due_scope() == scope


def test_the_error_of_a_nested_command_fails_the_call_and_is_kept_however_large() -> None:
    sim = Banks("")

    async def story() -> None:
        for _ in range(2):
            with pytest.raises(paxos.CommandFailed) as failed:
                await sim[1].execute(Bank.order("é" * 5000), key="once")
            assert type(failed.value.__cause__) is SoldOut

    sim.play(story)


@KINDS
@pytest.mark.parametrize("taker", [1, *proofs(3)])
def test_a_node_that_raises_alone_stops_alone(options: dict[str, Any], taker: int) -> None:
    sim = Banks("", "", "KeyError", **options)

    async def story() -> None:
        (outcome,) = await asyncio.gather(sim[taker].execute(Bank.transfer(30)), return_exceptions=True)
        assert outcome == 30 if taker == 1 else isinstance(outcome, paxos.OutcomeUnknown)
        assert await sim.stopped() == [3]
        assert "Bank.transfer has raised KeyError" in sim.alarmed("apply-failed")[3].text
        await sim[1].admin.checkpoint()
        assert await sim.stopped() == []
        assert await sim.views() == {(70, 30)}

    sim.play(story)


@pytest.mark.parametrize("odd", [1, 2, 3])  # one of them leads
@pytest.mark.parametrize(
    ("lacks", "kind"), [("", "diverged"), ("ValueError", "apply-failed"), ("KeyError", "apply-failed")]
)
def test_a_node_that_differs_from_the_verdict_stops_alone(odd: int, lacks: str, kind: str) -> None:
    sim = Banks(*[lacks if node == odd else "KeyError" for node in (1, 2, 3)], check_results=lacks == "KeyError")

    async def story() -> None:
        if lacks == "KeyError":  # the same exception, but in another state
            sim.machine(odd).bob = 1
        with pytest.raises(paxos.CommandFailed):
            await sim[odd % 3 + 1].execute(Bank.transfer(30))
        assert await sim.stopped() == [odd]
        assert "Bank.transfer has raised" in sim.alarmed(kind)[odd].text
        assert await sim.views(*{1, 2, 3} - {odd}) == {(100, 0)}

    sim.play(story)


@pytest.mark.parametrize("way", ["checkpoint", "cause"])
def test_a_new_node_without_the_cause_of_an_old_failure_can_join(way: str) -> None:
    sim = Banks("KeyError", "", first=1)

    async def story() -> None:
        with pytest.raises(paxos.CommandFailed):
            await sim[1].execute(Bank.transfer(30))
        await sim[1].admin.add(2, "node2:7000")
        assert await sim.stopped() == [2]
        if way == "checkpoint":
            await sim[1].admin.checkpoint()
            assert await sim.stopped() == []
        else:
            sim.lacks[2] = "KeyError"
        await sim.restart(2)
        assert await sim.views() == {(100, 0)}

    sim.play(story)


@pytest.mark.parametrize("checkpoint", [False, True])
def test_an_overruled_node_keeps_no_wrong_checksum_and_offers_no_wrong_checkpoint(checkpoint: bool) -> None:
    sim = Banks(*ALL[:2], "")

    async def story() -> None:
        sim.deafen(3)
        assert await sim[3].execute(Bank.transfer(30)) == 30
        if checkpoint:
            await sim[3].admin.checkpoint()
        assert await sim.stopped() == [3]
        assert sim[3]._runtime.first.state.differs == checkpoint
        sim.lacks[3] = "KeyError"
        await sim.restart(3)
        assert await sim.stopped() == [3] * checkpoint

    sim.play(story)


def test_an_overruled_node_offers_no_checkpoint_that_ends_after_the_verdict() -> None:
    sim = Banks(*ALL[:2], "")

    async def story() -> None:
        group = sim[3]._runtime.first
        group.checkpoints._maker.slow_down(10**10)
        sim.deafen(3)
        assert await sim[3].execute(Bank.transfer(30)) == 30
        await sim[3].admin.checkpoint()
        assert group.checkpoints.newest
        assert group.state.cause.compared
        assert await sim.views(1, 2) == {(100, 0)}

    sim.play(story)


@pytest.mark.parametrize("way", ["repair", "skip", "skip a key", "observer"])
def test_an_acknowledged_call_stops_the_majority_that_has_raised(way: str) -> None:
    sim = Banks(*ALL, "", first=3) if way == "observer" else Banks(*ALL[:2], "")
    *others, taker = sim.lacks

    async def story() -> None:
        if way == "observer":
            await sim[1].admin.add(4, "node4:7000", observer=True)
        assert await sim[taker].execute(Bank.gift(), timeout=30) == 1
        sim.deafen(taker)
        if way == "skip a key":
            assert await sim[taker].execute(Bank.transfer(30), key="k") == 31
        else:
            assert await sim[taker].execute_many([Bank.gift(), Bank.transfer(29)]) == [2, 31]
        await sim.sleep(2)
        sim.deafen(taker, deaf=False)
        assert await sim.stopped() == others
        await sim.crash(taker)
        await sim.restart(*others)
        assert await sim.stopped() == others, "the verdict is final, although the taker is silent now"
        if way.startswith("skip"):
            first = next(alarm for alarm in sim.alarms if alarm.node_id == 1)
            await sim[1].admin.remove(taker)  # rule 33
            await sim[1].admin.skip(first.instance, first.index, first.checksum)
            await sim.sleep(1)
        else:
            sim.lacks = dict.fromkeys(sim.lacks, "")
        await sim.restart(*others)
        assert await sim.views(*others) == {{"skip": (100, 2), "skip a key": (100, 1)}.get(way, (71, 31))}

    sim.play(story)


def test_only_the_first_verdict_on_an_instance_counts() -> None:
    assert [as_verdict(Verdict(5, 9), judged) for judged in (5, 6)] == [Verdict(5, 9), None]


def test_a_recovery_drops_a_verdict_that_may_be_about_other_values() -> None:
    data = Verdict(5, 9, [Failure(5, 1, "Bank.transfer")]).encode()
    value: Any = SimpleNamespace(overwritten=lambda change: change(SYSTEM_ID, data))
    kept: Any = new_cluster._unchecked(value)
    assert len(kept) == len(data)
    assert [as_verdict(each, 0) for each in comparisons_in([(SYSTEM_ID, [kept])])] == [None]


@KINDS
def test_a_stream_of_failing_calls_starves_nothing(options: dict[str, Any]) -> None:
    sim = Banks(*ALL, **options)

    async def story() -> None:
        calls = []

        async def stream() -> None:
            for node in itertools.cycle(sim.lacks):
                calls.append(asyncio.ensure_future(sim[node].execute(Bank.transfer(1))))
                await sim.sleep(0.005 if sim.code.own_thread else 0.0005)  # a simulated thread is slow

        streaming = asyncio.create_task(stream())
        await sim.sleep(0.02)
        async with asyncio.timeout(0.5):
            await asyncio.gather(sim.views(), *[sim[node].admin.checkpoint() for node in sim.lacks])
        streaming.cancel()
        assert {*map(type, await asyncio.gather(*calls, return_exceptions=True))} == {paxos.CommandFailed}
        assert len(sim.alarms) == 3
        await sim.restart(1, 2, 3)
        assert await sim.views() == {(100, 0)}

    sim.play(story)


@pytest.mark.parametrize(
    ("lacks", "call", "error"),
    [
        ("SystemError", Bank.transfer(1), paxos.OutcomeUnknown),
        ("GeneratorExit", Bank.transfer(1), paxos.OutcomeUnknown),
        ("SystemError", Bank.broad(), paxos.OutcomeUnknown),
        ("MemoryError", Bank.broad(), paxos.CommandFailed),
        ("KeyError", Bank.broad(), KeyError),
        ("PermissionError", Bank.named(), PermissionError),
    ],
)
def test_some_exceptions_stop_the_node(lacks: str, call: Any, error: type[Exception]) -> None:
    sim = Banks(lacks)

    async def story() -> None:
        with pytest.raises(error):
            await sim[1].execute(call)
        await sim.sleep(1)
        kinds = {paxos.OutcomeUnknown: ["apply-failed"], paxos.CommandFailed: ["command-failed"]}
        assert [alarm.kind for alarm in sim.alarms] == kinds.get(error, [])

    sim.play(story)


WOKEN: set[float] = set()  # the times of all nodes; a `wake` that raises leaves nothing in the state


class Sleeper(Dict[int]):
    bug: str = ""

    def __init__(self, lacks: str = "") -> None:
        pass

    @paxos.command
    def plant(self, bug: str) -> None:
        self.bug = bug

    @override
    def wake_at(self) -> float | None:
        return {"": None, "wake": 0}[self.bug]

    @override
    def wake(self) -> None:
        WOKEN.add(self.paxos.steady)  # paxos: allow
        raise KeyError


@pytest.mark.parametrize("bug", ["wake", "wake_at"])
def test_a_timer_that_raises_pauses_and_those_of_recipes_go_on(bug: str) -> None:
    sim = Banks("", "", "", code=Sleeper)
    WOKEN.clear()

    async def story() -> None:
        await sim[1].execute(Sleeper.plant(bug))
        await sim.sleep(8)
        follower = next(node for node in sim.lacks if sim[node] is not sim.leader)
        await sim[follower].admin.checkpoint()
        await sim.restart(follower)
        await Sleeper.on(sim[1]).set("key", 1, ttl=1)
        assert Dict.wake_at(sim.machine(1)) is not None
        await sim.sleep(1.5)
        assert Dict.wake_at(sim.machine(1)) is None
        assert await sim.stopped() == []
        pauses = [round(after - before) for before, after in itertools.pairwise(sorted(WOKEN))]
        assert pauses == ([1, 2, 4, 8] if bug == "wake" else [])
        assert f"Sleeper.{bug} has raised KeyError" in sim.alarmed("command-failed")[1].text
        assert (await sim[1].status()).chosen < 40

    sim.play(story)


@pytest.mark.parametrize(
    ("without", "kind"),
    [(("mirror",), "mirror-differs"), (("node", "mirror"), "command-failed")],
    ids=["alone", "both"],
)
def test_a_mirror_must_have_the_failed_calls_of_its_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, without: tuple[str, ...], kind: str
) -> None:
    monkeypatch.setattr(maker, "SMALL_IN_MEMORY_BYTES", 0)
    alarms: list[paxos.Alarm] = []

    async def main() -> None:
        code = partial(Prices, os.getpid(), without)
        async with Cluster(tmp_path, code, 1, on_alarm=alarms.append, check_results=False) as c:
            await asyncio.gather(c.nodes[1].execute(Prices.sell()), return_exceptions=True)
            await c.nodes[1].admin.checkpoint()

    asyncio.run(main())
    assert [alarm.kind for alarm in alarms] == [kind]


class Corrected(Bank):
    @paxos.command
    def order(self, name: str) -> None:
        self.bob += 1


def test_a_correction_begins_with_its_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(EARLIER_CLASSES, Corrected, (Bank,))
    sim = Banks("", "", "")

    async def story() -> None:
        for node in sim.lacks:
            await sim.deploy(node, Corrected)
            with pytest.raises(paxos.CommandFailed):
                await sim[node].execute(Corrected.order("tea"), timeout=20)
        await sim[1].admin.upgrade()
        await sim[1].execute(Corrected.order("tea"))
        await sim.restart(1, 2, 3)
        assert await sim.views() == {(100, 1)}

    sim.play(story)


def test_a_simulated_test_still_shows_the_bug() -> None:
    async def story() -> None:
        await asyncio.gather(sim.execute(Bank.order("tea")), return_exceptions=True)

    with SimCluster(Bank) as sim, pytest.raises(Violation, match=r"raised: SoldOut\('tea'\)"):
        sim.run(story())
