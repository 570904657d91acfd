"""Counts and times the work of the Python side of a node, for its metrics."""

from typing import TypeAlias

from typing_extensions import disjoint_base

__test__: dict[str, str]

#: For each bucket, its bound in seconds and the number of durations up to this bound. Then the sum of all durations.
_Histogram: TypeAlias = tuple[list[tuple[float, int]], float]

@disjoint_base
class Meter:
    """All groups of a node share one meter. Any thread may read it."""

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
