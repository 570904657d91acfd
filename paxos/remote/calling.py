"""Calls of ``execute`` without a key, and of ``execute_many``, at a client. See :mod:`paxos.system.callers`.

The client is the caller. So a batch keeps its name when the client continues at another node.
"""

from __future__ import annotations

import struct
from typing import Any, Final

from paxos.errors import PartialOutcome, ValueTooLarge
from paxos.group.numbers import MOST_BYTES, MOST_VALUES
from paxos.remote.executing import execute
from paxos.remote.link import Link, Target
from paxos.tasks.completion import Sequel, cuts, nanoseconds

__all__ = ["NAME", "execute_many", "execute_one"]

#: The name of a batch in the call BATCH: the id of the caller, the number, and the watermark.
NAME: Final = struct.Struct("<16sQQ")


async def execute_batch(
    link: Link, group: Target, timeout: float, words: tuple[Any, ...], moves: int | None = None
) -> list[object]:
    """Returns the result or the error of each value. ``words`` are the state machine, the classes, and the values."""
    ticket = link.numbers.open(lambda: link.random_bytes(16))
    try:
        name = NAME.pack(*link.numbers.name(ticket))
        outcomes: Any = await execute(link, group, name, timeout, words, "BATCH", moves)
    finally:
        link.numbers.close(ticket)
    return list(outcomes)


async def execute_one(link: Link, group: Target, timeout: float, words: tuple[Any, ...]) -> object:
    """Is :func:`execute_batch` for one value. Returns its result."""
    (outcome,) = await execute_batch(link, group, timeout, words)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


async def execute_many(
    link: Link, group: Target, timeout: float, words: tuple[int | str, str], values: list[bytes]
) -> list[object]:
    """Sends one batch after the other. Returns the result or the error of each value."""
    until = link.loop.time() + nanoseconds(timeout) / 1e9
    ended = link.loop.create_future()
    due: list[list[bytes]] = []
    sequel = Sequel(
        ended, values, cuts(values, MOST_BYTES, MOST_VALUES, MOST_BYTES), lambda _, batch: due.append(batch)
    )
    sequel.send_next()
    moves = None  # later batches must go to the cluster that has executed the first one
    while due:
        batch = due.pop()
        try:
            outcomes = await execute_batch(link, group, max(until - link.loop.time(), 0), (*words, *batch), moves)
        except Exception as error:
            if isinstance(error, ValueTooLarge) and len(batch) > 1:  # the options of the node allow less
                sequel.send_half()
            else:
                sequel.set_exception(error)
        else:
            moves = link.home.moves if moves is None else moves
            sequel.set_result(outcomes)
    try:
        return list(await ended)
    except PartialOutcome as partial:
        return list(partial.outcomes)
