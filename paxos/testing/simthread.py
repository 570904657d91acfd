"""The Python thread of a simulated node. It does no work while it is paused, or while slow code keeps it busy."""

import asyncio
from contextvars import Context, ContextVar, copy_context
from typing import Final

from paxos.testing._sim import World

#: The thread whose code runs now. Callbacks and tasks inherit it from the code that has scheduled them.
RUNNING: Final[ContextVar[SimThread]] = ContextVar("running")


class SimThread:
    """The thread of one process. The tasks of a test do not belong to it, even if they call its node."""

    def __init__(self, world: World, index: int) -> None:
        self._world, self._index = world, index
        self._deferred: dict[int, asyncio.Handle] = {}  # by id(), because a reader is due again and again
        self._has_ended = False

    def new_context(self) -> Context:
        """Returns a context whose code belongs to this thread."""
        context = copy_context()
        context.run(RUNNING.set, self)
        return context

    def take_time(self, seconds: float) -> None:
        if not self._has_ended:
            self._world.take_time(self._index, round(seconds * 1e9))

    def defers(self, handle: asyncio.Handle) -> bool:
        """Returns whether a callback must wait. If so, keeps it for :meth:`take_deferred`."""
        if self._has_ended or not self._world.must_wait(self._index):
            return False
        self._deferred[id(handle)] = handle
        return True

    def take_deferred(self) -> list[asyncio.Handle]:
        deferred, self._deferred = self._deferred, {}
        return list(deferred.values())

    def end(self) -> None:
        """Lets the remaining callbacks clean up, whatever the next process of the node does."""
        self._has_ended = True
