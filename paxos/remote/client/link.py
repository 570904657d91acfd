"""A client's link to a cluster. It owns the calls from their beginning to their end, and belongs to one event loop.

    begin --> router --> session --> a result
                ^           |
                +- failed <-+     the table in :mod:`paxos.remote.client.failures` decides

**A link stays in its process.** A forked child has a copy of its sockets and of its caller id. If the child used them, the group
would take its writes for retries of the parent's. So the child neither sends nor receives; see ``leave_if_forked``.
"""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from paxos.errors import NodeClosed, NotAvailable, NotHere
from paxos.group.calls._caller import Numbers
from paxos.group.calls.deadlines import Deadlines
from paxos.group.tasks.completion import NOBODY, complete, nanoseconds
from paxos.group.tasks.runner import Future, run_call
from paxos.group.tasks.verdict import Verdict, judged
from paxos.remote.client._collector import RequestCollector
from paxos.remote.client._session import Call
from paxos.remote.client.connection import TICK_SECONDS, Dialer, NodeConnection
from paxos.remote.client.failures import TABLE, Action, Failure, Kind
from paxos.remote.client.handles import KnownGroups, TargetGroup
from paxos.remote.client.router import Router
from paxos.remote.rpc.addresses import give_up
from paxos.remote.rpc.cluster_identity import ClusterIdentity
from paxos.remote.rpc.user_credentials import UserCredentials

#: A read that has lost more connections than there are nodes pauses before each further attempt.
_RESEND_PAUSE_SECONDS: Final = 0.25
_ROUNDING_SECONDS: Final = 0.001  # of the timeout in a request
_FORKED: Final = (
    "this process is a forked child, but the client belongs to the parent process, so nothing was sent. Call paxos.connect() "
    "after the fork, in a new event loop. Or use paxos.connect_sync(), which connects again by itself"
)


class ClientLink:
    """Sends calls to the nodes at ``addresses``. Raises ConfigError if an address is not valid.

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
        self.dialer = Dialer(self, addresses, cluster_identity, credentials, step_timeout)
        self.router = Router(self.dialer)
        self.loop, self.cluster_identity = self.dialer.loop, cluster_identity
        #: The numbers of the batches of ``execute``; see :mod:`paxos.remote.client.writes`.
        self.numbers = Numbers()
        self.known = KnownGroups()
        self.deadlines = Deadlines(self.loop.time, self.loop.call_later)
        self.collector = RequestCollector(self, self.loop)
        self.post = self.collector.post
        #: The channels of :mod:`paxos.remote.client.events` by their groups, and the numbers for new ones.
        self.channels: dict[tuple[str, int, int], Any] = {}
        self.channel_ids = itertools.count()
        #: The ``LocalReads``, as soon as a typed read has met a node with an offer.
        self.local_reads: Any = None
        self.offers = cluster_identity.offers
        self._separate_links: list[ClientLink] = []
        self._later: dict[Callable[[], object], asyncio.TimerHandle] = {}  # the pending callbacks of `later`
        self._pausing = 0  # the number of calls in `pause`
        self.closed = False

    async def reached(self, timeout: float) -> ClientLink:
        """Returns this link after it has reached a node. Otherwise closes it, and raises the error."""
        try:
            self.begin(Call(connected := self.loop.create_future(), TargetGroup(), "", timeout, (), Kind.READ))
            await connected
        except BaseException:
            await self.close()
            raise
        return self

    def separate_link(self) -> ClientLink:
        """Returns a link with its own connection. It dials the present node first, and ends with this link. Raises NodeClosed."""
        if self.closed:
            raise NodeClosed("this client was closed")
        dialer, own = self.dialer, self.router.own("")
        addresses = sorted(dialer.addresses, key=lambda address: own is None or address != own.address)
        # Copy the cluster identity: if the new link moves to a restored cluster, this link must still make its own move.
        link = ClientLink(addresses, replace(self.cluster_identity), dialer.credentials, dialer.step_timeout)
        self._separate_links = [each for each in self._separate_links if not each.closed] + [link]
        return link

    def use_local_reads(self, made: object) -> Any:
        """Returns ``made``, unless another thread has come first."""
        self.local_reads = self.local_reads or made
        return self.local_reads

    def opened(self) -> bool:
        """Called when a connection has opened. Returns whether the link still wants it."""
        self.numbers.retire()  # each copy of a process snapshot must connect again (rule 98)
        return not (self.leave_if_forked() or self.closed)

    # -- calls

    def begin(self, call: Call) -> None:
        """Sends a call. Its completion receives the result or an error. Raises RuntimeError outside the loop."""
        self.collector.check_loop()
        if not self.closed and (connection := self.router.choose(call)) is not None:
            connection.send(call)
        elif self.closed:
            call.end(judged(NodeClosed("this client was closed"), Verdict.FINAL))
        elif call.route is None:
            run_call(self._begin_after_subscriptions(call), NOBODY)
        else:
            self.router.wait(call)

    async def _begin_after_subscriptions(self, call: Call) -> None:
        """An earlier subscription without a cursor would miss the events of this write, wherever it begins afterwards."""
        route, turn = self.router.route(call.group.name), Future[None]()
        call.aim(route, False)
        call.start(self.loop.time())
        route.subscribing[turn] = turn
        await self.pause(nanoseconds(call.timeout) / 1e9, turn)
        if route.subscribing.pop(turn, None) is None or self.closed:
            self.begin(call)
        else:
            text = "an earlier subscription of this client has not begun in time, so the call was not executed"
            call.end(judged(NotAvailable(text), Verdict.AGAIN))

    def failed(self, connection: NodeConnection, call: Call, failure: Failure, reason: Exception | str) -> None:
        """Does what the table says. ``reason`` is the error of the node, or else a text."""
        action, router = TABLE[call.kind][failure], self.router
        if action is Action.NONE:
            return
        if isinstance(reason, Exception):
            self._refused(connection, call, failure, action, reason)
        elif failure is Failure.UNSENT:
            self.begin(call)
        elif failure is Failure.LATE:
            router.note_silence(connection)  # this comes first, because the completion may retry at once
            call.end(call.lost(f"the node at {connection.address} {reason}"))
        elif failure is Failure.BROKEN:
            self._leave(connection, call, failure, action, reason)
        elif router.has_way_out(connection, failure is Failure.SILENT):
            if failure is Failure.SILENT:
                router.note_silence(connection)
            if action is Action.WAIT or (call.route.place is not None and len(call.route.place.nodes) == 1):
                return
            if action is not Action.BOTH:
                connection.take(call)
                self._leave(connection, call, failure, action, reason)
            elif self.loop.time() < call.until and not call.completion.done():
                self._leave(connection, call.copy(), failure, Action.NEXT, reason)

    def _refused(
        self, connection: NodeConnection, call: Call, failure: Failure, action: Action, error: Exception
    ) -> None:
        """Handles the error of a node."""
        router, now, is_closing = self.router, self.loop.time(), isinstance(error, NodeClosed)
        if failure is Failure.NOT_AT_LEADER:
            router.note_bad_leader(connection, call.route)
        elif action is not Action.END:
            router.note_refusal(connection, call, error)
        if action is not Action.NEXT:
            call.end(error)
            return
        # A redirect uses up no try: while a group changes its nodes, all of them may refuse for a moment.
        is_redirect = isinstance(error, NotHere) and router.is_located(call)
        if is_closing:
            call.renew(now)
        elif not is_redirect and not call.at_leader:
            call.count_try()
        has_node = call.on is None and not self.closed and call.tries < router.count_nodes(call)
        has_time = now + _ROUNDING_SECONDS < call.until
        if has_node and has_time:
            router.send(call)
            return
        if not has_time or isinstance(error, NotHere):
            judged(error, Verdict.AGAIN)
        call.end(error) if is_closing else call.refuse(error)

    def _leave(self, connection: NodeConnection, call: Call, failure: Failure, action: Action, why: str) -> None:
        """Handles a call that gets no answer on this connection."""
        connection.retire()
        now, may_resend = self.loop.time(), action is Action.NEXT and call.on is None and not self.closed
        if may_resend and failure is not Failure.NO_LEADER and not call.at_leader:  # a long outage must use up no tries
            call.count_try()
        if may_resend and call.tries <= self.router.count_nodes(call):
            if failure is not Failure.NO_LEADER:
                call.renew(now)
            self.router.send(call)
        elif may_resend and now + _RESEND_PAUSE_SECONDS < call.until:
            run_call(self._resend_after_pause(call), NOBODY)
        else:
            text = f"the connection to the node at {connection.address} has ended during the call: {why}"
            call.end(call.lost(text, ConnectionError(why)))

    async def _resend_after_pause(self, call: Call) -> None:
        await self.pause(_RESEND_PAUSE_SECONDS)
        if not call.completion.done():
            self.begin(call)

    def later(self, seconds: float, then: Callable[[], object]) -> Callable[[], None]:
        """Calls ``then`` once: after some time, when the link ends, or when the returned function is called."""

        def run() -> None:
            if timer := self._later.pop(run, None):
                timer.cancel()
                then()

        self._later[run] = self.loop.call_later(seconds, run)
        return run

    async def pause(self, seconds: float, over: Future[None] | None = None) -> None:
        """Waits, but not beyond the end of the link, or of ``over``. The link is not idle meanwhile."""
        if self.closed:
            return
        over = over or Future()
        end_timer = self.later(seconds, partial(complete, over, None))
        self._pausing += 1
        try:
            await over
        finally:
            self._pausing -= 1
            end_timer()

    # -- the end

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

    def sockets(self) -> list[object]:
        """Returns the sockets of all connections."""
        own = [connection.transport.get_extra_info("socket") for connection in self.dialer.connections]
        own += [] if self.local_reads is None else self.local_reads.sockets()
        return own + [each for link in self._separate_links for each in link.sockets()]

    def when_idle(self, then: Callable[[], object]) -> None:
        """Calls ``then`` as soon as nobody waits for a call."""
        calls = [call for each in self.dialer.connections for call in (*each.calls.values(), *each.unsent())]
        is_quiet = self.collector.is_empty and not self._pausing
        if is_quiet and all(call.kind is Kind.POLL or call.completion.done() for call in calls + self.router.waiting()):
            then()
        else:
            self.loop.call_later(TICK_SECONDS, self.when_idle, then)

    async def close(self) -> None:
        """Like ``end``, and waits until the sockets are closed. Raises RuntimeError in another loop, if its own lives."""
        if self.leave_if_forked():
            return
        if self.loop.is_closed():  # nothing can close the transports any more
            self.closed = True
            give_up(self.sockets())
            return
        self.collector.check_loop()
        self.end()
        if tasks := self.router.end():
            await asyncio.wait(tasks)
        while self.dialer.connections:
            await asyncio.sleep(0)
        for link in self._separate_links:
            await link.close()

    def end(self) -> None:
        """Ends all connections. Proposals in flight end with OutcomeUnknown."""
        self.closed = True
        self.collector.send_all()  # the link is closed, so `begin` fails the collected calls
        self.router.end()
        for connection in list(self.dialer.connections):
            connection.end()
        for link in self._separate_links:
            link.end()
        for run in list(self._later):
            run()
