"""A part of the workload ``events``: the workers of queues, and the handlers of outboxes."""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from paxos import Members, Node
from paxos.api.group import Group
from paxos.errors import ChangeRefused, NodeClosed, NotAvailable, Refused
from paxos.recipes import AsyncQueue, Counts, Effect, Job, Outbox, Queue, run_outbox
from paxos.typed.commands import command, query
from paxos.typed.tables.table import Table
from simulation.callers import FIRST, SERVED_WITHIN_SECONDS, Caller, Callers
from simulation.scene import KIND, NEVER_SECONDS, NOTICED_WITHIN_SECONDS, PASSING, Scene

__all__ = ["Handlers", "Shop", "Workers"]

QUEUE: Final = "jobs"
#: The seconds that the work at a job or an effect takes.
WORK_SECONDS: Final = 0, 0, 0, 0.003, 0.05, 0.8


class Failed(Exception):
    """The work at a job or an effect has failed."""


class Workers(Scene):
    """Each caller has a worker for one queue. The items are numbers.

    Each handle also has a queue of its own, whose jobs stay hidden for the whole run. So no timer brings a job back if a call has
    left it behind.
    """

    share = 0.5

    def __init__(self, callers: Callers, group: str) -> None:
        super().__init__(callers, group)
        self._attempts = self.dice.choice([None, 2])
        self._numbers = itertools.count()
        self._due: dict[int, float] = {}  # the time before which no worker may get an item
        self._added: set[int] = set()
        self._ids: dict[int, int] = {}
        self._done: set[int] = set()
        self._acked: dict[int, float] = {}
        self._own: dict[Group, str] = {}

    def begin(self, caller: Caller) -> None:
        self.lasting(caller, self._work)

    async def operate(self, caller: Caller) -> None:
        handle = self.handle(caller)
        if self.dice.random() < 0.35:
            await self._use_own_queue(handle)
            return
        item, delay = next(self._numbers), self.dice.choice([0, 0, 0, 0.3])
        self._due[item] = self.sim.now + 0.99 * delay
        try:
            await Queue.on(handle, QUEUE, timeout=1).put(item, delay=delay)
        except Refused:
            del self._due[item]
            raise
        self._added.add(item)

    async def _use_own_queue(self, handle: Group) -> None:
        name = self._own.setdefault(handle, f"own {len(self._own)}")
        queue = Queue.on(handle, name, visibility=NEVER_SECONDS, timeout=self.dice.choice([0.3, 3]))
        await queue.put(0)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.dice.choice([0.0003, 0.002, 0.01, 1]) * self.dice.random()), queue.job():
                self.hits["jobs of own queues"] += 1

    async def _work(self, handle: Group) -> None:
        dice, begun = self.dice, self.sim.now
        visibility = dice.choice([0.4, 2])
        queue = Queue.on(handle, QUEUE, visibility=visibility, attempts=self._attempts, pause=0.02, timeout=2)
        with contextlib.suppress(TimeoutError, Failed):
            async with asyncio.timeout(dice.choice([None, None, None, 0.002, 0.3]) if self.restless else None):
                if dice.random() < 0.6:
                    async with queue.job() as job:
                        await self._do(job, begun)
                elif (
                    taken := await queue.get(dice.choice([0.1, NEVER_SECONDS]) if self.restless else NEVER_SECONDS)
                ) is not None:
                    await self._do_and_answer(queue, taken, begun)

    async def _do_and_answer(self, queue: AsyncQueue[int], job: Job[int], begun: float) -> None:
        try:
            await self._do(job, begun)
        except Failed:
            if self.dice.random() < 0.5:  # otherwise the job comes back by itself
                await queue.nack(job, delay=self.dice.choice([0, 0.1]))
            return
        await queue.ack(job)
        self._acked.setdefault(job.item, self.sim.now)

    async def _do(self, job: Job[int], begun: float) -> None:
        """Works at a job for which the worker has asked at the time ``begun``."""
        if job.item not in self._due:
            raise self.violation(f"put() was refused, but a worker has got {job}")
        if self._ids.setdefault(job.item, job.id) != job.id:
            raise self.violation(f"an item was added twice: as job {self._ids[job.item]}, and as {job}")
        if self.sim.now < self._due[job.item] and not self.sim.faults.jumped:
            raise self.violation(f"a worker has got {job} before the end of its delay")
        if self._acked.get(job.item, begun) < begun:
            raise self.violation(f"a worker has got {job} after its ack")
        self.hits["jobs taken again"] += job.attempt > 1
        if self.restless:
            await asyncio.sleep(self.dice.choice(WORK_SECONDS))
            if self.dice.random() < 0.2:
                raise Failed
        self._done.add(job.item)
        self.hits["jobs done"] += 1

    async def probe(self, within: float) -> None:
        """Two workers wait for a new queue. The first one is cancelled, perhaps just when its job comes."""
        name, done = f"probe at {self.sim.now}", list[int]()

        async def work(handle: Group) -> None:
            done.append((await Queue.on(handle, name, visibility=NEVER_SECONDS).get()).item)

        handles = [await self.working_handle(self.dice.choice(self.served())) for _ in range(3)]
        tasks = []
        for handle in handles[:2]:
            tasks.append(self.callers.start(self.callers.at_nodes, work(handle)))
            await asyncio.sleep(0.01)
        if self.dice.random() < 0.7:
            self.sim.loop.call_later(self.dice.uniform(0, 0.004), tasks[0].cancel)
        await Queue.on(handles[2], name).put(1)
        await self.until(lambda: not done and "no waiting worker has got a new job", 2 * within)
        for task in tasks:
            task.cancel()

    async def cut_off(self, here: Group, other: Group, cut: asyncio.Event) -> None:
        async def work() -> None:
            with contextlib.suppress(NotAvailable):
                await Queue.on(here, "cut", timeout=2).get()

        task = self.callers.start(self.callers.at_nodes, work())
        await cut.wait()
        await self.until(lambda: not task.done() and "a worker waits in silence", NOTICED_WITHIN_SECONDS)

    async def check(self) -> None:
        async def is_empty() -> bool:
            counts = await self.surely("a read", lambda handle: Queue.on(handle, QUEUE).counts())
            return counts == Counts(dead=counts.dead)

        async def hides_nothing(handle: Group, name: str) -> bool:
            try:
                return not (await Queue.on(handle, name, timeout=1).counts()).taken
            except PASSING:
                return True  # its process has ended, or its node is not a member

        await self.until_true(is_empty, "the queue still has jobs", SERVED_WITHIN_SECONDS)
        dead = await self.surely("a read", lambda handle: Queue.on(handle, QUEUE).dead_letters(1000))
        self.hits["dead letters"] += len(dead)
        if early := [letter for letter in dead if letter.attempts != self._attempts]:
            raise self.violation(f"jobs have {self._attempts} attempts, but these are dead: {early}")
        if lost := self._added - self._done - {letter.item for letter in dead}:
            raise self.violation(f"the jobs {sorted(lost)} are lost")
        for handle, name in self._own.items():
            await self.until_true(partial(hides_nothing, handle, name), f"the queue {name!r} hides a job of nobody", 10)


@dataclass(frozen=True)
class Mail:
    order: int


class Shop(Outbox[Mail]):
    """Lists its orders. Each order has a side effect."""

    orders: Table[int, int]

    @command
    def order(self, number: int, delay: float) -> None:
        self.orders[len(self.orders)] = number
        self.add_effect(Mail(number), delay=delay)

    @query
    def listed(self) -> list[int]:
        return [*self.orders.values()]


class Handlers(Scene):
    """One caller or all run the outboxes of all groups. Some groups are made later."""

    share = 0.35

    def __init__(self, callers: Callers, group: str) -> None:
        super().__init__(callers, FIRST)
        self._runners = self.dice.choice([callers.all, [callers.at_nodes], [callers.at_nodes, callers.clients[0]]])
        self._numbers = itertools.count()
        self._ids: dict[int, str] = {}
        self._done: dict[int, str] = {}  # the group of each order whose effect was carried out
        self._node_id = 0  # the node that runs the outboxes
        self._new_groups = [f"late{number}" for number in range(self.dice.choice([0, 0, 1]))]

    def begin(self, caller: Caller) -> None:
        if caller in self._runners:
            self.lasting(caller, self._run)

    async def _run(self, handle: Any) -> None:
        if handle.in_process:
            self._node_id = (await handle.status()).node_id
        await run_outbox(handle, Shop, self._handle, pause=0.02, time_limit=0.5, visibility=self.dice.choice([0.4, 2]))
        raise NodeClosed("the node or the client was closed")

    async def _handle(self, effect: Effect[Mail]) -> None:
        # `run_outbox` would take a violation for a failed attempt.
        if self._ids.setdefault(effect.item.order, effect.id) != effect.id:
            self.fail(f"{effect} had the id {self._ids[effect.item.order]} before")
        self.hits["effects tried again"] += effect.attempt > 1
        if self.restless:
            await asyncio.sleep(self.dice.choice(WORK_SECONDS))
            if self.dice.random() < 0.2:
                raise Failed
        self._done[effect.item.order] = effect.group
        self.hits["effects carried out"] += 1

    async def operate(self, caller: Caller) -> None:
        if self._new_groups and self.dice.random() < 0.05:
            with contextlib.suppress(ChangeRefused):  # a node that is cut off may not have told its kinds yet
                await self.callers.make_group(self._new_groups.pop(), KIND)
        handle = self.callers.handle(caller, self.dice.choice(self.callers.groups))
        await handle.execute(Shop.order(next(self._numbers), self.dice.choice([0, 0, 0, 0.3])), timeout=1)

    async def recover(self) -> None:
        async def is_empty(group: str) -> bool:
            return await self.surely("a read", lambda handle: Shop.outbox(handle).counts(), group) == Counts()

        def members(node: Group) -> Awaitable[Members]:
            assert isinstance(node, Node)
            return node.members()

        async def run_at_a_member(_: Group) -> None:
            await self._run(await self.working_handle(self.callers.at_nodes))

        # At a node that is not a member, `run_outbox` waits until the node joins. A real service runs it at the others, too.
        if self.callers.changing and self._node_id not in (await self.surely("a read", members)).ids:
            self.lasting(self.callers.at_nodes, run_at_a_member)
        for group in self.callers.groups:
            await self.until_true(
                partial(is_empty, group), f"the outbox of {group!r} still has effects", SERVED_WITHIN_SECONDS
            )

    async def probe(self, within: float) -> None:
        async def order(group: str) -> None:
            call = Shop.order(number := next(self._numbers), 0)
            await self.surely("a command", lambda handle: handle.execute(call, key=f"order {number}"), group)
            await self.until(lambda: number not in self._done and f"an effect of {group!r} waits", within)

        for group in self.callers.groups:
            await order(group)

    async def check(self) -> None:
        orders: dict[int, str] = {}
        for group in self.callers.groups:
            orders |= dict.fromkeys(
                await self.surely("a read", lambda handle: handle.read(Shop.listed()), group), group
            )
        await self.recover()
        if lost := sorted(orders.items() - self._done.items()):
            raise self.violation(f"the effects of these orders are lost: {lost}")
        if len(set(self._ids.values())) < len(self._ids):
            raise self.violation(f"two effects have one id: {self._ids}")
