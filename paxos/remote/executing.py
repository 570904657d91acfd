"""A call of ``execute`` at a client. The node repeats the proposal, and the client repeats the call if the node is gone."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any, Final

from paxos.errors import NotAvailable, OutcomeUnknown, Overloaded, PaxosError
from paxos.group.executing import in_doubt
from paxos.remote.link import Call
from paxos.tasks.completion import Completion, complete, complete_with, nanoseconds

__all__ = ["RemoteExecuting"]

#: Seconds for the first attempt. A node that hangs must leave time for the others. Each further attempt gets twice as much.
FIRST: Final = 2.0


class RemoteExecuting:
    """First asks a node for the expiry of the call, because all attempts must have the same one. Then sends the value.

    ``begin`` sends a call. ``words`` are the last arguments of the call EXECUTE.
    """

    def __init__(
        self,
        begin: Callable[[Call], None],
        completion: Completion,
        group: str,
        key: bytes | None,
        timeout: float,
        words: tuple[int, str, bytes],
    ) -> None:
        self._begin = begin
        self._completion = completion
        self._group = group
        self._key = key
        self._words = words
        self._until = time.monotonic() + nanoseconds(timeout) / 1e9
        self._length = FIRST
        self._late_at = 0.0
        self._keyed: tuple[bytes, int, int] | None = None
        self._doubt = False

    def go(self) -> None:
        """Makes the next attempt."""
        now = time.monotonic()
        left = max(self._until - now, 0)
        self._late_at = now + self._length / 2
        name, words = ("TERM", (left,)) if self._keyed is None else ("EXECUTE", (*self._keyed, *self._words))
        try:
            self._begin(Call(self, self._group, name, min(left, self._length), words, self._keyed is not None))
        except PaxosError as error:  # the client was closed
            self._end(error)

    def done(self) -> bool:
        return self._completion.done()

    def set_result(self, result: Any, /) -> None:
        if self._keyed is not None:
            complete(self._completion, result)
            return
        kept, expiry = result
        self._keyed = (b"c" + os.urandom(16), 0, expiry) if self._key is None else (self._key, kept, expiry)
        self.go()

    def set_exception(self, error: BaseException, /) -> None:
        now = time.monotonic()
        self._doubt |= isinstance(error, OutcomeUnknown)
        late = now >= self._late_at  # an early refusal is final: all nodes have stopped, or the call has expired
        self._length *= 2 if late else 1
        if now < self._until and (
            isinstance(error, OutcomeUnknown) or (late and isinstance(error, NotAvailable | Overloaded))
        ):
            self.go()
        else:
            self._end(error)

    def _end(self, error: BaseException) -> None:
        complete_with(self._completion, in_doubt(error) if self._doubt else error)
