"""Serves metrics, health checks and the status page on its own thread, so they work while the event loop is blocked.

The server of ``prometheus_client`` starts a thread for each connection, without a limit of number or time. With it, anybody
who reaches the port could use up the descriptors and the memory of the node.
"""

import asyncio
import os
import re
import socket
import time
from http import HTTPStatus
from typing import Any, Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest

from paxos.config import parse_address
from paxos.group.tasks.loop_thread import LoopThread
from paxos.listening import listen
from paxos.logger import logger
from paxos.node.node_runtime import RUNTIMES
from paxos.remote.metrics.collector import Collector
from paxos.remote.metrics.health import Health
from paxos.remote.metrics.page import PATHS, POLICY, REUSE_FACTOR, MetricsPage
from paxos.remote.rpc.addresses import give_up
from paxos.remote.server.listener import Listener
from paxos.remote.server.unauthenticated import MOST_SECONDS, UnauthenticatedClient, takes_too_many_files
from paxos.syscalls import defer_accept

#: The maximum number of answers buffered for slow clients. One more aborts the connection with the oldest answer.
MAX_UNSENT_ANSWERS: Final = 16
#: Largest size of a request in bytes.
MAX_REQUEST_BYTES: Final = 16384

#: These paths accept any host name, because a load balancer may send the name of its site. They reveal only the health.
_PROBES: Final = b"/healthz", b"/readyz"
_HOST: Final = re.compile(rb"\nhost:[ \t]*(\[[^]\s]*]|[^:\s]*)")
_ADDRESS: Final = re.compile(r"[0-9.]*|\[.*]")
_UNKNOWN_HOST: Final = b"unknown host name: use an IP address, or the name of this node in metrics= or cluster=\n"
_STARTING: Final = Health(True, False, "the node is starting")
_STOPPING: Final = Health(True, False, "the node is stopping")
_open: set[MetricsServer] = set()
_inherited: list[MetricsServer] = []  # a forked child must not clean up the event loops of its parent


class MetricsServer:
    """Listens at once, so that a node counts as healthy during a long recovery. Raises ConfigError if it cannot listen."""

    def __init__(self, address: str, node_id: int) -> None:
        self._socket = listen(parse_address(address), "metrics=")
        # Linux hands over a connection only after its first bytes. So silent clients cost the node no time, and take no
        # slot in the socket's accept queue.
        defer_accept(self._socket, int(MOST_SECONDS))
        self._names = ["localhost", socket.gethostname(), parse_address(address)[0]]
        self._node: object | None = None
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        self._metrics = b""
        self._metrics_until = 0.0
        self.page = MetricsPage()
        self.connections: set[asyncio.Transport] = set()
        self.unauthenticated: dict[UnauthenticatedClient, None] = {}
        self.unsent: dict[asyncio.Transport, None] = {}  # the oldest comes first
        try:
            self._thread = LoopThread(f"paxos-metrics-{node_id}")
        except BaseException:
            self._socket.close()
            raise
        self._listener = self._thread.run(self._start())
        _open.add(self)

    async def _start(self) -> Listener:
        return Listener(
            self._socket, lambda: _Connection(self), lambda _: False, lambda text: logger.warning("metrics: %s", text)
        )

    def watch(self, node: object) -> None:
        """Call this when the node is open."""
        self._registry.register(Collector(node))
        self._node = node
        if (runtime := RUNTIMES.get(node)) is not None:
            self._names += [each.rpartition(":")[0] for each in runtime.cluster.addresses.values()]
            self._thread.run(self.page.watch(runtime))

    def expects(self, request: bytes) -> bool:
        """Whether a request is meant for this node. A web page can point its own name at this port (DNS rebinding)."""
        names = {name.lower().rstrip(".") for name in self._names}
        hosts = [host.decode("latin-1").rstrip(".") for host in _HOST.findall(request.lower())]
        return all(host in names or _ADDRESS.fullmatch(host) for host in hosts)

    def answer(self, path: bytes) -> tuple[HTTPStatus, bytes]:
        """Returns the status and the body of a page."""
        node = self._node
        if path == b"/metrics" and node is not None:
            if time.monotonic() >= self._metrics_until:
                begun = time.thread_time()
                self._metrics = generate_latest(self._registry)
                self._metrics_until = time.monotonic() + REUSE_FACTOR * (time.thread_time() - begun)
            return HTTPStatus.OK, self._metrics
        if path not in (b"/metrics", *_PROBES):
            return HTTPStatus.NOT_FOUND, b"the pages are /, /metrics, /healthz and /readyz\n"
        closed = (runtime := RUNTIMES.get(node)) is not None and runtime.first.closed
        health = _STARTING if node is None else _STOPPING if closed else Health.of(node)
        if health.healthy if path == b"/healthz" else health.ready:
            return HTTPStatus.OK, b"ok\n"
        return HTTPStatus.SERVICE_UNAVAILABLE, f"{health.reason}\n".encode()

    def close(self) -> None:
        """Frees the port, and ends all connections and the thread."""
        self._thread.run(self._stop())
        _open.discard(self)
        self._thread.close()

    async def _stop(self) -> None:
        self._listener.close()
        await self.page.close()
        while self.connections or len(asyncio.all_tasks()) > 1:  # pending tasks may still open connections
            for transport in list(self.connections):
                transport.abort()
            await asyncio.sleep(0)


class _Connection(asyncio.Protocol):
    """Answers one request."""

    def __init__(self, server: MetricsServer) -> None:
        self._server = server
        self._request = b""
        self._unauthenticated: UnauthenticatedClient | None = None
        self._answering: asyncio.Task[None] | None = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._server.connections.add(transport)
        crowd = self._server.unauthenticated
        self._unauthenticated = UnauthenticatedClient(crowd, takes_too_many_files(crowd), self._drop)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.connections.discard(self._transport)
        self._server.unsent.pop(self._transport, None)
        if self._answering is not None:
            self._answering.cancel()
        self._leave()

    def _drop(self, reason: str) -> None:
        self._leave()
        self._transport.abort()

    def _leave(self) -> None:
        if self._unauthenticated is not None:
            self._unauthenticated.leave()
            self._unauthenticated = None

    def data_received(self, data: bytes) -> None:
        if self._answering is not None:
            return
        self._request += data[: MAX_REQUEST_BYTES - len(self._request)]
        words = self._request.partition(b"\n")[0].split()
        if not self._request[:1].isalpha():
            status, body = HTTPStatus.BAD_REQUEST, b"this port speaks HTTP without TLS\n"
        elif b"\n\r\n" not in self._request and b"\n\n" not in self._request:
            if len(self._request) < MAX_REQUEST_BYTES:
                return
            status, body = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, b"the limit is %d bytes\n" % MAX_REQUEST_BYTES
        elif len(words) != 3:
            status, body = HTTPStatus.BAD_REQUEST, b"this port speaks HTTP\n"
        elif words[0] not in (b"GET", b"HEAD"):
            status, body = HTTPStatus.METHOD_NOT_ALLOWED, b"use GET\n"
        elif (path := words[1].partition(b"?")[0]) not in _PROBES and not self._server.expects(self._request):
            status, body = HTTPStatus.MISDIRECTED_REQUEST, _UNKNOWN_HOST
        elif path in PATHS:
            self._answering = asyncio.create_task(self._answer_later(path))
            return
        else:
            status, body = self._server.answer(path)
        self._send(status, body, "text/plain; version=0.0.4")

    async def _answer_later(self, path: bytes) -> None:
        self._send(*await self._server.page.answer(path))

    def _send(self, status: HTTPStatus, body: bytes, kind: str) -> None:
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {kind}; charset=utf-8\r\n"
            f"Content-Security-Policy: {POLICY}\r\nX-Content-Type-Options: nosniff\r\nCache-Control: no-store\r\n"
            f"Content-Length: {len(body)}\r\nAllow: GET, HEAD\r\nConnection: close\r\n\r\n"
        )
        self._transport.write(head.encode() + (b"" if self._request.startswith(b"HEAD ") else body))
        if self._transport.get_write_buffer_size():
            unsent = self._server.unsent
            if len(unsent) == MAX_UNSENT_ANSWERS:
                del unsent[oldest := next(iter(unsent))]
                oldest.abort()
            unsent[self._transport] = None
        self._transport.close()


def _after_fork() -> None:
    """Releases the sockets in a forked child, which would otherwise keep the port after its parent has closed the node."""
    while _open:
        _inherited.append(server := _open.pop())
        give_up([server._socket, *[transport.get_extra_info("socket") for transport in server.connections]])


os.register_at_fork(after_in_child=_after_fork)
