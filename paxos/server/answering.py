"""The node's side of the writes that a client repeats; see :mod:`paxos.client.attempts`.

Each reply is a list. It begins with the :class:`Limits` for the next writes. The outcomes of the values follow.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Final

from paxos.calls.execute import checked, send_batch
from paxos.calls.expiry import Expiry, Proposing, Timing
from paxos.calls.keyed import send_abandon, send_keyed
from paxos.errors import InvalidValue, NotAvailable, PartialOutcome, PaxosError, ValueTooLarge, VersionRefused
from paxos.group.group import Group
from paxos.group.numbers import LONGEST, MOST_BYTES, MOST_VALUES
from paxos.machine.replicated import misfits
from paxos.node.runtime import NodeRuntime
from paxos.rpc.replies import NAME, Limits, Outcomes
from paxos.system.records import KeyedCalls
from paxos.tasks.completion import Completion, Then, complete, complete_with, nanoseconds
from paxos.tasks.runner import run_call

__all__ = ["Answering"]

#: A node refuses an expiry that is more than this many ns away. Otherwise a client could take memory on all nodes for ever.
#: It is more than a client asks for, because the nodes and the client only estimate the steady time.
FURTHEST: Final = 2 * LONGEST
_HEAD: Final = 128  # bytes that are enough for the record of a batch


class Answering:
    """Runs one call of a client, and is its completion. Call one of ``term``, ``batch``, ``keyed`` and ``abandon``."""

    def __init__(self, node: NodeRuntime, group: Group, reply: Completion, timeout: float) -> None:
        self._node, self._group, self._reply, self._timeout = node, group, reply, timeout
        self._until = group.engine.now() + nanoseconds(timeout)
        self._term = Expiry(0, 0)
        self._refused = False

    def term(self) -> None:
        """Only tells the limits."""
        self._start(0, lambda term, left: self.set_result([]))

    def batch(self, expiry: int, machine: int, name: bytes, values: Sequence[bytes]) -> None:
        """Executes values without keys. If one of them is bad, none is proposed, and the reply has the error of each."""
        if len(name) != NAME.size or not 0 < len(values) <= MOST_VALUES:
            raise PaxosError(f"a batch needs a name of {NAME.size} bytes, and 1 to {MOST_VALUES} values")
        caller, number, watermark = NAME.unpack(name)
        accepted, refusals = self._checked(list(values), machine)

        def begin(term: Expiry, left: float) -> None:
            if refusals:
                self._refused = True
                self._answer(Outcomes(refusals.get(place) for place in range(len(values))))
            else:
                call = Proposing(self._node, self._group, self._until)
                run_call(send_batch(call, accepted, machine, lambda: (caller, number, watermark), term.expiry), self)

        self._start(expiry, begin)

    def _checked(self, values: list[bytes], machine: int) -> tuple[list[bytes], dict[int, PaxosError]]:
        """Returns the values to propose, and the errors of the bad ones by their places."""
        group, proposals = self._group, self._group.proposals
        if (refusal := group.state.refusal(machine)) is not None:
            raise refusal
        # Most batches have no bad value, and need no loop in Python.
        if not proposals.validates(machine):
            owner = proposals.machines[machine].commands_of
            if owner is None or not misfits(owner, group.agreed.in_force, values):
                with contextlib.suppress(ValueTooLarge):  # the loop finds the value
                    return checked(group, values, machine), {}
        accepted: list[bytes] = []
        refusals: dict[int, PaxosError] = {}
        for place, value in enumerate(values):
            try:
                proposals.check_commands((value,), machine)  # the client may run other code
                accepted += checked(group, (value,), machine)
            except (InvalidValue, VersionRefused) as error:
                refusals[place] = error
        return accepted, refusals

    def keyed(self, expiry: int, machine: int, words: Sequence[bytes]) -> None:
        """Executes values with keys. ``words`` are all keys, and then all values."""
        count, odd = divmod(len(words), 2)
        if odd or not 0 < count <= MOST_VALUES:
            raise PaxosError(f"a batch needs 1 to {MOST_VALUES} keys, and as many values")
        keys, values = words[:count], words[count:]
        self._start(
            expiry,
            lambda term, left: run_call(
                send_keyed(Proposing(self._node, self._group, self._until), keys, values, machine, term), self
            ),
        )

    def abandon(self, expiry: int, key: bytes) -> None:
        """Settles a key. The reply has whether its value was applied."""
        known = Then(self, lambda outcome: [outcome.applied])
        call = Proposing(self._node, self._group, self._until)
        self._start(expiry, lambda term, left: run_call(send_abandon(call, key, term), known))

    def _start(self, expiry: int, begin: Callable[[Expiry, float], object]) -> None:
        """Finds the steady time. Then calls ``begin`` with the term of the write, and the seconds that are left."""

        def timed(term: Expiry) -> None:
            self._term = term
            # An earlier expiry in its place would be unsafe, because all attempts must have the same one (rule 39).
            if not 0 <= expiry <= term.lifetime_start + FURTHEST:
                raise NotAvailable(f"the call must expire within {FURTHEST // 10**9} s, so it was not executed")
            begin(Expiry(term.lifetime_start, expiry), max(self._until - self._group.engine.now(), 0) / 1e9)

        Timing(self._node, self._group, _Timed(self, timed), self._timeout, math.inf).attempt()

    def done(self) -> bool:
        return self._reply.done()

    def set_result(self, results: Sequence[object], /) -> None:
        self._answer(Outcomes.of_results(results))

    def set_exception(self, error: BaseException, /) -> None:
        if isinstance(error, PartialOutcome):
            self._answer(Outcomes.of_partial(error))
        else:
            complete_with(self._reply, error)

    def _answer(self, outcomes: Outcomes) -> None:
        size, count = self._group.proposals.chunk_limits
        count = min(
            count - 1, MOST_VALUES, (self._group.proposals.max_value - _HEAD) // KeyedCalls.EACH
        )  # the record is a value
        size, count = max(min(size - _HEAD, MOST_BYTES), 0), max(count, 1)
        outcomes.insert(0, Limits(self._term.lifetime_start, self._term.expiry, size, count, self._refused).encode())
        complete(self._reply, outcomes)


class _Timed:
    """The completion that calls ``then`` with a term. All errors go to ``call``."""

    def __init__(self, call: Completion, then: Callable[[Expiry], None]) -> None:
        self._call, self._then = call, then

    def done(self) -> bool:
        return self._call.done()

    def set_result(self, term: Expiry, /) -> None:
        try:
            self._then(term)
        except Exception as error:
            self.set_exception(error)

    def set_exception(self, error: BaseException, /) -> None:
        self._call.set_exception(error)
