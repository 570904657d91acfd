"""The scrub: a running node slowly reads its log, checkpoints and databases again, to find corruption before the data is needed.

A node continues to run after it has found a corrupt segment of its log. The node still has its promises and accepted
values in memory, and only the copy on the disk is corrupt. So the node repairs its log:

1. It makes a checkpoint of the present state. The checkpoint covers the chosen values in the segment.
2. It deletes the log that the checkpoint covers, including the corrupt segment.
3. A segment with accepted values that are not chosen yet cannot be deleted. In this case, the node repeats all steps
   until the segment is deleted.

The node replaces a corrupt checkpoint with a new one, and rebuilds a corrupt database (rule 58).
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from functools import partial
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import CorruptCheckpoint, CorruptLog, CorruptState, StorageError
from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.tasks.runner import Future, Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.log._scrub import SegmentScrub

#: Verifies piece n of a state on disk. Returns the size of the piece, or 0 after the last one. Raises CorruptState.
StateScrub = Callable[[int], Awaitable[int]]

#: Number of bytes that are read at once.
PIECE_BYTES: Final = 1 << 20
#: Opening a state counts as reading this many bytes. Otherwise thousands of small states would keep an idle node busy.
OPENING_BYTES: Final = PIECE_BYTES // 8
#: Seconds between two passes. In one pass, the scrub reads the whole log and all checkpoints.
PASS_PAUSE_SECONDS: Final = 60.0
#: Seconds between two attempts to delete a corrupt segment.
HEAL_AGAIN_SECONDS: Final = 1.0
#: Seconds until the first pass, and until the next pass after the disk could not be read.
BEGIN_AFTER_SECONDS: Final = 1.0


class Scrub:
    """The scrub of one node. It reads in the background. Use this object only on the thread that applies values.

    ``manager`` provides the checkpoints to scrub. ``rate`` is the reading rate in bytes per second; 0: no scrub.
    ``pause`` is the time between two passes, in seconds.
    """

    def __init__(
        self,
        engine: GroupEngine,
        tasks: Tasks,
        manager: CheckpointManager,
        rate: float,
        alarms: Alarms,
        *,
        pause: float = PASS_PAUSE_SECONDS,
        oldest_log_user: Callable[[], CheckpointManager] | None = None,
        states: Callable[[], Iterable[StateScrub]] = tuple,
    ) -> None:
        self._states = states
        self._engine = engine
        self._tasks = tasks
        self._manager = manager
        # Returns the manager of the group that must make a checkpoint before the log can get shorter.
        self._oldest_log_user = oldest_log_user or (lambda: manager)
        self._rate = rate
        self._alarms = alarms
        self._corrupt_segment = 0  # number of the newest corrupt segment that is not deleted yet; 0: none
        #: Number of bytes that the scrub has read since startup.
        self.scrubbed_bytes = 0
        #: Number of corrupt places that the scrub has found since startup.
        self.corruptions = 0
        if rate:
            tasks.start(self._read_for_ever(pause))

    # -- reading

    async def _read_for_ever(self, pause: float) -> None:
        await self._tasks.sleep(min(pause, BEGIN_AFTER_SECONDS))
        while True:
            try:
                await self._read_log()
                await self._read_checkpoints()
                for state in self._states():
                    await self._read_state(state)
            except (OSError, StorageError, MemoryError) as error:
                logger.error("the scrub cannot read from the disk at the moment: %s", error)
                await self._tasks.sleep(min(pause, BEGIN_AFTER_SECONDS))
            else:
                await self._tasks.sleep(pause)

    async def _count(self, size: int) -> None:
        """Counts bytes that were read, and sleeps to enforce the rate limit."""
        self.scrubbed_bytes += size
        await self._tasks.sleep(max(size, 1) / self._rate)

    async def _read_log(self) -> None:
        """Reads from the oldest segment to the newest. Skips a known corrupt segment and all segments before it."""
        number = 0
        while True:
            oldest, current, _ = self._engine.node.log_span()
            number = max(number + 1, oldest, self._corrupt_segment + 1)
            if number > current:
                return
            with closing(self._engine.node.scrub(number)) as segment:
                try:
                    while end := self._readable_end(number, segment):
                        await self._count(await self._tasks.run(partial(segment.step, end, PIECE_BYTES)))
                except CorruptLog as error:
                    self._on_corrupt_segment(number, error)

    def _readable_end(self, number: int, segment: SegmentScrub) -> int:
        """Returns the offset up to which the scrub can read the segment now. Returns 0 if the segment was read
        completely or was deleted."""
        oldest, current, used = self._engine.node.log_span()
        if number < oldest or segment.ended:
            return 0
        end = used if number == current else self._engine.node.segment_bytes
        return end if segment.offset < end else 0

    async def _read_checkpoints(self) -> None:
        # Skip checkpoints that already seem corrupt. If one is replaced during this pass, its replacement would look corrupt.
        known = set(self._manager.retention.doubted)
        manifests, corrupt, size = await self._tasks.run(self._list_checkpoints)
        await self._count(size)
        for instance, why in corrupt:
            self.corruptions += instance not in known and self._manager.on_corruption(instance, why)
        for manifest in manifests:
            try:
                for index, piece in () if manifest.instance in known else manifest.pieces():
                    read = partial(self._manager.store.piece_unless_removed, manifest, index, piece)
                    await self._count(len(await self._tasks.run(read)))
            except CorruptCheckpoint as error:
                self.corruptions += self._manager.on_corruption(manifest.instance, str(error))

    async def _read_state(self, state: StateScrub) -> None:
        piece = 0
        try:
            while size := await state(piece):
                piece += 1
                await self._count(size)
                await self._tasks.sleep(OPENING_BYTES / self._rate)
        except CorruptState:
            self.corruptions += 1
        except OSError as error:  # the other states must still be read
            logger.error("the scrub cannot read a state on disk: %s", error)

    def _list_checkpoints(self) -> tuple[list[Manifest], list[tuple[int, str]], int]:
        """Returns the intact manifests, the corrupt ones, and the bytes that were read. Runs on a background thread."""
        store = self._manager.store
        manifests = store.list()
        return manifests, store.corrupt, sum(len(manifest.encode()) for manifest in manifests)

    # -- corruption

    def _on_corrupt_segment(self, number: int, error: CorruptLog) -> None:
        if number < self._engine.node.log_span()[0]:
            return  # the segment was deleted or reused meanwhile
        self.corruptions += 1
        self._alarms.sound(
            "log-corrupt",
            "%s. The scrub has found this corruption. The node continues, because its promises are also in memory. It "
            "now makes a checkpoint and deletes the corrupt log. If the process ends before that, the next start moves "
            "the log to quarantine/ and fetches everything from the other nodes",
            error,
        )  # fmt: skip
        is_healing = self._corrupt_segment != 0
        self._corrupt_segment = number
        self._engine.node.report_corrupt_segment(number)
        if not is_healing:
            self._tasks.start(self._heal())

    async def _heal(self) -> None:
        """Makes a checkpoint, and deletes the log that it covers. Repeats this until the corrupt segment is deleted."""
        last_error = ""
        while not self._manager.stopped:
            if self._corrupt_segment < self._engine.node.log_span()[0]:
                logger.warning("the corrupt segment %d was deleted, so the log is whole again", self._corrupt_segment)
                self._corrupt_segment = 0
                return
            self._alarms.renew("log-corrupt")
            manager = self._oldest_log_user()
            made: Future[Manifest] = Future()
            manager.make(made.settle, in_process=True)
            if (error := await made.error()) is None:
                manager.trim_covered_log(made.result())
            elif str(error) != last_error:
                last_error = str(error)
                self._alarms.sound(
                    "heal-failed", "the corrupt segment %d cannot be deleted yet: %s", self._corrupt_segment, error
                )
            await self._tasks.sleep(HEAL_AGAIN_SECONDS)
