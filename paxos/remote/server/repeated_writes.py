"""The node's side of exactly-once writes from remote clients; see :mod:`paxos.remote.client.write_attempts` for the other side.

A client that gets no reply sends its write again, perhaps to another node. The group removes the duplicates when it applies the
log, as with client sessions in Raft (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 6.3). So the node keeps no
state about a write. It checks the request, and proposes it under the identity that the client has given it. server.py calls:

    LIMITS    limits       executes nothing; the client learns the group's time, and the sizes of batches
    BATCH     begin_batch  values without keys, identified by a *name*: the client's secret, a sequence number, and the
                           lowest number for which the client still waits (its watermark)
    KEYED     keyed        values that are identified by one idempotency key each
    ABANDON   abandon      ensures that the value of a key is never applied, unless it already was

The group cannot remember identities for ever. So each write has an *expiry*, after which its attempts have no effect. It is a
*steady time*: a time of the group's replicated clock. The client chooses it once for all attempts. The node may refuse an expiry,
but must never change it (rule 39).

Each reply is a list. It begins with the :class:`Limits` for the next writes. The outcomes of the values follow.
"""

import zlib
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from paxos.errors import AccessDenied, InvalidValue, NotAvailable, PartialOutcome, PaxosError
from paxos.group.calls._batches import ClientBatch
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.answers import Answer
from paxos.group.system.caller_table import MAX_EXPIRY_NS, MOST_VALUES, client_name
from paxos.group.tasks.completion import FOREVER_NS, Completion, nanoseconds
from paxos.group.tasks.runner import Future, run_call
from paxos.node.calls.execute import HEAD_BYTES, checked, client_limits, send_batch, sender_of
from paxos.node.calls.keyed import Admit, send_abandon, send_keyed
from paxos.node.calls.proposing import Expiry, Proposing
from paxos.node.node_runtime import NodeRuntime
from paxos.remote.rpc.replies import BEGUN, LIMITS, NAME, Outcomes
from paxos.remote.server.users import User

#: A node refuses an expiry that is more than this many ns away. Otherwise a client could pin memory on all nodes for ever.
#: The limit is higher than any client asks for, because the nodes and the client only estimate the steady time.
FURTHEST_EXPIRY_NS: Final = 2 * MAX_EXPIRY_NS
_client_name: Final = lru_cache(maxsize=1024)(client_name)  # it takes two hashes, and each batch of a client needs it


async def limits(call: Proposing) -> Outcomes:
    """Replies with the limits, and executes nothing."""
    return _reply(call.group, await call.choose_expiry(FOREVER_NS), Outcomes())


def begin_batch(
    node: NodeRuntime, group: GroupRuntime, reply: Completion, timeout: float, more: float, user: User, expiry: bytes,
    machine: int, name: bytes, values: list[bytes], admit: Admit,
) -> None:  # fmt: skip
    """Executes values without keys. If one of them is bad, none is proposed, and the reply has the error of each.

    ``more``: the seconds by which the write may exceed ``timeout``. ``expiry`` is a decimal number, which ``BEGUN`` may follow.
    """
    if len(name) != NAME.size or not 0 < len(values) <= MOST_VALUES:
        raise PaxosError(f"a batch needs a name of {NAME.size} bytes, and 1 to {MOST_VALUES} values")
    secret, number, watermark = NAME.unpack(name)
    caller = _client_name(user.name, user.operator, secret)
    digits = expiry.removesuffix(BEGUN)
    has_begun = digits != expiry
    batch = _Batch(
        sender_of(node, group), reply, values, machine, (caller, number, watermark), int(digits), timeout, more, has_begun
    )  # fmt: skip
    if not batch.attempt(FURTHEST_EXPIRY_NS):
        run_call(batch.check_and_send(admit), reply)


class _Batch(ClientBatch):
    """A client's batch without keys. The compiled base class makes the first attempt, if the batch needs no special work.

    attempt() -- declines ------------------------------> check_and_send: validates, proposes, retries
        +------- proposes -- all results are there -----> finish: replies
                     +------ any other outcome ---------> resume: handles that outcome, and retries
    """

    __slots__ = ()

    def finish(self, results: list[object]) -> None:
        outcomes = Outcomes.of_results(results)
        size, count = self.sender.client_limits
        outcomes.insert(0, _packed_limits(self.sender.group, self.lifetime_start, self.key_expiry, size, count, False))
        self.reply.set_result(outcomes)

    def resume(self) -> Future[Answer]:
        first: Future[Answer] = Future()
        latest = Expiry(self.lifetime_start, self.key_expiry)
        run_call(self._send(self._proposing(), self.values, latest, first), self.reply)
        return first

    async def check_and_send(self, admit: Admit) -> Outcomes:
        call, group = self._proposing(), self.sender.group
        accepted, refusals = _validate_values(group, self.values, self.machine, admit)
        latest = await call.choose_expiry(FOREVER_NS)
        _checked_expiry(self.expiry, latest)
        if refusals:
            return _reply(group, latest, Outcomes(map(refusals.get, range(len(self.values)))), refused=True)
        return await self._send(call, accepted, latest, None)

    def _proposing(self) -> Proposing:
        deadline = self.arrived_at + nanoseconds(self.timeout)
        mixed = not self.timeout  # a client sends the timeout 0 if the calls of the batch have different deadlines
        return Proposing(
            self.sender.node, self.sender.group, deadline, self.arrived_at, self.more, mixed, self.has_begun
        )

    async def _send(
        self, call: Proposing, values: list[bytes], latest: Expiry, first: Future[Answer] | None
    ) -> Outcomes:
        try:
            results = await send_batch(call, values, self.machine, lambda: self.name, self.expiry, first)
        except PartialOutcome as error:
            return _reply(call.group, latest, Outcomes.of_partial(error))
        return _reply(call.group, latest, Outcomes.of_results(results))


async def keyed(
    call: Proposing, user: User, expires: int, machine: int, args: Sequence[bytes], admit: Admit
) -> Outcomes:
    """Executes values with keys. ``args`` are all keys, and then all values."""
    count, odd = divmod(len(args), 2)
    if odd or not 0 < count <= MOST_VALUES:
        raise PaxosError(f"a batch needs 1 to {MOST_VALUES} keys, and as many values")
    latest = await call.choose_expiry(FOREVER_NS)
    try:
        results = await send_keyed(
            call, args[:count], args[count:], machine, _checked_expiry(expires, latest), _quota_id(user), admit
        )
    except PartialOutcome as error:
        return _reply(call.group, latest, Outcomes.of_partial(error))
    return _reply(call.group, latest, Outcomes.of_results(results))


async def abandon(call: Proposing, user: User, expires: int, key: bytes) -> Outcomes:
    """Abandons a key. The reply says whether the key's value was applied."""
    latest = await call.choose_expiry(FOREVER_NS)
    outcome = await send_abandon(call, key, _checked_expiry(expires, latest), _quota_id(user))
    return _reply(call.group, latest, Outcomes([outcome.applied]))


def _quota_id(user: User) -> int:
    """Returns the number under which the group counts the keys of a user. It is the field ``user`` of a record with keys."""
    if user.operator:
        return 0  # the number of nodes and operators, for which the group reserves some keys
    return max(zlib.crc32(user.name), 1)


def _checked_expiry(expires: int, latest: Expiry) -> Expiry:
    """Returns the expiry that a client has chosen, or refuses it."""
    # Shortening the expiry instead would be unsafe, because all attempts must have the same expiry (rule 39).
    if not 0 <= expires <= latest.lifetime_start + FURTHEST_EXPIRY_NS:
        raise NotAvailable(f"the call must expire within {FURTHEST_EXPIRY_NS // 10**9} s, so it was not executed")
    return Expiry(latest.lifetime_start, expires)


def _validate_values(
    group: GroupRuntime, values: list[bytes], machine: int, admit: Admit
) -> tuple[list[bytes], dict[int, PaxosError]]:
    """Returns the values to propose, and the errors of the bad ones by their indexes."""
    if (refusal := group.state.refusal(machine)) is not None:
        raise refusal
    if group.proposals.takes_all(values, machine, HEAD_BYTES):
        return values, {}
    accepted: list[bytes] = []
    refusals: dict[int, PaxosError] = {}
    for index, value in enumerate(values):
        try:
            accepted += checked(group, (admit(value),), machine)
        except (InvalidValue, AccessDenied) as error:
            refusals[index] = error
    return accepted, refusals


def _reply(group: GroupRuntime, latest: Expiry, outcomes: Outcomes, *, refused: bool = False) -> Outcomes:
    """Puts the limits before the outcomes. ``latest`` is the expiry of a call with a key and without a time limit."""
    outcomes.insert(0, _packed_limits(group, *latest, *client_limits(group), refused))
    return outcomes


def _packed_limits(group: GroupRuntime, now: int, key_expiry: int, size: int, count: int, refused: bool) -> bytes:
    advised = group.proposals.batch_calls
    return LIMITS.pack(now, key_expiry, size, count, count if count < advised else advised, refused)
