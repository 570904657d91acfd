"""Loads of a client whose node shares its rows with it. They run in the process of the client."""

import asyncio
import random

import paxos

from . import groups, probes
from .orders import CUSTOMERS, NOTE, Order, Orders, key_of

#: A client maps the rows of a group in the background, after its first reads. So it reads in several rounds.
READ_ROUNDS, READS_IN_A_ROUND, PAUSE_SECONDS = 4, 5, 0.1


def _handles(client: paxos.Client, count: int) -> list[paxos.Group]:
    return [client.group(name) for name in groups.names(count)] or [client]


async def read(client: paxos.Client, count: int) -> float:
    """Reads in each of ``count`` named groups, or in the first group. Returns the share of the reads that were local."""
    before = await probes.counters(client, groups.names(count))
    for _ in range(READ_ROUNDS):
        for group in _handles(client, count):
            for _ in range(READS_IN_A_ROUND):
                await group.read(Orders.get(0), timeout=60)
        await asyncio.sleep(PAUSE_SECONDS)
    at_the_node = (await probes.counters(client, groups.names(count)))["reads"] - before["reads"]
    return 1 - at_the_node / (READ_ROUNDS * READS_IN_A_ROUND * max(count, 1))


async def write(client: paxos.Client, count: int, rows: int, writes: int, in_flight: int) -> None:
    """Replaces random rows in these groups."""

    async def repeat(group: paxos.Group) -> None:
        for _ in range(writes // in_flight):
            order = Order(random.randrange(CUSTOMERS), "tea", 1, NOTE)
            await group.execute(Orders.put(key_of(random.randrange(rows)), order), timeout=60)

    handles = _handles(client, count)
    await asyncio.gather(*[repeat(handles[number % len(handles)]) for number in range(in_flight)])
