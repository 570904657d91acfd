"""The base class of the parts of the workload ``events``. Each part has the users of one feature in one group."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import ClassVar, Final

from paxos.api.group import Group
from paxos.errors import DiskFull, EventsLost, NodeClosed, NotAvailable, OutcomeUnknown, Overloaded, UnknownGroup
from paxos.group.events.cursors import parse_cursor
from paxos.testing.cluster import Violation
from simulation.callers import SERVED_WITHIN_SECONDS, Caller, Callers
from simulation.sites import round_trips

__all__ = ["KIND", "NEVER_SECONDS", "NOTICED_WITHIN_SECONDS", "PASSING", "Scene"]


#: The kind of all groups.
KIND: Final = "features"
#: More seconds than any run takes.
NEVER_SECONDS: Final = 1000.0
#: The errors that faults may cause. A node that is not a member does not know the named groups.
PASSING: Final = DiskFull, NotAvailable, NodeClosed, OutcomeUnknown, Overloaded, UnknownGroup
#: When all is calm, a change must reach those who wait for it within this many simulated seconds. Usually this takes 1 to
#: 4 ms. All timers that could cover for a lost wake-up are longer.
PROMPT_SECONDS: Final = 0.04
#: A caller that waits at a node that is cut off must move, or get an error, within this many simulated seconds.
NOTICED_WITHIN_SECONDS: Final = 9.0


class Scene:
    """The users of one feature in one group, and their checker. All methods may raise Violation."""

    #: The share of its operations that a scene makes. It is lower if each one causes many commands.
    share: ClassVar[float] = 1.0

    def __init__(self, callers: Callers, group: str) -> None:
        self.callers = callers
        self.group = group
        self.sim = callers.sim
        self.dice = callers.sim.random
        self.hits = callers.hits
        self.prompt = PROMPT_SECONDS + round_trips(self.sim.cluster, 10)
        #: Whether the users pause, fail and give up. This ends with the faults.
        self.restless = True
        self._lasting: dict[object, asyncio.Task[None]] = {}

    def begin(self, caller: Caller) -> None:
        """Starts the lasting tasks of a process that has just started."""

    async def operate(self, caller: Caller) -> None:
        """Makes a random operation during the faults. It may be cancelled, or raise one of ``PASSING``."""
        raise NotImplementedError

    def calm_down(self) -> None:
        """Notes the end of the faults. The users no longer pause or give up."""
        self.restless = False

    async def recover(self) -> None:
        """Waits until the users have made up for the faults."""

    async def probe(self, within: float) -> None:
        """Checks that a change reaches all who wait for it, within so many seconds."""
        raise NotImplementedError

    async def cut_off(self, here: Group, other: Group, cut: asyncio.Event) -> None:
        """Checks that nobody waits in silence at a node that is cut off. ``cut`` is set a little later, when this happens.

        ``here`` is the group at this node, and ``other`` is the group at another one.
        """

    async def check(self) -> None:
        """Checks all that the users have seen."""
        raise NotImplementedError

    def end(self) -> None:
        """Ends the lasting tasks."""
        for task in self._lasting.values():
            task.cancel()

    # -- for the subclasses

    def handle(self, caller: Caller) -> Group:
        """Returns the group at a caller. Raises NotAvailable."""
        return self.callers.handle(caller, self.group)

    async def working_handle(self, caller: Caller, group: str | None = None) -> Group:
        """Returns the group at a caller, after it has answered a read. A node that is not a member would only let calls wait."""

        async def read() -> Group:
            handle = self.callers.handle(caller, self.group if group is None else group)
            await handle.read_many((), timeout=0.5)
            return handle

        return await self.callers.repeat(f"a read of {caller.name}", read)

    def served(self) -> list[Caller]:
        return list(filter(self.callers.can_be_served, self.callers.all))

    def check_loss(self, cursor: str | None, error: EventsLost) -> None:
        """Checks that a node has dropped the event after a cursor. None: any event."""
        self.hits["events lost"] += 1
        if (0 if cursor is None else parse_cursor(cursor)[1]) >= self.sim.dropped_events(self.group):
            raise self.violation(f"a subscriber has got EventsLost, but no node has dropped its next event: {error}")

    def fail(self, text: str) -> None:
        """Ends the run from code whose exceptions the library catches."""
        self.sim.loop.call_exception_handler({"exception": self.violation(text)})

    def violation(self, text: str) -> Violation:
        return Violation(f"at {self.sim.now:.3f} s in group {self.group!r}, {text}")

    def lasting(self, caller: Caller, step: Callable[[Group], Awaitable[object]], user: object = None) -> None:
        """Repeats ``step`` while this process of a caller lives. At nodes, the step after an error is at a random node.

        This ends the earlier task of the same ``user``, which is the caller by default.
        """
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

        if (earlier := self._lasting.get(user or caller)) is not None:
            earlier.cancel()
        self._lasting[user or caller] = self.callers.start(caller, work())

    async def until(self, missing: Callable[[], object], seconds: float = SERVED_WITHIN_SECONDS) -> None:
        """Waits until ``missing`` returns nothing. Its text is the violation after ``seconds``."""
        end, pause = self.sim.now + seconds, 0.002
        while what := missing():
            if self.sim.now >= end:
                raise self.violation(f"{what} after {seconds:g} s")
            await asyncio.sleep(min(pause := 2 * pause, 0.5, end - self.sim.now + 1e-6))

    async def until_true(self, holds: Callable[[], Awaitable[bool]], otherwise: str, seconds: float) -> None:
        """Like ``until``, for a condition that makes calls."""
        end, pause = self.sim.now + seconds, 0.001
        while True:
            late = self.sim.now >= end
            if await holds():
                return
            if late:
                raise self.violation(f"{otherwise} after {seconds:g} s")
            await asyncio.sleep(pause := min(2 * pause, 1))

    async def surely[T](self, what: str, call: Callable[[Group], Awaitable[T]], group: str | None = None) -> T:
        """Repeats a call at random nodes until it succeeds. ``group`` replaces the group of this scene."""

        async def attempt() -> T:
            return await call(await self.working_handle(self.callers.at_nodes, group))

        return await self.callers.repeat(what, attempt)
