"""The encoding of commands in the log. Each command is one value for the replicated state machine.

Byte 0 is the version of this encoding, and byte 1 is the operation. The fields of the operation follow, little-endian
and without padding. The last field takes the remaining bytes, so the most common commands need no length::

    GET STRLEN LLEN      key
    GETDEL TYPE PERSIST  key
    SET                  flags u8, key length u32, key, value, and with the flag AFTER or AT: milliseconds i64
    EXPIRE GETEX TTL     flags u8, milliseconds i64, key
    APPEND               key length u32, key, value
    INCRBY               delta i64, key
    LRANGE GETRANGE      start i64, stop i64, key
    LTRIM                the same
    LPOP RPOP LREM       count i64, key length u32, key, the element of LREM. A pop without a count has -1
    DEL EXISTS MGET      n u32, n lengths u32, the n keys
    WATCH                the same
    MSET                 the same, with a value after each key
    RPUSH                n u32, n lengths u32, the key and n-1 elements
    MAXMEMORY            fixed u8, limit u64
    EXEC                 token 16 bytes, whole u8, w u32, n u32, w versions u64, w+n lengths u32,
                         the names of the w watched keys, the n commands
    KEYS                 prefix
    SCAN                 position u32, count u32, types u8, pattern
    ADDRESS              node u32, HOST:PORT, or nothing in a query
    DBSIZE FLUSHDB       nothing
    MEMORY               nothing

The state machine gets a read-only command as a query, in the same encoding. Such commands are never in the log. In an
EXEC, an empty command marks the position of each read-only command; see :mod:`paxos.kv.transactions`.

A changed encoding needs a new version number.
"""

import hashlib
import struct
from collections.abc import Callable, Mapping, Sequence
from typing import Final

VERSION: Final = 1

OP_GET: Final = 1
OP_SET: Final = 2
OP_DEL: Final = 3
OP_EXISTS: Final = 4
OP_APPEND: Final = 5
OP_STRLEN: Final = 6
OP_INCRBY: Final = 7
OP_RPUSH: Final = 8
OP_LRANGE: Final = 9
OP_LLEN: Final = 10
OP_MGET: Final = 11
OP_DBSIZE: Final = 12
OP_FLUSHDB: Final = 13
OP_GETRANGE: Final = 14
OP_MEMORY: Final = 15
OP_MAXMEMORY: Final = 16
OP_WATCH: Final = 17
OP_EXEC: Final = 18
OP_KEYS: Final = 20
OP_ADDRESS: Final = 21
OP_EXPIRE: Final = 22
OP_PERSIST: Final = 23
OP_TTL: Final = 24
OP_GETEX: Final = 25
OP_GETDEL: Final = 26
OP_MSET: Final = 27
OP_TYPE: Final = 28
OP_SCAN: Final = 29
OP_LPOP: Final = 30
OP_RPOP: Final = 31
OP_LTRIM: Final = 32
OP_LREM: Final = 33
POPS: Final = OP_LPOP, OP_RPOP

_NAMES: Final = {value: name[3:] for name, value in list(globals().items()) if name.startswith("OP_")}
_OPERATIONS: Final = frozenset(_NAMES)
#: The highest known operation code. A higher code in the log was written by a newer release.
NEWEST_CODE: Final = max(_OPERATIONS)

#: Operations that change nothing.
READ_ONLY: Final = frozenset(
    {OP_GET, OP_EXISTS, OP_STRLEN, OP_GETRANGE, OP_LRANGE, OP_LLEN, OP_MGET, OP_DBSIZE, OP_MEMORY, OP_KEYS}
    | {OP_TTL, OP_TYPE, OP_SCAN}
)
#: Operations that an ``EXEC`` may contain.
IN_EXEC: Final = _OPERATIONS - READ_ONLY - {OP_WATCH, OP_EXEC, OP_ADDRESS}
#: Operations that may need more memory. They are refused when the data has reached the memory limit.
GROWING: Final = frozenset({OP_SET, OP_APPEND, OP_INCRBY, OP_RPUSH, OP_MSET})

SET_NX: Final = 1
SET_XX: Final = 2
SET_GET: Final = 4
SET_KEEPTTL: Final = 8
#: The reply is 1 or 0, as that of ``SETNX``.
SET_COUNT: Final = 16
#: The conditions of ``EXPIRE``.
EXPIRE_NX: Final = 1
EXPIRE_XX: Final = 2
EXPIRE_GT: Final = 4
EXPIRE_LT: Final = 8
#: The reply to ``TTL`` is in seconds.
TTL_SECONDS: Final = 1
#: The ms count from the instance's agreed time (AFTER) or from 1970 (AT). ``GETEX`` with neither flag removes the deadline.
AFTER: Final = 32
AT: Final = 64
#: The types of keys, for ``SCAN``.
TYPES: Final = {b"string": 1, b"list": 2}

INT64_MIN: Final = -(1 << 63)
INT64_MAX: Final = (1 << 63) - 1

#: Largest size of a string, in bytes. It cannot be an option, because all nodes must use the same limit.
MAX_STRING_BYTES: Final = 512 * 1024 * 1024

_SET_HEAD: Final = struct.Struct("<BBBI")
_TIMED_HEAD: Final = struct.Struct("<BBBq")
_SCAN_HEAD: Final = struct.Struct("<BBIIB")
_APPEND_HEAD: Final = struct.Struct("<BBI")
_INCRBY_HEAD: Final = struct.Struct("<BBq")
_RANGE_HEAD: Final = struct.Struct("<BBqq")
_REMOVAL_HEAD: Final = struct.Struct("<BBqI")
_MAXMEMORY: Final = struct.Struct("<BBBQ")
_ADDRESS_HEAD: Final = struct.Struct("<BBI")
_EXEC_HEAD: Final = struct.Struct("<BB16sBII")


class MalformedValue(ValueError):
    """The bytes are not a valid command, although they name this version of the encoding."""


def encode_key(op: int, key: bytes) -> bytes:
    """Encodes a command with one key and no other field."""
    return b"%c%c%b" % (VERSION, op, key)


def encode_bare(op: int) -> bytes:
    """Encodes a command without arguments."""
    return b"%c%c" % (VERSION, op)


def encode_set(key: bytes, value: bytes, flags: int, ms: int = 0) -> bytes:
    """Encodes ``SET``. ``flags`` combines those that begin with ``SET_``. With ``AFTER`` or ``AT``, ``ms`` gives the deadline."""
    tail = ms.to_bytes(8, "little", signed=True) if flags & (AFTER | AT) else b""
    return b"%b%b%b%b" % (_SET_HEAD.pack(VERSION, OP_SET, flags, len(key)), key, value, tail)


def encode_timed(op: int, key: bytes, flags: int, ms: int = 0) -> bytes:
    """Encodes ``EXPIRE``, ``GETEX`` or ``TTL``. ``ms`` must fit into a signed 64-bit number."""
    return _TIMED_HEAD.pack(VERSION, op, flags, ms) + key


def encode_scan(position: int, count: int, types: int, pattern: bytes) -> bytes:
    """Encodes ``SCAN``. ``types`` combines values of ``TYPES``."""
    return _SCAN_HEAD.pack(VERSION, OP_SCAN, position, count, types) + pattern


def encode_append(key: bytes, value: bytes) -> bytes:
    """Encodes ``APPEND``."""
    return b"%b%b%b" % (_APPEND_HEAD.pack(VERSION, OP_APPEND, len(key)), key, value)


def encode_incrby(key: bytes, delta: int) -> bytes:
    """Encodes ``INCR``, ``INCRBY``, ``DECR`` and ``DECRBY``. ``delta`` must fit into a signed 64-bit number."""
    return _INCRBY_HEAD.pack(VERSION, OP_INCRBY, delta) + key


def encode_range(op: int, key: bytes, start: int, stop: int) -> bytes:
    """Encodes ``LRANGE``, ``LTRIM`` or ``GETRANGE``. ``start`` and ``stop`` must fit into signed 64-bit numbers."""
    return _RANGE_HEAD.pack(VERSION, op, start, stop) + key


def encode_removal(op: int, key: bytes, count: int, element: bytes = b"") -> bytes:
    """Encodes ``LPOP``, ``RPOP`` or ``LREM``. ``count`` must fit into a signed 64-bit number."""
    return _REMOVAL_HEAD.pack(VERSION, op, count, len(key)) + key + element


def encode_maxmemory(limit: int, fixed: bool) -> bytes:
    """Encodes a new memory limit in bytes. ``fixed``: an operator has chosen it."""
    return _MAXMEMORY.pack(VERSION, OP_MAXMEMORY, fixed, limit)


def encode_address(node: int, address: bytes) -> bytes:
    """Encodes the address at which a node serves clients, as ``HOST:PORT``."""
    return _ADDRESS_HEAD.pack(VERSION, OP_ADDRESS, node) + address


def watched_name(key: bytes) -> bytes:
    """Returns the name under which a watched key is tracked. Long keys are hashed, because every node stores the name."""
    return key if len(key) <= 64 else hashlib.sha256(key).digest()


def encode_many(op: int, items: Sequence[bytes]) -> bytes:
    """Encodes a command with a list of byte strings."""
    count = len(items)
    head = struct.pack(f"<BBI{count}I", VERSION, op, count, *map(len, items))
    return b"%b%b" % (head, b"".join(items))


def encode_exec(token: bytes, whole: bool, watched: Mapping[bytes, int], commands: Sequence[bytes]) -> bytes:
    """Encodes a transaction; see :mod:`paxos.kv.transactions`.

    ``watched`` has the version of each watched key by its name. Commands that only read must be empty.
    """
    items = [*watched, *commands]
    head = _EXEC_HEAD.pack(VERSION, OP_EXEC, token, whole, len(watched), len(commands))
    numbers = struct.pack(f"<{len(watched)}Q{len(items)}I", *watched.values(), *map(len, items))
    return b"".join([head, numbers, *items])


def decode_set(value: bytes) -> tuple[int, bytes, bytes, int]:
    """Returns the flags, the key, the value and the milliseconds of a ``SET``."""
    if len(value) < 7:
        raise MalformedValue("SET shorter than its header")
    _, _, flags, size = _SET_HEAD.unpack_from(value)
    end = len(value) - (8 if flags & (AFTER | AT) else 0)
    if size > end - 7:
        raise MalformedValue("SET with a key longer than the value")
    return flags, value[7 : 7 + size], value[7 + size : end], int.from_bytes(value[end:], "little", signed=True)


def decode_timed(value: bytes) -> tuple[bytes, int, int]:
    """Returns the key, the flags and the milliseconds of an ``EXPIRE``, ``GETEX`` or ``TTL``."""
    if len(value) < _TIMED_HEAD.size:
        raise MalformedValue("command with a time shorter than its header")
    _, _, flags, ms = _TIMED_HEAD.unpack_from(value)
    return value[_TIMED_HEAD.size :], flags, ms


def decode_scan(value: bytes) -> tuple[int, int, int, bytes]:
    """Returns the arguments that :func:`encode_scan` got."""
    if len(value) < _SCAN_HEAD.size:
        raise MalformedValue("SCAN shorter than its header")
    _, _, position, count, types = _SCAN_HEAD.unpack_from(value)
    return position, count, types, value[_SCAN_HEAD.size :]


def decode_append(value: bytes) -> tuple[bytes, bytes]:
    """Returns the key and the value of an ``APPEND``."""
    if len(value) < 6:
        raise MalformedValue("APPEND shorter than its header")
    size = _APPEND_HEAD.unpack_from(value)[2]
    if size > len(value) - 6:
        raise MalformedValue("APPEND with a key longer than the value")
    return value[6 : 6 + size], value[6 + size :]


def decode_incrby(value: bytes) -> tuple[bytes, int]:
    """Returns the key and the delta of an ``INCRBY``."""
    if len(value) < 10:
        raise MalformedValue("INCRBY shorter than its header")
    return value[10:], _INCRBY_HEAD.unpack_from(value)[2]


def decode_range(value: bytes) -> tuple[bytes, int, int]:
    """Returns the key, the start and the stop of an ``LRANGE``, ``LTRIM`` or ``GETRANGE``."""
    if len(value) < 18:
        raise MalformedValue("range shorter than its header")
    _, _, start, stop = _RANGE_HEAD.unpack_from(value)
    return value[18:], start, stop


def decode_removal(value: bytes) -> tuple[bytes, int, bytes]:
    """Returns the key, the count and the element of an ``LPOP``, ``RPOP`` or ``LREM``."""
    end = 14 + int.from_bytes(value[10:14], "little")
    if end > len(value):
        raise MalformedValue("removal shorter than its header and its key")
    return value[14:end], _REMOVAL_HEAD.unpack_from(value)[2], value[end:]


def decode_maxmemory(value: bytes) -> tuple[int, bool]:
    """Returns the memory limit in bytes, and whether an operator has chosen it."""
    if len(value) != _MAXMEMORY.size:
        raise MalformedValue("memory limit of a wrong length")
    _, _, fixed, limit = _MAXMEMORY.unpack(value)
    return limit, bool(fixed)


def decode_address(value: bytes) -> tuple[int, bytes]:
    """Returns the id of a node, and the address at which it serves clients."""
    if len(value) <= _ADDRESS_HEAD.size:
        raise MalformedValue("address of a wrong length")
    return _ADDRESS_HEAD.unpack_from(value)[2], value[_ADDRESS_HEAD.size :]


def decode_many(value: bytes) -> list[bytes]:
    """Returns the byte strings in a command that :func:`encode_many` made."""
    if len(value) < 6:
        raise MalformedValue("list shorter than its header")
    return _items(value, 6, int.from_bytes(value[2:6], "little"))


def decode_exec(value: bytes) -> tuple[bytes, bool, dict[bytes, int], list[bytes]]:
    """Returns the arguments that :func:`encode_exec` got."""
    if len(value) < _EXEC_HEAD.size:
        raise MalformedValue("EXEC shorter than its header")
    _, _, token, whole, watched, commands = _EXEC_HEAD.unpack_from(value)
    at = _EXEC_HEAD.size + 8 * watched
    if at > len(value):
        raise MalformedValue("EXEC with more watched keys than bytes")
    versions = struct.unpack_from(f"<{watched}Q", value, _EXEC_HEAD.size)
    items = _items(value, at, watched + commands)
    return token, bool(whole), dict(zip(items, versions, strict=False)), items[watched:]


def described(value: bytes) -> tuple[str, dict[str, object]]:
    """Returns the name and the arguments of a command in the log, for ``paxos inspect history``. Raises MalformedValue."""
    if len(value) < 2 or value[0] != VERSION or value[1] not in _OPERATIONS:
        raise MalformedValue("no command of this version")
    name = _NAMES[value[1]]
    arguments: dict[str, object] = {} if name == "FLUSHDB" else {"key": value[2:]}
    if name in ("SET", "EXPIRE", "GETEX"):
        if name == "SET":
            flags, key, data, ms = decode_set(value)
            arguments, words = {"key": key, "value": data}, ["nx", "xx", "get", "keepttl"]
        else:
            key, flags, ms = decode_timed(value)
            arguments, words = {"key": key}, ["nx", "xx", "gt", "lt"]
        arguments |= {word: True for bit, word in enumerate(words) if flags >> bit & 1}
        arguments |= {word: ms for flag, word in ((AFTER, "px"), (AT, "pxat")) if flags & flag}
    elif name in ("DEL", "WATCH"):
        arguments = {"keys": decode_many(value)}
    elif name == "MSET":
        items = decode_many(value)
        arguments = {"pairs": list(zip(items[::2], items[1::2], strict=False))}
    elif name == "RPUSH" and (items := decode_many(value)):
        arguments = {"key": items[0], "elements": items[1:]}
    elif name in ("LPOP", "RPOP"):
        key, count, _ = decode_removal(value)
        arguments = {"key": key, "count": 1 if count < 0 else count}
    elif name == "EXEC":
        inner = [each for each in decode_exec(value)[3] if len(each) > 1 and each[1] in IN_EXEC]
        arguments = {"commands": [dict([described(each)]) for each in inner]}
    elif name in _FIELDS:
        decode, *names = _FIELDS[name]
        arguments = dict(zip(names, decode(value), strict=True))
    return name, arguments


_FIELDS: Final[dict[str, tuple[Callable[[bytes], tuple[object, ...]], *tuple[str, ...]]]] = {
    "APPEND": (decode_append, "key", "value"),
    "INCRBY": (decode_incrby, "key", "delta"),
    "LTRIM": (decode_range, "key", "start", "stop"),
    "LREM": (decode_removal, "key", "count", "element"),
    "MAXMEMORY": (decode_maxmemory, "limit", "fixed"),
    "ADDRESS": (decode_address, "node", "address"),
}


def _items(value: bytes, at: int, count: int) -> list[bytes]:
    """Returns ``count`` byte strings, whose lengths begin at ``at``. The last string must end where ``value`` ends."""
    size = len(value)
    # Compare the count with the length first. A wrong count could otherwise allocate too much memory.
    if count > (size - at) // 4:
        raise MalformedValue("list with more items than bytes")
    lengths = struct.unpack_from(f"<{count}I", value, at)
    at += 4 * count
    items = []
    for length in lengths:
        end = at + length
        if end > size:
            raise MalformedValue("list item longer than the value")
        items.append(value[at:end])
        at = end
    if at != size:
        raise MalformedValue("list followed by stray bytes")
    return items
