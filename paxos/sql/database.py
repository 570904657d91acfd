"""The state machine of a database. It stores pages, and runs no SQL of the user. docs/explanation/protocol.md says why.

A client runs SQLite on a state of the *store*, the node's file of pages, and proposes the pages that it has changed. The *base*
identifies a state: it is the group's epoch, which rises at each restore or recovery, and a hash of all writes. A write is
applied only if it names the current base. This compare-and-swap makes transactions serializable (rule 54).
A large transaction arrives in *parts*, which form an *upload* that readers do not see until the last part.

The write lock is a queue of leases, which only saves retries. An *owner* is a client process. The first in the queue holds
the lock. A lone holder may keep it between transactions, and its lease counts down only once the lock is wanted::

    take --> waits --first in the queue--> holds, no deadline --another waits, or an upload begins--> holds, with a deadline

An owner drops out by ``leave``, at its deadline, by a commit while others wait (unless it asks to keep the lock), or when its
transaction has kept others waiting for its ``limit``. Deadlines use *steady time*, the monotonic clock that the log records.
The owner's node watches the process, and sends ``renew`` or ``leave`` for it; see :mod:`paxos.sql.presence`.

Each command changes the queue inside ``_changing``, which afterwards starts the holder's clocks and notifies the owners.
``_renew`` sets an owner's deadline and the ``busy`` flag. ``_note_contact`` records that the owner itself has sent a command.
"""

import contextlib
import math
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import compress
from pathlib import Path
from typing import Any, Final

import msgspec

from paxos.errors import CorruptState, InvalidValue, NotAvailable, StorageError
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine
from paxos.sql import unused_bytes
from paxos.sql.open_stores import Seat
from paxos.sql.page_store import PAGES_AT_ONCE, Opener, PageReader, PageStore, create
from paxos.sql.presence import BOOT, GRACE_SECONDS, LINGER_SECONDS, WatchedOwner, Watcher, local_owners
from paxos.sql.protocol import (
    LEASE_SECONDS,
    MALFORMED,
    MOST_PAGES,
    MOST_WAITERS,
    PAGE_BYTES,
    PART_SECONDS,
    SEEN,
    UNSEEN,
    Leave,
    Renew,
    SqlCall,
    WriteLock,
    WriteOutcome,
    following,
    read_query,
    read_value,
    topic,
    unpack,
)
from paxos.sql.store_file import StoreFile
from paxos.syscalls import byte_is_locked

_FORMAT: Final = 1  # of the store and of snapshots
_LENGTH: Final = struct.Struct("<I")
_LONGEST_STATE_BYTES: Final = 1 << 16
#: The pages that one instance may touch. A small value can expand to many pages, and an instance has thousands of values.
_PAGES_PER_INSTANCE: Final = 4 * MOST_PAGES
_ALARM_AFTER_SECONDS: Final = 3.0  # alarm when others have waited this many seconds; SQLite's default timeout is 5


class _Lease(msgspec.Struct, array_like=True):
    """A process that has the write lock, or waits for it."""

    owner: int
    seconds: float
    until: float
    """The steady time at which the process drops out of the queue. Infinite while nobody has asked the holder for the lock."""
    limit: float
    name: str
    site: str = ""
    """The folder in which the owner's node sees that the process is alive."""
    serial: int = 0
    """The serial at which the owner last sent a command or got the lock. A ``leave`` with an older serial is ignored."""
    lingers: bool = False
    """Whether the owner's last command was a write that has asked to keep the lock."""
    held_at: float = math.inf
    wanted_at: float = math.inf
    """When the owner's current transaction first kept another process waiting."""
    overtaken: bool = False
    """Whether there has been a commit since this process joined the queue."""


class _Upload(msgspec.Struct, array_like=True):
    """The first parts of a large transaction."""

    name: bytes
    last: int
    """The highest number of a page so far."""
    end: int
    """The size that the database would have with the added pages."""
    root: int
    """The hash of the tree that the database would have."""


class _State(msgspec.Struct, array_like=True):
    """The whole state except for the pages."""

    position: int = 0
    """The number of commits."""
    size: int = 0
    base: bytes = bytes(24)
    serial: int = 0
    """The number of commands and timer runs."""
    line: list[_Lease] = []
    """The holder of the write lock, and then the waiters."""
    busy: bool = False
    """Whether the holder is known to be in a long transaction. Writers who cannot wait then give up."""
    upload: _Upload | None = None
    root: int = 0
    """The hash of the tree of all pages."""

    def encoded(self) -> bytes:
        return bytes([_FORMAT]) + msgspec.msgpack.encode(self)

    def end(self) -> int:
        return self.size if self.upload is None else self.upload.end


def _decoded(data: bytes, where: str) -> _State:
    if data[:1] != bytes([_FORMAT]):
        raise StorageError(f"{where} has the format {data[:1].hex()}; this release knows {_FORMAT}. Use a newer one")
    return msgspec.msgpack.decode(data[1:], type=_State)


def _read(reader: SnapshotReader, size: int) -> bytes:
    data = reader.read(size)
    if len(data) != size:
        raise ValueError("the database in the checkpoint ends early")
    return data


def _call_in(data: bytes, read: Callable[[bytes], SqlCall]) -> SqlCall:
    try:
        return read(data)
    except MALFORMED as error:
        raise InvalidValue(
            f"{data[:40]!r} is not a call of a paxos.sql.Database ({error}). A database takes only those of paxos.sql.connect()"
        ) from None


class Database(StateMachine):
    """A replicated SQLite database. Give the class to a node, as in ``kinds={"sql": paxos.sql.Database}``.

    Programs use a group of this kind with :func:`paxos.sql.connect`. The values and queries are the protocol of that function,
    and are not meant for other callers. The pages are on disk, so a database may be larger than the memory. This class must be
    the only state machine of its group.
    """

    versions = (1,)
    _paxos_on_all_nodes = True
    _paxos_maintenance = True  # a dead writer must lose the write lock in a paused group, too

    # Both exist only between `open_files` and `close_files`.
    _store: PageStore
    _seat: Seat  # limits the open files of all stores; see paxos.sql.open_stores

    def __init__(self) -> None:
        self._opener: Opener = StoreFile  # the simulator replaces this
        self._closed_at = Path(), 0  # the last store, and its durable generation
        self._watcher: Watcher | None = None
        self._folders: list[str] = []  # the folders in which processes show their presence
        self._stops_at: int | None = None  # the position when the node began to close
        self._reset_state()

    def _reset_state(self) -> None:
        self._state = _State()
        self._located = b""  # the answer of `locate`, until the next instance
        self._spent = 0  # the part of _PAGES_PER_INSTANCE that this instance has used
        self._restored = False

    def _opened(self) -> PageStore:
        """Returns the store, which keeps its descriptors until :meth:`Seat.rest` is called."""
        self._seat.use()
        self._store.resume()
        return self._store

    def validate(self, value: bytes) -> None:
        _call_in(value, read_value)

    def apply(self, instance: int, value: bytes) -> bytes:
        # `validate` keeps malformed values out. So one in the log belongs to another class, and ignoring it would lose data.
        return msgspec.msgpack.encode(self._run(_call_in(value, read_value)))

    def read(self, query: bytes) -> object:
        return self._run(_call_in(query, read_query))

    def _run(self, call: SqlCall) -> object:
        return getattr(self, call.method)(*msgspec.structs.astuple(call))

    # -- the write lock. Safety does not depend on it; it only saves writers from retries.

    def take(
        self, owner: int, seconds: float, limit: float = LEASE_SECONDS[1], name: str = "", site: str = ""
    ) -> WriteLock:
        """Gives ``owner`` the write lock, or a place in the queue.

        :param seconds: the owner loses the lock or its place after this long without a renewal.
        :param limit: the seconds for which a transaction may keep others waiting.
        :param name: the owner's process and host, for messages.
        :param site: the folder in which the owner shows its presence. That folder's node renews or releases the lock.
        """
        with self._changing(owner) as state:
            sound = 0 < owner < 1 << 63 and all(
                [LEASE_SECONDS[0] <= each <= LEASE_SECONDS[1] for each in (seconds, limit)]
            )
            printable = (name + site).isascii() and (name + site).isprintable()  # beyond ASCII, Pythons disagree
            # The name and the site have separate limits, because a later call replaces only the site. See _LONGEST_STATE_BYTES.
            if sound and printable and len(name) <= 90 and len(site) <= 50:
                # The first `_renew` also tests whether the owner is in the queue. A new owner joins at the end.
                if not self._renew(owner, False) and len(state.line) <= MOST_WAITERS:
                    state.line.append(_Lease(owner, seconds, math.inf, limit, name))
                state.busy = False  # nobody should be refused for a transaction that has just ended
                self._note_contact(owner, False, site)
                self._renew(owner, False)  # again: a new lease needs its deadline, and `wanted_at` was reset
        return self._write_lock()

    def renew(self, owner: int, busy: bool) -> WriteLock:
        """Renews the lease of ``owner``. ``busy`` signals a long transaction, so that writers who cannot wait give up."""
        with self._changing() as state:
            self._renew(owner, busy)
            if len(state.line) > 1:
                self._remove(lambda lease: lease.wanted_at + lease.limit <= self.paxos.steady)
        return self._write_lock()

    def leave(self, owner: int, serial: int | None = None) -> WriteLock:
        """Releases the lock, or leaves the queue. Ignored if ``owner`` sent a command or got the lock after ``serial``."""
        with self._changing():
            self._remove(lambda lease: lease.owner == owner and (serial is None or lease.serial <= serial))
        return self._write_lock()

    def _note_contact(self, owner: int, lingers: bool, site: str = "") -> None:
        """Records that the owner itself, and not its node, has sent a command."""
        for lease in self._state.line:
            if lease.owner == owner:
                lease.serial, lease.wanted_at = self._state.serial + 1, math.inf
                lease.lingers, lease.site = lingers, site or lease.site

    def _renew(self, owner: int, busy: bool) -> bool:
        """Sets the deadline of ``owner``. Returns whether it holds the write lock or waits for it."""
        state = self._state
        for at, lease in enumerate(state.line):
            if lease.owner == owner:
                # A lease needs a deadline if someone waits or has waited for this transaction, or if an upload is open.
                wanted = len(state.line) > 1 or state.upload is not None or lease.wanted_at < math.inf
                # A lone writer delays nobody, so it gets a longer lease: on a slow network, renewals queue behind its upload.
                seconds = lease.seconds if len(state.line) > 1 else max(lease.seconds, PART_SECONDS)
                lease.until = self.paxos.steady + seconds if wanted else math.inf
                # Only the holder (at 0) sets `busy`, and only while its lease has a deadline.
                state.busy = state.busy if at else busy and wanted
                return True
        return False

    def _remove(self, goes: Callable[[_Lease], bool]) -> None:
        state = self._state
        if state.line and goes(state.line[0]):
            state.busy = False
            self._abandon()
        # The next holder keeps its old deadline, so the leases of several dead processes expire in parallel.
        state.line = [lease for lease in state.line if not goes(lease)]

    @contextlib.contextmanager
    def _changing(self, caller: int = 0) -> Iterator[_State]:
        """Wraps a change of the state, and sends an event to each affected owner. The ``caller`` gets a result instead."""
        state = self._state
        self._follow_epoch()
        before = self._views() if len(state.line) != 1 or state.line[0].owner != caller else {}  # nobody to tell
        yield state
        state.serial += 1
        if state.line and state.line[0].held_at == math.inf:
            state.line[0].held_at, state.line[0].serial = self.paxos.steady, state.serial
        if len(state.line) > 1:
            state.line[0].wanted_at = min(state.line[0].wanted_at, self.paxos.steady)
            # The holder's lease begins only now. A lone writer does not announce its transactions, so it may be in one.
            state.line[0].until = min(state.line[0].until, self.paxos.steady + state.line[0].seconds)
        # Notify only affected owners: each event wakes two threads, so a broadcast would slow hand-overs as the queue grows.
        if before and (after := self._views()) != before:
            write_lock = msgspec.msgpack.encode(self._write_lock())
            for owner, view in before.items():
                if owner != caller and after.get(owner) != view:
                    self.emit(topic(owner), write_lock)

    def _views(self) -> dict[int, tuple[bool, ...]]:
        """Returns each owner's view of the lock. An owner is notified when its view changes."""
        line, busy = self._state.line, self._state.busy
        views: dict[int, tuple[bool, ...]] = {lease.owner: (busy, lease.overtaken) for lease in line}
        if line:
            views[line[0].owner] = ()
        return views

    def _write_lock(self) -> WriteLock:
        state = self._state
        holder, *queue = [lease.owner for lease in state.line] or [0]
        asked = holder != 0 and state.line[0].until < math.inf
        return WriteLock(state.serial, state.position, state.size, state.base, holder, tuple(queue), asked, state.busy)

    def _paxos_start(
        self, later: Callable[[float, Callable[[], None]], object], propose: Callable[[bytes], Callable[[], bool]]
    ) -> None:
        def report(each: WatchedOwner, present: bool) -> Callable[[], bool]:
            command = Renew(each.owner, True) if present else Leave(each.owner, each.serial)
            return propose(command.encode())

        self._watcher, self._propose, self._stops_at = Watcher(self._watched, later, report), propose, None
        self._watch()

    def _paxos_stop(self, proposing: bool, late: bool) -> bool:
        """Lets short transactions end. Then removes this node's processes from the queue: nobody will renew their leases.

        Returns whether the closing node should keep taking proposals and ask again. ``proposing``: proposals are in flight.
        ``late``: the node waits no longer.
        """
        if self._stops_at is None:
            self._stops_at = self._state.position
        owners = local_owners(self._folders, {lease.owner: lease.site for lease in self._state.line})
        if not late and (proposing or any(owners.values())):
            return True
        for owner, present in owners.items() if self._watcher else ():
            # Leave the lock with a holder that is still in the same long transaction, which may outlast the restart.
            if not (present and owner == self._write_lock().holder and self._state.position == self._stops_at):
                self._propose(Leave(owner).encode())
        return False

    def _watched(self) -> tuple[list[str], list[WatchedOwner]]:
        state, watched = self._state, []
        for at, lease in enumerate(state.line):  # the holder is at 0
            if lease.until < math.inf:
                grace = LINGER_SECONDS if at or lease.lingers else GRACE_SECONDS
                awaited = not at and len(state.line) > 1 and not state.busy
                watched.append(WatchedOwner(lease.owner, lease.serial, lease.site, lease.seconds, grace, awaited))
        return self._folders, watched

    def _watch(self) -> None:
        if self._watcher is not None and self._state.line and self._state.line[0].until < math.inf:
            self._watcher.wake()

    def holder(self) -> bytes:
        """Returns a readable description of the holder of the write lock. Empty if there is none."""
        if not (line := self._state.line):
            return b""
        return f"{line[0].name} has had the write lock for {self.paxos.steady - line[0].held_at:.1f} s".encode()

    def _lock_warning(self) -> str | None:
        if not (line := self._state.line) or self.paxos.steady < line[0].wanted_at + _ALARM_AFTER_SECONDS:
            return None
        holder = self.holder().decode()
        if not self._state.busy:
            return f"{holder}, and its node is silent. Other writers go on within {line[0].seconds:.0f} s"
        return (
            f"{holder}, and its transaction keeps other writers waiting. If it hangs, end that process. Otherwise "
            f"it loses the transaction after its lock_timeout of {line[0].limit:g} s"
        )

    def _follow_epoch(self) -> None:
        """Gives the state a new base after a restore or a recovery. So no transaction of the old epoch can commit."""
        state, epoch = self._state, self.paxos.epoch.to_bytes(8, "little")
        if not state.base.startswith(epoch):
            state.base = epoch + state.base[8:]
            self._remove(lambda _: True)

    def wake_at(self) -> float | None:
        line = self._state.line  # keep this fast: the node calls it twice per instance
        due = line[0].until if len(line) == 1 else min([lease.until for lease in line], default=math.inf)
        return None if due == math.inf else due

    def wake(self) -> None:
        with self._changing():
            self._remove(lambda lease: lease.until <= self.paxos.steady)

    # -- writes

    def write(
        self, owner: int, onto: bytes, packed: bytes, size: int | None, keep: bool
    ) -> tuple[WriteOutcome, WriteLock]:
        """Changes pages.

        :param onto: the base that the writer has read. For the later parts of a large transaction: the result of
        :func:`following` for the parts so far.
        :param size: the new number of pages. None: more parts follow, and readers see nothing yet.
        :param keep: whether the owner keeps the write lock although others wait.
        """
        with self._changing(owner) as state:
            outcome = self._write(owner, onto, packed, size)
            if outcome is WriteOutcome.DONE and size is not None:
                for lease in state.line:
                    lease.overtaken = True
                if not keep and len(state.line) > 1:
                    self._remove(lambda lease: lease.owner == owner)
            self._note_contact(owner, keep)
            self._renew(owner, size is None)
        return outcome, self._write_lock()

    def _write(self, owner: int, onto: bytes, packed: bytes, size: int | None) -> WriteOutcome:
        state = self._state
        upload = state.upload if state.upload is not None and state.upload.name == onto else None
        if upload is None and onto != state.base:  # the writer has read another state (rule 54)
            return WriteOutcome.OUTDATED
        # If the lock is held, only its holder may write. If it is free, a commit in one part needs no lock.
        # Only a holder of the write lock may upload parts, because the end of its lease is what discards them.
        lacks_lock = state.line[0].owner != owner if state.line else size is None
        if lacks_lock:
            return WriteOutcome.NO_WRITE_LOCK
        # Only the last part has a size. For any other part, use the size of the upload so far.
        wanted = size if size is not None else upload.end if upload is not None else 0
        if wanted > state.size and 0 < self.paxos.quota < wanted * PAGE_BYTES:
            self._abandon()
            return WriteOutcome.OVER_QUOTA
        if self._spent >= _PAGES_PER_INSTANCE:
            return WriteOutcome.AGAIN
        self._spent += MOST_PAGES
        store, last = self._opened(), None if upload is None else upload.last
        if (changes := unpack(packed)) is None or not store.patch(*changes, last, size):
            return WriteOutcome.INVALID
        name = following(onto, packed, size)
        if size is None:
            entries, _ = changes  # an entry has 4 bytes for the number of a page, and then 4 for its checksum
            last = int.from_bytes(entries[-8:-4], "little") if entries else last
            upload_root, _, upload_end = store.upload
            state.upload = _Upload(name, -1 if last is None else last, upload_end, upload_root)
        else:
            state.position, state.base, state.upload = state.position + 1, name, None
            state.root, _, state.size = store.pages
        return WriteOutcome.DONE

    def _abandon(self) -> None:
        """Drops the upload, if there is one."""
        if self._state.upload is not None:
            self._opened().abandon()
            self._state.upload = None

    # -- queries

    def locate(self) -> bytes:
        """Returns the store's path, the :class:`WriteLock` and a boot id. Cached, because each transaction calls it."""
        if self._stops_at is not None:  # a transaction that began now could not commit
            raise NotAvailable("the node is stopping")
        if not self._located:
            if not self._state.serial:  # a new group has its epoch before its first instance
                self._follow_epoch()
            # After a start, admit readers only now: the node runs a query only once it trusts its state.
            try:
                self._opened().serve(self._state.position, self._state.base)
            except OSError as error:
                raise NotAvailable(f"the node cannot write the head of its store: {error}") from error
            self._located = msgspec.msgpack.encode((os.fsencode(self._store.path), self._write_lock(), BOOT))
            self._seat.rest()
        return self._located

    def sees(self, owner: int) -> bytes:
        """Returns whether this node sees the lock by which ``owner`` shows its presence."""
        seen = 0 < owner < 1 << 63 and any([byte_is_locked(folder, owner) for folder in self._folders])
        return SEEN if seen else UNSEEN

    def verify(self, number: int) -> None:
        """Makes the node repair itself if a page is corrupt. -1 stands for the head of the store."""
        # Use a new reader. The store's descriptor would hide a deleted or replaced file, and its cache a corrupt inner block.
        with contextlib.closing(self._opened().reader()) as reader:
            self._store.verify_heads(reader.source)
            if 0 <= number < self._state.size:
                reader.read(reader.pages, number, 1)
        self._seat.rest()

    def _paxos_scrub(self, piece: int) -> Callable[[], int] | None:
        return self._store.scrub(piece * PAGES_AT_ONCE)

    async def _paxos_clear(self, tasks: Any, propose: Any) -> None:
        def pin() -> tuple[bytes, PageReader]:
            reader = self._opened().reader()
            self._seat.rest()
            return self._state.base, reader

        await unused_bytes.clear(pin, tasks, propose)

    def _paxos_wipe(self, purge: int) -> bool:
        is_done = self._opened().wipe(purge)
        self._seat.rest()
        return is_done

    def stored_bytes(self) -> int:
        return max(self._state.end(), 1) * PAGE_BYTES

    def local_status(self) -> tuple[dict[str, float], str | None]:
        with contextlib.suppress(OSError, CorruptState):  # the next instance raises the same error
            self._store.tend(self._opened)
        self._seat.rest()
        self._seat.age()
        return {
            "database_bytes": self._state.size * PAGE_BYTES,
            "store_bytes": self._store.size(),
        }, self._lock_warning()

    # -- the files

    def open_files(self, directory: Path) -> None:
        self._folders[:1] = [str(directory.parent)]  # a repair replaces the directory itself
        for unfinished in directory.glob("*.new*"):
            unfinished.unlink()
        if not any(directory.iterdir()):
            create(directory, self._opener)
        if len(paths := list(directory.absolute().glob("*.db"))) != 1:
            raise CorruptState(f"the folder {directory} must have one store, but has {len(paths)}")
        self._reset_state()
        self._seat = Seat(lambda: self._store.release())
        self._seat.use()
        self._store = store = PageStore(paths[0], self._opener)
        # Check for lost commits here: after a restore, the node reopens the files without reading the marks.
        # `durable[0]` is the generation of the newest head of the store that is synced to disk.
        if store.path == self._closed_at[0] and store.durable[0] < self._closed_at[1]:
            raise store.corruption_error("it has lost commits while it was closed")
        if store.state:
            self._state = _decoded(store.state, f"the store {store.path}")
        self._seat.rest()

    def _paxos_share(self, folder: Path) -> list[Path]:
        self._folders[1:] = [str(folder)]
        return [self._store.path]

    def close_files(self) -> None:
        if (seat := vars(self).pop("_seat", None)) is not None:
            seat.use()
            if (store := vars(self).pop("_store", None)) is not None:
                store.close()
                self._closed_at = store.path, store.durable[0]
            seat.leave()
        self._reset_state()

    def marks(self) -> Iterable[tuple[int, bytes]]:
        """Returns the stored marks. A mark is opaque data of the node that ties the store to an instance of the log."""
        marks = self._opened().marks()
        self._seat.rest()
        return marks

    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        self._follow_epoch()
        state = self._state
        self._opened().commit(state.position, state.base, state.encoded(), (instance, mark), oldest)
        if self._restored:
            self._store.sync()
        self._located, self._spent, self._restored = b"", 0, False
        self._seat.rest()
        self._watch()

    def digest(self) -> str:
        """Returns the state without its pages. The state includes the root hash of the pages."""
        return self._state.encoded().hex()

    def snapshot(self, writer: SnapshotWriter) -> Callable[[], None]:
        encoded, reader = self._state.encoded(), self._opened().reader()
        self._store.sync_soon()  # after a checkpoint, the node may delete the log of the unsynced commits
        self._seat.rest()

        def write() -> None:
            with contextlib.closing(reader):
                writer.write(_LENGTH.pack(len(encoded)) + encoded)
                _, _, page_count = reader.pages
                for first in range(0, page_count, PAGES_AT_ONCE):
                    writer.write(reader.read(reader.pages, first, PAGES_AT_ONCE))
                _, _, upload_end = reader.upload
                for first in range(0, upload_end, PAGES_AT_ONCE):
                    old, new = (
                        reader.read(reader.pages, first, PAGES_AT_ONCE),
                        reader.read(reader.upload, first, PAGES_AT_ONCE),
                    )
                    pages = [slice(at, at + PAGE_BYTES) for at in range(0, len(new), PAGE_BYTES)]
                    changed = bytes([old[page] != new[page] for page in pages])
                    writer.write(changed + b"".join([new[page] for page in compress(pages, changed)]))

        return write

    def restore(self, reader: SnapshotReader) -> None:
        (length,) = _LENGTH.unpack(_read(reader, _LENGTH.size))
        if length > _LONGEST_STATE_BYTES:
            raise ValueError(f"the database in the checkpoint has a head of {length} bytes")
        state = _decoded(_read(reader, length), "the database in the checkpoint")
        old = self._store.path
        self.close_files()
        old.unlink()
        create(old.parent, self._opener)
        self.open_files(old.parent)
        store, upload = self._opened(), state.upload or _Upload(b"", -1, 0, 0)
        for first in range(0, state.size, PAGES_AT_ONCE):
            numbers = [*range(first, min(first + PAGES_AT_ONCE, state.size))]
            store.put(numbers, _read(reader, len(numbers) * PAGE_BYTES), upload=False)
        for first in range(0, upload.end, PAGES_AT_ONCE):
            numbers = [*compress(range(first, upload.end), _read(reader, min(PAGES_AT_ONCE, upload.end - first)))]
            store.put(numbers, _read(reader, len(numbers) * PAGE_BYTES), upload=True)
        # A tree is (hash, location in the file, number of pages).
        if (store.pages[0], store.upload[0]) != (state.root, upload.root):
            raise ValueError("the pages in the checkpoint do not fit the hash of its state")
        self._state, self._restored = state, True


def pages_of(database: Database) -> Iterator[bytes]:
    """Yields the committed pages, which together are a plain SQLite file. The store verifies each against its tree of hashes."""
    with contextlib.closing(database._opened().reader()) as reader:
        database._seat.rest()
        _, _, page_count = reader.pages
        for first in range(0, page_count, PAGES_AT_ONCE):
            yield reader.read(reader.pages, first, PAGES_AT_ONCE)
