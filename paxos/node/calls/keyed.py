"""Exactly-once writes with idempotency keys: ``execute`` with a key, and ``abandon``.

The group applies the value of a key once, and answers a duplicate with the stored result; see
:mod:`paxos.group.system.key_table`. It compares a fingerprint of the value, so it also detects a key that is used for another
value. ``abandon`` fences a key: its value is never applied, unless it already was.

Calls that begin together share a batch, like those without a key; execute.py explains the terms. But here each call has its own
identity. So a retry may split a batch or leave out calls, and each call has its own outcome.

    a call of this process:  CallCollector --> first attempt, compiled --> all results: done
                                  +-----------------+--> _KeyedSender --+
                                                                        +--> _KeyedBatch.send: the retry loop
    a client's batch:        repeated_writes.py --> send_keyed ---------+

A call is *in doubt* once one of its attempts has ended with an unknown outcome. That attempt may still be chosen. So a later
refusal does not prove that the value was not executed, and ``Retry.for_caller`` turns it into OutcomeUnknown (rule 18).
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from paxos.errors import (
    Fenced,
    KeyReused,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    PartialOutcome,
    PaxosError,
    ResultNotKept,
    ValueTooLarge,
    VersionRefused,
)
from paxos.group.calls._batches import Together
from paxos.group.calls._caller import Ticket
from paxos.group.calls.deadlines import not_run_in_time
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.records import AbandonKey, KeyedCalls, Refusal
from paxos.group.tasks.completion import Completion, NotRun, copied, nanoseconds
from paxos.group.tasks.retry import in_doubt
from paxos.group.tasks.runner import Future, run_call
from paxos.machine._calls import key_bytes, key_checksum
from paxos.machine.calls import Outcome, Request, fingerprints, required_key
from paxos.node.calls.execute import Sender, answer_for, checked, limits, outcomes_of
from paxos.node.calls.proposing import Expiry, Proposing
from paxos.node.node_runtime import NodeRuntime

#: The bytes that the record adds to a batch with a single value.
HEAD_BYTES: Final = KeyedCalls.LAYOUT.size + KeyedCalls.CALL_BYTES
#: Returns the bytes to propose for the value of a client, or raises its refusal.
Admit = Callable[[bytes], bytes]

_ERRORS: Final[dict[AnswerCode, tuple[type[PaxosError], str]]] = {
    AnswerCode.OTHER_VALUE: (
        KeyReused,
        "this key was used for another value, so this call has executed nothing. The earlier value may have been applied: "
        "repeat that request with this key to get its result, or ask abandon(key)",
    ),
    AnswerCode.ABANDONED: (Fenced, "this key was abandoned, so no value with it is executed"),
    AnswerCode.EXPIRED: (NotAvailable, "the call has expired before its value was chosen"),
    AnswerCode.FULL: (
        Overloaded,
        "the group has no capacity for more keys of this user: wait, or call admin.set_key_limit()",
    ),
    AnswerCode.FENCED: (Fenced, "no node could apply this value, and an operator has skipped it"),
    AnswerCode.NOT_KEPT: (
        ResultNotKept,
        "the value was executed once, but its result was too long or not plain data, was evicted for newer ones, "
        "or is known only to other nodes",
    ),
}


def _error(code: AnswerCode, key: str | bytes) -> PaxosError:
    error_type, text = _ERRORS[code]
    return error_type(f"key {key_bytes(key).decode(errors='replace')!r:.80}: {text}")


def _chunk(
    group: GroupRuntime,
    machine: int,
    lifetime_start: int,
    expiry: int,
    user: int,
    requests: list[Request],
    values: list[bytes],
) -> list[bytes]:
    """Returns the record of a batch and its values, or a record that contains its only value.

    The keys count against the quota of ``user``. The number 0 stands for nodes and operators.
    """
    owner = group.proposals.machines[machine].commands_of
    digests = fingerprints(machine, owner, requests)
    lifetime_start = group.agreed.keys.lifetime_start(lifetime_start, len(values))
    if len(values) == 1:
        return [KeyedCalls(0, machine, 0, lifetime_start, expiry, user, digests + values[0]).encode()]
    return [KeyedCalls(0, machine, len(values), lifetime_start, expiry, user, digests).encode(), *values]


class _KeyedBatch:
    """A batch whose calls have keys, so it needs no batch number. ``local`` is None if a client has sent it."""

    def __init__(
        self,
        call: Proposing,
        requests: list[Request],
        values: list[bytes],
        machine: int,
        local: Together | None = None,
        user: int = 0,
    ) -> None:
        self._call, self._machine, self._user = call, machine, user
        self._requests, self._values, self._local = requests, values, local
        self._outcomes: dict[int, object] = {}  # by index: the outcomes of finished calls

    async def send(self, expiry: Expiry, attempt: Future[Answer] | None = None) -> list[object]:
        """Retries until each call has an outcome, like ``send_batch``. ``attempt`` is a first try of all calls, if begun."""
        count = len(self._values)
        most = count  # the number of calls in one attempt
        while True:
            sent = range(count) if attempt else self._unfinished()[:most]
            if not sent:
                break
            try:
                answer = await answer_for(
                    self._local, self._call, self._propose(sent, expiry) if attempt is None else attempt
                )
                if answer is not None:
                    results = outcomes_of(self._call, answer)
                    if answer.code is AnswerCode.DONE and len(sent) == count:
                        return results
                    self._record_outcomes(sent, results)
            except Exception as error:
                # Split oversized batches: clients do not know this node's limits. OutcomeUnknown has the refusal in `__cause__`.
                if isinstance(error.__cause__ or error, ValueTooLarge) and len(sent) > 1:
                    most = len(sent) // 2
                elif not self._outcomes:  # all calls fail alike
                    raise self._call.retry.for_caller(error)  # noqa: B904 (it has its cause)
                else:
                    for index in self._unfinished():  # anything but a PaxosError would look like a result
                        self.fail(index, copied(error) if isinstance(error, PaxosError) else in_doubt(error))
            attempt = None
        outcomes = [self._outcomes[index] for index in range(count)]
        if any([isinstance(each, PaxosError) for each in outcomes]):
            raise PartialOutcome("some values have no result; see .outcomes", outcomes)
        return outcomes

    def _unfinished(self) -> Sequence[int]:
        """Returns the indexes of the calls that need another attempt."""
        # A cancelled call makes no new attempt, because its caller may have abandoned the key long ago.
        for index, caller in enumerate(self._local.completions if self._local else ()):
            if caller.done():
                self._outcomes.setdefault(index, OutcomeUnknown("the call was cancelled"))
        indexes = range(len(self._values))
        return [index for index in indexes if index not in self._outcomes] if self._outcomes else indexes

    def _propose(self, indexes: Sequence[int], expiry: Expiry) -> Future[Answer]:
        requests, values = self._requests, self._values
        if len(indexes) < len(values):
            requests, values = [requests[index] for index in indexes], [values[index] for index in indexes]
        chunk = _chunk(self._call.group, self._machine, *expiry, self._user, requests, values)
        return self._call.propose(chunk, self._machine, values)

    def _record_outcomes(self, indexes: Sequence[int], outcomes: list[object]) -> None:
        """Stores the outcomes of an attempt. ``indexes`` are the calls that it contained."""
        for index, outcome in zip(indexes, outcomes, strict=True):
            if outcome is AnswerCode.NOT_RUN:
                # A client must learn of this node's doubt. It then sends the call again, too.
                reports_doubt = self._call.retry.doubt and not self._local
                self._outcomes[index] = in_doubt(not_run_in_time()) if reports_doubt else NotRun()
            elif type(outcome) is AnswerCode:
                key, _ = self._requests[index]
                self.fail(index, _error(outcome, key))
            elif type(outcome) is Refusal:  # an earlier attempt may still reach a leader that takes the call
                self.fail(index, VersionRefused(outcome.why))
            else:
                self._outcomes[index] = outcome

    def fail(self, index: int, error: BaseException) -> None:
        """Ends one call."""
        self._outcomes[index] = self._call.retry.for_caller(error)


class _KeyedSender(Sender):
    """Sends the batches of calls with keys."""

    __slots__ = ()

    def __init__(self, node: NodeRuntime, group: GroupRuntime) -> None:
        size, count = limits(group)
        largest = group.proposals.max_value
        count = min(count, (largest - KeyedCalls.LAYOUT.size) // KeyedCalls.CALL_BYTES)  # the record is a value, too
        super().__init__(node, group, (size, count, largest - HEAD_BYTES, KeyedCalls.CALL_BYTES))

    def keyed_chunk(self, batch: Together, lifetime_start: int, expiry: int) -> list[bytes]:
        return _chunk(self.group, batch.machine, lifetime_start, expiry, 0, batch.requests, batch.values)

    async def _send(self, batch: Together, deadline: int) -> list[object]:
        call = Proposing(self.node, self.group, deadline)
        return await self._resume(call, batch, None, await call.choose_expiry(nanoseconds(batch.timeout)), None)

    async def _resume(
        self, call: Proposing, batch: Together, ticket: Ticket | None, expiry: Expiry, first: Future[Answer] | None
    ) -> list[object]:
        sending = _KeyedBatch(call, batch.requests, batch.values, batch.machine, batch).send(expiry, first)
        return await self._with_rest(sending, batch, partial(self._send_keyed_rest, call, expiry))

    async def _send_keyed_rest(self, before: Proposing, expiry: Expiry, rest: Together, deadline: int) -> list[object]:
        """Sends the calls that the leader has not run. An earlier attempt may still run them, so they keep expiry and doubt."""
        if self.group.engine.now() >= deadline:
            raise before.retry.for_caller(self.group.proposals.counted(not_run_in_time()))
        call = Proposing(self.node, self.group, deadline, has_begun=True)
        call.retry.inherit_doubt(before.retry)
        return await self._resume(call, rest, None, expiry, None)


def execute(
    node: NodeRuntime,
    group: GroupRuntime,
    completion: Completion,
    value: bytes,
    form: Callable[[Any], object] | None,
    key: object,
    timeout: float,
    machine: int,
) -> None:
    """The slow path: begins a call that ``CallCollector.add_keyed`` declined."""
    seconds = nanoseconds(timeout) / 1e9  # a wrong timeout must fail here, and not when the batch is sent
    # `validate` may replace the value, so the request keeps the original value, which is the same in every retry.
    request = required_key(key), value if type(value) is bytes else memoryview(value).tobytes()
    (value,) = checked(group, (request[1],), machine, HEAD_BYTES)
    collector = group.proposals.keyed
    sender = collector.sender or _KeyedSender(node, group)
    collector.add_checked(sender, completion, value, form, request, seconds, machine)


async def send_keyed(
    call: Proposing,
    keys: Sequence[bytes],
    values: Sequence[bytes],
    machine: int,
    expiry: Expiry,
    user: int,
    admit: Admit,
) -> list[object]:
    """Like ``send_batch``, for a client's calls with keys. If a value is refused, only its own call fails."""
    group, proposals = call.group, call.group.proposals
    if (refusal := group.state.refusal(machine)) is not None:
        raise refusal
    values = list(values)
    batch = _KeyedBatch(call, list(zip(keys, values, strict=True)), values, machine, None, user)
    if not proposals.takes_all(values, machine, HEAD_BYTES):
        for index, value in enumerate(values):
            try:
                (values[index],) = checked(group, (admit(value),), machine, HEAD_BYTES)
            except PaxosError as error:
                batch.fail(index, error)
    return await batch.send(expiry)


def abandon(node: NodeRuntime, group: GroupRuntime, completion: Completion, key: bytes, timeout: float) -> None:
    """Begins a call of ``abandon``."""
    length = nanoseconds(timeout)
    call = Proposing(node, group, group.engine.now() + length)

    async def run() -> Outcome:
        return await send_abandon(call, key, await call.choose_expiry(length), 0)

    run_call(run(), completion)


async def send_abandon(call: Proposing, key: bytes, expiry: Expiry, user: int) -> Outcome:
    """Proposes to abandon a key until the outcome is known."""
    lifetime_start = call.group.agreed.keys.lifetime_start(expiry.lifetime_start, 1)
    record = AbandonKey(lifetime_start, expiry.expiry, user, key_checksum(key)).encode()
    answer = None
    while answer is None:
        answer = await call.answer(call.propose([record]))
    if answer.code in (AnswerCode.EXPIRED, AnswerCode.FULL):
        raise call.retry.for_caller(_error(answer.code, key))
    (outcome,) = answer.result
    return Outcome(outcome is not AnswerCode.FENCED and outcome is not AnswerCode.ABANDONED)
