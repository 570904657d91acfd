"""TLS on the port for Redis clients."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import redis

from kv_certificates import certificate
from kv_fakes import FakeNode
from kv_wire import DEADLINE, Wire, until, with_server
from paxos import ConfigError
from paxos.kv import Access, KvServer, strangers, tls

Connect = Callable[[], Awaitable[Wire]]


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
    monkeypatch.setattr(tls, "_WATCH_PERIOD", 0.005)
    caplog.set_level("INFO", "paxos")
    old, new = certificate(tmp_path / "old"), certificate(tmp_path / "new")
    used = shutil.copytree(tmp_path / "old", tmp_path / "used")

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        with client(kv, old[0]) as before, client(kv, new[0]) as after:
            shutil.copy(new[0], used)
            await until(lambda: "still get the previous certificate" in caplog.text)
            assert await asyncio.to_thread(before.ping)
            shutil.copy(new[1], used)
            await until(lambda: "were loaded again" in caplog.text)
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
            monkeypatch.setattr(strangers, "SECONDS", seconds)
            wire = await connect()
            wire.writer.write(sent)
            assert (await wire.reader.read()).startswith(start)
        assert (kv.commands, kv.connections, kv.strangers) == (0, set(), {})

    with_server(body, access=Access(tls=tmp_path))


def test_only_client_certificates_replace_a_password(tmp_path: Path) -> None:
    authority, _ = certificate(tmp_path)
    with socket.socket() as sock:
        sock.bind(("0.0.0.0", 0))
        Access(tls=tmp_path, client_ca=authority).protect(sock)
        with pytest.raises(ConfigError, match="need no password"):
            Access(tls=tmp_path).protect(sock)
    with pytest.raises(ConfigError, match="need TLS"):
        Access(client_ca=authority)


def test_a_key_with_a_passphrase_is_refused(tmp_path: Path) -> None:
    certificate(tmp_path, passphrase=b"x")
    with pytest.raises(ConfigError, match=r"tls\.key has a passphrase"):
        Access(tls=tmp_path)


def test_other_work_runs_between_handshakes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate(tmp_path)
    monkeypatch.setattr(tls, "_SHARE", 0)
    events: list[str] = []

    def receive(tunnel: tls.Tunnel, data: bytes) -> bytes:
        events.append("handshake")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return b""

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wires = [await connect() for _ in range(5)]
        await until(lambda: len(kv.connections) == 5)
        for wire in wires:
            wire.writer.write(b"\x16")
        await until(lambda: len(events) == 10)
        assert events == ["handshake", "other"] * 5

    monkeypatch.setattr(tls.Tunnel, "receive", receive)
    with_server(body, access=Access(tls=tmp_path))
