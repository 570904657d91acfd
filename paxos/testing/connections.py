"""Simulated connections between real clients and the real servers of simulated nodes.

A connection is a TCP-like stream: the bytes of each direction arrive in order, or never. A fault can begin at any byte of a
write. The directions fail independently, so a request may reach its node long after its client has disconnected.
"""

import asyncio
import errno
import math
import os
import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextvars import copy_context
from dataclasses import dataclass, field
from typing import Any, Final, cast

from paxos.api.client import Client, connect
from paxos.api.node import Node, name_address, server_of
from paxos.errors import PaxosError
from paxos.remote.client.connection import NodeConnection
from paxos.remote.server.endpoint import ServeGate
from paxos.remote.server.server import Server
from paxos.testing.cluster import Violation
from paxos.testing.loop import SimLoop
from paxos.testing.simlinks import Link
from paxos.testing.simthread import RUNNING, SimThread

#: The shortest and the longest delay of a write without faults, in seconds.
DELAY_SECONDS: Final = 0.00005, 0.0005
#: The share of the writes that arrive in two pieces. This does not count as a fault.
IN_PIECES_SHARE: Final = 0.05
#: The packet size of a link, in bytes.
PACKET_BYTES: Final = 1448
#: The faults of a write, and their weights.
FAULTS: Final = {"broken": 5, "half open": 4, "stalled": 2, "silent": 1}
#: Upper bounds in seconds, picked at random: for a stall, and for the delay of requests on a half-open connection. For
#: comparison, a call with a short timeout expires after about 10 seconds.
STALL_SECONDS: Final = 0.02, 0.3, 4.0
LATE_SECONDS: Final = 0.01, 0.3, 3.0, 20.0
_SERVES: Final = "/simulated/node"


@dataclass(slots=True)
class _Client:
    """The properties that all connections of one client share."""

    breaks: float
    link: Link | None
    node: int = 0  # of the last connection
    free_at: list[float] = field(default_factory=lambda: [0.0, 0.0])  # when the link is next idle: outbound, inbound


class _Port:
    """Simulates the listening socket of a node's process."""

    def __init__(self, node: Node, thread: SimThread) -> None:
        self.thread = thread
        self.gate = ServeGate()
        self.ends: dict[_End, None] = {}
        self._node = node
        self._server: Server | None = None

    async def accept(self) -> asyncio.BaseProtocol:
        """Returns the protocol for a new connection. The first connection starts the server."""
        token = RUNNING.set(self.thread)  # the timers and tasks of the server belong to its node
        try:
            if self._server is None:
                self._server = server_of(self._node, [])
                await self._server.start()
            return self._server.new_connection(self.gate)
        finally:
            RUNNING.reset(token)


class _End(asyncio.Transport):
    """One end of a connection. It queues the bytes that are in flight towards it."""

    peer: _End

    def __init__(self, net: Connections, protocol: asyncio.BaseProtocol, client: _Client, port: _Port | None) -> None:
        super().__init__()
        self.client = client
        self.port = port  # None at the client
        self.context = copy_context() if port is None else port.thread.new_context()
        self._net = net
        self._protocol = cast("asyncio.BufferedProtocol", protocol)
        self._coming: deque[tuple[float, bytes | None]] = deque()  # None is the end of the stream
        self._last = 0.0  # the time at which the newest bytes arrive; infinite if no more bytes can arrive
        self._timer: asyncio.TimerHandle | None = None
        self._reading = True
        self._closing = False

    # -- the transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._closing:
            self._net.carry(self, bytes(data))

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self._wait()

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        """Closes this end. Bytes that were already written are still delivered, even after ``abort``."""
        self._lose(None)

    abort = close

    # -- incoming bytes

    def post(self, data: bytes | None, delay: float) -> None:
        """Lets bytes arrive after ``delay`` seconds, and after all earlier bytes. None ends the stream."""
        if (link := self.client.link) is None or not data or self._closing:
            self._post(data, delay)
            return
        now, free_at, back = self._net.loop.time(), self.client.free_at, self.port is None
        for at in range(0, len(data), PACKET_BYTES):
            packet = data[at : at + PACKET_BYTES]
            free_at[back] = max(free_at[back], now) + len(packet) / link.rate
            repair = link.round_trip + 0.2 if self._net.dice.random() < link.loss else 0
            self._post(packet, delay + free_at[back] - now + link.round_trip / 2 + repair)

    def _post(self, data: bytes | None, delay: float) -> None:
        if self._closing or self._last == math.inf:
            return
        self._last = max(self._last, self._net.loop.time() + delay)
        self._coming.append((self._last, data))
        if data and self.port is not None:
            self._net.note_request(self._last)
        if data is None:
            self.silence()
        self._wait()

    def silence(self) -> None:
        """Silently drops everything that is sent to this end from now on, including the end of the stream."""
        self._last = math.inf

    def _wait(self) -> None:
        if self._coming and self._reading and self._timer is None:
            self._timer = self._net.loop.call_at(self._coming[0][0], self._receive, context=self.context)
            self._net.loop.wake()  # a node may write while the loop waits for the simulated world

    def _receive(self) -> None:
        due = max(self._net.loop.time(), self._coming[0][0]) if self._coming else 0
        while self._coming and self._reading and self._coming[0][0] <= due:
            at, data = self._coming.popleft()
            if data is None:
                self._lose(ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)))
            elif data:
                buffer = memoryview(self._protocol.get_buffer(-1))
                size = min(len(data), len(buffer))
                buffer[:size] = data[:size]
                if size < len(data):
                    self._coming.appendleft((at, data[size:]))
                if self.port is not None:
                    self._net.on_request(data[:size])
                self._deliver(size)
        self._timer = None
        self._wait()

    def _deliver(self, size: int) -> None:
        try:
            self._protocol.buffer_updated(size)
        except PaxosError as error:  # the simulated loop would ignore it, as it does a failed call
            raise Violation(f"a connection has raised {error!r} while it received bytes") from error

    def _lose(self, error: Exception | None) -> None:
        if not self._closing:
            self._closing = True
            self._coming.clear()
            if self.port is not None:
                self.port.ends.pop(self, None)
            self.peer.post(None, DELAY_SECONDS[1])
            self._net.loop.call_soon(self._protocol.connection_lost, error, context=self.context)
            self._net.loop.wake()


class Connections:
    """All connections of clients in one simulated cluster. They have faults only while ``faulty()`` returns true."""

    def __init__(self, loop: SimLoop, seed: int, faulty: Callable[[], bool]) -> None:
        self.loop = loop
        #: How often each fault has happened, and how often clients have connected.
        self.hits: Counter[str] = Counter()
        #: The loop time at which the last request in flight arrives.
        self.quiet_at = 0.0
        self.dice = random.Random(f"connections {seed}")
        self._faulty = faulty
        self._ports: dict[int, _Port] = {}
        self._endpoints: dict[str, tuple[_Client, int]] = {}
        self._clients: list[Client] = []  # keep them alive: the GC would close them at a nondeterministic time
        self._watchers: list[Callable[[bytes], object]] = []
        self._ids = random.Random(f"ids of clients {seed}")
        loop.simulate_clients(self._connect, self._ids.randbytes)

    def follow(self, earlier: Connections) -> None:
        """Keeps new clients from reusing the ids of an ``earlier`` simulation with the same seed. Real ids are unique, too."""
        self._ids.setstate(earlier._ids.getstate())

    async def new_client(self, nodes: Sequence[int], breaks: float, timeout: float, link: Link | None = None) -> Client:
        """Connects a client that knows these nodes. Each write has a fault with the chance ``breaks``."""
        client, number = _Client(breaks, link), len(self._endpoints)
        endpoints = {f"node{node}.{number}": (client, node) for node in nodes}
        self._endpoints |= endpoints
        self._clients.append(made := await connect([f"unix:{path}" for path in endpoints], timeout=timeout))
        return made

    def watch_requests(self, watcher: Callable[[bytes], object]) -> None:
        """Calls ``watcher`` with all bytes that reach a node from now on."""
        self._watchers.append(watcher)

    # -- the processes of the nodes

    def started(self, id_: int, node: Node, thread: SimThread) -> None:
        """Lets a new process accept connections."""
        self._ports[id_] = _Port(node, thread)
        name_address(node, f"unix:{_SERVES}{id_}")

    def ended(self, id_: int, end_calls: Callable[[], object], *, killed: bool) -> None:
        """Ends the connections of a process, and calls ``end_calls``. Only a node that was not killed sends the last replies."""
        ends = list(self._ports.pop(id_).ends)
        for end in ends:
            if not killed:
                self.loop.call_later(DELAY_SECONDS[0], end.close)
                continue
            if end.client.breaks and self._faulty() and self.dice.random() < 0.3:
                end.peer.silence()  # as after a loss of power
            end.close()
        end_calls()

    # -- the connections

    async def _connect(self, make: Callable[[], asyncio.BaseProtocol], path: str) -> tuple[Any, Any] | None:
        if path.startswith(_SERVES):  # all clients learn the same address, but each has its own faults
            given = cast("NodeConnection", make()).dialer.addresses[0].removeprefix("unix:")
            client, node = self._endpoints[given][0], int(path.removeprefix(_SERVES))
        elif path in self._endpoints:
            client, node = self._endpoints[path]
        else:
            return None
        await asyncio.sleep(self.dice.uniform(*DELAY_SECONDS) + (client.link.round_trip if client.link else 0))
        if (port := self._ports.get(node)) is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        serving, calling = await port.accept(), make()
        near, far = _End(self, calling, client, None), _End(self, serving, client, port)
        near.peer, far.peer = far, near
        port.ends[far] = None
        self.hits["connections"] += 1
        self.hits["fail-overs"] += client.node not in (0, node)
        client.node = node
        far.context.run(serving.connection_made, far)
        calling.connection_made(near)
        return near, calling

    def carry(self, source: _End, data: bytes) -> None:
        """Carries one write to the other end."""
        dice, target = self.dice, source.peer
        delay = dice.uniform(*DELAY_SECONDS)
        fault = ""
        if dice.random() < source.client.breaks and self._faulty():
            (fault,) = dice.choices(list(FAULTS), list(FAULTS.values()))
            self.hits[f"connections {fault}"] += 1
        elif dice.random() >= IN_PIECES_SHARE:
            target.post(data, delay)
            return
        cut = dice.choice([0, dice.randint(0, len(data)), dice.randint(0, len(data)), len(data)])
        target.post(data[:cut], delay)
        if fault == "broken":
            source.post(None, dice.uniform(*DELAY_SECONDS))
            target.post(None, delay)
        elif fault == "half open":  # only the client notices the end
            near = source if source.port is None else target
            near.post(None, delay)
            near.peer.post(data[cut:] if near is source else b"", dice.uniform(0.5, 1) * dice.choice(LATE_SECONDS))
        elif fault == "silent":
            target.silence()
        else:
            target.post(data[cut:], dice.uniform(0.5, 1) * dice.choice(STALL_SECONDS) if fault else 2 * delay)

    def note_request(self, at: float) -> None:
        """Notes the time at which bytes will reach a node."""
        self.quiet_at = max(self.quiet_at, at)

    def on_request(self, data: bytes) -> None:
        """Notes bytes that have reached a node."""
        for watcher in self._watchers:
            watcher(data)
