"""A state machine with tables, and the functions that measure it in the process of a node."""

import asyncio
import gc
import itertools
import threading
import time
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from typing import Any

import paxos
from paxos.typed.bookkeeping import applied_state

from . import groups
from .load import Clients

#: Rows that one command adds.
ROWS_PER_COMMAND = 500
#: A prime. Its multiples visit the keys out of order, as the calls of real users do.
STRIDE = 7_368_787
#: The rows of a quiet tenant, and the writes of all tenants in a second.
TENANT_ROWS, WRITES_PER_SECOND = 1000, 10


@dataclass
class Product:
    customer: str
    stock: int
    price: Decimal
    lines: list[int]  # a release adds a field here


class Shop(paxos.Replicated):
    items: paxos.Table[int, bytes]
    products: paxos.Table[str, Product]  # a release adds an index here

    @paxos.command
    def put(self, key: int, value: bytes) -> None:
        self.items[key] = value

    @paxos.command
    def change(self, key: int) -> None:
        self.products[f"p{key}"].stock += 1

    @paxos.command
    def add(self, first: int, rows: int) -> None:
        for number in range(first, first + ROWS_PER_COMMAND):
            key = number * STRIDE % rows
            self.products[f"p{key}"] = Product(f"customer {key}", 1000 + key, Decimal(key) / 100, [key, 2, 3])

    @paxos.query
    def watch(self) -> None:
        """For ``paxos run``, which takes no requests of the harness."""
        watch_loop(None)

    @paxos.query
    def longest(self) -> dict[str, float]:
        return _longest

    @paxos.query
    def classes(self) -> int:
        return len(applied_state(self).classes)

    @paxos.query
    def is_filled(self) -> bool:
        return applied_state(self).present().is_filled("fill")  # a release adds a backfill here


async def add(node: paxos.Node, first: int, rows: int) -> None:
    await node.execute(Shop.add(first, rows), timeout=300)


async def grow(node: paxos.Node, rows: int) -> None:
    for first in range(0, rows, ROWS_PER_COMMAND):
        await add(node, first, rows)


async def execute(node: paxos.Node, command: str, rows: int, clients: int, seconds: float) -> dict[str, Any]:
    """Each call really changes its row, because a table does not write equal bytes again. Clients share any named groups."""
    numbers = itertools.count(time.time_ns(), STRIDE)
    call = {
        "put": lambda group: group.execute(Shop.put((n := next(numbers)) % rows, n.to_bytes(100))),
        "change": lambda group: group.execute(Shop.change(next(numbers) % rows)),
    }[command]
    used = itertools.cycle([*map(node.group, groups.present(node))] or [node])
    load = Clients([partial(call, next(used)) for _ in range(clients)])
    window = await load.measure(asyncio.gather(*map(load.task, range(clients))), seconds, seconds / 5)
    return window | {"all_calls": sum(load.completed)}


_tenants: list[paxos.Group] = []
_writes = itertools.count()


async def grow_tenants(node: paxos.Node) -> None:
    await groups.each(groups.present(node), lambda name: grow(node.group(name), TENANT_ROWS), at_once=10)


async def reach_tenants(node: paxos.Node) -> None:
    """Waits until this node has applied the rows of all tenants, and has made the checkpoints that they cause."""
    _tenants[:] = map(node.group, groups.present(node))
    await asyncio.gather(*(tenant.read(Shop.longest(), timeout=300) for tenant in _tenants))
    scheduler = node._runtime._scheduler
    while scheduler.waiting:
        await asyncio.sleep(0.1)


async def trickle(node: paxos.Node, writes: int) -> dict[str, int]:
    """Writes to one tenant after the other."""
    for number in itertools.islice(_writes, writes):
        write = _tenants[number % len(_tenants)].execute(Shop.change(number % TENANT_ROWS), timeout=300)
        await asyncio.gather(write, asyncio.sleep(1 / WRITES_PER_SECOND))
    return {"all_calls": writes}


async def admin(node: paxos.Node, action: str, **options: float) -> int:
    await node.execute(Shop.put(0, b""), timeout=300)  # then this node has applied all rows
    return await getattr(node.admin, action)(**options)


_longest = {"cpu": 0.0, "wall": 0.0, "without collections": 0.0, "collection": 0.0}


def watch_loop(node: paxos.Node | None) -> None:
    """Notes the longest time between two ticks of a timer. Only the wall time includes waiting for the GIL, or for a core."""
    begun = collecting = 0.0

    def note_collection(phase: str, details: object) -> None:
        nonlocal begun, collecting
        if phase == "start":
            begun = time.thread_time()
            return
        took = time.thread_time() - begun
        _longest["collection"] = max(_longest["collection"], took)
        if threading.current_thread() is threading.main_thread():
            collecting += took

    def tick(before: dict[str, float]) -> None:
        now = {
            "cpu": time.thread_time(),
            "wall": time.perf_counter(),
            "without collections": time.thread_time() - collecting,
        }
        _longest.update({clock: max(_longest[clock], now[clock] - then) for clock, then in before.items()})
        asyncio.get_running_loop().call_later(0.001, tick, now)

    gc.callbacks.append(note_collection)
    tick({})


async def longest_pause(node: paxos.Node) -> dict[str, float]:
    await node.execute(Shop.put(0, b""), timeout=300)
    return _longest


_waits: list[float] = []
_writers: list[asyncio.Task[None]] = []


def begin_writes(node: paxos.Node, rows: int) -> None:
    """Changes one row after the other, until :func:`end_writes`."""

    async def write() -> None:
        while _writers:
            begun = time.perf_counter()
            await node.execute(Shop.change(next(_writes) * STRIDE % rows), timeout=300)
            _waits.append(time.perf_counter() - begun)

    _waits.clear()
    _writers.append(asyncio.create_task(write()))


async def end_writes(node: paxos.Node, classes: int, filled: bool = False) -> list[float]:
    """Returns the seconds of each write, once the group has so many classes. ``filled``: it also needs its backfill."""
    async with asyncio.timeout(300):
        while await node.read(Shop.classes()) != classes or await node.read(Shop.is_filled()) != filled:
            await asyncio.sleep(0.05)
    await asyncio.sleep(0.2)  # the other nodes apply the last write set, too
    await _writers.pop()
    return _waits
