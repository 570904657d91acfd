"""State machines that keep their state in SQLite, in the folder that the node gives them."""

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import override

import paxos

TABLES = """
    pragma journal_mode=wal; pragma synchronous=off; pragma secure_delete=on;
    create table if not exists rows (value); create table if not exists marks (instance integer primary key, mark);
"""


class OnDisk(paxos.StateMachine):
    """Has a table of rows. ``corruption`` names the method that finds the state corrupt, until the folder is replaced."""

    def __init__(self) -> None:
        self.corruption = ""
        self.calls: list[str] = []

    def called(self, method: str) -> None:
        self.calls.append(method)
        if self.corruption == method:
            raise paxos.CorruptState(f"{method} has found a bad page")

    @override
    def open_files(self, directory: Path) -> None:
        self.directory = directory
        self.corruption = self.corruption if any(directory.iterdir()) else ""
        self.db = sqlite3.connect(directory / "db", check_same_thread=False)
        self.called("open_files")
        try:
            self.db.executescript(TABLES)
        except sqlite3.DatabaseError as error:
            raise paxos.CorruptState(str(error)) from error

    @override
    def close_files(self) -> None:
        self.called("close_files")
        self.db.close()

    @override
    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        self.called("commit_instance")
        self.db.execute("replace into marks values (?, ?)", (instance, mark))
        self.db.execute("delete from marks where instance < ?", (oldest,))
        self.db.commit()

    @override
    def marks(self) -> Iterable[tuple[int, bytes]]:
        return self.db.execute("select instance, mark from marks order by instance")

    @override
    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        self.called("snapshot")
        writer.write(self.db.serialize())

    @override
    def restore(self, reader: paxos.SnapshotReader) -> None:
        data = bytearray().join(iter(lambda: reader.read(1 << 16), b""))
        data[18:20] = 1, 1  # a database in memory cannot have a WAL
        with closing(sqlite3.connect(":memory:")) as source:
            source.deserialize(data)
            source.backup(self.db)
        self.called("restore")

    def insert(self, value: object) -> int:
        row = self.db.execute("insert into rows values (?)", (value,)).lastrowid
        self.called("insert")
        assert row is not None
        return row

    def select(self) -> list[object]:
        self.called("select")
        return [value for (value,) in self.db.execute("select value from rows order by rowid")]


class Table(OnDisk):
    """The result of a value is the number of its row."""

    def apply(self, instance: int, value: bytes) -> object:
        return self.insert(value)

    def read(self, query: object) -> object:
        return self.select()


class Tidy(Table):
    """Clears its own files, as the guide on purges advises."""

    @override
    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        self.db.execute("pragma wal_checkpoint(truncate)")
        super().snapshot(writer)


class ThreadTable(Table):
    own_thread = True


class Notes(Table):
    """Emits each value. Answers the value ``ping`` with ``pong``, when its timer runs."""

    def apply(self, instance: int, value: bytes) -> object:
        self.emit("notes", value)
        return self.insert(value)

    def wake_at(self) -> float | None:
        newest = self.db.execute("select value from rows order by rowid desc limit 1").fetchone()
        return 0.0 if newest == (b"ping",) else None

    def wake(self) -> None:
        self.apply(self.paxos.instance, b"pong")


class ThreadNotes(Notes):
    own_thread = True
