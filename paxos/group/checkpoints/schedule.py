"""Says when a checkpoint of a group is due. ``CheckpointManager`` asks, and reports each checkpoint here.

The main trigger is the size of the log. All groups of a node share one log, and its *budget* is the size that it should not
exceed. A checkpoint is due at about half of the budget, so that it can end before the budget is reached. The budget is the option
``log_budget``, lowered on a small volume, and raised for large states on disk. Two optional *timed* triggers count instances and
seconds.

The nodes of a cluster use slightly different thresholds, so that they do not all make their checkpoints at the same time.
"""

from pathlib import Path
from typing import Final, Self

from msgspec import Struct

from paxos.config import DEFAULTS, Options
from paxos.group.checkpoints.manifest import Manifest
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine

#: While the log is over budget, the group that needs its oldest part retries a trim after this many ns, even without growth.
TRIM_AGAIN_NS: Final = 2_000_000_000


class CheckpointPolicy(Struct, frozen=True):
    """Rules for making checkpoints automatically, and for deleting old checkpoints."""

    budget: int
    """The largest desired size of the log, in bytes. A checkpoint is due at about half of this size. The nodes make
    their checkpoints one after another, and the leader is the last. On a small volume the limit is lower: see
    :meth:`Schedule.budget`."""
    instances: int = DEFAULTS.tuning.checkpoint_instances
    """A checkpoint is due when this number of instances was applied after the last checkpoint. 0: this rule is off."""
    seconds: float = DEFAULTS.checkpoint_seconds
    """A checkpoint is due this number of seconds after the last checkpoint, if any instance was applied since then. 0:
    this rule is off."""
    kept: int = DEFAULTS.tuning.checkpoints_kept
    """The number of checkpoints to keep, including the newest one."""
    fetch_rate: float = DEFAULTS.checkpoint_rate
    """Largest speed for fetching a checkpoint, in bytes per second. 0: no limit."""

    @classmethod
    def of(cls, options: Options) -> Self:
        """Returns the rules that follow from the options of a node."""
        return cls(
            budget=options.log_budget, instances=options.tuning.checkpoint_instances, seconds=options.checkpoint_seconds,
            kept=options.tuning.checkpoints_kept, fetch_rate=options.checkpoint_rate,
        )  # fmt: skip


class StoredSizes:
    """The sizes of the newest checkpoints of those groups of a node that keep their state on disk.

    Each checkpoint is a full copy, and all groups share the log. So the log is allowed to grow by the sum of these sizes between
    checkpoints. This ensures that checkpoints write no more bytes to the disk than the log does.
    """

    def __init__(self) -> None:
        self._groups: dict[int, int] = {}
        #: The total size of the newest checkpoints, in bytes. The next checkpoints will need as much disk space.
        self.total = 0
        #: Whether a group has warned that the volume is small. All groups share the volume.
        self.warned_small_volume = False

    def record(self, group: int, newest: Manifest | None) -> None:
        """Call this when a group has a new checkpoint, or with None when it has closed."""
        self.total -= self._groups.pop(group, 0)
        if newest is not None:
            self._groups[group] = newest.stored
            self.total += newest.stored


class Schedule:
    """Applies a ``policy`` to one group at one node. Use it on the applying thread only.

    ``stores``: whether the group keeps a state on disk.
    """

    __slots__ = (
        "_begun_bytes",
        "_directory",
        "_ended_at",
        "_engine",
        "_freed_at",
        "_needs_log_from_byte",
        "_paused_until",
        "_sizes",
        "_stores",
        "policy",
    )

    def __init__(
        self, engine: GroupEngine, policy: CheckpointPolicy, directory: Path, sizes: StoredSizes, stores: bool
    ) -> None:
        self._sizes = sizes
        self._stores = stores
        self._engine = engine
        self.policy = policy
        self._directory = directory
        self._ended_at = engine.now()  # time when the last checkpoint ended
        self._freed_at = self._ended_at  # time when this group last let the engine delete log
        self._begun_bytes = 0  # total bytes written to the log when the last checkpoint began
        # The group needs only the log written after this byte count. None: it may also need the log of earlier runs.
        self._needs_log_from_byte: int | None = None
        self._paused_until = 0

    def record_newest(self, manifest: Manifest | None) -> None:
        """Call this when the group has a newer checkpoint, or with None when it closes."""
        if self._stores:
            self._sizes.record(self._engine.id, manifest)

    def record_begin(self) -> None:
        """Call this when a checkpoint begins."""
        self._begun_bytes = self._engine.node.log_written()

    def record_end(self, made: bool) -> None:
        """Call this when a checkpoint was made, or has failed."""
        self._ended_at = self._engine.now()
        if made:
            self._needs_log_from_byte = self._begun_bytes
            self._freed_at = self._ended_at
            self._paused_until = 0  # the failure is over, and a pause would keep the shared log from shrinking

    def record_log_freed(self) -> None:
        """Call this if the group releases its part of the log without making a checkpoint."""
        self._needs_log_from_byte = self._engine.node.log_written()
        self._freed_at = self._engine.now()

    def pause(self, seconds: float) -> None:
        """Makes ``paused`` true for ``seconds``, for example after a failure."""
        self._paused_until = self._engine.now() + int(seconds * 1e9)

    @property
    def paused(self) -> bool:
        """Whether automatic checkpoints must wait."""
        return self._engine.now() < self._paused_until

    def budget(self) -> int:
        """Returns the largest desired size of the log."""
        return self._plain_budget() + self.extra_budget()

    def extra_budget(self) -> int:
        """Returns the bytes by which large states on disk raise the budget, as far as the volume has space."""
        sizes = self._sizes
        if sizes.total * 4 <= self.policy.budget:  # the log grows by that much between two checkpoints anyway
            return 0
        try:
            space = (self._engine.node.log_capacity() - sizes.total) // 2
        except OSError:
            return 0  # the next write to the volume reports the problem
        return max(min(sizes.total, space - self.policy.budget), 0)

    def _plain_budget(self) -> int:
        """Returns ``log_budget``, or less if the volume has little space.

        The log may use half of the disk space that it shares with new checkpoints. So a checkpoint is made, and the log is
        trimmed, before the volume is full.
        """
        try:
            space = self._engine.node.log_capacity() // 2
        except OSError:
            return self.policy.budget  # the next write to the volume reports the problem
        if space < self.policy.budget and not self._sizes.warned_small_volume:
            self._sizes.warned_small_volume = True
            logger.warning(
                "the volume of %s is small for log_budget=%d: the log will take at most about %d bytes, half of the "
                "space that is left. The node makes checkpoints more often", self._directory, self.policy.budget, space,
            )  # fmt: skip
        return min(self.policy.budget, max(space, 1))

    def has_space_for_archive(self) -> bool:
        """Returns whether the log has space to keep values that the archive, the continuous backup, has not copied yet.

        The log may reach 5/4 of its budget on a volume with ample space, and otherwise 3/4. The limit is below the
        back-pressure threshold.
        """
        node, budget = self._engine.node, self.budget()
        try:
            ample = node.log_capacity() - self._sizes.total >= 4 * budget
        except OSError:
            ample = False  # the next write to the volume reports the problem
        return node.log_used() * 4 < budget * (5 if ample else 3)

    def stagger_factor(self) -> float:
        """Returns the factor, from 1 to 1.5, by which this node raises its checkpoint thresholds.

        The nodes make their checkpoints one after another, so that not all nodes are busy at once. The leader is the
        last, because a busy leader delays all nodes.
        """
        node = self._engine.node
        nodes = sorted([node.node_id, *node.peers()])
        rank = len(nodes) if self._engine.leader_id() == node.node_id else nodes.index(node.node_id)
        return 1 + rank / (2 * len(nodes))

    def must_free_log(self) -> bool:
        """Returns whether the log is long, and this group may need an old part of it. All groups of a node share the log."""
        node = self._engine.node
        budget = self._plain_budget()
        extra = self.extra_budget()  # the thresholds apply to the part of the log above this allowance
        used = node.log_used() - extra
        oldest = node.oldest_log_user()  # the group that pins the oldest log; None on a node with one group
        if used * 2 < budget or used * 2 < budget * self.stagger_factor():
            return False
        # Until a node hears from a peer, its log may be a stale copy, to which the node must not write on its own (rule 31).
        has_contact = oldest is not None or self._engine.leader_id() != 0
        grown = node.log_written() - (self._needs_log_from_byte or 0) - extra  # since this group last released the log
        if self._needs_log_from_byte is None and has_contact:
            grown = max(grown, used)  # the log from before the restart counts, too
        if oldest not in (None, self._engine.id):
            return grown * 2 >= budget  # do not wait to become the oldest user: there may be thousands of groups
        # The log must have grown. Otherwise a large log that is kept for other nodes would cause one checkpoint after the
        # other.
        if grown * 8 >= budget:
            return True
        # A log above its budget keeps nothing for other nodes, so another trim may shorten it even without growth.
        return has_contact and used > self.policy.budget and self._engine.now() - self._freed_at >= TRIM_AGAIN_NS

    def timed_is_due(self, new: int) -> bool:
        """Returns whether a checkpoint is due although the log is short.

        ``new`` is the number of instances that were applied after the last checkpoint.
        """
        policy = self.policy
        if not (policy.instances or policy.seconds):
            return False
        factor = self.stagger_factor()
        if policy.instances > 0 and new >= policy.instances * factor:
            return True
        return policy.seconds > 0 and self._engine.now() - self._ended_at >= policy.seconds * factor * 1e9
