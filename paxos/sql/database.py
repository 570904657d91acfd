"""The state machine of a database. It stores pages, and runs no SQL of the user. docs/explanation/sql.md says why."""

from __future__ import annotations

import contextlib
import math
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec

import paxos
from paxos.errors import DamagedState, StorageError
from paxos.kernel import boot_name
from paxos.sql.open_stores import Seat
from paxos.sql.page_store import Head, Reader, Row, Store, copied_state, create
from paxos.sql.protocol import (
    LEASES,
    MOST_PAGES,
    MOST_WAITERS,
    PAGE,
    PART_TIME,
    ZEROS,
    Outcome,
    WriteLock,
    checksum,
    following,
    topic,
    unpack,
    xor,
)

__all__ = ["Database"]

_FORMAT: Final = 1  # of the store and of snapshots
_LENGTH: Final = struct.Struct("<I")
_ROW: Final = struct.Struct(f"<II{PAGE}s")
_LONGEST_STATE: Final = 1 << 16  # bytes
_LONG_WAL: Final = 256 << 20  # bytes
_HELD: Final = 10  # readers are the cause of a long WAL if they have foiled so many attempts to begin it anew
#: The pages that one instance may touch. A small value can stand for many pages, and an instance has thousands of values.
_BUDGET: Final = 4 * MOST_PAGES


class _Lease(msgspec.Struct, array_like=True):
    """A process that has the write lock, or waits for it."""

    owner: int
    seconds: float
    until: float
    """The steady time at which it loses its place. Infinite for a holder that has not been asked."""
    overtaken: bool = False
    """Whether there was a commit since it came."""


class _Upload(msgspec.Struct, array_like=True):
    """The first parts of a large transaction."""

    name: bytes
    last: int
    """The highest number of a page so far."""
    end: int
    """The size that the database would have with the added pages. They are in their place already."""
    apart: int
    """The number of changed pages. They are in the table ``parts``."""


class _State(msgspec.Struct, array_like=True):
    """All but the pages."""

    position: int = 0
    size: int = 0
    base: bytes = bytes(24)
    serial: int = 0
    line: list[_Lease] = []
    """The holder of the write lock, and then those who wait."""
    busy: bool = False
    upload: _Upload | None = None
    chores: int = 0
    """The calls of :meth:`Store.tidy` that are still due. A restored node has less to tidy, but counts like the others."""
    chore_at: float = 0.0
    merging: bool = False

    def encoded(self) -> bytes:
        return bytes([_FORMAT]) + msgspec.msgpack.encode(self)

    def head(self) -> Head:
        return Head(self.position, self.size, self.base, self.merging, self.encoded())

    def end(self) -> int:
        return self.size if self.upload is None else self.upload.end


def _decoded(data: bytes, place: str) -> _State:
    if data[:1] != bytes([_FORMAT]):
        raise StorageError(f"{place} has the format {data[:1].hex()}; this release knows {_FORMAT}. Use a newer one")
    return msgspec.msgpack.decode(data[1:], type=_State)


def _read(reader: paxos.SnapshotReader, size: int) -> bytes:
    data = reader.read(size)
    if len(data) != size:
        raise ValueError("the database in the checkpoint ends early")
    return data


def _rows(reader: paxos.SnapshotReader, count: int) -> Iterator[Row]:
    for _ in range(count):
        number, stored, data = _ROW.unpack(_read(reader, _ROW.size))
        if checksum(number, data) != stored:
            raise ValueError(f"page {number} in the checkpoint has a wrong checksum")
        yield number, stored, data


class Database(paxos.Replicated):
    """A replicated SQLite database. Give the class to a node, as in ``kinds={"sql": paxos.sql.Database}``.

    Programs use a group of this kind with :func:`paxos.sql.connect`. The commands and queries are the protocol of that
    function, and are not meant for other callers. The pages are on disk, so a database may be larger than the memory.
    It must be the only state machine of its group.
    """

    emits = WriteLock

    # Both exist only between `open_files` and `close_files`.
    _store: Store
    _seat: Seat

    def __init__(self) -> None:
        self._forget()

    def _forget(self) -> None:
        self._state = _State()
        self._located = b""  # the answer of `locate`, until the next instance
        self._spent = 0  # of the budget of this instance
        self._unread = 0  # instances since the last call of `locate`
        self._restored = False
        self._expected_wal = 0  # bytes that the largest transaction accounts for; they sound no alarm
        self._pinned = False  # whether a checkpoint reads the store

    def _opened(self) -> Store:
        """Returns the store, which keeps its descriptors until its seat rests."""
        self._seat.use()
        self._store.resume()
        return self._store

    # -- the write lock. It only saves writers from repeating their work.

    @paxos.command
    def take(self, owner: int, seconds: float) -> WriteLock:
        """Gives ``owner`` the write lock, or a place in the queue. It loses both if it ignores a request for ``seconds``."""
        with self._changing(owner) as state:
            sound = 0 < owner < 1 << 63 and LEASES[0] <= seconds <= LEASES[1]
            if sound and not self._renew(owner, False) and len(state.line) <= MOST_WAITERS:
                state.line.append(_Lease(int(owner), float(seconds), math.inf))  # True passes for an int
                self._renew(owner, False)
        return self._write_lock()

    @paxos.command
    def renew(self, owner: int, busy: bool) -> WriteLock:
        """Says that ``owner`` is alive. With ``busy``, it is in a long transaction, so those who cannot wait should give up."""
        with self._changing(owner):
            self._renew(owner, busy)
        return self._write_lock()

    @paxos.command
    def leave(self, owner: int) -> WriteLock:
        """Hands the write lock on, or leaves the queue."""
        with self._changing(owner):
            self._remove(lambda lease: lease.owner == owner)
        return self._write_lock()

    def _renew(self, owner: int, busy: bool) -> bool:
        """Returns whether ``owner`` has a place."""
        state = self._state
        for at, lease in enumerate(state.line):
            if lease.owner == owner:
                wanted = len(state.line) > 1 or state.upload is not None
                # A lone writer delays nobody. On a thin link, its renewals wait behind its next part.
                seconds = lease.seconds if len(state.line) > 1 else max(lease.seconds, PART_TIME)
                lease.until = self.paxos.steady + seconds if wanted else math.inf
                state.busy = state.busy if at else busy and wanted
                return True
        return False

    def _remove(self, goes: Callable[[_Lease], bool]) -> None:
        state = self._state
        if state.line and goes(state.line[0]):
            state.busy = False
            self._abandon()
        # The next holder keeps the end of its time. So several dead processes cost no more time than one.
        state.line = [lease for lease in state.line if not goes(lease)]

    @contextlib.contextmanager
    def _changing(self, caller: int = 0) -> Iterator[_State]:
        """Surrounds a change of the state. Tells the owners that it concerns. The ``caller`` gets a result instead."""
        state = self._state
        self._follow_epoch()
        before = self._views()
        yield state
        state.serial += 1
        if len(state.line) > 1:
            # The time begins only now. A lone writer begins its transactions without a word, so it may be in one.
            state.line[0].until = min(state.line[0].until, self.paxos.steady + state.line[0].seconds)
        # Each event wakes two threads of its process. So events for all would make a hand-over dearer with each process.
        if (after := self._views()) != before:
            write_lock = self._write_lock()
            for owner, view in before.items():
                if owner != caller and after.get(owner) != view:
                    self.emit(topic(owner), write_lock)

    def _views(self) -> dict[int, tuple[bool, ...]]:
        """Returns what each owner in the line must know."""
        line, busy = self._state.line, self._state.busy
        views: dict[int, tuple[bool, ...]] = {lease.owner: (busy, lease.overtaken) for lease in line}
        if line:
            views[line[0].owner] = busy, line[0].until < math.inf, len(line) > 1
        return views

    def _write_lock(self) -> WriteLock:
        state = self._state
        holder, *queue = [lease.owner for lease in state.line] or [0]
        asked = holder != 0 and state.line[0].until < math.inf
        return WriteLock(state.serial, state.position, state.size, state.base, holder, tuple(queue), asked, state.busy)

    def _follow_epoch(self) -> None:
        """Renames the state after a restore or a recovery of the group. No transaction of the old epoch can commit then."""
        state, epoch = self._state, self.paxos.epoch.to_bytes(8, "little")
        if not state.base.startswith(epoch):
            state.base = epoch + state.base[8:]
            self._remove(lambda _: True)

    def wake_at(self) -> float | None:
        state = self._state
        due = min([state.chore_at if state.chores else math.inf, *[lease.until for lease in state.line]])
        return None if due == math.inf else due

    def wake(self) -> None:
        with self._changing():
            self._remove(lambda lease: lease.until <= self.paxos.steady)
            self._do_chore()

    # -- writes

    @paxos.command
    def write(self, owner: int, onto: bytes, packed: bytes, size: int | None, keep: bool) -> tuple[int, WriteLock]:
        """Changes pages, and returns an :class:`Outcome`.

        :param onto: the base that the writer has read. For the later parts of a large transaction: the name that
            :func:`following` gives to the parts so far.
        :param size: the new number of pages. None: more parts follow, and readers see nothing yet.
        :param keep: whether the owner keeps the write lock although others wait.
        """
        with self._changing(owner) as state:
            outcome = self._write(owner, onto, packed, size)
            if outcome is Outcome.DONE and size is not None:
                for lease in state.line:
                    lease.overtaken = True
                if not keep and len(state.line) > 1:
                    self._remove(lambda lease: lease.owner == owner)
            self._renew(owner, state.busy and size is None)
        return int(outcome), self._write_lock()

    def _write(self, owner: int, onto: bytes, packed: bytes, size: int | None) -> Outcome:
        state = self._state
        upload = state.upload if state.upload is not None and state.upload.name == onto else None
        if upload is None and onto != state.base:  # rule 54
            return Outcome.OUTDATED
        # Parts need a holder, because they go away when its time is over.
        if state.line[0].owner != owner if state.line else size is None:
            return Outcome.NO_WRITE_LOCK
        # A part tells no size, so the parts before it count.
        wanted = size if size is not None else upload.end if upload is not None else 0
        if wanted > state.size and 0 < self.paxos.quota < wanted * PAGE:
            self._abandon()
            return Outcome.OVER_QUOTA
        if self._spent >= _BUDGET:
            return Outcome.AGAIN
        if upload is None and size is None:
            self._abandon()
            self._do_chore()
            if state.chores:
                return Outcome.AGAIN
        self._spent += MOST_PAGES
        before = upload or _Upload(onto, -1, state.size, 0)
        if (rows := self._new_pages(before, packed, size)) is None:
            return Outcome.MISFIT

        apart = upload is not None or size is None
        if not apart:
            self._abandon()
        self._opened().put(rows, state.size, apart=apart, merging=state.merging)
        added = sum([number >= state.size for number, _, _ in rows])
        name, last = following(onto, packed, size), rows[-1][0] if rows else before.last
        after = _Upload(name, last, before.end + added, before.apart + len(rows) - added if apart else 0)
        if size is None:
            state.upload = after
            # Its writer reads the store until the commit, so the WAL gets all parts. Changed pages are written twice.
            self._expected_wal = max(self._expected_wal, 3 * PAGE * (after.end - state.size + after.apart))
            return Outcome.DONE
        # The pages that were apart count from now on. Later instances move them, so this one is short at any size.
        state.merging = state.merging or after.apart > 0
        state.chores += math.ceil(max(after.apart, state.size - size) / MOST_PAGES)
        state.position, state.size, state.base, state.upload = state.position + 1, int(size), name, None
        self._do_chore()
        return Outcome.DONE

    def _new_pages(self, before: _Upload, packed: bytes, size: int | None) -> list[Row] | None:
        """Returns the pages that a write would store, or None if it does not fit. Raises DamagedState (rule 55)."""
        state = self._state
        if (changes := unpack(packed)) is None:
            return None
        numbers = [before.last, *[number for number, _, _ in changes]]
        added = [number for number in numbers[1:] if number >= state.size]
        end = before.end + len(added)
        if any(a >= b for a, b in pairwise(numbers)) or added != list(range(before.end, end)):
            return None
        if size is not None and not numbers[-1] < size <= end:
            return None
        rows = []
        for number, expected, difference in changes:
            new = xor(self._opened().page(number, state.merging)[2] if number < state.size else ZEROS, difference)
            if checksum(number, new) != expected:
                return None
            rows.append((number, expected, new))
        return rows

    def _abandon(self) -> None:
        state = self._state
        if (upload := state.upload) is not None:
            state.chores += math.ceil(max(upload.apart, upload.end - state.size) / MOST_PAGES)
            state.upload = None

    def _do_chore(self) -> None:
        state = self._state
        if state.chores:
            self._opened().tidy(state.size, state.merging)
            self._spent += MOST_PAGES
            state.chores, state.chore_at = state.chores - 1, self.paxos.steady + 0.001
            state.merging = state.merging and state.chores > 0

    # -- queries

    @paxos.query
    def locate(self) -> bytes:
        """Returns the path of this node's store, and the :class:`WriteLock`. Each transaction asks this, so it is cached."""
        self._opened()  # the caller needs the WAL and its index
        if not self._located:
            if not self._state.serial:  # a new group has its epoch before its first instance
                self._follow_epoch()
            # After a start, readers may come only now, because the node answers only from a state that it trusts.
            if not self._unread:  # else an instance has committed the head
                self._store.commit(self._state.head())
            self._store.keep_wal_short(quiet=True)
            self._located, self._unread = msgspec.msgpack.encode((os.fsencode(self._store.path), self._write_lock())), 0
        self._seat.rest()
        return self._located

    @paxos.query
    def machine(self) -> str:
        """Names the machine of this node."""
        return boot_name()

    @paxos.query
    def verify(self, number: int) -> None:
        """Makes the node repair itself if a page is damaged. -1 stands for the head of the store."""
        # The connection of the node may still have the sound page in its cache.
        with contextlib.closing(Reader(self._opened().path)) as reader:
            reader.state()
            if 0 <= number < self._state.size:
                reader.page(number, self._state.merging)
        self._seat.rest()

    def stored_bytes(self) -> int:
        return max(self._state.end(), 1) * PAGE

    def local_status(self) -> tuple[dict[str, float], str | None]:
        self._seat.age()
        size = self._store.wal_size()
        figures: dict[str, float] = {"database_bytes": self._state.size * PAGE, "wal_bytes": size}
        if self._state.upload is None and not self._state.chores:
            self._expected_wal = min(self._expected_wal, size)
        if size <= _LONG_WAL + self._expected_wal or self._pinned or self._store.held < _HELD:
            return figures, None
        return figures, (
            f"the WAL of the store {self._store.path} has {size >> 20} MiB. It grows while a reader on this machine keeps its "
            "transaction or its cursor open. An export is such a reader, too. End other long readers. The WAL then shrinks "
            "by itself"
        )

    # -- the files

    def open_files(self, directory: Path) -> None:
        for unfinished in directory.glob("*.new*"):
            unfinished.unlink()
        if not any(directory.iterdir()):
            create(directory, _State().head())
        if len(paths := list(directory.absolute().glob("*.db"))) != 1:
            raise DamagedState(f"the folder {directory} must have one store, but has {len(paths)}")
        self._forget()
        self._seat = Seat(paths[0].stem, lambda: not self._pinned and self._store.release())
        self._seat.use()
        copied, store = copied_state(paths[0]), Store(paths[0])
        try:
            self._state = _decoded(store.state(), f"the store {store.path}")
            # SQLite drops a WAL from its first wrong byte on. The file may then have later pages, with right checksums.
            if copied is not None and _decoded(copied, f"the store {store.path}").serial > self._state.serial:
                raise store.damaged("its WAL ends before commits that are in the file already")
            store.prepare()
        except BaseException:
            Reader.close(store)
            self._seat.leave()
            raise
        self._store = store
        self._seat.rest()

    def close_files(self) -> None:
        if (seat := vars(self).pop("_seat", None)) is not None:
            seat.use()
            if (store := vars(self).pop("_store", None)) is not None:
                store.close()
            seat.leave()
        self._forget()

    def marks(self) -> Iterable[tuple[int, bytes]]:
        marks = self._opened().marks()
        self._seat.rest()
        if not marks and self._state.serial:
            raise self._store.damaged("it has a state, but no marks")
        return marks

    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        self._follow_epoch()
        self._opened().mark(instance, mark, oldest)
        self._store.commit(self._state.head())
        if self._restored:
            self._store.sync()
        self._located, self._spent, self._unread, self._restored = b"", 0, self._unread + 1, False
        self._store.keep_wal_short(quiet=self._unread > 3)
        self._seat.rest()

    def digest(self) -> str:
        """Returns the name of the state, with the write lock. The name covers all pages."""
        return self._state.encoded().hex()

    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], None]:
        state = self._state
        encoded, end, merging = state.encoded(), state.end(), state.merging
        apart = 0 if state.upload is None else state.upload.apart
        reader = Reader(self._opened().path)
        try:
            reader.run("begin")
            reader.state()  # the first read pins the state
        except BaseException:
            reader.close()
            raise
        self._pinned = True
        self._seat.rest()

        def release() -> None:
            reader.close()
            self._store.excuse_readers()
            self._pinned = False

        def write() -> None:
            with contextlib.ExitStack() as stack:
                stack.callback(release)
                writer.write(_LENGTH.pack(len(encoded)) + encoded)
                for rows in reader.pages(end, merging):
                    writer.write(b"".join([_ROW.pack(*row) for row in rows]))
                for row in reader.parts(apart):
                    writer.write(_ROW.pack(*row))

        return write

    def restore(self, reader: paxos.SnapshotReader) -> None:
        (length,) = _LENGTH.unpack(_read(reader, _LENGTH.size))
        if length > _LONGEST_STATE:
            raise ValueError(f"the database in the checkpoint has a head of {length} bytes")
        state = _decoded(_read(reader, length), "the database in the checkpoint")
        old = self._store.path
        self.close_files()
        for path in sorted(old.parent.glob(f"{old.name}*"), reverse=True):
            path.unlink(missing_ok=True)
        apart = 0 if state.upload is None else state.upload.apart
        create(old.parent, state.head(), _rows(reader, state.end()), _rows(reader, apart))
        self.open_files(old.parent)
        self._restored = True
