"""The server: it listens for clients, and gives their commands access to the node.

A command passes through :mod:`paxos.kv.connection` and :mod:`paxos.kv.batcher` to the node.

All objects belong to one event loop, and none of them is thread-safe.
"""

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, cast

from paxos import Access, ConfigError, Consistency, NotAvailable, PaxosError, UnknownGroup
from paxos.config import DEFAULTS
from paxos.group.tasks.background import in_thread
from paxos.kv.access import RedisGate
from paxos.kv.batcher import Batcher, error_reply
from paxos.kv.client_state import Session
from paxos.kv.connection import Clients, KvConnection
from paxos.kv.info import Usage, info_text
from paxos.kv.resp_replies import OK, Reply
from paxos.kv.values import OP_MEMORY, encode_bare
from paxos.listening import listening_socket
from paxos.remote.server.permits import status_without_data
from paxos.remote.server.users import User

if TYPE_CHECKING:  # a process that only makes snapshots of the state machine needs no nodes
    from paxos import Group, Node

logger = logging.getLogger("paxos")

#: Default limit for the number of clients.
MAX_CLIENTS: Final = 10_000


class KvServer:
    """Gives Redis clients access to one node.

    Not thread-safe: use it in the event loop that it was started in.

    :param timeout: seconds after which a command is answered with an error.
    :param max_value: size limit of one command, in bytes. A larger command is answered with an error. If a command
        exceeds the limit by more than 512 KiB, the server closes the connection. The node's own ``max_value`` must not be
        smaller.
    :param max_clients: largest number of connections at the same time.
    :param client_memory: largest number of bytes that all clients hold together, in unfinished and unanswered commands
        and in unread replies. Default: an eighth of the memory of this machine or container, from
        256 MiB to 1 GiB. The clients of ``serve=`` share this budget.
    :param reads: the consistency of read-only commands.
    :param group: returns the group that has the keys, or raises UnknownGroup until it exists. Default: the first group.
    :param access: users and certificates. Default: all clients have all rights, but only on a loopback address.
    :raises ConfigError: a file of ``access`` is unusable.
    """

    def __init__(
        self,
        node: Node,
        *,
        timeout: float = 5.0,
        max_value: int = DEFAULTS.max_value,
        max_clients: int = MAX_CLIENTS,
        client_memory: int | None = None,
        reads: Consistency = "linearizable",
        group: Callable[[], Group] | None = None,
        access: Access | None = None,
    ) -> None:
        self.gate = RedisGate(access)
        self.node: Node = node
        self.max_value = max_value
        self.clients = Clients(node, max_clients)
        if client_memory:
            self.clients.budgets.bytes.resize(client_memory)
        self.batcher = Batcher(group or (lambda: node), timeout, reads)
        self._timeout = timeout
        self._started = time.monotonic()

    async def start(self, host: str = "127.0.0.1", port: int = 0, *, sock: socket.socket | None = None) -> None:
        """Listens on ``host:port``, or on ``sock``, which must be bound already. Raises ``OSError`` if that fails.

        If ``host`` is a name, its first usable address is used. If it is empty, the server listens on all IPv4 addresses.
        Raises ConfigError, and closes the socket, if other machines could connect without a password or certificate, or
        if the clients share an authority with the nodes.
        """
        if sock is None:
            sock = await in_thread(listening_socket, host or "0.0.0.0", port, "KvServer.start")
        try:
            self.gate.protect(sock)
            self.clients.listen(sock, self.gate, lambda: KvConnection(self, self.clients))
        except ConfigError:
            sock.close()
            raise

    @property
    def address(self) -> tuple[str, int]:
        """Host and port on which the server listens. Raises ``RuntimeError`` if it does not listen."""
        if not self.clients.listeners:
            raise RuntimeError("the server is not listening")
        return self.clients.listeners[0].address

    async def close(self, grace: float = 2.0) -> None:
        """Stops listening, waits up to ``grace`` seconds for in-flight commands, and closes all connections."""
        self.clients.stop_listening()
        for connection in list(self.clients.connections):
            connection.finish()
        self.clients.handshakes.close()
        batcher = self.batcher
        in_flight: list[asyncio.Future[Any]] = [
            *self.clients.working,
            *batcher.proposer.in_flight,
            *batcher.reader.in_flight,
        ]
        if in_flight:
            await asyncio.wait(in_flight, timeout=grace)
            # Callbacks write the replies, and they may run after this task. So this task waits for one more iteration
            # of the event loop.
            await asyncio.sleep(0)
        for connection in list(self.clients.connections):
            connection.end()
        for work in self.clients.working:
            work.cancel()
        await asyncio.gather(*self.clients.working, return_exceptions=True)

    def info(self, sections: Collection[str], user: User, usage: Usage | None = None) -> str:
        """The text of ``INFO``. ``usage``: the result of :meth:`usage`, for the sections that need it."""
        uptime = time.monotonic() - self._started
        try:
            status = self.batcher.group.status().result()
        except NotAvailable, UnknownGroup:
            # The group does not run on this node, so report no leader and no values.
            status = replace(
                status_without_data(self.node.status().result()),
                role="follower",
                leader_id=0,
                chosen=0,
                applied=0,
                votes=False,
            )
        clients, commands = len(self.clients.connections), self.clients.count_commands()
        return info_text(
            status if user.reads_all else status_without_data(status), sections, clients, uptime, commands, usage
        )

    async def usage(self) -> Usage | None:
        """Returns the usage statistics of the state machine, or None if it has failed."""
        try:
            found = await self.batcher.group.read(encode_bare(OP_MEMORY), consistency="stale", timeout=self._timeout)
        except PaxosError as error:
            logger.info("the memory of the data is not known: %s", error)
            return None
        return Usage(*cast("Sequence[int]", found))

    async def log(self, value: bytes) -> Reply:
        """Writes a command to the log. Returns its result, or an error reply."""
        try:
            return cast("Reply", (await self.batcher.group.propose_many([value], timeout=self._timeout))[0])
        except PaxosError as error:
            return error_reply(error)

    async def load_users(self, asker: Session) -> Reply:
        """Answers ``ACL LOAD``. Closes each connection whose password or one of whose rights was revoked."""
        await self.gate.reload()
        logger.info("the users were loaded again, at the request of %s", asker.address)
        for connection in list(self.clients.connections):
            if connection.session.renew_user():
                continue
            if connection.session is asker:
                connection.finish()
            else:  # its queue and its transaction may hold commands that were checked against the old rights
                connection.drop("the password or the rights of this user have changed: connect again")
        return OK

    def warn(self, text: str) -> None:
        """Logs a warning about a client, at most one a minute."""
        self.clients.warn(text)

    def sessions(self) -> list[Session]:
        """The sessions of all connections, oldest first."""
        return sorted((connection.session for connection in self.clients.connections), key=lambda s: s.client_id)
