"""The base of the port ``serve=`` and of the port for Redis clients. It handles TLS, unauthenticated clients, and budgets.

    socket --> Tunnel (TLS, if the gate has certificates) --> _receive --> RequestReader --> _take_commands

A :class:`Gate` has the users and the certificates of a port. The *budgets* limit the memory and the time that the clients of a
node may use, and an :class:`Account` is the part of one connection; see budgets.py. The steps of a TLS handshake run on a worker
thread. Meanwhile the connection reads nothing. Afterwards ``data_received`` gets the same bytes again.
"""

import asyncio
import math
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, ClassVar, Final, cast

from paxos.config import address_text
from paxos.errors import PaxosError
from paxos.logger import logger
from paxos.remote.rpc.addresses import break_cycles
from paxos.remote.rpc.tls_contexts import reason_of
from paxos.remote.server._resp_parser import RequestReader
from paxos.remote.server.access import Gate
from paxos.remote.server.budgets import Account, budgets_of
from paxos.remote.server.listener import Listener
from paxos.remote.server.tls_transport import Handshakes, Tunnel
from paxos.remote.server.users import NOBODY, User

_WARN_EVERY_SECONDS: Final = 60.0


class PortClients[C: PortConnection]:
    """All connections of a port, and their common limits: ``most`` connections, and the budgets of the node."""

    def __init__(self, node: object, most: float = math.inf) -> None:
        self._node = node
        self.most = most
        self.connections: set[C] = set()
        self.budgets = budgets_of(node)
        self.handshakes = Handshakes()
        self.working: set[asyncio.Task[Any]] = set()
        self.listeners: list[Listener] = []
        self._renewing: list[asyncio.Task[None]] = []
        self._now: Callable[[], float] = time.monotonic
        self._warn_at = 0.0  # the earliest time at which the next warning is logged

    def listen(self, sock: socket.socket, gate: Gate, make: Callable[[], C]) -> None:
        """Begins to accept clients on a bound socket, and to renew the certificates."""
        if renewing := gate.watch(self._node):
            self._renewing.append(renewing)
        self.listeners.append(Listener(sock, make, self._full, self.warn))

    def _full(self, starting: int) -> bool:
        return len(self.connections) + starting >= self.most or self.budgets.is_full(starting)

    def stop_listening(self) -> None:
        """Accepts no more clients. Those that are connected stay connected."""
        while self.listeners:
            self.listeners.pop().close()
        for renewing in self._renewing:
            renewing.cancel()

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Runs a coroutine. The server must end the tasks in ``working`` when it closes."""
        task = asyncio.create_task(work)
        self.working.add(task)
        task.add_done_callback(self.working.discard)
        return task

    def warn(self, text: str) -> None:
        """Logs a warning about a client, at most one a minute. So clients cannot fill the log."""
        if self._now() >= self._warn_at:
            self._warn_at = self._now() + _WARN_EVERY_SECONDS
            logger.warning("%s. Further warnings about clients are suppressed for %d s", text, _WARN_EVERY_SECONDS)


class PortConnection(asyncio.BaseProtocol, ABC):
    """The connection to one client. A subclass handles the commands, which may have up to ``largest`` bytes."""

    #: The placeholder for a client that has no address.
    no_address: ClassVar[str] = "the local socket"

    def __init__(self, clients: PortClients[Any], gate: Gate, largest: int) -> None:
        self._clients, self.gate = clients, gate
        self._reader = RequestReader(largest)
        self._tunnel: Tunnel | None = None
        self._reading = True
        self._taking = False  # whether `_take_commands` will be called soon
        self._closing = False  # True: take no more commands, and close after the last reply
        self.gone = False  # whether the connection has ended

    @abstractmethod
    def _receive(self, data: bytes) -> None:
        """Handles decrypted bytes from the client."""

    @abstractmethod
    def _take_commands(self) -> None:
        """Takes commands from ``_reader``, as far as ``account`` allows it."""

    @abstractmethod
    def _last_reply(self, why: str | PaxosError) -> bytes:
        """Returns the error for a client that is disconnected."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Do not use isinstance() here, because the transports of uvloop are not subclasses of asyncio.Transport.
        self.transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        self.address = address_text(*peer[:2]) if isinstance(peer, tuple) else self.no_address
        self.account = Account(self._clients.budgets, self.gate.port.clients, self._take_commands, self._reject)
        self._clients.connections.add(self)
        if (certificates := self.gate.certificates) is not None:
            self._tunnel = Tunnel(certificates.context, self.transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.gone = self._closing = True
        self._reader = RequestReader(0)  # free the old reader's buffer now, not at the next garbage collection
        self.account.close()
        self._clients.connections.discard(self)
        self._clients.handshakes.discard(self)
        self._limit_unauthenticated(NOBODY, 0)  # the account is closed, so this ends the limits and their timer
        break_cycles(self.transport)

    def data_received(self, data: bytes, from_worker: bool = False) -> None:
        """Passes bytes on to ``_receive``. ``from_worker``: the TLS handshake worker has already processed them."""
        if self._closing or (from_worker and self.transport.is_closing()):
            return
        if (tunnel := self._tunnel) is not None and not (tunnel.open or from_worker):
            self._pause(True)
            self._clients.handshakes.add(self, lambda: tunnel.shake(data), lambda: self.data_received(data, True))
            self.account.report_bytes(len(data), 0, 0)
            return
        if (unauthenticated := self.account.unauthenticated) is not None:
            # The rest is taken only if the first part authenticates.
            if len(data) > (left := unauthenticated.bytes_left):
                self.data_received(data[:left], from_worker)
                self.data_received(data[left:], from_worker)
                return
            unauthenticated.count_bytes(len(data))
        try:
            cleartext = data if tunnel is None else tunnel.receive(data)
        except OSError as error:
            self._reject(f"TLS has failed: {reason_of(error)}")
            return
        self._receive(cleartext)

    def _limit_unauthenticated(self, user: User, commands: int) -> None:
        """Subclasses call this for a new connection, after commands from an unauthenticated client, and when the user changes."""
        self.account.limit_unauthenticated(
            user, self._tunnel, commands, len(self._clients.connections) >= self._clients.most
        )

    def _pause(self, pause: bool) -> None:
        if pause is self._reading and not self.transport.is_closing():  # act only if the state changes
            self._reading = not pause
            (self.transport.pause_reading if pause else self.transport.resume_reading)()

    def _reject(self, why: str | PaxosError) -> None:
        self._clients.warn(f"{self.address} was disconnected: {why}")
        self.drop(why)

    def drop(self, why: str | PaxosError) -> None:
        """Ends the connection at once, and frees its memory. Sends an error first, unless unsent replies are waiting."""
        if not (self.transport.is_closing() or self.transport.get_write_buffer_size()):
            (self._tunnel or self.transport).write(self._last_reply(why))
        self.transport.abort()
        self.connection_lost(None)

    def end(self) -> None:
        """Closes the connection now. Replies that the transport has accepted are still sent."""
        if self._tunnel is not None and not self.transport.is_closing():
            self._tunnel.close()
        self.transport.close()
