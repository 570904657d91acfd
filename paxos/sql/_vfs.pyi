import sqlite3
from collections.abc import Callable
from typing import Any

from typing_extensions import disjoint_base

from paxos.sql._tree import Trees

NO_FILE: str
ROUTINES: dict[str, int]

@disjoint_base
class Summary:
    """The kinds of statements and the tables of the open transaction, as in ``DELETE orders``. SQLite's authorizer names them."""

    @property
    def noted(self) -> dict[str, None]: ...
    def names(self) -> set[str]: ...
    def authorize(self, callback: Callable[..., int], action: int, *arguments: str | None) -> int:
        """Notes an action, and asks the program's authorizer. SQLite allows only one authorizer per connection."""

@disjoint_base
class Pages:
    """One state of the store, and the changes of one connection. Codes are the result codes of SQLite.

    SQLite calls the methods of the subclass ``DatabaseFile``. Their exceptions go to its ``failed``. ``False`` means "busy".
    """

    #: Until this ``time.monotonic``, a read may skip ``start_reading`` if one of the next four attributes allows that.
    trusted_until: float
    stale: bool
    #: Whether a repeatable statement is running on a state that neither a read nor a commit has confirmed yet.
    ahead: bool
    #: The result of ``request_block.reached`` before the last read, or None.
    reached: object
    #: The last state has all instances below this one. 0: unknown.
    watermark: int
    #: The descriptor for ``leased``, or -1.
    lease_file: int
    #: SQLite's ``last_insert_rowid()``. Use it only while the connection is open.
    last_rowid: int
    #: Whether the open transaction has begun with a linearizable read. If not, even a commit without changes calls ``commit``.
    linearizable: bool
    #: The connection whose main file this is, if it is a plain one. Read it only while SQLite runs one of its statements.
    plain: sqlite3.Connection | None
    @property
    def base(self) -> bytes: ...
    @property
    def position(self) -> int: ...
    @property
    def size(self) -> int:
        """The number of pages, with the changes of the open transaction."""
    @property
    def old_size(self) -> int: ...
    @property
    def changed(self) -> int: ...
    @property
    def level(self) -> int:
        """The lock that SQLite holds. 0 is none."""
    @property
    def owner(self) -> int:
        """The same number for all files of one connection."""
    @property
    def summary(self) -> Summary: ...
    def watch_statements(self) -> None:
        """Sets the authorizer that fills ``summary``. Use it only for the main file of an open connection."""
    def enforce_foreign_keys(self, enforced: bool) -> None:
        """Like ``PRAGMA foreign_keys``, but also works in a transaction. Use it only while the connection is open."""
    def attach(self, store: Trees) -> None: ...
    def leased(self) -> int:
        """Returns the chosen watermark if the node holds the lease now, else 0."""
    def detach(self) -> None: ...
    def begin(self, position: int) -> int:
        """Begins to read. Returns SQLITE_BUSY if the store is not serving, or has not reached the position.

        Returns SQLITE_MISMATCH if the store's epoch differs from that of the last state that this object has seen.
        """
    def changes(self, number: int) -> tuple[list[tuple[int, bytes, bytes]], int, int]:
        """Returns some changed pages from this number on, the number at which it has stopped, and the code of that page."""
    #: Whether the next read lock calls ``read_pending``.
    invited: bool
    def end_invitation(self) -> None: ...
    def drop_cache(self) -> None:
        """Makes SQLite forget its pages at the next read lock."""
    def overlay(self, changes: list[tuple[int, bytes, bytes]]) -> None:
        """Lays pending pages over the pinned state, until the read lock ends."""
    def committed(self, base: bytes) -> None: ...

@disjoint_base
class ConnectionGate:
    """Lets only one thread or greenlet at a time into a connection.

    SQLite holds its mutex while the layer waits for the GIL, and sqlite3 holds the GIL while it waits for that mutex. A second
    greenlet would even get the mutex, in the middle of the first one's statement.
    """

    #: The main file of the connection, if it is a replicated one.
    main: Pages | None
    def release(self, blob: sqlite3.Blob) -> None:
        """Keeps a dying blob until the present call has ended, as :func:`finalize` keeps a cursor."""

def finalize(cursor: sqlite3.Cursor) -> None:
    """Keeps a dying cursor alive until its connection's current call ends, because resetting it could repeat a commit.

    If the reset commits the cursor's own statement and that commit fails, the next call raises the error.
    """

def guarded[F: Callable[..., Any]](method: F, gate_of: Callable[[Any], ConnectionGate]) -> F:
    """Wraps a method of sqlite3: it passes the gate, and raises the exception of the layer in place of "disk I/O error"."""

def by_statement(query: Callable[..., Any], other: Callable[..., Any]) -> Any:
    """Returns an ``execute`` method that sends statements that begin like SELECT to ``query``, without running Python code."""

def describe(code: int) -> str: ...
def register(file_class: type[Pages]) -> bool:
    """Makes the layer known to the SQLite of the module sqlite3. Returns False if that SQLite cannot be reached."""
