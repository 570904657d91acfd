"""Copies the values of a group that cannot make a checkpoint, so that the log can be deleted.

All groups of a node share its log. If a state machine of a group fails or hangs on all nodes, nobody can make a checkpoint
with its newest values. The log would then grow until the disk is full, and all groups would stop. So the node
copies these values to a file beside its checkpoints. The node applies them after the hang or at its next start, and so does a
mirror, the child process that makes checkpoints. The values are called *unapplied* because the state in the newest checkpoint
does not include them.

``CheckpointManager`` starts a copy. The engine then delivers the chosen values again, and ``GroupRuntime`` passes them on::

    idle -- start_copy() --> copying -- append_delivered(), last instance --> finishing -- synced, verified, renamed --> idle
                                |  an error, no progress, or stop_copying()
                                +--> idle; the unfinished ``.new`` file never counts

The log is trimmed only after the file is durable and has been read back (rule 26). A file is deleted once a checkpoint covers it.

The name of a file is ``unapplied-`` and its first instance, as 16 hexadecimal digits. A file consists of blocks, each with
its size and its checksum. The first block holds the range of instances and the node's *incarnation*, the id of its log. If the
log is replaced, the incarnation changes, so the file is ignored. Every later block holds one instance: the *chain checksum* over
all values so far, and its values in *runs*. A run is a list of consecutive values for one state machine.

The *end* of a range is the instance after its last one.
"""

import itertools
import logging
import re
import struct
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from paxos.alarm import Alarms
from paxos.errors import CorruptCheckpoint, StorageError
from paxos.group.system.answers import Runs
from paxos.group.tasks.background import Background
from paxos.logger import logger
from paxos.native.log._python_files import Files, OpenFile
from paxos.native.protocol._codec import checksum

if TYPE_CHECKING:  # the tools import this module, and need no running group
    from paxos.native.engine._node_engine import GroupEngine

_BLOCK: Final = struct.Struct("<II")  # size and checksum of the rest
_HEAD: Final = struct.Struct("<QQ16s")  # first instance, end, incarnation
_INSTANCE: Final = struct.Struct("<QII")  # instance, chain checksum, number of runs
_RUN: Final = struct.Struct("<II")  # state machine, number of values
_SIZE: Final = struct.Struct("<I")
#: The offset of the first block with values.
_VALUES_AT: Final = _BLOCK.size + _HEAD.size
FILE: Final = "unapplied-"
#: Bytes that are collected before they are written.
PIECE_BYTES: Final = 1 << 20


class _ReadPosition(NamedTuple):
    """Where a read has stopped, so that the next one need not scan the file from its beginning."""

    file: int  # the first instance of the file
    instance: int  # the next instance to read
    offset: int  # the offset of its block


_NOTHING_READ: Final = _ReadPosition(0, 0, _VALUES_AT)


def _block(data: bytes) -> bytes:
    return _BLOCK.pack(len(data), checksum(data)) + data


def _pack(instance: int, chain: int, runs: Runs) -> bytes:
    parts = [_INSTANCE.pack(instance, chain, len(runs))]
    for machine, values in runs:
        parts.append(_RUN.pack(machine, len(values)))
        for value in values:
            parts += (_SIZE.pack(len(value)), value)
    return _block(b"".join(parts))


def _unpack(data: bytes) -> tuple[int, int, Runs]:
    instance, chain, count = _INSTANCE.unpack_from(data)
    at, runs = _INSTANCE.size, []
    for _ in range(count):
        machine, size = _RUN.unpack_from(data, at)
        at += _RUN.size
        values = []
        for _ in range(size):
            (length,) = _SIZE.unpack_from(data, at)
            at += _SIZE.size
            values.append(data[at : at + length])
            at += length
        runs.append((machine, values))
    return instance, chain, runs


def _blocks(files: Files, name: str, at: int = 0) -> Generator[bytes]:
    """Reads and verifies a file, block by block. The first of these blocks begins at the offset ``at``."""
    with files.open(name) as file:
        size = file.size
        while at < size:
            length, crc = _BLOCK.unpack(file.read(at, _BLOCK.size))
            if length > size - at - _BLOCK.size or checksum(data := file.read(at + _BLOCK.size, length)) != crc:
                raise CorruptCheckpoint(f"{name}, offset {at}: the checksum is wrong")
            yield data
            at += _BLOCK.size + length


def unapplied_in(files: Files, incarnation: str) -> tuple[dict[int, int], dict[str, Exception]]:
    """Returns a map from each file's first instance to its end, and the corrupt files. Reads only the first blocks."""
    there: dict[int, int] = {}
    corrupt: dict[str, Exception] = {}
    for name in files.names():
        if re.fullmatch(f"{FILE}[0-9a-f]{{16}}", name) is not None:
            try:
                first, end, whose = _HEAD.unpack(next(_blocks(files, name), b""))
            except (OSError, CorruptCheckpoint, struct.error) as error:
                corrupt[name] = error
                continue
            if whose.hex() == incarnation:
                there[first] = end
    return there, corrupt


def remove_leftovers(files: Files, instance: int) -> None:
    """Deletes the files that a checkpoint of ``instance`` makes useless: also unfinished ones, and those of earlier logs."""
    for name in files.names():
        if (found := re.fullmatch(f"{FILE}([0-9a-f]{{16}})(.new)?", name)) and int(found[1], 16) < instance:
            with suppress(CorruptCheckpoint, struct.error):
                if not found[2] and _HEAD.unpack(next(_blocks(files, name), b""))[1] > instance:
                    continue
            files.remove(name)


def oldest_contiguous(there: Mapping[int, int], first_instance: int) -> int:
    """Returns the oldest instance from which the files and the log are contiguous. The log begins with ``first_instance``."""
    while before := [first for first, end in there.items() if first < first_instance <= end]:
        first_instance = min(before)
    return first_instance


def values_in(files: Files, there: Mapping[int, int], first: int) -> Iterator[tuple[int, int, Runs]]:
    """Yields the consecutive instances in the files, starting at ``first``, each as (instance, chain checksum, values).

    ``there`` comes from :func:`unapplied_in`. Raises CorruptCheckpoint or OSError if a file cannot be read.
    """
    for start, end in sorted(there.items()):
        if start <= first < end:
            for data in itertools.islice(_blocks(files, _name(start)), 1, None):
                instance, chain, runs = _unpack(data)
                if instance == first:
                    yield instance, chain, runs
                    first += 1


def _name(first: int) -> str:
    return f"{FILE}{first:016x}"


def _verified_size(files: Files, name: str, instances: int) -> int:
    """Reads a whole file, and returns its size. Raises CorruptCheckpoint if the file is corrupt."""
    sizes = [_BLOCK.size + len(data) for data in _blocks(files, name)]
    if len(sizes) != instances + 1:
        raise CorruptCheckpoint(f"{name}: the file does not have the instances that were written")
    return sum(sizes)


class Unapplied:
    """The values of one group that are in ``unapplied-`` files. Use this object on the applying thread only."""

    __slots__ = (
        "_alarms",
        "_background",
        "_copy_advanced",
        "_covered",
        "_end",
        "_ends",
        "_engine",
        "_file",
        "_files",
        "_finishing",
        "_first",
        "_last_error",
        "_next",
        "_parts",
        "_read_to",
        "_sizes",
        "_trim_log",
        "_unwritten",
        "excused",
        "size",
    )  # fmt: skip

    def __init__(
        self,
        engine: GroupEngine,
        files: Files,
        background: Background,
        alarms: Alarms,
        trim_log: Callable[[int], object],
    ) -> None:
        self._trim_log = trim_log
        self._engine = engine
        self._files = files
        self._background = background
        self._alarms = alarms
        self._ends: dict[int, int] = {}  # maps the first instance of each file to its end instance
        self._sizes: dict[int, int] = {}  # maps the first instance of each file to its size in bytes
        #: The bytes of all files.
        self.size = 0
        #: The ``size`` at the program's last request for a checkpoint. :mod:`paxos.node.checkpoints.log_budget` refuses new
        #: values if the files are too large, but not while ``size`` equals this number.
        self.excused = 0
        self._read_to = _NOTHING_READ
        self._covered = 0  # the instance of the newest checkpoint since startup
        self._file: OpenFile | None = None  # the file that is being written
        self._first = self._next = self._end = 0  # the first, next and end instance of `_file`
        self._parts: list[bytes] = []  # the write buffer of `_file`
        self._unwritten = 0  # the number of bytes in `_parts`
        self._copy_advanced = False  # whether the file has got longer since the last call of `start_copy`
        self._finishing = False  # whether a complete file is being verified, or a file is being fetched
        self._last_error = (
            ""  # the last logged error, to suppress repeats: on a full disk, it recurs many times a second
        )

    def excuse(self) -> None:
        """Records the current ``size`` in ``excused``."""
        self.excused = self.size

    def add(self, first: int, end: int, size: int) -> None:
        """Registers a file that is durable and verified."""
        self._ends[first] = end
        self._sizes[first] = size
        self.size = sum(self._sizes.values())
        self._read_to = _NOTHING_READ

    # -- at the start

    def open(self, first_instance: int) -> int:
        """Finds and verifies the files. Returns the first instance that the files or the log have. The log begins with
        ``first_instance``."""
        if any([name.startswith(FILE) for name in self._files.names()]):
            there, corrupt = unapplied_in(self._files, self._engine.node.incarnation)
            for first, end in there.items():
                try:
                    self.add(first, end, _verified_size(self._files, _name(first), end - first))
                except (OSError, CorruptCheckpoint, struct.error) as error:
                    corrupt[_name(first)] = error
            for name, why in corrupt.items():
                self._report_corruption(f"the file {name}", why)
        return oldest_contiguous(self._ends, first_instance)

    def _report_corruption(self, which: str, error: Exception) -> None:
        self._alarms.sound(
            "checkpoint-corrupt",
            "%s with values that no checkpoint has is corrupt: %s",
            which,
            error,
            error=error,
        )

    def read_values(self, first: int) -> list[tuple[int, int, Runs]]:
        """Returns about ``PIECE_BYTES`` of the instances from ``first`` on, each as (instance, chain checksum, values).

        The list is empty if no file contains ``first``. No file stays open, because the caller may hang in the next instance.
        """
        found: list[tuple[int, int, Runs]] = []
        size = 0
        while size < PIECE_BYTES and (file := self.file_with(first)) is not None:
            start, end, _ = file
            continues = self._read_to.file == start and self._read_to.instance == first
            at = self._read_to.offset if continues else _VALUES_AT
            try:
                with closing(_blocks(self._files, _name(start), at)) as blocks:
                    while size < PIECE_BYTES and first < end:
                        data = next(blocks, b"")
                        at += _BLOCK.size + len(data)
                        if _INSTANCE.unpack_from(data)[0] == first:
                            found.append(_unpack(data))
                            first += 1
                            size += len(data)
                self._read_to = _ReadPosition(start, first, at)
            except (OSError, CorruptCheckpoint, struct.error) as error:
                self._report_corruption("a file", error)
                del self._ends[start]  # forget the corrupt file, as a restart would
                self.size -= self._sizes.pop(start)
        return found

    # -- while the node runs

    def first_missing(self, first: int) -> int:
        """Returns the first instance from ``first`` on that is in no file."""
        while ends := [end for start, end in self._ends.items() if start <= first < end]:
            first = max(ends)
        return first

    def start_copy(self, newest: int, end: int | None = None) -> None:
        """Copies the values from instance ``newest`` on that are in no file yet. Then the log can be deleted.

        ``newest`` is the instance of the newest checkpoint. The copy ends before the instance ``end``; None: after all chosen
        instances.

        Call this repeatedly. A running copy that has not advanced since the last call is restarted.
        """
        if self._finishing or (self._file is not None and self._copy_advanced):
            self._copy_advanced = False
            return
        self._abort_copy()
        first = self.first_missing(max(newest, self._engine.first_instance()))
        end = self._engine.chosen() if end is None else end
        if first >= end:
            return
        self._first = self._next = first
        self._end = end
        self._copy_advanced = True  # give the engine some time to deliver the first value
        self._parts, self._unwritten = [], 0
        try:
            self._file = self._create(first, end)
        except OSError as error:
            self._failed(error)
            return
        self._engine.deliver_after(first - 1)  # the engine delivers these values again

    def _create(self, first: int, end: int) -> OpenFile:
        """Removes all unfinished files. Returns a new one that has only its first block."""
        for name in self._files.names():
            if name.startswith(FILE) and name.endswith(".new"):
                self._files.remove(name)
        file = self._files.create(_name(first) + ".new")
        try:
            file.append(_block(_HEAD.pack(first, end, bytes.fromhex(self._engine.node.incarnation))))
        except OSError:
            file.close()
            raise
        return file

    def commit(self, file: OpenFile, first: int, end: int) -> int:
        """Makes a complete file durable, and verifies it. Returns its size. Runs on a background thread."""
        name = _name(first)
        with file:
            file.sync()
        size = _verified_size(self._files, name + ".new", end - first)
        self._files.rename(name + ".new", name)
        self._files.sync_directory()
        return size

    def append_delivered(self, instance: int, chain: int, runs: Runs) -> None:
        """Appends an instance that the engine has delivered to the running copy, if it is the next instance expected."""
        if self._file is None or instance != self._next:
            return
        self._copy_advanced = True
        self._next += 1
        self._parts.append(_pack(instance, chain, runs))
        self._unwritten += len(self._parts[-1])
        if self._next < self._end and self._unwritten < PIECE_BYTES:
            return
        data = b"".join(self._parts)
        self._parts, self._unwritten = [], 0
        try:
            self._file.append(data)
        except OSError as error:
            self._failed(error)
            return
        if self._next == self._end:
            self._finish(self._file)

    def _finish(self, file: OpenFile) -> None:
        """Commits the complete file in the background, and then trims the log."""
        first, end = self._first, self._end
        name = _name(first)
        self._file = None
        self._finishing = True

        def done(size: int | None, error: BaseException | None) -> None:
            self._finishing = False
            if size is None:
                self._failed(error)
                return
            self._last_error = ""
            self.add(first, end, size)
            where = self._files.path + ("" if self._files.path.endswith("-") else "/") + name
            self._alarms.log(logging.WARNING,
                "no checkpoint has the instances %d to %d. This node has copied them to the file %s, so that the "
                "log can get shorter", first, end - 1, where,
            )  # fmt: skip
            self._trim_log(end)  # trim only after the copy is durable and verified (rule 26)
            self.remove_covered(self._covered)  # a checkpoint may have covered the file meanwhile

        self._background.run(partial(self.commit, file, first, end), done)

    def stop_copying(self) -> bool:
        """Gives up an unfinished copy. Returns False while a file is being verified or fetched."""
        self._abort_copy()
        return not self._finishing

    def _abort_copy(self) -> None:
        """Closes an unfinished file. The next copy removes the file."""
        file, self._file = self._file, None
        self._parts = []
        if file is not None:
            file.close()

    def _failed(self, error: BaseException | None) -> None:
        self._abort_copy()
        if str(error) != self._last_error:
            self._last_error = str(error)
            self._alarms.log(logging.ERROR, "the values could not be copied, so the log cannot be deleted: %s", error)

    def remove_covered(self, instance: int) -> None:
        """Removes the files that are not needed any more, because a checkpoint of ``instance`` is durable."""
        self._covered = max(self._covered, instance)
        gone = [first for first, end in self._ends.items() if end <= instance]
        names = [_name(first) for first in gone]
        if self._file is not None and self._first < instance:
            self._abort_copy()
            names.append(_name(self._first) + ".new")
        for first in gone:
            del self._ends[first]
            self.size -= self._sizes.pop(first)
        for name in names:
            try:
                self._files.remove(name)
            except OSError as error:
                logger.warning("the file %s could not be removed: %s", name, error)

    # -- for transfers; see :mod:`paxos.group.checkpoints.unapplied_transfer`

    def file_with(self, instance: int) -> tuple[int, int, int] | None:
        """Returns (first instance, end, size without the first block) for a file that contains ``instance``, or None."""
        for first, end in self._ends.items():
            if first <= instance < end:
                return first, end, self._sizes[first] - _VALUES_AT
        return None

    def read(self, first: int, offset: int, size: int) -> bytes:
        """Returns bytes of a file. ``offset`` counts from the end of its first block. Runs on a background thread."""
        with self._files.open(_name(first)) as file:
            return file.read(_VALUES_AT + offset, size)

    @contextmanager
    def receiving(self, first: int, end: int) -> Iterator[OpenFile]:
        """Yields a new file for the values of another node. This node copies no values of its own meanwhile."""
        if not self.stop_copying():
            raise StorageError("this node is still verifying a file of its own")
        with self._create(first, end) as file:
            self._finishing = True
            try:
                yield file
            finally:
                self._finishing = False

    def chain_reader(self, instance: int) -> Callable[[], int]:
        """Returns a function for a background thread that reads the chain checksum after ``instance`` from the files."""
        there = self._ends.copy()
        return lambda: next(values_in(self._files, there, instance))[1]
