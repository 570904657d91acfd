"""Calls of ``execute`` without a key, and of ``execute_many``. See :mod:`paxos.system.callers`.

Calls that begin together share a batch. The node proposes the batch until its outcome is known.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from paxos.alarm import ends_process
from paxos.errors import Fenced, NotAvailable, OutcomeUnknown, PartialOutcome, PaxosError, ResultNotKept, ValueTooLarge
from paxos.group._batches import deliver
from paxos.group.group import Group
from paxos.group.numbers import MOST_BYTES, MOST_VALUES, Ticket
from paxos.node.executing import Timing
from paxos.node.runtime import NodeRuntime
from paxos.system.answers import Answer, Verdict
from paxos.system.records import Calls
from paxos.tasks.completion import (
    Completion,
    Sequel,
    complete,
    complete_raised,
    complete_with,
    cuts,
    nanoseconds,
)

__all__ = ["UNCHECKED", "Sending", "Together", "checked", "copied", "execute", "execute_many", "limits"]

#: The bytes that the record adds to a batch.
HEAD: Final = Calls.LAYOUT.size
#: A batch expires after at most this many ns, so that the group forgets a caller that has died.
LONGEST: Final = 3600 * 10**9

_Form = Callable[[Any], object] | None
UNCHECKED: Final = object()  # the owner of no command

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

    def done(self) -> bool:
        return False  # a cancelled batch must get its next event, too, so that it closes its ticket

    def _attempt(self) -> None:
        proposals = self._group.proposals
        if self._completion.done():
            self._close()
            return
        if (name := self._name) is None:
            if self._ticket is None:
                self._term = self._find_term()
                if self._term is None:
                    return
                self._expiry = self._term.kept + self._lasts
                self._ticket = proposals.numbers.open(self._new_id)
            name = (*proposals.numbers.name(self._ticket), self._expiry)
        values = self._values
        count, value = (0, values[0]) if len(values) == 1 else (len(values), b"")
        self._propose(Calls(0, self._machine, count, *name, value).encode(), values)

    def _propose(self, record: bytes, values: list[bytes]) -> None:
        """Proposes the record of a batch. It contains the value if there is only one."""
        if len(values) == 1:
            self._group.proposals.submit_record(self, record, self._begin_proposal(), self._machine)
        else:
            self._group.proposals.submit_batch(self, [record, *values], self._begin_proposal(), self._machine)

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
        self._stamps.note_answer(self._group, self._proposed_at)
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


class Together:
    """The calls of ``execute`` that share a batch, and the completion of this batch."""

    __slots__ = ("_group", "_machine", "_node", "_timeout", "completions", "forms", "values")

    def __init__(
        self,
        node: NodeRuntime,
        group: Group,
        completion: Completion,
        value: bytes,
        form: _Form,
        timeout: float,
        machine: int,
    ) -> None:
        self._node, self._group, self._timeout, self._machine = node, group, timeout, machine
        self.values, self.completions, self.forms = [value], [completion], [form]

    def send(self) -> None:
        """Begins the attempts. The batch takes no more calls."""
        Sending(self._node, self._group, self, self.values, self._timeout, self._machine).attempt()

    def done(self) -> bool:
        return self.completions[0].done() and all([each.done() for each in self.completions])

    def set_result(self, results: list[object], /) -> None:
        proposals = self._group.proposals
        self._note_alone(len(results) == 1)
        deliver(self.completions, self.forms, results, proposals.gather if len(results) > 1 else None, _raised)

    def _note_alone(self, alone: bool) -> None:
        self._group.proposals.collector.alone = alone

    def set_exception(self, error: BaseException, /) -> None:
        outcomes = error.outcomes if isinstance(error, PartialOutcome) else None
        for index, completion in enumerate(self.completions):
            if outcomes is None:
                complete_with(completion, copied(error) if index else error)
            elif isinstance(outcome := outcomes[index], PaxosError):
                complete_with(completion, outcome)
            else:
                deliver([completion], [self.forms[index]], [outcome], None, _raised)


def _raised(completion: Completion, error: BaseException) -> None:
    if ends_process(error):
        raise error
    complete_raised(completion, error)


def copied(error: BaseException) -> BaseException:
    """Each caller gets its own exception, because raising it changes its traceback."""
    copy = type(error).__new__(type(error), *error.args)
    vars(copy).update(vars(error))
    copy.__cause__ = error.__cause__
    return copy


def execute(
    node: NodeRuntime,
    group: Group,
    completion: Completion,
    value: bytes,
    form: _Form,
    timeout: float,
    machine: int,
    soon: Callable[[Callable[[], object]], object],
) -> None:
    """Begins a call that ``Collector.add`` has not taken. ``soon`` runs a function after the calls that begin together."""
    seconds = nanoseconds(timeout) / 1e9  # a wrong timeout must fail here, and not when the batch is sent
    (value,) = checked(group, (value,), machine)
    proposals = group.proposals
    collector = proposals.collector
    if collector.add_checked(completion, value, form, timeout, machine):
        return
    batch = Together(node, group, completion, value, form, seconds, machine)
    if collector.alone:
        collector.alone = False
        proposals.send_batch()
        batch.send()
        return
    size, count = limits(group)
    # `Collector.add` only checks that a value fits into the batch.
    needs_check = proposals.validates(machine) or size > proposals.max_value - HEAD
    owner = UNCHECKED if needs_check else proposals.machines[machine].commands_of
    earlier = collector.open(
        batch, batch.values, batch.completions, batch.forms, timeout, machine, owner, count - 1, size - len(value) - 4
    )
    if earlier is None:
        soon(proposals.send_batch)
    else:
        earlier.send()  # its call of `soon` sends the new batch
    if group.closed:  # another thread has just closed the group, so `soon` may have no effect
        proposals.send_batch()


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
