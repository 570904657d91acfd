"""Examines what is left of a cluster that has lost its majority for good. Finds the values that can be kept, and the
instances that may be lost.

docs/explanation/protocol.md explains the recovery for users. :mod:`paxos.offline.recovery.recoverable_values` decides
for each group what can be kept. The names of the groups come from the table of groups, which is state of the first group.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Self

from paxos.errors import ConfigError, RecoveryRefused, UnknownVersion
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.snapshot import table_in
from paxos.group.system.group_table import GroupRow, GroupTable
from paxos.group.system.records import SYSTEM_ID, TableRecord, decode
from paxos.offline.log_records import Value
from paxos.offline.recovery.recoverable_values import GroupAnalysis, LostGroup, NoBeginning, RecoveryReport
from paxos.offline.recovery.survivors import Survivor, survivors_of
from paxos.offline.stopped_node import Progress, silent
from paxos.status import id_of

_SYSTEM: Final = SYSTEM_ID.to_bytes(4, "little")


def _table_records(instance: int, value: Value) -> list[TableRecord]:
    """Returns the records for the table of groups in a value of the first group."""
    if _SYSTEM not in value.data:
        return []
    try:
        records = [decode(data) for _, machine, data in value.values() if machine == SYSTEM_ID]
    except UnknownVersion as error:
        raise RecoveryRefused(f"instance {instance}: {error}") from error
    return [record for record in records if isinstance(record, TableRecord)]


class Recovery:
    """Opens and examines the surviving directories. ``report`` contains the result.

    Use this class in a ``with`` block. Inside the block the directories are locked, so no node can start on them.

    ``quarantined``: whether to use the logs in ``quarantine/`` as well. ``copies``: whether the directories are copies,
    such as backups. Copies may come from a majority of the nodes. The directories are never changed. Not thread-safe.

    :raises StorageError: no new cluster may be made from these directories, or a node uses one of them.
    :raises ConfigError: a directory is not a data directory, or is named twice.
    """

    def __init__(
        self,
        directories: Sequence[str | os.PathLike[str]],
        *,
        quarantined: bool = True,
        copies: bool = False,
        progress: Progress = silent,
    ) -> None:
        if not directories:
            raise ConfigError("no directory was named: name the surviving data directories")
        self.directories = [Path(os.path.realpath(directory)) for directory in directories]
        self._quarantined = quarantined
        self._copies = copies
        self._progress = progress
        self._stack = ExitStack()
        self.survivors: list[Survivor] = []
        self.first: GroupAnalysis
        #: The other groups that can be kept, by id.
        self.groups: dict[int, GroupAnalysis] = {}
        #: The groups of the old cluster.
        self.table = GroupTable()
        #: Whether the kept log has records that change the table of groups. If so, the checkpoint's table is out of date.
        self.table_in_log = False
        self.report: RecoveryReport

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.callback(self.close)
            self._open()
            self.report = self._analyze()
            stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Unlocks the directories. A second call does nothing."""
        self._stack.close()

    @property
    def places(self) -> set[Path]:
        """The data directories. If a log in ``quarantine/`` was given, the result also contains the data directory of
        this log."""
        return {*self.directories, *(Path(os.path.realpath(survivor.log.path)) for survivor in self.survivors)}

    def values(self) -> Iterator[tuple[int, Value]]:
        """Yields (instance, value) for each kept instance of the first group above its checkpoint, in order."""
        return self.first.values()

    # -- opening

    def _open(self) -> None:
        seen: set[str] = set()
        for directory in self.directories:
            before = len(self.survivors)
            for survivor in survivors_of(directory, self._stack, self._quarantined):
                if (real := os.path.realpath(survivor.path)) not in seen:
                    seen.add(real)
                    self.survivors.append(survivor)
            if len(self.survivors) == before:
                raise ConfigError(f"{directory} is named twice, or is part of another directory that is named")
        for survivor in self.survivors:
            survivor.read(self._progress)

    # -- checking that the directories belong together

    def _cluster_token(self) -> str:
        """Returns the token of the cluster. Raises RecoveryRefused if the directories belong to several
        clusters."""
        of: dict[str, str] = {}
        for survivor in self.survivors:
            if survivor.system.cluster_token is not None:
                of.setdefault(survivor.system.cluster_token, survivor.path)
            for checkpoint in survivor.checkpoints:
                manifest = checkpoint.manifest
                of.setdefault(manifest.cluster_token.hex(), f"{checkpoint.path}, checkpoint {manifest.instance}")
        if len(of) > 1:
            (one, first), (other, second), *_ = of.items()
            raise RecoveryRefused(
                f"{first} has the cluster id {id_of(one)}, but {second} has the cluster id {id_of(other)}: "
                "name directories of one cluster only"
            )
        if not of:
            raise RecoveryRefused("none of these directories was ever part of a cluster: there is nothing to recover")
        return next(iter(of))

    def _check_logs_belong(self, members: list[dict[str, Any]]) -> None:
        """Raises RecoveryRefused if the cluster of a log is unknown, or if two directories have copies of the same
        log."""
        known = {(member["node"], member["incarnation"]) for member in members}
        for survivor in self.survivors:
            known.update((m["node"], m["incarnation"]) for m in survivor.system.members + survivor.system.first_members)
        logs: dict[str, Survivor] = {}
        for survivor in self.survivors:
            if survivor.id == 0:
                continue
            unidentified = survivor.system.cluster_token is None and (survivor.id, survivor.incarnation) not in known
            if unidentified and survivor.has_values:
                raise RecoveryRefused(
                    f"{survivor.path}: the readable part of this log does not say which cluster it belongs to "
                    f"({survivor.why}). Leave it out (if it is in quarantine/: with --no-quarantine)"
                )
            if (other := logs.setdefault(survivor.incarnation, survivor)) is not survivor:
                raise RecoveryRefused(
                    f"{other.path} and {survivor.path} are copies of the log of one node, {survivor.id} (incarnation "
                    f"{survivor.incarnation}), and one of them may be old. Name the one on which the node ran last"
                )

    # -- analysis

    def _analyze(self) -> RecoveryReport:
        self.first = GroupAnalysis(self.survivors, self._cluster_token(), self._copies, self._progress)
        self._check_logs_belong(self.first.known.rows)
        self.first.check_agreement()
        if not self._copies and self.first.reached:
            electorate = self.first.electorates[0]
            raise RecoveryRefused(
                f"a majority is here: of {len(electorate.nodes)} voters the logs of nodes "
                f"{', '.join(map(str, electorate.here))} are intact. If these are the "
                "directories that the nodes last ran on, nothing is lost: start these nodes, and start each lost node "
                "with its id and a new directory. An older copy, such as a backup or a snapshot of a disk, may lack "
                f"acknowledged writes: to make a new cluster from such copies, add --copies{self._advice_for_groups()}"
            )
        report = self.first.analyze()
        self._read_table()
        for row, analysis in self._other_groups():
            where = "" if row.everywhere else f". It was on the nodes {list(row.voters)}"
            try:
                analysis.check_agreement()
                found = analysis.analyze()
            except NoBeginning as error:
                freed = any(survivor.log.has_freed(row.id) for survivor in self.survivors)
                moved = f"it has moved to the nodes {list(row.hosts)}, and no directory here has a usable state of it"
                report.lost_groups.append(LostGroup(row.name, moved if freed else f"{error}{where}"))
                continue
            except RecoveryRefused as error:
                raise RecoveryRefused(f"group {row.name!r}: {error}") from error
            if row.restoring and found.kept <= row.start:
                continue  # a group with later instances is kept: the first group may have lost its `EndRestore`
            if found.kept < row.start or (found.kept == 0 and found.may_be_lost_from is not None):
                report.lost_groups.append(LostGroup(row.name, f"its values are in none of these directories{where}"))
                continue
            found.group, found.moved_to = row.name, self._moved_to(row, analysis)
            if found.moved_to:
                found.may_be_lost_from = found.certain
            report.groups.append(found)
            report.bytes += found.bytes
            self.groups[row.id] = analysis
        for group in sorted({group for survivor in self.survivors for group in survivor.others}):
            if group > self.table.newest and not self._dropped(group):
                why = f"the logs have values of group {group}, but not the record of the first group that names it"
                report.lost_groups.append(LostGroup("", why))
        return report

    def _moved_to(self, row: GroupRow, analysis: GroupAnalysis) -> list[int]:
        """Returns the voters of a group, if it has left all nodes whose directories have data of it."""
        # A node that was down during the move still finds itself among the members. The table of groups may know better.
        is_old = self.table.versions.get(row.id, 0) > analysis.known.version
        voters = list(row.voters) if is_old else analysis.report.voters
        holders = {each.id for each in analysis.survivors if each.has_values or each.checkpoints}
        return voters if row.placement and holders and holders.isdisjoint(voters) else []

    def _advice_for_groups(self) -> str:
        """Returns advice about the groups that lack a majority, for the case that the first group has a majority."""
        if not any(survivor.others for survivor in self.survivors):
            return ""
        self.first.analyze()
        self._read_table()
        names = [repr(row.name) for row, analysis in self._other_groups() if not analysis.reached]
        if not names:
            return ""
        return (
            f". But no majority is here for the groups {', '.join(names)}. If their other nodes are gone for good, drop "
            "these groups (paxos admin drop --force), or make a new cluster from all directories that are left, with --copies"
        )

    def _read_table(self) -> None:
        """Computes the table of groups after the last kept instance of the first group."""
        if (source := self.first.source) is not None:
            self.table = table_in(CheckpointStore(source.files), source.manifest)
        for instance, value in self.first.values():
            for record in _table_records(instance, value):
                self.table.change(instance, record)
                self.table_in_log = True

    def _dropped(self, group: int) -> bool:
        """Returns whether the group is being dropped, or a node has dropped it. The table may lack the drop's records."""
        if group in self.table.dropping:
            return True
        return any(s.log.has_dropped(group) for s in self.survivors if s.state != "distrusted")

    def _other_groups(self) -> Iterator[tuple[GroupRow, GroupAnalysis]]:
        """Yields all groups except the first one and dropped ones."""
        cluster_token = self._cluster_token()
        for row in sorted(self.table.rows.values(), key=lambda row: row.id):
            if not self._dropped(row.id):
                parts = [survivor.of(row.id) for survivor in self.survivors]
                yield row, GroupAnalysis(parts, cluster_token, self._copies, self._progress, row.first_members())
