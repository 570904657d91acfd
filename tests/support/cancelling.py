"""Cancels a call at each of its awaits, once and twice.

    async for cut in at_every_await(lambda: queue.get()):
        ...  # check that nothing is left behind, and prepare the next run

An await has two *moments*: the task begins to wait, and the awaited result has come but the task has not got it yet. The moments
of the tasks that the call starts count, too. Only the task of the call is cancelled.
"""

import asyncio
import contextvars
import itertools
import types
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Generator
from dataclasses import dataclass
from typing import Any

Call = Callable[[], Coroutine[Any, Any, Any]]


@dataclass
class Cut:
    """One run of a call. It was to be cancelled at the moments ``at``."""

    at: Collection[int]
    task: asyncio.Task[Any]
    moments: int = 0
    cancellations: int = 0

    @property
    def cancelled(self) -> bool:
        return self.task.cancelled()

    @property
    def result(self) -> Any:
        return self.task.result()

    def moment(self, _: object = None) -> None:
        if self.moments in self.at:
            self.cancellations += self.task.cancel()
        self.moments += 1


_cut: contextvars.ContextVar[Cut] = contextvars.ContextVar("cut")


@types.coroutine
def _steps(work: Coroutine[Any, Any, Any], cut: Cut) -> Generator[Any, None, Any]:
    error: BaseException | None = None
    while True:
        try:
            awaited = work.send(None) if error is None else work.throw(error)
        except StopIteration as end:
            return end.value
        cut.moment()
        if awaited is not None:
            awaited.add_done_callback(cut.moment)  # it runs before the task wakes
        try:
            error = None
            yield awaited
        except BaseException as thrown:
            error = thrown


async def _counted(work: Coroutine[Any, Any, Any]) -> Any:
    return await _steps(work, _cut.get())


def _new_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    if _cut.get(None) is None or options.get("context") is not None:
        return asyncio.Task(work, loop=loop, **options)
    task = asyncio.Task(_counted(work), loop=loop, **options)
    task.add_done_callback(lambda _: work.close())  # a task may be cancelled before its first step
    return task


async def cancel_at(call: Call, *at: int) -> Cut:
    """Runs a call in a task, and cancels it at these moments, which count from 0. Raises the other errors of the call.

    The call must end by itself if it has fewer moments.
    """
    loop, context = asyncio.get_running_loop(), contextvars.copy_context()
    loop.set_task_factory(_new_task)
    cut = Cut(at, asyncio.Task(_counted(call()), context=context))
    context.run(_cut.set, cut)
    await asyncio.wait([cut.task])
    if not cut.cancelled:
        cut.task.result()
    return cut


async def at_every_await(call: Call, *, twice: bool = True) -> AsyncIterator[Cut]:
    """Runs a call again and again, and yields after each run. The last run is not cancelled, so it must end by itself.

    With ``twice``, each first cancellation is also tried with a second one at each later moment.
    """
    for first in itertools.count():
        yield (cut := await cancel_at(call, first))
        if not cut.cancellations:
            assert first, "the call has never waited"
            return
        for second in itertools.count(first + 1) if twice else ():
            yield (cut := await cancel_at(call, first, second))
            if cut.cancellations < 2:
                break
