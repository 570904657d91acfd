"""Passes the commands of many connections to the node in one call.

If several connections have a batch ready in the same iteration of the event loop, their batches go to the node in one
call. :class:`_Calls` makes these calls. A :class:`Lane` has one object for writes and one for reads.

A batch of read-only commands writes nothing to the log. If a batch has both reads and writes, it becomes a transaction
(see :mod:`paxos.kv.transactions`). Splitting the batch would cost additional round trips.

If the keys are in several groups, each group has a :class:`Lane`, and a batch is split into one for each group; see
:mod:`paxos.kv.groups`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from paxos import Consistency, OutcomeUnknown, PartialOutcome, PaxosError, Refused, ValueTooLarge

from .groups import Caller
from .replies import ErrorReply
from .transactions import Transaction
from .values import READ_ONLY

if TYPE_CHECKING:  # a process that only makes snapshots of the state machine needs no nodes
    from paxos import NodeGroup

logger = logging.getLogger("paxos")

#: Limits for one batch of a connection, and for one call of the node.
BATCH_VALUES: Final = 512
BATCH_BYTES: Final = 256 * 1024


def error_reply(error: BaseException) -> ErrorReply:
    """Returns the reply for an error of the library.

    The code of the reply is ``ERR`` if the value is too large, ``UNAVAILABLE`` if the command was certainly not
    executed, and ``UNKNOWN`` if the command may have been executed.
    """
    text = str(error) or type(error).__name__
    if isinstance(error, ValueTooLarge):
        return ErrorReply(f"ERR {text}")
    if isinstance(error, Refused):
        return ErrorReply(f"UNAVAILABLE {text}")
    return ErrorReply(f"UNKNOWN {text}")


class Lane:
    """The way of all commands to one group."""

    def __init__(self, group: NodeGroup, timeout: float, reads: Consistency) -> None:
        self.group = group
        self.proposer = _Calls(
            lambda value: group.propose(value, timeout=timeout),
            lambda values: group.propose_many(values, timeout=timeout),
            OutcomeUnknown,
        )
        # A failed read changes nothing. So its outcome is never unknown, and the client gets a plain error.
        self.reader = _Calls(
            lambda query: group.read(query, consistency=reads, timeout=timeout),
            lambda queries: group.read_many(queries, consistency=reads, timeout=timeout),
            lambda words: ErrorReply(f"ERR {words}"),
        )

    def submit(self, caller: Caller, commands: list[bytes], size: int) -> Transaction | None:
        """Takes a batch. If it has both reads and writes, returns the transaction that they became."""
        reads = sum([command[1] in READ_ONLY for command in commands])
        if 0 < reads < len(commands):
            return self.submit_transaction(caller, Transaction(commands, size))
        (self.reader if reads else self.proposer).submit(caller, commands, size)
        return None

    def submit_transaction(self, caller: Caller, transaction: Transaction) -> Transaction:
        """Takes a transaction, and returns it."""
        if transaction.reads:
            self.reader.submit(caller, [transaction], transaction.size)
        else:
            self.proposer.submit(caller, [transaction.encode()], transaction.size)
        return transaction


class _Calls:
    """Collects the batches of all connections, passes them to the node in one call, and distributes the outcomes.

    ``start`` calls the node, which returns one outcome for each value or raises an error. ``start_one`` does this
    for a single value, which is faster for a write. ``doubt`` makes the outcome of a value after an unexpected error.
    """

    def __init__(
        self,
        start_one: Callable[[Any], asyncio.Future[Any]],
        start: Callable[[list[Any]], asyncio.Future[list[Any]]],
        doubt: Callable[[str], object],
    ) -> None:
        self._start_one = start_one
        self._start = start
        self._doubt = doubt
        self._waiting: list[tuple[Caller, list[Any], int]] = []
        self.under_way: set[asyncio.Future[Any]] = set()

    def submit(self, caller: Caller, values: list[Any], size: int) -> None:
        """Takes a batch of a connection. ``size``: the number of bytes in it."""
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._flush)
        self._waiting.append((caller, values, size))

    def _flush(self) -> None:
        waiting, self._waiting = self._waiting, []
        group: list[tuple[Caller, int]] = []
        values: list[Any] = []
        size = 0
        for caller, own, own_size in waiting:
            # Begin a new call, so that a small command need not wait for a large command of another connection.
            if group and (size + own_size > BATCH_BYTES or len(values) + len(own) > BATCH_VALUES):
                self._call(group, values)
                group, values, size = [], [], 0
            group.append((caller, len(own)))
            values += own
            size += own_size
        self._call(group, values)

    def _call(self, group: list[tuple[Caller, int]], values: list[Any]) -> None:
        try:
            call = asyncio.ensure_future(self._start_one(values[0]) if len(values) == 1 else self._start(values))
        except Exception as error:  # the node may also raise an error at once
            call = asyncio.get_running_loop().create_future()
            call.set_exception(error)
        self.under_way.add(call)
        call.add_done_callback(lambda done: self._done(group, len(values), done))

    def _done(self, group: list[tuple[Caller, int]], count: int, done: asyncio.Future[Any]) -> None:
        self.under_way.discard(done)
        outcomes: Sequence[object]
        try:
            outcomes = [done.result()] if count == 1 else done.result()
        except PartialOutcome as error:
            outcomes = error.outcomes
        except PaxosError as error:
            outcomes = [error] * count
        except (Exception, asyncio.CancelledError) as error:  # the node has a bug, but the clients need an answer
            logger.exception("a call of the node failed in an unexpected way")
            outcomes = [self._doubt(f"internal error: {type(error).__name__}")] * count
        at = 0
        for caller, size in group:
            caller.complete(outcomes[at : at + size])
            at += size
