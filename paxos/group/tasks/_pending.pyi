import asyncio
from collections.abc import Callable, Coroutine, Generator, Sequence
from contextvars import ContextVar
from typing import Any, Final, final

from typing_extensions import disjoint_base

from paxos.group.tasks._forks import ProcessBound
from paxos.group.tasks.completion import Completion
from paxos.native.engine._wakeups import TaskFuture

#: The caller's innermost :class:`paxos.api._request.RequestBlock`, or None. That block may have ended.
BLOCK: Final[ContextVar[Any]]
#: The consistency of a stale read that shows no older state than its node or client has ever shown. Compare it with ``is``.
SEEN: Final[str]

@final
class Pending[T](asyncio.Future[T], Coroutine[Any, Any, T]):
    """A call that is in flight. It is a future, and also a coroutine for ``create_task`` and ``TaskGroup``.

    After it was put into a set, or used as a key, it is only a future. ``asyncio.wait`` needs that.
    """

    def __await__(self) -> Generator[Any, None, T]: ...
    def send(self, value: Any, /) -> Any: ...
    def throw(self, *error: Any) -> Any: ...
    def close(self) -> None: ...

def pending[T](future: asyncio.Future[T]) -> Pending[T]:
    """Wraps ``future`` as the return value of a public method that is not an ``async def``."""

@final
class FutureMaker(ProcessBound):
    """Makes the futures for the calls in one event loop. It is the method ``expect`` of :class:`paxos.api.waiting.Waiter`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, refuse_fork: Callable[[], None]) -> None: ...
    def __call__(self, timeout: float, late: object = None, /) -> asyncio.Future[Any]:
        """Raises RuntimeError if the loop is foreign to the caller. In a forked child, first calls ``refuse_fork``."""

    def for_task(self, timeout: float, /) -> TaskFuture:
        """The same, for a future that only the calling coroutine awaits."""

def of_write[T: Completion](done: T) -> T:
    """Tells the caller's block that a write begins. Returns ``done``, which is the completion of that write."""

def is_foreign(loop: asyncio.AbstractEventLoop) -> bool:
    """Returns False if the caller runs in this loop, or between two runs of it."""

@disjoint_base
class CallFuture[T]:
    """The compiled base of :class:`paxos.group.tasks.runner.Future`, which defines ``_wake_tasks()``."""

    @classmethod
    def __class_getitem__(cls, item: object, /) -> Any: ...
    @property
    def caller(self) -> Completion | None:
        """The completion of the call that has awaited this future."""
    @property
    def _waiters(self) -> list[Any]: ...
    @property
    def _has_outcome(self) -> bool: ...
    @property
    def _error(self) -> BaseException | None: ...
    def done(self) -> bool:
        """Returns whether the future needs no outcome: it has one, or the call that awaits it was cancelled."""

    def set_result(self, result: T, /) -> None: ...
    def set_results(self, answers: Sequence[T], /) -> None:
        """Completes the future from the answers to a batch record and its values. The first answer contains all results."""

    def set_raised(self, error: BaseException, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...
    def settle(self, result: T | None, error: BaseException | None) -> None:
        """Completes the future. The signature matches the ``done`` callback of ``Background.run``."""

    def result(self) -> T:
        """Returns the result, or raises the error. The future must have its outcome."""

    def __await__(self) -> Generator[Any, Any, T]: ...

def run_call(call: Coroutine[Any, Any, object], completion: Completion) -> None:
    """Runs the coroutine of a call, at a node or at a client. ``completion`` gets its result or its error.

    The first step runs now, on this thread. The coroutine can use only ``await future``, and continues at once on the thread
    that completes the future. For a pause or for work on the applying thread, give the future to ``Tasks.start``.

    Nothing else ends the call, so each future must get an outcome when its node or client closes. If ``completion`` is
    cancelled, the awaited future is ``done``, and the coroutine is closed at the next call of ``done()``.
    """
