"""The table of keys. A value with a key is applied once, however often it is proposed (rule 39).

The table forgets a key after some steady time. A forgotten key would look like a new one. So each record has an expiry,
after which it has no effect, and the table keeps a key at least until the expiry of each record that has named it.

No decision depends on a result, because a node whose state machine stores its own state does not learn old results again.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Final

import msgspec

from paxos.errors import ConfigError
from paxos.machine.statemachine import RESERVED, StateMachine
from paxos.system._keystore import KeyStore
from paxos.system.answers import EXPIRED, FENCED, FULL, MALFORMED, MAX_RESULT, Answer, Given, Step, Verdict, packed
from paxos.system.records import AbandonKey, KeyedValue

__all__ = ["NO_FINGERPRINT", "KeyTable", "Outcome", "checked_key", "key_checksum", "required_key"]

_SETTINGS: Final = struct.Struct("<QQQ")  # lifetime, limit, the latest expiry under an earlier lifetime
_NEVER: Final = (1 << 64) - 1

# These numbers are part of the format, because all nodes must use the same ones.
LIMIT: Final = 2_500_000
LIFETIME: Final = 3600 * 10**9
#: An instance forgets at most this many keys. Otherwise the first instance after a quiet hour could take seconds.
AT_ONCE: Final = 4096
#: The bytes for all results of a group that do not fit into the entry of their key.
RESULT_BUDGET: Final = 64 << 20
#: For an abandoned key.
NO_FINGERPRINT: Final = bytes(16)

# The states of a key. In the first three, its value was applied. The store sets the state 0 when it drops a result.
_STATES: Final = range(5)
_NO_RESULT, _BYTES, _MSGPACK, _SKIPPED, _ABANDONED = _STATES


@dataclass(frozen=True, slots=True)
class Outcome:
    """What ``abandon`` returns: the final outcome of a key. Attempts that are still under way cannot change it."""

    applied: bool
    """True: the value was applied exactly once. False: it was not applied, and it never will be."""
    result: bytes | None
    """The value that ``apply`` returned. It is None if the value was not applied.

    The result of a typed command is encoded. To get it decoded, repeat ``execute`` with the key.
    It is also None for one of these reasons:

    - The result had more than 4096 bytes.
    - The result was not of type ``bytes``.
    - The result has made room for newer results.
    - The state machine stores its state itself, and the node was restarted after the value was applied.
    """


def checked_key(key: object) -> bytes | None:
    """Like :func:`required_key`, but None stays None."""
    return None if key is None else required_key(key)


def required_key(key: object) -> bytes:
    """Returns the key of a caller as bytes. Raises ConfigError if it is not valid."""
    if not isinstance(key, (str, bytes)) or not 0 < len(key) <= 1024:
        raise ConfigError(f"key={key!r:.80} must be a str or bytes with a length of 1 to 1024")
    return b"k" + (key if isinstance(key, bytes) else key.encode("utf-8", "surrogatepass"))


def key_checksum(key: bytes) -> bytes:
    """Returns the 16 bytes that stand for a key in records."""
    return sha256(key).digest()[:16]


class KeyTable:
    """The keys of a group. The table is equal on all nodes at the same instance, except for the results."""

    __slots__ = ("_given", "_old_expiry", "_store", "lifetime", "limit")

    def __init__(self) -> None:
        self.lifetime = LIFETIME
        self.limit = LIMIT
        self._old_expiry = 0  # no call that has begun under an earlier lifetime expires later
        self._store = KeyStore(RESULT_BUDGET)
        self._given: dict[bytes, Given] = {}  # the values of this instance, until they have their results

    def __len__(self) -> int:
        return len(self._store)

    def set_lifetime(self, ns: int, time: int) -> None:
        """Sets the lifetime of new keys."""
        self._old_expiry = max(self._old_expiry, time + self.lifetime)
        self.lifetime = ns

    def set_limit(self, keys: int) -> None:
        """Sets the number of keys from which on new ones are refused."""
        self.limit = keys

    def forget(self, time: int) -> None:
        """Forgets the oldest keys whose time is over."""
        self._store.forget(time, AT_ONCE)

    def take(
        self, record: KeyedValue, time: int, version: int, step: Step, applies: Callable[[int], bool]
    ) -> Answer | Given:
        """Takes a record. ``applies(machine)`` is False if a state machine has stored this instance already."""
        if record.machine >= RESERVED:
            return MALFORMED
        key, kept, expiry, store = record.key, record.kept, record.expiry, self._store
        entry = store.get(key)
        if entry is not None and time <= entry[1]:
            checksum, _, state, result = entry
            store.extend(key, expiry)
            if checksum != record.checksum and state != _ABANDONED:
                return Answer(Verdict.OTHER_VALUE)
            return self._outcome(key, state, result)
        if time > expiry:
            return EXPIRED
        if record.version not in (0, version):
            return Answer(Verdict.OTHER_VERSION)
        if entry is None and len(store) >= self.limit:
            return FULL
        until = max(expiry, self._end(time, kept))
        store.add(key, record.checksum, until, _SKIPPED if record.skipped else _NO_RESULT)
        if record.skipped:
            return FENCED
        if not applies(record.machine):
            return step.give(record.machine, record.value)  # this node does not learn the result
        given = self._given[key] = step.give(record.machine, record.value, partial(self._keep, key))
        return given

    def abandon(self, record: AbandonKey, time: int) -> Answer | Given:
        """Returns the outcome of a key. If it has none, no value with this key is applied from now on."""
        # No call expires later than a lifetime after a time that its node has seen. So the key outlives all earlier calls.
        key, until = record.key, max(self._end(time, record.kept), self._old_expiry)
        entry = self._store.get(key)
        if entry is not None and time <= entry[1]:
            self._store.extend(key, until)
            return self._outcome(key, *entry[2:])
        if time > record.expiry:
            return EXPIRED
        if entry is None and len(self._store) >= self.limit:
            return FULL
        self._store.add(key, NO_FINGERPRINT, until, _ABANDONED)
        return Answer(Verdict.ABANDONED)

    def _end(self, time: int, kept: int) -> int:
        return min(max(time, kept) + self.lifetime, _NEVER)

    def _outcome(self, key: bytes, state: int, result: bytes) -> Answer | Given:
        if state == _NO_RESULT:
            return self._given.get(key) or Answer(Verdict.NOT_KEPT)
        if state in (_BYTES, _MSGPACK):
            return Answer(Verdict.DONE, result if state == _BYTES else msgspec.msgpack.decode(result))
        return FENCED if state == _SKIPPED else Answer(Verdict.ABANDONED)

    def _keep(self, key: bytes, result: object, machine: StateMachine) -> Answer:
        del self._given[key]
        if type(result) is bytes:
            if len(result) <= MAX_RESULT:
                self._store.keep(key, _BYTES, result)
        elif (data := packed(result)) is not None:
            self._store.keep(key, _MSGPACK, data)
        return Answer(Verdict.DONE, result)

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the table to a checkpoint."""
        write(_SETTINGS.pack(self.lifetime, self.limit, self._old_expiry))
        self._store.save(write)

    @classmethod
    def restored(cls, take: Callable[[int], bytes]) -> KeyTable:
        """Reads a table. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        table = cls()
        table.lifetime, table.limit, table._old_expiry = _SETTINGS.unpack(take(_SETTINGS.size))
        table._store.load(take, len(_STATES))
        return table
