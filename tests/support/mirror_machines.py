"""State machines for the tests of the mirror, which a child process can import."""

import os
import time
from collections.abc import Sequence
from pathlib import Path

import paxos


class Journal(paxos.StateMachine):
    """Keeps all values, and counts the instances that this object has applied itself."""

    def __init__(self, tag: bytes = b"") -> None:
        self.values: list[bytes] = []
        self.tag = tag
        self.applied_here = 0
        self.applied_before = 0

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        self.applied_here += 1
        self.values += values
        return values

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(self.applied_here.to_bytes(8, "little") + len(self.tag).to_bytes(8, "little") + self.tag)
        for value in self.values:
            writer.write(len(value).to_bytes(8, "little") + value)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.applied_before = int.from_bytes(reader.read(8), "little")
        self.tag = reader.read(int.from_bytes(reader.read(8), "little"))
        self.values = []
        while head := reader.read(8):
            self.values.append(reader.read(int.from_bytes(head, "little")))


class Durable(Journal):
    """Claims to keep its state on a disk of its own."""

    def last_applied(self) -> int:
        return 3


class Poisoned(Journal):
    """Fails at one value."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        if b"poison" in values:
            raise ValueError("that was the poison")
        return super().apply_batch(instance, values)


class Bare(paxos.StateMachine):
    """It has no snapshot."""

    def apply(self, instance: int, value: bytes) -> None:
        return None


class Half(Bare):
    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        return None


class Stuck(Journal):
    """In a child process it writes its process id to a file, and then hangs in ``apply`` or in ``snapshot``."""

    def __init__(self, file: str, parent: int, where: str = "apply") -> None:
        super().__init__()
        self.file = file
        self.parent = parent
        self.where = where

    def stay(self, where: str) -> None:
        if os.getpid() != self.parent and where == self.where:
            made = Path(self.file + ".new")
            made.write_text(f"{os.getpid()} {os.nice(0)}")
            made.rename(self.file)
            time.sleep(3600)

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        self.stay("apply")
        return super().apply_batch(instance, values)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(os.urandom(3 << 20))
        self.stay("snapshot")


class Paused(Journal):
    """In a child process, the first instance waits until the named pipe ``file`` has had a writer."""

    def __init__(self, file: str, parent: int) -> None:
        super().__init__()
        self.file = file
        self.parent = parent

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        if os.getpid() != self.parent and not self.applied_here and os.path.exists(self.file):
            Path(self.file).read_bytes()
        return super().apply_batch(instance, values)


class Killed(Journal):
    """In a child process it dies as if the memory were used up."""

    def __init__(self, parent: int) -> None:
        super().__init__()
        if os.getpid() != parent:
            os.kill(os.getpid(), 9)


def make(tag: bytes) -> Journal:
    return Journal(tag)


class Counted(Journal):
    """Returns bytes: the number of earlier values, and the value."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        first = len(self.values)
        super().apply_batch(instance, values)
        return [b"%d %b" % (number, value) for number, value in enumerate(values, first)]


class Rounding(paxos.StateMachine):
    """Adds a setting of the process to its total. A test changes the setting, so a mirror has another one."""

    step = 1

    def __init__(self, silent: bool = False) -> None:
        self.total, self.silent = 0, silent

    def apply(self, instance: int, value: bytes) -> int | None:
        self.total += self.step
        return None if self.silent else self.total

    def read(self, query: object) -> int:
        return self.total

    def digest(self) -> int:
        return self.total if self.silent else 0

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"%d" % self.total)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.total = int(reader.read(100))


class EpochJournal(Journal):
    """Keeps and returns the epoch in place of each value."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        return super().apply_batch(instance, [b"%d" % self.paxos.epoch] * len(values))
