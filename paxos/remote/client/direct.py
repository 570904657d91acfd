"""Drives a session with a blocking socket: the calling thread sends its request itself, and waits there for the answer.

Usually the thread hands its call to the event loop of the link, which runs on another thread. That costs two thread switches for
each call. So a client that makes many calls, one at a time, opens a *line* beside each connection of the link that they use.

    none --WARM_UP_CALLS calls--> connecting --> idle <--claim, release--> in use by one thread
      ^                               |           |                              |
      +------- a network error, a timeout, or the link has changed its connection

**Why this is safe** (rule 39). A line leads to the same node of the same cluster as the link's connection. It makes only the
first attempt of a call, and handles only success. Each failure goes to the link, as if its own connection had met it.
"""

import select
import socket
import ssl
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final
from weakref import WeakValueDictionary

from paxos.errors import PaxosError
from paxos.group.tasks.completion import NOBODY
from paxos.logger import logger
from paxos.remote.client._collector import LoneRead
from paxos.remote.client._session import Call, ClientSession
from paxos.remote.client.connection import KEEPALIVE, TICK_SECONDS, NodeConnection, authenticate
from paxos.remote.client.failures import Failure, Kind
from paxos.remote.client.handles import Arg, TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.client.writes import LoneWrite
from paxos.remote.rpc.addresses import parse_endpoint
from paxos.remote.rpc.cluster_identity import Identity, node_tag
from paxos.remote.rpc.replies import VERSION
from paxos.syscalls import keep_alive, monotonic

#: A client opens a line after this many calls. Most short programs thus need no second connection.
WARM_UP_CALLS: Final = 16
#: After two calls have overlapped, all calls use the link for this many seconds, because there they can share a request.
SHARED_SECONDS: Final = 0.05
_DIAL_SECONDS: Final = 2.0  # the timeout of each step of connecting, and the pause between attempts
_NO_ANSWER: Final = object()


class Line(ClientSession):
    """A second connection to the node of ``beside``. Only the thread that has claimed it may use it."""

    def __init__(self, link: ClientLink, beside: NodeConnection, resume: Callable[..., None]) -> None:
        super().__init__(beside.address, monotonic)
        self._link, self.beside, self._resume, self.round_trip = link, beside, resume, beside.round_trip
        self._answer = _NO_ANSWER
        self._peer = beside.transport.get_extra_info("peername")  # the name may have other IP addresses, too
        self.poller = select.poll()
        self.socket = socket.socket(beside.transport.get_extra_info("socket").family)
        #: The size limit for a value. Within this limit, a request fits the empty buffer of the socket, so sending never waits.
        self.most_bytes = self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) // 2

    def __del__(self) -> None:
        if hasattr(self, "socket"):  # Ctrl-C may drop a line at any step
            self.socket.close()

    async def connect(self) -> None:
        """Raises OSError or PaxosError unless the node of ``beside`` lets this line in. It blocks, and never suspends."""

        async def ask(name: str, *arguments: Arg) -> object:
            return self.exchange(Call(NOBODY, TargetGroup(), name, _DIAL_SECONDS, arguments, Kind.PINNED))

        endpoint, credentials, beside = parse_endpoint(self.address), self._link.dialer.credentials, self.beside
        self.socket.settimeout(_DIAL_SECONDS)
        self.socket.connect(endpoint if isinstance(endpoint, str) else self._peer)
        if not isinstance(endpoint, str):
            keep_alive(self.socket, *KEEPALIVE)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if (tls := credentials.context()) is not None:
                self.socket = tls.wrap_socket(self.socket, server_hostname=endpoint[0], do_handshake_on_connect=False)
                self.socket.do_handshake()  # a separate step, so that a fork meanwhile finds `self.socket`
        self.socket.setblocking(False)
        self.poller.register(self.socket, select.POLLIN)
        self.begin(SimpleNamespace(write=self.socket.sendall))
        if not isinstance(endpoint, str) and (arguments := credentials.args()):
            await authenticate(ask, arguments, node_tag(beside.cluster or "", beside.node_id))
        node = Identity.of(await ask("HELLO", VERSION))
        # One address may lead to several nodes. A stale read at another one could miss what the link has seen.
        if node.cluster_token != beside.cluster or node.node_id != beside.node_id or node.crowded:
            raise PaxosError(f"this is another node, or it has many connections: {node}")
        self.accept(node, beside.moves)

    def exchange(self, call: Call) -> object:
        """Makes a call, and returns its answer. Returns ``_NO_ANSWER`` if the link has taken the call over."""
        link, buffer = self._link, self.get_buffer(-1)
        try:
            self.send(call)
            while self.calls and self.open:
                if self.poller.poll(TICK_SECONDS * 1000):
                    try:
                        size = self.socket.recv_into(buffer)
                    except BlockingIOError, ssl.SSLWantReadError:
                        continue  # only part of a TLS record has arrived
                    self.buffer_updated(size) if size else self.end("the node has closed it")
                if not self.calls:
                    break
                if link.closed or (self.cluster and link.cluster_identity.moves != self.moves):
                    self.end("the client was closed, or has gone on in another cluster")
                elif call.kind is Kind.LEFT and call.completion.done():
                    self.end("another node has answered")
                else:
                    self.check(link.dialer.probes)
        except BaseException as error:
            self.end(str(error))  # a part of the reply may be lost
            if not isinstance(error, OSError) or error.errno is None:
                raise  # perhaps from a signal handler, such as the TimeoutError of an alarm
        if not self.open:
            self.lose("")
        answer, self._answer = self._answer, _NO_ANSWER
        return answer

    def on_answer(self, call: Call, answer: object) -> None:
        self._answer = answer

    def on_failure(self, call: Call, failure: Failure, reason: Exception | str) -> None:
        if self.cluster is None:
            raise PaxosError(f"{call.name} has failed: {reason!r}")
        self._resume(call, self._link.failed, self.beside, call, failure, reason)
        if isinstance(reason, str) and not self.calls:
            self.end()

    def on_identity(self, node: Identity) -> None:
        self.end("the node has named its cluster again")

    def on_busy(self) -> None:
        """Does nothing: ``exchange`` checks the time."""

    on_fork = on_busy  # a forked child makes a new link

    def on_end(self) -> None:
        self.socket.close()


class Direct:
    """The lines of a link, for any thread but that of the link. ``resume`` is :meth:`LinkThread.resume`.

    ``begin``, ``read`` and ``execute`` return False if they have sent nothing. The caller then gives the call to the link.
    """

    def __init__(self, link: ClientLink, resume: Callable[..., None]) -> None:
        self._link, self._resume = link, resume
        # By node. A thread claims a line with `pop`, not a lock: Ctrl-C could leave a lock held. A lost line is replaced.
        self._idle: dict[int, Line] = {}
        self._newest: WeakValueDictionary[int, Line] = WeakValueDictionary()  # whether connecting, idle or in use
        self._dial_at: dict[int, float] = {}  # the earliest time for the next dial
        self._missed_calls = 0  # how many calls have found no idle line since the last dial
        self._shared_until = 0.0  # until then, all calls use the link; see SHARED_SECONDS

    def begin(self, call: Call) -> bool:
        """Makes the call READ with one query."""
        if monotonic() < self._shared_until or (line := self._claim(call)) is None:
            return False
        answer = line.exchange(call)
        self._release(line)
        if answer is not _NO_ANSWER:
            call.end(answer)
        return True

    def read(self, *arguments: Any) -> bool:
        """The same as :func:`writes.read`."""
        return monotonic() >= self._shared_until and self.begin(LoneRead(self._link, *arguments).call())

    def execute(self, done: Any, *arguments: Any) -> bool:
        """The same as :func:`writes.execute`."""
        if monotonic() < self._shared_until:
            return False
        write, line = LoneWrite(self._link, done, *arguments), None
        try:
            if (call := write.call()) is None or (line := self._claim(call)) is None:
                write.close()
                return False
            answer = line.exchange(call)
            self._release(line)
            if answer is not _NO_ANSWER and not write.ends_with(answer):
                self._resume(call, call.end, answer)
        except BaseException:  # Ctrl-C. Later writes wait until this one is closed (rule 97)
            if line is None:  # nothing was sent
                write.close()
            elif call is not None and not done.done():  # the link finds out the outcome
                done.cancel()
                self._resume(call, call.end, call.lost("the caller was interrupted"))
            raise
        return True

    def _claim(self, call: Call) -> Line | None:
        """Takes the line for a call, if there is one that it can use now. The last argument is its value or its query."""
        group, size = call.group, len(call.arguments[-1])  # type: ignore[arg-type]
        # Only the link binds a new handle to the id of its group (rule 41).
        if (group.name and not group.id) or (beside := self._link.router.choose(call)) is None:
            return None
        if (line := self._idle.pop(beside.node_id, None)) is None:
            self._count_missed_call(beside)
        # If bytes wait, the node has probably closed the line. Sending would make an outcome unknown for no reason.
        elif line.beside is not beside or (call.changes and line.poller.poll(0)):
            line.end()
        elif size > line.most_bytes or group.moves != line.moves or call.moves not in (None, line.moves):
            self._release(line)
        else:
            return line
        return None

    def _release(self, line: Line) -> None:
        if line.open:
            self._idle[line.node_id] = line
        if self._link.closed:
            self.close()

    def _count_missed_call(self, beside: NodeConnection) -> None:
        """Handles a call that has found no idle line. Either the line is busy, or it may be time to open one."""
        self._missed_calls += 1
        if (line := self._newest.get(beside.node_id)) is not None and line.socket.fileno() >= 0:
            self._shared_until = monotonic() + SHARED_SECONDS
        elif self._missed_calls >= WARM_UP_CALLS and monotonic() >= self._dial_at.get(beside.node_id, 0):
            self._missed_calls, self._dial_at[beside.node_id] = 0, monotonic() + _DIAL_SECONDS
            with suppress(RuntimeError):  # the loop is closed
                self._link.loop.call_soon_threadsafe(self._dial, beside)

    def _dial(self, beside: NodeConnection) -> None:
        """Runs in the loop of the link. No call waits for the new line."""
        monkey = sys.modules.get("gevent.monkey")
        if monkey is not None and monkey.is_anything_patched():  # has_greenlets() would miss patched sockets
            return  # greenlets share a thread with the link, so there is no hand-over to save
        if beside.is_usable and beside.node_id:
            with suppress(OSError, RuntimeError):  # if descriptors or threads run out, the link makes all calls
                self._newest[beside.node_id] = line = Line(self._link, beside, self._resume)
                threading.Thread(target=self._connect, args=[line], name="paxos-dial", daemon=True).start()

    def _connect(self, line: Line) -> None:
        try:
            line.connect().send(None)
        except StopIteration:
            self._shared_until = 0.0
            self._release(line)
        except (OSError, PaxosError) as error:
            line.socket.close()
            self._dial_at[line.beside.node_id] = monotonic() + 30 * _DIAL_SECONDS
            logger.debug("a client has no second connection to %s: %s", line.address, error)

    def sockets(self) -> list[object]:
        """Returns the open sockets of all lines."""
        return [line.socket for line in self._newest.values() if line.socket.fileno() >= 0]

    def close(self) -> None:
        """Closes the idle lines. Call this after the link has ended. A thread that is using a line closes it."""
        with suppress(KeyError):
            while True:
                self._idle.popitem()[1].end()
