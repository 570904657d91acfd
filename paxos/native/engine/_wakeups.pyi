import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Any, Self, final

#: Its only item changes whenever a call in this process is cancelled. So nobody needs to poll the calls in flight.
cancellations: list[int]

def note_cancellation() -> None:
    """Call this after a completion has become done, although its call may go on."""

@final
class TaskFuture:
    """A completion that only its own coroutine awaits. It is also its own iterator, and costs a third of an ``asyncio.Future``.

    It has just the methods that a task calls, so never give it to a user. Use it on the thread of its loop only.
    """

    _asyncio_future_blocking: bool
    def __await__(self) -> Self: ...
    def __iter__(self) -> Self: ...
    def __next__(self) -> Self: ...
    def get_loop(self) -> asyncio.AbstractEventLoop: ...
    def add_done_callback(self, callback: Callable[[Self], object], /, *, context: Context | None = None) -> None: ...
    def cancel(self, msg: object = None) -> bool: ...
    def get_context(self) -> Context | None:
        """After ``cancel``, returns the context that the waiting task had at that moment."""
    def cancelled(self) -> bool: ...
    def result(self) -> Any: ...
    def done(self) -> bool: ...
    def set_result(self, result: object, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...

@final
class Wakeups:
    """The callbacks of futures that were completed consecutively. Only compiled code makes it."""

    def __call__(self, *args: Any, **kwargs: Any) -> None: ...

def complete(caller: Any, result: object) -> None:
    """Gives a completion its result, unless its owner has cancelled it."""
