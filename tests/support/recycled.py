"""A log whose segments are recycled while they are read."""

from unittest.mock import Mock

from paxos.errors import CorruptLog
from stub_engine import StubEngine

SEGMENT_BYTES = 1 << 17


class Recycled(StubEngine):
    """A segment that is recycled while it is read, and the engine that reports it."""

    ended, offset, segment_bytes = False, 4096, SEGMENT_BYTES

    def __init__(self, oldest: int) -> None:
        self.oldest, self.after = 1, oldest
        self.dropped: list[int] = []

    def log_span(self) -> tuple[int, int, int]:
        return self.oldest, 2, 8192

    def scrub(self, segment: int) -> Recycled:
        return self

    def step(self, end: int, size: int) -> int:
        self.oldest, self.ended = self.after, True
        raise CorruptLog("the segment holds other data")

    def report_corrupt_segment(self, segment: int) -> None:
        self.dropped.append(segment)

    def close(self) -> None:
        """No file is open."""

    # The members of a checkpoint manager without checkpoints, whose state machine has failed.
    store = Mock(list=list, corrupt=[])
    retention = Mock(doubted=[])

    def stopped(self) -> bool:
        return True
