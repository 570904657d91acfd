"""Completions: the futures that callers wait for."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Sequence
from concurrent.futures import InvalidStateError
from dataclasses import dataclass
from typing import Any, Final, Protocol

from paxos.errors import Fenced, KeyReused, OutcomeUnknown, PartialOutcome, PaxosError, Refused

__all__ = [
    "NOBODY",
    "Completion",
    "Many",
    "Part",
    "complete",
    "complete_with",
    "cuts",
    "fail",
    "in_doubt",
    "nanoseconds",
]

FOREVER = 10**17  # a time in ns that is longer than any time limit, but easily fits into 64 bits


def nanoseconds(timeout: float) -> int:
    """A time limit in s, which may be infinite, as the ns that the engine takes."""
    try:
        return int(min(timeout * 1e9, FOREVER))
    except TypeError:
        raise TypeError(f"timeout={timeout!r} must be a number of seconds") from None


class Completion(Protocol):
    """An ``asyncio.Future`` or a ``concurrent.futures.Future``."""

    def done(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, exception: BaseException, /) -> None: ...


class _Nobody:
    """Stands for a caller that does not wait for the outcome."""

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        """Does nothing."""

    def set_exception(self, error: BaseException, /) -> None:
        """Does nothing."""


NOBODY: Final = _Nobody()


def complete(completion: Completion, result: object) -> None:
    """Gives a completion its result, unless its owner has cancelled it."""
    if not completion.done():
        try:  # `contextlib.suppress` takes longer than the rest of this function
            completion.set_result(result)
        except InvalidStateError:
            return  # another thread has just cancelled the completion, so no caller needs the result


def complete_with(completion: Completion, error: BaseException) -> None:
    """Gives a completion an error, unless its owner has cancelled it."""
    if isinstance(error, StopIteration):  # an asyncio future refuses this error, so its owner would wait for ever
        cause, error = error, RuntimeError(f"the state machine raised {error!r}")
        error.__cause__ = cause
    if not completion.done():
        with contextlib.suppress(InvalidStateError):
            completion.set_exception(error)


@dataclass(slots=True)
class Part:
    """Stands for one chunk of a ``propose_many`` call: ``count`` values from index ``start`` on."""

    many: Many
    start: int
    count: int

    def done(self) -> bool:
        return False

    def set_result(self, result: object) -> None:
        self.many.put(self.start, (result,))

    def set_results(self, results: Sequence[object]) -> None:
        self.many.put(self.start, results)


class Many:
    """Collects the results of all chunks of a ``propose_many`` call, and then completes the caller's future."""

    __slots__ = ("completion", "failed", "left", "lock", "outcomes")

    def __init__(self, completion: Completion, count: int) -> None:
        self.completion = completion
        # Two threads write to `outcomes`: the proposing thread stores refusals, and the applying thread everything
        # else.
        self.lock = threading.Lock()
        self.outcomes: list[object] = [None] * count
        self.left = count
        self.failed = 0

    def put(self, start: int, results: Sequence[object]) -> None:
        self._note(start, results, 0)

    def fail(self, start: int, count: int, error: PaxosError) -> None:
        self._note(start, [error] * count, count)

    def _note(self, start: int, outcomes: Sequence[object], failed: int) -> None:
        with self.lock:
            self.outcomes[start : start + len(outcomes)] = outcomes
            self.failed += failed
            self.left -= len(outcomes)
            if self.left:
                return
        if self.failed:
            message = (
                f"{self.failed} of {len(self.outcomes)} values are not known to be applied; .outcomes has each result"
            )
            complete_with(self.completion, PartialOutcome(message, self.outcomes))
        else:
            complete(self.completion, self.outcomes)


def in_doubt(error: BaseException) -> BaseException:
    """Returns the error for a call of which an earlier attempt may have been executed."""
    if not isinstance(error, Refused) or isinstance(error, KeyReused | Fenced):
        return error
    doubt = OutcomeUnknown(f"an attempt of this call may have been executed. The last attempt has ended with {error!r}")
    doubt.__cause__ = error
    return doubt


def fail(entry: Completion | Part | None, error: PaxosError) -> None:
    """Ends a proposal with an error. None: no caller waits for it."""
    if isinstance(entry, Part):
        entry.many.fail(entry.start, entry.count, error)
    elif entry is not None:
        complete_with(entry, error)


def cuts(values: Sequence[bytes], most_bytes: int, most_values: int, large: int) -> list[int]:
    """Divides the values of a ``propose_many`` call into chunks that fit into an instance. Returns the end index of each
    chunk. A value of more than ``large`` bytes gets a chunk of its own."""
    found, size, count = [], 0, 0
    most_bytes = min(most_bytes, large + 4)
    for i, value in enumerate(values):
        if count and (size + len(value) + 4 > most_bytes or count == most_values):
            found.append(i)
            size = count = 0
        size += len(value) + 4
        count += 1
    found.append(len(values))
    return found
