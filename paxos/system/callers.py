"""The table of callers. A batch of calls without keys is applied once, however often it is proposed (rule 39).

A caller numbers its batches. Each record names the lowest batch whose outcome the caller still waits for: the watermark. The
table keeps the batches from the watermark on, and applies no batch below it.

A forgotten caller would look like a new one. So each record has an expiry, after which it has no effect, and the table keeps a
caller until the expiry of each of its applied batches.

No decision depends on a result, and the table never refuses a batch for lack of room.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from paxos.machine.statemachine import RESERVED, StateMachine
from paxos.system.answers import (
    ACKNOWLEDGED,
    EXPIRED,
    MALFORMED,
    MAX_RESULT,
    Answer,
    Given,
    GivenMany,
    Step,
    Verdict,
    answer_of,
    packed,
)
from paxos.system.records import Calls

__all__ = ["LEFT_OUT", "WINDOW", "CallerTable"]

# These limits are part of the format, because all nodes must use the same ones.
#: The number of a batch is less than this far above the watermark.
WINDOW: Final = 4096
#: The table looks for expired callers once in this many ns.
SWEEP: Final = 10**9

#: A group keeps results of this many bytes. Above that, the caller with the most bytes loses its results.
BUDGET: Final = 64 << 20
_EACH: Final = 48  # the bytes that a result takes besides its content

_TABLE: Final = struct.Struct("<QI")  # the last sweep, callers
_CALLER: Final = struct.Struct("<16sQQI")  # id, until, watermark, batches
_BATCH: Final = struct.Struct("<QI")  # number, size of the results


class _LeftOut(bytes):
    """The type of ``LEFT_OUT``."""


#: Stands for a value of a batch that the cluster has skipped.
LEFT_OUT: Final = _LeftOut()

#: A result as it is kept: itself if it is bytes or None, else a list with its MessagePack, or the number of a verdict.
_Kept = bytes | list[bytes] | int | None
_decode_kept: Final = msgspec.msgpack.Decoder(list[_Kept]).decode
_BYTES: Final = {bytes}
_NONE: Final = {type(None)}


def _kept(result: object) -> _Kept:
    """Returns a copy of a result, or NOT_KEPT if a later attempt would not get the same result."""
    if result is None or (type(result) is bytes and len(result) <= MAX_RESULT):
        return result
    if result is Verdict.FENCED:
        return int(Verdict.FENCED)
    data = packed(result)
    return int(Verdict.NOT_KEPT) if data is None else [data]


def _all_kept(results: list[object]) -> tuple[list[_Kept], int]:
    """Returns the results as they are kept, and their size. The usual results need no loop in Python."""
    same: list[_Kept] = results.copy()  # type: ignore[assignment]
    kinds = set(map(type, results))
    if kinds == _NONE:
        return same, _EACH * len(same)
    if kinds == _BYTES and max(sizes := list(map(len, same))) <= MAX_RESULT:  # type: ignore[arg-type]
        return same, _EACH * len(same) + sum(sizes)
    kept = list(map(_kept, results))
    return kept, _size(kept)


def _size(kept: list[_Kept]) -> int:
    contents = [each[0] if isinstance(each, list) else each for each in kept]
    return _EACH * len(kept) + sum([len(each) for each in contents if isinstance(each, bytes)])


def _result(kept: _Kept) -> object:
    if isinstance(kept, list):
        return msgspec.msgpack.decode(kept[0])
    return Verdict(kept) if isinstance(kept, int) else kept


@dataclass(slots=True)
class _Batch:
    """A batch that was applied. ``given`` is set until the end of its instance."""

    kept: list[_Kept] | None = None
    size: int = 0
    given: Given | GivenMany | None = None


@dataclass(slots=True)
class _Caller:
    until: int
    watermark: int
    batches: dict[int, _Batch] = field(default_factory=dict)
    size: int = 0


class CallerTable:
    """The callers of a group. The table is equal on all nodes at the same instance, except for the results.

    The answer to a batch is DONE with a list of results. Or it is NOT_KEPT, and the list has FENCED or NOT_KEPT in place of some
    results.
    """

    __slots__ = ("_callers", "_swept", "size")

    def __init__(self) -> None:
        self._callers: dict[bytes, _Caller] = {}
        self._swept = 0
        #: The bytes of all kept results.
        self.size = 0

    def __len__(self) -> int:
        return len(self._callers)

    def decided(self) -> list[tuple[bytes, int, int, list[int]]]:
        """Returns the id, the expiry, the watermark and the batches of each caller. This is for tests."""
        return [(id_, each.until, each.watermark, sorted(each.batches)) for id_, each in self._callers.items()]

    def take(
        self, record: Calls, time: int, step: Step, applies: Callable[[int], bool], values: list[bytes] | None = None
    ) -> Answer | Given | GivenMany:
        """Takes a batch. Without ``values``, the record contains the only value.

        ``applies(machine)`` is False if a state machine has stored this instance already.
        """
        number, count = record.number, record.count or 1
        if not 0 <= number - record.watermark < WINDOW or record.machine >= RESERVED or (record.count and not values):
            return MALFORMED
        if time // SWEEP != self._swept:
            self._forget(time)
        caller = self._callers.get(record.caller)
        if caller is not None:
            self._acknowledge(caller, record.watermark)
            if number < caller.watermark:
                return ACKNOWLEDGED
            if (batch := caller.batches.get(number)) is not None:
                if batch.given is not None:
                    return batch.given
                return answer_of([Verdict.NOT_KEPT] * count if batch.kept is None else list(map(_result, batch.kept)))
        if time > record.expiry:
            return EXPIRED
        if caller is None:
            caller = self._callers[record.caller] = _Caller(0, record.watermark)
        caller.until = max(caller.until, record.expiry)
        batch = caller.batches[number] = _Batch()
        offsets: Sequence[int] = range(count)
        if record.skipped:
            offsets = [offset for offset, value in enumerate(values or ()) if value is not LEFT_OUT]
            values = [value for value in values or () if value is not LEFT_OUT]
        keep = partial(self._keep, caller, number, count, offsets, applies(record.machine))
        if values is None:
            batch.given = step.give(record.machine, record.value, partial(_of_one, keep))
        else:
            batch.given = step.give_many(record.machine, values, offsets, keep)
        return batch.given

    def _keep(
        self, caller: _Caller, number: int, count: int, offsets: Sequence[int], known: bool, results: list[object]
    ) -> Answer:
        """Stores the results of the values at ``offsets``, and returns the answer. The other values were skipped."""
        answer = Answer(Verdict.DONE, results)
        if not known or len(offsets) < count:
            found = dict(zip(offsets, results if known else [Verdict.NOT_KEPT] * len(results), strict=True))
            answer = answer_of([found.get(offset, Verdict.FENCED) for offset in range(count)])
        if (batch := caller.batches.get(number)) is not None:  # else a later record has acknowledged the batch
            batch.given = None
            batch.kept, batch.size = _all_kept(answer.result)
            caller.size += batch.size
            self.size += batch.size
            while self.size > BUDGET:
                self._drop_results(max(self._callers.values(), key=lambda each: each.size))
        return answer

    def _drop_results(self, caller: _Caller) -> None:
        for batch in caller.batches.values():
            batch.kept, batch.size = None, 0
        self.size -= caller.size
        caller.size = 0

    def _acknowledge(self, caller: _Caller, watermark: int) -> None:
        if watermark <= caller.watermark:
            return
        batches = caller.batches
        few = watermark - caller.watermark <= len(batches)
        for number in range(caller.watermark, watermark) if few else [each for each in batches if each < watermark]:
            if (batch := batches.pop(number, None)) is not None:
                caller.size -= batch.size
                self.size -= batch.size
        caller.watermark = watermark

    def _forget(self, time: int) -> None:
        """Forgets the callers whose time is over. Only a batch causes this, so other values keep their fast path."""
        self._swept = time // SWEEP
        for id_ in [id_ for id_, caller in self._callers.items() if caller.until < time]:
            self.size -= self._callers.pop(id_).size

    # -- checkpoints

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the table to a checkpoint."""
        write(_TABLE.pack(self._swept, len(self._callers)))
        for id_, caller in self._callers.items():
            write(_CALLER.pack(id_, caller.until, caller.watermark, len(caller.batches)))
            for number, batch in caller.batches.items():
                data = b"" if batch.kept is None else msgspec.msgpack.encode(batch.kept)
                write(_BATCH.pack(number, len(data)) + data)

    @classmethod
    def restored(cls, take: Callable[[int], bytes]) -> CallerTable:
        """Reads a table. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        table = cls()
        table._swept, callers = _TABLE.unpack(take(_TABLE.size))
        for _ in range(callers):
            id_, until, watermark, batches = _CALLER.unpack(take(_CALLER.size))
            caller = table._callers[id_] = _Caller(until, watermark)
            for _ in range(batches):
                number, size = _BATCH.unpack(take(_BATCH.size))
                if size > BUDGET:
                    raise ValueError(f"the callers in the checkpoint have results of {size} bytes for one batch")
                batch = caller.batches[number] = _Batch()
                if size:
                    batch.kept = _restored(take(size))
                    batch.size = _size(batch.kept)
                    caller.size += batch.size
                    table.size += batch.size
        return table


def _of_one(keep: Callable[[list[object]], Answer], result: object, machine: StateMachine) -> Answer:
    return keep([result])


def _restored(data: bytes) -> list[_Kept]:
    try:
        kept: list[_Kept] = _decode_kept(data)
        list(map(_result, kept))  # a bad result must not stop the node later, when a caller asks for it
    except (msgspec.DecodeError, IndexError, RecursionError) as error:
        raise ValueError(f"the callers in the checkpoint have results that are not valid: {error}") from error
    return kept
