"""TLS on the port for Redis clients."""

import asyncio
import os
import shutil
import socket
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import redis

from kv_certificates import certificate
from kv_fakes import FakeNode
from kv_wire import DEADLINE, Connect, until, with_server
from paxos import Access, ConfigError
from paxos.kv import KvServer
from paxos.kv.access import RedisGate
from paxos.node import certificate_expiry_and_renewal as renewal
from paxos.remote.server import unauthenticated

pytestmark = pytest.mark.slow


def client(kv: KvServer, authority: str) -> redis.Redis:
    return redis.Redis.from_url(f"rediss://127.0.0.1:{kv.address[1]}", ssl_ca_certs=authority, socket_timeout=DEADLINE)


def test_large_values_and_pipelines_pass(tmp_path: Path) -> None:
    authority, _ = certificate(tmp_path)

    def use(kv: KvServer) -> None:
        value = os.urandom(3_000_000)
        with client(kv, authority) as one:
            pipeline = one.pipeline(transaction=False).set("k", value).get("k").get("k")
            for _ in range(3000):
                pipeline.incr("n")
            assert pipeline.execute() == [True, value, value, *range(1, 3001)]

    with_server(lambda node, kv, connect: asyncio.to_thread(use, kv), access=Access(tls=tmp_path))


def test_both_sides_end_a_connection_in_order(tmp_path: Path) -> None:
    context = ssl.create_default_context(cafile=certificate(tmp_path)[0])

    def use(kv: KvServer) -> None:
        with context.wrap_socket(socket.create_connection(kv.address, DEADLINE), server_hostname="127.0.0.1") as sock:
            sock.unwrap()  # fails unless the server confirms
            assert sock.recv(1) == b""

    with_server(lambda node, kv, connect: asyncio.to_thread(use, kv), access=Access(tls=tmp_path))


def test_a_certificate_is_renewed_without_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(renewal, "READ_EVERY_SECONDS", 0.005)
    caplog.set_level("INFO", "paxos")
    old, new = certificate(tmp_path / "old"), certificate(tmp_path / "new")
    used = shutil.copytree(tmp_path / "old", tmp_path / "used")

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        with client(kv, old[0]) as before, client(kv, new[0]) as after:
            shutil.copy(new[0], used)
            await until(lambda: bool(kv.gate.certificates and kv.gate.certificates.troubles))
            assert await asyncio.to_thread(before.ping)
            shutil.copy(new[1], used)
            await until(lambda: "now uses its new certificates" in caplog.text)
            assert await asyncio.to_thread(lambda: before.ping() and after.ping())

    with_server(body, access=Access(tls=used))


def test_a_bad_or_slow_handshake_ends_the_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate(tmp_path)

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        for sent, start, seconds in (
            (b"PING\r\n", b"-ERR this port needs TLS", 60),
            (b"\x16\x03\x01\x00\x04\xff\x00\x00\x00", b"\x15", 60),  # the answer is an alert
            (b"", b"", 0.01),
        ):
            monkeypatch.setattr(unauthenticated, "MOST_SECONDS", seconds)
            wire = await connect()
            wire.writer.write(sent)
            assert (await wire.reader.read()).startswith(start)
        assert (kv.clients.count_commands(), kv.clients.connections, kv.clients.budgets.unauthenticated) == (
            0,
            set(),
            {},
        )

    with_server(body, access=Access(tls=tmp_path))


def test_only_client_certificates_replace_a_password(tmp_path: Path) -> None:
    authority, _ = certificate(tmp_path)
    with socket.socket() as sock:
        sock.bind(("0.0.0.0", 0))
        RedisGate(Access(tls=tmp_path, client_ca=authority)).protect(sock)
        with pytest.raises(ConfigError, match="need no password"):
            RedisGate(Access(tls=tmp_path)).protect(sock)
    with pytest.raises(ConfigError, match="need TLS"):
        RedisGate(Access(client_ca=authority))


def test_a_key_with_a_passphrase_is_refused(tmp_path: Path) -> None:
    certificate(tmp_path, passphrase=b"x")
    with pytest.raises(ConfigError, match=r"tls\.key has a passphrase"):
        RedisGate(Access(tls=tmp_path))


@pytest.mark.parametrize("end", ["go on", "drop", "close"])
def test_other_work_runs_during_a_handshake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, end: str
) -> None:
    authority, _ = certificate(tmp_path)
    release, real = threading.Event(), ssl.SSLObject.do_handshake
    threads: list[threading.Thread] = []

    def held(self: ssl.SSLObject) -> None:
        threads.append(threading.current_thread())
        assert threads[-1] is not threading.main_thread()
        assert release.wait(DEADLINE)
        real(self)

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        with client(kv, authority) as established:
            assert await asyncio.to_thread(established.ping)
            monkeypatch.setattr(ssl.SSLObject, "do_handshake", held)
            wires = [await connect() for _ in range(3)]
            for wire in wires:
                wire.writer.write(b"\x16\x03\x01\x00\x04\xff\x00\x00\x00")
            await until(lambda: bool(threads))
            assert threads[0] is not threading.current_thread()
            await until(lambda: sum(one in kv.clients.handshakes for one in kv.clients.connections) == 3)
            assert await asyncio.to_thread(established.set, "k", "v")
        for one in [one for one in kv.clients.connections if one in kv.clients.handshakes]:
            one.resume_writing()
            assert not one._reading
            if end == "drop":
                one.drop("enough")
        if end == "close":  # the step outlasts the loop
            return
        release.set()
        for wire in wires:
            assert (await wire.reader.read())[:1] == (b"" if end == "drop" else b"\x15")
        late = await connect()
        late.send("PING")
        assert await late.reply() == ("error", "ERR this port needs TLS")

    try:
        with_server(body, access=Access(tls=tmp_path))
    finally:
        release.set()
    threads[0].join(DEADLINE)
    assert not threads[0].is_alive()
    assert threads == threads[:1] * (3 if end == "go on" else 1)
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


def test_a_long_handshake_is_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    certificate(tmp_path)

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.writer.write(b"\x16\x03\x01\x20\x00" + bytes(8192))
        await until(lambda: "was disconnected" in caplog.text)
        assert "exceeds 8192 bytes" in caplog.text

    with_server(body, access=Access(tls=tmp_path))


@pytest.mark.parametrize("size", [1, 50_000])
def test_a_command_may_arrive_with_the_end_of_the_handshake(tmp_path: Path, size: int) -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    context = ssl.create_default_context(cafile=certificate(tmp_path)[0])
    secure = context.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()

        async def do(action: Callable[[], object]) -> object:
            while True:
                with suppress(ssl.SSLWantReadError):
                    return action()
                wire.writer.write(outgoing.read())
                assert incoming.write(await wire.reader.read(65536))

        await do(secure.do_handshake)
        secure.write(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n%b\r\n" % (size, bytes(size)))
        assert await do(secure.read) == b"+OK\r\n"

    with_server(body, access=Access(tls=tmp_path))
