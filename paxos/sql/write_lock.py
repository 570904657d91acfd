"""How the connections of a process take the write lock of a database, wait for it, and hand it on.

:mod:`paxos.sql.database` has the replicated queue of the processes, and :mod:`paxos.sql.presence` keeps their places.

    take -- True --> the transaction runs --> keeps (at its commit) --> end
     ^  | False
     +- wait

``who`` is a connection's session. One connection at a time is *active*: it acts for the process in the replicated queue. While
a connection is active or waits, the process *shows its presence* with a file lock. Its node releases the write lock once the
process has been absent for a *grace* period. While other processes wait, a busy process keeps the lock for a time *slice*.

The active connection may invite waiting autocommit (*lone*) writes as *guests* into its commit, a *chain* (rule 70). Safety
does not depend on the write lock: each commit names the state that it has read, its *base*, and fails if that is outdated.
"""

import contextlib
import copy
import logging
import math
import secrets
import threading
from collections.abc import Callable, Container
from dataclasses import dataclass
from time import monotonic
from typing import Final, Protocol

from paxos.api.events import SyncSubscription
from paxos.api.group import SyncGroup
from paxos.errors import NotAvailable, PaxosError
from paxos.sql.commit_chain import CommitChain
from paxos.sql.errors import MayBeCommitted, NotCommitted
from paxos.sql.presence import GRACE_SECONDS, LINGER_SECONDS, LONG_SECONDS, Presence
from paxos.sql.protocol import (
    MOST_WAITERS,
    PART_SECONDS,
    Change,
    Holder,
    Leave,
    Take,
    WriteLock,
    read_lock,
    topic,
)
from paxos.syscalls import process_name

# While others wait, a busy process keeps the write lock for this many times the duration of a hand-over.
_SLICE_FACTOR: Final = 10
#: A commit checks for disk space if it has more pages than this, or if the database grows past a multiple of this number.
UNASKED_PAGES: Final = 64
# All times are seconds. None of them matters for safety.
_ROUND_SECONDS: Final = 0.25  # the limit for the sum of the time slices of all queued processes
#: The bounds of the estimated hand-over time. A process counts as busy if it begins its next transaction within that time.
_HAND_OVER_SECONDS: Final = 0.005, LINGER_SECONDS
_GATHER_SECONDS: Final = 0.02  # the longest time that a commit waits for the statements of its guests
_SILENT_SECONDS: Final = 0.25  # if a holder's node is silent for this long, the holder counts as in a transaction
_GONE_SECONDS: Final = 0.05  # how long a refused connection keeps its place if it does not wait
_COMING_SECONDS: Final = 0.5  # how long a connection keeps its place after a wait
_RELEASE_SECONDS: Final = 0.25  # the time limit for releasing the write lock at exit; the network delay is added
_LEASE_SECONDS: Final = 2.0  # how long a process keeps its place if its node is silent; at least lock_timeout / 30
_SUBSCRIBED_SECONDS: Final = 10.0  # a subscription stays open for this long after the last wait

logger = logging.getLogger("paxos.sql")


class SharedDatabase(Protocol):
    """The state that the sessions of a process share for one database; see :mod:`paxos.sql.session`."""

    title: str
    group: SyncGroup
    gone: bool
    boot: str

    @property
    def closed(self) -> bool: ...
    @property
    def folder(self) -> str: ...
    def locate(self, stale: bool) -> object: ...


@dataclass(slots=True)
class _Place:
    """A connection that wants the write lock."""

    #: When the place expires, because SQLite does not report that it has stopped waiting.
    until: float = math.inf
    #: Whether the connection is waiting, or has just waited. If not, it may have given up, so others may overtake it.
    coming: bool = False
    waited: bool = False
    #: Whether the connection was last refused because another process had committed.
    overtaken: bool = False
    #: Whether the connection has an autocommit write that may join a commit chain.
    lone: bool = False


class WriteLocks:
    """Manages two queues for a write lock: this process waits among other processes, and its connections wait in turn."""

    def __init__(self, shared: SharedDatabase, limit: float) -> None:
        self._shared, self._limit = shared, limit
        self.owner = secrets.randbelow((1 << 63) - 1) + 1
        self.write_lock = WriteLock(-1, 0, 0, b"", 0, (), False, False)
        self._lock = threading.RLock()  # acquire directly: `with self._changed` runs Python, so Ctrl-C could leak it
        self._changed = threading.Condition(self._lock)
        self._places: dict[object, _Place] = {}
        #: The connection that acts on behalf of the process.
        self.active: object = None
        self._chain: CommitChain | None = None  # the chain of the active connection
        self._presence, self._site = Presence(self.owner), ""  # `_site` is the site sent with the last `take`
        self._grace = 0.0  # the node tolerates one absence of this length
        self._back_by = -math.inf  # when the grace for the current absence ends
        self._may_be_dequeued = False  # whether the node may have seen this process absent, and may be dequeuing it
        self._asked_at = math.inf  # when other processes began to wait for this one
        self._begun_at = self._ended_at = self._waited_at = -math.inf
        self._back_to_back = False  # whether the last transaction has begun soon after the one before it
        self._hand_over_seconds = _HAND_OVER_SECONDS[0]
        # The duration of the fastest `take` so far, or 0. A read, or a distant node's answer, may take twice as long.
        self._fastest_take = 0.0
        self._events: SyncSubscription | None = None
        self._listener: object = None  # the connection that receives the events for all waiters
        self._timer: threading.Timer | None = None

    def _holds(self) -> bool:
        return self.write_lock.holder == self.owner

    def _delay(self) -> float:
        return min(2 * self._fastest_take, _LEASE_SECONDS)

    def _queued(self) -> bool:
        return self.owner in self.write_lock.queue

    def learn(self, write_lock: WriteLock) -> None:
        with self._lock:
            if write_lock.order() <= self.write_lock.order():
                return
            if self._places and not self._holds():
                self._changed.notify_all()
            self.write_lock = write_lock
            self._asked_at = min(self._asked_at, monotonic()) if self._holds() and write_lock.queue else math.inf

    def _first_waiter(self) -> object:
        """Returns the first connection that is waiting or has just waited for the write lock, or None."""
        now = monotonic()
        for who, place in self._places.copy().items():  # a finalizer may remove a place at any moment
            if place.until < now:
                self._places.pop(who, None)
        return next((who for who, place in self._places.copy().items() if place.coming), None)

    def _show_presence(self) -> None:
        if not self._presence.shown:
            try:
                self._presence.show(self._shared.folder, self._shared.boot)
            except OSError as error:
                raise NotAvailable(f"cannot lock the folder of {self._shared.title}: {error}") from error
            self._may_be_dequeued |= monotonic() >= self._back_by

    def _hide_if_idle(self) -> None:
        if self._first_waiter() is None and self.active is None:
            if self._presence.shown:
                self._back_by = monotonic() + self._grace
                if self._holds():  # use the grace only once: the node could mistake two short absences for a long one
                    self._grace = 0.0
            self._presence.hide()

    def take(self, who: object, base: bytes, timeout: float) -> bool:
        """Returns whether ``who`` has got the write lock, and ``base`` is still the newest state."""
        with self._lock:
            if self.active is who:
                return True
            first = self._first_waiter()
            place = self._places.setdefault(who, _Place())
            if self.active is not None or first not in (None, who):
                place.until, place.coming = monotonic() + _GONE_SECONDS, False
                self._hide_if_idle()
                return False
            if not place.waited:
                self._back_to_back = monotonic() < self._ended_at + self._hand_over_seconds
            self.active, place.until, self._begun_at = who, math.inf, monotonic()
        got = False
        try:
            got = self._claim(who, base, place.waited, timeout)
        finally:
            with self._lock:
                if got:
                    self._places.pop(who, None)
                else:
                    self.active, place.until, place.coming = None, monotonic() + _GONE_SECONDS, False
                    place.overtaken = self.write_lock.base != base
                    self._changed.notify_all()
                    self._hide_if_idle()
        return got

    def _claim(self, who: object, base: bytes, waited: bool, timeout: float) -> bool:
        """Waits until the process has the write lock, or another transaction is in the way, or the holder is silent."""

        def is_decided() -> bool:
            return not self._queued() or self.write_lock.base != base or self.write_lock.busy

        with self._lock:
            self._show_presence()
        if self._may_be_dequeued and (self._holds() or self._queued()):
            self._shared.locate(True)  # the node can have noticed the absence only if `asked` is set
            self._may_be_dequeued = self.write_lock.asked
        if self._ended_at > self._asked_at and not self._in_slice(0):  # no commit has handed the write lock on
            self._leave_queue(timeout)
        if (
            self._may_be_dequeued
            or self._site != self._presence.site
            or not (self._holds() or (waited and self._queued()))
        ):
            self._join_queue(timeout)
        elif self._holds() and self.write_lock.base != base:
            self._shared.locate(False)
        if self._queued():
            if self._events is None:
                self._waited_at = monotonic()
                self._events = self._shared.group.events(topic(self.owner))
                self._tidy_later()
                self._shared.locate(True)
            self._await(who, is_decided, monotonic() + (0 if waited else _SILENT_SECONDS + self._delay()))
        return self._holds() and self.write_lock.base == base

    def _join_queue(self, timeout: float) -> None:
        begun, site = monotonic(), self._presence.site
        seconds = min(max(_LEASE_SECONDS, self._limit / 30), PART_SECONDS)
        command = Take(self.owner, seconds, self._limit, process_name(), site)
        self.learn(read_lock(self._shared.group.execute(command.encode(), timeout=timeout)))
        took = monotonic() - begun
        self._fastest_take = min(self._fastest_take or took, took)
        self._hand_over_seconds = min(max(2 * took, _HAND_OVER_SECONDS[0]), _HAND_OVER_SECONDS[1])
        self._may_be_dequeued, self._site, self._grace = False, site, GRACE_SECONDS

    def _leave_queue(self, timeout: float) -> None:
        self._may_be_dequeued = True  # a call that fails may still be applied
        command = Leave(self.owner, self.write_lock.serial)
        self.learn(read_lock(self._shared.group.propose(command.encode(), timeout=timeout)))

    def _await(self, who: object, is_ready: Callable[[], bool], until: float) -> None:
        """Waits for ``is_ready``. One of the waiting connections receives the events, so a hand-over needs no extra thread."""
        while True:
            try:
                with self._lock:
                    if is_ready() or (left := until - monotonic()) <= 0:
                        return
                    if (events := self._events) is None or self._listener is not None or not self._queued():
                        self._pause(left)
                        continue
                    self._listener, self._waited_at = who, until
                if (event := events.get(left)) is not None:
                    self.learn(read_lock(event.value))
            except PaxosError as error:  # the next attempt resubscribes and reads the current state
                logger.debug("%s: the events of the write lock have ended: %s", self._shared.title, error)
                self._unsubscribe()
                return
            finally:
                with self._lock:
                    if self._listener is who:
                        self._listener = None
                        self._changed.notify_all()

    def _pause(self, seconds: float) -> None:
        try:
            self._changed.wait(seconds)
        except BaseException:
            try:
                self._changed.notify(0)  # raises unless this thread holds the lock
            except RuntimeError:  # a gevent timeout interrupted `wait` before it reacquired the lock
                self._lock.acquire()
            raise

    def _is_next(self, who: object) -> bool:
        return self.active is None and self._first_waiter() is who and not self._queued()

    def refuses(self, who: object) -> bool:
        """Returns True if :meth:`take` is not worth a call yet. The place of ``who`` is then treated as after a refusal."""
        with self._lock:
            gets_no_events = self._queued() and self._events is None
            if gets_no_events or self._is_next(who) or (place := self._places.get(who)) is None:
                return False
            place.until, place.coming = monotonic() + _GONE_SECONDS, False
            self._hide_if_idle()
            return True

    def wait(self, who: object, seconds: float, lone: bool) -> None:
        def is_ready() -> bool:
            if self.invitation(who):
                return True
            return self._is_next(who) and (len(self.write_lock.queue) < MOST_WAITERS or self._holds())

        with self._lock:
            place = self._places.setdefault(who, _Place())
            # Extend the first wait: SQLite begins with waits that are too short for a hand-over.
            until = monotonic() + (seconds if place.waited else max(seconds, LONG_SECONDS))
            round_ends = monotonic() + _ROUND_SECONDS if place.overtaken and not place.waited else until
            place.until, place.coming, place.waited, place.lone = until + _COMING_SECONDS, True, True, lone
            with contextlib.suppress(NotAvailable):  # the next attempt reports the error
                self._show_presence()
        try:
            self._tidy_later()
            self._await(who, is_ready, until)
            self._await(who, lambda: is_ready() or self.write_lock.busy, round_ends)
        finally:
            place.until = monotonic() + _COMING_SECONDS + self._delay()  # SQLite reads before it tries to lock again

    def invitation(self, who: object) -> CommitChain | None:
        return chain if (chain := self._chain) is not None and chain.guest is who else None

    def next_guest(self, asked: Container[object] = ()) -> object:
        """Returns the first waiter if it has an autocommit write, else None. So a commit chain never jumps the queue."""
        with self._lock:
            for who, place in self._places.copy().items():
                if place.coming and who not in asked:
                    return who if place.lone else None
        return None

    def gather(self, chain: CommitChain) -> None:
        """Invites the waiting autocommit writes one at a time, and waits briefly for each to add its pages to the chain."""
        asked: set[object] = set()
        with self._lock:
            self._chain, until = chain, monotonic() + _GATHER_SECONDS
            while len(chain.pages) < UNASKED_PAGES and monotonic() < until and (guest := self.next_guest(asked)):
                asked.add(guest)
                chain.invite(guest)
                self._changed.notify_all()
                self._changed.wait_for(lambda: chain.guest is None, until - monotonic())
                chain.invite(None)

    def extend(self, who: object, chain: CommitChain, size: int, changes: list[Change], names: set[str]) -> bytes:
        """Adds the write of a guest, and waits for the outcome of the chain."""
        with self._lock:
            if self.invitation(who) is not chain or size < chain.size or len(changes) > UNASKED_PAGES:
                raise NotCommitted("not committed: this write is too late or too large to share a commit")
            chain.add(size, changes, names)
            self._changed.notify_all()
            while self._chain is chain:
                if self._shared.closed:  # a signal handler has forked
                    raise MayBeCommitted("may be committed: the transaction belongs to the parent of this process")
                self._changed.wait(1)
        if isinstance(chain.outcome, bytes):
            return chain.outcome
        raise copy.copy(chain.outcome)

    def _in_slice(self, ahead: float) -> bool:
        """Whether the time slice of this process still lasts ``ahead`` seconds from now."""
        seconds = min(_SLICE_FACTOR * self._hand_over_seconds, _ROUND_SECONDS / max(len(self.write_lock.queue), 1))
        return monotonic() + ahead < self._asked_at + seconds

    def keeps(self) -> bool:
        """Decides whether the process keeps the write lock after this commit, although others may wait.

        A hand-over is free as part of a commit. So release the lock now if the time slice may end during the commit.
        """
        with self._lock:
            keep = (self._back_to_back or self._first_waiter() is not None) and self._in_slice(self._hand_over_seconds)
            self._grace = LINGER_SECONDS if keep else GRACE_SECONDS
            return keep

    def end(self, who: object) -> None:
        """Ends a transaction or a wait. It sends nothing, because a finalizer may call it on the thread of the client.

        A signal may interrupt this method at any point. Calling it again finishes the work.
        """
        with self._lock:
            self._changed.notify_all()
            self._places.pop(who, None)
            if chain := self.invitation(who):
                chain.invite(None)
            if self.active is who:
                self._chain = None
                self._ended_at, self.active = monotonic(), None
            self._hide_if_idle()

    def holder(self) -> str:
        if self._holds() and self.active is not None:
            age = monotonic() - self._begun_at
            return f"another connection of this {process_name()} has had the write lock for {age:.1f} s"
        try:
            text: bytes = self._shared.group.read(Holder().encode(), consistency="stale", timeout=_RELEASE_SECONDS)
            return text.decode()
        except PaxosError as error:
            return f"the node does not name the holder: {error}"

    def _tidy_later(self) -> None:
        """Do not hold ``_lock`` here: ``Thread.start`` waits for the new thread, where a finalizer may call :meth:`end`."""
        timer = None
        try:
            with self._lock:
                if self._timer is not None:
                    return
                timer = self._timer = threading.Timer(2 * _COMING_SECONDS, self._tidy)
            timer.name, timer.daemon = "paxos-sql", True
            timer.start()
        except BaseException:
            if timer is not None:
                self._timer = None  # the next wait tries again
            raise

    def _tidy(self) -> None:
        """Cleans up after abandoned waits, because SQLite does not report that it has stopped waiting."""
        with self._lock:
            self._timer = None
            self._hide_if_idle()
            if not self._places and monotonic() >= self._waited_at + _SUBSCRIBED_SECONDS:
                self._unsubscribe()
        if self._places or self._events is not None:
            self._tidy_later()

    def _unsubscribe(self) -> None:
        events, self._events = self._events, None
        if events is not None:
            events.close()

    def close(self) -> None:
        with self._lock:
            self._presence.hide()
            self._unsubscribe()
            if self._timer is not None:
                self._timer.cancel()
        self.give_back()

    def give_back(self) -> None:
        if self._holds() and not self._shared.gone:
            with contextlib.suppress(PaxosError):  # best effort: leaving only saves time if the node stops too
                self._leave_queue(_RELEASE_SECONDS + self._fastest_take)
