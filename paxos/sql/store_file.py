"""The system calls of a store, the file of a database's pages. The simulator has a subclass with faults, and without threads."""

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from paxos.errors import CorruptState
from paxos.syscalls import sync_data, sync_path

_PAUSE_SECONDS: Final = 0.001  # seconds between two steps, in which the applying thread can lock the store


class StoreFile:
    """An open file. ``flags`` are those of ``os.open``."""

    #: Whether compiled code may use the descriptor in place of :meth:`read` and :meth:`write`.
    #: The file locks by which readers pin a state always use the descriptor. This has nothing to do with O_DIRECT.
    direct = True

    def __init__(self, path: Path, flags: int) -> None:
        self.path, self.descriptor = path, os.open(path, flags, 0o644)

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self.descriptor, size, offset)

    def write(self, offset: int, data: bytes) -> None:
        while data:
            done = os.pwrite(self.descriptor, data, offset)
            offset, data = offset + done, data[done:]

    def size(self) -> int:
        return os.fstat(self.descriptor).st_size

    def truncate(self, size: int) -> None:
        os.ftruncate(self.descriptor, size)

    def sync(self) -> None:
        sync_data(self.descriptor)

    def rename(self, path: Path) -> None:
        """Gives the file another name, durably."""
        self.path = self.path.rename(path)
        sync_path(path.parent)

    def close(self) -> None:
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def in_background(self, step: Callable[[], bool]) -> Callable[[], None]:
        """Calls ``step`` in the background until it returns False. Returns a function that waits for the last call to end."""

        def run() -> None:
            while step():
                time.sleep(_PAUSE_SECONDS)

        try:
            (thread := threading.Thread(target=run, name="paxos-sql-store", daemon=True)).start()
        except RuntimeError:  # the process is at its limit of threads. That must not fail a commit
            while step():
                pass
            return lambda: None
        return thread.join

    def corruption_error(self, what: str) -> CorruptState:
        return CorruptState(f"the store {self.path} is corrupt: {what}")
