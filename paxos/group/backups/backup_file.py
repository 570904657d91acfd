"""Verifies a backup while it arrives, and writes it to a new file or to a stream."""

import asyncio
import errno
import io
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from paxos.errors import ConfigError, PaxosError
from paxos.group.backups.backup_format import BackupReader
from paxos.group.checkpoints.files import SYNC_BYTES
from paxos.group.tasks.background import in_thread
from paxos.native.log._data_dir import sync_directory
from paxos.status import BackupInfo
from paxos.syscalls import sync_all, sync_data


def save_backup(
    read: Callable[[int], bytes],
    to: str | os.PathLike[str] | BinaryIO,
    progress: Callable[[str, int, int], object] | None = None,
) -> BackupInfo:
    """Copies the backup that ``read(size)`` returns. For ``to`` and the errors, see :meth:`paxos.Admin.backup`."""
    if not isinstance(to, str | os.PathLike):
        if isinstance(to, io.TextIOBase) or not hasattr(to, "write"):
            raise TypeError(f"a backup needs a path, or a stream that takes bytes, but not {to!r:.80}")
        info = _copy(read, to, lambda: None, progress)
        to.flush()
        return info
    try:
        with new_file(Path(to)) as file:
            # Sync periodically: one large sync at the end would delay the log writes of a node on the same disk.
            return _copy(read, file, lambda: sync_data(file.fileno()), progress)
    except OSError as error:
        raise PaxosError(f"{to} cannot be written: {error.strerror or error}. Name another path") from error


async def save_in_thread(stream: io.RawIOBase, to: str | os.PathLike[str] | BinaryIO) -> BackupInfo:
    """Runs :func:`save_backup` on another thread, and closes ``stream``. If the task is cancelled, it first waits until this
    thread no longer uses ``to``."""
    saving = in_thread(save_backup, stream.read, to)
    try:
        await asyncio.wait([saving])
    finally:
        stream.close()
        await asyncio.gather(saving, return_exceptions=True)
    return saving.result()


def _copy(
    read: Callable[[int], bytes],
    out: BinaryIO,
    sync: Callable[[], object],
    progress: Callable[[str, int, int], object] | None,
) -> BackupInfo:
    unsynced = 0

    def passed_on(size: int) -> bytes:
        nonlocal unsynced
        data = rest = read(size)
        while rest:
            written = out.write(rest)
            rest = rest[written:] if isinstance(out, io.RawIOBase) else b""  # only raw streams make partial writes
        unsynced += len(data)
        if unsynced >= SYNC_BYTES:
            unsynced = 0
            sync()
        return data

    return BackupReader(passed_on, "the backup that the node has sent", progress).verify()


@contextmanager
def new_file(path: Path) -> Iterator[BinaryIO]:
    """Yields a file that only its owner can read. It gets the name ``path`` after it is complete and durable."""
    _check_free(path)
    if not path.parent.is_dir():
        raise ConfigError(f"{path.parent} is not a directory: create it, or name a file in an existing directory")
    handle, unfinished = tempfile.mkstemp(".unfinished", f".{path.name[:50]}.", path.parent)
    try:
        with open(unfinished, "wb", opener=lambda *_: handle) as file:  # so that `file.name` is the path
            yield file
            file.flush()
            sync_all(handle)
        try:
            os.link(unfinished, path)  # unlike a rename, this never replaces a file
        except OSError as error:
            _check_free(path)
            if error.errno not in (errno.EPERM, errno.ENOTSUP, errno.ENOSYS):
                raise
            os.rename(unfinished, path)  # this file system has no hard links
    finally:
        Path(unfinished).unlink(missing_ok=True)
    sync_directory(path.parent)


def _check_free(path: Path) -> None:
    if os.path.lexists(path):
        raise ConfigError(f"{path} exists already: name a new file. Nothing is ever overwritten")
