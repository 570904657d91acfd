"""The leader decides which calls run: from the applied callers and keys, and from its pending commits (rule 88).

It only decides. The tables change when the commit is applied, and only then does a repeated call get its earlier outcome.
"""

from __future__ import annotations

from typing import Final

import msgspec

from paxos.group.system.answers import AnswerCode
from paxos.group.system.caller_table import NODES
from paxos.group.system.records import AbandonKey, Calls, KeyedCalls, Refusal
from paxos.group.system.system_machine import SystemMachine

KEY_BYTES: Final = 16


class Claims(msgspec.Struct):
    """The entries that commits add to the tables of callers and keys."""

    batches: set[tuple[bytes, int]] = set()
    """The id of a caller, and the number of a batch that has run."""
    watermarks: dict[bytes, tuple[int, int]] = {}
    """By caller: its highest watermark, and the number of the last commit with a batch of it."""
    keys: dict[bytes, int] = {}
    """The steady time in ns until which each key is kept."""
    new_keys: int = 0


class Admission:
    """The callers and keys of one tentative state. Times are steady times in ns."""

    __slots__ = ("_all", "_commits", "_open", "_system")

    def __init__(self, system: SystemMachine) -> None:
        self._system = system
        self._all, self._open = Claims(), Claims()  # of all unapplied commits, and of the one that is being made
        self._commits = 0

    def end_commit(self) -> Claims:
        """Returns the claims since the last call, for :meth:`release`."""
        claims, self._open = self._open, Claims()
        self._commits += 1
        return claims

    def release(self, claims: Claims) -> None:
        """Forgets the claims of an applied commit, unless a later commit has renewed them."""
        pending = self._all
        pending.batches -= claims.batches
        pending.new_keys -= claims.new_keys
        for own, of_all in (claims.watermarks, pending.watermarks), (claims.keys, pending.keys):
            for name, claim in own.items():
                if of_all.get(name) == claim:
                    del of_all[name]

    def batch(self, record: Calls, time: int) -> AnswerCode | None:
        """Returns why a batch must not run. After None, the caller must run it."""
        pending, caller = self._all, record.caller[len(NODES) :]
        batch = caller, record.number
        watermark, _ = pending.watermarks.get(caller, (0, 0))
        refusal = self._system.callers.refusal(record, time, len(pending.batches))
        if refusal is AnswerCode.MALFORMED:
            return refusal
        if batch in pending.batches or record.number < watermark:
            refusal = AnswerCode.REPEATED
        # Each commit renews the claim. The table may lack the caller after an earlier one, and this one may add it.
        claim = max(watermark, record.watermark), self._commits
        pending.watermarks[caller] = self._open.watermarks[caller] = claim
        if refusal is None:
            pending.batches.add(batch)
            self._open.batches.add(batch)
        return refusal

    def keyed(self, record: KeyedCalls, time: int, count: int) -> dict[int, AnswerCode]:
        """Returns why calls must not run, by their indexes. The caller must run or free all others."""
        agreed, refusals = self._system.agreed, {}
        until, room = agreed.keys.until_after_call(record, time), agreed.keys.room(record.user)
        for at in range(count):
            start = KeyedCalls.CALL_BYTES * at
            key = record.rest[start : start + KEY_BYTES]
            if self._extend(key, time, record.expiry):
                refusals[at] = AnswerCode.REPEATED
            elif time > record.expiry:
                refusals[at] = AnswerCode.EXPIRED
            elif not self._add(key, until, room):
                refusals[at] = AnswerCode.FULL
        return refusals

    def free_unused(self, record: KeyedCalls, outcomes: list[bytes | int | Refusal]) -> None:
        """Frees the keys of the calls that were refused or not run. A repetition within the batch gets the same outcome."""
        refused: dict[bytes, int | Refusal] = {}
        for at, outcome in enumerate(outcomes):
            start = KeyedCalls.CALL_BYTES * at
            key = record.rest[start : start + KEY_BYTES]
            if key in refused:
                outcomes[at] = refused[key]
            elif isinstance(outcome, Refusal) or outcome is AnswerCode.NOT_RUN:
                refused[key] = outcome
                for claims in self._all, self._open:
                    del claims.keys[key]
                    claims.new_keys -= 1

    def abandon(self, record: AbandonKey, time: int) -> AnswerCode:
        """Returns ABANDONED if the key has had no outcome, and no call with it may run from now on."""
        keys = self._system.agreed.keys
        until = keys.until_after_abandon(record, time)
        if self._extend(record.key, time, until):
            return AnswerCode.REPEATED
        if time > record.expiry:
            return AnswerCode.EXPIRED
        return AnswerCode.ABANDONED if self._add(record.key, until, keys.room(record.user)) else AnswerCode.FULL

    def _extend(self, key: bytes, time: int, until: int) -> bool:
        """Returns whether a key has an outcome. If so, the commit will keep it at least ``until``."""
        kept = self._all.keys.get(key) or self._system.agreed.keys.kept_until(key)
        if time <= kept < until:
            self._all.keys[key] = self._open.keys[key] = until
        return time <= kept

    def _add(self, key: bytes, until: int, room: int) -> bool:
        if self._all.new_keys >= room:
            return False
        self._all.keys[key] = self._open.keys[key] = until
        self._all.new_keys += 1
        self._open.new_keys += 1
        return True
