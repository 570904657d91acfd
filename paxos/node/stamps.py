"""Tells the engine which stamps the batches of each group need, and proposes a batch if an idle group needs a stamp.

Every node does this for all its groups, so a new master stamps its first batch without waiting for Python (rule 37).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from paxos.errors import PaxosError
from paxos.machine.inspection import UNVERSIONED
from paxos.node.clock import Clock
from paxos.system.records import EMPTY
from paxos.tasks.completion import NOBODY

if TYPE_CHECKING:
    from paxos.engine._node_base import NodeBase
    from paxos.group.group import Group
    from paxos.node.versions import Versions
    from paxos.tasks.background import Background

__all__ = ["Stamps"]

#: The shortest wait for a timer, in seconds. It limits the instances of a state machine that always wants to be woken.
SOON: Final = 0.01
#: Seconds until a node looks again whether a due stamp was chosen.
AGAIN: Final = 0.25
#: Seconds between the instances that bring a new version to idle groups.
APART: Final = 0.002


class Stamps:
    """The stamps of all ``groups()`` of a node. Use it on the applying thread only."""

    def __init__(
        self,
        engine: NodeBase,
        versions: Versions,
        background: Background,
        groups: Callable[[], Iterable[Group]],
        wall: Callable[[], int],
    ) -> None:
        self._engine = engine
        self._versions = versions
        self._groups = groups
        self.clock = Clock(
            engine, versions.first, background, wall, lambda: any(group.leads() for group in groups()), self.look_at_all
        )

    def look_at_all(self) -> None:
        """Call this after the version of a kind has changed."""
        for number, group in enumerate(self._groups()):
            self.look(group, SOON + number * APART)

    def look(self, group: Group, least: float = SOON) -> None:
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
        group.stamp(timed and now is not None, version if version > agreed.in_force else 0, waits)
        if (left := self._left(group)) is not None:
            self._set_timer(group, max(left if left < 1 else left / 2, least))  # the clock may be corrected meanwhile

    def _left(self, group: Group) -> float | None:
        """Returns the seconds until a group needs a stamp, or None if it needs none."""
        agreed, now = group.agreed, self.clock.now()
        if group.closed or group.error is not None:
            return None
        if self._versions.wanted(group.kind) > agreed.in_force:
            return 0
        return None if agreed.due is None or now is None or not group.stamped[0] else (agreed.due - now) / 1e9

    def _set_timer(self, group: Group, seconds: float) -> None:
        at = self._engine.now() + int(seconds * 1e9)
        if group.timer is None or at < group.timer:
            group.timer = at
            group.later(seconds, lambda: self._ring(group) if group.timer == at else None)

    def _ring(self, group: Group) -> None:
        group.timer = None
        left = self._left(group)
        if left is None:
            return
        if left <= 0 and group.leads():
            with contextlib.suppress(PaxosError):  # the next timer tries again
                group.submit_record(NOBODY, EMPTY, 1)
        self.look(group, AGAIN if left <= 0 else SOON)
