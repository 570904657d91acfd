"""Recipes as bases of a class, and in its state. Each keeps working, also in a deployment, or the class is refused."""

import asyncio
from dataclasses import dataclass
from typing import Any, override

import pytest

import paxos
from paxos.recipes import Counter, Dict, Effect, Lock, Outbox, Queue, run_outbox
from paxos.testing import SimCluster, simulate
from releases import named

pytestmark = pytest.mark.slow


class Forgetful(paxos.Replicated):
    """Overrides all methods of its recipe, and calls none of them."""

    at: float | None

    def __init__(self) -> None:
        self.at = 1.0

    def wake_at(self) -> float | None:
        return self.at

    def wake(self) -> None:
        self.at = None


@pytest.mark.parametrize(
    "bases",
    [
        (Forgetful, Dict), (Dict, Forgetful), (Forgetful, Lock), (Lock, Forgetful), (Forgetful, Queue),
        (Counter, Lock, Queue), (Queue, Outbox, Counter, Dict, Lock, Forgetful),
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

    with SimCluster(type("Mine", bases, {}), nodes=1) as sim:
        sim.run(story(sim))


def test_a_name_that_a_recipe_needs_is_refused() -> None:
    with pytest.raises(TypeError, match="Mine has _remove, which Dict needs"):
        type("Mine", (Dict,), {"_remove": lambda self: None})
    with pytest.raises(TypeError, match="Mine has _lines, which Lock needs"):
        type("Mine", (Lock,), {"__annotations__": {"_lines": "str"}})


@pytest.mark.parametrize("name", ["_token", "_newest", "_newest_job", "_lines", "_entries", "_remove"])
def test_a_subclass_cannot_assign_the_state_of_a_recipe_by_chance(name: str) -> None:
    class Mine(Dict, Lock, Queue):
        @paxos.command
        def assign(self) -> None:
            setattr(self, name, 0)

    with pytest.raises(TypeError, match=name):
        Mine().assign()


@pytest.mark.parametrize("hint", ["list[str]", "dict[str, int]"])
def test_a_subclass_follows_the_rules_for_tables(hint: str) -> None:
    with pytest.raises(TypeError, match=r"Mine\.names .*paxos\.Table"):
        type("Mine", (Queue,), {"__annotations__": {"names": hint}, "__module__": __name__})


class Everything(Queue[list[int]], Outbox[list[int]], Dict[list[int]], Counter, Lock):  # type: ignore[misc]
    rows: paxos.Table[str, list[int]]

    @paxos.command(raises=ZeroDivisionError)
    def use(self, name: str, divisor: int) -> None:
        self.rows[name] = row = [1]
        self.put(name, row)
        self.add_effect(row)
        self.set(name, row, 10)
        self.add(name, 1)
        self.acquire("lock", name.encode(), 10, True)
        job = self.take_job(name, name * 32, 10, 1, False)
        assert job is not None
        self.nack_job(job.ticket, 0, "")
        read = self.get(name), self.page(name).items[0][1], self.job_item(job.id), self.dead_jobs(name, 1)[0].item
        for each in row, job.item, *read:
            each.append(2 // divisor)


def test_the_recipes_store_copies_and_are_undone_with_the_rows() -> None:
    machine = Everything()
    machine.use("a", 1)
    items = [*machine._job_items.values(), *[value for _, value in machine._entries.values()]]
    assert (machine.rows, items) == ({"a": [1, 2]}, [[1]] * 3)
    before = machine.digest(), [*machine.paxos.emitted]
    with pytest.raises(ZeroDivisionError):
        machine.use("b", 0)
    assert (machine.digest(), machine.paxos.emitted) == before


class Quiet(paxos.Replicated):
    pass


class Holder(paxos.Replicated):
    @paxos.command
    def nothing(self) -> None:
        pass


class Sleeper(paxos.Replicated):
    """Unlike Forgetful, it never has subclasses that other tests have left behind."""

    def wake_at(self) -> float | None:
        return None

    def wake(self) -> None:
        pass


class Talker(paxos.Replicated):
    emits = str


@pytest.mark.parametrize("inner", ["Dict", "list[Lock]", "dict[str, Queue]", "Talker | None", "Sleeper | None"])
def test_a_state_machine_with_events_or_a_timer_cannot_be_in_the_state(inner: str) -> None:
    def holder(row: str) -> Any:
        hint = f"paxos.Table[str, {row}]"
        return type("Outer", (Holder,), {"__annotations__": {"inner": hint}, "__module__": __name__})()

    error, text = (paxos.ConfigError, "events or a timer") if "None" in inner else (TypeError, "derive your class")
    with pytest.raises(error, match=text):
        holder(inner)._paxos_check()
    holder("list[Quiet]")._paxos_check()


@named("Sale")
@dataclass
class OldSale:
    percent: int


@dataclass
class Sale:
    percent: int
    reason: str = "none"


class OldShop(Dict[OldSale]):
    unsent: tuple[str, ...] = ()

    @paxos.command
    def order(self, name: str) -> None:
        self.unsent += (name,)
        self.set(name, OldSale(50), 1000)


class Shop(Outbox[str], Dict[Sale]):
    unsent: tuple[str, ...] = ()

    @paxos.command
    def send_all(self) -> None:
        for name in self.unsent:
            self.add_effect(name)
        self.unsent = ()


@simulate(OldShop, faults="none", seeds=1)
async def test_a_release_adds_a_recipe_and_a_field_of_the_items(world: SimCluster) -> None:
    client, sent = await world.connect(), asyncio.Queue[str]()

    async def send(effect: Effect[str]) -> None:
        sent.put_nowait(effect.item)

    await client.execute(OldShop.order("tea"))
    for node in 1, 2, 3:
        await world.deploy(node, Shop)
    sending = asyncio.create_task(run_outbox(client, Shop, send))
    await world.sleep(5)
    await client.execute(Shop.send_all())
    assert await sent.get() == "tea"
    assert await Shop.on(client).items() == [("tea", Sale(50, "none"))]
    await client.close()
    await sending


def test_a_call_of_a_recipe_is_replaced_only_on_purpose() -> None:
    def get(self: Any, key: str) -> None: ...

    for body in {"get": paxos.query(get)}, {"__annotations__": {"get": paxos.Table[str, int]}}:
        with pytest.raises(TypeError, match=r"Desk\.get would replace Dict\.get"):
            type("Desk", (Dict,), body)
    type("Desk", (Dict,), {"get": override(paxos.query(get)), "touch": None})
    type("Desk", (Dict,), {"get": paxos.query(override(get))})


def test_only_a_ticket_that_asks_for_it_waits_and_its_worker_hears_of_its_end() -> None:
    queue, hasty, patient = Queue(), "h" * 32, "p" * 32
    for ticket in hasty, patient:
        assert queue.take_job("a", ticket, 1, None, ticket == patient) is None
        assert queue.ticket_waits(ticket) == (ticket == patient)
    queue.paxos.steady = queue.wake_at()
    queue.wake()
    assert not queue.ticket_waits(patient)
    assert [topic for topic, _ in queue.paxos.emitted] == [f"queues/{patient}"]
