"""Takes all groups from an archive, as they were at one moment, for a new cluster.

The *first group* (id 0) is fetched before the rest, because its state has the table of groups at that moment. Each group in
that table is then fetched up to the same time. The result is an ``Origin``, from which ``new_cluster.py`` writes the data
directories.
"""

from __future__ import annotations

import itertools
import math
from typing import IO

from paxos.errors import RecoveryRefused, UnknownVersion, listed
from paxos.group.system.group_table import GroupRow, GroupTable
from paxos.group.system.records import RARE, SKIPS_ID, Skip
from paxos.group.system.skip_list import UNDECIDED
from paxos.native.log._python_files import Files
from paxos.offline.backups.archive_catalog import Catalog
from paxos.offline.backups.archive_reader import ArchiveSource, HistoryLimit, fetch_values, runs_of
from paxos.offline.log_records import batch_value, membership_fields
from paxos.offline.moments import Moment
from paxos.offline.recovery.new_cluster import Origin, SalvagedGroup
from paxos.offline.recovery.recoverable_values import beyond_lost_nodes
from paxos.offline.recovery.survivors import Checkpoint
from paxos.offline.replay import cluster_state


class ArchivedCluster:
    """Fetches the groups to ``files`` and ``spool``. If ``before`` is an instance, it refers to the group ``name``, and all other
    groups end at the time of that instance. Raises the errors of ``group_in_archive``."""

    def __init__(self, catalog: Catalog, before: Moment | None, name: str, files: Files, spool: IO[bytes]) -> None:
        self._catalog, self._files, self._spool = catalog, files, spool
        self._sources: dict[int, ArchiveSource] = {}
        limit = HistoryLimit.of(before)
        if isinstance(before, int):
            named = self._fetch_needed(catalog.find(name, None), limit)
            is_newest = named.end == catalog.end_of(named.id)
            limit = HistoryLimit(time=math.inf if is_newest else named.next_time or named.time + 1)
        first = self._sources.get(0) or self._fetch_needed(0, limit)
        self._table, self._table_in_log = _cluster_after(first)
        rows = [row for row in self._table.rows.values() if row.id not in self._table.dropping and not row.restoring]
        self._fetch({row.id: limit for row in rows if row.id in catalog.rows and row.id not in self._sources})
        #: The groups that the new cluster lacks. The creation of the newest ones may not have reached the archive.
        self.lost: list[GroupRow] = [row for row in rows if row.id not in self._sources]
        self.lost += [
            row for id_, row in catalog.rows.items() if id_ > self._table.newest and self._had_begun(id_, limit)
        ]
        for row in rows:
            if row.id in self._sources:
                self._sources[row.id].locate(row)
        living = {0, *(row.id for row in rows)}
        self._sources = {id_: each for id_, each in self._sources.items() if id_ in living and not each.dropped}

    def _fetch(self, limits: dict[int, HistoryLimit]) -> None:
        wanted = [ArchiveSource(self._catalog, id_, limit, self._files, self._spool) for id_, limit in limits.items()]
        found = {each.id: each for each in wanted if each.begin_with_state()}
        fetch_values(self._catalog, found.values(), self._spool)
        self._sources |= found

    def _fetch_needed(self, id_: int, limit: HistoryLimit) -> ArchiveSource:
        self._fetch({id_: limit})
        if id_ not in self._sources or not self._sources[id_].end:
            raise self._catalog.refusal(id_, "the archive has no such early state of")
        self._sources[id_].require_moment()
        return self._sources[id_]

    def _had_begun(self, id_: int, limit: HistoryLimit) -> bool:
        """Whether a group that the table lacks existed at the limit. The archive may lack the record of its creation."""
        wrote = any(0 < each.span.earliest < limit.time for each in self._catalog.spans[id_])
        return id_ in self._sources or (wrote and not self._sources[0].complete)

    def _refuse_loss(self) -> None:
        """Raises RecoveryRefused if the new cluster would lack something that the old one had at the restore point."""
        advice = ". Choose another moment, or accept the loss (--accept-loss)"
        for each in self._sources.values():
            each.refuse_gap(advice)
        if self.lost:
            names = listed([f"{row.name!r} (on the nodes {list(row.voters)})" for row in self.lost])
            raise RecoveryRefused(
                f"for this moment, the archive lacks the groups {names}; see `paxos backup list`{advice}"
            )

    def origin(self, accept_loss: bool) -> Origin:
        sources = self._sources.values()
        if not accept_loss:
            self._refuse_loss()
        groups = {id_: _recovered(each) for id_, each in self._sources.items()}
        members = _membership_counters(self._sources[0])["version"] + 1
        return Origin(
            self._catalog.cluster_token, groups.pop(0), groups, self._table, members, self._table_in_log,
            lost_groups=tuple(row.name for row in self.lost), time=max(each.time for each in sources),
            cut_short={each.name: each.time for each in sources if each.has_gap},
        )  # fmt: skip


def _cluster_after(first: ArchiveSource) -> tuple[GroupTable, bool]:
    """Returns the table of groups at the end of the first group, and whether its values change the table."""
    cluster = cluster_state(first.store, next(iter(first.checkpoints), None))
    assert cluster.table is not None
    revision = cluster.table.revision
    for instance, value in first.values():
        if RARE in value.data:
            cluster.apply_cluster_records(instance, runs_of(value))
            if cluster.torn:
                raise UnknownVersion(f"instance {instance} has a record of a newer release of paxos. Use that release")
    return cluster.table, cluster.table.revision != revision


def _membership_counters(source: ArchiveSource) -> dict[str, int]:
    """Returns upper bounds for the versions of the members and of the leadership, and the length of leases."""
    numbers = {"version": 1, "leadership": 0, "lease_ns": 0}
    for manifest in source.checkpoints:
        numbers = membership_fields(manifest.membership)
    for value in source.changes:
        if value.kind == "change":
            numbers["version"] = max(numbers["version"], value.change()["version"] + 1)
        elif value.kind == "leader":
            fields = value.leader()
            numbers["leadership"] = max(numbers["leadership"], fields.get("above", 0)) + 1
            numbers["lease_ns"] = fields.get("lease_ns", numbers["lease_ns"])
    return numbers


def _recovered(source: ArchiveSource) -> SalvagedGroup:
    # A value stays skipped even if the decision came after the restore point. So such decisions are appended to the log.
    skipped = [value for value, at in source.skips.entries() if value.instance < source.end <= at < UNDECIDED]
    late = [batch_value(SKIPS_ID, [Skip(*value).encode()]) for value in skipped]
    checkpoint = next((Checkpoint("the archive", source.store.files, each) for each in source.checkpoints), None)
    numbers = _membership_counters(source)
    return SalvagedGroup(
        checkpoint, itertools.chain(source.values(), enumerate(late, source.end)), source.end + len(late),
        beyond_lost_nodes(0), beyond_lost_nodes(numbers["leadership"]), numbers["lease_ns"],
    )  # fmt: skip
