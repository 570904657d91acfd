"""Recipes as bases of a class, and in its state. Each keeps working, also in an upgrade, or the class is refused."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest
from typing_extensions import override

import paxos
from paxos.recipes import Counter, Dict, Effect, Lock, Outbox, Queue, run_outbox
from paxos.testing import SimCluster, simulate


class Forgetful(paxos.Replicated):
    """Overrides all methods of its recipe, and calls none of them."""

    at: float | None
    restored: paxos.Transient[bool]

    def __init__(self) -> None:
        self.at, self.restored = 1.0, False

    @override
    def after_restore(self) -> None:
        self.restored = True

    def wake_at(self) -> float | None:
        return self.at

    def wake(self) -> None:
        self.at = None


@pytest.mark.parametrize(
    "bases",
    [
        (Forgetful, Dict), (Dict, Forgetful), (Forgetful, Lock), (Lock, Forgetful), (Forgetful, Queue),
        (Counter, Lock, Queue), (Queue, Counter, Dict, Forgetful),
    ],
    ids=lambda bases: "-".join(each.__name__ for each in bases),
)  # fmt: skip
def test_each_base_keeps_its_data_its_index_and_its_timer(bases: tuple[type, ...]) -> None:
    calls: dict[type, tuple[Any, Any, object]] = {
        Dict: (Dict.set("a", 1, 30), Dict.page(""), []),
        Lock: (Lock.acquire("a", b"dead", 30), Lock.holder("a"), None),
        Queue: (Queue.put("a", 1, 30), Queue.count_jobs("a"), 1),
        Counter: (Counter.add("a", 1), Counter.total("a"), 1),
    }
    used = [calls[each] for each in bases if each in calls]

    async def story(sim: SimCluster) -> None:
        for command, _, _ in used:
            await sim.node(1).execute(command)
        await sim.node(1).admin.checkpoint()
        await sim.crash(1)
        node = await sim.start(1)
        await sim.sleep(40)
        for _, query, expected in used:
            answer = await node.read(query)
            assert getattr(answer, "items", getattr(answer, "ready", answer)) == expected
        assert sim.machine(1).wake_at() is None
        assert Dict not in bases or not sim.machine(1)._entries
        assert Forgetful not in bases or sim.machine(1).restored

    with SimCluster(type("Mine", bases, {}), nodes=1) as sim:
        sim.run(story(sim))


def test_a_name_that_a_recipe_needs_is_refused() -> None:
    with pytest.raises(TypeError, match=r"both Dict and Lock.*two state machines"):
        type("Mine", (Dict, Lock), {})
    with pytest.raises(TypeError, match="Mine has _remove, which Dict needs"):
        type("Mine", (Dict,), {"_remove": lambda self: None})
    with pytest.raises(TypeError, match="Mine has _token, which Lock needs"):
        type("Mine", (Lock,), {"__annotations__": {"_token": "str"}})
    with pytest.raises(paxos.ConfigError, match="Mine has _jobs"):
        type("Mine", (Queue,), {"__init__": lambda self: setattr(self, "_jobs", [])})()._paxos_check()


class Quiet(Counter):
    """Other tests derive classes with timers from Counter. These would count until the garbage collector has freed them."""


class Talker(paxos.Replicated):
    emits = str


@pytest.mark.parametrize("inner", ["Dict", "list[Lock]", "dict[str, Queue]", "Talker | None", "Forgetful | None"])
def test_a_state_machine_with_events_or_a_timer_cannot_be_in_the_state(inner: str) -> None:
    def holder(hint: str) -> Any:
        return type("Outer", (Counter,), {"__annotations__": {"inner": hint}, "__module__": __name__})()

    with pytest.raises(paxos.ConfigError, match="events or a timer"):
        holder(inner)._paxos_check()
    holder("list[Quiet]")._paxos_check()


@dataclass
class OldSale:
    percent: int


@dataclass
class Sale:
    share: float


class OldShop(Dict[OldSale]):
    unsent: list[str]

    def __init__(self) -> None:
        self.unsent = []

    @paxos.command
    def order(self, name: str) -> None:
        self.unsent.append(name)
        self.set(name, OldSale(50), 1000)


class Shop(Outbox[str], Dict[Sale]):
    @paxos.conversion(changes=["recipes"], drops=["OldSale.percent", "unsent"])
    def upgrade_from_1(self, old: Any) -> None:
        self.upgrade_items(lambda sale: Sale(sale.percent / 100))
        self.set("default", Sale(0))
        for name in old.unsent:
            self.add_effect(name)
            self.touch(name, None)


@simulate(OldShop, faults="none", seeds=1)
async def test_a_conversion_converts_values_and_calls_commands(world: SimCluster) -> None:
    client, sent = await world.connect(), asyncio.Queue[str]()

    async def send(effect: Effect[str]) -> None:
        sent.put_nowait(effect.item)

    await client.execute(OldShop.order("tea"))
    for node in 1, 2, 3:
        await world.deploy(node, Shop)
    sending = asyncio.create_task(run_outbox(client, Shop, send))
    await world.sleep(5)
    await world.node(1).admin.upgrade()
    assert await sent.get() == "tea"
    assert await Shop.on(client).items() == [("default", Sale(0)), ("tea", Sale(0.5))]
    await client.close()
    await sending
