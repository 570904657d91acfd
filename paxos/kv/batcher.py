"""Passes the commands of many connections to the node in one call.

If several connections have a batch ready in the same iteration of the event loop, their batches go to the node in one
call. :class:`_Calls` makes these calls. A :class:`Batcher` has one object for writes and one for reads.

A batch of read-only commands writes nothing to the log. If a batch has both reads and writes, it becomes a transaction
(see :mod:`paxos.kv.transactions`). Splitting the batch would cost additional round trips.

A read of a key whose deadline may have passed also becomes a transaction. The fresh timestamp of that transaction's instance
decides whether the key has expired (rule 50).
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Protocol

from paxos import Consistency, OutcomeUnknown, PartialOutcome, PaxosError, Refused
from paxos.errors import ValueTooLarge
from paxos.kv import values as v
from paxos.kv.resp_replies import ErrorReply, Unsure
from paxos.kv.transactions import Transaction
from paxos.remote.server.permits import error_without_data

if TYPE_CHECKING:  # a process that only makes snapshots of the state machine needs no nodes
    from paxos import Group

logger = logging.getLogger("paxos")

#: Limits for one batch of a connection, and for one call of the node.
BATCH_VALUES: Final = 512
BATCH_BYTES: Final = 256 * 1024


class Submitter(Protocol):
    """The object that has submitted a batch. It gets the outcomes of this batch."""

    def complete(self, outcomes: Sequence[object], /) -> None: ...


def error_reply(error: BaseException) -> ErrorReply:
    """Returns the reply for an error of the library.

    The code of the reply is ``ERR`` if the value is too large, ``UNAVAILABLE`` if the command was certainly not
    executed, and ``UNKNOWN`` if the command may have been executed.
    """
    text = str(error_without_data(error)) or type(error).__name__
    if isinstance(error, ValueTooLarge):
        return ErrorReply(f"ERR {text}")
    if isinstance(error, Refused):
        return ErrorReply(f"UNAVAILABLE {text}")
    return ErrorReply(f"UNKNOWN {text}")


class Batcher:
    """Passes the commands of all connections to one group."""

    def __init__(self, find: Callable[[], Group], timeout: float, reads: Consistency) -> None:
        self._find = find
        self.proposer = _Calls(
            lambda value: self.group.propose(value, timeout=timeout),
            lambda values: self.group.propose_many(values, timeout=timeout),
            OutcomeUnknown,
        )
        # A failed read changes nothing. So its outcome is never unknown, and the client gets a plain error.
        self.reader = _Calls(
            lambda query: self.group.read(query, consistency=reads, timeout=timeout),
            lambda queries: self.group.read_many(queries, consistency=reads, timeout=timeout),
            lambda reason: ErrorReply(f"ERR {reason}"),
            reads=True,
            repeat=None if reads == "stale" else lambda caller, queries: _InLog(self.proposer, caller, queries),
        )

    @cached_property
    def group(self) -> Group:
        """The group that ``find`` returns, cached. Until ``find`` succeeds, each access raises its error."""
        return self._find()

    def submit(self, caller: Submitter, commands: list[bytes], size: int) -> Transaction | None:
        """Submits a batch. A batch with both reads and writes becomes a transaction, which is returned."""
        reads = sum([command[1] in v.READ_ONLY for command in commands])
        if 0 < reads < len(commands):
            return self.submit_transaction(caller, Transaction(commands, size))
        (self.reader if reads else self.proposer).submit(caller, commands, size)
        return None

    def submit_transaction(self, caller: Submitter, transaction: Transaction) -> Transaction:
        """Submits a transaction, and returns it."""
        if transaction.reads:
            self.reader.submit(caller, [transaction], transaction.size)
        else:
            self.proposer.submit(caller, [transaction.encode()], transaction.size)
        return transaction


class _InLog:
    """Retries a batch of reads through the log. The whole batch is retried, so that the reads stay monotonic."""

    def __init__(self, proposer: _Calls, caller: Submitter, queries: list[Any]) -> None:
        self._caller = caller
        self._is_pipeline = not isinstance(queries[0], Transaction)  # False: the client has sent EXEC
        self._transaction: Transaction = Transaction(queries, 0) if self._is_pipeline else queries[0]
        value = self._transaction.encode()
        proposer.submit(self, [value], len(value))

    def complete(self, outcomes: Sequence[object]) -> None:
        outcome = outcomes[0]
        if isinstance(outcome, PaxosError):  # the value changes no key, so the client may always try again
            outcome = ErrorReply(f"UNAVAILABLE this read needs a log write, because a key may have expired: {outcome}")
        self._caller.complete(self._transaction.replies(outcome) if self._is_pipeline else [outcome])


class _Calls:
    """Collects the batches of all connections, passes them to the node in one call, and distributes the outcomes.

    ``start`` calls the node, which returns one outcome for each value or raises an error. ``start_one`` does this
    for a single value, which is faster for a write. ``error_outcome`` makes the outcome of a value after an unexpected error.
    Only reads have :class:`Unsure` outcomes. ``repeat`` then retries the batch. Without ``repeat``, the outcomes are final.
    """

    def __init__(
        self,
        start_one: Callable[[Any], asyncio.Future[Any]],
        start: Callable[[list[Any]], asyncio.Future[list[Any]]],
        error_outcome: Callable[[str], object],
        *,
        reads: bool = False,
        repeat: Callable[[Submitter, list[Any]], object] | None = None,
    ) -> None:
        self._start_one = start_one
        self._start = start
        self._error_outcome = error_outcome
        self._reads = reads
        self._repeat = repeat
        self._waiting: list[tuple[Submitter, list[Any], int]] = []
        self.in_flight: set[asyncio.Future[Any]] = set()

    def submit(self, caller: Submitter, values: list[Any], size: int) -> None:
        """Queues a connection's batch of ``size`` bytes."""
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._flush)
        self._waiting.append((caller, values, size))

    def _flush(self) -> None:
        waiting, self._waiting = self._waiting, []
        callers: list[tuple[Submitter, int]] = []  # each with the number of its values
        values: list[Any] = []
        size = 0
        for caller, own, own_size in waiting:
            # Begin a new call, so that a small command need not wait for a large command of another connection.
            if callers and (size + own_size > BATCH_BYTES or len(values) + len(own) > BATCH_VALUES):
                self._call(callers, values)
                callers, values, size = [], [], 0
            callers.append((caller, len(own)))
            values += own
            size += own_size
        self._call(callers, values)

    def _call(self, callers: list[tuple[Submitter, int]], values: list[Any]) -> None:
        try:
            call = asyncio.ensure_future(self._start_one(values[0]) if len(values) == 1 else self._start(values))
        except Exception as error:  # the node may also raise an error at once
            call = asyncio.get_running_loop().create_future()
            call.set_exception(error)
        self.in_flight.add(call)
        call.add_done_callback(lambda done: self._done(callers, values, done))

    def _done(self, callers: list[tuple[Submitter, int]], values: list[Any], done: asyncio.Future[Any]) -> None:
        self.in_flight.discard(done)
        count = len(values)
        outcomes: Sequence[object]
        try:
            outcomes = [done.result()] if count == 1 else done.result()
        except PartialOutcome as error:
            outcomes = error.outcomes
        except PaxosError as error:
            outcomes = [error] * count
        except (Exception, asyncio.CancelledError) as error:  # the node has a bug, but the clients need an answer
            logger.exception("a call of the node failed in an unexpected way")
            outcomes = [self._error_outcome(f"internal error: {type(error).__name__}")] * count
        unsure = self._reads and Unsure in map(type, outcomes)
        at = 0
        for caller, size in callers:
            own = outcomes[at : at + size]
            if not (unsure and Unsure in map(type, own)):
                caller.complete(own)
            elif self._repeat is None:
                caller.complete([each.reply if type(each) is Unsure else each for each in own])
            else:
                self._repeat(caller, values[at : at + size])
            at += size
