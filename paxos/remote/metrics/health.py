"""Decides whether a node is healthy, and whether it is ready to serve requests."""

import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from weakref import WeakKeyDictionary

from paxos.errors import NodeClosed
from paxos.node.cluster.readiness import lacks_vote
from paxos.node.node_runtime import RUNTIMES, NodeRuntime
from paxos.node.status.node_statistics import GroupSnapshot, NodeSnapshot, take_snapshot
from paxos.node.status.survey import MAX_LAG_INSTANCES as MAX_LAG_INSTANCES
from paxos.node.stopping import STOPS

#: After its start, a node stops waiting for its groups if none of them gets ready for this number of seconds.
STARTUP_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class Health:
    """The answers of ``/healthz`` and ``/readyz``."""

    healthy: bool
    """Whether the threads of the node work. This does not depend on other nodes."""
    ready: bool
    """Whether the node can serve proposals and reads. Named groups matter only until the node is ready for the first time,
    because one broken group must not keep clients away from all others."""
    reason: str
    """Why the node is not ready, or "". The text contains none of your data."""

    @classmethod
    def of(cls, node: object) -> Health:
        """Checks a ``Node`` or a ``SyncNode``. Sends no message, and never waits. May be called on any thread."""
        if (runtime := RUNTIMES.get(node)) is None:
            return cls(False, False, "the node runs in the parent of this process")
        return health_in(take_snapshot(runtime, named=not _starts.setdefault(runtime, _Start()).over), runtime)


def health_in(snapshot: NodeSnapshot | None, runtime: NodeRuntime) -> Health:
    """Derives the health from a snapshot. ``runtime`` identifies the node, which waits for its named groups only at startup."""
    if snapshot is None:
        return Health(False, False, "the node was closed")
    native, python = snapshot.stuck
    if native:
        return Health(False, False, "the native thread has stood still for longer than stuck_limit: check the disk")
    if python:
        return Health(False, False, "the event loop or apply() has been blocked for longer than stuck_limit")
    if (stop := STOPS.get(runtime)) is not None and stop.begun:
        return Health(True, False, "the node is stopping")
    reason = _why_not_ready(snapshot.groups[0])
    if not reason and (unready := runtime.cluster.readiness.why_unready(runtime.first)) is not None:
        reason = unready.text
    if not reason and snapshot.has_kinds:
        reason = _starts.setdefault(runtime, _Start()).why_not_over(snapshot)
    if not reason and (name := _required.get(runtime)):
        reason = _why_not_ready_in(name, runtime)
    return Health(True, not reason, reason)


def require_group(node: object, name: str) -> None:
    """Makes readiness also depend on a named group. This is for a node whose clients use only that group."""
    if (runtime := RUNTIMES.get(node)) is not None:
        _required[runtime] = name


def _why_not_ready_in(name: str, runtime: NodeRuntime) -> str:
    row = runtime.groups.table.find(name)
    if row is not None and (group := runtime.groups.running.get(row.id)) is not None:
        with suppress(NodeClosed):  # another thread has just dropped the group
            reason = _why_not_ready(GroupSnapshot(group, runtime.reports))
            return reason and f"group {name!r}: {reason}"
    return f"group {name!r} does not run on this node"


class _Start:
    """Delays readiness at startup until the named groups are ready. They get leaders and votes seconds after the first one."""

    def __init__(self) -> None:
        self._chosen: int | None = None  # the instances below this one may create groups
        self._done: set[int] = set()
        self._progress_at = 0.0
        self.over = False

    def why_not_over(self, snapshot: NodeSnapshot) -> str:
        if self.over:
            return ""
        if self._chosen is None:
            self._chosen, self._progress_at = snapshot.groups[0].reported_chosen, time.monotonic()
        if snapshot.groups[0].applied < self._chosen or snapshot.groups_starting:
            return "this node is catching up with the list of groups"
        waiting = 0
        for id_, group in snapshot.groups.items():
            if id_ in self._done:
                continue
            if _is_awaited(group):
                waiting += 1
            else:
                self._done.add(id_)
                self._progress_at = time.monotonic()
        if waiting and time.monotonic() - self._progress_at < STARTUP_SECONDS:
            return f"this node has started, and is not ready in {waiting} of its groups yet"
        self.over = True
        return ""


_starts: WeakKeyDictionary[NodeRuntime, _Start] = WeakKeyDictionary()
_required: WeakKeyDictionary[NodeRuntime, str] = WeakKeyDictionary()


def _is_awaited(group: GroupSnapshot) -> bool:
    if group.failed or group.hangs or group.outside:
        return False
    try:
        return not group.has_leader or bool(_why_not_ready(group))
    except NodeClosed:
        return False  # another thread has just dropped the group


def _why_not_ready(group: GroupSnapshot) -> str:
    status = group.engine_status()
    if group.failed:
        return "this node has stopped applying values: see the alarm in its log"
    if group.hangs:
        return "the state machine has been blocked for longer than stuck_limit"
    if status.disk_full:
        return "the log cannot grow: the disk is full, or too many files are open"
    if not status.bootstrapped:
        return "this node does not belong to a cluster yet"
    if group.outside:
        return "this node is not a member of the cluster"
    if not status.leader_id or not status.established:
        down = sorted(peer for peer, up in status.peers.items() if not up)
        return "this node knows no leader" + (f", and has no connection to the nodes {down}" if down else "")
    if group.lag > MAX_LAG_INSTANCES or group.needs_checkpoint:
        return f"this node is catching up: it is {group.lag} instances behind"
    if lacks_vote(status, group.members):
        return "this node has no vote yet"
    return ""
