"""Connections of the module ``sqlite3`` to a replicated database.

The classes here subclass those of ``sqlite3``. Each call into SQLite passes the connection's *gate* (``ConnectionGate``), which
admits one thread at a time. The wrapper ``guarded`` also replaces "disk I/O error" by the exception that our VFS, the *layer*,
has recorded. A *plain* connection is a ``sqlite3.Connection`` without these wrappers.
"""

import asyncio
import functools
import os
import re
import sqlite3
import sys
from collections.abc import Callable
from concurrent.futures import Future
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal, Self
from urllib.parse import quote, urlencode
from weakref import WeakSet

from paxos.config import check_file, check_path, refuse_password
from paxos.sql._vfs import NO_FILE, ConnectionGate, by_statement, finalize, guarded, register
from paxos.sql.file import OPTIONS, READS, DatabaseFile, opening
from paxos.sql.protocol import LEASE_SECONDS
from paxos.sql.write_thread import Definitions, WriteThread

Reads = Literal["linearizable", "lease", "request", "stale"]
_WRITES = re.compile(r"\s*(insert|update|delete|replace)\b", re.IGNORECASE).match
_PRAGMA = re.compile(r"\s*pragma\b", re.IGNORECASE).match
#: If the layer answers a pragma, SQLite uses the answer as the column name. These statements restore the usual result.
_ANSWERS = {
    mode: f"SELECT '{mode}' AS journal_mode" for mode in ("delete", "persist", "off", "truncate", "memory", "wal")
}
_ANSWERS |= {"normal": "SELECT 'normal' AS locking_mode", "4096": ""}
#: Parameters of other types need an adapter, which may have side effects.
_VALUES = frozenset({type(None), bool, int, float, str, bytes})
_PRAGMAS = ("foreign_keys", "recursive_triggers")
#: The connections whose statements may run callbacks with side effects.
with_callbacks: WeakSet[Connection] = WeakSet()
#: The positional parameters of sqlite3.connect.
_ARGUMENTS = (
    "database",
    "timeout",
    "detect_types",
    "isolation_level",
    "check_same_thread",
    "factory",
    "cached_statements",
    "uri",
)


def uri(address: str, group: str, *, reads: Reads = "linearizable", **options: Any) -> str:
    """The name of a replicated database for ``sqlite3.connect(name, uri=True)``, or for an ORM.

    Call this function in each process that uses the name, because it also registers the VFS with SQLite. It does not connect.
    :func:`last_error` explains a plain connection's errors. A plain connection is refused with ``check_same_thread=False`` or
    under gevent, and cannot write with ``autocommit=False``. Close each cursor that has rows left, or the garbage collector may
    make a call hang. Its ``timeout`` does not extend the wait for a node. ``factory=paxos.sql.Connection`` lifts these limits.
    ``ATTACH`` also accepts the name if the main database is replicated. No file can have this name: for a path, use ``redirect``.

    :param address: the option ``serve`` of a node on this machine: ``unix:PATH`` or ``HOST:PORT``.
    :param group: the name of a group whose state machine is a :class:`Database`.
    :param reads: with ``"linearizable"``, a transaction sees all commits that have returned before its start, at any node.
        ``"lease"`` promises the same if the clocks keep their rate. A leader with a lease then asks no other node.
        ``"request"`` asks the leader only once per :func:`request` block, and is linearizable outside such blocks.
        With ``"stale"``, a transaction sees this node's state; the node is only checked once a second. The transaction still sees
        the commits of its own connection, and never an older state than before. Writes are always serializable.
        After a failed commit or "database is locked", the next read is linearizable.
    :param options: ``lock_timeout`` is the time in seconds for which a transaction may keep other processes waiting. It
        then loses the write lock. The default is 60.
        ``user``, ``password``, ``tls_ca``, ``tls_cert`` and ``tls_key`` are those of
        :func:`paxos.connect`. The name then contains the password.
    :raises sqlite3.NotSupportedError: paxos.sql cannot hook into this Python's SQLite library.
    """
    if reads not in READS:
        raise ValueError(f"reads must be 'linearizable', 'lease', 'request' or 'stale', not {reads!r}")
    refuse_password(address)
    if not isinstance(address, str):
        raise TypeError(f"the address must be that of one node on this machine, not {address!r}")
    if unknown := options.keys() - set(OPTIONS):
        raise TypeError(f"uri() got an unexpected keyword argument {min(unknown)!r}")
    for name, check in ("tls_ca", check_path), ("tls_cert", check_path), ("tls_key", check_file):
        check(f"{name}=", options.get(name))  # error pages show the URI
    if (limit := options.get("lock_timeout")) is not None:
        try:
            valid = LEASE_SECONDS[0] <= float(limit) <= LEASE_SECONDS[1]  # options from a SQLAlchemy URL are strings
        except TypeError, ValueError:
            valid = False
        if not valid:
            raise ValueError(
                f"lock_timeout must be {LEASE_SECONDS[0]:g} to {LEASE_SECONDS[1]:g} seconds, not {limit!r}"
            )
    if sqlite3.sqlite_version_info < (3, 26) or not register(DatabaseFile):
        raise sqlite3.NotSupportedError(
            f"paxos.sql cannot use the SQLite {sqlite3.sqlite_version} of {sys.executable}. It needs 3.26 or later, with "
            "visible symbols or with Connection.load_extension. The Pythons of Debian, pyenv and conda have that"
        )
    given = {
        key: os.fspath(each) if isinstance(each, os.PathLike) else each
        for key, each in options.items()
        if each is not None
    }
    parameters = {"vfs": "paxos", "cache": "private", "address": os.fsencode(address), "reads": reads, **given}
    return f"file:paxos:{quote(group, safe='')}{NO_FILE}?{urlencode(parameters, safe=':/', quote_via=quote)}"


def connect(address: str, group: str, *, reads: Reads = "linearizable", **arguments: Any) -> Connection:
    """Connects to a replicated database through a node on this machine.

    ``address``, ``group``, ``reads`` and the other options of the library are those of :func:`uri`. All other keywords are those
    of ``sqlite3.connect``. ``timeout`` is the time in seconds that a writer waits for the write lock. This function and
    each statement wait 20 s for a node that is down, or for ``timeout`` if that is longer.

    :raises Unavailable: no node answers at the address, or the group is unknown or not a database.
    :raises sqlite3.DatabaseError: with the code ``SQLITE_AUTH``: the credentials are wrong, or give no right to the database.
    :raises sqlite3.NotSupportedError: paxos.sql cannot hook into this Python's SQLite library.
    """
    name = uri(address, group, reads=reads, **{key: arguments.pop(key) for key in OPTIONS if key in arguments})
    factory = mixed(arguments.pop("factory", Connection), Connection)
    db: Connection = sqlite3.connect(name, **{**arguments, "uri": True, "factory": factory})
    return db


def mixed(factory: Any, ours: type) -> Any:
    """Combines the program's own connection or cursor class with ours, so that it raises our errors."""
    if isinstance(factory, functools.partial):
        return functools.partial(mixed(factory.func, ours), *factory.args, **factory.keywords)
    of_sqlite3 = ours.__mro__[-2]
    if isinstance(factory, type) and issubclass(factory, of_sqlite3) and not issubclass(factory, ours):
        return ours if issubclass(ours, factory) else _subclass(factory, ours)  # type: ignore[arg-type]
    return factory


@functools.lru_cache(256)
def _subclass(factory: type, ours: type) -> type:
    names = {name: getattr(factory, name) for name in ("__module__", "__qualname__", "__doc__")}
    return type(factory.__name__, (factory, ours), names)


def _guard[T](gate: str, names: str) -> Callable[[type[T]], type[T]]:
    """Returns a class decorator that routes the named methods, which call into SQLite, through the connection's gate."""

    def decorate(cls: type[T]) -> type[T]:
        for name in names.split():
            if hasattr(cls, name):  # some methods are missing with an old SQLite
                setattr(cls, name, guarded(getattr(cls, name), attrgetter(gate)))
        return cls

    return decorate


def _can_repeat(db: Connection, sql: str, parameters: Any) -> bool:
    """Whether a statement can be repeated: it commits by itself, and a failed run has no effect that the program can see."""
    mode = db.autocommit
    commits_itself = mode is True or (mode == sqlite3.LEGACY_TRANSACTION_CONTROL and db.isolation_level is None)
    if not commits_itself or not _WRITES(sql) or db.in_transaction:
        return False
    if db in with_callbacks or db.text_factory is not str or "returning" in (text := sql.lower()) or "changes" in text:
        return False
    values = tuple(parameters.values()) if type(parameters) is dict else parameters
    if type(values) not in (tuple, list) or not _VALUES.issuperset(map(type, values)):
        return False
    # The base check does not cover temporary or attached files. With count_changes, each statement returns a row.
    ask = sqlite3.Cursor(db).execute
    return len(ask("PRAGMA database_list").fetchall()) == 1 and ask("PRAGMA count_changes").fetchall() != [(1,)]


def _execute_ahead(cursor: Any, sql: str, parameters: Any) -> object:
    """Runs a statement that does not begin like SELECT. A repeatable write skips the linearizable read (rule 67)."""
    file = cursor.connection._paxos_gate.main
    if file and file.owner and not (file.level or file.stale) and _can_repeat(cursor.connection, sql, parameters):
        return file.run_ahead(functools.partial(_execute, cursor, sql, parameters))
    _execute(cursor, sql, parameters)
    if cursor.description and _PRAGMA(sql) and cursor.description[0][0] in _ANSWERS:
        _execute(cursor, _ANSWERS[cursor.description[0][0]])
    return cursor


_gate_of = attrgetter("connection._paxos_gate")
_execute = guarded(sqlite3.Cursor.execute, _gate_of)


@_guard("connection._paxos_gate", "executemany executescript fetchone fetchmany fetchall __next__ close")
class Cursor(sqlite3.Cursor):
    _paxos_guarded = True
    __del__ = finalize
    execute = by_statement(_execute, guarded(_execute_ahead, _gate_of))


class _Blob:
    """Wraps a ``sqlite3.Blob``, which cannot be subclassed, and which drops the error of the commit when it closes."""

    __class__ = sqlite3.Blob  # type: ignore[assignment]  # for isinstance
    __iter__ = None

    def __init__(self, blob: sqlite3.Blob, connection: Connection) -> None:
        self._blob, self.connection = blob, connection
        connection._paxos_blobs.add(self)

    def __enter__(self) -> _Blob:
        self._blob.__enter__()  # raises if the blob is closed
        return self

    def __del__(self) -> None:
        self.connection._paxos_gate.release(self._blob)


def _forward(name: str) -> Callable[..., object]:
    method = getattr(sqlite3.Blob, name)
    return guarded(functools.wraps(method)(lambda self, *arguments: method(self._blob, *arguments)), _gate_of)


for _name in "read write seek tell close __exit__ __len__ __getitem__ __setitem__ __delitem__ __reduce_ex__".split():  # noqa: SIM905
    setattr(_Blob, _name, _forward(_name))


@_guard(
    "_paxos_gate",
    "__init__ __exit__ __setattr__ commit rollback backup serialize deserialize blobopen _paxos_close "
    "set_progress_handler set_trace_callback enable_load_extension load_extension getlimit setlimit getconfig setconfig",
)
class Connection(sqlite3.Connection):
    """A ``sqlite3.Connection`` to a replicated database. :func:`connect` returns it.

    In place of "disk I/O error", its methods and cursors raise :exc:`NotCommitted`, :exc:`MayBeCommitted` or
    :exc:`Unavailable`. Reconnect after the group is dropped or restored from a backup. This class cannot open a plain file.

    Its methods block, so do not call them on the event loop of the node. Threads and greenlets may share the connection as with a
    plain file; their calls run one after the other. A signal handler cannot use it during its commit. In a forked child, the
    connection reconnects automatically, but a transaction of the parent can only be rolled back. If one of its calls was in
    flight during the fork, it raises ``sqlite3.ProgrammingError`` in the child.

    A failed commit closes the open blobs. A cursor that had rows left raises ``sqlite3.OperationalError`` until its next
    ``execute``, because these rows may be from the lost transaction.

    Changes beyond 4 MiB are buffered in a temporary file, in the folder that ``SQLITE_TMPDIR`` names. A transaction may also
    write to an attached plain file, but a failure may leave one of the two committed without the other.

    Outside a transaction, a statement with ``RETURNING`` commits when its last row is fetched or its cursor is closed. If the
    program does neither, the statement commits when its cursor is garbage-collected. If that commit fails, the next call raises
    ``sqlite3.ProgrammingError`` with the reason as its cause. That call does nothing else, unless it is ``close``.

    These things differ from a plain file:

    - Connections and cursors are subclasses, and a blob is a proxy. ``isinstance`` answers as usual, but ``type`` does not.
    - The limits that :func:`uri` lists also apply to ``sqlite3.Cursor(db)``, to a call such as ``sqlite3.Connection.commit(db)``,
      and to a connection whose ``factory`` is a function. A ``factory`` gets the URI in place of the path.
    - Readers and the writer never block each other, as in WAL mode. The pragmas ``journal_mode``, ``locking_mode``,
      ``page_size``, ``mmap_size``, ``synchronous`` and ``wal_checkpoint`` have no effect. A page has 4096 bytes.
    - ``data_version`` ignores a commit that has changed no byte, and may change after a failed commit. The change counter in the
      header is always 0. ``total_changes`` counts the changes of triggers twice if a refused statement was repeated.
    - ``deserialize`` of the main database is refused. Use ``source.backup(db)``.
    - A forked child cannot use temporary tables that have outgrown the cache. Do not fork during a transaction on a plain file.
    """

    # A class of the program may be mixed in, so private names have a prefix.
    _paxos_gate: ConnectionGate
    _paxos_blobs: WeakSet[_Blob]
    _paxos_runners: dict[int, WriteThread]  # by process, because a forked child lacks the thread
    _paxos_definitions: Definitions
    _paxos_close = sqlite3.Connection.close

    def __new__(cls, *arguments: Any, **keywords: Any) -> Self:
        self = super().__new__(cls)
        # A subclass may set attributes before it calls __init__, or may call only sqlite3.Connection.__init__.
        vars(self).update(
            _paxos_gate=ConnectionGate(), _paxos_blobs=WeakSet(), _paxos_runners={}, _paxos_definitions={}
        )
        vars(self).update(_paxos_arguments=(arguments, keywords))
        return self

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        self._paxos_arguments = arguments, keywords
        timeout = arguments[1] if len(arguments) > 1 else keywords.get("timeout", 0)
        token, attributes = opening.set((self._paxos_gate, timeout)), vars(self).copy()
        try:
            super().__init__(*arguments, **keywords)
        finally:
            opening.reset(token)
            vars(self).update(attributes)  # sqlite3 clears the attributes if __init__ runs again
        if self._paxos_gate.main is None and (path := _cursor(self).execute("PRAGMA database_list").fetchall()[0][2]):
            self._paxos_close()
            local = path.partition("?")[0]  # the parameters of a URI may have a password
            raise sqlite3.NotSupportedError(f"{local} is a local file. Use paxos.sql.uri(), or paxos.sql.redirect")
        if not hasattr(super().__init__, "__func__"):  # else a later base class may have set its own authorizer
            _set_authorizer(self, None)

    if not TYPE_CHECKING:  # the types are those of sqlite3

        def cursor(self, factory=Cursor):
            if factory is Cursor:
                return super().cursor(Cursor)
            cursor = super().cursor(mixed(factory, Cursor))
            if not isinstance(cursor, Cursor) and type(cursor) is not sqlite3.Cursor:  # the factory is a function
                cursor.__class__ = mixed(type(cursor), Cursor)
            return cursor

        def execute(self, sql, parameters=(), /):
            return _cursor(self, Cursor).execute(sql, parameters)

        def executemany(self, sql, parameters, /):
            return _cursor(self, Cursor).executemany(sql, parameters)

        def executescript(self, sql_script, /):
            return _cursor(self, Cursor).executescript(sql_script)

        def blobopen(self, table, column, row, /, *, readonly=False, name="main"):
            blob = _Blob(super().blobopen(table, column, row, readonly=readonly, name=name), self)
            if not readonly and name.lower() == "main" and (file := self._paxos_gate.main):
                file.summary.noted[f"UPDATE {table}"] = None
            return blob

        def interrupt(self):
            super().interrupt()
            if file := self._paxos_gate.main:
                file.interrupt()

        def deserialize(self, data, /, *, name="main"):
            if str(name).lower() == "main":
                raise sqlite3.NotSupportedError(
                    "this would leave a database in memory. Use source.backup(this) instead"
                )
            super().deserialize(data, name=name)

    def close(self) -> None:
        """Closes the connection, once the functions queued by :meth:`run` have ended. Rolls back an open transaction."""
        try:
            self._paxos_close()
        finally:
            if runner := self._paxos_runners.pop(os.getpid(), None):
                runner.close()

    async def run[T](self, function: Callable[..., T], /, *arguments: object) -> T:
        """Calls ``function(db, *arguments)`` on another thread, and returns its result after its changes are committed.

        All functions queued on this connection share one transaction, so many small writes need only one commit. Each has a
        savepoint: if it raises an exception, only its own changes are undone, and ``run`` raises that exception.

        ``db`` is a second connection. It copies the arguments, functions, collations and authorizer of this one. It also copies
        the row and text factories and the pragmas ``foreign_keys`` and ``recursive_triggers``, as they were at the first call.

        The function must not commit or roll back. If it does, it fails, and commits nothing. The others are then rerun
        separately. A violated deferred foreign key has the same effect. So a function may be called twice, and should change only
        the database. A call that is cancelled before its transaction begins has no effect. If cancelled later, it may commit.

        :raises NotCommitted: the commit has failed, or the function has ended the transaction.
        :raises MayBeCommitted: the outcome of the commit is not known.
        :raises sqlite3.OperationalError: "database is locked": the write lock was not acquired within ``timeout``.
        """
        return await asyncio.wrap_future(self.submit(function, *arguments))

    def submit[T](self, function: Callable[..., T], /, *arguments: object) -> Future[T]:
        """Like :meth:`run`, but for threads: returns a future.

        Call it from several threads only with ``check_same_thread=False``.
        """
        if (runner := self._paxos_runners.get(os.getpid())) is None:
            cursor = Cursor(self)  # this cursor has no row factory
            pragmas = [f"PRAGMA {name}={cursor.execute(f'PRAGMA {name}').fetchone()[0]}" for name in _PRAGMAS]
            settings = {"row_factory": self.row_factory, "text_factory": self.text_factory}
            runner = WriteThread(
                functools.partial(_open_second_connection, *self._paxos_arguments, pragmas, settings),
                self._paxos_definitions,
            )
            runner = self._paxos_runners.setdefault(os.getpid(), runner)
        return runner.submit(function, arguments)


def _open_second_connection(
    given: tuple[Any, ...], named: dict[str, Any], pragmas: list[str], settings: dict[str, object]
) -> Connection:
    arguments = dict(zip(_ARGUMENTS, given, strict=False)) | named
    arguments.pop("autocommit", None)
    db = Connection(**{**arguments, "isolation_level": None, "check_same_thread": False})
    for pragma in pragmas:
        db.execute(pragma)
    for name, value in settings.items():
        setattr(db, name, value)
    return db


@functools.wraps(sqlite3.Connection.set_authorizer)
def _set_authorizer(db: Any, /, *arguments: Any, **keywords: Any) -> None:
    sqlite3.Connection.set_authorizer(db, *arguments, **keywords)  # validates the arguments
    (callback,) = *arguments, *keywords.values()
    if (file := db._paxos_gate.main) is None or not file.owner:
        return
    if callback is None:
        file.watch_statements()
    else:  # keep the callback's name, because the report of an exception shows it
        both = functools.wraps(callback, updated=())(lambda *action: file.summary.authorize(callback, *action))
        sqlite3.Connection.set_authorizer(db, both)


def _shared(name: str) -> Callable[..., None]:
    """Wraps a method such as ``create_collation``, so that each call also applies to the connection of ``run``."""
    method = _set_authorizer if name == "set_authorizer" else getattr(sqlite3.Connection, name)

    @functools.wraps(method)
    def define(self: Connection, *arguments: Any, **keywords: Any) -> None:
        method(self, *arguments, **keywords)
        key = (name, *(each for each in (*arguments, *keywords.values()) if isinstance(each, str | int)))
        self._paxos_definitions[key] = lambda db: method(db, *arguments, **keywords)

    return define


for _name in ("create_function", "create_aggregate", "create_window_function", "create_collation", "set_authorizer"):
    setattr(Connection, _name, guarded(_shared(_name), attrgetter("_paxos_gate")))


def _noting_callbacks(method: Callable[..., None]) -> Callable[..., None]:
    """Wraps a method that registers a callback. Unless that is deterministic, the connection joins ``with_callbacks``."""

    @functools.wraps(method)
    def define(self: Connection, *arguments: Any, **keywords: Any) -> None:
        if not keywords.get("deterministic"):
            with_callbacks.add(self)
        method(self, *arguments, **keywords)

    return define


for _name in dir(Connection):
    if _name.startswith(("create_", "set_")) or _name.endswith("load_extension"):
        setattr(Connection, _name, _noting_callbacks(getattr(Connection, _name)))

_cursor = sqlite3.Connection.cursor
