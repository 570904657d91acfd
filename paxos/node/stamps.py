"""Tells the engine which stamps the batches of each group need, and proposes a batch if an idle group needs a stamp.

Every node does this for all its groups, so a new master stamps its first batch without waiting for Python (rule 37).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from paxos.errors import PaxosError
from paxos.group.group import Group
from paxos.machine.inspection import UNVERSIONED
from paxos.node.clock import Clock
from paxos.system.records import EMPTY
from paxos.tasks.completion import NOBODY
from paxos.tasks.runner import Tasks

__all__ = ["Stamps"]

#: The shortest wait for a timer, in seconds. It limits the instances of a state machine that always wants to be woken.
SOON: Final = 0.01
#: Seconds until a node looks again whether a due stamp was chosen.
AGAIN: Final = 0.25
#: Seconds between the instances that bring a new version to idle groups.
APART: Final = 0.002


#: The arguments of the engine's ``stamps`` with which each group begins.
NO_STAMPS: Final = (False, 0, False)


class Rules(Protocol):
    """The versions of the rules; see :class:`paxos.node.versions.Versions`."""

    formed: bool

    def wanted(self, kind: str) -> int: ...


class Stamps:
    """The stamps of all ``running`` groups of a node. Use it on the applying thread only."""

    def __init__(
        self, first: Group, running: Mapping[int, Group], tasks: Tasks, versions: Rules, wall: Callable[[], int]
    ) -> None:
        self._tasks = tasks
        self._versions = versions
        self._running = running
        self._told: dict[int, tuple[bool, int, bool]] = {}  # by group: what the engine was told last
        self._timers: dict[int, int] = {}  # by group: the time in ns at which its stamp is checked again
        self.clock = Clock(
            first, tasks, wall, lambda: any(group.leads() for group in running.values()), self.update_all
        )

    def forget(self, group: Group) -> None:
        """Call this when a group is closed."""
        self._told.pop(group.id, None)
        self._timers.pop(group.id, None)

    def update_all(self) -> None:
        """Call this after the version of a kind has changed."""
        for number, group in enumerate(self._running.values()):
            self.update(group, SOON + number * APART)

    def update(self, group: Group, least: float = SOON) -> None:
        """Call this after the agreed state of a group has changed. A timer waits at least for ``least`` seconds."""
        agreed, formed = group.agreed, self._versions.formed
        if agreed.time:
            self.clock.saw(agreed.time)
        timed = formed and bool(agreed.timed or agreed.keyed)
        if timed:
            self.clock.start()
        now = self.clock.now()
        version = self._versions.wanted(group.kind)
        waits = (bool(agreed.timed) and (not formed or now is None)) or (agreed.known != UNVERSIONED and not formed)
        stamps = timed and now is not None, version if version > agreed.in_force else 0, waits
        if stamps != self._told.get(group.id, NO_STAMPS):
            self._told[group.id] = stamps
            group.engine.set_stamps(*stamps)
        if (left := self._left(group)) is not None:
            self._set_timer(group, max(left if left < 1 else left / 2, least))  # the clock may be corrected meanwhile

    def _left(self, group: Group) -> float | None:
        """Returns the seconds until a group needs a stamp, or None if it needs none."""
        agreed, now = group.agreed, self.clock.now()
        if group.closed or group.error is not None:
            return None
        if self._versions.wanted(group.kind) > agreed.in_force:
            return 0
        timed, _, _ = self._told.get(group.id, NO_STAMPS)
        return None if agreed.due is None or now is None or not timed else (agreed.due - now) / 1e9

    def _set_timer(self, group: Group, seconds: float) -> None:
        at = self._tasks.now() + int(seconds * 1e9)
        if at < self._timers.get(group.id, at + 1):
            self._timers[group.id] = at
            self._tasks.background.later(seconds, lambda: self._stamp_if_due(group, at))

    def _stamp_if_due(self, group: Group, timer: int) -> None:
        if group.closed or self._timers.get(group.id) != timer:
            return  # an earlier timer has replaced this one
        del self._timers[group.id]
        left = self._left(group)
        if left is None:
            return
        if left <= 0 and group.leads():
            with contextlib.suppress(PaxosError):  # the next timer tries again
                group.proposals.submit_record(NOBODY, EMPTY, 1)
        self.update(group, AGAIN if left <= 0 else SOON)
