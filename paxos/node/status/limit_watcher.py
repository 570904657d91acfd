"""Measures the limits that refuse writes. The alarms, the status and the metrics are all derived from ``Alarms.limits``."""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from paxos.alarm import Limit
from paxos.group.group_runtime import GroupRuntime
from paxos.machine.statemachine import limits_of
from paxos.node.cluster.groups import Groups
from paxos.node.status.disk_capacity import DiskCapacity


class LimitWatcher:
    """Watches the limits of a node. The first group also reports the node-wide limits. A simulated node has no ``volume``."""

    def __init__(self, groups: Groups, capacity: DiskCapacity, volume: Path | None) -> None:
        self._groups, self._capacity, self._volume = groups, capacity, volume

    def _measure(self, group: GroupRuntime) -> Iterator[tuple[str, int, int]]:
        keys, machines = group.agreed.keys, group.applier.machines
        callers = machines.system.callers
        yield "keys", len(keys), keys.limit
        yield "callers", len(callers), callers.most_callers
        yield "open-calls", callers.batches, callers.most_batches
        if quota := group.agreed.context.quota:
            yield "quota-bytes", group.checkpoints.stored_bytes(), quota
        for machine in machines.machines.values():
            yield from limits_of(machine)
        if not group.id:
            yield from self._groups.table.limits()
            yield "database-bytes", *self._capacity.limit()
            if self._volume is not None:
                with suppress(OSError):  # the next write to the volume reports the problem
                    found = os.statvfs(self._volume)
                    if (used := found.f_files - found.f_ffree) > 0:  # some file systems do not count inodes
                        yield "inodes", used, used + found.f_favail

    def check(self, group: GroupRuntime) -> None:
        """Does one step of maintenance for a group that may have new values."""
        group.alarms.note_limits(self._measure(group))


def fullest(groups: Iterable[GroupRuntime]) -> list[Limit]:
    """Returns each limit once, for the group that is closest to that limit. Any thread may call this."""
    limits = [limit for group in groups for limit in group.alarms.limits]
    rising = sorted(reversed(limits), key=lambda limit: limit.used / limit.allowed)  # among equals, the first one wins
    return list({limit.name: limit for limit in rising}.values())
