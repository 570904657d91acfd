"""A log whose segments are recycled while they are read."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from paxos.errors import DamagedLog
from stub_engine import StubEngine

SIZE = 1 << 17


class Recycled(StubEngine):
    """A segment that is recycled while it is read, and the engine that reports it."""

    ended, offset, segment_bytes = False, 4096, SIZE

    def __init__(self, oldest: int) -> None:
        self.oldest, self.after = 1, oldest
        self.dropped: list[int] = []

    def log_span(self) -> tuple[int, int, int]:
        return self.oldest, 2, 8192

    def scrub(self, segment: int) -> Recycled:
        return self

    def step(self, end: int, size: int) -> int:
        self.oldest = self.after
        raise DamagedLog("the segment holds other data")

    def report_damaged_segment(self, segment: int) -> None:
        self.dropped.append(segment)

    # The methods of a background that does work at once and lets no time pass.
    def later(self, seconds: float, call: Callable[[], object]) -> None:
        self.call = call

    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], object]) -> None:
        try:
            result = work()
        except DamagedLog as error:
            done(None, error)
        else:
            done(result, None)

    # The method of a checkpoint manager whose state machine has failed.
    def stopped(self) -> bool:
        return True
