"""The result of :meth:`paxos.Node.open`: a coroutine that is also an async context manager."""

import functools
from collections.abc import Callable, Coroutine, Generator
from types import TracebackType
from typing import Any, Concatenate, Protocol


class _Closing(Protocol):
    async def close(self) -> None: ...


class Opening[N: _Closing](Coroutine[Any, Any, N]):
    """A node that is being opened.

    ``await`` returns the node. ``async with`` closes it at the end. You may also give this object to
    ``asyncio.create_task``.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, N]) -> None:
        self._coroutine = coroutine
        self._node: N | None = None

    def __await__(self) -> Generator[Any, Any, N]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    async def __aenter__(self) -> N:
        self._node = await self._coroutine
        return self._node

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._node is not None:
            await self._node.close()


def opening[N: _Closing, **P](
    method: Callable[Concatenate[type[N], P], Coroutine[Any, Any, N]],
) -> Callable[Concatenate[type[N], P], Opening[N]]:
    """Makes a method that opens a node usable with ``async with`` directly."""

    @functools.wraps(method)
    def call(cls: type[N], /, *args: P.args, **kwargs: P.kwargs) -> Opening[N]:
        return Opening(method(cls, *args, **kwargs))

    return call
