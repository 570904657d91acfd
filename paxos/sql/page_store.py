"""The file in which a node keeps the pages of a database. docs/reference/sql-format.md describes it.

A process that closes any descriptor of a file loses all its POSIX locks on that file. So while a store is open, only SQLite may
close descriptors of its files. The WAL is an exception, because it has no locks.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import sqlite3
import struct
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from paxos.errors import DamagedState
from paxos.kernel import sync_all, sync_data
from paxos.sql._vfs import crc
from paxos.sql.protocol import MOST_PAGES, PAGE, checksum

__all__ = ["Head", "Reader", "Row", "Store", "copied_state", "create"]

#: The number of a page, its checksum, and its bytes.
Row = tuple[int, int, bytes]

_TABLES: Final = """
create table pages (number integer primary key, checksum integer, data blob);
create table parts (number integer primary key, checksum integer, data blob);
create table marks (instance integer primary key, mark blob);
create table head (serving integer, position integer, size integer, base blob, checksum integer, state blob);
"""
#: A file that SQLite cannot make sense of gives one of these errors. The statements of this module are right.
_DAMAGE: Final = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT}
_FULL_SYNC: Final = "pragma fullfsync = on"  # on macOS, SQLite then syncs with F_FULLFSYNC
_WAIT: Final = 10_000  # ms for a lock; readers hold the lock for writing only while they repair the index of the WAL
_AT_ONCE: Final = 256  # pages in one statement of a snapshot
# These three count pages in the WAL, roughly.
_DUE: Final = 2000  # the WAL is copied into the file after so many
_NEAR: Final = 1000  # the applying thread copies about so many itself
_PAUSE: Final = 250  # between two attempts
#: Bytes. To cut a long WAL at once would take long. So each new round of the WAL cuts off this much, down to this much.
_CUT: Final = 32 << 20
#: Seconds before the next cut of a WAL that gets few writes: after a cut, and after an attempt in vain.
_RESTS: Final = 0.1, 1.0

logger = logging.getLogger("paxos.sql")


class Head(NamedTuple):
    """All that a store has besides pages and marks."""

    position: int
    size: int
    base: bytes
    merging: bool
    """Whether the rows of ``parts`` are committed, and hide those of ``pages``."""
    state: bytes

    def row(self, serving: bool, last_mark: int = -1) -> tuple[object, ...]:
        seen = crc(struct.pack("<QQ", self.position, self.size) + self.base)
        state = struct.pack("<q", last_mark) + self.state
        state = struct.pack("<I", crc(state)) + state
        return serving * (1 + self.merging), self.position, self.size, self.base, seen, state


def create(directory: Path, head: Head, pages: Iterable[Row] = (), parts: Iterable[Row] = ()) -> None:
    """Makes a durable store in a folder that has none. Its name is new, so no reader pairs it with the WAL of another one."""
    path = directory / f"{secrets.token_hex(8)}.new"
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute(_FULL_SYNC)
        # The file counts only after its renaming, so it needs no journal.
        db.executescript(
            f"pragma page_size = {PAGE}; pragma journal_mode = off; pragma synchronous = full; begin; {_TABLES}"
        )
        for table, rows in (("pages", pages), ("parts", parts)):
            for count, row in enumerate(rows, 1):
                db.execute(f"insert into {table} values (?, ?, ?)", row)
                if count % _DUE == 0:  # one sync of gigabytes would hold up the log
                    db.execute("commit")
                    db.execute("begin")
        db.execute("insert into head values (?, ?, ?, ?, ?, ?)", head.row(False))
        db.execute("commit")
        db.execute("pragma journal_mode = wal")
    path.rename(path.with_suffix(".db"))
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_all(descriptor)
    finally:
        os.close(descriptor)


class Reader:
    """A connection to a store, which verifies all that it reads. One thread at a time may use it."""

    def __init__(self, path: Path, mode: str = "mode=rw") -> None:
        self.path = path
        self._last_mark = -1  # its instance, as the head names it
        self._connect(mode)

    def _connect(self, mode: str = "mode=rw") -> None:
        uri = f"{self.path.as_uri()}?{mode}"
        self._db = sqlite3.connect(uri, timeout=_WAIT / 1000, isolation_level=None, check_same_thread=False, uri=True)
        self._db.execute(_FULL_SYNC)
        self._db.text_factory = bytes  # damage may turn a blob into a text

    def damaged(self, what: str) -> DamagedState:
        return DamagedState(f"the store {self.path} is damaged: {what}")

    def run(self, statement: str, *arguments: object) -> list[Any]:
        """Returns the rows of a statement. A full disk or a failed read is no damage, and keeps its own error."""
        try:
            return self._db.execute(statement, arguments).fetchall()
        except UnicodeDecodeError as error:  # the message of SQLite quotes the damaged schema
            raise self.damaged("its schema is garbled") from error
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGE:
                raise self.damaged(str(error)) from error
            error.add_note(f"in the store {self.path}")
            raise

    def state(self) -> bytes:
        """Verifies the head, and returns its ``state``."""
        match rows := self.run("select serving, position, size, base, checksum, state from head"):
            case [(0 | 1 | 2, int(position), int(size), bytes(base), _, bytes(state))] if min(position, size) >= 0:
                last_mark = int.from_bytes(state[4:12], "little", signed=True)
                if Head(position, size, base, False, state[12:]).row(False, last_mark)[1:] == rows[0][1:]:
                    self._last_mark = last_mark
                    return state[12:]
        raise self.damaged("its head has a wrong checksum")

    def page(self, number: int, merging: bool) -> Row:
        """Returns a page that must be there."""
        rows = self.run("select * from parts where number = ?", number) if merging else None
        rows = rows or self.run("select * from pages where number = ?", number)
        if not rows or rows[0][0] != number:
            raise self.damaged(f"page {number} is missing")
        return self._sound(rows[0])

    def pages(self, end: int, merging: bool) -> Iterator[list[Row]]:
        """Yields the pages below ``end``, many at a time."""
        for first in range(0, end, _AT_ONCE):
            numbers = range(first, min(first + _AT_ONCE, end))
            found: dict[int, Row] = {}
            for table in ("pages", "parts") if merging else ("pages",):
                rows = self.run(
                    f"select * from {table} where number between ? and ? limit {_AT_ONCE}", first, numbers[-1]
                )
                found |= {row[0]: row for row in rows}
            yield [self._sound(found[number]) if number in found else self.page(number, merging) for number in numbers]

    def parts(self, count: int) -> Iterator[Row]:
        """Yields the rows of ``parts``, which must be ``count``."""
        last = -1
        for _ in range(count):
            rows = self.run("select * from parts where number > ? order by number limit 1", last)
            if not rows or rows[0][0] <= last:
                raise self.damaged("a page of an unfinished transaction is missing")
            last = rows[0][0]
            yield self._sound(rows[0])

    def _sound(self, row: Row) -> Row:
        number, stored, data = row
        if type(data) is not bytes or len(data) != PAGE or number >> 32 or checksum(number, data) != stored:
            raise self.damaged(f"page {number} has a wrong checksum")
        return row

    def close(self) -> None:
        self._db.close()


def copied_state(path: Path) -> bytes | None:
    """Returns the ``state`` in the file of a store without its WAL. None: it is unreadable, as after a crash during a copy."""
    with contextlib.closing(Reader(path, "immutable=1")) as reader, contextlib.suppress(DamagedState):
        return reader.state()
    return None


class Store(Reader):
    """The one connection that writes a store. Its changes wait in one transaction for :meth:`commit`."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._head: tuple[object, ...] = ()
        self._oldest = -1
        self._written = 0  # pages since the WAL has begun anew
        self._due = _DUE
        self._copied: int | None = None  # `_written` when the last copy began, if that copy has left little
        self._late = 0  # copies in a row during which too much was written
        self._copier: threading.Thread | None = None
        self._cutter: threading.Thread | None = None
        self._copying = threading.Lock()  # SQLite allows one copy at a time
        self._cutting = threading.Lock()  # keeps the writer from a new transaction. SQLite's own lock has a time limit
        self._closing = threading.Event()
        #: How often readers have kept the WAL from beginning anew since it last did.
        self.held = 0
        self._failure: Exception | None = None
        self._descriptor: int | None = None
        self._released = False
        self._found = b""  # the state in the head before the first commit

    def prepare(self) -> None:
        """Makes the connection ready for writes. Readers keep away until :meth:`commit`."""
        self._configure()
        self.run("update head set serving = 0")
        self._found = self.run("select state from head")[0][0]
        self._watch_length()

    def _configure(self) -> None:
        if self.run("pragma journal_mode") != [(b"wal",)]:
            raise self.damaged("it has no WAL")
        # With `synchronous = off`, a loss of power can leave a file that is wrong and looks sound.
        for setting in ("synchronous = normal", "wal_autocheckpoint = 0", "secure_delete = off"):
            self.run(f"pragma {setting}")

    def release(self) -> bool:
        """Closes the files until :meth:`resume`, unless a thread works on them. Readers go on."""
        if any(thread.is_alive() for thread in filter(None, (self._copier, self._cutter))):
            return False
        self._disconnect()
        return True

    def resume(self) -> None:
        """Opens the files if they are released."""
        if self._released:
            with open(os.devnull), open(os.devnull), open(os.devnull), open(os.devnull):
                pass  # the error of SQLite would not say that the process lacks descriptors
            try:
                self._connect()
                self._configure()
                # SQLite drops a WAL from its first wrong byte on.
                if self.run("select state from head") != [(self._head[-1] if self._head else self._found,)]:
                    raise self.damaged("it has lost commits while it was closed")
            except BaseException:
                self._disconnect()
                raise
            self._released = False

    def _disconnect(self) -> None:
        self._db.close()
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor, self._released = None, True

    def _begin(self) -> None:
        if not self._db.in_transaction:
            with self._cutting:
                self.run("begin immediate")

    def page(self, number: int, merging: bool) -> Row:
        self._begin()  # otherwise each page would take and release a lock
        return super().page(number, merging)

    def _change(self, statement: str, *arguments: object) -> None:
        self._begin()
        self.run(statement, *arguments)

    def put(self, rows: Sequence[Row], size: int, *, apart: bool, merging: bool) -> None:
        """Stores pages. With ``apart``, readers see none of them: those from ``size`` on are beyond their end."""
        for row in rows:
            if row[0] >= size or apart:
                self._change(f"replace into {'pages' if row[0] >= size else 'parts'} values (?, ?, ?)", *row)
            else:
                self._change("update pages set checksum = ?2, data = ?3 where number = ?1", *row)
            if merging:
                self._change("delete from parts where number = ?", row[0])
        self._written += len(rows)

    def tidy(self, size: int, merging: bool) -> None:
        """Takes up to ``MOST_PAGES`` rows out of ``parts``, and deletes as many pages beyond ``size``."""
        first = f"from parts order by number limit {MOST_PAGES}"
        if merging:
            self._change(f"replace into pages select * {first}")
        self._change(f"delete from parts where number in (select number {first})")
        self._change(
            f"delete from pages where number in (select number from pages where number >= ? limit {MOST_PAGES})", size
        )
        self._written += MOST_PAGES

    def marks(self) -> list[tuple[int, bytes]]:
        rows = self.run("select instance, mark from marks order by instance")
        if any(type(mark) is not bytes for _, mark in rows):
            raise self.damaged("a mark is no blob")
        # One wrong bit can hide a row. The node would then apply the last instance a second time.
        if (rows[-1][0] if rows else -1) != self._last_mark:
            raise self.damaged(f"its newest mark is not that of instance {self._last_mark}")
        return rows

    def mark(self, instance: int, mark: bytes, oldest: int) -> None:
        self._change("replace into marks values (?, ?)", instance, mark)
        self._last_mark = instance
        if oldest != self._oldest:
            self._change("delete from marks where instance < ?", oldest)
            self._oldest = oldest
        self._written += 3 + len(mark) // PAGE

    def commit(self, head: Head) -> None:
        """Shows all changes to the readers."""
        if self._failure is not None:
            raise self._failure
        if (row := head.row(True, self._last_mark)) != self._head:
            self._change("update head set (serving, position, size, base, checksum, state) = (?, ?, ?, ?, ?, ?)", *row)
        if self._db.in_transaction:
            self.run("commit")
        self._head = row  # only now, because a query may try again after a full disk

    def sync(self) -> None:
        """Makes the commits durable. No reader may have begun."""
        self.run("pragma wal_checkpoint(full)")

    # -- the WAL

    def wal_size(self) -> int:
        """Returns the bytes of the WAL. Any thread may call it."""
        try:
            return os.stat(f"{self.path}-wal").st_size
        except FileNotFoundError:
            return 0

    def excuse_readers(self) -> None:
        """Counts ``held`` anew. Any thread may call it."""
        self.held = 0

    def keep_wal_short(self, *, quiet: bool) -> None:
        """Copies the WAL into the file on another thread, when that is due. Call this between two transactions.

        The WAL begins anew only if all of it was copied and no reader uses it. So the writer must copy the last few pages
        itself. It tries that only at a ``quiet`` moment: when no caller is likely to wait for a commit, and so to read.
        """
        if self._written < self._due:
            return
        self._watch_length()
        if self._copier is not None and self._copier.is_alive():
            return
        # If the copies never catch up with the writes, a longer pause is better than a WAL without an end.
        if self._copied is None or self._written - self._copied > _NEAR * (1 + self._late // 4):
            self._late += self._copied is not None
            self._copied = None
            self._copier = self._on_a_thread(self._copy_most)
        elif quiet and self._copying.acquire(blocking=False):
            try:
                self._copied, self._late, self._due = None, 0, self._written + _PAUSE
                if self._copy_rest(self):
                    self._written, self._due = 0, _DUE
            except (sqlite3.Error, DamagedState) as error:  # the caller may be a query, whose error stops nothing
                self._failure = error
            finally:
                self._copying.release()

    def _on_a_thread(self, work: Callable[[Reader], None]) -> threading.Thread:
        def run() -> None:
            try:
                with contextlib.closing(Reader(self.path)) as other:
                    other.run("pragma synchronous = normal")
                    work(other)
            except Exception as error:
                self._failure = error

        (thread := threading.Thread(target=run, name="paxos-sql-wal", daemon=True)).start()
        return thread

    def _copy_most(self, other: Reader) -> None:
        with self._copying:
            written = self._written
            if self._copy(other):
                self._copied = written
            else:
                self._due = self._written + _DUE

    def _copy(self, other: Reader) -> bool:
        """Copies what no reader holds back, while writes go on. Returns whether that has left little."""
        # A long reader, such as a snapshot, keeps SQLite from syncing the WAL. One sync at its end would hold up the log.
        with contextlib.suppress(FileNotFoundError), open(f"{self.path}-wal", "rb") as wal:
            sync_data(wal.fileno())
        ((busy, pages, copied),) = other.run("pragma wal_checkpoint(passive)")
        # SQLite syncs the file only if the WAL has not grown meanwhile. The applying thread would have to sync all of it.
        if self._descriptor is None:
            self._descriptor = os.open(self.path, os.O_RDONLY)
        sync_data(self._descriptor)
        if busy or pages - copied > _NEAR:
            self.held += 1
            return False
        return True

    def _copy_rest(self, connection: Reader) -> bool:
        """Copies the rest, while writes wait. Returns whether the next write will begin the WAL anew."""
        connection.run("pragma busy_timeout = 10")  # for short readers
        ((busy, _, _),) = connection.run("pragma wal_checkpoint(restart)")
        connection.run(f"pragma busy_timeout = {_WAIT}")
        self.held = self.held + 1 if busy else 0
        return not busy

    def _limit_cut(self, connection: Reader) -> None:
        connection.run(f"pragma journal_size_limit = {max(self.wal_size() - _CUT, _CUT)}")

    def _watch_length(self) -> None:
        if self.wal_size() > _CUT:
            self._limit_cut(self)  # any write may begin the WAL anew, so the limit must follow its growth
            if self._cutter is None or not self._cutter.is_alive():
                self._cutter = self._on_a_thread(self._cut_while_long)

    def _cut_while_long(self, other: Reader) -> None:
        """Makes the rounds of the WAL for which the writes are too few."""
        done, written = True, self._written
        while not self._closing.wait(_RESTS[not done]) and self.wal_size() > _CUT:
            with self._copying:
                done = 0 <= self._written - written < _PAUSE and self._copy(other)
                done = done and self._written - written < _NEAR and self._cut(other)
            written = self._written

    def _cut(self, other: Reader) -> bool:
        with self._cutting:
            if self._db.in_transaction or not self._copy_rest(other):
                return False
            # Only a write cuts the WAL. SQLite first syncs its new head, so no crash leaves the first part of the old WAL.
            self._limit_cut(other)
            other.run("pragma user_version = 0")
        return True

    def close(self) -> None:
        """Discards an open transaction, and sends the readers away."""
        self._closing.set()
        for thread in filter(None, (self._copier, self._cutter)):
            thread.join()
        try:
            if self._released:
                self._connect()
            self._db.rollback()
            self.run("update head set serving = 0 where serving")
        except (sqlite3.Error, DamagedState) as error:
            logger.warning("stale readers cannot be told that the store %s is closed: %s", self.path, error)
        finally:
            self._disconnect()
