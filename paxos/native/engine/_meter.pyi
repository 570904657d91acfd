"""Counts and times the work of the Python side of a node, for its metrics and its slow calls."""

from typing import final

__test__: dict[str, str]

#: For each bucket, its bound in seconds and the number of durations up to this bound. Then the sum of all durations.
type _Histogram = tuple[list[tuple[float, int]], float]

@final
class Meter:
    """All groups of a node share one meter. Any thread may read it. Times are ns of the engine's clock."""

    #: Whether the meter counts values, proposals and errors, and fills its histograms.
    counts: bool
    #: ``Callers`` is told about each call that takes at least this long.
    limit: int
    #: ``Callers`` is told about each instance and read for which the state machines need at least this long.
    notable: int
    #: The meter samples the sums for ``log_time_at`` and ``busy_at`` at most once per ``grain`` ns.
    grain: int
    @property
    def now(self) -> int:
        """When the callers of the newest instance got their results."""
    def call_begins(self, now: int) -> int:
        """Notes that a call begins now, so that ``log_time_at`` knows this time later. Returns ``now``, or up to 10 µs less."""
    def log_time(self, now: int) -> int:
        """Returns the total duration of all log writes so far, including the one that is in progress."""
    def log_time_at(self, at: int) -> int | None:
        """Returns what ``log_time`` was at the beginning of a call. None: it is not known any more."""
    def busy_at(self, at: int) -> int | None:
        """Returns how long state machines had run on the applying thread by the time ``at``. None: no longer known."""
    def unpack(self, moment: int) -> tuple[int, int]:
        """Returns the time at which the engine has queued an event, and ``log_time`` at that time."""
    def commands(self) -> dict[str, tuple[int, float, int]]:
        """Returns the number of calls, their seconds and the number of failures, by the name of the command."""
    def queries(self) -> dict[str, tuple[int, float, int]]:
        """Like ``commands``, for the queries that have run since ``counts`` was set."""
    @property
    def values(self) -> int:
        """Number of applied values."""
    @property
    def answered(self) -> int:
        """Number of proposals that have got their results."""
    @property
    def errors(self) -> dict[type[BaseException], int]:
        """Number of proposals without results, by the class of their error."""
    def histograms(self) -> tuple[_Histogram, _Histogram]:
        """Returns the times to apply an instance, and the times from a proposal to its result."""
