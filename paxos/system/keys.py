"""The table of keys. A value with a key is applied once, however often it is proposed (rule 39).

The table forgets a key after some steady time. A forgotten key would look like a new one. So each record has an expiry,
after which it has no effect, and the table keeps a key at least until the expiry of each record that has named it.

As for sessions, no decision depends on a result.
"""

from __future__ import annotations

import hashlib
import heapq
import struct
from collections.abc import Callable
from typing import Final

import msgspec

from paxos.errors import ConfigError
from paxos.machine.statemachine import StateMachine
from paxos.system.answers import EXPIRED, FENCED, FULL, MAX_RESULT, Answer, Given, Step, Verdict
from paxos.system.records import KeyedValue

__all__ = ["MAX_KEYS", "KeyTable", "checked_key", "keyed_value"]

_TABLE: Final = struct.Struct("<QI")  # lifetime, keys
_ENTRY: Final = struct.Struct("<16s16sQBI")  # key, value, until, verdict, size of the result

# These limits are part of the format, because all nodes must use the same ones.
MAX_KEYS: Final = 1 << 20
LIFETIME: Final = 3600 * 10**9
#: An instance forgets at most this many keys. Otherwise the first instance after a quiet hour could take seconds.
AT_ONCE: Final = 4096


def _checksum(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=16).digest()


def checked_key(key: object) -> bytes | None:
    """Returns the key of a caller as bytes. Raises ConfigError if it is not valid."""
    if key is None:
        return None
    if not isinstance(key, str | bytes) or not 0 < len(key) <= 1024:
        raise ConfigError(f"key={key!r:.80} must be a str or bytes with a length of 1 to 1024")
    return b"k" + (key if isinstance(key, bytes) else key.encode("utf-8", "surrogatepass"))


def keyed_value(
    key: bytes, kept: int, expiry: int, machine: int, value: bytes, version: int = 0, request: bytes | None = None
) -> KeyedValue:
    """Returns the record for a value with a key. Computes the checksums of both.

    ``request`` is the value of the caller, if ``validate`` may have replaced it. Only that value is the same in each call.
    """
    checksum = _checksum(_checksum(value if request is None else request) + machine.to_bytes(4, "little"))
    return KeyedValue(0, version, machine, kept, expiry, _checksum(key), checksum, value)


def _encoded(result: object) -> bytes | Verdict:
    """Returns a result as it is kept, or NOT_KEPT if a later caller would not get the same result."""
    try:
        data = msgspec.msgpack.encode(result)
        if len(data) <= MAX_RESULT and type(back := msgspec.msgpack.decode(data)) is type(result) and back == result:
            return data
    except Exception:  # a result may be any object. The first caller gets it, and later ones get ResultNotKept
        return Verdict.NOT_KEPT
    return Verdict.NOT_KEPT


class _Key(msgspec.Struct, gc=False):  # the garbage collector need not visit a million keys
    value: bytes  # the checksum of the value
    until: int
    outcome: bytes | Verdict | Given = Verdict.NOT_KEPT

    def keep(self, result: object, machine: StateMachine) -> Answer:
        self.outcome = _encoded(result)
        return Answer(Verdict.DONE, result)


class KeyTable:
    """The keys of a group. The table is equal on all nodes at the same instance, except for the results."""

    __slots__ = ("_ends", "_keys", "lifetime")

    def __init__(self) -> None:
        self.lifetime = LIFETIME
        self._keys: dict[bytes, _Key] = {}
        # A heap with one entry for each key. A later record may have extended the time of the key.
        self._ends: list[tuple[int, bytes]] = []

    def __len__(self) -> int:
        return len(self._keys)

    def set_lifetime(self, ns: int) -> None:
        """Sets the lifetime of new keys."""
        self.lifetime = ns

    def forget(self, time: int) -> None:
        """Forgets the oldest keys whose time is over."""
        least = len(self._keys) - AT_ONCE
        while self._ends and self._ends[0][0] < time and len(self._keys) > least:
            until, key = heapq.heappop(self._ends)
            if self._keys[key].until == until:
                del self._keys[key]
            else:
                heapq.heappush(self._ends, (self._keys[key].until, key))

    def take(
        self, record: KeyedValue, time: int, version: int, step: Step, applies: Callable[[int], bool]
    ) -> Answer | Given:
        """Takes a record. ``applies(machine)`` is False if a state machine has stored this instance already."""
        key, kept, expiry = record.key, record.kept, record.expiry
        entry = self._keys.get(key)
        if entry is not None and time <= entry.until:
            if entry.value != record.checksum:
                return Answer(Verdict.OTHER_VALUE)
            entry.until = max(entry.until, expiry)
            if isinstance(entry.outcome, bytes):
                return Answer(Verdict.DONE, msgspec.msgpack.decode(entry.outcome))
            return entry.outcome if isinstance(entry.outcome, Given) else Answer(entry.outcome)
        if time > expiry:
            return EXPIRED
        if record.version not in (0, version):
            return Answer(Verdict.OTHER_VERSION)
        if entry is None and len(self._keys) >= MAX_KEYS:
            return FULL
        until = max(expiry, max(time, kept) + self.lifetime if kept else 0)
        if entry is None:
            heapq.heappush(self._ends, (until, key))
        entry = self._keys[key] = _Key(record.checksum, until)
        if record.skipped:
            entry.outcome = Verdict.FENCED
            return FENCED
        if not applies(record.machine):
            return step.give(record.machine, record.value)  # this node does not learn the result
        given = entry.outcome = step.give(record.machine, record.value, entry.keep)
        return given

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the table to a checkpoint."""
        write(_TABLE.pack(self.lifetime, len(self._keys)))
        for key, entry in self._keys.items():
            verdict = entry.outcome if isinstance(entry.outcome, Verdict) else Verdict.DONE
            result = entry.outcome if isinstance(entry.outcome, bytes) else b""
            write(_ENTRY.pack(key, entry.value, entry.until, verdict, len(result)) + result)

    @classmethod
    def restored(cls, take: Callable[[int], bytes]) -> KeyTable:
        """Reads a table. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        table = cls()
        table.lifetime, count = _TABLE.unpack(take(_TABLE.size))
        for _ in range(count):
            key, value, until, verdict, size = _ENTRY.unpack(take(_ENTRY.size))
            if size > MAX_RESULT:
                raise ValueError(f"the keys in the checkpoint have a result of {size} bytes")
            table._keys[key] = _Key(value, until, take(size) if size else Verdict(verdict))
        table._ends = sorted((entry.until, key) for key, entry in table._keys.items())
        return table
