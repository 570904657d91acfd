"""Takes all groups from an archive, as they were at one moment, for a new cluster (rule 74).

``restore.py`` makes an ``ArchivedCluster`` and calls ``origin``. ``new_cluster.py`` then writes the data directories from that
``Origin``. All this runs on the caller's thread, without a node. ``archive_reader.py`` fetches each single group. The steps are:

1. Turn the moment into a limit that all groups share.
2. Fetch the *first group* (id 0). Its state has the table of groups at that moment.
3. Fetch the other groups of that table.
4. Note the *lost* groups, which existed at that moment, but which the archive cannot supply.
5. Leave out the groups that did not exist at that moment.
6. In ``origin``: refuse a lost group or a gap, unless the user accepts the loss. Then convert each group.

Invariants:

- The table at the moment decides which groups the new cluster has. The catalog also knows groups of other times.
- Each group is fetched at most once. So a group that was fetched up to an instance in step 1 keeps that exact end.
- The values are read lazily from the spool. It must stay open, like the files, until the new cluster is written.
"""

import itertools
import math
from collections.abc import Iterable
from typing import IO, NamedTuple

from paxos.errors import RecoveryRefused, UnknownVersion, listed
from paxos.group.system.group_table import GroupRow, GroupTable
from paxos.group.system.records import RARE, SKIPS_ID, SYSTEM_ID, Knows, NewEpoch, Skip, decode
from paxos.group.system.skip_list import UNDECIDED
from paxos.native.log._python_files import Files
from paxos.offline.backups.archive_catalog import Catalog
from paxos.offline.backups.archive_reader import ArchiveSource, HistoryLimit, fetch_values, runs_of
from paxos.offline.log_records import Value, batch_value, membership_fields
from paxos.offline.moments import Moment
from paxos.offline.recovery.new_cluster import Origin, SalvagedGroup
from paxos.offline.recovery.recoverable_values import VOTER, beyond_lost_nodes
from paxos.offline.recovery.survivors import Checkpoint
from paxos.offline.replay import cluster_state


class ArchivedCluster:
    """Fetches the checkpoints of the groups to ``files``, and their values to ``spool``.

    If ``before`` is an instance, it refers to the group ``name``, and all other groups end at the time of that instance.
    Raises the errors of ``group_in_archive``.
    """

    def __init__(self, catalog: Catalog, before: Moment | None, name: str, files: Files, spool: IO[bytes]) -> None:
        self._catalog = catalog
        self._files = files
        self._spool = spool
        #: The groups that have been fetched, by id.
        self._sources: dict[int, ArchiveSource] = {}

        limit = self._shared_limit(before, name)
        if 0 not in self._sources:
            self._fetch_needed(0, limit)
        self._table, self._table_in_log = _table_at_end(self._sources[0])
        rows = _existing_groups(self._table)
        _check_names(rows, catalog)
        self._fetch([row.id for row in rows if row.id in catalog.rows and row.id not in self._sources], limit)
        self._lost = self._lost_groups(rows, limit)
        self._keep_only(rows)

    def origin(self, accept_loss: bool) -> Origin:
        """Returns the data for the new cluster. Raises RecoveryRefused if something is missing, unless ``accept_loss``."""
        if not accept_loss:
            self._refuse_loss()
        first = self._sources[0]
        sources = self._sources.values()
        return Origin(
            cluster_token=self._catalog.cluster_token,
            first=_salvaged(first),
            groups={source.id: _salvaged(source) for source in sources if source is not first},
            table=self._table,
            membership=_membership_bounds(first).version + 1,
            table_in_log=self._table_in_log,
            lost_groups=tuple(row.name for row in self._lost),
            cut_short={source.name: source.time for source in sources if source.has_gap},
            time=max(source.time for source in sources),
        )

    def require_newest(self) -> None:
        """Raises RecoveryRefused if a majority of some group's voters may have gone on without this archive."""
        placed = [row.voters for row in _existing_groups(self._table) if not row.everywhere]
        for others in filter(None, map(self._catalog.majority_elsewhere, [_voters_at_end(self._sources[0]), *placed])):
            raise RecoveryRefused(
                f"the nodes {others} do not use this archive, and may have taken later writes. Compare `paxos backup list` on "
                "all machines, and restore the newest archive with --accept-loss"
            )

    def _shared_limit(self, before: Moment | None, name: str) -> HistoryLimit:
        """Returns the limit for all groups. An instance means nothing to other groups, so its group is fetched for its time."""
        limit = HistoryLimit.of(before)
        if not isinstance(before, int):
            return limit
        named = self._fetch_needed(self._catalog.find(name, None), limit)
        if named.end == self._catalog.end_of(named.id):
            return HistoryLimit(time=math.inf)  # the named group loses nothing, so the others lose nothing either
        if named.next_time:
            return HistoryLimit(time=named.next_time)
        return HistoryLimit(time=named.time + 1)  # a limit is exclusive, and the last known time must stay in

    def _fetch(self, ids: Iterable[int], limit: HistoryLimit) -> None:
        """Adds groups to ``_sources``. Leaves out those for which the archive has no state before the limit."""
        found = {}
        for id_ in ids:
            source = ArchiveSource(self._catalog, id_, limit, self._files, self._spool)
            if source.begin_with_state():
                found[id_] = source
        fetch_values(self._catalog, found.values(), self._spool)  # all at once, because groups share packs
        self._sources |= found

    def _fetch_needed(self, id_: int, limit: HistoryLimit) -> ArchiveSource:
        """Fetches a group without which there can be no restore, even if the user accepts a loss."""
        self._fetch([id_], limit)
        source = self._sources.get(id_)
        if source is None or source.end == 0:
            raise self._catalog.refusal(id_, "the archive has no such early state of")
        source.require_moment()
        return source

    def _lost_groups(self, rows: list[GroupRow], limit: HistoryLimit) -> list[GroupRow]:
        """Returns the groups that existed at the limit, and that the new cluster will lack."""
        not_fetched = [row for row in rows if row.id not in self._sources]
        # Groups are uploaded independently. So the archive may have a group, but not the first group's record of its creation.
        newer_than_table = [row for id_, row in self._catalog.rows.items() if id_ > self._table.newest]
        return not_fetched + [row for row in newer_than_table if self._existed_at(row.id, limit)]

    def _existed_at(self, id_: int, limit: HistoryLimit) -> bool:
        """Whether a group that is newer than the table existed at the limit."""
        if id_ in self._sources:  # the user has named an instance of this group
            return True
        if self._sources[0].complete:  # no record is missing, so the table is right
            return False
        return any(0 < each.span.earliest < limit.time for each in self._catalog.spans[id_])

    def _keep_only(self, rows: list[GroupRow]) -> None:
        """Keeps the first group and the groups of ``rows``, unless their own log ends with a drop."""
        for row in rows:
            if row.id in self._sources:
                self._sources[row.id].locate(row)  # `has_gap` depends on where the group was at the moment
        wanted = {0, *(row.id for row in rows)}
        self._sources = {id_: source for id_, source in self._sources.items() if id_ in wanted and not source.dropped}

    def _refuse_loss(self) -> None:
        """Raises RecoveryRefused if the new cluster would lack something that the old one had at the restore point."""
        advice = ". Choose another moment, or accept the loss (--accept-loss)"
        for source in self._sources.values():
            source.refuse_gap(advice)
        if self._lost:
            names = listed([f"{row.name!r} (on the nodes {list(row.voters)})" for row in self._lost])
            raise RecoveryRefused(
                f"for this moment, the archive lacks the groups {names}; see `paxos backup list`{advice}"
            )


def _table_at_end(first: ArchiveSource) -> tuple[GroupTable, bool]:
    """Returns the table of groups at the end of the first group, and whether the values after its checkpoint change the table."""
    cluster = cluster_state(first.store, first.checkpoints[0] if first.checkpoints else None)
    assert cluster.table is not None
    revision_at_checkpoint = cluster.table.revision
    for instance, value in first.values():
        if RARE in value.data:  # each record for the table has this prefix, so most values need no decoding
            cluster.apply_cluster_records(instance, runs_of(value))
            if cluster.torn:
                raise UnknownVersion(f"instance {instance} has a record of a newer release of paxos. Use that release")
    return cluster.table, cluster.table.revision != revision_at_checkpoint


def _voters_at_end(first: ArchiveSource) -> set[int]:
    """Returns the voters of the cluster. No value lists the first members, but each of them logs a version entry."""
    members = membership_fields(first.checkpoints[0].membership)["members"] if first.checkpoints else []
    entries = set[int]()
    for _, value in first.values():
        if value.kind == "change":
            members = value.change()["members"]
        elif RARE in value.data:
            for record in (decode(data) for _, machine, data in value.values() if machine == SYSTEM_ID):
                if isinstance(record, NewEpoch):  # the earlier values come from the cluster that was restored
                    members, entries = [], set()
                elif isinstance(record, Knows):
                    entries.add(record.node)
    return {each["node"] for each in members if each["role"] == VOTER} or entries


def _check_names(rows: list[GroupRow], catalog: Catalog) -> None:
    """Raises RecoveryRefused if the replay has given an id to another group than the nodes did (rule 19)."""
    for row in rows:
        if (uploaded := catalog.rows.get(row.id, row)).name != row.name:
            raise RecoveryRefused(
                f"the nodes have archived group {row.id} as {uploaded.name!r}, but their log gives this id to {row.name!r}. So a "
                "restore would mix up the groups. Restore a backup, or each group by itself with --as. See `paxos help repair`"
            )


def _existing_groups(table: GroupTable) -> list[GroupRow]:
    """Returns the rows of the table, without the groups whose drop or restore had begun and not ended."""
    return [row for row in table.rows.values() if row.id not in table.dropping and not row.restoring]


class _MembershipBounds(NamedTuple):
    """Upper bounds for the versions of a group's members and of its leadership, and the length of its leases."""

    version: int
    leadership: int
    lease_ns: int


def _membership_bounds(source: ArchiveSource) -> _MembershipBounds:
    """Counts each change as if it had taken effect. The new cluster only needs versions above all old ones."""
    version, leadership, lease_ns = 1, 0, 0
    if source.checkpoints:
        stored = membership_fields(source.checkpoints[0].membership)
        version, leadership, lease_ns = stored["version"], stored["leadership"], stored["lease_ns"]
    for value in source.changes:
        if value.kind == "change":
            version = max(version, value.change()["version"] + 1)
        elif value.kind == "leader":
            fields = value.leader()
            leadership = max(leadership, fields.get("above", 0)) + 1
            lease_ns = fields.get("lease_ns", lease_ns)
    return _MembershipBounds(version, leadership, lease_ns)


def _later_skips(source: ArchiveSource) -> list[Value]:
    """Returns the records that skip a value before the restore point, but were chosen after it.

    Such a value must stay skipped, or the new cluster would fail on it as the old one did.
    """
    return [
        batch_value(SKIPS_ID, [Skip(*value).encode()])
        for value, decided_at in source.skips.entries()
        if value.instance < source.end <= decided_at < UNDECIDED
    ]


def _salvaged(source: ArchiveSource) -> SalvagedGroup:
    """Converts a group for ``new_cluster.py``. Its log gets the later skips as further instances."""
    skips = _later_skips(source)
    bounds = _membership_bounds(source)
    checkpoint = Checkpoint("the archive", source.store.files, source.checkpoints[0]) if source.checkpoints else None
    return SalvagedGroup(
        source=checkpoint,
        values=itertools.chain(source.values(), enumerate(skips, source.end)),
        end=source.end + len(skips),
        round=beyond_lost_nodes(0),  # an archive has no ballots
        leadership=beyond_lost_nodes(bounds.leadership),
        lease=bounds.lease_ns,
    )
