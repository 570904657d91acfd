"""A few bytes of one client must not freeze the server, or use up its memory."""

import asyncio
import logging

import hiredis
import pytest

from kv_fakes import FakeNode
from kv_wire import Connect, Wire, served, until, with_server
from paxos.kv import KvServer, resp_replies

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("request_line", [b"POST /x HTTP/1.1", b"GET /x HTTP/1.1\r\nHost: node", b"post"])
def test_an_http_request_ends_the_connection(request_line: bytes, caplog: pytest.LogCaptureFixture) -> None:
    """A web page can make a browser send such a request, with commands in its body."""

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        for _ in range(3):
            wire = await connect()
            wire.writer.write(request_line + b"\r\nContent-Length: 9\r\n\r\nSET k v\r\n")
            with pytest.raises(EOFError):
                await wire.replies(9)
        assert (node.calls, len(node.machine)) == ([], 0)

    with caplog.at_level(logging.WARNING, "paxos"):
        with_server(body)
    assert [record.message.count("has sent an HTTP request") for record in caplog.records] == [1], "once a minute"


def test_answers_above_the_limit_are_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resp_replies, "MAX_ANSWER_BYTES", 1000)
    monkeypatch.setattr("paxos.kv.transactions.MAX_ANSWER_BYTES", 1000)

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        text = "v" * 600
        wire.send(
            f"SET k {text}", "APPEND k x", "RPUSH l " + text, "RPUSH l " + text, f"SET b {text}", f"APPEND b {text}"
        )
        await wire.replies(6)
        for command in ("MGET k k", "LRANGE l 0 -1", "GET b"):
            wire.send(command)
            refused = await wire.reply()
            assert isinstance(refused, tuple)
            assert "and the limit is 1000: ask for less at a time" in refused[1]
        wire.send("LPOP l 2")
        assert "Nothing was removed" in str(await wire.reply())
        wire.send("LRANGE l 1 1", "GETRANGE b 2 4", "GETRANGE b -2 -1", "GETRANGE b 5 4", "GETRANGE none 0 -1")
        assert await wire.replies(5) == [[text.encode()], b"vvv", b"vv", b"", b""]
        wire.send("MULTI", "GET k", "GET k", "SET k 1", "EXEC", "GET k")
        *_, answers, now = await wire.replies(6)
        assert isinstance(answers, list)
        assert (answers[0], answers[2], now) == (text.encode() + b"x", b"OK", b"1")
        assert "The transaction was executed" in answers[1][1]
        third = b"v" * 300
        for read in 0, 690, 900:  # no other answer takes the room of a removed element
            wire.send("DEL l", "RPUSH l" + f" {text[:300]}" * 4)
            wire.send("MULTI", f"GETRANGE b 0 {read}", *["LPOP l"] * 4, "EXEC", "LPOP l 3")
            *_, answers, rest = await wire.replies(10)
            assert (answers[1], str(answers).count("Nothing was removed"), rest) == (third, 3, [third] * 3)

    with_server(body)


def test_the_client_that_holds_the_most_memory_is_disconnected(caplog: pytest.LogCaptureFixture) -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wires = [await connect() for _ in range(4)]
        for number, wire in enumerate(wires):
            wire.writer.write(b"*2\r\n$4\r\nECHO\r\n$50000\r\n" + bytes(20_000 + 1000 * number))
            await until(lambda: len([one for one in kv.clients.connections if one.account.charged_bytes]) == number + 1)  # noqa: B023
        assert kv.clients.budgets.bytes.used > 80_000
        wires[0].writer.write(bytes(25_000))  # now this client holds the most, and all together too much
        answer = await wires[0].reply()
        assert isinstance(answer, tuple)
        assert answer[1].startswith("ERR the user default has 111,088 of the 100,000 bytes")
        for number, wire in enumerate(wires[1:], 1):
            wire.writer.write(bytes(30_000 - 1000 * number) + b"\r\n")
            assert await wire.reply() == bytes(50_000)
        await until(lambda: kv.clients.budgets.bytes.used == 0)

    with_server(body, client_memory=100_000)
    assert "was disconnected" in caplog.text


def test_answers_that_nobody_takes_count_as_well() -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire, good = await connect(), await connect()
        wire.send("SET k " + "v" * 1_000_000)
        assert await wire.reply() == b"OK"
        wire.writer.transport.pause_reading()
        wire.send(*["GET k"] * 100)
        await until(lambda: len(kv.clients.connections) == 1)
        good.send("STRLEN k")
        assert await good.reply() == 1_000_000

    with_server(body, client_memory=10_000_000)


@served
async def test_the_next_batch_waits_until_the_client_takes_its_answers(
    node: FakeNode, kv: KvServer, wire: Wire
) -> None:
    wire.send("SET k " + "v" * 100_000)
    assert await wire.reply() == b"OK"
    wire.writer.transport.pause_reading()
    wire.send(*["GET k"] * 600)
    await until(lambda: kv.clients.count_commands() == 601 and bool(node.reads))
    for _ in range(100):
        await asyncio.sleep(0)
    assert [len(queries) for _, queries in node.reads] == [512]
    wire.writer.transport.resume_reading()
    assert len(await wire.replies(600)) == 600


@served
async def test_reading_pauses_while_a_batch_is_in_flight(node: FakeNode, kv: KvServer, wire: Wire) -> None:
    node.hold = True
    wire.send("INCR k")
    await until(lambda: bool(node.held))
    wire.writer.write(hiredis.pack_command(("INCR", "k")) * 100_000)
    await until(lambda: not next(iter(kv.clients.connections))._reading)
    assert kv.clients.count_commands() < 3000, "further commands wait as bytes"
    node.release()
    assert (await wire.replies(100_001))[-1] == 100_001


@served
async def test_commands_before_the_end_of_a_connection_are_all_executed(wire: Wire) -> None:
    wire.writer.write(hiredis.pack_command(("INCR", "k")) * 5000)
    wire.writer.write_eof()
    assert (await wire.replies(5000))[-1] == 5000
    with pytest.raises(EOFError):
        await wire.reply()


@served
async def test_config_set_changes_the_memory_limit(wire: Wire) -> None:
    for text, limit in (("5000", 5000), ("2kb", 2048), ("3M", 3_000_000), ("1gb", 1 << 30), ("0", 0)):
        wire.send(f"CONFIG SET maxmemory {text}", "CONFIG GET maxmemor?")
        assert await wire.replies(2) == [b"OK", [b"maxmemory", b"%d" % limit]]
    wire.send("CONFIG SET maxmemory 120", "SET k v", "SET l v", "INFO memory", "DEL k", "CONFIG SET maxmemory -1")
    *_, stored, refused, info, deleted, wrong = await wire.replies(6)
    assert (stored, deleted) == (b"OK", 1)
    assert (refused[0], refused[1][:4], wrong[0]) == ("error", "OOM ", "error")  # type: ignore[index]
    assert info == b"# Memory\r\nused_memory:154\r\nmaxmemory:120\r\nmaxmemory_policy:noeviction\r\n"


@served
async def test_many_scans_of_one_client_let_other_clients_in_between(node: FakeNode, wire: Wire) -> None:
    """A few bytes of ``SCAN`` take milliseconds, and a user who may only read can send them."""
    wire.send(*["GET k", "SCAN 0"] * 20)
    assert await wire.replies(40) == [None, [b"0", []]] * 20
    assert max(len(queries) for _, queries in node.reads) <= 2
    wire.send("MULTI", *["SCAN 0"] * 16, "EXEC", "MULTI", *["SCAN 0"] * 17, "EXEC")
    assert (await wire.replies(18))[-1] == [[b"0", []]] * 16
    *_, refused, aborted = await wire.replies(19)
    assert ("at most 16 SCAN" in str(refused), "EXECABORT" in str(aborted)) == (True, True)
