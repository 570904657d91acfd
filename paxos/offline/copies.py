"""Reads a group from a backup, or from the excerpt of a running node. Its checkpoint goes to a temporary folder."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import IO, Final

import msgspec

from paxos.calls.excerpt import Head
from paxos.checkpoints.checkpoint import CheckpointStore, Manifest
from paxos.errors import StorageError, UnknownGroup, group_title
from paxos.offline.replay import GroupSource, cluster_state, row_named, scratch_files
from paxos.offline.restore import Backup, opened_backup
from paxos.offline.stopped_node import Progress, silent
from paxos.system.answers import Runs
from paxos.system.skip_list import SkipList

__all__ = ["fetched_group", "group_in_backup"]

#: No record of an excerpt has more bytes.
_LARGEST: Final = 1 << 28
_instance: Final = msgspec.msgpack.Decoder(tuple[int, list[tuple[int, list[bytes]]]]).decode


class _Copy(GroupSource):
    def __init__(self, name: str, progress: Progress, stack: ExitStack) -> None:
        self.name, self.progress, self.skips, self.checkpoints = name, progress, SkipList(), []
        self._files = stack.enter_context(scratch_files())
        self.store = CheckpointStore(self._files)
        self._records: Iterator[bytes] = iter(())

    def _chosen(self, first: int) -> Iterator[tuple[int, Runs]]:
        return (each for each in map(_instance, self._records) if each[0] >= first)

    def _take(self, group: int, manifest: Manifest, pieces: Iterable[tuple[int, int, bytes]]) -> None:
        self.store, self.checkpoints = CheckpointStore(self._files.part(f"u{group}-")), [manifest]
        with self.store.incoming(manifest) as incoming:
            for piece in pieces:
                incoming.put(*piece)
            incoming.finish()

    def read_backup(self, backup: Backup) -> None:
        with opened_backup(backup, self.progress) as reader:
            for section in reader.sections():
                id_, manifest = section.head.id, section.manifest
                if manifest is not None and (not id_ or section.head.name == self.name):
                    self._take(id_, manifest, section.pieces)
                    self.first = self.end = manifest.instance
                    if not id_:
                        cluster = cluster_state(self.store, manifest)
                        self.row = row_named(cluster, self.name) if self.name else None
                        self.schemas = cluster.agreed.schemas
                    if section.head.name == self.name:
                        return
        raise UnknownGroup(f"{reader.name} lacks {group_title(self.name)}. Use a backup of a node that holds it")

    def read_excerpt(self, stream: IO[bytes], stack: ExitStack) -> None:
        self._records = records = _records(stream)
        head = msgspec.msgpack.decode(next(records), type=Head)
        self.row, self.schemas, self.first, self.end = head.row, head.schemas, head.first, head.end
        for value, decided in head.skips:
            self.skips.add(value, decided)
        if head.manifest is not None:
            manifest = Manifest.decode(head.manifest)
            places = [(at, piece) for at, entry in enumerate(manifest.entries) for piece in range(len(entry.pieces))]

            def pieces() -> Iterator[tuple[int, int, bytes]]:
                for done, place in enumerate(places):
                    self.progress("fetching a checkpoint", done, len(places))
                    yield *place, next(records)

            self._take(0, manifest, pieces())
            # The restore may take long, and the node would delete its log meanwhile.
            shutil.copyfileobj(stream, rest := stack.enter_context(tempfile.TemporaryFile()))  # noqa: SIM115
            rest.seek(0)
            self._records = _records(rest)


def _records(stream: IO[bytes]) -> Iterator[bytes]:
    while len(frame := stream.read(4)) == 4 and (size := int.from_bytes(frame, "little")) <= _LARGEST:
        if not size:
            return
        if len(record := stream.read(size)) < size:
            break
        yield record
    raise StorageError("the answer of the node is incomplete. Try again, with the release of paxos that the node runs")


@contextmanager
def group_in_backup(backup: Backup, name: str, progress: Progress = silent) -> Iterator[GroupSource]:
    """Yields a group of a backup. Raises ConfigError, DamagedBackup or UnknownGroup."""
    with ExitStack() as stack:
        (copy := _Copy(name, progress, stack)).read_backup(backup)
        yield copy


@contextmanager
def fetched_group(stream: IO[bytes], name: str, progress: Progress = silent) -> Iterator[GroupSource]:
    """Yields the group in the buffered ``stream`` of an excerpt. Its instances can be read once, and may have gaps."""
    with ExitStack() as stack:
        (copy := _Copy(name, progress, stack)).read_excerpt(stream, stack)
        yield copy
