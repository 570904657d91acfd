"""Presents a replicated database to SQLite as a file. This part of the VFS talks to the node; ``_vfs.pyx`` calls it.

A connection reads pages straight from the *store*, the file in which its node keeps them. A *base* identifies a state of the
store, and its *position* counts the commits. A transaction calls these methods. False makes SQLite run its busy handler.

    start_reading -> start_writing -> commit -> stop_writing
          ^                | False
          +---- wait_for_write_lock

``start_reading`` asks the node which position the store must have; by default, that is a linearizable read. An autocommit write
may skip this read, and run *ahead* (rule 67), because its commit checks the base. It may also join the *chain* of another
connection as a *guest*, which is a group commit (rule 70). A *plain* connection is a bare ``sqlite3.Connection``, without the
*gate* that serializes the calls of ours.
"""

import contextlib
import copy
import errno
import functools
import logging
import os
import sqlite3
import sys
import threading
import time
from asyncio import _get_running_loop  # asyncio exports it; it returns None outside a loop
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple

from paxos.errors import AccessDenied, NotAvailable, PaxosError, UnknownGroup
from paxos.remote.rpc.missing_rights import socket_advice
from paxos.sql._tree import Trees
from paxos.sql._vfs import ConnectionGate, Pages, describe
from paxos.sql.commit_chain import CommitChain
from paxos.sql.errors import MayBeCommitted, NotCommitted, Unavailable, reason
from paxos.sql.request_block import end_block_reads, reached
from paxos.sql.session import Location, SqlSession
from paxos.sql.store_file import StoreFile
from paxos.syscalls import clock_name

#: The options of a session.
OPTIONS: Final = ("lock_timeout", "user", "password", "tls_ca", "tls_cert", "tls_key")
READS: Final = ("linearizable", "lease", "request", "stale")
#: Stale readers and waiting writers contact their node after this many seconds: the store cannot show that the node died.
_TRUST_SECONDS: Final = 1.0
_AGAIN: Final = "A connection stays in its history, so make a new one"
_FACTORY: Final = "Give factory=paxos.sql.Connection to sqlite3.connect, or use paxos.sql.connect"
_logger: Final = logging.getLogger("paxos.sql")


class _Failure(NamedTuple):
    error: BaseException
    number: int


# Each thread, task and greenlet has its own values.
_failure: Final[ContextVar[_Failure | None]] = ContextVar("paxos-sql-failure", default=None)
_writer: Final[ContextVar[DatabaseFile]] = ContextVar("paxos-sql-writer")
_opened: Final[ContextVar[DatabaseFile | None]] = ContextVar("paxos-sql-opened", default=None)
#: The gate and the ``timeout`` of the :class:`Connection` that is being opened.
opening: Final[ContextVar[tuple[ConnectionGate | None, float]]] = ContextVar("paxos-sql-opening", default=(None, 0))


def last_error() -> BaseException | None:
    """The reason for the last "disk I/O error" or "unable to open database file" of a replicated database.

    A connection of :func:`connect` raises this exception itself. Other connections get only a code from SQLite, so call this
    function in the ``except`` clause. Each thread, task and greenlet has its own last error. A success does not clear it. A new
    task inherits its parent's last error, and so does a thread of free-threaded Python. None means that there was no such error
    yet.
    """
    failure = _failure.get()
    return None if failure is None else failure.error


def last_writer() -> DatabaseFile:
    """The file for which this thread has last asked for the write lock."""
    return _writer.get()


def _sql_error(what: str, error: Exception, address: str = "") -> sqlite3.DatabaseError:
    """Converts a library error into a ``sqlite3`` error, with advice for SQL users."""
    message = f"{what}: {reason(error)}".replace("consistency='stale'", "reads='stale'")
    message = message.replace("make a new client", "call paxos.sql.disconnect() and connect again")
    if isinstance(error, AccessDenied):  # mimic SQLite's authorizer: programs would retry an OperationalError
        denied = sqlite3.DatabaseError(message)
        denied.sqlite_errorcode, denied.sqlite_errorname = sqlite3.SQLITE_AUTH, "SQLITE_AUTH"
        return denied
    if isinstance(error, UnknownGroup):
        message += ". `paxos sql list` names the databases, and `paxos sql create` makes one"
    elif address.startswith("unix:") and any(os.strerror(code) in message for code in (errno.EACCES, errno.ENOENT)):
        message += f". {socket_advice(address)}"
    elif isinstance(error, NotAvailable) and _get_running_loop() is not None:
        message += ". This call has blocked an event loop. If the node runs on it, use a thread"
    return Unavailable(message)


def _identity(file: int | str) -> tuple[int, int] | None:
    try:
        status = os.stat(file)
    except FileNotFoundError, NotADirectoryError:
        return None
    return status.st_dev, status.st_ino


#: The stores that connections have open, each with the process that has opened it.
_stores: Final[dict[StoreFile, int]] = {}


def _close_inherited() -> None:
    """Closes the stores in a forked child. Its descriptors would keep the parent's pins after the parent has died."""
    for store, process in _stores.copy().items():
        if process != os.getpid() and _stores.pop(store, 0):
            store.close()


os.register_at_fork(after_in_child=_close_inherited)

#: Maps each plain connection to its main file.
_plain: Final[dict[int, DatabaseFile]] = {}


@functools.cache
def _watch_plain_connections() -> None:
    """Installs an audit hook, the only way to see new ``sqlite3`` connections. Done on demand, since hooks are slow."""
    sys.addaudithook(_audit)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event.startswith("sqlite3.connect") and (file := _opened.get()) is not None:
        _opened.set(None)
        if event == "sqlite3.connect/handle":  # otherwise the file was attached to an earlier connection
            file.admit_plain(arguments[0])


class DatabaseFile(Pages):
    """One replicated database in one connection."""

    parameters: Final = ("address", "reads", "nolock", "immutable", "cache", *OPTIONS)
    #: Maps each connection to the file that it is writing.
    writing: ClassVar[dict[int, DatabaseFile]] = {}
    #: Maps a connection to the file whose commit has failed. The gate removes the entry when it ends the open cursors.
    failed_commits: ClassVar[dict[int, DatabaseFile]] = {}

    def __init__(self, group: str, parameters: dict[str, str]) -> None:
        for name, harmless in (("nolock", "0"), ("immutable", "0"), ("cache", "private")):
            if parameters.get(name, harmless) != harmless:
                raise sqlite3.NotSupportedError(f"a replicated database cannot have {name}={parameters[name]}")
        if "address" not in parameters or parameters.get("reads", "stale") not in READS:
            raise sqlite3.ProgrammingError(f"the URI of the database {group!r} is not valid. paxos.sql.uri makes one")
        self._group, self._address = group, parameters["address"]
        self._reads = parameters.get("reads")
        self.stale, self.lease_file = self._reads == "stale", -1
        self._behind = False  # a newer state may exist, so the next read must not be stale
        self._refused = False  # whether the last request for the write lock was refused
        self._waited = False  # whether the next lock request is a retry by the busy handler
        self._interruption: BaseException | None = None  # caught in the busy handler; raised by `start_reading`
        self._commits_allowed = True
        # Monotonic times: the last check of the store's file, the last lock request, and the end of the busy handler's wait.
        self._checked = self._asked = self._due = 0.0
        self._progress: Callable[[int, int], None] | None = None
        self._process, self._path = os.getpid(), ""
        self._store: StoreFile | None = None
        options: dict[str, Any] = {name: parameters[name] for name in OPTIONS if name in parameters}
        if "lock_timeout" in options:
            options["lock_timeout"] = float(options["lock_timeout"])
        try:
            self._session = SqlSession(self._address, group, timeout=opening.get()[1], **options)
        except PaxosError as error:
            raise _sql_error(f"cannot open the database {group!r} at {self._address}", error, self._address) from error

    def interrupt(self) -> None:
        self._session.interrupt()

    def admit_plain(self, db: sqlite3.Connection) -> None:
        def try_it() -> None:  # probes check_same_thread, which no attribute shows. Under gevent, runs in a greenlet
            try:
                sqlite3.Connection.cursor(db)
            except sqlite3.ProgrammingError as error:
                refusals.append(str(error))

        if (gate := getattr(db, "_paxos_gate", None)) is not None:  # a subclass has called sqlite3.Connection.__init__
            gate.main = self
            return
        refusals: list[str] = []
        (thread := threading.Thread(target=try_it, name="paxos-sql-check")).start()
        thread.join()
        if "same thread" not in "".join(refusals):
            raise sqlite3.NotSupportedError(
                f"the process may hang if threads or greenlets share a plain connection to the database {self._group!r}, "
                f"and check_same_thread=False or gevent allows that. {_FACTORY}"
            )
        self.plain, _plain[self.owner] = db, self

    @property
    def _inherited(self) -> bool:
        return self._process != os.getpid()  # a server that is written in C may fork without telling Python

    @staticmethod
    def refuse_inherited() -> None:
        raise sqlite3.ProgrammingError(
            "this transaction or query began before a fork, so it belongs to the parent. Close its cursors, and roll it back"
        )

    def refuse_plain_main(self) -> None:
        raise sqlite3.NotSupportedError(
            f"the database {self._group!r} can only be attached to a replicated one. Connect to it, and attach the plain file"
        )

    def refuse_entered(self) -> None:
        raise Unavailable(
            f"a finalizer or a signal handler has used this connection to the database {self._group!r} during a commit. "
            "Close it, and make a new one"
        )

    def _close_store(self) -> None:
        self._close_lease()
        self.detach()
        store, self._store, self._path = self._store, None, ""
        if store is not None and _stores.pop(store, 0):
            store.close()

    def close(self) -> None:
        if _plain.get(self.owner) is self:
            del _plain[self.owner]
        if self.failed_commits.get(self.owner) is self:
            del self.failed_commits[self.owner]
        self._refused = False
        self._close_store()
        self._session.release_write_lock()

    # -- reading

    def start_reading(self) -> bool:
        waited, self._waited = self._waited, False
        if (interruption := self._interruption) is not None:
            self._interruption = None
            raise interruption
        if self._inherited:
            self._close_store()
            _close_inherited()
            self._process = os.getpid()
        now = time.monotonic()
        # Skip the read: the busy handler tries about ten times in 0.2 s, so many waiting writers would slow the holder down.
        if waited and now < self._asked + _TRUST_SECONDS and self._session.is_refused():
            self._refused, self.ahead = True, False  # a rerun by `run_ahead` would wait a second time
            return False
        states = reached() if self._reads == "request" else None
        least = states.get((self._address, self._group)) if states else None
        stale, code = (self.stale or self.ahead or least is not None) and not self._behind, sqlite3.SQLITE_BUSY
        lease = self._reads == "lease" and not (stale or self._behind)
        self.trusted_until = 0  # in case the rest of this method fails
        self.watermark = self._watermark(now) if lease else 0  # read first, so the state is at least this new
        while code != sqlite3.SQLITE_OK:
            try:
                path, position = self._session.locate(stale, lease)
                if stale and least is not None and (path != least.path or position < least.position):
                    stale = False
                    continue
                if now >= self._checked + _TRUST_SECONDS:
                    self._checked = now
                    if self._store is not None and _identity(self._path) != _identity(self._store.descriptor):
                        self._close_store()
                code = sqlite3.SQLITE_OK if path == self._path else self._open_store(path)
            except UnknownGroup as error:
                self._close_store()
                raise Unavailable(f"the database {self._group!r} was dropped or restored. {_AGAIN}") from error
            except (PaxosError, OSError) as error:
                self._session.release_write_lock()  # a stopping node must not mistake this wait for a transaction
                if not self._session.pause(now, error):
                    raise _sql_error(f"cannot read the database {self._group!r}", error, self._address) from error
                continue
            # Never go back before self.position: a node that has lost its disk catches up from an older state.
            code = code or self.begin(max(position, self.position))
            if code == sqlite3.SQLITE_MISMATCH and stale:
                stale = False  # a node that is catching up may still be in an earlier epoch
            elif code == sqlite3.SQLITE_MISMATCH:
                raise Unavailable(f"the database {self._group!r} was restored or made anew. {_AGAIN}")
            elif code != sqlite3.SQLITE_OK:
                self._wait_for_store(code, path, now)
        if states is not None and not stale:
            least = states[self._address, self._group] = Location(path, position)
        self.reached, self.ahead = None if least is None else states, self.ahead and stale
        self._behind, self.trusted_until = False, self._checked + _TRUST_SECONDS
        self.linearizable = not (stale or lease)
        return True

    def is_in_same_block(self) -> bool:
        return reached() is self.reached

    def _watermark(self, now: float) -> int:
        """Returns the node's chosen watermark from its lease file, or 0 unless the node holds the leader's lease (rule 69)."""
        if self._path and (self.lease_file < 0 or now >= self._checked + _TRUST_SECONDS):  # a restart replaces the file
            self._close_lease()
            with contextlib.suppress(OSError), open(f"{os.path.dirname(self._path)}.lease", "rb", 0) as file:
                if file.read()[24:] == clock_name() != b"":
                    self.lease_file = os.dup(file.fileno())
        return self.leased()

    def _close_lease(self) -> None:
        descriptor, self.lease_file, self.watermark = self.lease_file, -1, 0
        if descriptor >= 0:
            os.close(descriptor)

    def _open_store(self, path: str) -> int:
        self._close_store()
        try:
            self._store = StoreFile(Path(path), os.O_RDONLY)
        except FileNotFoundError:
            return sqlite3.SQLITE_CANTOPEN
        _stores[self._store] = self._process
        self.attach(Trees(self._store))
        self._path = path
        return sqlite3.SQLITE_OK

    def _wait_for_store(self, code: int, path: str, since: float) -> None:
        self._close_store()
        # The disk may have lost the file, or the write of a later head.
        if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_BUSY, sqlite3.SQLITE_CANTOPEN):
            self._report(-1)
        if not self._session.pause(since):
            why = {
                sqlite3.SQLITE_BUSY: "the node is not serving it, or is behind",
                sqlite3.SQLITE_CANTOPEN: "this process does not see that file. Use a node on this machine",
            }.get(code, describe(code))
            raise Unavailable(f"cannot read the database {self._group!r} from {path}: {why}")

    def _report(self, number: int) -> bool:
        self.trusted_until = 0
        return self._session.report_corruption(number)

    def _unreadable(self, number: int, code: int) -> str:
        if code != sqlite3.SQLITE_CORRUPT:
            return f"page {number} of the database {self._group!r} cannot be read: {describe(code)}"
        if self._report(number) and self._session.is_outdated(Location(self._path, self.position)):
            return (
                f"this read transaction is too old: the node no longer has its page {number} of the database {self._group!r}. "
                "All readers together can keep about one copy of a database. Run the transaction again"
            )
        return (
            f"page {number} of the database {self._group!r} is corrupt in {self._path}. The node repairs it; try again"
        )

    def read_failed(self, number: int, code: int) -> None:
        if self._inherited:
            self.refuse_inherited()
        raise Unavailable(self._unreadable(number, code))

    # -- writing

    def run_ahead(self, statement: Callable[[], object]) -> object:
        """Runs a write without first asking the node. Unless a commit confirms the state it saw, reruns it normally (rule 67)."""
        rowid, until = self.last_rowid, time.monotonic() + self._session.node_timeout / 2
        try:
            self.ahead = True
            self._session.allow_chains(True)
            return statement()
        except sqlite3.Error as error:
            interrupted = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_INTERRUPT
            # Whether the wait for the node timed out.
            has_waited = isinstance(error.__cause__, PaxosError) and time.monotonic() > until
            if not self.ahead or interrupted or has_waited or isinstance(error, Unavailable):
                raise
            self.last_rowid = rowid
        finally:
            self.ahead = False
            try:
                self._end_first_run()
            except BaseException:  # a signal handler raised; retry, so that no later statement joins a chain
                self._end_first_run()
                raise
        return statement()

    def _end_first_run(self) -> None:
        self.end_invitation()  # the next read lock may be just for the schema; unlocking would drop the pending pages
        self._session.allow_chains(False)
        self._leave_chain()

    def _leave_chain(self) -> None:
        if self._session.chain is not None:
            self.drop_cache()
            self._session.build_on(None)

    def read_pending(self) -> None:
        """Overlays the pending pages of the commit chain that this autocommit write was invited to join (rule 70)."""
        if (chain := self._session.invitation()) is not None and chain.base == self.base:
            self.ahead = True
            self._session.build_on(chain)
            self.overlay(list(chain.pages.values()))

    def start_writing(self) -> bool:
        if self._inherited:
            self.refuse_inherited()
        if (main := _plain.get(self.owner)) is not None and getattr(main.plain, "autocommit", None) is False:
            raise NotCommitted(
                f"not committed: a plain connection with autocommit=False cannot write to the database {self._group!r}. "
                f"After a failed commit, each of its statements would commit alone. {_FACTORY}"
            )
        if (other := self.writing.get(self.owner)) is not None:
            raise NotCommitted(
                f"one transaction cannot write to two replicated databases, {other._group!r} and {self._group!r}. "
                "To only read one of them, add &mode=ro to its URI"
            )
        self._asked = time.monotonic()
        try:
            taken = self._session.chain is not None or self._session.take_write_lock(self.base)
        except AccessDenied as error:
            raise _sql_error(f"cannot write to the database {self._group!r}", error) from error
        except PaxosError as error:
            raise NotCommitted(f"not committed: no write lock of {self._group!r}: {reason(error)}") from error
        if taken:
            self.writing[self.owner] = self
        elif self._waited or not self.ahead:  # not at once: most waits are short, and the commit checks its base
            self._behind, self.trusted_until, self.ahead = True, 0, False
        self._refused, self._waited = not taken, False
        _writer.set(self)
        return taken

    def stop_writing(self) -> None:
        self.summary.noted.clear()
        self._leave_chain()
        if self.writing.get(self.owner) is self:
            del self.writing[self.owner]
        self._session.release_write_lock()

    def allow_commits(self, allowed: bool) -> None:
        self._commits_allowed = allowed

    def watch_commits(self, progress: Callable[[int, int], None]) -> None:
        """Makes each commit call ``progress`` with the current page number and the total number of pages."""
        self._progress = progress

    def commit(self) -> None:
        if self._inherited:
            self.refuse_inherited()
        if not self._commits_allowed:
            raise NotCommitted("not committed: a function of `run` must not end the transaction, which others share")
        ahead, self.ahead = self.ahead, False
        try:
            names = self.summary.names()
            if self._session.chain is not None:
                base = self._session.commit_as_guest(self._session.chain, self.size, self._changes(), names)
            elif self.size >= self.old_size and self._session.has_guests(self.changed):
                ahead = True  # allow a rerun: the commit may be refused because of a guest's write
                self.drop_cache()
                base = self._session.commit_chain(CommitChain(self.base, self.size, list(self._changes()), names))
            else:
                base = self._session.commit(self.base, self.size, self._changes(), min(self.changed, self.size), names)
            self.committed(base)
        except BaseException as error:
            self._behind, self.trusted_until = True, 0
            self.ahead = ahead and isinstance(error, NotCommitted)
            # Log the error, because sqlite3 drops it if a cursor commits in its finalizer.
            if isinstance(error, sqlite3.Error) and not self.ahead:
                _logger.warning("a commit in the database %s has failed: %s", self._group, str(error))
            raise
        finally:
            end_block_reads()

    def commit_failed(self) -> None:
        """Makes the open cursors end. Otherwise they would keep reading the pages of the failed transaction."""
        if (main := _plain.get(self.owner)) is not None and main.plain is not None:
            sqlite3.Connection.interrupt(main.plain)
        else:
            self.failed_commits[self.owner] = self

    def _changes(self) -> Iterator[tuple[int, bytes, bytes]]:
        number = 0
        while number < self.size:
            if self._progress is not None:
                self._progress(number, self.size)
            found, number, code = self.changes(number)
            if code != sqlite3.SQLITE_OK:
                raise NotCommitted(f"not committed: {self._unreadable(number, code)}")
            yield from found

    def refuse_page_size(self) -> None:
        raise NotCommitted(
            f"not committed: the database {self._group!r} has pages of 4096 bytes. Convert a copy of the source with "
            "PRAGMA journal_mode=delete, PRAGMA page_size=4096 and VACUUM. Then connect again"
        )

    def rolled_back_late(self) -> None:
        raise MayBeCommitted(
            f"the transaction is committed in the database {self._group!r}, but not in an attached file"
        )

    # -- calls without a file

    @classmethod
    def open(cls, group: bytes, parameters: dict[str, bytes], opened: list[DatabaseFile]) -> None:
        opened.append(cls(os.fsdecode(group), {name: os.fsdecode(value) for name, value in parameters.items()}))
        if (gate := opening.get()[0]) is not None:
            gate.main = opened[0]
        else:
            _watch_plain_connections()
            _opened.set(opened[0])

    @staticmethod
    def wait_for_write_lock(seconds: float) -> bool:
        """Sleeps for the busy handler of SQLite. Returns False if SQLite is waiting for an attached file."""
        file = _writer.get(None)
        if file is None or not file._refused:
            return False
        try:
            # SQLite sums the requested sleeps, starting at 1 ms. Track that sum, because attempts take time and waits end early.
            now, file._refused, file._waited = time.monotonic(), False, True
            file._due = (file._asked if seconds <= 0.001 or file._due < now - 1 else file._due) + seconds
            file._session.wait_for_write_lock(max(file._due - now, 0))
            if file._session.invitation():
                file.invited = file.ahead = True
                file._waited = file._behind = False  # the chain supplies the base, so no read is needed
        except BaseException as error:
            file._interruption, file.trusted_until = error, 0  # else an autocommit write would skip `start_reading`
        return True

    @staticmethod
    def name_holder(error: sqlite3.Error) -> None:
        """Adds the holder to "database is locked", unless the locked database is an attached file."""
        if (file := _writer.get(None)) is None or not file._refused:
            return
        file._refused = False
        if (holder := file._session.holder()) and file._due:  # its busy handler has waited
            error.args = (f"{error}: {holder}",)
        elif holder:  # keep the message: a program with timeout=0 retries by itself, and may compare the text
            error.add_note(holder)

    @staticmethod
    def failed(target: object, error: BaseException, number: int) -> bool:
        """Records an exception. Returns whether it must reach the program even through a plain connection."""
        cause: BaseException | None = error if isinstance(error, sqlite3.Error) else None
        while cause is not None:  # a traceback would keep the cursors of the caller alive, and with them their locks
            cause.__traceback__ = cause.__context__ = None
            cause = cause.__cause__
        # A call of another connection may enclose this one, and must not mistake the error for its own.
        _failure.set(_Failure(error, 0 if isinstance(target, DatabaseFile) and target.owner in _plain else number))
        return (
            isinstance(error, KeyboardInterrupt | SystemExit) and threading.current_thread() is threading.main_thread()
        )

    @staticmethod
    def reason(since: int) -> BaseException | None:
        """Returns the exception recorded after the failure counter stood at ``since``, or None."""
        failure = _failure.get()
        if failure is None or failure.number <= since:
            return None
        # Store a copy, which is never raised and so gets no traceback. The number 0 hides it from any enclosing call.
        _failure.set(_Failure(copy.copy(failure.error), 0) if isinstance(failure.error, sqlite3.Error) else None)
        return failure.error
