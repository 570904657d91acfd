"""The server closes while a client connects."""

import asyncio
import socket
from contextlib import suppress

import pytest

from kv_wire import served, until
from paxos.kv import KvServer


@pytest.mark.parametrize("iterations", range(6))
@served
async def test_a_connection_that_is_starting_ends(kv: KvServer, iterations: int) -> None:
    with socket.create_connection(kv.address, timeout=10) as client:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await kv.close()
        with suppress(ConnectionResetError):  # the server has not accepted the client
            assert await asyncio.to_thread(client.recv, 1) == b""
        await until(lambda: not kv.clients.connections)
