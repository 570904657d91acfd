"""Brings the state machines of a group to the instance from which the log of the node continues.

The values of a group may leave the log before its state machines have applied them, for example while a method hangs. They are
then in a fetched checkpoint, or in the files of :mod:`paxos.checkpoints.unapplied`. Such a group is *suspended*: it applies
nothing that the engine delivers. It first restores the checkpoint, and applies the files. Then the engine delivers the later
instances again. A group is also suspended while it waits for a schema, and before a damaged state is built again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from paxos.checkpoints.manager import CheckpointManager
from paxos.engine._node_engine import GroupEngine
from paxos.group.applier import Applier
from paxos.system.answers import Runs

__all__ = ["Replay"]

#: Gets each instance of the files before the state machines do, and also if the group has stopped.
ReadRecords = Callable[[int, Runs], object]


class Replay:
    """Ends the suspensions of one group. Use it on the applying thread only."""

    __slots__ = ("_applier", "_checkpoints", "_engine", "_next", "_values")

    def __init__(self, engine: GroupEngine, applier: Applier, checkpoints: CheckpointManager) -> None:
        self._engine = engine
        self._applier = applier
        self._checkpoints = checkpoints
        self._values: deque[tuple[int, int, Runs]] | None = None  # instances that were read from a file
        self._next = 0  # the instance after the last one that was taken from `_values`

    def advance(self, read_records: ReadRecords) -> None:
        """Does the next step of a suspended group. No method of its state machines may run."""
        applier = self._applier
        if applier.awaits_schema():
            return
        if not applier.stopped and applier.damage is None:
            applier.load_system()
            if applier.awaited:
                return
        if not applier.stopped and applier.damage is not None:
            if not self._checkpoints.release(self._wake):
                return
            applier.repair(self._checkpoints.newest > 0)
        elif not applier.stopped and self._checkpoints.newest > applier.applied + 1:
            if not self._checkpoints.release(self._wake):
                return
            self._checkpoints.restore_newest()
        elif not self.apply_piece(read_records):
            # A file that is being verified or fetched is about to replace a part of the log, so the end waits for it.
            if self._checkpoints.unapplied.stop_copying():
                self._end()
            return
        if not applier.applying:
            self._engine.poke()  # other groups have their turn before the next step

    def _wake(self) -> None:
        if not self._applier.state.closed:
            self._engine.poke()

    def apply_piece(self, read_records: ReadRecords) -> bool:
        """Applies some instances of the files. Returns False if the files do not have the next instance."""
        applier, first = self._applier, self._wanted()
        if not self._values or self._values[0][0] != first:
            self._values = deque(self._checkpoints.unapplied.values(first))
        if not self._values:
            self._values = None
            return False
        while self._values and not applier.applying and not applier.awaits_schema(self._values[0][2]):
            if applier.damage is not None and not applier.stopped:
                break
            instance, chain, runs = self._values.popleft()
            self._next = instance + 1
            read_records(instance, runs)
            if not applier.stopped:
                applier.apply(instance, chain, runs, ())
            else:
                applier.apply_cluster_records(instance, runs, ())
        return True

    def _wanted(self) -> int:
        """Returns the next instance. A stopped group applies nothing, but must see the records that skip values."""
        after = self._applier.applied + 1
        return max(after, self._next, self._checkpoints.newest) if self._applier.stopped else after

    def _end(self) -> None:
        applier, first_instance = self._applier, self._engine.first_instance()
        if not applier.stopped:
            applier.state.need_checkpoint(applier.applied + 1 < first_instance)
        applier.continue_from(max(self._wanted(), first_instance if applier.stopped else 0))
