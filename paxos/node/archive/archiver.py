"""Keeps the archive of a node current. Once a second, it uploads the new chosen values of all its groups as one pack.

Background threads read the values from the log. So no write waits for the archive, and any node can resume where another node
stopped (rule 74).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from paxos.errors import PaxosError, StorageError, group_title, listed
from paxos.group.system.records import EMPTY
from paxos.group.tasks.completion import NOBODY
from paxos.group.tasks.runner import Task, Tasks
from paxos.native.log._log_tail import LogTail
from paxos.node.archive.archive_format import VOLUME_PACKS, Run, Volume
from paxos.node.archive.backlog import Backlog, Coverage, read_coverage, read_gaps
from paxos.node.archive.checkpoint_uploads import LATEST_SHARE, CheckpointUploads, index_of
from paxos.node.archive.pruning import prune
from paxos.node.archive.store_requests import PAUSE_SECONDS, StoreRequests
from paxos.node.archive.uploaders import Uploaders
from paxos.node.cluster.groups import Groups

#: The bytes of values that fill a pack, and that fill a volume. A restore may read a whole volume for one value.
PACK_BYTES, VOLUME_BYTES = 16 << 20, 512 << 20
#: The ns between two checks of the archive's identity. Somebody may have emptied the location.
CLAIM_EVERY_NS: Final = 30 * 10**9
#: The interval between audits, which also prune, as a share of the retention window. The first interval is a tenth as long.
AUDIT_SHARE: Final = 1 / 28
#: Seconds for which a write may wait for the archive without an alarm.
BEHIND_SECONDS = 120.0
#: The ns for which a closing node waits for the archive, and the ns between two checks during that wait.
FLUSH_NS, FLUSH_STEP_NS = 3 * 10**9, 10**8


class Archiver:
    """Maintains the archive on behalf of one node. Use it on the applying thread only."""

    def __init__(
        self,
        groups: Groups,
        tasks: Tasks,
        backlog: Backlog,
        uploaders: Uploaders,
        requests: StoreRequests,
        checkpoints: CheckpointUploads,
    ) -> None:
        self._groups, self._tasks = groups, tasks
        self._engine, self._alarms = groups.first.engine.node, groups.first.alarms
        self.backlog, self._uploaders, self._requests, self._checkpoints = backlog, uploaders, requests, checkpoints
        self._uploading: Task | None = None
        self._auditing: Task | None = None
        self._tail: LogTail | None = None
        self._volumes: dict[bool, Volume] = {}  # keyed by whether their values can expire
        self._claim_at = self._stepped_at = 0
        self._audit_at = tasks.now() + int(requests.window * AUDIT_SHARE * 1e8)
        self._noted = 0  # the archive knows the moves up to this revision of the table of groups
        self._behind = self._unreadable = False
        self._unrenewed: list[int] = []  # the groups that keep the alarm archive-unrenewed active
        self._flush: tuple[int, dict[int, int]] | None = None  # the end of the wait, and the watermarks to wait for

    def step(self, changed: Iterable[int]) -> None:
        """Call this once a second, with the groups that may have new values."""
        now = self._stepped_at = self._tasks.now()
        if not self._engine.bootstrapped() or self._groups.first.state.outside is not None:
            return  # a removed node receives no ArchiveUpdate, so it must leave the queue of uploaders
        self.backlog.look(changed)
        self._decline_troubled()
        self._uploaders.tell()
        if self._uploading is None or self._uploading.done():
            self._uploading = self._tasks.start(self._upload())
        if self._uploaders.archive is not None and self._flush is None:
            self._checkpoints.consider(self.backlog.pending)
            if now >= self._audit_at and (self._auditing is None or self._auditing.done()):
                self._audit_at = now + int(self._requests.window * AUDIT_SHARE * 1e9)
                self._auditing = self._tasks.start(self._audit())
        self._check_age()
        if not any(map(self._checkpoints.is_old, self._unrenewed)):
            self._unrenewed = []
            self._alarms.end("archive-unrenewed")

    def archive_id(self) -> int | None:
        """Returns ``Uploaders.archive``. Thread-safe."""
        return self._uploaders.archive

    def flushed(self) -> bool:
        """Returns whether a closing node may stop: its values are archived, or the wait has timed out."""
        now = self._tasks.now()
        if self._flush is None:
            self.backlog.look(self.backlog.groups)
            self._flush = now + FLUSH_NS, {id_: each.chosen() for id_, each in self.backlog.pending.items()}
        until, goals = self._flush
        if now >= until or self._requests.failing or all(self.backlog.of(id_).end >= end for id_, end in goals.items()):
            return True
        if now >= self._stepped_at + FLUSH_STEP_NS:
            self.step(())
        return False

    def _decline_troubled(self) -> None:
        for id_, tracked in self.backlog.pending.items():
            if (group := tracked.group).closed or self._uploaders.archive is None:
                continue
            # The tail may still hold values that the log has lost, but it cannot upload them while a request is stuck.
            reads = self._tail is not None and self._tail.follows(id_) and not self._requests.stuck
            lacks = not reads and group.engine.first_instance() > self.backlog.of(id_).end
            if self.backlog.hands_over(id_) and not (lacks or self._unreadable):
                self._uploaders.accept(id_)
            elif lacks or group.error is not None or group.state.outside is not None:
                self._uploaders.decline(id_)

    def _check_age(self) -> None:
        behind = self.backlog.age() > BEHIND_SECONDS
        if behind and not self._behind:
            id_, oldest = min(self.backlog.pending.items(), key=lambda each: each[1].waiting[0][1])
            why = next(iter(self._requests.failing.values()), "the uploads are too slow, or they hang")
            if not self._requests.failing and (has := self.backlog.of(id_)).first > has.checkpoint:
                why = "it needs a checkpoint: " + self._checkpoints.failed_uploads.get(id_, ["none has arrived yet"])[0]
            if self.backlog.is_foreign(oldest):
                why = "it has instances that this cluster lacks. If the disks were copied or set back, name a new location"
            text = "writes of %s have waited for the archive for more than %.0f s, because %s"
            self._alarms.sound(
                "archive-behind", text, group_title(oldest.group.name), BEHIND_SECONDS, why, level=logging.ERROR
            )
        elif not behind:
            self._alarms.end("archive-behind")
        self._behind = behind

    # -- values

    def _own(self) -> list[int]:
        """Returns the groups whose values this node should upload now."""
        lacking = [id_ for id_, each in self.backlog.pending.items() if each.waiting[-1][0] > self.backlog.of(id_).end]
        return list(filter(self._uploaders.uploads, lacking))

    async def _upload(self) -> None:
        if not self._claim_at or (self._tasks.now() >= self._claim_at and self._own()):
            await self._claim()
        if self._uploaders.uploads(0):  # a node may upload the first class of a kind before it has applied it
            with suppress(OSError):  # the upload of the next pack reports the error
                await self._requests.put_typed_kinds()
            self._note_moves()
        at_end = False
        while not at_end and (own := self._own()) and not self._groups.starting:
            if (tail := self._tail) is None or any(tail.follows(id_) is False for id_ in own):
                tail = self._tail = self._engine.tail(self._start_of)
            dropped = [id_ for id_ in own if self.backlog.groups[id_].group.closed]
            runs = []
            try:
                at_end = await self._read(tail, own)
                await self._put(runs := [Run(*each) for each in tail.take()])
                self._unreadable = False
            except OSError as error:
                self._unreadable = True
                if runs:  # the tail would not return these runs again
                    self._tail = None
                self._uploaders.step_back()
                for id_ in own:  # even a node that has declined these groups is a better uploader
                    self._uploaders.decline(id_)
                self._alarms.log(logging.ERROR, "this node cannot read its files for the archive: %s", error)
                await self._tasks.sleep(PAUSE_SECONDS[-1])
                return
            if at_end:
                self._report_gap([id_ for id_ in dropped if id_ in self.backlog.pending], "it was dropped meanwhile")
                for id_ in dropped:
                    self.backlog.forget(id_)

    def _note_moves(self) -> None:
        """Causes a pack if groups have left all nodes of this archive. Only a pack can say so, and these nodes may be idle."""
        revision = self._groups.table.revision
        if self._noted != revision and self.backlog.moved_from(self._uploaders.windows):
            with suppress(PaxosError):  # the next call tries again
                self._groups.first.proposals.submit_cluster_record(NOBODY, EMPTY, 1.0)
        else:
            self._noted = revision

    def _start_of(self, id_: int) -> tuple[int, int] | None:
        has = self.backlog.of(id_)
        return (has.end, has.chain) if self._uploaders.uploads(id_) else None

    async def _read(self, tail: LogTail, own: list[int]) -> bool:
        """Reads the values for one pack. Returns whether the end of the log was reached."""
        watermarks = {id_: self.backlog.groups[id_].watermark() for id_ in own}
        span = self._engine.log_span()
        while not await self._tasks.run(partial(tail.read, *span, PACK_BYTES)):
            if tail.size >= PACK_BYTES:
                return False
        for id_, watermark in watermarks.items():
            tail.confirm(id_, *watermark)
        return True

    async def _put(self, runs: list[Run]) -> None:
        if self._gaps(runs):  # another node may have uploaded more than this node knows
            await self._find_gaps(self._note_all((await self._requests.make(read_coverage))[0]))
        for id_ in self._gaps(runs):  # this node may have caught up from a checkpoint, while a peer has the values
            self._uploaders.decline(id_)
        await self._requests.put_typed_kinds()
        # A volume expires as a whole, and a group without snapshots needs all its values for ever.
        groups = self.backlog.groups
        lasting = {
            run.group for run in runs if run.group in groups and not groups[run.group].group.checkpoints.supported
        }
        await self._put_pack([run for run in runs if run.group in lasting], expires=False)
        await self._put_pack([run for run in runs if run.group not in lasting], expires=True)

    async def _put_pack(self, runs: list[Run], *, expires: bool) -> None:
        groups = self.backlog.groups
        runs = [run for run in runs if run.group in groups]
        if len(own := [run for run in runs if self._uploaders.uploads(run.group)]) < len(runs):
            self._tail = None
        if not (runs := [run for run in own if self.backlog.of(run.group).may_lack(run)]):
            return
        date, volume = self._uploaders.date(), self._volumes.get(expires)
        # Another node may start archiving these groups concurrently, from a different instance. Each node reads the archive after
        # its upload, so the later node sees both. To save requests, a running uploader skips this for newly created groups.
        begun = {run.group for run in runs if not self.backlog.of(run.group).end and (run.first or volume is None)}
        is_full = volume is None or volume.packs == VOLUME_PACKS or volume.size >= VOLUME_BYTES
        if volume is None or is_full or date.steady - volume.begun.steady > self._requests.window * LATEST_SHARE * 1000:
            volume = self._volumes[expires] = Volume(self._requests.unique(), date)
        head = index_of([groups[run.group] for run in runs], date.steady, self._uploaders.windows)
        self._noted = self._groups.table.revision
        head.rows.update(self.backlog.moved_from(head.nodes))
        name, head = volume.add(runs, replace(head, reached=self.backlog.reached()))
        # Report a gap before the upload: this process may end before the store answers, and no other node would notice it.
        self._report_gap(self._gaps(runs), "the log no longer had these values")
        await self._requests.make(lambda archive: archive.put(name, head, runs), sum(len(run.data) for run in runs))
        await self._find_gaps(begun)  # do this before sending ArchiveUpdate: its receivers do not search for gaps
        for run in runs:
            coverage = self.backlog.of(run.group).with_values(run, len(run.data), 1, date.steady)
            self._uploaders.uploaded(run.group, coverage)
        self._uploaders.tell()

    def _gaps(self, runs: list[Run]) -> list[int]:
        """Returns the groups whose runs are not contiguous with the archived values."""
        gaps, reached = {}, {run.group: self.backlog.of(run.group) for run in runs}
        for run in runs:
            has = reached[run.group]
            tracked = self.backlog.groups.get(run.group)
            has_begun = has.restorable or has.first < has.end or (tracked is not None and tracked.first <= has.end)
            if has_begun and run.first >= has.end and (run.first, run.first_chain) != (has.end, has.chain):
                gaps[run.group] = True
            reached[run.group] = has.merged(Coverage(run.first, run.end, run.chain))
        return list(gaps)

    async def _find_gaps(self, ids: set[int]) -> None:
        if ids:
            self._report_gap(sorted(ids & await self._requests.make(read_gaps)), "no node has uploaded these values")

    def _report_gap(self, ids: Iterable[int], why: str) -> None:
        groups = [self.backlog.groups[id_].group for id_ in ids if id_ in self.backlog.groups]
        for group in groups:
            if self.backlog.of(group.id).restorable:
                self._checkpoints.demand(group.id)
        if groups:
            self._alarms.sound(
                "archive-gap",
                "the archive has a gap in %s: %s. A living group begins again with a checkpoint. `paxos backup list` shows "
                "which moments can be restored",
                listed([group_title(group.name) for group in groups]), why, level=logging.ERROR,
            )  # fmt: skip

    # -- the archive as a whole

    async def _claim(self) -> None:
        cluster_token, unique, date = self._engine.cluster_token(), self._requests.unique(), self._uploaders.date()
        numbers = await self._requests.make(lambda archive: archive.claim(cluster_token, unique, date), 0)
        # If the number has changed, check again soon: another node may be adding a lower number.
        if numbers[0] == self._uploaders.archive:
            self._claim_at = self._tasks.now() + CLAIM_EVERY_NS
            return
        with suppress(StorageError):  # the audit reports a failure. Renew now: this process may end before an audit
            await self._requests.once(lambda archive: archive.renew_descriptions(date))
        coverage, steady = await self._requests.make(read_coverage)
        if self._uploaders.archive not in (None, *numbers):
            self._checkpoints.cancel()
            self.backlog.reset()
            self._tail, self._volumes = None, {}
            self._requests.forget_typed_kinds()
            self._report_gap(self.backlog.groups, "its location was emptied, or is another volume now")
        suspects = self._note_all(coverage)
        self._uploaders.enter(numbers[0], steady)
        self._uploaders.tell()
        self._checkpoints.consider(self.backlog.groups)
        await self._find_gaps(suspects)
        with suppress(StorageError):  # the audit retries the renewal, and reports a failure
            await self._checkpoints.renew()

    def _note_all(self, coverage: dict[int, Coverage]) -> set[int]:
        """Records coverage. Returns the groups that need a checkpoint: their uploader may have died before reporting a gap."""
        for id_, has in coverage.items():
            self.backlog.note(id_, has)
        return {id_ for id_, has in coverage.items() if has.first > has.checkpoint}

    def _report_unrenewed(self, ids: list[int]) -> None:
        # In a folder, ignore groups that cannot make checkpoints: no lifecycle rule deletes their objects, and a permanent alarm
        # would only hide other alarms.
        if self._requests.is_folder:
            ids = [id_ for id_ in ids if self.backlog.groups[id_].group.checkpoints.supported]
        if ids and set(ids) != set(self._unrenewed):
            groups = [self.backlog.groups[id_].group for id_ in ids]
            why = (
                groups[0].checkpoints.why_impossible()
                or self._checkpoints.failed_uploads.get(ids[0], ["none has arrived yet"])[0]
            )
            self._alarms.sound(
                "archive-unrenewed",
                "the renewal of %s in the archive is overdue. Turn off each rule of the bucket that deletes old objects. "
                "The renewal of %s needs a checkpoint: %s",
                listed([group_title(group.name) for group in groups]), group_title(groups[0].name), why, level=logging.ERROR,
            )  # fmt: skip
        self._unrenewed = ids

    async def _audit(self) -> None:
        """Renews and prunes the archive. Replaces lost objects, such as those deleted by a lifecycle rule of the bucket."""
        self._checkpoints.consider(self.backlog.groups)
        self._requests.undeleted.clear()
        believed = {id_: self.backlog.of(id_).restorable for id_ in self.backlog.groups if self._uploaders.uploads(id_)}
        clock, unique, table = self._uploaders.date, self._requests.unique(), self._groups.table
        try:
            self._report_unrenewed(await self._checkpoints.renew())
            if 0 in believed:
                corruption = await self._requests.once(lambda archive: prune(archive, clock, unique, table.was_dropped))
                self._report_gap(corruption, listed(list(corruption.values())))
                await self._requests.once(lambda archive: archive.renew_descriptions(clock()))
            if believed:
                found = (await self._requests.once(read_coverage))[0]
                lost = [id_ for id_, end in believed.items() if found.get(id_, Coverage()).restorable < end]
                self._report_gap(lost, "objects are missing")
                if not await self._requests.once(lambda archive: archive.typed_kinds([])):
                    self._requests.forget_typed_kinds()
                    await self._requests.put_typed_kinds()
                self._claim_at = 0  # claim again: otherwise an idle cluster would not notice an emptied location
            if undeleted := self._requests.undeleted:
                raise StorageError(f"{undeleted[0]}. If the bucket locks its objects, set ?days= to at least that time")
        except StorageError as error:
            self._alarms.sound(
                "archive-unpruned", "the archive could not be renewed or pruned: %s", error, level=logging.ERROR
            )
        else:
            self._alarms.end("archive-unpruned")
