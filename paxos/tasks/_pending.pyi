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
    """Returns what a public method that is no ``async def`` gives to its caller in place of ``future``."""
