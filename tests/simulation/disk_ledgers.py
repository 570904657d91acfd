"""The workload ``files``: the service with its ledgers in SQLite databases. They are state machines of bytes."""

import random
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Final
from zlib import crc32

from msgspec import msgpack

from paxos.errors import CorruptState
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine
from paxos.testing.cluster import Violation
from simulation.as_bytes import TOO_EARLY, BytesMethods
from simulation.ledgers import EMITS, TIMER_SECONDS, TOPIC, Code, Entry, Release
from simulation.poisoned_values import POISON, Poisoned

__all__ = ["ON_DISK", "DiskLedger", "corrupt_ledger", "with_companion"]

FILE: Final = "ledger.db"
#: This file stands for corruption. It has the name of the method that finds it. Each query and each snapshot finds it, too.
CORRUPTION: Final = "corruption"
FINDERS: Final = "open_files", "marks", "note", "commit_instance", "entries"

_TABLES: Final = """
    pragma page_size = 512; pragma journal_mode = wal; pragma synchronous = normal; pragma wal_autocheckpoint = 100;
    begin;
    create table if not exists entries (place integer primary key, request, checksum, version, time, steady);
    create table if not exists timers (due);
    create table if not exists marks (instance integer primary key, mark);
    commit;
"""


class DiskLedger(BytesMethods):
    """Has the calls of ``AnyNewLedger``. The entries and the timers are in a database, in which a transaction is always open."""

    def open_files(self, directory: Path) -> None:
        self.folder = directory
        self.db = sqlite3.connect(directory / FILE, isolation_level=None, check_same_thread=False)
        self.db.executescript(_TABLES)
        self._begin()
        self._notice("open_files")

    def _begin(self) -> None:
        self.db.execute("begin")
        self.due: list[float] = [due for (due,) in self.db.execute("select due from timers order by rowid")]

    def _notice(self, *finders: str) -> None:
        if (corruption := self.folder / CORRUPTION).exists() and corruption.read_text() in finders:
            raise CorruptState(f"a fault has corrupted {FILE}")

    def close_files(self) -> None:
        self.db.close()

    def marks(self) -> list[tuple[int, bytes]]:
        self._notice("marks")
        return self.db.execute("select instance, mark from marks order by instance").fetchall()

    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        self._notice("commit_instance")
        self.db.execute("delete from timers")
        self.db.executemany("insert into timers values (?)", [(due,) for due in self.due])
        self.db.execute("insert or replace into marks values (?, ?)", (instance, mark))
        self.db.execute("delete from marks where instance < ?", (oldest,))
        self.db.execute("commit")
        self.db.execute("begin")

    def snapshot(self, writer: SnapshotWriter) -> Callable[[], None]:
        self._notice(*FINDERS)
        pinned = sqlite3.connect(self.folder / FILE, isolation_level=None, check_same_thread=False)
        pinned.execute("begin")
        pinned.execute("select count(*) from marks").fetchall()

        def copy() -> None:
            with closing(pinned):
                writer.write(pinned.serialize())

        return copy

    def restore(self, reader: SnapshotReader) -> None:
        """Commits the marks of the node that has made the checkpoint. The node must not trust them after a crash."""
        self.db.execute("rollback")
        data = bytearray().join(iter(lambda: reader.read(1 << 16), b""))
        data[18:20] = 1, 1  # a database in memory cannot have a WAL
        with closing(sqlite3.connect(":memory:")) as source:
            source.deserialize(data)
            source.backup(self.db)
        self._begin()

    def note(self, request: str, payload: bytes) -> Entry:
        self._notice("note")
        if self.paxos.version not in self.versions:
            raise Violation(f"a ledger with the versions {self.versions} runs in version {self.paxos.version}")
        ((place,),) = self.db.execute("select coalesce(max(place) + 1, 0) from entries")
        entry = Entry(place, request, crc32(payload), self.paxos.version, self.paxos.now, self.paxos.steady)
        self.db.execute("insert into entries values (?, ?, ?, ?, ?, ?)", entry[:6])
        return entry

    def entries(self) -> list[Entry]:
        self._notice(*FINDERS)
        return [Entry(*row) for row in self.db.execute("select * from entries order by place")]

    def enter(self, request: str, payload: bytes, timer: bool) -> Entry:
        if timer:
            self.due.append(self.paxos.steady + TIMER_SECONDS)
        entry = self.note(request, payload)
        if request.startswith(EMITS):
            self.emit(TOPIC, msgpack.encode(entry))
        return entry

    def enter_new(self, request: str, payload: bytes) -> Entry | str:
        return self.enter(request, payload, False) if self.paxos.version > 1 else TOO_EARLY

    def poison(self) -> None:
        self.emit(TOPIC, msgpack.encode(self.note(POISON, b"")))
        raise Poisoned

    def length(self) -> int:
        return len(self.entries())

    def epoch(self) -> int:
        return self.paxos.epoch

    def state(self) -> tuple[list[Entry], list[float]]:
        return self.entries(), self.due

    def wake_at(self) -> float | None:
        return next(iter(self.due), None)

    def wake(self) -> None:
        self.due = [at for at in self.due if at > self.paxos.steady]
        self.note("", b"")


def _classes(release: Release) -> Code:
    class Plain(DiskLedger):
        versions = range(1 if release.old_rules else release.number, release.number + 1)

    class WithThread(Plain):
        own_thread = True

    return Code(Plain, WithThread)


ON_DISK: Final = {
    each: _classes(each) for number in (1, 2, 3) for each in (Release(number), Release(number, old_rules=False))
}


def corrupt_ledger(folder: Path, dice: random.Random) -> None:
    """Corrupts the ledger in a folder."""
    (folder / CORRUPTION).write_text(dice.choice(FINDERS))


class Companion(StateMachine):
    """A second state on disk in the group of a ledger. A loss of power takes other instances from it than from the ledger."""

    def open_files(self, directory: Path) -> None:
        self._file = directory / "companion"
        stored = self._file.read_bytes() if self._file.exists() else msgpack.encode((0, {}))
        self._count, self._marks = msgpack.decode(stored, type=tuple[int, dict[int, bytes]])

    def close_files(self) -> None:
        """Does nothing: no file is open."""

    def marks(self) -> list[tuple[int, bytes]]:
        return sorted(self._marks.items())

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        if instance != self._count:
            raise Violation(f"a state that has {self._count} instances gets instance {instance}")
        self._count += 1
        return [None] * len(values)

    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        self._marks = {each: kept for each, kept in self._marks.items() if each >= oldest} | {instance: mark}
        self._file.write_bytes(msgpack.encode((self._count, self._marks)))

    def snapshot(self, writer: SnapshotWriter) -> None:
        writer.write(b"%d" % self._count)

    def restore(self, reader: SnapshotReader) -> None:
        self._count = int(reader.read(20))


@cache
def with_companion(ledger: type[StateMachine]) -> dict[int, type[StateMachine]]:
    """Returns the state machines of a group with this ledger and a companion."""

    class Versioned(Companion):
        versions = ledger.versions

    return {0: ledger, 1: Versioned}
