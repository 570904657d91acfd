"""A background without threads, on virtual time, for the tests of single parts."""

import heapq
from collections.abc import Callable
from typing import Any, NoReturn

from paxos.group.tasks.runner import Tasks

SECOND = 1_000_000_000


def raise_it(error: BaseException) -> NoReturn:
    raise error


class VirtualTime:
    """Work is done at once. Callbacks run in ``deliver``, ``advance`` and ``until``."""

    def __init__(self) -> None:
        self.now = SECOND
        self.due: list[tuple[int, int, Callable[[], object]]] = []
        self.count = 0

    def tasks(self, report: Callable[[BaseException], object] = raise_it) -> Tasks:
        return Tasks(self, lambda: self.now, report)

    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], object]) -> None:
        try:
            result, error = work(), None
        except Exception as caught:
            result, error = None, caught
        self.soon(lambda: done(result, error))

    def soon(self, call: Callable[[], object]) -> None:
        self.later(0, call)

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        self.count += 1
        heapq.heappush(self.due, (self.now + round(seconds * SECOND), self.count, call))

    def watch(self, seconds: float, call: Callable[[], object]) -> Callable[[], object]:
        return lambda: None

    def deliver(self) -> None:
        self.advance(0)

    def close(self) -> None:
        """Does nothing, because several nodes may share this object."""

    def advance(self, seconds: float) -> None:
        end = self.now + round(seconds * SECOND)
        while self.due and self.due[0][0] <= end:
            self._call_next()
        self.now = max(self.now, end)

    def until(self, condition: Callable[[], object], seconds: float = 60) -> None:
        end = self.now + int(seconds * SECOND)
        while not condition():
            assert self.due, "no event is left"
            assert self.due[0][0] <= end, f"not within {seconds} s"
            self._call_next()

    def _call_next(self) -> None:
        at, _, call = heapq.heappop(self.due)
        self.now = max(self.now, at)
        call()
