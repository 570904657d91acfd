"""The state machines of the benchmarks. They do very little, so that the benchmarks measure the library."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

import paxos

MIB = 1 << 20


class LengthWithoutCheckpoints(paxos.StateMachine):
    """Answers each value and each query with its length. The log of this machine only grows."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        return [len(value) for value in values]

    def read(self, query: bytes) -> object:
        return len(query)


class Length(LengthWithoutCheckpoints):
    """Has empty checkpoints, so that a long load can delete old log. ``paxos bench`` has the same machine."""

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        """Writes nothing."""

    def restore(self, reader: paxos.SnapshotReader) -> None:
        """Reads nothing."""


class Counting(paxos.StateMachine):
    """Counts its values. PAXOS_BENCH_STATE_MIB adds so many MiB to each checkpoint, which cannot be compressed."""

    def __init__(self) -> None:
        self.count = 0

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        self.count += len(values)
        return values

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(self.count.to_bytes(8, "little"))
        if size := int(os.environ.get("PAXOS_BENCH_STATE_MIB", "0")):
            block = os.urandom(MIB - 8)
            for number in range(size):
                writer.write(number.to_bytes(8, "little") + block)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.count = int.from_bytes(reader.read(8), "little")
        while reader.read(MIB):
            pass


@dataclass
class Booking:
    email: str
    price: int


class Venue(paxos.Replicated):
    """A typed state that a few commands make large."""

    bookings: paxos.Table[str, Booking]

    @paxos.command
    def fill(self, start: int, count: int) -> None:
        for number in range(start, start + count):
            self.bookings[f"seat-{number}"] = Booking(f"user{number}@example.com", number)


class Broken(Length):
    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        raise SystemError
