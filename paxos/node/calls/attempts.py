"""One attempt of an exactly-once write at a node. :mod:`paxos.group.calls.retry` repeats it, and explains the terms.

An attempt proposes a *chunk*: values that are chosen together. The first one is a *record*, a log value that the library itself
applies. It carries the identity and the expiry of the user's values. The expiry is a *steady time*: a time of the group's
replicated clock, which never advances more than real time did. So all replicas agree on whether an attempt has expired.

Without keys, the record names the batch; see :mod:`paxos.group.system.caller_table`. With keys, it has a checksum of each key and
a fingerprint of each value, which shows a key that is used for another value; see :mod:`paxos.group.system.key_table`.
"""

import hashlib
from collections.abc import Awaitable, Callable, Sequence
from itertools import repeat
from typing import Any, Final, NamedTuple

from paxos.errors import (
    Fenced,
    KeyReused,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    PartialOutcome,
    PaxosError,
    ResultNotKept,
    VersionRefused,
)
from paxos.group.calls._caller import Ticket
from paxos.group.calls.admission_queue import Priority, is_hopeless
from paxos.group.calls.deadlines import Deadlines
from paxos.group.calls.retry import SOME_FAILED, OneCall, RetriedWrite, SeparateCalls
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.caller_table import MARGIN_NS, MAX_EXPIRY_NS, NODES
from paxos.group.system.records import ASK_TIME, AbandonKey, Calls, KeyedCalls, Refusal
from paxos.group.tasks.completion import NotRun
from paxos.group.tasks.retry import TRANSIENT
from paxos.group.tasks.runner import Future
from paxos.group.tasks.verdict import Verdict, judged, verdict_of
from paxos.machine._calls import key_bytes, key_checksum
from paxos.machine.calls import Request, fingerprints
from paxos.node.node_runtime import NodeRuntime

NO_MAJORITY: Final = "this node has not reached a majority in time; the value was not executed"

_Errors = dict[AnswerCode, tuple[type[PaxosError], str]]
#: The errors for the answer codes that take the place of a result.
_ERRORS: Final[_Errors] = {
    AnswerCode.EXPIRED: (NotAvailable, "the call has expired before its value was chosen"),
    AnswerCode.FENCED: (Fenced, "no node could apply this value, and an operator has skipped it"),
    AnswerCode.NOT_RUN: (NotRun, ""),
    AnswerCode.FULL: (
        Overloaded,
        "the group has no capacity for more clients or open calls of this user: use fewer clients, and keep them open. "
        "A client keeps its slot until the timeouts of its calls have passed",
    ),
    AnswerCode.NOT_KEPT: (
        ResultNotKept,
        "the value was executed once, but its result was not plain data, was evicted for others, or only other nodes know it",
    ),
}
_ERRORS_OF_KEYS: Final[_Errors] = _ERRORS | {
    AnswerCode.OTHER_VALUE: (
        KeyReused,
        "this key was used for another value, so this call has executed nothing. The earlier value may have been applied: "
        "repeat that request with this key to get its result, or ask abandon(key)",
    ),
    AnswerCode.ABANDONED: (Fenced, "this key was abandoned, so no value with it is executed"),
    AnswerCode.FULL: (
        Overloaded,
        "the group has no capacity for more keys of this user: wait, or call admin.set_key_limit()",
    ),
    AnswerCode.NOT_KEPT: (
        ResultNotKept,
        "the value was executed once, but its result was too long or not plain data, was evicted for newer ones, "
        "was dropped by a purge, or is known only to other nodes",
    ),
}


def _error(code: AnswerCode, key: str | bytes | None = None) -> PaxosError:
    error_type, text = (_ERRORS if key is None else _ERRORS_OF_KEYS)[code]
    error = error_type(text if key is None else f"key {key_bytes(key).decode(errors='replace')!r:.80}: {text}")
    return judged(error, Verdict.RENEW if code is AnswerCode.EXPIRED else Verdict.FINAL)


def _outcome(found: object, request: Request | None) -> object:
    if type(found) is AnswerCode:
        return _error(found, None if request is None else request[0])
    return VersionRefused(found.why) if type(found) is Refusal else found


class CallExpiry(NamedTuple):
    """The steady times in ns that all attempts of one call share; see :mod:`paxos.group.system.key_table`."""

    lifetime_start: int
    expiry: int


def keyed_chunk(
    group: GroupRuntime, machine: int, lifetime_start: int, expiry: int, user: int, requests: list[Request], values: list[bytes]
) -> list[bytes]:  # fmt: skip
    """Returns the record of a batch with keys and its values, or a record that contains its only value.

    The keys count against the quota of ``user``. The number 0 stands for nodes and operators.
    """
    digests = fingerprints(machine, group.proposals.machines[machine].commands_of, requests)
    lifetime_start = group.agreed.keys.lifetime_start(lifetime_start, len(values))
    if len(values) == 1:
        return [KeyedCalls(0, machine, 0, lifetime_start, expiry, user, digests + values[0]).encode()]
    return [KeyedCalls(0, machine, len(values), lifetime_start, expiry, user, digests).encode(), *values]


class _AnswerTo(Future[Answer]):
    values: Sequence[bytes]  # of its attempt, for the warning about a slow call


class NodeWrite(RetriedWrite):
    """A batch that this node proposes for ``machine``, on any thread. The ``keys`` of its calls are their requests.

    ``lifetime`` shortens the ns for which the write may be applied, counted from a steady time that this node has applied before
    it has called that function.
    """

    #: Whose quota the keys count against.
    user = 0

    def __init__(
        self, node: NodeRuntime, group: GroupRuntime, watcher: Deadlines, calls: SeparateCalls | OneCall, machine: int,
        *, is_rest: bool = False, is_ordered: bool = True, lifetime: Callable[[], int] | None = None,
    ) -> None:  # fmt: skip
        self.node, self.group, self.machine, self._lifetime = node, group, machine, lifetime
        super().__init__(calls, group.proposals.numbers if is_ordered else None, "", watcher, is_rest)

    def now(self) -> float:
        return self.group.engine.now() / 1e9

    async def pause(self, seconds: float) -> None:
        over: Future[None] = Future()
        self.node.tasks.start(self.node.tasks.sleep(seconds), over)
        try:
            await over
        except PaxosError as closing:
            raise self.retry.for_caller(closing) from None

    def advised_calls(self) -> int:
        return self.group.proposals.batch_calls

    def owners(self) -> list[type | None]:
        return [machine.commands_of for machine in self.group.proposals.machines.values()]

    def not_run_in_time(self) -> PaxosError:
        return self.group.proposals.counted(super().not_run_in_time())

    def verdict(self, error: BaseException) -> Verdict:
        if self.group.state.refusal(None) is not None or is_hopeless(error) or not isinstance(error, TRANSIENT):
            return Verdict.FINAL
        return verdict_of(error, Verdict.AGAIN)

    # -- the identity

    async def latest_expiry(self) -> CallExpiry:
        """Returns the expiry of a call with a key and without a time limit. The record of a later ``abandon`` outlives it.

        The first call of a process in a group proposes an empty record, to learn the steady time of the group. So does a call
        after the group was quiet for half the lifetime of keys.
        """
        group, versions = self.group, self.node.cluster.versions
        has_asked = False
        while True:
            if (refusal := group.state.refusal(None)) is not None or not versions.bootstrapped:
                raise refusal or group.state.explain(NotAvailable(NO_MAJORITY))
            # Read the time first. Then a lifetime that is replaced after these reads was still in force at the time `seen`.
            seen, lifetime = group.agreed.times.steady, group.agreed.keys.lifetime
            if self._lifetime is not None:
                lifetime = min(lifetime, self._lifetime())
            now = versions.timestamps.steady_bound(group)  # an upper bound; None: this process has had no answer yet
            if now is not None and (has_asked or now <= seen + lifetime // 2):
                return CallExpiry(max(now, seen, 1), seen + lifetime)  # the clock of this node may be slow
            try:
                await self.propose([ASK_TIME])
            except OutcomeUnknown:  # only of the empty record
                raise group.state.refusal(None) or NotAvailable(NO_MAJORITY) from None
            has_asked = True

    async def choose_expiry(self) -> CallExpiry:
        length = round(max(self.retry.until - self.now(), 0) * 1e9)
        now, latest = await self.latest_expiry()
        if not self.calls.keys and self._lifetime is None:
            latest = now + MAX_EXPIRY_NS
        return CallExpiry(now, min(now + length + MARGIN_NS, latest))

    def open_ticket(self) -> Ticket:
        def new_id() -> bytes:
            unique = f"{self.group.proposals.unique()} {self.expiry.expiry}".encode() + self.node.salt
            return NODES + hashlib.blake2b(unique, digest_size=16 - len(NODES)).digest()

        return Ticket() if self.calls.keys else self.group.proposals.numbers.open(new_id)

    def name(self) -> tuple[bytes, int, int]:
        """Returns the id of the caller, the number of the batch and the present watermark."""
        assert self.ticket is not None
        return self.group.proposals.numbers.name(self.ticket)

    # -- an attempt

    def attempt(self, values: list[bytes], keys: list[Any] | None) -> Awaitable[list[object]]:
        if keys:
            lifetime_start, expiry = self.expiry
            chunk = keyed_chunk(self.group, self.machine, lifetime_start, expiry, self.user, keys, values)
        elif len(values) == 1:  # a single value goes inside the record
            chunk = [Calls(0, self.machine, 0, *self.name(), self.expiry.expiry, values[0]).encode()]
        else:
            chunk = [Calls(0, self.machine, len(values), *self.name(), self.expiry.expiry, b"").encode(), *values]
        return self.results_of(self.propose(chunk, values), keys)

    def propose(self, chunk: list[bytes], calls: Sequence[bytes] = ()) -> Awaitable[Answer]:
        """Proposes one record, or a record and its values. ``calls`` are the user's values in them."""
        answer = _AnswerTo()
        answer.values = calls
        proposed_at, proposals = self.group.engine.now(), self.group.proposals
        left = max(self.attempt_deadline() - proposed_at / 1e9, 0)
        if calls:
            proposals.submit_batch(answer, chunk, left, self.machine, calls, self.priority(left), self.is_cancelled)
        else:
            proposals.submit_record(answer, chunk[0], left)
        return self.noted(answer, proposed_at)

    def attempt_deadline(self) -> float:
        return self.retry.until

    def priority(self, seconds_left: float) -> Priority:
        """Returns what the admission queue may do to the next attempt."""
        return Priority.BEGUN if self.is_rest or self.retry.doubt else Priority.NEW

    async def noted(self, answer: Future[Answer], proposed_at: int) -> Answer:
        """Returns an answer, and learns the time of the group from it."""
        found = await answer
        self.node.cluster.versions.timestamps.note_answer(self.group, proposed_at)
        return found

    async def results_of(self, attempt: Awaitable[Answer], keys: list[Request] | None) -> list[object]:
        answer = await attempt
        results: list[object] | None = answer.result
        if results is None:
            if answer.code in (AnswerCode.EXPIRED, AnswerCode.FULL):
                raise _error(answer.code)
            text = f"the group has answered {answer.code.name}, so it has no outcome for the call"
            raise judged(OutcomeUnknown(text), Verdict.FINAL)
        if answer.code is not AnswerCode.DONE:
            raise PartialOutcome(SOME_FAILED, list(map(_outcome, results, keys or repeat(None), strict=False)))
        return results

    async def abandon(self, key: bytes) -> bool:
        """The step of ``abandon``, for ``repeat``. Returns whether the value of the key was applied."""
        if self.expiry is None:
            await self.prepare()
        lifetime_start = self.group.agreed.keys.lifetime_start(self.expiry.lifetime_start, 1)
        answer = await self.propose(
            [AbandonKey(lifetime_start, self.expiry.expiry, self.user, key_checksum(key)).encode()]
        )
        if answer.code in (AnswerCode.EXPIRED, AnswerCode.FULL):
            raise _error(answer.code, key)
        (outcome,) = answer.result
        return outcome is not AnswerCode.FENCED and outcome is not AnswerCode.ABANDONED
