"""The answers to system records. If a record wraps a value, this module routes the value's result back to the record.

A *record* is a value of the library itself; see records.py. A *run* is a list of consecutive values for one state machine.

    runs of an instance --> SystemMachine.unwrap --> Step.runs --> the state machines --> Step.wrap --> a result for each value
                            calls ``give`` for each value that it unwraps

:class:`Given` and :class:`GivenMany` are placeholders for answers. They say where in ``Step.runs`` the unwrapped values are.
"""

import enum
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from paxos.machine.statemachine import StateMachine

#: The values of an instance in order, as (state machine, values).
Runs = Sequence[tuple[int, list[bytes]]]

#: The size in bytes of the longest result that is kept for a key, or in a mark.
MAX_RESULT_BYTES: Final = 4096


def packed(result: object, most_bytes: int = MAX_RESULT_BYTES) -> bytes | None:
    """Returns a result encoded for storage, or None if it is too large or would not decode to the same result."""
    try:
        data = msgspec.msgpack.encode(result)
        if len(data) <= most_bytes and type(back := msgspec.msgpack.decode(data)) is type(result) and back == result:
            return data
    except Exception:  # a result may be any object. The first caller gets it, and later ones get ResultNotKept
        return None
    return None


class AnswerCode(enum.IntEnum):
    """The outcome of a record."""

    DONE = 3
    """The value was applied, now or by an earlier copy of the record. The result is known."""
    NOT_KEPT = 4
    """The value was applied, but the result is not known."""
    FENCED = 5
    """The value was not applied, and it never will be."""
    EXPIRED = 6
    """The record has expired. The value was not applied now, but an earlier copy may have been."""
    ACKNOWLEDGED = 7
    """The caller has acknowledged the batch, so its outcome is not kept any more. The value was not applied now."""
    FULL = 8
    """The table has no capacity for a new entry. No copy of the value was applied so far, but a later one may be."""
    MALFORMED = 9
    """The record is not valid. Nothing was applied."""
    TAKEN = 10
    """This part of a large value was stored, and waits for the other parts."""
    LOST = 11
    """Parts of the large value are missing. It was not applied, and never will be."""
    OTHER_VALUE = 12
    """The key was already used for a different value. Nothing was applied."""
    REPEATED = 14
    """Only in a write set: the leader has not run the call, because its batch or its key has an outcome already."""
    NOT_RUN = 15
    """The write set had ended before the call, or its deadline had passed. Without a key, it never runs under this batch's
    number. With a key, another attempt may still run it."""
    ABANDONED = 20
    """The key was abandoned. No value with this key was applied, and none will be."""


# An Answer is created for every batch, and a struct is ten times faster to create than a frozen dataclass.
class Answer(msgspec.Struct, frozen=True):
    """The result for the caller that proposed a record."""

    code: AnswerCode
    result: Any = None


DONE: Final = Answer(AnswerCode.DONE)
EXPIRED: Final = Answer(AnswerCode.EXPIRED)
ACKNOWLEDGED: Final = Answer(AnswerCode.ACKNOWLEDGED)
FULL: Final = Answer(AnswerCode.FULL)
MALFORMED: Final = Answer(AnswerCode.MALFORMED)
TAKEN: Final = Answer(AnswerCode.TAKEN)
LOST: Final = Answer(AnswerCode.LOST)
NOT_KEPT: Final = Answer(AnswerCode.NOT_KEPT)


def answer_of(results: list[object]) -> Answer:
    """Returns the answer to a batch. There may be answer codes among its results."""
    return Answer(AnswerCode.NOT_KEPT if AnswerCode in map(type, results) else AnswerCode.DONE, results)


def forgotten(results: list[object]) -> list[object]:
    """Returns the results of values that a state machine had stored already. Only a skip is known then."""
    return [each if each is AnswerCode.FENCED else AnswerCode.NOT_KEPT for each in results]


class Given(msgspec.Struct):
    """A value from a record, which a state machine must apply next.

    Later copies of the record in the same instance get the same answer.
    """

    machine: int
    run: int
    position: int
    keep: Callable[[object, StateMachine], Answer] | None
    """Stores the result of a state machine for a caller, and returns the answer. None: the result is the answer."""
    answer: object = NOT_KEPT


class GivenMany(msgspec.Struct):
    """The values of a batch, which a state machine must apply next. ``offsets`` are their indexes in the batch."""

    run: int
    position: int
    offsets: Sequence[int]
    keep: Callable[[list[object]], Answer]
    """Stores the results of the values, and returns the answer."""
    answer: object = NOT_KEPT


_GIVEN: Final = Given, GivenMany


class _Batches(msgspec.Struct):
    """A run of ``size`` values for the id ``CALLS_ID``. ``answers`` has the answer to each record, by its index in the run."""

    size: int
    answers: dict[int, Answer | Given | GivenMany]

    def index(self, run: int, position: int) -> int | None:
        """Maps the value at ``position`` of ``Step.runs[run]`` back to its index in this run. None: it is not from this run."""
        for at, given in self.answers.items():
            if (
                isinstance(given, GivenMany)
                and given.run == run
                and 0 <= position - given.position < len(given.offsets)
            ):
                return at + 1 + given.offsets[position - given.position]
        return None

    def wrapped(self) -> list[object]:
        found: list[object] = [None] * self.size
        for at, each in self.answers.items():
            found[at] = each if isinstance(each, Answer) else each.answer
        return found


class Step:
    """The values that the state machines must apply for an instance with system records.

    The object also remembers which record gets which result as its answer.
    """

    __slots__ = ("_given", "_many", "_own", "_parts", "runs")

    def __init__(self) -> None:
        #: The values to apply, as (state machine, values), like the runs that the engine delivers.
        self.runs: list[tuple[int, list[bytes]]] = []
        # For each run of the instance: an index in `runs`, or answers.
        self._parts: list[int | list[object] | _Batches] = []
        self._many: list[GivenMany] = []
        self._given: list[Given] = []
        self._own = False  # whether the newest entry of `runs` has only values from records

    @classmethod
    def of(cls, runs: Runs) -> Step:
        """Returns the step for an instance without system records."""
        step = cls()
        for machine, values in runs:
            step.add_values(machine, values)
        return step

    def position(self, machine: int, index: int) -> int:
        """Converts ``index``, which counts only the values for ``machine``, to an index among all values of the instance."""
        run = -1
        for run, (id_, values) in enumerate(self.runs):  # noqa: B007
            if id_ == machine and index < len(values):
                break
            index -= len(values) if id_ == machine else 0
        position = 0
        for at in self._parts:
            if at == run:
                return position + index
            if isinstance(at, int):
                position += len(self.runs[at][1])
                continue
            if isinstance(at, _Batches):
                if (found := at.index(run, index)) is not None:
                    return position + found
                position += at.size
                continue
            for answer in at:
                if isinstance(answer, _GIVEN) and (answer.run, answer.position) == (run, index):
                    return position
                position += 1
        raise LookupError(f"state machine {machine} has no value {index} in this instance")

    def add_values(self, machine: int, values: list[bytes]) -> None:
        """Adds a run of values that are not in records."""
        self._parts.append(len(self.runs))
        self.runs.append((machine, values))
        self._own = False

    def add_answers(self, answers: list[object]) -> None:
        """Adds the answers to a run of records. :meth:`wrap` later replaces each :class:`Given` with its final answer."""
        self._parts.append(answers)

    def add_batches(self, size: int, answers: dict[int, Answer | Given | GivenMany]) -> None:
        """Adds the answers to the records in a run of ``size`` values for the id ``CALLS_ID``, by their indexes."""
        self._parts.append(_Batches(size, answers))

    def give_many(
        self, machine: int, values: list[bytes], offsets: Sequence[int], keep: Callable[[list[object]], Answer]
    ) -> GivenMany:
        """Adds the values of a batch, which may be empty. For the other parameters, see :class:`GivenMany`."""
        if not values:
            self._many.append(given := GivenMany(-1, 0, (), keep))
            return given
        if not self._own or self.runs[-1][0] != machine:
            self.runs.append((machine, []))
            self._own = True
        given = GivenMany(len(self.runs) - 1, len(self.runs[-1][1]), offsets, keep)
        self._many.append(given)
        self.runs[-1][1].extend(values)
        return given

    def give(self, machine: int, value: bytes, keep: Callable[[object, StateMachine], Answer] | None = None) -> Given:
        """Adds the value of a record. For ``keep``, see :class:`Given`."""
        if not self._own or self.runs[-1][0] != machine:
            self.runs.append((machine, []))
            self._own = True
        values = self.runs[-1][1]
        given = Given(machine, len(self.runs) - 1, len(values), keep)
        self._given.append(given)
        values.append(value)
        return given

    def wrap(self, results: Sequence[Sequence[object]], machines: Mapping[int, StateMachine]) -> list[Sequence[object]]:
        """Converts ``results``, the results for ``self.runs``, into results for the original runs of the instance."""
        for given in self._given:
            result = results[given.run][given.position]
            given.answer = result if given.keep is None else given.keep(result, machines[given.machine])
        for many in self._many:
            count = len(many.offsets)
            many.answer = many.keep(list(results[many.run][many.position : many.position + count]) if count else [])
        return [
            results[part]
            if isinstance(part, int)
            else part.wrapped()
            if isinstance(part, _Batches)
            else [each.answer if isinstance(each, _GIVEN) else each for each in part]
            for part in self._parts
        ]
