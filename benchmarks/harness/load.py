"""Loads in the process of a node. Each client waits for its call, and then makes the next one.

The clients of a ``Node`` are tasks, and the clients of a ``SyncNode`` are threads.
"""

import asyncio
import contextlib
import itertools
import math
import os
import random
import statistics
import threading
import time
from array import array
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import paxos

from .store import KEYS, Store
from .worker import resolved

#: Only so many clients measure the time of their calls. A sample of every call would slow down the node.
TIMED_CLIENTS = 32
#: Seconds that a client waits after an error.
PAUSE_SECONDS = 0.001
#: A long run counts the calls that take more seconds than this. The name of each count is SLOW and a cause.
SLOW_CALL, SLOW = 0.05, "slow: "
#: A client counts these errors and continues. Any other error ends the process.
COUNTED = (paxos.Refused, paxos.OutcomeUnknown, paxos.PartialOutcome)


def percentile(ordered: Sequence[float], share: float) -> float:
    """Returns a percentile of sorted samples, or 0.0 if there are none."""
    return ordered[max(math.ceil(len(ordered) * share), 1) - 1] if ordered else 0.0


def caller(
    group: Any, call: str, size: int, batch: int, options: dict[str, float], groups: int = 1
) -> Callable[[], Any]:
    """Returns a function that makes one call. ``call`` is a method and its argument, such as ``execute(command)``.

    The state of the node has the same size with any number of ``groups``.
    """
    name, _, argument = call.removesuffix(")").partition("(")
    method, value = getattr(group, name), b"v" * size
    if argument == "bytes":
        return partial(method, [value] * batch if name.endswith("_many") else value, **options)
    numbers, prefix, keys = itertools.count(), os.urandom(8).hex(), KEYS // groups

    def put(number: int) -> paxos.Command[int]:
        """Each value is new, because a table does not write equal bytes again."""
        return Store.put(number % keys, b"%0*d" % (size, number))

    async def failing() -> None:
        with contextlib.suppress(paxos.CommandFailed):
            await method(Store.fail(0), **options)

    return {
        "failing command": failing,
        "1 % fail": lambda: method(put(n), **options) if (n := next(numbers)) % 100 else failing(),
        "command": lambda: method(put(next(numbers)), **options),
        "commands": lambda: method([put(number) for number in itertools.islice(numbers, batch)], **options),
        "command, key": lambda: method(put(n := next(numbers)), key=f"{prefix}{n}", **options),
        "command, deadline": lambda: method(put(next(numbers)), timeout=5 + 25 * random.random()),
        "query, deadline": lambda: method(Store.get(next(numbers) % keys), timeout=5 + 25 * random.random()),
        "query": lambda: method(Store.get(next(numbers) % keys), **options),
    }[argument]


class Clients:
    """The clients of one load, and their counts."""

    def __init__(self, calls: list[Callable[[], Any]]) -> None:
        self.calls = calls
        # The choice is random, because every n-th client could be in a group with the same leader.
        self.timed = set(random.Random(0).sample(range(len(calls)), min(TIMED_CLIENTS, len(calls))))
        self.completed = [0] * len(calls)  # each client has its own count, so threads need no lock
        self.samples = array("d")
        self.errors: list[str] = []
        self.stopping = False

    async def task(self, number: int) -> None:
        call, timed, completed = self.calls[number], number in self.timed, self.completed
        while not self.stopping:
            try:
                if timed:
                    began = time.perf_counter()
                    await call()
                    self.samples.append(time.perf_counter() - began)
                else:
                    await call()
                completed[number] += 1
            except COUNTED as error:
                self.errors.append(type(error).__name__)
                await asyncio.sleep(PAUSE_SECONDS)

    def thread(self, number: int, started: threading.Event) -> None:
        call, timed, completed = self.calls[number], number in self.timed, self.completed
        started.wait()
        while not self.stopping:
            try:
                if timed:
                    began = time.perf_counter()
                    call()
                    self.samples.append(time.perf_counter() - began)
                else:
                    call()
                completed[number] += 1
            except COUNTED as error:
                self.errors.append(type(error).__name__)
                time.sleep(PAUSE_SECONDS)

    async def measure(self, running: asyncio.Future[Any], seconds: float, warmup: float) -> dict[str, Any]:
        """Measures one window after the warm-up. Then stops the clients, and waits until ``running`` has ended."""
        try:
            await asyncio.sleep(warmup)
            del self.samples[:], self.errors[:]
            before, began = sum(self.completed), time.perf_counter()
            await asyncio.sleep(seconds)
            # A window without a completed call would have no rate and no latency.
            while not (self.samples and sum(self.completed) > before) and not self.errors and not running.done():
                await asyncio.sleep(0.01)
            calls, seconds = sum(self.completed) - before, time.perf_counter() - began
            ordered = sorted(self.samples)
        finally:
            self.stopping = True
            await running
        latencies = {f"p{share}_ms": 1000 * percentile(ordered, share / 100) for share in (50, 95, 99)}
        return {"calls": calls, "seconds": seconds, **latencies, "errors": Counter(self.errors)}


async def led_first(node: Any, groups: Sequence[str]) -> list[str]:
    """Sorts the groups, so that a single client calls at a leader, as it does without groups."""
    own = (await resolved(node.status())).node_id
    led = {row.name for row in await resolved(node.groups()) if row.leader is not None and row.leader.node_id == own}
    return sorted(groups, key=lambda name: name not in led)


async def run(
    node: Any,
    *,
    call: str = "propose(bytes)",
    clients: int,
    seconds: float,
    warmup: float,
    size: int = 100,
    batch: int = 1,
    groups: Sequence[str] = (),
    **options: float,
) -> dict[str, Any]:
    """Runs a load, and returns its figures. The clients are spread over ``groups``, or use the first group.

    ``size`` is the size of a value in bytes, and ``batch`` the number of values in a list.
    ``options`` go to each call. The rate and the latencies are those of the window. ``all_values`` also counts the
    warm-up and the calls that ended after the window. So it matches the growth of the counters of the nodes.
    """
    used = [node.group(name) for name in await led_first(node, groups)] if groups else [node]
    calls = [caller(group, call, size, batch, options, len(used)) for group in used]
    load = Clients([calls[number % len(calls)] for number in range(clients)])
    if isinstance(node, paxos.SyncNode | paxos.SyncClient):
        with ThreadPoolExecutor(clients) as pool:
            # Busy threads would hold up the start of the other threads.
            started = threading.Event()
            threads = [asyncio.wrap_future(pool.submit(load.thread, number, started)) for number in range(clients)]
            started.set()
            window = await load.measure(asyncio.gather(*threads), seconds, warmup)
    else:
        window = await load.measure(asyncio.gather(*map(load.task, range(clients))), seconds, warmup)
    values = window.pop("calls") * batch
    counts = {"values": values, "values_per_s": values / window["seconds"], "all_values": sum(load.completed) * batch}
    return window | counts


async def run_together(node: paxos.Node, loads: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Runs several loads at the same time. Each item has the arguments of :func:`run`."""
    return await asyncio.gather(*(run(node, **arguments) for arguments in loads))


async def fill(node: Any, size: int = 100) -> None:
    """Gives a ``Store`` all its keys."""
    for first in range(0, KEYS, 5000):
        await resolved(node.execute_many([Store.put(key, b"v" * size) for key in range(first, first + 5000)]))


def count_slow_calls(node: paxos.Node) -> Counter[str]:
    """Counts each slow batch of a node from now on, by the longest part of its time. The node's log would leave most out."""
    slow, causes = node._runtime.slow, Counter[str]()

    def count(group: str, kind: str, took: int, parts: dict[str, int | None], *_: object, **__: object) -> None:
        known = {name: part for name, part in parts.items() if part is not None}
        known["unknown"] = took - sum(known.values())
        causes[SLOW + max(known, key=known.get)] += 1

    slow._report = count
    slow._limit = slow.meter.limit = int(SLOW_CALL * 1e9)
    return causes


async def run_long(
    node: paxos.Node, *, call: str, clients: int, seconds: float, warmup: float, size: int
) -> dict[str, Any]:
    """Runs a load, and returns the rates of its median and its worst second, its longest call, and its slow calls.

    It keeps no samples, because they would look like a growth of the node's memory.
    """
    load = Clients([caller(node, call, size, 1, {})] * clients)
    running = asyncio.gather(*map(load.task, range(clients)))
    rates, longest, checkpoints = [], 0.0, set()
    try:
        await asyncio.sleep(warmup)
        del load.samples[:]
        before, began, causes = sum(load.completed), time.perf_counter(), count_slow_calls(node)
        for _ in range(math.ceil(seconds)):
            await asyncio.sleep(min(seconds, 1))
            calls, now = sum(load.completed), time.perf_counter()
            rates.append((calls - before) / (now - began))
            before, began, longest = calls, now, max(longest, *load.samples, 0.0)
            del load.samples[:]
            checkpoints.add((await resolved(node.status())).checkpoint)
    finally:
        load.stopping = True
        await running
    return {
        "seconds": seconds, "values_per_s": statistics.median(rates), "worst_per_s": min(rates),
        "max_ms": 1000 * max(longest, *load.samples, 0.0), "checkpoints": len(checkpoints) - 1, "errors": Counter(load.errors),
        **causes,
    }  # fmt: skip
