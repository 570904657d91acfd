"""Subscriptions at simulated nodes and clients: each event comes once, or an error does (rule 49)."""

import asyncio
import contextlib
import json
import math
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import paxos
from emitting import (
    MIB,
    Board,
    Declined,
    Said,
    ThreadBoard,
    cursor_of,
    everywhere,
    flood,
    handles,
    name_at,
    number_of,
    numbers,
    simulated,
    taken,
)
from marks import long_cases
from nodes import until
from paxos.group.events.feed import FEED_BYTES, Feed, size_of
from paxos.group.events.publisher import Publisher
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


def publisher(sim: SimCluster, node: int, name: str = "") -> Publisher:
    groups = sim.node(node)._runtime.groups
    return (groups.get(name) if name else groups.running[0]).publisher


async def make_leader(sim: SimCluster, group: paxos.Group, node: int) -> None:
    """Makes a node the leader of a group."""
    await group.wait_ready(10)
    leader, name = await group.leader(), group._calls.group.name
    assert leader is not None
    if leader.node_id != node:
        at = sim.node(leader.node_id)
        await (at.group(name) if name else at).admin.transfer(node)


@everywhere
def test_a_subscriber_gets_the_events_of_its_prefix_in_order(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        await writer.execute(Board.say("a/old"))
        async with group.events("a/") as some, group.events() as every:
            topics = ["a/1", "a", "b/a/", "a/", "a/\ud800é", ""]
            for topic in topics:
                await writer.execute(Board.say(topic))
            got = await taken(every, 6)
            assert [(event.topic, event.value) for event in got] == [(t, Said(n)) for n, t in enumerate(topics, 2)]
            got[0].value.number = 0  # each subscriber has its own copy
            assert await numbers(some, 3) == [2, 5, 6]
            assert await some.get(1) is await every.get(0) is None
            assert "Said(number=3" in repr(got[1])
        assert [event async for event in some] == []

    simulated(story)


@everywhere
def test_wake_emits_but_a_command_that_raises_does_not(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        async with group.events() as events:
            with pytest.raises(Declined):
                await writer.execute(Board.say_and_decline())
            await writer.execute(Board.say_later(20))
            for _ in range(2):
                await writer.execute(Board.say("once"), key="key")
            assert [event.topic for event in await taken(events, 2)] == ["once", "woken"]

    simulated(story)


@everywhere
@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
@pytest.mark.parametrize("board", [Board, ThreadBoard])
def test_a_read_and_then_a_subscription_miss_nothing_and_repeat_nothing(
    board: Any, where: str, consistency: Any
) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        await group.read(board.said())

        async def write() -> None:
            while True:
                await writer.execute(board.say())

        writers = [asyncio.create_task(write()) for _ in range(3)]
        for turn in range(10):
            # Each of the two nodes may be ahead of the other one.
            reader, other = (group, writer) if turn % 2 else (writer, group)
            count, cursor = await reader.read(board.said(), consistency=consistency, with_cursor=True)
            async with other.events(after=json.loads(json.dumps(cursor))) as events:
                assert await numbers(events, 3) == [count + 1, count + 2, count + 3]
        for task in writers:
            task.cancel()

    simulated(story, board)


def test_each_prefix_of_a_topic_matches_among_many_longer_ones() -> None:
    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        subscriptions = [await node.events("a" * length).__aenter__() for length in range(20)]
        await node.execute(Board.say("aaa"))
        assert [await each.get(0.1) is not None for each in subscriptions] == [True] * 4 + [False] * 16

    simulated(story, nodes=1)


def test_a_node_that_is_behind_a_cursor_waits() -> None:
    async def story(sim: SimCluster) -> None:
        await make_leader(sim, sim.node(1), 1)
        sim.partition([1, 2], [3])
        await sim.node(1).execute(Board.say(times=2))
        events = sim.node(3).events(after=await cursor_of(sim.node(1)), timeout=math.inf)
        assert await events.get(20) is None
        sim.heal()
        await sim.node(1).execute(Board.say())
        assert await numbers(events, 1) == [3]

    simulated(story)


@pytest.mark.parametrize("where", ["node", "named node"])
def test_a_node_gets_the_events_of_its_own_later_commands_without_a_wait(where: str) -> None:
    """The command may overtake the read with which the subscription begins."""

    async def story(sim: SimCluster) -> None:
        _, group = await handles(sim, where)
        for leader in (1, 3):
            await make_leader(sim, group, leader)
            for _ in range(10):
                reading = group.read(Board.said())  # the read of the subscription waits for the end of this one
                events = group.events()
                number = await group.execute(Board.say())
                assert await numbers(events, 1) == [number]
                await reading

    simulated(story)


def test_a_write_that_overtakes_the_start_of_a_subscription_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(sim: SimCluster) -> None:
        node = sim.node(3)
        await node.execute(Board.say())
        reads, held = node._calls.group.reads, []
        with monkeypatch.context() as patch:
            patch.setattr(type(reads), "submit", lambda *arguments: held.append(arguments))
            events = node.events()
        await node.execute(Board.say())
        type(reads).submit(*held[0])
        assert await numbers(events, 1) == [2]

    simulated(story)


def test_a_subscription_says_if_the_write_that_has_overtaken_it_is_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(sim: SimCluster) -> None:
        node = sim.node(3)
        await node.admin.set_event_limit(MIB)
        reads, held = node._calls.group.reads, []
        with monkeypatch.context() as patch:
            patch.setattr(type(reads), "submit", lambda *arguments: held.append(arguments))
            events = node.events("mine")
        await node.execute(Board.say("mine"))
        await flood(node, 2)
        type(reads).submit(*held[0])
        with pytest.raises(paxos.EventsLost, match="while this subscription began"):
            await events.get(1)

    simulated(story)


# -- limits


@everywhere
def test_a_late_cursor_gets_an_error_and_the_limit_decides(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        first = await cursor_of(group)
        await flood(writer, 2)
        events = await taken(group.events(after=first), 16)
        status = await group.status()
        assert 2 * MIB < status.event_bytes < 3 * MIB < status.event_limit == 4 * MIB

        await group.admin.set_event_limit(MIB)
        assert (await group.status()).event_bytes <= MIB
        assert await numbers(group.events(after=events[8].cursor), 7) == [*range(10, 17)]
        late = group.events("another topic", after=events[7].cursor)
        for _ in range(2):
            with pytest.raises(paxos.EventsLost, match=rf"{events[7].cursor}.*1,048,576 bytes.*set_event_limit"):
                await anext(late)
        assert late.cursor == events[7].cursor

        await group.admin.set_event_limit(8 * MIB)
        await flood(writer, 5)
        assert await numbers(group.events(after=events[8].cursor), 47) == [*range(10, 57)]
        for bad in (MIB - 1, 256 * MIB + 1, 2.0 * MIB, True, "4M"):
            with pytest.raises((paxos.ConfigError, TypeError), match=repr(bad)):
                await group.admin.set_event_limit(bad)  # type: ignore[arg-type]

    simulated(story)


@everywhere
def test_a_quiet_topic_is_never_too_late(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        await writer.admin.set_event_limit(MIB)
        async with group.events("quiet") as events:
            await flood(writer, 3)
            assert await events.get(5) is None
            assert events.cursor == await cursor_of(writer)
            await writer.execute(Board.say("quiet"))
            await writer.execute(Board.say("noise", 24, MIB // 8))  # one instance has more than the group keeps
            assert await numbers(events, 1) == [25]

    simulated(story)


@everywhere
def test_a_slow_subscriber_costs_bounded_memory_and_delays_nobody(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        async with group.events() as slow, group.events() as late, group.events() as fast:
            got = []
            for mebibytes in range(8):
                await flood(writer, 1)
                assert len(await numbers(fast, 8)) == 8
                assert size_of([*late._feed.entries]) < 2 * FEED_BYTES
                if mebibytes % 3 == 2:  # it gets the rest from the kept events
                    got += await numbers(slow, 24)
            assert got + await numbers(slow, 16) == [*range(1, 65)]
            assert await numbers(late, 8) == [*range(1, 9)]
            with pytest.raises(paxos.EventsLost, match="no longer has"):
                await anext(late)

    simulated(story)


@everywhere
def test_an_event_costs_nothing_for_the_subscribers_of_other_topics(where: str, monkeypatch: Any) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        waiting = [group.events(f"{number}/") for number in range(1100)]  # more than one call of a client adds
        for each in waiting:
            await each.__aenter__()
        assert (await group.status()).subscribers == 1100
        touched, put = set(), Feed.put
        monkeypatch.setattr(Feed, "put", lambda feed, *rest: (touched.add(feed.prefix), put(feed, *rest)))
        await writer.execute(Board.say("10/x"))
        assert await numbers(waiting[10], 1) == [1]
        assert touched == {b"10/"}

    simulated(story)


@everywhere
@pytest.mark.parametrize("board", [Board, ThreadBoard])
def test_many_late_subscribers_take_turns_with_the_writes(
    board: Any, where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.group.events.publisher._SLICE_EVENTS", 1)

    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        first = await cursor_of(group)
        await writer.execute(board.say("noise", 200))
        late = [group.events("a", after=first) for _ in range(100)]
        await late[0].__aenter__()
        await group.execute(board.say())
        assert (await group.status()).subscribers < 100
        assert [await numbers(each, 1) for each in late] == [[201]] * 100

        late = [group.events("a", after=first, timeout=1) for _ in range(100)]
        await late[0].__aenter__()
        await sim.node(3).close()
        with pytest.raises((paxos.NodeClosed, paxos.NotAvailable)):
            await late[-1].get(30)

    simulated(story, board)


@everywhere
def test_a_group_whose_subscribers_wait_stays_idle(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)

        async def work() -> tuple[int, int, int]:
            await sim.sleep(5)
            before = await writer.status()
            await sim.sleep(20)
            after = await writer.status()
            reads = (await group.status()).reads
            return after.log_writes - before.log_writes, after.frames_sent - before.frames_sent, reads

        _, frames, _ = await work()
        async with group.events() as events:
            waiting, reads = asyncio.ensure_future(anext(events)), (await group.status()).reads
            assert await work() == (0, pytest.approx(frames, abs=10), reads)
            await writer.execute(Board.say())
            assert (await waiting).value.number == 1

    simulated(story, check_results=False)


def test_idle_groups_of_a_client_share_the_sign_of_life_of_their_node() -> None:
    async def story(sim: SimCluster) -> None:
        client = await sim.connect(1, 2)
        groups = [await client.create_group(str(number), kind="board") for number in range(20)]
        subscriptions = [await group.events().__aenter__() for group in groups]
        await sim.sleep(1)
        wire = client._link.router.home.own
        sim.connections.watch_requests((sent := bytearray()).extend)
        await sim.sleep(30)
        assert client._link.router.home.own is wire
        assert 0 < sent.count(b"EVENTS") <= 11
        wire.transport.silence()
        await sim.node(2).group("7").execute(Board.say())
        assert await subscriptions[7].get(6) is not None

    simulated(story)


# -- ends


@everywhere
def test_a_cancelled_wait_loses_no_event(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        events, got = group.events(after=await cursor_of(group)), []

        async def take() -> None:
            got.append((await anext(events)).value.number)

        async def write() -> None:
            for _ in range(30):
                await writer.execute(Board.say())

        writing = asyncio.create_task(write())
        while len(got) < 30:
            task = asyncio.create_task(take())
            for _ in range(sim.random.randrange(4)):
                await asyncio.sleep(sim.random.choice([0, 0, 0.001]))
            task.cancel()
            await asyncio.wait([task])
        await writing
        assert (got, events._feed.waiters) == ([*range(1, 31)], [])

    simulated(story)


@everywhere
def test_nothing_stays_at_the_node_after_its_subscribers_have_gone(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where)
        dropped, closed = await group.events("a").__aenter__(), await group.events("ab").__aenter__()
        waiting = asyncio.ensure_future(anext(closed, "ended"))
        group.events("closed before its start").close()
        entering = asyncio.ensure_future(group.events("cancelled").__aenter__())
        await asyncio.sleep(0)
        entering.cancel()
        closed.close()
        assert await waiting == "ended"
        cursor = closed.cursor
        del dropped
        await writer.execute(Board.say("other"))
        left = publisher(sim, 3, name_at(where))
        await until(lambda: not left.feeds, "the feeds are gone", 8)
        assert (left._by_prefix, left._lengths, left._log._listener, closed.cursor) == ({}, {}, None, cursor)
        if "client" in where:
            (connection,) = sim.connections._ports[3]._server.connections  # type: ignore[union-attr]
            assert (connection.channels.by_id, connection.channels.budget.used) == ({}, 0)
            async with group.events() as again:
                await writer.execute(Board.say())
                assert await numbers(again, 1) == [2]

    simulated(story)


def test_a_closed_client_and_a_closed_node_end_their_subscriptions() -> None:
    async def story(sim: SimCluster) -> None:
        client = await sim.connect(3)
        for owner in (client, sim.node(3)):
            events = await owner.events().__aenter__()
            waiting = asyncio.ensure_future(anext(events))
            await sim.sleep(0.1)
            await owner.close()
            for wait in (waiting, anext(events), anext(owner.events())):
                with pytest.raises(paxos.NodeClosed):
                    await wait
            if owner is client:
                await until(lambda: not publisher(sim, 3).feeds, "the feed is gone", 2.5)

    simulated(story)


@pytest.mark.parametrize("where", ["named node", "named client"])
def test_a_drop_ends_the_subscriptions_and_the_cursors(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        at = await sim.connect(3) if "client" in where else sim.node(3)
        writer, old = await node.create_group("g", kind="board"), at.group("g")
        events = await old.events().__aenter__()
        await writer.execute(Board.say())
        (event,) = await taken(events, 1)
        await node.drop_group("g")
        await (await node.create_group("g", kind="board")).execute(Board.say(times=3))
        for each in (events, events, old.events(), at.group("missing").events()):
            with pytest.raises(paxos.UnknownGroup):
                await each.get(30)
        with pytest.raises(paxos.EventsLost, match="another epoch"):
            await at.group("g").events(after=event.cursor).get(30)

    simulated(story)


@pytest.mark.parametrize("where", ["named node", "named client"])
def test_a_subscription_follows_a_group_that_moves_or_gets_an_error(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        await sim.node(1).create_group("g", kind="board", voters=[3])
        writer = (await sim.connect()).group("g")
        group = (await sim.connect(1, 2, 3) if "client" in where else sim.node(3)).group("g")
        async with group.events() as events:
            await writer.execute(Board.say())
            assert await numbers(events, 1) == [1]
            await sim.node(1).admin.set_voters("g", [2], timeout=60)
            await sim.sleep(10)
            await writer.execute(Board.say())
            if "node" in where:
                with pytest.raises(paxos.NotAvailable):
                    await events.get(10)
                await sim.node(1).admin.set_voters("g", [3], timeout=60)
            assert await numbers(events, 1) == [2]

    simulated(story)


@everywhere
@pytest.mark.parametrize("leader", [1, 3])
def test_a_subscriber_at_a_node_that_is_cut_off_moves_or_gets_an_error(where: str, leader: int) -> None:
    """A named group sleeps meanwhile, so not even its leader misses a heartbeat."""

    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, where, 3, 2)
        await make_leader(sim, writer, leader)
        events = await group.events(timeout=3).__aenter__()
        await sim.sleep(10)
        sim.partition([1, 2], [3])
        cut = sim.now
        await writer.execute(Board.say(), timeout=30)
        if "node" in where:
            with pytest.raises(paxos.NotAvailable, match="has no leader"):
                await events.get(30)
            sim.heal()
        assert await numbers(events, 1) == [1]
        assert sim.now - cut < 8

    simulated(story)


def test_a_sleeping_leader_that_is_cut_off_steps_down() -> None:
    async def story(sim: SimCluster) -> None:
        writer, group = await handles(sim, "named node")
        await make_leader(sim, writer, 3)
        await sim.sleep(10)
        leaders = group.leaders()
        assert (await anext(leaders)).node_id == 3  # type: ignore[union-attr]
        sim.partition([1], [3], both=False)  # node 3 still hears a majority
        await sim.sleep(5)
        assert (await group.status()).role == "leader"
        sim.partition([1, 2], [3])
        async with asyncio.timeout(3):
            assert await anext(leaders) is None

    simulated(story)


def test_a_client_without_any_node_gets_an_error_and_can_go_on() -> None:
    async def story(sim: SimCluster) -> None:
        async with (await sim.connect(3)).events(timeout=2) as events:
            await sim.crash(3)
            await sim.node(1).execute(Board.say(), timeout=30)
            with pytest.raises(paxos.NotAvailable, match="for 2 s"):
                await events.get(5)
            await sim.start(3)
            assert await numbers(events, 1) == [1]

    simulated(story)


@pytest.mark.parametrize("seed", [*range(2), *long_cases(*range(2, 30))])
def test_no_fault_loses_or_repeats_an_event(seed: int) -> None:
    async def insist(call: Callable[[], Awaitable[Any]]) -> Any:
        while True:
            with contextlib.suppress(paxos.NotAvailable, paxos.OutcomeUnknown):
                return await call()
            await asyncio.sleep(0.1)

    board: Any = ThreadBoard if seed % 3 == 1 else Board

    async def story(sim: SimCluster) -> None:
        name = "g" if seed % 2 else ""
        writer, client = await insist(sim.connect), await insist(lambda: sim.connect(breaks=0.05))
        if name:
            await insist(lambda: writer.create_group(name, kind="board"))
        groups = [each.group(name) if name else each for each in (writer, client)]
        _, cursor = await insist(lambda: groups[0].read(board.said(), with_cursor=True))
        got: list[int] = []

        async def take() -> None:
            async for event in groups[1].events(after=cursor, timeout=math.inf):
                got.append(number_of(event))

        taking = asyncio.create_task(take())
        while sim.now < sim.seconds:
            with contextlib.suppress(paxos.NotAvailable, paxos.OutcomeUnknown):
                await groups[0].execute(board.say(times=2))
            await sim.sleep(0.05)
        await sim.settle()
        last = await groups[0].execute(board.say(), timeout=60)
        await until(lambda: taking.done() or last in got, "the last event has arrived", 60)
        assert taking.cancel(), taking.exception()
        assert got[:last] == [*range(1, last + 1)]

    simulated(story, board, seed=seed, faults="crash,partition", seconds=4)


# -- bad input


@everywhere
def test_bad_arguments_are_refused_with_their_value(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        _, group = await handles(sim, where)
        good = await cursor_of(group)
        other = await cursor_of(await sim.node(1).create_group("other", kind="board"))
        garbled = [good[:-1], good + "\n", good.replace("-0-", "-1-"), "", "٣", 5, good.encode()]
        cases: list[tuple[str, Any, type[Exception]]] = [
            *(("after", each, paxos.ConfigError) for each in (*garbled, other)),
            ("prefix", b"a", TypeError), ("prefix", "x" * 8193, paxos.ConfigError), ("machine", 7, paxos.ConfigError),
            ("timeout", -1, paxos.ConfigError), ("timeout", math.nan, paxos.ConfigError), ("timeout", None, TypeError),
        ]  # fmt: skip
        async with group.events() as unharmed:
            for name, value, error in cases:
                with pytest.raises(error) as raised:
                    await group.events(**{name: value}).get(10)
                assert repr(value)[:50] in str(raised.value)
            await group.execute(Board.say())
            assert (await unharmed.get(math.inf)).value == Said(1)  # type: ignore[union-attr]

    simulated(story)


def test_a_cursor_of_another_cluster_is_refused() -> None:
    cursors: list[str] = []

    async def story(sim: SimCluster) -> None:
        cursors.append(await cursor_of(sim.node(1)))
        await sim.node(1).execute(Board.say())
        if len(cursors) == 2:
            with pytest.raises(paxos.EventsLost, match="another cluster"):
                await sim.node(1).events(after=cursors[0]).get(10)

    for seed in (1, 2):
        simulated(story, seed=seed)


@pytest.mark.parametrize("where", ["node", "client"])
def test_a_group_without_a_state_machine_says_so(where: str) -> None:
    async def story(sim: SimCluster) -> None:
        _, group = await handles(sim, where)
        with pytest.raises(paxos.ConfigError, match="without state_machine="):
            await group.events().get(10)

    with SimCluster(kinds={"board": Board}) as sim:
        sim.run(story(sim))
