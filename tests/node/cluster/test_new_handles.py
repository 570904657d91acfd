"""New handles share batches and what is known of their name, but each is bound by its own answer (rules 41 and 42)."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.group.life_cycle.group_state import StateChange
from paxos.remote.client.connection import NodeConnection
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


class Witness(paxos.Replicated):
    """Answers with its epoch, which tells the groups of one name apart."""

    @paxos.command
    def write(self) -> int:
        return self.paxos.epoch

    @paxos.query
    def epoch(self) -> int:
        return self.paxos.epoch


KINDS = {"witness": Witness}
#: The calls that share requests, by the name of the request.
CALLS: dict[str, Callable[[paxos.Group], Awaitable[int]]] = {
    "BATCH": lambda group: group.execute(Witness.write()),
    "KEYED": lambda group: group.execute(Witness.write(), key="key"),
    "READ": lambda group: group.read(Witness.epoch(), timeout=30.0),
}
each_call = pytest.mark.parametrize("call", CALLS)
everywhere = pytest.mark.parametrize("where", ["node", "client"])


@pytest.fixture(autouse=True)
def fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulator gives each state machine a method ``validate``, which would close the fast path."""
    monkeypatch.setattr("paxos.machine.choice.validates", lambda machine: False)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the requests that clients have sent, without those that open a connection."""
    names: list[str] = []
    send = NodeConnection.send

    def noted(connection: NodeConnection, call: Any) -> None:
        if call.route is not None:
            names.append(call.name)
        send(connection, call)

    monkeypatch.setattr(NodeConnection, "send", noted)
    monkeypatch.setattr(
        "paxos.remote.client._attempts.FIRST_ATTEMPT_SECONDS", DEADLINE
    )  # so a slow machine causes no further attempts
    return names


def simulate(story: Callable[[SimCluster], Coroutine[Any, Any, None]], nodes: int = 1) -> None:
    with SimCluster(Witness, kinds=KINDS, nodes=nodes, tuning=paxos.Tuning(batch_bytes=1 << 16)) as sim:
        sim.run(story(sim))


async def create(sim: SimCluster, name: str = "a") -> int:
    """Makes a group, and returns its epoch. First drops an earlier group with this name."""
    node = sim.node(1)
    if name in [group.name for group in await node.groups()]:
        await node.drop_group(name)
    return await (await node.create_group(name, kind="witness")).execute(Witness.write())


@everywhere
@each_call
def test_a_new_handle_adds_few_python_calls(where: str, call: str) -> None:
    async def per_call(handle: Callable[[], paxos.Group]) -> float:
        events: list[str] = []
        sys.setprofile(lambda frame, event, _: events.append(event))
        try:
            await asyncio.gather(*[CALLS[call](handle()) for _ in range(200)])
        finally:
            sys.setprofile(None)
        return events.count("call") / 200

    async def story(sim: SimCluster) -> None:
        await create(sim)
        at = sim.node(1) if where == "node" else await sim.connect()
        stored = at.group("a")
        await asyncio.gather(*[CALLS[call](stored) for _ in range(3)])
        assert await per_call(lambda: at.group("a")) < await per_call(lambda: stored) + 8

    simulate(story)


@each_call
def test_the_handles_of_a_client_share_requests(call: str, sent: list[str]) -> None:
    async def story(sim: SimCluster) -> None:
        epochs = {name: await create(sim, name) for name in "ab"}
        client = await sim.connect()
        await client.group("a").execute(Witness.write())
        await client.group("b").execute(Witness.write())
        handles = [client.group(name) for name in "ab" * 10]
        for each in (call, "BATCH"):  # the first call binds the handles
            sent.clear()
            assert await asyncio.gather(*map(CALLS[each], handles)) == [*epochs.values()] * 10
            assert sent == [each, each]

    simulate(story)


def test_a_thread_asks_for_the_limits_of_a_name_once(tmp_path: Path, sent: list[str]) -> None:
    serve = f"unix:{tmp_path}/s"
    with (
        paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), kinds=KINDS, serve=serve) as node,
        paxos.connect_sync(serve, timeout=DEADLINE) as client,
    ):
        node.create_group("a", kind="witness", timeout=DEADLINE)
        assert len({at.group("a").execute(Witness.write()) for at in (node, client) * 3}) == 1
        assert sent == ["LIMITS", "BATCH", "BATCH", "BATCH"]


@everywhere
@each_call
def test_new_handles_reach_the_new_group_and_used_ones_do_not(where: str, call: str) -> None:
    """Node 3 hears of the new group only during the calls. They may be in doubt then, but no group is unknown."""

    async def story(sim: SimCluster) -> None:
        old = await create(sim)
        at = sim.node(3) if where == "node" else await sim.connect(3)
        await CALLS[call](at.group("a"))
        used = [at.group("a") for _ in range(3)]
        assert await asyncio.gather(*map(CALLS[call], used)) == [old] * 3
        sim.partition([1, 2], [3])
        await sim.sleep(3)
        new = await create(sim)
        handles = [at.group("a"), *used, at.group("a")]
        calls = asyncio.gather(*map(CALLS[call], handles), return_exceptions=True)
        sim.heal()
        first, *of_used, last = await calls
        assert all(isinstance(each, paxos.UnknownGroup | paxos.OutcomeUnknown) for each in of_used)
        assert all(each == new or isinstance(each, paxos.OutcomeUnknown) for each in (first, last))
        assert await CALLS[call](at.group("a")) == new
        for handle in used:
            with pytest.raises(paxos.UnknownGroup):
                await CALLS[call](handle)

    simulate(story, 3)


@each_call
def test_a_call_leaves_the_fast_path_if_its_group_ends_before_it_is_sent(call: str) -> None:
    async def story(sim: SimCluster) -> None:
        await create(sim)
        old: Any = sim.node(3).group("a")
        await asyncio.gather(*[CALLS[call](old) for _ in range(5)])
        sim.partition([1, 2], [3])
        await sim.sleep(3)
        new, group = await create(sim), old._calls.group
        group.proposals.collector.alone = group.proposals.keyed.alone = False
        handle = sim.node(3).group("a")
        result = asyncio.ensure_future(CALLS[call](handle))
        await asyncio.sleep(0)
        group.state.change(StateChange.DROP)
        sim.heal()
        assert await result == (await handle.status()).epoch == await CALLS[call](handle) == new

    simulate(story, 3)


@each_call
def test_a_client_gives_up_the_group_that_it_knows_after_a_drop(call: str) -> None:
    async def story(sim: SimCluster) -> None:
        client, earlier = await sim.connect(), []
        for _ in range(3):
            epoch, handles = await create(sim), [client.group("a") for _ in range(3)]
            assert await asyncio.gather(*map(CALLS[call], handles)) == [epoch] * 3
            await client.group("a").execute(Witness.write())
            for handle in earlier:
                with pytest.raises(paxos.UnknownGroup):
                    await handle.execute(Witness.write())
            earlier = handles
        await sim.node(1).drop_group("a")
        with pytest.raises(paxos.UnknownGroup, match="no group 'a'"):
            await CALLS[call](client.group("a"))

    simulate(story)


@each_call
def test_a_handle_that_is_bound_meanwhile_leaves_its_batch(call: str) -> None:
    async def story(sim: SimCluster) -> None:
        await create(sim)
        new, client = await create(sim), await sim.connect()
        handles: list[Any] = [client.group("a") for _ in range(3)]
        calls = asyncio.gather(*map(CALLS[call], handles), return_exceptions=True)
        await asyncio.sleep(0)
        handles[1]._calls._target.id = 1  # as a late answer of the dropped group does
        first, second, third = await calls
        assert (first, type(second), third) == (new, paxos.UnknownGroup, new)

    simulate(story)


def test_a_client_remembers_only_the_last_names_and_no_unknown_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(sim: SimCluster) -> None:
        client = await sim.connect()
        for name in "abcad":
            assert await create(sim, name) == await client.group(name).execute(Witness.write())
        assert list(client._link.known._targets) == [*"cad"]
        for name in "xyz":
            with pytest.raises(paxos.UnknownGroup):
                await client.group(name).execute(Witness.write())
        assert list(client._link.known._targets) == [*"ad"]

    monkeypatch.setattr("paxos.remote.client.handles._MOST_NAMES", 3)
    simulate(story)


def test_a_drop_during_the_first_write_does_not_look_like_a_lost_majority() -> None:
    async def story(sim: SimCluster) -> None:
        await create(sim)
        await sim.crash(3)  # the next process must propose an empty record, to learn the time of the group
        handle = (await sim.start(3)).group("a")
        await handle.read(Witness.epoch())
        sim.partition([1, 2], [3])
        write = asyncio.ensure_future(handle.execute(Witness.write(), timeout=60))
        await sim.node(1).drop_group("a", timeout=30)
        sim.heal()
        with pytest.raises(paxos.UnknownGroup):
            await write

    simulate(story, 3)
