"""A call of ``execute`` at a client. The node repeats the proposal, and the client repeats the call if the node is gone."""

from __future__ import annotations

from typing import Any, Final

from paxos.errors import NotAvailable, OutcomeUnknown, Overloaded
from paxos.remote.link import Call, Link, Target
from paxos.tasks.completion import in_doubt, nanoseconds

__all__ = ["execute"]

#: Seconds for the first attempt. A node that hangs must leave time for the other nodes. After an attempt that has taken
#: long, the next attempt gets twice as much time.
FIRST: Final = 2.0


async def execute(
    link: Link,
    group: Target,
    key: bytes,
    timeout: float,
    words: tuple[int | str | bytes, ...],
    verb: str = "EXECUTE",
    moves: int | None = None,
) -> object:
    """Sends a value until its outcome is known, and returns its result. ``words`` are the last arguments of ``verb``.

    All attempts must have the same expiry. So this function first asks a node for the expiry, with the call TERM.
    The expiry and the key mean nothing in another cluster. ``moves`` are those of the client when the call has begun, if known.
    """
    now = link.loop.time
    until = now() + nanoseconds(timeout) / 1e9
    length, doubt = FIRST, False
    keyed: tuple[bytes, int, int] | None = None
    while True:
        begun = now()
        left = max(until - begun, 0)
        name, arguments = ("TERM", (left,)) if keyed is None else (verb, (*keyed, *words))
        reply = link.loop.create_future()
        call = Call(reply, group, name, min(left, length), arguments, keyed is not None, moves=moves)
        link.begin(call)
        try:
            result: Any = await reply
        except Exception as error:
            if moves not in (None, link.home.moves) and isinstance(error, OutcomeUnknown):
                raise
            unknown = isinstance(error, OutcomeUnknown)
            late = (
                now() >= begun + length / 2
            )  # an early refusal is final: all nodes have stopped, or the call has expired
            doubt |= unknown
            length *= 2 if late else 1
            if now() < until and (unknown or (late and isinstance(error, NotAvailable | Overloaded))):
                continue
            if doubt and (doubtful := in_doubt(error)) is not error:
                raise doubtful from error
            raise
        if keyed is not None:
            return result
        (kept, expiry), moves = result, call.moves
        keyed = key, kept, expiry
