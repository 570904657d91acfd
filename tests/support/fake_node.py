"""A server that listens like a node, and answers as a test says."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import hiredis

from nodes import until
from paxos.group.tasks.verdict import verdict_of
from paxos.remote.rpc._packing import packed_limits
from paxos.remote.rpc.replies import encode

Answer = Callable[[list[bytes]], bytes | Exception | None]


class Fake:
    """Listens like a node. ``answer`` gets the words of each call, and returns the reply. None: the node says nothing.
    b"": it ends the connection. An error is sent with its verdict."""

    def __init__(self, path: Path, answer: Answer, greeting: bytes = b"") -> None:
        self.address = f"unix:{path}"
        self.calls: list[bytes] = []
        self.transports: set[asyncio.Transport] = set()
        self.answer = answer
        self.greeting = greeting
        self.cluster = b'{"cluster_token":"a"}'
        self._path = path

    async def __aenter__(self) -> Fake:
        self._server = await asyncio.get_running_loop().create_unix_server(lambda: FakeConnection(self), self._path)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for transport in self.transports:
            transport.abort()
        await until(lambda: not self.transports, "the end of all connections")


class FakeConnection(asyncio.Protocol):
    def __init__(self, node: Fake) -> None:
        self._node = node
        self._parser = hiredis.Reader()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._node.transports.add(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._node.transports.discard(self._transport)

    def data_received(self, data: bytes) -> None:
        self._parser.feed(data)
        while words := self._parser.gets():
            assert isinstance(words, list)
            if words[3] == b"PING" and words[5:6] == [b"WITHDRAW"]:
                continue
            self._node.calls.append(words[3])
            reply = encode(self._node.cluster) if words[3] == b"HELLO" else self._node.answer(words)
            if self._node.greeting:
                self._transport.write(self._node.greeting)
            elif reply == b"":
                self._transport.abort()
            elif isinstance(reply, Exception):
                self._transport.write(encode([int(words[1]), reply, int(verdict_of(reply))]))
            elif reply is not None:
                self._transport.write(b"*2\r\n:%b\r\n%b" % (words[1], reply))


def hang_up(words: list[bytes]) -> bytes:
    return b""


def told(*outcomes: object, now: int = 10**12, key_expiry: int = 10**15, refused: bool = False) -> bytes:
    """Returns the reply to LIMITS, or to a write with these outcomes."""
    return encode([packed_limits(now, key_expiry, 1 << 17, 1024, 1024, refused), *outcomes])


def done(words: list[bytes]) -> bytes:
    return b"+done\r\n"
