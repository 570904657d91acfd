"""Fetches groups from an archive as they were at a moment: a checkpoint, and the values after it (rule 74).

archive_catalog.py explains packs, runs and spans. A *moment* is an instance or a time. The steps for each group are:

    begin_with_state or begin_with_values   choose the first instance
    packs, add                              copy the runs that may be needed into the *spool*, a temporary file
    find_end                                follow the values up to the limit, a gap, or the *tombstone* of a dropped group

Runs from several nodes overlap. For a state, a run is used only if its *chain checksum*, which covers all earlier values,
continues the values so far. Timestamps can go back after ``reset_time``; ``Moment`` says which instance a time then stands for.
"""

import itertools
import math
import os
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from typing import IO, Final, NamedTuple

from paxos.errors import CorruptBackup
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest
from paxos.group.system.answers import Runs
from paxos.group.system.group_table import GroupRow
from paxos.group.system.records import SKIPS_ID, Tombstone, decode
from paxos.group.system.skip_list import record_in
from paxos.machine.statemachine import StateMachine
from paxos.native.log._log_tail import values_of_run
from paxos.native.log._python_files import Files
from paxos.node.archive.archive_format import Run, Saved, Span
from paxos.offline.backups.archive_catalog import ArchivePlace, Catalog
from paxos.offline.log_records import Value
from paxos.offline.moments import PRECISION_NS, Moment, require_past, wall_at
from paxos.offline.replay import GroupSource, scratch_files
from paxos.offline.stopped_node import Progress, silent

_SKIPS: Final = SKIPS_ID.to_bytes(4, "little")


class HistoryLimit(NamedTuple):
    """A history ends before the first instance that reaches this number, or this time in ns; see ``Moment``."""

    instance: float = math.inf
    time: float = math.inf

    @classmethod
    def of(cls, before: Moment | None) -> HistoryLimit:
        if before is None:
            return cls()
        return cls(time=wall_at(before)) if isinstance(before, datetime) else cls(instance=before)

    def allows(self, start: Saved | None) -> bool:
        return not start or (start.instance <= self.instance and start.time < self.time)


def runs_of(value: Value) -> Runs:
    """Returns the values in an instance, as a node applies them."""
    by_machine = itertools.groupby(value.values(), key=lambda each: each[1])
    return [(machine, [data for _, _, data in run]) for machine, run in by_machine]


class ArchiveSource(GroupSource):
    """One group of an archive, up to ``limit``. Call one of the ``begin`` methods, and then :func:`fetch_values`."""

    def __init__(self, catalog: Catalog, id_: int, limit: HistoryLimit, files: Files, spool: IO[bytes]) -> None:
        self._catalog, self.id, self._limit, self._spool = catalog, id_, limit, spool
        self.name, self.row, self.progress = catalog.name_of(id_), catalog.rows.get(id_), catalog.progress
        self.classes, self.skips = catalog.classes, catalog.skips[id_]
        # Even the first group gets a prefix, so no node can find a checkpoint here.
        self.store, self.checkpoints = CheckpointStore(files.part(f"u{id_}-")), []
        self.first = self.end = 0
        self._chain: int | None = 0  # the chain checksum before `first`. None: values only, possibly with gaps
        self._runs: list[tuple[int, int, int, int, int]] = []  # first, end, chain before, offset and size in the spool
        self._chains: dict[int, set[int]] = defaultdict(set)  # by instance: the checksums of the runs that end there
        #: The time of the last timestamp, and of the first one after the end, in ns. 0: none is known.
        self.time = self.next_time = 0
        #: The changes of the members and of the leader.
        self.changes: list[Value] = []
        #: Whether the archive is known to have everything before the limit, and whether the group was dropped before it.
        self.complete = self.dropped = False
        #: The nodes of the group, if none of them uses this archive.
        self.moved_to = catalog.moved_to(self.row)

    def check_machines(self, machines: Mapping[int, StateMachine], *, used: bool = False) -> None:
        if self._catalog.corrupt_kinds and not self.is_typed and any(each.commands_of for each in machines.values()):
            raise CorruptBackup(f"{self._catalog.corrupt_kinds[0]}. A restore of the whole cluster does not need it")
        super().check_machines(machines, used=used or bool(self._catalog.rows))

    def begin_with_state(self) -> bool:
        """Fetches the newest intact checkpoint before the limit. Returns False if no replay can begin."""
        for saved in filter(self._limit.allows, reversed(self._catalog.starts(self.id))):
            if saved is not None:
                if (manifest := self._fetch_checkpoint(saved)) is None:
                    continue
                self.checkpoints = [manifest]
                self.first, self._chain, self.time = manifest.instance, manifest.chain, saved.time
            return True
        return False

    def _fetch_checkpoint(self, saved: Saved) -> Manifest | None:
        try:
            for section in self._catalog.archive.checkpoint(saved, self.progress).sections():
                manifest = section.unpack(self.store)
        except CorruptBackup as error:
            self._catalog.corruption.append(str(error))
            return None
        return manifest

    def checkpoint_at(self, instance: int) -> Manifest | None:
        there = [each for each in self._catalog.starts(self.id) if each and each.instance == instance]
        return super().checkpoint_at(instance) or next(filter(None, map(self._fetch_checkpoint, there)), None)

    def begin_with_values(self, since: HistoryLimit) -> None:
        """Begins at ``since`` or earlier, without a state. A typed group begins where the archive has one."""
        spans = [each.span for each in self._catalog.spans[self.id]]
        later = [span.first for span in spans if span.end > since.instance or span.latest >= since.time]
        self.first, self._chain = min(later, default=self._catalog.end_of(self.id)), None
        if self.is_typed:
            starts = filter(None, self._catalog.starts(self.id))
            self.first = max([each.instance for each in starts if since.allows(each)], default=0)

    def packs(self) -> Iterator[str]:
        """Yields the names of the packs that may be needed."""
        catalog = self._catalog
        enough = self._limit.instance + 1  # spans that begin here or later are not needed
        early = max([span.end for span in self._spans_before_time_limit()], default=0)
        for each in catalog.spans[self.id] if self._chain is None else catalog.following(self.id, self.first):
            if self.first < each.span.end and each.span.first < enough:
                yield from each.packs()
                # The history ends in a span that reaches the time limit, unless a later span goes back below that time.
                ends_history = each.span.latest >= self._limit.time and each.span.end >= early
                if ends_history and each.span.first >= self.first:
                    enough = min(enough, each.span.end)

    def _spans_before_time_limit(self) -> list[Span]:
        return [span for _, span in self._catalog.spans[self.id] if 0 < span.earliest < self._limit.time]

    def _last_instance_before_time_limit(self) -> int:
        """Returns the last instance with a time below the limit. If it lies after a gap, returns the beginning of its span."""
        if self._limit.time == math.inf:
            return 0
        early = (instance for instance, (_, _, _, _, time, _) in self._linked() if 0 < time < self._limit.time)
        return max(itertools.chain(early, (span.first for span in self._spans_before_time_limit())), default=0)

    def add(self, run: Run) -> None:
        """Copies a run into the spool, unless it lies before the first instance."""
        if run.end > self.first:
            self._runs.append((run.first, run.end, run.first_chain, self._spool.tell(), len(run.data)))
            self._spool.write(run.data)
            self._chains[run.end].add(run.chain)

    def _linked(self) -> Iterator[tuple[int, tuple[int, int, bytes, int, int, int]]]:
        """Yields the instances whose chain checksums form an unbroken chain. After ``begin_with_values``, gaps are allowed.

        Each comes with a tuple of ``values_of_run``: kind, count, data, the chain checksum after it, time and version.
        """
        at, chain = self.first, self._chain
        for first, end, before, offset, size in sorted(self._runs):
            if at < end and (first <= at or self._chain is None):
                try:
                    values = values_of_run(os.pread(self._spool.fileno(), size, offset), first, before)
                except ValueError as error:
                    raise self._catalog.archive.corruption_error(f"values (instance {first})", str(error)) from error
                at = max(at, first)
                chains = [before, *(after for _, _, _, after, _, _ in values)]  # item i: before instance first + i
                if self._chain is None or chain == chains[at - first]:
                    yield from enumerate(values[at - first :], at)
                    at, chain = end, chains[-1]

    def find_end(self) -> None:
        """Sets ``end``, and the attributes that describe the history up to there. Call this after all runs are added."""
        limit, early = self._limit, self._last_instance_before_time_limit()
        self.end = self.first
        for instance, (kind, count, data, chain, time, _) in self._linked():
            is_late = time >= limit.time and (instance >= early or time < limit.time + PRECISION_NS)
            if instance >= limit.instance or is_late:
                self.complete, self.next_time = True, time
                return
            if instance + 1 in self._chains and self._chains[instance + 1] != {chain}:
                self._catalog.corruption.append(
                    f"it has two histories of instance {instance}, perhaps because nodes ran on copied data directories"
                )
                return
            if _SKIPS in data and self._is_tombstone(instance, Value(kind, count, data)):
                self.complete = self.dropped = True
                return
            if not count and data:
                self.changes.append(Value(kind, count, data))
            self.end, self.time = instance + 1, time or self.time
        self.complete = self.end == limit.instance

    def _is_tombstone(self, instance: int, value: Value) -> bool:
        """Also records skips in ``skips``: the uploader may have archived a skip record before its own node applied it."""
        records = [data for _, machine, data in value.values() if machine == SKIPS_ID]
        for record in filter(None, map(record_in, records)):
            self.skips.follow(record, instance)
        return Tombstone(self.id) in map(decode, records)

    @property
    def has_gap(self) -> bool:
        """Whether values before the limit may be missing, other than those that no node has uploaded yet."""
        goes_on = self.end < self._catalog.end_of(self.id) or self.end < self._catalog.reached[self.id]
        return not self.complete and (goes_on or bool(self.moved_to) or self._catalog.lacks_heads)

    def locate(self, row: GroupRow) -> None:
        """Takes the group's row at the limit, in place of its newest one. The group may have been on its way back."""
        is_away = not row.everywhere and self._catalog.misses(row.voters)
        self.moved_to = row.voters if is_away else self._catalog.moved_to(row)

    def refuse_gap(self, advice: str = "") -> None:
        """Raises RecoveryRefused if values before the limit may be missing."""
        if self.moved_to:
            advice = f". The group has moved to the nodes {[*self.moved_to]}, which do not use this archive{advice}"
        if self.has_gap:
            raise self._catalog.refusal(self.id, f"the archive has a gap from instance {self.end} on in", advice)

    def require_moment(self) -> None:
        """Raises RecoveryRefused if the limit is before the first write, or is an instance that the archive never had."""
        if not self.time and self.next_time >= self._limit.time:
            raise self._catalog.refusal(self.id, "the archive has no such early state of")
        if not (self.complete or self.has_gap) and self._limit.instance < math.inf:
            raise self._catalog.refusal(self.id, f"the archive does not reach instance {self._limit.instance} of")

    def values(self) -> Iterator[tuple[int, Value]]:
        """Yields the instances from ``first`` to ``end - 1``."""
        for instance, each in self._linked():
            if instance >= self.end:
                return
            yield instance, Value(*each[:3])

    def _chosen(self, first: int) -> Iterator[tuple[int, Runs]]:
        return ((instance, runs_of(value)) for instance, value in self.values() if instance >= first)


def fetch_values(catalog: Catalog, sources: Iterable[ArchiveSource], spool: IO[bytes]) -> None:
    """Loads the values of each source, and finds its end. Reads each pack once, however many groups share it."""
    by_id = {source.id: source for source in sources}
    for _, run in catalog.runs({name for source in by_id.values() for name in source.packs()}):
        if run.group in by_id:
            by_id[run.group].add(run)
    spool.flush()
    for source in by_id.values():
        source.find_end()


@contextmanager
def group_in_archive(
    archive: ArchivePlace,
    name: str,
    before: Moment | None = None,
    *,
    since: Moment | None = None,
    cluster_id: str | None = None,
    group_id: int | None = None,
    progress: Progress = silent,
) -> Iterator[ArchiveSource]:
    """Yields a group as it was before a moment, or with its newest state. The group may be dropped by now.

    With ``since``, the group has no state, but all archived values from about that moment on.

    :raises ConfigError: the URL or the key cannot be used, the archive has several clusters, or the moment is in the future.
    :raises UnknownGroup: the archive has no such group.
    :raises StorageError: the archive cannot be read. Or the moment lies in a gap, or outside of the archive.
    """
    require_past(before if since is None else since, archive)
    catalog, limit = Catalog(archive, cluster_id, progress), HistoryLimit.of(before)
    id_ = catalog.find(name, int(limit.time) if isinstance(before, datetime) else None, group_id)
    with scratch_files() as files, tempfile.TemporaryFile() as spool:
        source = ArchiveSource(catalog, id_, limit, files, spool)
        if since is not None:
            source.begin_with_values(HistoryLimit.of(since))
        elif not source.begin_with_state():
            raise catalog.refusal(id_, "the archive has no such early state of")
        fetch_values(catalog, [source], spool)
        if since is None:
            source.require_moment()
            source.refuse_gap()
        yield source
