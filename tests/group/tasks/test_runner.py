"""The runner of coroutines."""

import asyncio
import contextlib
import gc
import threading
import weakref
from collections.abc import Callable, Generator
from concurrent.futures import Future as Outcome

import pytest

from paxos.errors import NodeClosed, NotAvailable, OutcomeUnknown
from paxos.group.tasks.background import Shared, Threads
from paxos.group.tasks.completion import FOREVER_NS, NOBODY, ThreadFuture, complete, complete_raised
from paxos.group.tasks.runner import Future, Signal, Tasks, run_call
from virtual_time import SECOND, VirtualTime, raise_it


def closed() -> NodeClosed:
    return NodeClosed("closed")


class Rig:
    def __init__(self) -> None:
        self.time = VirtualTime()
        self.reported: list[BaseException] = []
        self.tasks = self.time.tasks(self.reported.append)
        self.outcome: Outcome[object] = Outcome()
        self.seen: list[object] = []

    async def sleeper(self) -> None:
        try:
            await self.tasks.sleep(1)
            self.seen.append("woke")
        finally:
            self.seen.append("finally")


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_a_task_begins_later_and_its_result_goes_to_the_completion(rig: Rig) -> None:
    async def work() -> int:
        rig.seen.append("begun")
        await rig.tasks.sleep(2)
        return await rig.tasks.run(lambda: 7)

    task = rig.tasks.start(work(), rig.outcome)
    assert not rig.seen
    rig.time.until(task.done)
    assert (rig.outcome.result(0), rig.time.now, len(rig.tasks), rig.time.due) == (7, 3 * SECOND, 0, [])


def test_an_error_goes_to_the_completion_or_else_is_reported(rig: Rig) -> None:
    rig.tasks.start(rig.tasks.run(lambda: 1 // 0), rig.outcome)
    rig.tasks.start(rig.tasks.run(lambda: int("x")))
    rig.time.deliver()
    assert isinstance(rig.outcome.exception(0), ZeroDivisionError)
    assert [type(error) for error in rig.reported] == [ValueError]


def test_ctrl_c_in_a_task_ends_the_process(rig: Rig) -> None:
    async def work() -> None:
        raise KeyboardInterrupt

    rig.tasks.start(work())
    with pytest.raises(KeyboardInterrupt):
        rig.time.deliver()


def test_a_task_cannot_await_asyncio(rig: Rig) -> None:
    rig.tasks.start(asyncio.sleep(0), rig.outcome)
    rig.time.deliver()
    assert isinstance(rig.outcome.exception(0), TypeError)


def test_waiters_continue_after_set_result_and_the_first_outcome_counts(rig: Rig) -> None:
    future = rig.tasks.future()

    async def work() -> None:
        rig.seen.append(await future)

    rig.tasks.start(work())
    rig.tasks.start(work())
    rig.time.deliver()
    future.set_result(1)
    future.set_exception(ValueError())
    assert not rig.seen
    rig.time.deliver()
    assert rig.seen == [1, 1]


def test_the_timer_of_an_ended_wait_does_not_end_the_next_one(rig: Rig) -> None:
    first, second = rig.tasks.future(), rig.tasks.future()

    async def work() -> object:
        return await first.wait(2 * SECOND), await second.wait(5 * SECOND), rig.time.now

    rig.tasks.start(work(), rig.outcome)
    rig.time.deliver()
    first.set_result(None)
    rig.time.until(rig.outcome.done)
    assert rig.outcome.result() == (True, False, 5 * SECOND)


def test_a_deadline_is_on_the_clock_of_the_node(rig: Rig) -> None:
    tasks = Tasks(rig.time, lambda: rig.time.now // 2, raise_it)
    tasks.start(Signal().wait(3 * SECOND), rig.outcome)
    rig.time.until(rig.outcome.done)
    assert 3 * SECOND <= tasks.now() < 3.01 * SECOND


def test_a_wait_without_an_end_sets_no_timer(rig: Rig) -> None:
    rig.tasks.start(Signal().wait(rig.time.now + FOREVER_NS))
    rig.time.deliver()
    assert not rig.time.due


def test_a_signal_wakes_until_the_condition_holds(rig: Rig) -> None:
    signal, late = Signal(), Outcome[object]()
    rig.tasks.start(signal.until(lambda: len(rig.seen) == 2, 9 * SECOND), rig.outcome)
    rig.tasks.start(signal.until(lambda: False, 9 * SECOND), late)
    for _ in range(2):
        rig.time.advance(1)
        assert not rig.outcome.done()
        rig.seen.append(None)
        signal.notify()
        signal.notify()
    rig.time.deliver()
    assert rig.outcome.result(0) is True
    rig.time.until(late.done)
    assert (late.result(), rig.time.now) == (False, 9 * SECOND)


@pytest.mark.parametrize("how", ["task", "completion"])
def test_a_cancelled_task_does_no_further_step(rig: Rig, how: str) -> None:
    task = rig.tasks.start(rig.sleeper(), rig.outcome)
    rig.time.deliver()
    task.cancel() if how == "task" else rig.outcome.cancel()
    rig.time.advance(2)
    assert (rig.seen, task.done(), len(rig.tasks), rig.reported) == (["finally"], True, 0, [])


def test_neither_timer_nor_signal_keeps_an_ended_task_alive(rig: Rig) -> None:
    signal = Signal()
    gone = weakref.ref(report := lambda error: None)
    tasks = rig.time.tasks(report)
    tasks.start(signal.wait(100 * SECOND))
    rig.time.deliver()
    tasks.close(closed)
    del tasks, report
    gc.collect()
    assert gone() is None


def test_close_raises_at_the_present_await_and_at_later_ones(rig: Rig) -> None:
    async def work() -> None:
        try:
            await rig.tasks.future()
        except NodeClosed:
            with pytest.raises(NodeClosed):
                await rig.tasks.run(lambda: rig.seen.append("work"))
            raise OutcomeUnknown("perhaps") from None

    unstarted, late = Outcome[object](), Outcome[object]()
    rig.tasks.start(work(), rig.outcome)
    rig.tasks.start(rig.tasks.sleep(1))
    rig.time.deliver()
    rig.tasks.start(rig.sleeper(), unstarted)
    rig.tasks.close(closed)
    rig.tasks.start(rig.sleeper(), late)
    errors = [type(each.exception(0)) for each in (rig.outcome, unstarted, late)]
    assert errors == [OutcomeUnknown, NodeClosed, NodeClosed]
    rig.time.advance(2)
    assert (rig.seen, rig.reported, len(rig.tasks)) == ([], [], 0)


def test_a_task_may_close_its_owner_and_cannot_outlast_it(rig: Rig) -> None:
    async def work() -> None:
        rig.tasks.close(closed)
        while True:
            try:
                await rig.tasks.sleep(1)
            except NodeClosed:
                rig.seen.append("caught")

    rig.tasks.start(work(), rig.outcome)
    rig.time.deliver()
    assert rig.seen
    assert isinstance(rig.outcome.exception(0), NodeClosed)


@pytest.mark.filterwarnings("error")
def test_abandoned_tasks_have_no_effect(rig: Rig) -> None:
    async def work() -> None:
        try:
            await rig.tasks.sleep(1)
        finally:
            rig.tasks.start(rig.sleeper())
            await rig.tasks.run(lambda: rig.seen.append("work"))

    rig.tasks.start(work(), rig.outcome)
    rig.time.deliver()
    rig.tasks.start(rig.sleeper())
    rig.tasks.abandon()
    assert len(rig.tasks) == 0, "they end now, and not when the garbage collector finds them"
    rig.time.advance(2)
    gc.collect()
    assert (rig.seen, rig.reported, rig.outcome.done(), len(rig.tasks)) == ([], [], False, 0)


def test_steps_wait_while_the_background_of_their_group_holds_callbacks_back(rig: Rig) -> None:
    held = list[Callable[[], object]]()
    shared = Shared(rig.time, held.append)
    Tasks(shared, lambda: 0, raise_it).start(rig.tasks.future().wait(0), rig.outcome)
    for _ in range(2):
        rig.time.advance(1)
        assert not rig.outcome.done()
        held.pop()()
    assert rig.outcome.done()


def test_other_threads_start_tasks_and_complete_futures() -> None:
    poked = threading.Event()
    threads = Threads(poked.set)
    tasks = Tasks(threads, lambda: 0, raise_it)
    outcomes = [Outcome[object]() for _ in range(300)]

    async def work() -> int:
        future = tasks.future()
        threads.run(lambda: future.set_result(None), lambda result, error: None)
        await future
        return threading.get_ident()

    starter = threading.Thread(target=lambda: [tasks.start(work(), outcome) for outcome in outcomes])
    starter.start()
    try:
        while not all(outcome.done() for outcome in outcomes):
            assert poked.wait(30)
            poked.clear()
            threads.deliver()
    finally:
        starter.join()
        threads.close()
    assert {outcome.result() for outcome in outcomes} == {threading.get_ident()}


def test_the_first_error_of_gathered_coroutines_cancels_the_others(rig: Rig) -> None:
    rig.tasks.start(rig.tasks.gather([rig.sleeper(), rig.tasks.run(lambda: 1 // 0)]), rig.outcome)
    rig.time.deliver()
    assert isinstance(rig.outcome.exception(0), ZeroDivisionError)
    assert (rig.seen, len(rig.tasks)) == (["finally"], 0)


def test_gather_waits_for_all_coroutines(rig: Rig) -> None:
    rig.tasks.start(rig.tasks.gather([rig.tasks.sleep(2), rig.tasks.sleep(1)]), rig.outcome)
    rig.time.until(rig.outcome.done)
    assert (rig.outcome.result(), rig.time.now) == (None, 3 * SECOND)


def test_pauses_between_attempts_double_and_the_last_attempt_is_at_the_deadline(rig: Rig) -> None:
    async def work() -> None:
        async for _ in rig.tasks.attempts(2 * SECOND, first=0.1, most=0.3):
            rig.seen.append(round(rig.time.now / SECOND - 1, 3))

    rig.tasks.start(work(), rig.outcome)
    rig.time.until(rig.outcome.done)
    assert (rig.outcome.result(), rig.seen) == (None, [0, 0.1, 0.3, 0.6, 0.9, 1])


async def call_of(rig: Rig, *futures: Future[int]) -> str:
    try:
        for future in futures:
            rig.seen.append("sent")
            with contextlib.suppress(NotAvailable):
                await future
    finally:
        rig.seen.append("finally")
    return "result"


def test_a_call_begins_at_once_and_continues_inside_its_futures(rig: Rig) -> None:
    first, second = Future[int](), Future[int]()
    run_call(call_of(rig, first, second), rig.outcome)
    assert rig.seen == ["sent"]
    first.set_exception(NotAvailable())
    first.set_result(1)
    assert rig.seen == ["sent", "sent"]
    second.set_result(2)
    assert rig.outcome.result(0) == "result"


@pytest.mark.parametrize("event", [Future.done, lambda each: complete(each, 1), lambda each: each.set_results([1, 2])])
def test_a_cancelled_call_ends_at_its_next_event(rig: Rig, event: Callable[[Future[int]], object]) -> None:
    future = Future[int]()
    run_call(call_of(rig, future, Future()), rig.outcome)
    assert not future.done()
    rig.outcome.cancel()
    event(future)
    assert rig.seen == ["sent", "finally"]
    assert future.done()


@pytest.mark.parametrize("error_type", [NotAvailable, StopIteration, GeneratorExit])
def test_an_exception_of_the_user_passes_through_a_call(rig: Rig, error_type: type[BaseException]) -> None:
    future, outcome, error = Future[int](), ThreadFuture[str](), error_type()
    run_call(call_of(rig, future), outcome)
    complete_raised(future, error)
    assert outcome.exception(0) is error


def test_a_call_does_not_miss_an_outcome_that_comes_while_it_begins_to_wait(rig: Rig) -> None:
    class Overtaken:
        def __await__(self) -> Generator[object]:
            future = Future[int]()
            future.set_result(1)  # as by another thread, after `await` has found no outcome
            yield future

    async def call() -> None:
        await Overtaken()

    run_call(call(), rig.outcome)
    assert rig.outcome.result(0) is None


def test_the_error_of_a_call_without_a_caller_is_raised() -> None:
    with pytest.raises(TypeError, match="can await only a Future"):
        run_call(asyncio.sleep(0), NOBODY)
