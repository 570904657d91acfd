"""Two systems for ``harness.booking``. The HTTP clients run in this process, and their processor time does not count."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from harness import booking
from harness.load import Clients
from paxos.cli.bench import STEP, BenchFailed

from .clusters import Cluster, Harness
from .loads import Load

#: PostgreSQL refuses to run as root. The user nobody gets root's access to files, because the checkout may be in /root.
NOT_ROOT = (
    *("setpriv", "--reuid=nobody", "--securebits=+no_setuid_fixup"),
    *("--inh-caps=+dac_override", "--ambient-caps=+dac_override"),
)
#: Like a majority of three nodes, a commit waits for two disks. No checkpoint falls into a window.
SETTINGS = (
    "synchronous_standby_names=ANY 1 (node2, node3)",
    "synchronous_commit=on",
    "shared_buffers=256MB",
    "max_wal_size=4GB",
    "listen_addresses=",
)


async def book(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"PUT /seats/%x/Ada HTTP/1.1\r\nHost: localhost\r\n\r\n" % random.getrandbits(64))
    answer = await reader.readuntil(b"\r\n\r\n") + await reader.readexactly(5)
    if not answer.endswith(b'"Ada"'):
        raise BenchFailed(f"a booking has failed: {answer!r}")


async def bookings(cluster: Cluster, port: int, load: Load, seconds: float, warmup: float) -> dict[str, float]:
    streams = [await asyncio.open_connection("127.0.0.1", port) for _ in range(load.clients)]
    clients = Clients([partial(book, *stream) for stream in streams])
    try:
        async with asyncio.timeout(warmup + seconds + STEP):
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
        self._port = await self._call(self._nodes[await self._leader()], STEP, booking.with_node)

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        return await bookings(self, self._port, load, seconds, warmup)


class PostgreSQL(Cluster):
    """A primary, two standbys and a web server. They have no passwords, so they use sockets in a private folder."""

    async def _start(self, name: str, *arguments: str) -> asyncio.subprocess.Process:
        program = str(Path(self.command[0]).with_name(name))
        return await self.spawn(*arguments, command=[*(NOT_ROOT if os.geteuid() == 0 else ()), program])

    async def _run(self, name: str, *arguments: str, tries: int = 1) -> None:
        for _ in range(tries):
            process = await self._start(name, "--username=postgres", *arguments)
            await process.communicate()
            self._processes.remove(process)
            if process.returncode == 0:
                return
            await asyncio.sleep(0.1)
        raise BenchFailed(f"{name} has ended with the status {process.returncode}")

    async def start(self) -> None:
        sockets = self._sockets.name
        for number in 1, 2, 3:
            data = f"-D{self.directory / str(number)}"
            if number == 1:
                await self._run("initdb", data, "--auth=trust", "--no-locale")
            else:
                await self._run("pg_basebackup", data, f"-h{sockets}", "-p1", "--write-recovery-conf", "-cfast")
            settings = (f"--{setting}" for setting in (*SETTINGS, f"cluster_name=node{number}"))
            await self._start("postgres", data, f"-k{sockets}", f"-p{number}", *settings)
            await self._run("pg_isready", f"-h{sockets}", f"-p{number}", tries=int(10 * STEP))
        self._port = await self._result(
            await self.spawn(sockets, command=[sys.executable, "-m", booking.__name__]), STEP
        )

    async def stop(self) -> None:
        # After SIGKILL, a server would leave its children and its shared memory behind.
        for server in self._processes[:3]:
            with contextlib.suppress(ProcessLookupError):  # it may have ended already
                server.send_signal(signal.SIGQUIT)
            await server.wait()
        await super().stop()

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        return await bookings(self, self._port, load, seconds, warmup)
