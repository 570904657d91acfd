"""The base class of the parts of the workload ``events``. Each part has the users of one feature in one group."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

from paxos.api.group import Group
from paxos.errors import DiskFull, NodeClosed, NotAvailable, OutcomeUnknown, Overloaded, UnknownGroup
from paxos.testing.callers import SERVED_WITHIN, Caller, Callers
from paxos.testing.cluster import Violation

__all__ = ["NOTICED_WITHIN", "PASSING", "PROMPT", "Scene"]

T = TypeVar("T")

#: The errors that faults may cause. A node that is no member does not know the named groups.
PASSING: Final = DiskFull, NotAvailable, NodeClosed, OutcomeUnknown, Overloaded, UnknownGroup
#: When all is calm, a change must reach those who wait for it within this many simulated seconds. Usually this takes 1 to
#: 4 ms. All timers that could cover for a lost wake-up are longer.
PROMPT: Final = 0.04
#: Whoever waits at a node that is cut off must move, or get an error, within this many simulated seconds.
NOTICED_WITHIN: Final = 9.0


class Scene:
    """The users of one feature in one group, and their judge. All methods may raise Violation."""

    def __init__(self, callers: Callers, group: str) -> None:
        self.callers = callers
        self.group = group
        self.sim = callers.sim
        self.dice = callers.sim.random
        self.hits = callers.hits
        self.restless = True

    def begin(self, caller: Caller) -> None:
        """Starts the lasting tasks of a process that has just started."""

    async def operate(self, caller: Caller) -> None:
        """Makes a random operation during the faults. It may be cancelled, or raise one of ``PASSING``."""
        raise NotImplementedError

    def calm_down(self) -> None:
        """Notes the end of the faults. The users no longer pause or give up."""
        self.restless = False

    async def probe(self, within: float) -> None:
        """Checks that a change reaches all who wait for it, within so many seconds."""
        raise NotImplementedError

    async def cut_off(self, node: int, other: Group) -> None:
        """Checks that nobody waits in silence at a node that was just cut off. ``other`` is the group at another node."""

    async def judge(self) -> None:
        """Ends the lasting tasks, and checks all that the users have seen."""
        raise NotImplementedError

    # -- for the subclasses

    def handle(self, caller: Caller | None = None) -> Group:
        """Returns the group at a caller, or at a random node. Raises NotAvailable."""
        return self.callers.handle(caller or self.callers.at_nodes, self.group)

    def violation(self, text: str) -> Violation:
        return Violation(f"at {self.sim.now:.3f} s in group {self.group!r}, {text}")

    def lasting(self, caller: Caller, step: Callable[[Group], Awaitable[object]]) -> asyncio.Task[None]:
        """Repeats ``step`` while this process of a caller lives. At nodes, the step after an error is at a random node."""
        client = caller.client

        async def work() -> None:
            pause = 0.02
            while caller.client is client:
                begun = self.sim.now
                try:
                    handle = self.handle(caller)
                    while caller.client is client:
                        await step(handle)
                except PASSING:
                    pause = 0.02 if self.sim.now > begun + 1 else min(2 * pause, 0.5)
                    await asyncio.sleep(pause)

        return self.callers.start(caller, work())

    async def until(self, missing: Callable[[], object], seconds: float = SERVED_WITHIN) -> None:
        """Waits until ``missing`` returns nothing. Its text is the violation after ``seconds``."""
        end, pause = self.sim.now + seconds, 0.002
        while what := missing():
            if self.sim.now >= end:
                raise self.violation(f"{what} after {seconds:g} s")
            await asyncio.sleep(min(pause := 2 * pause, 0.5, end - self.sim.now + 1e-6))

    async def surely(self, what: str, call: Callable[[Group], Coroutine[Any, Any, T]]) -> T:
        """Repeats a call at random nodes until it succeeds."""
        return await self.callers.repeat(f"{what} in group {self.group!r}", lambda: call(self.handle()))
