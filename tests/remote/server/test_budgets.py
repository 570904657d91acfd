"""One client of ``serve=``, slow or greedy, takes a bounded amount of the node's memory. So does one user."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import hiredis
import msgspec
import pytest

import paxos
from kv_wire import until
from nodes import DEADLINE, book, story
from paxos.errors import ValueTooLarge
from paxos.group.tasks.retry import Retry
from paxos.kv import KvServer
from paxos.kv.connection import Clients
from paxos.remote.client._session import ClientSession
from paxos.remote.client.connection import NodeConnection
from paxos.remote.rpc.events import Added, Request
from paxos.remote.server import _dispatch, budgets, bursts, server

pytestmark = pytest.mark.slow

LARGE = bytes(100_000)


class Large(paxos.StateMachine):
    reads = 0

    def apply(self, instance: int, value: bytes) -> bytes:
        return LARGE

    def read(self, query: bytes) -> bytes:
        Large.reads += query == b"large"
        return LARGE if query == b"large" else query

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"nothing")

    def restore(self, reader: paxos.SnapshotReader) -> None:
        reader.read()


@pytest.fixture(autouse=True)
def small_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_dispatch, "REPLY_BYTES", 500_000)
    monkeypatch.setattr(_dispatch, "RESULT_BYTES", 2_000_000)
    monkeypatch.setattr(Large, "reads", 0)


@asynccontextmanager
async def serving(path: Path, threads: bool, nodes: int = 1) -> AsyncIterator[tuple[Any, paxos.Client, socket.socket]]:
    """Yields the server of a node, a client, and a bare connection."""
    at = f"unix:{path}/s"
    given: Any = {"node_id": 1, "cluster": book(nodes), "state_machine": Large, "kinds": {"k": Large}, "mirror": False}
    node: Any = (paxos.SyncNode if threads else paxos.Node).open(path / "1", serve=at, **given)
    node = node if threads else await node
    try:
        if nodes == 1:
            made = node.create_group("g", kind="k", timeout=DEADLINE)
            if not threads:
                await made
        async with paxos.connect(at) as client:
            with socket.socket(socket.AF_UNIX) as sock:
                sock.connect(f"{path}/s")
                sock.setblocking(False)
                yield node._server, client, sock
    finally:
        await (asyncio.to_thread(node.close) if threads else node.close())


def reads(count: int, group: str, consistency: str) -> bytes:
    words: Any = ("READ", DEADLINE, 0, "", consistency, "", 1, "large")
    return b"".join(hiredis.pack_command(("CALL", number, group, *words)) for number in range(count))


@pytest.mark.parametrize("threads", [False, True])
@pytest.mark.parametrize(("group", "consistency"), [("", "stale"), ("", "linearizable"), ("g", "linearizable")])
@story
async def test_reads_wait_until_the_client_takes_its_replies(
    threads: bool, group: str, consistency: str, tmp_path: Path
) -> None:
    loop = asyncio.get_running_loop()
    async with serving(tmp_path, threads) as (port, client, sock), asyncio.timeout(DEADLINE):
        await loop.sock_sendall(sock, reads(100, group, consistency))
        await until(lambda: any(one.outbox.held >= 500_000 for one in list(port.connections)))
        assert await (client.group(group) if group else client).read(b"other") == b"other"
        assert Large.reads < 20
        parser, numbers = hiredis.Reader(), []
        while len(numbers) < 100:
            parser.feed(await loop.sock_recv(sock, 1 << 20))
            while reply := parser.gets():
                assert reply[1] == LARGE
                numbers.append(reply[0])
        assert sorted(numbers) == list(range(100))
        await until(lambda: not any(one.outbox.asked or one._todo for one in list(port.connections)))


@pytest.mark.parametrize("threads", [False, True])
@story
async def test_one_call_cannot_ask_for_more_than_the_budget(threads: bool, tmp_path: Path) -> None:
    async with serving(tmp_path, threads) as (_, client, _):
        with pytest.raises(ValueTooLarge, match="Read less in one call"):
            await client.read_many([b"large"] * 1000, timeout=DEADLINE)
        assert Large.reads < 40
        for many in (client.propose_many, client.execute_many):
            with pytest.raises(paxos.PartialOutcome) as raised:
                await many([b"x"] * 100, timeout=DEADLINE)
            assert list(map(type, raised.value.outcomes)) == [bytes] * 19 + [paxos.Applied] * 81
            assert "does not send it" in str(raised.value.outcomes[-1])
        queries = [b"%d" % number for number in range(40)]
        assert await client.read_many(queries, timeout=DEADLINE) == queries
        assert await client.propose(b"x", timeout=DEADLINE) == LARGE


@story
async def test_calls_that_cannot_end_are_not_all_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_dispatch, "CALL_BYTES", 20_000)
    async with serving(tmp_path, False, nodes=3) as (port, client, sock):
        await asyncio.get_running_loop().sock_sendall(sock, reads(100, "", "linearizable"))
        await until(lambda: any(len(one._todo) > 80 and not one._reading for one in port.connections))
        assert (await client.status()).node_id == 1


# ---- one user against the others ----


class Ports:
    """Both ports of a node. The users are a, b, and the operator o."""

    def __init__(self, node: Any, redis: KvServer, stack: AsyncExitStack) -> None:
        self.node, self.budgets, self._stack = node, node._server.budgets, stack
        self._at = {"serve": node._server.listeners[0].address, "redis": redis.address}

    async def bare(self, port: str, user: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(*self._at[port])
        self._stack.callback(lambda: writer.is_closing() or writer.transport.abort())
        writer.write(f"AUTH {user} p\r\n".encode())
        assert await reader.readline() == b"+OK\r\n"
        return reader, writer

    async def client(self, user: str) -> paxos.Client:
        return await self._stack.enter_async_context(
            paxos.connect("{}:{}".format(*self._at["serve"]), user=user, password="p")
        )


def with_ports(path: Path, body: Any) -> None:
    async def main() -> None:
        (path / "acl").write_text(
            "user o on >p ~* +@all\n" + "".join(f"user {name} on >p ~* +@all -@admin\n" for name in "ab")
        )
        access, addresses = paxos.Access(acl_file=path / "acl"), book(2)
        given: Any = {"node_id": 1, "cluster": {1: addresses[1]}, "serve": addresses[2], "mirror": False}
        async with asyncio.timeout(DEADLINE), AsyncExitStack() as stack:
            node = await paxos.Node.open(path / "1", state_machine=Large, access=access, **given)
            stack.push_async_callback(node.close)
            await node.wait_ready()
            redis = KvServer(node, access=access)
            await redis.start()
            stack.push_async_callback(redis.close)
            await body(Ports(node, redis, stack))

    asyncio.run(main())


def test_connections_leave_room_for_others_and_for_operators(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budgets, "MOST_CONNECTIONS", 24)

    async def body(ports: Ports) -> None:
        first = [await ports.bare("redis", "a") for _ in range(19)]
        first[-1][1].write(b"SET k v\r\n")
        assert b"the user a has 18 of the 24 connections" in await first[-1][0].readline()
        *_, (reader, writer) = [await ports.bare("serve", "b") for _ in range(3)]
        call = b'CALL 1 "" PROPOSE 60 0 "" x\r\n'
        before = (await ports.node.status()).chosen
        writer.write(call)
        assert b"Overloaded" in await reader.readuntil(b"another node\r\n")
        assert (await (await ports.client("o")).status()).chosen == before
        for _, each in first:
            each.close()
        await until(lambda: ports.budgets.connections.used == 3)
        writer.write(call)
        assert (await reader.readuntil(b"$100000")).endswith(b"*5\r\n:1\r\n$100000")

    with_ports(tmp_path, body)


@pytest.mark.parametrize("port", ["serve", "redis"])
@pytest.mark.parametrize("stalls", [False, True])
def test_halves_of_requests_wait(port: str, stalls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budgets, "MOST_BYTES", 16 << 20)
    monkeypatch.setattr(budgets, "GRACE_SECONDS", DEADLINE)

    async def body(ports: Ports) -> None:
        wires = [await ports.bare(port, "a") for _ in range(8)]
        for _, writer in wires:  # together, they are above the share
            writer.write(b"*3\r\n$4\r\nAUTH\r\n$1\r\na\r\n$2000000\r\n" + bytes(2_000_000))
        await until(lambda: any(len(share.waiting_for_bytes) > 3 for share in ports.budgets.bytes.used_by))
        assert await (await ports.client("b")).read(bytes(300_000)) == bytes(300_000)
        assert (await (await ports.client("a")).status()).node_id == 1
        if stalls:
            monkeypatch.setattr(budgets, "GRACE_SECONDS", 0.01)
            await until(lambda: ports.budgets.connections.used < 10)
            return
        for _, writer in wires:
            writer.write(b"\r\n")
        assert [await reader.readexactly(10) for reader, _ in wires] == [b"-WRONGPASS"] * 8
        await until(lambda: ports.budgets.bytes.used == 0)

    with_ports(tmp_path, body)


def test_unread_replies_put_off_the_reads_of_only_their_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budgets, "MOST_BYTES", 3 << 20)
    monkeypatch.setattr(budgets, "GRACE_SECONDS", DEADLINE)

    async def body(ports: Ports) -> None:
        await ports.bare("serve", "a")
        (slow,) = ports.node._server.connections
        slow.account.report_bytes(0, 0, 2 << 20)
        read = asyncio.ensure_future((await ports.client("a")).read(b"large", timeout=DEADLINE))
        await until(lambda: read.done() or bool(slow.account.share.waiting_for_bytes))
        assert Large.reads == 0
        slow.account.report_bytes(0, 0, 0)
        assert await read == LARGE

        wires = [await ports.bare("serve", "a") for _ in range(8)]
        for _, writer in wires:
            writer.write(reads(100, "", "linearizable"))
        await until(lambda: any(share.waiting_for_bytes for share in ports.budgets.bytes.used_by))
        assert await (await ports.client("b")).read(b"large") == LARGE
        await asyncio.gather(*[reader.readexactly(100 * len(LARGE)) for reader, _ in wires])

    with_ports(tmp_path, body)


@pytest.mark.parametrize("port", ["serve", "redis"])
def test_a_flood_shares_the_time_with_another_user(port: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def end_step(account: budgets.Account, commands: int) -> None:  # so no clock decides
        account.share.spent_seconds += commands * budgets._COMMAND_SECONDS
        taken.extend(account.share.name * commands)

    taken: list[str] = []
    monkeypatch.setattr(budgets.Account, "end_step", end_step)
    monkeypatch.setattr(budgets, "_ACTIVE_SECONDS", DEADLINE)
    monkeypatch.setattr(budgets, "_LONG_ROUND_SECONDS", DEADLINE)

    async def body(ports: Ports) -> None:
        wires = [await ports.bare(port, "a") for _ in range(8)]
        reader, writer = await ports.bare("serve", "b")
        for number in range(20):
            for _, each in wires if number == 1 else ():
                each.write(b"PING\r\n" * 1000)
            writer.write(b"PING\r\n")
            assert await reader.readline() == b"+PONG\r\n"
        assert 0 < taken.count("a") < 3000
        assert [await each.readexactly(7000) for each, _ in wires] == [b"+PONG\r\n" * 1000] * 8

    with_ports(tmp_path, body)


def test_writes_to_many_groups_pause_only_for_another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[Any] = []
    pauses = asyncio.Semaphore(0)

    async def pause_after(*_: object) -> float:
        await pauses.acquire()
        return 0

    monkeypatch.setattr(server._Connection, "_run_in_named_group", lambda _, reply, words: begun.append(reply))
    monkeypatch.setattr(server, "pause_after", pause_after)
    monkeypatch.setattr(budgets, "_ACTIVE_SECONDS", 0)

    def writes(groups: int) -> bytes:
        return b"".join(b'CALL 1 g%d PROPOSE 60 0 "" x\r\n' % group for group in range(groups))

    async def body(ports: Ports) -> None:
        (_, first), (_, second) = [await ports.bare("serve", "a") for _ in range(2)]
        first.write(writes(48))
        await until(lambda: len(begun) == 48)
        (await ports.bare("serve", "b"))[1].write(writes(1) * 20)
        await until(lambda: len(begun) == 68)
        for writer in (first, second):
            writer.write(writes(32))
        for count in (84, 100):
            await until(
                lambda: any(len(share.paused_writers or ()) == 2 for share in ports.budgets.connections.used_by)
            )
            assert (await (await ports.client("a")).status()).node_id == 1
            assert len(begun) == count
            pauses.release()
            await until(lambda: len(begun) > count)  # noqa: B023
        for reply in begun[48:68]:
            reply.set_result(None)
        pauses.release()
        await until(lambda: len(begun) == 132)
        assert all(share.paused_writers is None for share in ports.budgets.connections.used_by)

    with_ports(tmp_path, body)


@pytest.mark.parametrize(("applying", "pause"), [(0, 0), (0.098, 0.3), (5, 1)])
def test_a_burst_pays_for_work_but_not_for_waiting(
    applying: float, pause: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    passed: list[float] = []
    work = [applying]

    async def sleep(seconds: float) -> None:
        passed.append(seconds)

    def soon(call: Any) -> None:
        passed.append(work.pop() if work else 0)
        if applying < 1:  # else the applying thread hangs
            call()

    async def main() -> None:
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: sum(passed))
        monkeypatch.setattr(asyncio, "sleep", sleep)
        assert await bursts.pause_after([lambda: False], soon) == pytest.approx(pause)

    asyncio.run(main())


@pytest.mark.parametrize("step", ["request", "reply", "subscriptions"])
def test_a_user_rests_after_a_heavy_step_only_for_another_user(
    step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budgets, "_ACTIVE_SECONDS", DEADLINE)
    monkeypatch.setattr(budgets, "_REST_FACTOR", 1e9)
    added = [Added(id_, b"", None, None, ()) for id_ in range(100)]
    words: Any = {
        "request": ("READ", DEADLINE, LARGE),  # it is malformed, so its reply is short
        "reply": ("READ", DEADLINE, 0, "", "stale", "", 1, "large"),
        "subscriptions": ("EVENTS", DEADLINE, msgspec.msgpack.encode(Request(1, True, added, []))),
    }[step]
    call = hiredis.pack_command(("CALL", 1, "", *words))

    async def pong(reader: asyncio.StreamReader) -> None:
        data = b""
        while b"+PONG" not in data:
            data += await reader.read(1 << 20)

    async def body(ports: Ports) -> None:
        reader, writer = await ports.bare("serve", "a")
        (share,) = [one.account.share for one in ports.node._server.connections]
        writer.write(2 * call + b"PING\r\n")
        await pong(reader)
        other = await ports.client("b")
        assert await other.read(b"x") == b"x"
        (rival,) = {one.account.share for one in ports.node._server.connections} - {share}
        rival.burst[b""] = lambda: False
        writer.write(call)
        await until(lambda: share.resting)
        writer.write(b"PING\r\n")
        assert await other.read(b"x") == b"x"
        await until(lambda: bool(share.waiting_for_time))
        assert [account.begin_step(9) for account in [*share.waiting_for_time]] == [0], (
            "no command starts during a rest"
        )
        rival.burst.clear()  # the rest ends, because the other user wants nothing more
        await pong(reader)

    with_ports(tmp_path, body)


def test_redis_commands_count_after_their_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    waiting: list[Any] = []
    monkeypatch.setattr("paxos.kv.batcher._Calls.submit", lambda _, caller, *batch: waiting.append(caller))

    async def body(ports: Ports) -> None:
        ports.budgets.bytes.resize(20_000)
        (_, first), (reader, second) = [await ports.bare("redis", "a") for _ in range(2)]
        get = hiredis.pack_command(("GET", "k"))
        first.write(get)
        await until(lambda: bool(waiting))
        waiting[0].drop("reset")
        second.write(get)
        assert b"-UNAVAILABLE calls of the user a" in await reader.readline()
        waiting.pop().complete([None])
        second.write(get)
        await until(lambda: bool(waiting))
        waiting.pop().complete([None])

    with_ports(tmp_path, body)


def test_a_connection_that_changes_its_user_leaves_no_bytes_with_the_first_one() -> None:
    async def main() -> None:
        account = budgets.Account(budgets.Budgets(), "serve", Mock(), Mock())
        first, second = Mock(operator=False), Mock(operator=False)
        first.name, second.name = b"a", b"b"
        account.assign_user(first)
        share = account.share
        account.report_bytes(1, 20, 300)
        account.assign_user(second)
        account.report_bytes(1, 20, 300)
        assert [(each.arriving_bytes, each.unread_bytes) for each in (share, account.share)] == [(0, 0), (1, 300)]

    asyncio.run(main())


def test_local_replies_count_while_they_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(ports: Ports) -> None:
        waiting: list[Any] = []
        monkeypatch.setattr(Clients, "work", AsyncMock(side_effect=lambda connection, work: waiting.append(connection)))
        reader, writer = await ports.bare("redis", "o")
        writer.write(b"ACL LOAD\r\n" + 5 * hiredis.pack_command(("ECHO", LARGE)))
        await until(lambda: any(len(one._queue) == 5 for one in waiting))
        assert ports.budgets.bytes.used >= 5 * len(LARGE)
        waiting[0].complete([1])
        await reader.readexactly(5 * len(LARGE))
        await until(lambda: ports.budgets.bytes.used == 0)

    with_ports(tmp_path, body)


def test_a_refused_retry_has_an_unknown_outcome(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(ports: Ports) -> None:
        def lose_reply(own: NodeConnection, size: int) -> None:
            data = bytes(own.get_buffer(-1)[:size])
            if not refused and LARGE[:100] in data:  # so the value was applied
                ports.budgets.connections.resize(2)
                ports.budgets.connections.add(budgets.Share(), 2)
                refused.append(False)
                own.transport.abort()
                return
            if refused:
                refused.append(b"connections that this node allows" in data)
            ClientSession.buffer_updated(own, size)

        refused: list[bool] = []
        client = await ports.client("a")
        await client.execute(b"x", timeout=DEADLINE)
        monkeypatch.setattr(NodeConnection, "buffer_updated", lose_reply)
        call = asyncio.ensure_future(client.execute(b"x", timeout=DEADLINE))
        await until(lambda: sum(refused) > 1)
        after = Retry.after  # the next refusal is the last one
        monkeypatch.setattr(Retry, "after", lambda self, error, now, **more: after(self, error, now + 1e6, **more))
        with pytest.raises(paxos.OutcomeUnknown):
            await call

    with_ports(tmp_path, body)


@story
async def test_without_users_redis_clients_leave_room_at_the_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budgets, "MOST_CONNECTIONS", 48)
    at = f"unix:{tmp_path}/s"
    async with asyncio.timeout(DEADLINE), AsyncExitStack() as stack:
        node = await paxos.Node.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Large, serve=at)
        stack.push_async_callback(node.close)
        redis = KvServer(node)
        await redis.start()
        stack.push_async_callback(redis.close)
        for _ in range(100):
            stack.callback((await asyncio.open_connection(*redis.address))[1].close)
        await until(lambda: budgets.budgets_of(node).connections.used >= 42)
        async with paxos.connect(at) as client:
            assert (await client.status()).node_id == 1


@pytest.mark.parametrize(
    ("own", "other", "granted"), [(0, 0.02, 0.01), (0, 0.2, 0.1), (0.2, 0, 0.01), (0.1, 0.1, 0.05)]
)
def test_users_get_half_as_much_time_as_slow_work_has_taken(
    own: float, other: float, granted: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = Mock()
    monkeypatch.setattr(budgets, "asyncio", Mock(get_running_loop=lambda: loop))
    shared = budgets.Budgets()
    account = budgets.Account(shared, "serve", Mock(), Mock())
    loop.time.return_value = 100
    account.begin_step(1)
    loop.time.return_value += own
    account.end_step(1)
    account._wait_for_time_slice()
    loop.time.return_value += other
    shared._next_round()
    assert shared._time_slice == pytest.approx(granted)
