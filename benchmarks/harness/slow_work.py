"""State machines whose work is ``time.sleep``, and their callers. The functions run in the process of a node or a client."""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

import paxos
from paxos.recipes import Lock, LockLost

from .machines import Length

TICK_SECONDS = 0.002  # between two bursts of offered calls
PATIENT_SECONDS = 60.0  # the timeout of a call that is not part of an overload
PAGE_SECONDS = 0.01  # of one run of the timer
QUERIES_PER_CALL = 100  # of `read_many`
ROWS_PER_CALL = 10_000
RESULT = "result"


class Slow(Lock):
    calls: int = 0

    @paxos.command
    def work(self, seconds: float) -> None:
        time.sleep(seconds)
        self.calls += 1

    @paxos.query
    def search(self, seconds: float) -> None:
        time.sleep(seconds)


class SlowBytes(Length):
    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        for value in values:
            time.sleep(float(value))
        return values


class Backlog(paxos.Replicated):
    """Its timer is always due after the first order."""

    orders: int = 0
    pages: int = 0

    @paxos.command
    def order(self) -> int:
        self.orders += 1
        return self.pages

    def wake_at(self) -> float | None:
        return 0.0 if self.orders else None

    def wake(self) -> None:
        time.sleep(PAGE_SECONDS)
        self.pages += 1


class Session(NamedTuple):
    until: float


class Sessions(paxos.Replicated):
    sessions: paxos.Table[int, Session]
    session_ends = paxos.Expiry("sessions", "until")
    orders: int = 0

    @paxos.command
    def log_in(self, first: int, count: int, until: float) -> None:
        self.sessions.update(dict.fromkeys(range(first, first + count), Session(until)))

    @paxos.command
    def order(self) -> int:
        self.orders += 1
        return len(self.sessions)


class Call(NamedTuple):
    """``began`` counts from the start of the load. ``outcome`` is ``RESULT``, or the name of an error."""

    began: float
    seconds: float
    outcome: str


def _caller(group: paxos.Group, call: str, work: float, timeout: float) -> Callable[[], Awaitable[Any]]:
    return {
        "commands": lambda: group.execute(Slow.work(work), timeout=timeout),
        "bytes": lambda: group.execute(b"%f" % work, timeout=timeout),
        "queries": lambda: group.read(Slow.search(work), timeout=timeout),
        "stale_reads": lambda: group.read(Slow.search(work), consistency="stale", timeout=timeout),
        "read_many": lambda: group.read_many([Slow.search(work)] * QUERIES_PER_CALL, timeout=timeout),
    }[call]


async def offer(
    node: paxos.Node, call: str, work: float, count: int, seconds: float, timeout: float, group: str = ""
) -> list[Call]:
    """Spreads ``count`` calls over ``seconds``, whatever becomes of them. Each needs ``work`` seconds."""
    make = _caller(node.group(group) if group else node, call, work, timeout)
    calls: list[Call] = []
    start = time.monotonic()

    async def one() -> None:
        began, outcome = time.monotonic(), RESULT
        try:
            await make()
        except paxos.PaxosError as error:
            outcome = type(error).__name__
        calls.append(Call(began - start, time.monotonic() - began, outcome))

    async with asyncio.TaskGroup() as tasks:
        for number in range(count):
            if (early := start + seconds * number / count - time.monotonic()) > 0:
                await asyncio.sleep(max(early, TICK_SECONDS))
            tasks.create_task(one())
    return calls


async def insist(node: paxos.Node, work: float, count: int, seconds: float, patience: float) -> list[Call]:
    """Runs ``count`` callers. Each cancels its call after ``patience`` seconds, and calls again at once. Returns the results."""
    calls: list[Call] = []
    start = time.monotonic()

    async def one(delay: float) -> None:
        await asyncio.sleep(delay)
        while (began := time.monotonic()) < start + seconds:
            with contextlib.suppress(TimeoutError, paxos.Overloaded):
                await asyncio.wait_for(node.execute(Slow.work(work)), patience)
                calls.append(Call(began - start, time.monotonic() - began, RESULT))

    await asyncio.gather(*[one(patience * number / count) for number in range(count)])
    return calls


async def offer_to_groups(node: paxos.Node, groups: list[str], count: int, seconds: float, **load: Any) -> list[Call]:
    """Like :func:`offer`, with an equal part of the calls for each group. The groups begin one after another."""
    each = math.ceil(count / len(groups))

    async def tenant(number: int, group: str) -> list[Call]:
        await asyncio.sleep(late := seconds / each * number / len(groups))
        calls = await offer(node, count=each, seconds=seconds, group=group, **load)
        return [call._replace(began=call.began + late) for call in calls]

    return [
        call for calls in await asyncio.gather(*map(tenant, range(len(groups)), groups, strict=False)) for call in calls
    ]


async def hand_over(node: paxos.Node, group: str, leader: int) -> None:
    """Makes ``leader`` the leader of a group, if this node leads it."""
    await node.group(group).read_many((), timeout=PATIENT_SECONDS)  # so this node knows the leader
    status = await node.group(group).status()
    if status.node_id == status.leader_id != leader:
        await node.group(group).admin.transfer(leader, PATIENT_SECONDS)


async def offer_with_lock(node: paxos.Node, lease: float, **load: Any) -> tuple[list[Call], bool]:
    """Like :func:`offer`, while this caller holds a lock. Also returns whether it has lost the lock."""
    try:
        async with Lock.on(node.group(load["group"]) if "group" in load else node, "report", lease=lease):
            offering = asyncio.create_task(offer(node, **load))
            return await asyncio.shield(offering), False
    except LockLost:
        return await offering, True


async def order_while_rows_expire(node: paxos.Node, rows: int) -> dict[str, Any]:
    """Stores rows with one deadline, and makes one write at a time from then on, until they are gone."""

    async def store(until: float) -> None:
        for first in range(0, rows, ROWS_PER_CALL):
            await node.execute(Sessions.log_in(first, min(ROWS_PER_CALL, rows - first), until), timeout=PATIENT_SECONDS)

    began = time.time()
    await store(math.inf)  # shows how long it takes to give all rows their deadline
    await store(until := time.time() + 2 * (time.time() - began))
    await asyncio.sleep(until - time.time())
    latencies, left = [], rows
    while left:
        began = time.monotonic()
        left = await node.execute(Sessions.order(), timeout=PATIENT_SECONDS)
        latencies.append(time.monotonic() - began)
        await asyncio.sleep(TICK_SECONDS)
    return {"latencies": sorted(latencies), "seconds": time.time() - until}


async def order(node: paxos.Node, addresses: list[str], seconds: float) -> dict[str, Any]:
    """Connects a client to each address. Each makes one write at a time. Returns the latencies, and the timer's pages."""
    latencies, pages = [], []

    async def customer(client: paxos.Client) -> None:
        while True:
            began = time.monotonic()
            pages.append(await client.execute(Backlog.order(), timeout=PATIENT_SECONDS))
            latencies.append(time.monotonic() - began)
            if time.monotonic() > start + seconds:
                return

    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(await paxos.connect(address)) for address in addresses]
        start = time.monotonic()
        await asyncio.gather(*map(customer, clients))
        return {"latencies": sorted(latencies), "pages": max(pages), "seconds": time.monotonic() - start}
