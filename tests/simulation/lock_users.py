"""A part of the workload ``events``: the users of locks."""

import asyncio
import contextlib
import math
from functools import partial
from typing import Final

from paxos.api.group import Group
from paxos.errors import NotAvailable
from paxos.recipes import Lock, LockBusy, LockLost
from simulation.callers import Caller, Callers
from simulation.scene import NEVER_SECONDS, NOTICED_WITHIN_SECONDS, PASSING, Scene

__all__ = ["LockUsers"]

NAMES: Final = "a", "b"


class LockUsers(Scene):
    """The callers compete for a few locks with short leases.

    Each handle also has a lock of its own, with a lease that outlasts the run. So no timer frees it if a call has left it behind.
    """

    def __init__(self, callers: Callers, group: str) -> None:
        super().__init__(callers, group)
        self._inside: dict[str, int] = {}  # the token in the block of each lock
        self._tokens: dict[str, list[int]] = {}
        self._own: dict[Group, str] = {}
        self._attempts = 0  # that have not ended

    async def operate(self, caller: Caller) -> None:
        dice, handle = self.dice, self.handle(caller)
        if dice.random() < 0.4:
            name, lease = self._own.setdefault(handle, f"own {len(self._own)}"), NEVER_SECONDS
        else:
            name, lease = dice.choice(NAMES), dice.choice([0.5, 0.5, 2])
        # A process that has ended may have left its own lock behind.
        wait = dice.choice([0, 0.002, 0.05, 0.5, 2 if lease == NEVER_SECONDS else math.inf])
        self._attempts += 1
        try:
            await self._hold(handle, name, lease, wait, dice.choice([0, 0, 0.003, 0.05, 0.3, 1.2]))
        except (LockBusy, LockLost) as error:
            self.hits[f"ended with {type(error).__name__}"] += 1
        finally:
            self._attempts -= 1

    async def _hold(self, handle: Group, name: str, lease: float, wait: float, seconds: float) -> None:
        """Holds a lock. A few holders go on after they were cancelled, like a process that was paused."""
        async with Lock.on(handle, name, lease=lease, wait=wait, timeout=self.dice.choice([1, 5])) as token:
            self._enter(name, token)
            try:
                await asyncio.sleep(seconds if self.restless or seconds == NEVER_SECONDS else 0)
            except asyncio.CancelledError:
                self._leave(name, token)
                if self.dice.random() < 0.7:
                    raise
                await asyncio.sleep(lease % NEVER_SECONDS)
                self.hits["holders paused"] += 1
                raise
            self._leave(name, token)

    def _enter(self, name: str, token: int) -> None:
        tokens = self._tokens.setdefault(name, [])
        if token in tokens:
            raise self.violation(f"the lock {name!r} has given the token {token} twice")
        if not self.sim.faults.jumped:  # a clock that jumps ends leases early
            if name in self._inside:
                raise self.violation(f"the lock {name!r} has two holders: {self._inside[name]} and {token}")
            if tokens and token < tokens[-1]:
                raise self.violation(f"the lock {name!r} has given the token {token} after {tokens[-1]}")
        tokens.append(token)
        self._inside[name] = token
        self.hits["locks taken"] += 1

    def _leave(self, name: str, token: int) -> None:
        if self._inside.get(name) == token:
            del self._inside[name]

    async def recover(self) -> None:
        await self.until(lambda: self._attempts and f"{self._attempts} calls still wait for a lock")

    async def probe(self, within: float) -> None:
        """Some callers wait in line. One of them is cancelled, perhaps while it gets the lock."""
        name, served = f"probe at {self.sim.now}", list[int]()

        async def wait(handle: Group, number: int) -> None:
            async with Lock.on(handle, name, lease=NEVER_SECONDS):
                served.append(number)

        async def has_waiters(count: int) -> bool:
            return await node.read(Lock.waiting(name)) == count

        node, tasks = await self.working_handle(self.callers.at_nodes), []
        async with Lock.on(node, name, lease=NEVER_SECONDS):
            for number in range(3):
                handle = await self.working_handle(self.dice.choice(self.served()))
                tasks.append(self.callers.start(self.callers.at_nodes, wait(handle, number)))
                await self.until_true(partial(has_waiters, number + 1), "a waiter is not in the line", within)
            await asyncio.sleep(self.dice.choice([0, 0.01, 0.01]))
            self.sim.loop.call_later(self.dice.uniform(0, 0.004), tasks[self.dice.randrange(2)].cancel)
        await self.until(lambda: not tasks[-1].done() and f"only the waiters {served} have got a free lock", 2 * within)
        if served != sorted(served):
            raise self.violation(f"the waiters have got a lock in the order {served}")

    async def cut_off(self, here: Group, other: Group, cut: asyncio.Event) -> None:
        """The holder must lose its lock before the next one gets it. A waiter must get an error."""

        async def hold() -> None:
            with contextlib.suppress(LockLost):
                await self._hold(here, "cut", 1, 0, NEVER_SECONDS)

        async def wait() -> None:
            await asyncio.sleep(0.02)
            with contextlib.suppress(NotAvailable):
                await self._hold(here, "cut", 1, math.inf, 0)

        tasks = [self.callers.start(self.callers.at_nodes, work) for work in (hold(), wait())]
        await cut.wait()
        await self.callers.repeat("a lock", partial(self._hold, other, "cut", 1, math.inf, 0))
        await self.until(
            lambda: not all(task.done() for task in tasks) and "a user of a lock waits", NOTICED_WITHIN_SECONDS
        )

    async def check(self) -> None:
        async def is_free(handle: Group, name: str) -> bool:
            try:
                return await handle.read(Lock.holder(name), timeout=1) is None
            except PASSING:
                return True  # its process has ended, or its node is not a member

        for handle, name in self._own.items():
            await self.until_true(
                partial(is_free, handle, name), f"nobody holds the lock {name!r}, but it is taken", 10
            )
        for name in NAMES:
            await self.surely("a lock", partial(self._hold, name=name, lease=10, wait=math.inf, seconds=0))
