"""Lists each group's data in an archive, and the moments that can be restored. It reads only names and heads.

An *archive* is the continuous backup for point-in-time recovery. It has checkpoints, and *packs* with the chosen values of all
groups. The *head* of such an object is its index, and can be read alone. A *run* is a series of consecutive values of one group
in a pack. A *volume* is the series of packs from one process, and a *span* describes consecutive runs in a volume. A *period*
is a range of instances that can be restored: it begins at a checkpoint or at instance 0, and ends at the first gap.
"""

import glob
import os
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from paxos.errors import ConfigError, CorruptBackup, RecoveryRefused, StorageError, UnknownGroup, group_title, listed
from paxos.group.system.group_table import GroupRow
from paxos.group.system.recorded_schemas import RecordedSchemas
from paxos.group.system.skip_list import SkipList
from paxos.machine.context import epoch_at
from paxos.native.log._log_tail import values_of_run
from paxos.native.protocol.cluster_tokens import made_at
from paxos.node.archive.archive_format import (
    GONE,
    Archive,
    ArchiveIndex,
    ClusterArchive,
    Notice,
    Run,
    Saved,
    Span,
    UnknownArchiveFormat,
    pack_name,
)
from paxos.node.archive.stores import in_parallel
from paxos.offline.moments import time_text
from paxos.offline.replay import known_name
from paxos.offline.stopped_node import Progress, silent

ArchivePlace = str | os.PathLike[str] | Archive


def is_archive(location: object) -> bool:
    """Returns whether this is the URL or the folder of an archive, and not a backup or a data directory."""
    if not isinstance(location, str | os.PathLike):
        return isinstance(location, Archive)
    text = os.fspath(location)
    if "://" in text or ("?" in text and not os.path.exists(text)):
        return True
    return os.path.isdir(text) and bool(glob.glob("[0-9a-f]" * 16, root_dir=text))


@dataclass(frozen=True, slots=True)
class Period:
    """An archive can restore the state before each of the instances ``first`` to ``last``."""

    first: int
    last: int
    first_time: int
    last_time: int
    """The times of the first and the last write, in ns since 1970. 0: there was none."""
    set_back_to: int = 0
    """The lowest time behind this period, if it is below ``last_time``. A higher time no longer names a state of this period."""

    def __str__(self) -> str:
        times = f"{time_text(self.first_time)} to {time_text(self.last_time)}" if self.last_time else "no writes"
        advice = f"; name an instance, because the time later went back to {time_text(self.set_back_to)}"
        return f"{times} (instances {self.first} to {self.last}{advice if self.set_back_to else ''})"


@dataclass(frozen=True, slots=True)
class ArchivedGroup:
    """One group in an archive. A name may have belonged to several groups."""

    id: int
    name: str
    kind: str
    periods: list[Period]
    """Oldest first. Consecutive periods are separated by a gap."""
    current: bool
    """False: the group still exists, and has newer values than the last period, or has left the nodes of this archive."""
    dropped: bool


@dataclass(frozen=True, slots=True)
class ArchiveInfo:
    """Describes one cluster in an archive."""

    cluster_id: str
    groups: list[ArchivedGroup]
    corruption: list[str]
    """Names each object that was found to be corrupt or missing."""
    copy: bool
    """Whether a restore has made the cluster as a copy of another one."""
    made: int
    """The time at which the cluster was made, in ns since 1970."""
    unreadable: str = ""
    """Why this release cannot read the format of the cluster. Such a cluster is listed without groups."""


def list_archive(
    archive: ArchivePlace, *, cluster_id: str | None = None, verify: bool = False, progress: Progress = silent
) -> list[ArchiveInfo]:
    """Describes each cluster in an archive, or one of them. With ``verify``, checks every byte. Changes nothing.

    :raises ConfigError: the URL or the key cannot be used, or the archive has no such cluster.
    :raises StorageError: the archive cannot be read, or all of these clusters have formats that this release does not know.
    """
    archive, found = Archive.at(archive), []
    ids = archive.clusters() if cluster_id is None else []
    for id_ in ids or [choose_cluster(archive, cluster_id)]:
        made = made_at(id_) * 10**9
        try:
            catalog = Catalog(archive, id_, progress)
            if verify:
                catalog.verify()
        except UnknownArchiveFormat as error:
            found.append(ArchiveInfo(id_, [], [], False, made, str(error)))
        else:
            groups = [*map(catalog.describe, catalog.ids)]
            found.append(ArchiveInfo(id_, groups, sorted({*catalog.corruption}), catalog.copy, made))
    if all(each.unreadable for each in found):
        raise StorageError(found[-1].unreadable)
    return found


class Located(NamedTuple):
    """A span, and the name of its volume."""

    volume: str
    span: Span

    def packs(self) -> list[str]:
        return [pack_name(self.volume, number) for number in self.span.numbers()]


def has_cluster(archive: ArchivePlace, id_: str) -> bool:
    return id_ in Archive.at(archive).clusters()


def archive_ids(archive: ArchivePlace, cluster_id: str) -> set[int]:
    """Returns the numbers by which the nodes of a cluster know this archive."""
    return {*ClusterArchive(Archive.at(archive), cluster_id).identities([])}


def choose_cluster(archive: ArchivePlace, id_: str | None) -> str:
    """Returns the id of the named cluster, or of the only one. Raises ConfigError."""
    archive = Archive.at(archive)
    ids, location = archive.clusters(), archive.store.location
    if not ids:
        raise ConfigError(
            f"{location} has no archive. Give exactly the location that the nodes have as `archive`. They fill it while they run"
        )
    if id_ in ids or (id_ is None and len(ids) == 1):
        return id_ or ids[0]
    if id_ is not None:
        raise ConfigError(f"the archive {location} has no cluster {id_!r}, but only {', '.join(ids)}")
    raise ConfigError(
        f"the archive {location} has the clusters {', '.join(ids)}, the oldest first: choose one with --cluster-id. "
        "`paxos backup list` describes them, and says which are copies"
    )


class Catalog:
    """The objects of one cluster that have not expired. The keys are ids of groups. For errors, see :func:`list_archive`."""

    def __init__(self, location: ArchivePlace, cluster_id: str | None, progress: Progress) -> None:
        whole = Archive.at(location)
        self.archive = archive = ClusterArchive(whole, choose_cluster(whole, cluster_id))
        self.progress, self.copy = progress, False
        self._older = [id_ for id_ in whole.clusters() if id_ < archive.id]
        self.corruption: list[str] = []
        self.rows: dict[int, GroupRow] = {}
        self.skips: dict[int, SkipList] = defaultdict(SkipList)
        #: See ``ArchiveIndex.reached``.
        self.reached: dict[int, int] = defaultdict(int)
        self._forks: dict[int, int] = {}  # likewise, but only from the packs that mark another history
        self._nodes: set[int] = set()  # see ``ArchiveIndex.nodes``
        #: Both are ordered by instance.
        self.spans: dict[int, list[Located]] = defaultdict(list)
        self.checkpoints: dict[int, list[Saved]] = defaultdict(list)
        self.cluster_token = next(iter(archive.identities(self.corruption).values()), "")
        # By group: the instance below which its objects have expired, or GONE if all have.
        self._floors = next(reversed(archive.notices(self.corruption).values()), Notice()).floors
        progress("reading the index of the archive", 0, 1)
        errors_before = len(self.corruption)
        self._read_heads()
        #: Whether some object heads are unreadable. Those objects may hold the newest values of any group.
        self.lacks_heads = len(self.corruption) > errors_before
        if not self.cluster_token and self.corruption:  # probably the key is wrong
            raise CorruptBackup(self.corruption[0])
        errors_before = len(self.corruption)
        typed = archive.typed_kinds(self.corruption)  # read last, because a node uploads a kind before its values
        self.corrupt_kinds = self.corruption[errors_before:]
        self.classes = {kind: RecordedSchemas(revision=1, machines=ids) for kind, ids in typed.items()}
        progress("reading the index of the archive", 1, 1)

    def _read_heads(self) -> None:
        archive = self.archive
        # A node uploads a checkpoint after its values. So list the checkpoints first, or a busy archive may show a false gap.
        for saved in archive.checkpoints():
            if saved.instance >= self._floors.get(saved.group, 0):
                self.checkpoints[saved.group].append(saved)
        for volume, index in archive.volumes(self.corruption):
            self._merge_index(index)
            for group, spans in index.spans.items():
                self.spans[group] += [Located(volume, each) for each in spans if each.end > self._floors.get(group, 0)]
        for located in self.spans.values():
            located.sort(key=lambda each: each.span.first)
        # No pack names a group without recent writes. Its name is then only in the heads of its checkpoints.
        idle = [id_ for id_ in self.checkpoints if id_ and id_ not in self.rows]
        unnamed = [f"checkpoints/{saved.name}" for id_ in idle for saved in self.checkpoints[id_]]
        for head in in_parallel(
            archive.store, lambda name: archive.sound_head(name, ArchiveIndex, self.corruption), unnamed
        ):
            self._merge_index(head or ArchiveIndex())
        for saved in self.checkpoints[0][-1:]:  # the packs that marked the cluster as a copy may have expired
            self.copy |= (archive.sound_head(f"checkpoints/{saved.name}", ArchiveIndex, []) or ArchiveIndex()).copy

    def _merge_index(self, index: ArchiveIndex) -> None:
        self.copy |= index.copy
        self.cluster_token = self.cluster_token or index.cluster_token
        self._nodes.update(index.nodes)
        self._forks |= {} if index.spans else index.reached
        for id_, row in index.rows.items():  # the volumes of several nodes overlap in time
            if self._floors.get(id_) != GONE and row.placement >= self.rows.get(id_, row).placement:
                self.rows[id_] = row
        for group, end in index.reached.items():
            self.reached[group] = max(self.reached[group], end)
        for group, skips in index.skips.items():
            for value, decided in skips:
                self.skips[group].add(value, decided)

    @property
    def ids(self) -> list[int]:
        return [0, *sorted(self.rows)]

    def name_of(self, id_: int) -> str:
        return self.rows[id_].name if id_ else ""

    def find(self, name: str, time: int | None, id_: int | None = None) -> int:
        """Returns the group that had this name at a time in ns, or the last one that had it. Raises UnknownGroup."""
        if not name:
            return 0
        known_name({row.name for row in self.rows.values()}, name)
        ids = [each for each in self.ids if self.name_of(each) == name and id_ in (None, each)]
        if not ids:
            raise UnknownGroup(f"the archive has no group {name!r} with the id {id_}")
        return max([each for each in ids if time is None or self.rows[each].epoch <= epoch_at(time)], default=ids[0])

    def starts(self, id_: int) -> list[Saved | None]:
        """Returns the checkpoints from which a replay can begin, the oldest first. None stands for instance 0."""
        usable = [each for each in self.checkpoints[id_] if not self.skips[id_].contains_skipped(each.instance)]
        spans = self.spans[id_]
        has_instance_0 = bool(spans) and spans[0].span.first == 0 and id_ not in self._floors
        return [None, *usable] if has_instance_0 else [*usable]

    def following(self, id_: int, first: int) -> Iterator[Located]:
        """Yields the spans with the instances from ``first`` on, up to the next gap. They may overlap."""
        end = first
        for each in self.spans[id_]:
            if each.span.first <= end and first < each.span.end:
                end = max(end, each.span.end)
                yield each

    def end_of(self, id_: int) -> int:
        """Returns the highest chosen watermark of a group that the archive knows."""
        return max(
            [0, *(each.span.end for each in self.spans[id_]), *(each.instance for each in self.checkpoints[id_])]
        )

    def misses(self, nodes: Collection[int]) -> bool:
        """Returns whether none of these nodes uses this archive."""
        return bool(self._nodes) and self._nodes.isdisjoint(nodes)

    def majority_elsewhere(self, voters: Collection[int]) -> list[int]:
        """Returns the voters that do not use this archive, if they are a majority."""
        others = sorted({*voters} - self._nodes)
        return others if self._nodes and 2 * len(others) > len(voters) else []

    def moved_to(self, row: GroupRow | None) -> tuple[int, ...]:
        """Returns the nodes of a group, if none of them uses this archive."""
        return row.hosts if row and not row.everywhere and self.misses(row.hosts) else ()

    def describe(self, id_: int) -> ArchivedGroup:
        periods: list[Period] = []
        for start in self.starts(id_):
            first, time = (start.instance, start.time) if start else (0, 0)
            if not periods or first > periods[-1].last:
                period = Period(first, first, time, time)
                for _, span in self.following(id_, first):
                    if span.end > period.last:
                        times = period.first_time or span.earliest, span.latest or period.last_time
                        period = Period(first, span.end, *times)
                periods.append(replace(period, set_back_to=self._set_back_to(id_, period)))
        dropped = self.reached[id_] == GONE
        has_all = bool(periods) and periods[-1].last >= max(self.end_of(id_), self.reached[id_])
        current = dropped or (has_all and not self.moved_to(self.rows.get(id_)))
        return ArchivedGroup(id_, self.name_of(id_), self.rows[id_].kind if id_ else "", periods, current, dropped)

    def _set_back_to(self, id_: int, period: Period) -> int:
        times = [span.earliest for _, span in self.spans[id_] if span.first > period.last]
        times += [saved.time for saved in self.checkpoints[id_] if saved.instance > period.last]
        return min([time for time in times if 0 < time < period.last_time], default=0)

    def refusal(self, id_: int, why: str, advice: str = "") -> RecoveryRefused:
        """Returns the error for a moment that cannot be restored. The name of the group is appended to ``why``."""
        periods = "; ".join(map(str, self.describe(id_).periods[-10:])) or "nothing"
        corruption = f", as far as it is not corrupt: {listed(self.corruption, '; ')}" if self.corruption else ""
        if self._forks.get(id_, 0) > self.end_of(id_):
            advice = f". Nodes went on from older disks, without its last writes. They may have a newer archive{advice}"
        if self._older and not advice:
            advice = f". For a moment before this cluster was made, give --cluster-id with an older one: {', '.join(self._older)}"
        return RecoveryRefused(f"{why} {group_title(self.name_of(id_))}. It can restore {periods}{corruption}{advice}")

    def runs(self, packs: set[str]) -> Iterator[tuple[str, Run]]:
        """Yields the runs in these packs, each with the name of its pack. Unusable packs are reported in ``corruption``."""

        def read(name: str) -> list[tuple[str, Run]]:
            try:
                return [(name, run) for run in self.archive.body(name, list[Run])]
            except CorruptBackup as error:
                self.corruption.append(str(error))
                return []

        for done, runs in enumerate(in_parallel(self.archive.store, read, sorted(packs)), 1):
            self.progress("reading the values", done, len(packs))
            yield from runs

    def verify(self) -> None:
        """Reads all objects, and adds to ``corruption``. The chain checksums of values and checkpoints must fit each other."""
        checkpoints = [saved for all_ in self.checkpoints.values() for saved in all_]
        for done, saved in enumerate(checkpoints, 1):
            try:
                self.archive.checkpoint(saved, self.progress).verify()
            except CorruptBackup as error:
                self.corruption.append(str(error))
            self.progress("checkpoints", done, len(checkpoints))
        chains = {(id_, each.span.end): each.span.chain for id_, all_ in self.spans.items() for each in all_}
        chains |= {(saved.group, saved.instance): saved.chain for saved in checkpoints}
        for name, run in self.runs({name for all_ in self.spans.values() for each in all_ for name in each.packs()}):
            try:
                values = values_of_run(run.data, run.first, run.first_chain)
                own = [run.first_chain, *(chain for _, _, _, chain, _, _ in values)]
                fits = all(chains.get((run.group, at), chain) == chain for at, chain in enumerate(own, run.first))
                if not fits or (run.first + len(own) - 1, own[-1]) != (run.end, run.chain):
                    raise ValueError(f"its values from instance {run.first} on have another chain checksum")
            except ValueError as error:
                self.corruption.append(str(self.archive.corruption_error(name, str(error))))
