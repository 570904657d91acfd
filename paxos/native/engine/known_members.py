"""Decides whether other nodes can replace the lost log of a node (rule 9).

The decision is based on the newest table of members that can still be read. The option ``cluster=`` is not used: a node
that belongs to a cluster ignores the option, so it may be years out of date.

While a node runs, it keeps a copy of the table outside its log, in the file ``members`` beside its checkpoints. It writes
the copy shortly after each change, so after a crash the copy may be old. So this module also searches the checkpoints,
the intact part of the log, and the logs in ``quarantine/``.
"""

import enum
import re
import struct
from collections.abc import Collection, Iterator
from errno import EBADMSG, EIO
from typing import Final

from paxos.errors import CorruptLog
from paxos.native.engine._replay import Replay, voters_in
from paxos.native.log._data_dir import DataDir
from paxos.native.log._python_files import Files
from paxos.native.log._recovery import RecoveredLog, recover
from paxos.native.log.quarantine_mark import replace
from paxos.native.protocol._codec import checksum

COPY: Final = "members"
#: The offset of the rows in a table. The fields before this offset change with each leader, but the rows do not.
ROWS_OFFSET: Final = 56
#: The part of a manifest before its membership: see docs/internals/checkpoint-format.md.
MANIFEST: Final = struct.Struct("<4sIIB3sQIIII16s")
BOOTSTRAP, BASE, DROPPED, OF_GROUP = 3, 9, 11, range(5, 10)  # types of log records


class Others(enum.Enum):
    """Whether the other nodes can readmit a node that has lost its log. Each value is advice for the operator.

    Only ``MAJORITY`` lets a node replace its log. In all other cases the node changes nothing on disk.
    """

    MAJORITY = "the other nodes have the data, and take this node in again"
    TOO_FEW = (
        "as far as this node knows, the other voters are not a majority without it. If the cluster still works, let a node with "
        "a new id take the place of this one: `paxos member replace`. If it does not work although all other nodes run, build "
        "a new cluster from the data directories of all nodes with `paxos recover`. Keep this directory in both cases"
    )
    NONE = (
        "as far as this node knows, it was the only voter, so perhaps no other node has the data. If other nodes still work "
        "as a cluster, let a node with a new id take the place of this one: `paxos member replace`. Otherwise repair the "
        "disk, or build a new cluster from what can still be read with `paxos recover`. If both fail, restore a backup to "
        "another directory. Keep this directory in all cases"
    )
    GROUP = (
        "as far as this node knows, in at least one group the other voters are not a majority without it. If all groups still "
        "work, let a node with a new id take the place of this one: `paxos member replace`. Keep this directory, because it may "
        "have the only copy of values of that group"
    )
    UNKNOWN = (
        "the members of its cluster cannot be read any more. If other nodes run, let a node with a new id take the place "
        "of this one: `paxos member replace`. If no other node runs, build a new cluster from what can still be read "
        "with `paxos recover`, or restore a backup. Keep this directory in both cases"
    )


def decide(node: int | None, voters: Collection[int] | None) -> Others:
    """Decides whether ``voters`` can readmit ``node`` without that node's own vote.

    ``voters`` is None if no table of members can be read. ``node`` is None if the log does not contain the node id.
    """
    if not voters:
        return Others.UNKNOWN
    may_be_voter = node is None or node in voters
    others = len(voters) - may_be_voter
    if not others:
        return Others.NONE
    return Others.MAJORITY if 2 * others > len(voters) else Others.TOO_FEW


def others_of(folder: DataDir, node: int | None) -> Others:
    """Decides whether the other nodes can readmit the node that owns a data directory."""
    table = newest(folder)
    found = None if table is None else voters_in(table)
    others = decide(node, None if found is None else found[1])
    if others is not Others.MAJORITY:
        return others
    for group, table in _in_log(folder).items():
        _, voters = voters_in(table) or (0, [])
        if group != 0 and node in voters and decide(node, voters) is not Others.MAJORITY:
            return Others.GROUP
    return others


# -- the copy


def keep(files: Files, table: bytes) -> None:
    """Makes a copy of the table of members durable, unless the present copy has the same members."""
    old = copy_in(files)
    if old is None or old[ROWS_OFFSET:] != table[ROWS_OFFSET:]:
        replace(files, COPY, struct.pack("<I", checksum(table)) + table)


def save(folder: DataDir) -> None:
    """Copies the newest table out of the log, before the log is quarantined.

    If the existing copy is unreadable at the moment, it is left unchanged, because it may be newer than the log's table.
    """
    files = folder.files()
    if COPY in files.names() and copy_in(files) is None:
        return
    if (table := newest(folder)) is not None:
        keep(files, table)


def _read(files: Files, name: str) -> bytes:
    """Returns the contents of a file, or empty bytes if the disk cannot read the file."""
    with files.open(name) as file:
        try:
            return file.read(0, file.size)
        except OSError as error:
            if error.errno not in (EIO, EBADMSG):
                raise
            return b""


def copy_in(files: Files) -> bytes | None:
    """Returns the copy of the table of members, or None if there is no intact copy."""
    if COPY not in files.names():
        return None
    data = _read(files, COPY)
    table = data[4:]
    return table if data[:4] == struct.pack("<I", checksum(table)) and voters_in(table) is not None else None


# -- other sources


def newest(folder: DataDir) -> bytes | None:
    """Returns the newest table of members that can be read in a data directory, or None."""
    try:
        files = folder.files()
    except FileNotFoundError:
        found = []
    else:
        copy = copy_in(files)
        found = [*(table for table, _ in _manifests(files)), *([] if copy is None else [copy])]
    for log in (folder, *folder.aside()):
        if (table := _in_log(log).get(0)) is not None:
            found.append(table)
    return max(found, key=_version_of, default=None)


def _version_of(table: bytes) -> tuple[int, int]:
    """Returns a key that sorts tables of members from old to new. A malformed table comes first."""
    version, _ = voters_in(table) or ((-1, 0), [])
    return version


def owner_of(folder: DataDir) -> int | None:
    """Returns the id of the node that has written the newest log in a directory, or None if no log contains the id."""
    logs = map(_recovered, (folder, *reversed(folder.aside())))
    return next((found.node for found in logs if found is not None and found.node), None)


def cluster_token_of(folder: DataDir) -> str:
    """Returns the token of the cluster whose data is in a directory, or "" if none can be read."""
    for log in (folder, *reversed(folder.aside())):
        if (found := _recovered(log)) is None:
            continue
        for index in range(found.legible):
            _, type_, _, _, body = found.record(index)
            if type_ == BOOTSTRAP:
                return "{:016x}{:016x}".format(*struct.unpack_from("<QQ", body))
    return next((cluster_token.hex() for _, cluster_token in _manifests(folder.files())), "")


def _manifests(files: Files) -> Iterator[tuple[bytes, bytes]]:
    """Yields the table of members and the cluster token of each checkpoint."""
    for name in files.names():
        if not re.fullmatch("[0-9a-f]{16}[.]manifest", name):
            continue  # the manifests of other groups have other members
        data = _read(files, name)
        if len(data) < MANIFEST.size or checksum(data[8:]) != int.from_bytes(data[4:8], "little"):
            continue
        *_, table_bytes, _, _, cluster_token = MANIFEST.unpack_from(data)
        table = data[MANIFEST.size :][:table_bytes]
        if voters_in(table) is not None:
            yield table, cluster_token


def _in_log(folder: DataDir) -> dict[int, bytes]:
    """Returns the table of members of each group after the last intact record of a log. The result is empty if the
    disk cannot read the log."""
    found = _recovered(folder)
    return {} if found is None else _replay_memberships(found)


def _recovered(folder: DataDir) -> RecoveredLog | None:
    numbers = folder.segments()
    try:
        return recover(zip(numbers, folder.views([f"{n:016x}.seg" for n in numbers]), strict=True))
    except CorruptLog:
        return None


def _replay_memberships(found: RecoveredLog) -> dict[int, bytes]:
    """Replays each group from its newest base record through the intact records. Returns its table of members, by group."""
    bootstrap = None
    bases: dict[int, tuple[int, bytes]] = {}
    replays: dict[int, Replay] = {}
    for index in range(found.legible):
        _, type_, group, instance, body = found.record(index)
        if type_ == BOOTSTRAP:
            bootstrap = body
        elif type_ == BASE:
            bases[group] = instance, body
        elif type_ == DROPPED:
            for first, last in struct.iter_unpack("<II", body):
                bases = {group: base for group, base in bases.items() if not first <= group <= last}
    if bootstrap is None:
        return {}
    for group in {0, *bases}:
        try:
            replay = Replay(found.node, found.incarnation, found.restart_count, bootstrap, group)
        except ValueError:
            return {}
        if group not in bases or replay.restore_base(*bases[group]):
            replays[group] = replay
    tables = {}
    for index in range(found.legible):
        _, type_, group, instance, body = found.record(index)
        if type_ in OF_GROUP and group in replays and not replays[group].restore(type_, instance, body):
            tables[group] = replays.pop(group).membership()  # the rest of this group's records cannot be used
    return tables | {group: replay.membership() for group, replay in replays.items()}
