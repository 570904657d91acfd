"""Transactions: all or nothing, at one place of the log, and not if a watched key has changed."""

import asyncio
import contextlib
import io
from pathlib import Path

import pytest
import redis
import redis.asyncio
from hypothesis import given
from hypothesis import strategies as st

import paxos
from kv_fakes import FakeNode
from kv_wire import Connect, Wire, served, until, with_server
from nodes import cluster
from paxos.kv import KvServer, KvStateMachine
from paxos.kv import machine as machines
from paxos.kv import values as v
from paxos.kv.resp_replies import OK
from paxos.kv.transactions import ASKED, Transaction

QUEUED = b"QUEUED"


@served
async def test_exec_runs_all_commands_as_one_value(node: FakeNode, wire: Wire) -> None:
    wire.send("MULTI", "SET a 1", "PING", "INCR a", "GET a", "LRANGE a 0 1", "EXEC", "GET a")
    wrong = ("error", "WRONGTYPE Operation against a key holding the wrong kind of value")
    assert await wire.replies(8) == [b"OK", *[QUEUED] * 5, [b"OK", b"PONG", 2, b"2", wrong], b"2"]
    assert [len(call) for call in node.calls] == [1]
    wire.send("MULTI", "EXEC", "MULTI", "GET a", "EXEC")
    assert await wire.replies(5) == [b"OK", [], b"OK", QUEUED, [b"2"]]
    assert len(node.calls) == 1, "a transaction that only reads needs no log write"


@pytest.mark.parametrize(
    "bad",
    ["NOSUCH", "GET", "SET k v EX 0", "INCRBY k x", "INFO", "HELLO 3", "MULTI", "WATCH k", "SET k " + "v" * 1000],
)
def test_a_refused_command_prevents_the_whole_transaction(bad: str) -> None:
    """A client that sees an error and tries again must not write twice."""

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.send("MULTI", "INCR hits", bad, "INCR hits", "EXEC", "GET hits")
        first, second, refused, fourth, aborted, hits = await wire.replies(6)
        assert (first, second, fourth, hits) == (b"OK", QUEUED, QUEUED, None)
        assert isinstance(refused, tuple)
        assert aborted == ("error", "EXECABORT Transaction discarded because of previous errors.")
        assert node.calls == []

    with_server(body, max_value=1000)


@served
async def test_discard_and_the_end_of_a_connection_drop_the_commands(node: FakeNode, kv: KvServer, wire: Wire) -> None:
    wire.send("EXEC", "DISCARD", "MULTI", "SET a 1", "DISCARD", "MULTI", "SET a 1", "RESET", "EXEC", "GET a")
    without = ("error", "ERR EXEC without MULTI")
    assert await wire.replies(10) == [
        without, ("error", "ERR DISCARD without MULTI"), b"OK", QUEUED, b"OK", b"OK", QUEUED, b"RESET", without, None,
    ]  # fmt: skip
    wire.send("MULTI", "SET a 1")
    assert await wire.replies(2) == [b"OK", QUEUED]
    wire.writer.close()
    await until(lambda: not kv.clients.connections)
    assert node.calls == []


@pytest.mark.parametrize(
    ("change", "done"),
    [
        (["SET k 2"], False),
        (["SET k 2", "SET k 1"], False),  # the value is the same again, but a read in between has seen another
        (["DEL k", "SET k 1"], False),
        (["APPEND k 2"], False),
        (["INCR k"], False),
        (["FLUSHALL"], False),
        (["MULTI", "SET k 2", "EXEC"], False),
        (["RPUSH k 2"], True),  # this command fails
        (["SET k 2 NX"], True),
        (["SET other 2"], True),
        (["GET k", "SET other 2"], True),
    ],
)
@served
async def test_a_transaction_runs_only_if_watched_keys_are_unchanged(
    connect: Connect, change: list[str], done: bool
) -> None:
    one, two = await connect(), await connect()
    one.send("SET k 1", "WATCH k none", "GET k")
    assert await one.replies(3) == [b"OK", b"OK", b"1"]
    two.send(*change)
    await two.replies(len(change))
    one.send("MULTI", "SET result 1", "EXEC", "GET result")
    assert await one.replies(4) == [b"OK", QUEUED, [b"OK"] if done else None, b"1" if done else None]
    one.send("MULTI", "SET result 2", "EXEC")
    assert await one.replies(3) == [b"OK", QUEUED, [b"OK"]], "EXEC has ended the watch"


@served
async def test_unwatch_and_discard_end_the_watch(wire: Wire) -> None:
    for end in (["UNWATCH"], ["MULTI", "DISCARD"]):
        wire.send("WATCH k", "SET k 1", *end, "MULTI", "EXEC")
        assert (await wire.replies(4 + len(end)))[-1] == []
    wire.send("WATCH k", "SET k 1", "MULTI", "UNWATCH", "EXEC")
    assert (await wire.replies(5))[-1] is None, "after MULTI it is too late"


@served
async def test_a_watch_that_failed_prevents_the_transaction(node: FakeNode, wire: Wire) -> None:
    node.hold = True
    node.error = paxos.OutcomeUnknown("lost")
    wire.send("WATCH k", "MULTI", "SET k 1", "EXEC")
    await until(lambda: bool(node.held))
    node.release()
    assert await wire.reply() == ("error", "UNKNOWN lost")
    node.error = None
    assert await wire.replies(2) == [b"OK", QUEUED]
    assert (await wire.reply(), len(node.machine)) in ((None, 0), (("error", "UNKNOWN lost"), 0))


@served
async def test_an_error_of_the_node_is_the_reply_to_exec(node: FakeNode, wire: Wire) -> None:
    node.error = paxos.NotAvailable("no majority")
    wire.send("MULTI", "SET a 1", "GET a", "EXEC", "SET a 1", "GET a", "PING")
    failed = ("error", "UNAVAILABLE no majority")
    assert await wire.replies(7) == [b"OK", QUEUED, QUEUED, failed, failed, failed, b"PONG"]
    assert not ASKED, "nobody waits any more"


@served
async def test_pipelines_of_redis_py_are_transactions(kv: KvServer) -> None:
    host, port = kv.address
    async with redis.asyncio.Redis(host=host, port=port) as client:
        pipe = client.pipeline()
        assert await pipe.set("a", 1).incr("a").get("a").execute() == [True, 2, b"2"]
        with pytest.raises(redis.ResponseError, match="unknown command 'HSET'"):
            await pipe.incr("a").hset("h", "f", "v").execute()
        assert await client.get("a") == b"2"
        async with client.pipeline() as pipe:
            await pipe.watch("a")
            assert await pipe.get("a") == b"2"
            await client.set("a", 5)
            pipe.multi()
            with pytest.raises(redis.WatchError):
                await pipe.set("a", 3).execute()
        assert await client.get("a") == b"5"


@pytest.mark.long
def test_watched_counters_lose_no_increment_at_any_node(tmp_path: Path) -> None:
    async def count(port: int) -> None:
        async with redis.asyncio.Redis(port=port) as client:
            for _ in range(10):
                await client.transaction(increment, "n")

    async def increment(pipe: redis.asyncio.client.Pipeline) -> None:
        number = int(await pipe.get("n") or 0)
        pipe.multi()
        pipe.set("n", number + 1).rpush("log", number)

    async def main() -> None:
        async with contextlib.AsyncExitStack() as stack:
            nodes = await stack.enter_async_context(cluster(tmp_path, machine=KvStateMachine, mirror=False))
            servers = [KvServer(node) for node in nodes.values()]
            for server in servers:
                await server.start("127.0.0.1", 0)
                stack.push_async_callback(server.close)
            await asyncio.gather(*(count(server.address[1]) for server in servers * 2))
            async with redis.asyncio.Redis(port=servers[0].address[1]) as client:
                pipe = client.pipeline(transaction=False)
                assert await pipe.get("n").set("n", 0).get("n").lrange("log", 0, -1).execute() == [
                    b"60", True, b"0", [b"%d" % number for number in range(60)],
                ]  # fmt: skip

    asyncio.run(main())


# -- the state machine


def test_only_the_node_that_was_asked_answers_reads() -> None:
    """Reads between writes must cost the other nodes nothing, and nothing after a restart."""
    commands = [
        v.encode_set(b"k", b"1", 0),
        *[v.encode_many(v.OP_MGET, [b"k"] * 1000)] * 100,
        v.encode_append(b"k", b"2"),
    ]
    asked = Transaction(commands, 0)
    value = asked.encode()
    assert len(value) < 600, "the reads are not in the log"
    first, second = KvStateMachine(), KvStateMachine()
    assert first.apply(0, value) is None
    assert asked.replies(None) == [OK, *[[b"1"] * 1000] * 100, 2]
    del asked
    assert not ASKED
    assert second.apply(0, value) is None
    assert first._data == second._data


def test_all_nodes_decide_alike_after_a_restored_snapshot() -> None:
    one = KvStateMachine()
    name = v.watched_name(b"l" * 100)
    versions = one.apply_batch(0, [v.encode_many(v.OP_WATCH, [b"k", name]), v.encode_set(b"l" * 100, b"", 0)])[0]
    assert isinstance(versions, list)
    out = io.BytesIO()
    one.snapshot(out)
    two = KvStateMachine()
    two.restore(io.BytesIO(out.getvalue()))
    for machine in (one, two):
        for key, version, done in ((name, versions[1], False), (b"k", versions[0], True)):
            machine.apply(1, v.encode_exec(bytes(16), True, {key: version}, [v.encode_append(b"log", key)]))
            assert (b"log" in machine._data) is done


def test_the_table_of_watched_keys_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machines, "WATCHED_KEYS", 3)
    machine = KvStateMachine()
    for at, key in enumerate((b"a", b"b", b"c", b"a", b"d")):
        machine.apply(at, v.encode_many(v.OP_WATCH, [key]))
    assert list(machine._watched) == [b"c", b"a", b"d"], "the key that was watched first is forgotten"
    versions = dict(machine._watched)
    machine.apply(9, v.encode_many(v.OP_WATCH, [b"b"]))
    assert machine._watched[b"b"] not in versions.values(), "a forgotten key gets a new version"


@given(st.lists(st.binary(max_size=20), max_size=9), st.dictionaries(st.binary(max_size=9), st.integers(0, 2**64 - 1)))
def test_encoded_transactions_decode_to_the_same(commands: list[bytes], watched: dict[bytes, int]) -> None:
    value = v.encode_exec(b"0123456789abcdef", True, watched, commands)
    assert v.decode_exec(value) == (b"0123456789abcdef", True, watched, commands)
    for end in range(len(value)):
        with pytest.raises(v.MalformedValue):
            v.decode_exec(value[:end])


@pytest.mark.parametrize(
    "inner", [v.encode_exec(bytes(16), True, {}, []), b"\x01", b"\x01\x00", v.encode_bare(v.OP_GET)]
)
def test_a_transaction_with_an_invalid_command_does_nothing(inner: bytes) -> None:
    machine = KvStateMachine()
    machine.apply(0, v.encode_exec(bytes(16), True, {}, [v.encode_set(b"k", b"v", 0), inner]))
    assert len(machine) == 0
