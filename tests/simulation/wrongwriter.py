"""Changes logs so that they look as if a faulty program had written them. The checksums are correct, but the content is
impossible.

Some changes remove a file or cut it short. Other changes edit a header or the newest write and then correct its
checksum. For each change, a table below says what the next start must report.
"""

import struct
from collections.abc import Callable
from typing import Final

from paxos.native.protocol._codec import checksum
from simulation.contradictory_logs import BLOCK_BYTES, RECORD_OFFSET, seal, seed_of, writes_of

__all__ = ["BODY_BYTES", "FILES", "HEADERS", "WRITES", "Newest", "seal_header", "substitute"]

#: The size of the body of the only record in the newest write. The size is not a multiple of 8, so the body is padded.
BODY_BYTES: Final = 45
IDENTITY: Final = 2


def seal_header(segment: bytearray) -> None:
    """Corrects the checksum of a segment's header."""
    struct.pack_into("<I", segment, 4, checksum(bytes(segment[8:BLOCK_BYTES])))


class Newest:
    """The newest write of a segment: RECORD_WRITE and one record of BODY_BYTES."""

    def __init__(self, segment: bytearray, offset: int) -> None:
        self.segment = segment
        self.offset = offset
        self.seed = seed_of(segment)

    def put(self, form: str, at: int, value: int) -> None:
        """Overwrites the field at position ``at`` of the write."""
        struct.pack_into("<" + form, self.segment, self.offset + at, value)

    def seal(self, *, previous: bool) -> None:
        """Corrects the checksums of the write and its record. With ``previous``, also corrects the link from the record
        to the previous record."""
        first = self._crc(0, 24)
        self.put("I", 0, first)
        if previous:
            self.put("I", RECORD_OFFSET + 4, first)
        size = struct.unpack_from("<I", self.segment, self.offset + RECORD_OFFSET + 8)[0]
        self.put("I", RECORD_OFFSET, self._crc(RECORD_OFFSET, size))

    def _crc(self, at: int, size: int) -> int:
        begin = self.offset + at
        return checksum(bytes(self.segment[begin + 4 : begin + 32 + size]), self.seed)


def _longer(write: Newest) -> None:
    write.put("I", 44, 2 * BLOCK_BYTES)
    write.segment[write.offset + BLOCK_BYTES : write.offset + 2 * BLOCK_BYTES] = bytes(BLOCK_BYTES)


def _identity(write: Newest) -> None:
    write.put("B", RECORD_OFFSET + 13, IDENTITY)
    write.put("I", RECORD_OFFSET + 8, 24)
    begin = write.offset + RECORD_OFFSET + 32
    write.segment[begin + 24 : begin + 48] = bytes(24)


def _to_the_end(write: Newest) -> None:
    """Makes a write that claims to have two records, but has no room for the header of the second record."""
    write.put("I", 48, 2)
    write.put("I", RECORD_OFFSET + 8, BLOCK_BYTES - 16 - RECORD_OFFSET - 32)


#: Changes of the newest write: (name, report of the next start, function that makes the change). "cut" means that the
#: start treats the write as torn and removes it.
WRITES: Final[list[tuple[str, str, Callable[[Newest], None]]]] = [
    ("a write of a group", "corrupt", lambda write: write.put("I", 16, 1)),
    ("a write of an odd length", "corrupt", lambda write: write.put("I", 44, BLOCK_BYTES + 1)),
    ("a write of too many records", "corrupt", lambda write: write.put("I", 48, 1000)),
    ("a write of an earlier start", "corrupt", lambda write: write.put("I", 40, 0)),
    ("a write longer than its records", "corrupt", _longer),
    ("a write of a later version", "version", lambda write: write.put("B", 12, 2)),
    ("a write with fewer records", "cut", lambda write: write.put("I", 48, 0)),
    ("a write of another history", "cut", lambda write: write.put("I", 4, 1)),
    ("a record that leaves no room for the next", "cut", _to_the_end),
    ("the last restart count", "restart count", lambda write: write.put("I", 40, 0xFFFFFFFF)),
    ("a record of a later version", "version", lambda write: write.put("B", RECORD_OFFSET + 12, 2)),
    ("a record of a later type", "version", lambda write: write.put("B", RECORD_OFFSET + 13, 99)),
    ("a record with flags", "corrupt", lambda write: write.put("H", RECORD_OFFSET + 14, 1)),
    ("a record of another history", "cut", lambda write: write.put("I", RECORD_OFFSET + 4, 1)),
    ("a record not filled up with zeros", "cut", lambda write: write.put("B", RECORD_OFFSET + 32 + BODY_BYTES, 1)),
    ("a write not filled up with zeros", "cut", lambda write: write.put("B", 200, 1)),
    ("an identity of a wrong size", "corrupt", lambda write: write.put("B", RECORD_OFFSET + 13, IDENTITY)),
    ("another identity", "corrupt", _identity),
]

#: Changes of a segment's header: (name, report of the next start, minimum number of segments that the log must have for
#: this report, function that makes the change).
HEADERS: Final[list[tuple[str, str, int, Callable[[bytearray], None]]]] = [
    ("a header of a later version", "version", 1, lambda segment: struct.pack_into("<I", segment, 8, 99)),
    ("a header with an odd size", "corrupt", 1, lambda segment: struct.pack_into("<Q", segment, 24, 12345)),
    ("a header with an odd length", "corrupt", 1, lambda segment: struct.pack_into("<I", segment, 68, 5)),
    ("a header with another length", "corrupt", 1, lambda segment: struct.pack_into("<I", segment, 68, 17)),
    ("a header of another number", "corrupt", 1, lambda segment: struct.pack_into("<Q", segment, 16, 1 << 40)),
    ("a header of another log", "corrupt", 2, lambda segment: struct.pack_into("<Q", segment, 32, 1)),
    ("a header of another history", "corrupt", 2, lambda segment: struct.pack_into("<I", segment, 64, 1)),
]

#: Changes of whole files: (name, minimum number of segments that the log must have, function that makes the change).
#: The next start must report corruption.
FILES: Final[list[tuple[str, int, Callable[[bytes], bytes | None]]]] = [
    ("a segment is missing", 2, lambda data: None),
    ("a segment is cut short", 1, lambda data: data[:-BLOCK_BYTES]),
    ("a segment is nearly empty", 1, lambda data: data[:100]),
]


# ---- the log of a node: a wrong value without a contradiction ----

_ACCEPT, _LEARN, _WATERMARK = 6, 7, 8


_STAMP_CHUNK_BYTES = 84


def substitute(segment: bytearray, instance: int, new: bytes) -> int:
    """Replaces the last bytes of an instance's value, before its stamp. Then corrects all checksums, links and chain
    checksums that depend on these bytes. So the log passes all checks, but contains a value that was not chosen.

    This segment must be the only one in the log. Returns the number of changed records.
    """
    records = [at for write in writes_of(segment) for at in write]
    changed = 0
    values: dict[int, tuple[int, bytes]] = {}
    named: dict[int, int] = {}  # by position of a chain checksum: how many instances the checksum covers
    for at in records:
        kind, size = segment[at + 13], struct.unpack_from("<I", segment, at + 8)[0]
        if kind not in (_ACCEPT, _LEARN, _WATERMARK):
            continue
        place = 64 if kind == _ACCEPT else 32
        named[at + place + 8] = struct.unpack_from("<Q", segment, at + place)[0]
        if kind == _WATERMARK:
            continue
        which, head = struct.unpack_from("<Q", segment, at + 24)[0], at + place + 16
        begin, end = head + 16, at + 32 + size
        if which == instance:
            last = end - _STAMP_CHUNK_BYTES * (segment[end - 48 : end - 44] == b"\1\x10\0\0")
            segment[last - len(new) : last] = new
            changed += 1
        values[which] = (struct.unpack_from("<I", segment, head + 8)[0], bytes(segment[begin:end]))
    chains = [0]
    while (which := len(chains) - 1) in values:
        kind, data = values[which]
        chains.append(checksum(struct.pack("<QQ", which, kind << 32 | len(data)) + data, chains[-1]))
    for at, chosen in named.items():
        struct.pack_into("<I", segment, at, chains[chosen])
    seal(segment, records, 0)
    return changed
