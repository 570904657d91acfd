"""Connects a client to one of several nodes. When that node is gone, the client continues at another node.

A call is retried only if it was certainly not executed, or if it changes nothing. It is never retried in another
cluster (rule 47). All objects belong to one event loop. :mod:`paxos.remote.client.routes` finds groups on other nodes.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import socket
import ssl
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, Protocol

import hiredis
import msgspec

from paxos.errors import (
    AccessDenied,
    Applied,
    ConfigError,
    DiskFull,
    NodeClosed,
    NotAvailable,
    NotHere,
    OutcomeUnknown,
    Overloaded,
    PaxosError,
    UnknownGroup,
    VersionRefused,
)
from paxos.group.calls._caller import Numbers
from paxos.group.calls.deadlines import Deadlines, not_run_in_time
from paxos.group.tasks.completion import Completion, complete, complete_raised, complete_with
from paxos.group.tasks.runner import Future
from paxos.logger import logger
from paxos.machine.calls import WITHHELD_MARK
from paxos.remote.client._collector import RequestCollector
from paxos.remote.rpc._packing import packed, time_limits
from paxos.remote.rpc.addresses import parse_endpoint
from paxos.remote.rpc.cluster_identity import ClusterIdentity, Identity, node_tag
from paxos.remote.rpc.replies import VERSION, Limits, Raised, decode_error
from paxos.remote.rpc.rpcs import RPCS, Place
from paxos.remote.rpc.tls_contexts import NEEDS_TLS, reason_of
from paxos.remote.rpc.user_credentials import UserCredentials
from paxos.syscalls import keep_alive

#: A call waits this many seconds beyond its timeout for the node's answer, because the node knows the outcome best.
GRACE_SECONDS: Final = 0.5
_RECEIVE_BYTES: Final = 1 << 16  # the size of the receive buffer, in bytes
_CHECK_EVERY_SECONDS: Final = 0.05  # seconds between two checks for timed-out calls
_DIAL_SECONDS: Final = 1.0  # the timeout of each step of connecting to a node, in seconds
_PAUSE_SECONDS: Final = 0.02, 0.5  # shortest and longest time between two attempts to reach any node
#: TCP keepalive settings. A call may have no timeout, so TCP must detect a dead machine. This takes 10 + 3 * 5 seconds.
KEEPALIVE: Final = 10, 5, 3
#: Large writes wait at the client while a connection has so many bytes of them in flight. At twice as many, the node would stop
#: reading, and the renewal of a lease could not pass (rule 91). The groups that have such writes in flight get equal parts.
WRITE_WINDOW_BYTES: Final = 32 << 20
_LARGE_WRITE_BYTES: Final = 4096
_MOST_NAMES: Final = 10_000  # the maximum number of group names that a link caches
_THIN: Final = "has not answered in time, but data was still on its way. A slow network needs a longer timeout="
_SILENT: Final = "no answer"
_NO_TLS: Final = "this port needs TLS: give connect() tls_ca="

#: An argument of a call.
Arg = str | bytes | int | float


class ReportedLimits(msgspec.Struct, frozen=True, gc=False):
    """The limits that a node has reported. ``at`` and ``moves`` are the client's loop time and move count at the request."""

    limits: Limits
    at: float
    moves: int


class Sent(NamedTuple):
    """A call that has taken ``seconds`` on the direct connection of ``wire``; see :mod:`paxos.remote.client.direct`."""

    wire: Wire
    moves: int
    seconds: float
    outcome: object
    """The answer of the node, or ConnectionError, or a TimeoutError that says whether data was still in flight."""


@dataclass(slots=True, eq=False)
class TargetGroup:
    """The group that a handle addresses. After the first result, calls include its id, so they never reach a re-created one."""

    wire_name: str = ""
    """The name, and perhaps a zero byte and the id. The first group has no name."""
    moves: int = 0
    """How often the client had changed clusters at the last call. In a restored cluster, the id may name another group."""
    reported: ReportedLimits | None = None
    """The most recently reported limits of the group; see :mod:`paxos.remote.client.write_attempts`."""

    @property
    def name(self) -> str:
        return self.wire_name.partition("\0")[0]

    @property
    def bound(self) -> bool:
        """Whether the calls name the id of the group."""
        return "\0" in self.wire_name

    def pass_on(self, handles: Sequence[TargetGroup]) -> None:
        """Binds the unbound ``handles`` to this group, which has answered their calls."""
        for handle in handles if self.bound else ():
            if "\0" not in handle.wire_name:
                handle.wire_name, handle.moves, handle.reported = self.wire_name, self.moves, self.reported

    def fits(self, handles: Sequence[TargetGroup]) -> bool:
        """Returns whether none of the handles is bound to another group."""
        return all(
            [(each.wire_name, each.moves) == (self.wire_name, self.moves) for each in handles if "\0" in each.wire_name]
        )

    def bind(self, id_: int) -> None:
        """Binds this target to the id of the group that has answered. 0 means that no group has answered."""
        if id_ and "\0" not in self.wire_name:
            self.wire_name += f"\0{id_}"

    def follow(self, moves: int) -> UnknownGroup | None:
        """Updates the count of cluster moves. Returns an error instead if the handle names a group of an earlier cluster."""
        if self.moves != moves:
            name, bound, _ = self.wire_name.partition("\0")
            if bound:
                text = "this handle is out of date: the client has moved, because the cluster was restored or recovered"
                return UnknownGroup(f"{text}. Call group({name!r}) for a new handle")
            self.moves = moves
        return None


class KnownGroups:
    """A cache of the targets of recent writes. New handles share them, and so need not ask for their group's id and limits.

    A remembered group may have been dropped since. That is safe, because each write carries the group's id (rule 41).
    """

    def __init__(self) -> None:
        self._targets: OrderedDict[str, TargetGroup] = OrderedDict()

    def of_name(self, name: str) -> TargetGroup:
        """Returns the target for the writes of new handles. The first reply binds it."""
        target = self._targets.setdefault(name, TargetGroup(name))
        self._targets.move_to_end(name)
        if len(self._targets) > _MOST_NAMES:
            self._targets.popitem(last=False)
        return target

    def of_handle(self, handle: TargetGroup) -> TargetGroup:
        """Returns a target for the group of a bound handle. Prefers a cached target, which may already have the limits."""
        name = handle.wire_name.partition("\0")[0]
        if name not in self._targets or not self._targets[name].fits([handle]):
            self._targets[name] = handle
        target = self.of_name(name)
        handle.reported = target.reported  # the handle needs the limits for calls on the direct connection
        return target

    def forget(self, name: str, target: TargetGroup) -> None:
        """Removes a target from the cache. Call this after an UnknownGroup error for that target."""
        if self._targets.get(name) is target:
            del self._targets[name]


class Call(msgspec.Struct, eq=False):
    """A call to a node. ``changes`` says whether it may change something if it is executed."""

    completion: Completion
    group: TargetGroup
    name: str
    timeout: float
    arguments: tuple[Arg, ...]
    changes: bool
    moves: int | None = None  # the client's count of cluster moves when the first attempt was sent
    # Seconds by which a write attempt may exceed its timeout, as long as the node keeps sending bytes.
    more: float = 0.0
    mixed: bool = False  # whether the node must refuse the write at once if it has no leader or no capacity
    until: float = 0.0
    tried: int = 0  # number of connections on which the call has failed
    hold: float = 0.0  # seconds for which a node may keep the call after its time limit
    watches: bool = False  # whether the call waits for a change; such a call does not keep a dropped client alive
    refused: bool = False  # whether the last node has answered that it cannot serve the call
    stays: bool = False  # whether the call concerns one node, and so goes only to the given address
    follows: Call | None = None  # an earlier call; this call must use the same connection
    wire: Wire | None = None  # with `watches`: the connection on which the call was last sent
    forms: Sequence[Callable[[Any], object] | None] = ()  # of a read: they decode the answers
    window_bytes: int = 0  # what it takes of WRITE_WINDOW_BYTES while it is in flight

    def __repr__(self) -> str:
        return f"<the call {self.name}>"  # without the arguments, because they may contain a password

    def packed(self, number: int, timeout: float) -> bytes:
        """Returns the request. Raises TypeError."""
        limit: Arg = timeout
        if self.mixed:
            limit = b"0 %.3f" % (timeout + self.more)
        elif self.more:
            limit = time_limits(timeout, self.more)
        return packed(("CALL", number, self.group.wire_name, self.name, limit, *self.arguments))

    def refusal_in(self, answers: list[Any]) -> VersionRefused | None:
        """Returns an error if an answer lacks a stored value that the caller's class has (rule 85)."""
        has_cursor = answers and type(answers[0]) is list
        for form, answer in zip(self.forms, answers[0] if has_cursor else answers, strict=False):
            if form is not None and type(answer) is bytes and WITHHELD_MARK in answer:
                try:
                    form(answer)
                except VersionRefused as error:
                    return error
                except Exception:  # the query has raised it, and its caller gets it later
                    continue
        return None

    def may_go_on(self, error: PaxosError) -> bool:
        """Whether the call was not executed, and another node may do better."""
        if isinstance(error, VersionRefused):
            return self.name == "READ"  # each node answers with its own class, but only the leader runs commands
        return isinstance(error, DiskFull | NodeClosed | NotAvailable) and not self.mixed

    def refuse(self, error: PaxosError) -> None:
        """Ends a call that no node can serve."""
        self.refused = True
        self.end(error)

    def end(self, outcome: object) -> None:
        if not isinstance(outcome, Exception):
            complete(self.completion, outcome)
        elif isinstance(outcome, Raised):
            complete_raised(self.completion, outcome.unpacked())
        elif isinstance(outcome, Applied) and not self.changes:  # the answer to a read cannot be sent
            complete_with(self.completion, TypeError(str(outcome)))
        elif type(outcome) is PaxosError:  # an unexpected error at the node; it may have occurred at any step
            error = (OutcomeUnknown if self.changes else NotAvailable)(str(outcome))
            error.__cause__ = outcome
            complete_with(self.completion, error)
        else:
            complete_with(self.completion, outcome)


@dataclass(slots=True)
class DialFailures:
    """The failures of a link's last attempts to connect, by address."""

    reasons: dict[str, str] = field(default_factory=dict)  # why there is no connection
    foreign: dict[str, str] = field(default_factory=dict)  # the last foreign cluster that was logged
    denied: set[str] = field(default_factory=set)  # these nodes have refused the credentials


class Router(Protocol):
    """The methods of :class:`paxos.remote.client.routes.Routes`."""

    def wire_of(self, group: TargetGroup, requests: int = 0) -> Wire | None: ...
    def send(self, call: Call, timeout: float) -> None: ...
    def avoid(self, group: TargetGroup, wire: Wire) -> int: ...
    def learned(self) -> list[tuple[str, int]]: ...
    def waiting(self) -> list[Call]: ...
    def end_late(self, now: float) -> None: ...
    def end(self) -> list[asyncio.Task[None]]: ...


class ClientLink:
    """Sends calls to one of the nodes at ``addresses``. Raises ConfigError if an address is not valid.

    The link uses only nodes that ``cluster_identity`` allows, and keeps ``cluster_identity`` up to date.

    ``step_timeout`` is for the command line, where a person waits. The link then tries each address only once, but gives a node
    that many seconds for each step of connecting. It also waits that much longer for a late answer.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        cluster_identity: ClusterIdentity,
        credentials: UserCredentials,
        step_timeout: float = 0.0,
    ) -> None:
        self.credentials, self._step_timeout = credentials, step_timeout
        self.cluster_identity = cluster_identity
        if isinstance(addresses, str) or not isinstance(addresses, Sequence):
            addresses = [addresses]
        self.addresses = list(addresses)
        for address in self.addresses:
            parse_endpoint(address)
        if not self.addresses:
            raise ConfigError("there is no address: name at least one node")
        self.loop = asyncio.get_running_loop()
        #: The numbers of the batches of ``execute``; see :mod:`paxos.remote.client.writes`.
        self.numbers = Numbers()
        self.known = KnownGroups()
        self.deadlines = Deadlines(self.loop.time, self.loop.call_later)
        self.collector = RequestCollector(self, self.loop)
        self.post = self.collector.post
        #: The channels of :mod:`paxos.remote.client.events` by their groups, and the numbers for new ones.
        self.channels: dict[tuple[str, int], Any] = {}
        self.channel_ids = itertools.count()
        self._next = 0  # the address to try next
        self._aparts: list[ClientLink] = []
        self._later: dict[Callable[[], object], asyncio.TimerHandle] = {}
        self._pausing = 0  # the number of calls in `pause`
        self.wire: Wire | None = None  # the connection for new calls
        self._wires: dict[Wire, None] = {}  # ordered, so that simulations are reproducible
        self._waiting: dict[Call, None] = {}  # calls that were not sent, in order
        self.failures = DialFailures()
        self._dialling: asyncio.Task[None] | None = None
        self._checking = False  # whether `_end_late_calls` will be called
        self.closed = False
        #: None until a node has said that a group is elsewhere.
        self.routes: Router | None = None
        self._new_routes: Callable[[ClientLink, bool], Router] | None = None

    def follow_groups(self, new_routes: Callable[[ClientLink, bool], Router] | None) -> ClientLink:
        """Lets this link follow groups to other nodes, unless ``new_routes`` is None. Returns the link."""
        self._new_routes = new_routes
        return self

    # -- calls

    def begin(self, call: Call) -> None:
        """Sends a call. Its completion receives the result or an error. Raises RuntimeError outside the loop."""
        self.collector.check_loop()
        if self.closed:
            call.end(NodeClosed("this client was closed"))
            return
        try:
            call.until = self.loop.time() + call.timeout
        except TypeError:
            call.end(TypeError(f"timeout={call.timeout!r} must be a number of seconds"))
            return
        if not self._checking:
            self._check_soon()
        if call.stays:
            self._return_to_given()
        if call.follows is not None:
            self._send_after(call, call.follows.wire)
        elif self.routes and (routes := self._routes_for(call)) and call.name != "STATUS":
            routes.send(call, call.timeout)  # a status describes a node, so the given node is asked first
        elif self.wire is not None:
            self.wire.send(call, call.timeout)
        else:
            self._wait(call)

    def _return_to_given(self) -> None:
        if self.wire is not None and self.wire.address not in self.addresses:
            self._leave(self.wire)
        self._next = 0

    def _targets(self) -> list[tuple[str, int]]:
        """Returns the arguments of ``reach`` for calls without a route. The given nodes come first, but they may have retired."""
        learned = self.routes.learned() if self.routes and not self._step_timeout else []
        return [(address, 0) for address in self.addresses] + learned

    def _attempts_after(self, call: Call, wire: Wire) -> int:
        """Notes that a node has failed a call. Returns at how many nodes the call may try."""
        if routes := self._routes_for(call):
            return routes.avoid(call.group, wire)
        return 1 if call.stays else len(self._targets())

    def _routes_for(self, call: Call) -> Router | None:
        return self.routes if call.group.wire_name and not call.stays else None

    async def locate(self, wire: Wire, name: str) -> Place:
        """Asks the node of ``wire``, and no other one, where a group is. A group that the user may not see has no nodes."""
        rpc, reply, until = RPCS["LOCATE"], self.loop.create_future(), self.loop.time() + _DIAL_SECONDS
        args = (rpc.encode({"name": name}),)
        call = Call(reply, TargetGroup(), "LOCATE", _DIAL_SECONDS, args, False, until=until, tried=sys.maxsize)
        wire.send(call, _DIAL_SECONDS)
        if not self._checking:
            self._check_soon()
        try:
            place: Place = rpc.decode(await reply)
        except AccessDenied:
            return Place()
        return place

    def _check_soon(self) -> None:
        self._checking = True
        self.loop.call_later(_CHECK_EVERY_SECONDS, self._end_late_calls)

    def resume(self, call: Call, sent: Sent) -> None:
        """Takes over a call that was sent on the direct connection, as if this link had sent it."""
        call.until, call.moves = self.loop.time() + call.timeout - sent.seconds, sent.moves
        if not self._checking:
            self._check_soon()
        if isinstance(sent.outcome, TimeoutError):
            self._end_late(sent.wire, call, *sent.outcome.args)
        elif isinstance(sent.outcome, ConnectionError):
            self._broken(sent.wire, [call], str(sent.outcome))
        else:
            self.answered(sent.wire, call, sent.outcome)

    def _send_after(self, call: Call, wire: Wire | None) -> None:
        if wire is not None and wire.open:
            wire.send(call, call.timeout)
        else:
            call.end(NotAvailable("the connection to the node has ended"))

    def later(self, seconds: float, then: Callable[[], object]) -> None:
        """Calls ``then`` after some time, or when the link ends."""

        def run() -> None:
            self._later.pop(run).cancel()
            then()

        self._later[run] = self.loop.call_later(seconds, run)

    async def pause(self, seconds: float) -> None:
        """Waits between two attempts of a call, but not beyond the end of the link. The link is not idle meanwhile."""
        if self.closed:
            return
        over: Future[None] = Future()
        self.later(seconds, lambda: complete(over, None))
        self._pausing += 1
        try:
            await over
        finally:
            self._pausing -= 1

    def apart(self) -> ClientLink:
        """Returns another link, which begins at the present node and ends with this link. Raises NodeClosed."""
        if self.closed:
            raise NodeClosed("this client was closed")
        # Copy the cluster identity: if the new link moves to a restored cluster, this link must still make its own move.
        link = ClientLink(
            self.addresses[self._next :] + self.addresses[: self._next],
            replace(self.cluster_identity),
            self.credentials,
            self._step_timeout,
        )
        self._aparts = [*(each for each in self._aparts if not each.closed), link]
        return link

    @property
    def connected(self) -> bool:
        """Whether a new call is sent at once."""
        return self.wire is not None and self.wire.open

    def reaches(self, group: TargetGroup) -> bool:
        """Whether a new call of a group is sent at once. May be called on any thread."""
        wire = self.routes.wire_of(group) if self.routes and group.wire_name else self.wire
        return wire is not None and wire.open

    def wires(self) -> dict[int, Wire]:
        """Returns the connections that take new calls, by node."""
        return {wire.node_id: wire for wire in reversed(self._wires) if wire.open and wire.node_id and not wire.left}

    def _wait(self, call: Call) -> None:
        """Sends a call as soon as there is a connection."""
        if routes := self._routes_for(call):
            routes.send(call, max(call.until - self.loop.time(), 0))
            return
        if self.wire is not None and self.wire.open:  # the call has failed on an earlier connection
            self.wire.send(call, max(call.until - self.loop.time(), 0))
            return
        self._waiting[call] = None
        if self._dialling is None:
            self._dialling = self.loop.create_task(self._dial())

    def _end_late_calls(self) -> None:
        """Ends calls after their time limit. A call that was sent gets a little more time, for the answer of the node."""
        now = self.loop.time()
        for call in [call for call in self._waiting if now >= call.until]:
            del self._waiting[call]
            call.end(NotAvailable(f"no node could be reached in time ({self.all_reasons()})"))
        now -= self._step_timeout
        if self.routes:
            self.routes.end_late(now)
        for wire in list(self._wires):
            late = [number for number, call in wire.calls.items() if now > call.until and wire.is_late(call, now)]
            for number in late:
                self._end_late(wire, wire.pop(number), now < wire.moved_at + GRACE_SECONDS)
            if wire.queued:
                wire.end_late_queued(now)
                if any(wire.is_late(call, now) for call in wire.unsent()):
                    self._leave(wire)  # the node is silent, and these calls have time for another one
        self._checking = bool(self._unsent() or any(wire.calls for wire in self._wires))
        if self._checking:
            self.loop.call_later(_CHECK_EVERY_SECONDS, self._end_late_calls)

    def _unsent(self) -> list[Call]:
        queued = [call for wire in self._wires for call in wire.unsent()]
        return [*self._waiting, *queued, *(self.routes.waiting() if self.routes else ())]

    def _end_late(self, wire: Wire, call: Call, thin: bool) -> None:
        error_type = OutcomeUnknown if call.changes else NotAvailable
        self._leave(wire)  # the machine may be dead. Leave first, because the completion may retry at once
        if self.routes and wire.received_at < (since := self.loop.time() - max(call.timeout, _DIAL_SECONDS)):
            # A whole zone may be gone. Connect anew to each silent node, or each of them would cost a call its timeout.
            for other in self.wires().values():
                if other.received_at < since:
                    self._leave(other)
        why = _THIN if thin else f"has not answered within {call.timeout:g} s"
        call.end(error_type(f"the node at {wire.address} {why}"))

    def all_reasons(self) -> str:
        """Says for each address why there is no connection."""
        reasons = [
            f"{address}: {self.failures.reasons.get(address, 'no connection yet')}" for address in self.addresses
        ]
        return "; ".join(reasons)

    # -- events of connections

    def opened(self, wire: Wire) -> None:
        """Called when a connection has opened."""
        self._wires[wire] = None
        if self.closed:
            wire.end()

    def named(self, wire: Wire, node: Identity) -> None:
        """Called when a node reports its cluster. Ends the connection if the client must not use that node."""
        if wire.cluster and not node.cluster_token:
            return  # a stale HELLO result: a newer reply has already named the cluster
        if refusal := self.cluster_identity.refusal(node):
            if self.failures.foreign.get(wire.address) != node.cluster_token:
                self.failures.foreign[wire.address] = node.cluster_token
                logger.warning("a client does not use the node at %s: %s", wire.address, refusal)
            wire.end(refusal)
            return
        self.failures.foreign.pop(wire.address, None)
        wire.cluster, wire.node_id = node.cluster_token, node.node_id
        self.cluster_identity.enter(node, wire.address)
        for other in list(self._wires):
            if other.cluster not in (None, node.cluster_token):
                if other is self.wire:
                    self.wire = None
                other.end(f"the client has gone on in the cluster {node.cluster_token}")

    def answered(self, wire: Wire, call: Call, result: object) -> None:
        """Receives the result of a call, which may be an error."""
        if call.follows is not None and type(result) is bytes:
            wire.result_at = self.loop.time()
        if call.forms and type(result) is list:
            result = call.refusal_in(result) or result
        elif call.forms and type(result) is bytes and WITHHELD_MARK in result:
            result = call.refusal_in([result]) or result
        if type(result) is not list and isinstance(result, PaxosError) and call.may_go_on(result):
            closed = isinstance(result, NodeClosed)
            if (elsewhere := isinstance(result, NotHere)) and self._new_routes and not self.routes:
                self.routes = self._new_routes(self, bool(self._step_timeout))
            routes = self._routes_for(call)
            nodes = self._attempts_after(call, wire)
            if closed or (nodes > 1 and not routes):  # with routes, other groups still need the connection
                self._leave(wire)
            call.tried += not (closed or (elsewhere and routes))  # during a move, all nodes may refuse for a moment
            if call.tried < nodes and self.loop.time() < call.until and not (self.closed or call.follows):
                self._wait(call)
                return
            call.refused = not closed
        call.end(result)

    def lost(self, wire: Wire, why: str) -> None:
        """Called when a connection has ended. Fails or retries the calls that were in flight on it."""
        calls = list(wire.calls.values())
        wire.calls.clear()
        self._wires.pop(wire, None)
        self._broken(wire, calls, why)

    def _broken(self, wire: Wire, calls: list[Call], why: str) -> None:
        self._leave(wire)
        for call in calls:
            call.tried += 1
            nodes = self._attempts_after(call, wire)
            if call.changes or self.closed or call.follows or call.tried > nodes:
                error_type = OutcomeUnknown if call.changes else NotAvailable
                error = error_type(f"the connection to the node at {wire.address} has ended during the call: {why}")
                error.__cause__ = ConnectionError(why)
                call.end(error)
            else:
                self._wait(call)

    def _leave(self, wire: Wire) -> None:
        """Retires a connection. New calls use a new one, to the next node if there are several. Calls in flight still get their
        results."""
        if self.wire is wire:
            self.wire = None
            self._next = (self._next + 1) % len(self._targets())
        wire.leave()

    # -- connecting

    async def reached(self, timeout: float) -> ClientLink:
        """Returns this link after it has reached a node. Otherwise closes it, and raises the error."""
        try:
            hello: asyncio.Future[object] = self.loop.create_future()
            self.begin(Call(hello, TargetGroup(), "HELLO", timeout, (VERSION,), False))
            await hello
        except BaseException:
            await self.close()
            raise
        return self

    async def _dial(self) -> None:
        pause, longest = _PAUSE_SECONDS
        try:
            while self._waiting:
                for _ in (targets := self._targets()):
                    wire = await self.reach(*targets[self._next % len(targets)])
                    if wire is not None:
                        self.wire = wire
                        waiting, self._waiting = self._waiting, {}
                        for call in waiting:
                            if call.name == "HELLO":  # the node has just answered a HELLO
                                call.end(None)
                            elif not call.completion.done():  # the caller may have cancelled it
                                wire.send(call, max(call.until - self.loop.time(), 0))
                        return
                    self._next = (self._next + 1) % len(targets)
                # If every node has refused the credentials, a retry cannot help.
                denied = self.failures.denied.issuperset(self.addresses)
                if denied or self._step_timeout:
                    waiting, self._waiting = self._waiting, {}
                    for call in waiting:
                        error_type = AccessDenied if denied else NotAvailable
                        call.end(error_type(f"no node lets this client in ({self.all_reasons()})"))
                    return
                await asyncio.sleep(pause)
                pause = min(2 * pause, longest)
        finally:
            self._dialling = None

    def _step(self) -> float:
        """Returns the timeout for a step of connecting. Behind a proxy or a tunnel, one step takes two round trips."""
        return self._step_timeout or _DIAL_SECONDS * (2 if _SILENT in self.failures.reasons.values() else 1)

    async def reach(self, address: str, node: int = 0) -> Wire | None:
        """Returns a connection to a node, or None. A learned address comes with the ``node`` that must answer there."""
        endpoint = parse_endpoint(address)
        wire = Wire(self, address)
        self.failures.denied.discard(address)
        try:
            context, begun = None if isinstance(endpoint, str) else self.credentials.context(), self.loop.time()
            async with asyncio.timeout(self._step()):
                if isinstance(endpoint, str):
                    await self.loop.create_unix_connection(lambda: wire, endpoint)
                else:
                    await self.loop.create_connection(lambda: wire, *endpoint)
                    _keep_alive(wire.transport.get_extra_info("socket"))
            wire.round_trip = self.loop.time() - begun
            if context is not None:
                async with asyncio.timeout(self._step() + 2 * wire.round_trip):  # TLS 1.2 needs two round trips
                    await wire.start_tls(context, endpoint[0])
            if node and await self._greet(wire, "PING", "TAG") != node_tag(self.cluster_identity.cluster_token, node):
                raise PaxosError("another node answers there")  # it must not get the password (rule 82)
            if not isinstance(endpoint, str) and (args := self.credentials.args()):
                # PING comes first, so that a forgotten tls_ca= does not send the password unencrypted.
                await self._greet(wire, "PING")
                await self._greet(wire, "AUTH", *args)
            begun = self.loop.time()
            self.named(wire, Identity.of(await self._greet(wire, "HELLO", VERSION)))
            # Measure again, because a nearby proxy may have accepted the connect. But the node may also have been busy, and
            # the round trip extends each timeout on this connection.
            wire.round_trip = min(self.loop.time() - begun, wire.round_trip + GRACE_SECONDS)
        except TimeoutError:
            self.failures.reasons[address] = _SILENT
        except ssl.SSLError as error:
            self.failures.reasons[address] = (
                f"TLS has failed: {reason_of(error)}. Check tls_ca=, and access.tls of the node"
            )
        except OSError as error:
            self.failures.reasons[address] = os.strerror(error.errno) if error.errno else str(error)
        except PaxosError as error:
            self.failures.reasons[address] = wire.why or str(error)
            if isinstance(error, AccessDenied) or wire.why == _NO_TLS:
                self.failures.denied.add(address)
        else:
            if wire.open:
                self.failures.reasons.pop(address, None)
                return wire
            self.failures.reasons[address] = wire.why or "the node has closed the connection"
        finally:
            if wire.cluster is None:
                wire.end()
        return None

    async def _greet(self, wire: Wire, name: str, *args: Arg) -> object:
        """Makes a call on a new connection. Each call has its own time limit, because the node may be far away."""
        reply: asyncio.Future[object] = self.loop.create_future()
        # `until` stays 0, so the call is not retried at another node. An infinite `hold` exempts it from `_end_late_calls`.
        wire.send(Call(reply, TargetGroup(), name, _DIAL_SECONDS, args, True, hold=math.inf), _DIAL_SECONDS)
        async with asyncio.timeout(self._step() + wire.round_trip):
            return await reply

    def sockets(self) -> list[object]:
        """Returns the sockets of all connections."""
        own = [wire.transport.get_extra_info("socket") for wire in self._wires]
        return own + [each for link in self._aparts for each in link.sockets()]

    def when_idle(self, then: Callable[[], object]) -> None:
        """Calls ``then`` as soon as nobody waits for a call."""
        calls = [*self._unsent(), *[call for wire in self._wires for call in wire.calls.values()]]
        is_quiet = self.collector.is_empty and not self._pausing
        if is_quiet and all(call.watches or call.completion.done() for call in calls):
            then()
        else:
            self.loop.call_later(_CHECK_EVERY_SECONDS, self.when_idle, then)

    async def close(self) -> None:
        """Like ``end``, and waits until the sockets are closed. Raises RuntimeError in another loop."""
        self.collector.check_loop()
        self.end()
        if self._dialling is not None:
            await asyncio.wait([self._dialling])
        if self.routes and (tasks := self.routes.end()):
            await asyncio.wait(tasks)
        while self._wires:
            await asyncio.sleep(0)
        for link in self._aparts:
            await link.close()

    def end(self) -> None:
        """Ends all connections. Proposals in flight end with OutcomeUnknown."""
        self.closed = True
        self.collector.send_all()  # the link is closed, so `begin` fails the collected calls
        if self._dialling is not None:
            self._dialling.cancel()
        if self.routes:
            self.routes.end()
        waiting, self._waiting = self._waiting, {}
        for call in waiting:
            call.end(NodeClosed("this client was closed"))
        for wire in list(self._wires):
            wire.end()
        for link in self._aparts:
            link.end()
        for run in list(self._later):
            run()


def _keep_alive(sock: socket.socket | None) -> None:
    if sock is not None:  # a simulated connection has no socket
        keep_alive(sock, *KEEPALIVE)


class Wire(asyncio.BufferedProtocol):
    """A connection to one node."""

    def __init__(self, link: ClientLink, address: str) -> None:
        self.link = link
        self.address = address
        self.calls: dict[int, Call] = {}
        self.queued: dict[str, deque[Call]] = {}  # by group: large writes that wait for capacity in the window
        self._window_bytes: dict[str, int] = {}  # by group: of the large writes in flight; never 0
        self._number = 0  # the number of the newest call
        self.transport: Any = None  # an asyncio.Transport after connection_made()
        self._parser: Any = hiredis.Reader(replyError=decode_error)
        self._buffer = memoryview(bytearray(_RECEIVE_BYTES))  # the TLS transport writes into slices of it
        self._out: list[bytes] = []  # calls that `_flush` will send
        self.left = False  # whether the connection takes no new calls
        self.result_at = -math.inf  # the time of the last result of a call that follows another one
        self.moved_at = -math.inf  # the time of the last sign of life, or of the last part of an incomplete reply
        self.received_at = -math.inf  # the time of the last byte
        self.round_trip = 0.0
        self.open = False
        self.cluster: str | None = None  # the cluster token that the node has named; empty if it has no cluster yet
        self.node_id = 0
        self.why = ""  # why this side has ended the connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.open = True
        self.link.opened(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.open = False
        self.link.lost(self, self.why or (str(exc) if exc is not None else "the node has closed it"))

    async def start_tls(self, context: ssl.SSLContext, host: str) -> None:
        """Performs the TLS handshake. It is a separate step, so that its time limit can depend on the round-trip time."""
        try:
            secure = self.open and await self.link.loop.start_tls(self.transport, self, context, server_hostname=host)
            if not (secure and self.open):
                raise ConnectionError("the node has closed the connection")
            self.transport = secure
        except BaseException:
            self.connection_lost(None)  # the loop does not report the end of a connection during its handshake
            raise

    def is_late(self, call: Call, now: float) -> bool:
        """Returns whether a call has timed out. Progress restarts the library's own timeouts, but never a caller's timeout."""
        if call.watches or call.follows:  # an answer to any follow-up call shows that the node works
            until = max(self.moved_at, self.result_at if call.follows else -math.inf) + call.timeout
        else:
            until = min(self.received_at + call.timeout, call.until + call.more)
        return now >= max(until, call.until) + call.hold + GRACE_SECONDS + self.round_trip

    def send(self, call: Call, timeout: float) -> None:
        if call.stays and self.address not in self.link.addresses:
            call.end(NotAvailable(f"this call concerns the given node, which is away ({self.link.all_reasons()})"))
            return
        moves, group = self.link.cluster_identity.moves, call.group
        if call.moves is None:
            call.moves = moves
        elif call.moves != moves:
            error_type = OutcomeUnknown if call.changes else NotAvailable
            call.end(
                error_type(
                    "during the call, the client has moved to a restored or recovered cluster. It is not repeated there"
                )
            )
            return
        if (outdated := group.follow(moves)) is not None:
            call.end(outdated)
            return
        self._number += 1
        try:
            data = call.packed(self._number, timeout)
        except TypeError as error:
            call.end(TypeError(f"an argument has a wrong type: {error}"))
            return
        if call.changes and len(data) > _LARGE_WRITE_BYTES:
            if not self._has_capacity(name := group.name):
                self.queued.setdefault(name, deque()).append(call)
                return
            call.window_bytes = len(data)
            self._window_bytes[name] = self._window_bytes.get(name, 0) + len(data)
        if not self.calls:
            self.transport.write(data)
        else:  # calls of the same iteration of the event loop share a write
            if not self._out:
                self.link.loop.call_soon(self._flush)
            self._out.append(data)
        self.calls[self._number] = call
        if call.watches:
            call.wire = self

    def pop(self, number: int) -> Call:
        """Returns a call that is no longer in flight."""
        call = self.calls.pop(number)
        if call.window_bytes and (left := self._window_bytes.pop(call.group.name) - call.window_bytes):
            self._window_bytes[call.group.name] = left
        return call

    def _has_capacity(self, group: str) -> bool:
        return self._window_bytes.get(group, 0) * len(self._window_bytes) < WRITE_WINDOW_BYTES

    def unsent(self) -> list[Call]:
        return [call for calls in self.queued.values() for call in calls]

    def _send_queued(self, group: str) -> None:
        """Sends the queued writes of a group for which the window has capacity."""
        while (calls := self.queued.get(group)) and self.open and self._has_capacity(group):
            call, now = calls.popleft(), self.link.loop.time()
            if not calls:
                del self.queued[group]
            if (left := call.until + call.more - now) <= 0:
                call.end(not_run_in_time())
                continue
            timeout = min(call.timeout, left)  # the attempt begins only now
            call.until, call.more = now + timeout, left - timeout if call.more else 0
            self.send(call, timeout)

    def end_late_queued(self, now: float) -> None:
        calls, self.queued = self.unsent(), {}
        late = []
        for call in calls:
            if now < call.until + call.more:
                self.queued.setdefault(call.group.name, deque()).append(call)
            else:
                late.append(call)
        for call in late:  # only now, because a completion may write again
            call.end(not_run_in_time())

    def _flush(self) -> None:
        out, self._out = self._out, []
        if self.open:
            self.transport.write(b"".join(out))

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._parser.feed(self._buffer, 0, nbytes)
        self.received_at = self.link.loop.time()
        while self.open and (reply := self._reply()) is not False:
            if type(reply) is list and 2 <= len(reply) <= 3:
                if reply[0] in self.calls:
                    call = self.pop(reply[0])
                    if len(reply) == 3:
                        call.group.bind(reply[2])
                    self.link.answered(self, call, reply[1])
                elif reply[0] == 0:
                    self.link.named(self, Identity.of(reply[1]))
            elif type(reply) is int:  # see paxos.remote.server.life_signs
                if reply == 0:
                    self.moved_at = self.received_at
                elif reply in self.calls:
                    self.calls[reply].more = 0.0
            elif isinstance(reply, AccessDenied | NotAvailable | Overloaded):  # the node ends the connection
                self.end(str(reply))
            elif isinstance(reply, PaxosError) and str(reply) == NEEDS_TLS:
                self.end(_NO_TLS)
            else:
                self.end(f"this is not a node that was opened with serve=; its answer is {reply!r:.200}")
        if self._parser.has_data():
            self.moved_at = self.received_at
        if self.queued:
            for group in list(self.queued):
                self._send_queued(group)
        if self.left and not self.calls:
            self.end()

    def _reply(self) -> Any:
        """Returns the next reply, or False if its last byte has not arrived."""
        try:
            return self._parser.gets()
        except hiredis.ProtocolError as error:
            return error

    def leave(self) -> None:
        """Ends the connection after the last answer."""
        self.left = True
        if not self.calls:
            self.end()
        queued, self.queued = self.unsent(), {}
        for call in queued:
            error = NotAvailable(f"the client has left the node at {self.address} before it could send the value")
            error.__cause__ = ConnectionError()  # so `execute` tries again
            call.end(NodeClosed("this client was closed") if self.link.closed else error)

    def end(self, why: str = "") -> None:
        self.open = False
        self.why = self.why or why
        if self.transport is not None:
            self.transport.abort()
