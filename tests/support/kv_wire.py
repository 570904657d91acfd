"""The key-value service on a real socket, and a client that sends bytes."""

import asyncio
import functools
import gc
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

import hiredis

from kv_fakes import FakeNode
from paxos.kv import KvServer

DEADLINE = 20.0
#: tests/kv/conftest.py also puts the function of uvloop here.
run = asyncio.run


class Wire:
    """A raw connection that sends commands and parses replies."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.parser = hiredis.Reader(replyError=lambda text: ("error", text))

    def send(self, *commands: str) -> None:
        self.writer.write(b"".join([hiredis.pack_command(tuple(command.split(" "))) for command in commands]))

    async def reply(self) -> object:
        while (reply := self.parser.gets()) is False:
            data = await asyncio.wait_for(self.reader.read(65536), DEADLINE)
            if not data:
                raise EOFError
            self.parser.feed(data)
        return reply

    async def replies(self, count: int) -> list[object]:
        return [await self.reply() for _ in range(count)]


Connect = Callable[[], Awaitable[Wire]]


def with_server(body: Callable[[FakeNode, KvServer, Connect], Awaitable[None]], **options: Any) -> None:
    async def main() -> None:
        node = FakeNode()
        kv = KvServer(node, **options)
        await kv.start("127.0.0.1", 0)
        wires: list[Wire] = []

        async def connect() -> Wire:
            wires.append(Wire(*await asyncio.open_connection(*kv.address)))
            return wires[-1]

        try:
            await asyncio.wait_for(body(node, kv, connect), DEADLINE)
        finally:
            node.release()
            await kv.close()
            for wire in wires:
                wire.writer.close()
            await asyncio.gather(*(wire.writer.wait_closed() for wire in wires), return_exceptions=True)

    run(main())
    gc.collect(1)  # reports the sockets that this test has left open; its objects are still young


def served(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Runs a test by ``with_server``. Beside fixtures, it may ask for ``node``, ``kv``, ``connect`` and a connected ``wire``."""
    wanted, own = inspect.signature(test).parameters, ("node", "kv", "connect", "wire")

    @functools.wraps(test)
    def outer(**fixtures: object) -> None:
        async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
            given = zip(own, (node, kv, connect, "wire" in wanted and await connect()), strict=True)
            await test(**fixtures, **{name: each for name, each in given if name in wanted})

        with_server(body)

    vars(outer)["__signature__"] = inspect.Signature([each for name, each in wanted.items() if name not in own])
    return outer


async def until(condition: Callable[[], bool]) -> None:
    """Lets the event loop run until ``condition`` holds. The deadline of the test limits the time."""
    while not condition():
        await asyncio.sleep(0.001)
