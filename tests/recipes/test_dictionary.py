"""The replicated dict and the counters of ``paxos.recipes`` (rule 51)."""

import asyncio
import contextlib
import datetime
import io
import itertools
import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import paxos
from cancelling import cancel_at
from marks import first_seeds
from nodes import DEADLINE, book, cluster
from paxos.recipes import AsyncDict, AsyncWatch, Counter, Dict, dictionary
from paxos.testing import SimCluster, simulate

LARGE = bytes(300_000)  # more than any event may have


@dataclass
class Theme:
    since: datetime.date


class Settings(Dict[Theme | int]):
    """Has a class of its own."""


LOADED = "loaded", "", None


async def take(watch: AsyncWatch[Any], count: int) -> list[tuple[str, str, Any]]:
    async with asyncio.timeout(DEADLINE):
        found = [await anext(watch) for _ in range(count)]
    return [(change.kind, change.key, change.value) for change in found]


def restored(machine: Dict) -> Dict:
    file, copy = io.BytesIO(), Dict()
    machine.snapshot(file)
    copy.restore(io.BytesIO(file.getvalue()))
    copy.paxos.steady, copy.paxos.emitted = machine.paxos.steady, machine.paxos.emitted
    return copy


def listed(machine: Dict, prefix: str = "") -> list[tuple[str, Any]]:
    page = machine.page(prefix)
    found = page.items
    while page.last is not None:
        page = machine.page(prefix, page.last)
        found += page.items
    return found


@pytest.fixture
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dictionary, "PAGE_KEYS", 2)
    monkeypatch.setattr(dictionary, "EXPIRED_KEYS_AT_ONCE", 1)


# -- the state machine

KEYS = st.sampled_from(["", "a", "a\0", "ab", "a\U0010ffff", "b", "\ud800"])
STEPS = st.tuples(
    st.sampled_from(["set", "set", "delete", "compare", "touch", "time", "wake", "restore"]),
    KEYS,
    st.sampled_from([None, 0, 1]),
    st.sampled_from([None, 1.0, 1.0, 2.0]),
)


@pytest.mark.usefixtures("small_pieces")
@settings(max_examples=60, deadline=None)
@given(st.lists(STEPS, min_size=15, max_size=40))
def test_the_state_machine_and_its_events_follow_a_model(steps: list[tuple[str, str, Any, float | None]]) -> None:
    machine, now = Dict(), 0.0
    model: dict[str, tuple[int, float]] = {}
    told: dict[str, int] = {}
    for step, key, value, ttl in steps:
        old, deadline = model[key][0] if key in model else None, now + (ttl or math.inf)
        if step == "set":
            machine.set(key, value, ttl)
            model[key] = value, deadline
        elif step == "delete":
            assert machine.delete(key) == (model.pop(key, None) is not None)
        elif step == "compare":
            assert machine.compare_and_set(key, value, 1, ttl) == (old == value)
            model |= {key: (1, deadline)} if old == value else {}
        elif step == "touch":
            assert machine.touch(key, ttl) == (old is not None)
            model |= {} if old is None else {key: (old, deadline)}
        elif step == "time":
            machine.paxos.steady = now = now + 1
        elif step == "wake":
            machine.wake()
        else:
            machine = restored(machine)
        model = {name: entry for name, entry in model.items() if entry[0] is not None and entry[1] > now}
        values = {name: entry[0] for name, entry in model.items()}
        assert machine.get(key) == values.get(key)
        assert listed(machine, key) == sorted(item for item in values.items() if item[0].startswith(key))
        for topic, event in machine.paxos.emitted:
            if event.kind == "set":
                told[topic.removeprefix("dict/")] = event.value
            else:
                del told[topic.removeprefix("dict/")]
        machine.paxos.emitted.clear()
        if (due := machine.wake_at() or math.inf) > now:
            assert told == values
            assert due == min((entry[1] for entry in model.values()), default=math.inf)


def test_many_keys_expire_in_pieces_but_are_gone_at_once() -> None:
    machine = Dict()
    for i in range(200):
        machine.set(f"{i:03}", i, 1)
    machine.paxos.steady = 1
    machine.paxos.emitted.clear()
    machine.wake()
    assert len(machine.paxos.emitted) == dictionary.EXPIRED_KEYS_AT_ONCE
    assert machine.get("199") is None
    assert machine.page("").last is not None, "keys that are due count for the size of a page"
    assert listed(machine) == []
    assert not machine.touch("199", 5)
    machine.paxos.emitted.clear()
    machine.set("198", "new")
    assert [event.kind for topic, event in machine.paxos.emitted if topic == "dict/198"] == ["expired", "set"]
    for i in range(90):
        machine.set(f"new {i}", i)
    assert machine.wake_at() is None, "writes remove due keys faster than they add keys"


def test_a_page_is_bounded_in_bytes() -> None:
    machine = Dict()
    for key in "abc":
        machine.set(key, LARGE)
    assert machine.page("").items == [("a", LARGE)]
    assert [key for key, _ in listed(machine)] == ["a", "b", "c"]


# -- the handles


def test_a_dict_works_at_nodes_at_clients_and_in_groups(sim_cluster: Any) -> None:
    world = sim_cluster(Settings, kinds={"both": {0: Counter, 1: Settings}})
    theme = Theme(datetime.date(2026, 12, 24))

    async def story() -> None:
        node, client = world.node(1), await world.connect(2)
        group = await node.create_group("a", kind="both")
        for writer, reader in ((node, client), (client.group("a"), group)):
            here, there = Settings.on(writer), Settings.on(reader)
            await here.set("ui/theme", theme)
            await here.set("uj", 0)
            async with there.watch("ui/") as watch:
                assert await take(watch, 2) == [("present", "ui/theme", theme), LOADED]
                assert not await here.compare_and_set("ui/size", 1, 2)
                assert await here.compare_and_set("ui/size", None, 2, ttl=60)
                assert await here.touch("ui/size", 3)
                assert await there.items("ui/") == [("ui/size", 2), ("ui/theme", theme)]
                assert await there.items(after="ui/size", limit=1) == [("ui/theme", theme)]
                assert [await here.delete("ui/theme") for _ in "12"] == [True, False]
                assert await take(watch, 2) == [("set", "ui/size", 2), ("deleted", "ui/theme", None)]
                assert await watch.get(2.5) is None
                assert await there.get("ui/size") == 2
                await world.sleep(0.6)
                assert await there.get("ui/size") is None, "also in an idle group"
                assert await take(watch, 1) == [("expired", "ui/size", None)]
            assert [change async for change in watch] == []

    world.run(story())


def test_a_dict_and_a_counter_work_with_threads(tmp_path: Path) -> None:
    serve, machines = f"unix:{tmp_path}/socket", {0: Settings, 1: Counter}
    theme = Theme(datetime.date(2026, 12, 24))
    with (
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=machines, serve=serve) as node,
        paxos.connect_sync(serve) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        for name, group in {"node": node, "client": client}.items():
            shared, counter = Settings.on(group, timeout=DEADLINE), Counter.on(group, name, timeout=DEADLINE)
            assert [counter.add(2), counter.total()] == [2, 2]
            shared.set(name, theme)
            assert shared.items(name) == [(name, shared.get(name))] == [(name, theme)]
            with shared.watch(name) as watch:
                assert [next(watch).value, next(watch).kind] == [theme, "loaded"]
                assert shared.compare_and_set(name, theme, 1, ttl=0.1)
                assert [next(watch).kind, next(watch).kind] == ["set", "expired"]
                rest = pool.submit(list, watch)
            assert rest.result(DEADLINE) == [], "close ends the iteration of another thread"
        node.admin.checkpoint()


@pytest.mark.usefixtures("small_pieces")
def test_a_watch_continues_at_any_node_after_any_change(sim_cluster: Any) -> None:
    world = sim_cluster(Dict)

    async def story() -> None:
        shared = Dict.on(world.node(1))
        for key in "abcde":
            await shared.set(key, 0)
        watch = shared.watch()
        changes = [await anext(watch)]
        for key, value in (("a", 1), ("d", 1), ("d", 2), ("e", None)):  # between two pages
            await shared.set(key, value)
        cursors = [watch.cursor]
        while (change := await watch.get(1)) is not None:
            changes.append(change)
            cursors.append(watch.cursor)
        expected = [(change.kind, change.key, change.value) for change in changes]
        assert expected == [
            *[("present", key, 0) for key in "abc"],
            *[("set", "a", 1), ("set", "d", 1), ("set", "d", 2), LOADED, ("deleted", "e", None)],
        ]
        for at, change in enumerate(changes):
            for cursor in (change.cursor, cursors[at]):
                async with Dict.on(world.node(2 + at % 2)).watch(after=cursor) as again:
                    assert await take(again, len(changes) - at - 1) == expected[at + 1 :]
                    assert await again.get(0.1) is None

    world.run(story())


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("changed", ["", "a", "c", "d", "g", "cg", "gc", "dc"])
def test_a_copy_is_complete_at_its_mark(sim_cluster: Any, changed: str) -> None:
    """A page leaves out the keys that have changed since the first page. The mark must wait for their events."""
    world = sim_cluster(Dict, nodes=1)

    async def story() -> None:
        shared = Dict.on(world.node(1))
        await world.node(1).execute_many([Dict.set(f"in/{key}", 0) for key in "abcdefg"])
        watch = shared.watch("in/")
        keys = {(await anext(watch)).key}
        await world.node(1).execute_many([Dict.set(key, 1) for key in (*[f"in/{each}" for each in changed], "out")])
        async with asyncio.timeout(DEADLINE):
            while (change := await anext(watch)).kind != "loaded":
                keys.add(change.key)
        assert keys == {f"in/{key}" for key in "abcdefg"}
        while (later := await watch.get(1)) is not None:
            assert later.kind == "set"

    world.run(story())


def test_a_watch_reads_large_values_and_never_goes_back(sim_cluster: Any) -> None:
    world = sim_cluster(Dict, nodes=1, max_value=1 << 20)

    async def story() -> None:
        shared = Dict.on(world.node(1))
        watch = shared.watch()
        assert await take(watch, 1) == [LOADED]
        for value in (LARGE, 1, LARGE + b"!"):
            await shared.set("k", value)
        assert await take(watch, 2) == [("set", "k", 1), ("set", "k", LARGE + b"!")]

    world.run(story())


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("at_client", [False, True])
@pytest.mark.parametrize("anew", [False, True], ids=["same watch", "after its cursor"])
def test_a_cancelled_wait_loses_no_change(sim_cluster: Any, at_client: bool, anew: bool) -> None:
    world = sim_cluster(Dict)
    large = bytes(17_000)

    async def story() -> None:
        shared = Dict.on(await world.connect(2) if at_client else world.node(2))

        async def use(watch: AsyncWatch[Any], prefix: str, seen: list[Any]) -> None:
            while len(seen) < 6:
                if len(seen) == 4:  # with keys, because this part may run twice
                    for key, value in (("a", large), ("b", None)):
                        await shared.compare_and_set(prefix + key, key, value, idempotency_key=prefix + key)
                seen.append((await anext(watch)).value)

        for moment in itertools.count():
            prefix, seen = f"{moment}/", list[Any]()
            await world.node(1).execute_many([Dict.set(prefix + key, key) for key in "abc"])
            watch = shared.watch(prefix)
            cut = await cancel_at(partial(use, watch, prefix, seen), moment)
            if anew:
                watch.close()
                watch = shared.watch(prefix, after=watch.cursor)
            async with asyncio.timeout(DEADLINE), watch:
                await use(watch, prefix, seen)
                assert seen == ["a", "b", "c", None, large, None]
                assert await watch.get(0.05) is None
            if not cut.cancelled:
                assert moment >= 10
                return

    world.run(story())


def test_a_late_cursor_is_an_error_but_that_of_a_quiet_watch_advances(sim_cluster: Any) -> None:
    world = sim_cluster(Dict, nodes=1)

    async def story() -> None:
        shared = Dict.on(world.node(1))
        await shared.set("quiet", 0)
        watch = shared.watch("quiet")
        first = await anext(watch)
        assert await take(watch, 1) == [LOADED]
        await world.node(1).execute_many([Dict.set("busy", bytes(16_000))] * 300)
        late = shared.watch("quiet", after=first.cursor)
        for _ in "12":
            with pytest.raises(paxos.EventsLost):
                await anext(late)
        assert await take(shared.watch("quiet"), 2) == [("present", "quiet", 0), LOADED], "a new watch has a new mark"
        await shared.set("quiet", 1)
        assert await take(shared.watch("quiet", after=watch.cursor), 1) == [("set", "quiet", 1)]

    world.run(story())


def test_a_watch_at_a_node_that_is_cut_off_moves_or_fails(sim_cluster: Any) -> None:
    world = sim_cluster(Dict)

    async def story() -> None:
        await Dict.on(world.node(1)).set("flag", "old")
        stays, moves = Dict.on(world.node(3)).watch(), Dict.on(await world.connect(3, 2), timeout=20).watch()
        assert await take(stays, 2) == await take(moves, 2) == [("present", "flag", "old"), LOADED]
        world.partition([1, 2], [3])
        await Dict.on(world.node(1), timeout=20).set("flag", "new")
        assert await take(moves, 1) == [("set", "flag", "new")]
        with pytest.raises(paxos.NotAvailable):
            await stays.get(15)
        world.heal()
        await world.settle()
        assert await take(stays, 1) == [("set", "flag", "new")]

    world.run(story())


def test_bad_input_is_named_and_stops_no_node(sim_cluster: Any) -> None:
    world = sim_cluster(Dict, nodes=1, kinds={"dict": Dict})

    async def story() -> None:
        shared = Dict.on(world.node(1))
        for ttl in (-1, 0, math.nan, math.inf, "5"):
            for call in (shared.set("k", 1, ttl=ttl), shared.touch("k", ttl)):  # type: ignore[arg-type]
                with pytest.raises(paxos.InvalidValue, match=rf"the argument ttl must be .* but is the \w+ '?{ttl}"):
                    await call
        with pytest.raises(paxos.InvalidValue, match=r"Dict.set: the argument key must be str with max_length=1000"):
            await shared.set("x" * 1001, 1)
        with pytest.raises(paxos.InvalidValue, match=r"the argument prefix must be str with max_length=1000"):
            shared.watch("x" * 1001)
        with pytest.raises(paxos.InvalidValue, match=r"Dict.set: the argument value needs the class Theme"):
            await shared.set("x", Theme(datetime.date.min))
        with pytest.raises(paxos.ConfigError, match="limit=-1 must be"):
            await shared.items(limit=-1)
        with pytest.raises(paxos.ConfigError, match="timeout=nan must be"):
            await shared.watch().get(math.nan)
        with pytest.raises(OverflowError, match="would be a number of 20,001 bits"):
            Counter().add("c", 1 << 20_000)

        deep: Any = 0
        for _ in range(64):
            deep = [deep]
        odd = {"\U0010ffff" * 1000: deep, "\ud800.": Decimal(1), "": 1 << 14_000}
        watch = shared.watch()
        assert await take(watch, 1) == [LOADED]
        for key, value in odd.items():
            await shared.set(key, value)
            assert await take(watch, 1) == [("set", key, value)]
            assert not await shared.compare_and_set(key, Decimal("sNaN"), 0)

        cursor = (await anext(shared.watch())).cursor
        other = Dict.on(await world.node(1).create_group("a", kind="dict"))
        await other.set("k", 0)
        for after in ("", "é.é.é.é", 17, cursor[:-1], cursor.replace(".3.", ".2."), cursor):
            with pytest.raises(paxos.ConfigError, match="cursor"):
                await anext((other if after is cursor else shared).watch(after=after))  # type: ignore[arg-type]

    world.run(story())


async def follow(shared: AsyncDict, world: SimCluster, seen: dict[str, Any]) -> None:
    """Keeps a copy of the dict. It cancels its waits, and often continues with a new watch."""
    watch, newest = shared.watch(), dict[str, int]()
    while True:
        with contextlib.suppress(paxos.NotAvailable, TimeoutError):
            async with asyncio.timeout(world.random.choice([0, 0.0003, 0.002, 1])):
                change = await anext(watch)
            seen[change.key] = change.value
            if change.value is not None:
                assert change.value[0] > newest.get(change.key, -1), "no value comes twice, or after a newer one"
                newest[change.key] = change.value[0]
        if world.random.random() < 0.1:
            watch.close()
            watch = shared.watch(after=watch.cursor)


@pytest.mark.long
@pytest.mark.usefixtures("small_pieces")
@first_seeds(1)
@simulate(Dict, seeds=5, faults="network,partition,pause,leadership", seconds=4)
async def test_simulated_watches_see_the_newest_values(world: SimCluster) -> None:
    groups = [world.node(1), world.node(2), await world.connect(3, 1, 2)]
    copies: list[dict[str, Any]] = []
    async with asyncio.TaskGroup() as group:
        tasks, count = [], 0
        while world.now < world.seconds or len(tasks) < len(groups):
            if (count := count + 1) % 8 == 0 and len(tasks) < len(groups):
                copies.append({})
                tasks.append(group.create_task(follow(Dict.on(groups[len(tasks)]), world, copies[-1])))
            value = world.random.choice([None, (count, b""), (count, b""), (count, bytes(17_000))])
            shared = Dict.on(world.random.choice(groups), timeout=600)
            await shared.set(f"{world.random.randint(1, 7)}", value, ttl=world.random.choice([None, None, 0.2]))
            await world.sleep(0.03)
        await world.settle()
        await world.sleep(10)
        expected = dict(await Dict.on(world.node(1)).items())
        for seen in copies:
            assert {key: value for key, value in seen.items() if value is not None} == expected
        for task in tasks:
            task.cancel()


# -- counters


def test_counters_add_and_never_overflow(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 1, machine={0: Dict, 1: Counter}) as nodes:
            visits = Counter.on(nodes[1], "visits", machine=1)
            assert [await visits.add(), await visits.add(5), await visits.total()] == [1, 6, 6]
            assert [await visits.add(2, key="k") for _ in range(2)] == [8, 8]
            with pytest.raises(
                OverflowError, match=r"the counter 'visits' would be 9223372036854775813, but the limit"
            ):
                await visits.add((1 << 63) - 3)
            assert await visits.total() == 8
            assert await Counter.on(nodes[1], "other").total() == 0
            assert await nodes[1].admin.checkpoint()
            with pytest.raises(TypeError, match="the state machine is a Dict"):
                await Counter.on(nodes[1], "visits", machine=0).add()

    asyncio.run(main())


def test_a_counter_at_zero_takes_no_memory() -> None:
    counter = Counter()
    counter.add("a", 5)
    assert counter.add("a", -5) == 0
    assert counter._totals == {}
