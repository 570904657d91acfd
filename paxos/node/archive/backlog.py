"""Tracks which instances of each group are archived, and which are not yet.

The *archive* is the continuous backup in an object store; see archiver.py. A restore begins with a checkpoint, and replays the
later values. A group's *coverage* says what the archive has. The node keeps the log from the end of the coverage on.

    find_new_values   the chosen watermark has risen  --> it joins ``Tracked.waiting``, and the group is *pending*
    add_coverage      some node has uploaded          --> the watermarks that are now restorable leave ``waiting``

A *pack* is an object with values, and a *chain checksum* covers all values up to an instance. The *steady time* is the clock of
the archive; see uploaders.py. A group's *row* is its entry in the cluster's table of groups.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.group_table import GroupRow, GroupTable
from paxos.node.archive.archive_format import GONE, ClusterArchive, Date, Run, Saved, Span
from paxos.node.cluster.group_restorer import FIRST_CHAIN_CHECKSUM

#: The replay cost of an instance and a pack, in checkpoint bytes. Higher costs mean faster restores but more checkpoints.
INSTANCE_COST_BYTES, PACK_COST_BYTES = 1 << 10, 12 << 10


class Coverage(NamedTuple):
    """The archive has the instances ``first`` to ``end - 1`` of a group, and no later ones."""

    first: int = 0
    end: int = 0
    chain: int = 0
    """The chain checksum at ``end``."""
    # The instance, the bytes and the version of the newest checkpoint.
    checkpoint: int = 0
    size: int = 0
    version: int = 0
    # The replay cost in bytes of the instances after ``checkpoint``, and the steady time in ms of their first upload.
    cost: int = 0
    since: int = 0

    @property
    def restorable(self) -> int:
        """``end``, or 0 while the checkpoint after a gap is missing."""
        return self.end if self.first <= self.checkpoint else 0

    def may_lack(self, run: Run) -> bool:
        """Returns whether a run is worth an upload. Values below ``first`` may close a gap that another node has left."""
        return run.end > self.end or run.first < min(run.end, self.first)

    def merged(self, other: Coverage) -> Coverage:
        """Returns the combined coverage. The order makes no difference."""
        low, high = (self, other) if self.end < other.end else (other, self)
        first = min(low.first, high.first) if high.first <= low.end else high.first
        newer = max(self, other, key=lambda each: each[3:])  # compares the fields from `checkpoint` on
        return newer._replace(first=first, end=high.end, chain=high.chain)

    def with_values(self, values: Run | Span, size: int, packs: int, steady: int) -> Coverage:
        """Returns the coverage after an upload of ``size`` bytes. Only the instances beyond ``end`` add to the cost."""
        count = values.end - values.first
        new = max(values.end - max(values.first, self.end), 0)
        cost = self.cost + (size + count * INSTANCE_COST_BYTES + packs * PACK_COST_BYTES) * new // max(count, 1)
        grown = self.merged(Coverage(values.first, values.end, values.chain))
        return grown._replace(cost=cost, since=self.since if self.cost else steady)

    def with_checkpoint(self, saved: Saved) -> Coverage:
        """Returns the coverage after the upload of a checkpoint. The instances after it keep their share of the cost."""
        at = saved.instance
        cost = self.cost * max(self.end - at, 0) // max(self.end - self.checkpoint, 1)
        return self.merged(Coverage(at, at, saved.chain, at, saved.size, saved.version, cost, saved.steady))


def read_coverage(archive: ClusterArchive) -> tuple[dict[int, Coverage], int]:
    """Returns the coverage of each group, and the archive's newest steady time. Blocks, and raises StorageError."""
    found: dict[int, Coverage] = defaultdict(Coverage)
    steady = max([notice.date.steady for notice in archive.notices([]).values()], default=0)
    for saved in archive.checkpoints():
        found[saved.group], steady = found[saved.group].with_checkpoint(saved), max(steady, saved.steady)
    later = []
    for _, index in archive.volumes([]):
        steady = max(steady, index.steady)
        for group, spans in index.spans.items():
            later += [(group, span, index.steady) for span in spans if span.end > found[group].end]
    for group, span, at in sorted(later, key=lambda each: each[1].first):
        found[group] = found[group].with_values(span, span.size, int.from_bytes(span.packs).bit_count(), at)
    return dict(found), steady


def read_gaps(archive: ClusterArchive) -> set[int]:
    """Returns the groups whose archived values have a gap. Blocks, and raises StorageError."""
    found = [each for _, index in archive.volumes([]) for each in index.spans.items()]
    gaps, ends = set[int](), dict[int, int]()
    for first, end, group in sorted((span.first, span.end, group) for group, spans in found for span in spans):
        if first > ends.setdefault(group, end):
            gaps.add(group)
        ends[group] = max(ends[group], end)
    return gaps


def read_forks(archive: ClusterArchive) -> set[tuple[int, int]]:
    """Returns each group that has gone on with another history, and its end in the archive. Blocks, and raises StorageError."""
    return {(id_, at - 1) for _, index in archive.volumes([]) if not index.spans for id_, at in index.reached.items()}


def read_ages(archive: ClusterArchive, ids: set[int], now: Date) -> dict[int, float]:
    """Returns the seconds since the newest checkpoint of these groups, or else since their first values.

    Uses the clock that gives the higher age, because objects in a bucket also age while the nodes are down.
    Blocks, and raises StorageError.
    """
    dates = {saved.group: saved.date for saved in archive.checkpoints()}
    if ids - dates.keys():
        for volume, index in archive.volumes([]):
            for id_ in index.spans:
                dates.setdefault(id_, Date(index.steady, int(volume.partition("-")[0], 16)))
    return {id_: max(now.steady - at.steady, now.wall - at.wall) / 1000 for id_, at in dates.items() if id_ in ids}


class WaitingWatermark(NamedTuple):
    """A chosen watermark that is not restorable yet, and the earliest time in ns at which its wait may have begun."""

    watermark: int
    since: int


class Tracked:
    """A group of this node. A dropped group is tracked until its last values are archived."""

    __slots__ = ("first", "group", "row", "waiting")

    def __init__(self, group: GroupRuntime, row: GroupRow | None) -> None:
        self.group, self.row = group, row
        #: The first instance in the group's log when the group started. Earlier instances may predate the archive.
        self.first = group.engine.recovered().first_instance
        #: The oldest comes first.
        self.waiting: deque[WaitingWatermark] = deque()

    @property
    def leaves(self) -> bool:
        """Whether the group moves away from this node, or has done so."""
        return self.row is not None and not self.row.is_on(self.group.node_id)

    def chosen(self) -> int:
        """Returns the end of the values that this node can upload. The last row of a dropped group may be out of date."""
        if self.row and self.row.restoring:
            return 0
        return self.watermark()[0] if self.group.closed else self.group.engine.chosen()

    def watermark(self) -> tuple[int, int]:
        """Returns the chosen watermark, and its chain checksum."""
        group = self.group
        if group.closed and group.state.log_end is not None:  # the tombstone proves that no write is missing
            return group.state.log_end
        if group.closed or (group.applier.chain is not None and group.applied + 1 == self.chosen()):
            return group.applied + 1, group.applier.chain or 0
        status = group.engine.status()  # this takes far longer
        return status.chosen, status.chain


class Backlog:
    """Tracks the groups with unarchived values, and pins their logs. Use it on the applying thread, except for ``age``."""

    def __init__(self, table: GroupTable, now: Callable[[], int]) -> None:
        self._table, self._now = table, now
        self._revision = -1  # of the table, at the last search for new values
        self._searched_at = now()
        self._coverage: dict[int, Coverage] = {}
        self._reached: dict[int, int] = {}  # by group that is not here: the highest watermark that a peer has reported
        self._new_groups: list[int] = []
        self.groups: dict[int, Tracked] = {}
        #: The groups with chosen values that cannot be restored from the archive yet.
        self.pending: dict[int, Tracked] = {}
        #: The archived coverage of each group whose log is not yet compared with it. This node uploads none of these groups.
        self.unchecked: dict[int, Coverage] = {}

    def watch(self, group: GroupRuntime) -> None:
        """Call this before a group starts."""
        self.groups[group.id] = Tracked(group, self._table.rows.get(group.id))
        self.pending.pop(group.id, None)
        self._new_groups.append(group.id)
        group.checkpoints.retention.keep_log_for_archive(self.of(group.id).end)

    def of(self, id_: int) -> Coverage:
        """Returns the archive's coverage of a group. The history of a restored group begins with its first checkpoint."""
        if (known := self._coverage.get(id_)) is not None:
            return known
        row = tracked.row if (tracked := self.groups.get(id_)) else None
        return Coverage(row.start, row.start, FIRST_CHAIN_CHECKSUM) if row and row.start else Coverage()

    def add_coverage(self, id_: int, coverage: Coverage) -> None:
        """Merges new coverage of a group into the known coverage."""
        coverage = self._coverage[id_] = coverage.merged(self.of(id_))
        if (tracked := self.groups.get(id_)) is not None:
            if not tracked.group.closed:
                tracked.group.checkpoints.retention.keep_log_for_archive(coverage.end)
            self._remove_archived(id_, tracked)

    def note_chosen(self, id_: int, chosen: int) -> None:
        """Records the chosen watermark of another node, which may be unable to upload its values to this archive."""
        if id_ in self._coverage and (id_ not in self.groups or self.groups[id_].leaves):
            self._reached[id_] = max(self._reached.get(id_, 0), chosen)

    def reached(self) -> dict[int, int]:
        """Returns ``ArchiveIndex.reached``. It tells a restore whether a group is idle, or its uploads have stopped."""
        lacking = {id_: end for id_, end in self._reached.items() if end > self.of(id_).end}
        return lacking | dict.fromkeys(filter(self._table.was_dropped, self._coverage.keys() - self._table.rows), GONE)

    def moved_from(self, nodes: Collection[int]) -> dict[int, GroupRow]:
        """Returns the rows of the archived groups that are on none of these nodes any more."""
        rows = self._table.rows.copy().items()
        return {id_: row for id_, row in rows if row.placement and id_ in self._coverage and not row.is_on(*nodes)}

    def must_upload_before_leaving(self, id_: int) -> bool:
        """Returns whether a leaving group has unarchived values here. Its new nodes may have only a checkpoint of them."""
        return (tracked := self.groups.get(id_)) is not None and tracked.leaves and tracked.chosen() > self.of(id_).end

    def require_check(self, coverage: dict[int, Coverage]) -> None:
        self.unchecked = {id_: has for id_, has in coverage.items() if has.end}

    def reset(self) -> None:
        """Call this if the archive was replaced, or has another history."""
        self._coverage.clear()
        self._new_groups += self.groups

    def find_new_values(self, changed: Iterable[int]) -> None:
        """Looks for new values in the groups that may have ``changed`` since the last call."""
        since, self._searched_at = self._searched_at, self._now()
        if self._revision != self._table.revision:
            self._revision, changed = self._table.revision, self.groups
        ids, self._new_groups = dict.fromkeys([*changed, *self._new_groups, *self.pending]), []
        for id_ in ids:
            if (tracked := self.groups.get(id_)) is None:
                continue
            tracked.row = self._table.rows.get(id_, tracked.row)
            waiting, chosen = tracked.waiting, tracked.chosen()
            if not waiting or chosen > waiting[-1].watermark:
                # Merge nearby entries, so that the queue stays short during a long outage.
                if waiting and since - waiting[-1].since < (since - waiting[0].since) // 16:
                    waiting[-1] = WaitingWatermark(chosen, waiting[-1].since)
                else:
                    waiting.append(WaitingWatermark(chosen, since))
            self.pending[id_] = tracked
            self._remove_archived(id_, tracked)

    def _remove_archived(self, id_: int, tracked: Tracked) -> None:
        """Ends the wait of the watermarks that are restorable now. Forgets a closed group that needs no more uploads."""
        coverage, waiting = self.of(id_), tracked.waiting
        while waiting and waiting[0].watermark <= coverage.restorable:
            waiting.popleft()
        if not waiting:
            self.pending.pop(id_, None)
        # If a group has moved away, the other nodes upload its remaining values.
        if tracked.group.closed and (id_ in self._table.rows or tracked.chosen() <= coverage.end):
            self.forget(id_)

    def forget(self, id_: int) -> None:
        """Stops tracking a closed group."""
        self.groups.pop(id_, None)
        self.pending.pop(id_, None)

    def age(self) -> float:
        """Returns the seconds for which the oldest write has waited for the archive."""
        now = self._now()
        firsts = [waiting[0].since for each in self.pending.copy().values() if (waiting := each.waiting.copy())]
        return (now - min(firsts, default=now)) / 1e9
