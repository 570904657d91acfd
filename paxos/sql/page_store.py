"""The file in which a node keeps the pages of a database. docs/internals/value-format.md describes it.

A commit writes only free slots, and does not sync: the node can replay it from the log. ``_tree.pyx`` has the trees and the
slots. This module decides when a state becomes durable, and when the file shrinks.

The file consists of *slots* of one page each. It holds three copy-on-write trees: the committed *pages*, the *upload* (a large
transaction that is still arriving), and the *notes*. The notes hold the state machine's other state and its *marks*, opaque
data that ties the store to instances of the log.

Each commit *publishes* a head in slot 0 for the readers, with the next *generation*. A reader *pins* its generation, so that
its slots are not reused. A sync writes a *durable head* to slot 1 or 2 in turn, so a torn write leaves the other one intact.
Syncing, shrinking and wiping are generators, which :meth:`PageStore.step` advances in the background.
"""

import contextlib
import logging
import os
import secrets
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final
from weakref import WeakSet

from paxos.errors import CorruptState, StorageError
from paxos.sql._tree import Slots, Trees, hash64
from paxos.sql.protocol import PAGE_BYTES
from paxos.sql.store_file import StoreFile

#: A tree: its hash, its location in the file, and the number of its pages. Only the location differs between nodes.
Root = tuple[int, int, int]
Opener = Callable[[Path, int], StoreFile]

EMPTY: Final[Root] = 0, 0, 0
PAGES_AT_ONCE: Final = 256  # pages in one step
_FORMAT: Final = 1
#: The format, the generation, the roots of the pages, the upload and the notes, and the bytes of the marks and the state.
_DURABLE: Final = struct.Struct("<13Q")
_MARK: Final = struct.Struct("<qQ")  # its instance and its length
_SYNC_PAGES: Final = 4000  # a sync begins after this many pages and instances
#: Startup replays the unsynced commits, and in a large store each replayed page costs a disk read. So `tend` syncs a large
#: store (at least _LARGE_STORE_PAGES slots) much earlier: after _SYNC_PAGES_IF_LARGE pages and instances.
_LARGE_STORE_PAGES, _SYNC_PAGES_IF_LARGE = 32768, 250
_CUT_SLOTS: Final = 8192  # the most slots to truncate in one step, because truncating gigabytes is slow
_SPARE_SLOTS: Final = 8  # this many wasted slots do not justify moving pages
_SHRINK_ROUNDS: Final = 3  # rounds of shrinking. One may not be enough: readers and commits may hold the last slots
_WAIT_STEPS: Final = 100  # the most steps for which a move of pages waits for the current instance to end
_STORES_AT_ONCE: Final = 16  # the most idle stores (of maybe thousands) to shrink; each needs a thread and an fd

_shrinking: Final[WeakSet[Iterator[None]]] = WeakSet()
logger = logging.getLogger("paxos.sql")


def _sealed(path: Path, head: bytes) -> bytes:
    """Pads a durable head and appends its hash. The hash covers the store's name, so another store's head fails the check."""
    head = head.ljust(PAGE_BYTES - 8, b"\0")
    return head + hash64(head, hash64(os.fsencode(path.stem), 0)).to_bytes(8, "little")


def create(directory: Path, opener: Opener) -> None:
    """Makes an empty, durable store. Its name is new, so no reader mistakes it for an earlier store."""
    path = directory / f"{secrets.token_hex(8)}.new"
    with contextlib.closing(opener(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)) as file:
        file.write(0, bytes(PAGE_BYTES) + 2 * _sealed(path, bytes([_FORMAT])))
        file.sync()
        file.rename(path.with_suffix(".db"))


class PageReader(Trees):
    """A reader with its own descriptor and cache. It sees the file's real contents, and may outlast the :class:`PageStore`."""

    pages = upload = notes = EMPTY

    def __init__(self, path: Path, opener: Opener = StoreFile) -> None:
        self.source = opener(path, os.O_RDONLY)
        self._pins: dict[object, int] = {}
        super().__init__(self.source)

    def hold(self, slots: Slots, pages: Root, upload: Root, notes: Root) -> None:
        """Pins the current generation for the node itself. The pin is in memory, because any reader could forge a file lock."""
        self.pages, self.upload, self.notes = pages, upload, notes
        self._pins = slots.own_pins
        self._pins[self] = slots.generation

    def close(self) -> None:
        self._pins.pop(self, None)
        self.release()  # unpin explicitly, because a forked child may share the descriptor
        self.use(None)
        self.source.close()


class PageStore:
    """The only writer of a store. Changes take effect at :meth:`commit`. Only :meth:`step` may run during other calls."""

    def __init__(self, path: Path, opener: Opener = StoreFile) -> None:
        self.path, self._opener = path, opener
        self._lock = threading.Lock()  # never held during a sync
        self._shown = False, 0, bytes(24)  # whether readers are served, the position, and the base
        self._replaced: list[Root] = []  # the trees that the next commit drops
        self._marks: list[tuple[int, bytes]] = []  # the marks that are not in the file yet
        self._oldest = self._stored_oldest = -1
        self._unsynced = 0  # pages plus instances since the last sync
        self._rounds = 0  # the rounds of shrinking that are due even if the store is busy
        self._tended = 0  # the generation at the last call of `tend`
        self._purge, self._wiped = (0, 0), 0  # a purge and the first generation after its record; the last wiped purge
        self._work: Iterator[None] | None = None
        self._join: Callable[[], None] = lambda: None
        self._failure: Exception | None = None
        self._closing = False
        self._file = opener(path, os.O_RDWR)
        try:
            self._load()
        except BaseException:
            self._file.close()
            raise

    def _durable_head(self, file: StoreFile) -> tuple[tuple[int, ...], int]:
        """Returns the newer intact head, and its slot. A loss of power may have torn the other head."""
        found = {slot: file.read(slot * PAGE_BYTES, PAGE_BYTES) for slot in (1, 2)}
        sound = [(_DURABLE.unpack_from(it), slot) for slot, it in found.items() if it == _sealed(self.path, it[:-8])]
        if not sound:
            raise self.corruption_error("it has no sound durable head")
        return max(sound)

    def _load(self) -> None:
        head, _ = self._durable_head(self._file)
        if head[0] != _FORMAT:
            raise StorageError(f"{self.path} has the format {head[0]}; this release knows {_FORMAT}. Use a newer one")
        self._file.sync()  # a killed node may have left that head only in the page cache
        #: The generation of the durable head, followed by that of the head being synced, if any.
        self.durable = [head[1]]
        self.pages, self.upload, self._notes = roots = [(head[at], head[at + 1], head[at + 2]) for at in (2, 5, 8)]
        self._committed = self.pages, self.upload
        self._marks_end, length = head[11:]
        self._slots = Slots(self._file)
        self._slots.adopt(head[1], self._file.size() // PAGE_BYTES, roots)
        first, start = divmod(self._marks_end, PAGE_BYTES)
        #: The state of the last commit. A new store has none.
        self.state = self._slots.read(self._notes, first, self._notes[2])[start : start + length]
        self._publish([])

    def corruption_error(self, what: str) -> CorruptState:
        return self._file.corruption_error(what)

    def size(self) -> int:
        """Returns the bytes of the file."""
        return self._slots.end * PAGE_BYTES

    def _publish(self, dropped: list[Root]) -> None:
        self._head = self._slots.publish(*self._shown, self._committed[0], dropped, self.durable)

    # -- an instance

    def patch(self, entries: bytes, differences: bytes, last: int | None, size: int | None) -> bool:
        """Applies a write, or returns False if the stored pages are intact but the write does not fit them (rule 55).

        With ``last``, it continues the upload after that page. Without ``size``, the result is the new upload.
        """
        with self._lock:
            onto, last = (self.pages, -1) if last is None else (self.upload, last)
            if (root := self._slots.patch(onto, entries, differences, last, size)) is None:
                return False
            self._replace(root, size is None)
            self._unsynced += len(differences) // PAGE_BYTES
        return True

    def put(self, numbers: Sequence[int], pages: bytes, *, upload: bool) -> None:
        """Stores up to ``PAGES_AT_ONCE`` pages of a checkpoint. Store the committed pages before the upload's pages."""
        with self._lock:
            onto = self.pages if self.upload == EMPTY else self.upload
            size = max(onto[2], max(numbers, default=-1) + 1)
            self._replace(self._slots.put(onto, numbers, pages, size), upload)
            self._unsynced += len(numbers)
        if self._unsynced >= _SYNC_PAGES:  # one sync of gigabytes would hold up the log
            self._file.sync()
            self._unsynced = 0

    def _replace(self, root: Root, upload: bool) -> None:
        self._replaced.append(self.upload)
        if upload:
            self.upload = root
        else:
            self._replaced.append(self.pages)
            if root[2] < self.pages[2] or self.upload != EMPTY:  # as after VACUUM
                self._rounds = _SHRINK_ROUNDS
            self.pages, self.upload = root, EMPTY

    def abandon(self) -> None:
        """Drops the upload."""
        with self._lock:
            self._replace(EMPTY, True)

    def commit(self, position: int, base: bytes, state: bytes, mark: tuple[int, bytes], oldest: int) -> None:
        """Ends an instance, and publishes its pages to the readers."""
        if self._failure is not None:
            raise self._failure
        with self._lock:
            self._shown, self._committed = (True, position, base), (self.pages, self.upload)
            self.state, self._oldest = state, oldest
            self._marks.append(mark)
            self._unsynced += 1 + len(mark[1]) // PAGE_BYTES
            self._publish(self._replaced)
        if self._unsynced >= _SYNC_PAGES:
            self.sync_soon()

    # -- reading

    def serve(self, position: int, base: bytes) -> None:
        """Lets readers in before the first commit."""
        if self._shown != (True, position, base):
            with self._lock:
                self._head = self._slots.publish(True, position, base, self._committed[0], [], self.durable)
                self._shown = True, position, base  # set last, so a query can retry after a disk-full error

    def reader(self, *, committed: bool = False) -> PageReader:
        """Returns a reader that pins the current state. During an instance, pass ``committed`` to pin the last commit."""
        try:
            reader = PageReader(self.path, self._opener)
        except FileNotFoundError:
            raise self.corruption_error("it is gone") from None
        with self._lock:
            pages, upload = self._committed if committed else (self.pages, self.upload)
            reader.hold(self._slots, pages, upload, self._notes)
        return reader

    def scrub(self, first: int) -> Callable[[], int] | None:
        """Returns a function that verifies ``PAGES_AT_ONCE`` pages of each tree. Any thread may call it at any time."""
        if first >= max(self.pages[2], self.upload[2], self._notes[2]):
            return None

        def verify() -> int:
            with contextlib.closing(self.reader(committed=True)) as reader:
                self.verify_heads(reader.source)
                roots = reader.pages, reader.upload, reader.notes
                return sum([len(reader.read(root, first, PAGES_AT_ONCE)) for root in roots])

        return verify

    def verify_heads(self, file: StoreFile | None = None) -> None:
        """Raises CorruptState unless the file has the heads that were written last."""
        file = file or self._file
        with self._lock:
            if file.read(0, len(self._head)) != self._head or self._durable_head(file)[0][1] not in self.durable:
                raise self.corruption_error("its head is wrong, or it has lost commits")

    def marks(self) -> list[tuple[int, bytes]]:
        with self._lock:
            return self._all_marks()

    def _all_marks(self) -> list[tuple[int, bytes]]:
        data, at, marks = self._slots.read(self._notes, 0, self._notes[2]), 0, {}
        while at < self._marks_end:
            instance, length = _MARK.unpack_from(data, at)
            at += _MARK.size + length
            marks[instance] = data[at - length : at]
        return sorted([mark for mark in (marks | dict(self._marks)).items() if mark[0] >= self._oldest])

    # -- syncs

    def sync(self) -> None:
        """Makes the commits durable, on this thread."""
        self._join()
        while self.step():
            pass
        if self._failure is None and self._unsynced:
            self._work = self._syncing()
            while self.step():
                pass
        if self._failure is not None:
            raise self._failure

    def sync_soon(self) -> None:
        if self._unsynced:
            self._begin(self._syncing())

    def _begin(self, work: Iterator[None]) -> None:
        if self._work is None and self._failure is None:
            self._work = work
            self._join = self._file.in_background(self.step)

    def step(self) -> bool:
        """Does a piece of the background work, and returns whether more is left. The next commit raises any error."""
        try:
            for _ in self._work or ():
                return True
        except Exception as error:  # never retry: after a failed sync, a successful one would prove nothing
            self._failure = error
            # Log the error now, because the next commit, which raises it, may be days away.
            logger.warning("the store %s cannot be synced or shrunk: %s", self.path, str(error))
        self._work = None
        return False

    def _syncing(self) -> Iterator[None]:
        with self._lock:
            self._write_notes()
            generation, (pages, upload), self._unsynced = self._slots.generation, self._committed, 0
            head = _DURABLE.pack(_FORMAT, generation, *pages, *upload, *self._notes, self._marks_end, len(self.state))
            self.durable.append(generation)
        yield
        self._file.sync()  # the slots must be durable before the head that points to them
        older = 3 - self._durable_head(self._file)[1]  # the other one of the slots 1 and 2
        self._file.write(older * PAGE_BYTES, _sealed(self.path, head))
        yield
        self._file.sync()
        with self._lock:
            self.durable = [generation]
            self._slots.collect(self.durable)

    def _write_notes(self) -> None:
        """Appends the new marks and then the state to the tree of notes. Rewrites the tree if old marks must be dropped."""
        marks, end = (self._marks, self._marks_end) if self._oldest == self._stored_oldest else (self._all_marks(), 0)
        added = b"".join([_MARK.pack(instance, len(mark)) + mark for instance, mark in marks])
        data = self._slots.read(self._notes, end // PAGE_BYTES, 1)[: end % PAGE_BYTES] + added + self.state
        data += bytes(-len(data) % PAGE_BYTES)
        trees = [self._notes]
        for at in range(0, len(data), PAGES_AT_ONCE * PAGE_BYTES):
            piece = data[at : at + PAGES_AT_ONCE * PAGE_BYTES]
            numbers = range((end + at) // PAGE_BYTES, (end + at + len(piece)) // PAGE_BYTES)
            trees.append(self._slots.put(trees[-1], numbers, piece, numbers.stop))
        self._notes, self._marks_end, self._marks, self._stored_oldest = trees.pop(), end + len(added), [], self._oldest
        self._publish(trees)

    # -- shrinking

    def _waste(self) -> int:
        """Returns the number of free slots beyond a reserve of about an eighth of the used slots."""
        return self._slots.end - self._slots.used * 9 // 8 - 2 * _SPARE_SLOTS

    def tend(self, open_it: Callable[[], object]) -> None:
        """Shrinks a file with much free space, and syncs a large store to keep its replay short. Call this at intervals."""
        before, self._tended = self._tended, self._slots.generation
        idle = before == self._tended and len(_shrinking) < _STORES_AT_ONCE
        if self._waste() <= 0:
            self._rounds = 0
        # A busy store soon reuses the slots that it frees between two syncs.
        elif self._work is None and self.upload == EMPTY and (idle or self._rounds or self._waste() > 2 * _SYNC_PAGES):
            open_it()
            if not self._is_read_before(before):  # else a long reader holds the slots
                self._rounds = max(self._rounds - 1, 0)
                _shrinking.add(work := self._shrinking())
                self._begin(work)
        if self._slots.used >= _LARGE_STORE_PAGES and self._unsynced >= _SYNC_PAGES_IF_LARGE:
            open_it()
            self.sync_soon()

    def _shrinking(self) -> Iterator[None]:
        """Moves pages from the end of the file to free slots near its start, syncs, and truncates the file."""
        yield from self._syncing()
        limit = self._slots.used * 33 // 32 + _SPARE_SLOTS
        for notes, size in ((True, self._notes[2]), (False, self.pages[2])):
            for first in range(0, size, PAGES_AT_ONCE):
                for _ in range(_WAIT_STEPS):
                    if self._closing or self.upload != EMPTY:
                        return
                    if self._move(notes, first, limit):
                        break
                    yield
                yield from self._syncing() if self._unsynced >= _SYNC_PAGES else [None]
        yield from self._syncing()
        while not self._closing:
            with self._lock:
                if not self._slots.cut(_CUT_SLOTS):
                    return
                self._file.truncate(self.size())
            yield

    def _move(self, notes: bool, first: int, limit: int) -> bool:
        """Moves some pages to slots below ``limit``. Returns False during an instance, whose trees share these slots."""
        with self._lock:
            if self._replaced or self.upload != EMPTY:
                return False
            slots, old = self._slots, self._notes if notes else self.pages
            if slots.first_free() < limit and (numbers := slots.beyond(old, first, limit)):
                # Read all pages at once, because each call may have to wait for the GIL while commits wait for the lock.
                data = memoryview(slots.read(old, numbers[0], numbers[-1] + 1 - numbers[0]))
                pages = b"".join([data[(number - numbers[0]) * PAGE_BYTES :][:PAGE_BYTES] for number in numbers])
                new = slots.put(old, numbers, pages, old[2])
                self._notes, self.pages = (new, self.pages) if notes else (self._notes, new)
                self._committed = self.pages, EMPTY
                self._unsynced += len(numbers)
                self._publish([old])
        return True

    def wipe(self, purge: int) -> bool:
        """Overwrites what only earlier states have used (rule 105). Call it until it returns True for this purge."""
        if self._wiped != purge:
            self._begin(self._wiping(purge))
        return self._wiped == purge

    def _wiping(self, purge: int) -> Iterator[None]:
        yield from self._syncing()  # drops the old marks
        with self._lock:
            self._purge = _, clean = self._purge if self._purge[0] == purge else (purge, self.durable[0])
            if self._is_read_before(clean):
                return
            self._slots.collect(self.durable)
        for first in range(0, self._slots.end, PAGES_AT_ONCE):
            if self._closing:
                return
            with self._lock:
                self._slots.wipe(first, PAGES_AT_ONCE)
            yield from self._syncing() if self._unsynced >= _SYNC_PAGES or not first % _CUT_SLOTS else [None]
        yield from self._syncing()
        self._wiped = purge

    def _is_read_before(self, generation: int) -> bool:
        oldest = min(self._slots.own_pins.copy().values(), default=generation)
        return oldest < generation or self._slots.is_pinned_before(generation)

    # -- the descriptor

    def release(self) -> bool:
        """Closes the file until :meth:`resume`, unless background work is running. Readers are not affected."""
        if self._work is not None:
            return False
        with contextlib.suppress(Exception):  # the caller is another store; the next commit raises the error
            self.sync()
        self._disconnect()
        return True

    def resume(self) -> None:
        """Opens the file if it is released."""
        if self._file.descriptor < 0:
            try:
                self._file = self._opener(self.path, os.O_RDWR)
            except FileNotFoundError:
                raise self.corruption_error("it is gone") from None
            try:
                self.verify_heads()
            except BaseException:
                self._file.close()
                raise
            self._slots.use(self._file)

    def _disconnect(self) -> None:
        self._slots.use(None)
        self._file.close()

    def close(self) -> None:
        """Discards an open instance, stops admitting readers, and makes the commits durable."""
        self._closing = True
        self._join()
        try:
            self.resume()
            self._shown = False, *self._shown[1:]
            self._publish([])
            self.sync()
        except (OSError, CorruptState) as error:
            logger.warning("the store %s is not closed in order. The log has its last commits: %s", self.path, error)
        finally:
            self._work = None
            self._disconnect()
