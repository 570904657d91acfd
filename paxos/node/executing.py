"""Calls of ``execute``: they propose a value with a key until its outcome is known. See :mod:`paxos.system.keys`."""

from __future__ import annotations

from typing import Final, NamedTuple

from paxos.errors import (
    ConfigError,
    DiskFull,
    Fenced,
    KeyReused,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    PaxosError,
    ResultNotKept,
    ValueTooLarge,
    VersionRefused,
)
from paxos.group.group import Group
from paxos.machine.inspection import NEWEST
from paxos.machine.replicated import why_refused
from paxos.node.runtime import NodeRuntime
from paxos.system.answers import Answer, Verdict
from paxos.system.keys import MAX_KEYS, keyed_value
from paxos.system.records import EMPTY, KeyedValue, Lifetime, ResetTime
from paxos.tasks.completion import Completion, complete, complete_with, in_doubt, nanoseconds

__all__ = ["Executing", "Term", "Timing", "reset_time", "set_key_lifetime"]

#: Seconds until the second attempt, and the longest time between later ones.
FIRST_AGAIN: Final = 0.005
AGAIN: Final = 0.25
#: A record expires this many ns after the time limit of its call, because a chosen value may be late.
MARGIN: Final = 10 * 10**9
YEAR: Final = 365 * 86400
#: The bytes that a key adds to a value.
KEYED_HEAD: Final = KeyedValue.LAYOUT.size

_NO_MAJORITY: Final = "this node has not reached a majority in time; the value was not executed"
_ERRORS: Final[dict[Verdict, tuple[type[PaxosError], str]]] = {
    Verdict.OTHER_VALUE: (
        KeyReused,
        "this key was used for another value, so this value was not executed: use a new key",
    ),
    Verdict.EXPIRED: (NotAvailable, "the call has expired before its value was chosen"),
    Verdict.FULL: (Overloaded, f"the group keeps {MAX_KEYS} keys, which is the limit: wait, or shorten their lifetime"),
    Verdict.FENCED: (Fenced, "no node could apply this value, and an operator has skipped it"),
    Verdict.NOT_KEPT: (
        ResultNotKept,
        "the value was executed once, but its result was too long or no plain data, or only other nodes know it",
    ),
}


class Term(NamedTuple):
    """The steady times in ns that all attempts of one call share; see :mod:`paxos.system.keys`."""

    kept: int
    expiry: int


class Timing:
    """A call that gets the :class:`Term` for a call of ``length`` seconds.

    The first such call of a process in a group proposes an empty record, to learn the steady time of the group.
    ``attempt`` begins the call, on any thread. ``timeout`` is in seconds.
    """

    def __init__(self, node: NodeRuntime, group: Group, completion: Completion, timeout: float, length: float) -> None:
        self._node = node
        self._group = group
        self._completion = completion
        self._until = group.engine.now() + nanoseconds(timeout)
        self._length = nanoseconds(length) + MARGIN
        self._pause = FIRST_AGAIN
        self._doubt = False
        self._stamps = node.cluster.versions.stamps
        self._term: Term | None = None
        self._proposed_at = 0

    def attempt(self) -> None:
        """Makes the next attempt."""
        try:
            if not self.done():
                self._attempt()
        except PaxosError as error:
            self.set_exception(error)

    def _attempt(self) -> None:
        if (term := self._find_term()) is not None:
            complete(self._completion, term)

    def _find_term(self) -> Term | None:
        """Returns the term. None: this call has proposed an empty record, and the next attempt follows its answer."""
        group = self._group
        if (refusal := group.state.refusal(None)) is not None:
            raise refusal
        if not self._node.cluster.versions.formed:
            raise NotAvailable(_NO_MAJORITY)
        if (now := self._stamps.steady_bound(group)) is None:
            group.proposals.submit_record(self, EMPTY, self._begin_proposal())
            return None
        return Term(max(now, 1), now + min(self._length, group.agreed.keys.lifetime))

    def _begin_proposal(self) -> float:
        """Notes the time of a proposal. Returns the seconds that are left for it."""
        self._proposed_at = self._group.engine.now()
        return max(self._until - self._proposed_at, 0) / 1e9

    def done(self) -> bool:
        return self._completion.done()

    def set_result(self, answer: Answer | None, /) -> None:
        """Takes the result of the pause before the next attempt, which is None, or that of the empty record."""
        if answer is not None:
            self._stamps.note_answer(self._group, self._proposed_at)
        self.attempt()

    def set_exception(self, error: BaseException, /) -> None:
        if self._term is None and isinstance(error, OutcomeUnknown):
            error = NotAvailable(_NO_MAJORITY)  # only the empty record is in doubt
        self._doubt |= isinstance(error, OutcomeUnknown)
        passing = isinstance(error, NotAvailable | Overloaded | DiskFull | OutcomeUnknown)
        if (
            passing
            and self._group.state.refusal(None) is None
            and self._group.engine.now() + self._pause * 1e9 < self._until
        ):
            pause, self._pause = self._pause, min(2 * self._pause, AGAIN)
            self._node.tasks.start(self._node.tasks.sleep(pause), self)
        else:
            self.end(error)

    def end(self, error: BaseException) -> None:
        """Ends the call with an error."""
        complete_with(self._completion, in_doubt(error) if self._doubt else error)


class Executing(Timing):
    """A call of ``execute``. Without a ``key``, it makes its own. ``term`` is that of a client that has tried other nodes."""

    def __init__(
        self,
        node: NodeRuntime,
        group: Group,
        completion: Completion,
        value: bytes,
        key: bytes | None,
        timeout: float,
        machine: int,
        term: Term | None = None,
    ) -> None:
        super().__init__(node, group, completion, timeout, timeout)
        value = value if type(value) is bytes else memoryview(value).tobytes()
        if (refusal := group.state.refusal(machine)) is not None:
            raise refusal
        if len(value) > (limit := group.proposals.max_value - KEYED_HEAD):
            raise ValueTooLarge(
                f"value of {len(value)} bytes is above the limit of {limit} (option max_value, less "
                f"{KEYED_HEAD} bytes for the key)"
            )
        (self._value,) = group.proposals.validate((value,), machine, KEYED_HEAD)
        self._request, self._key, self._machine, self._term = value, key, machine, term
        self._version = 0
        if group.proposals.machines[machine].commands_of is not None:
            self._check_version()

    def _check_version(self) -> VersionRefused | None:
        """Checks the command for the version in force at this node. Returns the error if this version does not take it.

        The record names this one version, because the node knows the schema of no later one. So a command that gets its key
        always fits. A command that does not fit is proposed all the same: its key may have an outcome, or this node may lag.
        """
        version, self._version = self._group.agreed.in_force, NEWEST
        machine = self._group.proposals.machines[self._machine]
        try:
            low, high = machine.refuse(self._value)
        except VersionRefused as refusal:
            return refusal
        if low <= version <= high:
            self._version = version
            return None
        assert machine.commands_of is not None
        why = why_refused(machine.commands_of, version, self._value)
        if version < low:
            return VersionRefused(
                f"the command needs version {low} of the rules, but version {version} is in force ({why}). Nothing was changed. "
                "When all nodes have the new code, call upgrade() at one of them"
            )
        return VersionRefused(
            f"the command needs version {high} of the rules or an earlier one, but version {version} is in force ({why}). "
            "Nothing was changed. Give the caller the new code"
        )

    def _attempt(self) -> None:
        group = self._group
        if self._term is None:
            self._term = self._find_term()
        if self._term is None:
            return
        if self._key is None:
            self._key = f"n{group.proposals.unique()} {self._term.kept}".encode()
            self._term = Term(0, self._term.expiry)
        record = keyed_value(self._key, *self._term, self._machine, self._value, self._version, self._request).encode()
        group.proposals.submit_record(self, record, self._begin_proposal(), self._machine)

    def set_result(self, answer: Answer | None, /) -> None:
        if answer is None or self._term is None:
            super().set_result(answer)
            return
        self._stamps.note_answer(self._group, self._proposed_at)
        if answer.verdict is Verdict.DONE:
            complete(self._completion, answer.result)
            return
        if answer.verdict is Verdict.OTHER_VERSION:
            if (refusal := self._check_version()) is None:
                self.attempt()
            else:
                self.end(refusal)
            return
        kind, text = _ERRORS[answer.verdict]
        named = self._key is not None and self._key.startswith(b"k")
        self.end(kind(f"key {self._key[1:].decode(errors='replace')!r:.80}: {text}" if self._key and named else text))


def set_key_lifetime(node: NodeRuntime, group: Group, completion: Completion, seconds: float, timeout: float) -> None:
    """Sets the lifetime of new keys; see :meth:`paxos.Node.set_key_lifetime`."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 1 <= seconds <= YEAR:
        raise ConfigError(f"the lifetime of keys must be from 1 to {YEAR} seconds, not {seconds!r}")
    if not node.cluster.versions.formed:
        raise NotAvailable("the cluster has not been formed yet: call this after wait_ready() has returned")
    group.proposals.submit_record(completion, Lifetime(int(seconds * 1e9)).encode(), timeout)


def reset_time(group: Group, completion: Completion, timeout: float) -> None:
    """Sets the agreed time back to the wall clocks; see :meth:`paxos.Node.reset_time`."""
    group.proposals.submit_record(completion, ResetTime().encode(), timeout)
