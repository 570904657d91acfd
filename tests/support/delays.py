"""Delays threads at one line of Python code at a time, so that tests find races between threads.

Threads usually meet in the same order. Here the test names a line, and each thread pauses before it runs this line.
Meanwhile all other threads go on. A test that repeats the same work for every line has tried a switch of threads between
any two lines.
"""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Any

__all__ = ["Delay", "Line", "lines_of"]

#: A line of a module: the path of its file, and the number of the line.
Line = tuple[str, int]


@contextmanager
def _traced(wanted: Callable[[CodeType], bool], reached: Callable[[FrameType], object]) -> Iterator[None]:
    """Calls ``reached`` before each line of the wanted functions, on this thread and on all threads that start now."""

    def line(frame: FrameType, event: str, _: Any) -> Any:
        if event == "line":
            reached(frame)
        return line

    def call(frame: FrameType, event: str, _: Any) -> Any:
        return line if wanted(frame.f_code) else None

    before = sys.gettrace(), threading.gettrace()
    threading.settrace(call)
    sys.settrace(call)
    try:
        yield
    finally:
        sys.settrace(before[0])
        threading.settrace(before[1])  # type: ignore[arg-type]


def lines_of(wanted: Callable[[CodeType], bool], work: Callable[[], object]) -> list[Line]:
    """Returns the lines of the wanted functions that ``work`` runs, in order."""
    seen: set[Line] = set()
    with _traced(wanted, lambda frame: seen.add((frame.f_code.co_filename, frame.f_lineno))):
        work()
    return sorted(seen)


class Delay:
    """Pauses threads before a line, or nowhere if ``at`` is None.

    Each thread pauses once after each call of ``begin``. So a test calls it again before the part in which a pause
    could matter.
    """

    def __init__(self, at: Line | None = None) -> None:
        self._at = at or ("", 0)
        self._lock = threading.Lock()
        self._paused: set[int] = set()
        self._longest = 0.0
        self._over = threading.Event()

    def begin(self, longest: float) -> None:
        """From now on, each thread pauses once, for at most ``longest`` seconds."""
        with self._lock:
            self._paused, self._longest, self._over = set(), longest, threading.Event()

    def end(self) -> None:
        """Ends all pauses."""
        self._over.set()

    @contextmanager
    def on(self) -> Iterator[None]:
        """Only threads that start in this context pause, and the present one."""
        file, number = self._at
        with _traced(
            lambda code: code.co_filename == file and any(line == number for _, _, line in code.co_lines()),
            self._reached,
        ):
            yield

    def _reached(self, frame: FrameType) -> None:
        thread = threading.get_ident()
        with self._lock:
            if frame.f_lineno != self._at[1] or thread in self._paused:
                return
            self._paused.add(thread)
            over, longest = self._over, self._longest
        over.wait(longest)
