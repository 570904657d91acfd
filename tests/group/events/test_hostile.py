"""No call EVENTS of a client stops a node, or leaves anything behind."""

import asyncio
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import paxos
from emitting import Board, cursor_of, numbers, simulated
from nodes import until
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc.events import Added, Request, read_update
from paxos.remote.server import budgets
from paxos.remote.server import events as publishing
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


def send(client: paxos.Client, request: Request | bytes, group: str = "") -> asyncio.Future[bytes]:
    done = asyncio.get_running_loop().create_future()
    data = request if isinstance(request, bytes) else msgspec.msgpack.encode(request)
    client._link.begin(Call(done, TargetGroup(group), "EVENTS", 5.0, (data,), Kind.READ))
    return done


def channels(sim: SimCluster) -> publishing.Channels:
    (connection,) = sim.connections._ports[1]._server.connections  # type: ignore[union-attr]
    return connection.channels


def feeds(*ids: int) -> list[Added]:
    return [Added(id_, b"", None, None, ()) for id_ in ids]


ids = st.sampled_from([0, 1, 2, -1, (1 << 64) - 1])
added = st.builds(
    Added,
    ids,
    st.sampled_from([b"", b"a", b"\xff", bytes(8193)]),
    st.sampled_from([None, None, None, "good", "good", "", "00000000-00000000-1-00000000"]),
    st.sampled_from([None, None, None, 0, 9, -1, 0xFFFF_FFFC]),
    st.sampled_from([(), (), (), ("Board",), ("",), ("Board", "Other")]),
)
requests = st.builds(Request, st.integers(0, 1), st.booleans(), st.lists(added, max_size=3), st.lists(ids, max_size=2))


@settings(max_examples=40)
@given(
    st.lists(
        st.tuples(requests | requests | st.binary(max_size=8), st.sampled_from(["", "", "g"]), st.booleans()),
        max_size=12,
    )
)
def test_any_calls_get_answers_and_harm_nobody(steps: list[tuple[Any, str, bool]]) -> None:
    async def story(sim: SimCluster) -> None:
        node, client = sim.node(1), await sim.connect()
        group = await node.create_group("g", kind="board")
        good, calls = await cursor_of(node), []
        async with node.events() as unharmed:
            for request, name, writes in steps:
                if isinstance(request, Request):
                    new = [msgspec.structs.replace(a, after=good) if a.after == "good" else a for a in request.added]
                    request = msgspec.structs.replace(request, added=new)
                calls.append(send(client, request, name))
                if writes:
                    await node.execute(Board.say())
            for outcome in await asyncio.gather(*calls, return_exceptions=True):
                assert isinstance(outcome, bytes | paxos.ConfigError | paxos.NotAvailable), outcome
                assert "has not answered" not in str(outcome)
            count = await node.execute(Board.say())
            assert await numbers(unharmed, count) == [*range(1, count + 1)]
        left = [each.channels for each in sim.connections._ports[1]._server.connections]  # type: ignore[union-attr]
        await client.close()
        await sim.sleep(2.5)
        assert [(await each.status()).subscribers for each in (node, group)] == [0, 0]
        assert not any(each.by_id or each.budget.used for each in left)

    simulated(story, nodes=1)


def test_the_feeds_of_one_user_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budgets, "MOST_SUBSCRIPTIONS", 4)
    monkeypatch.setattr(publishing, "_MOST_REFUSED_FEEDS", 3)

    async def story(sim: SimCluster) -> None:
        client = await sim.connect()
        subscriptions = [await client.events().__aenter__() for _ in range(3)]
        with pytest.raises(paxos.Overloaded, match="has 3 of the 4 subscriptions"):
            await client.events().get(10)
        await client.execute(Board.say())
        assert [await numbers(each, 1) for each in subscriptions] == [[1]] * 3

        read_update(await send(client, Request(7, True, feeds(1, 2), [])))
        with pytest.raises(paxos.Overloaded, match="has 6 of the 4"):
            await send(client, Request(8, True, feeds(1, 2), []))
        with pytest.raises(paxos.ConfigError, match="not valid"):
            await send(client, Request(9, True, feeds(*range(1001)), []))
        assert channels(sim).budget.used == 5

    simulated(story, nodes=1)


def test_a_client_that_asks_no_more_costs_bounded_memory() -> None:
    async def story(sim: SimCluster) -> None:
        client = await sim.connect()
        await send(client, Request(7, True, feeds(1), []))
        await until(lambda: sim.node(1).status().result().subscribers, "the feed has begun")
        for _ in range(4):
            await sim.node(1).execute(Board.say("a", 4, 200_000))
        assert len(read_update(await send(client, Request(7, False, [], []))).entries) == 8
        assert channels(sim).budget.used == 0

    simulated(story, nodes=1)


def test_the_feeds_of_one_connection_share_a_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publishing, "MOST_HELD_BYTES", 2500)

    async def story(sim: SimCluster) -> None:
        node, client = sim.node(1), await sim.connect()
        before = await cursor_of(node)
        await send(client, Request(7, True, feeds(*range(20)), []))
        await until(lambda: node.status().result().subscribers, "the feeds have begun")
        await node.execute(Board.say("a", 10))
        await send(client, Request(8, True, [Added(id_, b"", before, None, ()) for id_ in range(20)], []))
        await sim.sleep(1)
        assert 2500 <= channels(sim).memory_bytes < 2580  # the feeds share the events
        await client.close()

        client = await sim.connect()  # subscribers that take their events only need more turns
        subscriptions = [client.events(after=before) for _ in range(20)]
        await node.execute(Board.say("a", 10))
        assert await asyncio.gather(*[numbers(each, 20) for each in subscriptions]) == [[*range(1, 21)]] * 20
        assert channels(sim).queued_bytes == 0

    simulated(story, nodes=1)
