"""The node's side of the writes that a client retries; see :mod:`paxos.remote.client.write_attempts`.

Each reply is a list. It begins with the :class:`Limits` for the next writes. The outcomes of the values follow.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from paxos.errors import AccessDenied, InvalidValue, NotAvailable, PartialOutcome, PaxosError
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.caller_table import MAX_EXPIRY_NS, MOST_BYTES, MOST_VALUES, client_name
from paxos.group.system.records import KeyedCalls
from paxos.group.tasks.completion import FOREVER_NS
from paxos.node.calls.execute import HEAD_BYTES, checked, send_batch
from paxos.node.calls.keyed import Admit, send_abandon, send_keyed
from paxos.node.calls.proposing import Expiry, Proposing
from paxos.remote.rpc.replies import NAME, Limits, Outcomes
from paxos.remote.server.users import User

#: A node refuses an expiry that is more than this many ns away. Otherwise a client could pin memory on all nodes for ever.
#: The limit is higher than any client asks for, because the nodes and the client only estimate the steady time.
FURTHEST_EXPIRY_NS: Final = 2 * MAX_EXPIRY_NS
_HEAD_BYTES: Final = 128  # an upper bound for the size of a batch's record, in bytes
_client_name: Final = lru_cache(maxsize=1024)(client_name)  # it takes two hashes, and each batch of a client needs it


async def limits(call: Proposing) -> Outcomes:
    """Replies with the limits, and executes nothing."""
    return _reply(call.group, await call.choose_expiry(FOREVER_NS), Outcomes())


async def batch(
    call: Proposing, user: User, expires: int, machine: int, name: bytes, values: Sequence[bytes], admit: Admit
) -> Outcomes:
    """Executes values without keys. If one of them is bad, none is proposed, and the reply has the error of each."""
    if len(name) != NAME.size or not 0 < len(values) <= MOST_VALUES:
        raise PaxosError(f"a batch needs a name of {NAME.size} bytes, and 1 to {MOST_VALUES} values")
    accepted, refusals = _checked(call.group, list(values), machine, admit)
    latest = await call.choose_expiry(FOREVER_NS)
    expiry = _allowed(expires, latest)
    if refusals:
        return _reply(call.group, latest, Outcomes(map(refusals.get, range(len(values)))), refused=True)
    secret, number, watermark = NAME.unpack(name)
    caller = _client_name(user.name, user.operator, secret)
    try:
        results = await send_batch(call, accepted, machine, lambda: (caller, number, watermark), expiry.expiry)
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
            call, args[:count], args[count:], machine, _allowed(expires, latest), _share(user), admit
        )
    except PartialOutcome as error:
        return _reply(call.group, latest, Outcomes.of_partial(error))
    return _reply(call.group, latest, Outcomes.of_results(results))


async def abandon(call: Proposing, user: User, expires: int, key: bytes) -> Outcomes:
    """Abandons a key. The reply says whether the key's value was applied."""
    latest = await call.choose_expiry(FOREVER_NS)
    outcome = await send_abandon(call, key, _allowed(expires, latest), _share(user))
    return _reply(call.group, latest, Outcomes([outcome.applied]))


def _share(user: User) -> int:
    """Returns the field ``user`` of a record with keys."""
    return 0 if user.operator else zlib.crc32(user.name) or 1


def _allowed(expires: int, latest: Expiry) -> Expiry:
    """Returns the expiry that a client has chosen, or refuses it."""
    # Shortening the expiry instead would be unsafe, because all attempts must have the same expiry (rule 39).
    if not 0 <= expires <= latest.lifetime_start + FURTHEST_EXPIRY_NS:
        raise NotAvailable(f"the call must expire within {FURTHEST_EXPIRY_NS // 10**9} s, so it was not executed")
    return Expiry(latest.lifetime_start, expires)


def _checked(
    group: GroupRuntime, values: list[bytes], machine: int, admit: Admit
) -> tuple[list[bytes], dict[int, PaxosError]]:
    """Returns the values to propose, and the errors of the bad ones by their indexes."""
    proposals = group.proposals
    if (refusal := group.state.refusal(machine)) is not None:
        raise refusal
    if proposals.takes_all(values, machine, HEAD_BYTES):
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
    proposals = group.proposals
    size, count = _batch_limits(*proposals.chunk_limits, proposals.max_value)
    outcomes.insert(0, Limits(*latest, size, count, min(count, proposals.batch_calls), refused).encode())
    return outcomes


@lru_cache(maxsize=16)
def _batch_limits(chunk_bytes: int, chunk_values: int, max_value: int) -> tuple[int, int]:
    """Returns the most bytes and the most values of a client's batch."""
    keys = (max_value - _HEAD_BYTES) // KeyedCalls.CALL_BYTES  # the record is a value, too
    return max(min(chunk_bytes - _HEAD_BYTES, MOST_BYTES), 0), max(min(chunk_values - 1, MOST_VALUES, keys), 1)
