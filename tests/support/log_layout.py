"""Computes the bytes of a log. This second implementation follows only docs/internals/log-format.md."""

import struct
from dataclasses import dataclass, field

import google_crc32c

BLOCK_BYTES = 4096
HEADER = struct.Struct("<IIIIQQQQQQII")
RECORD = struct.Struct("<IIIBBHIIQ")
WRITE = struct.Struct("<QIIII")


@dataclass
class Layout:
    """Converts records to the bytes of a write. The caller stores the bytes, and then calls :meth:`written`."""

    size: int
    node: int = 1
    incarnation: tuple[int, int] = (1, 2)
    restart_count: int = 1
    oldest: int = 1
    previous: int = 0
    position: tuple[int, int] = (1, BLOCK_BYTES)
    """(segment, offset) of the next write."""
    durable: int = 0
    length: int = 0
    """The length of the write that is closed but not written yet."""
    records: list[bytes] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.resume(*self.position, self.previous, self.restart_count, self.oldest)

    def resume(self, segment: int, offset: int, previous: int, restart_count: int, oldest: int) -> None:
        """Continues an existing log, which ends at (segment, offset)."""
        self.position, self.previous = (segment, offset), previous
        self.restart_count, self.oldest = restart_count, oldest
        self.durable = segment * self.size + offset

    def header(self, number: int) -> bytes:
        """The header block of a segment."""
        fields = HEADER.pack(
            0x31535850, 0, 12, self.node, number, self.size, *self.incarnation, self.durable, self.oldest, self.previous, 0
        )  # fmt: skip
        rest = fields[8:].ljust(BLOCK_BYTES - 8, b"\0")
        return fields[:4] + struct.pack("<I", google_crc32c.value(rest)) + rest

    def _used(self) -> int:
        return RECORD.size + WRITE.size + sum(map(len, self.records))

    def fits(self, size: int) -> bool:
        """Whether the segment has room for a record with a body of this size. Its last block is reserved."""
        return self.position[1] + _blocks(self._used() + RECORD.size + size) + BLOCK_BYTES <= self.size

    def append(self, kind: int, group: int, instance: int, body: bytes) -> int:
        """Adds a record to the next write. Returns its position."""
        assert self.fits(len(body))
        position = self.position[0] * self.size + self.position[1] + self._used()
        record = RECORD.pack(0, 0, len(body), 1, kind, 0, group, 0, instance) + body
        self.records.append(record.ljust((len(record) + 7) // 8 * 8, b"\0"))
        return position

    def close_write(self, end: bool = False, empty: bool = False) -> tuple[int, bytes]:
        """(position, bytes) of the next write. There are no bytes if it has no record, unless ``end`` or ``empty``."""
        position = self.position[0] * self.size + self.position[1]
        if not (self.records or end or empty):
            return position, b""
        self.length = _blocks(self._used())
        write = WRITE.pack(self.durable, self.restart_count, self.length, len(self.records), self.oldest & 0xFFFFFFFF)
        seed = google_crc32c.value(struct.pack("<QQQ", *self.incarnation, self.position[0]))
        data = b""
        for record in [RECORD.pack(0, 0, len(write), 1, 1, end, 0, 0, position) + write, *self.records]:
            size = RECORD.size + int.from_bytes(record[8:12], "little")
            covered = struct.pack("<I", self.previous) + record[8:size]
            self.previous = google_crc32c.extend(seed, covered)
            data += struct.pack("<I", self.previous) + covered + record[size:]
        return position, data.ljust(self.length, b"\0")

    def written(self) -> None:
        """The write of the last ``close_write()`` is durable now."""
        segment, offset = self.position
        self.resume(segment, offset + self.length, self.previous, self.restart_count, self.oldest)
        self.length = 0
        self.records.clear()

    def next_segment(self) -> None:
        """Continues in the next segment."""
        self.resume(self.position[0] + 1, BLOCK_BYTES, self.previous, self.restart_count, self.oldest)


def _blocks(size: int) -> int:
    return (size + BLOCK_BYTES - 1) // BLOCK_BYTES * BLOCK_BYTES
