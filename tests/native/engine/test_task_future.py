"""A task must notice no difference between a ``TaskFuture`` and an ``asyncio.Future``."""

import asyncio
import contextvars
import gc
import weakref
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock, call

import pytest
import uvloop

from paxos.group.calls._caller import deliver
from paxos.group.tasks._pending import FutureMaker
from paxos.group.tasks.completion import Then

NAME: contextvars.ContextVar[int] = contextvars.ContextVar("name")
Loop = asyncio.AbstractEventLoop


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.Loop], ids=["asyncio", "uvloop"])
def loop(request: pytest.FixtureRequest) -> Iterator[Loop]:
    with asyncio.Runner(loop_factory=request.param, debug=False) as runner:
        yield runner.get_loop()


@pytest.fixture(params=["for_task", "__call__"])
def new_future(request: pytest.FixtureRequest, loop: Loop) -> Callable[[], Any]:
    """Each test also runs with plain futures, so asyncio itself confirms what it expects."""
    return lambda: getattr(FutureMaker(loop, lambda: None), request.param)(1.0)


def run_once(loop: Loop) -> None:
    loop.run_until_complete(asyncio.sleep(0))


class Waiters:
    """Tasks that each await a future, and then note their name and the outcome."""

    def __init__(self, loop: Loop, new_future: Callable[[], Any], count: int, task: Any = asyncio.Task) -> None:
        self.seen: list[tuple[int, object]] = []
        self.futures = [new_future() for _ in range(count)]
        self.tasks = [task(self._wait(name), loop=loop) for name in range(count)]
        run_once(loop)

    async def _wait(self, name: int) -> None:
        NAME.set(name)
        try:
            outcome = await self.futures[name]
        except BaseException as error:
            outcome = type(error), error.args
        self.seen.append((NAME.get(), outcome))


@pytest.mark.parametrize("task", [asyncio.Task, asyncio.tasks._PyTask])  # type: ignore[attr-defined]
def test_results_errors_and_cancellations(loop: Loop, new_future: Callable[[], Any], task: Any) -> None:
    waiters = Waiters(loop, new_future, 6, task)
    futures, fails = waiters.futures, Mock(side_effect=KeyError("k"))
    assert waiters.tasks[1].cancel("why")
    assert (futures[1].done(), futures[1].cancelled(), futures[1].cancel()) == (True, True, False)
    assert isinstance(futures[0], asyncio.Future), "anyio asks this before it cancels a task"
    assert (futures[0].done(), futures[0].cancelled()) == (False, False)
    completions = [futures[0], futures[1], futures[2], Then(futures[3], fails), futures[4], Then(futures[5], str)]
    forms: list[Any] = [None, None, fails, None, None, None]
    results: list[object] = [(1, 2), 1, 2, 3, None, 5]
    deliver(completions, forms, results, None)
    loop.run_until_complete(asyncio.gather(*waiters.tasks))
    error, cancelled = (KeyError, ("k",)), (asyncio.CancelledError, ("why",))
    assert dict(waiters.seen) == {0: (1, 2), 1: cancelled, 2: error, 3: error, 4: None, 5: "5"}
    with pytest.raises(asyncio.InvalidStateError):
        futures[0].set_result(0)


def test_an_outcome_may_come_before_the_await(loop: Loop, new_future: Callable[[], Any]) -> None:
    ready, failed, callback = new_future(), new_future(), Mock()
    with pytest.raises(asyncio.InvalidStateError):
        ready.result()
    ready.set_result((1,))
    failed.set_exception(KeyError())
    with pytest.raises(StopIteration) as end:
        next(ready.__await__())
    assert end.value.value == (1,)
    ready.add_done_callback(callback)

    async def story() -> None:
        assert await ready == (1,)
        with pytest.raises(KeyError):
            await failed

    loop.run_until_complete(story())
    callback.assert_called_once_with(ready)


def test_a_task_that_is_cancelled_after_its_result_does_not_go_on(loop: Loop, new_future: Callable[[], Any]) -> None:
    waiters = Waiters(loop, new_future, 2)
    deliver(waiters.futures, [None, None], [0, 1], None)
    waiters.tasks[1].cancel()
    run_once(loop)
    assert waiters.seen == [(0, 0), (1, (asyncio.CancelledError, ()))]


def test_each_callback_of_a_tracer_runs(loop: Loop, new_future: Callable[[], Any]) -> None:
    waiters, tracer = Waiters(loop, new_future, 2), Mock()
    waiters.futures[0].add_done_callback(tracer.first)
    waiters.futures[0].add_done_callback(tracer.second)
    deliver(waiters.futures, [None, None], [0, 1], None)
    run_once(loop)
    assert waiters.seen == [(0, 0), (1, 1)]
    assert tracer.mock_calls == [call.first(waiters.futures[0]), call.second(waiters.futures[0])]


def test_a_task_keeps_its_callback_if_its_completion_fails(loop: Loop, new_future: Callable[[], Any]) -> None:
    waiters = Waiters(loop, new_future, 2)
    broken = Mock(passes_to=waiters.futures[1], set_result=Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        deliver([waiters.futures[0], broken], [None, None], [0, 1], None)
    run_once(loop)
    waiters.futures[1].set_result("later")
    run_once(loop)
    assert waiters.seen == [(0, 0), (1, "later")]


def test_a_cycle_through_a_result_is_collected(new_future: Callable[[], Any]) -> None:
    result = Mock(future=new_future())
    result.future.set_result(result)
    gone = weakref.ref(result)
    del result
    gc.collect()
    assert gone() is None
