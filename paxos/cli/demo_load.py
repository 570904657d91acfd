"""The load of ``paxos demo``: writers that remember every acknowledged write, and continue after errors."""

from __future__ import annotations

import asyncio
import itertools
import time

from paxos.cli.resp_client import ReplyError, RespClient


class Load:
    """Runs several writers at the same time. Each writer has its own connection to one of the nodes.

    After an error, a writer repeats the write with the same key and value until the write is acknowledged. So a write
    with an unknown outcome may be executed twice, which does no harm.
    """

    def __init__(self, ports: dict[int, int], writers: int) -> None:
        self.acknowledged: dict[bytes, bytes] = {}
        self.unavailable = 0
        self.unknown = 0
        self._ports = list(ports.values())
        self._writers = writers
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False
        self._mark: float | None = None
        self._first: float | None = None

    def start(self) -> None:
        """Starts the writers."""
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(self._writers)]

    async def stop(self) -> None:
        """Stops the writers after their present write. Raises the error of a writer that has failed."""
        self._stopping = True
        if self._tasks:
            _, late = await asyncio.wait(self._tasks, timeout=12.0)
            for task in late:
                task.cancel()
            results = await asyncio.gather(*self._tasks, return_exceptions=True)
            for result in results:
                if isinstance(result, Exception):
                    raise result

    def first_after(self, mark: float) -> float | None:
        """Returns the time when the first write that was sent after ``mark`` was acknowledged, or None if there is none
        yet. All times are from ``time.monotonic()``."""
        if mark != self._mark:
            self._mark, self._first = mark, None
        return self._first

    async def _write(self, writer: int) -> None:
        client: RespClient | None = None
        turn = itertools.count(writer)
        try:
            for number in itertools.count():
                key, value = b"demo:%d:%d" % (writer, number), b"value-%d-%d" % (number, writer)
                while True:
                    if self._stopping:
                        return
                    sent = time.monotonic()
                    try:
                        if client is None:
                            client = await RespClient.connect(self._ports[next(turn) % len(self._ports)])
                        await client.call("SET", key, value)
                        break
                    except ReplyError as error:
                        if error.code == "UNAVAILABLE":
                            self.unavailable += 1
                        elif error.code == "UNKNOWN":
                            self.unknown += 1
                        else:
                            raise
                        # Try another node, which may know a master. Wait first, because a node may refuse without any
                        # delay.
                        await asyncio.sleep(0.01)
                    except (OSError, TimeoutError):
                        await asyncio.sleep(0.01)
                    if client is not None:
                        client.close()
                        client = None
                self.acknowledged[key] = value
                if self._first is None and self._mark is not None and sent >= self._mark:
                    self._first = time.monotonic()
        finally:
            if client is not None:
                client.close()
