"""Lets the calls that are in flight end before a node closes, so that their outcomes are known."""

from collections.abc import Collection
from typing import Final

from paxos.group.group_runtime import GroupRuntime
from paxos.group.leader_calls import has_majority
from paxos.machine.statemachine import stop_hook
from paxos.node.cluster.timestamps import Timestamps
from paxos.node.platform import Platform

#: The longest wait for the values in flight, and the polling interval, in seconds.
SETTLE_SECONDS = 2.0
SETTLE_STEP_SECONDS: Final = 0.002
#: Seconds that open database transactions get to finish. Writers at other nodes may wait meanwhile.
FINISH_SECONDS = 0.25


class Closing:
    """The shutdown steps of one node."""

    def __init__(self, platform: Platform) -> None:
        self._now = platform.engine.now
        self._until: int | None = None
        self._finish_by = 0
        self._goals: dict[int, int] = {}  # by group: the chosen watermark when this node's last proposal ended

    def settle(self, first: GroupRuntime, groups: Collection[GroupRuntime], timestamps: Timestamps) -> bool:
        """Refuses new proposals. Returns whether the node may stop applying. Call this on the applying thread."""
        if self._until is None:
            self._until, self._finish_by = first.peers.deadline(SETTLE_SECONDS), first.peers.deadline(FINISH_SECONDS)
        waits, late = False, self._now() >= self._finish_by
        for group in groups:
            if not group.proposals.closing:
                if any(stop_hook(each)(bool(group.proposals.waiting), late) for each in group.applier.by_id.values()):
                    waits = True
                    continue
                timestamps.save_time(group)
                group.proposals.begin_close()
            waits = waits or self._waits(group)
        return not waits or self._now() >= self._until

    def _waits(self, group: GroupRuntime) -> bool:
        applier, engine = group.applier, group.engine
        must_catch_up = applier.machines.replication.catches_up_at_close or group.agreed.has_timers
        if not must_catch_up or applier.stopped or applier.suspended:
            return False
        if (group.proposals.waiting or applier.unverified()) and has_majority(group):
            return True
        # Fix the goal once, because other nodes may keep proposing for ever.
        return group.applied + 1 < self._goals.setdefault(group.id, engine.chosen())
