"""Waiters for one lock. The functions run in the process of a node or a client."""

import asyncio
import time

import paxos
from paxos.recipes import Lock

NAME = "report"
_tasks: list[asyncio.Task[None]] = []
_order: list[int] = []
_go: list[asyncio.Event] = []


async def line_up(node: paxos.Node, count: int, in_order: bool) -> None:
    """Starts a holder, and then ``count`` waiters. With ``in_order``, each is in line before the next begins."""
    _go[:] = [asyncio.Event()]
    _order.clear()

    async def turn(number: int) -> None:
        async with Lock.on(node, NAME):
            _order.append(number)
            if not number:
                await _go[0].wait()

    for number in range(count + 1):
        _tasks.append(asyncio.create_task(turn(number)))
        while not _order or ((in_order or number == count) and await node.read(Lock.waiting(NAME)) < number):
            await asyncio.sleep(0)


async def write_alone(node: paxos.Node, count: int) -> float:
    """Returns the seconds of one write that waits for no lock."""
    began = time.monotonic()
    for _ in range(count):
        await node.execute(Lock.renew(NAME, 0))
    return (time.monotonic() - began) / count


async def hand_over(node: paxos.Node) -> dict[str, float]:
    """Ends the block of the holder. Returns the seconds until all waiters have had their turn, and whether in order."""
    began = time.monotonic()
    _go[0].set()
    await asyncio.gather(*[_tasks.pop() for _ in range(len(_tasks))])
    return {"seconds": time.monotonic() - began, "in order": _order == sorted(_order)}
