"""The server on a real socket, with a fake node: order, errors, limits, and the first commands of real clients."""

import asyncio

import hiredis
import pytest
import redis
import redis.asyncio

import paxos
from kv_fakes import FakeNode
from kv_wire import DEADLINE, Connect, Wire, served, until, with_server
from paxos.errors import ValueTooLarge
from paxos.kv import KvServer, resp_replies, server
from paxos.kv.resp_replies import Map
from paxos.kv.values import OP_DBSIZE, OP_GET, encode_append, encode_bare, encode_key
from process_cluster import MakeCluster, wait_until


@served
async def test_replies_come_in_the_order_of_the_commands(node: FakeNode, kv: KvServer, wire: Wire) -> None:
    node.hold = True
    wire.send("ECHO a", "SET k 1", "ECHO b", "INCR k", "NOSUCH x", "GET k", "PING")
    assert await wire.reply() == b"a"
    await until(lambda: bool(node.held))
    wire.send("INCR k", "ECHO c")
    await until(lambda: kv.clients.count_commands() == 9)
    assert len(node.calls) == 1, "a connection has one batch in progress"
    node.release()
    unknown = ("error", "ERR unknown command 'NOSUCH', with args beginning with: 'x'")
    assert await wire.replies(8) == [b"OK", b"b", 2, unknown, b"2", b"PONG", 3, b"c"]


@served
async def test_commands_that_only_read_are_not_logged(node: FakeNode, wire: Wire) -> None:
    wire.send("SET k 12345", "RPUSH l a b c")
    assert await wire.replies(2) == [b"OK", 3]
    for command, reply in {
        "GET k": b"12345", "EXISTS k l k no": 3, "STRLEN k": 5, "LRANGE l 1 -1": [b"b", b"c"], "LLEN l": 3,
        "MGET k no l": [b"12345", None, None], "DBSIZE": 2,
    }.items():  # fmt: skip
        wire.send(command)
        assert await wire.reply() == reply
    wire.send("GET l", "LLEN k")
    assert await wire.replies(2) == [("error", "WRONGTYPE Operation against a key holding the wrong kind of value")] * 2
    assert len(node.calls) == 1
    assert [len(queries) for _, queries in node.reads] == [1] * 7 + [2]
    assert {consistency for consistency, _ in node.reads} == {"linearizable"}
    assert (node.reads[0][1], node.reads[6][1]) == ([encode_key(OP_GET, b"k")], [encode_bare(OP_DBSIZE)])
    for change in ("SET k v GET", "DEL k", "APPEND k v", "INCR n", "FLUSHDB"):
        wire.send(change)
        await wire.reply()
    assert (len(node.calls), len(node.reads)) == (6, 8)


@served
async def test_reads_and_writes_of_a_connection_keep_their_order(node: FakeNode, kv: KvServer, wire: Wire) -> None:
    """A read after a write sees it, and a write after a read is not seen. Each waits for the one before it."""
    wire.send("SET k 1", "GET k", "SET k 2", "MGET k", "ECHO x", "GET k")
    assert await wire.replies(6) == [b"OK", b"1", b"OK", [b"2"], b"x", b"2"]
    assert ([len(call) for call in node.calls], node.reads) == ([1], []), (
        "a pipeline with reads and writes takes one trip"
    )
    node.hold = True
    wire.send("SET k 3")
    await until(lambda: len(node.held) == 1)
    wire.send("GET k", "GET k")
    await until(lambda: kv.clients.count_commands() == 9)
    assert node.reads == [], "the write before it is in progress"
    node.held.pop().set_result(None)
    await until(lambda: len(node.held) == 1)
    assert [len(queries) for _, queries in node.reads] == [2]
    wire.send("SET k 4")
    await until(lambda: kv.clients.count_commands() == 10)
    assert len(node.calls) == 2, "the read before it is in progress"
    node.release()
    assert await wire.replies(4) == [b"OK", b"3", b"3", b"OK"]


@served
async def test_connections_share_one_call_for_reads_and_one_for_writes(
    node: FakeNode, kv: KvServer, connect: Connect
) -> None:
    wires = [await connect() for _ in range(20)]
    await until(lambda: len(kv.clients.connections) == 20)
    kv.clients.budgets._time_slice = 3600  # otherwise a pause of the process would end it between two connections
    for number, wire in enumerate(wires):
        for connection in kv.clients.connections:
            if connection.session.address == "{}:{}".format(*wire.writer.get_extra_info("sockname")):
                words = ("SET", "k", f"v{number}") if number % 2 else ("STRLEN", f"k{number}")
                connection.data_received(hiredis.pack_command(words))
    assert [await wire.reply() for wire in wires] == [0, b"OK"] * 10
    assert [len(call) for call in node.calls] == [10]
    assert [len(queries) for _, queries in node.reads] == [10]


def test_the_server_can_use_stale_reads() -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.send("GET k")
        assert await wire.reply() is None
        assert node.reads == [("stale", [encode_key(OP_GET, b"k")])]

    with_server(body, reads="stale")


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (paxos.NotAvailable("no majority"), "UNAVAILABLE no majority"),
        (paxos.Overloaded("queue full"), "UNAVAILABLE queue full"),
        (paxos.NodeClosed("closed"), "UNAVAILABLE closed"),
        (paxos.OutcomeUnknown("timed out\r\n+OK"), "UNKNOWN timed out  +OK"),
        (paxos.StateMachineFailed("apply raised"), "UNKNOWN apply raised"),
        (ValueTooLarge("too large"), "ERR too large"),
        (RuntimeError("a bug"), "UNKNOWN internal error: RuntimeError"),
    ],
)
@pytest.mark.parametrize("count", [1, 3])
@served
async def test_errors_of_the_node_become_error_replies(
    node: FakeNode, wire: Wire, error: Exception, text: str, count: int
) -> None:
    node.error = error
    wire.send(*["INCR k"] * count, "PING")
    assert await wire.replies(count + 1) == [("error", text)] * count + [b"PONG"]
    if text.startswith("UNAVAILABLE") or type(error) is RuntimeError:
        wire.send(*["GET k"] * count)  # a read has changed nothing, so its error is never UNKNOWN
        assert await wire.replies(count) == [("error", text.replace("UNKNOWN", "ERR"))] * count
    node.error = None
    for command in "INCR k", "DBSIZE":
        wire.send(command)
        assert await wire.reply() == 1


@served
async def test_a_partial_outcome_gives_each_command_its_own_reply(node: FakeNode, wire: Wire) -> None:
    node.error = paxos.PartialOutcome(
        "some", [resp_replies.OK, paxos.NotAvailable("gone"), paxos.OutcomeUnknown("lost"), 4]
    )
    wire.send("SET a 1", "SET b 1", "SET c 1", "INCR d")
    assert await wire.replies(4) == [b"OK", ("error", "UNAVAILABLE gone"), ("error", "UNKNOWN lost"), 4]


def test_malformed_bytes_end_only_their_own_connection() -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        good, bad, large = await connect(), await connect(), await connect()
        bad.writer.write(hiredis.pack_command(("SET", "k", "v")) + b"*999999999\r\n")
        first, second = await bad.replies(2)
        assert first == b"OK"
        assert isinstance(second, tuple)
        assert second[1].startswith("ERR Protocol error")
        with pytest.raises(EOFError):
            await bad.reply()
        large.writer.write(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$90000000\r\n")
        for _ in range(16):
            large.writer.write(b"x" * 65536)
        third = await large.reply()
        assert isinstance(third, tuple)
        assert third[1].startswith("ERR Protocol error")
        good.send("GET k")
        assert await good.reply() == b"v"

    with_server(body, max_value=1000)


def test_a_command_above_the_limit_is_refused_before_it_is_proposed() -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.send("SET k " + "v" * 1000, "SET k v")
        first, second = await wire.replies(2)
        assert first == ("error", "ERR command of 1008 bytes exceeds the maximum of 1000")
        assert second == b"OK"

    with_server(body, max_value=1000)


@served
async def test_reading_pauses_while_too_many_commands_are_unanswered(node: FakeNode, kv: KvServer, wire: Wire) -> None:
    node.hold = True
    total = 60_000
    wire.writer.write(hiredis.pack_command(("INCR", "k")) * total)
    connection = next(iter(kv.clients.connections))
    await until(lambda: not connection._reading)
    assert kv.clients.count_commands() < total, "everything was read although nothing was answered"
    node.release()
    assert await wire.replies(total) == list(range(1, total + 1))


@served
async def test_replies_wait_while_the_client_does_not_read(kv: KvServer, wire: Wire) -> None:
    value = "v" * 1_000_000
    wire.send(f"SET k {value}")
    assert await wire.reply() == b"OK"
    wire.send(*["GET k"] * 100)
    connection = next(iter(kv.clients.connections))
    await until(lambda: len(connection._ready) > 0)
    assert connection.transport.get_write_buffer_size() < 4_000_000
    assert await wire.replies(100) == [value.encode()] * 100


@served
async def test_a_client_that_disconnects_does_no_harm(node: FakeNode, kv: KvServer, connect: Connect) -> None:
    gone, stays = await connect(), await connect()
    node.hold = True
    gone.send(*["INCR k"] * 10)
    await until(lambda: bool(node.held))
    gone.writer.transport.abort()
    await until(lambda: any(connection._closing for connection in kv.clients.connections))
    node.release()
    await until(lambda: len(kv.clients.connections) == 1)
    stays.send("GET k")
    assert await stays.reply() == b"10"


@served
async def test_a_half_closed_client_still_gets_its_answers(node: FakeNode, wire: Wire) -> None:
    node.hold = True
    wire.send("INCR k", "INCR k")
    wire.writer.write_eof()
    await until(lambda: bool(node.held))
    node.release()
    assert await wire.replies(2) == [1, 2]
    with pytest.raises(EOFError):
        await wire.reply()


def test_too_many_connections_are_refused() -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        first = await connect()
        first.send("PING")
        assert await first.reply() == b"PONG"
        second = await connect()
        assert await second.reply() == ("error", "ERR max number of clients reached")
        with pytest.raises(EOFError):
            await second.reply()

    with_server(body, max_clients=1)


@pytest.mark.parametrize(("command", "reply"), [("SET k v", b"OK"), ("GET k", None)])
@served
async def test_close_waits_for_pending_commands(
    node: FakeNode, kv: KvServer, wire: Wire, command: str, reply: object
) -> None:
    node.hold = True
    wire.send(command)
    await until(lambda: bool(node.held))
    closing = asyncio.create_task(kv.close(grace=DEADLINE))
    await asyncio.sleep(0)
    node.release()
    assert await wire.reply() == reply
    await closing
    assert not kv.clients.connections


@served
async def test_an_action_of_the_node_keeps_the_order_of_commands(node: FakeNode, kv: KvServer, wire: Wire) -> None:
    node.hold = True
    kv.load_users = node.work
    wire.send("SET k v", "ACL LOAD", "APPEND k w", "PING", "acl load", "ECHO end")
    await until(lambda: bool(node.held))
    assert len(node.calls) == 1
    node.held.pop().set_result(None)
    await until(lambda: bool(node.held))  # the action is in flight
    assert len(node.calls) == 1, "later commands wait"
    node.release()
    assert await wire.replies(6) == [b"OK", 1, 2, b"PONG", 2, b"end"]


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (paxos.StorageError("the disk is full"), "ERR the disk is full"),
        (paxos.NodeClosed("closed"), "ERR closed"),
        (ZeroDivisionError("x"), "ERR ZeroDivisionError: x"),
    ],
)
@served
async def test_a_failed_action_gives_the_reason(
    node: FakeNode, kv: KvServer, wire: Wire, error: Exception, words: str
) -> None:
    node.error = error
    kv.load_users = node.work
    wire.send("ACL LOAD", "ACL LOAD x", "PING")
    assert await wire.replies(3) == [
        ("error", words),
        ("error", "ERR wrong number of arguments for 'acl|load' command"),
        b"PONG",
    ]


@served
async def test_close_waits_for_an_action_only_for_a_limited_time(node: FakeNode, kv: KvServer, wire: Wire) -> None:
    node.hold = True
    kv.load_users = node.work
    wire.send("ACL LOAD")
    await until(lambda: bool(node.held))
    await kv.close(grace=0.01)
    assert not kv.clients.working
    with pytest.raises(EOFError):
        await wire.reply()


@served
async def test_connection_commands_and_wrong_arguments_are_answered_as_in_redis(node: FakeNode, wire: Wire) -> None:
    wire.send("SET k", "SELECT 1", "CONFIG SET save x", "QUIT", "SET k v")
    assert await wire.replies(4) == [
        ("error", "ERR wrong number of arguments for 'set' command"),
        ("error", "ERR DB index is out of range"),
        ("error", "ERR 'save' cannot be changed here: CONFIG SET knows only 'maxmemory'"),
        b"OK",
    ]
    with pytest.raises(EOFError):
        await wire.reply()
    assert node.calls == []


@served
async def test_hello_changes_the_protocol_from_its_own_reply_on(wire: Wire) -> None:
    wire.send("GET none", "HELLO 3", "GET none", "HELLO 4", "HELLO 2", "GET none")
    got = b""
    while got.count(b"\r\n") < 1 or not got.endswith(b"$-1\r\n") or got.count(b"$-1\r\n") < 2:
        got += await asyncio.wait_for(wire.reader.read(65536), DEADLINE)
    assert got.startswith(b"$-1\r\n%7\r\n")
    assert b"\r\n_\r\n-NOPROTO unsupported protocol version\r\n*14\r\n" in got


@pytest.mark.parametrize("protocol", [2, 3])
@served
async def test_redis_py_works_as_a_client(node: FakeNode, kv: KvServer, protocol: int) -> None:
    host, port = kv.address
    client = redis.asyncio.Redis(host=host, port=port, protocol=protocol, client_name="tester")
    try:
        assert await client.ping()
        assert await client.set("k", "v")
        assert await client.set("k", "w", nx=True) is None
        assert await client.get("k") == b"v"
        assert await client.incrby("n", 5) == 5
        assert await client.rpush("l", "a", "b") == 2
        assert await client.lrange("l", 0, -1) == [b"a", b"b"]
        assert await client.mget("k", "none") == [b"v", None]
        assert await client.delete("k") == 1
        assert await client.client_getname() in ("tester", b"tester")
        assert (await client.config_get("save"))["save"] == ""
        info = await client.info()
        assert (info["redis_mode"], info["role"], info["loading"]) == ("standalone", "master", 0)
        only = await client.info("paxos")
        kept = ("paxos_checkpoint", "paxos_first_instance", "paxos_log_segments", "paxos_votes")
        assert [only[name] for name in kept] == [50, 40, 3, 1]
        assert (only["paxos_reads"], only["paxos_read_rounds"]) == (60, 6)
        assert only["paxos_alarms"] == {"disk-full": 2, "data-corrupt": 1}
        assert "redis_mode" not in only
        assert (only["paxos_node_id"], only["paxos_leader_id"], only["paxos_checksum"]) == (1, 1, 12345)
        for name in ("chosen", "applied", "commits", "log_writes", "log_bytes"):
            assert f"paxos_{name}" in only
        pipe = client.pipeline(transaction=False)
        for _ in range(1000):
            pipe.incr("p")
        assert await pipe.execute() == list(range(1, 1001))
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            await client.get("l")
        node.error = paxos.OutcomeUnknown("timed out")
        with pytest.raises(redis.ResponseError, match="UNKNOWN timed out"):
            await client.incr("n")
    finally:
        await client.aclose()


def test_replies_are_encoded_for_both_protocols() -> None:
    value = Map([(b"a", [1, None, b"x" * 20_000])])
    for protocol, head, null in ((2, b"*2", b"$-1"), (3, b"%1", b"_")):
        out = bytearray()
        resp_replies.encode(value, protocol, out)
        assert out == head + b"\r\n$1\r\na\r\n*3\r\n:1\r\n" + null + b"\r\n$20000\r\n" + b"x" * 20_000 + b"\r\n"
    with pytest.raises(TypeError):
        resp_replies.encode(1.5, 2, bytearray())


def test_a_result_that_cannot_be_encoded_keeps_the_connection_open() -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        node.error = paxos.PartialOutcome("odd", [[b"y", 1.5], b"x"])
        wire.send("APPEND a x", "APPEND b x")
        first, second = await wire.replies(2)
        assert isinstance(first, tuple)
        assert first[1].startswith("UNKNOWN")
        assert second == b"x"
        assert node.calls == [[encode_append(b"a", b"x"), encode_append(b"b", b"x")]]

    with_server(body)
    assert server.error_reply(paxos.OutcomeUnknown()).text == "UNKNOWN OutcomeUnknown"


# -- leases


@pytest.mark.long
@pytest.mark.processes
def test_reads_under_a_lease_need_no_round_of_messages(make_cluster: MakeCluster) -> None:
    """The leader sets the length of leases. After that a GET there needs no round of messages, and still returns the
    newest value."""
    cluster = make_cluster(arguments=["--set=redis.reads=lease", "--set=redis.lease=0.2"])
    leader = cluster.wait_ready()
    client = leader.client()

    def rounds() -> int:
        info = leader.info()
        assert info is not None
        return int(info["paxos_read_rounds"])

    def without_a_round() -> bool:
        before = rounds()
        for number in range(100):
            client.set("key", number)
            assert client.get("key") == b"%d" % number
        return rounds() == before

    wait_until(without_a_round, "a hundred reads without a round of messages")
