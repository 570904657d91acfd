"""Copies the values that a failed state machine has not applied, so that the log can be deleted.

All groups of a node share its log. If the state machine of a group has failed on all nodes, nobody can make a checkpoint
with its newest values. The log could then not get shorter until the disk is full, and all groups would stop. So the node
copies these values to a file beside its checkpoints. After the state machine was corrected, the next start applies them.

The name of a file is ``unapplied-`` and its first instance, as 16 hexadecimal digits. A file consists of blocks, each with
its size and its checksum. The first block names the instances and the incarnation of the node. If a log was set aside, the
next one belongs to another incarnation, and does not fit the file. Each other block has the values of one instance.
"""

from __future__ import annotations

import itertools
import logging
import re
import struct
from collections.abc import Iterator, Mapping
from typing import Final

from paxos.alarm import Alarms
from paxos.engine._node_engine import GroupEngine
from paxos.errors import DamagedCheckpoint
from paxos.log._files import File, Files
from paxos.logs import logger
from paxos.protocol._codec import checksum
from paxos.system.answers import Runs
from paxos.tasks.background import Background

__all__ = ["FILE", "Unapplied", "reach", "unapplied_in"]


_BLOCK: Final = struct.Struct("<II")  # size and checksum of the rest
_HEAD: Final = struct.Struct("<QQ16s")  # first instance, end, incarnation
_INSTANCE: Final = struct.Struct("<QII")  # instance, chain checksum, number of runs
_RUN: Final = struct.Struct("<II")  # state machine, number of values
_SIZE: Final = struct.Struct("<I")
FILE: Final = "unapplied-"
#: Bytes that are collected before they are written.
PIECE: Final = 1 << 20

KEPT: Final = (
    "the state machine of this group has stopped, and no other node has a newer checkpoint. The instances %d to %d hold back "
    "the deletion of the log of all groups, so this node has copied them to the file %s. Correct the state machine, and "
    "restart the nodes: they apply these instances then. If you do not need the group any more, drop it"
)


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


def _blocks(files: Files, name: str) -> Iterator[bytes]:
    """Reads and verifies a file, block by block."""
    with files.open(name) as file:
        at, size = 0, file.size
        while at < size:
            length, crc = _BLOCK.unpack(file.read(at, _BLOCK.size))
            if length > size - at - _BLOCK.size or checksum(data := file.read(at + _BLOCK.size, length)) != crc:
                raise DamagedCheckpoint(f"{name}, offset {at}: the checksum is wrong")
            yield data
            at += _BLOCK.size + length


def unapplied_in(files: Files, incarnation: str) -> tuple[dict[int, int], dict[str, Exception]]:
    """Returns the end for the first instance of each file, and the damaged files. Reads only the first blocks."""
    there: dict[int, int] = {}
    damaged: dict[str, Exception] = {}
    for name in files.names():
        if re.fullmatch(f"{FILE}[0-9a-f]{{16}}", name) is not None:
            try:
                first, end, whose = _HEAD.unpack(next(_blocks(files, name), b""))
            except (OSError, DamagedCheckpoint, struct.error) as error:
                damaged[name] = error
                continue
            if whose.hex() == incarnation:
                there[first] = end
    return there, damaged


def reach(there: Mapping[int, int], first_kept: int) -> int:
    """Returns the first instance that a log and such files have together. The log begins with ``first_kept``."""
    while before := [first for first, end in there.items() if first < first_kept <= end]:
        first_kept = min(before)
    return first_kept


class Unapplied:
    """The values of one group that are in such files. Use it on the applying thread only."""

    __slots__ = (
        "_alarms", "_background", "_end", "_engine", "_file", "_files", "_first", "_moves", "_next", "_parts", "_there",
    )  # fmt: skip

    def __init__(self, engine: GroupEngine, files: Files, background: Background, alarms: Alarms) -> None:
        self._engine = engine
        self._files = files
        self._background = background
        self._alarms = alarms
        self._there: dict[int, int] = {}  # for the first instance of each file: its end
        self._file: File | None = None  # the file that is being written
        self._first = self._next = self._end = 0  # its first instance, the next one, and its end
        self._parts: list[bytes] = []  # what the file gets next
        self._moves = False  # whether the file has got longer since the last call of `begin`

    def _name(self, first: int) -> str:
        return f"{FILE}{first:016x}"

    # -- at the start

    def open(self, first_kept: int) -> int:
        """Finds the files. Returns the first instance that the files or the log have. The log begins with
        ``first_kept``."""
        if any([name.startswith(FILE) for name in self._files.names()]):
            self._there, damaged = unapplied_in(self._files, self._engine.node.incarnation)
            for name, error in damaged.items():
                self._damaged(name, error)
        return reach(self._there, first_kept)

    def _damaged(self, name: str, error: Exception) -> None:
        self._alarms.sound(
            "checkpoint-damaged",
            "the file %s with values that were not applied is damaged: %s",
            name,
            error,
            error=error,
        )

    def values(self, first: int) -> Iterator[tuple[int, int, Runs]]:
        """Yields the instances from ``first`` on that are in the files, each as (instance, chain checksum, values)."""
        for start, end in sorted(self._there.items()):
            if start <= first < end:
                try:
                    for data in itertools.islice(_blocks(self._files, self._name(start)), 1, None):
                        instance, chain, runs = _unpack(data)
                        if instance == first:
                            yield instance, chain, runs
                            first += 1
                except (OSError, DamagedCheckpoint, struct.error) as error:
                    self._damaged(self._name(start), error)
                    return

    # -- while the node runs

    def begin(self, newest: int) -> None:
        """Copies all chosen values from instance ``newest`` on that are in no file yet. Then the log can be deleted.

        ``newest`` is the instance of the newest checkpoint. Call this repeatedly.
        """
        if self._file is not None and self._moves:
            self._moves = False
            return
        while ends := [end for first, end in self._there.items() if first <= newest < end]:
            newest = max(ends)
        chosen = self._engine.chosen()
        if not self._engine.first_kept() <= newest < chosen:
            return
        self._first = self._next = newest
        self._end = chosen
        incarnation = bytes.fromhex(self._engine.node.incarnation)
        self._parts = [_block(_HEAD.pack(self._first, self._end, incarnation))]
        try:
            if self._name(newest) + ".new" in self._files.names():
                self._files.remove(self._name(newest) + ".new")
            self._file = self._files.create(self._name(newest) + ".new")
        except OSError as error:
            self._failed(error)
            return
        self._engine.deliver_after(newest - 1)  # the engine delivers these values again

    def take(self, instance: int, chain: int, runs: Runs) -> None:
        """Takes an instance that the state machine cannot apply."""
        if self._file is None or instance != self._next:
            return
        self._moves = True
        self._next += 1
        self._parts.append(_pack(instance, chain, runs))
        if self._next < self._end and sum(map(len, self._parts)) < PIECE:
            return
        data, self._parts = b"".join(self._parts), []
        try:
            self._file.append(data)
        except OSError as error:
            self._failed(error)
            return
        if self._next == self._end:
            self._finish(self._file)

    def _finish(self, file: File) -> None:
        first, end, name = self._first, self._end, self._name(self._first)
        self._file = None

        def work() -> None:
            with file:
                file.sync()
            if sum(1 for _ in _blocks(self._files, name + ".new")) != end - first + 1:
                raise DamagedCheckpoint(f"{name}.new: the file does not have the instances that were written")
            self._files.rename(name + ".new", name)
            self._files.sync_directory()

        def done(_: None, error: BaseException | None) -> None:
            if error is not None:
                self._failed(error)
                return
            self._there[first] = end
            where = self._files.path + ("" if self._files.path.endswith("-") else "/") + name
            self._alarms.sound("checkpoint-failed", KEPT, first, end - 1, where, level=logging.ERROR)
            self._engine.trim_log_below(end)  # rule 26: only now

        self._background.run(work, done)

    def _failed(self, error: BaseException) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
        logger.error("values that were not applied could not be copied, so the log cannot be deleted: %s", error)

    def covered(self, instance: int) -> None:
        """Removes the files that are not needed any more, because a checkpoint of ``instance`` is durable."""
        for first in [first for first, end in self._there.items() if end <= instance]:
            del self._there[first]
            try:
                self._files.remove(self._name(first))
            except OSError as error:
                logger.warning("the file %s could not be removed: %s", self._name(first), error)
