"""The state of the service, and its serialization in checkpoints.

Numbers are little-endian and without padding::

    "PXKV"  version u32  last instance i64  number of keys u64
    memory limit u64  1 if an operator has chosen it u8  last version of a watched key u64  watched keys u32
    agreed time of the last instance i64
    for each watched key, least recently watched first:
        version u64  deadline i64, or 0  length u32, its name
    number of addresses u32, and for each, ordered by node:
        id of the node u32  length u32, HOST:PORT
    then, in the order of their keys:
        kind u8   1: a string, 2: a list; plus 128 if the key has a deadline
        key length u32, key
        deadline i64, if the key has one
        a string: length u32, bytes
        a list:   number of elements u64 (1 at least), and for each: length u32, bytes

Times are milliseconds since 1970. No bytes follow the last key. Equal states have equal bytes.
A later format gets a new version number.
"""

import struct
from dataclasses import dataclass, field
from typing import Final

from paxos import SnapshotReader, SnapshotWriter
from paxos.kv.elements import Elements
from paxos.kv.values import MAX_STRING_BYTES

MAGIC: Final = b"PXKV"
VERSION: Final = 7

_HEAD: Final = struct.Struct("<4sIqQ")
_LIMITS: Final = struct.Struct("<QBQI")
_WATCHED: Final = struct.Struct("<QqI")
_ADDRESS: Final = struct.Struct("<II")
_KEY: Final = struct.Struct("<BI")
_LENGTH: Final = struct.Struct("<I")
_COUNT: Final = struct.Struct("<Q")
_TIME: Final = struct.Struct("<q")
_STRING_CODE: Final = 1
_LIST_CODE: Final = 2
_EXPIRES_FLAG: Final = 128
#: Number of bytes to read or write at a time.
_PIECE_BYTES: Final = 1 << 18

type Value = bytes | bytearray | Elements

#: Means "no memory limit". It is larger than any possible size.
NO_LIMIT_BYTES: Final = (1 << 64) - 1
#: Memory that Python needs for a key, and for an element of a list, in addition to their bytes.
KEY_BYTES: Final = 152
ELEMENT_BYTES: Final = 56
#: Memory for a deadline, in addition to a second copy of its key.
DEADLINE_BYTES: Final = 144


@dataclass(slots=True)
class KvState:
    """Everything that must be the same on all nodes after the same instance."""

    applied: int = -1
    """The last applied instance, or -1."""
    data: dict[bytes, Value] = field(default_factory=dict)
    """Strings and lists by their keys."""
    limit: int = NO_LIMIT_BYTES
    """The memory limit, in bytes as :func:`bytes_of` counts them."""
    fixed: bool = False
    """Whether an operator has chosen the limit."""
    version: int = 0
    """The most recent version assigned to a watched key."""
    watched: dict[bytes, int] = field(default_factory=dict)
    """The versions of the watched keys, by ``values.watched_name``."""
    addresses: dict[int, bytes] = field(default_factory=dict)
    """Where each node serves clients, as ``HOST:PORT``."""
    time: int = 0
    """The agreed time of the last instance, in ms since 1970."""
    deadlines: dict[bytes, int] = field(default_factory=dict)
    """The times at which keys expire. A key whose deadline is at most ``time`` has expired, even if ``data`` still has it."""
    watched_until: dict[bytes, int] = field(default_factory=dict)
    """The deadlines of watched keys that have not changed since their last ``WATCH``, by ``values.watched_name``."""

    def next_version(self) -> int:
        self.version += 1
        return self.version


def bytes_of(key: bytes, value: Value) -> int:
    """Returns the memory that a key and its value need, in bytes. This number depends only on the key and the value, so
    all nodes compute the same number."""
    size = KEY_BYTES + len(key)
    return size + (sum(map(len, value)) + ELEMENT_BYTES * len(value) if type(value) is Elements else len(value))


class MalformedSnapshot(ValueError):
    """The bytes are not a valid snapshot of this service. The message names the first invalid byte."""


class UnsupportedSnapshot(RuntimeError):
    """Another release wrote this state, and this release cannot read it."""


def write_snapshot(writer: SnapshotWriter, state: KvState) -> None:
    """Writes a state in pieces, so that no second copy of the whole state is in memory."""
    data, deadlines = state.data, state.deadlines
    out = bytearray(_HEAD.pack(MAGIC, VERSION, state.applied, len(data)))
    out += _LIMITS.pack(state.limit, state.fixed, state.version, len(state.watched)) + _TIME.pack(state.time)
    for key, version in state.watched.items():
        out += _WATCHED.pack(version, state.watched_until.get(key, 0), len(key)) + key
    out += _LENGTH.pack(len(state.addresses))
    for node, address in sorted(state.addresses.items()):
        out += _ADDRESS.pack(node, len(address)) + address

    def put(item: bytes | bytearray) -> None:
        nonlocal out
        out += _LENGTH.pack(len(item))
        if len(item) >= _PIECE_BYTES:
            writer.write(bytes(out))
            out = bytearray()
            writer.write(bytes(item))
            return
        out += item
        if len(out) >= _PIECE_BYTES:
            writer.write(bytes(out))
            out = bytearray()

    for key in sorted(data):
        value = data[key]
        kind = _LIST_CODE if isinstance(value, Elements) else _STRING_CODE
        if key in deadlines:
            out += _KEY.pack(kind | _EXPIRES_FLAG, len(key)) + key + _TIME.pack(deadlines[key])
        else:
            out += _KEY.pack(kind, len(key)) + key
        if isinstance(value, Elements):
            out += _COUNT.pack(len(value))
            for item in value:
                put(item)
        else:
            put(value)
    writer.write(bytes(out))


class _Source:
    """Reads large pieces and returns fields of any size from them. Raises an error if the bytes end too early."""

    def __init__(self, reader: SnapshotReader) -> None:
        self._reader = reader
        self._piece = b""
        self._at = 0
        self.offset = 0

    def take(self, size: int, what: str) -> bytes:
        end = self._at + size
        if end <= len(self._piece):
            found = self._piece[self._at : end]
            self._at = end
            self.offset += size
            return found
        # Read in pieces, because a corrupt length could otherwise allocate far more memory than the snapshot has bytes.
        parts = [self._piece[self._at :]]
        missing = size - len(parts[0])
        while missing:
            self._piece = self._reader.read(_PIECE_BYTES)
            self._at = 0
            if not self._piece:
                raise MalformedSnapshot(f"the state ends at byte {self.offset}, in {what} of {size} bytes")
            self._at = min(missing, len(self._piece))
            parts.append(self._piece[: self._at])
            missing -= self._at
        self.offset += size
        return b"".join(parts)

    def ended(self) -> bool:
        return self._at == len(self._piece) and not self._reader.read(1)


def read_snapshot(reader: SnapshotReader) -> KvState:
    """Reads a state that :func:`write_snapshot` wrote.

    :raises MalformedSnapshot: the bytes are not in the format of :func:`write_snapshot`.
    :raises UnsupportedSnapshot: the state has another version.
    """
    source = _Source(reader)
    magic, version, applied, count = _HEAD.unpack(source.take(_HEAD.size, "the head"))
    if magic != MAGIC:
        raise MalformedSnapshot(
            f"the state begins with {magic!r}, not with {MAGIC!r}: another state machine has written it"
        )
    if version != VERSION:
        raise UnsupportedSnapshot(
            f"the state has version {version}, this release knows only version {VERSION}: install the release that wrote it"
        )
    if applied < -1:
        raise MalformedSnapshot(f"the last instance is {applied}")
    limit, fixed, newest, watched_count = _LIMITS.unpack(source.take(_LIMITS.size, "the limits"))
    if fixed > 1:
        raise MalformedSnapshot(f"the byte before {source.offset - 12} is {fixed}, not 0 or 1")
    (time,) = _TIME.unpack(source.take(_TIME.size, "the time"))
    watched: dict[bytes, int] = {}
    watched_until: dict[bytes, int] = {}
    for _ in range(watched_count):
        number, until, length = _WATCHED.unpack(source.take(_WATCHED.size, "a watched key"))
        key = source.take(length, "a watched key")
        if key in watched:
            raise MalformedSnapshot(f"a key is watched twice, at byte {source.offset}")
        watched[key] = number
        if until:
            watched_until[key] = until
    (address_count,) = _LENGTH.unpack(source.take(_LENGTH.size, "the number of addresses"))
    addresses: dict[int, bytes] = {}
    for _ in range(address_count):
        node, length = _ADDRESS.unpack(source.take(_ADDRESS.size, "an address"))
        addresses[node] = source.take(length, "an address")

    def item(what: str) -> bytes:
        (length,) = _LENGTH.unpack(source.take(_LENGTH.size, "a length"))
        if length > MAX_STRING_BYTES:
            raise MalformedSnapshot(
                f"{what} of {length} bytes at byte {source.offset} is above the limit of {MAX_STRING_BYTES}"
            )
        return source.take(length, what)

    data: dict[bytes, Value] = {}
    deadlines: dict[bytes, int] = {}
    before: bytes | None = None
    for _ in range(count):
        at = source.offset
        kind, length = _KEY.unpack(source.take(_KEY.size, "the head of a key"))
        if length > MAX_STRING_BYTES:
            raise MalformedSnapshot(f"a key of {length} bytes at byte {at} is above the limit of {MAX_STRING_BYTES}")
        key = source.take(length, "a key")
        if before is not None and key <= before:
            raise MalformedSnapshot(f"the keys are not in order at byte {at}")
        before = key
        if kind & _EXPIRES_FLAG:
            kind ^= _EXPIRES_FLAG
            (deadlines[key],) = _TIME.unpack(source.take(_TIME.size, "a deadline"))
        if kind == _STRING_CODE:
            data[key] = item("a string")
        elif kind == _LIST_CODE:
            (elements,) = _COUNT.unpack(source.take(_COUNT.size, "the length of a list"))
            if elements == 0:
                raise MalformedSnapshot(f"the list at byte {at} is empty, but the service has no empty lists")
            data[key] = Elements([item("an element") for _ in range(elements)])
        else:
            raise MalformedSnapshot(f"the key at byte {at} has the unknown kind {kind}")
    if not source.ended():
        raise MalformedSnapshot(f"there are more bytes after the last key, at byte {source.offset}")
    return KvState(applied, data, limit, bool(fixed), newest, watched, addresses, time, deadlines, watched_until)
