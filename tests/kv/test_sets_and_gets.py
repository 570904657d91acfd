"""The fast path of the service must behave like the general path."""

import asyncio
import random
import sys
from contextlib import closing
from pathlib import Path

import pytest
from hiredis import pack_command

from kv_fakes import FakeNode
from kv_paths import compare_commands, compare_machines, compare_replies
from kv_wire import Connect, Wire, served, until, with_server
from paxos import Access
from paxos.cli.run_process import new_loop
from paxos.kv import KvServer, connection
from paxos.kv import values as v
from paxos.kv.resp_replies import OK, ErrorReply

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("words", [("SET", "key", "0123456789"), ("sEt", "", ""), ("get", "\r\n")])
def test_both_paths_parse_the_same(words: tuple[str, ...]) -> None:
    data = pack_command(words) * 2
    assert compare_commands(data)
    assert compare_commands(pack_command((words[0], "k" * 70_000, *words[2:])))
    assert not compare_commands(data * 51)
    for at in range(len(data)):
        assert compare_commands(data[:at]) is (2 * at == len(data))
        for new in (b"", b"18446744073709551616", *(b"%c" % byte for byte in range(256))):
            compare_commands(data[:at] + new + data[at + 1 :])


@pytest.mark.parametrize("protocol", [2, 3])
def test_both_paths_reply_the_same(protocol: int) -> None:
    assert compare_replies([OK, None, 0, v.INT64_MIN, b"", b"\r\n"], protocol)
    assert not compare_replies([OK, ErrorReply("ERR no")], protocol)


def test_both_paths_apply_the_same() -> None:
    values = [v.encode_maxmemory(limit, True) for limit in (0, 152, 153, 500)]
    values += [v.encode_set(b"ab", b"", 0)[:size] for size in range(9)]
    values += [b"\1\2\0\0\0\0\xff", b"\1\2\0\0\0\1\0", b"\2\2\0\0\0\0\0"]
    for key in (b"", b"a", b"k" * 300):
        values += [v.encode_set(key, new, flags) for new in (b"", b"12") for flags in (0, 0, 0, v.SET_NX, v.SET_GET)]
        values += [v.encode_set(key, b"1", v.AFTER, 5)]
        values += [v.encode_append(key, b"x"), v.encode_many(v.OP_WATCH, [v.watched_name(key)])]
        values += [v.encode_many(operation, [key, b"x"]) for operation in (v.OP_RPUSH, v.OP_DEL)]
    for seed in range(1000):
        compare_machines(random.Random(seed).choices(values, k=20))


async def ask(wire: Wire, command: str) -> object:
    wire.send(command)
    return await wire.reply()


@served
async def test_plain_commands_take_the_fast_path(
    node: FakeNode, kv: KvServer, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    await ask(wire, "HELLO 3")
    with monkeypatch.context() as patch:
        patch.delattr(connection, "dispatch")
        patch.delattr(connection, "encode")
        patch.delattr(v, "decode_set")
        assert await ask(wire, "SET k 1") == b"OK"
        wire.send("GET k", "GET none")
        assert await wire.reader.readexactly(10) == b"$1\r\n1\r\n_\r\n"
    assert (kv.clients.count_commands(), len(node.calls), len(node.reads)) == (4, 1, 1)


def test_the_fast_path_keeps_rights_and_limits(tmp_path: Path) -> None:
    (tmp_path / "acl").write_text("user r on >p ~* +get\nuser w on >p ~* +set\nuser keyless on >p +@all\n")

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        for user, command, error in (
            ("unknown", "SET k 1", "NOAUTH"),
            ("r", "SET k 1", "NOPERM"),
            ("keyless", "SET k 1", "NOPERM"),
            ("w", "GET k", "NOPERM"),
            ("w", "SET k " + "v" * 9000, "exceeds the maximum"),
        ):
            await ask(wire, f"AUTH {user} p")
            assert error in str(await ask(wire, command))
        node.hold = True
        wire.send("SET k " + "v" * 5000)
        await until(lambda: bool(node.held))
        assert kv.clients.budgets.bytes.used > 5000
        node.release()
        assert (await wire.reply(), kv.clients.budgets.bytes.used) == (b"OK", 0)

    with_server(body, access=Access(acl_file=tmp_path / "acl"), max_value=9000)


@served
async def test_the_fast_path_overtakes_nothing(node: FakeNode, kv: KvServer, wire: Wire) -> None:
    assert [await ask(wire, command) for command in ("MULTI", "SET k 1", "DISCARD")] == [b"OK", b"QUEUED", b"OK"]
    node.hold = True
    wire.send("SET k 2")
    await until(lambda: bool(node.held))
    wire.send("GET k")
    await until(lambda: kv.clients.count_commands() == 5)
    node.release()
    assert await wire.replies(2) == [b"OK", b"2"]
    # A part of a value may look like a command.
    inner = pack_command(("SET", "k", "3"))
    (one,) = kv.clients.connections
    for part in pack_command(("ECHO", inner)).partition(inner):
        one.data_received(part)
    assert await wire.reply() == inner


@served
async def test_the_fast_path_stops_if_the_client_takes_no_replies(kv: KvServer, wire: Wire) -> None:
    await ask(wire, "SET k " + "v" * 200_000)
    wire.writer.transport.pause_reading()
    (one,) = kv.clients.connections
    while one._writable:
        one.data_received(pack_command(("GET", "k")))
        await until(lambda: not one._batch)
    assert kv.clients.budgets.bytes.used
    assert not one._reading
    wire.writer.transport.abort()
    await until(lambda: not kv.clients.connections)


def test_run_takes_uvloop_only_if_it_is_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(new_loop()) as loop:
        assert type(loop).__module__ == "uvloop"
    monkeypatch.setitem(sys.modules, "uvloop", None)
    with closing(new_loop()) as loop:
        assert isinstance(loop, asyncio.SelectorEventLoop)
