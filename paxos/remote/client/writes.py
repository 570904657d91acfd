"""Batches a client's writes and typed reads into requests, and gives each caller its own outcome.

:mod:`paxos.remote.client.remote` posts the public functions, such as ``execute`` and ``read``, to the event loop of the link.
Calls that begin in the same iteration of that loop share a request, if they have the same group, class and options. A call does
not wait for others if the last few calls have come one after the other; see ``_lone_calls.pyi``.

    execute --> _new_write --> _send_batch --> _execute or _execute_keyed --> a result or an error for each call
                                    ^                      |
                                    +---- new batches -----+

:mod:`paxos.remote.client.write_attempts` retries one batch, and explains its name, its expiry and its doubt. The client chooses
these, and not its node, so they survive a failover. This module moves calls to new batches in four cases:

- The batch exceeds the limits of the group (``_fit_to_group``).
- The leader has run only the first calls, and returns the *rest* as not run (``_send_rest``).
- A node refuses a *mixed* batch, whose calls have different deadlines (``_split_if_refused``).
- The calls come from new *handles*, the user's objects for a group. Such a handle has only the group's name, until its first
  result *binds* it to the group's id (rule 41). The name may mean another group by now (``_resend_if_group_dropped``), or
  another call may have bound the handle meanwhile (``_fit_to_group``).

**Why this is safe.** A call without a key moves only if no attempt of its old batch can execute it. A call with a key that may
still be executed keeps its key and its expiry, so the group detects the duplicate.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import accumulate, groupby, pairwise, repeat
from typing import Any, Final

from paxos.errors import (
    NotAvailable,
    OutcomeUnknown,
    PartialOutcome,
    Refused,
    UnknownGroup,
    ValueTooLarge,
    VersionRefused,
)
from paxos.group.calls.deadlines import batch_length, batches_of_rest, still_wanted, timed_out_in_flight
from paxos.group.system.caller_table import MOST_BYTES, MOST_VALUES
from paxos.group.tasks.completion import (
    ENDED,
    BatchRefused,
    Completion,
    NotRun,
    Uncancellable,
    complete_raised,
    complete_with,
    copied,
    cuts,
    going_on,
    in_batches,
    nanoseconds,
)
from paxos.group.tasks.retry import TRANSIENT, Retry, in_doubt
from paxos.group.tasks.runner import Future, run_call
from paxos.machine.calls import Outcome
from paxos.remote.client._collector import CallList, collecting_reads, collecting_writes
from paxos.remote.client._lone_calls import FirstWrite, LoneRead
from paxos.remote.client.link import Arg, Call, ClientLink, TargetGroup, class_argument
from paxos.remote.client.write_attempts import Attempts, unanswered
from paxos.remote.rpc._packing import size_if_bytes
from paxos.remote.rpc.replies import MAX_VALUE_BYTES, listed
from paxos.remote.rpc.rpcs import BAD_REPLY
from paxos.typed.codec.classes import type_name

#: The bytes that a key adds to a batch in the log.
_BYTES_PER_KEY: Final = 36
#: The maximum number of queries in one request. The node answers them all without yielding.
_MOST_QUERIES: Final = 256
#: Tells the node that the queries of a READ belong to separate calls. The reply is a list with an outcome for each.
_SEPARATE_CALLS_FORMAT: Final = 2

#: Makes the result of a command or a query from its bytes, or raises its exception. None: the result stays as it is.
_Form = Callable[[Any], object] | None


def _deadline_after(link: ClientLink, timeout: float) -> float:
    return link.loop.time() + nanoseconds(timeout) / 1e9


def _has_errors(outcomes: list[Any]) -> bool:
    all_are_bytes = size_if_bytes(outcomes) >= 0  # a fast, compiled test for the usual case
    return not all_are_bytes and any(map(isinstance, outcomes, repeat(BaseException)))


class _Callers(CallList):
    """The calls that share a request, as parallel lists; ``_collector.pyi`` explains the fields.

    This object is also the completion of the coroutine that sends the request. The coroutine removes the calls that it ends or
    moves to another batch, and returns one result for each call that remains. So it returns ``[]`` after it has moved them all.
    """

    __slots__ = ()

    group: TargetGroup
    name: str

    def keep_only(self, indexes: Sequence[int]) -> None:
        """Forgets all calls but those at ``indexes``."""
        self.completions = [self.completions[index] for index in indexes]
        self.deadlines = [self.deadlines[index] for index in indexes]
        self.forms = [self.forms[index] for index in indexes]
        self.values = [self.values[index] for index in indexes]
        if self.keys:
            self.keys = [self.keys[index] for index in indexes]
        if self.handles:
            self.handles = [self.handles[index] for index in indexes]

    def forget_cancelled(self) -> None:
        if self.has_cancelled():
            self.keep_only([index for index, completion in enumerate(self.completions) if not completion.done()])

    def parts_that_fit(self, size: int, count: int) -> list[_Callers]:
        """Divides the calls that nobody has cancelled into parts of at most ``count`` values and ``size`` bytes.

        If they all fit, the only part is this object itself.
        """
        self.forget_cancelled()
        if self.fits(size, count):
            return [self] if self.values else []
        return self.split(cuts(self.values, size, count, size))

    def split(self, ends: Sequence[int]) -> list[_Callers]:
        """Moves all calls into parts that end at these indexes. Returns the parts for which somebody waits."""
        parts = [self.part(start, end) for start, end in pairwise([0, *ends])]
        self.keep_only(())
        return [part for part in parts if not part.done()]

    def each_alone(self) -> list[_Callers]:
        """Moves each call into a part of its own. If a call's handle is bound by now, its part goes to that handle's group."""
        parts = self.split(range(1, len(self.values) + 1))
        for part in parts:
            if part.handles and part.handles[0].bound:
                part.group = part.handles.pop()
                part.name = ""
        return parts

    def part(self, start: int, end: int) -> _Callers:
        """Returns a copy of a range of the calls."""
        part = _Callers(self.group, self.name)
        part.handles = self.handles[start:end]
        part.deadlines = self.deadlines[start:end]
        part.completions = self.completions[start:end]
        part.forms = self.forms[start:end]
        part.values = self.values[start:end]
        part.keys = self.keys[start:end]
        return part

    def move_out(self, indexes: Sequence[int]) -> _Callers:
        """Moves calls to a new batch, even cancelled ones. Placeholders stay here, so the other calls keep their indexes."""
        part = self.part(0, len(self.values))
        part.keep_only(indexes)
        part.completions = list(map(going_on, part.completions))
        for index in indexes:
            self.completions[index] = ENDED
        return part

    def end_failed(self, outcomes: Sequence[object], retry: Retry) -> list[int]:
        """Ends the calls whose outcome is an error, and forgets them. Returns the indexes that the other calls had."""
        others = []
        for index, outcome in enumerate(outcomes):
            if isinstance(outcome, BaseException):
                complete_with(self.completions[index], retry.for_caller(outcome))
            else:
                others.append(index)
        self.keep_only(others)
        return others

    def end_overdue(self, attempts: Attempts) -> list[int]:
        """Ends and forgets the calls whose deadline has passed before a retry. Returns the indexes that the others had."""
        wanted = set(still_wanted(self.deadlines, attempts.link.loop.time()))
        return self.end_failed(
            [None if at in wanted else timed_out_in_flight() for at in range(len(self.values))], attempts.retry
        )

    def set_exception(self, error: BaseException, /) -> None:
        for completion in self.completions:
            complete_with(completion, copied(error))

    def set_raised(self, error: BaseException, /) -> None:
        (completion,) = self.completions  # only a query that was sent alone can end with its own exception
        self.group.pass_on(self.handles)
        complete_raised(completion, error)


# ---- execute ----


def _new_write(
    link: ClientLink, group: TargetGroup, owner: type | None, machine: Arg, has_keys: bool, until: float
) -> tuple[_Callers, Callable[[], None]]:
    """Returns an empty batch, and the function that sends it. ``owner`` is the class of the commands, or None for bytes."""
    if group.wire_name and not group.bound:
        callers = _Callers(link.known.of_name(group.wire_name), group.wire_name)
    else:
        callers = _Callers(group if group.reported else link.known.of_handle(group), "")
    args = machine, class_argument(owner)
    return callers, partial(_send_batch, Attempts(link, callers.group, until, has_keys), callers, args)


class LoneWrite(FirstWrite):
    """A call of ``execute`` that has a request of its own."""

    __slots__ = ()

    def resume(self, reply: object, error: BaseException | None) -> None:
        """Continues as a batch of one call, after this outcome of the first attempt."""
        attempts = self.attempts
        attempts.adopt_attempt(reply, error)
        callers = _Callers(attempts.group, "")
        callers.completions = [self.completion]
        callers.forms = [self.form]
        callers.values = [self.value]
        callers.keys = [] if self.key is None else [self.key]
        callers.deadlines = [attempts.retry.until]
        _send_batch(attempts, callers, self.args)


execute: Final = collecting_writes(_new_write, LoneWrite)


def _send_batch(attempts: Attempts, callers: _Callers, args: tuple[Arg, ...]) -> None:
    """Begins calls of ``execute``. ``args`` name the state machine and the class."""
    call = (_execute_keyed if callers.keys else _execute)(attempts, callers, args)
    attempts.span(callers.deadlines)
    if attempts.mixed:
        first, last = min(callers.deadlines), max(callers.deadlines)
        # The batch lasts until its last deadline, so a timer ends the calls that are due earlier.
        # Without an expiry nothing is in flight, and `_fit_to_group` will leave out the calls that have ended.
        attempts.link.deadlines.watch(
            callers, first, last, lambda: timed_out_in_flight() if attempts.expiry else unanswered()
        )
        call = _split_if_refused(call, attempts, callers, args)
    if callers.name:
        call = _resend_if_group_dropped(call, attempts, callers, args)
    run_call(call, callers)


async def _split_if_refused(
    call: Awaitable[list[object]], attempts: Attempts, callers: _Callers, args: tuple[Arg, ...]
) -> list[object]:
    """Awaits a mixed batch. If a node refuses it, sends one batch for each deadline instead.

    If the whole batch were retried, its shorter calls would end with OutcomeUnknown. Now they can end with a definite refusal.
    """
    try:
        return await call
    except Refused:
        if not attempts.mixed or attempts.link.loop.time() >= attempts.retry.until:
            raise
    callers.keep_only(sorted(range(len(callers.values)), key=callers.deadlines.__getitem__))
    calls_per_deadline = [len(list(equal)) for _, equal in groupby(callers.deadlines)]
    for part in callers.split(list(accumulate(calls_per_deadline))):
        _send_batch(Attempts(attempts.link, part.group, part.deadlines[0], bool(part.keys), attempts.moves), part, args)
    return []


async def _resend_if_group_dropped(
    call: Awaitable[list[object]], attempts: Attempts, callers: _Callers, args: tuple[Arg, ...]
) -> list[object]:
    """Awaits a batch from unbound handles. Resends it if their group was dropped: a new group may have the name (rule 42)."""
    link = attempts.link
    try:
        return await call
    except UnknownGroup:  # a refusal, so no attempt was executed (rule 18)
        link.known.forget(callers.name, callers.group)
        if not callers.group.bound:
            raise  # the node has already looked the name up in the first group
    if link.loop.time() >= attempts.retry.until:
        raise NotAvailable(f"the client has not found the present group {callers.name!r} in time: try again")
    callers.group = link.known.of_name(callers.name)
    for part in callers.split([len(callers.values)]):
        _send_batch(attempts.for_group(part.group), part, args)
    return []


async def _fit_to_group(attempts: Attempts, callers: _Callers, args: tuple[Arg, ...]) -> None:
    """Chooses the expiry of a batch. If the batch does not fit the group, new batches take over all its calls."""
    limits = await attempts.choose_expiry()
    if callers.handles and not callers.group.fits(callers.handles):
        for part in callers.each_alone():
            _send_batch(attempts.for_group(part.group), part, args)
    size = limits.size
    count = min(limits.values, batch_length(limits.advised_values, len(callers.values)))
    if callers.keys:  # the keys may take up to half of the batch
        count = max(min(count, size // 2 // _BYTES_PER_KEY), 1)
        size -= count * _BYTES_PER_KEY
    for part in callers.parts_that_fit(size, count):
        if part is not callers:
            _send_batch(attempts.for_part(), part, args)


def _send_rest(attempts: Attempts, callers: _Callers, outcomes: list[Any], args: tuple[Arg, ...]) -> None:
    """Moves the calls that the leader has not run to new batches, and sends these."""
    rest = [index for index, outcome in enumerate(outcomes) if type(outcome) is NotRun]
    reported = attempts.group.reported
    advised = reported.limits.advised_values if reported else MOST_VALUES
    for indexes in batches_of_rest(rest, callers.deadlines, advised):
        _send_batch(attempts.for_rest(), callers.move_out(indexes), args)


async def _execute(attempts: Attempts, callers: _Callers, args: tuple[Arg, ...]) -> list[object]:
    """Sends calls without keys until their outcome is known.

    A node proposes a whole batch or nothing. If it refuses some values, the others are resent under the same name, because an
    earlier attempt may have been applied. The attempts differ in length, so the number of results shows which one was applied.
    Overdue calls of a mixed batch are left out in the same way.
    """
    # For each longer attempt that may have been applied, by its length: the positions in it of the calls that remain.
    earlier: dict[int, list[int]] = {}
    try:
        while True:
            if attempts.expiry is None:
                await _fit_to_group(attempts, callers, args)
            if not (values := callers.values):
                return []
            callers.is_sent = attempts.link.reaches(attempts.group)
            try:
                outcomes = await attempts.send("BATCH", (*args, attempts.name(), *values), len(values), earlier)
            except BatchRefused as refusal:
                others = callers.end_failed(refusal.args, attempts.retry)
            else:
                if outcomes is not None:
                    break
                others = callers.end_overdue(attempts)
            finally:
                callers.is_sent = False
            if callers.done():
                return []
            if attempts.retry.doubt and len(others) < len(values):
                earlier = {length: [old[index] for index in others] for length, old in earlier.items()}
                earlier[len(values)] = others
    finally:
        attempts.close()
    if (indexes := earlier.get(len(outcomes))) is not None:
        outcomes = [outcomes[index] for index in indexes]
    if _has_errors(outcomes):
        _send_rest(attempts, callers, outcomes, args)
        outcomes = [outcomes[index] for index in callers.end_failed(outcomes, attempts.retry)]
    return outcomes


async def _execute_keyed(attempts: Attempts, callers: _Callers, args: tuple[Arg, ...]) -> list[object]:
    """Sends calls with keys until each has its own outcome. The keys make retries safe."""
    while True:
        if attempts.expiry is None:
            await _fit_to_group(attempts, callers, args)
        if not (values := callers.values):
            return []
        callers.is_sent = attempts.link.reaches(attempts.group)
        try:
            outcomes = await attempts.send("KEYED", (*args, *callers.keys, *values), len(values))
        finally:
            callers.is_sent = False
        if outcomes is not None:
            if not _has_errors(outcomes):
                return outcomes
            _send_rest(attempts, callers, outcomes, args)
            if (error := _end_final_calls(callers, outcomes, attempts)) is not None:
                await attempts.handle_failure(error)
        callers.end_overdue(attempts)
        callers.forget_cancelled()  # the callers of cancelled calls may have abandoned their keys


def _end_final_calls(callers: _Callers, outcomes: list[Any], attempts: Attempts) -> BaseException | None:
    """Ends the calls with keys whose outcome is final, and forgets them. Returns the error of the others, if any remain."""
    # The calls that remain share one error. So if any outcome is unknown, only the calls with such an outcome remain.
    transient: tuple[type[BaseException], ...]
    if any(isinstance(each, OutcomeUnknown) for each in outcomes):
        transient = (OutcomeUnknown,)
    elif attempts.mixed:
        transient = (UnknownGroup, *TRANSIENT)
    else:
        transient = (UnknownGroup, NotAvailable)
    again = []
    for index, outcome in enumerate(outcomes):
        if isinstance(outcome, transient):
            again.append(index)
        elif isinstance(outcome, BaseException):
            complete_with(callers.completions[index], attempts.retry.for_caller(outcome))
        else:
            callers.part(index, index + 1).set_result([outcome])
    callers.keep_only(again)
    return outcomes[again[0]] if again else None


# ---- execute_many ----


def execute_many(
    link: ClientLink,
    completion: Completion,
    group: TargetGroup,
    values: list[bytes],
    timeout: float,
    args: tuple[Arg, ...],
) -> None:
    """Begins a call of ``execute_many``. ``args`` name the state machine and the classes."""
    if not completion.done():
        run_call(_execute_many(link, group, values, _deadline_after(link, timeout), args), completion)


async def _execute_many(
    link: ClientLink, group: TargetGroup, values: list[bytes], until: float, args: tuple[Arg, ...]
) -> list[object]:
    first = Attempts(link, group, until, keyed=False)
    limits = await first.choose_expiry()

    async def send(batch: list[bytes], is_rest: bool) -> list[object]:
        # Later batches must go to the cluster that has executed the first one.
        attempts = Attempts(link, group, until, keyed=False, moves=first.moves, is_rest=is_rest)
        outcomes = None
        try:
            while outcomes is None:
                outcomes = await attempts.send("BATCH", (*args, attempts.name(), *batch), len(batch))
        except BatchRefused as refusal:
            if attempts.retry.doubt:
                error = next(filter(None, refusal.args))
                raise in_doubt(error) from error
            raise
        finally:
            attempts.close()
        if _has_errors(outcomes):
            raise PartialOutcome("some values have no result; see .outcomes", outcomes)
        return outcomes

    return await in_batches(values, limits.size, limits.values, send)


# ---- propose_many ----


def proposed_results(count: int, answer: object) -> list[object]:
    """Returns the results of ``count`` proposed values. Raises PartialOutcome if there are errors among them."""
    outcomes = listed(answer, count, OutcomeUnknown)
    failed = sum([isinstance(outcome, Exception) for outcome in outcomes])
    if failed:
        text = f"{failed} of {len(outcomes)} values are not known to be applied; .outcomes has each result"
        raise PartialOutcome(text, outcomes)
    return outcomes


def propose_in_batches(
    link: ClientLink, completion: Completion, group: TargetGroup, values: list[bytes], timeout: float, args: tuple[Arg, ...]
) -> None:  # fmt: skip
    """Begins a call of ``propose_many`` that has too many values for one request. No batch is retried after a lost answer."""
    until = _deadline_after(link, timeout)
    moves = None

    async def send(batch: list[bytes], is_rest: bool) -> list[object]:
        nonlocal moves
        left = max(until - link.loop.time(), 0)
        if is_rest and not left:
            raise unanswered()
        reply: Future[list[object]] = Future()
        link.begin(Call(reply, group, "PROPOSEMANY", left, (*args, *batch), True, moves=moves))
        outcomes = await reply
        moves = link.cluster_identity.moves  # later batches must go to the same cluster
        return proposed_results(len(batch), outcomes)

    run_call(in_batches(values, MAX_VALUE_BYTES, MOST_VALUES, send), Uncancellable(completion))


# ---- abandon ----


def abandon(link: ClientLink, completion: Completion, group: TargetGroup, key: bytes, timeout: float) -> None:
    """Begins a call of ``abandon``."""
    if not completion.done():
        run_call(_abandon(Attempts(link, group, _deadline_after(link, timeout), keyed=True), key), completion)


async def _abandon(attempts: Attempts, key: bytes) -> Outcome:
    outcomes = None
    while outcomes is None:
        outcomes = await attempts.send("ABANDON", (key,), 1)
    if type(outcomes[0]) is not bool:
        raise OutcomeUnknown(f"{BAD_REPLY}: it does not say whether the value was applied")
    return Outcome(outcomes[0])


# ---- typed reads ----


def _new_read(
    link: ClientLink, group: TargetGroup, owner: type, machine: Arg, consistency: str, staleness: Arg
) -> tuple[_Callers, Callable[[], None]]:
    """Returns an empty batch of reads, and the function that sends it."""
    callers = _Callers(group, "" if group.bound else group.wire_name)
    return callers, partial(_send_reads, link, callers, (machine, type_name(owner), consistency, staleness))


read: Final = collecting_reads(_new_read, LoneRead)


def _send_reads(link: ClientLink, callers: _Callers, args: tuple[Arg, ...]) -> None:
    for part in callers.parts_that_fit(MOST_BYTES, _MOST_QUERIES):
        run_call(_read(link, part, args), part)


async def _read(link: ClientLink, callers: _Callers, args: tuple[Arg, ...], moves: int | None = None) -> list[object]:
    """Sends queries in one request. Sends them singly if one may have failed the others, or now belongs to another group."""
    reply: Future[object] = Future()
    until = min(callers.deadlines)  # so the client leaves a bad node as early as for that call alone
    left = max(until - link.loop.time(), 0)
    if callers.name:
        callers.group = TargetGroup(callers.name)  # a read needs no cached limits, so let the node resolve the name
    arguments = *args, _SEPARATE_CALLS_FORMAT, *callers.values
    link.begin(Call(reply, callers.group, "READ", left, arguments, False, moves=moves, forms=callers.forms))
    try:
        answers = await reply
    except Exception as error:
        # One query can cause ValueTooLarge or VersionRefused for the whole request. Other refusals hold for each query.
        concerns_all = isinstance(error, Refused) and not isinstance(error, ValueTooLarge | VersionRefused)
        if concerns_all and until < max(callers.deadlines):
            # Only the calls with the first deadline, or without time left, end here. The others are sent again below.
            for completion, deadline in zip(callers.completions, callers.deadlines, strict=True):
                if deadline <= max(until, link.loop.time()):
                    complete_with(completion, copied(error))
        elif concerns_all or (len(callers.values) == 1 and callers.group.fits(callers.handles)):
            raise
    else:
        answers = listed(answers, len(callers.values), NotAvailable)
        if not callers.handles or callers.group.fits(callers.handles):
            return answers
    for part in callers.each_alone():
        run_call(_read(link, part, args, link.cluster_identity.moves), part)
    return []
