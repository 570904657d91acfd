"""A fast path for a synchronous client: the calling thread sends its request itself, and blocks on the socket for the answer.

Usually the thread hands its call to the event loop of the link (:mod:`paxos.remote.client.link`), which runs on another thread.
That costs two thread switches for each call. So a client that makes many calls, one at a time, opens a second, *direct*
connection to the node that its link uses. :mod:`paxos.api.client` offers each suitable call to :class:`Direct` first.

    none --WARM_UP_CALLS calls--> connecting --> idle <--claim, release--> in use by one thread
      ^                               |           |                              |
      +------- a network error, a timeout, or the link has changed its connection

**Why this is safe** (rule 39). The direct connection leads to the same node of the same cluster as the link's connection. It
makes only the first attempt of a call, and handles only success. Every other outcome goes to the link, which continues as if it
had made that attempt itself. So the rules for retries and failover exist only there. If the node falls silent under a query, the
link gets the call, too, and the first answer counts.
"""

import select
import socket
import ssl
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final, cast

import hiredis
from msgspec.structs import replace

from paxos.errors import OutcomeUnknown, PaxosError, error_repr
from paxos.group.tasks.completion import NOBODY, Completion
from paxos.logger import logger
from paxos.remote.client._lone_calls import LoneRead
from paxos.remote.client.link import (
    GRACE_SECONDS,
    KEEPALIVE,
    NO_LONGER_LEADS,
    STILL_WAITING,
    Arg,
    Call,
    ClientLink,
    DirectAttempt,
    Lead,
    TargetGroup,
    Wire,
    class_argument,
)
from paxos.remote.client.silence import ALIVE, CUT_OFF, Silence
from paxos.remote.client.writes import LoneWrite
from paxos.remote.rpc.addresses import parse_endpoint
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.replies import VERSION, decode_error, next_reply
from paxos.syscalls import keep_alive

#: A client opens its direct connection after this many calls. Most short programs thus need no second connection.
WARM_UP_CALLS: Final = 16
#: After two calls have overlapped, all calls use the link for this many seconds, because there they can share a request.
SHARED_SECONDS: Final = 0.05
_DIAL_SECONDS: Final = 2.0  # the timeout of each step of connecting, and the pause between attempts, in seconds
_POLL_MS: Final = 50  # while a call waits: ms between checks for a closed link or a timeout

_Form = Callable[[Any], object] | None
_HandOver = Callable[[Call, "_DirectConnection", float, object], None]


class _DirectConnection:
    """A second connection to the node of ``wire``. Only the thread that has taken it may use it."""

    def __init__(self, link: ClientLink, wire: Wire) -> None:
        self._link, self.wire, self.moves = link, wire, link.cluster_identity.moves
        self._parser: Any = hiredis.Reader(replyError=decode_error)
        self._buffer = bytearray(1 << 16)  # larger than a TLS record, so no bytes stay buffered unseen by `poll`
        self._number = 0  # the number of the newest call
        self._last_request: object = None  # the fields of the last request
        self._last_packed = b""  # its bytes
        self._silence = Silence()
        self.poller = select.poll()
        self.socket = socket.socket(wire.transport.get_extra_info("socket").family)
        #: The size limit for a value. Within this limit, a request fits the empty buffer of the socket, so sending never waits.
        self.most_bytes = self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) // 2

    def __del__(self) -> None:
        if hasattr(self, "socket"):  # Ctrl-C may drop a connection at any step
            self.socket.close()

    def connect(self) -> None:
        """Raises OSError or PaxosError unless the node of ``wire`` lets this connection in."""
        endpoint, credentials = parse_endpoint(self.wire.address), self._link.credentials
        self.socket.settimeout(_DIAL_SECONDS)
        self.socket.connect(endpoint)
        if not isinstance(endpoint, str):
            keep_alive(self.socket, *KEEPALIVE)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if (context := credentials.context()) is not None:
                self.socket = context.wrap_socket(
                    self.socket, server_hostname=endpoint[0], do_handshake_on_connect=False
                )
                self.socket.do_handshake()  # a separate step, so that a fork meanwhile finds `self.socket`
        self.socket.setblocking(False)
        self.poller.register(self.socket, select.POLLIN)
        if not isinstance(endpoint, str) and (args := credentials.args()):
            self._greet("PING")  # PING first, so that a TLS port never gets the password in cleartext
            self._greet("AUTH", *args)
        node = Identity.of(self._greet("HELLO", VERSION))
        # One address may lead to several nodes. A stale read at another one could miss what the link has seen.
        if node.cluster_token != self.wire.cluster or node.node_id != self.wire.node_id or node.crowded:
            raise PaxosError(f"this is another node, or it has many connections: {node}")

    def _greet(self, name: str, *args: Arg) -> object:
        outcome = self.exchange(Call(NOBODY, TargetGroup(), name, _DIAL_SECONDS, args, False))
        if isinstance(outcome, Exception):
            raise PaxosError(f"{name} has failed: {outcome!r}")
        return outcome

    def exchange(self, call: Call, hand_over: _HandOver | None = None) -> Any:
        """Makes a call, and returns its outcome as in :class:`DirectAttempt`. Calls ``hand_over`` if it should leave the node."""
        # SQL repeats one read constantly, so reuse its bytes. Reusing its number is safe: a lost reply ends the connection.
        lead = call.lead  # the link resets it if it gets a copy of the call
        request = call.arguments, call.name, call.group.wire_name, call.timeout, lead, call.after
        if call.changes or request != self._last_request:
            self._number += 1
            self._last_packed = call.packed(self._number, call.timeout)
            self._last_request = request
        parser, link = self._parser, self._link
        number, data = self._number, self._last_packed
        extension = call.extension
        begun = received_at = monotonic()
        try:
            if self.socket.send(data) < len(data):
                return ConnectionError("the socket has not taken the request")
            while True:
                if self.poller.poll(_POLL_MS):
                    try:
                        if not (size := self.socket.recv_into(self._buffer)):
                            return ConnectionError("the node has closed it")
                        parser.feed(self._buffer, 0, size)
                    except BlockingIOError, ssl.SSLWantReadError:
                        pass  # only part of a TLS record has arrived
                    while (reply := next_reply(parser)) is not False:
                        if type(reply) is list and len(reply) > 1 and reply[0] == number:
                            if lead is not None and len(reply) == 4 and type(reply[2]) is type(reply[3]) is int:
                                lead.note(self.wire.node_id, (self.moves, reply[2], reply[3]))
                            return reply[1]
                        if reply == CUT_OFF and hand_over:
                            hand_over(call, self, begun, STILL_WAITING)
                            hand_over = None
                        elif type(reply) is not int and reply not in (ALIVE, CUT_OFF):
                            return ConnectionError(f"the node has sent {error_repr(reply):.200}")
                        if reply == number:  # the write has stalled; see `Wire` for the kinds of replies
                            extension = 0.0
                    received_at = monotonic()
                elif hand_over and (
                    self._silence.lasts(received_at, monotonic(), self.wire.round_trip, self.socket.send)
                    or call.is_slow_at_leader(monotonic() - begun)
                ):
                    hand_over(call, self, begun, STILL_WAITING)
                    hand_over = None
                if call.has_copy and call.completion.done():
                    return ConnectionError("another node has answered")
                if lead is not None and lead.has_left(self.wire, monotonic() - begun):
                    return ConnectionError(NO_LONGER_LEADS)
                if link.closed or link.cluster_identity.moves != self.moves:
                    return ConnectionError("the client was closed, or has gone on in another cluster")
                # As in `Wire.is_late`, each byte from the node restarts the timeout, up to the end of the extension.
                timeout_began_at = min(received_at, begun + extension)
                if monotonic() >= timeout_began_at + call.timeout + GRACE_SECONDS + self.wire.round_trip:
                    was_receiving = received_at > begun and monotonic() < received_at + GRACE_SECONDS
                    return TimeoutError(was_receiving)
        except OSError as error:
            if error.errno is None:
                raise  # from a signal handler, such as the TimeoutError of an alarm
            return ConnectionError(str(error))


class Direct:
    """A link's direct connection, for any thread but that of the link. ``resume`` is :meth:`LinkThread.resume`.

    ``begin``, ``read`` and ``execute`` return False if they have sent nothing. The caller then gives the call to the link.
    """

    def __init__(self, link: ClientLink, resume: Callable[..., None]) -> None:
        self._link, self._resume = link, resume
        # A thread claims the connection with `pop`, not a lock: Ctrl-C could leave a lock held. A lost connection is replaced.
        self._idle: list[_DirectConnection] = []
        # A weak reference to the newest connection, whether it is connecting, idle or in use.
        self._newest_connection: Callable[[], _DirectConnection | None] = lambda: None
        self._missed_calls = 0  # how many calls have found no idle connection since the last dial
        self._shared_until = 0.0  # until then, all calls use the link; see SHARED_SECONDS
        self._dial_at = 0.0  # the earliest time for the next dial
        # The connection of the link that this one doubles, if that is not `link.wire`.
        self._routed_wire: Wire | None = None
        self._others: dict[int, Direct] = {}  # by node: for the calls that the link sends to other nodes

    def _of(self, group: TargetGroup, lead: Lead | None) -> Direct | None:
        """Returns the direct connection to the leader, or else to the node of a group. None: the link must find it first."""
        if lead is not None:
            wire = lead.wire
        elif (routes := self._link.routes) is None or not group.wire_name:
            return self
        else:
            wire = routes.wire_of(group, requests=1)
        if wire is None:
            return None
        if wire is self._link.wire:
            return self
        if (other := self._others.get(wire.node_id)) is None:
            other = self._others.setdefault(wire.node_id, Direct(self._link, self._resume))
        other._routed_wire = wire
        return other

    def _claim_connection(self, group: TargetGroup, size: int) -> _DirectConnection | None:
        """Takes the connection for the calling thread, if a call of this size can use it now."""
        if monotonic() < self._shared_until:
            return None
        # Only the link binds a new handle to the id of its group (rule 41).
        if group.wire_name and "\0" not in group.wire_name:
            return None
        try:
            conn = self._idle.pop()
        except IndexError:
            self._count_missed_call()
            return None
        if conn.wire is not (self._routed_wire or self._link.wire) or not conn.wire.open:
            conn.socket.close()
        elif size > conn.most_bytes or group.moves != conn.moves:
            self._release_connection(conn)
        else:
            return conn
        return None

    def _release_connection(self, conn: _DirectConnection) -> None:
        self._idle.append(conn)
        if self._link.closed:
            self.close()

    def _count_missed_call(self) -> None:
        """Handles a call that has found no idle connection. Either the connection is busy, or it may be time to open one."""
        self._missed_calls += 1
        if self._open_socket() is not None:
            self._shared_until = monotonic() + SHARED_SECONDS
        elif self._missed_calls >= WARM_UP_CALLS and monotonic() >= self._dial_at:
            self._missed_calls = 0
            self._dial_at = monotonic() + _DIAL_SECONDS
            with suppress(RuntimeError):  # the loop is closed
                self._link.loop.call_soon_threadsafe(self._dial)

    def _dial(self) -> None:
        """Runs in the loop of the link. No call waits for the new connection."""
        wire = self._routed_wire or self._link.wire
        monkey = sys.modules.get("gevent.monkey")
        if monkey is not None and monkey.is_anything_patched():  # has_greenlets() would miss patched sockets
            return  # greenlets share a thread with the link, so there is no hand-over to save
        if wire is not None and wire.open and wire.node_id and self._open_socket() is None:
            with suppress(OSError, RuntimeError):  # if descriptors or threads run out, the link makes all calls
                conn = _DirectConnection(self._link, wire)
                self._newest_connection = weakref.ref(conn)
                threading.Thread(target=self._connect, args=[conn], name="paxos-dial", daemon=True).start()

    def _connect(self, conn: _DirectConnection) -> None:
        try:
            conn.connect()
        except (OSError, PaxosError) as error:
            conn.socket.close()
            self._dial_at = monotonic() + 30 * _DIAL_SECONDS
            logger.debug("a client has no second connection to %s: %s", conn.wire.address, error)
        else:
            self._shared_until = 0.0
            self._release_connection(conn)

    def _exchange(self, conn: _DirectConnection, call: Call, hand_over: _HandOver | None = None) -> Any:
        """Makes a call on a claimed connection, and returns its outcome. Then the connection is released, or closed."""
        try:
            outcome = conn.exchange(call, hand_over)
        except BaseException:
            conn.socket.close()  # a part of the reply may be lost
            raise
        if isinstance(outcome, OSError):
            conn.socket.close()
        else:
            self._release_connection(conn)
        return outcome

    def begin(self, call: Call) -> bool:
        """Makes the call READ with one query."""
        query: Any = call.arguments[-1]
        self._link.choose_node(call)
        if type(call.timeout) not in (int, float) or (direct := self._of(call.group, call.lead)) is None:
            return False
        if (conn := direct._claim_connection(call.group, len(query))) is None:
            return False
        begun = monotonic()
        outcome = direct._exchange(conn, call, self._hand_over)
        if call.forms and (refusal := call.refusal_in(outcome)) is not None:
            outcome = refusal
        if isinstance(outcome, Exception):
            self._hand_over(call, conn, begun, outcome)
        else:
            call.completion.set_result(outcome)
        return True

    def _hand_over(self, call: Call, conn: _DirectConnection, begun: float, outcome: object) -> None:
        self._resume(call, self._link.resume, call, DirectAttempt(conn.wire, conn.moves, monotonic() - begun, outcome))

    def read(
        self, done: Completion, group: TargetGroup, query: bytes, form: Callable[[Any], object], owner: type,
        consistency: str, staleness: Arg, timeout: float, machine: Arg,
    ) -> bool:  # fmt: skip
        """The same as :func:`writes.read`."""
        if monotonic() < self._shared_until:
            return False
        return self.begin(
            LoneRead(self._link, done, group, query, form, owner, consistency, staleness, timeout, machine).call()
        )

    def execute(
        self, done: Completion, group: TargetGroup, value: bytes, key: bytes | None, form: _Form, owner: type | None,
        timeout: float, machine: Arg,
    ) -> bool:  # fmt: skip
        """The same as :func:`writes.execute`."""
        lead = self._link.lead_of(group, class_argument(owner)) if key is None else None
        if (direct := self._of(group, lead)) is None or (conn := direct._claim_connection(group, len(value))) is None:
            return False
        if conn.poller.poll(0):  # probably closed by the node. Sending now would make the outcome unknown for no reason
            conn.socket.close()
            return False
        link, begun = self._link, monotonic()
        write = LoneWrite(link, done, group, value, key, form, owner, timeout, machine, conn.moves)
        if (call := write.call(write)) is None:
            direct._release_connection(conn)
            return False
        if lead is not None:
            call = replace(call, lead=lead)
        try:
            outcome = direct._exchange(conn, call)
        except BaseException:  # after Ctrl-C the link finds out the outcome, because later writes wait for it (rule 97)
            cast("Any", done).cancel()
            self._hand_over(call, conn, begun, OutcomeUnknown("the caller was interrupted"))
            raise
        if not write.ends_with(outcome):
            self._hand_over(call, conn, begun, outcome)
        return True

    def sockets(self) -> list[object]:
        """Returns the open sockets of all direct connections."""
        sockets = [direct._open_socket() for direct in (self, *self._others.values())]
        return [each for each in sockets if each is not None]

    def _open_socket(self) -> socket.socket | None:
        conn = self._newest_connection()
        return conn.socket if conn is not None and conn.socket.fileno() >= 0 else None

    def close(self) -> None:
        """Closes the idle connection. Call this after the link has ended. A thread that is using the connection closes it."""
        for other in list(self._others.values()):
            other.close()
        with suppress(IndexError):
            while True:
                self._idle.pop().socket.close()
