"""Power loss and traces for real processes: builds the library of ``tests/support/shim``, and reads its files.

A process under the shim runs as usual, but every change below its directory that is not yet durable can be undone. Call
``power_loss`` after the process is dead (``kill -9``). It leaves the directory as a real disk would: with everything
that was synced. Of the rest it keeps nothing (``seed=None``), or a random part of the writes and of their sectors.

``tests/support/shim/shim.h`` defines what counts as durable.
"""

import bisect
import os
import random
import shutil
import struct
import subprocess
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

SOURCES = Path(__file__).resolve().parent / "shim"
LIBRARY = "libpaxosshim.so"
SECTOR_BYTES = 512
MAGIC = 0x4F444E55
HEADER = struct.Struct("<II9Q4I")
DATA, CREATE, REMOVE, RENAME, MKDIR, RMDIR, DONE, CANCELLED, SYNCED = range(1, 10)


def build(folder: Path) -> Path:
    """Compiles the library into ``folder`` and returns its path. Raises AssertionError if the compiler fails."""
    library = folder / LIBRARY
    sources = sorted(str(path) for path in SOURCES.glob("*.c"))
    flags = ["-std=gnu23", "-shared", "-fPIC", "-O1", "-g", "-Wall", "-Wextra", "-Werror"]
    command = ["cc", *flags, "-o", str(library), *sources]
    run = subprocess.run([*command, "-ldl", "-lpthread"], capture_output=True, text=True, check=False)
    assert run.returncode == 0, f"the shim does not compile:\n{run.stderr}"
    return library


def environment(
    library: Path,
    directory: Path,
    *,
    state: Path | None = None,
    trace: Path | None = None,
    lie: bool = False,
    direct: bool = True,
    full: Path | None = None,
    hang: Path | None = None,
    rate: int | None = None,
    slow: bool = False,
) -> dict[str, str]:
    """The variables to add to the environment of a process so that the shim watches ``directory``, which must exist.

    - ``state``: an existing directory for the undo records. ``power_loss`` needs it. It is on the same file system, but
      outside of ``directory``.
    - ``trace``: the prefix of the trace files.
    - ``lie``: syncs succeed, but keep nothing.
    - ``direct=False``: O_DIRECT is refused.
    - ``full``, ``hang``: the disk is full, or hangs, while a file of that name exists.
    - ``rate``: the disk writes this many bytes per second.
    - ``slow``: each write takes a millisecond longer, so a node writes its log in the background (rule 93).
    """
    added = {"LD_PRELOAD": str(library), "SHIM_DIR": str(directory)}
    if state is not None:
        added["SHIM_STATE"] = str(state)
    if trace is not None:
        added["SHIM_TRACE"] = str(trace)
    if lie:
        added["SHIM_LIE"] = "1"
    if not direct:
        added["SHIM_NO_DIRECT"] = "1"
    if full is not None:
        added["SHIM_FULL"] = str(full)
    if hang is not None:
        added["SHIM_HANG"] = str(hang)
    if rate is not None:
        added["SHIM_RATE"] = str(rate)
    if slow:
        added["SHIM_LATENCY_NS"] = "1000000"
    return added


@dataclass
class _Undo:
    kind: int
    ino: int
    dir: int
    dir2: int
    replaced: int
    offset: int
    length: int
    old_size: int
    data: bytes
    name: str
    name2: str
    where: int  # offset in the undo file
    durable: bool = False
    durable_length: int = 0
    cancelled: bool = False
    synced_dirs: set[int] = field(default_factory=set)

    def dirs(self) -> set[int]:
        return {self.dir, self.dir2} if self.kind == RENAME else {self.dir}


@dataclass
class Loss:
    """Counts what a power loss removed. Messages show it, and tests check that there was something to lose."""

    records: int = 0
    undone: int = 0
    bytes_lost: int = 0


def _read(path: Path) -> list[_Undo]:
    raw = path.read_bytes()
    records: list[_Undo] = []
    unsynced: list[_Undo] = []
    open_ids: dict[tuple[int, int], _Undo] = {}
    at, start = 0, MAGIC.to_bytes(4, "little")
    while at + HEADER.size <= len(raw):
        (magic, kind, ident, mark, ino, dir1, dir2, replaced, offset, length, old_size, size, name, name2, pid) = (
            HEADER.unpack_from(raw, at)
        )
        assert magic == MAGIC, f"{path}: no undo record at byte {at}"
        body = at + HEADER.size
        end = body + size + name + name2
        if end != len(raw) and not raw.startswith(start, end):
            # The process was killed during this append, so the call that it announces had not begun.
            if (at := raw.find(start, at + 1)) < 0:
                break
            continue
        if kind == DONE:
            done = open_ids[(pid, mark)]
            done.durable, done.durable_length = True, length
        elif kind == CANCELLED:
            open_ids[(pid, mark)].cancelled = True
        elif kind == SYNCED:
            unsynced = [record for record in unsynced if not record.durable and not record.cancelled]
            for record in unsynced:
                if record.where >= mark:
                    continue
                if record.kind == DATA:
                    if record.ino == ino:
                        record.durable, record.durable_length = True, record.length
                elif ino in record.dirs():
                    record.synced_dirs.add(ino)
                    record.durable = record.synced_dirs >= record.dirs()
        else:
            record = _Undo(
                kind, ino, dir1, dir2, replaced, offset, length, old_size,
                raw[body : body + size],
                raw[body + size : body + size + name].decode(),
                raw[body + size + name : end].decode(),
                at,
            )  # fmt: skip
            records.append(record)
            unsynced.append(record)
            open_ids[(pid, ident)] = record
        at = end
    return records


class _Disk:
    """The watched directory by inode. It changes while calls are undone."""

    def __init__(self, directory: Path, state: Path) -> None:
        self.graves = state / "graves"
        self.dirs: dict[int, Path] = {}
        self.files: dict[int, Path] = {}
        for folder, _, names in os.walk(directory):
            self.dirs[os.stat(folder).st_ino] = Path(folder)
            for name in names:
                path = Path(folder, name)
                self.files[path.lstat().st_ino] = path
        if self.graves.exists():
            for grave in self.graves.iterdir():
                # If the name is gone, the link in the graves gives access to the file.
                self.files.setdefault(int(grave.name), grave)

    def entry(self, directory: int, name: str) -> Path:
        return self.dirs[directory] / name

    def moved(self, old: Path, new: Path | None) -> None:
        """Notes that a file, or a directory with all its content, has a new path or is gone."""
        for known in (self.files, self.dirs):
            for ino, path in list(known.items()):
                if path.is_relative_to(old):
                    if new is None:
                        del known[ino]
                    else:
                        known[ino] = new / path.relative_to(old)

    @staticmethod
    def ino(path: Path) -> int:
        try:
            return path.lstat().st_ino
        except FileNotFoundError:
            return 0


def power_loss(directory: Path, state: Path, seed: int | None = None) -> Loss:
    """Leaves ``directory`` as the disk would have it, and empties ``state``. The processes that used it must be dead.

    With ``seed=None`` nothing is kept that was not durable. Otherwise a part is kept, which the seed determines.
    """
    undo = state / "undo"
    loss = Loss()
    if not undo.exists():
        return loss
    choose = random.Random(seed)
    disk = _Disk(directory, state)
    keep_names = seed is not None and choose.random() < 0.3
    # Ranges of bytes that are newer than the write being undone.
    kept: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for record in reversed(_read(undo)):
        if record.cancelled:
            continue
        loss.records += 1
        if record.kind == DATA:
            if record.durable:
                _keep(kept[record.ino], record.offset, record.offset + record.durable_length)
            else:
                loss.undone += 1
                loss.bytes_lost += record.length
                _undo_data(disk, record, kept[record.ino], choose if seed is not None else None)
        elif not record.durable and not keep_names:
            loss.undone += 1
            _undo_name(disk, record)
        elif record.kind == RMDIR:
            disk.dirs.pop(record.ino, None)  # a newer directory may have got the same inode
    undo.unlink()
    shutil.rmtree(state / "graves")
    return loss


def _keep(kept: list[tuple[int, int]], start: int, stop: int) -> None:
    """Adds a range to sorted ranges that do not touch each other."""
    first = bisect.bisect_left(kept, start, key=lambda each: each[1])
    last = bisect.bisect_right(kept, stop, key=lambda each: each[0])
    if first < last:
        start, stop = min(start, kept[first][0]), max(stop, kept[last - 1][1])
    kept[first:last] = [(start, stop)]


def _undo_data(disk: _Disk, record: _Undo, kept: list[tuple[int, int]], choose: random.Random | None) -> None:
    path = disk.files.get(record.ino)
    if path is None:
        return  # an earlier record undoes its creation, or the file was removed for good
    with path.open("r+b") as file:
        size = os.fstat(file.fileno()).st_size
        end = max(record.offset + record.length, record.offset + len(record.data))
        keep: list[tuple[int, int]] = []
        if choose is not None and record.length and record.offset + record.length <= size:
            share = choose.choice((0.0, 0.5, 1.0))
            first, last = record.offset // SECTOR_BYTES, (record.offset + record.length - 1) // SECTOR_BYTES
            keep = [
                (max(s * SECTOR_BYTES, record.offset), min((s + 1) * SECTOR_BYTES, record.offset + record.length))
                for s in range(first, last + 1)
                if choose.random() < share
            ]
        # Only these ranges matter: those that overlap the write, and the last one, for the size of the file.
        first_near = bisect.bisect_left(kept, record.offset, key=lambda each: each[1])
        near = kept[first_near : bisect.bisect_left(kept, (end,))]
        protected = sorted(near + kept[-1:] + keep)
        old = record.data + b"\0" * (end - record.offset - len(record.data))
        at = record.offset
        for start, stop in [*protected, (end, end)]:
            if at < min(start, end):
                file.seek(at)
                file.write(old[at - record.offset : min(start, end) - record.offset])
            at = max(at, stop)
        file.flush()
        wanted = max([record.old_size, *(stop for _, stop in protected)])
        if choose is None or not keep:
            os.ftruncate(file.fileno(), wanted)
        for start, stop in keep:
            _keep(kept, start, stop)


def _undo_name(disk: _Disk, record: _Undo) -> None:
    if not record.dirs() <= disk.dirs.keys():
        return  # in a directory that was removed for good
    here = disk.entry(record.dir, record.name)
    if record.kind == CREATE:
        if disk.ino(here):
            disk.files.pop(disk.ino(here), None)
            here.unlink()
    elif record.kind == REMOVE:
        if disk.ino(here) == 0:
            os.link(disk.graves / str(record.ino), here, follow_symlinks=False)
            disk.files[record.ino] = here
    elif record.kind == RENAME:
        there = disk.entry(record.dir2, record.name2)
        if disk.ino(there) == record.ino and disk.ino(here) == 0:
            there.rename(here)
            disk.moved(there, here)
            if record.replaced:
                os.link(disk.graves / str(record.replaced), there, follow_symlinks=False)
                disk.files[record.replaced] = there
    elif record.kind == MKDIR:
        if disk.ino(here):
            # Everything inside depends on this entry, durable or not.
            disk.moved(here, None)
            shutil.rmtree(here)
    elif record.kind == RMDIR and disk.ino(here) == 0:
        here.mkdir()
        disk.dirs[record.ino] = here  # records about its former files name the old inode


@dataclass(frozen=True)
class Event:
    """A line of a trace. ``kind`` is wb, we, sb, se, tb or te. ``size`` is the requested number of bytes (b) or the
    result of the call (e)."""

    time: int
    sequence: int
    thread: int
    kind: str
    ino: int
    offset: int
    size: int
    durable: bool
    data: bytes
    process: int


def read_trace(prefix: Path, process: int) -> list[Event]:
    """The events of one process, in the order in which they began or ended."""
    events = []
    for line in Path(f"{prefix}.{process}").read_text().splitlines():
        time, sequence, thread, kind, ino, offset, size, durable, data = line.split(" ")
        raw = b"" if data == "-" else bytes.fromhex(data)
        events.append(
            Event(
                int(time),
                int(sequence),
                int(thread),
                kind,
                int(ino),
                int(offset),
                int(size),
                durable == "1",
                raw,
                process,
            )
        )
    return sorted(events, key=lambda event: event.sequence)
