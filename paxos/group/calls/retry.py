"""The retry loop of exactly-once writes, at a node and at a client (rule 39).

Compiled code usually makes the first attempt of a batch, and usually that is the only one. All other work is that of
:class:`RetriedWrite`. Subclasses make one attempt; see :mod:`paxos.node.calls.attempts` and :mod:`paxos.remote.client.writes`.

    wait for cancelled writes --> choose an expiry --> attempt --> the outcomes --> the callers
                                       ^                ^  | error      +-- the rest --> new batches
                                       |                +--+ AGAIN, UNKNOWN: after a pause
                                       +-------------------+ RENEW: once, and never in doubt

**Why a retry is safe.** The group detects duplicates, as with Raft's client sessions (Ongaro, "Consensus: Bridging Theory and
Practice", 2014, section 6.3). It knows a call by its idempotency key, or else by the *name* of its batch: the id of the caller
and a number. The group cannot keep these for ever. So all attempts carry the same *expiry*, a time on the group's replicated
clock. The group remembers the write until then, and applies no attempt after it.

A write is *in doubt* once an attempt has ended with OutcomeUnknown. That attempt may still be applied. So the write keeps
its name and its expiry, and each later refusal becomes OutcomeUnknown (rule 18).

Calls move to new batches only if no attempt of the old one can run them, or if they keep their keys, expiry and doubt. That
happens to the *rest*, which the leader has not run (rule 88), and to a refused *mixed* batch, whose deadlines differ.

**Cancelled calls** are left out, unless they are in doubt. Then they go on, and later writes wait for them (rule 97).
Only a caller that has lost a lease gets no further attempt, because that would run under the next holder (rule 52).
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import CancelledError
from contextvars import ContextVar
from copy import copy
from typing import Any, ClassVar, Final, Protocol, Self

from paxos.errors import NotAvailable, OutcomeUnknown, PartialOutcome, PaxosError, Refused
from paxos.group.calls._caller import Numbers, Ticket, has_cancelled
from paxos.group.calls.deadlines import Deadlines, batches_of_rest, not_run_in_time, still_wanted, timed_out_in_flight
from paxos.group.tasks.completion import BatchRefused, Completion, NotRun, complete_with, copied
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Future, run_call
from paxos.group.tasks.verdict import Verdict, judged
from paxos.machine.statemachine import commands_in
from paxos.native.engine._wakeups import TaskFuture

SOME_FAILED: Final = "some values have no result; see .outcomes"
#: A function for each lock or leader's job around the caller. It returns whether that lease was lost.
LEASES: Final[ContextVar[tuple[Callable[[], bool], ...]]] = ContextVar("paxos-leases", default=())


def _has_lost_lease(completion: Any) -> bool:
    """Returns whether a call was cancelled in the block of a lease that is lost by now."""
    while hasattr(completion, "passes_to"):
        completion = completion.passes_to
    context = completion.get_context() if type(completion) is TaskFuture and completion.cancelled() else None
    return context is not None and any([is_lost() for is_lost in context.get(LEASES, ())])


def unanswered() -> NotAvailable:
    """Returns the error of a write whose time is over before it was sent."""
    return NotAvailable("no node has answered in time, and the call was not executed: try again")


class SeparateCalls(Protocol):
    """The calls of a batch, as parallel lists. Each has a caller of its own. ``keys`` is empty or None if they have none."""

    @property
    def values(self) -> list[bytes]: ...
    @property
    def keys(self) -> list[Any] | None: ...
    @property
    def completions(self) -> list[Completion]: ...
    @property
    def deadlines(self) -> list[float]: ...
    def set_result(self, results: list[object], /) -> None: ...
    def set_results_at(self, indexes: Sequence[int], results: list[object], /) -> None: ...


class OneCall:
    """A batch with one caller and one deadline, such as a part of ``execute_many``. It is never divided."""

    def __init__(self, caller: Completion, deadline: float, values: list[bytes], keys: list[Any] | None = None) -> None:
        self.completions, self.deadlines, self.values, self.keys = [caller], [deadline], values, keys


class _Turn(Future[None]):
    """Completes when the cancelled writes before some calls have ended. Until then, ``Deadlines`` watches these calls."""

    def __init__(self, completions: list[Completion], deadlines: list[float]) -> None:
        self.completions, self.deadlines = completions, deadlines

    def done(self) -> bool:
        return super().done() or all([each.done() for each in self.completions])


class RetriedWrite(ABC):
    """The attempts of one batch. Call ``start`` for separate calls. For :class:`OneCall`, await ``results``.

    ``numbers`` are those of the caller, in which ``scope`` stands for the group. Without them, a write has no place in the
    caller's order: it waits for no other write, and a cancellation ends it. Times are in seconds of ``now``.
    """

    #: In the outcomes of a batch that lacks some results, objects of this class are errors.
    ERROR: ClassVar[type[BaseException]] = PaxosError

    def __init__(
        self, calls: SeparateCalls | OneCall, numbers: Numbers | None, scope: str, watcher: Deadlines, is_rest: bool
    ) -> None:
        self.calls: Any = calls
        self._numbers, self._scope, self._watcher = numbers, scope, watcher
        self._deadlines = calls.deadlines
        self._is_separate = type(calls) is not OneCall
        #: None: no attempt can have an effect, and the next one needs an expiry.
        self.expiry: Any = None
        self.may_renew = True
        #: Whether the batch continues one of which a part was executed.
        self.is_rest = is_rest
        self._is_new = not is_rest  # whether it has yet to wait for cancelled writes
        self._take(range(len(calls.values)), doubt=False)

    def _take(self, indexes: Sequence[int], doubt: bool) -> None:
        """Begins a batch with these calls."""
        #: The indexes of the calls that have neither ended nor moved.
        self.left = indexes
        deadlines = self.deadlines
        self.retry = Retry(max(deadlines), doubt)
        #: Whether the calls have different deadlines, and no attempt is in doubt.
        self.is_mixed = min(deadlines) < self.retry.until
        self.ticket: Ticket | None = None
        #: The calls of each attempt in doubt, by their count. Attempts only lose calls, so the count of results names one.
        self.earlier: dict[int, Sequence[int]] = {}
        self._adopted: Awaitable[list[object]] | None = None

    # -- what a subclass provides

    @abstractmethod
    def now(self) -> float: ...

    @abstractmethod
    async def pause(self, seconds: float) -> None: ...

    @abstractmethod
    async def choose_expiry(self) -> Any:
        """Makes one try to find the expiry. Executes nothing."""

    @abstractmethod
    def open_ticket(self) -> Ticket: ...

    @abstractmethod
    def attempt(self, values: list[bytes], keys: list[Any] | None) -> Awaitable[list[object]]:
        """Makes one attempt, and returns the results. Raises PartialOutcome if some are missing, or BatchRefused."""

    @abstractmethod
    def verdict(self, error: BaseException) -> Verdict: ...

    @abstractmethod
    def advised_calls(self) -> int:
        """Returns how many calls the leader runs in one time slice."""

    @abstractmethod
    def owners(self) -> Iterable[type | None]:
        """Returns the classes that may define the commands."""

    def cuts(self) -> Sequence[Sequence[int]]:
        """Returns the calls of each batch, if they do not fit into one under the limits that came with the expiry."""
        return ()

    def extension(self, error: BaseException) -> float:
        """Returns the seconds by which the attempts may exceed the deadline after this error."""
        return 0

    def not_run_in_time(self) -> PaxosError:
        return not_run_in_time()

    # -- the calls

    def of_left[T](self, items: list[T]) -> list[T]:
        """Selects the calls that are left from a list with an item for each call."""
        if len(left := self.left) == len(self.calls.values):
            return items
        return items[left.start : left.stop] if type(left) is range else [items[at] for at in left]

    @property
    def completions(self) -> list[Completion]:
        return self.of_left(self.calls.completions)

    @property
    def deadlines(self) -> list[float]:
        return self.of_left(self._deadlines)

    def done(self) -> bool:
        return not self.left

    def is_cancelled(self) -> bool:
        """Returns whether the attempt in flight may be withdrawn: nobody waits for it, and no other one can be applied."""
        return not self.retry.doubt and all([each.done() for each in self.completions])

    def set_result(self, results: list[object], /) -> None:
        left, self.left = self.left, ()
        if len(left) == len(self.calls.values):
            self.calls.set_result(results)
        else:
            self.calls.set_results_at(left, results)

    def set_exception(self, error: BaseException, /) -> None:
        completions, self.left = self.completions, ()
        for at, completion in enumerate(completions):
            complete_with(completion, copied(error) if at else error)  # each caller gets its own exception

    # -- the loop

    def adopt(self, attempt: Awaitable[list[object]], ticket: Ticket | None, expiry: object) -> None:
        """Takes over a first attempt that compiled code has made."""
        self._adopted, self.ticket, self.expiry, self._is_new = attempt, ticket, expiry, False

    def start(self) -> None:
        """Runs the loop, and gives each caller its outcome."""
        if self.is_mixed:  # the batch lasts until its last deadline, so a timer ends the calls that are due earlier
            self._watcher.watch(self, min(self.deadlines), self.retry.until, self._overdue_error)
        run_call(self.results(), self)

    def _overdue_error(self) -> PaxosError:
        if self._is_new:
            return NotAvailable("an earlier write was cancelled and has no outcome yet, so this one was not executed")
        return unanswered() if self.ticket is None else timed_out_in_flight()

    async def results(self) -> list[object]:
        """Returns the results of the calls that are left at the end, or raises their error."""
        try:
            if self._is_new and self._numbers is not None and self._numbers.has_cancelled(self._scope):
                await self._wait_for_cancelled(self._numbers)
            self._is_new = False
            return await self.repeat(self._try)
        finally:
            self._close()

    async def repeat[T](self, step: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await step()
            except Exception as error:
                if isinstance(error, PaxosError):
                    error.__traceback__ = None  # its frames refer to it, and the cycle would keep the values in memory
                if isinstance(error, PartialOutcome) and not self._is_separate:
                    raise
                await self._recover(error)

    async def prepare(self) -> None:
        """The step that sets the expiry."""
        self._drop_cancelled()
        self.expiry = await self.choose_expiry()

    async def _try(self) -> list[object]:
        attempt, self._adopted = self._adopted, None
        if attempt is None:
            if self.expiry is None:
                await self.prepare()
                self._drop_cancelled()
                if self._is_separate and (parts := self.cuts()):
                    self._move(parts)
            self._begin_attempt()
            keys = self.calls.keys
            attempt = self.attempt(self.of_left(self.calls.values), self.of_left(keys) if keys else None)
        return self._aligned(await attempt)

    def _begin_attempt(self) -> None:
        """Chooses the calls of the next attempt, and lets later writes know of them."""
        if not self.left:
            raise CancelledError
        # A new write gets one attempt even with timeout=0. A rest has had its attempt, and the leader would return it again.
        if self.is_rest and self.now() >= self.retry.until:
            raise self.not_run_in_time()
        if self.retry.doubt:
            self._drop(list(map(_has_lost_lease, self.completions)))
        if self._numbers is None:
            self._drop_cancelled()
        elif self.ticket is not None and self.retry.doubt:
            if self._is_separate:  # a call that crashes the leader must not reach each next leader (rule 64)
                wanted = set(still_wanted(self.deadlines, self.now()))
                self._end_failed([None if at in wanted else timed_out_in_flight() for at in range(len(self.left))])
        else:
            self.ticket = self.ticket or self.open_ticket()
            # `hold` comes first. So a call that another thread cancels now is either left out, or waited for.
            while self._numbers.hold(self.ticket, self.completions, self._scope) and not self.retry.doubt:
                self._drop_cancelled()

    def _drop_cancelled(self) -> None:
        if has_cancelled(completions := self.completions):
            self._drop([completion.done() for completion in completions])

    def _drop(self, are_gone: list[bool]) -> None:
        if any(are_gone):
            pairs = zip(self.left, are_gone, strict=True) if self._is_separate else ()
            self.left = [at for at, is_gone in pairs if not is_gone]
            if not self.left:
                raise CancelledError  # nobody gets this error

    async def _wait_for_cancelled(self, numbers: Numbers) -> None:
        """Waits for the writes that were cancelled before this one began. Later cancellations do not prolong the wait."""
        beginnings, values = commands_in("_paxos_unordered", self.owners()), self.calls.values
        others = [at for at in self.left if not values[at].startswith(beginnings)]
        if not others:
            return
        if self._is_separate and len(others) < len(self.left):
            self._part([at for at in self.left if values[at].startswith(beginnings)]).start()
            self.left = others
        turn = _Turn(self.completions, self.deadlines)
        self._watcher.watch(turn, min(turn.deadlines), math.inf, self._overdue_error)
        numbers.after_cancelled(self._scope, turn)
        await turn

    def _aligned(self, outcomes: list[Any]) -> list[Any]:
        """Returns the outcomes of the calls that are left. The group may have applied an earlier attempt, with more calls."""
        if not self.earlier or (sent := self.earlier.get(len(outcomes))) is None:
            return outcomes
        found = dict(zip(sent, outcomes, strict=True))
        return [found[at] for at in self.left]

    def _close(self) -> None:
        """Gives up the name of the batch, and its place in the order."""
        ticket, self.ticket = self.ticket, None
        if ticket is not None and self._numbers is not None:
            self._numbers.close(ticket)

    # -- after a failed attempt

    async def _recover(self, error: BaseException) -> None:
        """Returns when the next attempt is due. Raises the caller's error if there is to be none."""
        if self._is_separate and not self.calls.keys and (self.retry.doubt or isinstance(error, OutcomeUnknown)):
            self.earlier[len(self.left)] = self.left
        if isinstance(error, PartialOutcome):
            if (shared_error := self._settle(self._aligned(error.outcomes))) is None:
                raise CancelledError
            error = shared_error
        elif isinstance(
            error, BatchRefused
        ):  # the good values keep the name, because an earlier attempt may be applied
            if self._is_separate:
                self._end_failed(error.args)
                return
            error = next(filter(None, error.args)) if self.retry.doubt else error
        if self.is_mixed and isinstance(error, Refused) and self.now() < self.retry.until:
            self.divide_by_deadline()
            raise CancelledError
        self.is_mixed = False  # the batch may have been executed, so it must not be divided any more
        verdict, now = self.verdict(error), self.now()
        can_begin_again = self.may_renew and not self.retry.doubt and self.expiry is not None
        if verdict is Verdict.RENEW and can_begin_again and now < self.retry.until:
            self._close()
            self.expiry, self.may_renew = None, False
            return
        is_final = verdict is not Verdict.AGAIN and verdict is not Verdict.UNKNOWN
        pause = self.retry.after(error, now - self.extension(error), final=is_final)
        await self.pause(pause)

    def _end_failed(self, errors: Iterable[BaseException | None]) -> None:
        """Ends the calls that have an error."""
        pairs = list(zip(self.left, errors, strict=True))
        self.left = [at for at, error in pairs if error is None]
        for at, error in pairs:
            if error is not None:
                complete_with(self.calls.completions[at], self.retry.for_caller(error))

    def _settle(self, outcomes: list[Any]) -> BaseException | None:
        """Ends or moves each call by its own outcome. Returns the error of the calls with keys that need another attempt."""
        found, has_keys = dict(zip(self.left, outcomes, strict=True)), bool(self.calls.keys)
        if not has_keys:
            self._close()  # the outcomes are in the log, so they hold for all attempts
        elif self.retry.doubt:  # later writes may be waiting for this batch, so it keeps its cancelled calls
            cancelled = [at for at in found if type(found[at]) is NotRun and self.calls.completions[at].done()]
            found |= {at: timed_out_in_flight() for at in cancelled}
        self._send_rest([at for at, outcome in found.items() if type(outcome) is NotRun], has_keys)
        if results := {at: outcome for at, outcome in found.items() if not isinstance(outcome, self.ERROR)}:
            self.calls.set_results_at(list(results), list(results.values()))
        errors = {at: outcome for at, outcome in found.items() if at not in results and type(outcome) is not NotRun}
        # The calls that stay share one error: an unknown outcome, or else that they have expired.
        stays = OutcomeUnknown if any([isinstance(each, OutcomeUnknown) for each in errors.values()]) else NotAvailable
        self.left = list(errors)
        self._end_failed([None if has_keys and isinstance(each, stays) else each for each in errors.values()])
        if not self.left:
            return None
        error: BaseException = errors[self.left[0]]
        return judged(error, Verdict.UNKNOWN if stays is OutcomeUnknown else Verdict.RENEW)

    # -- new batches

    def _part(self, indexes: Sequence[int], doubt: bool = False) -> Self:
        part = copy(self)
        part._is_new = False
        part._take(indexes, doubt)
        return part

    def _move(self, parts: Iterable[Sequence[int]]) -> None:
        self.left = ()
        for indexes in parts:
            self._part(indexes).start()

    def divide_by_deadline(self) -> None:
        """Gives the calls of each deadline a batch. In a mixed batch that is repeated, a short call could not be refused."""
        parts = batches_of_rest(self.left, self._deadlines, len(self.left))
        self._close()
        self.left, self.expiry = (), None
        for indexes in sorted(parts, key=lambda indexes: self._deadlines[indexes[0]]):
            part = self._part(indexes)
            part._is_new = self._is_new
            part.start()

    def _send_rest(self, rest: list[int], has_keys: bool) -> None:
        """With keys, "not run" holds only for one attempt. So that rest keeps its doubt, and gets no new expiry."""
        for indexes in batches_of_rest(rest, self._deadlines, self.advised_calls()):
            part = self._part(indexes, has_keys and self.retry.doubt)
            part.is_rest, part.may_renew = True, not has_keys
            part.start()
