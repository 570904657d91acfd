"""A large file that reaches the disk in small steps. One large step would delay the log writes of a node on the same disk."""

import os
import sqlite3
from typing import IO

from paxos.group.checkpoints.files import SYNC_BYTES
from paxos.syscalls import sync_data


class GrowingFile:
    """Watches a new file, which its owner removes after any error."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._synced_bytes = file, 0

    def as_database(self) -> sqlite3.Connection:
        database = sqlite3.connect(self._file.name)
        database.executescript("pragma journal_mode = off; pragma synchronous = off")
        return database

    def sync_if_due(self) -> None:
        if (size := os.fstat(self._file.fileno()).st_size) >= self._synced_bytes + SYNC_BYTES:
            sync_data(self._file.fileno())
            self._synced_bytes = size
