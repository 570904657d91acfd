"""Decides when the archive needs a new checkpoint of a group, and uploads it (rule 75).

A restore from the *archive*, the continuous backup, loads a checkpoint and replays the archived values after it. So a group
needs a new checkpoint after a gap in these values, after an upgrade, when the replay would cost too much, and so that old
objects can expire. Even an idle group gets a *renewal*, because a bucket may delete objects by their age. The *window* is the
retention period. archiver.py calls :meth:`CheckpointUploads.consider` once a second, and each upload is a task:

    due? --> compare the replicas again --> make a checkpoint, --> wait for the checks, --> upload --> publish
             (only an idle group)           or take the newest     and for the values       the parts

**Why it waits.** The replicas of a group compare checksums of their results, and *digests* of their states, through the log.
These are the *checks*. A node whose state has diverged stops at the next check. But if it had uploaded a checkpoint by then,
each later restore would begin with its wrong state. So a checkpoint is uploaded only after the checks have confirmed it.

If an attempt fails, this node leaves the group to the other nodes for a while; see uploaders.py.
"""

import enum
import itertools
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from operator import methodcaller
from typing import Final, NamedTuple

import msgspec

from paxos.errors import CorruptCheckpoint, PaxosError, StorageError, error_repr
from paxos.group.backups.backup_format import BackupHead, framed, saved_group
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.snapshot import position_of
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.records import CheckAgain
from paxos.group.system.skip_list import UNDECIDED
from paxos.group.tasks.runner import Future, Task, Tasks
from paxos.node.archive.archive_format import ArchiveIndex, ClusterArchive, Saved
from paxos.node.archive.backlog import Backlog, Tracked, read_ages
from paxos.node.archive.store_requests import StoreRequests
from paxos.node.archive.uploaders import DECLINED_NS, Uploaders

#: The bytes of a checkpoint in one object.
PART_BYTES = 8 << 20
#: A checkpoint is due when the cost of the newer values reaches both the size of the last checkpoint and this many bytes.
LEAST_COST_BYTES = 64 << 20
#: The minimum delay before replay cost triggers a new checkpoint, as a share of the retention window (default: an hour).
SOONEST_SHARE: Final = 1 / 168
#: Values expire only below a checkpoint. So each value gets a checkpoint within this share of the window (default: a day).
LATEST_SHARE: Final = 1 / 7
#: Even an idle group gets a new checkpoint after RENEW_SHARE of the window. The alarm is raised after OVERDUE_SHARE.
#: So every restore point has a checkpoint less than one window before it, and a bucket may delete objects after two windows.
RENEW_SHARE, OVERDUE_SHARE = 1 / 2, 3 / 4
#: The maximum number of concurrent checkpoint uploads. Most of them wait for their checks.
UPLOADS_AT_ONCE: Final = 16
#: The timeout in ns for the checks to confirm a checkpoint.
CONFIRM_NS: Final = 120 * 10**9


class _RunningUpload(NamedTuple):
    task: Task
    least: int
    """The task uploads a checkpoint of this instance, or of a later one."""


class _FailedUpload(NamedTuple):
    reason: str
    retry_at: int


class _Confirmation(enum.Enum):
    """The verdict of the checks on the state at an instance."""

    CONFIRMED = enum.auto()
    PENDING = enum.auto()
    """A further check is due, or this node cannot tell yet."""
    NEEDS_DIGEST = enum.auto()
    """The digest is missing, and no further check is due. So this node must request one."""


def index_of(groups: list[Tracked], steady: int, nodes: Iterable[int]) -> ArchiveIndex:
    """Returns the head of an object with data of these groups. ``nodes`` share the archive."""
    cluster_token = groups[0].group.engine.node.cluster_token()
    is_copy = any(each.group.agreed.is_copy(cluster_token) for each in groups)
    index = ArchiveIndex(cluster_token, steady, copy=is_copy, nodes=sorted(nodes))
    for each in groups:
        if each.row is not None:
            index.rows[each.row.id] = each.row
        if skips := each.group.applier.machines.skips.instances:
            index.skips[each.group.id] = [pair for at in skips.values() for pair in at.items() if pair[1] != UNDECIDED]
    return index


class CheckpointUploads:
    """Uploads the checkpoints of one node. ``free()`` returns the free bytes on its volume. Use it on the applying thread."""

    def __init__(
        self, backlog: Backlog, uploaders: Uploaders, requests: StoreRequests, tasks: Tasks, free: Callable[[], int]
    ) -> None:
        self._backlog, self._uploaders, self._requests, self._tasks = backlog, uploaders, requests, tasks
        self._free = free
        self._queue: dict[int, None] = {}  # an ordered set of the groups that may need an upload
        # The keys of the following are ids of groups.
        self._in_progress: dict[int, _RunningUpload] = {}
        self._demanded: dict[int, int] = {}  # the minimum instance of the requested checkpoint
        self._old: dict[int, int] = {}  # the instance of the archived checkpoint that needs a renewal
        self._failed: dict[int, _FailedUpload] = {}  # the last attempt, if it has failed

    def why_not_uploaded(self, id_: int) -> str:
        """Returns, for an alarm, why the archive still lacks the checkpoint that a group needs."""
        failed = self._failed.get(id_)
        return "none has arrived yet" if failed is None else failed.reason

    def demand(self, id_: int) -> None:
        """Asks for a new checkpoint, because the archive lacks data that the recorded coverage includes."""
        self._demanded[id_] = self._backlog.of(id_).end

    async def renew(self) -> list[int]:
        """Begins the renewals that are due. Returns the groups whose renewal is overdue. Raises StorageError."""
        newest = {id_: self._backlog.of(id_).checkpoint for id_ in self._backlog.groups}
        ages = await self._requests.once(partial(read_ages, ids=set(newest), now=self._uploaders.date()))
        self._old = {id_: newest[id_] for id_, age in ages.items() if age > RENEW_SHARE * self._requests.window}
        self._queue |= dict.fromkeys(self._old)
        return [id_ for id_ in self._old if ages[id_] > OVERDUE_SHARE * self._requests.window and self.is_old(id_)]

    def is_old(self, id_: int) -> bool:
        """Returns whether a group still waits for its renewal."""
        return id_ in self._backlog.groups and self._old.get(id_) == self._backlog.of(id_).checkpoint

    def cancel(self) -> None:
        """Ends the uploads that are in progress."""
        for upload in self._in_progress.values():
            upload.task.cancel()

    def consider(self, ids: Iterable[int]) -> None:
        """Begins the uploads that these groups need, now or in a later call. Call this once a second."""
        for id_, (task, least) in list(self._in_progress.items()):
            if task.done() or self._pins_needed_space(id_, least):
                task.cancel()
                del self._in_progress[id_]
        self._queue |= dict.fromkeys([*ids, *self._demanded])
        for id_ in list(self._queue):
            if len(self._in_progress) >= UPLOADS_AT_ONCE or self._requests.failing:
                return
            del self._queue[id_]
            tracked = self._backlog.groups.get(id_)
            if tracked is None or tracked.group.closed:
                self._demanded.pop(id_, None)
                self._failed.pop(id_, None)
            elif id_ not in self._in_progress:
                needed = self._needed_instance(tracked.group)
                if needed is not None:
                    self._in_progress[id_] = _RunningUpload(self._tasks.start(self._attempt(tracked, needed)), needed)

    def _pins_needed_space(self, id_: int, least: int) -> bool:
        """Whether an upload pins an old checkpoint that the node would otherwise delete, while disk space is short."""
        if (tracked := self._backlog.groups.get(id_)) is None:
            return False
        checkpoints = tracked.group.checkpoints
        newer = [each for each in checkpoints.retention.checkpoint_sender.offered if each.instance >= least]
        return len(newer) > 1 and self._free() < 2 * checkpoints.size

    def _needed_instance(self, group: GroupRuntime) -> int | None:
        """Returns the least instance of the checkpoint that this node should upload now, or None if none is due."""
        failed = self._failed.get(group.id)
        if failed is not None and self._tasks.now() < failed.retry_at:
            return None
        if group.id in self._demanded:
            return self._demanded[group.id]
        if not self._uploaders.uploads(group.id):
            return None
        archived = self._backlog.of(group.id)
        if archived.first > archived.checkpoint:  # no checkpoint leads to the archived values, as after a gap
            return archived.first
        if self.is_old(group.id) and group.checkpoints.supported:
            return max(archived.end, archived.checkpoint + 1)
        if archived.end == archived.checkpoint or not group.checkpoints.supported:
            return None
        # After an upgrade, a restore of the newest state should need only the newest code.
        if group.agreed.in_force > max(archived.version, 1):
            return group.applied + 1
        # The age of the oldest value after the archived checkpoint, as a share of the window.
        age = (self._uploaders.date().steady - archived.since) / 1000 / self._requests.window
        is_replay_costly = archived.cost >= max(archived.size, LEAST_COST_BYTES)
        # A checkpoint that the node has anyway will do, if it saves more than half of the replay.
        if is_replay_costly and 2 * group.checkpoints.newest > archived.checkpoint + archived.end:
            return group.checkpoints.newest
        is_due = age > (SOONEST_SHARE if is_replay_costly else LATEST_SHARE)
        return archived.end if is_due else None

    async def _attempt(self, tracked: Tracked, least: int) -> None:
        """Tries once to upload a checkpoint of the instance ``least``, or of a later one."""
        group = tracked.group
        try:
            # A renewal needs a new instance. That instance's pack repeats the old metadata, so the old checkpoint can expire.
            archived = self._backlog.of(group.id).checkpoint
            needs_new_instance = archived == group.applied + 1 and archived < least
            # An idle state may have changed since its last check. Check first: a later check would make a new checkpoint due.
            needs_new_check = (
                group.checks.enabled and not group.applier.machines.results.unrecorded and not group.engine.alone
            )
            if needs_new_instance or needs_new_check:
                if group.checkpoints.why_impossible() is not None:
                    # This raises if checkpoints still fail. Otherwise each attempt would add its request to the log in vain.
                    await self._make_checkpoint(group)
                await self._await_checks(group, group.applied + 2, ask=True)  # the request takes an instance
                least = max(least, group.applied + 1)
            manifest = await self._get_checkpoint(group, least)
            with group.checkpoints.store.pinned(range(manifest.instance, manifest.instance + 1)):
                busy = group.checks.enabled and group.applier.machines.results.unrecorded
                await self._await_checks(group, manifest.instance, ask=busy)
                await self._upload(tracked, manifest)
        except (PaxosError, OSError) as error:
            self._failed[group.id] = _FailedUpload(str(error), self._tasks.now() + DECLINED_NS)
            self._uploaders.decline(group.id)
        else:
            self._failed.pop(group.id, None)
            if self._demanded.get(group.id, 0) <= manifest.instance:
                self._demanded.pop(group.id, None)

    async def _get_checkpoint(self, group: GroupRuntime, least: int) -> Manifest:
        """Returns a local checkpoint of the instance ``least`` or later, and makes one if needed. Raises StorageError."""
        async for _ in self._tasks.attempts(self._tasks.now() + DECLINED_NS):
            has_applied_enough = group.applied + 1 >= least
            if group.checkpoints.newest < least and has_applied_enough:
                await self._make_checkpoint(group)
            if (newest := group.checkpoints.retention.newest) is not None and newest.instance >= least:
                return newest
        raise StorageError(f"this node has not applied instance {least - 1}")

    async def _make_checkpoint(self, group: GroupRuntime) -> None:
        if (why := group.checkpoints.why_impossible(retry=True)) is not None:
            raise StorageError(why)
        made: Future[object] = self._tasks.future()
        group.checkpoint(made, for_backup=True)
        if (error := await made.error()) is not None:  # snapshot() may raise any exception
            raise StorageError(error_repr(error))

    async def _await_checks(self, group: GroupRuntime, instance: int, *, ask: bool) -> None:
        """Waits until the checks have confirmed ``instance``, and the values below it are archived. Raises StorageError.

        It requests a digest whenever no check is due. With ``ask``, it also requests one at once: busy groups take few digests.
        """
        applier = group.applier

        def confirmation() -> _Confirmation:
            if applier.stopped or applier.suspended or applier.unverified() or applier.applied + 1 < instance:
                return _Confirmation.PENDING
            if group.checks.confirms(instance):
                return _Confirmation.CONFIRMED
            return _Confirmation.PENDING if applier.machines.results.unrecorded else _Confirmation.NEEDS_DIGEST

        deadline = self._tasks.now() + CONFIRM_NS
        async for _ in self._tasks.attempts(deadline, first=0.1, most=0.5):
            if group.closed or applier.stopped or applier.machines.skips.contains_skipped(instance):
                break
            if ask:
                await group.proposals.commit(CheckAgain().encode(), self._tasks.now() + DECLINED_NS)
            answer: Future[_Confirmation] = Future()
            applier.when_idle(partial(lambda answer: answer.set_result(confirmation()), answer))
            is_confirmed = await answer.wait(deadline) and answer.result() is _Confirmation.CONFIRMED
            # Wait until the values below the checkpoint are archived. Otherwise the next uploader would skip them.
            if is_confirmed and self._backlog.of(group.id).end >= instance:
                return
            ask = answer.done() and answer.result() is _Confirmation.NEEDS_DIGEST
        raise StorageError(f"the checks of a majority have not confirmed the checkpoint of instance {instance}")

    async def _upload(self, tracked: Tracked, manifest: Manifest) -> None:
        """Uploads the full parts of a checkpoint, and then the object with the rest, which makes it visible to a restore."""
        group = tracked.group
        date = self._uploaders.date()
        store = group.checkpoints.store
        first = msgspec.json.encode(BackupHead(manifest.cluster_token.hex(), group.node_id, date.wall / 1000, 0))
        records = saved_group(group.id, group.name, manifest, partial(store.piece, manifest))
        stream = framed(itertools.chain([first], records))
        try:
            version, time = await self._tasks.run(partial(position_of, store, manifest))
            saved = Saved(
                group.id, manifest.instance, manifest.chain, version, max(time, 0), manifest.stored, *date,
                self._requests.unique(),
            )  # fmt: skip
            for count in itertools.count():
                part = await self._tasks.run(partial(_next_part, stream))
                if len(part) < PART_BYTES:
                    break  # publish() uploads this last part
                await self._requests.make(methodcaller("put", f"parts/{saved.name}/{count:04x}", None, part))
        except CorruptCheckpoint as error:
            group.checkpoints.on_corruption(manifest.instance, str(error))
            raise
        await self._requests.put_typed_kinds()
        head = index_of([tracked], date.steady, self._uploaders.windows)

        def publish(archive: ClusterArchive) -> bool:
            """Each attempt counts the parts, because a rule of the bucket may delete them during a long outage (rule 76)."""
            if count and len(archive.names(f"parts/{saved.name}")) < count:
                return False
            archive.put(f"checkpoints/{saved.name}", head, (count, part))
            return True

        if not await self._requests.make(publish):
            raise StorageError(f"the archive has lost parts of checkpoint {saved.instance} during its upload")
        self._uploaders.uploaded(group.id, self._backlog.of(group.id).with_checkpoint(saved))


def _next_part(stream: Iterator[bytes]) -> bytes:
    pieces, size = [], 0
    while size < PART_BYTES and (piece := next(stream, None)) is not None:
        pieces.append(piece)
        size += len(piece)
    return b"".join(pieces)
