"""A small Redis client for the benchmarks."""

import asyncio
from collections.abc import Callable
from typing import Any

import hiredis


class ReplyError(Exception):
    """An error reply of the server. ``code`` is its first word."""

    @property
    def code(self) -> str:
        return str(self).partition(" ")[0]


class RespClient:
    """A connection to a Redis server. Make only one call at a time: wait for the reply before the next call."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        make_error: Callable[[str], Exception] = ReplyError
        self._parser: Any = hiredis.Reader(replyError=make_error)

    @classmethod
    async def connect(cls, port: int, host: str = "127.0.0.1") -> RespClient:
        """Connects to a server. Raises ``OSError``."""
        return cls(*await asyncio.open_connection(host, port))

    async def call(self, *words: str | bytes, timeout: float = 10.0) -> Any:
        """Sends a command, and returns the reply.

        Raises :class:`ReplyError` for an error reply, ``ConnectionError`` if the connection ends, and ``TimeoutError``
        after ``timeout`` seconds. After a ``ConnectionError`` or ``TimeoutError``, the connection cannot be used any
        more.
        """
        packed: bytes = hiredis.pack_command(words)  # type: ignore[arg-type]  # hiredis declares a tuple of one element
        self._writer.write(packed)
        async with asyncio.timeout(timeout):
            while (reply := self._parser.gets()) is False:
                data = await self._reader.read(65536)
                if not data:
                    raise ConnectionResetError("the server closed the connection")
                self._parser.feed(data)
        if isinstance(reply, ReplyError):
            raise reply
        return reply

    async def info(self, timeout: float = 10.0) -> dict[str, str]:
        """Returns the fields of ``INFO paxos``."""
        text: bytes = await self.call("INFO", "paxos", timeout=timeout)
        pairs = (line.partition(":") for line in text.decode().splitlines() if ":" in line)
        return {name: value for name, _, value in pairs}

    def close(self) -> None:
        """Closes the connection at once, even if a call is in flight."""
        self._writer.transport.abort()
