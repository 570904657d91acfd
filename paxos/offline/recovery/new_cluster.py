"""Makes the data directories of a new cluster from the data that a Recovery has found, or from a backup. Each node
gets a log and a checkpoint.

All files are written to ``<to>.unfinished`` and then verified. At the end, this directory is renamed to ``<to>``. The
bootstrap records are written last. No node starts with a log that lacks these records. So an unfinished log can do no
harm, even if it was copied to another machine.

The *first group* (id 0) has the *table of groups*, which lists all other groups. Each group gets its kept checkpoint and
values, and then a few new values. One of them raises the *epoch*, the number that tells the new history from the old one. The
*chain checksum* covers all values of a group below an instance. docs/internals/log-format.md describes the records.
"""

import copy
import errno
import fcntl
import io
import itertools
import json
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from paxos.config import MAX_ID, MAX_MEMBERS
from paxos.errors import ConfigError, DirectoryInUse, RecoveryRefused, StorageError
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.manifest import PIECE_BYTES, UNCOMPRESSED, Manifest, ManifestEntry
from paxos.group.checkpoints.snapshot import TABLE_FILE
from paxos.group.members.leadership import LEASE_SHARED, SHARED_LEASE_FORMAT
from paxos.group.members.member_table import ALPHA, VOTER, MemberRow, MembershipTable
from paxos.group.system.group_names import format_for
from paxos.group.system.group_table import GroupRow, GroupTable, Site, files_of_group
from paxos.group.system.records import (
    SKIPS_ID,
    SYSTEM_ID,
    Check,
    CreateGroup,
    DropGroup,
    KnownKinds,
    NewEpoch,
    NodeLeaving,
    Raise,
    RestoreGroup,
    TableRecord,
    decode,
)
from paxos.group.system.skip_list import SkipList, record_in, value_of
from paxos.machine.context import epoch_at
from paxos.native.log._data_dir import sync_directory
from paxos.native.log._python_files import Files
from paxos.native.log._segments import LogStore
from paxos.native.protocol._codec import checksum
from paxos.native.protocol.cluster_tokens import new_cluster_token
from paxos.offline.log_records import (
    Value,
    ballot_bytes,
    base_bytes,
    batch_value,
    bootstrap_bytes,
    dropped_bytes,
    incarnation_text,
    leadership_values,
    learn_bytes,
    membership_bytes,
    watermark_bytes,
)
from paxos.offline.recovery.recover import Recovery
from paxos.offline.recovery.recoverable_values import GroupAnalysis
from paxos.offline.recovery.survivors import Checkpoint
from paxos.offline.stopped_node import Progress, StoppedNode, silent
from paxos.offline.verify import verify
from paxos.status import id_of
from paxos.syscalls import sync_all

#: Name of the file that marks a directory as made by this module. A process that writes to the directory holds a lock
#: on this file.
MARKER: Final = "paxos-recover"
REPORT: Final = "recovered.json"
FLUSH_BYTES: Final = 1 << 20
_SKIPS: Final = SKIPS_ID.to_bytes(4, "little")
BOOTSTRAP, BOOTSTRAPPED, PROMISE, LEARN, WATERMARK, BASE, DROPPED = 3, 4, 5, 7, 8, 9, 11
#: The maximum number of records for the table of groups in one instance.
MOST_RECORDS: Final = 256
NOTHING: Final = Value(0, 0, b"")

Incarnations = dict[int, tuple[int, int]]
NewNodes = Sequence[int] | Mapping[int, str]


@dataclass(frozen=True, slots=True)
class NewCluster:
    """Describes the new cluster after it was made."""

    cluster_id: str
    directories: dict[int, str]
    """The data directories, by node id."""
    chosen: int
    chain: int
    lost_groups: tuple[str, ...] = ()
    """The names of the groups whose loss was accepted."""
    cut_short: dict[str, int] = field(default_factory=dict)
    """The groups that end at a gap or a move, each with the time of its last write or backup in ns since 1970."""
    time: int = 0
    """From an archive: the time of the last write, in ns since 1970."""
    placed: int = 0
    """The number of groups that are on only some nodes. Their nodes were chosen without the new settings ``zone``."""


@dataclass(frozen=True, slots=True)
class SalvagedGroup:
    """The data of one group for a new cluster."""

    source: Checkpoint | None
    values: Iterable[tuple[int, Value]]
    """The instances after the checkpoint and below ``end``. The iterable can be read only once."""
    end: int
    round: int
    leadership: int
    """The new cluster's rounds and leadership versions are all higher than ``round`` and ``leadership``."""
    lease: int

    @classmethod
    def of(cls, analysis: GroupAnalysis) -> SalvagedGroup:
        report = analysis.report
        values = ((at, _unchecked(value) if at > report.certain else value) for at, value in analysis.values())
        return cls(analysis.source, values, report.kept, report.round, report.leadership, analysis.lease)


def _unchecked(value: Value) -> Value:
    """Removes the checksums from a value. They may refer to values that were not kept (rule 19)."""

    def change(machine: int, data: bytes) -> bytes:
        if machine == SYSTEM_ID and data.startswith(Check.BEGINNING) and isinstance(record := decode(data), Check):
            return msgspec.structs.replace(record, checksums=[]).encode().ljust(len(data))
        return data

    return value.overwritten(change)


@dataclass(frozen=True, slots=True)
class Origin:
    """The data from which a new cluster is made."""

    cluster_token: str
    """The token of the old cluster."""
    first: SalvagedGroup
    groups: dict[int, SalvagedGroup]
    """The other groups, by their ids in ``table``."""
    table: GroupTable
    membership: int
    """The version of the new membership."""
    table_in_log: bool = False
    """Whether ``first.values`` has records for the table. These records must never be applied to the new table."""
    copy: bool = False
    """Whether the old cluster keeps running. If so, no client moves to the new one, whose groups are paused (rules 43 and 47)."""
    # These fields only describe the result; see NewCluster.
    lost_groups: tuple[str, ...] = ()
    cut_short: dict[str, int] = field(default_factory=dict)
    time: int = 0


def check_target(recovery: Recovery, to: str | os.PathLike[str], nodes: Sequence[int]) -> Path:
    """Returns the path for the new directories. Raises ConfigError if this path or the node ids cannot be used."""
    return free_target(to, nodes, recovery.places)


def free_target(to: str | os.PathLike[str], nodes: Sequence[int], old: Iterable[Path] = ()) -> Path:
    """Like :func:`check_target`. The path must be outside the ``old`` directories."""
    if not 1 <= len(nodes) <= MAX_MEMBERS or len(set(nodes)) != len(nodes):
        raise ConfigError(
            f"a cluster has 1 to {MAX_MEMBERS} nodes with different ids, not {', '.join(map(str, nodes)) or 'none'}"
        )
    if wrong := [node for node in nodes if not 1 <= node <= MAX_ID]:
        raise ConfigError(f"node id {wrong[0]}: ids are from 1 to {MAX_ID}")
    target = Path(os.path.realpath(to))
    for directory in old:
        if target == directory or directory in target.parents or target in directory.parents:
            raise ConfigError(
                f"{target} and {directory} overlap: name a path for the new directories outside the old ones"
            )
    if not target.parent.is_dir():
        raise ConfigError(f"{target.parent} is not a directory: create it, or name a path in an existing directory")
    if target.exists() and (not target.is_dir() or any(target.iterdir())):
        raise ConfigError(
            f"{target} exists already and is not empty: name a new directory. Existing files are never overwritten"
        )
    return target


def make_cluster(
    recovery: Recovery,
    to: str | os.PathLike[str],
    nodes: Sequence[int],
    *,
    accept_loss: bool = False,
    progress: Progress = silent,
) -> NewCluster:
    """Makes a new cluster, with a data directory ``to``/<id> for each node id.

    The directory ``to`` appears only after the new cluster is complete.

    :raises ConfigError: the directory or the node ids cannot be used.
    :raises StorageError: another process is making a new cluster in the same directory.
        Or nothing would be kept, or chosen values would be lost and ``accept_loss`` is not set.
        Or the disk is full or has failed. Files that were already written are removed. They are also
        removed after an interrupt.
    """
    target = check_target(recovery, to, nodes)
    if recovery.report.kept == 0:
        raise RecoveryRefused(
            "nothing would be kept, so the new cluster would be empty. Name more of the old directories. To begin "
            "without any old data, start nodes with new directories"
        )
    for report in () if accept_loss else (recovery.report, *recovery.report.groups):
        if report.moved_to:
            raise RecoveryRefused(
                f"group {report.group!r} has moved to the nodes {report.moved_to}, and these directories have only an old "
                "copy. Name a directory of those nodes. If none exists, accept the loss (--accept-loss)"
            )
        if (lost := report.certainly_lost) is not None:
            raise RecoveryRefused(
                f"{f'group {report.group!r}: ' if report.group else ''}instances {lost[0]} to {lost[1] - 1} were chosen, "
                "and their values are in none of these directories: a checkpoint, or a part of a log, is missing. Name "
                "the directory or the backup that has them. If none exists, accept the loss (--accept-loss)"
            )
    if recovery.report.lost_groups and not accept_loss:
        gone = "; ".join(f"{group.name!r}: {group.why}" for group in recovery.report.lost_groups)
        raise RecoveryRefused(
            f"the new cluster would lack these groups: {gone}. Name the directories or the backups that have them. If "
            "none exist, accept the loss (--accept-loss)"
        )
    report = recovery.report
    groups = {id_: SalvagedGroup.of(analysis) for id_, analysis in recovery.groups.items()}
    origin = Origin(
        recovery.first.cluster_token, SalvagedGroup.of(recovery.first), groups, recovery.table, report.membership,
        recovery.table_in_log, lost_groups=tuple(group.name for group in report.lost_groups),
    )  # fmt: skip
    with building(target, f"Each node needs about {report.bytes} bytes and one more segment of the log") as folder:
        made = ClusterMaker(origin, folder, nodes, progress).make(target)
        _write_report(recovery, made, folder, target)
    return made


@contextmanager
def building(target: Path, needs: str) -> Iterator[Path]:
    """Yields an empty directory, and renames it to ``target`` at the end. Removes it after an error.

    Raises StorageError instead of OSError. If the disk is full, the message includes the sentence ``needs``.
    """
    try:
        with _unfinished_folder(target) as folder:
            yield folder
            sync_directory(folder)
            os.rename(folder, target)
        sync_directory(target.parent)
        (target / MARKER).unlink()
    except OSError as error:
        full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        advice = f". {needs}" if full else ""
        raise StorageError(
            f"{error.filename or target}: {error.strerror or error}{advice}. No new cluster was made. If {target} exists, "
            "do not start nodes from it, and name another path for the next try"
        ) from error


@contextmanager
def _unfinished_folder(target: Path) -> Iterator[Path]:
    """Creates and locks the temporary directory for the new cluster. Removes it after an error. If an earlier run has
    crashed, its directory is removed first."""
    folder = target.with_name(target.name + ".unfinished")
    if folder.exists():
        marker = folder / MARKER
        if marker.is_file():
            with marker.open("rb") as old:
                _lock(old.fileno(), folder)
                _remove(folder)
        elif any(folder.iterdir()):
            raise ConfigError(f"{folder} exists, but this command did not make it: move it to another place")
        else:
            folder.rmdir()
    folder.mkdir()
    try:
        with (folder / MARKER).open("xb") as marker_file:
            _lock(marker_file.fileno(), folder)
            yield folder
    except BaseException:
        # If the directory cannot be removed now, the next run removes it.
        with suppress(OSError):
            _remove(folder)
        raise


def _remove(folder: Path) -> None:
    """Removes the directory. The marker is removed last, so that the next run recognizes the directory after a
    crash."""
    for path in folder.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        elif path.name != MARKER:
            path.unlink()
    (folder / MARKER).unlink(missing_ok=True)
    folder.rmdir()


def _lock(handle: int, folder: Path) -> None:
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise DirectoryInUse(
            f"another process is making a new cluster in {folder}: wait for it, or name another path"
        ) from None


def _write_report(recovery: Recovery, made: NewCluster, folder: Path, target: Path) -> None:
    """Writes the report next to the data directories. It documents which instances were kept and which were lost."""
    content = {
        "new_cluster_id": made.cluster_id,
        "nodes": sorted(made.directories),
        "made": str(target),
        **asdict(recovery.report),
    }
    with (folder / REPORT).open("x", encoding="utf-8") as file:
        json.dump(content, file, indent=1)
        file.write("\n")
        file.flush()
        sync_all(file.fileno())


def renewed_groups(
    origin: Origin, incarnations: Incarnations, epoch: int, addresses: Mapping[int, str]
) -> tuple[list[bytes], GroupTable, list[tuple[GroupRow, SalvagedGroup]]]:
    """Gives each group a new id, new members and an epoch from ``epoch`` on, in the table of groups.

    Returns the records that make these changes, the resulting table, and the new rows of the groups that are kept.
    """
    table = copy.deepcopy(origin.table)
    records: list[bytes] = []
    groups: list[tuple[GroupRow, SalvagedGroup]] = []

    def add(record: TableRecord) -> GroupRow | None:
        records.append(record.encode())
        answer = table.change(origin.first.end, record)
        assert not answer.refusal, answer.refusal
        return answer.group

    old = sorted(table.rows.values(), key=lambda row: row.id)
    kinds = tuple(sorted({row.kind for row in old}))
    for node in sorted(table.leaving):
        add(NodeLeaving(node, None))
    for node in incarnations if old else ():
        add(KnownKinds(node, kinds, *table.sites.get(node, Site())))  # each node reports its own after its start
    cluster = MembershipTable(rows=tuple(MemberRow(node, VOTER) for node in sorted(incarnations)))
    placement = table.placement()
    # The old zones may be out of date, and only the new nodes know theirs. But nodes on one machine always fail together.
    by_machine = replace(placement, zones={node: at.rpartition(":")[0].lower() for node, at in addresses.items()})
    for row in old:
        add(DropGroup(row.name))
    for row in old:
        if (recovered := origin.groups.get(row.id)) is not None:
            hosts = cluster.voters
            if not row.everywhere:
                hosts = placement.choose(row.name, row.wanted, hosts, keep=row.hosts)
                placement.load.subtract(row.hosts)
                if by_machine.fatal_zone(hosts, cluster.voters, len(hosts)):
                    pinned = row.hosts if row.pinned else ()
                    hosts = by_machine.choose(row.name, row.wanted, cluster.voters, keep=pinned, prefer=row.hosts)
                placement.load.update(hosts)
            members = [(node, incarnation_text(*incarnations[node])) for node in sorted(hosts)]
            make = partial(RestoreGroup, start=row.start, restoring=False) if row.start else CreateGroup
            new = add(
                make(
                    row.name,
                    row.kind,
                    members,
                    row.everywhere,
                    wanted=row.wanted,
                    epoch=epoch,
                    first_epoch=row.first_epoch,
                    owner=row.owner,
                    pinned=row.pinned,
                )
            )
            assert new is not None
            groups.append((new, recovered))
    return records, table, groups


def group_values(records: list[bytes]) -> list[Value]:
    """Returns values that contain these records for the system state machine."""
    return [batch_value(SYSTEM_ID, records[at : at + MOST_RECORDS]) for at in range(0, len(records), MOST_RECORDS)]


def _table_file(table: GroupTable) -> tuple[ManifestEntry, list[bytes]]:
    """Encodes the table as a checkpoint file. Returns the file's manifest entry and its pieces."""
    table.snapshot(out := io.BytesIO())
    data = out.getvalue()
    pieces = [data[at : at + PIECE_BYTES] for at in range(0, len(data), PIECE_BYTES)]
    return ManifestEntry(
        SYSTEM_ID, TABLE_FILE, len(data), len(data), UNCOMPRESSED, checksum(data), tuple(map(checksum, pieces))
    ), pieces


class ClusterMaker:
    """Writes the data directories into ``folder``.

    The groups of the old cluster get new ids. So the history of a group in the new cluster begins like that of any new
    group: the table of groups names its first members, and a node that joins later learns all changes of the members from
    the group's log.
    """

    def __init__(self, origin: Origin, folder: Path, nodes: NewNodes, progress: Progress) -> None:
        self.origin = origin
        self.folder = folder
        self.nodes = sorted(nodes)
        self.addresses = nodes if isinstance(nodes, Mapping) else {}
        self.progress = progress
        self.cluster_token = new_cluster_token()
        self.incarnations: Incarnations = {}
        self.written: dict[int, _Written] = {}

    def make(self, target: Path) -> NewCluster:
        """Writes the data directories of all nodes, and then verifies them. The caller will rename the folder to ``target``."""
        with ExitStack() as stack:
            logs: dict[int, LogStore] = {}
            for node in self.nodes:
                log = LogStore(self.folder / str(node), node, least=1 << 20)
                stack.callback(log.close)
                logs[node] = log
                # Write a promise for a ballot that belongs to no node. The first election will use a higher ballot.
                # Without this record, nodes that are started too early would find empty logs, and could bootstrap a new,
                # empty cluster.
                log.append(PROMISE, 0, 0, ballot_bytes(self.origin.first.round))
                log.flush()
            self.incarnations = {node: (log.incarnation_hi, log.incarnation_lo) for node, log in logs.items()}
            last_old_id = self.origin.table.newest
            epoch = epoch_at(time.time_ns())
            records, table, groups = renewed_groups(self.origin, self.incarnations, epoch, self.addresses)
            parent = "" if self.origin.copy else self.origin.cluster_token
            new_epoch = [NewEpoch(epoch, parent, self.origin.copy, self.cluster_token.hex()).encode()]
            recovered = self.origin.first
            shares = any(each.lease & LEASE_SHARED for each in (recovered, *(each for _, each in groups)))
            if needed := max([SHARED_LEASE_FORMAT * shares, *(format_for(row.name, row.kind) for row, _ in groups)]):
                new_epoch.append(Raise([], needed).encode())  # stops a node that might refuse these groups (rule 38)
            if records and not self.origin.table_in_log:
                # Replace the checkpoint's table, or a node would hand out the old groups until it applies the records.
                self._write_group(0, recovered, logs, self._membership(), group_values(new_epoch), table)
            else:
                self._write_group(0, recovered, logs, self._membership(), group_values(new_epoch + records))
            if last_old_id:
                for log in logs.values():
                    log.append(DROPPED, 0, 0, dropped_bytes(1, last_old_id))
            for row, recovered in groups:
                logs_of_hosts = {node: logs[node] for node in row.hosts}
                self._write_group(
                    row.id,
                    recovered,
                    logs_of_hosts,
                    self._members_of(row, recovered),
                    group_values([NewEpoch(row.epoch, paused=self.origin.copy).encode()]),
                )
            self._write_bootstrap(logs)
        for node in self.nodes:
            self._remove_spares(self.folder / str(node))
            self._verify_node(node)
        first, origin = self.written[0], self.origin
        return NewCluster(
            id_of(self.cluster_token.hex()), {node: str(target / str(node)) for node in self.nodes}, first.end,
            first.chain, origin.lost_groups, origin.cut_short, origin.time,
            placed=sum(len(row.hosts) < len(self.nodes) for row, _ in groups),
        )  # fmt: skip

    def _membership(self) -> bytes:
        """Returns the encoded membership of the new cluster. It includes the leadership and the length of leases.

        The kept instances may contain old changes of the members. Replaying these changes must not bring the old
        members back. So the version of the new membership is higher than all versions of the old cluster. The
        membership is also marked as newer than all kept instances.

        The leadership version continues from the highest version found. This version is also marked as newer than all
        kept instances, so that the old take-overs are not counted again.
        """
        first = self.origin.first
        return membership_bytes(
            self.origin.membership, self.incarnations, leadership=first.leadership, leader_as_of=first.end,
            lease=first.lease, settled=first.end,
        )  # fmt: skip

    def _members_of(self, row: GroupRow, recovered: SalvagedGroup) -> bytes:
        """Returns the encoded first membership of a named group. Its log has no earlier changes of the members."""
        return membership_bytes(
            1, {node: self.incarnations[node] for node in row.hosts}, leadership=recovered.leadership,
            leader_as_of=recovered.end, lease=recovered.lease, settled=0,
        )  # fmt: skip

    def _write_group(
        self,
        group: int,
        recovered: SalvagedGroup,
        logs: dict[int, LogStore],
        membership: bytes,
        more: list[Value],
        table: GroupTable | None = None,
    ) -> None:
        """Writes everything that is kept of a group. The values in ``more`` follow the kept ones. ``table`` replaces
        the table of groups in the checkpoint.

        The leadership is also written as values. A node that joins before the first checkpoint learns all values from
        the log, and never sees the BASE record.
        """
        more = leadership_values(recovered.leadership, recovered.lease) + more
        targets = [files_of_group(log.files(), group) for log in logs.values()]
        chain = self._copy_checkpoint(recovered, targets, membership, table)
        first, end = recovered.source.manifest.instance if recovered.source else 0, recovered.end
        # Every log needs a BASE record, even a log that begins at instance 0. This record contains the members and the
        # leadership of the new cluster.
        base = base_bytes(ballot_bytes(recovered.round), chain, membership)
        for log in logs.values():
            log.append(BASE, group, first, base)
        values: Iterator[tuple[int, Value]] = itertools.chain(recovered.values, enumerate(more, end))
        if group:
            # Replace old membership changes with no-ops, because they would bring old members back.
            values = ((instance, NOTHING if value.kind == "change" else value) for instance, value in values)
        chain, skips = self._write_values(group, values, chain, (first, end), list(logs.values()))
        for files in targets:
            stored_skips = SkipList(files)
            for skipped, decided in skips.entries():
                stored_skips.add(skipped, decided)
        self.written[group] = _Written(first, end + len(more), chain, sorted(logs))

    def _write_values(
        self, group: int, values: Iterator[tuple[int, Value]], chain: int, span: tuple[int, int], logs: list[LogStore]
    ) -> tuple[int, SkipList]:
        """Writes the values to the logs. Returns the chain checksum after them, and the values to skip."""
        first, end = span
        size = 0
        skips = SkipList()
        for instance, value in values:
            if _SKIPS in value.data:
                for record in filter(
                    None, [record_in(data) for _, machine, data in value.values() if machine == SKIPS_ID]
                ):
                    if record.instance >= first:
                        skips.follow(record, instance)
                    else:  # the checkpoint may contain the value, so all new nodes keep it
                        skips.add(value_of(record), record.instance)
            learned = learn_bytes(instance, chain, value)
            for log in logs:
                log.append(LEARN, group, instance, learned)
            chain = value.chained(chain, instance)
            size += len(learned)
            if size >= FLUSH_BYTES:
                size = 0
                for log in logs:
                    log.flush()
                self.progress("writing the logs", instance - first, end - first)
        self.progress("writing the logs", end - first, end - first)
        return chain, skips

    def _copy_checkpoint(
        self, recovered: SalvagedGroup, targets: list[Files], membership: bytes, table: GroupTable | None
    ) -> int:
        """Copies the checkpoint to each new node. The copy gets the new cluster token, the new members, and ``table`` if there is
        one. Returns the chain checksum after the checkpoint."""
        if (source := recovered.source) is None:
            return 0
        old = source.manifest
        new, pieces = _table_file(table) if table is not None else (None, [])
        entries = tuple(
            new if new and (each.machine, each.path) == (SYSTEM_ID, TABLE_FILE) else each for each in old.entries
        )
        manifest = Manifest(old.instance, old.chain, self.cluster_token, membership, entries)
        read = CheckpointStore(source.files)
        done, total = 0, manifest.stored * len(targets)
        for files in targets:
            store = CheckpointStore(files)
            with store.incoming(manifest) as incoming:
                for entry, piece in incoming.missing():
                    data = pieces[piece] if entries[entry] is new else read.piece(old, entry, piece)
                    incoming.put(entry, piece, data)
                    done += len(data)
                    self.progress("copying the checkpoint", done, total)
                incoming.finish()
        return old.chain

    def _write_bootstrap(self, logs: dict[int, LogStore]) -> None:
        """Writes the bootstrap records. Nodes cannot start with logs that lack them."""
        body = bootstrap_bytes(self.cluster_token, ALPHA, self.incarnations)
        for log in logs.values():
            log.append(BOOTSTRAP, 0, 0, body)
            log.append(BOOTSTRAPPED, 0, 0, b"")
            log.flush()
        for node, log in logs.items():
            # Recovery cannot notice that the last write of a log is missing. So the last write contains only
            # watermarks, and its loss does no harm.
            for group, written in self.written.items():
                if node in written.nodes:
                    log.append(WATERMARK, group, 0, watermark_bytes(written.end, written.chain))
            log.flush()

    @staticmethod
    def _remove_spares(directory: Path) -> None:
        """Removes spare segments, which would only take time to copy. A node makes new spare segments when it
        starts."""
        log = directory / "log"
        for file in log.glob("*.tmp"):
            file.unlink()
        sync_directory(log)
        sync_directory(directory)

    def _verify_node(self, node: int) -> None:
        """Verifies a new directory, and compares its content with the data that was written."""
        directory = self.folder / str(node)
        checked = verify(directory, self.progress)
        found: dict[str, Any] = {"good": checked.good, "checkpoints": checked.checkpoints, "groups": {}}
        wanted: dict[str, Any] = {"good": True, "checkpoints": [], "groups": {}}
        with StoppedNode(directory) as stopped:
            for group in (0, *stopped.groups()):
                system = stopped.system(group=group)
                members = [(member["node"], member["incarnation"]) for member in system.members]
                same_token = system.cluster_token == self.cluster_token.hex()  # the error must not show the token
                found["groups"][group] = (
                    system.contradiction, system.bootstrapped, same_token, system.first_instance, system.chosen,
                    system.chain, members,
                )  # fmt: skip
        for group, written in self.written.items():
            if node in written.nodes:
                members = [(id_, incarnation_text(*self.incarnations[id_])) for id_ in written.nodes]
                wanted["groups"][group] = (None, True, True, written.first, written.end, written.chain, members)
        if first := self.written[0].first:
            wanted["checkpoints"] = [first]
        if found != wanted:
            raise StorageError(
                f"{directory}: the disk returns other data than was written ({found}, not {wanted}): check the disk"
            )


@dataclass(frozen=True, slots=True)
class _Written:
    """The part of the new logs that belongs to one group."""

    first: int
    end: int
    chain: int
    nodes: list[int]
