"""Chooses the connection for each call. Each group has a :class:`Route`.

The first group has an *own node*: the first address that answers, and after a failure the next one. Its route is the *home*.
Another group uses the home until a node says that the group is elsewhere. Then it is *located*: the router asks where the group
is (LOCATE), and the best of those nodes becomes its own node. Calls wait while their route has no connection.

**Why a cache is enough.** A route is only a hint. Each node checks each call, and refuses it without effect if it cannot serve
the group. So an outdated route costs time, but gives no wrong result.

**An address is not a node.** One address may lead to several nodes, or to a proxy that has forgotten a connection. So a client
with nowhere else to go dials it again when its node is in trouble.

**The leader** gets the writes and the linearizable reads of a busy group, which saves a hop. Meanwhile the client watches the
leader at the own node (NEXTLEADER). The own node gets every call that the leader refuses or loses. It may lag behind the leader's
answers, so a stale read names their position in the log. A node that lacks it makes the read linearizable (rule 94).
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Coroutine, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from paxos.errors import AccessDenied, NodeClosed, NotAvailable, NotHere, PaxosError
from paxos.group.tasks.completion import Completion, complete
from paxos.group.tasks.verdict import Verdict, judged
from paxos.remote.client._session import Call
from paxos.remote.client.connection import TICK_SECONDS, Dialer, NodeConnection
from paxos.remote.client.failures import HAND_OVER_SECONDS, SILENT_SECONDS, Kind, Way
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc.rpcs import RPCS, Place
from paxos.status import Leader

#: The calls of a group go to its leader while it has counted so many requests. Each long poll takes as many away.
BUSY_REQUESTS: Final = 16
_AVOID_SECONDS: Final = 10.0  # a node that has failed a group is its last choice for this long
_AVOID_LEADER_SECONDS: Final = 30.0  # after a refusal or a silence, the client does not go to a leader for this long
_DETOUR_SECONDS: Final = 0.02  # the round trip to a leader may exceed that to the own node by this much
_ASK_SECONDS: Final = 1.0  # the timeout of the router's own questions, and the pause after a failed watch
_STAGGER_SECONDS: Final = 0.3  # after this time, the router tries the next address, while the dialling goes on
_REDIAL_SECONDS: Final = 0.5  # the pause after a dial that has brought no new connection
_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.02, 0.5  # between two rounds of a search; it doubles with each round
_MOST_ROUTES: Final = 65_536
_LEADER, _HOME, _GIVEN = Way.LEADER, Way.HOME, Way.GIVEN

#: The state that an answer has shown: the client's moves, the group's id, and its applied instances. Later is higher.
Position = tuple[int, int, int]


def _redial_pause(silent_seconds: float) -> float:
    """Returns the seconds between two dials of a silent address. A long silence gets fewer dials."""
    return max(min(silent_seconds, _AVOID_SECONDS) / 8, _STAGGER_SECONDS)


@dataclass(slots=True, eq=False)
class Route:
    """The way to one group. Sessions update ``requests`` and the positions, on any thread."""

    name: str
    own: NodeConnection | None = None  # of the home, or of a located group
    place: Place | None = None  # of a located group: its nodes, with the best one first
    failed_at: dict[int, float] = field(default_factory=dict)  # by node: when it last failed a call of this group
    waiting: list[Call] = field(default_factory=list)  # the calls that wait for a connection
    requests: int = 0  # that could go to the leader
    leader_id: int = 0  # the last leader that the own node has named
    leader: NodeConnection | None = None  # to that leader, while new calls go there
    #: The subscriptions that have no cursor yet, and between them the futures of the writes that wait for earlier ones.
    subscribing: OrderedDict[object, Completion | None] = field(default_factory=OrderedDict)
    seen: Position | None = None  # the highest position in any answer
    shown: Position | None = None  # in any answer of a leader that was not the own node

    def end_subscribing(self, subscription: object) -> None:
        """Notes that a subscription has begun or failed. Lets the writes go on that wait for no other one."""
        self.subscribing.pop(subscription, None)
        while (turn := next(iter(self.subscribing.values()), None)) is not None:
            del self.subscribing[turn]
            complete(turn, None)


class Router:
    """The routes of one link. ``route``, ``own`` and ``choose`` may be called on any thread."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer, self._loop = dialer, dialer.loop
        self.home = Route("")
        self._routes = {"": self.home}
        self._kept = {"": self.home}  # the routes that outlast the cache, because stale reads need their positions
        self._follows, self._has_choice = True, len(dialer.addresses) > 1
        self._turn = 0  # the index in the dialer's targets of the home's node, or of the one that is tried next
        self._tasks: dict[Hashable, asyncio.Task[Any]] = {}
        self._waiting: dict[Route, None] = {}  # the routes that `_end_late` will look at
        self._redial_at: dict[tuple[str, int], float] = {}
        self._look_at = 0.0  # the earliest time for the next look behind the only address
        self._bad_leaders: dict[int, float] = {}  # by node: when it last refused or missed a call
        self._questions = 0  # counts the LOCATE requests, so that the nodes take turns
        self._closed = False

    def stay_at_home(self) -> None:
        """Follows neither groups nor leaders to other nodes."""
        self._follows = self._has_choice = False

    def spawn(self, key: Hashable, work: Coroutine[Any, Any, Any]) -> None:
        """Runs ``work``, unless a task with this key runs. A task that has ended but is not reaped yet counts as gone."""
        if self._closed or (key in self._tasks and not self._tasks[key].done()):
            work.close()
            return
        self._tasks[key] = task = self._loop.create_task(work)
        task.add_done_callback(lambda _: self._tasks.get(key) is task and self._tasks.pop(key))

    def end(self) -> list[asyncio.Task[Any]]:
        """Ends all waiting calls. Cancels all tasks, and returns them."""
        self._closed = True
        for route in list(self._waiting):
            self._settle(route, None)
        return [task for task in self._tasks.values() if task.cancel()]

    # -- choosing

    def route(self, name: str) -> Route:
        """Returns the route of a group, and creates it if necessary. A full cache drops its oldest route."""
        if (route := self._routes.get(name)) is None:
            if len(self._routes) >= _MOST_ROUTES:
                self._routes.pop(next(iter(self._routes.copy())), None)
            route = self._routes.setdefault(name, self._kept.get(name) or Route(name))
        return route

    def own(self, name: str) -> NodeConnection | None:
        """Returns the connection to the own node of a group, if it takes calls."""
        route = self._routes.get(name)
        own = self.home.own if route is None or route.place is None else route.own
        return own if own is not None and own.is_usable else None

    def choose(self, call: Call) -> NodeConnection | None:
        """Returns the connection for a call, or None if it must ``wait``. If it gets no route, it must await subscriptions."""
        route, way = self._routes.get(call.group.name) or self.route(call.group.name), call.way
        if route.subscribing and call.changes and call.route is None:
            return None
        if way is _LEADER and (self._has_choice or route.place) and route.requests + 1 >= BUSY_REQUESTS:
            if (leader := route.leader) is None or not leader.is_usable:
                if ("watch", route) not in self._tasks:
                    with suppress(RuntimeError):  # another thread has closed the loop
                        self._loop.call_soon_threadsafe(lambda: self.spawn(("watch", route), self._watch(route)))
            elif call.session is None:
                call.aim(route, True)
                return leader
        call.aim(route, False)
        own: NodeConnection | None = call.on
        if own is None:
            own = (self.home if route.place is None else self._route_of(call)).own
            if own is None or not own.is_usable:
                return None
        return None if way is _GIVEN and own.address not in self._dialer.addresses else own

    def _route_of(self, call: Call) -> Route:
        """Returns the route whose own node gets a call."""
        uses_home = call.route.place is None or call.way is _GIVEN or (call.way is _HOME and call.session is None)
        route: Route = self.home if uses_home else call.route
        return route

    def send(self, call: Call) -> None:
        """Sends a call, as soon as there is a connection."""
        if (connection := self.choose(call)) is not None:
            connection.send(call)
        else:
            self.wait(call)

    def wait(self, call: Call) -> None:
        """Takes a call for which ``choose`` has no connection. One without a name ends as soon as there is one."""
        route = self._route_of(call)
        if call.way is _GIVEN:
            if route.own is not None:
                route.own.retire()
            route.own, self._turn = None, 0
        call.start(self._loop.time())
        route.waiting.append(call)
        if self._closed:
            self._settle(route, None)
            return
        if not self._waiting:
            self._loop.call_later(TICK_SECONDS, self._end_late)
        self._waiting[route] = None
        self.spawn(route, self._search(route))

    def waiting(self) -> list[Call]:
        return [call for route in self._waiting for call in route.waiting]

    def _end_late(self) -> None:
        now, late = self._loop.time(), list[tuple[Call, Route]]()
        for route in self._waiting:
            late += [(call, route) for call in route.waiting if now >= call.until]
            route.waiting = [call for call in route.waiting if now < call.until]
        self._waiting = {route: None for route in self._waiting if route.waiting}
        if self._waiting and not self._dialer.owner.leave_if_forked():
            self._loop.call_later(TICK_SECONDS, self._end_late)
        for call, route in late:
            call.end(judged(NotAvailable(self._explain(route, "no node could be reached in time")), Verdict.AGAIN))

    def _settle(self, route: Route, connection: NodeConnection | None) -> None:
        """Gives a route its own node, and sends the waiting calls. Without a connection, refuses them."""
        route.own, waiting, route.waiting = connection, route.waiting, []
        for call in waiting:
            if self._closed:
                call.end(judged(NodeClosed("this client was closed"), Verdict.FINAL))
            elif connection is None:
                error_type = AccessDenied if self._is_denied(route) else NotAvailable
                call.refuse(error_type(self._explain(route, "no node lets this client in")))
            elif call.way is _GIVEN and connection.address not in self._dialer.addresses:
                call.end(NotAvailable(self._explain(route, "this call concerns the given node, which is away")))
            elif not call.name:
                call.end(None)
            elif not call.completion.done():  # the caller may have cancelled it
                self.send(call)

    def _explain(self, route: Route, at_home: str) -> str:
        dialer, reasons = self._dialer, []
        if route.place is None or not route.place.nodes:
            text = at_home if route.place is None else f"no node has said in time where group {route.name!r} is"
            return f"{text} ({dialer.all_reasons()})"
        for node in sorted(route.place.nodes):
            address = dialer.learned.get(node, "")
            why = dialer.objection(node) or dialer.reasons.get(address, "no answer for this group")
            reasons.append(f"node {node} at {address}: {why}" if address else f"node {node}: {why}")
        return (
            f"group {route.name!r} is on the nodes {sorted(route.place.nodes)}, but none has served this client "
            f"({'; '.join(reasons)}). If they run, give the client addresses at which it reaches them"
        )

    # -- failures

    def is_located(self, call: Call) -> bool:
        return call.route.place is not None and call.way is not _GIVEN

    def count_nodes(self, call: Call) -> int:
        """Returns at how many nodes a call may try."""
        if call.way is _GIVEN:
            return 1
        if (place := call.route.place) is None:
            return len(self._dialer.addresses if self._dialer.step_timeout else self._dialer.targets)
        return len(place.nodes) or 2  # the search before the second attempt finds the real number

    def note_refusal(self, connection: NodeConnection, call: Call, error: Exception) -> None:
        """Makes the next calls of a group go to another node, if it has one."""
        route = call.route
        may_locate = route.name and self._follows and call.way is not _GIVEN
        if may_locate and route.place is None and (isinstance(error, NotHere) or self._dialer.learned):
            route.place, route.own = Place(), connection
        if may_locate and route.place is not None:  # other groups still need the connection
            if route.own is connection:
                route.own, route.failed_at[connection.node_id] = None, self._loop.time()
        elif self.count_nodes(call) > 1:
            connection.retire()
        elif call.way is not _GIVEN:
            self.has_way_out(connection, is_silent=False)
        if isinstance(error, NodeClosed):
            connection.retire()

    def note_bad_leader(self, connection: NodeConnection, route: Route) -> None:
        self._bad_leaders[connection.node_id] = self._loop.time()
        if route.leader is connection:
            route.leader = None

    def note_silence(self, connection: NodeConnection) -> None:
        """Leaves a node whose machine may be dead. A whole zone may be gone, so it also ends idle connections."""
        now = self._loop.time()
        self._bad_leaders[connection.node_id] = now
        if not connection.retired and connection.heard_at < now - SILENT_SECONDS:
            for other in self._dialer.by_node().values():
                if other is not connection and not other.calls and other.heard_at < now - SILENT_SECONDS:
                    other.retire()
                    if other is self.home.own:
                        self.home.own = None  # it has not failed, so it keeps its turn
        connection.retire()

    def has_way_out(self, connection: NodeConnection, is_silent: bool) -> bool:
        """Returns whether a call that leaves a connection gets another one. If not, looks behind the only address."""
        if len(self._dialer.targets) > 1 or connection.retired:
            return True
        if self._dialer.probes and (now := self._loop.time()) >= self._look_at:
            # A dial may reach the silent node again, so the next one does not wait for it.
            waited = now - connection.heard_at if connection.calls else 0
            self._look_at = now + (_redial_pause(waited) if is_silent else SILENT_SECONDS)
            self.spawn(now, self._look_behind(connection, is_silent))
        return False

    async def _look_behind(self, old: NodeConnection, is_silent: bool) -> None:
        """Dials the given address again. The home moves if another node answers, or if only the old connection is silent."""
        heard_at = old.heard_at
        if (new := await self._dialer.reach(self._dialer.addresses[0])) is None:
            return
        if is_silent and new.node_id == old.node_id:  # a node that was merely busy answers on both connections
            await asyncio.sleep(HAND_OVER_SECONDS + new.round_trip)
        is_better = new.node_id != old.node_id or (is_silent and old.heard_at == heard_at)
        if new.is_usable and (self.own("") is None or (is_better and self.home.own is old)):
            self._settle(self.home, new)
            new = old
        new.retire()

    # -- the search for an own node

    async def _search(self, route: Route) -> None:
        """Looks for a connection until it has one, no call waits, or there is no hope."""
        pause = _FIRST_PAUSE_SECONDS
        while route.waiting:
            if route.own is not None and not route.own.is_usable:
                if route is self.home:
                    self._turn += 1
                else:
                    route.failed_at[route.own.node_id] = self._loop.time()
                route.own = None
            begun = self._loop.time()
            found = await (self._next_address() if route is self.home else self._best_node(route))
            if found is None and route is self.home and self._loop.time() >= begun + SILENT_SECONDS:
                self.spawn("redial", self._redial())
            if found is not None and found.node_id in route.failed_at:
                await asyncio.sleep(pause)  # all nodes refuse, so do not spin
            if route.own is not None and route.own.is_usable:  # a look behind the address was faster
                self._settle(route, route.own)
            elif found is not None or self._is_hopeless(route):
                self._settle(route, found)
            else:
                await asyncio.sleep(pause)
                pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)

    async def _redial(self) -> None:
        """Overlaps the dials of the only address, because each may reach the same silent node."""
        dialer, begun = self._dialer, self._loop.time()

        async def dial() -> None:
            if (new := await dialer.reach(dialer.addresses[0])) is not None:
                self._settle(self.home, new) if self.own("") is None else new.retire()

        while self.home.waiting and len(dialer.targets) == 1 and dialer.probes:
            self.spawn(now := self._loop.time(), dial())
            await asyncio.sleep(_redial_pause(now - begun))

    def _is_denied(self, route: Route) -> bool:
        """Returns whether all nodes of a located group, or else all given nodes, have refused the credentials."""
        dialer = self._dialer
        if route.place is not None and route.place.nodes and dialer.by_node():
            return dialer.denied.issuperset([dialer.learned.get(node, "") for node in route.place.nodes])
        return dialer.denied.issuperset(dialer.addresses)

    def _is_hopeless(self, route: Route) -> bool:
        """Returns whether waiting cannot help, because the client has no address left that may lead to the group."""
        if route.place is not None:
            if self._dials():
                return False
            if route.place.nodes and all(map(self._dialer.objection, route.place.nodes)) and not self._unconnected():
                return True
        return bool(self._dialer.step_timeout) or self._is_denied(route)

    async def _next_address(self) -> NodeConnection | None:
        targets = self._dialer.targets[: len(self._dialer.addresses) if self._dialer.step_timeout else None]
        for _ in targets:
            address, node = targets[self._turn % len(targets)]
            found = next((each for each in self._dialer.by_node().values() if each.address == address), None)
            if found := found or await self._dial(address, node):
                return found
            self._turn += 1
        return None

    async def _best_node(self, route: Route) -> NodeConnection | None:
        """Asks where a group is, and returns a connection to the best of its nodes that the client can reach."""
        dialer, since = self._dialer, self._loop.time() - _AVOID_SECONDS
        route.failed_at = failed_at = {node: at for node, at in route.failed_at.items() if at > since}
        # A node that has refused may be removed, and then never learns of a new group. So ask another one.
        if failed_at.keys() >= dialer.by_node().keys():
            await self._connect(*sorted(dialer.learned.keys() - dialer.by_node().keys()))
        place = route.place or Place()
        if connections := list(dialer.by_node().values()):
            if not place.nodes:
                connections = [each for each in connections if each.node_id not in failed_at] or connections
            self._questions += 1  # the nodes take turns, because one that is cut off knows only old places
            asked = connections[self._questions % len(connections)]
            with suppress(PaxosError):  # the last known place may still be right
                route.place = place = await self._locate(asked, route.name)
                if not place.nodes:
                    return asked  # this node will catch up, or say why the call is refused
        # The user has chosen a node, so only the spread of the load is a reason to leave it.
        home = self.own("")
        stays = home is not None and (place.everywhere or dialer.step_timeout or home.address.startswith("unix:"))
        preferred = home.node_id if home and stays else None
        for node in sorted(place.nodes, key=lambda node: (failed_at.get(node, -math.inf), node != preferred)):
            await self._connect(node)
            for other in dialer.by_node().values():  # a node that is cut off names only the addresses on its own side
                if node not in dialer.by_node() and node not in dialer.learned:
                    with suppress(PaxosError):
                        await self._locate(other, route.name)
                    if node in dialer.learned:
                        await self._connect(node)
            if (connection := dialer.by_node().get(node)) is not None:
                return connection
        return None

    async def _locate(self, connection: NodeConnection, name: str) -> Place:
        """Asks one node where a group is. A group that the user may not see has no nodes."""
        try:
            place: Place = await self._ask("", "LOCATE", Kind.PINNED, connection, name=name)
        except AccessDenied:
            return Place()
        self._dialer.learn(place.addresses)
        return place

    async def _ask(self, group: str, rpc_name: str, kind: Kind, on: NodeConnection | None, **arguments: object) -> Any:
        rpc, reply = RPCS[rpc_name], self._loop.create_future()
        words = (rpc.encode(arguments),)
        self.send(Call(reply, TargetGroup(group), rpc_name, _ASK_SECONDS, words, kind, hold=rpc.hold, on=on))
        return rpc.decode(await reply)

    # -- the leader

    async def _watch(self, route: Route) -> None:
        """Follows the leader that the own node names, for as long as the group is busy and the leader is of use."""
        known: list[Leader | None] = []
        pause = _ASK_SECONDS
        with suppress(PaxosError):  # the group's calls go to the own node now, and their callers get the reason
            while route.name in self._kept or len(self._kept) < _MOST_ROUTES:
                self._kept[route.name] = route
                leader = await self._ask(route.name, "NEXTLEADER", Kind.POLL, None, known=known)
                if [leader] != known:
                    known, route.leader = [leader], None
                    if leader is not None:
                        route.leader_id = leader.node_id
                        for connection in list(self._dialer.connections):
                            connection.check(self._dialer.probes)  # takes the calls back from a former leader
                        route.leader = await self._reach_leader(leader.node_id, route.name)
                        if route.leader is None:
                            break
                elif route.leader is None or not route.leader.is_usable:
                    break
                elif route.requests < BUSY_REQUESTS:
                    pause = 0  # nothing has failed, so the next burst may go to the leader
                    break
                else:
                    route.requests = min(route.requests - BUSY_REQUESTS, BUSY_REQUESTS)
        route.leader, route.requests = None, 0
        await asyncio.sleep(pause)

    async def _reach_leader(self, node: int, name: str) -> NodeConnection | None:
        """Returns a connection to the leader, if it is better than the connection to the own node."""
        dialer, own = self._dialer, self.own(name)
        has_failed = self._loop.time() < self._bad_leaders.get(node, -math.inf) + _AVOID_LEADER_SECONDS
        if own is None or own.node_id == node or has_failed:
            return None
        # A near follower answers a read after one round trip to a far leader. A call to that leader would need two.
        if own.address.startswith("unix:") and not all(address.startswith("unix:") for address in dialer.addresses):
            return None
        await self._connect(node)
        while node not in dialer.by_node() and (dials := self._dials()):
            await asyncio.wait(dials, return_when=asyncio.FIRST_COMPLETED)
        for connection in dialer.by_node().values():
            if connection.crowded and connection is not self.home.own and not dialer.learned:
                connection.retire()  # other clients may need the connection more
        if (leader := dialer.by_node().get(node)) is None:
            self._bad_leaders[node] = self._loop.time()
        elif leader.round_trip > own.round_trip + _DETOUR_SECONDS:  # either end may have been busy when it was measured
            begun = self._loop.time()
            await self._ask("", "LOCATE", Kind.PINNED, leader, name=name)
            leader.note_round_trip(self._loop.time() - begun)
        return leader if leader and leader.round_trip <= own.round_trip + _DETOUR_SECONDS else None

    # -- dialling

    def _dials(self) -> list[asyncio.Task[Any]]:
        return [task for each in self._dialer.targets if (task := self._tasks.get(each)) and not task.done()]

    def _unconnected(self) -> list[tuple[str, int]]:
        """Returns the given targets to which the client has no connection."""
        used = {connection.address for connection in self._dialer.by_node().values()}
        return [(address, 0) for address in self._dialer.addresses if address not in used]

    async def _connect(self, *nodes: int) -> None:
        """Tries to reach one of the nodes. Given addresses come first, because a node does not know a translated address."""
        for targets in self._unconnected(), [target for target in self._dialer.targets if target[1] in nodes]:
            if not self._dialer.by_node().keys().isdisjoint(nodes):
                return
            for target in targets:
                if self._loop.time() >= self._redial_at.get(target, -math.inf):
                    self.spawn(target, self._dial(*target))
            if dials := [self._tasks[target] for target in targets if target in self._tasks]:
                await asyncio.wait(dials, timeout=_STAGGER_SECONDS)  # slower dials go on in the background

    async def _dial(self, address: str, node: int) -> NodeConnection | None:
        """Returns the client's one connection to the node at an address."""
        new = await self._dialer.reach(address, node)
        connection = new and self._dialer.by_node().get(new.node_id, new)
        if new is None or connection is not new:
            self._redial_at[address, node] = self._loop.time() + _REDIAL_SECONDS
            if new is not None:
                new.retire()
        return connection
