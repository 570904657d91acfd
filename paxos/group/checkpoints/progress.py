"""Watches the checkpoint that is being made, and reports checkpoints that fail or hang."""

import logging
import re
import time
from collections.abc import Callable
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import CheckpointFailed
from paxos.group.tasks.background import Background

#: If a checkpoint makes no progress for this number of seconds, the node gives it up.
HANG_SECONDS: Final = 30.0
#: If a checkpoint makes no progress for this number of seconds, the node no longer relies on it.
STALL_SECONDS: Final = 3.0
#: A process that computes, but neither reads nor writes, gets this many times the timeout. For example, ``snapshot`` may
#: sort a large state before it writes the first byte.
COMPUTING_FACTOR: Final = 20
#: Seconds between two measurements of the progress. A longer pause means that this whole process was stopped.
MEASURE_EVERY_SECONDS: Final = 1.0
#: A copy that sleeps for its rate limit notices within this many seconds that it was aborted.
NAP_SECONDS: Final = 0.1


class CopyMonitor:
    """Tracks work that copies a state: counts its progress, limits its speed, and lets another thread end it.

    ``rate`` is the largest speed of writing, in bytes per second. None: no limit.
    """

    def __init__(self, rate: float | None = None) -> None:
        self._rate = rate
        #: A counter that increases while the work makes progress.
        self.steps = 0
        #: The bytes that state machines have given to the checkpoint.
        self.taken = 0
        #: Why the work was aborted, or None.
        self.ended: str | None = None

    def limit(self, rate: float | None) -> None:
        """Changes the rate limit."""
        self._rate = rate

    def break_off(self, why: str) -> None:
        """Makes the next step raise CheckpointFailed. May be called on any thread."""
        self.ended = self.ended or why

    def step(self, *_: object) -> None:
        """Call this after each piece of the work."""
        if self.ended is not None:
            raise CheckpointFailed(self.ended)
        self.steps += 1

    def took(self, size: int) -> None:
        """Like ``step``, but also counts ``size`` bytes that a state machine has written."""
        self.step()
        self.taken += size

    def wrote(self, size: int) -> None:
        """Sleeps to enforce the rate limit after a write of ``size`` bytes. This wait counts as progress."""
        left = size / self._rate if self._rate else 0.0
        while left > 0:
            time.sleep(min(left, NAP_SECONDS))
            left -= NAP_SECONDS
            self.step()


class FolderWatch:
    """Detects progress while a state machine fills a folder. Measures in the ``background``, as there may be many files."""

    __slots__ = ("_background", "_changes", "_measuring", "_size")

    def __init__(self, background: Background) -> None:
        self._background = background
        self._measuring = False
        self._size = self._changes = 0

    def changes(self, measure: Callable[[], int]) -> int:
        """Returns how often the size has changed so far, and begins to ``measure`` it again."""
        if not self._measuring:
            self._measuring = True
            self._background.run(measure, self._measured)
        return self._changes

    def _measured(self, size: int | None, error: BaseException | None) -> None:
        self._measuring = False
        if size is not None and size != self._size:  # a folder that cannot be read shows no progress
            self._size, self._changes = size, self._changes + 1


class Progress:
    """Measures for how long a checkpoint has made no progress."""

    def __init__(self) -> None:
        #: Whether a checkpoint is being made.
        self.running = False
        #: Whether the newest checkpoint was given up. Its work may still run.
        self.given_up = False
        #: The seconds without progress. Time in which the work only computes counts less; see ``COMPUTING_FACTOR``.
        self.still = 0.0
        self._at = 0.0  # the time of the last measurement
        self._seen = (0, 0)  # the work done and the CPU time at that measurement

    def begin(self, now: float) -> None:
        """Call this when a checkpoint begins. ``now`` is the time in seconds."""
        self.still, self._at, self._seen = 0.0, now, (0, 0)
        self.running, self.given_up = True, False

    def give_up(self) -> None:
        """Call this if nobody waits for the checkpoint any more."""
        self.given_up = True

    def end(self) -> None:
        """Call this when the checkpoint was made, or has failed."""
        self.running = False

    def due(self, now: float) -> bool:
        return now - self._at >= MEASURE_EVERY_SECONDS

    def measure(self, now: float, seen: tuple[int, int]) -> None:
        """Call this about every second. ``seen`` contains the work that the checkpoint has done, and its CPU time."""
        passed = min(now - self._at, 2 * MEASURE_EVERY_SECONDS)
        if seen[0] != self._seen[0]:
            self.still = 0.0
        else:
            self.still += passed if seen[1] == self._seen[1] else passed / COMPUTING_FACTOR
        self._at, self._seen = now, seen


class FailureAlarms:
    """Raises an alarm for each cause of checkpoint failures. A cause is not repeated until a checkpoint has succeeded."""

    def __init__(self, alarms: Alarms) -> None:
        self._alarms = alarms
        self._causes: set[str] = set()
        #: Why the last checkpoint could not be made. None: it was made.
        self.last: str | None = None

    def add(self, why: str, error: BaseException | None = None) -> None:
        """Call this if a checkpoint could not be made."""
        self.last = why
        cause = re.sub(r"\d+", "", why)  # drop numbers: the instance in the text changes each time
        if cause in self._causes:
            self._alarms.log(logging.ERROR, "no checkpoint could be made: %s", why)
            return
        self._causes.add(cause)
        self._alarms.sound(
            "checkpoint-failed",
            "no checkpoint could be made: %s. This node continues, but its disk fills up with the values since the last one",
            why, level=logging.ERROR, error=error,
        )  # fmt: skip

    def clear(self) -> None:
        """Call this after a checkpoint was made."""
        self.last = None
        self._causes.clear()
