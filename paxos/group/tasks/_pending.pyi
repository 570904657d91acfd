import asyncio
from collections.abc import Coroutine, Generator
from typing import Any, TypeVar, final

_T = TypeVar("_T")

@final
class Pending(asyncio.Future[_T], Coroutine[Any, Any, _T]):
    """A call that is under way. It is a future, and also a coroutine for ``create_task`` and ``TaskGroup``.

    After it was put into a set, or used as a key, it is only a future. ``asyncio.wait`` needs that.
    """

    def __await__(self) -> Generator[Any, None, _T]: ...
    def send(self, value: Any, /) -> Any: ...
    def throw(self, *error: Any) -> Any: ...
    def close(self) -> None: ...

def pending(future: asyncio.Future[_T]) -> Pending[_T]:
    """Wraps ``future`` as the return value of a public method that is not an ``async def``."""

@final
class FutureMaker:
    """Makes the futures for the calls in one event loop. It is the method ``expect`` of :class:`paxos.api.waiting.Waiter`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None: ...
    def __call__(self, timeout: float, late: object = None, /) -> asyncio.Future[Any]:
        """Raises RuntimeError if the loop is foreign to the caller."""

def is_foreign(loop: asyncio.AbstractEventLoop) -> bool:
    """Returns False if the caller runs in this loop, or between two runs of it."""
