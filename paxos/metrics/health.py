"""Decides whether a node works, and whether it can serve."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from paxos.engine import _readings

if TYPE_CHECKING:
    from paxos.common import AnyNode
    from paxos.runtime.group import Group

__all__ = ["MAX_LAG", "Health"]

#: A group counts as caught up while at most this number of chosen instances is not applied.
MAX_LAG: Final = 1000


@dataclass(frozen=True, slots=True)
class Health:
    """The answers of ``/healthz`` and ``/readyz``."""

    healthy: bool
    """Whether the threads of the node work. This does not depend on other nodes."""
    ready: bool
    """Whether the node can serve proposals and reads in its first group. Other groups do not count, because one broken
    group must not keep clients away from all others."""
    reason: str
    """Why the node is not ready, or "". The text contains none of your data."""

    @classmethod
    def of(cls, node: AnyNode) -> Health:
        """Checks a ``Node`` or a ``SyncNode``. Sends no message, and never waits. May be called on any thread."""
        if node._forked:
            return cls(False, False, "the node runs in the parent of this process")
        group = node._group
        if group.closed:
            return cls(False, False, "the node was closed")
        native, python = _readings.stuck(group._engine)
        if native:
            return cls(False, False, "the native thread has stood still for longer than stuck_limit: check the disk")
        if python:
            return cls(False, False, "the event loop or apply() has been blocked for longer than stuck_limit")
        reason = _why_not_ready(group)
        return cls(True, not reason, reason)


def _why_not_ready(group: Group) -> str:
    status = group._engine.status()
    if group.error is not None:
        return "this node has stopped applying values: see the alarm in its log"
    if status["disk_full"]:
        return "the disk is full"
    if not status["formed"]:
        return "this node has not formed or joined a cluster yet"
    if group.changes.outside is not None:
        return "this node is not a member of the cluster"
    if not status["master_id"] or not status["established"]:
        down = sorted(peer for peer, up in status["peers"].items() if not up)
        return "this node knows no master" + (f", and has no connection to the nodes {down}" if down else "")
    lag = status["heard_chosen"] - (group.applied + 1)
    if lag > MAX_LAG or group.hollow:
        return f"this node is catching up: it is {lag} instances behind"
    # A rolling restart stops the next node as soon as this one is ready. The majority then needs the vote of this node.
    if not status["votes"] and group.changes.role != "follower":
        return "this node has no vote yet"
    return ""
