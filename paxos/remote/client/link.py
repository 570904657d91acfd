"""A client's connection to a cluster. It sends RPCs to one of several nodes, and fails over to the next when that node is gone.

The other modules of this package build a :class:`Call`, and give it to :meth:`ClientLink.begin`. The link dials a node, and sends
the call on a :class:`Wire`, which is one connection with many calls in flight. Any node can serve a call, because it forwards
writes. If a group is only on other nodes, :mod:`paxos.remote.client.routes` chooses the wire. A busy client sends some calls
straight to the leader, by the same module. All objects belong to one event loop.

    begin --> waits for a wire --> in flight --+-- a result, or another error ------> ends with it
                     ^                         +-- no answer in time ---------------> ends (*)
                     |                         +-- the wire breaks under a write ---> ends (*)
                     +---- at another node ----+-- the wire breaks under a read, or the node cannot serve the call

    (*) A write ends with OutcomeUnknown, and a read with NotAvailable.

**Why a retry is safe.** The link resends a call only if it was certainly not executed, or if it changes nothing. Retries after an
unknown outcome need duplicate detection, and are the job of :mod:`paxos.remote.client.writes`.

**A silent node** (:mod:`paxos.remote.client.silence`) counts as a broken wire, but only for the calls that the link or their
owner repeats. The other calls keep the wire until their timeout.

**The client stays in its cluster** (rule 47). Each node reports its cluster before any result, and the link rejects nodes of
other clusters. The exception is a *move*: the client goes on in a cluster that was restored or recovered from its own. That
cluster may lack acknowledged writes, so a call that was sent before a move is never resent after it. The fields named ``moves``
hold the client's count of moves, and so identify a cluster.

**A handle stays with its group** (rule 41). A *handle* is the user's object for a group, and has a :class:`TargetGroup`. A new
one knows only the name. The first result *binds* it to the group's id, so it never reaches a later group of the same name.

**A link stays in its process.** A forked child has a copy of its sockets and of its caller id. If the child used them, the group
would take its writes for retries of the parent's. So the child neither sends nor receives; see ``leave_if_forked``.
"""

import asyncio
import itertools
import math
import os
import socket
import ssl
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
from paxos.group.tasks.completion import NOBODY, Completion, complete, complete_raised, complete_with
from paxos.group.tasks.runner import Future, run_call
from paxos.logger import logger
from paxos.machine.calls import WITHHELD_MARK
from paxos.remote.client._collector import RequestCollector
from paxos.remote.client.silence import CUT_OFF, PROBE_ANSWER_BYTES, PROBE_ID, SILENT_SECONDS, LateAnswer, Silence
from paxos.remote.rpc._packing import packed, time_limits
from paxos.remote.rpc.addresses import give_up, parse_endpoint
from paxos.remote.rpc.cluster_identity import ClusterIdentity, Identity, no_node, node_tag
from paxos.remote.rpc.replies import VERSION, Limits, Raised, decode_error, next_reply
from paxos.remote.rpc.rpcs import RPCS, Place
from paxos.remote.rpc.tls_contexts import NEEDS_TLS, reason_of
from paxos.remote.rpc.user_credentials import UserCredentials
from paxos.status import id_of
from paxos.syscalls import keep_alive, limit_retransmission
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import type_name

#: A call waits this many seconds beyond its timeout for the node's answer, because the node knows the outcome best.
GRACE_SECONDS: Final = 0.5
_RECEIVE_BYTES: Final = 1 << 16  # the size of the receive buffer, in bytes
_CHECK_EVERY_SECONDS: Final = 0.05  # seconds between two checks for timed-out calls
_DIAL_SECONDS: Final = 1.0  # the timeout of each step of connecting to a node, in seconds
#: The pause after a round of dialling has reached no node. It doubles with each round.
_FIRST_PAUSE_SECONDS: Final = 0.02
_LONGEST_PAUSE_SECONDS: Final = 0.5
#: TCP keepalive settings. A call may have no timeout, so TCP must detect a dead machine. This takes 10 + 3 * 5 seconds.
KEEPALIVE: Final = 10, 5, 3
#: The same limit for a silent node. Its probe is not acknowledged, so keepalive would not begin.
_RETRANSMIT_SECONDS: Final = 25
#: A read that has lost more connections than there are nodes pauses before each further attempt.
_RESEND_PAUSE_SECONDS: Final = 0.25
#: Flow control: large writes wait at the client while a connection has so many bytes of them in flight. At twice as many, the
#: node would stop reading, and small urgent calls such as the renewal of a lease could not pass (rule 91). The groups that have
#: large writes in flight get equal parts of the window.
WRITE_WINDOW_BYTES: Final = 32 << 20
_LARGE_WRITE_BYTES: Final = 4096
_MOST_NAMES: Final = 10_000  # the maximum number of group names that a link caches
_SLOW_NETWORK: Final = "has not answered in time, but data was still on its way. A slow network needs a longer timeout="
_SILENT: Final = "no answer"
NO_LONGER_LEADS: Final = "another node leads now"
_HAND_OVER_SECONDS: Final = 0.1  # a former leader has this long for a call, because after a transfer it still answers
#: After these refusals of a leader, the own node gets the call. It may have other users, budgets or code.
_NODE_REFUSALS: Final = AccessDenied, DiskFull, NodeClosed, NotAvailable, Overloaded, VersionRefused
_NO_TLS: Final = "this port needs TLS: give connect() tls_ca="

_FORKED: Final = (
    "this process is a forked child, but the client belongs to the parent process, so nothing was sent. Call paxos.connect() "
    "after the fork, in a new event loop. Or use paxos.connect_sync(), which connects again by itself"
)

#: An argument of a call.
Arg = str | bytes | int | float
#: The state that a leader's answer has shown: the client's moves, the group's id, and its applied instances. Later is higher.
Position = tuple[int, int, int]


class LeaseClasses(str):
    """The class names of commands that may renew leases. These stay at the own node, where a silent leader delays them least."""


@cached
def class_argument(owner: type | None) -> str:
    """Returns the argument that names the class of a command. ``owner`` is None for bytes."""
    if owner is None:
        return ""
    return LeaseClasses(type_name(owner)) if getattr(owner, "_paxos_urgent", None) else type_name(owner)


class ReportedLimits(msgspec.Struct, frozen=True, gc=False):
    """The limits that a node has reported. ``at`` and ``moves`` are the client's loop time and move count at the request."""

    limits: Limits
    at: float
    moves: int


class DirectAttempt(NamedTuple):
    """A call that has taken ``seconds`` on the direct connection of ``wire``; see :mod:`paxos.remote.client.direct`."""

    wire: Wire
    moves: int
    seconds: float
    outcome: object
    """The answer of the node, or ConnectionError, or TimeoutError. The argument of the last says whether data was arriving.

    ``STILL_WAITING``: the call is a query, and its thread goes on waiting for a node that is silent or cut off.
    """


STILL_WAITING: Final = object()


@dataclass(slots=True, eq=False)
class TargetGroup:
    """The group that a handle addresses. After the first result, calls include its id, so they never reach a re-created one."""

    wire_name: str = ""
    """The name as calls send it. If the target is bound, a zero byte and the id follow. The cluster's first group has no name."""
    moves: int = 0
    """How often the client had changed clusters at the last call. In a restored cluster, the id may name another group."""
    reported: ReportedLimits | None = None
    """The most recently reported limits of the group; see :mod:`paxos.remote.client.writes`."""

    @property
    def name(self) -> str:
        return self.wire_name.partition("\0")[0]

    @property
    def bound(self) -> bool:
        """Whether the calls name the id of the group."""
        return "\0" in self.wire_name

    def pass_on(self, handles: Sequence[TargetGroup]) -> None:
        """Binds the unbound ``handles`` to this group, which has answered their calls."""
        if not self.bound:
            return
        for handle in handles:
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

    def enter_cluster(self, moves: int) -> UnknownGroup | None:
        """Records the cluster of the next call. Returns an error instead if the target is bound in an earlier cluster."""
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


@dataclass(slots=True, eq=False)
class Lead:
    """The leader of one group, as far as a client knows it."""

    name: str
    node: int = 0  # the last leader that the own node has named
    wire: Wire | None = None  # the connection to that leader, while new calls go there
    requests: int = 0  # each request adds one, and each long poll for the leader takes some away
    #: The highest position in an answer: for the link (0), and for the direct connection to each node. So no threads race.
    positions: dict[int, Position] = field(default_factory=dict)

    def turn_to(self, node: int) -> None:
        self.node = node

    def note(self, source: int, position: Position) -> None:
        self.positions[source] = max(self.positions.get(source, position), position)

    def has_left(self, wire: Wire, seconds: float) -> bool:
        """Returns whether a call that has waited for ``seconds`` on ``wire`` should leave it, because another node leads."""
        return self.node != wire.node_id and seconds >= _HAND_OVER_SECONDS + wire.round_trip


class Call(msgspec.Struct, eq=False):
    """One RPC, with its options and its progress. Compiled code passes the fields up to ``is_repeated`` by position."""

    completion: Completion  # receives the result or the error
    group: TargetGroup
    name: str
    timeout: float  # in seconds
    arguments: tuple[Arg, ...]
    changes: bool  # whether the call is a write: it may change something if it is executed
    moves: int | None = None  # the only cluster that may get the call. None: the first send sets it
    # Seconds by which a write attempt may exceed its timeout, as long as the node keeps sending bytes.
    extension: float = 0.0
    # Whether this is a batch of writes with different deadlines. A node without a leader or capacity must refuse it at once.
    mixed: bool = False
    is_repeated: bool = False  # whether silence ends this write, so that its owner repeats it at another node
    until: float = 0.0  # the deadline on the clock of the loop; `begin` sets it
    failed_tries: int = 0  # on how many connections the call has failed
    stays: bool = False  # whether the call concerns one connection, and so never fails over
    has_copy: bool = False  # of a query: whether it also waits at a silent node
    hold_seconds: float = 0.0  # for how long a node may keep the call beyond its deadline
    is_long_poll: bool = False  # whether the call waits for a change; such a call does not keep a dropped client alive
    refused: bool = False  # whether the last node has answered that it cannot serve the call
    pinned: bool = False  # whether the call concerns one node, and so goes only to the address that the user gave
    follows: Call | None = None  # an earlier long poll; this call must use the same connection
    wire: Wire | None = None  # of a long poll: the connection on which it was last sent
    forms: Sequence[Callable[[Any], object] | None] = ()  # of a typed read: the function that decodes each answer
    window_bytes: int = 0  # what the call takes of WRITE_WINDOW_BYTES while it is in flight
    lead: Lead | None = None  # set while the call is at the leader, and not at the client's own node
    after: Position | None = None  # of a stale read: what its node must have applied

    def __repr__(self) -> str:
        return f"<the call {self.name}>"  # without the arguments, because they may contain a password

    def packed(self, number: int, timeout: float) -> bytes:
        """Returns the request. Raises TypeError."""
        limit: Arg = timeout
        if self.mixed:
            # The timeout 0 tells the node not to wait for a leader or for capacity. So all the time is sent as an extension.
            limit = b"0 %.3f" % (timeout + self.extension)
        elif self.extension:
            limit = time_limits(timeout, self.extension)
        arguments = self.arguments
        if self.after is not None:
            moves, group_id, instances = self.after
            if moves == self.group.moves:  # a restored cluster may never reach that instance
                arguments = *arguments[:4], f"{arguments[4]!s} {group_id} {instances}", *arguments[5:]
        command = "CALL" if self.lead is None else "LEADERCALL"
        return packed((command, number, self.group.wire_name, self.name, limit, *arguments))

    def is_slow_at_leader(self, seconds: float) -> bool:
        """Returns whether a read that has waited for ``seconds`` should also go to the own node, which needs no Python there."""
        is_read_at_leader = self.lead is not None and not self.changes and not self.has_copy
        return is_read_at_leader and seconds >= max(self.timeout / 2, _HAND_OVER_SECONDS)

    def refusal_in(self, result: object) -> VersionRefused | None:
        """Returns an error if the result of a typed read lacks a stored value that the caller's class has (rule 85).

        A node with an older class withholds the fields that it does not know, and marks its answer. ``result`` is a single
        answer, a list of answers, or such a list and a cursor.
        """
        if type(result) is bytes:
            if result.find(WITHHELD_MARK) < 0:  # the usual case; `in` would cost twice as much
                return None
            answers = [result]
        elif type(result) is list:
            has_cursor = bool(result) and type(result[0]) is list
            answers = result[0] if has_cursor else result
        else:
            return None
        for form, answer in zip(self.forms, answers, strict=False):
            # The mark may also be part of a user's value. Only decoding the answer shows whether something is missing.
            if form is not None and type(answer) is bytes and WITHHELD_MARK in answer:
                try:
                    form(answer)
                except VersionRefused as error:
                    return error
                except Exception:  # the query has raised it, and its caller gets it later
                    continue
        return None

    def may_try_other_node(self, error: PaxosError) -> bool:
        """Returns whether the error shows that the call was not executed, and that another node may do better."""
        if isinstance(error, VersionRefused):
            return self.name == "READ"  # each node answers with its own class, but only the leader runs commands
        return isinstance(error, DiskFull | NodeClosed | NotAvailable) and not self.mixed

    def may_leave_silent_node(self, now: float) -> bool:
        """Returns whether the call is safe to repeat, and gains from that."""
        if self.name == "READ":  # a slow query silences each node that it reaches, so it moves only once
            return not self.has_copy and now < self.until
        return (self.is_repeated or not self.changes) and not self.stays

    def refuse(self, error: PaxosError) -> None:
        """Ends a call that no node can serve."""
        self.refused = True
        self.end(error)

    def end(self, outcome: object) -> None:
        """Gives a result or an error to the completion."""
        if not isinstance(outcome, Exception):
            complete(self.completion, outcome)
        elif isinstance(outcome, Raised):  # the exception of the user's own command or query
            complete_raised(self.completion, outcome.unpacked())
        elif isinstance(outcome, Applied) and not self.changes:  # the node cannot encode the answer to a read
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
    #: By node: when it last refused or missed a call to the leader.
    as_leader: dict[int, float] = field(default_factory=dict)


class Router(Protocol):
    """The methods of :class:`paxos.remote.client.routes.Routes`. That module imports this one."""

    def wire_of(self, group: TargetGroup, requests: int = 0) -> Wire | None: ...
    def send(self, call: Call, timeout: float) -> None: ...
    def position_of(self, group: TargetGroup) -> Position | None: ...
    def lead_of(self, group: TargetGroup) -> Lead | None: ...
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
        self._next = 0  # the index in `_dial_targets()` of the node that is in use, or that is tried next
        self._separate_links: list[ClientLink] = []
        self._later: dict[Callable[[], object], asyncio.TimerHandle] = {}  # the pending callbacks of `later`
        self._pausing = 0  # the number of calls in `pause`
        self.wire: Wire | None = None  # the connection for new calls
        self._wires: dict[Wire, None] = {}  # ordered, so that simulations are reproducible
        self._waiting: dict[Call, None] = {}  # the calls that wait for a connection, in order
        self.failures = DialFailures()
        self._dialling: asyncio.Task[None] | None = None
        self._check_is_scheduled = False  # whether `_end_late_calls` will be called
        self.closed = False
        #: None until a node has said that a group is elsewhere.
        self.routes: Router | None = None
        self._router: Router | None = None  # finds the leaders, and becomes `routes`

    def follow_groups(self, router: Router | None) -> ClientLink:
        """Lets this link follow groups and leaders to other nodes, unless ``router`` is None. Returns the link."""
        self._router = router
        return self

    def choose_node(self, call: Call) -> None:
        """Sets the ``lead`` of a call, or the position that a stale read must show. May be called on any thread."""
        if call.name == "BATCH":  # not KEYED: if the leader dies, the retry of a call with a key loses a large result
            call.lead = self.lead_of(call.group, call.arguments[2])
        elif call.name == "READ" and len(call.arguments) > 5:  # a read without queries makes the own node catch up
            if call.arguments[2] != "stale":
                call.lead = self.lead_of(call.group)
            elif self._router:
                call.after = self._router.position_of(call.group)

    def lead_of(self, group: TargetGroup, command_class: Arg = "") -> Lead | None:
        """Counts a request that could go to the leader. Returns the lead if it should. May be called on any thread."""
        has_chosen_node = len(self.addresses) == 1
        if self._router is None or has_chosen_node or type(command_class) is LeaseClasses:
            return None
        return self._router.lead_of(group)

    def leave_if_forked(self) -> bool:
        """Returns whether this process is a forked child. If so, closes the link, but leaves the parent's connections open."""
        if self.collector.forked and not self.closed:
            self.closed = True
            give_up(self.sockets())
        return self.collector.forked

    def refuse_fork(self) -> None:
        """Raises NodeClosed in a forked child."""
        if self.leave_if_forked():
            raise NodeClosed(_FORKED)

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
        if not self._check_is_scheduled:
            self._schedule_timeout_check()
        if call.pinned:
            self._return_to_given_node()
        self.choose_node(call)
        if call.lead is not None and call.lead.wire is not None:
            call.lead.wire.send(call, call.timeout)
        elif call.follows is not None:
            self._send_follow_up(call, call.follows.wire)
        # STATUS takes no route at first: it describes a node, so the node that the user gave should answer.
        elif self.routes and self._routes_for(call) and call.name != "STATUS":
            self.routes.send(call, call.timeout)
        elif self.wire is not None:
            self.wire.send(call, call.timeout)
        else:
            self._send_when_connected(call)

    def _return_to_given_node(self) -> None:
        """Makes new calls go to an address that the user gave, if the link has failed over to a learned one."""
        if self.wire is not None and self.wire.address not in self.addresses:
            self._retire(self.wire)
        self._next = 0

    def _dial_targets(self) -> list[tuple[str, int]]:
        """Returns the arguments of ``reach`` for calls without a route.

        The addresses that the user gave come first. Those that the cluster has named follow, in case the given nodes are gone.
        """
        learned = self.routes.learned() if self.routes and not self._step_timeout else []
        return [(address, 0) for address in self.addresses] + learned

    def _avoid_node(self, call: Call, wire: Wire) -> int:
        """Tells the routes, if the call uses them, that a node has failed it. Returns at how many nodes the call may try."""
        if routes := self._routes_for(call):
            return routes.avoid(call.group, wire)
        return 1 if call.pinned else len(self._dial_targets())

    def _routes_for(self, call: Call) -> Router | None:
        """Returns the routes if they choose the connection for this call. None: the call uses ``self.wire``."""
        return self.routes if call.group.wire_name and not call.pinned else None

    async def locate(self, wire: Wire, name: str) -> Place:
        """Asks the node of ``wire``, and no other one, where a group is. A group that the user may not see has no nodes."""
        rpc = RPCS["LOCATE"]
        reply = self.loop.create_future()
        until = self.loop.time() + _DIAL_SECONDS
        args = (rpc.encode({"name": name}),)
        call = Call(reply, TargetGroup(), "LOCATE", _DIAL_SECONDS, args, False, until=until, stays=True)
        wire.send(call, _DIAL_SECONDS)
        if not self._check_is_scheduled:
            self._schedule_timeout_check()
        try:
            place: Place = rpc.decode(await reply)
        except AccessDenied:
            return Place()
        return place

    def _schedule_timeout_check(self) -> None:
        self._check_is_scheduled = True
        self.loop.call_later(_CHECK_EVERY_SECONDS, self._end_late_calls)

    def resume(self, call: Call, sent: DirectAttempt) -> None:
        """Takes over a call that was sent on the direct connection, as if this link had sent it."""
        if call.has_copy:
            return  # this link has the call already
        call.until, call.moves = self.loop.time() + call.timeout - sent.seconds, sent.moves
        if not self._check_is_scheduled:
            self._schedule_timeout_check()
        if sent.outcome is STILL_WAITING:
            if self._has_other_nodes():
                call.has_copy = self._may_leave(call, sent.wire)
                self._leave_silent(sent.wire, [call] if call.has_copy else [])
        elif isinstance(sent.outcome, TimeoutError):
            self._end_late(sent.wire, call, *sent.outcome.args)
        elif isinstance(sent.outcome, ConnectionError):
            self._fail_or_resend(sent.wire, [call], str(sent.outcome))
        else:
            self.answered(sent.wire, call, sent.outcome)

    def _send_follow_up(self, call: Call, wire: Wire | None) -> None:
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

    def separate_link(self) -> ClientLink:
        """Returns a link with its own connection. It dials the present node first, and ends with this link. Raises NodeClosed."""
        if self.closed:
            raise NodeClosed("this client was closed")
        # Copy the cluster identity: if the new link moves to a restored cluster, this link must still make its own move.
        link = ClientLink(
            self.addresses[self._next :] + self.addresses[: self._next],
            replace(self.cluster_identity),
            self.credentials,
            self._step_timeout,
        )
        self._separate_links = [each for each in self._separate_links if not each.closed] + [link]
        return link

    def keep_node(self) -> None:
        """Forgets the other addresses, so that the link does not leave its present node when that is busy for long."""
        if self.wire is not None:
            self.addresses, self._next = [self.wire.address], 0

    @property
    def connected(self) -> bool:
        """Whether a new call is sent at once."""
        return self.wire is not None and self.wire.open

    def reaches(self, group: TargetGroup) -> bool:
        """Whether a new call of a group is sent at once. May be called on any thread."""
        wire = self.own_wire(group)
        return wire is not None and wire.open

    def own_wire(self, group: TargetGroup) -> Wire | None:
        """Returns the connection for the calls of a group that do not go to its leader."""
        return self.routes.wire_of(group) if self.routes and group.wire_name else self.wire

    def wires(self) -> dict[int, Wire]:
        """Returns the connections that take new calls, by node."""
        return {wire.node_id: wire for wire in reversed(self._wires) if wire.open and wire.node_id and not wire.retired}

    def _send_when_connected(self, call: Call) -> None:
        """Sends a call to the client's own node, as soon as there is a connection."""
        call.lead = None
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
        self.leave_if_forked()  # a child may run the inherited loop, and must not unregister the parent's sockets there
        now = self.loop.time()
        for call in [call for call in self._waiting if now >= call.until]:
            del self._waiting[call]
            call.end(NotAvailable(f"no node could be reached in time ({self.all_reasons()})"))
        now -= self._step_timeout
        if self.routes:
            self.routes.end_late(now)
        self.leave_former_leaders()
        for wire in list(self._wires):
            if wire.is_silent(now, self._has_other_nodes):
                self._leave_silent(wire, self._take_repeatable(wire, list(wire.calls)))
            elif slow := [
                n for n, call in wire.calls.items() if call.is_slow_at_leader(now - call.until + call.timeout)
            ]:
                self._leave_silent(wire, self._take_repeatable(wire, slow))
            late = [number for number, call in wire.calls.items() if now > call.until and wire.is_late(call, now)]
            for number in late:
                self._end_late(wire, wire.pop(number), was_receiving=now < wire.progress_at + GRACE_SECONDS)
            if wire.queued:
                wire.end_late_queued(now)
                if any(wire.is_late(call, now) for call in wire.unsent()):
                    self._retire(wire)  # the node is silent, and these calls have time for another one
        self._check_is_scheduled = bool(self._unsent() or any(wire.calls for wire in self._wires))
        if self._check_is_scheduled:
            self.loop.call_later(_CHECK_EVERY_SECONDS, self._end_late_calls)

    def _unsent(self) -> list[Call]:
        queued = [call for wire in self._wires for call in wire.unsent()]
        return [*self._waiting, *queued, *(self.routes.waiting() if self.routes else ())]

    def _end_late(self, wire: Wire, call: Call, was_receiving: bool) -> None:
        """Ends a call that was sent and has no answer in time. ``was_receiving``: data was still on its way."""
        error_type = OutcomeUnknown if call.changes else NotAvailable
        self.failures.as_leader[wire.node_id] = self.loop.time()
        self._retire(wire)  # the machine may be dead. This comes first, because the completion may retry at once
        self._retire_quiet_wires(wire, max(call.timeout, _DIAL_SECONDS))
        why = _SLOW_NETWORK if was_receiving else f"has not answered within {call.timeout:g} s"
        call.end(error_type(f"the node at {wire.address} {why}"))

    def leave_former_leaders(self) -> None:
        """Takes the calls back that wait at a node which no longer leads their group."""
        now = self.loop.time()
        for wire in list(self._wires):
            numbers = [
                number
                for number, call in wire.calls.items()
                if call.lead is not None and call.lead.has_left(wire, now - (call.until - call.timeout))
            ]
            if numbers:
                self._fail_or_resend(wire, [wire.pop(number) for number in numbers], NO_LONGER_LEADS)

    # -- silent nodes

    def _has_other_nodes(self) -> bool:
        return len(self._dial_targets()) > 1

    def _may_leave(self, call: Call, wire: Wire) -> bool:
        return call.may_leave_silent_node(self.loop.time()) and self._avoid_node(call, wire) > 1

    def _take_repeatable(self, wire: Wire, numbers: list[int]) -> list[Call]:
        """Removes those of these calls from a wire that can go on at another node. A query also stays, because it may be slow."""
        calls = {number: wire.pop(number) for number in numbers if self._may_leave(wire.calls[number], wire)}
        for number, call in calls.items():
            if call.name == "READ":
                call.has_copy = True
                wire.calls[number] = msgspec.structs.replace(call, completion=LateAnswer(call.completion), stays=True)
        return list(calls.values())

    def _leave_silent(self, wire: Wire, calls: list[Call]) -> None:
        """Fails ``calls`` over. New calls go to another node."""
        if not wire.retired:
            self._retire_quiet_wires(wire, SILENT_SECONDS)
        self.failures.as_leader[wire.node_id] = self.loop.time()
        wire.limit_retransmission()
        self._fail_or_resend(wire, calls, "it has fallen silent")

    def leave_cut_off(self, wire: Wire) -> None:
        """Called when a node says that it knows no leader. Perhaps no node does, so a call tries one in each second.

        Long polls stay, because they report the outage. Attempts of ``execute`` stay, because the node can still refuse them.
        A call stays for its last second, so that it gets the reason from a node.
        """
        soon = self.loop.time() + SILENT_SECONDS
        numbers = [
            number
            for number, call in wire.calls.items()
            if call.until + call.hold_seconds > soon
            and not call.is_long_poll
            and (call.name in RPCS or not call.changes)
        ]
        for call in self._take_repeatable(wire, numbers):
            self._retire(wire)
            if call.failed_tries and not call.changes:  # a long outage must not use up its tries
                self.begin_again(call)
            else:
                self._fail_or_resend(wire, [call], "it knows no leader")

    def _retire_quiet_wires(self, failed: Wire, seconds: float) -> None:
        """A whole zone may be gone. Connects anew to each node that is as quiet, or each of them would delay a call."""
        silent_since = self.loop.time() - seconds
        if self.routes and failed.received_at < silent_since:
            for other in self.wires().values():
                if other.received_at < silent_since:
                    self._retire(other)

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
        self.numbers.retire()  # each copy of a process snapshot must connect again (rule 98)
        if self.leave_if_forked() or self.closed:
            wire.end()

    def check_identity(self, wire: Wire, node: Identity) -> None:
        """Called when a node reports its cluster. Ends the connection if the client must not use that node.

        If the client moves to the cluster of that node, all connections to the old cluster end.
        """
        if wire.cluster and not node.cluster_token:
            return  # a stale HELLO result: a newer reply has already named the cluster
        if refusal := self.cluster_identity.refusal(node):
            if self.failures.foreign.get(wire.address) != node.cluster_token:
                self.failures.foreign[wire.address] = node.cluster_token
                logger.warning("a client does not use the node at %s: %s", wire.address, refusal)
            wire.end(refusal)
            return
        self.failures.foreign.pop(wire.address, None)
        wire.cluster, wire.node_id, wire.crowded = node.cluster_token, node.node_id, node.crowded
        self.cluster_identity.enter(node, wire.address)
        for other in list(self._wires):
            if other.cluster not in (None, node.cluster_token):
                if other is self.wire:
                    self.wire = None
                other.end(f"the client has gone on in another cluster (cluster id {id_of(node.cluster_token)})")

    def answered(self, wire: Wire, call: Call, result: object) -> None:
        """Receives the result of a call, which may be an error."""
        if call.follows is not None and type(result) is bytes:
            wire.result_at = self.loop.time()
        if call.forms and (refusal := call.refusal_in(result)) is not None:
            result = refusal
        # The test for a list only saves time: most results are lists, and `isinstance` costs more.
        if type(result) is list or not isinstance(result, PaxosError):
            call.end(result)
        elif call.lead is not None and isinstance(result, _NODE_REFUSALS):
            call.lead.wire, self.failures.as_leader[wire.node_id] = None, self.loop.time()
            if self._may_resend(call) and not call.mixed and self.loop.time() < call.until:
                self._send_when_connected(call)
            else:
                call.end(result)
        elif call.may_try_other_node(result):
            self._fail_over(wire, call, result)
        else:
            call.end(result)

    def _fail_over(self, wire: Wire, call: Call, refusal: PaxosError) -> None:
        """Resends a call that the node of ``wire`` has refused. Ends it if it has no node or no time left."""
        node_is_closing = isinstance(refusal, NodeClosed)
        group_is_elsewhere = isinstance(refusal, NotHere)
        if group_is_elsewhere and not self.routes:
            self.routes = self._router
        is_routed = self._routes_for(call) is not None
        nodes = self._avoid_node(call, wire)
        if node_is_closing or (nodes > 1 and not is_routed):  # with routes, other groups still need the connection
            self._retire(wire)
        # A redirect uses up no try: while a group changes its nodes, all of them may refuse for a moment.
        is_redirect = group_is_elsewhere and is_routed
        if not node_is_closing and not is_redirect:
            call.failed_tries += 1
        if node_is_closing:
            self._renew_time(call)
        if self._may_resend(call) and call.failed_tries < nodes and self.loop.time() < call.until:
            self._send_when_connected(call)
        else:
            call.refused = not node_is_closing
            call.end(refusal)

    def lost(self, wire: Wire, why: str) -> None:
        """Called when a connection has ended. Fails or retries the calls that were in flight on it."""
        calls = list(wire.calls.values())
        wire.calls.clear()
        self._wires.pop(wire, None)
        self._fail_or_resend(wire, calls, why)

    def _fail_or_resend(self, wire: Wire, calls: list[Call], why: str) -> None:
        """Handles calls whose connection has broken. A write may have been executed, so only reads are resent."""
        self._retire(wire)
        for call in calls:
            if call.lead is None:  # the way to the leader uses up no try
                call.failed_tries += 1
            nodes = self._avoid_node(call, wire)
            may_resend = not call.changes and self._may_resend(call)
            if may_resend and call.failed_tries <= nodes:
                self._renew_time(call)
                self._send_when_connected(call)
            elif may_resend and self.loop.time() + _RESEND_PAUSE_SECONDS < call.until:
                run_call(self._resend_after_pause(call), NOBODY)
            else:
                error_type = OutcomeUnknown if call.changes else NotAvailable
                error = error_type(f"the connection to the node at {wire.address} has ended during the call: {why}")
                error.__cause__ = ConnectionError(why)
                call.end(error)

    def _may_resend(self, call: Call) -> bool:
        return not (self.closed or call.follows or call.stays)

    def _renew_time(self, call: Call) -> None:
        """If a node may keep a call beyond its timeout, that timeout is for each step. So the next node gets all of it."""
        if call.hold_seconds:
            call.until = self.loop.time() + call.timeout

    async def _resend_after_pause(self, call: Call) -> None:
        await self.pause(_RESEND_PAUSE_SECONDS)
        self.begin_again(call)

    def begin_again(self, call: Call) -> None:
        """Begins a call with the time that it has left, unless its owner has cancelled it."""
        if not call.completion.done():
            call.timeout = max(call.until - self.loop.time(), 0)
            self.begin(call)

    def _retire(self, wire: Wire) -> None:
        """Takes a connection out of use. New calls go to the next node, and the calls in flight still get their results."""
        if self.wire is wire:
            self.wire = None
            self._next = (self._next + 1) % len(self._dial_targets())
        wire.retire()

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
        """Tries the nodes in turn while calls wait for a connection. Sends those calls to the first node that answers."""
        pause = _FIRST_PAUSE_SECONDS
        try:
            while self._waiting:
                targets = self._dial_targets()
                for _ in targets:
                    wire = await self.reach(*targets[self._next % len(targets)])
                    if wire is not None:
                        self.wire = wire
                        if not self.routes and (earlier := self.wires().get(wire.node_id, wire)) is not wire:
                            earlier.retire()  # it was for calls to the leader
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
                pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)
        finally:
            self._dialling = None

    def _step_seconds(self) -> float:
        """Returns the timeout for a step of connecting. Behind a proxy or a tunnel, one step takes two round trips."""
        if self._step_timeout:
            return self._step_timeout
        has_timed_out = _SILENT in self.failures.reasons.values()
        return 2 * _DIAL_SECONDS if has_timed_out else _DIAL_SECONDS

    async def reach(self, address: str, node: int = 0) -> Wire | None:
        """Connects to a node, authenticates, and checks its cluster. Returns None if that fails; ``failures`` then says why.

        If the address comes from the cluster, ``node`` is the id of the node that must answer there. 0 accepts any node.
        """
        endpoint = parse_endpoint(address)
        wire = Wire(self, address)
        self.failures.denied.discard(address)
        try:
            # An endpoint that is a str is the path of a Unix socket, which needs neither TLS nor a password.
            context = None if isinstance(endpoint, str) else self.credentials.context()
            begun = self.loop.time()
            async with asyncio.timeout(self._step_seconds()):
                if isinstance(endpoint, str):
                    await self.loop.create_unix_connection(lambda: wire, endpoint)
                else:
                    await self.loop.create_connection(lambda: wire, *endpoint)
                    _keep_alive(wire.transport.get_extra_info("socket"))
            wire.round_trip = self.loop.time() - begun
            if context is not None:
                async with asyncio.timeout(self._step_seconds() + 2 * wire.round_trip):  # TLS 1.2 needs two round trips
                    await wire.start_tls(context, endpoint[0])
            if node and await self._greet(wire, "PING", "TAG") != node_tag(self.cluster_identity.cluster_token, node):
                raise PaxosError("another node answers there")  # it must not get the password (rule 82)
            if not isinstance(endpoint, str) and (args := self.credentials.args()):
                # PING comes first, so that a forgotten tls_ca= does not send the password unencrypted.
                await self._greet(wire, "PING")
                await self._greet(wire, "AUTH", *args)
            begun = self.loop.time()
            self.check_identity(wire, Identity.of(await self._greet(wire, "HELLO", VERSION)))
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
            self.failures.reasons[address] = wire.end_reason or str(error)
            if isinstance(error, AccessDenied) or wire.end_reason == _NO_TLS:
                self.failures.denied.add(address)
        else:
            if wire.open:
                self.failures.reasons.pop(address, None)
                return wire
            self.failures.reasons[address] = wire.end_reason or "the node has closed the connection"
        finally:
            if wire.cluster is None:
                wire.end()
        return None

    async def _greet(self, wire: Wire, name: str, *args: Arg) -> object:
        """Makes a call on a new connection. Each call has its own time limit, because the node may be far away."""
        reply: asyncio.Future[object] = self.loop.create_future()
        # `hold_seconds` exempts the call from `_end_late_calls`.
        call = Call(reply, TargetGroup(), name, _DIAL_SECONDS, args, True, stays=True, hold_seconds=math.inf)
        wire.send(call, _DIAL_SECONDS)
        async with asyncio.timeout(self._step_seconds() + wire.round_trip):
            return await reply

    def sockets(self) -> list[object]:
        """Returns the sockets of all connections."""
        own = [wire.transport.get_extra_info("socket") for wire in self._wires]
        return own + [each for link in self._separate_links for each in link.sockets()]

    def when_idle(self, then: Callable[[], object]) -> None:
        """Calls ``then`` as soon as nobody waits for a call."""
        calls = [*self._unsent(), *[call for wire in self._wires for call in wire.calls.values()]]
        is_quiet = self.collector.is_empty and not self._pausing
        if is_quiet and all(call.is_long_poll or call.completion.done() for call in calls):
            then()
        else:
            self.loop.call_later(_CHECK_EVERY_SECONDS, self.when_idle, then)

    async def close(self) -> None:
        """Like ``end``, and waits until the sockets are closed. Raises RuntimeError in another loop."""
        if self.leave_if_forked():
            return
        self.collector.check_loop()
        self.end()
        if self._dialling is not None:
            await asyncio.wait([self._dialling])
        if self._router and (tasks := self._router.end()):
            await asyncio.wait(tasks)
        while self._wires:
            await asyncio.sleep(0)
        for link in self._separate_links:
            await link.close()

    def end(self) -> None:
        """Ends all connections. Proposals in flight end with OutcomeUnknown."""
        self.closed = True
        self.collector.send_all()  # the link is closed, so `begin` fails the collected calls
        if self._dialling is not None:
            self._dialling.cancel()
        if self._router:
            self._router.end()
        waiting, self._waiting = self._waiting, {}
        for call in waiting:
            call.end(NodeClosed("this client was closed"))
        for wire in list(self._wires):
            wire.end()
        for link in self._separate_links:
            link.end()
        for run in list(self._later):
            run()


def _keep_alive(sock: socket.socket | None) -> None:
    if sock is not None:  # a simulated connection has no socket
        keep_alive(sock, *KEEPALIVE)


class Wire(asyncio.BufferedProtocol):
    """A connection to one node, in the Redis protocol (RESP). Each call has a number, so answers may come in any order.

    The node sends:

    - ``[number, answer]``, or ``[number, answer, group id]``: the end of a call;
    - ``[number, answer, group id, instances]``: the end of a call at the leader;
    - ``[0, identity]``: the cluster of the node;
    - ``0``: a sign of life, which shows that a request is arriving or that a write advances;
    - ``number``: this write has stalled, so its timeout is no longer extended; see :mod:`paxos.remote.server.life_signs`;
    - an error: the node refuses the connection.
    """

    def __init__(self, link: ClientLink, address: str) -> None:
        self.link = link
        self.address = address
        self.calls: dict[int, Call] = {}  # the calls in flight, by number
        self.queued: dict[str, deque[Call]] = {}  # by group: large writes that wait for capacity in the window
        self._window_bytes: dict[str, int] = {}  # by group: of the large writes in flight; never 0
        self._number = 0  # the number of the newest call
        self.transport: Any = None  # an asyncio.Transport after connection_made()
        self._parser: Any = hiredis.Reader(replyError=decode_error)
        self._buffer = memoryview(bytearray(_RECEIVE_BYTES))  # the TLS transport writes into slices of it
        self._out: list[bytes] = []  # calls that `_flush` will send
        self.retired = False  # whether the connection takes no new calls
        self.result_at = -math.inf  # the time of the last result of a call that follows another one
        self.progress_at = -math.inf  # the time of the last sign of life, or of the last part of an incomplete reply
        self.received_at = -math.inf  # the time of the last byte, apart from the answers to probes
        self._busy_since = math.inf  # when `is_silent` first saw calls in flight, or a probe was answered
        self._silence = Silence()
        self.round_trip = 0.0  # in seconds, as measured while connecting
        self.open = False
        self.cluster: str | None = None  # the node's cluster token. None: not reported yet; empty: not bootstrapped yet
        self.node_id = 0
        self.crowded = False  # whether the node had many connections when it accepted this one
        self.end_reason = ""  # why this side has ended the connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.open = True
        self.link.opened(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.open = False
        self.link.lost(self, self.end_reason or (str(exc) if exc is not None else "the node has closed it"))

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
        if call.follows:  # an answer to any follow-up call shows that the node works
            until = max(self.progress_at, self.result_at) + call.timeout
        elif call.is_long_poll:
            until = self.progress_at + call.timeout
        else:  # each byte from the node restarts the timeout, up to the end of the extension
            until = min(self.received_at + call.timeout, call.until + call.extension)
        return now >= max(until, call.until) + call.hold_seconds + GRACE_SECONDS + self.round_trip

    def is_silent(self, now: float, has_other_nodes: Callable[[], bool]) -> bool:
        """Call this regularly. A client with nowhere else to go asks for no sign of life, and keeps waiting."""
        self._busy_since = min(self._busy_since, now) if self.calls else math.inf
        if now < self._busy_since + SILENT_SECONDS or not self.open or self.cluster is None or not has_other_nodes():
            return False
        heard_at = max(self.received_at, self._busy_since)
        if now < heard_at + SILENT_SECONDS:
            self._silence.ask_for_leader(now, self.transport.write)
        return self._silence.lasts(heard_at, now, self.round_trip, self.transport.write)

    def limit_retransmission(self) -> None:
        """Lets TCP end this connection if the machine is dead. The calls that stay on it may have no timeout."""
        sock = self.transport.get_extra_info("socket")
        if self.open and sock is not None and not self.address.startswith("unix:"):
            limit_retransmission(sock, _RETRANSMIT_SECONDS)

    def send(self, call: Call, timeout: float) -> None:
        """Sends a call with this timeout, or queues it if the window is full. Ends a call that must not go to this node."""
        if call.pinned and self.address not in self.link.addresses:
            call.end(NotAvailable(f"this call concerns the given node, which is away ({self.link.all_reasons()})"))
            return
        moves = self.link.cluster_identity.moves
        group = call.group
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
        if (outdated := group.enter_cluster(moves)) is not None:
            call.end(outdated)
            return
        self._number += 1
        try:
            data = call.packed(self._number, timeout)
        except TypeError as error:
            call.end(TypeError(f"an argument has a wrong type: {error}"))
            return
        if call.changes and len(data) > _LARGE_WRITE_BYTES:
            name = group.name
            if not self._has_capacity(name):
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
        if call.is_long_poll:
            call.wire = self

    def pop(self, number: int) -> Call:
        """Removes a call from those in flight, frees its part of the window, and returns it."""
        call = self.calls.pop(number)
        if call.window_bytes:
            still_in_flight = self._window_bytes.pop(call.group.name) - call.window_bytes
            if still_in_flight:
                self._window_bytes[call.group.name] = still_in_flight
        return call

    def _has_capacity(self, group: str) -> bool:
        """Returns whether a group uses less than its equal part of the window."""
        return self._window_bytes.get(group, 0) * len(self._window_bytes) < WRITE_WINDOW_BYTES

    def unsent(self) -> list[Call]:
        return [call for calls in self.queued.values() for call in calls]

    def _send_queued(self, group: str) -> None:
        """Sends the queued writes of a group for which the window has capacity."""
        while (calls := self.queued.get(group)) and self.open and self._has_capacity(group):
            call = calls.popleft()
            now = self.link.loop.time()
            if not calls:
                del self.queued[group]
            left = call.until + call.extension - now
            if left <= 0:
                call.end(not_run_in_time())
                continue
            timeout = min(call.timeout, left)  # the attempt begins only now
            call.until = now + timeout
            call.extension = left - timeout if call.extension else 0
            self.send(call, timeout)

    def end_late_queued(self, now: float) -> None:
        """Ends the queued writes whose time is over. They were never sent, so they were not executed."""
        calls, self.queued = self.unsent(), {}
        late = []
        for call in calls:
            if now < call.until + call.extension:
                self.queued.setdefault(call.group.name, deque()).append(call)
            else:
                late.append(call)
        for call in late:  # only now, because a completion may write again
            call.end(not_run_in_time())

    def _flush(self) -> None:
        out, self._out = self._out, []
        if self.open and not self.link.leave_if_forked():
            self.transport.write(b"".join(out))

    def get_buffer(self, sizehint: int) -> memoryview:
        if self.link.collector.forked:  # a child that runs the inherited loop must not take the parent's answers
            self.link.leave_if_forked()
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._parser.feed(self._buffer, 0, nbytes)
        earlier, self.received_at = self.received_at, self.link.loop.time()
        while self.open and (reply := next_reply(self._parser)) is not False:
            size = len(reply) if type(reply) is list else 0
            if (size == 2 or (size in (3, 4) and type(reply[2]) is type(reply[-1]) is int)) and type(reply[0]) is int:
                if reply[0] in self.calls:
                    call = self.pop(reply[0])
                    if size > 2:
                        call.group.bind(reply[2])
                    if size == 4 and call.lead is not None:
                        call.lead.note(0, (call.group.moves, reply[2], reply[3]))
                    self.link.answered(self, call, reply[1])
                elif reply[0] == 0:
                    try:
                        self.link.check_identity(self, Identity.of(reply[1]))
                    except PaxosError as error:
                        self.end(str(error))
                elif reply[0] == PROBE_ID:
                    self._busy_since = self.received_at
                    if nbytes <= PROBE_ANSWER_BYTES:  # it shows no progress of any call, so it must extend no timeout
                        self.received_at = earlier
                    if reply == CUT_OFF:
                        self.link.leave_cut_off(self)
            elif type(reply) is int:
                if reply == 0:
                    self.progress_at = self.received_at
                elif reply in self.calls:
                    self.calls[reply].extension = 0.0
            elif isinstance(reply, AccessDenied | NotAvailable | Overloaded):  # the node ends the connection
                self.end(str(reply))
            elif isinstance(reply, PaxosError) and str(reply) == NEEDS_TLS:
                self.end(_NO_TLS)
            else:
                self.end(no_node(reply))
        if self._parser.has_data():  # a large reply is arriving
            self.progress_at = self.received_at
        if self.queued:
            for group in list(self.queued):
                self._send_queued(group)
        if self.retired and not self.calls:
            self.end()

    def retire(self) -> None:
        """Ends the connection after the last answer. The queued writes were never sent, so they go on elsewhere."""
        self.retired = True
        if not self.calls:
            self.end()
        queued, self.queued = self.unsent(), {}
        for call in queued:
            if call.extension and not self.link.closed:  # its own timeout may be over, so `execute` makes a new attempt
                error = NotAvailable(f"the client has left the node at {self.address} before it could send the value")
                error.__cause__ = ConnectionError()
                call.end(error)
            else:
                self.link.begin_again(call)

    def end(self, why: str = "") -> None:
        self.open = False
        self.end_reason = self.end_reason or why
        if self.transport is not None:
            self.transport.abort()
