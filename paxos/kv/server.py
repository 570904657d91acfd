"""The server: it manages the connections.

A command passes through :mod:`paxos.kv.connection` and :mod:`paxos.kv.lanes` to the node.

What clients have sent, and answers that they have not taken, need memory. The server counts these bytes. If all clients
together hold too many, it disconnects the client that holds the most.

All objects belong to one event loop, and none of them is thread-safe.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
import time
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, Final, cast

from paxos import ConfigError, Consistency, PaxosError
from paxos.remote.listener import Listener

from .access import Access
from .commands import Session, Work
from .connection import Connection
from .groups import group_of
from .info import info_text
from .lanes import Lane, error_reply
from .memory import available_memory
from .replies import ErrorReply, Reply
from .strangers import Stranger
from .tls import Handshakes
from .values import OP_MEMORY, encode_bare

if TYPE_CHECKING:  # a process that only makes snapshots of the state machine needs no nodes
    from paxos import Node, NodeGroup

logger = logging.getLogger("paxos")

#: Default limit for the encoded size of one command, in bytes. The node's own ``max_value`` must not be smaller.
MAX_VALUE: Final = 10 * 1024 * 1024

#: Default limit for the number of clients.
MAX_CLIENTS: Final = 10_000

#: Seconds between two warnings about clients.
_WARN_PERIOD: Final = 60.0


class KvServer:
    """Gives Redis clients access to one node.

    Not thread-safe: use it in the event loop that it was started in.

    :param timeout: seconds after which a command is answered with an error.
    :param max_value: size limit of one command, in bytes. A larger command is answered with an error. If a command
        exceeds the limit by more than 512 KiB, the server closes the connection.
    :param max_clients: largest number of connections at the same time.
    :param client_memory: largest number of bytes that all clients hold together, in unfinished and unanswered commands
        and in answers that they have not taken. Default: an eighth of the memory of this machine or container.
    :param reads: the consistency of read-only commands.
    :param groups: the groups that have the keys, from :func:`key_groups`. Default: the state machine of the node.
    :param access: users and certificates. Default: all clients have all rights, but only on a loopback address.
    """

    def __init__(
        self,
        node: Node,
        *,
        timeout: float = 5.0,
        max_value: int = MAX_VALUE,
        max_clients: int = MAX_CLIENTS,
        client_memory: int | None = None,
        reads: Consistency = "linearizable",
        groups: Sequence[NodeGroup] = (),
        access: Access | None = None,
    ) -> None:
        self.access = access or Access()
        self.strangers: dict[Stranger, None] = {}
        self.handshakes = Handshakes()
        self._renewing: asyncio.Task[None] | None = None
        self.node: Node = node
        self.max_value = max_value
        self.max_clients = max_clients
        self.connections: set[Connection] = set()
        self._client_memory = client_memory or max(available_memory() // 8, 4 * max_value)
        self._held = 0
        self._warned = -_WARN_PERIOD
        self.commands = 0
        self._timeout = timeout
        self.lanes = [Lane(group, timeout, reads) for group in groups or (node,)]
        self.working: set[asyncio.Task[None]] = set()
        self.client_ids = itertools.count(1)
        self._started = time.monotonic()
        self._listener: Listener | None = None

    async def start(self, host: str = "127.0.0.1", port: int = 0, *, sock: socket.socket | None = None) -> None:
        """Listens on ``host:port``, or on ``sock``, which must be bound already. Raises ``OSError`` if that fails.

        If ``host`` is a name, its first address counts. If it is empty, the server listens on all IPv4 addresses.
        Raises ConfigError, and closes the socket, if other machines could connect without a password or certificate.
        """
        if sock is None:
            loop = asyncio.get_running_loop()
            found = await loop.getaddrinfo(host or "0.0.0.0", port, type=socket.SOCK_STREAM)
            sock = socket.create_server(found[0][4], family=found[0][0])
        try:
            self.access.protect(sock)
        except ConfigError:
            sock.close()
            raise
        if self.access.certificates is not None:
            self._renewing = asyncio.create_task(self.access.certificates.watch())
        elif self.access.public:
            logger.warning(
                "Redis clients send passwords and data to %s unencrypted: use --resp-tls", self.access.public
            )
        self._listener = Listener(
            sock,
            lambda: Connection(self),
            lambda starting: len(self.connections) + starting >= self.max_clients,
            self.warn,
        )

    @property
    def address(self) -> tuple[str, int]:
        """Host and port on which the server listens. Raises ``RuntimeError`` if it does not listen."""
        if self._listener is None:
            raise RuntimeError("the server is not listening")
        return self._listener.address

    async def close(self, grace: float = 2.0) -> None:
        """Stops listening, waits up to ``grace`` seconds for commands under way, and ends all connections."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        if self._renewing is not None:
            self._renewing.cancel()
        for connection in list(self.connections):
            connection.finish()
        self.handshakes.close()
        under_way: list[asyncio.Future[Any]] = [*self.working]
        for lane in self.lanes:
            under_way += [*lane.proposer.under_way, *lane.reader.under_way]
        if under_way:
            await asyncio.wait(under_way, timeout=grace)
            # Callbacks write the replies, and they may run after this task. So this task waits for one more iteration
            # of the event loop.
            await asyncio.sleep(0)
        for connection in list(self.connections):
            connection.end()
        for work in self.working:
            work.cancel()
        await asyncio.gather(*self.working, return_exceptions=True)

    @property
    def spread(self) -> bool:
        """Whether the keys are in several groups."""
        return len(self.lanes) > 1

    def group_of(self, slot: int) -> int:
        """Returns the place of the group that has the keys of a slot."""
        return group_of(slot, len(self.lanes))

    def info(self, sections: Collection[str], memory: Sequence[int] | None = None) -> str:
        """The text of ``INFO``. ``memory``: the result of :meth:`memory`, for the section of this name."""
        uptime = time.monotonic() - self._started
        groups = [lane.group.status() for lane in self.lanes] if self.spread and "groups" in sections else []
        return info_text(
            self.node.status(), sections, len(self.connections), uptime, self.commands, memory, groups, self.spread
        )

    async def checkpoint(self) -> int:
        """Makes a checkpoint of all data of this node. Returns the number of instances that it covers."""
        covered = await self.node.checkpoint()
        for lane in self.lanes if self.spread else ():
            covered += await lane.group.checkpoint()
        return covered

    async def skip(self, instance: int, place: int, checksum: str) -> None:
        """Skips a value at which this node has failed; see :meth:`paxos.Node.skip`."""
        failed = [lane.group for lane in self.lanes if lane.group.status().state_machine_error is not None]
        for group in failed[:-1]:
            try:
                await group.skip(instance, place, checksum)
            except ConfigError:  # it has failed at another value
                continue
            return
        await (failed[-1] if failed else self.node).skip(instance, place, checksum)

    async def memory(self) -> Sequence[int] | None:
        """Returns the bytes that the data needs, their limit or 0, and 1 if an operator has chosen the limit. Returns
        None if the state machine has failed."""
        query = [encode_bare(OP_MEMORY)]
        try:
            found = [
                cast(
                    "Sequence[int]", (await lane.group.read_many(query, consistency="stale", timeout=self._timeout))[0]
                )
                for lane in self.lanes
            ]
        except PaxosError as error:
            logger.info("the memory of the data is not known: %s", error)
            return None
        used, limits, fixed = zip(*found, strict=True)
        return sum(used), sum(limits) if all(limits) else 0, max(fixed)

    async def log(self, value: bytes, group: int = 0) -> Reply:
        """Writes a command to the log of a group. Returns its result, or an error reply."""
        try:
            return cast("Reply", (await self.lanes[group].group.propose_many([value], timeout=self._timeout))[0])
        except PaxosError as error:
            return error_reply(error)

    def warn(self, text: str) -> None:
        """Logs a warning about a client, at most one a minute. So clients cannot fill the log."""
        now = time.monotonic()
        if now - self._warned >= _WARN_PERIOD:
            self._warned = now
            logger.warning("%s. Further warnings about clients are suppressed for %d s", text, _WARN_PERIOD)

    def release(self, connection: Connection) -> None:
        """Forgets a connection that has ended."""
        self._held -= connection.held
        connection.held = 0
        self.connections.discard(connection)
        if connection.session.backup is not None:
            connection.session.backup.close()

    def hold(self, connection: Connection, held: int) -> None:
        """Counts the bytes that a connection holds now. Disconnects the clients that hold the most if all together hold
        too many."""
        self._held += held - connection.held
        connection.held = held
        while self._held > self._client_memory:
            largest = max(self.connections, key=lambda one: one.held)
            self.warn(
                f"the clients hold {self._held} bytes, and the limit is {self._client_memory}. The one that holds the "
                f"most was disconnected: {largest.session.address} with {largest.held} bytes"
            )
            largest.drop("the commands and answers of all clients need too much memory, and those of this one the most")

    def sessions(self) -> list[Session]:
        """The sessions of all connections, oldest first."""
        return sorted((connection.session for connection in self.connections), key=lambda s: s.client_id)

    def work(self, connection: Connection, work: Work) -> None:
        """Starts an action of this node. Its result becomes the reply to the connection."""
        task = asyncio.get_running_loop().create_task(self._work(connection, work))
        self.working.add(task)
        task.add_done_callback(self.working.discard)

    async def _work(self, connection: Connection, work: Work) -> None:
        reply: Reply
        try:
            reply = await work.start()
        except PaxosError as error:
            reply = ErrorReply(f"ERR {error}")
        except Exception as error:  # for example, snapshot() of the state machine may raise any exception
            logger.exception("an action that a client asked this node for has failed")
            reply = ErrorReply(f"ERR {type(error).__name__}: {error}")
        connection.complete([reply])
