"""Calls of ``execute``, ``execute_many`` and ``abandon`` at a client, and its typed reads.

Calls that begin in the same iteration of the event loop share a request, if they have the same group, class and options. The
client is the caller of :mod:`paxos.system.callers`. So a batch keeps its name when the client continues at another node.

The public functions are for ``post`` of a link, which runs them in its event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from operator import methodcaller
from typing import Any, Final

from paxos.client.attempts import Attempts
from paxos.client.link import Call, Heard, Link, Target, Word
from paxos.codec.classes import type_name
from paxos.errors import NotAvailable, OutcomeUnknown, PartialOutcome, Refused, ValueTooLarge
from paxos.group._caller import deliver
from paxos.group.numbers import MOST_BYTES
from paxos.tasks.completion import (
    Completion,
    Sequel,
    complete,
    complete_raised,
    complete_with,
    copied,
    cuts,
    nanoseconds,
)
from paxos.tasks.runner import Future, run_call

__all__ = ["abandon", "execute", "execute_many", "read"]

#: The bytes that a key adds to a batch in the log.
_EACH_KEY: Final = 36
#: The most queries in one request. The node answers them without a pause.
_MOST_QUERIES: Final = 256
_IS_DONE: Final = methodcaller("done")

#: Makes the result of a command or a query from its bytes, or raises its exception. None: the result stays as it is.
_Form = Callable[[Any], object] | None


def _until(link: Link, timeout: float) -> float:
    return link.loop.time() + nanoseconds(timeout) / 1e9


def _has_errors(outcomes: list[Any]) -> bool:
    return any(issubclass(kind, BaseException) for kind in set(map(type, outcomes)))


class _Callers:
    """The calls that share a request. As a completion, it stands for all of them. ``keys`` is empty without keys."""

    __slots__ = ("completions", "forms", "keys", "values")

    def __init__(self) -> None:
        self.completions: list[Completion] = []
        self.forms: list[_Form] = []
        self.values: list[bytes] = []
        self.keys: list[bytes] = []

    def keep(self, indexes: Sequence[int]) -> None:
        """Forgets all calls but those at ``indexes``."""
        self.completions = [self.completions[index] for index in indexes]
        self.forms = [self.forms[index] for index in indexes]
        self.values = [self.values[index] for index in indexes]
        self.keys = self.keys and [self.keys[index] for index in indexes]

    def forget_cancelled(self) -> None:
        if any(map(_IS_DONE, self.completions)):
            self.keep([index for index, completion in enumerate(self.completions) if not completion.done()])

    def parts(self, size: int, count: int) -> list[_Callers]:
        """Divides the calls that nobody has cancelled into parts of at most ``count`` values and ``size`` bytes."""
        self.forget_cancelled()
        if len(self.values) <= count and sum(map(len, self.values)) + 4 * len(self.values) <= size:
            return [self] if self.values else []
        return self.split(cuts(self.values, size, count, size))

    def split(self, ends: Sequence[int]) -> list[_Callers]:
        """Moves all calls into parts that end at these indexes. Returns the parts for which somebody waits."""
        parts = [self.part(start, end) for start, end in pairwise([0, *ends])]
        self.keep(())
        return [part for part in parts if not part.done()]

    def part(self, start: int, end: int) -> _Callers:
        part = _Callers()
        part.completions, part.forms = self.completions[start:end], self.forms[start:end]
        part.values, part.keys = self.values[start:end], self.keys[start:end]
        return part

    def fail(self, errors: dict[int, BaseException]) -> list[int]:
        """Ends the calls at some indexes, and forgets them. Returns the indexes that the other calls had."""
        others = [index for index in range(len(self.values)) if index not in errors]
        for index, error in errors.items():
            complete_with(self.completions[index], error)
        self.keep(others)
        return others

    def done(self) -> bool:
        return all(map(_IS_DONE, self.completions))

    def set_result(self, results: list[object], /) -> None:
        if len(results) != len(self.values):
            raise ValueError(f"it has {len(results)} results for {len(self.values)} values")
        deliver(self.completions, self.forms, results, None)

    def set_exception(self, error: BaseException, /) -> None:
        for completion in self.completions:
            complete_with(completion, copied(error))

    def set_raised(self, error: BaseException, /) -> None:
        (completion,) = self.completions  # only a query that was asked alone has such an outcome
        complete_raised(completion, error)


# ---- execute ----


def execute(
    link: Link, completion: Completion, group: Target, value: bytes, key: bytes | None, form: _Form, owner: type | None,
    timeout: float, machine: Word,
) -> None:  # fmt: skip
    """Begins a call of ``execute``. ``owner`` is the class of the command, or None for bytes."""
    kind = group, owner, timeout, machine, key is None
    callers: _Callers | None = link.collected.get(kind)
    if callers is None:
        callers, words = _Callers(), (machine, type_name(owner) if owner else "")
        batch = (_Batch if key is None else _KeyedBatch)(link, group, callers, _until(link, timeout), words)
        link.collect(kind, callers, batch.attempt)
    callers.completions.append(completion)
    callers.forms.append(form)
    callers.values.append(value)
    if key is not None:
        callers.keys.append(key)


class _Batch(Attempts):
    """Calls of ``execute`` without keys. ``words`` name the state machine and the class.

    A node takes all values of a batch, or none. If it refuses some, the others are sent again under the same name, because an
    earlier attempt may have been applied. The attempts differ in length, so the number of results shows which one was applied.
    """

    def __init__(self, link: Link, group: Target, callers: _Callers, until: float, words: tuple[Word, ...]) -> None:
        super().__init__(link, group, callers, until)
        self._callers, self._words = callers, words
        self._indexes: dict[int, list[int]] = {}  # where the calls were in earlier attempts, by the length of those

    def _limits(self, heard: Heard) -> tuple[int, int]:
        return heard.limits.size, heard.limits.values

    def _begin(self, heard: Heard) -> None:
        for part in self._callers.parts(*self._limits(heard)):
            batch = self
            if part is not self._callers:
                batch = type(self)(self._link, self._group, part, self._until, self._words)
                batch._renewed = self._renewed
            Attempts._begin(batch, heard)

    def _request(self) -> tuple[str, Sequence[Word]]:
        return "BATCH", (*self._words, self._name(), *self._callers.values)

    def _answered(self, outcomes: list[Any], refused: bool) -> None:
        if refused:
            self._leave_out(outcomes)
            return
        if (indexes := self._indexes.get(len(outcomes))) is not None:
            outcomes = [outcomes[index] for index in indexes]
        self._close()
        if _has_errors(outcomes):
            outcomes = [outcomes[index] for index in self._fail(outcomes)]
        self._callers.set_result(outcomes)

    def _fail(self, outcomes: list[Any]) -> list[int]:
        """Ends the calls whose outcome is an error. Returns the indexes of the others."""
        errors = {index: self._told(each) for index, each in enumerate(outcomes) if isinstance(each, BaseException)}
        return self._callers.fail(errors)

    def _leave_out(self, refusals: list[Any]) -> None:
        others = self._fail(refusals)
        if self._doubt:
            self._indexes = {length: [old[index] for index in others] for length, old in self._indexes.items()}
            self._indexes[len(refusals)] = others
        self.attempt()


class _KeyedBatch(_Batch):
    """Calls of ``execute`` with keys. Each value has its own outcome, and its key makes the next attempt safe."""

    keyed = True

    def _limits(self, heard: Heard) -> tuple[int, int]:
        size = heard.limits.size
        count = max(min(heard.limits.values, size // 2 // _EACH_KEY), 1)
        return size - count * _EACH_KEY, count

    def _request(self) -> tuple[str, Sequence[Word]]:
        if self._doubt:
            self._callers.forget_cancelled()  # their callers may have abandoned the keys
        return "KEYED", (*self._words, *self._callers.keys, *self._callers.values)

    def _answered(self, outcomes: list[Any], refused: bool) -> None:
        callers = self._callers
        if not _has_errors(outcomes):
            callers.set_result(outcomes)
            return
        passing = OutcomeUnknown if any(isinstance(each, OutcomeUnknown) for each in outcomes) else NotAvailable
        again = []
        for index, outcome in enumerate(outcomes):
            if isinstance(outcome, passing):
                again.append(index)
            elif isinstance(outcome, BaseException):
                complete_with(callers.completions[index], self._told(outcome))
            else:
                callers.part(index, index + 1).set_result([outcome])
        if again:
            callers.keep(again)
            self.set_exception(outcomes[again[0]])


# ---- execute_many ----


def execute_many(
    link: Link, completion: Completion, group: Target, values: list[bytes], timeout: float, words: tuple[Word, ...]
) -> None:
    """Begins a call of ``execute_many``. ``words`` name the state machine and the classes."""
    _Many(link, group, completion, _until(link, timeout), words, values).attempt()


class _Many(Attempts):
    """Gets the limits, and then sends one batch after the other."""

    def __init__(
        self, link: Link, group: Target, completion: Completion, until: float, words: tuple[Word, ...],
        values: list[bytes], moves: int | None = None,
    ) -> None:  # fmt: skip
        super().__init__(link, group, completion, until, moves)
        self._words, self._values = words, values

    def _begin(self, heard: Heard) -> None:
        def send(sequel: Completion, values: list[bytes]) -> None:
            # Later batches must go to the cluster that has executed the first one.
            _Step(self._link, self._group, sequel, self._until, self._words, values, heard.moves).attempt()

        ends = cuts(self._values, heard.limits.size, heard.limits.values, heard.limits.size)
        Sequel(self._completion, self._values, ends, send).send_next()


class _Step(_Many):
    """One batch of ``execute_many``."""

    _completion: Sequel
    _begin = Attempts._begin

    def _request(self) -> tuple[str, Sequence[Word]]:
        return "BATCH", (*self._words, self._name(), *self._values)

    def _answered(self, outcomes: list[Any], refused: bool) -> None:
        self._close()
        if refused and self._doubt:
            self._end(next(filter(None, outcomes)))
        elif refused:
            self._completion.refuse(outcomes)
        elif _has_errors(outcomes):
            self._completion.set_exception(PartialOutcome("some values have no result; see .outcomes", outcomes))
        else:
            self._completion.set_result(outcomes)


# ---- abandon ----


def abandon(link: Link, completion: Completion, group: Target, key: bytes, timeout: float) -> None:
    """Begins a call of ``abandon``. ``completion`` gets a list with one item: whether a value was applied."""
    _Abandon(link, group, completion, _until(link, timeout), key).attempt()


class _Abandon(Attempts):
    keyed = True

    def __init__(self, link: Link, group: Target, completion: Completion, until: float, key: bytes) -> None:
        super().__init__(link, group, completion, until)
        self._key = key

    def _request(self) -> tuple[str, Sequence[Word]]:
        return "ABANDON", (self._key,)

    def _answered(self, outcomes: list[Any], refused: bool) -> None:
        complete(self._completion, outcomes)


# ---- typed reads ----


def read(
    link: Link, completion: Completion, group: Target, query: bytes, form: _Form, owner: type, consistency: str,
    staleness: Word, timeout: float, machine: Word,
) -> None:  # fmt: skip
    """Begins the read of a query of the class ``owner``."""
    kind = group, owner, timeout, machine, consistency, staleness
    callers: _Callers | None = link.collected.get(kind)
    if callers is None:
        callers, words = _Callers(), (machine, type_name(owner), consistency, staleness)
        link.collect(kind, callers, partial(_send_reads, link, group, callers, _until(link, timeout), words))
    callers.completions.append(completion)
    callers.forms.append(form)
    callers.values.append(query)


def _send_reads(link: Link, group: Target, callers: _Callers, until: float, words: tuple[Word, ...]) -> None:
    for part in callers.parts(MOST_BYTES, _MOST_QUERIES):
        run_call(_read(link, group, part, until, words), part)


async def _read(
    link: Link, group: Target, callers: _Callers, until: float, words: tuple[Word, ...], moves: int | None = None
) -> list[object]:
    """Sends queries in one request. If one of them may have made it fail, each is asked alone."""
    reply: Future[object] = Future()
    left = max(until - link.loop.time(), 0)
    link.begin(Call(reply, group, "READ", left, (*words, 2, *callers.values), False, moves=moves))
    try:
        answers = await reply
    except Exception as error:
        common = isinstance(error, Refused) and not isinstance(error, ValueTooLarge)
        if common or len(callers.values) == 1:
            raise
        for part in callers.split(range(1, len(callers.values) + 1)):
            run_call(_read(link, group, part, until, words, link.cluster_identity.moves), part)
        return []
    if type(answers) is not list or len(answers) != len(callers.values):
        raise NotAvailable(f"the client cannot use the reply of the node: {answers!r:.80}")
    return answers
