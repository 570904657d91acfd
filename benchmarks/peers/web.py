"""Two systems for ``harness.booking``. The HTTP clients run in this process, and their processor time does not count."""

import asyncio
import random
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from harness import booking
from harness.load import Clients
from paxos.cli.bench import STEP_SECONDS, BenchFailed

from .clusters import Cluster, Harness
from .loads import Load
from .postgresql import PostgreSQL


async def book(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"PUT /seats/%x/Ada HTTP/1.1\r\nHost: localhost\r\n\r\n" % random.getrandbits(64))
    answer = await reader.readuntil(b"\r\n\r\n") + await reader.readexactly(5)
    if not answer.endswith(b'"Ada"'):
        raise BenchFailed(f"a booking has failed: {answer!r}")


async def bookings(cluster: Cluster, port: int, load: Load, seconds: float, warmup: float) -> dict[str, float]:
    streams = [await asyncio.open_connection("127.0.0.1", port) for _ in range(load.clients)]
    clients = Clients([partial(book, *stream) for stream in streams])
    try:
        async with asyncio.timeout(warmup + seconds + STEP_SECONDS):
            # The first call of each connection to PostgreSQL prepares the statement.
            await asyncio.gather(*(call() for call in clients.calls))
            before, _ = cluster.usage()
            running = asyncio.gather(*map(clients.task, range(load.clients)))
            result, _ = await asyncio.gather(clients.measure(running, seconds, warmup), running)
    except (TimeoutError, EOFError) as error:
        raise BenchFailed(f"the web server has not answered: {error!r}") from None
    finally:
        for _, writer in streams:
            writer.close()
    after, _ = cluster.usage()  # no memory, because each process of PostgreSQL would count the shared buffers again
    del result["errors"]  # an error ends the window
    cpu = (after - before) / sum(clients.completed) * 100_000
    return result | {"values_per_s": result["calls"] / result["seconds"], "cpu_s": cpu}


class WebNodes(Harness):
    """The web server shares the event loop of the leader."""

    def __init__(self, command: Sequence[str], directory: Path, **options: object) -> None:
        super().__init__(command, directory, typed=True, loop="uvloop", **options)
        self._machine = booking.Seats

    async def start(self) -> None:
        await super().start()
        self._port = await self.call(self._nodes[await self._leader()], STEP_SECONDS, booking.with_node)

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        return await bookings(self, self._port, load, seconds, warmup)


class WebPostgreSQL(PostgreSQL):
    """The web server has a process of its own."""

    async def start(self) -> None:
        await super().start()
        self._port = await self.result(
            await self.spawn(self._sockets.name, command=[sys.executable, "-m", booking.__name__]), STEP_SECONDS
        )

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        return await bookings(self, self._port, load, seconds, warmup)
