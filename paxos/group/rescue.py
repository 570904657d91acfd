"""Looks for a checkpoint of another node that brings a failed group past the instance that it cannot apply (rule 17).

The other nodes may have skipped the value while this node was down. Or the instance needs old rules that the code of this
node no longer has. In both cases no restart helps. After the restore, the group applies values again.

The node does not ask the others to make a checkpoint for this. So if only a minority could apply a value, the operator
usually has time to skip it.

A failed node also needs a checkpoint if the other nodes have deleted instances that its log lacks. Otherwise it could not vote.

A state on disk that a full disk has stopped needs no checkpoint. It only waits for room.
"""

from __future__ import annotations

from typing import Final

from paxos.checkpoints.manager import CheckpointManager
from paxos.engine._node_engine import GroupEngine
from paxos.group.applier import Applier
from paxos.tasks.runner import Signal, Task, Tasks

__all__ = ["Rescue"]

#: Seconds until the first search. Each later pause is twice as long, up to ``LONGEST_PAUSE``.
FIRST_PAUSE: Final = 0.5
LONGEST_PAUSE: Final = 4.0
#: Seconds between two looks for room, and between two attempts to use it. The room may still be too small.
LOOK_AGAIN: Final = 1.0
TRY_AGAIN: Final = 5.0


class Rescue:
    """Fetches checkpoints for one group while the group is failed. Use it on the applying thread only."""

    __slots__ = ("_applier", "_changed", "_checkpoints", "_engine", "_first_of_others", "_task", "_tasks", "_waiting")

    def __init__(self, engine: GroupEngine, tasks: Tasks, applier: Applier, checkpoints: CheckpointManager) -> None:
        self._engine = engine
        self._tasks = tasks
        self._applier = applier
        self._checkpoints = checkpoints
        self._first_of_others = 0  # the logs of the other nodes begin here
        self._changed = Signal()
        self._task: Task | None = None
        self._waiting: Task | None = None  # for room

    def begin(self) -> None:
        """Call this after the group has failed."""
        if (self._task is None or self._task.done()) and not self._applier.differs:
            self._task = self._tasks.start(self._search())
        if (self._waiting is None or self._waiting.done()) and self._applier.lacks_room:
            self._waiting = self._tasks.start(self._wait_for_room())
        self._changed.notify()

    async def _wait_for_room(self) -> None:
        applier, pause = self._applier, LOOK_AGAIN
        assert applier.marked is not None
        while True:
            await self._tasks.sleep(pause)
            if not applier.lacks_room:
                return
            pause = LOOK_AGAIN
            if applier.marked.has_memory and not self._checkpoints.newest:
                continue  # only a checkpoint takes a state in memory back
            if await self._tasks.submit(applier.marked.has_room) and applier.lacks_room:
                applier.use_room()
                pause = TRY_AGAIN

    def fell_behind(self, first_instance: int) -> None:
        """Call this if the engine reports that a log begins only at ``first_instance``."""
        self._first_of_others = max(self._first_of_others, first_instance)
        self._changed.notify()

    def _is_behind(self) -> bool:
        return self._engine.chosen() < self._first_of_others

    async def _search(self) -> None:
        applier, pause = self._applier, FIRST_PAUSE
        # The log and the checkpoints of a node that differs are needed to find out who is right (rule 19).
        while applier.stopped and not applier.differs:
            await self._changed.until(lambda: applier.resumes_from is not None or self._is_behind())
            await self._tasks.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)
            behind = self._is_behind()
            lowest = max(applier.resumes_from or 0, self._first_of_others if behind else self._engine.first_instance())
            needed = applier.machines.skips.first_without_skipped(lowest)
            if needed is not None and (behind or applier.resumes_from is not None) and not applier.differs:
                await self._checkpoints.fetch_for_stopped_group(needed, urgent=behind)
