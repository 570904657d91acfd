"""Watched queries, for asyncio and for threads (rule 102). :mod:`paxos.node.watches` has the side of the node.

A watch has a poll in flight only while its caller waits. So between two waits it holds nothing, and needs no finalizer.
"""

import math
from typing import Any, Final, Self, cast

from paxos.api.backend import GroupCalls, Unpicklable
from paxos.api.waiting import Waiter, finish
from paxos.errors import ConfigError, NodeClosed, NotAvailable, NotHere, Overloaded
from paxos.group.tasks._pending import BLOCK
from paxos.group.tasks.completion import NOBODY, Completion, complete, nanoseconds
from paxos.group.tasks.subscriptions import ENDED, WATCH_HOLD_SECONDS, answer_digest
from paxos.group.tasks.verdict import Verdict, verdict_of
from paxos.machine._calls import Query

_ATTEMPT_SECONDS: Final = 2.0  # for the read with which a poll begins
_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.1, 1.0  # after a poll that has failed


class _Poll:
    """Passes an error on as a result, because with threads a coroutine cannot catch it."""

    def __init__(self, waits: Completion) -> None:
        self.done = waits.done
        self._waits = waits

    def set_result(self, result: object, /) -> None:
        complete(self._waits, result)

    set_exception = set_result


class _AnyQueryWatch[R](Unpicklable):
    """The base of the watches for asyncio and for threads. The arguments are those of :meth:`Group.watch`."""

    def __init__(self, calls: GroupCalls, waiter: Waiter, query: Query[R], timeout: float, machine: int | None) -> None:
        if not isinstance(query, Query):
            raise TypeError(
                f"watch() takes a query of a paxos.Replicated, such as Bank.balance('alice'), not {query!r:.80}. To follow a "
                "state machine of bytes, let it emit events, and use events()"
            )
        if nanoseconds(timeout) <= 0:
            raise ConfigError(f"timeout={timeout!r} must be a number of seconds above 0")
        self._calls, self._waiter, self._query, self._timeout, self._machine = calls, waiter, query, timeout, machine
        self._known, self._is_closed = b"", False
        self._waits: Completion = NOBODY

    async def _next(self) -> Any:
        """Returns the next different outcome, or ENDED. After a failure it asks for any outcome, to learn that a node serves."""
        since = math.inf  # the time of the first of the present failures
        while not self._is_closed:
            outcome = await self._poll(self._known if since == math.inf else b"")
            if isinstance(outcome, BaseException):
                since = min(since, now := self._waiter.now())
                if isinstance(outcome, NotAvailable) and now - since >= self._timeout:
                    outcome.add_note("With timeout=math.inf, a watch outlasts any outage")
                if not self._may_pass(outcome) or now - since >= self._timeout:
                    raise outcome
                await self._waiter.expect_within(min(max(now - since, _FIRST_PAUSE_SECONDS), _LONGEST_PAUSE_SECONDS))
            elif outcome is not None and (digest := answer_digest(outcome)) != self._known:
                self._known = digest
                if (block := BLOCK.get()) is not None:
                    block.end_confirmations()
                return outcome
            else:
                since = math.inf
        return ENDED

    async def _poll(self, known: bytes) -> Any:
        if self._waits is not NOBODY:
            raise RuntimeError("another task or thread waits for this watch. Give each of them a watch of its own")
        seconds = min(self._timeout, _ATTEMPT_SECONDS)
        self._waits = waits = self._waiter.expect(2 * WATCH_HOLD_SECONDS if known else self._timeout, NotAvailable)
        try:
            stop = self._calls.watch(_Poll(waits), self._query, known, seconds, self._machine)
            try:
                return None if self._is_closed else await waits
            finally:
                stop()
        except NotAvailable as error:
            return error
        finally:
            self._waits = NOBODY
            complete(waits, None)  # a node in this process then drops the poll

    def _may_pass(self, error: BaseException) -> bool:
        if isinstance(error, NodeClosed | NotHere):  # only a client that is open has another node to ask
            return not self._calls.in_process and verdict_of(error) is not Verdict.FINAL
        return isinstance(error, NotAvailable) or (isinstance(error, Overloaded) and bool(self._known))

    def close(self) -> None:
        """Ends the iteration, also one that waits. After ``break`` or a cancellation, a watch needs no call of this method."""
        self._is_closed = True
        complete(self._waits, None)


class QueryWatch[R](_AnyQueryWatch[R]):
    """The answers of a query, for asyncio: ``async for answer in watch``. :meth:`Group.watch` returns it.

    A cancelled wait loses no answer, so ``asyncio.timeout`` is safe. After an error, you may go on with the same watch.
    """

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        if (outcome := await self._next()) is ENDED:
            raise StopAsyncIteration
        return cast("R", self._query.method.result(outcome))

    async def aclose(self) -> None:
        """The same as :meth:`close`, for ``contextlib.aclosing``."""
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()


class SyncQueryWatch[R](_AnyQueryWatch[R]):
    """The answers of a query, for threads: ``for answer in watch``. :meth:`SyncGroup.watch` returns it.

    Any thread may call :meth:`close`. After an error, you may go on with the same watch.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> R:
        if (outcome := finish(self._next())) is ENDED:
            raise StopIteration
        return cast("R", self._query.method.result(outcome))
