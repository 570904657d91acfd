"""A client whose nodes are played by the test, request by request, in virtual time."""

import asyncio
import errno
import math
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import hiredis
import msgspec
import pytest

from paxos.group.tasks.verdict import verdict_of
from paxos.remote.client._session import PROBE_ID
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.client.names import HostName
from paxos.remote.client.remote import RemoteGroup
from paxos.remote.rpc._packing import RequestHeader
from paxos.remote.rpc.cluster_identity import ClusterIdentity, Identity
from paxos.remote.rpc.replies import encode
from paxos.remote.rpc.user_credentials import UserCredentials

START_SECONDS = 100.0
DOWN = OSError(errno.ECONNREFUSED, "refused")
FIRST, RESTORED = Identity("first", 1), Identity("restored", 2, ("first",))


def outcome(done: Future[Any]) -> object:
    """The result, or the class of the error, or "waits"."""
    if not done.done():
        return "waits"
    return done.result() if done.exception() is None else type(done.exception())


@dataclass
class Sent:
    """A request that a node has got."""

    socket: Socket
    number: int
    group: bytes
    """The name. If the request has an id, a space and that id follow."""
    name: str
    timeout: float
    args: list[bytes]
    header: RequestHeader

    def answer(self, answer: object, group_id: int = 0) -> None:
        """Sends a result or an error, with its verdict."""
        verdict = int(verdict_of(answer)) if isinstance(answer, Exception) else 0
        self.socket.reply([self.number, answer, verdict, group_id])
        self.socket.net.advance()


class Socket:
    """The transport of one connection."""

    def __init__(self, net: Net, node: str, wire: asyncio.BufferedProtocol) -> None:
        self.net, self.node, self._wire = net, node, wire
        self.open, self.writes = True, 0
        #: When the client has asked for a sign of life.
        self.probes: list[float] = []

    def write(self, data: bytes) -> None:
        assert self.open
        self.writes += 1
        (reader := hiredis.Reader()).feed(data)
        for _, number, group, name, text, *args in iter(reader.gets, False):
            greeting = self.net.nodes[self.node]
            if int(number) == PROBE_ID:
                self.probes.append(round(self.net.time() - START_SECONDS, 3))
                if self.node not in self.net.silent:
                    self.reply([PROBE_ID, int(self.node not in self.net.cut_off)])
            elif name == b"PING" and args[:1] == [b"WITHDRAW"]:
                self.net.withdrawn.append(int(args[1]))
            elif name != b"HELLO" or greeting is None:
                header = RequestHeader(text)
                group += b" %d" % header.group_id if header.group_id else b""
                self.net.sent.append(Sent(self, int(number), group, name.decode(), header.timeout, args, header))
            else:
                self.reply([int(number), msgspec.json.encode(greeting) if type(greeting) is Identity else greeting])

    def reply(self, *replies: object) -> None:
        self.net.call_soon(self._receive, b"".join(map(encode, replies)))

    def _receive(self, data: bytes) -> None:
        while data and self.open:
            buffer = self._wire.get_buffer(-1)
            piece, data = data[: len(buffer)], data[len(buffer) :]
            buffer[: len(piece)] = piece
            self._wire.buffer_updated(len(piece))

    def abort(self, error: Exception | None = None) -> None:
        if self.open:
            self.open = False
            self.net.call_soon(self._wire.connection_lost, error)

    def get_extra_info(self, name: str) -> Socket:
        return self


class Net(asyncio.BaseEventLoop):
    """The event loop of the client. It runs only inside the methods that the test calls."""

    def __init__(self) -> None:
        super().__init__()
        self._now, self._selector = START_SECONDS, SimpleNamespace(select=self._wait)
        #: By node: its answer to HELLO, or the error of a connection to it. None: the test answers.
        self.nodes: dict[str, object] = {}
        #: The node and the millisecond of each attempt to connect.
        self.dialled: list[tuple[str, int]] = []
        #: The nodes that give no sign of life, and those that know no leader.
        self.silent = self.cut_off = ""
        #: The seconds that it takes to make a connection.
        self.handshake = 0.0
        self.sockets: list[Socket] = []
        self.sent: list[Sent] = []
        #: The numbers of the requests that the client has withdrawn.
        self.withdrawn: list[int] = []
        self.failures: list[object] = []
        self.set_exception_handler(lambda _, context: self.failures.append(context))

    def time(self) -> float:
        return self._now

    def _wait(self, seconds: float) -> None:
        self._now = round(self._now + seconds, 9)

    def _process_events(self, events: None) -> None:
        """There are no descriptors."""

    async def create_connection(self, factory: Callable[[], Any], node: str, *_: object, **__: object) -> None:
        self.dialled.append((node, round(1000 * (self._now - START_SECONDS))))
        if isinstance(error := self.nodes[node], OSError):
            raise error
        await asyncio.sleep(self.handshake)
        self.sockets.append(Socket(self, node, wire := factory()))
        wire.connection_made(self.sockets[-1])

    async def start_tls(self, transport: Socket, *_: object, **__: object) -> Socket:
        await asyncio.sleep(math.inf if self.nodes[transport.node] is None else 2 * self.handshake)
        return transport

    # -- for the test

    def connect(self, nodes: str = "a", step_timeout: float = 0, **credentials: str) -> ClientLink:
        """Makes ``link``. Each letter names a node."""
        self.nodes = dict.fromkeys(nodes, FIRST)
        self.link = self.inside(
            ClientLink, [f"{node}:1" for node in nodes], ClusterIdentity(), UserCredentials(**credentials), step_timeout
        )
        self.link.refuse_own_thread = lambda: None  # the tests also use the link as a ClientConnection
        return self.link

    def inside(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Calls a function that needs a running loop."""

        async def call() -> object:
            return function(*arguments)

        return self.run_until_complete(call())

    def group(self, target: TargetGroup | None = None) -> RemoteGroup:
        return RemoteGroup(self.link, target or TargetGroup())

    def advance(self, seconds: float = 0) -> None:
        self.run_until_complete(asyncio.sleep(seconds))
        while self._ready:
            self.run_until_complete(asyncio.sleep(0))

    def requests(self, after: float = 0) -> list[Sent]:
        """Lets time pass, and returns the requests since the last look."""
        self.advance(after)
        sent, self.sent = self.sent, []
        return sent

    def request(self, after: float = 0) -> Sent:
        """Returns the one request that comes after exactly so many seconds."""
        assert not after or not self.requests(after - 0.001)
        (sent,) = self.requests(after and 0.001)
        return sent

    def idle(self) -> bool:
        """Whether no timer is left."""
        return all(timer.cancelled() for timer in self._scheduled)


@pytest.fixture
def net(monkeypatch: pytest.MonkeyPatch) -> Iterator[Net]:
    monkeypatch.setattr(
        "paxos.remote.client.connection.keep_alive", lambda socket, *times: setattr(socket, "keep_alive", times)
    )
    monkeypatch.setattr(
        "paxos.remote.client.connection.limit_retransmission", lambda socket, limit: setattr(socket, "limit", limit)
    )

    async def resolve(name: HostName, seconds: float) -> list[str]:
        return [name._host]

    monkeypatch.setattr(HostName, "resolve", resolve)
    made = Net()
    try:
        yield made
        made.run_until_complete(made.link.close())
        assert not any(socket.open for socket in made.sockets)
        assert not made.failures
    finally:
        made.close()
