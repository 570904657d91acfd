"""Keeps the last minutes of statistics for the status page's plots, so that the plots are filled when somebody opens the page."""

import time
from collections import deque
from typing import Final, NamedTuple

from paxos.node.node_runtime import NodeRuntime

#: Seconds between two points, and the number of points that are kept.
POINT_EVERY_SECONDS: Final = 1.0
RETAINED_POINTS: Final = 300
#: Each point samples the lag of this many groups, in rotation. So a point's cost does not grow with the number of groups.
GROUPS_PER_POINT: Final = 100


class Point(NamedTuple):
    """The statistics of a node since the previous point."""

    at: float
    """The time in seconds, by ``time.monotonic``."""
    writes: float
    """Applied values per second, in all groups of the node."""
    latency: float | None
    """The mean time of the proposals at this node in seconds. None: no proposal has got its result."""
    lag: int
    """The largest lag of a group, in instances."""


class Trends:
    """Reads counters that the node has anyway. Use this object on one thread, which may be any thread."""

    def __init__(self, runtime: NodeRuntime) -> None:
        self._runtime = runtime
        self._meter = runtime.slow.measure()
        self._before = self._counters()
        self._due: list[int] = []  # the groups not yet sampled in this rotation
        self._worst = 0  # the group with the largest lag. Every point samples it until it has caught up
        self.points: deque[Point] = deque(maxlen=RETAINED_POINTS)

    def add_point(self) -> None:
        """Call this every ``POINT_EVERY_SECONDS``."""
        now = self._counters()
        seconds, values, proposals, waited = (new - old for new, old in zip(now, self._before, strict=True))
        self._before = now
        self.points.append(Point(now[0], values / seconds, waited / proposals if proposals else None, self._lag()))

    def _counters(self) -> tuple[float, int, int, float]:
        buckets, waited = self._meter.histograms()[1]
        return time.monotonic(), self._meter.values, buckets[-1][1], waited

    def _lag(self) -> int:
        groups = self._runtime.groups
        due = self._due or list(groups.snapshot())
        turn, self._due = due[:GROUPS_PER_POINT], due[GROUPS_PER_POINT:]
        lag = 0
        for id_ in {0, self._worst, *turn}:
            if (group := groups.running.get(id_)) is not None and group.state.outside is None:
                behind = group.engine.backlog()[0] - (group.applied + 1)
                if behind > lag:
                    lag, self._worst = behind, id_
        return lag
