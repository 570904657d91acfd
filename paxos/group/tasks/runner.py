"""Runs the coroutines of a node or of a group. Work with several steps is written as such a coroutine.

These are not the tasks of asyncio, for three reasons. A ``SyncNode`` has no event loop. The steps of a group must wait while
its ``apply`` runs on another thread. And a simulated node must stop between two steps when it is paused or killed.

Every step is a callback of a :class:`~paxos.group.tasks.background.Background`. So it runs on the applying thread, between two
instances. A task can await only the awaitables of this module.

User calls must not wait for these steps, and clients have no ``Background``. So :func:`run_call` runs the coroutines of calls.
"""

from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable
from functools import partial
from typing import Any, Final, Self

from paxos.alarm import ends_process
from paxos.errors import PaxosError
from paxos.group.tasks._pending import CallFuture
from paxos.group.tasks._pending import run_call as run_call
from paxos.group.tasks.background import Background
from paxos.group.tasks.completion import FOREVER_NS, Completion, complete, complete_with
from paxos.group.tasks.retry import FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS
from paxos.logger import logger

#: A task that catches the error of ``Tasks.close`` may await this many more times. Then it is ended by force.
MOST_AWAITS_AFTER_CLOSE: Final = 100
#: The minimum delay in seconds when re-arming a timer that fired before its deadline on the node's clock.
SHORTEST_TIMER_SECONDS: Final = 0.001


class _Wait:
    """The event that a task awaits: a wake-up by the owner of ``waiters``, a deadline, or a delay in seconds."""

    __slots__ = ("deadline", "future", "seconds", "task", "waiters")

    def __init__(
        self,
        waiters: list[_Wait] | None = None,
        deadline: int | None = None,
        *,
        seconds: float | None = None,
        future: Future[Any] | None = None,
    ) -> None:
        self.waiters = waiters
        self.deadline = deadline
        self.seconds = seconds
        self.future = future
        self.task: Task | None = None  # None after the wait has ended, so that a timer keeps nothing alive

    def __await__(self) -> Generator[_Wait, bool, bool]:
        """Returns False if the wait has timed out."""
        return (yield self)

    def end(self) -> None:
        if self.waiters is not None and self in self.waiters:
            self.waiters.remove(self)
        self.task = self.waiters = self.future = None


def _wake(waiters: list[_Wait]) -> None:
    for wait in tuple(waiters):
        if (task := wait.task) is not None:
            task.wake(wait)


class Future[T](CallFuture[T]):
    """An outcome that tasks, or one call, can await. It is a ``Completion``, and may be completed on any thread.

    A waiting task continues in a later step, never inside ``set_result``. Outcomes after the first are ignored.
    """

    __slots__ = ()

    def _wake_tasks(self) -> None:
        _wake(self._waiters)

    async def wait(self, deadline: int | None = None) -> bool:
        """Waits until the future is done, or until ``deadline`` (ns on the node's clock). Returns whether it is done."""
        if not self._has_outcome:
            await _Wait(self._waiters, deadline, future=self)
        return self.done()

    async def error(self) -> BaseException | None:
        """Waits until the future is done. Returns its error, or None. Only the error of ``Tasks.close`` is raised."""
        await self.wait()
        return self._error


class Signal:
    """Wakes the tasks that wait for a change, so that they need not poll. Use it on the applying thread only."""

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: list[_Wait] = []

    def notify(self) -> None:
        """Wakes the tasks that wait now. They continue in later steps."""
        if self._waiters:
            _wake(self._waiters)

    async def wait(self, deadline: int | None = None) -> bool:
        """Waits for the next ``notify``. Returns False if ``deadline`` (ns on the node's clock) has come first."""
        return await _Wait(self._waiters, deadline)

    async def until(self, condition: Callable[[], object], deadline: int | None = None) -> bool:
        """Waits until ``condition`` holds, and tests it after each ``notify``. Returns False if it does not hold at
        ``deadline``."""
        while not condition():
            if not await self.wait(deadline):
                return bool(condition())
        return True


class _All:
    """The completion that all coroutines of ``Tasks.gather`` share."""

    def __init__(self) -> None:
        self.changed = Signal()
        self.ended = 0
        self.error: BaseException | None = None

    def done(self) -> bool:
        return self.error is not None

    def set_result(self, result: object, /) -> None:
        self.ended += 1
        self.changed.notify()

    def set_exception(self, error: BaseException, /) -> None:
        self.error = error
        self.changed.notify()


class Task:
    """A coroutine that ``Tasks.start`` has started. Its owner uses only ``done`` and ``cancel``."""

    __slots__ = ("_cancelled", "_completion", "_coroutine", "_running", "_tasks", "_wait")

    def __init__(self, tasks: Tasks, coroutine: Coroutine[Any, Any, object], completion: Completion | None) -> None:
        self._tasks = tasks
        self._coroutine: Coroutine[Any, Any, object] | None = coroutine
        self._completion = completion
        self._wait: _Wait | None = None  # None before the first step, and during a step
        self._running = False
        self._cancelled = False

    def done(self) -> bool:
        """Returns whether the task has ended, or was cancelled."""
        return self._coroutine is None or self._cancelled

    def awaited(self) -> bool:
        """Returns whether a caller waits for the outcome."""
        return self._completion is not None and not self.done()

    def cancel(self) -> None:
        """Ends the task at its present ``await``. Its ``finally`` blocks run in a later step. Its completion gets no
        outcome. May be called on any thread."""
        if not self.done():
            self._cancelled = True
            self._tasks.background.soon(self.step)

    def wake(self, wait: _Wait) -> None:
        """Schedules the step that follows ``wait``."""
        self._tasks.background.soon(partial(_resume, wait, True))

    def step(self, value: bool | None = None) -> None:
        """Runs the coroutine up to its next ``await``. After ``Tasks.close``, runs it to its end."""
        coroutine, tasks = self._coroutine, self._tasks
        if coroutine is None or self._running:
            return
        self._end_wait()
        self._running = True
        try:
            if not (tasks.closed or self._is_unwanted()):
                wait = coroutine.send(value)
                if not (tasks.closed or self._cancelled):  # the step itself may have changed these
                    self._begin_wait(wait)
                    return
            if tasks.closed and not self._is_unwanted():
                for _ in range(MOST_AWAITS_AFTER_CLOSE):
                    coroutine.throw(tasks.closing_error())
                self._finish(None, tasks.closing_error())
            self._finish(None, None, silently=True)
        except StopIteration as stop:
            self._finish(stop.value, None)
        except BaseException as error:
            self._finish(None, error)
            if ends_process(error):
                raise
        finally:
            self._running = False

    def _is_unwanted(self) -> bool:
        return self._cancelled or self._tasks.abandoned or (self._completion is not None and self._completion.done())

    def _begin_wait(self, wait: object) -> None:
        if isinstance(wait, Future):
            wait = _Wait(wait._waiters, future=wait)
        if not isinstance(wait, _Wait):
            raise TypeError(
                f"a task of a node has awaited {wait!r}, but it can await only what paxos.group.tasks offers"
            )
        wait.task, self._wait = self, wait
        if wait.waiters is not None:
            wait.waiters.append(wait)
        if wait.future is not None and wait.future.done():  # another thread has just completed it
            self.wake(wait)
        elif wait.seconds is not None:
            self._tasks.background.later(wait.seconds, partial(_resume, wait, False))
        elif wait.deadline is not None:
            self.set_timer(wait, 0.0)

    def set_timer(self, wait: _Wait, shortest: float) -> None:
        """Sets a timer for the deadline of ``wait``."""
        assert wait.deadline is not None
        left = wait.deadline - self._tasks.now()
        if left <= 0:
            self._tasks.background.soon(partial(_resume, wait, False))
        elif left < FOREVER_NS // 2:  # a timer cannot be removed, so set none for an infinite deadline
            self._tasks.background.later(max(left / 1e9, shortest), partial(_check_deadline, wait))

    def _end_wait(self) -> None:
        if self._wait is not None:
            self._wait.end()
            self._wait = None

    def _finish(self, result: object, error: BaseException | None, *, silently: bool = False) -> None:
        tasks, coroutine, completion = self._tasks, self._coroutine, self._completion
        self._coroutine = self._completion = None
        tasks.forget(self)
        if coroutine is not None:
            coroutine.close()
        if silently or tasks.abandoned:
            return
        if error is None:
            if completion is not None:
                complete(completion, result)
        elif completion is not None and not completion.done():
            # The frames of a traceback may refer to their error, which would be a cycle of references.
            complete_with(completion, error.with_traceback(None) if isinstance(error, PaxosError) else error)
        elif not ends_process(error) and not (tasks.closed and isinstance(error, PaxosError)):
            tasks.report(error)


def _resume(wait: _Wait, woken: bool) -> None:
    if wait.task is not None:
        wait.task.step(woken)


def _check_deadline(wait: _Wait) -> None:
    """Ends the wait, or sets the timer again. Timers do not use the node's clock, so they may fire a little early."""
    if wait.task is not None:
        wait.task.set_timer(wait, SHORTEST_TIMER_SECONDS)


def _log(error: BaseException) -> None:
    """Replaces ``Tasks.report`` after closing, to break the reference cycle between the tasks and their owner."""
    logger.error("a bug, please report it: a task raised %r after its end", error, exc_info=error)


class Tasks:
    """The tasks of one owner: a node or a group. An idle object has no timer.

    ``now`` returns the node's clock in ns. ``report`` gets the exceptions of tasks for which no caller waits. ``start`` may
    be called on any thread. Call ``close`` and ``abandon`` on the applying thread, or after that thread has ended.
    """

    __slots__ = ("__weakref__", "_make_error", "_tasks", "abandoned", "background", "now", "report")

    def __init__(
        self, background: Background, now: Callable[[], int], report: Callable[[BaseException], object]
    ) -> None:
        self.background = background
        self.now = now
        self.report = report
        self.abandoned = False
        self._make_error: Callable[[], BaseException] | None = None
        self._tasks: dict[Task, None] = {}  # an ordered set, so that `close` is deterministic

    def __len__(self) -> int:
        """The number of tasks that have not ended."""
        return len(self._tasks)

    @property
    def closed(self) -> bool:
        """Whether ``close`` or ``abandon`` was called."""
        return self._make_error is not None or self.abandoned

    def awaited(self) -> bool:
        """Returns whether a caller waits for one of the tasks. May be called on any thread."""
        return any(task.awaited() for task in self._tasks.copy())

    def start(self, coroutine: Coroutine[Any, Any, object], completion: Completion | None = None) -> Task:
        """Runs ``coroutine``, beginning in a later step. ``completion`` gets its result or its error.

        If the owner of ``completion`` cancels it, the task ends instead of running its next step.
        """
        task = Task(self, coroutine, completion)
        self._tasks[task] = None
        if not self.closed:
            self.background.soon(task.step)
        elif self._tasks.pop(task, False) is None:  # otherwise `close` has just taken the task, on another thread
            task.step()
        return task

    def future(self) -> Future[Any]:
        """Returns a new future."""
        return Future()

    async def sleep(self, seconds: float) -> None:
        """Waits for at least ``seconds``."""
        await _Wait(seconds=seconds)

    async def run[T](self, work: Callable[[], T]) -> T:
        """Calls ``work``, which may block, on a background thread. Returns its result, or raises its error.

        If the task ends meanwhile, ``work`` still runs to its end.
        """
        return await self.submit(work)

    def submit[T](self, work: Callable[[], T]) -> Future[T]:
        """Like ``run``, but begins ``work`` now, and needs no task. After ``close``, ``work`` does not run."""
        future: Future[T] = Future()
        if not self.closed:
            self.background.run(work, future.settle)
        return future

    async def gather(self, coroutines: Iterable[Coroutine[Any, Any, object]]) -> None:
        """Runs coroutines concurrently, until all have ended. The first error cancels the others, and is raised."""
        all_ = _All()
        children = [self.start(coroutine, all_) for coroutine in coroutines]
        try:
            await all_.changed.until(lambda: all_.error is not None or all_.ended == len(children))
        finally:
            for child in children:
                child.cancel()
        if all_.error is not None:
            raise all_.error

    def attempts(
        self, deadline: int, first: float = FIRST_PAUSE_SECONDS, most: float = LONGEST_PAUSE_SECONDS
    ) -> AsyncIterator[None]:
        """Returns an iterator for polling with ``async for``. It yields immediately, and last at ``deadline`` (ns). The pauses
        double from ``first`` to ``most`` seconds. To retry a write, use :class:`paxos.group.tasks.retry.Retry`."""
        return _Polling(self, deadline, first, most)

    def close(self, make_error: Callable[[], BaseException]) -> None:
        """Ends all tasks now: each gets ``make_error()`` at its present ``await``, and again at each later one.

        Later calls of ``start`` fail at once with this error.
        """
        if not self.closed:
            self._make_error = make_error
            self._end_all()
            self.report = _log

    def abandon(self) -> None:
        """Ends all tasks of a simulated node that was killed. No completion gets an outcome, and nothing is reported.

        Python cannot free a coroutine without running its ``finally`` blocks. They run now, and not at a moment that the
        garbage collector chooses. They can start no work and no task, and the killed engine ignores them.
        """
        if self.closed:
            return  # later calls must still get the error of `close`
        self.abandoned = True
        self._end_all()
        self.report = _log

    def _end_all(self) -> None:
        for task in list(self._tasks):
            if self._tasks.pop(task, False) is None:
                task.step()

    def closing_error(self) -> BaseException:
        """Returns a new error of the type that ``close`` was given."""
        assert self._make_error is not None
        return self._make_error()

    def forget(self, task: Task) -> None:
        """A task calls this when it ends."""
        self._tasks.pop(task, None)


class _Polling:
    """The iterator of ``Tasks.attempts``. It is not a generator, because asyncio would finalize a generator in its own loop."""

    __slots__ = ("_begun", "_deadline", "_most", "_pause", "_tasks")

    def __init__(self, tasks: Tasks, deadline: int, first: float, most: float) -> None:
        self._tasks = tasks
        self._deadline = deadline
        self._pause = first
        self._most = most
        self._begun = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> None:
        if self._begun:
            now = self._tasks.now()
            if now >= self._deadline:
                raise StopAsyncIteration
            await _Wait(deadline=min(now + int(self._pause * 1e9), self._deadline))
            self._pause = min(2 * self._pause, self._most)
        self._begun = True
