"""Which writes a local read must wait for, and what it gets from its node's engine, in simulated clusters (rule 95)."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from typing import Any, NamedTuple

import pytest

from paxos import Table, Tuning, command, query
from paxos.api.group import Group
from paxos.group.group_runtime import GroupRuntime
from paxos.remote.client._seat_line import NO_INDEX, WAIT_SECONDS
from paxos.testing import Link, SimCluster
from simulation.local_reader import LocalReader, Sharer
from simulation.local_reads import Item, Store


class Shop(Store):
    notes: Table[str, bytes]

    @command
    def note(self, keys: list[str], size: int = 1) -> bytes:
        self.notes.update(dict.fromkeys(keys, bytes(size)))
        return bytes(min(size, 70_000))

    @query
    def noted(self, keys: list[str]) -> list[bool]:
        return [key in self.notes for key in keys]

    @query
    def notes_from(self, start: str, stop: str) -> list[str]:
        return [*self.notes.keys(start=start, stop=stop)]

    @query
    def first(self) -> int:
        return next(iter(self.items))

    @query
    def times(self) -> tuple[float, float]:
        return self.paxos.steady, self.paxos.now


class WiderShop(Shop):
    more: Table[int, int]


def side_of(sim: SimCluster, node: int, group: str = "") -> GroupRuntime:
    return next(side for side in sim.cluster.replicas[node - 1].groups.running.values() if side.name == group)


class Worker(NamedTuple):
    sharer: Sharer
    reader: LocalReader

    async def need(self) -> int:
        return await self.reader.wait(self.reader.seat.ask)

    async def allows(self, query: object) -> bool:
        """Whether a linearizable read may use the version that was published last."""
        need = await self.need()
        assert self.sharer.version is not None
        assert need > self.sharer.version.applied
        return self.reader.attempt(query, need)[0]


@asynccontextmanager
async def worker_at(sim: SimCluster, node: int, group: str = "") -> AsyncIterator[Worker]:
    await sim.settle()
    with closing(Sharer(side_of(sim, node, group))) as sharer:
        sharer.publish()
        await sim.sleep(0.01)
        yield Worker(sharer, sharer.reader())


def roles(sim: SimCluster) -> tuple[int, int, int]:
    """Returns the leader and the two followers."""
    leader = sim.cluster.leader()
    assert leader is not None
    first, second = {1, 2, 3} - {leader.id}
    return leader.id, first, second


def play(story: Callable[[SimCluster], Awaitable[None]], **options: Any) -> None:
    async def main() -> None:
        for key, colour in (2, 0), (4, 1), (8, 3):
            await sim.execute(Shop.put(key, colour))
        await story(sim)

    with SimCluster(Shop, kinds={"shop": Shop}, **options) as sim:
        sim.run(main())


LONG = "x" * 200

#: A write, the queries that must wait for it, and some that need not.
CASES = {
    "a row": (Shop.put(4, 1, 5), [Shop.item(4), Shop.between(3, 5, False)], [Shop.item(2), Shop.coloured(1), Shop.first()]),
    "a deleted row": (Shop.put(2, None), [Shop.item(2), Shop.has(2), Shop.first()], [Shop.item(8), Shop.coloured(3)]),
    "an absent key": (Shop.put(6, 2), [Shop.has(6), Shop.item(6)], [Shop.has(5), Shop.item(7), Shop.noted(["6"])]),
    "an empty range": (
        Shop.put(6, 2), [Shop.between(5, 7, False), Shop.between(5, 7, True), Shop.coloured(2)],
        [Shop.between(9, 20, False), Shop.between(0, 2, True), Shop.coloured(0)],
    ),
    "the end of a table": (Shop.put(99, 0), [Shop.between(9, 100, False), Shop.between(9, 100, True)], [Shop.first()]),
    "an empty table": (Shop.note(["b"]), [Shop.noted(["b"]), Shop.notes_from("a", "c")], [Shop.size(False), Shop.noted(["a"])]),
    "len": (Shop.put(6, 2), [Shop.size(False), Shop.size(True)], [Shop.noted([])]),
    "a cleared table": (Shop.clear(), [Shop.item(4), Shop.coloured(1), Shop.size(False)], [Shop.noted(["a"])]),
    "an attribute": (Shop.say(1), [Shop.said(False), Shop.said(True)], [Shop.item(2), Shop.size(False)]),
    "another attribute": (Shop.put(2, 0), [Shop.said(True)], [Shop.said(False)]),
    "zones": (Shop.visit(False), [Shop.early_visits()], [Shop.item(2)]),
    "the context": (Shop.note([]), [Shop.facts(), Shop.times()], [Shop.item(2)]),
    "long keys": (Shop.note([LONG + "a"]), [Shop.noted([LONG + "a"]), Shop.notes_from(LONG, "y")], [Shop.noted([LONG + "b"])]),
    "many reads": (
        Shop.note(["k700"]), [Shop.noted([f"k{number}" for number in range(1000)])],
        [Shop.noted([f"j{number}" for number in range(1000)])],
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES)
def test_a_read_waits_exactly_for_the_writes_that_touch_it(case: str) -> None:
    write, touched, untouched = CASES[case]

    async def story(sim: SimCluster) -> None:
        leader, follower, _ = roles(sim)
        async with worker_at(sim, leader) as first, worker_at(sim, follower) as second:
            await sim.execute(write)
            for worker in first, second:
                assert [each for each in touched if await worker.allows(each)] == []
                assert [each for each in untouched if not await worker.allows(each)] == []

    play(story)


def test_the_engine_finds_the_keys_in_write_sets_of_any_shape() -> None:
    async def story(sim: SimCluster) -> None:
        dice, node = random.Random(1), sim.node(1)
        for round_, (calls, size) in enumerate([(1, 0), (3, 200), (40, 1), (2, 20_000), (1, 70_000)]):
            keys = [f"{round_} {number}" + "x" * dice.choice([0, 130, 300]) for number in range(calls)]
            async with worker_at(sim, 2) as worker:
                await asyncio.gather(
                    *(node.execute(Shop.note([key], size), key=dice.choice([None, key[:9]])) for key in keys)
                )
                assert [key for key in keys if await worker.allows(Shop.noted([key]))] == []
                assert await worker.allows(Shop.noted([key + "." for key in keys]))

    play(story, max_value=1 << 20)


def test_the_engine_finds_the_keys_of_many_state_machines_in_one_write_set() -> None:
    async def story() -> None:
        async def note(key: str) -> None:
            await asyncio.gather(*(sim.node(1).execute(Shop.note([key]), machine=id_) for id_ in ids))

        await note("first")
        async with worker_at(sim, 2) as worker:
            await note("a")
            assert [await worker.allows(Shop.noted([key])) for key in "ab"] == [False, True]

    ids = range(17)  # from 16 entries on, MessagePack has another form for a map
    with SimCluster(dict.fromkeys(ids, Shop)) as sim:
        sim.run(story())


async def many_write_sets(sim: SimCluster) -> None:
    for round_ in range(6):
        await sim.execute(Shop.note([f"{round_} {number}" for number in range(200)]))


async def new_schema(sim: SimCluster) -> None:
    await (await sim.deploy(roles(sim)[2], WiderShop)).wait_ready()


async def checkpoint(sim: SimCluster) -> None:
    leader, follower, other = roles(sim)
    sim.partition([follower], [leader, other])
    for _ in range(100):
        await sim.node(leader).execute(Shop.note(["a"], 30_000))
        await sim.node(leader).execute(Shop.note(["a"], 0))
    for node in leader, other, leader, other:
        await sim.node(node).admin.checkpoint()
    await sim.settle()
    assert side_of(sim, follower).applier.restores


UNMARKED: dict[str, Callable[[SimCluster], Awaitable[object]]] = {
    "a full board": many_write_sets,
    "many keys": lambda sim: sim.execute(Shop.note([str(number) for number in range(300)])),
    "a large value": lambda sim: sim.execute(Shop.note(["a"], 200_000)),
    "a value in parts": lambda sim: sim.execute(Shop.note(["a", "b", "c"], 500_000)),
    "a record": lambda sim: sim.node(1).admin.set_quota(1 << 40),
    "a new schema": new_schema,
    "a checkpoint": checkpoint,
}


@pytest.mark.parametrize("case", UNMARKED)
def test_an_instance_without_marks_touches_every_read(case: str) -> None:
    async def story(sim: SimCluster) -> None:
        async with worker_at(sim, roles(sim)[1]) as worker:
            await UNMARKED[case](sim)
            assert not await worker.allows(Shop.item(2))
            await sim.settle()
            worker.sharer.publish()
            await sim.execute(Shop.say(1))
            assert await worker.allows(Shop.item(2))

    play(story, max_value=4 << 20 if "value" in case else 1 << 16, tuning=Tuning(checkpoint_instances=0))


def test_the_instances_before_the_sharing_have_no_marks() -> None:
    async def story(sim: SimCluster) -> None:
        async with worker_at(sim, 1) as earlier:
            version = earlier.sharer.version
        await sim.execute(Shop.put(2, 1))
        async with worker_at(sim, 1) as worker:
            worker.sharer.version = version
            assert not await worker.allows(Shop.item(2))

    play(story)


def test_open_instances_have_marks_that_only_a_lease_may_trust() -> None:
    async def story(sim: SimCluster) -> None:
        leader, *others = roles(sim)
        async with worker_at(sim, leader) as first:
            sim.partition([leader], others)
            write = asyncio.ensure_future(sim.node(leader).execute(Shop.put(2, 1)))
            await sim.sleep(0.01)

            def check(reader: LocalReader) -> None:
                need = reader.seat.board.chosen + 1
                assert not reader.attempt(Shop.item(4), need)[0]
                assert reader.attempt(Shop.item(4), need, is_leased=True)[0]
                assert not reader.attempt(Shop.item(2), need, is_leased=True)[0]

            check(first.reader)
            with closing(Sharer(first.sharer.side)) as later:
                later.publish()
                await sim.sleep(0.01)
                check(later.reader())
            write.cancel()

    play(story)


def test_after_a_conflict_the_query_runs_again_on_the_next_version() -> None:
    async def story(sim: SimCluster) -> None:
        async with worker_at(sim, roles(sim)[1]) as worker:
            await sim.execute(Shop.put(2, 3))
            sim.loop.call_later(0.1, worker.sharer.publish)
            answers = await asyncio.gather(worker.reader.read(Shop.item(2)), worker.reader.read(Shop.item(4)))
            assert [each and (each.result, each.runs) for each in answers] == [(Item(3), 2), (Item(1), 1)]

    play(story)


def test_a_node_that_publishes_nothing_gets_only_the_reads_with_a_conflict() -> None:
    async def story(sim: SimCluster) -> None:
        async with worker_at(sim, roles(sim)[1]) as worker:
            await sim.execute(Shop.put(2, 3))
            begun = sim.now
            assert [await worker.reader.read(Shop.item(2)) for _ in range(5)] == [None] * 5
            assert await worker.reader.read(Shop.item(4))
            assert WAIT_SECONDS <= sim.now - begun < 1.5 * WAIT_SECONDS
            worker.sharer.publish()
            await sim.execute(Shop.put(2, 0))
            sim.loop.call_later(0.1, worker.sharer.publish)
            assert await worker.reader.read(Shop.item(2))

    play(story)


def test_a_silent_node_delays_only_the_first_read() -> None:
    async def story(sim: SimCluster) -> None:
        async with worker_at(sim, follower := roles(sim)[1]) as worker:
            sim.cluster.world.pause(follower - 1, 3 * 10**9)
            begun = sim.now
            assert [await worker.need() for _ in range(5)] == [NO_INDEX] * 5
            assert WAIT_SECONDS <= sim.now - begun < 1.5 * WAIT_SECONDS

    play(story)


def test_a_read_waits_only_while_its_node_knows_a_leader() -> None:
    async def story(sim: SimCluster) -> None:
        leader, follower, third = roles(sim)
        async with worker_at(sim, follower) as worker:
            sim.partition([follower], [leader, third])
            first = asyncio.ensure_future(worker.need())
            async for known in sim.node(follower).leaders():
                if known is None:
                    break
            assert await asyncio.wait_for(first, 0.21) == NO_INDEX  # a simulated worker looks only so often
            assert await asyncio.wait_for(worker.need(), 0.01) == NO_INDEX
            sim.heal()
            await sim.node(follower).wait_ready()
            assert await worker.need() != NO_INDEX

    play(story)


def test_a_node_that_is_cut_off_confirms_no_read_and_delays_only_the_first() -> None:
    async def story(sim: SimCluster) -> None:
        leader, *others = roles(sim)
        async with worker_at(sim, leader) as worker:
            sim.partition([leader], others)
            begun = sim.now
            assert [await worker.need() for _ in range(5)] == [NO_INDEX] * 5
            assert sim.now - begun < 1.5 * WAIT_SECONDS
            await sim.node(others[0]).execute(Shop.put(2, 3))
            await sim.settle()
            await sim.sleep(1)
            assert not await worker.allows(Shop.item(2))

    play(story)


def test_far_from_the_leader_a_read_waits_for_no_earlier_question() -> None:
    round_trip = 0.05

    async def story(sim: SimCluster) -> None:
        async def read(worker: Worker, at: float) -> float:
            await sim.sleep(at)
            answered: list[float] = []
            begun = sim.now
            assert worker.reader.seat.ask(lambda _: answered.append(sim.now))
            while not answered:
                await sim.sleep(0.001)
                worker.reader.poll()
            return round((answered[0] - begun) / round_trip, 1)

        await sim.sleep(3)
        async with worker_at(sim, roles(sim)[1]) as worker:
            assert await asyncio.gather(*(read(worker, step * round_trip / 5) for step in range(10))) == [1] * 10

    play(story, links=Link(round_trip=round_trip))


def test_tasks_that_ask_together_share_a_question() -> None:
    async def story(sim: SimCluster) -> None:
        async with worker_at(sim, roles(sim)[0]) as worker:
            rounds = worker.sharer.side.engine.status().read_rounds
            assert NO_INDEX not in await asyncio.gather(*(worker.need() for _ in range(500)))
            assert worker.sharer.side.engine.status().read_rounds - rounds <= 2

    play(story)


async def new_group(sim: SimCluster, name: str) -> Group:
    await sim.node(1).create_group(name, kind="shop")
    await (group := sim.node(1).group(name)).execute(Shop.say(1))
    return group


def test_in_an_idle_group_the_times_run_on_as_at_the_node() -> None:
    async def story(sim: SimCluster) -> None:
        await new_group(sim, "idle")
        await sim.sleep(200)  # until the nodes have compared their states
        for node in 1, 2, 3:
            async with worker_at(sim, node, "idle") as worker:
                before = await sim.node(node).group("idle").read(Shop.times())
                await sim.sleep(20)
                assert worker.reader.seat.board.clocks() is None  # the group sleeps
                for each in 1, 2, 3:
                    sim.set_clock(each, 0.5 * node)
                await sim.sleep(3)
                answer = await worker.reader.read(Shop.times())
                at_node = await sim.node(node).group("idle").read(Shop.times(), consistency="stale")
                assert answer is not None
                assert answer.result == pytest.approx(at_node, rel=0, abs=0.005)
                assert (at_node[0] - before[0], at_node[1] - before[1]) == pytest.approx((23, 23.5), abs=0.1)

    play(story)


def test_without_a_leader_only_the_node_can_tell_the_time() -> None:
    async def story(sim: SimCluster) -> None:
        leader, follower, other = roles(sim)
        async with worker_at(sim, follower) as worker:
            assert worker.reader.attempt(Shop.times(), 0)[0]
            assert not worker.reader.tracker.needs_node
            sim.partition([follower], [leader, other])
            await sim.sleep(3)
            worker.sharer.publish()
            worker.reader.attempt(Shop.times(), 0)
            assert worker.reader.tracker.needs_node
            worker.reader.attempt(Shop.facts(), 0)
            assert not worker.reader.tracker.needs_node

    play(story)


def test_each_group_has_its_own_marks_and_a_drop_ends_its_seats() -> None:
    async def story(sim: SimCluster) -> None:
        first, second = await new_group(sim, "first"), await new_group(sim, "second")
        async with worker_at(sim, 2, "first") as one, worker_at(sim, 2, "second") as other:
            await asyncio.gather(first.execute(Shop.say(2)), second.execute(Shop.put(1, 1)))
            assert [await each.allows(Shop.said(False)) for each in (one, other)] == [False, True]
            await sim.node(1).drop_group("first")
            await sim.sleep(10)
            assert (await one.need(), one.reader.seat.is_closed) == (NO_INDEX, True)
            assert await other.need() != NO_INDEX

    play(story)
