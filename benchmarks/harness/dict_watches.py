"""Watches of a ``Dict``. The functions run in the process of a node or a client."""

import asyncio

import paxos
from paxos.recipes import AsyncWatch, Dict

_waiting: list[asyncio.Task[object]] = []


async def _next_value(watch: AsyncWatch[object]) -> object:
    async with watch:
        return (await anext(watch)).value


async def begin(node: paxos.Node, count: int) -> None:
    """Starts watches of different keys. Each waits for one change."""
    for number in range(count):
        watch = Dict.on(node).watch(f"{number}/")
        while (await anext(watch)).kind != "loaded":
            pass
        _waiting.append(asyncio.create_task(_next_value(watch)))


async def end(node: paxos.Node) -> None:
    """Changes the key of each watch, and checks that the watch was still waiting for this."""
    await asyncio.gather(*[Dict.on(node).set(f"{number}/", number) for number in range(len(_waiting))])
    assert await asyncio.gather(*_waiting) == [*range(len(_waiting))]
    _waiting.clear()
