"""Estimates how much the states on disk may still grow. Only the status shows this, so no state machine can depend on it."""

from collections.abc import Callable, Mapping
from typing import Final

from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.messages import SpaceLeft

#: Bytes for further spare segments of the log, and for the small writes that do not check the free space.
RESERVE_BYTES: Final = 64 << 20
#: The sum over all groups is cached for this many ns per group. So summing stays cheap even with thousands of groups.
_SUM_LASTS_NS: Final = 500_000


def largest_states(space: int, policy: CheckpointPolicy) -> int:
    """Returns the bytes that all states on disk may have, if they share ``space`` bytes with their checkpoints and the log."""
    # Three copies besides the kept checkpoints: the next checkpoint, the state, and its copy during a large change or long read.
    copies, shared = policy.kept + 3, space - RESERVE_BYTES
    # The log needs the space of one more copy, or its budget if that is less.
    return max(shared // (copies + 1), (shared - policy.budget) // copies, 0)


class DiskCapacity:
    """The disk space left on this node, and the last report of every other node. Any thread may call :meth:`of`."""

    def __init__(self, running: Mapping[int, GroupRuntime], policy: CheckpointPolicy, free: Callable[[], int]) -> None:
        self._running, self._policy, self._free = running, policy, free
        self._engine, self._peers = running[0].engine.node, running[0].peers
        self._sums, self._summed_until = (0, 0), 0
        self._reports: dict[int, tuple[SpaceLeft, int]] = {}  # by node: its report, and the local state size on arrival
        self.has_states = False  # whether the last sum found any state on disk
        self._peers.on(SpaceLeft, self._note)

    def _stored(self) -> tuple[int, int]:
        """Returns the bytes of all states on disk, and those of their checkpoints."""
        if (now := self._engine.now()) >= self._summed_until:
            groups = [group for group in list(self._running.values()) if group.applier.marked is not None]
            found = [
                (group.checkpoints.stored_bytes(), group.checkpoints.retention.checkpoint_sender.stored)
                for group in groups
            ]
            # A state that has shrunk still has its large checkpoints for a while. Treat the excess like unrelated files.
            saved = sum([min(stored, self._policy.kept * size) for size, stored in found])
            self._sums = sum([size for size, _ in found]), saved
            self.has_states = bool(self._sums[0])
            self._summed_until = now + _SUM_LASTS_NS * (len(self._running) - 2)
        return self._sums

    def _own(self) -> SpaceLeft:
        size, saved = self._stored()
        free = self._free() + self._engine.log_used()  # the log shrinks on a small volume
        most = largest_states(free + size + saved, self._policy)
        # A change takes space in the state and in the log. It may be a deletion, so it can use all reserves.
        return SpaceLeft(max(most - size, 0), free // 2)

    def limit(self) -> tuple[int, int]:
        """Returns the bytes of the states on the disk of this node, and their largest possible size. No states: both are 0."""
        size = self._stored()[0]
        return size, size and size + self._own().grow

    def _note(self, node: int, left: SpaceLeft) -> None:
        self._reports[node] = left, self._stored()[0]

    def report(self) -> None:
        """Sends the space left on this node to the other nodes. Call this once a second."""
        if self._stored()[0]:
            own = self._own()
            for node in [node for node, up in self._engine.peers().items() if up]:
                self._peers.send(node, own)

    def of(self, group: GroupRuntime) -> tuple[int, int]:
        """Returns the bytes that a group can add, and change. They must fit on a majority of its voters, and on this node."""
        if not group.checkpoints.stored_bytes():
            return 0, 0
        own, size, up, voters = self._own(), self._stored()[0], self._engine.peers(), group.members.now.voters
        reports = [self._reports.get(node, (own, size)) for node in voters if up.get(node, True)] or [(own, size)]
        # In a list with the largest value first, this is the index of the last node that a majority needs.
        last = min(len(voters) // 2, len(reports) - 1)
        # Since its report, the other node has probably added as many bytes as this one.
        grow = sorted([left.grow - max(size - then, 0) for left, then in reports], reverse=True)[last]
        change = min(sorted([left.change for left, _ in reports], reverse=True)[last], own.change)
        return max(min(grow, change), 0), change
