"""Decides when the groups of a node make their checkpoints: a few at a time, so that the node can do other work."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Final

from paxos.checkpoints.manager import CheckpointManager
from paxos.engine._node_engine import NodeEngine
from paxos.group.group import Group

__all__ = ["CheckpointTurns"]

#: The largest number of timed checkpoints that begin in one second.
TIMED: Final = 20
#: The largest number of groups that make a checkpoint at the same time.
AT_ONCE: Final = 4


class CheckpointTurns:
    """Gives the ``running`` groups their turns to make checkpoints. Use it on the applying thread only."""

    def __init__(self, engine: NodeEngine, running: Mapping[int, Group]) -> None:
        self._engine = engine
        self._running = running
        self._untimed: list[int] = []  # groups that have their turn for a timed checkpoint before all others
        self._busy: list[Group] = []  # groups that make a checkpoint
        #: The ids of the groups whose checkpoint waits until others are made.
        self.waiting: dict[int, None] = {}

    def oldest_log_user(self) -> CheckpointManager:
        """Returns the checkpoints of the group that needs the oldest part of the log."""
        return self._running.get(self._engine.oldest_log_user() or 0, self._running[0]).checkpoints

    def start_if_due(self) -> None:
        """Begins the checkpoints that cannot wait for ``start_timed``. Call this often while values arrive."""
        self._running[0].checkpoints.start_if_due()
        if len(self._running) > 1:
            self.oldest_log_user().start_if_due()

    def start_timed(self) -> None:
        """Begins some of the checkpoints that are due although the log is short. Call this every second."""
        if not self._running[0].checkpoints.timed:  # all groups have the same policy
            return
        self._untimed = self._untimed or list(self._running)
        begun = 0
        while self._untimed and begun < TIMED:
            group = self._running.get(self._untimed.pop())
            begun += group is not None and group.checkpoints.start_if_due()

    def _crowded(self) -> bool:
        """Whether enough groups are making a checkpoint.

        If one of these checkpoints hangs, the others would probably hang, too. Then no caller waits longer for them.
        """
        self._busy = [group for group in self._busy if group.checkpoints.under_way and not group.closed]
        return len(self._busy) >= AT_ONCE and not any([group.checkpoints.hangs for group in self._busy])

    def may_begin(self, id_: int) -> bool:
        """Returns whether a group may make a checkpoint now. If not, ``start_waiting`` begins the checkpoint later."""
        group = self._running[id_]
        if self._crowded() and group.checkpoints is not self.oldest_log_user():
            self.waiting[id_] = None
            return False
        self._busy.append(group)
        return True

    def start_waiting(self) -> None:
        """Begins checkpoints that have waited for others."""
        for id_ in list(itertools.islice(self.waiting, AT_ONCE)):
            if self._crowded():
                return
            del self.waiting[id_]
            if (group := self._running.get(id_)) is not None:
                group.checkpoints.start_postponed()
        if self.waiting and not self._crowded():
            self._engine.group(0).poke()
