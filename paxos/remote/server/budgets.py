"""The budgets for the clients of a node: connections, subscriptions, bytes, and time of the event loop.

The port ``serve=`` and the port for Redis clients have the same :class:`Budgets`. Each connection has an :class:`Account`.

A user that holds half of its share of the bytes is *tight*. The node then stops reading its large requests, as
back-pressure on its clients. The other half is for data that the node cannot defer, such as the results of writes.

While several users are active, each gets the same time in a *round*, which is an iteration of the event loop.
A *heavy* step, such as a large write or many new subscriptions, fits no time slice, and most of its work comes later. So its user
*rests* after it, while another user has light work.
"""

from __future__ import annotations

import asyncio
import resource
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary

from paxos.errors import Overloaded
from paxos.node.node_runtime import RUNTIMES
from paxos.remote.server.tls_transport import Tunnel
from paxos.remote.server.unauthenticated import UnauthenticatedClient
from paxos.remote.server.users import NOBODY, User
from paxos.syscalls import available_memory

#: The totals of a node. A low limit of open files lowers the number of connections.
MOST_CONNECTIONS: Final = 16_000
MOST_SUBSCRIPTIONS: Final = 1 << 17
MOST_BYTES: Final = min(max(available_memory() // 8, 256 << 20), 1 << 30)
#: A connection that holds at most this many bytes is not paused while its user is tight. So status calls still work.
FEW_BYTES: Final = 1 << 16
#: Seconds for which a user may stay tight (short of bytes). Its largest connections are then closed, as they may have stalled.
GRACE_SECONDS: Final = 10.0
#: A connection that starts more than this many commands at once must call :meth:`Budgets.begin_rounds`.
MANY_COMMANDS: Final = 32
#: In seconds: the minimum charge for a command, and the shortest and the longest time slice of a user in a round.
_COMMAND_SECONDS, _MIN_SLICE_SECONDS, _MAX_SLICE_SECONDS = 10e-6, 40e-6, 0.01
#: If other work makes a round this long, the users together get half as much time. Else requests would wait unseen in their
#: sockets while commands are slow, and could neither be refused early nor overtake others (rule 91).
_LONG_ROUND_SECONDS: Final = 0.03
#: Seconds charged per byte of a large request or reply, and per new subscription. A step that costs _HEAVY_SECONDS or more is
#: heavy.
SECONDS_PER_BYTE, SUBSCRIPTION_SECONDS, _HEAVY_SECONDS = 4e-9, 20e-6, 200e-6
_REST_FACTOR: Final = 6  # after a heavy step, a user pauses for this multiple of the step's cost
#: Seconds for which a user counts as active, and between two checks of a tight user.
_ACTIVE_SECONDS: Final = 0.05
#: After a user's request, other users yield for this many seconds. So a user with a few calls per second barely slows them down.
_RECENT_SECONDS: Final = 0.005


class Share:
    """The state of one user of one port."""

    def __init__(self, name: str = "unauthenticated", operator: bool = False) -> None:
        self.name, self.operator = name, operator
        self.arriving = self.unread = 0  # bytes of requests that have not begun, and of unread replies
        self.left_behind = 0  # bytes of calls that still wait, although their connections have ended
        self.tight = False
        self.clogged = False  # whether the user is tight, partly because of unread replies
        self.tight_since = 0.0
        self.watched = False  # whether `Budgets._look` will be called
        self.finisher: Account | None = None
        self.spent = 0.0  # seconds used in this round, plus the excess from earlier rounds
        self.rests = False  # whether `Budgets._wake` will be called
        self.wave: dict[bytes, Callable[[], bool]] = {}  # whether the last write to a group has ended; see `waves`
        self.paused: dict[Callable[[], None], None] | None = None  # between two waves: callbacks for the next wave
        self.for_time_slice: OrderedDict[Account, None] = OrderedDict()  # the connections that wait for a time slice
        self.for_capacity: OrderedDict[Account, None] = OrderedDict()

    def pause(self) -> None:
        """Makes new writes wait until :meth:`go_on`."""
        self.paused = {}

    def go_on(self) -> None:
        """Ends the pause. The first connection goes to the back of the queue, because it filled the previous wave."""
        waiting, self.paused = list(self.paused or ()), None
        for take in waiting[1:] + waiting[:1]:
            take()


class Budget:
    """A limit that all users share. An eighth is reserved for operators. A user may hold 7/8 of what the others leave."""

    def __init__(self, what: str, total: int) -> None:
        self._what, self.total = what, total
        self.used = 0
        self.held: Counter[Share] = Counter()

    def resize(self, total: int) -> None:
        """Changes the total."""
        self.total = total

    def add(self, share: Share, amount: int) -> None:
        """Charges ``amount`` to a user. A negative amount is a refund."""
        self.used += amount
        self.held[share] += amount

    def available(self, share: Share) -> int:
        """Returns how much more a user may take. It is negative if the user has too much."""
        total, own = self.total - (0 if share.operator else self.total // 8), self.held[share]
        return (total - self.used + own) * 7 // 8 - own

    def refusal(self, share: Share) -> Overloaded:
        """Returns the error for a user who is at the limit."""
        return Overloaded(
            f"the user {share.name} has {self.held[share]:,} of the {self.total:,} {self._what} that this node allows, "
            "and the rest is for other users: use fewer, or use another node"
        )


def connections_for(files: int) -> Budget:
    """Returns the budget of a process that may open ``files`` files.

    Clients get half of the descriptors: 6/16 for this budget, 1/16 for connections that are starting, and 1/16 for the metrics.
    """
    return Budget("connections", MOST_CONNECTIONS if files < 0 else min(MOST_CONNECTIONS, files * 6 // 16))


class Budgets:
    """The budgets of one node. Use them in the event loop of its ports, but ``subscriptions`` on its applying thread."""

    def __init__(self) -> None:
        self.connections = connections_for(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        self.subscriptions = Budget("subscriptions", MOST_SUBSCRIPTIONS)
        self.bytes = Budget("bytes of requests, replies and events", MOST_BYTES)
        self.unauthenticated: dict[UnauthenticatedClient, None] = {}
        #: The only active user, unless it is short of bytes or sends a lot. Its connections need not ask for a time slice.
        self.alone: Share | None = None
        self._lock = threading.Lock()  # for `bytes`
        self._accounts: dict[Account, None] = {}
        self._shares: dict[tuple[str, bytes], Share] = {}
        self._nobody = Share()
        self._active: dict[Share, float] = {}  # the time of each active user's last request
        self._time_slice = _MAX_SLICE_SECONDS
        self._in_round = False  # whether `_next_round` will be called
        self._round_begun = 0.0
        self._served = 0.0  # the seconds of all users in this round

    def crowded(self) -> bool:
        """Whether a new unauthenticated client displaces the oldest one."""
        return len(self._accounts) > self.connections.total

    def full(self, starting: int) -> bool:
        """Whether a port must refuse a connection before it knows the user."""
        return len(self._accounts) + starting >= self.connections.total * 7 // 6

    def has_rival(self, share: Share, work: float = 0.0) -> bool:
        """Whether another user waits, or was active just before the last ``work`` seconds. Ignores paused and resting users."""
        since = asyncio.get_running_loop().time() - work - _RECENT_SECONDS
        return any(
            other.for_time_slice
            or self._active.get(other, since) > since
            or not all(ended() for ended in other.wave.values())
            for other in self._shares.values()
            if other is not share and other.paused is None and not other.rests
        )

    def give_way(self, share: Share, seconds: float, then: Callable[[], None]) -> None:
        """Calls ``then`` once no other user competes with this one, or after ``seconds`` at the latest."""
        loop = asyncio.get_running_loop()
        end = loop.time() + seconds

        def look(had_rival: bool) -> None:
            # One check is not enough. After a long step of the loop, a rival may only just have got its last reply.
            if (left := end - loop.time()) > 0 and ((has_rival := self.has_rival(share)) or had_rival):
                loop.call_later(min(left, _RECENT_SECONDS / 2), look, has_rival)
            else:
                then()

        loop.call_later(0, look, share.rests)  # the loop first receives the requests that have arrived

    def begin_rounds(self) -> None:
        """Makes all connections ask for their time slice."""
        if self.alone is not None:
            self._active[self.alone], self.alone = asyncio.get_running_loop().time(), None
        if not self._in_round:
            loop = asyncio.get_running_loop()
            self._in_round, self._round_begun, self._served = True, loop.time(), 0.0
            loop.call_soon(self._next_round)

    def _next_round(self) -> None:
        self._in_round = False
        now = asyncio.get_running_loop().time()
        since, other_work = now - _ACTIVE_SECONDS, now - self._round_begun - self._served
        self._active = {share: at for share, at in self._active.items() if at > since or share.for_time_slice}
        active, last = list(self._active), self._time_slice
        # The lightest user sets the length of a time slice, so that it waits little. If all users are busy, batches are large.
        least = min([last, *[share.spent for share in active]])
        self._time_slice = (
            min(_MIN_SLICE_SECONDS + least, _MAX_SLICE_SECONDS) if len(active) > 1 else _MAX_SLICE_SECONDS
        )
        if active and other_work >= _LONG_ROUND_SECONDS:
            self._time_slice = max(self._time_slice, other_work / 2 / len(active))
        for share in active:
            share.spent = max(share.spent - last, 0)
            while share.for_time_slice and share.spent < self._time_slice and not share.rests:
                share.for_time_slice.popitem(last=False)[0]._resume()
        if any(share.for_time_slice and not share.rests for share in active):
            self.begin_rounds()
        elif len(self._active) == 1 and not (self._in_round or active[0].tight or active[0].rests):
            self.alone = active[0]

    def _note_served(self, seconds: float) -> None:
        self._served += seconds

    def _wake(self, share: Share) -> None:
        share.rests = False
        self.begin_rounds()

    def _update_pressure(self, share: Share) -> None:
        held = self.bytes.held[share]
        share.tight = held > max(self.bytes.available(share), 0)
        share.clogged = share.tight and 4 * share.unread > held
        if not share.tight:
            share.tight_since = 0.0

    def _watch(self, share: Share) -> None:
        if not share.watched:
            share.watched = True
            asyncio.get_running_loop().call_later(_ACTIVE_SECONDS, self._look, share)
        self.begin_rounds()

    def _look(self, share: Share) -> None:
        """Lets the waiting connections of a user that was short of bytes retry. Other users may also have freed bytes."""
        share.watched, now = False, asyncio.get_running_loop().time()
        self._update_pressure(share)
        while share.tight and now - (share.tight_since or now) >= GRACE_SECONDS:
            self._end_largest(share)
        if share.tight:
            share.tight_since = share.tight_since or now
            self._watch(share)
        self._retry(share, len(share.for_capacity))

    def _retry(self, share: Share, count: int) -> None:
        for _ in range(count):
            share.for_capacity.popitem(last=False)[0]._wait_for_time_slice()

    def _end_largest(self, share: Share) -> None:
        largest = max((one for one in self._accounts if one.share is share), key=lambda one: one.held)
        largest._drop(self.bytes.refusal(share))


_OF_NODES: Final[WeakKeyDictionary[object, Budgets]] = WeakKeyDictionary()


def budgets_of(node: object) -> Budgets:
    """Returns the budgets of a node, or of its runtime."""
    return _OF_NODES.setdefault(RUNTIMES.get(node) or node, Budgets())


class Account:
    """One connection's use of the budgets. ``take`` resumes the connection after a wait. ``drop`` must call :meth:`close`."""

    def __init__(
        self, budgets: Budgets, port: str, take: Callable[[], None], drop: Callable[[str | Overloaded], None]
    ) -> None:
        self._budgets, self._port, self._take, self._drop = budgets, port, take, drop
        self._now = asyncio.get_running_loop().time
        self.user, self.share = NOBODY, budgets._nobody
        self.held = self._arriving = self._unread = self._events = 0
        #: Whether the connection must not read until ``take`` is called.
        self.waits = False
        #: Whether the connection must end its step, and ask for its time slice even if its user is alone.
        self.heavy = False
        self._begun = self._owed = 0.0
        self._left: tuple[Share, int] | None = None
        #: The limits of a client that has not authenticated.
        self.unauthenticated: UnauthenticatedClient | None = None
        budgets._accounts[self] = None

    def limit_unauthenticated(
        self, user: User, tunnel: Tunnel | None, commands: int, port_is_full: bool = False
    ) -> None:
        """Begins, enforces or ends the limits for an unauthenticated client. ``commands``: how many it has just sent."""
        budgets, unauthenticated = self._budgets, self.unauthenticated
        known = user is not NOBODY and (tunnel is None or tunnel.open)
        # If the user is at its connection limit, keep these limits: the client may still authenticate as another user.
        if (known and not self.enter(user)) or self not in budgets._accounts:
            if unauthenticated is not None:
                unauthenticated.leave()
                self.unauthenticated = None
        elif unauthenticated is None:
            self.unauthenticated = UnauthenticatedClient(
                budgets.unauthenticated, port_is_full or budgets.crowded(), self._drop
            )
        else:
            unauthenticated.count_commands(commands)

    def enter(self, user: User) -> Overloaded | None:
        """Charges the connection to a user, or returns why that user has no capacity for it."""
        budgets, share = self._budgets, self._budgets._nobody
        if user is not NOBODY and self in budgets._accounts:
            share = budgets._shares.setdefault((self._port, user.name), Share(user.name.decode()))
            share.operator = user.operator
            if share is not self.share and budgets.connections.available(share) < 1:
                return budgets.connections.refusal(share)
        if share is not self.share:
            budgets.connections.add(self.share, -(self.share is not budgets._nobody))
            budgets.connections.add(share, share is not budgets._nobody)
            with budgets._lock:
                self._count(-self.held, -self._arriving, -self._unread)  # the next `hold` counts them for the new user
                self.share = share
        self.user = user
        return None

    def close(self) -> None:
        """Releases everything that is charged to this connection. Idempotent."""
        self.share.for_time_slice.pop(self, None)
        self.share.for_capacity.pop(self, None)
        self.enter(NOBODY)
        with self._budgets._lock:
            self._count(-self.held, -self._arriving, -self._unread)
            self._budgets._accounts.pop(self, None)

    # -- bytes

    def hold(self, arriving: int, calls: int, unread: int, events: int = 0) -> None:
        """Reports the bytes of the connection. If the share is exceeded, the user that holds the most loses connections."""
        budgets, share, self._events = self._budgets, self.share, events
        with budgets._lock:
            more = arriving + calls + unread + events - self.held
            self._count(more, arriving - self._arriving, unread - self._unread)
        if more < 0 and share.for_capacity:
            budgets._retry(share, 1)
        while share.tight and self.held and budgets.bytes.available(share) < 0:
            budgets._end_largest(budgets.bytes.held.most_common(1)[0][0])
        if share.tight:
            budgets._watch(share)

    def leave_behind(self, size: int) -> None:
        """Reports the bytes of the calls that outlast the connection. The first report must come before ``close``."""
        share, before = self._left or (self.share, 0)
        share.left_behind += size - before
        self._left = share, size

    def left_too_much(self, small: bool) -> Overloaded | None:
        """Returns an error if the user's closed connections have left too many bytes in calls that still wait."""
        if self.share.left_behind <= self._budgets.bytes.total // (6 if small else 8):
            return None
        return Overloaded(
            f"calls of the user {self.share.name} with {self.share.left_behind:,} bytes still wait at this node, "
            "although their clients have gone. Try again later, or use another node"
        )

    def add_reply(self, size: int) -> None:
        """Charges a reply's bytes without waiting for the next ``hold``. May be called on any thread."""
        with self._budgets._lock:
            self._count(size, 0, size)
        self.owe(size * SECONDS_PER_BYTE)

    def _count(self, more: int, arriving: int, unread: int) -> None:
        if self not in self._budgets._accounts:
            return
        share = self.share
        self.held += more
        self._arriving += arriving
        self._unread += unread
        share.arriving += arriving
        share.unread += unread
        if arriving < 0 and share.finisher is self:
            share.finisher = None
        self._budgets.bytes.add(share, more)
        self._budgets._update_pressure(share)

    def _may_finish(self) -> bool:
        """Lets one connection at a time receive the rest of its request. Otherwise partial requests could deadlock."""
        share = self.share
        if share.finisher is None and self._arriving and 2 * share.arriving > self._budgets.bytes.held[share]:
            share.finisher = self
        return share.finisher is self

    # -- time slices

    def time_slice(self, most: int) -> int:
        """Returns how many commands the connection may start now. If 0, ``waits`` is set. Call ``spend`` after the commands."""
        budgets, share = self._budgets, self.share
        self._begun = budgets._active[share] = self._now()
        budgets.begin_rounds()
        if share.tight and self.held - self._events > FEW_BYTES and not self._may_finish():
            self.wait_for_capacity()
        elif (share.spent >= budgets._time_slice or share.rests) and not self.waits:
            self._wait_for_time_slice()
        if self.waits:
            return 0
        # Do not split a short pipeline. Any excess time is deducted from the user's next rounds.
        return (
            1
            if share.tight
            else min(most, MANY_COMMANDS // 2 + int((budgets._time_slice - share.spent) / _COMMAND_SECONDS))
        )

    def spend(self, commands: int) -> None:
        """Charges the user for the time since ``time_slice``, and for the work that ``owe`` has recorded."""
        budgets, share, now = self._budgets, self.share, self._now()
        share.spent += max(commands * _COMMAND_SECONDS, now - self._begun)
        budgets._note_served(now - self._begun)
        if self.waits:  # charge `_owed` on resuming, so that waiting connections do not all receive in one round
            return
        if self.heavy and budgets.has_rival(share, work := min(self._owed + now - self._begun, _ACTIVE_SECONDS)):
            share.rests = True
            budgets.give_way(share, _REST_FACTOR * work, lambda: budgets._wake(share))
        else:
            share.spent += min(self._owed, _ACTIVE_SECONDS)
        self._owed, self.heavy = 0.0, False

    def owe(self, seconds: float) -> None:
        """Records work outside the time slice, for ``spend`` to charge. Any thread may call it: a lost update is harmless."""
        self._owed += seconds
        self.heavy = self._owed >= _HEAVY_SECONDS

    def wait_for_capacity(self) -> None:
        """Makes the connection wait until its user may have capacity again."""
        if not self.waits:
            self.waits, self.share.for_capacity[self] = True, None
            self._budgets._watch(self.share)

    def _wait_for_time_slice(self) -> None:
        self.waits, self.share.for_time_slice[self] = True, None
        self._budgets._active[self.share] = self._now()
        self._budgets.begin_rounds()

    def _resume(self) -> None:
        self.waits = False
        self._take()
