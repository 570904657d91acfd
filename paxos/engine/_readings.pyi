"""Reads figures of the engine, mostly for the metrics and health checks. Any thread may call these functions."""

from paxos.engine._meter import _Histogram
from paxos.engine._node_base import NodeBase

__test__: dict[str, str]

def histograms(node: NodeBase) -> tuple[_Histogram, _Histogram]:
    """Returns the times of log writes, and the times from an ACCEPT until its instance is chosen."""

def stuck(node: NodeBase) -> tuple[bool, bool]:
    """Returns whether the native thread, and whether the applying thread, has stood still for ``stuck_limit``.

    An idle native thread may sleep for a second. So its limit is at least two seconds.
    """

def backlog(node: NodeBase, group: int) -> tuple[int, int, int]:
    """Returns the highest chosen watermark that any member has reported, and the number and bytes of pending proposals.

    All are 0 if the group was dropped. This function is cheap enough to call it for each of many thousand groups.
    """

def dropped_up_to(node: NodeBase) -> int:
    """Returns the id up to which the log says that all groups were dropped, or 0. Call it only before ``start``."""
