# cython: language_level=3
"""Deduplication at the leader: decides which calls may run, so that a retry never runs twice (rule 88).

A batch is identified by its caller and its number, and a keyed call by its idempotency key. The replicated tables of callers and
keys change only when a write set is applied, but the leader runs ahead of that. So it also keeps *claims*: the entries that its
pending write sets will add. ``_all`` has the claims of all of them, and ``_open`` those of the write set that is being made.
The *watermark* of a caller is the number below which it retries no batch.

This module only decides. A repeated call gets its earlier outcome when the write set is applied. See the stub _admission.pyi.
"""
cimport cython
from paxos.native.engine._call_head cimport CallHead, call_head_read

from paxos.group.system.answers import AnswerCode
from paxos.group.system.caller_table import NODES
from paxos.group.system.records import KeyedCalls, Refusal

cdef Py_ssize_t _KEY_BYTES = 16
KEY_BYTES = _KEY_BYTES
cdef Py_ssize_t CALL_BYTES = KeyedCalls.CALL_BYTES
cdef Py_ssize_t PREFIX_BYTES = len(NODES)     # of the name of a caller, before its id
cdef object MALFORMED = AnswerCode.MALFORMED, NOT_RUN = AnswerCode.NOT_RUN


@cython.final
cdef class Claims:
    def __cinit__(self):
        self.batches, self.watermarks, self.keys = set(), {}, {}

    def __bool__(self):
        return bool(self.batches or self.watermarks or self.keys or self.new_keys)


cdef int _forget(dict own, dict of_all) except -1:
    for name, claim in own.items():
        if of_all.get(name) == claim:
            del of_all[name]
    return 0


cdef bytes _key_at(bytes keys, Py_ssize_t index):
    cdef Py_ssize_t start = CALL_BYTES * index
    if start + _KEY_BYTES > len(keys):
        raise ValueError(f"a request has more calls than its {index} keys")
    return (<const char *>keys)[start : start + _KEY_BYTES]


@cython.final
cdef class Admission:
    def __init__(self, system):
        self._system, self._all, self._open = system, Claims(), Claims()

    cpdef Claims end_write_set(self):
        claims, self._open = self._open, Claims.__new__(Claims)
        self._write_sets += 1
        return claims

    cpdef release(self, Claims claims):
        self._all.batches -= (<Claims?>claims).batches
        self._all.new_keys -= claims.new_keys
        _forget(claims.watermarks, self._all.watermarks)
        _forget(claims.keys, self._all.keys)

    cpdef batch(self, bytes data, time):
        cdef CallHead record
        cdef Claims pending = self._all
        if not call_head_read(data, &record):
            raise ValueError(f"{data[:20]!r} is not the record of a batch")
        caller = (<const char *>record.caller)[PREFIX_BYTES : sizeof(record.caller)]
        batch = caller, record.number
        watermark, _ = pending.watermarks.get(caller, (0, 0))
        refusal = self._system.callers.refusal(data, time, len(pending.batches))
        if refusal is MALFORMED:
            return refusal
        if batch in pending.batches or record.number < watermark:
            refusal = AnswerCode.REPEATED
        # Each write set renews the claim. The table may lack the caller after an earlier one, and this one may add it.
        claim = max(watermark, record.watermark), self._write_sets
        pending.watermarks[caller] = self._open.watermarks[caller] = claim
        if refusal is None:
            pending.batches.add(batch)
            self._open.batches.add(batch)
        return refusal

    def keyed(self, record, time, Py_ssize_t count):
        cdef dict refusals = {}
        cdef bytes keys = record.rest
        table, expiry = self._system.agreed.keys, record.expiry
        until, keys_left, kept_until = table.until_after_call(record, time), table.keys_left(record.user), table.kept_until
        for at in range(count):
            key = _key_at(keys, at)
            if self._extend(kept_until, key, time, expiry):
                refusals[at] = AnswerCode.REPEATED
            elif time > expiry:
                refusals[at] = AnswerCode.EXPIRED
            elif not self._add(key, until, keys_left):
                refusals[at] = AnswerCode.FULL
        return refusals

    def free_unused(self, record, list outcomes not None):
        cdef dict refused = {}
        cdef Claims claims
        for at, outcome in enumerate(outcomes):
            key = _key_at(record.rest, at)
            if key in refused:
                outcomes[at] = refused[key]
            elif isinstance(outcome, Refusal) or outcome is NOT_RUN:
                refused[key] = outcome
                for claims in self._all, self._open:
                    del claims.keys[key]
                    claims.new_keys -= 1

    def abandon(self, record, time):
        keys = self._system.agreed.keys
        until = keys.until_after_abandon(record, time)
        if self._extend(keys.kept_until, record.key, time, until):
            return AnswerCode.REPEATED
        if time > record.expiry:
            return AnswerCode.EXPIRED
        return AnswerCode.ABANDONED if self._add(record.key, until, keys.keys_left(record.user)) else AnswerCode.FULL

    cdef bint _extend(self, kept_until, bytes key, time, until) except -1:
        """Returns whether a key has an outcome. If so, the write set will keep it at least ``until``."""
        kept = self._all.keys.get(key) or kept_until(key)
        if time <= kept < until:
            self._all.keys[key] = self._open.keys[key] = until
        return time <= kept

    cdef bint _add(self, bytes key, until, Py_ssize_t keys_left) except -1:
        if self._all.new_keys >= keys_left:
            return False
        self._all.keys[key] = self._open.keys[key] = until
        self._all.new_keys += 1
        self._open.new_keys += 1
        return True
