"""An asyncio event loop on simulated time.

:class:`SimLoop` is asyncio's own selector loop, but with a selector that never waits. A real loop sleeps in
``select(timeout)``. Here, ``select`` runs the simulated world instead, until the Python side of a node has work or the
timeout has passed in simulated time. So nothing ever sleeps, and a run depends only on the seed of its world.

There are no threads and no real file descriptors. ``asyncio.to_thread`` runs its function at once.
"""

import asyncio
import contextlib
import itertools
import math
import selectors
from asyncio import _get_running_loop  # asyncio exports it; it returns None outside a loop
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Executor
from typing import Any, Final

from paxos.errors import PaxosError
from paxos.group.tasks.completion import complete_with
from paxos.testing._sim import World
from paxos.testing.simthread import RUNNING, SimThread

#: Connects a new protocol to a path. Returns the transport and the protocol, or None if the path is not a simulated one.
type Connect = Callable[[Callable[[], Any], str], Awaitable[tuple[Any, Any] | None]]

SECOND: Final = 1_000_000_000
#: The shortest simulated time (ns) that one iteration of the loop takes. Because of this minimum, time also passes
#: while a test polls with ``sleep(0)``, as in a real loop.
ITERATION_NS: Final = 1_000
#: Simulated nodes get file descriptors from this number on. Real file descriptors are always lower.
FIRST_DESCRIPTOR: Final = 1 << 30


class NotEnded(AssertionError):
    """The work has not ended within its limit of simulated time."""


class NotSimulated(RuntimeError):
    """The test asked the simulated loop for something real: a socket, a pipe or a process."""


class Blocking(asyncio.Future[Any]):
    """A function returns this future if it would block a real thread. The simulated ``to_thread`` then waits for it."""


class _Selector(selectors.BaseSelector):
    """A selector that runs the simulated world instead of waiting."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.keys: dict[int, selectors.SelectorKey] = {}
        self.ready: dict[int, None] = {}  # an ordered set
        self.woken = False
        self.horizon = world.now
        self.check: Callable[[], None] = lambda: None
        self.open_for_self_pipe = True
        self.frozen = False

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        if not isinstance(fileobj, int) or fileobj < FIRST_DESCRIPTOR:
            if not self.open_for_self_pipe:
                raise NotSimulated(
                    "a simulated event loop has no sockets, pipes or processes; use the nodes of the cluster "
                    "(cluster.node(1)), and keep everything else that the test needs in memory"
                )
            fileobj = fileobj if isinstance(fileobj, int) else fileobj.fileno()
        self.keys[fileobj] = key = selectors.SelectorKey(fileobj, fileobj, events, data)
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        number = fileobj if isinstance(fileobj, int) else fileobj.fileno()
        self.ready.pop(number, None)
        return self.keys.pop(number)

    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        # Do not call unregister() and register() here: the loop would forget that the descriptor is ready.
        self.keys[fileobj] = key = self.keys[fileobj]._replace(events=events, data=data)
        return key

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self.keys

    def close(self) -> None:
        self.keys.clear()
        self.ready.clear()

    def refuse_real_descriptors(self) -> None:
        """Call this after the loop has registered its own pipe."""
        self.open_for_self_pipe = False

    def check_with(self, check: Callable[[], None]) -> None:
        self.check = check

    def allow_seconds(self, seconds: float) -> None:
        """Makes ``select`` raise NotEnded after this much more simulated time."""
        self.horizon = self.world.now + int(seconds * SECOND)

    def freeze(self) -> None:
        """Stops the simulated time for good."""
        self.frozen = True

    def wake(self) -> None:
        self.woken = True

    def interrupted(self) -> bool:
        return self.woken or bool(self.ready)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self.frozen:
            if timeout is None or timeout > 0:
                raise NotEnded("this simulation is over: no more time passes in it")
            return []
        self.check()
        world = self.world
        if not self.ready:
            until = self.horizon
            if timeout is not None:
                until = min(until, world.now + max(ITERATION_NS, math.ceil(timeout * SECOND)))
            self.woken = False
            late = not world.run(until, self.interrupted) and until >= self.horizon
            self.check()
            if late:
                raise NotEnded
        found = [(self.keys[number], selectors.EVENT_READ) for number in self.ready]
        self.ready.clear()
        return found


class _Ready(deque[asyncio.Handle]):
    """The callbacks that are due. All nodes share the loop, so it must skip the callbacks of a node that is paused or busy."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._nothing = asyncio.Handle(lambda: None, (), loop)
        self.thread: SimThread | None = None  # of the running callback; a command has its own context, without RUNNING

    def popleft(self) -> asyncio.Handle:
        handle = super().popleft()
        thread = self.thread = handle.get_context().get(RUNNING)
        return self._nothing if thread is not None and thread.defers(handle) else handle

    def end_iteration(self) -> None:
        self.thread = None


class SimLoop(asyncio.SelectorEventLoop):
    """The event loop of one simulated world. The code that creates the loop must also close it. A closed loop cannot be
    used again.

    ``failure`` is the first error in a callback, or in a task that no code waits for. Errors of this library do not
    count, because a proposal may fail while no code waits for its result.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._sim = _Selector(world)
        self._numbers = itertools.count(FIRST_DESCRIPTOR)
        self.failure: BaseException | None = None
        self._connect: Connect | None = None
        super().__init__(self._sim)
        self._ready = _Ready(self)
        self._sim.refuse_real_descriptors()
        self.set_exception_handler(self._unseen)

    def time(self) -> float:
        """The simulated time in seconds."""
        return self._world.now / SECOND

    def on_iteration(self, check: Callable[[], None]) -> None:
        """Makes the loop call ``check`` before and after each period of simulated time. An exception in ``check`` ends
        the run."""
        self._sim.check_with(check)

    def run_for(self, work: asyncio.Future[Any], seconds: float) -> Any:
        """Runs the loop until ``work`` is done, for at most this many simulated seconds.

        If ``work`` takes longer, raises :class:`NotEnded` with the place in the code where ``work`` waits.
        """
        self._sim.allow_seconds(seconds)
        try:
            return self.run_until_complete(work)
        except NotEnded as error:
            if error.args:
                raise
            raise NotEnded(f"not ended within {seconds:g} simulated seconds{_location(work)}") from None

    def abandon(self) -> None:
        """Cancels all tasks and closes the loop. Simulated time stands still while the tasks clean up."""
        self._sim.freeze()
        # Cancel the tasks in the order of their numbered names. all_tasks() returns a set, whose order differs between
        # processes.
        tasks = sorted(asyncio.all_tasks(self), key=lambda task: (len(task.get_name()), task.get_name()))
        for task in tasks:
            task.cancel()

        async def end() -> None:
            await asyncio.gather(*tasks, return_exceptions=True)
            await self.shutdown_asyncgens()

        with contextlib.suppress(NotEnded):
            self.run_until_complete(end())
        self.close()

    # -- descriptors of simulated nodes

    def descriptor(self) -> int:
        """Returns a new descriptor for a simulated node, which ``add_reader`` accepts."""
        return next(self._numbers)

    def mark_ready(self, number: int) -> None:
        """Marks a descriptor as readable. The next iteration of the loop calls its reader once."""
        if number in self._sim.keys:
            self._sim.ready[number] = None

    def wake(self) -> None:
        """Makes the loop handle the callbacks that were scheduled while the simulated world was running."""
        self._sim.wake()

    def resume(self, thread: SimThread) -> None:
        """Runs the callbacks that have waited for the thread of a node, before its newer ones."""
        self._ready.extendleft(reversed(thread.take_deferred()))
        self.wake()

    def simulate_clients(self, connect: Connect, random_bytes: Callable[[int], bytes]) -> None:
        """Gives the clients in this loop their connections, and the source of their ids."""
        self._connect = connect
        self.random_bytes = random_bytes

    @property
    def running_thread(self) -> SimThread | None:
        """The thread of the node whose callback runs now."""
        return self._ready.thread

    # -- differences from asyncio's loop

    def _run_once(self) -> None:
        self._ready.end_iteration()
        super()._run_once()  # type: ignore[misc]

    async def create_unix_connection(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], path: str, **options: Any
    ) -> tuple[Any, Any]:
        """Connects a client to a simulated node. Raises NotSimulated for any other path."""
        if self._connect is None or (made := await self._connect(protocol_factory, path)) is None:
            raise NotSimulated(f"a simulated event loop has no socket {path!r}; get a client from cluster.connect()")
        return made

    def run_in_executor[*Ts, T](
        self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        """Runs the function at once, without a thread. With threads, the order of events would not depend only on the
        seed."""
        future: asyncio.Future[T] = self.create_future()
        try:
            result = func(*args)
        except Exception as error:
            complete_with(future, error)
        else:
            if isinstance(result, Blocking):
                return result
            future.set_result(result)
        return future

    def _unseen(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if error is None:
            self.default_exception_handler(context)
        elif self.failure is None and not isinstance(error, PaxosError):
            self.failure = error


def take_time(seconds: float) -> None:
    """Like ``time.sleep`` in a command, a timer or ``apply``, but in simulated time. See ``World.take_time``.

    It does nothing outside the thread of a node of a ``SimCluster``. With ``own_thread``, use ``hang_while``.
    """
    loop = _get_running_loop()
    if seconds and isinstance(loop, SimLoop) and loop.running_thread is not None:
        loop.running_thread.take_time(seconds)


def _location(work: asyncio.Future[Any]) -> str:
    """Describes the place in the code where a task is waiting."""
    if not isinstance(work, asyncio.Task):
        return ""
    frame = next(iter(work.get_stack(limit=1)), None)
    if frame is None:
        return ""
    return f"; it waits in {frame.f_code.co_qualname}, {frame.f_code.co_filename}:{frame.f_lineno}"
