"""Queries run in time slices (rule 20). A slice of 0 ns has room for one query, so no test depends on a clock."""

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

import paxos
from paxos.testing import SimCluster
from paxos.testing.loop import take_time

MANY = 600  # queries; their slices outlast a write
#: The state that each query has seen.
seen: list[int] = []


class Typed(paxos.Replicated):
    total: int = 0

    @paxos.command
    def add(self) -> None:
        self.total += 1

    @paxos.query
    def get(self) -> int:
        seen.append(self.total)
        return self.total


class Plain(paxos.StateMachine):
    total = 0

    def apply(self, instance: int, value: bytes) -> None:
        self.total += 1

    def read(self, query: bytes) -> int:
        seen.append(self.total)
        return self.total


class OwnThread(Plain):
    own_thread = True


class Batched(Plain):
    def read_batch(self, queries: Sequence[bytes]) -> Sequence[object]:
        return [self.read(queries[at]) for at in range(len(queries))]


KINDS: dict[str, Any] = {"typed": Typed, "plain": Plain, "thread": OwnThread, "batched": Batched}
each_caller = pytest.mark.parametrize("remote", [False, True], ids=["node", "client"])


@pytest.fixture
def sim(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimCluster]:
    monkeypatch.setattr("paxos.group.calls._reads.SLICE_NS", 0)
    seen.clear()
    with SimCluster(Plain, kinds=KINDS, seed=1) as cluster:
        yield cluster


async def tenant(sim: SimCluster, kind: str, remote: bool = False) -> tuple[paxos.Group, Any, Any]:
    """Returns a new group at node 1, a query and a write."""
    query, write = (Typed.get(), Typed.add()) if kind == "typed" else (b"get", b"add")
    caller = await sim.connect(1) if remote else sim.node(1)
    group = await caller.create_group("tenant", kind=kind)
    await group.execute(write)
    await sim.settle()
    return group, query, write


async def first_query() -> None:
    while not seen:
        await asyncio.sleep(0.0001)


@each_caller
@pytest.mark.parametrize("kind", ["typed", "plain"])
@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
@pytest.mark.parametrize("together", [False, True], ids=["read", "read_many"])
def test_another_group_writes_between_the_queries(
    sim: SimCluster, kind: str, consistency: Any, together: bool, remote: bool
) -> None:
    async def story() -> None:
        group, query, _ = await tenant(sim, kind, remote)
        flood: Any
        if together:
            flood = group.read_many([query] * MANY, consistency=consistency)
        else:
            flood = asyncio.gather(*[group.read(query, consistency=consistency) for _ in range(MANY)])
        await first_query()
        await sim.node(1).execute(b"add")
        assert len(seen) < MANY / 2
        assert await flood == seen == [1] * MANY

    sim.run(story())


@each_caller
@pytest.mark.parametrize("kind", KINDS)
def test_a_write_waits_for_one_read_many_but_not_for_the_next(sim: SimCluster, kind: str, remote: bool) -> None:
    async def story() -> None:
        group, query, write = await tenant(sim, kind, remote)
        count = 4 * MANY if kind == "batched" else MANY
        first, second = group.read_many([query] * count), group.read_many([query] * count)
        await first_query()
        await group.execute(write)
        assert await first == [1] * count
        # A `read_batch` of the user gets all queries of a local call at once.
        assert await second == [2] * count or (kind, remote) == ("batched", False)
        assert len(seen) == 2 * count

    sim.run(story())


def test_a_paused_read_stays_ahead_of_the_stale_reads_that_came_meanwhile(sim: SimCluster) -> None:
    async def story() -> None:
        group, query, write = await tenant(sim, "plain")
        first = group.read_many([query] * MANY, consistency="stale")
        await first_query()
        second = group.read_many([query] * MANY, consistency="stale")
        await group.execute(write)
        assert (await first, await second) == ([1] * MANY, [2] * MANY)

    sim.run(story())


def test_a_write_does_not_wait_for_separate_reads_that_share_a_request(sim: SimCluster) -> None:
    async def story() -> None:
        group, query, write = await tenant(sim, "typed", remote=True)
        reads = asyncio.gather(*[group.read(query) for _ in range(250)])
        await first_query()
        await group.execute(write)
        assert await reads == seen
        assert (seen[0], seen[-1]) == (1, 2)

    sim.run(story())


@each_caller
def test_a_read_begins_again_if_too_many_bytes_wait(
    sim: SimCluster, monkeypatch: pytest.MonkeyPatch, remote: bool
) -> None:
    async def story() -> None:
        group, query, _ = await tenant(sim, "plain", remote)
        read = group.read_many([query] * MANY)
        await first_query()
        await group.execute(bytes(2000))
        assert await read == [2] * MANY

    monkeypatch.setattr("paxos.group.calls.reads.HOLD_BYTES", 1000)
    sim.run(story())


def test_the_answers_before_a_new_beginning_do_not_count_for_the_size_of_the_reply(
    sim: SimCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def add_answers(most: int, size: int, answers: Sequence[object]) -> int:
        sizes.append(size + len(answers))
        return sizes[-1]

    async def story() -> None:
        group, query, _ = await tenant(sim, "plain", remote=True)
        read = group.read_many([query] * MANY)
        await first_query()
        await group.execute(bytes(2000))
        await read
        assert len(seen) > sizes[-1] == MANY

    sizes: list[int] = []
    monkeypatch.setattr("paxos.remote.server.handlers._add_answers", add_answers)
    monkeypatch.setattr("paxos.group.calls.reads.HOLD_BYTES", 1000)
    sim.run(story())


def test_a_long_read_fails_only_if_a_write_waits(sim: SimCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        group, query, write = await tenant(sim, "plain")
        assert await group.read_many([query] * MANY) == [1] * MANY
        seen.clear()
        read = group.read_many([query] * MANY)
        await first_query()
        await group.execute(write)
        with pytest.raises(paxos.NotAvailable, match="writes had to wait"):
            await read

    monkeypatch.setattr("paxos.group.calls.reads.HOLD_SECONDS", 0.01)
    sim.run(story())


@pytest.mark.parametrize("end", ["deadline", "disconnect", "cancel", "drop"])
def test_no_query_runs_after_its_read_has_ended(sim: SimCluster, end: str) -> None:
    async def story() -> None:
        group, query, write = await tenant(sim, "typed")
        client = await sim.connect(1)
        reader = group if end == "cancel" else client.group("tenant")
        read = reader.read_many([query] * MANY, timeout=0.01 if end == "deadline" else 5)
        await first_query()
        if end == "disconnect":
            await client.close()
        elif end == "cancel":
            read.cancel()
        if end == "drop":
            await sim.node(1).drop_group("tenant")
        else:
            await group.execute(write)
        with pytest.raises((paxos.PaxosError, asyncio.CancelledError)):
            await read
        await sim.sleep(1)
        assert len(seen) < MANY

    sim.run(story())


class Slow(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        take_time(0.04)

    def read(self, query: bytes) -> None:
        take_time(0.001)


def test_a_paused_read_gets_half_of_the_time_beside_a_busy_group() -> None:
    async def story() -> None:
        async def write() -> None:
            while not read.done():
                await client.execute(b"work")

        client = await cluster.connect(1)
        group = await client.create_group("tenant", kind="slow")
        read, begun = group.read_many([b"get"] * 1000, timeout=60), cluster.now
        await asyncio.gather(read, write(), write())
        assert cluster.now - begun < 2.5

    with SimCluster(Slow, kinds={"slow": Slow}, seed=1) as cluster:
        cluster.run(story())


class SlowTyped(paxos.Replicated):
    @paxos.command
    def add(self) -> None:
        take_time(0.005)

    @paxos.query
    def get(self) -> None:
        take_time(0.01)


class SlowPlain(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        take_time(0.005)

    def read(self, query: bytes) -> None:
        take_time(0.01)


class SlowOwnThread(SlowPlain):
    own_thread = True


@pytest.mark.parametrize("machine", [SlowTyped, SlowPlain, SlowOwnThread])
@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
def test_one_long_read_after_the_other_does_not_starve_the_writes(machine: Any, consistency: Any) -> None:
    async def story() -> None:
        async def read() -> int:
            count = 0
            while cluster.now < end:
                await client.read_many([query] * 50, consistency=consistency, timeout=30)
                count += 1
            return count

        await cluster.execute(write)
        await cluster.settle()
        client, end = await cluster.connect(cluster.leader().status().result().node_id), cluster.now + 10
        readers, writes = asyncio.gather(read(), read()), []
        while cluster.now < end:
            writes += [asyncio.ensure_future(node.execute(write, timeout=5)) for node in cluster.nodes]
            await asyncio.sleep(0.075)
        await asyncio.gather(*writes)
        assert sum(await readers) >= 8

    query, write = (SlowTyped.get(), SlowTyped.add()) if machine is SlowTyped else (b"get", b"add")
    with SimCluster(machine, seed=1, max_wait=1) as cluster:
        cluster.run(story())


def test_a_turn_of_the_queries_waits_for_apply_on_its_own_thread() -> None:
    """The group is nearly always applying when the run queue gives its queries their turn (rule 91)."""

    class Watched(SlowOwnThread):
        def read(self, query: bytes) -> bool:
            take_time(0.03)
            return applier.applying

    async def story() -> None:
        async def write() -> None:
            while not reads.done():
                await client.execute(b"add")

        client = await cluster.connect(1)
        await client.execute(b"add")
        reads = asyncio.gather(*[client.read(b"get", consistency="stale", timeout=30) for _ in range(40)])
        await asyncio.gather(reads, *[write() for _ in range(8)], *[other(client) for _ in range(2)])
        assert await reads == [False] * 40

    async def other(client: paxos.Client) -> None:
        for _ in range(20):
            await client.read(b"get", timeout=30)

    with SimCluster(Watched, seed=1) as cluster:
        applier = cluster.node(1)._calls.group.applier
        cluster.run(story())


@pytest.mark.parametrize("at_leader", [True, False], ids=["leader", "follower"])
def test_a_subscription_and_the_write_behind_it_wait_for_no_queue_of_queries(at_leader: bool) -> None:
    """That write may be the renewal of a lock."""

    async def story() -> None:
        await cluster.settle()
        leader = (await cluster.node(1).leader()).node_id
        client = await cluster.connect(own := leader if at_leader else leader % 3 + 1)
        reads = [asyncio.ensure_future(cluster.node(own).read(SlowTyped.get(), timeout=60)) for _ in range(100)]
        await reads[0]
        with contextlib.closing(client.events()):
            await client.execute(SlowTyped.add(), timeout=60)
        assert sum(each.done() for each in reads) < 50
        await asyncio.gather(*reads)

    with SimCluster(SlowTyped, seed=1) as cluster:
        cluster.run(story())


def test_a_read_without_queries_waits_until_its_node_has_caught_up() -> None:
    async def story() -> None:
        await cluster.settle()
        leader = (await cluster.node(1).leader()).node_id
        away = leader % 3 + 1
        for total in range(20, 101, 20):
            cluster.partition([away], [leader, away % 3 + 1])
            for _ in range(20):
                await cluster.node(leader).execute(b"add")
            cluster.heal()
            await cluster.node(away).read_many([])
            assert cluster.machine(away).total == total

    with SimCluster(Plain, seed=1) as cluster:
        cluster.run(story())
