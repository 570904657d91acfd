"""An address is not a node: it may lead to several nodes, or to a proxy, and a name may have several IP addresses."""

import asyncio
import itertools
import math
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book, story
from paxos.remote.client import names
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc.cluster_identity import Identity
from paxos.testing import SimCluster
from ports import free_port
from scripted_nodes import DOWN, FIRST, START_SECONDS, Net, outcome
from tests.remote.client.test_failover import REPEATED, check_effects, prepare, with_asyncio
from tests.support.ledger_app import Ledger


def query(net: Net) -> Future[Any]:
    net.link.begin(Call(done := Future(), TargetGroup(), "READ", 9, (), Kind.QUERY))
    return done


# -- one address


@pytest.mark.parametrize(("fault", "seconds"), [("silent", 4), ("cut off", 8)])
@pytest.mark.parametrize("leads", [False, True])
def test_each_repeatable_call_is_answered_behind_one_address(fault: str, seconds: float, leads: bool) -> None:
    """Each client has a service address. It leads to the bad node at first, then to that node again, and then to all in turn."""
    calls = {name: call for name, call in REPEATED.items() if name != "admin.backup"}  # it needs a real thread

    async def timed(name: str, client: Any) -> object:
        begun = sim.now
        result = await with_asyncio(calls[name], client)
        assert sim.now - begun <= seconds
        return result

    async def main() -> None:
        await prepare(sim.node(1))
        await asyncio.sleep(2)
        leader = (await sim.node(1).leader()).node_id
        victim, *others = sorted((1, 2, 3), key=lambda node: (node == leader) != leads)
        paths = (await sim.connect(victim, *others))._link.dialer.addresses
        turns = {port: itertools.chain(paths[:1], itertools.cycle(paths)) for port in range(1, len(calls) + 1)}

        async def connect(make: Callable[[], Any], host: str, port: int) -> Any:
            return await sim.loop.create_unix_connection(make, next(turns[port]).removeprefix("unix:"))

        sim.loop.create_connection = connect
        clients = {name: await paxos.connect(f"10.0.0.1:{port}") for port, name in enumerate(calls, 1)}
        if fault == "silent":
            sim.cluster.world.pause(victim - 1, 1000 * 10**9)
        else:
            sim.partition([victim], others)
        outcomes = await asyncio.gather(*[timed(name, clients[name]) for name in calls], return_exceptions=True)
        await check_effects(await sim.connect(others[0]), dict(zip(calls, outcomes, strict=True)), fault)
        await asyncio.gather(*[client.close() for client in clients.values()])

    with SimCluster(Ledger, kinds={"ledger": Ledger}, seed=1) as sim:
        sim.run(main())


@pytest.mark.parametrize("silent_dials", [1, 3, 6])
def test_the_dials_of_a_new_connection_overlap_if_they_meet_a_silent_node(net: Net, silent_dials: int) -> None:
    """Each backup begins with a new connection."""
    net.connect("a")
    net.nodes["a"] = None
    query(net)
    while len(net.dialled) < silent_dials:
        net.advance(0.01)
        assert net.time() - START_SECONDS < 4
    net.nodes["a"] = FIRST
    while "READ" not in [sent.name for sent in net.requests(0.01)]:
        assert net.time() - START_SECONDS < 4
    assert len(net.requests(4)) + len([each for each in net.sockets if each.open]) == 1


def test_a_silent_address_gets_ever_fewer_dials(net: Net) -> None:
    net.connect("a")
    net.nodes["a"] = None
    net.link.begin(Call(Future(), TargetGroup(), "READ", 30, (), Kind.QUERY))
    net.advance(100)
    assert len([at for _, at in net.dialled if at > 20_000]) <= 15


def test_a_client_leaves_a_connection_that_its_proxy_has_forgotten(net: Net) -> None:
    net.connect("a")
    done, net.silent = query(net), "a"
    forgotten = net.request()
    (moved,) = net.requests(2.3)
    moved.answer(b"ok")
    assert (outcome(done), moved.socket is forgotten.socket) == (b"ok", False)


def test_a_client_stays_with_a_node_that_is_only_busy(net: Net) -> None:
    net.connect("a")
    done, net.silent = query(net), "a"
    sent, net.nodes["a"] = net.request(), None
    hello = net.requests(8)[-1]
    assert len(net.dialled) < 15
    hello.answer(b'{"cluster_token":"first","epoch":1}')
    sent.answer(b"slow")
    assert (outcome(done), net.requests(3), [each for each in net.sockets if each.open]) == (b"slow", [], [sent.socket])


@pytest.mark.parametrize(
    ("given", "kind"), [("a", Kind.ONCE), ("a", Kind.READ), ("a", Kind.PINNED), ("ab", Kind.PINNED)]
)
def test_tcp_ends_a_call_without_a_timeout_if_its_machine_is_dead(net: Net, given: str, kind: Kind) -> None:
    """A probe that is not acknowledged switches keepalive off, and Linux would retransmit it for 15 minutes."""
    net.connect(given).begin(Call(Future(), TargetGroup(), "CHECKPOINT", 9, (), kind, hold=math.inf))
    sent, net.silent, net.nodes["a"] = net.request(), "a", DOWN
    net.advance(2.1)
    assert (len(sent.socket.probes), sent.socket.limit) == (1, 25)


@pytest.mark.parametrize("node_id", [0, 2])
@pytest.mark.parametrize("trouble", ["no leader", "a refusal"])
def test_a_client_in_trouble_moves_only_if_another_node_answers(net: Net, node_id: int, trouble: str) -> None:
    net.connect("a")
    query(net)
    sent, net.nodes["a"] = net.request(), Identity("first", 1, node_id=node_id)
    if trouble == "no leader":
        net.cut_off = "a"
    else:
        sent.answer(paxos.DiskFull("full"))
    net.requests(1.2)
    query(net)
    assert (len(net.dialled), net.request().socket is sent.socket) == (2, not node_id)


# -- names


def test_each_ip_address_of_a_name_gets_an_attempt(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    async def resolve(name: names.HostName, seconds: float) -> list[str]:
        return [*"abc"]

    monkeypatch.setattr(names.HostName, "resolve", resolve)
    net.connect("n")
    net.nodes = {"a": DOWN, "b": None, "c": FIRST}
    query(net)
    assert [(sent.socket.node, sent.name) for sent in net.requests(1.1)] == [("b", "HELLO"), ("c", "READ")]


@story
async def test_a_name_keeps_its_last_answer_and_its_addresses_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(host: str) -> list[str]:
        assert may_answer.acquire(timeout=DEADLINE)
        if isinstance(answer := answers.pop(0), OSError):
            raise answer
        return answer

    answers: list[Any] = [OSError("unknown"), ["1", "2"], OSError("unknown"), ["3", "1"]]
    may_answer, name = threading.Semaphore(1), names.HostName("db.test")
    monkeypatch.setattr(names, "look_up", look_up)
    with pytest.raises(OSError, match="unknown"):
        await name.resolve(DEADLINE)
    with pytest.raises(OSError, match="has not answered"):
        await name.resolve(0)
    may_answer.release()  # the look-up that was too slow still counts
    assert await name.resolve(DEADLINE) == ["1", "2"]
    name.note_dial("1")
    assert await name.resolve(DEADLINE) == ["2", "1"]  # no name server answers
    may_answer.release(2)
    while "2" in (found := await name.resolve(DEADLINE)):
        assert found == ["2", "1"]
    assert found == ["1", "3"]


@story
async def test_a_client_connects_by_name_while_the_default_executor_is_busy(tmp_path: Path) -> None:
    port, free, loop = free_port(), threading.Event(), asyncio.get_running_loop()
    async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Ledger, serve=f"127.0.0.1:{port}"):
        loop.set_default_executor(ThreadPoolExecutor(1))
        busy = loop.run_in_executor(None, free.wait)
        try:
            async with paxos.connect(f"localhost:{port}", timeout=DEADLINE) as client:
                assert await client.read(Ledger.get("row"), timeout=DEADLINE) == 0
        finally:
            free.set()
            await busy
