"""Watched queries in the simulator: what they yield, which of them run, and how they outlast faults (rule 102)."""

import asyncio
import contextlib
import functools
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest

import paxos
from paxos import Index, Replicated, Table, command, query
from paxos.testing import SimCluster
from paxos.testing.loop import take_time
from priced_shop import FILLS, OLD, roll_out, shop
from tests.support.nodes import Journal

#: How often each query has run, by its name and its arguments.
RUNS: Counter[tuple[object, ...]] = Counter()


@dataclass
class Item:
    colour: int


class Shop(Replicated):
    items: Table[int, Item]
    notes: Table[str, int]
    by_colour = Index[Item]("items", "colour")
    motto: int = 0
    writes: int = 0

    @command
    def put(self, key: int, colour: int | None) -> None:
        self.writes += 1
        if colour is None:
            self.items.pop(key, None)
        else:
            self.items[key] = Item(colour)

    @command
    def note(self, text: str, number: int) -> None:
        self.notes[text] = number

    @command
    def say(self, motto: int) -> None:
        self.motto = motto

    @command
    def clear(self) -> None:
        self.items.clear()

    @query
    def colour(self, key: int) -> int | None:
        RUNS["colour", key] += 1
        return item.colour if (item := self.items.get(key)) else None

    @command
    def work(self, seconds: float) -> None:
        take_time(seconds)

    @query
    def slowly(self, key: int) -> int:
        take_time(0.05)
        return self.motto

    @query
    def item(self, key: int) -> Item:
        return self.items[key]

    @query
    def between(self, start: int, stop: int, reverse: bool) -> list[tuple[int, Item]]:
        RUNS["between", start, stop, reverse] += 1
        return [*self.items.items(start=start, stop=stop, reverse=reverse)]

    @query
    def first(self, start: int) -> tuple[int, Item] | None:
        RUNS["first", start] += 1
        return next(iter(self.items.items(start=start)), None)

    @query
    def coloured(self, colour: int) -> list[Any]:
        RUNS["coloured", colour] += 1
        return [*self.by_colour.keys(prefix=(colour,))]

    @query
    def noted(self, text: str) -> int | None:
        RUNS["noted", text] += 1
        return self.notes.get(text)

    @query
    def size(self) -> int:
        RUNS["size",] += 1
        return len(self.items)

    @query
    def said(self) -> int:
        RUNS["said",] += 1
        return self.motto

    @query
    def chosen(self) -> int | None:
        """Its key depends on the state."""
        return item.colour if (item := self.items.get(self.motto)) else None

    @query
    def is_after(self, steady: float) -> bool:
        return self.paxos.steady > steady

    @query
    def steady(self) -> float:
        return self.paxos.steady


class Screen:
    """Shows the answers of a watch, as a page would."""

    def __init__(self, watch: AsyncIterator[Any]) -> None:
        self.answers: list[Any] = []
        self.task = asyncio.create_task(self._show(watch))

    async def _show(self, watch: AsyncIterator[Any]) -> None:
        async for answer in watch:
            self.answers.append(answer)


def play(story: Callable[[SimCluster], Coroutine[Any, Any, None]], **options: Any) -> None:
    RUNS.clear()
    with SimCluster(Shop, **{"kinds": {"shop": Shop}, "seed": 1} | options) as sim:
        sim.run(story(sim), limit=1000)


def at_nodes_and_clients(test: Callable[[SimCluster, Any], Coroutine[Any, Any, None]]) -> Any:
    """Gives a test a group at node 1. That is the first group or a named one, at the node itself or at a client."""

    @pytest.mark.parametrize("place", ["node", "client", "group at node", "group at client"])
    def run(place: str) -> None:
        async def story(sim: SimCluster) -> None:
            caller = sim.node(1) if "node" in place else await sim.connect()
            if "group" in place:
                await sim.node(2).create_group("g", kind="shop")
            await test(sim, caller.group("g") if "group" in place else caller)

        play(story)

    return run


async def subscribers(group: Any) -> int:
    """The watches of a group count as one subscriber, as long as its node keeps any."""
    return int((await group.status()).subscribers)


@at_nodes_and_clients
async def test_a_watch_yields_the_present_answer_and_each_different_one(sim: SimCluster, group: Any) -> None:
    await group.execute(Shop.put(7, 1))
    screen = Screen(group.watch(Shop.colour(7), timeout=1))
    for colour in 2, 2, None, 1:
        await asyncio.sleep(0.2)
        await group.execute(Shop.put(7, colour))
    await asyncio.sleep(130)  # the node releases the poll several times
    tables = group.tables(Shop)
    await tables.change((await tables.get("items", 7)).to_update(colour=5))
    await asyncio.sleep(0.2)
    assert screen.answers == [1, 2, None, 1, 5]
    assert RUNS["colour", 7] == 5 + 2  # and once in each idle minute


@at_nodes_and_clients
async def test_a_slow_reader_gets_the_newest_answer(sim: SimCluster, group: Any) -> None:
    watch = group.watch(Shop.colour(7))
    assert await anext(watch) is None
    for pause in 0, 10:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(anext(watch), 0.1)
        for colour in range(pause, pause + 5):
            await group.execute(Shop.put(7, colour))
        await asyncio.sleep(pause)
        assert await anext(watch) == pause + 4


@at_nodes_and_clients
async def test_an_exception_of_the_query_counts_as_an_answer(sim: SimCluster, group: Any) -> None:
    watch = group.watch(Shop.item(7))
    with pytest.raises(KeyError):
        await anext(watch)
    screen = Screen(watch)
    await asyncio.sleep(1)
    await group.execute(Shop.put(7, 1))
    await asyncio.sleep(1)
    await group.execute(Shop.put(7, None))
    with pytest.raises(KeyError):
        await screen.task
    assert screen.answers == [Item(1)]


@at_nodes_and_clients
async def test_a_query_that_reads_the_time_changes_without_a_write(sim: SimCluster, group: Any) -> None:
    await group.execute(Shop.say(1))
    screen = Screen(group.watch(Shop.is_after(await group.read(Shop.steady()) + 5)))
    await asyncio.sleep(4.5)
    assert screen.answers == [False]
    await asyncio.sleep(2)
    assert screen.answers == [False, True]


@dataclass
class Sale:
    time: float

    @property
    def is_open(self):
        return time.time() < self.time


def is_over(sale):
    return datetime.now(UTC).timestamp() > sale.time


utc_now, HIDDEN_CLOCK = functools.partial(datetime.now, UTC), itertools.count()


class Sales(Shop):
    @query
    def by_property(self) -> bool:
        RUNS["by_property",] += 1
        return Sale(0).is_open

    @query
    def by_function(self) -> bool:
        RUNS["by_function",] += 1
        return self._ask()

    def _ask(self):
        return all(is_over(sale) for sale in [Sale(0)])

    @query
    def by_alias(self) -> bool:
        RUNS["by_alias",] += 1
        return utc_now().year > 2000

    @query
    def by_hidden_clock(self) -> int:
        return next(HIDDEN_CLOCK)

    @query
    def without_clock(self) -> float:
        RUNS["without_clock",] += 1
        return Sale(0).time


@pytest.mark.parametrize("name", ["by_property", "by_function", "by_alias", "without_clock"])
def test_a_query_that_reads_the_clock_of_its_machine_runs_again(name):
    async def story():
        async with sim.node(1).watch(getattr(Sales, name)()) as watch:
            screen = Screen(watch)
            await asyncio.sleep(2)
            RUNS.clear()
            await asyncio.sleep(20)
        await screen.task
        assert RUNS[name,] == 0 if name == "without_clock" else 18 <= RUNS[name,] <= 22

    with SimCluster(Sales, seed=1) as sim:
        sim.run(story())


def test_a_clock_that_nobody_notices_still_moves_the_answer():
    async def story():
        async with sim.node(1).watch(Sales.by_hidden_clock()) as watch:
            first = await anext(watch)
            assert await asyncio.wait_for(anext(watch), 65) > first

    with SimCluster(Sales, seed=1) as sim:
        sim.run(story())


@pytest.mark.parametrize("end", ["close", "cancel", "break", "client"])
@pytest.mark.parametrize("place", ["node", "client"])
def test_the_node_forgets_a_watch_that_has_ended(place: str, end: str) -> None:
    async def story(sim: SimCluster) -> None:
        node, client = sim.node(1), await sim.connect(1)
        watch = (client if place == "client" or end == "client" else node).watch(Shop.colour(7))
        await anext(watch)
        screen = Screen(watch)
        await asyncio.sleep(5)
        assert await subscribers(node) == 1
        if end == "close":
            watch.close()
            await screen.task
        elif end == "client":
            await client.close()
            with pytest.raises(paxos.NodeClosed):
                await screen.task
        else:
            screen.task.cancel()
        if end == "break":
            await node.execute(Shop.put(7, 1))
            assert await anext(watch) == 1
        await asyncio.sleep(5)
        assert await subscribers(node) == 0

    play(story)


@dataclass
class Hold:
    until: float


class Holds(Replicated):
    holds: Table[int, Hold]
    ends = paxos.Expiry("holds", "until")

    @command
    def hold(self, seconds: float) -> None:
        self.holds[1] = Hold(self.paxos.steady + seconds)

    @query
    def count(self) -> int:
        return len(self.holds)


def test_a_watch_sees_a_row_expire() -> None:
    async def story(sim: SimCluster) -> None:
        group = await (await sim.connect()).create_group("g", kind="holds")
        await group.execute(Holds.hold(5))
        screen = Screen(group.watch(Holds.count()))
        await asyncio.sleep(6)
        assert screen.answers == [1, 0]

    play(story, kinds={"holds": Holds})


@at_nodes_and_clients
async def test_a_watch_sees_each_page_of_an_import(sim: SimCluster, group: Any) -> None:
    screens = [Screen(group.watch(each)) for each in (Shop.size(), Shop.coloured(1), Shop.said())]
    pages = [("items", [(1, Item(1)), (2, Item(2))]), ("items", [(1, Item(3))]), ("motto", [(None, 5)])]
    for name, rows in pages:
        await asyncio.sleep(1)
        await group.tables(Shop)._load(name, rows, overwrite=True, dry=False)  # as `paxos import` does
    await asyncio.sleep(1)
    assert [screen.answers for screen in screens] == [[0, 2], [[], [(1, 1)], []], [0, 5]]


def test_a_watch_follows_a_backfill(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.typed.tables.recorded_backfills.PAGE_ROWS", 4)

    async def story(sim: SimCluster) -> None:
        await sim.execute(shop(OLD).set_prices([*range(40)], 10))
        await roll_out(sim, shop(FILLS), 1)
        screen = Screen(sim.node(1).watch(shop(FILLS).stale()))
        await roll_out(sim, shop(FILLS), 2, 3)
        await asyncio.sleep(5)
        assert screen.answers == sorted({*screen.answers}, reverse=True)
        assert len(screen.answers) > 2
        assert screen.answers[-1] == 0

    with SimCluster(shop(OLD), kinds={"shop": shop(OLD)}, seed=1) as sim:
        sim.run(story(sim))


def test_equal_watches_share_their_runs() -> None:
    async def story(sim: SimCluster) -> None:
        callers = [sim.node(1), await sim.connect(1), await sim.connect(1)]
        screens = [Screen(caller.watch(Shop.colour(7))) for caller in callers * 10]
        await asyncio.sleep(3)
        await sim.node(2).execute(Shop.put(7, 1))
        await asyncio.sleep(3)
        assert [screen.answers for screen in screens] == [[None, 1]] * 30
        assert RUNS["colour", 7] == 2

    play(story)


def test_a_first_answer_has_all_earlier_writes_even_at_a_lagging_node() -> None:
    async def story(sim: SimCluster) -> None:
        await sim.node(2).execute(Shop.put(7, 1))
        other = Screen(sim.node(1).watch(Shop.colour(7)))
        await asyncio.sleep(1)
        sim.partition([1], [2, 3])
        await sim.node(2).execute(Shop.put(7, 2))
        screen = Screen(sim.node(1).watch(Shop.colour(7)))
        await asyncio.sleep(1)
        sim.heal()
        await asyncio.sleep(5)
        assert (screen.answers, other.answers) == ([2], [1, 2])

    play(story)


def test_a_failover_to_a_lagging_node_does_not_go_back() -> None:
    async def story(sim: SimCluster) -> None:
        await sim.node(1).execute(Shop.put(7, 1))
        screen = Screen((await sim.connect(1, 2)).watch(Shop.colour(7)))
        await asyncio.sleep(1)
        sim.partition([2], [1, 3])
        await sim.node(1).execute(Shop.put(7, 2))
        await asyncio.sleep(1)
        await sim.crash(1)
        await asyncio.sleep(5)
        sim.heal()
        await sim.node(3).execute(Shop.put(7, 3))
        await asyncio.sleep(5)
        assert screen.answers == [1, 2, 3]

    play(story)


def test_a_watch_leaves_a_node_that_is_cut_off() -> None:
    async def story(sim: SimCluster) -> None:
        moves = Screen((await sim.connect(1, 2)).watch(Shop.colour(7)))
        stays = Screen(watch := sim.node(1).watch(Shop.colour(7), timeout=3))
        await asyncio.sleep(2)
        sim.partition([1], [2, 3])
        await sim.node(2).execute(Shop.put(7, 1))
        await asyncio.sleep(10)
        assert moves.answers == [None, 1]
        assert isinstance(stays.task.exception(), paxos.NotAvailable)
        sim.heal()
        await sim.node(1).wait_ready()
        assert await anext(watch) == 1

    play(story)


def test_a_watch_sees_a_checkpoint_that_its_node_restores() -> None:
    """The node is away too briefly to release its polls for that reason."""

    async def story(sim: SimCluster) -> None:
        leader = sim.leader()
        assert leader is not None
        away = (await leader.status()).node_id % 3 + 1
        others = [each for each in (1, 2, 3) if each != away]
        screen = Screen(sim.node(away).watch(Shop.colour(7)))
        await asyncio.sleep(2)
        sim.partition([away], others)
        await leader.execute(Shop.put(7, 1))
        needed = (await leader.status()).chosen
        while not all([(await sim.node(each).status()).first_instance > needed for each in others]):
            await leader.execute(Shop.note("x" * 1000, sim.random.randrange(99)))
        sim.heal()
        await asyncio.sleep(5)
        await leader.execute(Shop.put(7, 2))
        await asyncio.sleep(1)
        assert screen.answers == [None, 1, 2]

    play(story, tuning=paxos.Tuning(checkpoint_instances=15))


def test_a_watch_outlasts_a_new_layout() -> None:
    later = type("Shop", (Shop,), {"__annotations__": {"more": Table[int, int]}, "__module__": __name__})

    async def story(sim: SimCluster) -> None:
        screen = Screen(sim.node(1).watch(Shop.coloured(1)))
        await asyncio.sleep(1)
        for node in 2, 3:
            await sim.deploy(node, later)
        await sim.node(2).wait_ready()
        await sim.node(2).execute(Shop.put(7, 1))
        await asyncio.sleep(3)
        await sim.node(2).execute(Shop.put(8, 1))
        await asyncio.sleep(0.2)
        assert [len(answer) for answer in screen.answers] == [0, 1, 2]

    play(story)


def test_a_client_follows_its_group_until_the_drop() -> None:
    async def story(sim: SimCluster) -> None:
        client = await sim.connect()
        group = await client.create_group("g", kind="shop", voters=[2])
        with pytest.raises(paxos.NotAvailable, match=r"\[2\]"):
            await asyncio.wait_for(anext(sim.node(1).group("g").watch(Shop.said())), 3)
        screen, left = Screen(client.group("g").watch(Shop.said())), Screen(sim.node(2).group("g").watch(Shop.said()))
        await asyncio.sleep(2)
        await client.admin.set_voters("g", [3])
        await asyncio.sleep(5)
        await group.execute(Shop.say(1))
        await asyncio.sleep(5)
        assert screen.answers == [0, 1]
        assert isinstance(left.task.exception(), paxos.NotAvailable)
        await client.drop_group("g")
        await client.create_group("g", kind="shop")
        with pytest.raises(paxos.UnknownGroup):
            await asyncio.wait_for(screen.task, 5)

    play(story)


@pytest.mark.parametrize(("work", "least", "most"), [(0, 0.5, 0.7), (0.1, 0.03, 0.11)], ids=["idle", "busy"])
def test_watches_take_an_idle_thread_but_give_way_to_calls(
    work: float, least: float, most: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.node.watches.ANSWER_NS", 10**7)  # the simulator's clock stands still in a query

    async def story(sim: SimCluster) -> None:
        screens = [Screen(sim.node(1).watch(Shop.colour(key))) for key in range(20)]
        await asyncio.sleep(1)
        RUNS.clear()
        begun = sim.now
        for colour in range(30):
            await sim.node(1).execute_many([Shop.work(work), *(Shop.put(key, colour) for key in range(20))])
            await asyncio.sleep(0.1 - work)
        assert least < RUNS.total() * 0.01 / (sim.now - begun) < most
        await asyncio.sleep(4)
        assert [screen.answers[-1] for screen in screens] == [29] * 20

    play(story, nodes=1)


def test_the_slow_watches_of_one_group_do_not_hold_up_another() -> None:
    async def story(sim: SimCluster) -> None:
        big, small = sim.node(1), await sim.node(1).create_group("g", kind="shop")
        slow, quick = [Screen(big.watch(Shop.slowly(key))) for key in range(20)], Screen(small.watch(Shop.said()))
        await asyncio.sleep(3)
        await big.execute(Shop.say(1))
        await small.execute(Shop.say(1))
        await asyncio.sleep(0.4)
        assert (quick.answers, slow[-1].answers) == ([0, 1], [0])
        await asyncio.sleep(2)
        assert [each.answers for each in slow] == [[0, 1]] * 20, "their own runs do not count as calls"

    play(story, nodes=1)


def test_wrong_uses_are_refused() -> None:
    async def main() -> None:
        for caller in sim.node(1), await sim.connect():
            for wrong in b"key", Shop.say(1), Shop.said:
                with pytest.raises(TypeError, match="events"):
                    caller.watch(wrong)  # type: ignore[arg-type]
            with pytest.raises(paxos.ConfigError):
                caller.watch(Shop.said(), timeout=0)
            with pytest.raises(TypeError, match="bytes"):
                await anext(caller.watch(Shop.said()))

    with SimCluster(Journal) as sim:
        sim.run(main())


def _drawn(dice: random.Random) -> tuple[Any, ...]:
    key = dice.randrange(-20, 300)
    return dice.choice([
        ("colour", key), ("between", key, key + dice.choice([1, 9, 200]), dice.random() < 0.5), ("coloured", dice.randrange(9)),
        ("noted", "a long text that begins as all the others do" + str(key % 5)), ("first", key), ("size",), ("said",),
        ("chosen",),
    ])  # fmt: skip


def _may_run(call: tuple[Any, ...], key: int, colours: set[int | None], rows: dict[int, int]) -> bool:
    """Whether a change of a row touches a query. A scan also reads the gaps up to the neighbours of its range."""
    match call:
        case "colour", wanted:
            return bool(wanted == key)
        case "between", start, stop, _:
            return not any(key < other < start or stop <= other < key for other in rows)
        case "first", start:
            return key >= start and not any(start <= other < key for other in rows)
        case "coloured", wanted:
            others = [other for row, other in rows.items() if row != key]
            return any(
                not any(min(colour, wanted) < other < max(colour, wanted) for other in others)
                for colour in colours
                if colour is not None
            )
    return call == ("size",)


@pytest.mark.parametrize("seed", range(3))
def test_each_last_answer_is_fresh_and_only_touched_queries_run(seed: int) -> None:
    async def story(sim: SimCluster) -> None:
        dice, node, rows = sim.random, sim.node(1), dict[int, int]()
        calls = [*dict.fromkeys(_drawn(dice) for _ in range(60))]
        queries = [getattr(Shop, name)(*arguments) for name, *arguments in calls]
        screens = [Screen(node.watch(each)) for each in queries]
        keys = [call[1] + shift for call in calls if call[0] in ("colour", "between") for shift in (-1, 0, 1, 8)]
        await asyncio.sleep(0.5)
        for _ in range(120):
            RUNS.clear()
            key, colour, kind = dice.choice(keys), dice.choice([None, *range(9)]), dice.random()
            if kind < 0.03:
                rows.clear()
                await node.execute(Shop.clear())
                touched = [call for call in calls if call[0] not in ("noted", "said")]
            elif kind < 0.15:
                await node.execute(Shop.say(key))
                touched = [("said",)]
            elif kind < 0.25:
                touched = [dice.choice([call for call in calls if call[0] == "noted"])]
                await node.execute(Shop.note(touched[0][1], key))
            else:
                key = await node.read(Shop.said()) if kind > 0.9 else key
                RUNS.clear()
                touched = [call for call in calls if _may_run(call, key, {colour, rows.get(key)}, rows)]
                rows.pop(key, None) if colour is None else rows.update({key: colour})
                await node.execute(Shop.put(key, colour))
            await asyncio.sleep(0.05)
            assert Counter(touched) >= RUNS
            assert [screen.answers[-1] for screen in screens] == await node.read_many(queries)
        assert not any(
            one == other for each in screens for one, other in zip(each.answers, each.answers[1:], strict=False)
        )

    play(story, seed=seed)
