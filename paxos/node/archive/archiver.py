"""Ships the log of a node to the *archive*, the continuous backup in an object store, like PostgreSQL's WAL archiver (rule 74).

node_runtime.py calls :meth:`Archiver.step` once a second. Background threads read the chosen values back from the log files, so
no write waits for the archive, and any node can resume where another node stopped. A step starts these tasks:

    upload    claim the archive --> read the new values of all groups from the log --> put them as one object, a *pack*
    audit     a few times per retention window: renew old objects, prune expired ones, and look for lost ones

To *claim* the archive is to check that it belongs to this cluster, and that nobody has emptied or replaced it. A *run* has
consecutive values of one group, and a *volume* is a series of packs; see archive_format.py. Three other parts help:

    backlog.py              the *coverage* of each group, which says what the archive has; and the writes that wait for it
    uploaders.py            which node uploads which group. A node *declines* a group to leave it to the others
    checkpoint_uploads.py   the checkpoints, with which a restore begins

**Why no agreement is needed.** Only chosen values are uploaded, so two uploaders merely repeat each other's work. Values may
still be missing, for example if the nodes had to delete their logs during a long outage of the store. Such a *gap* raises an
alarm, and the group begins again with a checkpoint. Each run has chain checksums, so no restore crosses a gap unnoticed.

**One history.** Disks that were copied or set back to a snapshot keep the id of the cluster, but choose other values. So a node
compares each group's log with the archive before it uploads that group. At such a *fork*, it stops archiving there (rule 74).

The group with the id 0 is the *first group*, which has the cluster's metadata. Its uploader also prunes the archive.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from paxos.errors import NotAvailable, PaxosError, StorageError, group_title, listed
from paxos.group.system.records import EMPTY
from paxos.group.tasks.completion import NOBODY
from paxos.group.tasks.runner import Future, Task, Tasks
from paxos.native.log._log_tail import LogTail
from paxos.node.archive.archive_format import VOLUME_PACKS, ArchiveIndex, Date, Run, Volume
from paxos.node.archive.backlog import Backlog, Coverage, Tracked, read_coverage, read_forks, read_gaps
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
#: The seconds for which uploads wait for the comparison of a group with the archive. Then the other groups go on.
COMPARE_SECONDS: Final = 2.0
#: The ns for which a closing node waits for the archive, and the ns between two checks during that wait.
FLUSH_NS, FLUSH_STEP_NS = 3 * 10**9, 10**8


class _Flush(NamedTuple):
    """The wait of a closing node for its last uploads."""

    deadline: int
    watermarks: dict[int, int]
    """By group: the chosen watermark that the archive should reach."""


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
        self._claim_at: int | None = None  # None: claim at the next step, even if there is nothing to upload
        self._stepped_at = 0
        self._audit_at = tasks.now() + int(requests.window * AUDIT_SHARE * 1e8)
        self._archived_revision = 0  # the archive knows the moves of groups up to this revision of the table of groups
        self._archived_nodes = 0  # the number of nodes in the head of the last pack
        self._has_forked = False
        self._may_have_gaps: set[int] = set()  # the groups to check when the present upload ends
        self._is_behind = False  # whether the alarm archive-behind is active
        self._read_failed = False  # whether the last attempt to read the log has failed
        self._unrenewed: list[int] = []  # the groups that keep the alarm archive-unrenewed active
        self._flush: _Flush | None = None  # set when the node begins to close

    def step(self, changed: Iterable[int]) -> None:
        """Call this once a second, with the groups that may have new values."""
        now = self._stepped_at = self._tasks.now()
        if not self._engine.bootstrapped() or self._groups.first.state.outside is not None:
            return  # a removed node receives no ArchiveUpdate, so it must leave the queue of uploaders
        self.backlog.find_new_values(changed)
        if self._has_forked:
            return
        self._decline_troubled_groups()
        self._uploaders.send_update()
        if self._uploading is None or self._uploading.done():
            self._uploading = self._tasks.start(self._upload())
        if self._uploaders.archive is not None and self._flush is None:
            self._checkpoints.consider(self.backlog.pending)
            if now >= self._audit_at and (self._auditing is None or self._auditing.done()):
                self._audit_at = now + int(self._requests.window * AUDIT_SHARE * 1e9)
                self._auditing = self._tasks.start(self._audit())
        self._update_behind_alarm()
        if not any(map(self._checkpoints.is_old, self._unrenewed)):
            self._unrenewed = []
            self._alarms.end("archive-unrenewed")

    def archive_id(self) -> int | None:
        """Returns ``Uploaders.archive``. Thread-safe."""
        return self._uploaders.archive

    def ask_for_checkpoint(self, id_: int, after: int) -> bool:
        """Returns whether the archive has a checkpoint of a group after an instance. If not, its uploader sends the newest."""
        if (is_lacking := self.backlog.of(id_).checkpoint <= after) and self._uploaders.uploads(id_):
            self._checkpoints.demand(id_)
        return not is_lacking

    def flushed(self) -> bool:
        """Returns whether a closing node may stop: its values are archived, or the wait has timed out."""
        now = self._tasks.now()
        if self._flush is None:
            self.backlog.find_new_values(self.backlog.groups)
            self._flush = _Flush(now + FLUSH_NS, {id_: each.chosen() for id_, each in self.backlog.pending.items()})
        is_archived = all(self.backlog.of(id_).end >= end for id_, end in self._flush.watermarks.items())
        if is_archived or now >= self._flush.deadline or self._requests.failing:
            return True
        if now >= self._stepped_at + FLUSH_STEP_NS:
            self.step(())
        return False

    def _decline_troubled_groups(self) -> None:
        """Leaves a group to the other nodes if this node lacks its values, or the group has failed or lost its place here."""
        for id_, tracked in self.backlog.pending.items():
            group = tracked.group
            if group.closed or self._uploaders.archive is None:
                continue
            # The tail may still hold values that the log has lost, but it cannot upload them while a request is stuck.
            tail_has_values = self._tail is not None and self._tail.follows(id_) and not self._requests.stuck
            lacks_values = not tail_has_values and group.engine.first_instance() > self.backlog.of(id_).end
            # If a group moves away, its new nodes may have only a checkpoint. So this node uploads the rest if it can.
            if self.backlog.must_upload_before_leaving(id_) and not lacks_values and not self._read_failed:
                self._uploaders.accept(id_)
            elif lacks_values or group.error is not None or group.state.outside is not None:
                self._uploaders.decline(id_)

    def _update_behind_alarm(self) -> None:
        behind = self.backlog.age() > BEHIND_SECONDS
        if behind and not self._is_behind:
            oldest = min(self.backlog.pending.values(), key=_waiting_since)
            why = self._why_behind(oldest)
            text = "writes of %s have waited for the archive for more than %.0f s, because %s"
            self._alarms.sound(
                "archive-behind", text, group_title(oldest.group.name), BEHIND_SECONDS, why, level=logging.ERROR
            )
        elif not behind:
            self._alarms.end("archive-behind")
        self._is_behind = behind

    def _why_behind(self, tracked: Tracked) -> str:
        if self._requests.failing:
            return next(iter(self._requests.failing.values()))
        archived = self.backlog.of(tracked.group.id)
        if archived.first > archived.checkpoint:
            return "it needs a checkpoint: " + self._checkpoints.why_not_uploaded(tracked.group.id)
        return "the uploads are too slow, or they hang"

    # -- values

    def _groups_to_upload(self) -> list[int]:
        """Returns the groups whose values this node should upload now."""
        lacking = [
            id_ for id_, each in self.backlog.pending.items() if _newest_watermark(each) > self.backlog.of(id_).end
        ]
        return list(filter(self._uploaders.uploads, lacking))

    async def _upload(self) -> None:
        """Brings the archive up to date, as far as that is this node's job."""
        await self._compare_histories()
        if self._has_forked:
            return
        if self._claim_at is None or (self._tasks.now() >= self._claim_at and self._groups_to_upload()):
            await self._claim()
        if self._uploaders.uploads(0):  # a node may upload the first class of a kind before it has applied it
            with suppress(OSError):  # the upload of the next pack reports the error
                await self._requests.put_typed_kinds()
            self._publish_nodes()
        await self._upload_packs()
        await self._find_gaps(self._may_have_gaps)
        self._may_have_gaps = set()

    async def _upload_packs(self) -> None:
        """Uploads packs until the end of the log is reached, or this node has nothing to upload."""
        at_end = False
        while not at_end:
            own = self._groups_to_upload()
            if not own or self._groups.starting:
                return
            # A tail reads the log once, in order. If it has passed over a group that is needed now, a new tail must begin.
            if self._tail is None or any(self._tail.follows(id_) is False for id_ in own):
                self._tail = self._engine.tail(self._start_of)
            tail = self._tail
            dropped = [id_ for id_ in own if self.backlog.groups[id_].group.closed]
            runs = []
            try:
                at_end = await self._read_pack(tail, own)
                runs = [Run(*each) for each in tail.take()]
                await self._put_runs(runs)
                self._read_failed = False
            except OSError as error:
                self._read_failed = True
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

    def _publish_nodes(self) -> None:
        """Makes sure that the archive learns of further nodes that use it, and of groups that have left all these nodes.

        Only the head of a pack can say so, and these nodes may be idle. So this proposes an empty record, which causes a pack.
        """
        revision, nodes = self._groups.table.revision, self._uploaders.windows
        has_moves = self._archived_revision != revision and self.backlog.moved_from(nodes)
        if has_moves or 0 < self._archived_nodes < len(nodes):
            with suppress(PaxosError):  # the next call tries again
                self._groups.first.proposals.submit_cluster_record(NOBODY, EMPTY, 1.0)
        else:
            self._archived_revision = revision

    def _start_of(self, id_: int) -> tuple[int, int] | None:
        """Returns the instance at which the tail begins a group, and the chain checksum before it. None: skip the group."""
        archived = self.backlog.of(id_)
        return (archived.end, archived.chain) if self._uploaders.uploads(id_) else None

    async def _read_pack(self, tail: LogTail, own: list[int]) -> bool:
        """Reads the values for one pack. Returns whether the end of the log was reached."""
        watermarks = {id_: self.backlog.groups[id_].watermark() for id_ in own}
        span = self._engine.log_span()
        while not await self._tasks.run(partial(tail.read, *span, PACK_BYTES)):
            if tail.size >= PACK_BYTES:
                return False
        for id_, watermark in watermarks.items():
            tail.confirm(id_, *watermark)
        return True

    async def _put_runs(self, runs: list[Run]) -> None:
        if self._groups_with_gaps(runs):  # another node may have uploaded more than this node knows
            coverage, _ = await self._requests.make(read_coverage)
            await self._find_gaps(self._record_coverage(coverage))
        # This node may have caught up from a checkpoint, while a peer has the values.
        for id_ in self._groups_with_gaps(runs):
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
        own = [run for run in runs if self._uploaders.uploads(run.group)]
        if len(own) < len(runs):
            self._tail = None  # this node may get these groups back, and the tail would not return their runs again
        runs = [run for run in own if self.backlog.of(run.group).may_lack(run)]
        if not runs:
            return
        date = self._uploaders.date()
        volume = self._volumes.get(expires)
        # Another node may start archiving these groups concurrently, from a different instance. Each node reads the archive after
        # its upload, so the later node sees both. To save requests, a running uploader skips this for newly created groups.
        begun = {run.group for run in runs if not self.backlog.of(run.group).end and (run.first or volume is None)}
        # A run may end below the first archived value. Later packs may close that gap, so `_upload` searches after the last one.
        self._may_have_gaps |= {run.group for run in runs if run.end < self.backlog.of(run.group).first}
        if volume is None or self._is_finished(volume, date):
            volume = self._volumes[expires] = Volume(self._requests.unique(), date)
        head = index_of([groups[run.group] for run in runs], date.steady, self._uploaders.windows)
        self._archived_revision, self._archived_nodes = self._groups.table.revision, len(head.nodes)
        head.rows.update(self.backlog.moved_from(head.nodes))
        name, head = volume.add(runs, replace(head, reached=self.backlog.reached()))
        # Report a gap before the upload: this process may end before the store answers, and no other node would notice it.
        self._report_gap(self._groups_with_gaps(runs), "the log no longer had these values")
        await self._requests.make(lambda archive: archive.put(name, head, runs), sum(len(run.data) for run in runs))
        await self._find_gaps(begun)  # do this before sending ArchiveUpdate: its receivers do not search for gaps
        for run in runs:
            coverage = self.backlog.of(run.group).with_values(run, len(run.data), 1, date.steady)
            self._uploaders.uploaded(run.group, coverage)
        self._uploaders.send_update()

    def _is_finished(self, volume: Volume, now: Date) -> bool:
        """Whether the next pack needs a new volume. A volume expires as a whole, so it must not cover a long time."""
        is_full = volume.packs == VOLUME_PACKS or volume.size >= VOLUME_BYTES
        is_old = now.steady - volume.begun.steady > self._requests.window * LATEST_SHARE * 1000
        return is_full or is_old

    def _groups_with_gaps(self, runs: list[Run]) -> list[int]:
        """Returns the groups whose runs are not contiguous with the archived values."""
        gaps = {}  # an ordered set
        reached = {run.group: self.backlog.of(run.group) for run in runs}
        for run in runs:
            archived = reached[run.group]
            tracked = self.backlog.groups.get(run.group)
            # A group may be older than the archive. Values that its log had lost before the archiving began are no gap.
            log_had_next_value = tracked is not None and tracked.first <= archived.end
            has_begun = archived.restorable or archived.first < archived.end or log_had_next_value
            continues_archive = run.first == archived.end and run.first_chain == archived.chain
            if has_begun and run.first >= archived.end and not continues_archive:
                gaps[run.group] = True
            reached[run.group] = archived.merged(Coverage(run.first, run.end, run.chain))
        return list(gaps)

    async def _find_gaps(self, ids: set[int]) -> None:
        """Reads the indexes of the archive, and reports those of the groups ``ids`` that have a gap there."""
        if ids:
            self._report_gap(sorted(ids & await self._requests.make(read_gaps)), "no node has uploaded these values")

    def _report_gap(self, ids: Iterable[int], why: str) -> None:
        """Raises the alarm for these groups, if any. It demands a checkpoint for those whose coverage does not show the gap."""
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
        """Reads the number that identifies the archive, and writes one if there is none.

        If the number is new to this node, it reads what the archive has, and joins the queue of the archive's uploaders.
        """
        cluster_token = self._engine.cluster_token()
        unique = self._requests.unique()
        date = self._uploaders.date()
        numbers = await self._requests.make(lambda archive: archive.claim(cluster_token, unique, date), 0)
        # If the number has changed, check again soon: another node may be adding a lower number.
        if numbers[0] == self._uploaders.archive:
            self._claim_at = self._tasks.now() + CLAIM_EVERY_NS
            return
        with suppress(StorageError):  # the audit reports a failure. Renew now: this process may end before an audit
            await self._requests.once(lambda archive: archive.renew_descriptions(date))
        coverage, steady = await self._requests.make(read_coverage)
        self.backlog.require_check(coverage)
        await self._compare_histories()
        if self._has_forked:
            return
        was_replaced = self._uploaders.archive is not None and self._uploaders.archive not in numbers
        if was_replaced:
            self._checkpoints.cancel()
            self.backlog.reset()
            self._tail = None
            self._volumes = {}
            self._requests.forget_typed_kinds()
            self._report_gap(self.backlog.groups, "its location was emptied, or is another volume now")
        suspects = self._record_coverage(coverage)
        self._uploaders.enter(numbers[0], steady)
        self._uploaders.send_update()
        self._checkpoints.consider(self.backlog.groups)
        await self._find_gaps(suspects)
        with suppress(StorageError):  # the audit retries the renewal, and reports a failure
            await self._checkpoints.renew()

    async def _compare_histories(self) -> None:
        """Compares the unchecked groups with the archive. A group that lags stays unchecked until it has caught up."""
        unchecked, groups = self.backlog.unchecked, self.backlog.groups
        forks, trimmed = dict[int, int](), set[tuple[int, int]]()

        async def compare(tracked: Tracked, archived: Coverage) -> None:
            group = tracked.group
            with suppress(PaxosError):
                if (chain := await self._own_chain(tracked, archived.end)) == 0:
                    trimmed.add((group.id, archived.end))
                elif chain != archived.chain:
                    forks[group.id] = archived.end
                del unchecked[group.id]

        await self._tasks.gather(compare(groups[id_], unchecked[id_]) for id_ in sorted(unchecked.keys() & groups))
        if trimmed:  # an earlier process may have seen a fork
            forks.update(trimmed & await self._requests.make(read_forks))
        if forks:
            await self._stop_at(forks)

    async def _own_chain(self, tracked: Tracked, end: int) -> int | None:
        """Returns the chain checksum at ``end``. 0: the log begins later. None: the group is up to date, and ends earlier.

        Raises PaxosError if this node cannot tell yet.
        """
        group, deadline = tracked.group, self._tasks.now() + int(COMPARE_SECONDS * 1e9)
        if tracked.chosen() < end and not group.closed:
            caught_up: Future[object] = Future()
            group.reads.submit(caught_up, (), False, group.proposals.machine, "linearizable", None, COMPARE_SECONDS)
            await caught_up
            if tracked.chosen() < end:  # a read misses values that were chosen but never acknowledged. A write does not
                await group.proposals.commit(EMPTY, deadline)
            if tracked.watermark()[0] < end:
                return None
        chosen, chain = tracked.watermark()
        if chosen == end or group.closed:
            return chain if chosen == end else 0
        if not await (answer := group.divergence.chain_after(end - 1)).wait(deadline):
            raise NotAvailable("the group does not answer")
        return answer.result()

    async def _stop_at(self, forks: dict[int, int]) -> None:
        """Stops archiving until the next start. ``forks`` has the archived ends of the groups that have another history."""
        self._has_forked, groups = True, self.backlog.groups
        self._uploaders.leave()
        self._checkpoints.cancel()
        self.backlog.reset()
        self._alarms.sound(
            "archive-forked",
            "this node has stopped archiving. Give `archive` a new location on all nodes, and restart them one by one. Writes go "
            "on. The disks were probably copied, or set back to a snapshot: the archive has another history of %s",
            listed([group_title(groups[id_].group.name) for id_ in forks if id_ in groups]), level=logging.ERROR,
        )  # fmt: skip
        # A pack without values makes these groups end in a gap, so that no restore takes the archived state for the newest one.
        # If the archived history goes on at other nodes, their next values close the gap.
        head = ArchiveIndex(self._engine.cluster_token(), reached={id_: end + 1 for id_, end in forks.items()})
        name, head = Volume(self._requests.unique(), self._uploaders.date()).add([], head)
        await self._requests.make(lambda archive: archive.put(name, head, []), 0)

    def _record_coverage(self, coverage: dict[int, Coverage]) -> set[int]:
        """Records coverage. Returns the groups that need a checkpoint: their uploader may have died before reporting a gap."""
        for id_, has in coverage.items():
            self.backlog.add_coverage(id_, has)
        return {id_ for id_, has in coverage.items() if has.first > has.checkpoint}

    def _report_unrenewed(self, ids: list[int]) -> None:
        # In a folder, ignore groups that cannot make checkpoints: no lifecycle rule deletes their objects, and a permanent alarm
        # would only hide other alarms.
        if self._requests.is_folder:
            ids = [id_ for id_ in ids if self.backlog.groups[id_].group.checkpoints.supported]
        if ids and set(ids) != set(self._unrenewed):
            groups = [self.backlog.groups[id_].group for id_ in ids]
            why = groups[0].checkpoints.why_impossible() or self._checkpoints.why_not_uploaded(ids[0])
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
        # For each group of this uploader: the instance up to which a restore should work. The archive is compared with that.
        believed = {id_: self.backlog.of(id_).restorable for id_ in self.backlog.groups if self._uploaders.uploads(id_)}
        clock = self._uploaders.date
        unique = self._requests.unique()
        table = self._groups.table
        try:
            self._report_unrenewed(await self._checkpoints.renew())
            if 0 in believed:  # this node is the uploader of the first group
                corruption = await self._requests.once(lambda archive: prune(archive, clock, unique, table.was_dropped))
                self._report_gap(corruption, listed(list(corruption.values())))
                await self._requests.once(lambda archive: archive.renew_descriptions(clock()))
            if believed:
                found, _ = await self._requests.once(read_coverage)
                lost = [id_ for id_, end in believed.items() if found.get(id_, Coverage()).restorable < end]
                self._report_gap(lost, "objects are missing")
                if not await self._requests.once(lambda archive: archive.typed_kinds([])):
                    self._requests.forget_typed_kinds()
                    await self._requests.put_typed_kinds()
                self._claim_at = None  # claim again: otherwise an idle cluster would not notice an emptied location
            if undeleted := self._requests.undeleted:
                raise StorageError(f"{undeleted[0]}. If the bucket locks its objects, set ?days= to at least that time")
        except StorageError as error:
            self._alarms.sound(
                "archive-unpruned", "the archive could not be renewed or pruned: %s", error, level=logging.ERROR
            )
        else:
            self._alarms.end("archive-unpruned")


def _waiting_since(tracked: Tracked) -> int:
    """Returns the time in ns since which the oldest write of a pending group has waited for the archive."""
    _, since = tracked.waiting[0]
    return since


def _newest_watermark(tracked: Tracked) -> int:
    """Returns the highest chosen watermark of a pending group that waits for the archive."""
    watermark, _ = tracked.waiting[-1]
    return watermark
