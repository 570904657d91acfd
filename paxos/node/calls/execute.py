"""Exactly-once writes without idempotency keys: ``execute`` without a key, and ``execute_many``.

Calls that begin together share a batch. A batch has a *name*: the id of its caller (this process, or a remote client), a sequence
number, and the caller's watermark, which is the lowest number that it still waits for. The group applies each number once, and
answers a duplicate with the stored results; see :mod:`paxos.group.system.caller_table`. So the node can propose a batch again
until its outcome is known. These are the client sessions of Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 6.3.

Usually the first attempt succeeds, and the compiled group/calls/_batches.pyx does all the work. This file has the other paths:

    execute --> CallCollector --> first attempt, compiled --> all results: done
                     |                  |
                Sender.send       Sender.resume
                     v                  v
                 _send_new ----> _send_numbered ----> send_batch: the retry loop; see proposing.py
                     ^                                    |
                     +------------ _with_rest ------------+  the leader has run only some of the calls

The *rest* of a batch are the calls that the leader has not run, say because the batch took too long (rule 88). That outcome is in
the log, so no attempt of the old batch can still run them. They go into new batches, with new numbers.

A ``Together`` is a batch of calls from this process. A ``Ticket`` reserves its number until it ends. A *chunk* is a list of
values that are proposed together. Its first value is the *record*, which has the name and the expiry of the batch.
"""

import hashlib
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final

from paxos.errors import (
    Fenced,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    PartialOutcome,
    PaxosError,
    ResultNotKept,
    ValueTooLarge,
)
from paxos.group.calls._batches import FastSender, Together
from paxos.group.calls._caller import Ticket, deliver
from paxos.group.calls.deadlines import Deadlines, batches_of_rest, not_run_in_time, still_wanted, timed_out_in_flight
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.caller_table import MARGIN_NS, MAX_EXPIRY_NS, MOST_BYTES, MOST_VALUES, NODES
from paxos.group.system.records import Calls, KeyedCalls
from paxos.group.tasks.completion import (
    Completion,
    NotRun,
    complete_with,
    copied,
    in_batches,
    nanoseconds,
)
from paxos.group.tasks.runner import Future, run_call
from paxos.native.engine._receiver import raw_size
from paxos.node.calls.proposing import Expiry, Proposing
from paxos.node.node_runtime import NodeRuntime

#: The bytes that the record adds to a batch.
HEAD_BYTES: Final = Calls.LAYOUT.size
_ANY_HEAD_BYTES: Final = 128  # an upper bound for the record of any batch, without its keys

_Form = Callable[[Any], object] | None  # converts a result for its caller
_Sending = Coroutine[Any, Any, list[object]]

#: The errors for the values of a batch that have an answer code in place of a result.
_MISSING: Final[dict[AnswerCode, tuple[type[PaxosError], str]]] = {
    AnswerCode.FENCED: (Fenced, "no node could apply this value, and an operator has skipped it"),
    AnswerCode.NOT_RUN: (NotRun, ""),
    AnswerCode.NOT_KEPT: (
        ResultNotKept,
        "the value was executed once, but its result was not plain data, was evicted for others, or only other nodes know it",
    ),
}
_FULL: Final = (
    "the group has no capacity for more clients or open calls of this user: use fewer clients, and keep them open. "
    "A client keeps its slot until the timeouts of its calls have passed"
)


def checked(group: GroupRuntime, values: Sequence[bytes], machine: int, head: int = HEAD_BYTES) -> list[bytes]:
    """Returns the values to propose, after ``validate``. Raises an error if the node refuses one of them."""
    if (refusal := group.state.refusal(machine)) is not None:
        raise refusal
    values = list(values)
    if raw_size(values) < 0:  # not all values are plain bytes
        values = [value if type(value) is bytes else memoryview(value).tobytes() for value in values]
    size = max(map(len, values), default=0)
    limit = group.proposals.max_value - head
    if size > limit:
        raise ValueTooLarge(
            f"value of {size} bytes is above the limit of {limit} (option max_value, less {head} bytes for the call)"
        )
    return list(group.proposals.validate(values, machine, head))


def limits(group: GroupRuntime) -> tuple[int, int]:
    """Returns the maximum size in bytes and the maximum number of values of a batch."""
    size, count = group.proposals.chunk_limits
    return min(size - HEAD_BYTES - 4, MOST_BYTES), max(min(count - 1, MOST_VALUES), 1)


def client_limits(group: GroupRuntime) -> tuple[int, int]:
    """Like :func:`limits`, for the batches of a client. They may have keys."""
    size, count = group.proposals.chunk_limits
    keys = (group.proposals.max_value - _ANY_HEAD_BYTES) // KeyedCalls.CALL_BYTES  # the record is a value, too
    return max(min(size - _ANY_HEAD_BYTES, MOST_BYTES), 0), max(min(count - 1, MOST_VALUES, keys), 1)


def outcomes_of(call: Proposing, answer: Answer) -> list[object]:
    """Returns the result or the answer code of each value of a batch. Raises an error if the whole batch has no outcome."""
    if answer.result is None:
        if answer.code is AnswerCode.EXPIRED:
            raise call.retry.for_caller(NotAvailable("the call has expired before its value was chosen"))
        if answer.code is AnswerCode.FULL:  # an attempt that is still in flight may yet succeed
            raise call.retry.for_caller(Overloaded(_FULL))
        raise OutcomeUnknown(f"the group has answered {answer.code.name}, so it has no outcome for the call")
    outcomes: list[object] = answer.result
    return outcomes


async def answer_for(batch: Together | None, call: Proposing, attempt: Future[Answer]) -> Answer | None:
    """Like ``call.answer``. It goes on even if all calls of a local ``batch`` are cancelled meanwhile."""
    if batch is None:
        return await call.answer(attempt)
    batch.is_sent = True
    try:
        return await call.answer(attempt)
    finally:
        batch.is_sent = False


def _error_for(code: AnswerCode) -> PaxosError:
    error_type, text = _MISSING[code]
    return error_type(text)


async def send_batch(
    call: Proposing,
    values: list[bytes],
    machine: int,
    name: Callable[[], tuple[bytes, int, int]],
    expires: int,
    first: Future[Answer] | None = None,
    batch: Together | None = None,
) -> list[object]:
    """Proposes a batch until its outcome is known, and returns the results. Raises PartialOutcome if any result is missing.

    ``name`` returns the caller id, the batch number and the current watermark. ``first`` is an attempt that has already begun.
    If the calls of a local ``batch`` have different deadlines, a retry leaves out those that are overdue. The number of results
    then shows which attempt was applied.
    """
    answer = None if first is None else await answer_for(batch, call, first)
    sent = values
    # The indexes of the calls in each attempt, by their count. Attempts only lose calls, so a count identifies the indexes.
    indexes_by_count = {}
    while answer is None:
        if batch is not None:
            if batch.done():
                raise timed_out_in_flight()  # cancelled calls need no retry
            indexes = still_wanted(batch.deadlines, call.group.engine.now() / 1e9)
            indexes_by_count[len(indexes)] = indexes
            sent = [values[index] for index in indexes]
        if len(sent) == 1:  # a single value goes inside the record
            chunk = [Calls(0, machine, 0, *name(), expires, sent[0]).encode()]
        else:
            chunk = [Calls(0, machine, len(sent), *name(), expires, b"").encode(), *sent]
        answer = await answer_for(batch, call, call.propose(chunk, machine, sent))
    results = outcomes_of(call, answer)
    calls_were_left_out = len(results) < len(values) and len(results) in indexes_by_count
    if calls_were_left_out:
        found = dict(zip(indexes_by_count[len(results)], results, strict=True))
        results = [found.get(index, timed_out_in_flight()) for index in range(len(values))]
    if answer.code is not AnswerCode.DONE or calls_were_left_out:
        outcomes = [_error_for(each) if type(each) is AnswerCode else each for each in results]
        raise PartialOutcome("some values have no result; see .outcomes", outcomes)
    return results


async def _send_new(
    node: NodeRuntime,
    group: GroupRuntime,
    deadline: int,
    machine: int,
    values: list[bytes],
    is_rest: bool,
    batch: Together | None = None,
) -> list[object]:
    """Assigns an expiry and a number to a local batch, and sends the batch."""
    call = Proposing(node, group, deadline, has_begun=is_rest)
    length = max(deadline - group.engine.now(), 0)
    if is_rest and not length:
        raise group.proposals.counted(not_run_in_time())
    # This batch has no keys, so the lifetime of keys does not limit its expiry.
    expires = (await call.choose_expiry(length)).lifetime_start + min(length + MARGIN_NS, MAX_EXPIRY_NS)

    def new_id() -> bytes:
        unique = f"{group.proposals.unique()} {expires}".encode() + node.salt
        return NODES + hashlib.blake2b(unique, digest_size=16 - len(NODES)).digest()

    return await _send_numbered(call, values, machine, group.proposals.numbers.open(new_id), expires, None, batch)


async def _send_numbered(
    call: Proposing,
    values: list[bytes],
    machine: int,
    ticket: Ticket,
    expires: int,
    first: Future[Answer] | None = None,
    batch: Together | None = None,
) -> list[object]:
    """Sends a batch that has its number. Releases the number at the end, so that the watermark can pass it."""
    numbers = call.group.proposals.numbers
    try:
        return await send_batch(call, values, machine, partial(numbers.name, ticket), expires, first, batch)
    finally:
        numbers.close(ticket)


class Sender(FastSender):
    """Sends the batches of ``execute`` in one group. The base class describes the methods, and ``sizes``."""

    __slots__ = ("client_limits", "group", "node", "watch")

    def __init__(self, node: NodeRuntime, group: GroupRuntime, sizes: tuple[int, int, int, int]) -> None:
        self.node, self.group, self.client_limits = node, group, client_limits(group)
        proposals = group.proposals
        self.watch = Deadlines(lambda: group.engine.now() / 1e9, proposals.background.later).watch
        owners = {id_: each.commands_of for id_, each in proposals.machines.items() if not proposals.validates(id_)}
        super().__init__(group, node.cluster.versions.timestamps.bounds, owners, sizes, MARGIN_NS, MAX_EXPIRY_NS)

    def send(self, batch: Together) -> None:
        run_call(self._send(batch, self.group.engine.now() + nanoseconds(batch.timeout)), batch)

    def resume(
        self, batch: Together, ticket: Ticket | None, lifetime_start: int, expiry: int, proposed_at: int
    ) -> Future[Answer]:
        call = Proposing(self.node, self.group, proposed_at + nanoseconds(batch.timeout), proposed_at)
        first: Future[Answer] = Future()
        run_call(self._resume(call, batch, ticket, Expiry(lifetime_start, expiry), first), batch)
        return first

    async def _send(self, batch: Together, deadline: int) -> list[object]:
        sending = _send_new(self.node, self.group, deadline, batch.machine, batch.values, False, batch)
        return await self._with_rest(sending, batch, self._send_rest)

    async def _resume(
        self, call: Proposing, batch: Together, ticket: Ticket | None, expiry: Expiry, first: Future[Answer]
    ) -> list[object]:
        assert ticket is not None
        sending = _send_numbered(call, batch.values, batch.machine, ticket, expiry.expiry, first, batch)
        return await self._with_rest(sending, batch, self._send_rest)

    async def _send_rest(self, batch: Together, deadline: int) -> list[object]:
        sending = _send_new(self.node, self.group, deadline, batch.machine, batch.values, True, batch)
        return await self._with_rest(sending, batch, self._send_rest)

    async def _with_rest(
        self, sending: _Sending, batch: Together, send_rest: Callable[[Together, int], _Sending]
    ) -> list[object]:
        """Awaits the outcomes of a batch. Moves the calls that the leader has not run to new batches, and sends these."""
        try:
            return await sending
        except PartialOutcome as error:
            rest = [index for index, outcome in enumerate(error.outcomes) if type(outcome) is NotRun]
            deadlines = batch.deadlines
            for indexes in batches_of_rest(rest, deadlines, self.group.proposals.batch_calls):
                part = batch.move_out(indexes)
                run_call(send_rest(part, int(deadlines[indexes[0]] * 1e9)), part)
            raise

    def fail(self, batch: Together, error: BaseException) -> None:
        outcomes = error.outcomes if isinstance(error, PartialOutcome) else None
        for index, completion in enumerate(batch.completions):
            if outcomes is None:
                complete_with(completion, copied(error) if index else error)  # each caller gets its own exception
            elif isinstance(outcome := outcomes[index], PaxosError):
                complete_with(completion, outcome)
            else:
                deliver([completion], [batch.forms[index]], [outcome], None)


def sender_of(node: NodeRuntime, group: GroupRuntime) -> FastSender:
    """Returns the sender of a group's batches without keys. Raises the error of a group that takes no calls."""
    collector = group.proposals.collector
    if (sender := collector.sender) is None:
        if (refusal := group.state.refusal(None)) is not None:
            raise refusal  # a closed group must not get a sender, which refers to it
        sender = collector.sender = Sender(node, group, (*limits(group), group.proposals.max_value - HEAD_BYTES, 0))
    return sender


def execute(
    node: NodeRuntime,
    group: GroupRuntime,
    completion: Completion,
    value: bytes,
    form: _Form,
    timeout: float,
    machine: int,
) -> None:
    """The slow path: begins a call that ``CallCollector.add`` declined."""
    seconds = nanoseconds(timeout) / 1e9  # a wrong timeout must fail here, and not when the batch is sent
    (value,) = checked(group, (value,), machine)
    group.proposals.collector.add_checked(sender_of(node, group), completion, value, form, None, seconds, machine)


def execute_many(
    node: NodeRuntime,
    group: GroupRuntime,
    completion: Completion,
    values: Sequence[bytes],
    timeout: float,
    machine: int,
) -> None:
    """Begins a call of ``execute_many``."""
    until = group.engine.now() + nanoseconds(timeout)
    values = checked(group, values, machine)
    size, count = limits(group)
    send = partial(_send_new, node, group, until, machine)
    run_call(in_batches(values, size, count, send), completion)
