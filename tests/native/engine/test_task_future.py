"""A task must notice no difference between a ``TaskFuture`` and an ``asyncio.Future``, in the loop or in a ``Turn``."""

from __future__ import annotations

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
from paxos.native.engine._wakeups import Turn

NAME: contextvars.ContextVar[int] = contextvars.ContextVar("name")
Loop = asyncio.AbstractEventLoop


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.Loop], ids=["asyncio", "uvloop"])
def loop(request: pytest.FixtureRequest) -> Iterator[Loop]:
    with asyncio.Runner(loop_factory=request.param, debug=False) as runner:
        yield runner.get_loop()


@pytest.fixture(params=["for_task", "__call__"])
def new_future(request: pytest.FixtureRequest, loop: Loop) -> Callable[[], Any]:
    """Each test also runs with plain futures, so asyncio itself confirms what it expects."""
    return lambda: getattr(FutureMaker(loop), request.param)(1.0)


def run_once(loop: Loop) -> None:
    loop.run_until_complete(asyncio.sleep(0))


def in_callback(loop: Loop, work: Callable[[], object]) -> Any:
    """Calls ``work`` as the loop calls a reader."""
    found = []
    loop.call_soon(lambda: found.append(work()))
    run_once(loop)
    return found[0]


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
@pytest.mark.parametrize("in_turn", [False, True])
def test_results_errors_and_cancellations(loop: Loop, new_future: Callable[[], Any], task: Any, in_turn: bool) -> None:
    waiters, turn = Waiters(loop, new_future, 6, task), Turn()
    futures, fails = waiters.futures, Mock(side_effect=KeyError("k"))
    assert waiters.tasks[1].cancel("why")
    assert (futures[1].done(), futures[1].cancelled(), futures[1].cancel()) == (True, True, False)
    assert (futures[0].done(), futures[0].cancelled()) == (False, False)
    completions = [futures[0], futures[1], futures[2], Then(futures[3], fails), futures[4], Then(futures[5], str)]
    forms: list[Any] = [None, None, fails, None, None, None]
    results: list[object] = [(1, 2), 1, 2, 3, None, 5]
    in_callback(
        loop, lambda: turn.run(loop, lambda: deliver(completions, forms, results, None, turn if in_turn else None))
    )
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
    deliver(waiters.futures, [None, None], [0, 1], None, None)
    waiters.tasks[1].cancel()
    run_once(loop)
    assert waiters.seen == [(0, 0), (1, (asyncio.CancelledError, ()))]


def test_each_callback_of_a_tracer_runs(loop: Loop, new_future: Callable[[], Any]) -> None:
    waiters, tracer = Waiters(loop, new_future, 2), Mock()
    waiters.futures[0].add_done_callback(tracer.first)
    waiters.futures[0].add_done_callback(tracer.second)
    deliver(waiters.futures, [None, None], [0, 1], None, None)
    run_once(loop)
    assert waiters.seen == [(0, 0), (1, 1)]
    assert tracer.mock_calls == [call.first(waiters.futures[0]), call.second(waiters.futures[0])]


def test_a_task_keeps_its_callback_if_its_completion_fails(loop: Loop, new_future: Callable[[], Any]) -> None:
    waiters = Waiters(loop, new_future, 2)
    broken = Mock(passes_to=waiters.futures[1], set_result=Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        deliver([waiters.futures[0], broken], [None, None], [0, 1], None, None)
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


# ---- turns ----


def test_a_turn_runs_the_tasks_after_its_work_and_gathers_their_calls(
    loop: Loop, new_future: Callable[[], Any]
) -> None:
    waiters, turn, gather = Waiters(loop, new_future, 3), Turn(), []

    def note(begin: bool) -> None:
        gather.append((begin, len(waiters.seen)))

    def work() -> None:
        deliver(waiters.futures[:1], [None], [0], note, turn)
        assert turn.run(loop, lambda: deliver(waiters.futures[1:], [None, None], [1, 2], note, turn)) == 0
        assert not waiters.seen

    assert in_callback(loop, lambda: (turn.run(loop, work), waiters.seen.copy())) == (3, [(0, 0), (1, 1), (2, 2)])
    assert gather == [(True, 0), (False, 3)]
    assert turn.run(loop, Mock()) == 0


@pytest.mark.parametrize("reason", ["debug", "in a task", "outside", "exception"])
def test_the_loop_wakes_the_tasks_if_the_turn_cannot(loop: Loop, new_future: Callable[[], Any], reason: str) -> None:
    waiters, turn = Waiters(loop, new_future, 1), Turn()
    loop.set_debug(reason == "debug")

    def work() -> None:
        deliver(waiters.futures, [None], [0], None, turn)
        if reason == "exception":
            raise KeyError

    def run() -> None:
        try:
            work() if reason == "outside" else turn.run(loop, work)
        except KeyError:
            assert reason == "exception"
        assert not waiters.seen

    async def in_task() -> None:
        run()

    loop.run_until_complete(in_task()) if reason == "in a task" else in_callback(loop, run)
    run_once(loop)
    assert waiters.seen == [(0, 0)]
