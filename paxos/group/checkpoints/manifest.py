"""Encodes and decodes the manifest of a checkpoint. The manifest lists the data files of the checkpoint.

docs/internals/checkpoint-format.md describes the format. This module does not access the disk.
"""

import re
import struct
from typing import Any, Final

from msgspec import Struct

from paxos.errors import CorruptCheckpoint, StorageError
from paxos.native.log.disk_formats import MANIFEST_MAGIC, MANIFEST_VERSION, check_version
from paxos.native.log.disk_formats import MAX_MANIFEST_BYTES as MAX_MANIFEST_BYTES
from paxos.native.protocol._codec import checksum
from paxos.old_formats import OLDEST_MANIFEST_VERSION

PIECE_BYTES: Final = 1 << 20
UNCOMPRESSED: Final = 0
ZSTD: Final = 1
MAX_MEMBERSHIP_BYTES: Final = 16384
#: The writer ensures that a data file decompresses to at most ``INFLATION_FACTOR`` times its size, plus
#: ``INFLATION_SLACK_BYTES``. So a few bytes from a faulty node cannot fill the memory or the disk of another one.
INFLATION_FACTOR: Final = 1000
INFLATION_SLACK_BYTES: Final = 64 << 20

# The head is the same in every version: magic, checksum of all bytes after the checksum, length of the whole manifest,
# version, zeros.
_HEAD: Final = struct.Struct("<4sIIB3s")
# After the head: instance, chain checksum, size of the membership, number of entries, zero, cluster token.
_BODY: Final = struct.Struct("<QIIII16s")
# The fixed part of an entry: id of the state machine, size of the path, codec, zero, size of the data file, number of
# bytes that the state machine wrote, checksum of the data file, number of pieces.
_ENTRY: Final = struct.Struct("<IHBBQQII")
_COVERED_OFFSET: Final = 8  # the crc covers the bytes from this offset on


def pieces_of(stored: int) -> int:
    """Returns the number of pieces in a data file of ``stored`` bytes."""
    return (stored + PIECE_BYTES - 1) // PIECE_BYTES


class ManifestEntry(Struct, frozen=True):
    """One data file of a checkpoint: the stream of a state machine, or an internal file of the library named ``path``."""

    machine: int
    path: str
    stored: int  # size of the data file in bytes
    raw_size: int  # number of bytes that the state machine wrote
    codec: int  # UNCOMPRESSED or ZSTD
    crc: int  # crc32c of the stored bytes
    pieces: tuple[int, ...]  # crc32c of each piece; a piece has PIECE_BYTES, but the last piece may be shorter

    def piece_size(self, index: int) -> int:
        """Returns the size of a piece in bytes."""
        return min(PIECE_BYTES, self.stored - index * PIECE_BYTES)


def crc_of(encoded: bytes) -> int:
    """Returns the checksum in an encoded manifest. During a transfer, a changed checksum shows that the manifest has
    changed."""
    return int.from_bytes(encoded[4:8], "little")


class Manifest(Struct, frozen=True):
    """Describes one checkpoint: the state of all state machines of a group after the instances 0 … ``instance`` - 1."""

    instance: int
    chain: int  # chain checksum after instance `instance` - 1
    cluster_token: bytes  # 16 bytes
    membership: bytes  # membership as the core encodes it; this module does not decode it
    entries: tuple[ManifestEntry, ...]
    version: int = MANIFEST_VERSION  # a copy of an older checkpoint keeps its version, and so its checksum

    @property
    def raw_size(self) -> int:
        """The bytes of all streams and files before their compression."""
        return sum(entry.raw_size for entry in self.entries)

    @property
    def stored(self) -> int:
        """The size of all data files in bytes."""
        return sum(entry.stored for entry in self.entries)

    def pieces(self) -> list[tuple[int, int]]:
        """Returns all pieces in order: the index of the entry, and the index of the piece in it."""
        return [(index, piece) for index, entry in enumerate(self.entries) for piece in range(len(entry.pieces))]

    def inflated(self) -> str | None:
        """Returns an error text if a file is compressed too much to be accepted from another node, and otherwise None."""
        for entry in self.entries:
            if entry.raw_size > INFLATION_SLACK_BYTES + INFLATION_FACTOR * entry.stored:
                return (
                    f"{entry.path!r} of state machine {entry.machine} would grow from {entry.stored} to "
                    f"{entry.raw_size} bytes. No node of this release compresses so much"
                )
        return None

    def encode(self) -> bytes:
        """Returns the bytes of the manifest file. Raises StorageError if ``decode`` would refuse them."""
        if (wrong := self._wrong()) is not None:
            raise StorageError(f"the manifest of checkpoint {self.instance}: {wrong}")
        count, extra = len(self.entries), len(self.membership)
        parts = [_BODY.pack(self.instance, self.chain, extra, count, 0, self.cluster_token), self.membership]
        for e in self.entries:
            path = e.path.encode()
            parts.append(_ENTRY.pack(e.machine, len(path), e.codec, 0, e.stored, e.raw_size, e.crc, len(e.pieces)))
            parts.append(path)
            parts.append(struct.pack(f"<{len(e.pieces)}I", *e.pieces))
        body = b"".join(parts)
        size = _HEAD.size + len(body)
        if size > MAX_MANIFEST_BYTES:
            raise StorageError(
                f"the manifest of checkpoint {self.instance} would have {size} bytes for {count} files of "
                f"{self.stored} bytes; the limit is {MAX_MANIFEST_BYTES}"
            )
        head = _HEAD.pack(MANIFEST_MAGIC, 0, size, self.version, bytes(3))
        data = head[_COVERED_OFFSET:] + body
        return MANIFEST_MAGIC + struct.pack("<I", checksum(data)) + data

    @classmethod
    def decode(cls, data: bytes, name: str = "a manifest") -> Manifest:
        """Decodes the complete content of the manifest file ``name``.

        Raises CorruptCheckpoint if the content is corrupt, and StorageError if the file has an unknown version.
        """
        version = _verify(data, name)
        reader = _Reader(data, name)
        instance, chain, extra, count, zero, cluster_token = reader.take(_BODY)
        if zero or count > (len(data) - _HEAD.size - _BODY.size) // _ENTRY.size:
            raise CorruptCheckpoint(f"{name}, offset {_HEAD.size}: the counts are not possible")
        membership = reader.raw(extra)
        entries = tuple(reader.entry() for _ in range(count))
        manifest = cls(instance, chain, cluster_token, membership, entries, version)
        if reader.at != len(data):
            raise CorruptCheckpoint(f"{name}, offset {reader.at}: there are bytes after the last entry")
        if (wrong := manifest._wrong()) is not None:
            raise CorruptCheckpoint(f"{name}: {wrong}")
        return manifest

    def _wrong(self) -> str | None:
        """Returns what is wrong with the manifest, or None if it is valid."""
        if not (0 <= self.instance < 1 << 64 and 0 <= self.chain < 1 << 32 and len(self.cluster_token) == 16):
            return "the instance, chain checksum or cluster token does not fit"
        if len(self.membership) > MAX_MEMBERSHIP_BYTES:
            return f"the membership has {len(self.membership)} bytes; the limit is {MAX_MEMBERSHIP_BYTES}"
        seen: set[tuple[int, str]] = set()
        for entry in self.entries:
            if (wrong := _entry_wrong(entry)) is not None:
                return f"{entry.path!r} of state machine {entry.machine} {wrong}"
            if (entry.machine, entry.path) in seen:
                return f"{entry.path!r} of state machine {entry.machine} occurs twice"
            seen.add((entry.machine, entry.path))
        return None


def _verify(data: bytes, name: str) -> int:
    """Checks magic, length, crc and version. Returns the version."""
    if len(data) < _HEAD.size:
        raise CorruptCheckpoint(f"{name}: {len(data)} bytes are too few for a manifest")
    magic, crc, size, version, zeros = _HEAD.unpack_from(data)
    if magic != MANIFEST_MAGIC:
        raise CorruptCheckpoint(f"{name}, offset 0: this is not the manifest of a checkpoint")
    if size != len(data):
        raise CorruptCheckpoint(f"{name}, offset 8: the manifest has {len(data)} bytes, but its head says {size}")
    if checksum(memoryview(data)[_COVERED_OFFSET:]) != crc:
        raise CorruptCheckpoint(f"{name}, offset 4: the checksum of the manifest is wrong")
    check_version(name, version, OLDEST_MANIFEST_VERSION, MANIFEST_VERSION)
    if any(zeros):
        raise CorruptCheckpoint(f"{name}, offset 13: bytes that must be zero are not")
    return int(version)


def _entry_wrong(entry: ManifestEntry) -> str | None:
    if not (0 <= entry.machine < 1 << 32 and 0 <= entry.stored < 1 << 63 and 0 <= entry.raw_size < 1 << 63):
        return "has an id or a size that does not fit"
    if not re.fullmatch("[a-z0-9_]{0,32}", entry.path):
        return "has no valid name"
    if entry.codec not in (UNCOMPRESSED, ZSTD):
        return f"has the unknown codec {entry.codec}; a later version may know it"
    if entry.codec == UNCOMPRESSED and entry.raw_size != entry.stored:
        return f"is stored without compression in {entry.stored} bytes, but has {entry.raw_size}"
    if len(entry.pieces) != pieces_of(entry.stored):
        return f"has {len(entry.pieces)} pieces for {entry.stored} bytes"
    return None


class _Reader:
    """Reads the fields of a manifest one after the other. Raises CorruptCheckpoint if bytes are missing."""

    def __init__(self, data: bytes, name: str) -> None:
        self.data = data
        self.name = name
        self.at = _HEAD.size

    def need(self, size: int) -> int:
        """Skips the next ``size`` bytes, and returns their offset."""
        at = self.at
        if size > len(self.data) - at:
            raise CorruptCheckpoint(f"{self.name}, offset {at}: {size} bytes are missing")
        self.at = at + size
        return at

    def take(self, layout: struct.Struct) -> tuple[Any, ...]:
        return layout.unpack_from(self.data, self.need(layout.size))

    def raw(self, size: int) -> bytes:
        at = self.need(size)
        return self.data[at : at + size]

    def entry(self) -> ManifestEntry:
        at = self.at
        machine, size, codec, zero, stored, raw_size, crc, count = _ENTRY.unpack_from(self.data, self.need(_ENTRY.size))
        if zero:
            raise CorruptCheckpoint(f"{self.name}, offset {at + 7}: a byte that must be zero is not")
        try:
            path = self.raw(size).decode()
        except UnicodeDecodeError as error:
            raise CorruptCheckpoint(f"{self.name}, offset {at}: the path is not UTF-8") from error
        pieces = struct.unpack_from(f"<{count}I", self.data, self.need(4 * count))
        return ManifestEntry(machine, path, stored, raw_size, codec, crc, pieces)
