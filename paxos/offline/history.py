"""Finds the values for state machines of bytes in the log of a group. It applies nothing.

A *state machine of bytes* gets its commands as bytes in the log; write_set_history.py handles ``Replicated`` classes. A user's
value lies in an instance in one of three ways:

    plain        under the id of its state machine
    in a batch   in or after a Calls or KeyedCalls record, which lets the nodes recognize a repeated call
    in parts     as ValuePart records, which a JoinParts record completes

The nodes ignore a repeated call. This module tracks keys and batch numbers too, so that it can add a note to such a value.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from paxos.group.system.answers import Runs
from paxos.group.system.caller_table import NODES, WINDOW_BATCHES
from paxos.group.system.part_table import PartTable
from paxos.group.system.records import (
    BATCHES,
    CALLS_ID,
    SYSTEM_ID,
    AbandonKey,
    Calls,
    JoinParts,
    KeyedCalls,
    Record,
    ValuePart,
    decode,
)
from paxos.group.system.skip_list import ValueId
from paxos.machine.statemachine import FIRST_RESERVED_ID, StateMachine, StateMachineFactory
from paxos.offline.log_records import value_checksum
from paxos.offline.moments import Gap, Moment, between
from paxos.offline.replay import GroupSource, machines_of

ONLY_THE_BEGINNING: Final = "only the beginning of a large value: its parts are missing, or in earlier instances"
#: Returns the name and the arguments of a value for a state machine that takes bytes. None: they are not known.
Describe = Callable[[StateMachine, bytes], tuple[str, dict[str, object]] | None]


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One chosen value. ``instance``, ``index`` and ``checksum`` name it as ``paxos admin skip`` does."""

    instance: int
    index: int
    checksum: str
    time: float | None
    """When the leader proposed the instance, in seconds since 1970. None: the instance has no timestamp."""
    machine: int
    command: str | None
    """None: the value could not be decoded as a command."""
    arguments: dict[str, object] | None
    """None: the arguments could not be decoded."""
    value: bytes
    """The bytes for the state machine with the id ``machine``."""
    notes: list[str]
    """The known reasons why the command may have had no effect."""


def history(
    source: GroupSource,
    since: Moment,
    before: Moment,
    factory: StateMachineFactory | None,
    describe: Describe,
    gap: Gap,
) -> Iterator[HistoryEntry]:
    """Yields the values from one moment up to another.

    :raises SchemaDiffers: the state machines of ``factory`` are not those of the group.
    """
    machines = {} if factory is None else machines_of(factory)
    if machines:
        source.check_machines(machines)
    unchecked = machines  # only a value shows that a group without a class takes bytes
    values, first = _Values(), max(since if isinstance(since, int) else 0, source.first)
    for instance, time, runs in between(source.instances(first), since, before, source, gap):
        for index, logged, machine, value, notes in values.of(instance, runs):
            if unchecked:
                source.check_machines(unchecked, used=True)
                unchecked = {}
            id_ = ValueId(instance, index, value_checksum(logged))
            if source.skips.decided(id_) is not None:
                notes.append("skipped" if source.skips.undecided(instance) != id_ else "to be skipped")
            described = describe(machines[machine], value) if machine in machines else None
            command, arguments = described or (None, None)
            yield HistoryEntry(*id_, time, machine, command, arguments, value, notes)


@dataclass(slots=True)
class _Caller:
    """The batches of one caller. Those below the watermark are dropped, because a log may have millions."""

    watermark: int
    batches: dict[int, tuple[int, int]]
    """Maps a batch number to the instance and the index of the batch's first value."""


class _Values:
    """Extracts the users' values from the records of the library."""

    def __init__(self) -> None:
        self._parts = PartTable()
        # For each key: how the note for a duplicate begins, and the instance and index of the key's first use.
        self._keys: dict[bytes, tuple[str, int, int]] = {}
        self._callers: dict[bytes, _Caller] = {}

    def of(self, instance: int, runs: Runs) -> Iterator[tuple[int, bytes, int, bytes, list[str]]]:
        """Yields for each value: its index, the bytes at this index, its state machine, the value itself, and notes."""
        index = 0
        for id_, run in runs:
            batch: Calls | KeyedCalls | None = None
            in_batch = 0
            for index, data in enumerate(run, index):  # noqa: B020
                if id_ < FIRST_RESERVED_ID:
                    yield index, data, id_, data, []
                elif batch is not None and in_batch < batch.count:
                    yield index, data, batch.machine, data, self._notes_on_repetition(batch, in_batch, instance, index)
                    in_batch += 1
                elif id_ == CALLS_ID:
                    record = decode(data)
                    batch = record if isinstance(record, BATCHES) else None
                    in_batch = 0
                elif id_ == SYSTEM_ID and (found := self._value_in_record(decode(data), instance, index)) is not None:
                    yield index, data, *found
            if run:
                index += 1

    def _value_in_record(self, record: Record | None, instance: int, index: int) -> tuple[int, bytes, list[str]] | None:
        """Returns the state machine, the user's value and the notes, if this system record has or completes a value."""
        if isinstance(record, ValuePart):
            self._parts.add(instance, record)
        elif isinstance(record, JoinParts):
            whole = self._parts.join(record)
            value = bytes(record.beginning) if whole is None else whole
            found = (
                self._value_in_record(decode(value), instance, index)
                if record.machine == SYSTEM_ID
                else (record.machine, value, [])
            )
            if found is not None and whole is None:
                found[2].append(ONLY_THE_BEGINNING)
            return found
        elif isinstance(record, AbandonKey):
            self._keys.setdefault(record.key, ("its key was abandoned at", instance, index))
        elif isinstance(record, BATCHES):
            value = record.value if isinstance(record, Calls) else record.rest[record.CALL_BYTES :]
            return record.machine, value, self._notes_on_repetition(record, 0, instance, index)
        return None

    def _notes_on_repetition(self, batch: Calls | KeyedCalls, in_batch: int, instance: int, index: int) -> list[str]:
        if isinstance(batch, KeyedCalls):
            key = batch.rest[batch.CALL_BYTES * in_batch : batch.CALL_BYTES * in_batch + 16]
            note, *earlier = self._keys.setdefault(key, ("repeats the key of", instance, index))
        else:
            caller = self._callers.setdefault(batch.caller[len(NODES) :], _Caller(0, {}))
            if batch.watermark > caller.watermark:
                for number in range(caller.watermark, min(batch.watermark, caller.watermark + WINDOW_BATCHES)):
                    caller.batches.pop(number, None)
                caller.watermark = batch.watermark
            if batch.number < caller.watermark:
                return ["a late attempt"]
            first = caller.batches.setdefault(batch.number, (instance, index - in_batch))
            note, earlier = "repeats the call of", [first[0], first[1] + in_batch]
        return [] if earlier == [instance, index] else [f"{note} {earlier[0]}.{earlier[1]}"]
