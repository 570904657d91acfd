"""Accepts the connections of clients.

The servers of asyncio do not suit a node. They let only 100 clients wait for a connection. And while the process has too
many open files, they log thousands of lines.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from paxos.listening import BACKLOG_CONNECTIONS
from paxos.logger import logger
from paxos.syscalls import keep_alive

#: Number of clients that are accepted before the event loop can run other tasks.
_CLIENTS_AT_ONCE: Final = 64
#: Seconds to stop accepting clients after accept() has failed.
_PAUSE_SECONDS: Final = 1.0
#: If a client is silent for this number of seconds, the system sends TCP keepalive probes.
#: Without answers, the connection ends. So clients that have disappeared do not keep their descriptors.
_SILENT_SECONDS: Final = 300
_PROBE_EVERY_SECONDS: Final = 60
_MOST_PROBES: Final = 3


class Listener:
    """Accepts clients on ``sock``, which must be bound. Each client gets a new protocol from ``make``.

    While ``full(starting)`` returns True, clients get an error and are disconnected. ``starting`` is the number of
    accepted clients whose protocol has not started yet. ``warn`` logs a message, at a limited rate.
    """

    def __init__(
        self,
        sock: socket.socket,
        make: Callable[[], asyncio.BaseProtocol],
        full: Callable[[int], bool],
        warn: Callable[[str], object],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._sock = sock
        self._make = make
        self._full = full
        self._warn = warn
        self._starting: dict[asyncio.Task[object], socket.socket] = {}
        self._pause: asyncio.TimerHandle | None = None
        sock.setblocking(False)
        sock.listen(BACKLOG_CONNECTIONS)
        self._resume()

    @property
    def address(self) -> tuple[str, int]:
        """Host and port on which this object listens."""
        host, port = self._sock.getsockname()[:2]
        return host, port

    def close(self) -> None:
        """Stops listening. Clients that are connected stay connected."""
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._sock)
        # `_connect` closes the connections that are starting. If they were cancelled, uvloop would not call connection_lost.
        self._sock.close()

    def _resume(self) -> None:
        self._loop.add_reader(self._sock, self._accept)

    def _accept(self) -> None:
        for _ in range(_CLIENTS_AT_ONCE):
            try:
                client, _address = self._sock.accept()
            except BlockingIOError, InterruptedError:
                return
            except ConnectionAbortedError:
                continue
            except OSError as error:
                self._warn(f"clients cannot connect now, because the system refuses it: {error.strerror}")
                self._loop.remove_reader(self._sock)
                self._pause = self._loop.call_later(_PAUSE_SECONDS, self._resume)
                return
            self._start(client)

    def _start(self, client: socket.socket) -> None:
        client.setblocking(False)
        if self._full(len(self._starting)):
            with suppress(OSError):  # the client has disconnected already
                client.send(b"-ERR max number of clients reached\r\n")
            client.close()
            return
        if client.family != socket.AF_UNIX:
            try:
                # asyncio sets this option only on sockets that it has made. Without it, a second reply may wait for 40 ms.
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                keep_alive(client, _SILENT_SECONDS, _PROBE_EVERY_SECONDS, _MOST_PROBES)
            except OSError as error:  # macOS refuses options if the client has reset the connection already
                logger.debug("the connection of a client did not start: %r", error)
                client.close()
                return
        task: asyncio.Task[object] = self._loop.create_task(self._connect(client))
        self._starting[task] = client
        task.add_done_callback(self._started)

    async def _connect(self, client: socket.socket) -> None:
        if self._sock.fileno() < 0:
            client.close()
            return
        transport, _ = await self._loop.connect_accepted_socket(self._make, client)
        if self._sock.fileno() < 0:
            transport.abort()

    def _started(self, task: asyncio.Task[object]) -> None:
        client = self._starting.pop(task)
        if task.cancelled():
            client.close()
        elif (error := task.exception()) is not None:
            client.close()
            logger.error("the connection of a client did not start: %r", error)
