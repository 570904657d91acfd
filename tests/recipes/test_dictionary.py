"""The replicated dict and the counters of ``paxos.recipes``."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book, cluster
from paxos.recipes import AsyncDict, Change, Counter, Dict, HistoryLost, dictionary
from paxos.testing import SimCluster, simulate


async def take(changes: AsyncIterator[Change], count: int) -> list[tuple[str, Any]]:
    async with asyncio.timeout(DEADLINE):
        found = [await anext(changes) for _ in range(count)]
    return [(change.key, change.value) for change in found]


def test_a_dict_works_at_nodes_and_in_other_processes(tmp_path: Path) -> None:
    async def main() -> None:
        serve = f"unix:{tmp_path}/socket"
        async with (
            paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Dict, serve=serve) as node,
            paxos.connect(serve) as client,
        ):
            for here, there in ((Dict.on(node), Dict.on(client)), (Dict.on(client), Dict.on(node))):
                changes = there.watch("color/")
                await here.set("color/sky", ["blue", float("nan")])
                assert (await take(changes, 1))[0][1][0] == "blue"
                assert await there.compare_and_set("color/sky", "blue", "grey") is False
                await there.set("color/sky", "blue")
                assert await there.compare_and_set("color/sky", "blue", {"day": "blue", "night": None})
                assert await here.get("color/sky") == {"day": "blue", "night": None}
                await here.set("other", 1)
                assert await here.items("color/") == [("color/sky", {"day": "blue", "night": None})]
                assert await here.delete("color/sky") is True
                assert await here.delete("color/sky") is False
                assert await here.get("color/sky") is None
                async with asyncio.timeout(DEADLINE):
                    while (change := await anext(changes)).value is not None:
                        assert change.key == "color/sky"

    asyncio.run(main())


def test_a_watch_continues_at_another_node_after_its_last_change(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, machine=Dict) as nodes:
            dicts = {i: Dict.on(node, timeout=DEADLINE) for i, node in nodes.items()}
            for key in "abc":
                await dicts[1].set(key, key)
            changes = dicts[1].watch()
            last = [await anext(changes) for _ in "ab"][-1]
            await dicts[2].delete("a")
            await dicts[2].set("b", "new")
            again = dicts[3].watch(after=last.number)
            assert await take(again, 3) == [("c", "c"), ("a", None), ("b", "new")]

    asyncio.run(main())


def test_a_lost_history_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dictionary, "REMEMBERED", 2)
    machine = Dict()
    for key in "abcd":
        machine.set(key, 1)  # changes 1 to 4
    for key in "abc":
        assert machine.delete(key)  # changes 5 to 7, of which 5 is forgotten
    assert len(machine._deleted) == 2
    assert machine.changes("", 4).since is None
    assert machine.changes("", 5).since == [Change("b", None, 6), Change("c", None, 7)]
    assert machine.changes("", 0).since == [Change("d", 1, 4)]


def test_a_watch_after_an_unknown_change_is_refused(sim_cluster: Any) -> None:
    world = sim_cluster(Dict)

    async def story() -> None:
        await Dict.on(world.node(1)).set("a", 1)
        with pytest.raises(
            HistoryLost, match=r"watch\(after=17\), but the newest change of this dict has the number 1"
        ):
            await anext(Dict.on(world.node(2)).watch(after=17))
        assert await Dict.on(world.node(2)).delete("a")
        for key in ("", "\n", "x" * 1000):
            await Dict.on(world.node(2)).set(key, None)
        with pytest.raises(paxos.InvalidValue, match=r"Dict.set: the argument key must be str with max_length=1000"):
            await Dict.on(world.node(2)).set("x" * 1001, 1)
        with pytest.raises(paxos.InvalidValue, match=r"Dict.set: the argument value is of the class object"):
            await Dict.on(world.node(2)).set("x", object())

    world.run(story())


def test_a_dict_keeps_its_history_in_checkpoints() -> None:
    machine, copy = Dict(), Dict()
    for i in range(3000):
        machine.set(f"{i % 700}", float("nan"))
        machine.delete(f"{i % 7}")
    file = io.BytesIO()
    machine.snapshot(file)
    file.seek(0)
    copy.restore(file)
    assert copy.digest() == machine.digest()
    assert [change.key for change in copy.changes("", 2000).since or ()] == [
        change.key for change in machine.changes("", 2000).since or ()
    ]


async def follow(shared: AsyncDict, seen: dict[str, Any]) -> None:
    """Keeps a copy of the dict, whatever errors there are."""
    after = 0
    while True:
        try:
            async for change in shared.watch(after=after):
                assert change.number > after, "no change comes twice"
                after = change.number
                seen[change.key] = change.value
        except paxos.Refused:
            await asyncio.sleep(0.1)


@simulate(Dict, seeds=5, faults="network,partition,pause,mastership", seconds=4)
async def test_simulated_watches_see_the_newest_values(world: SimCluster) -> None:
    seen: dict[int, dict[str, Any]] = {1: {}, 2: {}, 3: {}}
    tasks = [asyncio.create_task(follow(Dict.on(world.node(i)), seen[i])) for i in seen]
    while world.now < world.seconds:
        shared = Dict.on(world.node(world.random.randint(1, 3)), timeout=1)
        try:
            if world.random.random() < 0.3:
                await shared.delete(f"{world.random.randint(1, 5)}")
            else:
                await shared.set(f"{world.random.randint(1, 5)}", world.now)
        except paxos.PaxosError:
            await world.sleep(0.1)
        await world.sleep(0.02)
    await world.settle()
    await world.sleep(1)
    for i in seen:
        expected = dict(await Dict.on(world.node(i)).items())
        assert {key: value for key, value in seen[i].items() if value is not None} == expected
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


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


def test_a_node_for_threads_takes_the_commands(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Dict) as node:
        node.wait_ready(DEADLINE)
        node.propose(Dict.set("color", "blue"))
        assert node.read(Dict.get("color")) == "blue"
        with pytest.raises(TypeError, match=r"on\(\) takes a paxos.Node, .* With threads, give the commands"):
            Dict.on(node)  # type: ignore[arg-type]
