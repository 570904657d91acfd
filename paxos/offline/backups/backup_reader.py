"""Reads a group from a backup, or from the excerpt of a running node. Its checkpoints go to a temporary folder.

An *excerpt* is the stream in which a node sends its stored data of one group; see :mod:`paxos.node.backups.excerpt`. A backup
has one checkpoint for each group, and no log.
"""

import io
import shutil
import tempfile
from collections.abc import Collection, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import IO, Final

import msgspec

from paxos.errors import StorageError, UnknownGroup, group_title
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest
from paxos.group.system.answers import Runs
from paxos.group.system.group_table import GroupRow
from paxos.group.system.skip_list import SkipList
from paxos.node.backups.excerpt import Head
from paxos.offline.backups.restore import Backup, checked_membership, opened_backup
from paxos.offline.replay import GroupSource, classes_of, cluster_state, known_name, rows_by_name, scratch_files
from paxos.offline.stopped_node import Progress, silent

#: The maximum size of an excerpt record in bytes.
_LARGEST_EXCERPT_BYTES: Final = 1 << 28
_instance: Final = msgspec.msgpack.Decoder(tuple[int, list[tuple[int, list[bytes]]]]).decode


class _Copy(GroupSource):
    """A group whose checkpoints were copied from a backup or an excerpt. Only an excerpt also brings instances."""

    def __init__(self, name: str, progress: Progress, stack: ExitStack) -> None:
        self.name, self.progress, self.skips, self.checkpoints = name, progress, SkipList(), []
        self.store = CheckpointStore(stack.enter_context(scratch_files()))
        self._log: IO[bytes] = io.BytesIO(bytes(4))  # the records with the instances; at first only the end mark
        self._can_reread_log = True
        self._head: Head | None = None

    def earliest(self) -> tuple[int, int] | None:
        return super().earliest() if self._head is None else self._head.earliest  # the node has more than it has sent

    def _chosen(self, first: int) -> Iterator[tuple[int, Runs]]:
        if self._can_reread_log:
            self._log.seek(0)
        return (each for each in map(_instance, _records(self._log)) if each[0] >= first)

    def take(self, manifest: Manifest, pieces: Iterable[tuple[int, int, bytes]]) -> None:
        self.checkpoints.append(manifest)
        self.store.receive(manifest, pieces)

    def read_excerpt(self, stream: IO[bytes], stack: ExitStack, again: bool) -> None:
        self._log, records = stream, _records(stream)
        head = self._head = msgspec.msgpack.decode(next(records), type=Head)
        self.row, self.classes, self.first, self.end = head.row, head.schemas, head.first, head.end
        self.kinds, self.held = head.kinds, head.held
        for value, decided in head.skips:
            self.skips.add(value, decided)
        for manifest in map(Manifest.decode, head.manifests):
            self.take(manifest, self._pieces(manifest, records))
        self._can_reread_log = again or bool(head.manifests)
        if self._can_reread_log:  # buffer the stream: the node could truncate its log during a long restore
            self._log = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
            shutil.copyfileobj(stream, self._log)

    def _pieces(self, manifest: Manifest, records: Iterator[bytes]) -> Iterator[tuple[int, int, bytes]]:
        pieces = manifest.pieces()
        for done, piece in enumerate(pieces):
            self.progress("fetching a checkpoint", done, len(pieces))
            yield *piece, next(records)


def _records(stream: IO[bytes]) -> Iterator[bytes]:
    while len(frame := stream.read(4)) == 4 and (size := int.from_bytes(frame, "little")) <= _LARGEST_EXCERPT_BYTES:
        if not size:
            return
        if len(record := stream.read(size)) < size:
            break
        yield record
    raise StorageError("the answer of the node is incomplete. Try again, with the release of paxos that the node runs")


def groups_in_backup(backup: Backup, names: Collection[str], progress: Progress = silent) -> Generator[GroupSource]:
    """Yields the wanted groups of a backup, each valid until the next is yielded. For errors, see :func:`group_in_backup`."""
    rows: dict[str, GroupRow] = {}
    with opened_backup(backup, progress) as reader:
        for section in reader.sections():
            head, manifest = section.head, section.manifest
            if head.state == "missing" and {*names} == {head.name} and head.name in rows:
                nodes = list(rows[head.name].voters)
                raise UnknownGroup(
                    f"the backup lacks {group_title(head.name)}. Use a backup of one of the nodes {nodes}"
                )
            if manifest is None or (head.id and head.name not in names):
                continue
            with ExitStack() as stack:
                (copy := _Copy(head.name, progress, stack)).take(manifest, section.pieces)
                if not head.id:  # this section comes first
                    rows = rows_by_name(cluster := cluster_state(copy.store, manifest))
                    classes = classes_of(cluster, checked_membership(reader, manifest)["members"])
                    copy.held = copy.kinds = {name: row.kind for name, row in rows.items()}
                    for name in filter(None, names):
                        known_name(rows, name)
                copy.row, copy.classes = rows.get(head.name), classes
                copy.first = copy.end = manifest.instance
                if head.name in names:
                    yield copy


@contextmanager
def group_in_backup(backup: Backup, name: str, progress: Progress = silent) -> Iterator[GroupSource]:
    """Yields a group of a backup. Raises ConfigError, CorruptBackup or UnknownGroup."""
    with closing(groups_in_backup(backup, [name], progress)) as found:
        if (group := next(found, None)) is None:
            raise UnknownGroup(f"the backup lacks {group_title(name)}. Use a backup of a node that holds it")
        yield group


@contextmanager
def fetched_group(
    stream: IO[bytes], name: str, progress: Progress = silent, *, again: bool = False
) -> Iterator[GroupSource]:
    """Yields the group in the buffered ``stream`` of an excerpt. Its instances may have gaps.

    If the excerpt has no checkpoint, the instances can be read only once, unless ``again`` is set.
    """
    with ExitStack() as stack:
        (copy := _Copy(name, progress, stack)).read_excerpt(stream, stack, again)
        yield copy
