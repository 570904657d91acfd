"""A TCP proxy that puts distance and thin links between processes of this machine. It needs no rights.

It knows a caller by the process that owns the socket, so it works for TLS and for other systems. It loses no packets, and
its kernel acknowledges bytes at once. So TCP itself sees no distance, and has no slow start.
"""

import asyncio
import contextlib
import itertools
import math
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Self

import psutil

HOST = "127.0.0.1"
#: Bytes per second.
MBIT = 125_000
#: The site of all processes that are no nodes.
CLIENT = 0
#: Data for so many seconds may wait before a thin link, as in a router.
QUEUE_SECONDS = 0.05
#: A thin link delivers the data of at most so many seconds at once.
GRAIN_SECONDS = 0.005


@dataclass
class Line:
    """One direction of a link. All connections between two sites share it."""

    delay: float = 0.0
    rate: float = math.inf
    free_at: float = 0.0
    carried: int = 0

    def take(self, size: int) -> float:
        """Returns the time at which so many bytes arrive."""
        self.carried += size
        self.free_at = max(self.free_at, time.monotonic()) + size / self.rate
        return self.free_at + self.delay


class Proxy:
    """Runs on a thread of its own. Use it as a context manager. ``pids`` returns the process id of each running node."""

    def __init__(self, nodes: Iterable[int], pids: Callable[[], Mapping[int, int]]) -> None:
        self._lines = {ends: Line() for ends in itertools.product([CLIENT, *nodes], repeat=2)}
        self._pids = pids
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        self._listening: list[Future[None]] = []
        self._thread = threading.Thread(target=self._run, name="proxy")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()
        for listening in self._listening:
            if not listening.cancelled():
                listening.result(0)  # raises the error that has ended it

    def shape(self, round_trip: float, rate: float = math.inf, *, of: int | None = None) -> None:
        """Sets all links, or those of one site, also for open connections. The rate holds for each link and direction."""
        for ends, line in self._lines.items():
            if of is None or of in ends:
                line.delay, line.rate = round_trip / 2, rate

    def carried(self, source: int | None = None, target: int | None = None) -> int:
        """Returns the bytes so far, without the headers of TCP and IP. None stands for all sites."""
        return sum(line.carried for (a, b), line in self._lines.items() if source in (None, a) and target in (None, b))

    def front(self, node: int, port: int) -> str:
        """Returns the address at which the other sites reach a port of a node."""
        listener = socket.socket()
        # With the large buffers and segments of loopback, a sender would not feel a full link.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32768)
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        listener.bind((HOST, 0))
        listener.listen()
        listener.setblocking(False)
        self._listening.append(asyncio.run_coroutine_threadsafe(self._accept(listener, node, port), self._loop))
        return f"{HOST}:{listener.getsockname()[1]}"

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:  # its end cancels all tasks
            runner.run(self._closing.wait())

    async def _accept(self, listener: socket.socket, node: int, port: int) -> None:
        with listener:
            async with asyncio.TaskGroup() as connections:
                while True:
                    near, address = await self._loop.sock_accept(listener)
                    connections.create_task(self._connect(near, address, node, port))

    def _site_of(self, address: tuple[str, int]) -> int:
        for node, pid in self._pids().items():
            with contextlib.suppress(psutil.NoSuchProcess):
                if any(each.laddr == address for each in psutil.Process(pid).net_connections("tcp4")):
                    return node
        return CLIENT

    async def _connect(self, near: socket.socket, address: tuple[str, int], node: int, port: int) -> None:
        with near, socket.socket() as far:
            far.setblocking(False)
            for each in (near, far):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                await self._loop.sock_connect(far, (HOST, port))
            except ConnectionError:
                return  # the node does not run
            caller = await asyncio.to_thread(self._site_of, address)
            there, back = self._lines[caller, node], self._lines[node, caller]
            await asyncio.sleep(there.delay + back.delay)  # the handshake of TCP
            async with asyncio.TaskGroup() as ways:
                for source, target, line in ((near, far, there), (far, near, back)):
                    flying: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
                    ways.create_task(self._read(source, line, flying))
                    ways.create_task(self._deliver(flying, target))

    async def _read(self, source: socket.socket, line: Line, flying: asyncio.Queue[tuple[float, bytes]]) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await self._loop.sock_recv(source, int(min(line.rate * GRAIN_SECONDS, 1 << 16))):
                flying.put_nowait((line.take(len(data)), data))
                await asyncio.sleep(line.free_at - QUEUE_SECONDS - time.monotonic())
        flying.put_nowait((line.take(0), b""))

    async def _deliver(self, flying: asyncio.Queue[tuple[float, bytes]], target: socket.socket) -> None:
        with contextlib.suppress(OSError):  # the target is gone, and the other direction tells the source
            while True:
                arrival, data = await flying.get()
                await asyncio.sleep(arrival - time.monotonic())
                if not data:
                    target.shutdown(socket.SHUT_RDWR)
                    return
                await self._loop.sock_sendall(target, data)
