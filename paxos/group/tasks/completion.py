"""Completions: the futures that callers wait for.

The library answers a call through the small protocol :class:`Completion`, so the same code serves asyncio, threads and clients.
The classes here adapt or combine completions. A *form* is a function that decodes the result of a command. A *chunk* is the part
of a ``propose_many`` call that goes into one proposal. The leader may run only a prefix of a batch; the other calls are its
*rest*, and are sent again.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import InvalidStateError
from dataclasses import dataclass
from typing import Any, Final, Protocol

from paxos.alarm import ends_process
from paxos.errors import (
    ConfigError,
    NotAvailable,
    PartialOutcome,
    PaxosError,
    Refused,
    error_repr,
)
from paxos.group.tasks._lists import cuts as cuts
from paxos.group.tasks._lists import formed
from paxos.native.engine._wakeups import complete as complete

#: asyncio treats these exceptions as the end of a coroutine. A caller would wait for ever, get None, or seem cancelled.
_SIGNALS: Final = StopIteration, GeneratorExit, asyncio.CancelledError
GROWTH_FACTOR: Final = 4  # after a split, the next batch of a list has about this many times as many values as have run
FOREVER_NS = 10**17  # a time in ns that is longer than any time limit, but easily fits into 64 bits


def nanoseconds(timeout: float) -> int:
    """Converts a timeout in seconds, which may be infinite, to ns for the engine."""
    try:
        ns = timeout * 1e9
        return FOREVER_NS if ns > FOREVER_NS else -FOREVER_NS if ns < -FOREVER_NS else int(ns)
    except TypeError:
        raise TypeError(f"timeout={timeout!r} must be a number of seconds") from None
    except ValueError, OverflowError:
        raise ConfigError(f"timeout={timeout!r} must be a number of seconds") from None


class Completion(Protocol):
    """An ``asyncio.Future`` or a ``concurrent.futures.Future``. For the optional ``set_raised``, see :func:`complete_raised`."""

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


class Uncancellable:
    """Passes an outcome to a completion, and hides its cancellation from the call."""

    __slots__ = ("_completion",)

    def __init__(self, completion: Completion) -> None:
        self._completion = completion

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        complete(self._completion, result)

    def set_exception(self, error: BaseException, /) -> None:
        complete_with(self._completion, error)


class UserError(Exception):
    """Wraps an exception from :func:`complete_raised`, so that no coroutine mistakes it for a failure of the call itself."""


def complete_with(completion: Completion, error: BaseException) -> None:
    """Gives a completion an error, unless its owner has cancelled it."""
    if type(error) is UserError:
        complete_raised(completion, error.args[0])
        return
    if isinstance(error, _SIGNALS):
        text = f"the state machine raised {error_repr(error)}, which asyncio cannot pass to a caller"
        cause, error = error, RuntimeError(text)
        error.__cause__ = cause
    if not completion.done():
        with contextlib.suppress(InvalidStateError):
            completion.set_exception(error)


def complete_raised(completion: Completion, error: BaseException) -> None:
    """Gives a completion an exception that the user's code has raised for the caller.

    The exception may be of any class, even one of this library, but it is not a failure of the call and must not cause a retry.
    So completions that inspect errors define ``set_raised``. So do futures for threads, which can receive any exception.
    """
    set_raised = getattr(completion, "set_raised", None)
    if set_raised is None:
        complete_with(completion, error)
    elif not completion.done():
        with contextlib.suppress(InvalidStateError):
            set_raised(error)


class ThreadFuture[T](concurrent.futures.Future[T]):
    """A future for threads whose ``result`` raises even a falsy exception, for which the base class would return None."""

    def set_raised(self, error: BaseException, /) -> None:
        self.set_exception(error)

    def result(self, timeout: float | None = None) -> T:
        error = self.exception(timeout)
        if error is None:
            return super().result()
        try:
            raise error
        finally:
            del error, self  # break the reference cycle between the error and this frame


class Then:
    """A completion that passes ``form(result)`` to another one. ``form`` may raise the exception of a command."""

    __slots__ = ("_form", "passes_to")

    def __init__(self, completion: Completion, form: Callable[[Any], object]) -> None:
        self.passes_to = completion  # native/engine/_wakeups.pyx reads this
        self._form = form

    def done(self) -> bool:
        return self.passes_to.done()

    def set_result(self, result: Any, /) -> None:
        try:
            formed = self._form(result)
        except BaseException as error:
            if ends_process(error):
                raise
            complete_raised(self.passes_to, error)
        else:
            self.passes_to.set_result(formed)

    def set_exception(self, error: BaseException, /) -> None:
        self.passes_to.set_exception(error)

    def set_raised(self, error: BaseException, /) -> None:
        complete_raised(self.passes_to, error)


class ThenEach:
    """Like :class:`Then`, for ``propose_many``. ``forms`` has one function per value, or None to leave that result as is."""

    __slots__ = ("_forms", "passes_to")

    def __init__(self, completion: Completion, forms: Sequence[Callable[[Any], object] | None]) -> None:
        self.passes_to = completion
        self._forms = forms

    def done(self) -> bool:
        return self.passes_to.done()

    def set_result(self, results: Sequence[object], /) -> None:
        outcomes, errors = formed(self._forms, results)
        if errors:
            text = f"{errors} of {len(outcomes)} commands have raised an error; .outcomes has each result"
            self.passes_to.set_exception(PartialOutcome(text, outcomes))
        else:
            self.passes_to.set_result(outcomes)

    def set_exception(self, error: BaseException, /) -> None:
        if isinstance(error, PartialOutcome):
            error = PartialOutcome(str(error), formed(self._forms, error.outcomes)[0])
        self.passes_to.set_exception(error)


@dataclass(slots=True)
class ChunkCompletion:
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


class BatchRefused(Exception):
    """No value of a batch was proposed. ``args`` has one item per value: its error, or None if the value is valid."""


class NotRun(PaxosError):
    """The outcome of a call in the rest of a split batch. The owner of the batch sends the call again, so no user gets this."""


async def in_batches(
    values: list[bytes],
    most_bytes: int,
    most_values: int,
    send: Callable[[list[bytes], bool], Awaitable[Sequence[object]]],
) -> list[object]:
    """Sends a list of values in batches, one at a time, waiting for each outcome. Returns all results.

    ``send`` gets a batch, and whether an earlier one was sent. It raises PartialOutcome if the batch lacks some results.
    """
    outcomes: list[object] = []
    partial, start, end = False, 0, 0
    while len(outcomes) < len(values):
        # If the leader runs only a few values of each batch, a long rest would travel again and again.
        is_rest = end > 0
        ran = len(outcomes) - start  # the values of the previous batch that have an outcome
        start = len(outcomes)
        count = min(GROWTH_FACTOR * (ran + 1), most_values) if start < end else most_values
        end = start + cuts(values[start : start + count], most_bytes, count, most_bytes)[0]
        try:
            outcomes += await send(values[start:end], is_rest)
            continue
        except PartialOutcome as error:
            outcomes += [each for each in error.outcomes if type(each) is not NotRun]
            if not any([isinstance(each, BaseException) for each in outcomes[start:]]):
                continue
        except BatchRefused as refusal:
            if not outcomes:
                first = next(filter(None, refusal.args))
                raise first from first.__cause__
            unsent = NotAvailable("another value of the call was refused, so this value was not executed")
            outcomes += [error or unsent for error in refusal.args] + [unsent] * (len(values) - end)
        except Exception as error:
            if not outcomes and (end == len(values) or isinstance(error, Refused | ConfigError | TypeError)):
                raise  # this error applies to all values
            unsent = NotAvailable("an earlier value of the call has no outcome, so this value was not executed")
            outcomes += [error] * (end - len(outcomes)) + [unsent] * (len(values) - end)
        partial = True
    if partial:
        raise PartialOutcome(
            f"some of {len(values)} values have no result; .outcomes has each result or error", outcomes
        )
    return outcomes


def copied(error: BaseException) -> BaseException:
    """Copies an exception. Each caller needs its own copy, because raising an exception changes its traceback."""
    copy = type(error).__new__(type(error), *error.args)
    vars(copy).update(vars(error))
    copy.__cause__ = error.__cause__
    return copy


def fail(entry: Completion | ChunkCompletion | None, error: PaxosError) -> None:
    """Fails a proposal with an error. ``entry`` is None if no caller is waiting."""
    if isinstance(entry, ChunkCompletion):
        entry.many.fail(entry.start, entry.count, error)
    elif entry is not None:
        complete_with(entry, error)
