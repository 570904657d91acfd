"""The scrub: a running node slowly reads its log and checkpoints again, to find damage before the data is needed.

A node continues to run after it has found a damaged segment of its log. The node still has its promises and accepted
values in memory, and only the copy on the disk is damaged. So the node repairs its log:

1. It makes a checkpoint of the present state. The checkpoint covers the chosen values in the segment.
2. It deletes the log that the checkpoint covers, including the damaged segment.
3. A segment with accepted values that are not chosen yet cannot be deleted. In this case, the node repeats all steps
   until the segment is deleted.

The node replaces a damaged checkpoint by a new one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from paxos.alarm import Alarms
from paxos.checkpoints.checkpoint import CheckpointStore
from paxos.checkpoints.manager import CheckpointManager
from paxos.checkpoints.manifest import Manifest
from paxos.engine._node_engine import GroupEngine
from paxos.errors import DamagedCheckpoint, DamagedLog
from paxos.log._scrub import SegmentScrub
from paxos.tasks.background import Background

__all__ = ["Scrub"]

logger = logging.getLogger("paxos")

#: Number of bytes that are read at once.
PIECE: Final = 1 << 20
#: Seconds between two passes. In one pass, the scrub reads the whole log and all checkpoints.
PAUSE: Final = 60.0
#: Seconds between two attempts to delete a damaged segment.
HEAL_AGAIN: Final = 1.0

Work = Callable[[], int]


class Scrub:
    """The scrub of one node. It reads in the background. Use this object only on the thread that applies values.

    ``rate`` is the reading rate in bytes per second; 0: no scrub. ``pause`` is the time between two passes, in seconds.
    """

    def __init__(
        self,
        engine: GroupEngine,
        store: CheckpointStore,
        background: Background,
        manager: CheckpointManager,
        rate: float,
        alarms: Alarms,
        *,
        pause: float = PAUSE,
        oldest_log_user: Callable[[], CheckpointManager] | None = None,
    ) -> None:
        self._engine = engine
        self._store = store
        self._background = background
        self._keeper = manager
        # Returns the manager of the group that must make a checkpoint before the log can get shorter.
        self._oldest_log_user = oldest_log_user or (lambda: manager)
        self._rate = rate
        self._alarms = alarms
        self._pause = pause
        self._segment_bytes = engine.node.segment_bytes
        self._pass = self._everything()
        self._segment: SegmentScrub | None = None
        self._number = 0  # number of the segment that is being read
        self._manifests: list[Manifest] = []
        self._damaged: list[tuple[int, str]] = []  # damaged manifests: instance and problem
        self._manifest: Manifest | None = None  # the checkpoint that is being read
        self._dropping = 0  # number of the newest damaged segment that is not deleted yet; 0: none
        self._told = ""
        self._closed = False
        #: Number of bytes that the scrub has read since the start.
        self.scrubbed_bytes = 0
        #: Number of damaged places that the scrub has found since the start.
        self.damage = 0
        if rate:
            background.later(min(pause, 1.0), self._next)

    def close(self) -> None:
        """Ends the scrub."""
        self._closed = True
        self._pass = iter(())  # frees the old generator, which keeps this object alive

    # -- reading

    def _next(self) -> None:
        if self._closed:
            return
        work = next(self._pass, None)
        if work is None:
            self._pass = self._everything()
            self._background.later(self._pause, self._next)
            return
        self._background.run(work, self._read)

    def _read(self, size: int | None, error: BaseException | None) -> None:
        if self._closed:
            return
        if isinstance(error, DamagedLog):
            self._damaged_segment(error)
        elif isinstance(error, DamagedCheckpoint) and self._manifest is not None:
            self.damage += self._keeper.spoiled(self._manifest.instance, str(error))
            self._manifest = None  # ends the loop over its pieces
        elif error is not None:
            logger.error("the scrub cannot read from the disk at the moment: %s", error)
            self._pass = self._everything()
        self.scrubbed_bytes += size or 0
        self._background.later(max(size or 0, 1) / self._rate, self._next)

    def _everything(self) -> Iterator[Work]:
        """Yields functions that each read a small part of the data. Together they read the log, from the oldest segment
        to the newest, and then all checkpoints."""
        self._number = 0
        while (number := self._following()) is not None:
            self._number = number
            segment = self._segment = self._engine.node.scrub(number)
            while self._segment is segment and (end := self._unread(segment)):
                yield partial(segment.step, end, PIECE)
            segment.close()
        self._segment = None
        yield self._list
        for instance, why in self._damaged:
            self.damage += self._keeper.spoiled(instance, why)
        for manifest in self._manifests:
            self._manifest = manifest
            for entry in range(len(manifest.entries)):
                for piece in range(len(manifest.entries[entry].pieces)):
                    if self._manifest is manifest:
                        yield partial(self._piece, manifest, entry, piece)

    def _following(self) -> int | None:
        """Returns the number of the next segment to read, or None. Skips a known damaged segment and all segments
        before it."""
        oldest, current, _ = self._engine.node.log_span()
        number = max(self._number + 1, oldest, self._dropping + 1)
        return number if number <= current else None

    def _unread(self, segment: SegmentScrub) -> int:
        """Returns the offset up to which the scrub can read the segment now. Returns 0 if the segment was read
        completely or was deleted."""
        oldest, current, used = self._engine.node.log_span()
        if self._number < oldest or segment.ended:
            return 0
        end = used if self._number == current else self._segment_bytes
        return end if segment.offset < end else 0

    def _list(self) -> int:
        self._manifests = self._store.list()
        self._damaged = self._store.damaged
        return sum(len(manifest.encode()) for manifest in self._manifests)

    def _piece(self, manifest: Manifest, entry: int, piece: int) -> int:
        return len(self._store.piece_unless_removed(manifest, entry, piece))

    # -- damage

    def _damaged_segment(self, error: DamagedLog) -> None:
        number, self._segment = self._number, None
        if number < self._engine.node.log_span()[0]:
            return  # the segment was deleted or reused meanwhile
        self.damage += 1
        self._alarms.sound(
            "log-damaged",
            "%s. The scrub has found this damage. The node continues, because its promises are also in memory. It "
            "now makes a checkpoint and deletes the damaged log. If the process ends before that, the next start moves "
            "the log to quarantine/ and fetches everything from the other nodes",
            error,
        )  # fmt: skip
        dropping, self._dropping = self._dropping, number
        self._engine.node.report_damaged_segment(number)
        if not dropping:
            self._heal()

    def _heal(self) -> None:
        """Makes a checkpoint, and deletes the log that it covers. Repeats this until the damaged segment is deleted."""
        if self._closed or self._keeper.stopped:
            return
        if self._dropping < self._engine.node.log_span()[0]:
            logger.warning("the damaged segment %d was deleted, so the log is whole again", self._dropping)
            self._dropping = 0
            return

        keeper = self._oldest_log_user()

        def made(manifest: Manifest | None, error: BaseException | None) -> None:
            if manifest is not None:
                keeper.cover(manifest)
            elif str(error) != self._told:
                self._told = str(error)
                self._alarms.sound(
                    "heal-failed", "the damaged segment %d cannot be deleted yet: %s", self._dropping, error
                )
            self._background.later(HEAL_AGAIN, self._heal)

        keeper.make(made, here=True)
