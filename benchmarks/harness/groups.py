"""Calls for all groups of a node. They run in the process of the node."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

import paxos

#: The kind of all groups that the benchmarks make.
KIND = "same"


def names(count: int) -> list[str]:
    return [f"group {number}" for number in range(count)]


def present(node: paxos.Node) -> list[str]:
    return [row.name for row in node.groups().result()]


async def each(groups: Sequence[str], call: Callable[[str], Awaitable[object]], at_once: int = 500) -> list[float]:
    """Makes a call for each group, again if it fails. Returns the seconds until each call has succeeded, in order."""
    begun = time.perf_counter()
    room = asyncio.Semaphore(at_once)
    ended = []

    async def one(name: str) -> None:
        async with room:
            while True:
                try:
                    await call(name)
                    break
                except paxos.PaxosError:
                    await asyncio.sleep(0.01)
        ended.append(time.perf_counter() - begun)

    await asyncio.gather(*map(one, groups))
    return ended


async def make(node: paxos.Node, count: int) -> list[float]:
    """Makes groups until there are ``count`` besides the first one."""
    return await each(names(count)[len(await node.groups()) :], lambda name: node.create_group(name, kind=KIND))


async def wait_ready(node: paxos.Node, count: int, timeout: float) -> None:
    """Waits until this node knows ``count`` groups, and all of them are ready."""
    async with asyncio.timeout(timeout):
        while len(await node.groups()) < count:
            await asyncio.sleep(0.01)
        for name in present(node):
            await node.group(name).wait_ready(timeout)


async def drop(node: paxos.Node) -> list[float]:
    return await each(present(node), node.drop_group)


async def write(node: paxos.Node, size: int = 100, timeout: float = 1.0) -> list[float]:
    return await each(present(node), lambda name: node.group(name).propose(b"x" * size, timeout=timeout))


async def checkpoint(node: paxos.Node) -> list[float]:
    await node.admin.checkpoint()
    return await each(present(node), lambda name: node.group(name).admin.checkpoint(), at_once=10)


def votes(node: paxos.Node) -> int:
    """Returns the number of groups in which this node votes."""
    return sum(node.group(name).status().result().votes for name in present(node))


async def write_in_turn(node: paxos.Node, seconds: float) -> int:
    """Writes in all groups, one after the other. Returns the number of writes that failed."""
    failed, end = 0, time.perf_counter() + seconds
    while time.perf_counter() < end:
        for name in present(node):
            try:
                await node.group(name).propose(b"x" * 100, timeout=10)
            except paxos.PaxosError:
                failed += 1
    return failed
