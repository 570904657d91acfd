"""Quotas and fair scheduling for the clients of a node, so that one user cannot starve the others.

A node has one :class:`Budgets`, which its port ``serve=`` (server.py) and its Redis port (kv/connection.py) both use. Each
connection has an :class:`Account`, through which it reports what it uses. All connections of one user at one port add up in that
user's :class:`Share`. This is local to the node: nothing here is replicated.

**Quotas.** A :class:`Budget` limits each of three resources: connections, subscriptions, and buffered bytes. A user's quota is
7/8 of what the other users leave free. So the next user finds some capacity, and nobody has to configure a quota. A connection or
a subscription above the quota is refused. Bytes are counted only when they are already in memory, so they need back-pressure:

    the user's bytes         what the node does
    up to half its quota     nothing
    above half               The user is *short of bytes*. The node stops reading from its connections that buffer much. If
                             unread replies are a cause, it also defers the user's reads.
    ... for GRACE_SECONDS    It closes the largest connections of this user, because they may have stalled.
    above the quota          It closes the largest connections of the user that has the most bytes.

Back-pressure begins at half, because the other half is for data that the node cannot defer, such as the results of writes.

**Time of the event loop.** This is similar to deficit round robin (Shreedhar and Varghese, 1995), with seconds in place of
bytes. A *round* is one iteration of the event loop. In each round, each active user gets the same time slice. In a *step*, one
connection starts some commands, between ``begin_step`` and ``end_step``. A step is not interrupted, so it may overrun the slice.
The excess is deducted from the user's next rounds. While only one user is active, its connections skip this accounting.

A *heavy* step, such as a large write or many new subscriptions, fits no time slice, and most of its work comes later. So its user
*rests* after it, while another user competes: it gets no time slices for up to a multiple of the step's estimated cost.

The states of a connection:

                 begin_step: the slice is used up, or the user rests
    running  ------------------------------------------------------------>  in Share.waiting_for_time
       |  ^                                                                       |         ^
       |  +-------------------- _next_round: the user has time again -------------+         | bytes were freed, or the
       |                                                                                    | periodic check is due
       +---- wait_for_bytes: the user is short of bytes ----------------->  in Share.waiting_for_bytes

Writes to many groups at once are throttled in addition; see :mod:`paxos.remote.server.bursts`.
"""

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
#: A connection with at most this many bytes goes on while its user is short of bytes. So status calls still work.
FEW_BYTES: Final = 1 << 16
#: Seconds for which a user may stay short of bytes. Its largest connections are then closed.
GRACE_SECONDS: Final = 10.0
#: A connection that starts more than this many commands at once must call :meth:`Budgets.begin_rounds`.
MANY_COMMANDS: Final = 32
#: The minimum charge for a command.
_COMMAND_SECONDS: Final = 10e-6
#: The shortest and the longest time slice of a user in a round. Only a long round (see below) exceeds the longest one.
_MIN_SLICE_SECONDS: Final = 40e-6
_MAX_SLICE_SECONDS: Final = 0.01
#: If other work makes a round this long, the users together get half as much time. Else requests would wait unseen in their
#: sockets while commands are slow, and could neither be refused early nor overtake others (rule 91).
_LONG_ROUND_SECONDS: Final = 0.03
#: The estimated work outside a step: for each byte of a large request or reply, and for each new subscription.
SECONDS_PER_BYTE: Final = 4e-9
SUBSCRIPTION_SECONDS: Final = 20e-6
#: A step with this much estimated work is heavy.
_HEAVY_SECONDS: Final = 200e-6
#: After a heavy step, a user rests for at most this multiple of the step's cost.
_REST_FACTOR: Final = 6
#: A user takes part in the rounds for this long after its last request. This is also the interval between two checks of a user
#: that is short of bytes, and the cap on the estimated work that one step is charged for.
_ACTIVE_SECONDS: Final = 0.05
#: After a user's request, other users yield for this many seconds. So a user with a few calls per second barely slows them down.
_RECENT_SECONDS: Final = 0.005


class Share:
    """The resources and the waiting connections of one user at one port. This object outlasts the user's connections."""

    def __init__(self, name: str = "unauthenticated", operator: bool = False) -> None:
        self.name = name
        self.operator = operator  # whether the user may use the reserve of each budget

        # -- bytes; the user's total is in `Budgets.bytes`
        self.arriving_bytes = 0  # of requests that have not begun
        self.unread_bytes = 0  # of replies that the clients have not read
        #: The bytes of calls that still wait, although their connections have ended. They have a limit of their own.
        self.left_behind_bytes = 0
        #: Whether the user has more than half of its quota.
        self.short_of_bytes = False
        #: Whether the user is short of bytes, and unread replies are more than a quarter of its bytes.
        self.must_defer_reads = False
        self.short_since: float | None = None  # the time of the first check that has found the present shortage
        self.check_scheduled = False  # whether `Budgets._check_shortage` will be called
        #: The connection that may receive the rest of its request despite the shortage.
        self.finisher: Account | None = None
        self.waiting_for_bytes: OrderedDict[Account, None] = OrderedDict()

        # -- time
        self.spent_seconds = 0.0  # in this round, plus the excess from earlier rounds
        self.resting = False  # whether `Budgets._end_rest` will be called
        self.waiting_for_time: OrderedDict[Account, None] = OrderedDict()

        # -- bursts of writes; see bursts.py
        #: For each group in the present burst: a function that returns whether the last write to that group has ended.
        self.burst: dict[bytes, Callable[[], bool]] = {}
        #: None, unless writes are paused between two bursts. Then it has a callback for each connection whose write waits.
        self.paused_writers: dict[Callable[[], None], None] | None = None

    def pause_writes(self) -> None:
        """Makes new writes wait until :meth:`resume_writes`."""
        self.paused_writers = {}

    def resume_writes(self) -> None:
        """Ends the pause. The first connection goes to the back of the queue, because it filled the previous burst."""
        waiting = list(self.paused_writers or ())
        self.paused_writers = None
        for resume in waiting[1:] + waiting[:1]:
            resume()


class Budget:
    """The total of one resource, and how much of it each user has. It only counts: the callers enforce the quota."""

    def __init__(self, what: str, total: int) -> None:
        self._what, self.total = what, total
        self.used = 0
        self.used_by: Counter[Share] = Counter()

    def resize(self, total: int) -> None:
        """Changes the total."""
        self.total = total

    def add(self, share: Share, amount: int) -> None:
        """Charges ``amount`` to a user. A negative amount is a refund."""
        self.used += amount
        self.used_by[share] += amount

    def available(self, share: Share) -> int:
        """Returns how much more a user may take. It is negative if the user is above its quota."""
        reserved_for_operators = 0 if share.operator else self.total // 8
        own = self.used_by[share]
        used_by_others = self.used - own
        quota = (self.total - reserved_for_operators - used_by_others) * 7 // 8
        return quota - own

    def refusal(self, share: Share) -> Overloaded:
        """Returns the error for a user who is at the limit."""
        return Overloaded(
            f"the user {share.name} has {self.used_by[share]:,} of the {self.total:,} {self._what} that this node allows, "
            "and the rest is for other users: use fewer, or use another node"
        )


def connections_for(files: int) -> Budget:
    """Returns the budget of a process that may open ``files`` files. A negative number means that there is no limit.

    Clients get half of the descriptors: 6/16 for this budget, 1/16 for connections that are starting, and 1/16 for the metrics.
    """
    return Budget("connections", MOST_CONNECTIONS if files < 0 else min(MOST_CONNECTIONS, files * 6 // 16))


class Budgets:
    """The budgets of one node, and the scheduler of its rounds.

    Use it in the event loop of the node's ports. The exception is ``subscriptions``, which belongs to the thread that applies
    the log.
    """

    def __init__(self) -> None:
        self.connections = connections_for(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        self.subscriptions = Budget("subscriptions", MOST_SUBSCRIPTIONS)
        self.bytes = Budget("bytes of requests, replies and events", MOST_BYTES)
        self.unauthenticated: dict[UnauthenticatedClient, None] = {}  # the oldest comes first
        #: The only active user, unless it is short of bytes or sends a lot. Its connections need not call ``begin_step``.
        self.sole_user: Share | None = None
        self._bytes_lock = threading.Lock()  # any thread may charge a reply to `bytes`
        self._accounts: dict[Account, None] = {}  # of all open connections
        self._shares: dict[tuple[str, bytes], Share] = {}  # by port and user name
        self._nobody = Share()  # for the connections that count for no user
        self._active: dict[Share, float] = {}  # the time of each active user's last request
        self._time_slice = _MAX_SLICE_SECONDS
        self._in_round = False  # whether `_next_round` will be called
        self._round_began_at = 0.0
        self._step_seconds = 0.0  # the time of all steps in this round

    # -- connections

    def is_crowded(self) -> bool:
        """Whether a new unauthenticated client displaces the oldest one."""
        return len(self._accounts) > self.connections.total

    def is_full(self, starting: int) -> bool:
        """Whether a port must refuse a connection before it knows the user. ``starting`` connections have no account yet."""
        # Together with the 1/16 for starting connections, 6/16 of the descriptors become 7/16; see `connections_for`.
        return len(self._accounts) + starting >= self.connections.total * 7 // 6

    # -- time

    def has_rival(self, share: Share, work_seconds: float = 0.0) -> bool:
        """Whether another user competes with this one. Users that rest, or whose writes are paused, do not count.

        A rival waits for a time slice, has sent a request recently, or has a write in flight. No request could arrive while the
        caller blocked the loop for ``work_seconds``, so "recently" reaches back that much further.
        """
        since = asyncio.get_running_loop().time() - work_seconds - _RECENT_SECONDS
        return any(
            other.waiting_for_time
            or self._active.get(other, since) > since
            or not all(has_ended() for has_ended in other.burst.values())
            for other in self._shares.values()
            if other is not share and other.paused_writers is None and not other.resting
        )

    def call_after_rivals(self, share: Share, seconds: float, then: Callable[[], None]) -> None:
        """Calls ``then`` once no other user competes with this one, or after ``seconds`` at the latest."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds

        def poll(had_rival: bool) -> None:
            seconds_left = deadline - loop.time()
            if seconds_left > 0:
                has_rival = self.has_rival(share)
                # One check is not enough. After a long step of the loop, a rival may only just have got its last reply.
                if has_rival or had_rival:
                    loop.call_later(min(seconds_left, _RECENT_SECONDS / 2), poll, has_rival)
                    return
            then()

        # A timer lets the loop first receive the requests that have arrived. A user rests only if it had a rival.
        loop.call_later(0, poll, share.resting)

    def begin_rounds(self) -> None:
        """Makes all connections use ``begin_step``, also those of a sole user, and schedules the next round."""
        if self.sole_user is not None:
            self._active[self.sole_user] = asyncio.get_running_loop().time()
            self.sole_user = None
        if not self._in_round:
            loop = asyncio.get_running_loop()
            self._in_round = True
            self._round_began_at = loop.time()
            self._step_seconds = 0.0
            loop.call_soon(self._next_round)

    def _next_round(self) -> None:
        """Gives each active user a new time slice, and resumes its waiting connections until that slice is used up."""
        self._in_round = False
        now = asyncio.get_running_loop().time()
        since = now - _ACTIVE_SECONDS
        self._active = {share: at for share, at in self._active.items() if at > since or share.waiting_for_time}
        active = list(self._active)

        previous_slice = self._time_slice
        if len(active) > 1:
            # The lightest user sets the length of a slice, so that it waits little. If all users are busy, batches are large.
            least_spent = min([previous_slice, *[share.spent_seconds for share in active]])
            self._time_slice = min(_MIN_SLICE_SECONDS + least_spent, _MAX_SLICE_SECONDS)
        else:
            self._time_slice = _MAX_SLICE_SECONDS
        other_work = now - self._round_began_at - self._step_seconds
        if active and other_work >= _LONG_ROUND_SECONDS:
            self._time_slice = max(self._time_slice, other_work / 2 / len(active))

        for share in active:
            share.spent_seconds = max(share.spent_seconds - previous_slice, 0)
            while share.waiting_for_time and share.spent_seconds < self._time_slice and not share.resting:
                account, _ = share.waiting_for_time.popitem(last=False)
                account._resume()  # runs a step, which adds to `spent_seconds` and may begin the next round

        if any(share.waiting_for_time and not share.resting for share in active):
            self.begin_rounds()
        elif len(self._active) == 1 and not self._in_round:
            only = active[0]
            if not only.short_of_bytes and not only.resting:
                self.sole_user = only

    def _add_step_seconds(self, seconds: float) -> None:
        self._step_seconds += seconds

    def _end_rest(self, share: Share) -> None:
        share.resting = False
        self.begin_rounds()

    # -- bytes

    def _update_pressure(self, share: Share) -> None:
        used = self.bytes.used_by[share]
        # Above half of its quota, a user has more than it may still take.
        share.short_of_bytes = used > max(self.bytes.available(share), 0)
        share.must_defer_reads = share.short_of_bytes and 4 * share.unread_bytes > used
        if not share.short_of_bytes:
            share.short_since = None

    def _schedule_shortage_check(self, share: Share) -> None:
        if not share.check_scheduled:
            share.check_scheduled = True
            asyncio.get_running_loop().call_later(_ACTIVE_SECONDS, self._check_shortage, share)
        self.begin_rounds()  # back-pressure happens in `begin_step`, which a sole user would skip

    def _check_shortage(self, share: Share) -> None:
        """Enforces the grace period, and lets the user's waiting connections retry. Repeats until the shortage is over.

        This needs a timer, because the quota also grows when other users free bytes.
        """
        share.check_scheduled = False
        now = asyncio.get_running_loop().time()
        self._update_pressure(share)
        while _grace_is_over(share, now):
            self._drop_largest_connection(share)
        if share.short_of_bytes:
            if share.short_since is None:
                share.short_since = now
            self._schedule_shortage_check(share)
        self._retry_waiting_for_bytes(share, len(share.waiting_for_bytes))

    def _retry_waiting_for_bytes(self, share: Share, count: int) -> None:
        """Queues ``count`` connections for a time slice. Their next ``begin_step`` checks the bytes again."""
        for _ in range(count):
            account, _ = share.waiting_for_bytes.popitem(last=False)
            account._wait_for_time_slice()

    def _drop_largest_connection(self, share: Share) -> None:
        accounts = (account for account in self._accounts if account.share is share)
        largest = max(accounts, key=lambda account: account.charged_bytes)
        largest._drop(self.bytes.refusal(share))


def _grace_is_over(share: Share, now: float) -> bool:
    since = share.short_since  # read it once, because another thread may reset it
    return share.short_of_bytes and since is not None and now - since >= GRACE_SECONDS


_OF_NODES: Final[WeakKeyDictionary[object, Budgets]] = WeakKeyDictionary()


def budgets_of(node: object) -> Budgets:
    """Returns the budgets of a node. ``node`` is the public object or its runtime; both have the same budgets."""
    return _OF_NODES.setdefault(RUNTIMES.get(node) or node, Budgets())


class Account:
    """One connection's use of the budgets.

    ``take_commands`` makes the connection run a step, after it has waited. ``drop`` disconnects the client with a reason. It must
    call :meth:`close` before it returns, because its callers loop until enough bytes are free.
    """

    def __init__(
        self, budgets: Budgets, port: str, take_commands: Callable[[], None], drop: Callable[[str | Overloaded], None]
    ) -> None:
        self._budgets, self._port, self._take_commands, self._drop = budgets, port, take_commands, drop
        self._now = asyncio.get_running_loop().time
        #: The user that the connection counts for. It differs from the authenticated user until ``assign_user`` succeeds.
        self.user = NOBODY
        self.share = budgets._nobody
        #: All bytes that are charged to this connection. The next three numbers are parts of it.
        self.charged_bytes = 0
        self._arriving_bytes = 0
        self._unread_bytes = 0
        self._event_bytes = 0
        #: Whether the connection is in one of the two queues of its share. It must not read until ``take_commands`` is called.
        self.is_waiting = False
        #: Whether the connection must end its step, and must use ``begin_step`` even if it belongs to the sole user.
        self.step_is_heavy = False
        self._step_began_at = 0.0
        self._estimated_seconds = 0.0  # work outside the steps that is not charged yet
        # The last report of `report_left_behind`. It remembers the share, because `close` resets `self.share`.
        self._left_behind: tuple[Share, int] | None = None
        #: The limits of a client that has not authenticated.
        self.unauthenticated: UnauthenticatedClient | None = None
        budgets._accounts[self] = None

    # -- the user

    def limit_unauthenticated(
        self, user: User, tunnel: Tunnel | None, commands: int, port_is_full: bool = False
    ) -> None:
        """Begins, enforces or ends the limits for an unauthenticated client. ``commands``: how many it has just sent."""
        budgets, limits = self._budgets, self.unauthenticated
        authenticated = user is not NOBODY and (tunnel is None or tunnel.open)
        # If the user is at its connection limit, keep these limits: the client may still authenticate as another user.
        admitted = authenticated and self.assign_user(user) is None
        closed = self not in budgets._accounts
        if admitted or closed:
            if limits is not None:
                limits.leave()
                self.unauthenticated = None
        elif limits is None:
            self.unauthenticated = UnauthenticatedClient(
                budgets.unauthenticated, port_is_full or budgets.is_crowded(), self._drop
            )
        else:
            limits.count_commands(commands)

    def assign_user(self, user: User) -> Overloaded | None:
        """Charges the connection to a user. If that user has too many connections, returns the error instead."""
        budgets = self._budgets
        share = budgets._nobody
        if user is not NOBODY and self in budgets._accounts:
            share = budgets._shares.setdefault((self._port, user.name), Share(user.name.decode()))
            share.operator = user.operator
            if share is not self.share and budgets.connections.available(share) < 1:
                return budgets.connections.refusal(share)
        if share is not self.share:
            if self.share is not budgets._nobody:
                budgets.connections.add(self.share, -1)
            if share is not budgets._nobody:
                budgets.connections.add(share, 1)
            with budgets._bytes_lock:
                self._refund_all_bytes()  # the next `report_bytes` charges them to the new user
                self.share = share
        self.user = user
        return None

    def close(self) -> None:
        """Releases everything that is charged to this connection. Idempotent."""
        self._take_commands, self._drop = lambda: None, lambda why: None  # ends the cycle of references
        self.share.waiting_for_time.pop(self, None)
        self.share.waiting_for_bytes.pop(self, None)
        self.assign_user(NOBODY)
        with self._budgets._bytes_lock:
            self._refund_all_bytes()
            self._budgets._accounts.pop(self, None)

    # -- bytes

    def report_bytes(self, arriving: int, calls: int, unread: int, events: int = 0) -> None:
        """Reports all bytes that the connection buffers now, in place of the previous report. This may drop any connection.

        The bytes are those of requests that have not begun, of calls in flight, of unread replies, and of subscribed events.
        """
        budgets, share = self._budgets, self.share
        self._event_bytes = events
        with budgets._bytes_lock:
            growth = arriving + calls + unread + events - self.charged_bytes
            self._charge_bytes(growth, arriving - self._arriving_bytes, unread - self._unread_bytes)
        if growth < 0 and share.waiting_for_bytes:
            budgets._retry_waiting_for_bytes(share, 1)
        # The user may be above its quota only because others have taken more. So the largest user loses the connections.
        while share.short_of_bytes and self.charged_bytes and budgets.bytes.available(share) < 0:
            largest_user, _ = budgets.bytes.used_by.most_common(1)[0]
            budgets._drop_largest_connection(largest_user)
        if share.short_of_bytes:
            budgets._schedule_shortage_check(share)

    def add_reply(self, size: int) -> None:
        """Charges a reply's bytes without waiting for the next ``report_bytes``. May be called on any thread."""
        with self._budgets._bytes_lock:
            self._charge_bytes(size, 0, size)
        self.add_estimated_work(size * SECONDS_PER_BYTE)

    def report_left_behind(self, size: int) -> None:
        """Reports the bytes of the calls that outlast the connection. The first report must come before ``close``."""
        share, previous_size = (self.share, 0) if self._left_behind is None else self._left_behind
        share.left_behind_bytes += size - previous_size
        self._left_behind = share, size

    def left_behind_refusal(self, small: bool) -> Overloaded | None:
        """Returns an error if the user's closed connections have left too many bytes in calls that still wait.

        Without this limit, a client could exceed its quota by reconnecting. A ``small`` call has a somewhat higher limit.
        """
        if self.share.left_behind_bytes <= self._budgets.bytes.total // (6 if small else 8):
            return None
        return Overloaded(
            f"calls of the user {self.share.name} with {self.share.left_behind_bytes:,} bytes still wait at this node, "
            "although their clients have gone. Try again later, or use another node"
        )

    def _charge_bytes(self, total: int, arriving: int, unread: int) -> None:
        """Adds three differences to the counters of the connection and of its user. The caller holds the lock."""
        if self not in self._budgets._accounts:  # closed
            return
        share = self.share
        self.charged_bytes += total
        self._arriving_bytes += arriving
        self._unread_bytes += unread
        share.arriving_bytes += arriving
        share.unread_bytes += unread
        if arriving < 0 and share.finisher is self:  # its request has left the buffer
            share.finisher = None
        self._budgets.bytes.add(share, total)
        self._budgets._update_pressure(share)

    def _refund_all_bytes(self) -> None:
        self._charge_bytes(-self.charged_bytes, -self._arriving_bytes, -self._unread_bytes)

    def _try_to_become_finisher(self) -> bool:
        """Returns whether this connection may receive the rest of its request, although its user is short of bytes.

        A partial request frees its bytes only after the rest has arrived. If such requests are most of the user's bytes, and all
        connections waited, that would be a deadlock. So one connection at a time goes on.
        """
        share = self.share
        mostly_arriving = 2 * share.arriving_bytes > self._budgets.bytes.used_by[share]
        if share.finisher is None and self._arriving_bytes and mostly_arriving:
            share.finisher = self
        return share.finisher is self

    def wait_for_bytes(self) -> None:
        """Makes the connection wait until its user may have capacity again."""
        if not self.is_waiting:
            self.is_waiting = True
            self.share.waiting_for_bytes[self] = None
            self._budgets._schedule_shortage_check(self.share)

    # -- time

    def begin_step(self, most: int) -> int:
        """Returns how many commands the connection may start now, up to ``most``. Call ``end_step`` after the commands.

        If the result is 0, ``is_waiting`` is set.
        """
        budgets, share = self._budgets, self.share
        self._step_began_at = budgets._active[share] = self._now()
        budgets.begin_rounds()
        # Buffered events do not count here. The client fetches them with a call, so a wait would keep them in memory.
        must_wait_for_bytes = share.short_of_bytes and self.charged_bytes - self._event_bytes > FEW_BYTES
        if must_wait_for_bytes and not self._try_to_become_finisher():
            self.wait_for_bytes()
        elif (share.spent_seconds >= budgets._time_slice or share.resting) and not self.is_waiting:
            self._wait_for_time_slice()
        if self.is_waiting:
            return 0
        if share.short_of_bytes:
            return 1
        commands_in_slice = int((budgets._time_slice - share.spent_seconds) / _COMMAND_SECONDS)
        # Allow a few more, so that a short pipeline is not split. Any excess time is deducted from the user's next rounds.
        return min(most, commands_in_slice + MANY_COMMANDS // 2)

    def end_step(self, commands: int) -> None:
        """Charges the user for the time since ``begin_step``, and for the estimated work. A heavy step may begin a rest."""
        budgets, share, now = self._budgets, self.share, self._now()
        elapsed = now - self._step_began_at
        share.spent_seconds += max(commands * _COMMAND_SECONDS, elapsed)
        budgets._add_step_seconds(elapsed)
        if self.is_waiting:
            # The estimated work is charged when the connection resumes. So the waiting connections do not all read in one round.
            return
        cost = min(self._estimated_seconds + now - self._step_began_at, _ACTIVE_SECONDS)
        if self.step_is_heavy and budgets.has_rival(share, cost):
            share.resting = True
            budgets.call_after_rivals(share, _REST_FACTOR * cost, lambda: budgets._end_rest(share))
        else:
            share.spent_seconds += min(self._estimated_seconds, _ACTIVE_SECONDS)
        self._estimated_seconds = 0.0
        self.step_is_heavy = False

    def add_estimated_work(self, seconds: float) -> None:
        """Records work outside a step, for ``end_step`` to charge. Any thread may call it: a lost update is harmless."""
        self._estimated_seconds += seconds
        self.step_is_heavy = self._estimated_seconds >= _HEAVY_SECONDS

    def _wait_for_time_slice(self) -> None:
        self.is_waiting = True
        self.share.waiting_for_time[self] = None
        self._budgets._active[self.share] = self._now()
        self._budgets.begin_rounds()

    def _resume(self) -> None:
        self.is_waiting = False
        self._take_commands()
