"""Blocks whose reads share a confirmation (rule 68).

A *confirmation* is a linearizable read that began in the block. Afterwards the node or the client has seen all that was
acknowledged before the block. So a later read only needs a state that is no older than what it has seen: it is a ``SEEN`` read.

The waiters report each write to the block of their caller, and the subscriptions report each event.
"""

import contextlib
import threading
from asyncio import _get_running_loop  # asyncio exports it; it returns None outside a loop
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from paxos.api.backend import GroupCalls
from paxos.group.tasks._forks import ProcessBound
from paxos.group.tasks._pending import BLOCK, SEEN
from paxos.group.tasks.completion import Completion, Then
from paxos.machine._calls import Query
from paxos.syscalls import boottime

#: A confirmation lasts at most so long, from the start of its read. So a block that polls sees the writes of others.
CONFIRMED_SECONDS: Final = 0.1


class _Confirmations:
    """The confirmations that a block shares with the blocks inside it. Several threads may use them."""

    def __init__(self) -> None:
        loop = _get_running_loop()
        # Only the simulator's loop has `random_bytes`.
        self._now = loop.time if loop is not None and hasattr(loop, "random_bytes") else boottime
        self._lock = threading.RLock()  # a finalizer or a signal handler may write while its thread holds the lock
        self._writes: deque[Completion] = deque()  # empty unless the first one is in flight
        self._present: dict[Any, Any] | None = None
        self._until = 0.0

    def end(self, write: Completion | None = None) -> None:
        """Ends them all. There are no new ones until ``write`` is done, because they might not cover it."""
        with self._lock:
            self._present = None
            if write is not None:
                self._writes.append(write)
            self._forget_done()

    def present(self) -> dict[Any, Any] | None:
        """Returns those that hold, or None during a write. After their end, a read in flight fills a dict that nobody uses."""
        with self._lock:
            if self._writes and self._forget_done():
                return None
            now = self._now()
            if self._present is None or now >= self._until:
                self._present, self._until = {}, now + CONFIRMED_SECONDS
            return self._present

    def _forget_done(self) -> bool:
        """Returns whether a write is in flight."""
        while self._writes and (first := self._writes[0]).done():
            if self._writes and self._writes[0] is first:  # a finalizer may have come between
                self._writes.popleft()
        return bool(self._writes)


@dataclass(slots=True)
class _Confirmation:
    """That of one group. ``source`` is its node or client, or None if the block has read it through several."""

    source: object
    has_come: bool = False

    def take(self, answer: object) -> object:
        self.has_come = True
        return answer


class RequestBlock(ProcessBound):
    """A block of :func:`request`. One that is not ``for_all`` affects only the connections of SQL that ask for it."""

    def __init__(self, for_all: bool) -> None:
        outer = BLOCK.get()
        self._around: list[RequestBlock] = [] if outer is None else outer._open_blocks()
        self._for_all: bool = for_all or any(each._for_all for each in self._around)
        self._confirmations: _Confirmations = self._around[0]._confirmations if self._around else _Confirmations()
        self._is_open = True
        if self._around:
            self._confirmations.end()

    def _open_blocks(self) -> list[RequestBlock]:
        """Returns the innermost first. A task may outlive its block, and a forked child would never see the end."""
        return [] if self.forked else [each for each in (self, *self._around) if each._is_open]

    def _innermost(self) -> RequestBlock | None:
        return self if self._is_open and not self.forked else next(iter(self._open_blocks()), None)

    def end_confirmations(self, write: Completion | None = None) -> None:
        """Call this when a write begins, and when an event arrives."""
        if self._innermost() is not None:
            self._confirmations.end(write)

    def confirmations(self) -> dict[Any, Any] | None:
        """Returns the dict for the present confirmations, or None if a read can neither use nor make one."""
        return None if self._innermost() is None else self._confirmations.present()

    def read(
        self, calls: GroupCalls, done: Completion, queries: Sequence[Any], single: bool, consistency: str,
        max_staleness: float | None, timeout: float, machine: int | None, with_cursor: bool,
    ) -> None:  # fmt: skip
        """Begins a read, as :meth:`GroupCalls.read` does."""
        queries = tuple(queries)
        # A recipe may learn of a lock or a job by a read. A watch begins with a cursor, and a read without queries is a barrier.
        if with_cursor or not queries or any([type(each) is Query and each.method.is_of_recipe for each in queries]):
            self.end_confirmations(done)
        elif (block := self._innermost()) and block._for_all and (present := self._confirmations.present()) is not None:
            name, source = calls.identity()
            if (confirmation := present.get(name) or present.setdefault(name, _Confirmation(source))).source != source:
                confirmation.source = None  # neither source knows what the other one has shown
            elif consistency in ("linearizable", "lease") and max_staleness is None:
                if confirmation.has_come:
                    consistency = SEEN
                elif consistency == "linearizable":  # a lease trusts clocks, and later reads may not
                    done = Then(done, confirmation.take)
        calls.read(done, queries, single, consistency, max_staleness, timeout, machine, with_cursor)


@contextlib.contextmanager
def new_block(for_all: bool) -> Iterator[None]:
    outer, block = BLOCK.get(), RequestBlock(for_all)
    BLOCK.set(block)
    try:
        yield
    finally:
        block._is_open = False
        if BLOCK.get() is block:  # a generator may end its block in another context
            BLOCK.set(outer)


def request() -> contextlib.AbstractContextManager[None]:
    """A block in which the reads of each group share one confirmation by the leader: ``with paxos.request():``.

    A read in the block sees each write that was acknowledged before the block began, and the block's own. It never goes back to
    an older state. But it may miss what others have written in the last 100 ms, so begin the block after the request has arrived.

    A confirmation lasts at most 100 ms, and ends with the block. Any write of the block, also a failed one, ends it for all
    groups. So does each lock, job or event that the block receives, and the start of a nested block. Recipes, and reads with a
    cursor or without queries, never share one. A read by ``"lease"`` uses one, but makes none.

    The block is a context variable. Tasks and ``asyncio.to_thread`` inherit it, until it ends. Other threads and forked children
    do not. It is also a block of :func:`paxos.sql.request`.
    """
    return new_block(for_all=True)
