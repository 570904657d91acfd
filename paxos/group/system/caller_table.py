"""The table of callers. A batch of calls without keys is applied once, however often it is proposed (rule 39).

This is Raft's table of client sessions. A *caller* is a session of a node or a client. *Keys* are the user's own idempotency
keys, which key_table.py handles.

A caller numbers its batches. Each record names the lowest batch whose outcome the caller still waits for: the watermark. The
table keeps the batches from the watermark on, and applies no batch below it.

A forgotten caller would look like a new one. So each record has an expiry, after which it has no effect, and the table keeps a
caller until all its applied batches have expired.

So a full table cannot evict callers, and refuses new ones instead. Each user has a share of the table, so a record names both the
user and the caller's id. Only the id identifies a caller, because a client may reconnect to another node as a different user.
Whether a batch is applied never depends on a stored result.
"""

import struct
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from paxos.group.system._callers import NODES as NODES
from paxos.group.system._callers import WINDOW_BATCHES as WINDOW_BATCHES
from paxos.group.system._callers import CallerBatch, CallerStore
from paxos.group.system._callers import client_name as client_name
from paxos.group.system.answers import MALFORMED, Answer, AnswerCode, Given, GivenMany, Step, answer_of, forgotten
from paxos.group.system.records import Calls
from paxos.machine.statemachine import FIRST_RESERVED_ID, StateMachine

#: A group keeps this many bytes of results. Above that, it drops the results of the largest callers of the largest user.
RESULT_BUDGET_BYTES: Final = 64 << 20
#: The maximum numbers of callers, and of unacknowledged batches. Both limits are part of the format.
MOST_CALLERS: Final = 1 << 17
MOST_BATCHES: Final = 1 << 19
#: A batch, and any other request, has at most this many values.
MOST_VALUES: Final = 1024
#: A batch has at most this many bytes, unless it has only one value.
MOST_BYTES: Final = 128 << 10
#: A record expires this many ns after its call's timeout, because a chosen value may be delayed.
MARGIN_NS: Final = 10 * 10**9
#: A batch expires after at most this many ns, so that the group forgets a caller that has died.
MAX_EXPIRY_NS: Final = 3600 * 10**9

_TABLE: Final = struct.Struct("<I")  # callers
_CALLER: Final = struct.Struct("<16sQQQI")  # name, until, due, watermark, batches
_BATCH: Final = struct.Struct("<QIII")  # number, ran, not_run, size of the results


#: See ``CallerBatch.stored``.
_Stored = bytes | list[bytes] | int | None
_decode_stored: Final = msgspec.msgpack.Decoder(list[_Stored]).decode


def _result(stored: _Stored) -> object:
    if isinstance(stored, list):
        return msgspec.msgpack.decode(stored[0])
    return AnswerCode(stored) if isinstance(stored, int) else stored


class CallerTable(CallerStore):
    """The callers of a group. The table is equal on all nodes at the same instance, except for the results.

    The answer to a batch is DONE with a list of results. Or it is NOT_KEPT, and the list has FENCED, NOT_KEPT or NOT_RUN in place
    of some results.
    """

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(RESULT_BUDGET_BYTES, MOST_CALLERS, MOST_BATCHES)

    def __len__(self) -> int:
        return len(self.callers)

    def decided(self) -> list[tuple[bytes, int, int, list[int]]]:
        """Returns the name, the expiry, the watermark and the batches of each caller. This is for tests."""
        return [(each.name, each.until, each.watermark, sorted(each.batches)) for each in self.callers.values()]

    def take(
        self, record: Calls, time: int, step: Step, applies: Callable[[int], bool], values: list[bytes] | None = None
    ) -> Answer | Given | GivenMany:
        """Admits or refuses a batch. Without ``values``, the record contains the only value.

        ``applies(machine)`` is False if a state machine has stored this instance already.
        """
        count = record.count or 1
        if record.machine >= FIRST_RESERVED_ID or (record.count and not values):
            return MALFORMED
        batch = self.admit(record.caller, record.number, record.watermark, record.expiry, count, time)
        if type(batch) is not CallerBatch:
            earlier: Answer | Given | GivenMany = batch
            return earlier
        keep = partial(self._keep, batch, applies(record.machine))
        given: Given | GivenMany
        if values is None:
            given = step.give(record.machine, record.value, partial(_of_one, keep))
        else:
            given = step.give_many(record.machine, values, range(count), keep)
        batch.given = given
        return given

    def _keep(self, batch: CallerBatch, known: bool, results: list[object]) -> Answer:
        """Stores the results of the values, and returns the answer."""
        answer = answer_of(results if known else forgotten(results))
        self.keep(batch, answer.result)
        return answer

    def repeat(self, batch: CallerBatch, count: int) -> Answer:
        """Returns the answer to a duplicate of an already applied batch."""
        ran = batch.ran if batch.not_run else count
        results: list[object] = (
            [AnswerCode.NOT_KEPT] * ran if batch.stored is None else list(map(_result, batch.stored))
        )
        return answer_of(results + [AnswerCode.NOT_RUN] * batch.not_run)

    # -- checkpoints

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the table to a checkpoint."""
        write(_TABLE.pack(len(self.callers)))
        for caller in self.callers.values():
            write(_CALLER.pack(caller.name, caller.until, caller.due, caller.watermark, len(caller.batches)))
            for number, batch in caller.batches.items():
                data = b"" if batch.stored is None else msgspec.msgpack.encode(batch.stored)
                write(_BATCH.pack(number, batch.ran, batch.not_run, len(data)) + data)

    @classmethod
    def restored(cls, take: Callable[[int], bytes]) -> CallerTable:
        """Reads a table. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        table = cls()
        (callers,) = _TABLE.unpack(take(_TABLE.size))
        for _ in range(callers):
            name, until, due, watermark, batches = _CALLER.unpack(take(_CALLER.size))
            if name[len(NODES) :] in table.callers:
                raise ValueError(f"the checkpoint has the caller {name.hex()} twice")
            caller = table.add_caller(name, until, due, watermark)
            for _ in range(batches):
                number, ran, not_run, size = _BATCH.unpack(take(_BATCH.size))
                if ran + not_run > MOST_VALUES:
                    raise ValueError(f"the callers in the checkpoint have a batch of {ran + not_run} calls")
                if size > RESULT_BUDGET_BYTES:
                    raise ValueError(f"the callers in the checkpoint have results of {size} bytes for one batch")
                if number in caller.batches:
                    raise ValueError(f"the checkpoint has a batch of the caller {name.hex()} twice")
                batch = table.add_batch(caller, number)
                batch.ran, batch.not_run = ran, not_run
                if size:
                    table.store(batch, _restored(take(size)))
        return table


def _of_one(keep: Callable[[list[object]], Answer], result: object, machine: StateMachine) -> Answer:
    return keep([result])


def _restored(data: bytes) -> list[_Stored]:
    try:
        stored: list[_Stored] = _decode_stored(data)
        list(map(_result, stored))  # validate now, so that a bad result cannot stop the node later, on a retry
    except (msgspec.DecodeError, IndexError, RecursionError) as error:
        raise ValueError(f"the callers in the checkpoint have results that are not valid: {error}") from error
    return stored
