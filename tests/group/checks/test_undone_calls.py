"""A call that was undone after an error of the host fails alone, if it has failed on all members (rule 78)."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

import paxos
from failing import Failing
from hosts import host_of, set_host
from paxos.group.checks.skip_vote import PATIENCE_SECONDS


class Shop(paxos.Replicated):
    emits = str
    stock: paxos.Table[str, int]

    def __init__(self, host: Callable[[str], object] = str) -> None:
        set_host(self, host)

    @paxos.command
    def add(self, name: str) -> int:
        self.stock[name] = self.stock.get(name, 0) + 1
        self.emit("added", name)
        host_of(self)(name)
        for _ in range(100 * name.startswith("long")):
            pass
        if name == "bug":
            raise KeyError(name)
        return sum(self.stock.values())

    @paxos.query
    def view(self) -> dict[str, int]:
        return dict(self.stock.items())


class ThreadShop(Shop):
    own_thread = True


class Shops(Failing):
    """A name that begins with "bad" raises OSError on the nodes in ``failing``."""

    def __init__(self, code: Any = Shop, name: str = "", nodes: int = 3, first: int = 0, **options: Any) -> None:
        self.code, self.name, self.failing = code, name, set(range(1, nodes + 1))
        self.runs: Counter[tuple[int, str]] = Counter()
        super().__init__(code, nodes=nodes, first=first or nodes, **options)
        self.cluster.may_raise += (OSError, KeyError)

    def _below(self, nodes: int, options: Any) -> Any:
        for node in self.failing:
            self._factories[node] = self._kinds[node]["shop"] = partial(self.code, partial(self.host, node))
        return super()._below(nodes, options)

    def host(self, node: int, name: str) -> None:
        self.runs[node, name] += 1
        if name.startswith("bad") and node in self.failing:
            raise OSError(f"node {node}")

    def __getitem__(self, node: int) -> Any:
        return self.at(node, self.name)

    def play(self, story: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            if self.name:
                await self.node(1).create_group(self.name, kind="shop")
            await self[1].execute(Shop.add("a"))
            await self.sleep(5)  # a named group falls asleep
            await story()

        with self:
            self.run(main(), limit=900)
        assert not {"bug", "diverged"} & self.kinds_of_alarms()

    def kinds_of_alarms(self) -> set[str]:
        return {alarm.kind for alarm in self.alarms}

    def group(self, node: int) -> Any:
        return self[node]._calls.group

    async def agree(self, *nodes: int, **stock: int) -> None:
        await self.sleep(5)  # the nodes compare their checksums
        for node in nodes:
            await self.until(lambda: not self.failed(node, self.name))  # noqa: B023
            assert await self[node].read(Shop.view(), timeout=20) == stock

    async def stop_at_bad_call(self, *nodes: int) -> tuple[Any, ...]:
        with pytest.raises((paxos.StateMachineFailed, paxos.OutcomeUnknown)):
            await self[nodes[0]].execute(Shop.add("bad"), key="k", timeout=30)
        await self.until(lambda: all(self.failed(node, self.name) for node in nodes))
        alarm = [each for each in self.alarms if each.kind == "apply-failed"][-1]
        assert all(text in alarm.text for text in ("Shop.add has raised OSError", "paxos admin skip", "--retry"))
        return alarm.instance, alarm.index, alarm.checksum


KINDS = pytest.mark.parametrize("options", [{}, {"name": "shop"}, {"code": ThreadShop}], ids="".join)


@KINDS
@pytest.mark.parametrize("way", ["execute", "propose", "key"])
def test_only_the_call_fails_and_no_replay_runs_it(options: dict[str, Any], way: str) -> None:
    sim = Shops(**options)

    def call(name: str) -> Any:
        return sim[2].execute(Shop.add(name), key=name) if way == "key" else getattr(sim[2], way)(Shop.add(name))

    async def story() -> None:
        begun = sim.now
        results = await asyncio.gather(*map(call, ["b", "bug", "bad", "c", "bad2", "d"]), return_exceptions=True)
        assert {results[at] for at in (0, 3, 5)} == {2, 3, 4}
        assert [type(results[at].__cause__) for at in (1, 2, 4)] == [KeyError, OSError, OSError]
        assert sim.now - begun < 1
        await sim.agree(1, 2, 3, a=1, b=1, c=1, d=1)
        assert sim.kinds_of_alarms() == {"command-failed"}
        assert {each.node_id for each in sim.alarms if "OSError" in each.text} == {1, 2, 3}
        sim.failing.clear()
        await sim.restart(1, 2, 3)
        await sim.agree(1, 2, 3, a=1, b=1, c=1, d=1)
        assert [sim.runs[node, "bad"] for node in (1, 2, 3)] == [1, 1, 1]
        if way == "key":
            with pytest.raises(paxos.CommandFailed, match="Nothing was changed"):
                await call("bad")

    sim.play(story)


@KINDS
@pytest.mark.parametrize("restarted", [(1,), (2,), (1, 2, 3)], ids=str)
def test_an_earlier_restart_needs_no_operator(options: dict[str, Any], restarted: tuple[int, ...]) -> None:
    sim = Shops(**options)

    async def story() -> None:
        await sim.restart(*restarted)
        await sim.sleep(10)
        with pytest.raises(paxos.CommandFailed):
            await sim[3].execute(Shop.add("bad"))

    sim.play(story)


def test_a_single_node_decides_alone() -> None:
    sim = Shops(nodes=1)

    async def story() -> None:
        for _ in range(2):
            with pytest.raises(paxos.CommandFailed):
                await sim[1].execute(Shop.add("bad"))
            await sim.restart(1)

    sim.play(story)


@KINDS
def test_a_success_on_one_node_lets_the_others_run_the_call_again(options: dict[str, Any]) -> None:
    class Once(Shops):
        def host(self, node: int, name: str) -> None:
            if not self.runs[node, name] and name != f"bad{node}":
                super().host(node, name)

    sim = Once(**options)

    async def story() -> None:
        assert await sim[1].execute_many([Shop.add(f"bad{node}") for node in (3, 1, 2)]) == [2, 3, 4]
        await sim.agree(1, 2, 3, a=1, bad1=1, bad2=1, bad3=1)
        assert not sim.alarms

    sim.play(story)


def test_a_node_that_fails_again_stops_alone_until_its_restart() -> None:
    sim = Shops()

    async def story() -> None:
        sim.failing = {3}
        await sim[1].execute(Shop.add("bad"))
        await sim.sleep(2 * PATIENCE_SECONDS)
        assert sim.failed(3, "")
        assert sim.runs[3, "bad"] == 2
        sim.failing.clear()
        await sim.restart(3)
        await sim.agree(3, a=1, bad=1)

    sim.play(story)


@KINDS
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("retry", [False, True])
def test_with_a_silent_member_the_operator_decides(options: dict[str, Any], retry: bool, restart: bool) -> None:
    sim = Shops(**options)

    async def story() -> None:
        await sim.crash(3)
        value = await sim.stop_at_bad_call(1, 2)
        sim.failing.clear()
        if restart:
            await sim.restart(1, 2)
            await sim.sleep(5)
        assert sim.runs[1, "bad"] == sim.runs[2, "bad"] == 1
        await sim[2].admin.skip(*value, retry=retry)
        assert retry or await sim[2].read(Shop.view()) == {"a": 1}
        stock = {"a": 1, "bad": 1} if retry else {"a": 1}
        await sim.agree(1, 2, **stock)
        with contextlib.nullcontext() if retry else pytest.raises(paxos.Fenced):
            assert await sim[1].execute(Shop.add("bad"), key="k") == 2
        await sim.restart(2, 3)
        await sim.agree(1, 2, 3, **stock)
        assert "restart-needed" not in sim.kinds_of_alarms()

    sim.play(story)


@KINDS
@pytest.mark.parametrize("restarted", [False, True])
def test_a_late_failure_counts_only_without_a_restart(options: dict[str, Any], restarted: bool) -> None:
    sim = Shops(**options)

    async def story() -> None:
        sim.partition([1, 2], [3])
        await sim.stop_at_bad_call(1, 2)
        await sim.restart(*[3] * restarted)
        sim.heal()
        await sim.sleep(2 * PATIENCE_SECONDS)
        assert [sim.failed(node, sim.name) for node in (1, 2, 3)] == [restarted] * 3

    sim.play(story)


def test_a_node_does_not_wait_for_a_decision_that_cannot_come() -> None:
    sim = Shops()

    async def story() -> None:
        await sim.crash(3)
        await sim.stop_at_bad_call(1, 2)
        await sim.start(3)
        await sim.until(lambda: sim.failed(3, ""), PATIENCE_SECONDS / 2)
        assert "Nodes [3] report no failure at their first attempt" in sim.alarms[-1].text

    sim.play(story)


def test_a_failure_that_was_not_undone_is_known_by_its_method_and_error() -> None:
    async def story() -> None:
        value = await sim.poison("", 1, 2, 3)
        group, found = sim.cluster.replicas[0].runtime.first, sim.loop.create_future()
        group.tasks.start(group.skip_vote.next_failure(0, group.peers.deadline(5)), found)
        failure = await found
        assert (failure.value, failure.what, failure.unsure) == (value, "Fussy.apply has raised Bug", [])

    with Failing() as sim:
        sim.run(story())


def test_the_calls_behind_a_held_one_have_their_limit_after_a_restart() -> None:
    sim = Shops()

    async def story() -> None:
        await sim.crash(3)
        for replica in sim.cluster.replicas:
            replica.call_clock.line_seconds = 0.1
        await sim[1].execute(Shop.add("a"), timeout=30)
        with pytest.raises(paxos.PaxosError):
            await sim[1].execute_many([Shop.add("bad"), Shop.add("long")], timeout=30)
        await sim.sleep(10)
        await sim.restart(1, 2)
        await sim.until(lambda: sim.failed(1, ""))
        await sim[1].admin.skip(*sim.group(1).applier.machines.failed)
        await sim.until(lambda: "TimeoutError" in sim.alarms[-1].text)

    sim.play(story)


def test_a_failure_in_the_replay_of_all_nodes_loses_nothing() -> None:
    sim = Shops(check_results=False)

    async def story() -> None:
        sim.failing.clear()
        await sim[1].execute(Shop.add("bad"))
        await sim[1].execute(Shop.add("a"))
        await sim.sleep(1)
        for sim.failing in ({1, 2, 3}, set()):
            await sim.restart(1, 2, 3)
            await sim.sleep(2 * PATIENCE_SECONDS)
            assert [sim.failed(node, "") for node in (1, 2, 3)] == [bool(sim.failing)] * 3
        await sim.agree(1, 2, 3, a=2, bad=1)

    sim.play(story)


def test_no_operator_skips_a_call_with_a_recorded_checksum() -> None:
    sim = Shops()

    async def story() -> None:
        sim.failing.clear()
        await sim[1].execute(Shop.add("bad"))
        await sim.sleep(10)
        sim.failing = {1, 2, 3}
        await sim.restart(1, 2, 3)
        await sim.sleep(10)
        value = sim.group(1).applier.machines.failed
        with pytest.raises(paxos.Refused, match="acknowledged"):
            await sim[1].admin.skip(*value)
        sim.failing.clear()
        await sim[1].admin.skip(*value, retry=True)
        await sim.agree(1, 2, 3, a=1, bad=1)

    sim.play(story)


@KINDS
def test_a_new_member_leaves_the_call_out(options: dict[str, Any]) -> None:
    sim = Shops(nodes=4, first=3, **options)

    async def story() -> None:
        sim.partition([1, 2], [3])
        await sim[1].execute(Shop.add("a"), timeout=30)
        bad = asyncio.ensure_future(sim[1].execute(Shop.add("bad"), timeout=30))
        for _ in range(150):  # the decision is far from the call
            await sim.sleep(0.05)
            sim.group(1).proposals.submit_unchecked(sim.group(1).tasks.future(), bytes(3000), 1 << 62, 0xFFFF_FFFC)
        sim.heal()
        with pytest.raises(paxos.CommandFailed):
            await bad
        await sim.node(1).admin.add(4, "node4:7000", observer=True)
        await sim.agree(4, a=2)
        assert not sim.runs[4, "bad"]

    sim.play(story)


def test_a_first_group_whose_table_has_changed_meanwhile_needs_a_restart() -> None:
    sim = Shops()

    async def story() -> None:
        await sim.node(1).create_group("early", kind="sum")
        await sim.crash(3)
        value = await sim.stop_at_bad_call(1, 2)
        await sim.node(1).create_group("other", kind="sum", timeout=30)
        await sim[1].admin.skip(*value)
        await sim.until(lambda: {each.node_id for each in sim.alarms if each.kind == "restart-needed"} == {1, 2})
        await sim.restart(1, 2)
        await sim.agree(1, 2, a=1)

    sim.play(story)


@pytest.mark.parametrize("count", [30, pytest.param(1000, marks=pytest.mark.proof)])
def test_many_failures_stop_neither_checkpoints_nor_events(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.group.system.rulings.INSTANCES_PER_FILE", 16)
    sim = Shops()

    async def fail(times: int) -> None:
        for _ in range(times):
            with pytest.raises(paxos.CommandFailed):
                await sim[1].execute(Shop.add("bad"))

    async def story() -> None:
        event = asyncio.ensure_future(anext(sim[1].events("", timeout=600)))
        failing = asyncio.gather(fail(count // 2), fail(count // 2))
        await fail(1)
        assert await sim[1].admin.checkpoint() < 30  # instances
        await failing
        await sim[1].execute(Shop.add("b"))
        assert (await event).value == "b"
        await sim.sleep(1)
        assert sim.group(1).applier.fast_path
        await sim.node(1).create_group("busy", kind="sum")
        await sim.cut_log("", (await sim[1].status()).chosen - 1, 1)
        for _ in range(3):
            await sim[1].admin.checkpoint()
            await fail(1)
        await sim.restart(1)
        assert len(sim.group(1).applier.machines.skips.rulings.items()) < 12
        await sim.agree(1, 2, 3, a=1, b=1)

    sim.play(story)
