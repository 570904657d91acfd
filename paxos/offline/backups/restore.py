"""Checks backups, and makes a new cluster from them or from an archive.

A stream can be read only once. So the checkpoints are first unpacked into the unfinished directory of the new cluster.
:mod:`paxos.offline.recovery.new_cluster` then copies them to each node.

The *first group* (id 0) comes first in each backup. Its checkpoint has the *table of groups*, which lists all other groups.
"""

import io
import os
import shutil
import struct
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

import msgspec

from paxos.errors import ConfigError, CorruptBackup, RecoveryRefused, StorageError, listed
from paxos.group.backups.backup_format import BackupReader, Section
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.files import PieceFile, StreamReader
from paxos.group.checkpoints.manifest import Manifest, ManifestEntry
from paxos.group.checkpoints.snapshot import TABLE_FILE, table_in
from paxos.group.members.leadership import LEASE_SHARED
from paxos.group.system.group_names import checked_name
from paxos.group.system.group_table import MAX_GROUPS, GroupRow, GroupTable
from paxos.group.system.records import SYSTEM_ID
from paxos.native.log._data_dir import DataDir
from paxos.native.log._python_files import Files
from paxos.node.mounts import has_log
from paxos.offline.backups.archive_catalog import ArchivePlace, Catalog, is_archive
from paxos.offline.backups.archive_origin import ArchivedCluster
from paxos.offline.log_records import membership_fields
from paxos.offline.moments import Moment, require_past
from paxos.offline.recovery.new_cluster import ClusterMaker, NewCluster, Origin, SalvagedGroup, building, free_target
from paxos.offline.recovery.recoverable_values import beyond_lost_nodes
from paxos.offline.recovery.survivors import Checkpoint
from paxos.offline.stopped_node import Progress, silent
from paxos.status import BackupInfo, id_of

Backup = str | os.PathLike[str] | BinaryIO

#: The numbers in a membership are below these limits; see native/protocol/_types.pxd. They leave headroom for the new cluster.
_LIMITS: Final = {"instance": 1 << 55, "version": (1 << 31) - 1, "leadership": 1 << 62, "lease_ns": 60 * 10**9 + 1}
#: The table of groups has at most _TABLE_BYTES, plus _ROW_BYTES for each group.
_TABLE_BYTES, _ROW_BYTES = 4 << 20, 4 << 10


def verify_backup(backup: Backup, progress: Progress = silent) -> BackupInfo:
    """Checks every byte of a backup, and describes it. ``backup`` is a path, or a stream that is read to its end.

    :raises StorageError: the backup is corrupt or incomplete. The message names the offset.
    :raises ConfigError: the file cannot be opened.
    """
    with opened_backup(backup, progress) as reader:
        return reader.verify(partial(_check, reader))


def restore(
    *backups: Backup | ArchivePlace,
    to: str | os.PathLike[str],
    nodes: Sequence[int] | Mapping[int, str],
    copy: bool,
    before: Moment | None = None,
    group: str = "",
    cluster_id: str | None = None,
    accept_loss: bool = False,
    progress: Progress = silent,
) -> NewCluster:
    """Makes a new cluster from an archive or a backup, with a data directory ``to``/<id> for each node id.

    A backup is a path, or a stream that is read to its end. From several backups of one cluster, each group gets its newest
    state. The directory ``to`` appears only after the new cluster is complete and verified. May be called on any thread.
    It needs none of your code.

    :param nodes: the ids of the new nodes, or their addresses by id. The addresses keep the majority of a group off one host.
    :param copy: False: the new cluster replaces the old one, whose clients move to it. True: no client moves to it, and its
        groups are paused until :meth:`paxos.Admin.resume`.
    :param before: for an archive: a past time with a zone, or an instance of ``group``, at whose time all other groups end.
        None: the newest state.
    :param cluster_id: chooses one of several clusters in an archive.
    :param accept_loss: leave out the groups that are missing, and end a group at a gap or a move. The result names them.
        Also replace a cluster with the newest state of an archive that a majority of its voters does not use.
    :raises UnknownVersion: the archive has a record of a newer release of paxos.
    :raises ConfigError: a file cannot be opened, ``to`` is not empty, or the node ids cannot be used.
    :raises StorageError: a backup is corrupt or incomplete. Or groups are missing, or the backups belong to different clusters.
        Or the disk is full or has failed, or another process makes a cluster in the same directory.
    """
    if not backups:
        raise ConfigError("no backup was named: name a file that `paxos backup create` has written")
    target = free_target(to, list(nodes), filter(has_log, Path(os.path.realpath(to)).parents))
    needs = f"The restore needs {len(nodes) + 1} times the size of the backup, and a segment of the log for each node"
    with ExitStack() as stack:
        catalog, readers = None, []
        if len(backups) == 1 and is_archive(backups[0]):
            require_past(before, backups[0])
            catalog = Catalog(cast("ArchivePlace", backups[0]), cluster_id, progress)
        elif before is not None or cluster_id is not None or any(map(is_archive, backups)):
            raise ConfigError("name either one archive, or backups. Only an archive has several moments and clusters")
        else:
            readers = [stack.enter_context(opened_backup(cast("Backup", each), progress)) for each in backups]
        with building(target, needs) as folder:
            with closing(DataDir(str(folder / "unpacked"))) as directory, tempfile.TemporaryFile(dir=folder) as spool:
                directory.open()
                if catalog is None:
                    origin = _unpack(readers, directory.files(), accept_loss)
                else:
                    archived = ArchivedCluster(catalog, before, group, directory.files(), spool)
                    if not (copy or accept_loss) and before is None:
                        archived.require_newest()  # first: after accept_loss, the result names all losses but this one
                    origin = archived.origin(accept_loss)
                made = ClusterMaker(replace(origin, copy=copy), folder, nodes, progress).make(target)
            shutil.rmtree(directory.path)
    return made


@contextmanager
def opened_backup(backup: Backup, progress: Progress) -> Iterator[BackupReader]:
    """Yields the reader of a backup. Raises ConfigError if the file cannot be opened."""
    with ExitStack() as stack:
        try:
            file = stack.enter_context(open(backup, "rb")) if isinstance(backup, str | os.PathLike) else backup
        except OSError as error:
            raise ConfigError(
                f"{backup}: {error.strerror}. Name a file that `paxos backup create` has written, or an archive"
            ) from error
        name, at = str(getattr(file, "name", "the backup")), 0

        def read(size: int) -> bytes:
            nonlocal at
            try:
                data = file.read(size)
            except OSError as error:  # wrap it: the caller would blame an OSError on the disk of the new cluster
                raise CorruptBackup(f"{name}, offset {at}: it cannot be read ({error}). Use another copy") from error
            at += len(data)
            return data

        yield BackupReader(read, name, progress)


def _unpack(readers: Sequence[BackupReader], files: Files, accept_loss: bool) -> Origin:
    """Writes the newest checkpoint of each group in these backups to ``files``."""
    cluster_token = readers[0].head.cluster_token
    if other := next((reader for reader in readers if reader.head.cluster_token != cluster_token), None):
        raise RecoveryRefused(
            f"{readers[0].name} belongs to the cluster {id_of(cluster_token)}, but "
            f"{other.name} to the cluster {id_of(other.head.cluster_token)}: name backups of one cluster only"
        )
    newest: dict[int, SalvagedGroup] = {}
    dropped: set[int] = set()
    backups_with_group: dict[int, list[BackupReader]] = defaultdict(list)
    table_instances: dict[BackupReader, int] = {}  # the instance of each backup's table of groups
    for reader in readers:
        for section in reader.sections():
            id_, manifest = section.head.id, section.manifest
            if section.head.state == "dropped":
                dropped.add(id_)
            if manifest is None:
                continue
            backups_with_group[id_].append(reader)
            table_instances.setdefault(reader, manifest.instance)  # the first group comes first
            if id_ in newest and newest[id_].end >= manifest.instance:
                continue
            numbers = checked_membership(reader, manifest)
            # Even the first group gets a prefix, so no node can find a checkpoint here.
            store = CheckpointStore(files.part(f"u{id_}-"))
            section.unpack(store)
            newest[id_] = SalvagedGroup(
                Checkpoint(reader.name, store.files, manifest), (), manifest.instance, beyond_lost_nodes(0),
                beyond_lost_nodes(numbers["leadership"]), numbers["lease_ns"],
            )  # fmt: skip
            if id_ == 0:  # each backup has this group
                table = _table(reader, manifest, partial(table_in, store, manifest))
                membership = numbers["version"] + 1
    accounted_for = {*newest, *dropped, *table.restoring}
    lost = [row for id_, row in table.rows.items() if id_ not in accounted_for]
    groups = {id_: recovered for id_, recovered in newest.items() if id_ and id_ not in dropped}

    def has_current_copy(row: GroupRow) -> bool:
        """Whether a backup with this group has the newest table of groups, or comes from a node that still holds it."""
        backups = backups_with_group[row.id]
        return any(table_instances[each] == newest[0].end or row.is_on(each.head.node) for each in backups)

    moved = [row for id_, row in table.rows.items() if id_ in groups and not has_current_copy(row)]
    for rows, what in (lost, "these groups"), (moved, "the later writes of groups that have moved since their backup"):
        if rows and not accept_loss:
            named = listed(
                [f"{row.name!r} (on the nodes {list(row.voters if row.everywhere else row.hosts)})" for row in rows]
            )
            raise RecoveryRefused(
                f"the new cluster would lack {what}: {named}. Also name backups of the nodes that have them. If none "
                "exist, accept the loss (--accept-loss)"
            )
    return Origin(
        cluster_token, newest[0], groups, table, membership, lost_groups=tuple(row.name for row in lost),
        cut_short={row.name: int(max(each.head.time for each in backups_with_group[row.id]) * 1e9) for row in moved},
    )  # fmt: skip


def _check(reader: BackupReader, section: Section) -> None:
    """Does the checks of a restore for one group, but needs no disk."""
    if (manifest := section.manifest) is not None:
        checked_membership(reader, manifest)
        if section.head.id == 0:
            _table(reader, manifest, partial(_table_in_section, section, manifest))


def _table_in_section(section: Section, manifest: Manifest) -> GroupTable:
    """Like ``table_in``, for a checkpoint that is not unpacked."""
    table = GroupTable()
    if (found := _table_index(manifest)) is not None:
        pieces = [data for index, _, data in section.pieces if index == found]
        with io.BufferedReader(StreamReader(_InMemory(manifest.entries[found], pieces))) as stream:
            table.restore(stream)
    return table


def _table_index(manifest: Manifest) -> int | None:
    """Returns the index of the entry with the table of groups, or None."""
    names = [(entry.machine, entry.path) for entry in manifest.entries]
    return names.index((SYSTEM_ID, TABLE_FILE)) if (SYSTEM_ID, TABLE_FILE) in names else None


class _InMemory(PieceFile):
    """The verified pieces of the table of groups."""

    def __init__(self, entry: ManifestEntry, pieces: list[bytes]) -> None:
        self.name, self.entry, self._pieces = "the table", entry, pieces

    def piece(self, index: int) -> bytes:
        return self._pieces[index]

    def close(self) -> None:
        """Does nothing, because no file is open."""


def checked_membership(reader: BackupReader, manifest: Manifest) -> dict[str, Any]:
    """Returns the members, and the validated counters from which the new cluster continues."""
    try:
        fields = membership_fields(manifest.membership) | {"instance": manifest.instance}
    except (struct.error, ValueError) as error:
        raise reader.corruption_error(f"the members are not valid ({error})") from error
    for name, limit in _LIMITS.items():
        number = fields[name] & ~LEASE_SHARED if name == "lease_ns" and fields[name] > LEASE_SHARED else fields[name]
        if number >= limit or (name == "instance" and not manifest.instance):
            raise reader.corruption_error(f"{name} = {fields[name]} is not possible")
    return fields


def _table(reader: BackupReader, manifest: Manifest, read: Callable[[], GroupTable]) -> GroupTable:
    """Returns the checked table of groups in the checkpoint of the first group."""
    count = reader.head.groups
    try:
        if (index := _table_index(manifest)) is not None:
            size = max(manifest.entries[index].raw_size, manifest.entries[index].stored)
            if size > _TABLE_BYTES + _ROW_BYTES * count:
                raise ValueError(f"it has {size} bytes for {count} groups")
        table = read()
        if not len(table.rows) == len(table.names) == count or not 0 <= table.newest < (1 << 31) - MAX_GROUPS:
            raise ValueError("the number of groups is wrong")
        for row in table.rows.values():
            checked_name("group", row.name)
            if row.kind or not row.start:  # a restored copy of the first group has the empty kind
                checked_name("kind", row.kind)
            if not row.hosts or not 0 < row.id <= table.newest:
                raise ValueError(f"group {row.name!r} has no nodes, or a wrong id")
    except CorruptBackup:
        raise  # this error names its offset already
    except (ValueError, RecursionError, msgspec.MsgspecError, StorageError) as error:
        raise reader.corruption_error(f"the table of groups is not valid: {error!r:.200}") from error
    return table
