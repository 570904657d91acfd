"""The checkpoints that one group has on this node: which is the newest, which are corrupt, and which are deleted.

``CheckpointManager`` owns a ``Retention``, and tells it about each new checkpoint. ``Retention`` then offers the checkpoint to
other nodes, deletes old checkpoints, and trims the log. A checkpoint on the disk is in one of these states::

    unverified -- verify_rest(): intact ----> usable -- newer ones exist --> deleted
        |                                     |    ^
        | mark_corrupt()       mark_doubted() |    | read_again(): intact
        v                                     v    |
     corrupt -- reconsider_corrupt() -------> doubted -- read_again(): corrupt --> set aside

- *unverified*: the start has skipped its large data. It is offered to other nodes, but the log that it covers stays.
- *doubted*: one read has failed. The disk may have failed only for a moment, so the checkpoint will be read again.
- *corrupt*: it did not verify at the start, or while the group had no state that could replace it. It keeps its files.
- *set aside*: its files were renamed, so that a new checkpoint of the same instance can be written.

A corrupt checkpoint may be the last copy of its values. So its files are deleted only after a verified checkpoint of the same or
a later instance exists (rule 26).

The *archive* is the continuous backup of the log. If it lags behind, a trim is deferred for it while the log has space.
"""

import re
from collections.abc import Callable, Container
from functools import partial
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import CorruptCheckpoint, WrongDirectory
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.files import MANIFEST, file_name, found
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.schedule import Schedule
from paxos.group.checkpoints.transfer import CheckpointSender
from paxos.group.checkpoints.unapplied import remove_leftovers
from paxos.group.tasks.runner import Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine
from paxos.status import id_of

CORRUPT: Final = "the checkpoint of instance %d does not verify, so the node uses or fetches another one: %s"
#: A starting node always reads the whole of a checkpoint that has at most this many bytes.
READ_AT_ONCE_BYTES = 16 << 20
#: Seconds until the next attempt, if the disk could not be read.
RETRY_SECONDS: Final = 10.0
#: A checkpoint below this size is never deleted early, even if its state has shrunk.
WORTH_FREEING_BYTES = 4 << 20
REMOVAL_CHECK_SECONDS: Final = 0.005
_WITH_INSTANCE: Final = re.compile("(?:suspect-|unapplied-)?([0-9a-f]{16})")


def is_oversized(manifest: Manifest, then: int, now: int) -> bool:
    """Returns whether to delete a checkpoint early, because its state has shrunk from ``then`` to ``now`` bytes."""
    return manifest.stored >= WORTH_FREEING_BYTES and 2 * now < then


class Retention:
    """The checkpoints in ``store``. ``sender`` offers them to other nodes. Use it on the applying thread only."""

    __slots__ = (
        "_alarms",
        "_archive_needs_from",
        "_deferred_trim",
        "_engine",
        "_removals",
        "_schedule",
        "_tasks",
        "checkpoint_sender",
        "corrupt",
        "doubted",
        "newest",
        "store",
        "unverified",
    )

    def __init__(
        self,
        engine: GroupEngine,
        store: CheckpointStore,
        sender: CheckpointSender,
        tasks: Tasks,
        schedule: Schedule,
        alarms: Alarms,
    ) -> None:
        self._engine = engine
        self.store = store
        self.checkpoint_sender = sender
        self._tasks = tasks
        self._schedule = schedule
        self._alarms = alarms
        self._removals = 0  # how many removals of old checkpoints are in progress
        self._archive_needs_from: int | None = None  # the archive needs the log from this instance on
        self._deferred_trim = 0  # the instance of a trim that is deferred for the archive. 0: no trim is deferred
        self.newest: Manifest | None = None
        #: The checkpoints not fully read at startup, newest first. The log that they cover must stay for now (rule 26).
        self.unverified: list[Manifest] = []
        #: The instances of the checkpoints that are known to be corrupt. They stay until there is a new checkpoint.
        self.corrupt: list[int] = []
        #: The instances of the checkpoints that seem corrupt, and will be read again.
        self.doubted: list[int] = []

    @property
    def newest_instance(self) -> int:
        """The instance of the newest checkpoint, or 0 if there is none."""
        return self.newest.instance if self.newest is not None else 0

    @property
    def newest_is_verified(self) -> bool:
        """Whether this process has verified the newest checkpoint, if there is one."""
        return not any([manifest is self.newest for manifest in self.unverified])

    def open(self, cluster_token: str | None, unneeded: Callable[[Manifest], Container[int]] | None = None) -> None:
        """Verifies the checkpoints on the disk. ``cluster_token`` identifies the cluster, or is None if the log has none.

        Pass ``unneeded`` if checkpoints may be very large. It returns the state machines whose data startup does not need. Call
        ``verify_rest`` later to verify that data.
        """
        self.store.clean(None if unneeded is None else partial(self._remove_later, "an unfinished checkpoint"))
        corrupt: list[tuple[int, str]] = []
        for manifest in self.store.list():
            if cluster_token is not None and manifest.cluster_token.hex() != cluster_token:
                raise WrongDirectory(
                    f"the checkpoint of instance {manifest.instance} belongs to another cluster (cluster id "
                    f"{id_of(manifest.cluster_token.hex())}) than the log (cluster id {id_of(cluster_token)}): give "
                    "this node its own data directory"
                )
            skipped: Container[int] = ()
            if unneeded is not None and manifest.stored > READ_AT_ONCE_BYTES:
                skipped = unneeded(manifest)
            try:
                self.store.verify_data(manifest, without=skipped)
            except CorruptCheckpoint as error:
                corrupt.append((manifest.instance, str(error)))
            else:
                self._offer(manifest)  # each piece is verified when it is sent
                if skipped:
                    self.unverified.append(manifest)
        for instance, why in corrupt + self.store.corrupt:
            self._alarms.sound("checkpoint-corrupt", CORRUPT, instance, why, instance=instance)
            self.corrupt.append(instance)

    def _remove_later(self, what: str, remove: Callable[[], None]) -> None:
        def removed(_: None, error: BaseException | None) -> None:
            if error is not None:
                logger.error("%s could not be removed: %s", what, error)

        self._tasks.background.run(remove, removed)

    async def verify_rest(self, on_corruption: Callable[[Manifest, str], object]) -> None:
        """Verifies the data that ``open`` has skipped. Calls ``on_corruption`` for each checkpoint that is corrupt."""
        while self.unverified:
            manifest = self.unverified[0]
            error = await self._tasks.submit(partial(self._verify_unless_removed, manifest)).error()
            if error is not None and not isinstance(error, CorruptCheckpoint):
                logger.error("the checkpoint of instance %d cannot be read now: %s", manifest.instance, error)
                await self._tasks.sleep(RETRY_SECONDS)
            elif manifest in self.unverified:
                self.unverified.remove(manifest)
                if error is not None:
                    on_corruption(manifest, str(error))

    def _verify_unless_removed(self, manifest: Manifest) -> None:
        try:
            self.store.verify_data(manifest)
        except CorruptCheckpoint:
            if file_name(manifest.instance, MANIFEST) in self.store.files.names():  # removal deletes the manifest first
                raise

    def mark_corrupt(self, manifest: Manifest, why: str) -> None:
        """Stops using a corrupt checkpoint. It may be the last copy of its values, so it stays until there is a new one."""
        if manifest in self.unverified:
            self.unverified.remove(manifest)
        if self.mark_doubted(manifest.instance, why):
            self.corrupt.append(self.doubted.pop())

    def _offer(self, manifest: Manifest) -> None:
        if self.newest is None or manifest.instance > self.newest.instance:
            self.newest = manifest
            self._schedule.record_newest(manifest)
        self.checkpoint_sender.offer(manifest)

    def add(self, manifest: Manifest) -> None:
        """Registers a new checkpoint that is durable and verified. Deletes old checkpoints, and the part of the log
        that is no longer needed."""
        self._offer(manifest)
        self.trim_log(manifest.instance)
        # The new checkpoint may come from another node, and replace a corrupt checkpoint of the same instance.
        corrupt = [instance for instance in self.corrupt if instance != manifest.instance]
        self.corrupt = []
        self._remove_surplus(manifest, corrupt)

    def remove_oversized(self) -> None:
        """Deletes the checkpoints made before the state shrank. The newest checkpoint must be verified (rule 26)."""
        if (newest := self.newest) is not None and not self._removals:
            older = [each for each in self.checkpoint_sender.offered if each.instance < newest.instance]
            if large := [each.instance for each in older if is_oversized(each, each.raw_size, newest.raw_size)]:
                self._remove_surplus(newest, [], large)

    async def remove_below(self, instance: int) -> bool:
        """Deletes the checkpoints below ``instance``, also corrupt and unfinished ones. Returns whether all are gone."""

        def remove() -> bool:
            in_use = {each.instance for each in self.store.list()}.difference(self.store.surplus(0, [], fetched))
            for old in [old for old in found(self.store.files) if old < instance and old not in in_use]:
                self.store.remove(old)
            remove_leftovers(self.store.files, instance)
            self.store.files.sync_directory()
            return all(
                int(old[1], 16) >= instance for old in map(_WITH_INSTANCE.match, self.store.files.names()) if old
            )

        while self._removals:
            await self._tasks.sleep(REMOVAL_CHECK_SECONDS)
        if self.newest_instance < instance or not self.newest_is_verified:
            return False  # rule 105
        self.trim_log(self.newest_instance)
        fetched = self.checkpoint_sender.in_progress(self._engine.now())
        for old in {each.instance for each in self.checkpoint_sender.offered if each.instance < instance} - {*fetched}:
            self.checkpoint_sender.forget(old)
        return await self._tasks.run(remove)

    def _remove_surplus(self, manifest: Manifest, corrupt: list[int], unwanted: Container[int] = ()) -> None:
        """Deletes old checkpoints in the background. Those that other nodes are fetching stay.

        ``manifest`` is a verified checkpoint. A ``corrupt`` checkpoint that is newer than it is only set aside.
        """
        fetched = self.checkpoint_sender.in_progress(self._engine.now())
        gone: list[int] = []

        def remove() -> None:
            for instance in self.store.surplus(self._schedule.policy.kept, corrupt, fetched, unwanted):
                if instance in corrupt and instance > manifest.instance:
                    self.store.set_aside(instance)
                else:
                    self.store.remove(instance)
                gone.append(instance)
            self.store.remove_replaced(manifest.instance)

        def removed(_: None, error: BaseException | None) -> None:
            self._removals -= 1
            for instance in gone:
                self.checkpoint_sender.forget(instance)
            if error is not None:
                logger.error("an old checkpoint could not be removed: %s", error)

        self._removals += 1
        self._tasks.background.run(remove, removed)

    def trim_log(self, instance: int) -> None:
        """Lets the engine delete the log below ``instance``. Verified files must contain all earlier instances (rule 26)."""
        # Another node may be fetching an older checkpoint. That node will also need the instances after the older
        # checkpoint. So these instances stay in the log while the log is smaller than its budget.
        fetched = self.checkpoint_sender.in_progress(self._engine.now())
        if fetched and self._engine.node.log_used() < self._schedule.budget():
            instance = min(*fetched, instance)
        self._deferred_trim = max(self._deferred_trim, instance)
        self.run_deferred_trim()

    @property
    def is_archived(self) -> bool:
        return self._archive_needs_from is not None

    def keep_log_for_archive(self, instance: int) -> None:
        """Keeps the log from this instance on for the archive, up to a limit (rule 74)."""
        self._archive_needs_from = instance
        self.run_deferred_trim()

    def run_deferred_trim(self) -> bool:
        """Trims the log as far as the archive allows. Returns whether a part of the trim is still deferred."""
        if not self._deferred_trim:
            return False
        if (
            self._archive_needs_from is not None
            and self._archive_needs_from < self._deferred_trim
            and self._schedule.has_space_for_archive()
        ):
            self._engine.trim_log_below(self._archive_needs_from)
            return True
        instance = self._deferred_trim
        self._deferred_trim = 0
        self._engine.trim_log_below(instance)
        return False

    def discard(self, manifest: Manifest) -> None:
        """Deletes a fetched checkpoint that this node refuses."""
        self._remove_later("a checkpoint that was refused", partial(self.store.remove, manifest.instance))

    def mark_doubted(self, instance: int, why: str) -> bool:
        """Stops using a checkpoint that seems corrupt, until ``read_again``. Returns False if the corruption was known."""
        if instance in self.corrupt or instance in self.doubted:
            return False
        self._alarms.sound("checkpoint-corrupt", CORRUPT, instance, why, instance=instance)
        self.checkpoint_sender.forget(instance)
        self.doubted.append(instance)
        if instance == self.newest_instance:
            self.newest = self.checkpoint_sender.best
        return True

    async def read_again(self, instance: int) -> None:
        """Verifies a doubted checkpoint. Uses it again if it is intact, and sets it aside if the corruption is real."""
        reading = self._tasks.submit(partial(self._verify_or_set_aside, instance))
        error = await reading.error()
        self.doubted.remove(instance)
        if error is not None:
            logger.error("the corrupt checkpoint of instance %d could not be set aside: %s", instance, error)
        elif (manifest := reading.result()) is not None:
            logger.warning("the checkpoint of instance %d was read again and verifies, so it is kept", instance)
            self._offer(manifest)

    def reconsider_corrupt(self, instance: int) -> bool:
        """Moves a checkpoint from ``corrupt`` to ``doubted``, for ``read_again``. Returns False if it is not in ``corrupt``."""
        if instance not in self.corrupt:
            return False
        self.corrupt.remove(instance)
        self.doubted.append(instance)
        return True

    def _verify_or_set_aside(self, instance: int) -> Manifest | None:
        """Runs on a background thread. Returns the manifest if the checkpoint verifies."""
        there = [manifest for manifest in self.store.list() if manifest.instance == instance]
        try:
            for manifest in there:
                self.store.verify(manifest)
                return manifest
        except CorruptCheckpoint:
            pass
        if there or any(instance == corrupt for corrupt, _ in self.store.corrupt):
            self.store.set_aside(instance)
        return None
