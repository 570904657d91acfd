"""The rules for when a checkpoint is due."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Self

from paxos.config import DEFAULTS, Options
from paxos.engine._node_engine import GroupEngine
from paxos.logs import logger

__all__ = ["CheckpointPolicy", "Schedule"]


@dataclass(frozen=True, slots=True)
class CheckpointPolicy:
    """Rules for making checkpoints automatically, and for deleting old checkpoints."""

    budget: int
    """The largest desired size of the log, in bytes. A checkpoint is due at about half of this size. The nodes make
    their checkpoints one after another, and the master is the last. On a small volume the limit is lower: see
    :meth:`Schedule.budget`."""
    instances: int = DEFAULTS.checkpoint_instances
    """A checkpoint is due when this number of instances was applied after the last checkpoint. 0: this rule is off."""
    seconds: float = DEFAULTS.checkpoint_seconds
    """A checkpoint is due this number of seconds after the last checkpoint, if any instance was applied since then. 0:
    this rule is off."""
    kept: int = DEFAULTS.checkpoints_kept
    """The number of checkpoints to keep, including the newest one."""
    fetch_rate: float = DEFAULTS.fetch_rate
    """Largest speed for fetching a checkpoint, in bytes per second. 0: no limit."""

    @classmethod
    def of(cls, options: Options) -> Self:
        """Returns the rules that follow from the options of a node."""
        return cls(
            budget=options.log_budget, instances=options.checkpoint_instances, seconds=options.checkpoint_seconds,
            kept=options.checkpoints_kept, fetch_rate=options.fetch_rate,
        )  # fmt: skip


class Schedule:
    """Applies a ``policy`` to one group at one node. Use it on the applying thread only."""

    __slots__ = ("_directory", "_ended_at", "_engine", "_log_bytes", "_paused_until", "_told_small", "policy")

    def __init__(self, engine: GroupEngine, policy: CheckpointPolicy, directory: Path) -> None:
        self._engine = engine
        self.policy = policy
        self._directory = directory
        self._ended_at = engine.now()  # time when the last checkpoint ended
        self._log_bytes = 0  # total bytes written to the log when the last checkpoint began
        self._paused_until = 0
        self._told_small = False

    def note_begin(self) -> None:
        """Call this when a checkpoint begins."""
        self._log_bytes = self._engine.node.log_written()

    def note_end(self) -> None:
        """Call this when a checkpoint was made, or has failed."""
        self._ended_at = self._engine.now()

    def pause(self, seconds: float) -> None:
        """Makes ``paused`` true for ``seconds``, for example after a failure."""
        self._paused_until = self._engine.now() + int(seconds * 1e9)

    @property
    def paused(self) -> bool:
        """Whether automatic checkpoints must wait."""
        return self._engine.now() < self._paused_until

    def budget(self) -> int:
        """Returns the largest desired size of the log: ``log_budget``, or less if the volume has little room.

        The log may take half of the room that it shares with new checkpoints. So a checkpoint is made, and old log is
        deleted, before the volume is full.
        """
        try:
            room = self._engine.node.log_room() // 2
        except OSError:
            return self.policy.budget  # the next write to the volume reports the problem
        if room < self.policy.budget and not self._told_small:
            self._told_small = True
            logger.warning(
                "the volume of %s is small for log_budget=%d: the log will take at most about %d bytes, half of the "
                "room that is left. The node makes checkpoints more often", self._directory, self.policy.budget, room,
            )  # fmt: skip
        return min(self.policy.budget, max(room, 1))

    def is_due(self, new: int) -> bool:
        """Returns whether a checkpoint is due on this node. The limits differ slightly between the nodes.

        ``new`` is the number of instances that were applied after the last checkpoint.
        """
        policy, node = self.policy, self._engine.node
        # The nodes make their checkpoints one after another, so that not all nodes are busy at once. The master is the
        # last, because a busy master delays all nodes.
        nodes = sorted([node.node_id, *node.peers()])
        rank = len(nodes) if self._engine.master_id() == node.node_id else nodes.index(node.node_id)
        late = 1 + rank / (2 * len(nodes))
        # The size of the log matters only if the log has grown since the last checkpoint. Otherwise a large log that is
        # kept for other nodes would cause one checkpoint after the other.
        grown = node.log_written() - self._log_bytes
        budget = self.budget()
        # All groups of a node share the log. The one that needs the oldest part of it makes its checkpoint next.
        needs_oldest_log = node.oldest_log_user() in (None, self._engine.id)
        return (
            (needs_oldest_log and node.log_used() * 2 >= budget * late and grown * 8 >= budget)
            or 0 < policy.instances * late <= new
            or 0 < policy.seconds * late * 1e9 <= self._engine.now() - self._ended_at
        )
