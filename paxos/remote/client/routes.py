"""Routes the calls of a client to the nodes that hold their groups, and to the leaders of these groups.

The link (:mod:`paxos.remote.client.link`) uses one node for all groups, until a node answers that a group is elsewhere.
Afterwards the client caches a *route* for each named group, which is the connection (``Wire``) to the group's *own node*. Groups
on the same node share a connection.

    no connection --a call--> search: ask a node where the group is (LOCATE), and connect to the best of its nodes
          ^                      |  ^
          |                      v  | many requests, and some time: the leader may have changed
          +--the node fails--- connected

Calls wait while their route has no connection. The client dials the *given* addresses, which come from the user, and *learned*
ones, which nodes have named. It dials a learned address only if that is no less safe for its password (rule 82).

**Why a cache is enough.** A route is only a hint. Each node checks each call, and refuses it without effect if it cannot serve
the group. So an outdated route costs time, but gives no wrong result.

**The leader** gets the writes and the linearizable reads of a busy group, which saves a hop. Meanwhile the client watches the
leader at the own node (NEXTLEADER). The own node gets every call that the leader refuses or loses. It may lag behind the leader's
answers, so a stale read names their position in the log. A node that lacks it makes the read linearizable (rule 94).
"""

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from paxos.errors import AccessDenied, NodeClosed, NotAvailable, PaxosError
from paxos.remote.client.link import Call, ClientLink, Lead, Position, TargetGroup, Wire
from paxos.remote.rpc.addresses import objection_to
from paxos.remote.rpc.rpcs import RPCS, Place
from paxos.status import Leader

#: A client looks for the leader of a group again when both have passed. So a quiet group causes no questions.
_RENEW_REQUESTS: Final = 64
_RENEW_SECONDS: Final = 5.0
_AVOID_SECONDS: Final = 10.0  # a node that has failed a group is the last choice for this long
_DIAL_SECONDS: Final = 0.3  # after this time, a search tries the next address, while the dialling goes on
_REDIAL_SECONDS: Final = 0.5  # the pause after a dial that has brought no new connection
_FIRST_PAUSE_SECONDS: Final = 0.02  # the pause between two rounds of a search; it doubles with each round
_LONGEST_PAUSE_SECONDS: Final = 0.5
_MOST_ROUTES: Final = 65_536
#: The calls of a group go to its leader while it has counted so many requests. Each long poll takes as many away.
BUSY_REQUESTS: Final = 16
_ASK_SECONDS: Final = 1.0  # the timeout of the question who leads, and the pause after the end of a watch
#: After a refusal or a silence, the client neither dials nor uses a leader for this long.
_AVOID_LEADER_SECONDS: Final = 30.0
_DETOUR_SECONDS: Final = 0.02  # the round trip to a leader may exceed that to the own node by this much


@dataclass(slots=True, eq=False)
class _Route:
    """The way to one group."""

    name: str
    wire: Wire | None
    place: Place = field(default_factory=Place)  # the last answer to LOCATE: the group's nodes, with the best one first
    requests: int = 0  # since the last search
    renew_at: float = 0.0  # the earliest time for a search while the connection works
    failed_at: dict[int, float] = field(default_factory=dict)  # by node: when it last failed a call of this group
    waiting: list[Call] = field(default_factory=list)  # the calls that wait for a connection


class Routes:
    """The routes of one link. With ``once``, a search gives up after it has tried each node."""

    def __init__(self, link: ClientLink, once: bool) -> None:
        self._link, self._once = link, once
        self._routes: dict[str, _Route] = {}
        self._searches: dict[_Route, asyncio.Task[None]] = {}
        self._learned: dict[int, str] = {}  # the addresses that the cluster has named, by node
        self._dials: dict[tuple[str, int], asyncio.Task[None]] = {}  # by the arguments of `ClientLink.reach`
        self._redial_at: dict[tuple[str, int], float] = {}
        self._questions = 0  # counts the LOCATE requests of searches, so that the nodes take turns
        self._leads: dict[str, Lead] = {}  # by the name of the group
        self._watches: dict[Lead, asyncio.Task[None]] = {}

    def wire_of(self, group: TargetGroup, requests: int = 0) -> Wire | None:
        """Returns the connection for a group, if it has one, and counts ``requests``. May be called on any thread."""
        route = self._routes.get(group.wire_name.partition("\0")[0])
        if route is None or (wire := route.wire) is None or wire.retired or not wire.open:
            return None
        route.requests += requests
        if route.requests >= _RENEW_REQUESTS and self._link.loop.time() >= route.renew_at:
            route.requests = 0
            with suppress(RuntimeError):  # another thread has closed the loop
                self._link.loop.call_soon_threadsafe(self._search_soon, route)
        return wire

    def send(self, call: Call, timeout: float) -> None:
        """Sends a call to a node of its group, as soon as there is a connection."""
        wire = self.wire_of(call.group, 1)
        if wire is None:
            route = self._route(call.group)  # a new route begins with the link's own connection
            wire = route.wire
            if wire is None or wire.retired or not wire.open:
                if wire is not None:
                    self.avoid(call.group, wire)
                route.waiting.append(call)
                self._search_soon(route)
                return
        wire.send(call, timeout)

    def avoid(self, group: TargetGroup, wire: Wire) -> int:
        """Notes that a node has failed a group. Returns at how many nodes a call may try."""
        route = self._route(group)
        if route.wire is wire:
            route.wire = None
            route.failed_at[wire.node_id] = self._link.loop.time()
        if not route.place.nodes:
            return 2  # the search before the second attempt finds the real number
        return len(route.place.nodes)

    def _route(self, group: TargetGroup) -> _Route:
        """Returns the route of a group, and creates it if necessary. A full cache drops its oldest route."""
        name = group.wire_name.partition("\0")[0]
        if name not in self._routes:
            if len(self._routes) >= _MOST_ROUTES:
                del self._routes[next(iter(self._routes))]
            self._routes[name] = _Route(name, self._link.wire)
        return self._routes[name]

    # -- calls without a connection

    def waiting(self) -> list[Call]:
        """Returns the calls that wait for a connection."""
        return [call for route in self._searches for call in route.waiting]

    def end_late(self, now: float) -> None:
        """Ends the waiting calls whose time is over."""
        for route in list(self._searches):
            late = [call for call in route.waiting if now >= call.until]
            route.waiting = [call for call in route.waiting if now < call.until]
            for call in late:
                call.end(NotAvailable(self._explain_unreachable(route)))

    def end(self) -> list[asyncio.Task[None]]:
        """Ends all waiting calls. Cancels all tasks, and returns them."""
        for route in list(self._searches):
            waiting, route.waiting = route.waiting, []
            for call in waiting:
                call.end(NodeClosed("this client was closed"))
        tasks = *self._searches.values(), *self._watches.values(), *self._dials.values()
        return [task for task in tasks if task.cancel()]

    def _explain_unreachable(self, route: _Route) -> str:
        reasons = []
        for node in sorted(route.place.nodes):
            address = self._learned.get(node, "")
            why = self._objection(node) or self._link.failures.reasons.get(address, "no answer for this group")
            reasons.append(f"node {node} at {address}: {why}" if address else f"node {node}: {why}")
        if not reasons:
            return f"no node has said in time where group {route.name!r} is ({self._link.all_reasons()})"
        return (
            f"group {route.name!r} is on the nodes {sorted(route.place.nodes)}, but none has served this client "
            f"({'; '.join(reasons)}). If they run, give the client addresses at which it reaches them"
        )

    # -- the search for a node

    def _search_soon(self, route: _Route) -> None:
        if route not in self._searches and not self._link.closed:
            self._searches[route] = self._link.loop.create_task(self._search(route))

    async def _search(self, route: _Route) -> None:
        """Looks for a connection until it has one, no call waits, or there is no hope. Then sends or refuses the calls."""
        pause = _FIRST_PAUSE_SECONDS
        now = self._link.loop.time
        try:
            wire = await self._choose_wire(route)
            while wire is None and route.waiting and not self._gives_up(route):
                await asyncio.sleep(pause)
                pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)
                wire = await self._choose_wire(route)
            if wire is not None and wire.node_id in route.failed_at:
                await asyncio.sleep(pause)  # all nodes refuse, so do not spin
        finally:
            del self._searches[route]
        if wire is not None:
            route.wire = wire
        route.requests = 0
        route.renew_at = now() + _RENEW_SECONDS
        waiting, route.waiting = route.waiting, []
        for call in waiting:
            if wire is None:
                error_type = AccessDenied if self._is_denied(route) else NotAvailable
                call.refuse(error_type(self._explain_unreachable(route)))
            elif not call.completion.done():  # the caller may have cancelled it
                self.send(call, max(call.until - now(), 0))

    def _is_denied(self, route: _Route) -> bool:
        """Returns whether all nodes of the group have refused the credentials.

        If the client does not know these nodes, or has no connection at all, the given nodes count instead.
        """
        if route.place.nodes and self._link.wires():
            addresses = [self._learned.get(node, "") for node in route.place.nodes]
        else:
            addresses = self._link.addresses
        return self._link.failures.denied.issuperset(addresses)

    def _gives_up(self, route: _Route) -> bool:
        """Returns whether waiting cannot help, because the client has no address left that may lead to the group."""
        if self._dials:
            return False
        all_are_forbidden = bool(route.place.nodes) and all(map(self._objection, route.place.nodes))
        hopeless = all_are_forbidden and not self._unconnected_addresses()
        return self._once or hopeless or self._is_denied(route)

    async def _choose_wire(self, route: _Route) -> Wire | None:
        """Asks where the group is, and returns a connection to the best node that the client can reach."""
        link = self._link
        since = link.loop.time() - _AVOID_SECONDS
        route.failed_at = {node: at for node, at in route.failed_at.items() if at > since}
        # A node that has refused may be removed, and then never learns of a new group. So ask another one.
        all_connected_have_failed = all(node in route.failed_at for node in link.wires())
        if all_connected_have_failed:
            await self._connect(*sorted(self._learned.keys() - link.wires().keys()))
        if wires := list(link.wires().values()):
            if not route.place.nodes:
                not_failed = [wire for wire in wires if wire.node_id not in route.failed_at]
                if not_failed:
                    wires = not_failed
            self._questions += 1  # the nodes take turns, because one that is cut off knows only old places
            asked = wires[self._questions % len(wires)]
            with suppress(PaxosError):  # the last known place may still be right
                route.place = await link.locate(asked, route.name)
                self._learned |= route.place.addresses
                if not route.place.nodes:
                    return asked  # this node will catch up, or say why the call is refused
        for node in self._nodes_by_preference(route):
            if node not in link.wires():
                await self._connect(node)
            if node not in link.wires() and node not in self._learned:
                await self._ask_for_address(node, route)
            if (wire := link.wires().get(node)) is not None:
                return wire
        return None

    def _nodes_by_preference(self, route: _Route) -> list[int]:
        """Returns the group's nodes in the order of LOCATE. The link's own node may come first, and failed nodes come last."""
        # The user has chosen a node, so only the spread of the load is a reason to leave it.
        own = self._link.wire
        preferred = None
        if own is not None and (route.place.everywhere or self._once or own.address.startswith("unix:")):
            preferred = own.node_id
        return sorted(route.place.nodes, key=lambda node: (route.failed_at.get(node, -math.inf), node != preferred))

    async def _ask_for_address(self, node: int, route: _Route) -> None:
        """Asks each connected node, because one that is cut off names only the addresses on its own side."""
        for wire in self._link.wires().values():
            with suppress(PaxosError):
                if wire.open:
                    place = await self._link.locate(wire, route.name)
                    self._learned |= place.addresses
            if node in self._learned:
                await self._connect(node)
                return

    # -- the leader

    def position_of(self, group: TargetGroup) -> Position | None:
        """Returns the highest position in the answers that leaders have given for a group. May be called on any thread."""
        if (lead := self._leads.get(group.name)) is None or not lead.positions:
            return None
        _, group_id, _ = position = max(lead.positions.copy().values())
        return position if group.wire_name in (lead.name, f"{lead.name}\0{group_id}") else None

    def lead_of(self, group: TargetGroup) -> Lead | None:
        """Counts a request. Returns the group's lead if that has a connection to the leader. May be called on any thread."""
        if (lead := self._leads.get(name := group.name)) is None:
            if len(self._leads) >= _MOST_ROUTES:  # none is dropped, because stale reads need its positions
                return None
            lead = self._leads.setdefault(name, Lead(name))
        lead.requests += 1
        if lead.requests < BUSY_REQUESTS:
            return None
        if (wire := lead.wire) is not None and wire.open and not wire.retired:
            return lead
        if lead not in self._watches:
            with suppress(RuntimeError):  # another thread has closed the loop
                self._link.loop.call_soon_threadsafe(self._watch_soon, lead)
        return None

    def _watch_soon(self, lead: Lead) -> None:
        if lead not in self._watches and not self._link.closed:
            self._watches[lead] = self._link.loop.create_task(self._watch(lead))

    async def _watch(self, lead: Lead) -> None:
        try:
            with suppress(PaxosError):  # the group's calls go to the own node now, and their callers get the reason
                await self._follow_leader(lead)
            lead.wire, lead.requests = None, 0
            await asyncio.sleep(_ASK_SECONDS)
        finally:
            lead.wire = None
            del self._watches[lead]

    async def _follow_leader(self, lead: Lead) -> None:
        """Follows the leader that the own node names, for as long as the group is busy and the leader is of use."""
        link, group, rpc = self._link, TargetGroup(lead.name), RPCS["NEXTLEADER"]
        known: list[Leader | None] = []
        while True:
            reply, args = link.loop.create_future(), (rpc.encode({"known": known}),)
            poll = Call(reply, group, "NEXTLEADER", _ASK_SECONDS, args, False, hold_seconds=rpc.hold, is_long_poll=True)
            link.begin(poll)
            leader = rpc.decode(await reply)
            if [leader] != known:
                known, lead.wire = [leader], None
                if leader is not None:
                    lead.turn_to(leader.node_id)
                    link.leave_former_leaders()
                    lead.wire = await self._reach_leader(leader.node_id, link.own_wire(group))
                    if lead.wire is None:
                        return
            elif lead.wire is None or lead.wire.retired or lead.requests < BUSY_REQUESTS:
                return
            else:
                lead.requests = min(lead.requests - BUSY_REQUESTS, BUSY_REQUESTS)

    async def _reach_leader(self, node: int, own: Wire | None) -> Wire | None:
        """Returns a connection to the leader, if it is better than the connection to the own node."""
        link = self._link
        has_failed = link.loop.time() < link.failures.as_leader.get(node, -math.inf) + _AVOID_LEADER_SECONDS
        if own is None or own.node_id == node or has_failed:
            return None
        # A near follower answers a read after one round trip to a far leader. A call to that leader would need two.
        if own.address.startswith("unix:") and not all(address.startswith("unix:") for address in link.addresses):
            return None
        if node not in link.wires():
            await self._connect(node)
        while node not in link.wires() and self._dials:
            await asyncio.wait(self._dials.values(), return_when=asyncio.FIRST_COMPLETED)
        for wire in link.wires().values():
            if wire.crowded and wire is not link.wire and not link.routes:
                wire.retire()  # other clients may need the connection more
        leader = link.wires().get(node)
        if leader is None:
            link.failures.as_leader[node] = link.loop.time()
            return None
        return leader if leader.round_trip <= own.round_trip + _DETOUR_SECONDS else None

    # -- connecting

    def _objection(self, node: int) -> str:
        """Returns why the client must not dial the learned address of a node, or "" if there is no such reason."""
        if node not in self._learned:
            return ""
        return objection_to(self._learned[node], self._link.addresses, self._link.credentials.tls_ca is not None)

    def learned(self) -> list[tuple[str, int]]:
        """Returns the new addresses that the client may dial, each with its node."""
        safe = [(address, node) for node, address in self._learned.items() if not self._objection(node)]
        return [(address, node) for address, node in safe if address not in self._link.addresses]

    def _unconnected_addresses(self) -> list[str]:
        """Returns the given addresses to which the client has no connection."""
        used = {wire.address for wire in self._link.wires().values()}
        return [address for address in self._link.addresses if address not in used]

    async def _connect(self, *nodes: int) -> None:
        """Tries to reach one of the nodes. Given addresses come first, because a node does not know a translated address."""
        await self._dial_all([(address, 0) for address in self._unconnected_addresses()])
        if self._link.wires().keys().isdisjoint(nodes):
            await self._dial_all([(address, node) for address, node in self.learned() if node in nodes])

    async def _dial_all(self, targets: list[tuple[str, int]]) -> None:
        """Dials the targets in parallel, and waits a short time for them. Slower dials go on in the background."""
        loop = self._link.loop
        for target in targets:
            if target not in self._dials and loop.time() >= self._redial_at.get(target, 0):
                self._dials[target] = loop.create_task(self._dial(*target))
        if dials := [self._dials[target] for target in targets if target in self._dials]:
            await asyncio.wait(dials, timeout=_DIAL_SECONDS)

    async def _dial(self, address: str, node: int) -> None:
        try:
            wire = await self._link.reach(address, node)
        finally:
            del self._dials[address, node]
        if wire is None or self._link.wires().get(wire.node_id) is not wire:
            self._redial_at[address, node] = self._link.loop.time() + _REDIAL_SECONDS
            if wire is not None:  # another address has led to the same node
                wire.retire()
