"""Calls of ``execute`` with a key, and of ``abandon``. See :mod:`paxos.system.keys`.

Calls that begin together share a batch, like those without a key. Each call of a batch has its own outcome.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from paxos.calls.execute import Sender, Sending, checked, limits
from paxos.calls.expiry import Expiry, Proposing
from paxos.errors import (
    Fenced,
    InvalidValue,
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
from paxos.group._batches import Together
from paxos.group.group import Group
from paxos.machine._fingerprints import key_bytes, key_checksum
from paxos.machine.fingerprints import Request, fingerprints
from paxos.machine.replicated import misfits, why_refused
from paxos.machine.statemachine import StateMachine
from paxos.node.runtime import NodeRuntime
from paxos.system.answers import Answer, Verdict
from paxos.system.outcome import Outcome, required_key
from paxos.system.records import AbandonKey, KeyedCalls
from paxos.tasks.completion import Completion, complete, complete_with, copied, nanoseconds
from paxos.tasks.retry import in_doubt
from paxos.tasks.runner import run_call

__all__ = ["abandon", "execute", "execute_keyed", "send_abandon"]

#: The bytes that the record adds to a value that travels alone.
HEAD: Final = KeyedCalls.LAYOUT.size + KeyedCalls.EACH

_ERRORS: Final[dict[Verdict, tuple[type[PaxosError], str]]] = {
    Verdict.OTHER_VALUE: (
        KeyReused,
        "this key was used for another value, so this call has executed nothing. The earlier value may have been applied: "
        "repeat that request with this key to get its result, or ask abandon(key)",
    ),
    Verdict.ABANDONED: (Fenced, "this key was abandoned, so no value with it is executed"),
    Verdict.EXPIRED: (NotAvailable, "the call has expired before its value was chosen"),
    Verdict.FULL: (Overloaded, "the group keeps as many keys as its limit allows: wait, or call admin.set_key_limit()"),
    Verdict.FENCED: (Fenced, "no node could apply this value, and an operator has skipped it"),
    Verdict.NOT_KEPT: (
        ResultNotKept,
        "the value was executed once, but its result was too long or no plain data, has made room for newer ones, "
        "or is known only to other nodes",
    ),
}


def _error(verdict: Verdict, key: str | bytes) -> PaxosError:
    kind, text = _ERRORS[verdict]
    return kind(f"key {key_bytes(key).decode(errors='replace')!r:.80}: {text}")


def _refusal(machine: StateMachine, version: int, value: bytes) -> PaxosError | None:
    """Returns the error for a command that a version does not take, or None."""
    assert machine.commands_of is not None
    if not misfits(machine.commands_of, version, [value]):
        return None
    try:
        low, high = machine.refuse(value)
    except (VersionRefused, InvalidValue) as refusal:
        return refusal
    why = why_refused(machine.commands_of, version, value)
    if version < low:
        return VersionRefused(
            f"the command needs version {low} of the rules, but version {version} is in force ({why}). Nothing was changed. "
            "When all nodes have the new code, call admin.upgrade() at one of them"
        )
    return VersionRefused(
        f"the command needs version {high} of the rules or an earlier one, but version {version} is in force ({why}). "
        "Nothing was changed. Give the caller the new code"
    )


def _chunk(
    group: Group, machine: int, lifetime_start: int, expiry: int, requests: list[Request], values: list[bytes]
) -> list[bytes]:
    """Returns the record of a batch and its values, or a record that contains its only value."""
    # The record names one version, because the node knows the schema of no later one. So a command that gets its key always
    # fits. The key of a command that does not fit is sent all the same: it may have an outcome, or this node may lag.
    owner = group.proposals.machines[machine].commands_of
    version = 0 if owner is None else group.agreed.in_force
    if owner is not None and (wrong := misfits(owner, version, values)):
        values = [b"" if at in wrong else value for at, value in enumerate(values)]
    digests = fingerprints(machine, owner, requests)
    if len(values) == 1:
        return [KeyedCalls(0, machine, 0, version, lifetime_start, expiry, digests + values[0]).encode()]
    return [KeyedCalls(0, machine, len(values), version, lifetime_start, expiry, digests).encode(), *values]


class _SendingKeyed(Sending):
    """Proposes calls with keys until each has an outcome. The keys take the place of the name of the batch.

    ``outcomes`` has the errors of the calls that are not proposed, by their indexes. ``callers`` has the completion of each
    call, if the calls are those of this node. ``term`` is that of a client.
    """

    def __init__(
        self,
        node: NodeRuntime,
        group: Group,
        completion: Completion,
        requests: list[Request],
        values: list[bytes],
        timeout: float,
        machine: int,
        outcomes: dict[int, object],
        callers: Sequence[Completion] = (),
        term: Expiry | None = None,
    ) -> None:
        super().__init__(node, group, completion, values, timeout, machine)
        self._requests, self._outcomes, self._callers, self._term = requests, outcomes, callers, term
        self._sent: Sequence[int] = range(len(values))  # the indexes of the calls in the last attempt
        self._most = len(values)  # calls in one attempt

    def _attempt(self) -> None:
        if self._completion.done():
            return
        if self._term is None:
            self._term = self._find_expiry()
            if self._term is None:
                return
        # A cancelled call makes no new attempt, because its caller may have abandoned the key long ago.
        for at, caller in enumerate(self._callers):
            if caller.done():
                self._outcomes.setdefault(at, OutcomeUnknown("the call was cancelled"))
        requests, values = self._requests, self._values
        if self._outcomes or self._most < len(values):
            self._sent = [at for at in range(len(values)) if at not in self._outcomes][: self._most]
            requests, values = [requests[at] for at in self._sent], [values[at] for at in self._sent]
        if values:
            self._propose(_chunk(self._group, self._machine, *self._term, requests, values))
        else:
            self._finish()

    def _is_proposed(self) -> bool:
        return self._term is not None

    def _take(self, answer: Answer) -> None:
        if answer.verdict is Verdict.DONE and len(self._sent) == len(self._values):
            complete(self._completion, answer.result)
            return
        machine = self._group.proposals.machines[self._machine]
        for at, outcome in zip(self._sent, answer.result, strict=True):
            if type(outcome) is not Verdict:
                self._outcomes[at] = outcome
            elif outcome is not Verdict.OTHER_VERSION:
                self._fail(at, _error(outcome, self._requests[at][0]))
            elif (refusal := _refusal(machine, self._group.agreed.in_force, self._values[at])) is not None:
                self._fail(at, refusal)
        if len(self._outcomes) < len(self._values):
            self.attempt()  # some calls had no room, or another version has come into force and takes their commands
        else:
            self._finish()

    def _fail(self, at: int, error: BaseException) -> None:
        self._outcomes[at] = in_doubt(error) if self._doubt else error

    def _finish(self) -> None:
        outcomes = [self._outcomes[at] for at in range(len(self._values))]
        if any([isinstance(each, PaxosError) for each in outcomes]):
            complete_with(self._completion, PartialOutcome("some values have no result; see .outcomes", outcomes))
        else:
            complete(self._completion, outcomes)

    def end(self, error: BaseException) -> None:
        if isinstance(error, ValueTooLarge) and len(self._sent) > 1:  # a client does not know the limits of this node
            self._most = len(self._sent) // 2
            self.attempt()
        elif not self._outcomes:
            super().end(error)
        else:
            error = error if isinstance(error, PaxosError) else in_doubt(error)  # else it would look like a result
            for at in range(len(self._values)):
                if at not in self._outcomes:
                    self._fail(at, copied(error))
            self._finish()


class _KeyedSender(Sender):
    """Sends the batches of calls with keys."""

    __slots__ = ()

    def __init__(self, node: NodeRuntime, group: Group) -> None:
        (size, count), largest = limits(group), group.proposals.max_value
        count = min(count, (largest - KeyedCalls.LAYOUT.size) // KeyedCalls.EACH)  # the record is a value, too
        super().__init__(node, group, (size, count, largest - HEAD, KeyedCalls.EACH))

    def keyed_chunk(self, batch: Together, lifetime_start: int, expiry: int) -> list[bytes]:
        return _chunk(self._group, batch.machine, lifetime_start, expiry, batch.requests, batch.values)

    def _sending(self, batch: Together) -> Sending:
        calls = batch.requests, batch.values, batch.timeout, batch.machine
        return _SendingKeyed(self._node, self._group, batch, *calls, {}, batch.completions)


def execute(
    node: NodeRuntime,
    group: Group,
    completion: Completion,
    value: bytes,
    form: Callable[[Any], object] | None,
    key: object,
    timeout: float,
    machine: int,
) -> None:
    """Begins a call that ``Collector.add_keyed`` has not taken."""
    seconds = nanoseconds(timeout) / 1e9  # a wrong timeout must fail here, and not when the batch is sent
    # `validate` may replace the value, so only the request is the same in each call.
    request = required_key(key), value if type(value) is bytes else memoryview(value).tobytes()
    (value,) = checked(group, (request[1],), machine, HEAD)
    collector = group.proposals.keyed
    sender = collector.sender or _KeyedSender(node, group)
    collector.add_checked(sender, completion, value, form, request, seconds, machine)


def execute_keyed(
    node: NodeRuntime,
    group: Group,
    completion: Completion,
    keys: Sequence[bytes],
    values: Sequence[bytes],
    timeout: float,
    machine: int,
    term: Expiry,
) -> None:
    """Begins a batch of a client. ``completion`` is served as by :class:`Sending`. A value that is refused fails alone."""
    requests: list[Request] = list(zip(keys, values, strict=True))
    refused: dict[int, object] = {}
    proposals = group.proposals
    if (refusal := group.state.refusal(machine)) is not None:
        raise refusal
    values = list(values)
    if proposals.validates(machine) or max(map(len, values)) > proposals.max_value - HEAD:
        for at, value in enumerate(values):
            try:
                (values[at],) = checked(group, (value,), machine, HEAD)
            except PaxosError as error:
                refused[at] = error
    _SendingKeyed(node, group, completion, requests, values, timeout, machine, refused, term=term).attempt()


def abandon(node: NodeRuntime, group: Group, completion: Completion, key: bytes, timeout: float) -> None:
    """Begins a call of ``abandon``."""
    length = nanoseconds(timeout)
    call = Proposing(node, group, group.engine.now() + length)

    async def run() -> Outcome:
        return await send_abandon(call, key, await call.choose_expiry(length))

    run_call(run(), completion)


async def send_abandon(call: Proposing, key: bytes, expiry: Expiry) -> Outcome:
    """Proposes to abandon a key until the outcome is known."""
    record, answer = AbandonKey(*expiry, key_checksum(key)).encode(), None
    while answer is None:
        answer = await call.answer(call.propose([record]))
    if answer.verdict in (Verdict.EXPIRED, Verdict.FULL):
        raise call.retry.for_caller(_error(answer.verdict, key))
    (outcome,) = answer.result
    return Outcome(outcome is not Verdict.FENCED and outcome is not Verdict.ABANDONED)
