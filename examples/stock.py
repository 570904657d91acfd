"""A state machine of bytes on SQLite. The state may be larger than memory.

python examples/stock.py --demo      one node that restarts, and replays nothing that it has stored
"""

import os
import re
import sqlite3
import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import paxos

# Never use synchronous = off: after a loss of power, the file could be wrong and look sound.
SETUP = """
    pragma journal_mode = wal; pragma synchronous = normal; pragma secure_delete = on;
    create table if not exists stock (item blob primary key, count integer not null);
    create table if not exists marks (instance integer primary key, mark blob not null);
"""


class Stock(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        """Takes a value such as b"-2 pear", and returns the new count. An error is a result, too."""
        if not (found := re.fullmatch(rb"(-?\d{1,18}) (.{1,100})", value)):
            return b"error: give a number and an item"
        item = found[2]
        if not 0 <= (total := self.read(item) + int(found[1])) < 1 << 63:
            return b"error: there cannot be %d" % total
        self.sql("insert or replace into stock values (?, ?)", item, total)
        if total == 0:
            self.emit("sold out", item)
        return b"%d" % total

    def read(self, query: bytes) -> int:
        return int(self.sql("select coalesce(max(count), 0) from stock where item = ?", query)[0][0])

    def sql(self, statement: str, *values: object) -> list[Any]:
        try:
            return self.db.execute(statement, values).fetchall()
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorcode", 0) & 255 in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                raise paxos.CorruptState(f"{self.path}: {error}") from error  # the node rebuilds the state
            raise

    def open_files(self, directory: Path) -> None:
        self.path, self.copy = directory / "stock.db", directory / "copy.db"
        self.oldest = 0
        self.copy.unlink(missing_ok=True)  # a crash during a snapshot leaves it
        self.db = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
        for statement in [*SETUP.split(";"), "begin"]:  # from now on, a transaction is always open
            self.sql(statement)

    def close_files(self) -> None:
        self.db.close()

    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        self.sql("insert or replace into marks values (?, ?)", instance, mark)
        if oldest != self.oldest:  # seldom
            self.sql("delete from marks where instance < ?", oldest)
            self.oldest = oldest
        self.sql("commit")
        self.sql("begin")

    def marks(self) -> list[tuple[int, bytes]]:
        return self.sql("select instance, mark from marks order by instance")

    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], None]:
        for statement in "rollback", "pragma wal_checkpoint(truncate)", "begin":  # so a purge also clears the WAL
            self.sql(statement)
        pinned = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
        pinned.executescript("begin; select count(*) from marks")  # this connection sees no later commit

        def write() -> None:  # runs on another thread, while the node applies later instances
            try:
                with closing(pinned), closing(sqlite3.connect(self.copy)) as target:
                    pinned.backup(target, pages=1000, progress=lambda *_: writer.write(b""))
                with self.copy.open("rb") as file:
                    while data := file.read(1 << 20):
                        writer.write(data)
            finally:
                self.copy.unlink(missing_ok=True)

        return write

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.close_files()
        with self.path.open("wb") as file:
            while data := reader.read(4 << 20):
                file.write(data)
                os.fsync(file.fileno())  # one sync of gigabytes would hold up the log
        self.open_files(self.path.parent)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as data:
        for start in (1, 2):
            with paxos.SyncNode.open(data, node_id=1, cluster={1: "127.0.0.1:27194"}, state_machine=Stock) as node:
                node.wait_ready(30)
                assert node.execute(b"5 pear", key="delivery 17") == b"5"  # the key outlasts the restart
                print(f"start {start}: {int(node.execute(b'-1 pear'))} pears are left")
