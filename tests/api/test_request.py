"""``paxos.request()``: the reads of a block share a confirmation (rule 68)."""

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
import paxos.sql
from nodes import DEADLINE
from paxos.api._request import CONFIRMED_SECONDS
from paxos.group.tasks._pending import of_write
from paxos.recipes import Dict, Lock
from paxos.sql.request_block import end_block_reads, reached
from paxos.testing import SimCluster


class Shop(Lock, Dict[int]):
    emits = int
    stock: paxos.Table[str, int]

    @paxos.command(raises=ValueError)
    def put(self, item: str, count: int) -> None:
        if count < 0:
            raise ValueError(count)
        self.stock[item] = count
        self.emit("stock", count)

    @paxos.query
    def count(self, item: str) -> int:
        return self.stock.get(item, 0)


@dataclass
class Scene:
    """A caller at the follower ``own``. ``other`` is the leader, whose calls are outside each block."""

    cluster: SimCluster
    caller: Any
    own: int
    other: paxos.Node

    async def count(self, group: Any = None, **options: Any) -> int:
        count: int = await (group or self.caller).read(Shop.count("tea"), **options)
        return count

    async def shares(self, read: Callable[[], Awaitable[Any]] | None = None) -> bool:
        """Returns whether a read needs no other node."""
        self.cluster.partition([self.own], [node for node in (1, 2, 3) if node != self.own])
        try:
            async with asyncio.timeout(CONFIRMED_SECONDS / 10):
                await (read or self.count)()
        except TimeoutError:
            return False
        finally:
            self.cluster.heal()
        return True

    async def outside[T](self, call: Callable[[], Awaitable[T]]) -> T:
        async def run() -> T:
            return await call()

        return await asyncio.create_task(run(), context=contextvars.Context())


def at_node_and_client(story: Callable[[Scene], Awaitable[None]]) -> Callable[..., None]:
    @pytest.mark.parametrize("where", ["node", "client"])
    def test(where: str) -> None:
        async def main() -> None:
            await cluster.execute(Shop.put("tea", 1))
            leader = cluster.leader()
            assert leader is not None
            own = (await leader.status()).node_id % 3 + 1
            await (await leader.create_group("b", kind="shop")).execute(Shop.put("tea", 7))
            await cluster.settle()
            caller = cluster.node(own) if where == "node" else await cluster.connect(own)
            await story(Scene(cluster, caller, own, leader))

        with SimCluster(Shop, kinds={"shop": Shop}, seed=1) as cluster:
            cluster.run(main())

    return test


@at_node_and_client
async def test_only_the_first_read_of_a_group_asks_the_leader(scene: Scene) -> None:
    caller = scene.caller
    await scene.other.execute(Shop.put("tea", 2))
    with paxos.request():
        assert await scene.count() == 2
        assert await scene.shares()
        assert await scene.shares(lambda: caller.read_many([Shop.count("tea"), Shop.count("rum")]))
        assert await scene.shares(lambda: caller.tables(Shop).get("stock", "tea"))
        assert await scene.count(caller.group("b")) == 7
        assert await scene.shares(lambda: scene.count(caller.group("b")))
    assert not await scene.shares()


@at_node_and_client
async def test_only_a_linearizable_read_of_the_same_group_confirms(scene: Scene) -> None:
    with paxos.request():
        await scene.count(consistency="stale")
        await scene.count(scene.caller.group("b"))
        await scene.count(consistency="lease")
        assert not await scene.shares()
    await scene.cluster.settle()
    with paxos.request():
        await scene.count()
        assert await scene.shares(lambda: scene.count(consistency="lease"))


@at_node_and_client
async def test_a_confirmation_lasts_for_a_limited_time(scene: Scene) -> None:
    with paxos.request():
        await scene.count()
        await asyncio.sleep(CONFIRMED_SECONDS)
        assert not await scene.shares()


@at_node_and_client
async def test_a_failed_read_confirms_nothing(scene: Scene) -> None:
    with paxos.request():
        assert not await scene.shares()
        assert not await scene.shares()


@at_node_and_client
async def test_each_write_ends_the_confirmations_of_all_groups(scene: Scene) -> None:
    group = scene.caller.group("b")
    tables = group.tables(Shop)
    writes: list[Callable[[], Awaitable[object]]] = [
        lambda: group.execute(Shop.put("tea", 3)),
        lambda: group.execute(Shop.put("tea", -1)),
        lambda: group.execute_many([Shop.put("tea", 3)]),
        lambda: group.propose(Shop.put("tea", 3)),
        lambda: group.propose_many([Shop.put("tea", 3)]),
        lambda: group.abandon("key"),
        lambda: tables.change(tables.to_insert("stock", "rum", 1)),
        lambda: scene.caller.create_group("b", kind="shop"),
    ]
    for write in writes:
        with paxos.request():
            await scene.count()
            with contextlib.suppress(ValueError):
                await write()
            assert not await scene.shares()
        await scene.cluster.settle()


@at_node_and_client
async def test_a_read_beside_a_write_confirms_nothing(scene: Scene) -> None:
    for order in 1, -1:
        with paxos.request():
            calls = [lambda: scene.caller.propose(Shop.put("tea", 5)), lambda: scene.caller.read(Shop.count("tea"))]
            await asyncio.gather(*[call() for call in calls[::order]])
            assert not await scene.shares()
        await scene.cluster.settle()


@at_node_and_client
async def test_an_event_ends_the_confirmation(scene: Scene) -> None:
    async with scene.caller.group("b").events() as events:
        await scene.other.group("b").execute(Shop.put("tea", 8))
        await scene.cluster.settle()
        with paxos.request():
            await scene.count()
            assert await events.get() is not None
            assert not await scene.shares()
        await scene.cluster.settle()
        with paxos.request():
            await scene.count()
            assert await events.get(0.001) is None
            assert await scene.shares()


@at_node_and_client
async def test_a_lock_ends_the_confirmation(scene: Scene) -> None:
    async def wait() -> None:
        async with Lock.on(scene.caller.group("b"), "door"):
            assert not await scene.shares()

    held = Lock.on(scene.other.group("b"), "door")
    await held.__aenter__()
    with paxos.request():
        waiter = asyncio.create_task(wait())
        await asyncio.sleep(0.5)
        await scene.count()
        assert await scene.shares()
        await scene.outside(lambda: held.__aexit__(None, None, None))
        await waiter


@at_node_and_client
async def test_recipes_cursors_and_barriers_never_share_and_end_the_confirmation(scene: Scene) -> None:
    caller = scene.caller
    reads: list[Callable[[], Awaitable[object]]] = [
        lambda: Dict.on(caller).get("key"),
        lambda: scene.count(with_cursor=True),
        lambda: caller.read_many(()),
    ]
    for read in reads:
        for second in read, scene.count:
            with paxos.request():
                await scene.count()
                await read()
                assert not await scene.shares(second)
            await scene.cluster.settle()


@at_node_and_client
async def test_a_task_shares_only_while_its_block_lasts(scene: Scene) -> None:
    with paxos.request():
        await scene.count()
        assert await asyncio.create_task(scene.shares())
        later = asyncio.create_task(scene.shares())
    assert not await later


@at_node_and_client
async def test_a_nested_block_confirms_again_and_its_writes_count_outside(scene: Scene) -> None:
    with paxos.request():
        await scene.count()
        with paxos.request():
            assert not await scene.shares()
    await scene.cluster.settle()
    with paxos.request():
        with paxos.request():
            await scene.count()
            later = asyncio.create_task(scene.caller.execute(Shop.put("tea", 2)))
        await later
        assert not await scene.shares()


@at_node_and_client
async def test_a_block_that_reads_through_two_nodes_never_goes_back(scene: Scene) -> None:
    with paxos.request():
        assert await scene.count() == 1
        scene.cluster.partition([scene.own], [node for node in (1, 2, 3) if node != scene.own])
        await scene.outside(lambda: scene.other.execute(Shop.put("tea", 2)))
        assert await scene.count(scene.other, consistency="stale") == 2
        assert not await scene.shares()


@at_node_and_client
async def test_a_block_of_sql_affects_no_other_reads(scene: Scene) -> None:
    with paxos.request(), paxos.sql.request():
        await scene.count()
        assert await scene.shares()
    with paxos.sql.request():
        await scene.count()
        assert not await scene.shares()


@at_node_and_client
async def test_a_block_may_end_in_another_context(scene: Scene) -> None:
    block = paxos.request()
    block.__enter__()
    await scene.count()
    contextvars.Context().run(block.__exit__, None, None, None)
    assert not await scene.shares()


def test_a_block_that_has_ended_cannot_begin_again() -> None:
    """Its tasks may still run, and would share the confirmations of another request."""
    block = paxos.request()
    with block:
        task = contextvars.copy_context()
    with pytest.raises(RuntimeError, match="twice"):
        block.__enter__()
    assert task.run(reached) is None


def test_a_block_never_goes_back_at_a_node_that_lags(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        await cluster.execute(Shop.put("tea", 1))
        await cluster.settle()
        leader = cluster.leader()
        assert leader is not None
        own = (await leader.status()).node_id
        client = await cluster.connect(own, lagging := own % 3 + 1)
        cluster.partition([lagging], [node for node in (1, 2, 3) if node != lagging])
        await leader.execute(Shop.put("tea", 2))
        with paxos.request():
            assert await client.read(Shop.count("tea")) == 2
            await cluster.crash(own)
            reads = [client.read(Shop.count("tea"), consistency=each) for each in ("stale", "linearizable")]
            stale, shared = await asyncio.gather(*reads, return_exceptions=True)
        assert (stale, type(shared)) == (1, paxos.NotAvailable)

    monkeypatch.setattr("paxos.api._request.CONFIRMED_SECONDS", 1e6)
    with SimCluster(Shop, seed=1) as cluster:
        cluster.run(main())


@pytest.mark.parametrize("during", ["the clock", "a look at a write"])
def test_a_finalizer_may_commit_in_the_middle_of_a_read(during: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The garbage collector may run anywhere, and a cursor of sqlite3 commits when it is freed."""
    garbage, found = list[str](), list[object]()

    def collect(place: str) -> bool:
        if place in garbage:
            garbage.clear()
            end_block_reads()
        return True

    def read() -> None:
        with paxos.request():
            write = of_write(Mock(done=bool))
            write.done = lambda: collect("a look at a write")
            garbage.append(during)
            found.append(reached())

    monkeypatch.setattr("paxos.api._request.boottime", lambda: collect("the clock"))
    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    thread.join(DEADLINE)
    assert (garbage, found) == ([], [{}])
