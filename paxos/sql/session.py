"""The caller's end of the protocol of :class:`Database`. Each SQLite connection has one :class:`Session`.

The sessions of a process share one client for each node, and one place in the queue of each database. One thread keeps these
places: it hears the events, renews a write lock that is in use, and gives up one that is not.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import math
import os
import queue
import secrets
import sqlite3
import sys
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from time import monotonic
from typing import Any, Final, NamedTuple

import msgspec

import paxos
from paxos.errors import ConfigError, EventsLost, NotAvailable, PaxosError, Refused, UnknownGroup, ValueTooLarge
from paxos.kernel import boot_name
from paxos.sql.database import Database
from paxos.sql.errors import MayBeCommitted, NotCommitted
from paxos.sql.protocol import (
    LEASES,
    MOST_PAGES,
    MOST_WAITERS,
    PAGE,
    PART_TIME,
    ZEROS,
    Change,
    Outcome,
    WriteLock,
    following,
    pack,
    topic,
)

__all__ = ["Location", "Session", "disconnect"]

_SLICE: Final = 10  # a busy process keeps the write lock for the time of so many hand-overs while others wait
#: A commit asks for room if it has more pages, or if the database grows past a multiple of this number.
_UNASKED: Final = 64
# All times are seconds. None of them matters for safety.
_ROUND: Final = 0.25  # for the slices of all processes in the queue together
#: A process is busy if it begins its next transaction sooner than a hand-over would take. That time is within these bounds.
_LINGER: Final = 0.005, 0.02
_LONG: Final = 0.05  # after this time, a holder tells those who wait that its transaction is long
_SILENT: Final = 0.25  # a holder that says nothing for so long counts as one in a transaction
_GONE: Final = 0.05  # a connection that was refused, and does not wait, keeps its place so long
_COMING: Final = 0.5  # a connection that has waited keeps its place so long
_ATTEMPT: Final = 0.25  # for a call of the thread, which has other databases to keep; the distance adds to it
_PAUSE: Final = 0.2  # after such a call has failed
_JOIN: Final = 5.0  # for a place in the queue

_REFUSALS: Final = {
    Outcome.OUTDATED: "the database has changed since this transaction has read it, or the write lock was lost halfway",
    Outcome.NO_WRITE_LOCK: "another process has the write lock. This one was silent for too long; see lock_timeout",
    Outcome.MISFIT: "its changes do not fit the stored pages",
}
_OVER_QUOTA: Final = "the database would exceed its quota. Delete rows, or ask an operator for `paxos sql quota`"
_LOCATE: Final = Database.locate()
_located: Final = msgspec.msgpack.Decoder(tuple[bytes, WriteLock]).decode

logger = logging.getLogger("paxos.sql")


def _full(why: str) -> NotCommitted:
    error = NotCommitted(f"database or disk is full: {why}")
    error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_FULL, "SQLITE_FULL"
    return error


class Location(NamedTuple):
    """The store of the node, and the number of commits that a reader must find in it."""

    path: str
    position: int


@dataclass(slots=True)
class _Place:
    """A connection that wants the write lock."""

    until: float = math.inf
    #: Whether it waits, or has just waited. Otherwise it may have given up, so others may pass it.
    coming: bool = False
    waited: bool = False
    #: Whether a commit of another process has caused its last refusal.
    overtaken: bool = False


class _Shared:
    """The state that the sessions of a process share for one database."""

    def __init__(self, process: _Process, client: paxos.SyncClient, address: str, name: str, lease: float) -> None:
        self.title = f"the database {name!r} at {address}"
        self.group = client.group(name) if name else client
        self._process, self.write_locks = process, _WriteLocks(process, self, lease)
        #: Whether the group was dropped. New sessions then need another object, and nobody keeps the turns of this one.
        self.gone = False
        self.most_pages = MOST_PAGES
        self._last = b"", Location("", 0)
        try:
            try:
                machine = self.group.read(Database.machine(), consistency="stale")  # a stale reader needs no majority
            except (UnknownGroup, NotAvailable):  # this node may not have heard of a new group yet
                machine = self.group.read(Database.machine())
        except (TypeError, NotImplementedError, ConfigError) as error:
            kind = next((f" of the kind {each.kind!r}" for each in client.groups() if each.name == name), "")
            raise ConfigError(f"the group {name!r}{kind} at {address} is no paxos.sql.Database: {error}") from error
        if len({machine, boot_name()} - {""}) > 1:
            raise ConfigError(f"{self.title} is on another machine. Run a node on this one, for example an observer")
        self.locate(True)

    @property
    def closed(self) -> bool:
        """Whether all sessions need another object: after a fork, or after :func:`disconnect`."""
        return _process.get(os.getpid()) is not self._process

    def _ask(self, stale: bool) -> bytes:
        try:
            # As bytes, the query takes the shortest path, and an answer that has not changed needs no decoding.
            answer: bytes = self.group.read(_LOCATE.data, consistency="stale" if stale else "linearizable")
        except UnknownGroup:
            if stale:  # a node with a new disk knows no group at first, so only the cluster can tell of a drop
                return self._ask(False)
            self.gone = True
            raise
        return answer

    def locate(self, stale: bool) -> Location:
        answer = self._ask(stale)
        known, location = self._last
        if answer != known:
            name, write_lock = _located(_LOCATE.method.result(answer))
            if (path := os.fsdecode(name)) != location.path and not self._can_read(path):
                return self.locate(stale)
            self.write_locks.learn(write_lock)
            location = Location(path, write_lock.position)
            self._last = answer, location
        return location

    def check_room(self, size: int, added: int, written: int) -> None:
        """Refuses a commit that does not fit. ``added`` and ``written`` count the pages that it has yet to send."""
        status = self.group.status()
        if added > 0 and 0 < status.quota < size * PAGE:
            raise _full(_OVER_QUOTA)
        for verb, pages, room in ("add", added, status.room_to_grow), ("write", written, status.room_to_change):
            if pages * PAGE > room:
                raise _full(
                    f"the transaction must {verb} {pages * PAGE:,} more bytes, but the nodes have room for {room:,}, because "
                    "they also need it for checkpoints. Delete rows in small transactions, or enlarge the volumes"
                )

    def _can_read(self, path: str) -> bool:
        """Returns False if the node has just replaced the file."""
        try:
            with contextlib.suppress(PermissionError):
                os.stat(path)
                if os.access(path, os.R_OK, effective_ids=True):
                    return True
                os.stat(path)  # it may have gone meanwhile
        except (FileNotFoundError, NotADirectoryError):
            if _located(_LOCATE.method.result(self._ask(True)))[0] != os.fsencode(path):
                return False
            raise ConfigError(
                f"this process does not see the file {path} of {self.title}. If the node runs in another container, mount its "
                "data directory here, under the same path. If the file was deleted, restart the node"
            ) from None
        raise ConfigError(
            f"this process may not read the file {path} of {self.title}. The data directory of a node is private, so run "
            "this process as the user of the node"
        )


class _WriteLocks:
    """The place of a process in the queue of a database, and the queue of its own connections."""

    def __init__(self, process: _Process, shared: _Shared, lease: float) -> None:
        self._process, self._shared, self._lease = process, shared, lease
        self.owner = secrets.randbelow((1 << 63) - 1) + 1
        self.write_lock = WriteLock(-1, 0, 0, b"", 0, (), False, False)
        self._lock = threading.RLock()  # Ctrl-C could leave it held in `with self._changed`, which is written in Python
        self._changed = threading.Condition(self._lock)
        self._places: dict[object, _Place] = {}
        #: The connection that speaks for the process, and whether it has got the write lock.
        self.active: object = None
        self._writing = False
        self._leaving = False  # whether `leave` is due or under way
        self._left = False  # whether `leave` was sent after the last `take`; it may still be applied
        self._asked_at = math.inf  # since when others wait for this holder
        self._renewed_at = self._ended_at = self._pause_until = -math.inf
        self._quick = False  # whether the last transaction has begun soon after the one before it
        self._linger = _LINGER[0]
        # The shortest time of a `take`, or 0. A read or the answer of a far holder may need twice as long.
        self._quickest = 0.0
        self._events: paxos.SyncSubscription | None = None
        self._news = True  # whether `_events` may have something

    def _holds(self) -> bool:
        return self.write_lock.holder == self.owner and not self._left

    def _delay(self) -> float:
        return min(2 * self._quickest, self._lease)

    def _queued(self) -> bool:
        return self.owner in self.write_lock.queue and not self._left

    def learn(self, write_lock: WriteLock) -> None:
        with self._lock:
            if write_lock.order() <= self.write_lock.order():
                return
            before, self.write_lock = self.write_lock, write_lock
            asked = write_lock.holder == self.owner and write_lock.asked
            self._asked_at = min(self._asked_at, monotonic()) if asked else math.inf
            if self._places:
                self._changed.notify_all()
            if asked and (before.holder, before.asked, before.busy) != (write_lock.holder, True, write_lock.busy):
                self._process.wake()

    def _first(self) -> object:
        """Returns the first connection that is coming for the write lock, or None."""
        now = monotonic()
        for who in [who for who, place in self._places.items() if place.until < now]:
            del self._places[who]
        return next((who for who, place in self._places.items() if place.coming), None)

    # -- for the threads of the connections

    def take(self, who: object, base: bytes) -> bool:
        with self._lock:
            if self.active is who:
                return True
            first = self._first()
            place = self._places.setdefault(who, _Place())
            if self.active is not None or first not in (None, who):
                place.until, place.coming = monotonic() + _GONE, False
                return False
            if not place.waited:
                self._quick = monotonic() < self._ended_at + self._linger
            self.active, place.until = who, math.inf
        got = False
        try:
            got = self._claim(base, place.waited)
        finally:
            with self._lock:
                if got:
                    self._writing = True
                    self._places.pop(who, None)
                else:
                    self.active, place.until, place.coming = None, monotonic() + _GONE, False
                    place.overtaken = self.write_lock.base != base
                    self._changed.notify_all()
                    self._process.wake()
        return got

    def _claim(self, base: bytes, waited: bool) -> bool:
        """Waits until the process has the write lock, or another transaction is in the way, or the holder is silent."""
        fresh = waited and self._queued()  # whether `write_lock` is new enough; after a wait, SQLite has just read
        until = math.inf
        while True:
            with self._lock:
                self._changed.wait_for(lambda: not self._leaving, _JOIN)
                write_lock, placed = self.write_lock, self._holds() or self._queued()
                if self._holds() and write_lock.base == base:
                    return True
                if fresh and (
                    write_lock.base != base or write_lock.busy or (not placed and len(write_lock.queue) >= MOST_WAITERS)
                ):
                    return False
                if fresh and placed:
                    patience = 0 if waited else _SILENT + self._delay()
                    if (until := min(until, monotonic() + patience)) <= monotonic():
                        return False
                    if self._changed.wait(min(until - monotonic(), self._lease / 2)):
                        continue
            if placed:
                self._shared.locate(False)
            else:
                self._join()
            fresh = True

    def _join(self) -> None:
        if self._events is None:
            self._process.start_thread()
            self._events = self._shared.group.events(topic(self.owner), machine=Database)
        self._renewed_at = begun = monotonic()
        write_lock = self._shared.group.execute(Database.take(self.owner, self._lease), timeout=_JOIN)
        with self._lock:
            took = monotonic() - begun
            self._quickest = min(self._quickest or took, took)
            self._linger = min(max(2 * took, _LINGER[0]), _LINGER[1])
            self._left = False
            self.learn(write_lock)
        self._process.wake()

    def _is_next(self, who: object) -> bool:
        return self.active is None and self._first() is who and not self._queued()

    def refuses(self, who: object) -> bool:
        with self._lock:
            if self._is_next(who) or (place := self._places.get(who)) is None:
                return False
            place.until, place.coming = monotonic() + _GONE, False
            self._process.wake()
            return True

    def wait(self, who: object, seconds: float) -> None:
        def has_come() -> bool:
            return self._is_next(who) and (len(self.write_lock.queue) < MOST_WAITERS or self._holds())

        with self._lock:
            place = self._places.setdefault(who, _Place())
            # SQLite begins with very short waits, but a hand-over takes some time.
            until = monotonic() + (seconds if place.waited else max(seconds, _LONG))
            round_ends = monotonic() + _ROUND if place.overtaken and not place.waited else until
            place.until, place.coming, place.waited = until + _COMING, True, True
            try:
                self._changed.wait_for(has_come, until - monotonic())
                self._changed.wait_for(lambda: has_come() or self.write_lock.busy, round_ends - monotonic())
            finally:
                place.until = monotonic() + _COMING + self._delay()  # SQLite reads before it comes

    def keeps(self, *, commits: bool = False) -> bool:
        """Returns whether the process should keep the write lock after this transaction, although others may wait.

        A commit hands the write lock on at no cost. So it does that if the slice may end while it is under way.
        """
        with self._lock:
            seconds = min(_SLICE * self._linger, _ROUND / max(len(self.write_lock.queue), 1)) - commits * self._linger
            return (self._quick or self._first() is not None) and monotonic() < self._asked_at + seconds

    def end(self, who: object) -> None:
        """Ends a transaction or a wait. It sends nothing, because a finalizer may call it on the thread of the client.

        A signal may break it off anywhere. A second call then does the rest.
        """
        with self._lock:
            self._changed.notify_all()
            if self.write_lock.asked and (self.write_lock.busy or self.active is not who or not self.keeps()):
                self._process.wake()
            self._places.pop(who, None)
            if self.active is not who:
                return
            self._ended_at = monotonic()
            if self._holds() and self.write_lock.asked and (self.write_lock.busy or not self.keeps()):
                self._leaving = self._left = True
            self.active, self._writing = None, False
            if self.write_lock.busy:  # nobody should be refused for a transaction that has ended
                self._changed.wait_for(lambda: not self._leaving, _ATTEMPT)

    def leave(self) -> None:
        self._left = True
        try:
            self._send(Database.leave(self.owner))
        finally:
            with self._lock:
                self._leaving = False
                self._changed.notify_all()
            self._process.wake()

    def _send(self, command: paxos.Command[WriteLock]) -> None:
        try:
            self.learn(self._shared.group.propose(command, timeout=_ATTEMPT + self._quickest))
        except PaxosError as error:
            self._failed(error)

    def _failed(self, error: PaxosError) -> None:
        logger.debug("%s: the write lock could not be kept up: %s", self._shared.title, error)
        self._pause_until = monotonic() + min(_PAUSE, self._lease / 8)
        if isinstance(error, UnknownGroup):
            self._shared.gone = True

    # -- for the thread of the process

    def _note_news(self) -> None:
        self._news = True
        self._process.wake()

    def _hear(self) -> None:
        assert self._events is not None
        try:
            try:
                while (event := self._events.get(0)) is not None:
                    self.learn(event.value)
            except EventsLost:  # each event has all the facts, so the newest state makes up for them
                events = self._shared.group.events(topic(self.owner), machine=Database)
                self._shared.locate(False)
                self._events = events
        except PaxosError as error:
            self._failed(error)
        else:
            self._news = False
            self._events.when_ready(self._note_news)

    def tend(self) -> float:
        """Does what is due. Returns the time at which more may be due."""
        if self._events is None:
            return math.inf
        try:
            if self._news and monotonic() >= self._pause_until:
                self._hear()
            due = self._keep_place()
        except Exception:  # without this thread, each long transaction of the process would lose the write lock
            logger.exception("%s: the write lock could not be kept up", self._shared.title)
            due = self._pause_until = monotonic() + _PAUSE
        return min(due, max(self._pause_until, 0)) if self._news else due

    def _keep_place(self) -> float:
        with self._lock:
            now, write_lock = monotonic(), self.write_lock
            holds = write_lock.holder == self.owner
            if now < self._pause_until:
                return self._pause_until
            if not (self._leaving or (write_lock.asked if holds else self.owner in write_lock.queue)):
                return math.inf
            self._first()
            ends = [place.until for place in self._places.values()]
            ends += [self._ended_at + self._linger] if holds and self._quick else []
            needed = math.inf if self.active is not None else max(ends, default=now)
            if self._leaving or needed <= now or (self._left and self.active is None):
                self._leaving = leaves = True
            else:
                leaves, busy = False, holds and self._writing
                due = max(self._renewed_at, self._asked_at if holds else 0) + self._lease / 4
                if busy and write_lock.queue and not write_lock.busy:
                    due = min(due, max(self._asked_at, self._ended_at) + _LONG)
                if now < due:  # a connection may give up its wait, or end a short transaction, without a word
                    return min(due, needed, now + (self._linger if holds and not write_lock.busy else _COMING))
        if leaves:
            self.leave()
        else:
            self._renewed_at = now
            self._send(Database.renew(self.owner, busy))
        return now

    def close(self) -> None:
        if self.owner in (self.write_lock.holder, *self.write_lock.queue) and not self._shared.gone:
            self.leave()
        if self._events is not None:
            self._events.close()


class _Process:
    """The clients of this process, and the thread that keeps its turns."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clients: dict[object, paxos.SyncClient] = {}
        self.databases: dict[object, _Shared] = {}
        self._woken: queue.SimpleQueue[bool] = queue.SimpleQueue()  # a finalizer may call its `put`
        self._thread: threading.Thread | None = None
        if (util := sys.modules.get("multiprocessing.util")) is not None:  # its children end without atexit
            util.Finalize(None, disconnect, exitpriority=0)

    def database(self, address: str, name: str, lease: float, options: dict[str, Any]) -> _Shared:
        node = address, frozenset([each for each in options.items() if each[0] != "timeout"])
        if (shared := self.databases.get((node, name, lease))) is not None and not shared.gone:
            return shared
        # A node that does not answer must not hold up the connections to others. So no lock is held during a call.
        if (client := self._clients.get(node)) is None:
            new = paxos.connect_sync(address, **options)
            if (client := self._clients.setdefault(node, new)) is not new:
                new.close()
        shared = _Shared(self, client, address, name, lease)
        with self._lock:
            if (other := self.databases.get((node, name, lease))) is not None and not other.gone:
                return other
            self.databases[node, name, lease] = shared
        return shared

    def start_thread(self) -> None:
        with self._lock:
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="paxos-sql", daemon=True)
                self._thread.start()

    def wake(self) -> None:
        if self._woken.empty():
            self._woken.put(True)

    def _run(self) -> None:
        while self._thread is not None:
            due = min(
                [each.write_locks.tend() for each in list(self.databases.values()) if not each.gone], default=math.inf
            )
            with contextlib.suppress(queue.Empty):
                self._woken.get(timeout=None if due == math.inf else max(due - monotonic(), 0))

    def close(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            self._woken.put(True)
            thread.join()
        for shared in list(self.databases.values()):
            shared.write_locks.close()
        for client in list(self._clients.values()):
            client.close()


# By process id, because a server that is written in C may fork without telling Python. It is made at the first use, because a
# worker of gunicorn loads gevent after its fork.
_process: Final[dict[int, _Process]] = {}


def disconnect() -> None:
    """Gives all turns of this process back, and ends its clients and threads. The next use of a database makes new ones.

    A process keeps its clients after its last connection, and they refuse an unrelated cluster at the same address. So call
    this function if you have made a new cluster there, for example between two tests. The exit of the process calls it, too.
    No other thread may use a database meanwhile.
    """
    if (process := _process.pop(os.getpid(), None)) is not None:
        process.close()


atexit.register(disconnect)
os.register_at_fork(after_in_child=_process.clear)


def _filled(changes: Iterable[Change], old_size: int, size: int) -> Iterator[Change]:
    """Yields the changes that travel. SQLite may add a page without writing it, but a store has no holes."""
    end = old_size
    for number, old, new in changes:
        if len(old) != PAGE or len(new) != PAGE:
            raise NotCommitted(f"not committed: page {number} has {len(new)} bytes, but must have {PAGE}")
        if old_size <= number < size:
            yield from ((hole, ZEROS, ZEROS) for hole in range(end, number))
            yield number, old, new
            end = number + 1
        elif number < size and old != new:
            yield number, old, new
    yield from ((hole, ZEROS, ZEROS) for hole in range(end, size))


class Session:
    """The calls of one SQLite connection. One thread at a time may use it. Only the first session of a process sends a message.

    :meth:`commit` raises errors of ``sqlite3``. The other methods raise those of :mod:`paxos`, such as ``NotAvailable``.

    :param address: the address of a node on this machine.
    :param lock_timeout: the seconds for which this process delays other writers if it dies or hangs.
    :param options: those of :func:`paxos.connect_sync`.
    :raises ConfigError: the group is no database, or this process cannot read the store of the node.
    """

    def __init__(self, address: str, group: str, *, lock_timeout: float = 2.0, **options: Any) -> None:
        if not isinstance(address, str):
            raise ConfigError(f"a database needs the one address of a node on this machine, not {address!r:.200}")
        if not (isinstance(lock_timeout, int | float) and LEASES[0] <= lock_timeout <= LEASES[1]):
            raise ConfigError(f"lock_timeout={lock_timeout!r} must be {LEASES[0]:g} to {LEASES[1]:g} seconds")
        self._arguments = address, group, float(lock_timeout), options
        self._used = False
        self._shared = self._find()

    def _find(self) -> _Shared:
        return (_process.get(os.getpid()) or _process.setdefault(os.getpid(), _Process())).database(*self._arguments)

    def _live(self) -> _Shared:
        if self._shared.closed:
            self._shared = self._find()
        return self._shared

    def locate(self, stale: bool) -> Location:
        """Makes one read. The reader must then find ``serving`` and at least that position in the file, or ask again."""
        try:
            location = self._live().locate(stale)
        except UnknownGroup:
            if self._used:  # a connection never moves on to a new group with the same name
                raise
            self._shared = self._find()
            location = self._shared.locate(stale)
        self._used = True
        return location

    def take_write_lock(self, base: bytes) -> bool:
        """Returns whether this connection has the write lock, and ``base`` names the newest state.

        It gets the write lock from an idle holder, but does not wait for a long transaction.
        After False it has a place in the queue.
        """
        self._used = True
        return self._live().write_locks.take(self, base)

    def wait_for_write_lock(self, seconds: float) -> None:
        """Waits until :meth:`take_write_lock` is worth another call, or for ``seconds``.

        The first wait may take 0.05 s, or 0.25 s while other processes commit short transactions.
        """
        self._live().write_locks.wait(self, seconds)

    def is_refused(self) -> bool:
        """Whether the last wait has ended in vain. That counts like a refusal by :meth:`take_write_lock`, but needs no read."""
        return self._live().write_locks.refuses(self)

    def release_write_lock(self) -> None:
        """Gives up the write lock or the place. A finalizer may call it."""
        if not self._shared.closed:
            self._shared.write_locks.end(self)

    def commit(self, base: bytes, size: int, changes: Iterable[Change], written: int = 0) -> bytes:
        """Commits changed pages, which come in ascending order. Returns the new base, after the node's store has it.

        :param written: about the number of the changes.
        :raises NotCommitted, MayBeCommitted: with the reason.
        """
        shared, sent = self._shared, False
        if shared.closed:
            raise NotCommitted("not committed: the transaction has begun before a fork, or before disconnect()")
        write_locks = shared.write_locks
        try:
            if write_locks.write_lock.base != base:
                shared.locate(False)
            if (write_lock := write_locks.write_lock).base != base:
                raise NotCommitted(f"not committed: {_REFUSALS[Outcome.OUTDATED]}")
            pages = _filled(changes, write_lock.size, size)
            waiting: list[Change] = []
            onto = base
            # An upload asks before each part, because other databases take room meanwhile.
            asks = written > _UNASKED or size // _UNASKED > write_lock.size // _UNASKED
            while True:
                waiting += islice(pages, max(shared.most_pages + 1 - len(waiting), 0))
                if not waiting and size == write_lock.size:
                    # No value travels, so no node compares the base. The same writes might change a newer state.
                    shared.locate(False)
                    if write_locks.write_lock.base != base:
                        raise NotCommitted(f"not committed: {_REFUSALS[Outcome.OUTDATED]}")
                    return base
                part = waiting[: shared.most_pages]
                if asks and part:
                    added = size - max(write_lock.size, part[0][0])
                    shared.check_room(size, added, written)
                packed, new_size = pack(part), size if len(part) == len(waiting) else None
                command = Database.write(write_locks.owner, onto, packed, new_size, write_locks.keeps(commits=True))
                sent = new_size is not None
                try:
                    outcome, after = shared.group.execute(command, timeout=PART_TIME)
                except ValueTooLarge:
                    if len(part) <= 1:
                        raise
                    shared.most_pages, sent = len(part) // 2, False  # the node has a small max_value
                    continue
                write_locks.learn(after)
                if outcome == Outcome.DONE:
                    written -= len(part)
                    onto, waiting = following(onto, packed, new_size), waiting[len(part) :]
                    if sent:
                        return onto
                elif outcome == Outcome.OVER_QUOTA:
                    raise _full(_OVER_QUOTA)
                elif outcome != Outcome.AGAIN:
                    raise NotCommitted(f"not committed: {_REFUSALS[Outcome(outcome)]}")
                sent = False
        except PaxosError as error:
            if sent and not isinstance(error, Refused):
                raise MayBeCommitted(f"may be committed: {shared.title}: {error}") from error
            raise NotCommitted(f"not committed: {shared.title}: {error}") from error
        except BaseException as error:  # from a signal handler, or from gevent
            if not isinstance(error, NotCommitted):
                error.add_note(f"the transaction {'may be' if sent else 'is not'} committed")
            raise

    def report_damage(self, number: int) -> None:
        """Makes the node verify a page, and repair itself. -1 stands for the head, or for the whole file."""
        try:
            self._live().group.read(Database.verify(number), consistency="stale")
        except PaxosError as error:
            logger.warning("%s: the node has checked page %d: %s", self._shared.title, number, error)
