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
from paxos.machine.fingerprints import fingerprint
from paxos.machine.inspection import NEWEST
from paxos.machine.replicated import why_refused
from paxos.node.runtime import NodeRuntime
from paxos.system.answers import Answer, Verdict
from paxos.system.keys import Outcome, key_checksum
from paxos.system.records import EMPTY, AbandonKey, KeyedValue, KeyLimit, Lifetime, ResetTime
from paxos.tasks.completion import Completion, complete, complete_with, in_doubt, nanoseconds

__all__ = ["Abandoning", "Executing", "Term", "Timing", "reset_time", "set_key_lifetime", "set_key_limit"]

#: Seconds until the second attempt, and the longest time between later ones.
FIRST_AGAIN: Final = 0.005
AGAIN: Final = 0.25
#: A record expires this many ns after the time limit of its call, because a chosen value may be late.
MARGIN: Final = 10 * 10**9
YEAR: Final = 365 * 86400
MOST_KEYS: Final = 10**9
#: The bytes that a key adds to a value.
KEYED_HEAD: Final = KeyedValue.LAYOUT.size

_NO_MAJORITY: Final = "this node has not reached a majority in time; the value was not executed"
_ERRORS: Final[dict[Verdict, tuple[type[PaxosError], str]]] = {
    Verdict.OTHER_VALUE: (
        KeyReused,
        "this key was used for another value, so this call has executed nothing. The earlier value may have been applied: "
        "repeat that request with this key to get its result, or ask abandon(key)",
    ),
    Verdict.ABANDONED: (Fenced, "this key was abandoned, so no value with it is executed"),
    Verdict.EXPIRED: (NotAvailable, "the call has expired before its value was chosen"),
    Verdict.FULL: (Overloaded, "the group keeps as many keys as its limit allows: wait, or call set_key_limit()"),
    Verdict.FENCED: (Fenced, "no node could apply this value, and an operator has skipped it"),
    Verdict.NOT_KEPT: (
        ResultNotKept,
        "the value was executed once, but its result was too long or no plain data, has made room for newer ones, "
        "or is known only to other nodes",
    ),
}


class Term(NamedTuple):
    """The steady times in ns that all attempts of one call share; see :mod:`paxos.system.keys`."""

    kept: int
    expiry: int


class Timing:
    """A call that gets the :class:`Term` for a call of ``length`` seconds.

    The first such call of a process in a group proposes an empty record, to learn the steady time of the group. So does a
    call after the group was quiet for half the lifetime of keys.
    ``attempt`` begins the call, on any thread. ``timeout`` is in seconds.
    """

    def __init__(self, node: NodeRuntime, group: Group, completion: Completion, timeout: float, length: float) -> None:
        self._node = node
        self._group = group
        self._completion = completion
        self._until = group.engine.now() + nanoseconds(timeout)
        self._length = max(nanoseconds(length), 0) + MARGIN
        self._pause = FIRST_AGAIN
        self._doubt = False
        self._stamps = node.cluster.versions.stamps
        self._term: Term | None = None
        self._proposed_at = 0
        self._has_time = False  # whether the empty record of this call was applied

    def attempt(self) -> None:
        """Makes the next attempt."""
        try:
            if not self.done():
                self._attempt()
        except Exception as error:  # an attempt may run in a callback, so only the completion reaches the caller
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
        # In this order: a lifetime that is replaced meanwhile was still in force at the time that was seen.
        seen, lifetime = group.agreed.times.steady, group.agreed.keys.lifetime
        now = self._stamps.steady_bound(group)
        if now is None or (now > seen + lifetime // 2 and not self._has_time):
            group.proposals.submit_record(self, EMPTY, self._begin_proposal())
            return None
        now = max(now, seen)  # the clock of this node may be slow
        return Term(max(now, 1), min(now + self._length, seen + lifetime))  # a later abandon() outlasts this expiry

    def _begin_proposal(self) -> float:
        """Notes the time of a proposal. Returns the seconds that are left for it."""
        self._proposed_at = self._group.engine.now()
        return max(self._until - self._proposed_at, 0) / 1e9

    def done(self) -> bool:
        return self._completion.done()

    def set_result(self, answer: Answer | None, /) -> None:
        """Takes the result of the pause before the next attempt, which is None, or that of the empty record."""
        if answer is not None:
            self._has_time = True
            self._stamps.note_answer(self._group, self._proposed_at)
        self.attempt()

    def set_exception(self, error: BaseException, /) -> None:
        if self._only_asks() and isinstance(error, OutcomeUnknown):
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

    def _only_asks(self) -> bool:
        """Returns whether this call has proposed nothing but the empty record."""
        return self._term is None

    def end(self, error: BaseException) -> None:
        """Ends the call with an error."""
        complete_with(self._completion, in_doubt(error) if self._doubt else error)


class Executing(Timing):
    """A call of ``execute`` with a key. ``term`` is that of a client that has tried other nodes."""

    def __init__(
        self,
        node: NodeRuntime,
        group: Group,
        completion: Completion,
        value: bytes,
        key: bytes,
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
        owner = group.proposals.machines[machine].commands_of
        # `validate` may replace the value, so only the request is the same in each call.
        self._fingerprint = fingerprint(machine, owner, value)
        (self._value,) = group.proposals.validate((value,), machine, KEYED_HEAD)
        self._key, self._machine, self._term = key, machine, term
        self._version = 0
        if owner is not None:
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
        key = key_checksum(self._key)
        record = KeyedValue(0, self._version, self._machine, *self._term, key, self._fingerprint, self._value)
        group.proposals.submit_record(self, record.encode(), self._begin_proposal(), self._machine)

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
        self.end(_error(answer.verdict, self._key))


def _error(verdict: Verdict, key: bytes) -> PaxosError:
    kind, text = _ERRORS[verdict]
    return kind(f"key {key[1:].decode(errors='replace')!r:.80}: {text}")


class Abandoning(Timing):
    """A call of ``abandon``. Its result is an :class:`Outcome`. ``term`` is that of a client."""

    def __init__(
        self,
        node: NodeRuntime,
        group: Group,
        completion: Completion,
        key: bytes,
        timeout: float,
        term: Term | None = None,
    ) -> None:
        super().__init__(node, group, completion, timeout, timeout)
        self._key, self._term = key, term

    def _attempt(self) -> None:
        if self._term is None:
            self._term = self._find_term()
        if self._term is not None:
            record = AbandonKey(*self._term, key_checksum(self._key))
            self._group.proposals.submit_record(self, record.encode(), self._begin_proposal())

    def set_result(self, answer: Answer | None, /) -> None:
        if answer is None or self._term is None:
            super().set_result(answer)
        elif answer.verdict in (Verdict.EXPIRED, Verdict.FULL):
            self.end(_error(answer.verdict, self._key))
        else:
            applied = answer.verdict in (Verdict.DONE, Verdict.NOT_KEPT)
            complete(self._completion, Outcome(applied, answer.result if type(answer.result) is bytes else None))


def set_key_lifetime(node: NodeRuntime, group: Group, completion: Completion, seconds: float, timeout: float) -> None:
    """Sets the lifetime of new keys; see :meth:`paxos.Node.set_key_lifetime`."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 1 <= seconds <= YEAR:
        raise ConfigError(f"the lifetime of keys must be from 1 to {YEAR} seconds, not {seconds!r}")
    _set(node, group, completion, Lifetime(int(seconds * 1e9)), timeout)


def set_key_limit(node: NodeRuntime, group: Group, completion: Completion, keys: int, timeout: float) -> None:
    """Sets the limit for the number of keys; see :meth:`paxos.Node.set_key_limit`."""
    if type(keys) is not int or not 1 <= keys <= MOST_KEYS:
        raise ConfigError(f"the limit of keys must be a whole number from 1 to {MOST_KEYS}, not {keys!r}")
    _set(node, group, completion, KeyLimit(keys), timeout)


def _set(node: NodeRuntime, group: Group, completion: Completion, record: Lifetime | KeyLimit, timeout: float) -> None:
    if not node.cluster.versions.formed:
        raise NotAvailable("the cluster has not been formed yet: call this after wait_ready() has returned")
    group.proposals.submit_record(completion, record.encode(), timeout)


def reset_time(group: Group, completion: Completion, timeout: float) -> None:
    """Sets the agreed time back to the wall clocks; see :meth:`paxos.Node.reset_time`."""
    group.proposals.submit_record(completion, ResetTime().encode(), timeout)
