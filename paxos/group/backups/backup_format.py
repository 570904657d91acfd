"""Encodes and decodes backups; see docs/internals/checkpoint-format.md.

A backup is a series of records, so it can be written and read in one pass. The reader treats it as untrusted input.
"""

import itertools
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Final, Literal

import msgspec

from paxos import old_formats
from paxos.errors import CorruptBackup, CorruptCheckpoint, group_title
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.manifest import MAX_MANIFEST_BYTES, Manifest
from paxos.group.members.member_table import MAX_NAME_BYTES
from paxos.group.system.group_table import MAX_GROUPS
from paxos.machine.characters import is_printable
from paxos.native.log.disk_formats import check_version
from paxos.native.protocol._codec import checksum
from paxos.status import BackupInfo, id_of

VERSION: Final = 12
MAGIC: Final = b"PXBACKUP"
#: The body of the last record.
END: Final = b"end"
#: The header of each record: the body size, and a running checksum of all bodies so far, which also detects reordering.
FRAME: Final = struct.Struct("<II")
#: The maximum size of a JSON record body, in bytes.
_MAX_TEXT_BYTES: Final = 1 << 16


class _Version(msgspec.Struct):
    version: int


class BackupHead(msgspec.Struct, frozen=True):
    """The first record. ``groups`` does not count the first group."""

    cluster_token: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    node: int
    time: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    groups: Annotated[int, msgspec.Meta(ge=0, le=MAX_GROUPS)]
    version: int = VERSION


class GroupHead(msgspec.Struct, frozen=True):
    """The first record of a group. A checkpoint follows only if the group is ``saved``."""

    id: Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]
    name: Annotated[str, msgspec.Meta(max_length=MAX_NAME_BYTES)]
    state: Literal["saved", "unfinished", "dropped", "missing"]
    why: str = ""


class Section(msgspec.Struct, frozen=True):
    """One group of a backup. ``pieces`` yields (entry, piece, verified bytes). It is valid until the next section."""

    head: GroupHead
    manifest: Manifest | None
    pieces: Iterator[tuple[int, int, bytes]]

    def unpack(self, store: CheckpointStore) -> Manifest:
        """Writes the checkpoint of a saved group to a store."""
        assert self.manifest is not None
        store.receive(self.manifest, self.pieces)
        return self.manifest


class Framer:
    """Frames the records of one backup, or of one object of an archive. The checksums also cover ``context``."""

    def __init__(self, context: bytes = b"") -> None:
        self._crc = checksum(context)

    def frame(self, body: bytes) -> bytes:
        """Returns the header for ``body``, and advances the running checksum."""
        self._crc = checksum(body, self._crc)
        return FRAME.pack(len(body), self._crc)


def framed(bodies: Iterable[bytes]) -> Iterator[bytes]:
    """Yields the bytes of a backup with these records, followed by the end record. Never yields empty bytes."""
    framer = Framer()
    yield MAGIC
    for body in itertools.chain(bodies, [END]):
        yield framer.frame(body)
        yield body


def saved_group(id_: int, name: str, manifest: Manifest, read: Callable[[int, int], bytes]) -> Iterator[bytes]:
    """Yields the records of one group. ``read(entry, piece)`` returns a piece of its checkpoint."""
    yield msgspec.json.encode(GroupHead(id_, name, "saved"))
    yield manifest.encode()
    for index, piece in manifest.pieces():
        yield read(index, piece)


class BackupReader:
    """Reads and verifies a backup. ``read(size)`` returns up to ``size`` bytes, or ``b""`` at the end.

    ``name`` identifies the backup in errors. ``progress(what, done, total)`` reports groups and bytes. The constructor and the
    methods raise CorruptBackup, or StorageError if the backup has a format that this build does not know. ``first`` is the id of
    the group that comes first. It is 0, except in an archive.
    """

    def __init__(
        self,
        read: Callable[[int], bytes],
        name: str,
        progress: Callable[[str, int, int], object] | None = None,
        first: int = 0,
    ) -> None:
        self._read = read
        self._first = first
        self.name = name
        self._progress = progress or (lambda what, done, total: None)
        self._at = self._begin = 0  # offsets of the next byte, and of the present record
        self._what = "the head"
        self._framer = Framer()
        self._instances: dict[str, int] = {}
        self._missing: dict[str, str] = {}
        if self._take(len(MAGIC)) != MAGIC:
            raise CorruptBackup(
                f"{name}, offset 0: this is not a backup. Name a file that `paxos backup create` has written"
            )
        body = self._record("the head", _MAX_TEXT_BYTES)
        check_version(name, self._decode(body, _Version).version, old_formats.OLDEST_BACKUP_VERSION, VERSION)
        self.head = self._decode(body, BackupHead, old_formats.with_cluster_token)

    def sections(self) -> Iterator[Section]:
        """Yields the groups, ordered by id. The backup is known to be whole only after the iteration has ended."""
        last = -1
        for done in range(self.head.groups + 1):
            head = self._decode(self._record("the head of a group", _MAX_TEXT_BYTES), GroupHead)
            first = GroupHead(self._first, head.name if self._first else "", "saved")
            if head.id <= last or (not done and head != first) or not is_printable(head.why):
                raise self.corruption_error(f"group {head.id} is not valid here")
            last = head.id
            if head.state == "saved":
                manifest = self._manifest(head.name)
                self._instances[head.name] = manifest.instance
                pieces = self._pieces(head.name, manifest)
                yield Section(head, manifest, pieces)
                for _ in pieces:  # verify the pieces that the caller has not consumed
                    continue
            else:
                if head.state == "missing":
                    self._missing[head.name] = head.why
                yield Section(head, None, iter(()))
            if self.head.groups:
                self._progress("groups", done + 1, self.head.groups + 1)
        if self._record("the end", len(END)) != END:
            raise self.corruption_error("this is not the last record")
        self._begin = self._at
        if self._read(1):
            raise self.corruption_error("there are bytes after the last record")

    def verify(self, check: Callable[[Section], object] = lambda section: None) -> BackupInfo:
        """Reads all groups, passes each to ``check``, and describes the backup."""
        for section in self.sections():
            check(section)
        head = self.head
        return BackupInfo(id_of(head.cluster_token), head.node, head.time, self._at, self._instances, self._missing)

    def corruption_error(self, why: str) -> CorruptBackup:
        """Returns the error for the record that was read last."""
        return CorruptBackup(
            f"{self.name}, offset {self._begin} ({self._what}): {why}. Use another copy, or another backup"
        )

    def _manifest(self, name: str) -> Manifest:
        body = self._record(f"the manifest of {group_title(name)}", MAX_MANIFEST_BYTES)
        try:
            manifest = Manifest.decode(body, "the manifest")
        except CorruptCheckpoint as error:
            raise self.corruption_error(str(error)) from error
        if manifest.cluster_token.hex() != self.head.cluster_token:
            raise self.corruption_error("the checkpoint belongs to another cluster")
        if (wrong := manifest.inflated()) is not None:
            raise self.corruption_error(wrong)
        return manifest

    def _pieces(self, name: str, manifest: Manifest) -> Iterator[tuple[int, int, bytes]]:
        done, total = 0, manifest.stored
        for index, entry in enumerate(manifest.entries):
            file = f"file {entry.path!r}" if entry.path else "the snapshot"
            what = f"{file} of state machine {entry.machine}" + (f" in {group_title(name)}" if name else "")
            whole = 0
            for piece, crc in enumerate(entry.pieces):
                data = self._record(what, entry.piece_size(piece))
                if len(data) != entry.piece_size(piece) or checksum(data) != crc:
                    raise self.corruption_error("this piece does not fit the manifest")
                whole = checksum(data, whole)
                yield index, piece, data
                done += len(data)
                self._progress("reading a checkpoint", done, total)
            if whole != entry.crc:
                raise self.corruption_error(f"the checksum of {what} is wrong")

    def _record(self, what: str, most: int) -> bytes:
        self._begin, self._what = self._at, what
        frame = self._take(FRAME.size)
        size, _ = FRAME.unpack(frame)
        if size > most:
            raise self.corruption_error(f"the record announces {size} bytes, but it can have at most {most}")
        body = self._take(size)
        if self._framer.frame(body) != frame:
            raise self.corruption_error(f"the checksum of this record of {FRAME.size + size} bytes is wrong")
        return body

    def _decode[T](self, body: bytes, cls: type[T], translate: Callable[[bytes], bytes] = bytes) -> T:
        try:
            return msgspec.json.decode(translate(body), type=cls)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise self.corruption_error(f"the record is not valid ({error})") from error

    def _take(self, size: int) -> bytes:
        parts, end = [], self._at + size
        while self._at < end:
            if not (data := self._read(end - self._at)):
                raise self.corruption_error(f"the backup is incomplete: it ends after {self._at} bytes")
            parts.append(data)
            self._at += len(data)
        return b"".join(parts)
