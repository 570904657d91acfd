import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Any, Self, final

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
    def cancelled(self) -> bool: ...
    def result(self) -> Any: ...
    def done(self) -> bool: ...
    def set_result(self, result: object, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...

@final
class Turn:
    """Saves the calls of ``execute``, and a client's reads, an iteration of the event loop. Use it on the loop's thread only."""

    def run(self, loop: asyncio.AbstractEventLoop, work: Callable[[], object]) -> int:
        """Calls ``work``. Then runs the tasks to which it has delivered results, and returns their number.

        So no task runs in the middle of ``work``. If ``work`` raises an exception, the loop wakes the tasks.
        """

@final
class Wakeups:
    """The callbacks of futures that were completed consecutively. Only compiled code makes it."""

    def __call__(self, *args: Any, **kwargs: Any) -> None: ...

def complete(caller: Any, result: object) -> None:
    """Gives a completion its result, unless its owner has cancelled it."""
