"""Calls of ``execute`` without a key, and of ``execute_many``. See :mod:`paxos.system.callers`.

Calls that begin together share a batch. The node proposes the batch until its outcome is known. Usually the first attempt
succeeds, and group/_batches.pyx does all the work.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from paxos.calls.expiry import Expiry, Timing
from paxos.errors import Fenced, NotAvailable, OutcomeUnknown, PartialOutcome, PaxosError, ResultNotKept, ValueTooLarge
from paxos.group._batches import FastSender, Together
from paxos.group._caller import deliver
from paxos.group.group import Group
from paxos.group.numbers import LONGEST, MARGIN, MOST_BYTES, MOST_VALUES, Ticket
from paxos.node.runtime import NodeRuntime
from paxos.system.answers import Answer, Verdict
from paxos.system.records import Calls
from paxos.tasks.completion import (
    Completion,
    Sequel,
    complete,
    complete_with,
    copied,
    cuts,
    nanoseconds,
)

__all__ = ["Sender", "Sending", "checked", "execute", "execute_many", "limits"]

#: The bytes that the record adds to a batch.
HEAD: Final = Calls.LAYOUT.size

_Form = Callable[[Any], object] | None

_MISSING: Final[dict[Verdict, tuple[type[PaxosError], str]]] = {
    Verdict.FENCED: (Fenced, "no node could apply this value, and an operator has skipped it"),
    Verdict.NOT_KEPT: (
        ResultNotKept,
        "the value was executed once, but its result was too long or no plain data, or only other nodes know it",
    ),
}


def checked(group: Group, values: Sequence[bytes], machine: int, head: int = HEAD) -> list[bytes]:
    """Returns the values to propose, after ``validate``. Raises an error if the node refuses one of them."""
    if (refusal := group.state.refusal(machine)) is not None:
        raise refusal
    values = [value if type(value) is bytes else memoryview(value).tobytes() for value in values]
    if (size := max(map(len, values), default=0)) > (limit := group.proposals.max_value - head):
        raise ValueTooLarge(
            f"value of {size} bytes is above the limit of {limit} (option max_value, less {head} bytes for the call)"
        )
    return list(group.proposals.validate(values, machine, head))


def limits(group: Group) -> tuple[int, int]:
    """Returns the most bytes and values of a batch."""
    size, count = group.proposals.chunk_limits
    return min(size - HEAD - 4, MOST_BYTES), max(min(count - 1, MOST_VALUES), 1)


class Sending(Timing):
    """Proposes one batch until its outcome is known. ``attempt`` begins the call, on any thread.

    ``completion`` gets a list of results, or PartialOutcome if the batch was applied but some values have no result. ``name``
    has the id, number, watermark and expiry of a client's batch. None: the node is the caller.
    """

    def __init__(
        self,
        node: NodeRuntime,
        group: Group,
        completion: Completion,
        values: list[bytes],
        timeout: float,
        machine: int,
        name: tuple[bytes, int, int, int] | None = None,
    ) -> None:
        super().__init__(node, group, completion, timeout, timeout)
        self._values, self._machine, self._name = values, machine, name
        self._lasts = min(self._length, LONGEST)
        self._ticket: Ticket | None = None
        self._expiry = 0

    def take_over(self, ticket: Ticket | None, term: Expiry, proposed_at: int) -> None:
        """Takes over a batch whose first attempt was made at ``proposed_at``. The time limit has begun then."""
        self._until -= self._group.engine.now() - proposed_at
        self._ticket, self._term, self._expiry, self._proposed_at = ticket, term, term.expiry, proposed_at

    def done(self) -> bool:
        return False  # a cancelled batch must get its next event, too, so that it closes its ticket

    def _attempt(self) -> None:
        proposals = self._group.proposals
        if self._completion.done():
            self._close()
            return
        if (name := self._name) is None:
            if self._ticket is None:
                self._term = self._find_expiry()
                if self._term is None:
                    return
                self._expiry = self._term.lifetime_start + self._lasts
                self._ticket = proposals.numbers.open(self._new_id)
            name = (*proposals.numbers.name(self._ticket), self._expiry)
        values = self._values
        if len(values) == 1:
            self._propose([Calls(0, self._machine, 0, *name, values[0]).encode()])
        else:
            self._propose([Calls(0, self._machine, len(values), *name, b"").encode(), *values])

    def _propose(self, chunk: list[bytes]) -> None:
        """Proposes a record and its values, or a record that contains its only value."""
        if len(chunk) == 1:
            self._group.proposals.submit_record(self, chunk[0], self._begin_proposal(), self._machine)
        else:
            self._group.proposals.submit_batch(self, chunk, self._begin_proposal(), self._machine)

    def _new_id(self) -> bytes:
        unique = f"{self._group.proposals.unique()} {self._expiry}".encode()
        return hashlib.blake2b(unique + self._node.salt, digest_size=16).digest()

    def _close(self) -> None:
        if self._ticket is not None:
            self._group.proposals.numbers.close(self._ticket)

    def _is_proposed(self) -> bool:
        return self._name is not None or self._ticket is not None

    def set_results(self, answers: Sequence[Any], /) -> None:
        """Takes the answers to the record and to the values after it. The first one has all results."""
        self.set_result(answers[0])

    def set_result(self, answer: Answer | None, /) -> None:
        if answer is None or not self._is_proposed():
            super().set_result(answer)
            return
        self._timestamps.note_answer(self._group, self._proposed_at)
        if answer.verdict is Verdict.EXPIRED:
            self.end(NotAvailable("the call has expired before its value was chosen"))
        elif answer.result is None:
            self.end(OutcomeUnknown(f"the group has answered {answer.verdict.name}, so it has no outcome for the call"))
        else:
            self._take(answer)

    def _take(self, answer: Answer) -> None:
        """Takes an answer that has a result or a verdict for each value."""
        self._close()
        results = answer.result
        if answer.verdict is Verdict.DONE:
            complete(self._completion, results)
        else:
            outcomes = [_MISSING[each][0](_MISSING[each][1]) if type(each) is Verdict else each for each in results]
            complete_with(self._completion, PartialOutcome("some values have no result; see .outcomes", outcomes))

    def _only_asks(self) -> bool:
        return not self._is_proposed()

    def end(self, error: BaseException) -> None:
        self._close()
        super().end(error)


class Sender(FastSender):
    """Sends the batches of ``execute`` in one group. The base class describes the methods, and ``sizes``."""

    __slots__ = ("_group", "_node")

    def __init__(self, node: NodeRuntime, group: Group, sizes: tuple[int, int, int, int]) -> None:
        self._node, self._group = node, group
        proposals = group.proposals
        owners = {id_: each.commands_of for id_, each in proposals.machines.items() if not proposals.validates(id_)}
        super().__init__(group, node.cluster.versions.timestamps.bounds, owners, sizes, MARGIN, LONGEST)

    def _sending(self, batch: Together) -> Sending:
        return Sending(self._node, self._group, batch, batch.values, batch.timeout, batch.machine)

    def send(self, batch: Together) -> None:
        self._sending(batch).attempt()

    def resume(
        self, batch: Together, ticket: Ticket | None, lifetime_start: int, expiry: int, proposed_at: int
    ) -> Sending:
        sending = self._sending(batch)
        sending.take_over(ticket, Expiry(lifetime_start, expiry), proposed_at)
        return sending

    def fail(self, batch: Together, error: BaseException) -> None:
        outcomes = error.outcomes if isinstance(error, PartialOutcome) else None
        for index, completion in enumerate(batch.completions):
            if outcomes is None:
                complete_with(completion, copied(error) if index else error)
            elif isinstance(outcome := outcomes[index], PaxosError):
                complete_with(completion, outcome)
            else:
                deliver([completion], [batch.forms[index]], [outcome], None)


def execute(
    node: NodeRuntime,
    group: Group,
    completion: Completion,
    value: bytes,
    form: _Form,
    timeout: float,
    machine: int,
) -> None:
    """Begins a call that ``Collector.add`` has not taken."""
    seconds = nanoseconds(timeout) / 1e9  # a wrong timeout must fail here, and not when the batch is sent
    (value,) = checked(group, (value,), machine)
    collector = group.proposals.collector
    sender = collector.sender or Sender(node, group, (*limits(group), group.proposals.max_value - HEAD, 0))
    collector.add_checked(sender, completion, value, form, None, seconds, machine)


def execute_many(
    node: NodeRuntime, group: Group, completion: Completion, values: Sequence[bytes], timeout: float, machine: int
) -> None:
    """Begins a call of ``execute_many``."""
    until = group.engine.now() + nanoseconds(timeout)
    values = checked(group, values, machine)
    size, count = limits(group)
    send = partial(_send, node, group, until, machine)
    Sequel(completion, values, cuts(values, size, count, size), send).send_next()


def _send(
    node: NodeRuntime, group: Group, until: int, machine: int, completion: Completion, values: list[bytes]
) -> None:
    Sending(node, group, completion, values, max(until - group.engine.now(), 0) / 1e9, machine).attempt()
