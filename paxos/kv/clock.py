"""Estimates the agreed time between two instances, for reads of keys with a deadline.

The last instance of an idle group is old, so its time does not say whether a key is due. The estimate never expires a key. It
only decides whether a read must wait for a new instance (rule 50).
"""

import time
from collections.abc import Callable


class Clock:
    """The clocks of this process. ``wall()`` returns seconds since 1970, and ``monotonic()`` seconds since any moment."""

    def __init__(self, wall: Callable[[], float] = time.time, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._wall = wall
        self._monotonic = monotonic
        self._applied_at = monotonic()

    def note_instance(self) -> None:
        """Call this when an instance is applied."""
        self._applied_at = self._monotonic()

    def estimate(self, last: float) -> tuple[int, int]:
        """Returns the earliest and the latest agreed time that a new instance would likely have, in ms since 1970.

        ``last`` is the agreed time of the last instance, in seconds. The two results differ if that instance was applied late,
        as after a restart, or if the wall clock of this node is ahead.
        """
        earliest = last + self._monotonic() - self._applied_at
        return int(earliest * 1000), int(max(earliest, self._wall()) * 1000)
