"""Tasks that wake through one callback must notice no difference from ``Future.set_result``.

Each story runs in both ways, so asyncio and uvloop themselves confirm what it expects.
"""

import asyncio
import contextvars
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop

from paxos.group.tasks.completion import ChunkCompletion, Many, Then, complete
from paxos.native.engine._receiver import Callers

Answer = Callable[[Sequence[Any]], None]
NAME: contextvars.ContextVar[int] = contextvars.ContextVar("name")


def together(callers: Sequence[Any], gather: Any = None) -> None:
    """Gives each caller its index, as the result of one instance."""
    waiting = Callers()
    waiting.gather = gather or Mock()
    for seq, caller in enumerate(callers):
        waiting.add_waiting(seq, caller, 0)
    waiting.answer_all([range(len(callers))], [(seq, 0, seq, 1) for seq in range(len(callers))])


@pytest.mark.parametrize("place", [(1, 0), (0, 2)])
def test_results_that_lack_the_place_of_a_caller_are_an_error(place: tuple[int, int]) -> None:
    waiting = Callers()
    waiting.add_waiting(0, Mock(), 0)
    with pytest.raises(IndexError):
        waiting.answer_all([["a", "b"]], [(0, *place, 1)])


def one_by_one(callers: Sequence[Any]) -> None:
    for index, caller in enumerate(callers):
        complete(caller, index)


both_ways = pytest.mark.parametrize("answer", [together, one_by_one])


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.Loop], ids=["asyncio", "uvloop"])
def loop(request: pytest.FixtureRequest) -> Iterator[asyncio.AbstractEventLoop]:
    with asyncio.Runner(loop_factory=request.param, debug=False) as runner:
        yield runner.get_loop()


def run_once(loop: asyncio.AbstractEventLoop) -> None:
    loop.run_until_complete(asyncio.sleep(0))


class Tasks:
    """Tasks that each wait for a future, and then note the name in their context."""

    def __init__(self, loop: asyncio.AbstractEventLoop, count: int) -> None:
        self.seen: list[object] = []
        self.futures = [loop.create_future() for _ in range(count)]
        self.tasks = [loop.create_task(self.wait(i)) for i in range(count)]
        run_once(loop)

    async def wait(self, name: int) -> object:
        NAME.set(name)
        result = await self.futures[name]
        assert asyncio.current_task() is self.tasks[name]
        self.seen.append(NAME.get())
        return result


@both_ways
def test_tasks_wake_in_order_and_in_their_contexts(loop: asyncio.AbstractEventLoop, answer: Answer) -> None:
    t = Tasks(loop, 7)
    t.futures[1].add_done_callback(lambda _: t.seen.append("second callback"))
    callers: list[Any] = t.futures.copy()
    callers[3] = ChunkCompletion(Many(t.futures[3], 1), 0, 1)
    callers[5] = Then(t.futures[5], str)
    loop.call_soon(t.seen.append, "before")
    answer(callers)
    loop.call_soon(t.seen.append, "after")
    assert not t.seen
    run_once(loop)
    assert t.seen == ["before", 0, 1, "second callback", 2, 3, 4, 5, 6, "after"]
    assert [task.result() for task in t.tasks] == [0, 1, 2, [3], 4, "5", 6]


@both_ways
def test_a_task_can_be_cancelled_before_and_after_its_result(loop: asyncio.AbstractEventLoop, answer: Answer) -> None:
    t = Tasks(loop, 4)
    t.tasks[1].cancel()
    answer(t.futures)
    t.tasks[2].cancel()
    run_once(loop)
    assert t.seen == [0, 3]
    assert [task.cancelled() for task in t.tasks] == [False, True, True, False]


@both_ways
def test_the_loop_gets_the_error_of_a_callback(loop: asyncio.AbstractEventLoop, answer: Answer) -> None:
    t, failing, error = Tasks(loop, 1), loop.create_future(), ValueError()
    loop.set_exception_handler(lambda _, context: t.seen.append(context["exception"]))
    failing.add_done_callback(Mock(side_effect=error))
    answer([failing, *t.futures])
    run_once(loop)
    assert t.seen == [error, 0]


@both_ways
def test_after_ctrl_c_in_a_callback_the_other_tasks_still_wake(loop: asyncio.AbstractEventLoop, answer: Answer) -> None:
    t, failing = Tasks(loop, 2), loop.create_future()
    failing.add_done_callback(Mock(side_effect=KeyboardInterrupt))
    answer([t.futures[0], failing, t.futures[1]])
    with pytest.raises(KeyboardInterrupt):
        run_once(loop)
    run_once(loop)
    assert t.seen == [0, 1]


@both_ways
def test_after_ctrl_c_in_decoding_the_task_can_be_cancelled(loop: asyncio.AbstractEventLoop, answer: Answer) -> None:
    t = Tasks(loop, 2)
    with pytest.raises(KeyboardInterrupt):
        answer([t.futures[0], Then(t.futures[1], Mock(side_effect=KeyboardInterrupt))])
    t.tasks[1].cancel()
    run_once(loop)
    assert t.seen == [0]
    assert t.tasks[1].cancelled()


@pytest.mark.parametrize(("debug", "seen"), [(False, ["True", 0, 1, 2, "False"]), (True, [0, 1, 2])])
def test_the_tasks_are_one_burst_except_in_debug_mode(
    loop: asyncio.AbstractEventLoop, debug: bool, seen: list[object]
) -> None:
    loop.set_debug(debug)
    t = Tasks(loop, 3)
    together([*t.futures[:2], Then(t.futures[2], str)], lambda begin: t.seen.append(str(begin)))
    run_once(loop)
    assert t.seen == seen


@both_ways
def test_a_callback_without_a_context_runs(loop: asyncio.AbstractEventLoop, answer: Answer) -> None:
    t, future = Tasks(loop, 2), loop.create_future()
    future.add_done_callback(lambda _: t.seen.append("callback"), context=None)
    answer([t.futures[0], future, t.futures[1]])
    run_once(loop)
    assert t.seen == [0, "callback", 1]


def test_ctrl_c_ends_the_burst(loop: asyncio.AbstractEventLoop) -> None:
    t, failing = Tasks(loop, 1), loop.create_future()
    failing.add_done_callback(Mock(side_effect=KeyboardInterrupt))
    together([failing, *t.futures], lambda begin: t.seen.append(str(begin)))
    with pytest.raises(KeyboardInterrupt):
        run_once(loop)
    run_once(loop)
    assert t.seen == ["True", "False", "True", 0, "False"]
