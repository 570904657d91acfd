"""The protocol between connection and node: pages, their differences, and the write lock. See docs/internals/value-format.md.

A *base* identifies a state of the database; see :func:`following`. A *position* counts its commits. Each :class:`SqlCall` is
described at the method of the same name in :mod:`paxos.sql.database`.
"""

import enum
import hashlib
import struct
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec
import zstandard

from paxos.sql._tree import differences

PAGE_BYTES: Final = 4096
ZEROS: Final = bytes(PAGE_BYTES)
#: The most pages in one value. This limit bounds the memory and the time of a command.
MOST_PAGES: Final = 240
#: The most processes that may queue for the write lock. Others retry later.
MOST_WAITERS: Final = 256
#: The shortest and the longest time, in seconds, for which an owner may keep others waiting.
LEASE_SECONDS: Final = 0.1, 86400.0
#: The timeout, in seconds, for each part of a large commit.
PART_SECONDS: Final = 30.0
#: In the summary of a commit, this word means that the list of writes may be incomplete.
UNKNOWN: Final = "unknown"
#: The answers to :class:`Sees`. Unlike True and False, they show that the group is a database.
SEEN: Final = b"sql.seen"
UNSEEN: Final = b"sql.unseen"

_LONGEST_SUMMARY_BYTES: Final = 2000
_COUNT: Final = struct.Struct("<I")
_ENTRY: Final = struct.Struct("<II")  # the number of a page, and its new checksum

#: The number of a page, its old bytes, and its new bytes.
Change = tuple[int, bytes, bytes]


class _Zstd(threading.local):
    """Reusable zstd objects, because creating them costs more than compressing a small commit. Threads must not share them."""

    def __init__(self) -> None:
        self.compressor, self.decompressor = zstandard.ZstdCompressor(1), zstandard.ZstdDecompressor()


_zstd: Final = _Zstd()


class WriteOutcome(enum.IntEnum):
    """The result of a write. Only ``DONE`` has changed pages."""

    DONE = 0
    AGAIN = 1
    OUTDATED = 2
    NO_WRITE_LOCK = 3
    INVALID = 4
    OVER_QUOTA = 5


class WriteLock(msgspec.Struct, array_like=True, frozen=True):
    """The owner that may write, and the state that it writes on. An owner is a random number that names a process."""

    serial: int
    """Rises with each change, so a process knows which of two messages is newer."""
    position: int
    size: int
    base: bytes
    holder: int
    """The owner that has the write lock. 0: nobody has it."""
    queue: tuple[int, ...]
    asked: bool
    """Whether the holder's lease is counting down. The holder's node must then renew the write lock, or give it up."""
    busy: bool
    """Whether the node of the holder has reported that the holder is in a long transaction."""

    def order(self) -> tuple[int, int]:
        """Returns a key that is higher for a later write lock. A restore sets ``serial`` back, but raises the epoch."""
        return int.from_bytes(self.base[:8], "little"), self.serial


class SqlCall(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=lambda name: f"sql.{name.lower()}"):
    """A value or a query. It has the name and the arguments of a method of the database, which describes it."""

    @property
    def method(self) -> str:
        return type(self).__name__.lower()

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


class Take(SqlCall):
    owner: int
    seconds: float
    limit: float = LEASE_SECONDS[1]
    name: str = ""
    site: str = ""


class Renew(SqlCall):
    owner: int
    busy: bool


class Leave(SqlCall):
    owner: int
    serial: int | None = None


class Write(SqlCall):
    owner: int
    onto: bytes
    packed: bytes
    size: int | None
    keep: bool


class Locate(SqlCall):
    pass


class Holder(SqlCall):
    pass


class Sees(SqlCall):
    owner: int


class Verify(SqlCall):
    number: int


#: The errors of the decoders below.
MALFORMED: Final = msgspec.DecodeError, UnicodeDecodeError
read_value: Final[Callable[[bytes], SqlCall]] = msgspec.msgpack.Decoder(Take | Renew | Leave | Write).decode
read_query: Final[Callable[[bytes], SqlCall]] = msgspec.msgpack.Decoder(Locate | Holder | Sees | Verify).decode
read_lock: Final = msgspec.msgpack.Decoder(WriteLock).decode
read_written: Final = msgspec.msgpack.Decoder(tuple[WriteOutcome, WriteLock]).decode
read_located: Final = msgspec.msgpack.Decoder(tuple[bytes, WriteLock, str]).decode


def topic(owner: int) -> str:
    """Returns the topic of the events for an owner."""
    return f"write_lock/{owner}/"


def pack(changes: Sequence[Change]) -> bytes:
    """Encodes changed pages for a write command."""
    entries, pages = differences(changes)
    return entries + _zstd.compressor.compress(pages)


def unpack(packed: bytes) -> tuple[bytes, bytes] | None:
    """Returns the entries and the differences of the pages, or None if the bytes are malformed."""
    count = int.from_bytes(packed[: _COUNT.size], "little")
    start = _COUNT.size + count * _ENTRY.size
    if count > MOST_PAGES or not start < len(packed) <= start + 2 * (count + 1) * PAGE_BYTES:
        return None
    frame = packed[start:]
    try:
        # Check the size first: the decompressor allocates as much memory as the frame header declares.
        if zstandard.frame_content_size(frame) != count * PAGE_BYTES:
            return None
        data = _zstd.decompressor.decompress(frame)
    except zstandard.ZstdError as error:
        if "Allocation" in str(error):  # other nodes may have enough memory, and results must not differ
            raise MemoryError(str(error)) from error
        return None
    return (packed[_COUNT.size : start], data) if len(data) == count * PAGE_BYTES else None


def pack_summary(names: Iterable[str]) -> bytes:
    """Returns the bytes that follow the last pages of a commit. Only the history reads them."""
    summary = "\0".join(sorted(names)).encode()
    if len(summary) > _LONGEST_SUMMARY_BYTES:
        return summary[: summary.rfind(0, 0, _LONGEST_SUMMARY_BYTES) + 1] + UNKNOWN.encode()
    return summary


def summary_of(packed: bytes) -> list[str]:
    """Returns the kinds of statements and the tables that the writer listed in the commit's summary."""
    stream = _zstd.decompressor.decompressobj()
    if (changes := unpack(packed)) is not None:  # `unpack` checks the size, which bounds the memory
        stream.decompress(packed[_COUNT.size + len(changes[0]) :])
    return (stream.unused_data.decode(errors="replace") or UNKNOWN).split("\0")


def following(onto: bytes, packed: bytes, size: int | None) -> bytes:
    """Returns the base that identifies the state after a write: the epoch of ``onto``, plus a checksum of the whole history."""
    history = hashlib.sha256(onto + struct.pack("<q", -1 if size is None else size))
    history.update(packed)
    return onto[:8] + history.digest()[:16]
