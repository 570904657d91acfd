"""How the key-value service accepts its clients."""

import asyncio
import logging
import os
import resource
import socket

import pytest

import paxos
from descriptors import no_free_descriptors
from kv_fakes import FakeNode
from kv_wire import Connect, Wire, served, with_server
from paxos.cli.run_redis_port import client_limit
from paxos.kv import KvServer

pytestmark = pytest.mark.slow


@served
async def test_many_clients_can_connect_while_the_service_is_busy(kv: KvServer, connect: Connect) -> None:
    # The event loop accepts nobody in this loop. The system refuses no client, and lets none of them wait.
    clients = [socket.create_connection(kv.address, 0.5) for _ in range(400)]
    wire = await connect()
    wire.send("PING")
    assert await wire.reply() == b"PONG"
    assert len(kv.clients.connections) == 401
    for client in clients:
        client.close()


def test_a_lack_of_descriptors_makes_clients_wait(caplog: pytest.LogCaptureFixture) -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        with no_free_descriptors() as taken:
            os.close(taken.pop())
            client = socket.create_connection(kv.address, 1)
            client.sendall(b"PING\r\n")
            while not caplog.records:
                await asyncio.sleep(0.001)
            await asyncio.sleep(0.05)
            assert len(caplog.records) == 1
        client.setblocking(False)
        assert await asyncio.get_running_loop().sock_recv(client, 100) == b"+PONG\r\n"
        client.close()

    caplog.set_level(logging.WARNING)
    with_server(body)


@served
async def test_silent_clients_are_asked_for_a_sign_of_life(kv: KvServer, wire: Wire) -> None:
    wire.send("PING")
    assert await wire.reply() == b"PONG"
    (connection,) = kv.clients.connections
    sock = connection.transport.get_extra_info("socket")
    assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.parametrize(
    ("limits", "raised", "clients"),
    [
        ((1024, 524288), (524288, 524288), 10_000),
        ((1024, resource.RLIM_INFINITY), (65_536, resource.RLIM_INFINITY), 10_000),
        ((1024, 1024), None, 336),
        ((resource.RLIM_INFINITY, resource.RLIM_INFINITY), None, 10_000),
    ],
)
def test_the_number_of_clients_follows_the_limit_of_open_files(
    monkeypatch: pytest.MonkeyPatch, limits: tuple[int, int], raised: tuple[int, int] | None, clients: int
) -> None:
    calls: list[tuple[int, int]] = []
    monkeypatch.setattr(resource, "getrlimit", lambda what: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda what, both: calls.append(both))
    assert client_limit(3) == clients
    assert calls == ([] if raised is None else [raised])


def test_a_limit_without_room_for_clients_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda what: (32, 32))
    with pytest.raises(paxos.ConfigError, match=r"may open only 32 files, but a node needs 47.*LimitNOFILE"):
        client_limit(3)
