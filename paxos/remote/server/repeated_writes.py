"""The node's side of exactly-once writes from remote clients; see :mod:`paxos.remote.client.writes` for the other side.

A client that gets no reply sends its write again, perhaps to another node. The group removes the duplicates when it applies the
log, as with client sessions in Raft (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 6.3). So the node keeps no
state about a write. It checks the request, and proposes it under the identity that the client has given it. handlers.py calls:

    LIMITS    limits       executes nothing; the client learns the group's time, and the sizes of batches
    BATCH     begin_batch  values without keys, identified by a *name*: the client's secret, a sequence number, and the
                           lowest number for which the client still waits (its watermark)
    KEYED     begin_keyed  values that are identified by one idempotency key each
    ABANDON   abandon      ensures that the value of a key is never applied, unless it already was

The group cannot remember identities for ever. So each write has an *expiry*, after which its attempts have no effect. It is a
*steady time*: a time of the group's replicated clock. The client chooses it once for all attempts. The node may refuse an expiry,
but must never change it (rule 39). It only repeats the batch within the time of the attempt, and returns the rest to the client.

Each reply is a list. It begins with the ``Limits`` for the next writes. The outcomes of the values follow.
"""

import zlib
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Final

from paxos.errors import (
    AccessDenied,
    DiskFull,
    InvalidValue,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    PartialOutcome,
    PaxosError,
)
from paxos.group.calls._batches import ClientBatch
from paxos.group.calls.admission_queue import Priority, is_hopeless
from paxos.group.calls.deadlines import not_run_in_time
from paxos.group.calls.retry import OneCall
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.answers import Answer
from paxos.group.system.caller_table import MAX_EXPIRY_NS, MOST_VALUES, client_name
from paxos.group.tasks.completion import Completion, NotRun, cuts, nanoseconds
from paxos.group.tasks.runner import Future, run_call
from paxos.group.tasks.verdict import Verdict, judged
from paxos.machine.calls import Request
from paxos.node.calls.attempts import NO_MAJORITY, CallExpiry, NodeWrite
from paxos.node.calls.execute import HEAD_BYTES, KEYED_HEAD_BYTES, checked, sender_of
from paxos.remote.rpc._packing import packed_limits
from paxos.remote.rpc.replies import NAME, Outcomes
from paxos.remote.server._dispatch import ServedCall, machine_of
from paxos.remote.server.users import User

#: Returns the bytes to propose for the value of a client, or raises its refusal.
Admit = Callable[[bytes], bytes]
#: A node refuses an expiry that is more than this many ns away. Otherwise a client could pin memory on all nodes for ever.
#: The limit is higher than any client asks for, because the nodes and the client only estimate the steady time.
FURTHEST_EXPIRY_NS: Final = 2 * MAX_EXPIRY_NS
_client_name: Final = lru_cache(maxsize=1024)(client_name)  # it takes two hashes, and each batch of a client needs it


def _without_values(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, expiry: int
) -> _ServedWrite:
    sender, quota_id = sender_of(call.connection.server.runtime, group), _quota_id(call.connection.user)
    batch = _Batch(sender, reply, [], None, 0, None, quota_id, expiry, timeout, call.header.extension, False)
    return _ServedWrite(batch, [])


def limits(call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float) -> None:
    """Replies with the limits, and executes nothing."""
    run_call(_without_values(call, group, reply, timeout, 0).limits(), reply)


def begin_keyed(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, expiry: bytes, machine: bytes, classes: bytes,
    *args: bytes,
) -> None:  # fmt: skip
    """Executes values with keys. ``args`` are all keys, and then all values."""
    begin_batch(
        call, group, reply, timeout, expiry, machine, classes, [*args[: len(args) // 2]], *args[len(args) // 2 :]
    )


def begin_batch(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, expiry: bytes, machine: bytes, classes: bytes,
    identity: bytes | list[bytes], *values: bytes,
) -> None:  # fmt: skip
    """Executes values. ``identity`` is their name, or their keys."""
    user, header, into = call.connection.user, call.header, machine_of(group, machine, classes, values)
    name, quota_id = None, 0
    requests: list[Request] | None = None
    if isinstance(identity, bytes):
        if len(identity) != NAME.size or not 0 < len(values) <= MOST_VALUES:
            raise PaxosError(f"a batch needs a name of {NAME.size} bytes, and 1 to {MOST_VALUES} values")
        secret, number, watermark = NAME.unpack(identity)
        name = _client_name(user.name, user.operator, secret), number, watermark
    elif 0 < len(identity) == len(values) <= MOST_VALUES:
        requests, quota_id = list(zip(identity, values, strict=True)), _quota_id(user)
    else:
        raise PaxosError(f"a batch needs 1 to {MOST_VALUES} keys, and as many values")
    sender = group.proposals.collector.sender or sender_of(call.connection.server.runtime, group)
    batch = _Batch(
        sender, reply, [*values], requests, into, name, quota_id, int(expiry), timeout, header.extension, header.begun
    )
    if not batch.attempt(FURTHEST_EXPIRY_NS):
        run_call(batch.check_and_send(call, partial(call.connection.admit, group, into, classes)), reply)


def abandon(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, expiry: bytes, key: bytes
) -> None:
    """Abandons a key. The reply says whether the key's value was applied."""
    run_call(_without_values(call, group, reply, timeout, int(expiry)).abandoned(key), reply)


def _quota_id(user: User) -> int:
    """Returns the number under which the group counts the keys of a user. It is the field ``user`` of a record with keys."""
    if user.operator:
        return 0  # the number of nodes and operators, for which the group reserves some keys
    return max(zlib.crc32(user.name), 1)


class _Batch(ClientBatch):
    """A client's request. The compiled base class makes the first attempt of a batch that needs no special work.

    attempt() -- declines ------------------------------> check_and_send: validates, proposes, retries
        +------- proposes -- all results are there -----> finish: replies
                     +------ any other outcome ---------> resume: handles that outcome, and retries
    """

    __slots__ = ()

    def finish(self, results: list[object]) -> None:
        self.reply.set_result(self.with_limits(self.lifetime_start, self.key_expiry, Outcomes.of_results(results)))

    def with_limits(self, now: int, key_expiry: int, outcomes: Outcomes, refused: bool = False) -> Outcomes:
        sender = self.sender
        (size, count), advised = sender.client_limits, sender.group.proposals.batch_calls
        outcomes.insert(0, packed_limits(now, key_expiry, size, count, count if count < advised else advised, refused))
        return outcomes

    def resume(self) -> Future[Answer]:
        write, first = _ServedWrite(self, self.values), Future[Answer]()
        attempt = write.results_of(write.noted(first, self.arrived_at), self.keys)
        write.adopt(attempt, None, CallExpiry(self.lifetime_start, self.expiry))
        run_call(write.outcomes(), self.reply)
        return first

    async def check_and_send(self, call: ServedCall, admit: Admit) -> Outcomes:
        """If one value is bad, none is proposed, and the reply has the error of each."""
        values, refusals = self._validated(admit)
        if refusals:
            write = _ServedWrite(self, [])
            await write.repeat(write.prepare)
            others = NotRun() if self.keys else None
            outcomes = Outcomes(refusals.get(at, others) for at in range(len(self.values)))
            return self.with_limits(*write.latest, outcomes, refused=not self.keys)
        if self.keys:  # the client may have the limits of another node. The calls that do not fit come back as its rest
            size, count = self.sender.client_limits
            values = values[: cuts(values, size, count, size)[0]]
        outcomes = await _ServedWrite(self, values, call).outcomes()
        outcomes += [NotRun()] * (len(self.values) - len(values))
        return outcomes

    def _validated(self, admit: Admit) -> tuple[list[bytes], dict[int, PaxosError]]:
        """Returns the values to propose, and the errors of the bad ones by their indexes."""
        group, head = self.sender.group, KEYED_HEAD_BYTES if self.keys else HEAD_BYTES
        if (refusal := group.state.refusal(self.machine)) is not None:
            raise refusal
        if group.proposals.takes_all(self.values, self.machine, head):
            return self.values, {}
        accepted: list[bytes] = []
        refusals: dict[int, PaxosError] = {}
        for index, value in enumerate(self.values):
            try:
                accepted += checked(group, (admit(value),), self.machine, head)
            except (InvalidValue, AccessDenied) as error:
                refusals[index] = error
        return accepted, refusals


class _ServedWrite(NodeWrite):
    """The attempts that this node makes for one attempt of a client, with these ``values`` of its request.

    While the group has a leader, they may exceed the timeout. Otherwise a client would resend a value that a slow link delays.
    """

    def __init__(self, batch: _Batch, values: list[bytes], served: ServedCall | None = None) -> None:
        sender, keys = batch.sender, batch.keys and batch.keys[: len(values)]
        call = OneCall(batch.reply, (batch.arrived_at + nanoseconds(batch.timeout)) / 1e9, values, keys)
        super().__init__(sender.node, sender.group, sender.watcher, call, batch.machine, is_ordered=False)
        self._batch, self._served, self.user, self.may_renew = batch, served, batch.user, False
        # A mixed batch has the timeout 0, because only the client knows which of its calls are due first. So
        # the batch is not repeated here, and never waits in the admission queue.
        self._is_hasty = not batch.timeout
        self.latest = CallExpiry(batch.lifetime_start, batch.key_expiry)

    async def repeat[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Tells the client whether only the time of its attempt is over. Then it should make another one."""
        try:
            return await super().repeat(step)
        except (NotAvailable, Overloaded, DiskFull) as error:
            is_late = is_hopeless(error) and self.now() >= self.attempt_deadline()
            if is_late or self.verdict(error) is Verdict.AGAIN:
                judged(error, Verdict.AGAIN)
            raise

    async def limits(self) -> Outcomes:
        return self._batch.with_limits(*await self.repeat(self.latest_expiry), Outcomes())

    async def abandoned(self, key: bytes) -> Outcomes:
        was_applied = await self.repeat(partial(self.abandon, key))
        return self._batch.with_limits(*self.latest, Outcomes([was_applied]))

    async def outcomes(self) -> Outcomes:
        try:
            outcomes = Outcomes.of_results(await self.results())
        except PartialOutcome as error:
            outcomes = Outcomes.of_partial(error)
            if self.calls.keys:  # the client must learn of this node's doubt, also for a call that was not run
                outcomes = Outcomes(map(self._with_doubt, outcomes))
        return self._batch.with_limits(*self.latest, outcomes)

    def _with_doubt(self, outcome: object) -> object:
        if not self.retry.doubt or not isinstance(outcome, PaxosError):
            return outcome
        return self.retry.for_caller(not_run_in_time() if type(outcome) is NotRun else outcome)

    async def choose_expiry(self) -> CallExpiry:
        self.latest = await self.latest_expiry()
        # Shortening the expiry instead would be unsafe, because all attempts must have the same expiry (rule 39).
        if not 0 <= self._batch.expiry <= self.latest.lifetime_start + FURTHEST_EXPIRY_NS:
            text = f"the call must expire within {FURTHEST_EXPIRY_NS // 10**9} s, so it was not executed"
            raise judged(NotAvailable(text), Verdict.RENEW)
        return CallExpiry(self.latest.lifetime_start, self._batch.expiry)

    def name(self) -> tuple[bytes, int, int]:
        assert self._batch.name is not None
        return self._batch.name

    def is_cancelled(self) -> bool:
        return (self._served is not None and self._served.is_withdrawn) or super().is_cancelled()

    def _more(self) -> float:
        return self._batch.more if self.group.leadership.leader_id else 0

    def attempt_deadline(self) -> float:
        return self.retry.until + self._more()

    def extension(self, error: BaseException) -> float:
        # After any other error, the client should try another node.
        return self._more() if isinstance(error, OutcomeUnknown | Overloaded) and not self._is_hasty else 0

    def priority(self, seconds_left: float) -> Priority:
        if not self.group.proposals.may_skip_queue(seconds_left * 1e9):
            if self._is_hasty:
                raise Overloaded("the group is busy, so the value was not executed: try again later")
            if (
                self._batch.more and not self._more()
            ):  # the queue would take the timeout for all the time that the client has
                raise NotAvailable(NO_MAJORITY)
        return Priority.BEGUN if self._batch.has_begun else super().priority(seconds_left)
