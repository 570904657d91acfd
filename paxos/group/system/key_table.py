"""The table of keys. A value with a key is applied once, however often it is proposed (rule 39).

The table forgets a key after some steady time. A forgotten key would look like a new one. So each record has an expiry,
after which it has no effect, and the table keeps a key at least until the expiry of each record that has named it.

Whether a value is applied never depends on a stored result, because a node with an on-disk state does not recompute old results.

A *key* is an idempotency key. *Steady time* is the group's replicated monotonic clock. The *fingerprint* is a hash of the
request, and detects a key that is reused for another value. ``digests`` has 16 bytes of the key's hash and 16 of the fingerprint
for each call. An entry of the store is ``(fingerprint, kept until, state, result)``. To *abandon* a key is to make sure that no
value with it is applied any more.
"""

import struct
from collections.abc import Callable, Sequence
from functools import Placeholder, partial
from typing import Final

import msgspec

from paxos.group.system._keystore import KeyStore
from paxos.group.system.answers import (
    EXPIRED,
    FULL,
    MALFORMED,
    Answer,
    AnswerCode,
    GivenMany,
    Step,
    answer_of,
    forgotten,
    packed,
)
from paxos.group.system.records import AbandonKey, KeyedCalls, Refusal
from paxos.machine.statemachine import FIRST_RESERVED_ID

_SETTINGS: Final = struct.Struct("<QQQ")  # lifetime, limit, the latest expiry under an earlier lifetime
_NEVER_NS: Final = (1 << 64) - 1
_CALL_BYTES: Final = KeyedCalls.CALL_BYTES

# These numbers are part of the format, because all nodes must use the same ones.
MOST_KEYS: Final = 2_500_000
LIFETIME_NS: Final = 3600 * 10**9
#: An instance forgets at most this many keys. Otherwise the first instance after a quiet hour could take seconds.
KEYS_AT_ONCE: Final = 4096
#: The memory budget of a group, in bytes, for results that are too large to be stored inline with their keys.
RESULT_BUDGET_BYTES: Final = 64 << 20
#: The fingerprint of an abandoned key.
NO_FINGERPRINT: Final = bytes(16)

#: Without a setting, new keys get this lifetime while the table holds at most 1/SPARE_DIVISOR of its limit.
LONG_LIFETIME_NS: Final = 24 * 3600 * 10**9
SPARE_DIVISOR: Final = 10

# The states of a key. In the first three, its value was applied. The store sets the state 0 when it drops a result.
_STATES: Final = range(5)
_NO_RESULT, _BYTES, _MSGPACK, _SKIPPED, _ABANDONED = _STATES
_CODES: Final = {_NO_RESULT: AnswerCode.NOT_KEPT, _SKIPPED: AnswerCode.FENCED, _ABANDONED: AnswerCode.ABANDONED}
#: The leader of a typed group has checked the real limit.
_UNLIMITED_KEYS: Final = 1 << 40

#: Results for keys that an instance looked up before they had a result. The same instance may still apply their values.
_Asked = dict[bytes, object]


def _key_at(digests: bytes, index: int) -> bytes:
    return digests[_CALL_BYTES * index : _CALL_BYTES * index + 16]


def _kept(state: int, result: bytes) -> object:
    if state in (_BYTES, _MSGPACK):
        return result if state == _BYTES else msgspec.msgpack.decode(result)
    return _CODES[state]


class KeyTable:
    """The keys of a group. The table is equal on all nodes at the same instance, except for the results.

    The answer to a batch is DONE with a list of results. Or it is NOT_KEPT, and the list has codes in place of some results.
    """

    __slots__ = ("_asked", "_old_expiry", "_store", "forget", "lifetime", "limit")

    def __init__(self) -> None:
        self.lifetime = LIFETIME_NS
        self.limit = MOST_KEYS
        self._old_expiry = 0  # the latest possible expiry of calls that began under an earlier lifetime setting
        self._store = KeyStore(RESULT_BUDGET_BYTES)
        #: Forgets the oldest keys that have expired. Each write set calls it, so it runs no Python code.
        self.forget: Callable[[int], None] = partial(self._store.forget, Placeholder, KEYS_AT_ONCE)  # type: ignore[arg-type]
        self._asked: _Asked = {}

    def __len__(self) -> int:
        return len(self._store)

    def set_lifetime(self, ns: int, time: int) -> None:
        """Sets the lifetime of new keys."""
        self._old_expiry = max(self._old_expiry, time + self.lifetime)
        self.lifetime = ns

    def set_limit(self, keys: int) -> None:
        """Sets the number of keys at which new ones are refused."""
        self.limit = keys

    def drop_results(self) -> None:
        """Drops all results, but no key."""
        self._store.drop_results((_BYTES, _MSGPACK))

    def lifetime_start(self, now: int, count: int) -> int:
        """Returns the ``lifetime_start`` for a record with ``count`` keys. Any thread may call this.

        A later start gives the long lifetime. The proposing node decides, so applying a record needs no rule for it.
        """
        is_default = not self._old_expiry  # each `set_lifetime` raises it
        has_room = len(self._store) + count <= self.limit // SPARE_DIVISOR
        return now + LONG_LIFETIME_NS - LIFETIME_NS if is_default and has_room else now

    def take(
        self,
        record: KeyedCalls,
        time: int,
        step: Step,
        applies: Callable[[int], bool],
        values: list[bytes] | None = None,
    ) -> Answer | GivenMany:
        """Admits or refuses each call of a batch. Without ``values``, the record contains the only value.

        ``applies(machine)`` is False if a state machine has stored this instance already.
        """
        digests = record.rest
        if values is None and not record.count:
            digests, values = digests[:_CALL_BYTES], [digests[_CALL_BYTES:]]
        count = record.count or 1
        if values is None or len(digests) != _CALL_BYTES * count or record.machine >= FIRST_RESERVED_ID:
            return MALFORMED
        until = self.until_after_call(record, time)
        is_expired = time > record.expiry
        others: dict[int, object] = {}  # the outcomes of the values that are not applied now, by their indexes
        at = 0
        # `add_new` adds keys from `at` on, until one is known or does not fit. The body of the loop decides about that one.
        while (at := at if is_expired else self._store.add_new(digests, at, until, self.limit, record.user)) < count:
            key, fingerprint = _key_at(digests, at), digests[_CALL_BYTES * at + 16 : _CALL_BYTES * (at + 1)]
            entry = self._store.get(key)
            if entry is not None and time <= entry[1]:
                self._store.extend(key, record.expiry)
                reused = entry[0] != fingerprint and entry[2] != _ABANDONED
                others[at] = AnswerCode.OTHER_VALUE if reused else self._outcome(key, *entry[2:])
            elif is_expired:
                others[at] = AnswerCode.EXPIRED
            elif entry is None and not self._store.keys_left(self.limit, record.user):
                others[at] = AnswerCode.FULL
            else:
                self._store.add(key, fingerprint, until, _NO_RESULT, record.user)
            at += 1
        offsets: Sequence[int] = range(count)
        if others:
            offsets = [at for at in offsets if at not in others]
            values = [values[at] for at in offsets]
        keep = partial(self._keep, digests, offsets, others, self._asked, applies(record.machine))
        return step.give_many(record.machine, values, offsets, keep)

    def abandon(self, record: AbandonKey, time: int, step: Step) -> Answer | GivenMany:
        """Abandons a key without an outcome, so that no value with it is applied from now on. Answers like a one-call batch."""
        key, until = record.key, self.until_after_abandon(record, time)
        entry = self._store.get(key)
        if entry is not None and time <= entry[1]:
            self._store.extend(key, until)
            others = {0: self._outcome(key, *entry[2:])}
            return step.give_many(0, [], (), partial(self._keep, key, (), others, self._asked, True))
        if time > record.expiry:
            return EXPIRED
        if entry is None and not self._store.keys_left(self.limit, record.user):
            return FULL
        self._store.add(key, NO_FINGERPRINT, until, _ABANDONED, record.user)
        return answer_of([AnswerCode.ABANDONED])

    def until_after_call(self, record: KeyedCalls, time: int) -> int:
        """Returns the time until which a new key of a batch is kept."""
        until = self._end(time, record.lifetime_start)
        return until if until > record.expiry else record.expiry

    def until_after_abandon(self, record: AbandonKey, time: int) -> int:
        """A call expires at most one lifetime after the latest time that its node has seen. The key outlives all such calls."""
        return max(self._end(time, record.lifetime_start), self._old_expiry)

    def _end(self, time: int, lifetime_start: int) -> int:
        # Use conditional expressions, because `max` and `min` would slow down each unbatched call.
        end = (time if time > lifetime_start else lifetime_start) + self.lifetime
        return end if end < _NEVER_NS else _NEVER_NS

    def _outcome(self, key: bytes, state: int, result: bytes) -> object:
        """Returns the result of a key, or an answer code."""
        if state == _NO_RESULT:
            return self._asked.setdefault(key, AnswerCode.NOT_KEPT)
        return _kept(state, result)

    def _keep(
        self,
        digests: bytes,
        offsets: Sequence[int],
        others: dict[int, object],
        asked: _Asked,
        known: bool,
        results: list[object],
    ) -> Answer:
        """Stores the results of the values at ``offsets``, and returns the answer. Runs after all records of the instance."""
        results = results if known else forgotten(results)
        applied = (
            b"".join([digests[_CALL_BYTES * at : _CALL_BYTES * (at + 1)] for at in offsets]) if others else digests
        )
        for at in (unusual := self._store.keep_bytes(applied, _BYTES, results)):
            if results[at] is AnswerCode.FENCED:
                self._store.keep(_key_at(applied, at), _SKIPPED, b"")
            elif known and (data := packed(results[at])) is not None:
                self._store.keep(_key_at(applied, at), _MSGPACK, data)
        if not others and not asked:
            return answer_of(results) if unusual else Answer(AnswerCode.DONE, results)
        outcomes = dict(zip(offsets, results, strict=True))
        if asked:  # a duplicate call in the same instance gets the result even if the result cannot be stored
            self._asked = {}
            asked |= {key: result for at, result in outcomes.items() if (key := _key_at(digests, at)) in asked}
        for at, outcome in others.items():
            outcomes[at] = asked[_key_at(digests, at)] if outcome is AnswerCode.NOT_KEPT else outcome
        return answer_of([outcomes[at] for at in range(len(outcomes))])

    # -- in a typed group, the leader decides: see paxos.typed.write_sets._admission

    @property
    def kept_until(self) -> Callable[[bytes], int]:
        """A function that returns the time until which a key is kept, or -1. A batch calls it for each key."""
        return self._store.kept_until

    def keys_left(self, user: int) -> int:
        """Returns how many more keys a user may add."""
        return self._store.keys_left(self.limit, user)

    def take_outcomes(self, record: KeyedCalls, time: int, outcomes: Sequence[bytes | int | Refusal]) -> Answer:
        """Keeps the outcomes of a batch in a write set, and returns the answer."""
        store, digests, until = self._store, record.rest, self.until_after_call(record, time)
        results: list[object] = list(outcomes)
        if len(digests) != _CALL_BYTES * len(results):
            raise ValueError(f"a write set has {len(results)} outcomes for keys of {len(digests)} bytes")
        classes = set(map(type, results))
        if classes == {bytes} and store.add_new(digests, 0, until, _UNLIMITED_KEYS, record.user) == len(results):
            store.keep_bytes(digests, _BYTES, results)
            return Answer(AnswerCode.DONE, results)
        ran: dict[bytes, bytes] = {}  # a duplicate in the same batch gets the result, even if it is too long to keep
        for at, outcome in enumerate(outcomes):
            pair = digests[_CALL_BYTES * at : _CALL_BYTES * (at + 1)]
            key, fingerprint = pair[:16], pair[16:]
            if isinstance(outcome, bytes):
                store.add(key, fingerprint, until, _NO_RESULT, record.user)
                store.keep_bytes(pair, _BYTES, [outcome])
                ran[key] = outcome
            elif outcome == AnswerCode.REPEATED:
                first, kept = self._repeat(key, record.expiry)
                results[at] = ran.get(key, kept) if first in (fingerprint, NO_FINGERPRINT) else AnswerCode.OTHER_VALUE
            elif isinstance(outcome, int):
                results[at] = AnswerCode(outcome)
        return Answer(AnswerCode.NOT_KEPT, results) if Refusal in classes else answer_of(results)

    def take_abandoned(self, record: AbandonKey, time: int, outcome: object) -> Answer:
        """Applies the leader's decision on ``abandon``, and returns the answer."""
        until = self.until_after_abandon(record, time)
        if outcome == AnswerCode.REPEATED:
            return answer_of([self._repeat(record.key, until)[1]])
        if outcome == AnswerCode.ABANDONED:
            self._store.add(record.key, NO_FINGERPRINT, until, _ABANDONED, record.user)
            return answer_of([AnswerCode.ABANDONED])
        return FULL if outcome == AnswerCode.FULL else EXPIRED

    def _repeat(self, key: bytes, until: int) -> tuple[bytes, object]:
        """Keeps a key at least ``until``. Returns its fingerprint, and its result or code."""
        if (entry := self._store.get(key)) is None:
            raise ValueError("a write set repeats the outcome of a key that this node does not have")
        self._store.extend(key, until)
        return entry[0], _kept(*entry[2:])

    # -- checkpoints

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
