"""The rules for making checkpoints automatically."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from paxos.config import DEFAULTS, Options

__all__ = ["CheckpointPolicy"]


@dataclass(frozen=True, slots=True)
class CheckpointPolicy:
    """Rules for making checkpoints automatically, and for deleting old checkpoints."""

    budget: int
    """The largest desired size of the log, in bytes. A checkpoint is due at about half of this size. The nodes make
    their checkpoints one after another, and the master is the last. On a small volume the limit is lower: see
    ``CheckpointManager._budget``."""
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
