"""A test fails if a command or a timer raises an exception after a change."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from typing_extensions import override

import paxos
from paxos.errors import StateMachineFailed
from paxos.recipes import Counter
from paxos.testing import (
    Nondeterministic,
    SimCluster,
    SimulationFailed,
    Violation,
    check_determinism,
    half_done,
    simulate,
)


class Shop(paxos.Replicated):
    emits = str
    stock: dict[str, int]
    notes: defaultdict[str, list[str]]
    tries: paxos.Transient[int] = 0
    depth: int = 0
    late: int | None = None

    def __init__(self) -> None:
        self.stock = {"tea": 100}
        self.notes = defaultdict(list)

    @paxos.command(raises=ValueError)
    def order(self, how: str) -> None:
        self.tries += 1 + len(self.notes[how])
        if how == "refuse":
            self.depth += 0
        if how in ("well", "change", "bug"):
            self.stock["tea"] -= 1
        if how in ("well", "emit"):
            self.emit("sold", "tea")
        if how != "well":
            raise KeyError(how) if how == "bug" else ValueError(how)

    @paxos.command
    def order_later(self, count: int) -> None:
        self.late = count

    def wake_at(self) -> float | None:
        return None if self.late is None else 0

    def wake(self) -> None:
        self.stock["tea"] -= self.late or 0
        raise KeyError("late")


def orders(how: str) -> list[paxos.Command[None]]:
    return [Shop.order("well"), Shop.order("refuse"), Shop.order(how), Shop.order("well")]


def simulated(how: str, **options: Any) -> dict[int, int]:
    @simulate(Shop, seeds=1, faults="none", on_alarm=lambda alarm: None, **options)
    async def story(cluster: SimCluster) -> None:
        await asyncio.gather(*map(cluster.node(1).execute, orders(how)), return_exceptions=True)

    story()
    return story.report.hashes


def replayed(how: str, **options: Any) -> None:
    check_determinism(Shop, [orders(how)], hash_seeds=(), **options)


each_tool = pytest.mark.parametrize("tool", [simulated, partial(simulated, nodes=1), replayed])


@each_tool
@pytest.mark.parametrize("how", ["change", "emit", "bug"])
def test_the_message_names_the_call_and_the_change(tool: Callable[..., object], how: str) -> None:
    what = "emitted an event" if how == "emit" else "changed self.stock"
    with pytest.raises((SimulationFailed, StateMachineFailed), match=r"paxos\.Table.*allow_half_done") as caught:
        tool(how)
    assert f"Shop.order(how={how!r}) raised an exception after it had {what}. " in str(caught.value)


@each_tool
def test_a_test_may_allow_it(tool: Callable[..., object]) -> None:
    tool("change", allow_half_done=True)


@each_tool
def test_a_clean_refusal_passes_with_the_same_history(tool: Callable[..., object]) -> None:
    assert tool("refuse") == tool("refuse", allow_half_done=True)


def test_only_one_node_reads_the_state_and_only_for_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    walks: list[int] = []

    def checksums(check: object, machine: object, events: int) -> set[object]:
        walks.append(events)
        return set()

    monkeypatch.setattr(half_done.HalfDone, "_sums", checksums)
    simulated("well")
    assert len(walks) == 2


def test_a_large_state_is_checked_again_when_calls_have_paid_for_the_last_walk() -> None:
    shop, check = Shop(), half_done.HalfDone(0)
    shop.stock |= dict.fromkeys(map(str, range(1000)), 0)
    found = []
    for how in ["well"] + ["change"] * 50:
        check.run(shop, None, partial(shop.apply_batch, 0), [Shop.order(how).data], int)
        found.append(bool(check.found))
    assert found.index(True) > 5


def test_a_timer_in_a_named_group_is_checked() -> None:
    with SimCluster(kinds={"shop": {0: Counter, 1: Shop}}, on_alarm=lambda alarm: None) as cluster:
        cluster.run(cluster.node(1).create_group("a", kind="shop"))

        async def order(count: int) -> None:
            await cluster.node(1).group("a").execute(Shop.order_later(count))
            await cluster.sleep(5)

        cluster.run(order(0))
        with pytest.raises(Violation, match=r"Shop\.wake\(\) raised an exception after it had changed self\.stock\. "):
            cluster.run(order(1))


class Stopping(Shop):
    stop_on_error = True


def test_nobody_sees_the_half_of_a_command_that_stops_its_node() -> None:
    with pytest.raises(StateMachineFailed, match=r"^Stopping raised KeyError.*alike\)$"):
        check_determinism(Stopping, [Stopping.order("bug")], hash_seeds=())


class OwnSnapshots(Shop):
    @override
    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], object] | None:
        return super().snapshot(writer)


def test_the_attributes_of_a_class_with_its_own_snapshots_may_be_no_state() -> None:
    check_determinism(OwnSnapshots, [OwnSnapshots.order("change")], hash_seeds=())


class Store(paxos.Replicated):
    emits = str
    stock: paxos.Table[str, list[int]]

    @paxos.command(raises=ValueError)
    def order(self, count: int) -> None:
        self.stock.setdefault("tea", []).append(count)
        self.emit("sold", "tea")
        if count % 2:
            raise ValueError(count)

    @paxos.command
    def differ(self) -> None:
        self.stock["tea"] = [id(self)]  # paxos: allow


def test_a_table_is_the_way_out() -> None:
    @simulate(Store, seeds=1, faults="none")
    async def story(cluster: SimCluster) -> None:
        await asyncio.gather(*[cluster.node(1).execute(Store.order(n)) for n in range(4)], return_exceptions=True)
        await cluster.settle()
        assert cluster.machine(2).stock["tea"] == [0, 2]
        check_determinism(Store, cluster.history, hash_seeds=())

    story()


def test_a_row_that_differs_is_reported() -> None:
    @simulate(Store, seeds=1, faults="none")
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(Store.differ())

    with pytest.raises(SimulationFailed, match="Diverged"):
        story()
    with pytest.raises(Nondeterministic, match="at instance 1"):
        check_determinism(Store, [Store.order(0), Store.differ()], hash_seeds=())
