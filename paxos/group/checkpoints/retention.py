"""The checkpoints that one group has on this node: which is the newest, which are corrupt, and which are deleted."""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import CorruptCheckpoint, WrongDirectory
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.files import MANIFEST, file_name
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.schedule import Schedule
from paxos.group.checkpoints.transfer import CheckpointSender
from paxos.group.tasks.runner import Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine

CORRUPT: Final = "the checkpoint of instance %d does not verify, so the node uses or fetches another one: %s"
#: A starting node always reads the whole of a checkpoint that has at most this many bytes.
READ_AT_ONCE_BYTES = 16 << 20
#: Seconds until the next attempt, if the disk could not be read.
RETRY_SECONDS: Final = 10.0
#: A checkpoint below this size is never deleted early, even if its state has shrunk.
WORTH_FREEING_BYTES = 4 << 20


def is_oversized(manifest: Manifest, then: int, now: int) -> bool:
    """Returns whether to delete a checkpoint early, because its state has shrunk from ``then`` to ``now`` bytes."""
    return manifest.stored >= WORTH_FREEING_BYTES and 2 * now < then


class Retention:
    """The checkpoints in ``store``. ``server`` offers them to other nodes. Use it on the applying thread only."""

    __slots__ = (
        "_alarms",
        "_archived",
        "_engine",
        "_held",
        "_removals",
        "_schedule",
        "_tasks",
        "corrupt",
        "doubted",
        "newest",
        "server",
        "store",
        "unverified",
    )

    def __init__(
        self,
        engine: GroupEngine,
        store: CheckpointStore,
        server: CheckpointSender,
        tasks: Tasks,
        schedule: Schedule,
        alarms: Alarms,
    ) -> None:
        self._engine = engine
        self.store = store
        self.server = server
        self._tasks = tasks
        self._schedule = schedule
        self._alarms = alarms
        self._removals = 0  # how many removals of old checkpoints are in progress
        self._archived: int | None = None  # the archive needs the log from this instance on
        self._held = 0  # the instance of a trim that is deferred for the archive. 0: no trim is deferred
        self.newest: Manifest | None = None
        #: The checkpoints not fully read at startup, newest first. The log that they cover must stay for now (rule 26).
        self.unverified: list[Manifest] = []
        #: The instances of the checkpoints that were corrupt at the start. They stay until there is a new checkpoint.
        self.corrupt: list[int] = []
        #: The instances of the checkpoints that seem corrupt, and will be read again.
        self.doubted: list[int] = []

    @property
    def newest_instance(self) -> int:
        """The instance of the newest checkpoint, or 0 if there is none."""
        return self.newest.instance if self.newest is not None else 0

    @property
    def proven(self) -> bool:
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
                    f"the checkpoint of instance {manifest.instance} belongs to another cluster (token "
                    f"{manifest.cluster_token.hex()}) than the log (token {cluster_token}): give this node its own data "
                    "directory"
                )
            later = unneeded(manifest) if unneeded is not None and manifest.stored > READ_AT_ONCE_BYTES else ()
            try:
                self.store.verify_data(manifest, without=later)
            except CorruptCheckpoint as error:
                corrupt.append((manifest.instance, str(error)))
            else:
                self._offer(manifest)  # each piece is verified when it is sent
                self.unverified += [manifest] if later else []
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

    def refuse(self, manifest: Manifest, why: str) -> None:
        """Stops using a corrupt checkpoint. It may be the last copy of its values, so it stays until there is a new one."""
        if manifest in self.unverified:
            self.unverified.remove(manifest)
        if self.doubt(manifest.instance, why):
            self.corrupt.append(self.doubted.pop())

    def _offer(self, manifest: Manifest) -> None:
        if self.newest is None or manifest.instance > self.newest.instance:
            self.newest = manifest
            self._schedule.note_newest(manifest)
        self.server.offer(manifest)

    def add(self, manifest: Manifest) -> None:
        """Registers a new checkpoint that is durable and verified. Deletes old checkpoints, and the part of the log
        that is no longer needed."""
        self._offer(manifest)
        self.trim_log(manifest.instance)
        # The new checkpoint may come from another node, and replace a corrupt checkpoint of the same instance.
        corrupt, self.corrupt = [instance for instance in self.corrupt if instance != manifest.instance], []
        self._remove_surplus(manifest, corrupt)

    def remove_oversized(self) -> None:
        """Deletes the checkpoints made before the state shrank. The newest checkpoint must be verified (rule 26)."""
        if (newest := self.newest) is not None and not self._removals:
            older = [each for each in self.server.offered if each.instance < newest.instance]
            if large := [each.instance for each in older if is_oversized(each, each.raw_size, newest.raw_size)]:
                self._remove_surplus(newest, [], large)

    def _remove_surplus(self, manifest: Manifest, corrupt: list[int], unwanted: Container[int] = ()) -> None:
        fetched = self.server.in_progress(self._engine.now())
        gone: list[int] = []

        def remove() -> None:
            for instance in self.store.surplus(self._schedule.policy.kept, corrupt, fetched, unwanted):
                is_replaced = instance <= manifest.instance or instance not in corrupt
                (self.store.remove if is_replaced else self.store.set_aside)(instance)
                gone.append(instance)
            self.store.remove_replaced(manifest.instance)

        def removed(_: None, error: BaseException | None) -> None:
            self._removals -= 1
            for instance in gone:
                self.server.forget(instance)
            if error is not None:
                logger.error("an old checkpoint could not be removed: %s", error)

        self._removals += 1
        self._tasks.background.run(remove, removed)

    def trim_log(self, instance: int) -> None:
        """Lets the engine delete the log below ``instance``. Verified files must contain all earlier instances (rule 26)."""
        # Another node may be fetching an older checkpoint. That node will also need the instances after the older
        # checkpoint. So these instances stay in the log while the log is smaller than its budget.
        fetched = self.server.in_progress(self._engine.now())
        if fetched and self._engine.node.log_used() < self._schedule.budget():
            instance = min(*fetched, instance)
        self._held = max(self._held, instance)
        self.holds_log()

    def hold_from(self, instance: int) -> None:
        """Keeps the log from this instance on for the archive, up to a limit (rule 74)."""
        self._archived = instance
        self.holds_log()

    def holds_log(self) -> bool:
        """Frees the log that is no longer held for the archive. Returns whether a part is still held."""
        if not self._held:
            return False
        if self._archived is not None and self._archived < self._held and self._schedule.has_space_to_hold():
            self._engine.trim_log_below(self._archived)
            return True
        instance, self._held = self._held, 0
        self._engine.trim_log_below(instance)
        return False

    def discard(self, manifest: Manifest) -> None:
        """Deletes a fetched checkpoint that this node refuses."""
        self._remove_later("a checkpoint that was refused", partial(self.store.remove, manifest.instance))

    def doubt(self, instance: int, why: str) -> bool:
        """Stops using a checkpoint that seems corrupt, until ``read_again``. Returns False if the corruption was known."""
        if instance in self.corrupt or instance in self.doubted:
            return False
        self._alarms.sound("checkpoint-corrupt", CORRUPT, instance, why, instance=instance)
        self.server.forget(instance)
        self.doubted.append(instance)
        if instance == self.newest_instance:
            self.newest = self.server.best
        return True

    async def read_again(self, instance: int) -> None:
        """Verifies a suspect checkpoint. Uses it again if it is intact, and sets it aside if the corruption is real."""
        reading = self._tasks.submit(partial(self._verify_or_set_aside, instance))
        error = await reading.error()
        self.doubted.remove(instance)
        if error is not None:
            logger.error("the corrupt checkpoint of instance %d could not be set aside: %s", instance, error)
        elif (manifest := reading.result()) is not None:
            logger.warning("the checkpoint of instance %d was read again and verifies, so it is kept", instance)
            self._offer(manifest)

    def doubt_again(self, instance: int) -> bool:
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
