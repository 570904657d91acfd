"""A part of all workloads: the nodes keep an archive during the faults, and the archive has faults, too.

The run copies the archive at random times. At its end, it restores random moments from these copies and from the last archive.
Only then is the history complete: an archive may have values that no node has applied yet.

Restored values, results and states must equal those of the nodes. No object may be corrupt, nothing in the window may expire
(rule 76), and each gap needs an alarm. After the faults, the archive must get the newest state of each living group.
"""

import random
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from itertools import accumulate
from operator import attrgetter
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from paxos.errors import RecoveryRefused
from paxos.group.system.agreed import wall_of
from paxos.node.archive import archive_format, archiver, checkpoint_uploads
from paxos.node.archive.archive_format import GONE, Archive, ClusterArchive
from paxos.node.archive.uploaders import Uploaders
from paxos.offline.backups.archive_catalog import ArchivedGroup, Catalog, list_archive
from paxos.offline.backups.archive_reader import ArchiveSource, group_in_archive
from paxos.offline.moments import Moment, wall_at
from paxos.offline.stopped_node import silent
from paxos.testing.cluster import EPOCH_NS, MS, SECOND, Cluster, SimReplica, Violation
from paxos.testing.faults import Faults
from paxos.testing.simarchive import SimStore
from simulation.restored_states import check_state, length_of

__all__ = ["Archives", "archiving", "has_archive", "is_listed"]

#: The share of the seeds with an archive, unless the plan decides.
ARCHIVE_SHARE: Final = 0.2
#: The archive must be current this many simulated seconds after a run. Failed checkpoints are repeated after 60, and 30 more.
CURRENT_WITHIN_SECONDS: Final = 150
#: The seconds that an archive keeps. A URL allows no fewer than the first.
WINDOW_SECONDS: Final = 8.64, 8.64, 20, 604800
#: So many groups are restored from each copy of the archive.
RESTORES: Final = 2


def has_archive(seed: int) -> bool:
    return random.Random(f"has archive {seed}").random() < ARCHIVE_SHARE


@contextmanager
def archiving(seed: int) -> Iterator[Archives]:
    """Makes the objects of archives so small that a short run has all their kinds."""
    archives, dice = Archives(seed), random.Random(f"archive sizes {seed}")
    packs, summed = dice.choice([(4, 2), (9, 3), (archive_format.VOLUME_PACKS, archive_format.PACKS_PER_INDEX)])
    report_gap = archiver.Archiver._report_gap

    def note_gap(self: archiver.Archiver, ids: Iterable[int], why: str) -> None:
        archives.alarmed.update(ids := [id_ for id_ in ids if id_ in self.backlog.groups])
        report_gap(self, ids, why)

    def noting_clocks(change: Callable[..., None]) -> Callable[..., None]:
        def changed(*arguments: object) -> None:
            change(*arguments)
            archives.note_clocks()

        return changed

    with (
        # A wrong clock may be right again before the next regular look.
        patch.object(SimReplica, "set_wall_clock", noting_clocks(SimReplica.set_wall_clock)),
        patch.object(Uploaders, "enter", noting_clocks(Uploaders.enter)),
        patch.multiple(archive_format, VOLUME_PACKS=packs, PACKS_PER_INDEX=summed),
        patch.multiple(archiver, VOLUME_PACKS=packs, PACK_BYTES=dice.choice([8 << 10, 16 << 20])),
        patch.multiple(
            checkpoint_uploads, PART_BYTES=dice.choice([500, 8 << 20]), LEAST_COST_BYTES=dice.choice([1, 64 << 20])
        ),
        patch.object(archiver.Archiver, "_report_gap", note_gap),  # the text of the alarm names only a few groups
    ):
        yield archives


def _lag_of(replica: SimReplica) -> float:
    """Returns the seconds for which a write has waited for the archive at a member. A removal may end long after the faults."""
    if not replica.up or replica.runtime.cluster.own_membership.removed:
        return 0
    return replica.runtime.survey.archive_lag() or 0


class _Copy(NamedTuple):
    """The archive at a simulated time in ns."""

    at: int
    archive: Archive


class _Clocks(NamedTuple):
    """How wrong the clocks are at a simulated time. All numbers are ns."""

    at: int
    jumped: int
    """The sum of all jumps of steady clocks so far."""
    spread: int
    """How far the steady times of the nodes differ. A node that has just started may be behind."""
    skews: list[int]
    """How far each wall clock is ahead."""


class Archives:
    """The faults and the checkers of the archive of one run. Give ``url`` to the nodes. ``hits`` counts what happened."""

    def __init__(self, seed: int) -> None:
        self._dice = random.Random(f"archive {seed}")
        self._window = self._dice.choice(WINDOW_SECONDS)
        self.url = f"s3://campaign?days={self._window / 86400:.8f}"
        self.hits: Counter[str] = Counter()
        #: The ids of the groups for which a node has reported a gap.
        self.alarmed: set[int] = set()
        self._cluster: Cluster
        self._faults: Faults | None = None
        self._clocks: list[_Clocks] = []
        self._copies: list[_Copy] = []
        #: Times, each with the applied instances of each group, and with the groups whose drop no node had seen.
        self._past: list[tuple[int, dict[int, int], set[int]]] = []
        self._dropped: set[int] = set()
        self._ever: dict[str, bytes] = {}  # also has the objects that were deleted

    # -- during the faults

    def begin(self, faults: Faults, seconds: float) -> None:
        """Lets requests fail for so many seconds, before or after their effect."""
        cluster, dice = faults.cluster, self._dice
        self._cluster, self._faults = cluster, faults
        end, chance = cluster.now + int(seconds * SECOND), dice.choice([0, 0, 0.02, 0.1])
        outages = []
        for _ in range(dice.randint(0, 2 + int(seconds / 10))):
            nodes = dice.sample(cluster.replicas, dice.choice([1, dice.randint(1, cluster.nodes), cluster.nodes]))
            first = dice.randint(cluster.now, end)
            outages.append((nodes, range(first, first + int(dice.uniform(0, seconds) * SECOND))))

        def fails(replica: SimReplica, method: str) -> bool:
            away = any(replica in nodes and cluster.now in times for nodes, times in outages)
            failed = cluster.now < end and (away or dice.random() < chance)
            self.hits["failed requests"] += failed
            return failed

        for replica in cluster.replicas:
            replica.store.fails = partial(fails, replica)
        for _ in range(1 + int(seconds / 10)):
            cluster.world.call_at(
                dice.randint((2 * cluster.now + end) // 3, end), lambda: self._copies.append(self.copy())
            )
        self._note_past()

    def copy(self) -> _Copy:
        return _Copy(self._cluster.now, Archive(SimStore(dict(self._cluster.archived)), 0))

    def note_clocks(self) -> None:
        if self._faults is None:  # the bootstrap has not ended
            return
        replicas = self._cluster.replicas
        queue = [each.runtime.archiver._uploaders for each in replicas if each.up and each.runtime.archiver]
        steady = [each.date().steady * MS for each in queue if each.archive is not None] or [0]
        skews = [each.skew for each in replicas]
        self._clocks.append(_Clocks(self._cluster.now, self._faults.jumped, max(steady) - min(steady), skews))

    def _note_past(self) -> None:
        cluster = self._cluster
        self.note_clocks()
        self._ever |= cluster.archived
        before = self._past[-1][1] if self._past else {}
        lengths = {id_: max(length_of(cluster, id_), before.get(id_, 0)) for id_, _ in cluster.histories}
        if (newest := cluster.newest()) is not None:
            self._dropped.update(filter(newest.groups.table.was_dropped, lengths))
        self._past.append((cluster.now, lengths, lengths.keys() - self._dropped))
        cluster.world.call_at(cluster.now + SECOND // 2, self._note_past)

    # -- after the faults

    def check(self, code: Mapping[str, Any], run: Callable[[float], object]) -> None:
        """``code`` has the state machines of the kinds to replay. ``run(seconds)`` runs the cluster. Raises Violation."""
        if self._window < 10 and self._dice.random() < 0.25:
            run(self._dice.uniform(1, 2.5) * self._window)  # a deletion comes only after two windows
        living = self._await_current(run)
        for copy in self._copies:
            self._check_copy(copy, code, {})
        self._check_copy(self.copy(), code, living)
        self.hits.update(name.split("/")[1] for name in self._cluster.archived)
        self.hits["deletions"] += sum(replica.store.requests["delete"] for replica in self._cluster.replicas)
        self.hits["gaps"] += len(self.alarmed)

    def _await_current(self, run: Callable[[float], object]) -> dict[int, int]:
        """Waits until no voter has a write from before the call that waits. Returns the instances of the living groups then."""
        cluster = self._cluster
        if (newest := cluster.newest()) is None:  # a single node whose log is corrupt
            return {}
        voters = [each for each in cluster.replicas if each.id in newest.groups.first.members.now.voters]
        living = {id_: length_of(cluster, id_) for id_ in [0, *cluster.rows()]}
        run(waited := 2.0)  # a node looks for new values once in a second
        # Timers may write for ever, so the lag need not reach 0.
        while late := [each.id for each in voters if _lag_of(each) > waited - 1]:
            if (waited := waited + 0.5) > CURRENT_WITHIN_SECONDS:
                raise Violation(
                    f"writes at the nodes {late} still wait for the archive after {CURRENT_WITHIN_SECONDS} s of calm"
                )
            run(0.5)
        rows = cluster.rows()
        return {id_: end for id_, end in living.items() if not id_ or (id_ in rows and not rows[id_].restoring)}

    def _check_copy(self, copy: _Copy, code: Mapping[str, Any], living: Mapping[int, int]) -> None:
        groups: dict[int, ArchivedGroup] = {}
        for info in list_archive(copy.archive, verify=True) if copy.archive.clusters() else ():
            if info.corruption:
                raise Violation(f"the archive is corrupt: {info.corruption}")
            groups = {each.id: each for each in info.groups}
            self._check_window(copy, info.cluster_id)
        for id_, end in living.items():
            if end and not (id_ in groups and groups[id_].current and groups[id_].periods[-1].last >= end):
                raise Violation(
                    f"no node reports a lag, but the archive lacks instance {end - 1} of group {id_}: {groups.get(id_)}"
                )
        for group in groups.values():
            # Without a period, the archive has not begun: a node cannot know that it should have had earlier values.
            if len(group.periods) > group.current and group.id not in self.alarmed and not self._lags(copy, group):
                raise Violation(f"the archive of {copy.at / SECOND:.3f} s has a gap without an alarm: {group}")
        restorable = [each for each in groups.values() if each.periods]
        for group in self._dice.sample(restorable, min(RESTORES, len(restorable))):
            moment = self.moment_in(group)
            try:
                self._restore(copy, group, moment, code.get(group.kind), group.id in living)
            except Violation as error:
                raise Violation(
                    f"the archive of {copy.at / SECOND:.3f} s, before {moment} in {group}: {error}"
                ) from error
            self.hits["restores of dropped groups"] += bool(living) and group.id not in living
            self.hits["restores during the faults"] += not living

    def _lags(self, copy: _Copy, group: ArchivedGroup) -> bool:
        """Returns whether a copy has nothing behind the first period, and all values that it misses have arrived later."""
        packs = {name: data for name, data in (self._ever | self._cluster.archived).items() if "/values/" in name}
        then, ever = Catalog(copy.archive, None, silent), Catalog(Archive(SimStore(packs), 0), None, silent)
        end = group.periods[0].last
        arrived = max([span.end for _, span in ever.following(group.id, end)], default=end)
        return then.end_of(group.id) == end and arrived >= then.reached[group.id]

    def _check_window(self, copy: _Copy, id_: str) -> None:
        """Checks that nothing has expired which a moment in the window needs."""
        begin = copy.at - self._window * SECOND * 0.99  # clocks drift
        for notice in ClusterArchive(copy.archive, id_).notices([]).values():
            for group, floor in notice.floors.items():
                if self._is_needed(group, floor, begin) and (
                    self._is_needed(group, floor, begin + self._gain_of_both_clocks(begin, copy.at))
                    or not self._is_old_by_its_dates(id_, group, floor)
                ):
                    raise Violation(f"at {copy.at / SECOND:.3f} s, group {group} has expired too early: {notice}")

    def _is_needed(self, group: int, floor: int, moment: float) -> bool:
        """Returns whether a restore of this moment needs something below the floor."""
        _, lengths, rows = next((each for each in self._past if each[0] >= moment), self._past[-1])
        return group in rows if floor == GONE else floor > lengths.get(group, floor)

    def _gain_of_both_clocks(self, begin: float, end: int) -> int:
        """Returns the most ns that wrong clocks can add to an age between two times. One right kind of clock is enough."""
        first = max(bisect_left(self._clocks, begin, key=attrgetter("at")) - 1, 0)
        clocks = [each for each in self._clocks[first:] if each.at <= end]
        # The nodes take over each jump of a steady clock, so the jumps add up. The spread is the limit of rule 76.
        steady = clocks[-1].jumped - clocks[0].jumped + max(each.spread for each in clocks)
        lowest = accumulate((min(each.skews) for each in clocks), min)
        return min(steady, max(max(each.skews) - low for each, low in zip(clocks, lowest, strict=True)))

    def _is_old_by_its_dates(self, id_: str, group: int, floor: int) -> bool:
        """Checks the first notice that names a floor: later ones keep it, whatever their clocks say.

        Does not use ``Date.since``, because that is under test.
        """
        objects = self._ever | self._cluster.archived  # in the order in which they were written
        ever = ClusterArchive(Archive(SimStore(objects), 0), id_)
        notices = {f"{id_}/{name}": each for name, each in ever.notices([]).items() if each.floors.get(group) == floor}
        notice = next(notices[name] for name in objects if name in notices)
        dates = [each.date for each in ever.checkpoints() if (each.group, each.instance) == (group, floor)]
        if floor == GONE:
            dates = [notice.dropped[group]]
        ages = (min(notice.date.wall - each.wall, notice.date.steady - each.steady) for each in dates)
        return any(age > 1000 * self._window for age in ages)

    def moment_in(self, group: ArchivedGroup) -> Moment | None:
        """Draws a moment. Most lie in one of the periods."""
        dice = self._dice
        period = dice.choice(group.periods)
        time = dice.uniform(period.first_time, period.last_time) if period.first_time else EPOCH_NS
        instances = dice.randint(period.first, period.last), dice.randint(0, group.periods[-1].last + 1)
        return dice.choice([None, *instances, datetime.fromtimestamp(time / SECOND, UTC)])

    def _restore(self, copy: _Copy, group: ArchivedGroup, moment: Moment | None, code: Any, settled: bool) -> None:
        try:
            with group_in_archive(copy.archive, group.name, moment, group_id=group.id) as source:
                _check_end(source, group, moment)
                if code is not None:
                    self.hits.update(check_state(self._cluster, source, code, settled))
        except RecoveryRefused as error:
            # The list does not say whether a group went on after its last upload.
            went_on = moment is None and Catalog(copy.archive, None, silent).reached[group.id] > group.periods[-1].last
            if is_listed(group, moment) and not went_on:
                if not (isinstance(moment, datetime) and _recurs_in_gap(copy.archive, group, wall_at(moment))):
                    raise Violation(f"it refuses a moment that it lists: {error}") from error
                for each in [each for each in group.periods if each.first_time < wall_at(moment) <= each.last_time]:
                    if not (0 < each.set_back_to < wall_at(moment) and "name an instance" in str(error)):
                        raise Violation(f"it does not say that the time went back: {error}") from error
                    self._restore(copy, group, each.last, code, settled)
            self.hits["refusals"] += 1


def is_listed(group: ArchivedGroup, moment: Moment | None) -> bool:
    """Returns whether the description of a group promises a moment."""
    if isinstance(moment, datetime):
        return any(0 < each.first_time < wall_at(moment) <= each.last_time for each in group.periods)
    return group.current if moment is None else any(each.first <= moment <= each.last for each in group.periods)


def _recurs_in_gap(archive: Archive, group: ArchivedGroup, time: int) -> bool:
    """Returns whether the group last reaches a time outside of the periods that list it. Reads the values, not their index."""
    with group_in_archive(archive, group.name, since=0, group_id=group.id) as source:
        ends = [instance + 1 for instance, each in source._linked() if 0 < each[4] < time]  # also behind a tombstone
        ends += [each.instance for each in source._catalog.checkpoints[group.id] if each.time < time]
    is_whole = group.current and not group.dropped
    return not any(
        each.first <= max(ends) <= each.last and (time <= each.last_time or (is_whole and each is group.periods[-1]))
        for each in group.periods
        if not (each.first and each.first_time >= time)  # no restore begins with a checkpoint from after its moment
    )


def _check_end(source: ArchiveSource, group: ArchivedGroup, moment: Moment | None) -> None:
    is_newest = group.current and source.end == group.periods[-1].last
    if isinstance(moment, datetime):
        times = filter(None, (wall_of(runs) for _, runs in source.instances(source.first)))
        last = [source.time, *times][-1]  # earlier ones may be higher, if the clocks went back
        if source.dropped:  # they may have gone back just before the tombstone, which is not part of the state
            last = min(last, group.periods[-1].last_time)
        early, late = source.next_time < wall_at(moment) and not is_newest, last >= wall_at(moment)
    else:
        early, late = (not is_newest, False) if moment is None else (source.end < moment, source.end > moment)
    if late or (early and not source.dropped):
        raise Violation(f"the restore ends before instance {source.end}")
