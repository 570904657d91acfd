"""Dials nodes, and drives their sessions with asyncio. All objects belong to one event loop.

The client dials the *given* addresses, which come from the user, and *learned* ones, which nodes have named. It dials a learned
address only if that is no less safe for its password (rule 82).

**The client stays in its cluster** (rule 47). Each node reports its cluster before any result, and the dialer rejects nodes of
other clusters. The exception is a *move*: the client goes on in a cluster that was restored or recovered from its own. That
cluster may lack acknowledged writes, so a call that was sent before a move is never resent after it.
"""

import asyncio
import math
import os
import ssl
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

from paxos.errors import AccessDenied, ConfigError, PaxosError
from paxos.logger import logger
from paxos.remote.client._session import NO_TLS, Call, ClientSession
from paxos.remote.client.failures import GRACE_SECONDS, Failure, Kind
from paxos.remote.client.handles import Arg, TargetGroup
from paxos.remote.client.names import HostName
from paxos.remote.rpc.addresses import break_cycles, objection_to, parse_endpoint
from paxos.remote.rpc.cluster_identity import ClusterIdentity, Identity, node_tag
from paxos.remote.rpc.replies import VERSION
from paxos.remote.rpc.tls_contexts import reason_of
from paxos.remote.rpc.user_credentials import UserCredentials
from paxos.status import id_of
from paxos.syscalls import keep_alive, limit_retransmission

TICK_SECONDS: Final = 0.05  # between two checks for failures that time brings
#: TCP keepalive settings. A call may have no timeout, so TCP must detect a dead machine. This takes 10 + 3 * 5 seconds.
KEEPALIVE: Final = 10, 5, 3
_RETRANSMIT_SECONDS: Final = 25  # the same limit for a silent node. Keepalive would not begin after its probe
_DIAL_SECONDS: Final = 1.0  # the timeout of each step of connecting
_NO_ANSWER: Final = "no answer"


async def authenticate(ask: Callable[..., Awaitable[object]], arguments: tuple[Arg, ...], tag: bytes | None) -> None:
    """Sends the ``arguments`` of AUTH, if there are any. ``tag`` is that of the node that must answer. Raises PaxosError."""
    if tag is not None:
        if await ask("PING", "TAG") != tag:
            raise PaxosError("another node answers there")  # it must not get the password (rule 82)
    elif arguments:
        await ask("PING")  # so a forgotten tls_ca= does not send the password unencrypted
    if arguments:
        await ask("AUTH", *arguments)


class Owner(Protocol):
    """The methods of the link that its connections need."""

    def opened(self) -> bool: ...
    def failed(self, connection: NodeConnection, call: Call, failure: Failure, reason: Exception | str) -> None: ...
    def leave_if_forked(self) -> bool: ...


class NodeConnection(ClientSession, asyncio.BufferedProtocol):
    """A session on a transport of asyncio."""

    transport: Any = None
    _plain: Any = None  # the same, or the transport below TLS

    def __init__(self, dialer: Dialer, address: str) -> None:
        super().__init__(address, dialer.loop.time, dialer.step_timeout)
        self.dialer = dialer

    def connection_made(self, transport: Any) -> None:
        self.transport, self.dialer.connections[self] = transport, None
        self._plain = self._plain or transport
        self.begin(transport)
        if not self.dialer.owner.opened():
            self.end()

    def connection_lost(self, exc: Exception | None) -> None:
        self.dialer.connections.pop(self, None)
        self.lose("the node has closed it" if exc is None else str(exc))
        break_cycles(self._plain)

    async def start_tls(self, context: ssl.SSLContext, host: str) -> None:
        try:
            loop = self.dialer.loop
            secure = self.open and await loop.start_tls(self.transport, self, context, server_hostname=host)
            if not (secure and self.open):
                raise ConnectionError("the node has closed the connection")
            self.connection_made(secure)
        except BaseException:
            self.end()
            self.connection_lost(None)  # the loop does not report the end of a connection during its handshake
            raise

    def on_failure(self, call: Call, failure: Failure, reason: Exception | str) -> None:
        # TCP must end this connection if the machine is dead, because the calls that stay on it may have no timeout.
        is_unheard = failure in (Failure.SILENT, Failure.LATE) and self.open and not self.address.startswith("unix:")
        if is_unheard and (sock := self.transport.get_extra_info("socket")):
            limit_retransmission(sock, _RETRANSMIT_SECONDS)
        self.dialer.owner.failed(self, call, failure, reason)

    def on_identity(self, node: Identity) -> None:
        self.dialer.check_identity(self, node)

    def note_round_trip(self, seconds: float) -> None:
        self.round_trip = min(self.round_trip, seconds)

    def on_busy(self) -> None:
        self.dialer.loop.call_later(TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        # A child may run the inherited loop, and must not unregister the parent's sockets there.
        if not self.dialer.owner.leave_if_forked() and self.tick(self.dialer.probes):
            self.on_busy()

    def on_output(self) -> None:
        self.dialer.loop.call_soon(self.flush)

    def on_fork(self) -> None:
        self.dialer.owner.leave_if_forked()

    def on_end(self) -> None:
        self.transport.abort()


class Dialer:
    """Makes the connections of one link, which explains the arguments. Raises ConfigError if an address is not valid."""

    def __init__(
        self, owner: Owner, addresses: str | Sequence[str], cluster_identity: ClusterIdentity,
        credentials: UserCredentials, step_timeout: float,
    ) -> None:  # fmt: skip
        self.addresses = (
            [addresses] if isinstance(addresses, str) or not isinstance(addresses, Sequence) else [*addresses]
        )
        if not [*map(parse_endpoint, self.addresses)]:
            raise ConfigError("there is no address: name at least one node")
        self.owner, self.cluster_identity, self.credentials = owner, cluster_identity, credentials
        self.step_timeout, self.loop = step_timeout, asyncio.get_running_loop()
        self.connections: dict[NodeConnection, None] = {}  # ordered, so that simulations are reproducible
        self.learned: dict[int, str] = {}  # by node
        #: The arguments of ``reach`` for the given addresses, and then for the safe ones among those that were learned.
        self.targets = [(address, 0) for address in self.addresses]
        self.reasons: dict[str, str] = {}  # by address: why there is no connection
        self.denied: set[str] = set()  # the addresses that have refused the credentials
        self._foreign: dict[str, str] = {}  # by address: the last foreign cluster that was logged
        self._names: dict[tuple[str, int], HostName] = {}

    @property
    def probes(self) -> bool:
        """Whether the client may have somewhere else to go. One TCP address may be that of a service, or of a proxy."""
        return not self.step_timeout and (len(self.targets) > 1 or not self.addresses[0].startswith("unix:"))

    def learn(self, addresses: dict[int, str]) -> None:
        self.learned |= addresses
        safe = [(address, node) for node, address in self.learned.items() if not self.objection(node)]
        self.targets[len(self.addresses) :] = [target for target in safe if target[0] not in self.addresses]

    def objection(self, node: int) -> str:
        """Returns why the client must not dial the learned address of a node, or "" if there is no such reason."""
        if node not in self.learned:
            return ""
        return objection_to(self.learned[node], self.addresses, self.credentials.tls_ca is not None)

    def by_node(self) -> dict[int, NodeConnection]:
        """Returns the connections that take new calls."""
        return {each.node_id: each for each in reversed(self.connections) if each.is_usable and each.node_id}

    def all_reasons(self) -> str:
        """Says for each given address why there is no connection."""
        return "; ".join(f"{address}: {self.reasons.get(address, 'no connection yet')}" for address in self.addresses)

    def check_identity(self, connection: NodeConnection, node: Identity) -> None:
        """Ends the connection if the client must not use its node. After a move, ends all connections to the old cluster."""
        if connection.cluster and not node.cluster_token:
            return  # a stale HELLO result: a newer reply has already named the cluster
        if refusal := self.cluster_identity.refusal(node):
            if self._foreign.get(connection.address) != node.cluster_token:
                self._foreign[connection.address] = node.cluster_token
                logger.warning("a client does not use the node at %s: %s", connection.address, refusal)
            connection.end(refusal)
            return
        self._foreign.pop(connection.address, None)
        self.cluster_identity.enter(node, connection.address)
        connection.accept(node, self.cluster_identity.moves)
        for other in list(self.connections):
            if other.cluster not in (None, node.cluster_token):
                other.end(f"the client has gone on in another cluster (cluster id {id_of(node.cluster_token)})")

    async def reach(self, address: str, node: int = 0) -> NodeConnection | None:
        """Connects to a node, authenticates, and checks its cluster. Returns None if that fails; ``reasons`` then says why.

        If the address is a learned one, ``node`` is the id of the node that must answer there. 0 accepts any node.
        """
        self.denied.discard(address)
        if isinstance(endpoint := parse_endpoint(address), str):
            name, ips = HostName(""), [""]
        else:
            name = self._names.setdefault(endpoint, HostName(endpoint[0]))
            try:
                ips = await name.resolve(self._step_seconds())
            except OSError as error:
                self.reasons[address], ips = str(error), []
        has_accepted = False  # the reason of an IP address that has accepted the connection says most
        for ip in ips:
            name.note_dial(ip)
            if not (reason := await self._attempt(connection := NodeConnection(self, address), node, ip)):
                self.reasons.pop(address, None)
                self.denied.discard(address)
                return connection
            if connection.transport is not None or not has_accepted:
                self.reasons[address], has_accepted = reason, connection.transport is not None
        return None

    def _step_seconds(self) -> float:
        """Returns the timeout for a step of connecting. Behind a proxy or a tunnel, one step takes two round trips."""
        return self.step_timeout or (2 if _NO_ANSWER in self.reasons.values() else 1) * _DIAL_SECONDS

    async def _attempt(self, connection: NodeConnection, node: int, ip: str) -> str:
        """Returns why the connection has not opened, or ""."""
        try:
            await self._open(connection, node, ip)
        except TimeoutError:
            return _NO_ANSWER
        except ssl.SSLError as error:
            return f"TLS has failed: {reason_of(error)}. Check tls_ca=, and access.tls of the node"
        except OSError as error:
            return os.strerror(error.errno) if error.errno else str(error) or repr(error)
        except PaxosError as error:
            if isinstance(error, AccessDenied) or connection.end_reason == NO_TLS:
                self.denied.add(connection.address)
            return connection.end_reason or str(error) or repr(error)
        finally:
            if connection.cluster is None:
                connection.end()
        return "" if connection.open else connection.end_reason or "the node has closed the connection"

    async def _open(self, connection: NodeConnection, node: int, ip: str) -> None:
        """Each step has its own time limit, because the node may be far away."""

        async def ask(name: str, *arguments: Arg) -> object:
            reply = self.loop.create_future()
            connection.send(Call(reply, TargetGroup(), name, _DIAL_SECONDS, arguments, Kind.PINNED, hold=math.inf))
            return await asyncio.wait_for(reply, self._step_seconds() + connection.round_trip)

        endpoint = parse_endpoint(connection.address)
        context = self.credentials.context() if ip else None  # a Unix socket needs neither TLS nor a password
        begun = self.loop.time()
        try:
            async with asyncio.timeout(self._step_seconds()):
                if isinstance(endpoint, str):
                    await self.loop.create_unix_connection(lambda: connection, endpoint)
                else:
                    await self.loop.create_connection(lambda: connection, ip, endpoint[1])
        except BaseException:
            if connection.transport is not None:  # uvloop does not report the end of a cancelled connect
                self.loop.call_soon(connection.connection_lost, None)
            raise
        if ip and (sock := connection.transport.get_extra_info("socket")):  # a simulated connection has none
            keep_alive(sock, *KEEPALIVE)
        connection.round_trip = self.loop.time() - begun
        if context is not None:
            async with asyncio.timeout(self._step_seconds() + 2 * connection.round_trip):  # TLS 1.2 needs two
                await connection.start_tls(context, endpoint[0])
        tag = node_tag(self.cluster_identity.cluster_token, node) if node else None
        await authenticate(ask, self.credentials.args() if ip else (), tag)
        begun = self.loop.time()
        self.check_identity(connection, Identity.of(await ask("HELLO", VERSION)))
        # Measure again, because a nearby proxy may have accepted the connect. But the node may also have been busy, and the
        # round trip extends each timeout on this connection.
        connection.round_trip = min(self.loop.time() - begun, connection.round_trip + GRACE_SECONDS)
