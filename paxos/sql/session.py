"""The caller's end of the protocol of :class:`Database`. Each SQLite connection has one :class:`SqlSession`.

The sessions of a process share one client for each node, and one place in the write-lock queue of each database. The node keeps
that place for as long as the process signals its presence; see :mod:`paxos.sql.presence`.

The *store* is the node's file of pages, which a connection reads directly. A *base* identifies a state of it, and a commit
succeeds only on the base that it has read. A large commit is sent in *parts*. A *lone* write is an autocommit statement. Lone
writes of one process may share a commit: a *chain*, which the others join as *guests*; see :mod:`paxos.sql.commit_chain`.
"""

import atexit
import contextlib
import logging
import os
import secrets
import sqlite3
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context
from itertools import islice
from typing import Any, Final, NamedTuple

from paxos.api.client import SyncClient, connect_sync, stay_at_node
from paxos.errors import (
    WHY_LITTLE_SPACE,
    ConfigError,
    InvalidValue,
    NodeClosed,
    NotAvailable,
    OutcomeUnknown,
    PaxosError,
    Refused,
    UnknownGroup,
    ValueTooLarge,
)
from paxos.remote.rpc.missing_rights import SHARE, missing_right
from paxos.sql.commit_chain import CommitChain
from paxos.sql.errors import MayBeCommitted, NotCommitted, reason
from paxos.sql.presence import BOOT, Presence
from paxos.sql.protocol import (
    LEASE_SECONDS,
    MOST_PAGES,
    PAGE_BYTES,
    PART_SECONDS,
    SEEN,
    UNSEEN,
    ZEROS,
    Change,
    Locate,
    Sees,
    Verify,
    Write,
    WriteOutcome,
    following,
    pack,
    pack_summary,
    read_located,
    read_written,
)
from paxos.sql.write_lock import UNASKED_PAGES, WriteLocks
from paxos.syscalls import has_greenlets

_REFUSALS: Final = {
    WriteOutcome.OUTDATED: (
        "the database has changed since this transaction has read it, or the write lock was lost halfway. "
        "A transaction loses it if its node is down, or if it keeps others waiting for its lock_timeout"
    ),
    WriteOutcome.NO_WRITE_LOCK: "another process has the write lock. This one has exceeded lock_timeout, or its node was silent",
    WriteOutcome.INVALID: "its changes do not fit the stored pages",
}
_OVER_QUOTA: Final = "the database would exceed its quota. Delete rows, or ask an operator for `paxos sql quota`"
#: Seconds for which a statement waits for its node. The error must come before gunicorn kills the worker, after 30 s.
_NODE_WAIT_SECONDS: Final = 20.0
_PAUSE_SECONDS: Final = 0.02
#: These texts in a client's error mean a wrong address or setting, so waiting does not help.
_MISTAKES: Final = (
    "Permission denied",
    "TLS has failed",
    "this is not a node",
    "not on this node",
    "make a new client",
)
_RUN_A_NODE: Final = "Run a node on this machine, for example an observer"
_LOCATE: Final = Locate().encode()

logger = logging.getLogger("paxos.sql")


def _full(why: str) -> NotCommitted:
    error = NotCommitted(f"database or disk is full: {why}")
    error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_FULL, "SQLITE_FULL"
    return error


def _candidates(path: str, socket: str) -> list[str]:
    """Returns the paths at which this process may find a store: each suffix of ``path`` in the socket's folder, then ``path``.

    The socket's folder comes first, because it belongs to the running node. ``path`` itself may lead to an old copy.
    """
    parts, candidates = path.split(os.sep), []
    for start in range(1, len(parts) - 1):
        candidate = os.path.join(os.path.dirname(socket), *parts[start:])
        with contextlib.suppress(OSError):
            if os.stat(candidate).st_uid == os.stat(socket).st_uid:  # others may write in a folder such as /tmp
                candidates.append(candidate)
    return [*candidates, path]


def _seen_at(path: str, socket: str) -> str | None:
    return next((each for each in _candidates(path, socket) if os.access(each, os.R_OK, effective_ids=True)), None)


class Location(NamedTuple):
    """The store of the node, and the number of commits that a reader must find in it."""

    path: str
    position: int


class _Shared:
    """The state that the sessions of a process share for one database."""

    def __init__(self, process: _Process, client: SyncClient, address: str, name: str, limit: float) -> None:
        self.title = f"the database {name!r} at {address}"
        self.group = client.group(name) if name else client
        self._process, self.write_locks = process, WriteLocks(self, limit)
        #: Whether the group was dropped. New sessions then need a new `_Shared`.
        self.gone = False
        self.most_pages = MOST_PAGES
        self._socket = os.path.realpath(address.removeprefix("unix:")) if address.startswith("unix:") else ""
        self._last = b"", Location("", 0)  # the node's last answer to `locate`, and its decoded form
        self._found = b"", ""  # the store's path as the node sees it, and as this process sees it
        self.boot = ""  # the boot id as the node sees it
        if (why := self._no_database()) is not None:
            kind = next((f" of the kind {each.kind!r}" for each in client.groups() if each.name == name), "")
            raise ConfigError(f"the group {name!r}{kind} at {address} is not a paxos.sql.Database: {why}")
        with contextlib.suppress(NotAvailable):  # the node is repairing its store; the first statement will wait
            self.locate(True)

    def _no_database(self) -> str | None:
        """Returns what shows that the group has another state machine, or None. Such a group must get no value of a session."""
        query = Sees(0).encode()
        try:
            try:
                answer = self.group.read(query, consistency="stale")  # a stale reader needs no majority
            except UnknownGroup, NotAvailable:  # this node may not know of a new group yet
                answer = self.group.read(query)
        except (ConfigError, InvalidValue) as error:
            return str(error)
        except PaxosError:
            raise
        except Exception as error:  # `read` of another class may raise anything
            return repr(error)
        return None if answer == UNSEEN else f"it answers {answer!r:.80}"

    @property
    def closed(self) -> bool:
        """Whether this object is obsolete and must be replaced: after a fork, or after :func:`disconnect`."""
        return _process.get(os.getpid()) is not self._process

    @property
    def folder(self) -> str:
        """The folder in which this process shows its presence. With the option ``share``, only the store's folder is usable."""
        return self._folder_of(self._last[1].path)

    def _folder_of(self, store: str) -> str:
        inner = os.path.dirname(store)
        outer = os.path.dirname(inner)
        return inner if outer == os.path.dirname(self._socket) else outer

    def _ask(self, stale: bool, lease: bool = False) -> bytes:
        try:
            answer: bytes = Context().run(  # outside the caller's `paxos.request()`: only the option `reads` decides
                self.group.read, _LOCATE, consistency="stale" if stale else "lease" if lease else "linearizable"
            )
        except UnknownGroup:
            if stale:  # a node with a new disk knows no group at first, so only the cluster can confirm a drop
                return self._ask(False)
            self.gone = True
            raise
        return answer

    def locate(self, stale: bool, lease: bool = False) -> Location:
        answer = self._ask(stale, lease)
        known, location = self._last
        if answer != known:
            name, write_lock, boot = read_located(answer)
            known_name, path = self._found
            if name != known_name:
                if (found := self._find(os.fsdecode(name))) is None:
                    return self.locate(stale)
                self._check_machine(found, boot)
                self._found, path = (name, found), found
            self.boot = boot
            self.write_locks.learn(write_lock)
            location = Location(path, write_lock.position)
            self._last = answer, location
        return location

    def check_space(self, size: int, added: int, written: int, frees: bool) -> None:
        """Raises if a commit exceeds the quota or the disk space. ``added`` and ``written`` count only the unsent pages."""
        status = self.group.status()
        if added > 0 and 0 < status.quota < size * PAGE_BYTES:
            raise _full(_OVER_QUOTA)
        # Reserve space for a checkpoint during the upload (old plus new pages), unless this commit frees pages.
        writable = status.rewritable_bytes if frees else status.rewritable_bytes // 3
        for verb, pages, available in (
            ("add", added, status.growable_bytes),
            ("rewrite", written - max(added, 0), writable),
        ):
            if pages * PAGE_BYTES > available:
                raise _full(
                    f"the transaction has yet to {verb} {pages * PAGE_BYTES:,} bytes, but the nodes have "
                    f"space for {available:,}. "
                    f"This database can have about {(status.stored_bytes + status.growable_bytes) >> 20:,} MiB, because "
                    f"{WHY_LITTLE_SPACE}. Enlarge the volumes, or delete rows in small transactions. "
                    "After PRAGMA secure_delete=fast, a DROP or a DELETE of adjacent rows needs little space"
                )

    def _find(self, path: str) -> str | None:
        """Returns the path at which this process can read a file of the node, or None if the node has just replaced it."""
        if found := _seen_at(path, self._socket):
            return found
        self.group.read(Verify(-1).encode(), consistency="stale")  # makes the node repair the file if it is lost
        if read_located(self._ask(True))[0] != os.fsencode(path):
            return None
        if found := _seen_at(path, self._socket):  # retry: the link is missing while the node reopens the file
            return found
        for each in _candidates(path, self._socket):
            if missing := missing_right(each, os.R_OK):
                raise ConfigError(f"cannot read the file {path} of {self.title}. {missing}. {SHARE}")
        raise ConfigError(
            f"this process does not see the file {path} of {self.title}. In a container, mount the whole folder of the "
            "socket: PATH.share/DATABASE of the node's option `share`, or a folder that also has the data directory. "
            f"Is the node on another machine? {_RUN_A_NODE}"
        )

    def _check_machine(self, store: str, boot: str) -> None:
        """Raises unless this process and the node use the store through one kernel, which gives both the same bytes and locks.

        The node sees no lock on a copy of its folder. Most network file systems keep a lock on a folder to themselves, too.
        """
        folder, owner = self._folder_of(store), secrets.randbelow((1 << 63) - 1) + 1
        presence = Presence(owner)
        try:
            presence.show(folder, boot)
            seen = self.group.read(Sees(owner).encode(), consistency="stale") == SEEN
        except OSError as error:
            raise NotAvailable(f"cannot lock the folder of {self.title}: {error}") from error
        finally:
            presence.hide()
        if not seen or (boot != BOOT and _is_remote(store)):
            raise ConfigError(
                f"{self.title} is on another machine, or {store} is a copy or is on a network file system. {_RUN_A_NODE}. "
                "In a container, mount the node's own folder"
            )


def _is_remote(path: str) -> bool:
    from paxos.node.mounts import file_system  # most programs need not load a part of the node

    return file_system(path).remote


class _Process:
    """The clients of this process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clients: dict[object, SyncClient] = {}
        self.databases: dict[object, _Shared] = {}
        self.has_greenlets = has_greenlets()

    def database(self, address: str, name: str, limit: float, options: dict[str, Any]) -> _Shared:
        node = address, frozenset(options.items())
        if (shared := self.databases.get((node, name, limit))) is not None and not shared.gone:
            return shared
        # A node that does not answer must not hold up the connections to others. So no lock is held during a call.
        if (client := self._clients.get(node)) is None:
            new = connect_sync(address, **options)
            stay_at_node(new)  # a session reads the files of its node
            if (client := self._clients.setdefault(node, new)) is not new:
                new.close()
        shared = _Shared(self, client, address, name, limit)
        with self._lock:
            if (other := self.databases.get((node, name, limit))) is not None and not other.gone:
                return other
            self.databases[node, name, limit] = shared
        return shared

    def close(self) -> None:
        for shared in list(self.databases.values()):
            shared.write_locks.close()
        for client in list(self._clients.values()):
            client.close()


# Keyed by process id, because a server that is written in C may fork without telling Python. An entry is made at first use,
# because a gunicorn worker loads gevent after its fork.
_process: Final[dict[int, _Process]] = {}


def disconnect() -> None:
    """Gives up the write locks of this process, and ends its clients and threads. The next use of a database reconnects.

    A process keeps its clients after its last connection closes, and the clients refuse an unrelated cluster at the same address.
    So call this function if you have made a new cluster there, for example between two tests. No other thread may use a database
    meanwhile.
    """
    if (process := _process.pop(os.getpid(), None)) is not None:
        process.close()


@atexit.register
def _at_exit() -> None:
    """Releases idle write locks. Keeps the clients: later exit handlers may commit, and Python starts no threads at exit."""
    process = _process.get(os.getpid())
    for shared in list(process.databases.values()) if process else ():
        if shared.write_locks.active is None:
            shared.write_locks.give_back()


os.register_at_fork(after_in_child=_process.clear)


def _frees_pages(number: int, old: bytes, new: bytes) -> bool:
    """Returns whether a change raises the count of free pages in the header of SQLite."""
    return number == 0 and new[36:40] > old[36:40]


def _filled(changes: Iterable[Change], old_size: int, size: int) -> Iterator[Change]:
    """Yields the changes to send, with the gaps filled. SQLite may add a page without writing it, but a store has no holes."""
    end = old_size
    for number, old, new in changes:
        if len(old) != PAGE_BYTES or len(new) != PAGE_BYTES:
            raise NotCommitted(f"not committed: page {number} has {len(new)} bytes, but must have {PAGE_BYTES}")
        if old_size <= number < size:
            yield from ((hole, ZEROS, ZEROS) for hole in range(end, number))
            yield number, old, new
            end = number + 1
        elif number < size and old != new:
            yield number, old, new
    yield from ((hole, ZEROS, ZEROS) for hole in range(end, size))


class SqlSession:
    """The link from one SQLite connection to its node. One thread at a time may use it.

    Opening a session sends a message only if it is the first session of its process.

    :meth:`commit` raises errors of ``sqlite3``. The other methods raise those of :mod:`paxos`, such as ``NotAvailable``.

    :param address: the address of a node on this machine.
    :param lock_timeout: the seconds for which a transaction may keep the writers of other processes waiting.
    :param timeout: the ``timeout`` of the connection.
    :param options: those of :func:`paxos.connect_sync`.
    :raises ConfigError: the group is not a database, or this process cannot read the store of the node.
    """

    def __init__(
        self, address: str, group: str, *, lock_timeout: float = 60, timeout: float = 0, **options: Any
    ) -> None:
        if not isinstance(address, str):
            raise ConfigError(f"a database needs the one address of a node on this machine, not {address!r:.200}")
        if not (isinstance(lock_timeout, int | float) and LEASE_SECONDS[0] <= lock_timeout <= LEASE_SECONDS[1]):
            raise ConfigError(
                f"lock_timeout={lock_timeout!r} must be {LEASE_SECONDS[0]:g} to {LEASE_SECONDS[1]:g} seconds"
            )
        self._arguments = address, group, float(lock_timeout), options
        # `_used`: the session is bound to its group. `_lone`: the running statement may begin or join a chain.
        self._used = self._lone = False
        #: The chain whose pending pages this connection reads.
        self.chain: CommitChain | None = None
        self.node_timeout, self._interrupted_at = max(_NODE_WAIT_SECONDS, timeout), 0.0
        self._shared = self._patiently(self._find)

    def interrupt(self) -> None:
        self._interrupted_at = time.monotonic()

    def pause(self, since: float, error: Exception | None = None) -> bool:
        """Sleeps before retrying a call to the node. Returns False if the caller must give up."""
        is_transient = isinstance(error, NotAvailable | NodeClosed | OutcomeUnknown | None)
        in_time = self._interrupted_at < since and time.monotonic() < since + self.node_timeout
        if again := is_transient and in_time and not any(phrase in str(error) for phrase in _MISTAKES):
            time.sleep(_PAUSE_SECONDS)
        return again

    def _patiently[T](self, call: Callable[..., T], *arguments: object) -> T:
        """Retries a call while the node is unavailable, even after an unknown outcome. So the call must change no page."""
        since = time.monotonic()
        while True:
            try:
                return call(*arguments)
            except PaxosError as error:
                if not self.pause(since, error):
                    raise

    def _find(self) -> _Shared:
        process = _process.get(os.getpid()) or _process.setdefault(os.getpid(), _Process())
        if process.has_greenlets != has_greenlets():  # locks made before gevent would block all greenlets
            process = _process[os.getpid()] = _Process()
        return process.database(*self._arguments)

    def _live(self) -> _Shared:
        if self._shared.closed:
            self._shared = self._find()
        return self._shared

    def locate(self, stale: bool, lease: bool = False) -> Location:
        """Asks the node for the store's location. Call again if the store is not ``serving`` or is behind that position."""
        try:
            location = self._live().locate(stale, lease)
        except UnknownGroup:
            if self._used:  # a connection never moves on to a new group with the same name
                raise
            self._shared = self._find()
            location = self._shared.locate(stale)
        self._used = True
        return location

    def take_write_lock(self, base: bytes) -> bool:
        """Returns whether this connection has the write lock, and ``base`` names the newest state.

        This method takes the write lock from an idle holder, but does not wait for a long transaction. If the result is False,
        the connection has a place in the queue.
        """
        self._used = True
        return self._patiently(self._live().write_locks.take, self, base, self.node_timeout)

    def wait_for_write_lock(self, seconds: float) -> None:
        """Waits until :meth:`take_write_lock` is worth another call, or for ``seconds``.

        The first wait may take 0.05 s, or 0.25 s while other processes commit short transactions.
        """
        self._live().write_locks.wait(self, seconds, self._lone)

    def is_refused(self) -> bool:
        """Whether the last wait ended without the lock. Like a failed :meth:`take_write_lock`, but saves a read."""
        return self._live().write_locks.refuses(self)

    def holder(self) -> str:
        """Returns a readable description of the holder of the write lock. Empty if there is none."""
        return self._shared.write_locks.holder()

    def release_write_lock(self) -> None:
        """Gives up the write lock, or leaves the queue. A finalizer may call it."""
        if not self._shared.closed:
            self._shared.write_locks.end(self)

    def commit(
        self, base: bytes, size: int, changes: Iterable[Change], written: int = 0, names: Iterable[str] = ()
    ) -> bytes:
        """Commits changed pages, which come in ascending order. Returns the new base, once the commit is in the node's store.

        :param written: the approximate number of changes.
        :param names: the summary for the history.
        :raises NotCommitted, MayBeCommitted: with the reason.
        """
        # `sent` is true while the last part is in flight. Only then can an error leave the outcome unknown.
        shared, sent = self._shared, False
        if shared.closed:
            raise NotCommitted("not committed: the transaction has begun before a fork, or before disconnect()")
        write_locks = shared.write_locks
        try:
            if write_locks.write_lock.base != base:
                self._patiently(shared.locate, False)
            if (write_lock := write_locks.write_lock).base != base:
                raise NotCommitted(f"not committed: {_REFUSALS[WriteOutcome.OUTDATED]}")
            pages = _filled(changes, write_lock.size, size)
            waiting: list[Change] = []
            onto = base
            frees = size < write_lock.size
            # An upload checks the free space before each part, because other databases use up space meanwhile.
            checks_space = written > UNASKED_PAGES or size // UNASKED_PAGES > write_lock.size // UNASKED_PAGES
            timeout = max(PART_SECONDS if written > UNASKED_PAGES else 0, self.node_timeout)
            while True:
                waiting += islice(pages, max(shared.most_pages + 1 - len(waiting), 0))
                if not waiting and size == write_lock.size:
                    # No node checks the base of an empty commit. Check it here: the same statements might change a newer state.
                    self._patiently(shared.locate, False)
                    if write_locks.write_lock.base != base:
                        raise NotCommitted(f"not committed: {_REFUSALS[WriteOutcome.OUTDATED]}")
                    return base
                part = waiting[: shared.most_pages]
                if checks_space and part:
                    added = size - max(write_lock.size, part[0][0])
                    frees = frees or _frees_pages(*part[0])
                    self._patiently(shared.check_space, size, added, written, frees)
                packed, new_size = pack(part), size if len(part) == len(waiting) else None
                packed += b"" if new_size is None else pack_summary(names)
                command = Write(write_locks.owner, onto, packed, new_size, write_locks.keeps())
                sent = new_size is not None
                try:
                    outcome, after = read_written(shared.group.execute(command.encode(), timeout=timeout))
                except ValueTooLarge:
                    if len(part) <= 1:
                        raise
                    shared.most_pages, sent = len(part) // 2, False  # the node has a small max_value
                    continue
                write_locks.learn(after)
                if outcome == WriteOutcome.DONE:
                    written -= len(part)
                    onto, waiting = following(onto, packed, new_size), waiting[len(part) :]
                    if sent:
                        return onto
                elif outcome == WriteOutcome.OVER_QUOTA:
                    raise _full(_OVER_QUOTA)
                elif outcome != WriteOutcome.AGAIN:
                    raise NotCommitted(f"not committed: {_REFUSALS[outcome]}")
                sent = False
        except PaxosError as error:
            if sent and not isinstance(error, Refused):
                raise MayBeCommitted(f"may be committed: {shared.title}: {error}") from error
            raise NotCommitted(f"not committed: {shared.title}: {reason(error)}") from error
        except BaseException as error:  # from a signal handler, or from gevent
            if not isinstance(error, NotCommitted):
                error.add_note(f"the transaction {'may be' if sent else 'is not'} committed")
            raise

    def allow_chains(self, allowed: bool) -> None:
        """Allows or forbids commit chains. Only the first attempt of an autocommit write may begin or join one.

        Greenlets have no chains, because a timeout in the sending greenlet would leave the outcome of all its guests unknown.
        """
        self._lone = allowed and not has_greenlets()

    def build_on(self, chain: CommitChain | None) -> None:
        self.chain = chain

    def invitation(self) -> CommitChain | None:
        """Returns the commit chain that has invited this connection's autocommit write, or None."""
        return self._live().write_locks.invitation(self) if self._lone else None

    def has_guests(self, written: int) -> bool:
        """Whether a commit of this many pages should begin a chain."""
        return self._lone and written < UNASKED_PAGES and self._shared.write_locks.next_guest() is not None

    def commit_chain(self, chain: CommitChain) -> bytes:
        """Like :meth:`commit`, but includes waiting autocommit writes. They get the outcome when the write lock is released."""
        self._shared.write_locks.gather(chain)
        chain.note(MayBeCommitted("may be committed: the connection that sent this write was interrupted"))
        try:
            pages = sorted(chain.pages.values())
            chain.note(base := self.commit(chain.base, chain.size, pages, len(pages), chain.names))
        except (NotCommitted, MayBeCommitted) as error:
            chain.note(error)
            raise
        return base

    def commit_as_guest(self, chain: CommitChain, size: int, changes: Iterable[Change], names: set[str]) -> bytes:
        """Like :meth:`commit`, but adds the changes to another connection's chain and waits for its outcome."""
        try:
            return self._shared.write_locks.extend(self, chain, size, list(islice(changes, UNASKED_PAGES + 1)), names)
        except BaseException as error:
            if not isinstance(error, sqlite3.Error):
                error.add_note("the transaction may be committed")
            raise

    def is_outdated(self, read: Location) -> bool:
        """Whether the node still uses the store of ``read``, but has reached a later position."""
        try:
            now = self._live().locate(True)
        except PaxosError:
            return False
        return now.path == read.path and now.position > read.position

    def report_corruption(self, number: int) -> bool:
        """Makes the node verify a page (-1: the head or the file) and repair corruption. Returns whether the page is intact."""
        try:
            self._live().group.read(Verify(number).encode(), consistency="stale")
        except PaxosError as error:
            logger.warning("%s: the node has checked page %d: %s", self._shared.title, number, error)
            return False
        return True
