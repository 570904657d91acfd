"""The recipe ``Queue``: its state machine against a model, and its workers (rule 53)."""

import asyncio
import contextlib
import datetime
import io
import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import paxos
from cancelling import at_every_await, cancel_at
from marks import long_cases
from nodes import book
from paxos.recipes import Counts, DeadLetter, Dict, Lock, Queue
from paxos.recipes.jobs import MOST_WAKES, TICKET_SECONDS
from paxos.testing import SimCluster, simulate
from paxos.typed.tables.stored import tables_in
from process_cluster import wait_until

pytestmark = pytest.mark.slow

QUIET: dict[str, Any] = {"seeds": 1, "faults": "none", "check_results": False}


@dataclass
class Mail:
    to: str
    at: datetime.date | None = None


class Mails(Queue[Mail]):
    """A queue with items of an own class."""


def ticket(number: int) -> str:
    return f"{number:032}"


# -- the state machine


@dataclass
class Modelled:
    queue: str
    state: str
    due: float = math.inf
    attempts: int = 0
    ticket: str = ""
    last: bool = False
    first: bool = False


class Model:
    """The jobs in one dict, in the order in which they are taken. Every step searches it."""

    def __init__(self) -> None:
        self.jobs: dict[int, Modelled] = {}
        self.void: dict[str, float] = {}
        self.now = 0.0

    def having(self, queue: str, state: str) -> list[int]:
        found = [id_ for id_, job in self.jobs.items() if (job.queue, job.state) == (queue, state)]
        return sorted(found, key=lambda id_: not self.jobs[id_].first)

    def held_by(self, name: str) -> int | None:
        return next((id_ for id_, job in self.jobs.items() if job.state == "taken" and job.ticket == name), None)

    def move(self, id_: int, state: str, seconds: float = math.inf) -> Modelled:
        job = self.jobs[id_] = self.jobs.pop(id_)
        job.state, job.due, job.first = state, self.now + seconds, False
        return job

    def offer(self, id_: int, delay: float) -> Modelled:
        return self.move(id_, "delayed", delay) if delay else self.move(id_, "ready")

    def fail(self, id_: int, delay: float) -> Modelled:
        return self.move(id_, "dead") if self.jobs[id_].last else self.offer(id_, delay)

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.void = {name: until for name, until in self.void.items() if until > self.now}
        for _, id_ in sorted((job.due, id_) for id_, job in self.jobs.items() if job.due <= self.now):
            job = (self.fail if self.jobs[id_].state == "taken" else self.offer)(id_, 0)
            job.first = job.state == "ready" and job.attempts > 0


KINDS = ["put"] * 3 + ["take"] * 4 + ["void", "extend", "nack", "delete", "retry", "time", "time", "restore"]
STEPS = st.tuples(
    st.sampled_from(KINDS), st.sampled_from("aab"), st.integers(1, 4), st.sampled_from([0, 0, 1, 3]), st.booleans()
)


@pytest.mark.long
@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.lists(STEPS, min_size=30, max_size=80))
def test_the_state_machine_follows_a_model(steps: list[tuple[str, str, int, int, bool]]) -> None:
    machine, model, waiting = Queue(), Model(), {}
    for kind, queue, number, seconds, flag in steps:
        name, id_ = ticket(number), [*sorted(model.jobs), 0][number % (len(model.jobs) + 1)]
        held, there = model.held_by(name), id_ in model.jobs and model.jobs[id_].queue == queue
        if kind == "put":
            model.jobs[new := machine.put(queue, number, seconds)] = Modelled(queue, "")
            model.offer(new, seconds)
        elif kind == "take":
            got, valid = machine.take_job(queue, name, seconds + 1, 2, flag), held is None and name not in model.void
            waiting.pop(name, None)
            if valid and (ready := model.having(queue, "ready")):
                job = model.move(ready[0], "taken", seconds + 1)
                job.attempts, job.ticket, job.last = job.attempts + 1, name, job.attempts >= 1
                assert got is not None
                assert (got.id, got.attempt) == (ready[0], job.attempts)
            else:
                assert got is None
                waiting |= {name: queue} if valid and flag else {}
        elif kind == "void":
            machine.void_ticket(queue, name, unsure := seconds == 3)
            waiting.pop(name, None)
            model.void |= {name: model.now + TICKET_SECONDS} if unsure else {}
            if held is not None:
                model.offer(held, 0).attempts -= 1
                model.jobs = {held: model.jobs[held]} | model.jobs
        elif kind == "extend":
            assert machine.extend_job(name, seconds + 1) == bool(held and model.move(held, "taken", seconds + 1))
        elif kind == "nack":
            assert machine.nack_job(name, seconds, "") == bool(held and model.fail(held, seconds))
        elif kind == "delete":
            assert machine.delete_job(queue, id_) == bool(there and model.jobs.pop(id_))
        elif kind == "retry":
            dead = id_ in model.having(queue, "dead")
            assert machine.retry_job(queue, id_) == dead
            if dead:
                model.offer(id_, 0).attempts = 0
        elif kind == "time":
            model.pass_time(seconds)
            pass_time(machine, model.now)
        else:
            machine.snapshot(saved := io.BytesIO())
            machine = Queue()
            machine.restore(io.BytesIO(saved.getvalue()))
            machine.paxos.steady = model.now
        for topic, _ in machine.paxos.emitted:
            del waiting[topic.removeprefix("queues/")]
        machine.paxos.emitted.clear()
        assert [*waiting] == [each for each in waiting if machine.ticket_waits(each)], "only a call ends a wait"
        for each in "ab":
            counts = [len(model.having(each, state)) for state in ("ready", "delayed", "taken", "dead")]
            assert machine.count_jobs(each) == Counts(*counts)
            assert [letter.id for letter in machine.dead_jobs(each, 100)] == model.having(each, "dead")
            if counts[0] and each in waiting.values():
                assert (machine.wake_at() or math.inf) <= model.now + 0.21, "the next worker is called soon"
    for id_, job in model.jobs.items():
        assert machine.delete_job(job.queue, id_)
    pass_time(machine, model.now + TICKET_SECONDS)
    assert not any(tables_in(machine).values())


def pass_time(machine: Queue, now: float) -> int:
    machine.paxos.steady, wakes = now, 0
    while (at := machine.wake_at()) is not None and at <= now:
        machine.wake()
        wakes += 1
    return wakes


def test_a_bool_as_an_id_fails_no_command() -> None:
    assert not any([Queue().delete_job("q", True), Queue().retry_job("q", True), Queue().job_item(True)])


def test_many_timers_are_handled_in_pieces() -> None:
    machine = Queue()
    for number in range(10 * MOST_WAKES):
        machine.put("q", number, 1)
    assert pass_time(machine, 1) == 10


def test_a_called_worker_that_gives_up_passes_the_call_on() -> None:
    machine = Queue()
    for number in range(3):
        machine.take_job("q", ticket(number), 1, None, True)
    machine.put("q", 0)
    machine.void_ticket("q", ticket(0), False)
    assert [topic for topic, _ in machine.paxos.emitted] == [f"queues/{ticket(number)}" for number in (0, 1)]


# -- workers


@simulate(Mails, **QUIET)
async def test_delays_attempts_and_dead_letters(world: SimCluster) -> None:
    mails = Mails.on(await world.connect(), "q", visibility=5, attempts=3)
    mail, begun = Mail("ada", datetime.date(2026, 1, 1)), world.now
    id_ = await mails.put(mail, delay=2)
    assert await mails.get(0) is await mails.get(1) is None
    first = await mails.get()
    assert (first.id, first.item, first.attempt, round(world.now - begun)) == (id_, mail, 1, 2)
    assert await mails.extend(first, 8)
    second = await mails.get()
    assert (second.attempt, round(world.now - begun)) == (2, 10)
    assert [await mails.nack(first), await mails.extend(first)] == [False, False], "the attempt is another worker's"
    assert await mails.nack(second, delay=3)
    assert await mails.counts() == Counts(delayed=1)
    assert await mails.nack(await mails.get(), error="no such user")
    assert round(world.now - begun) == 13
    assert await mails.dead_letters() == [DeadLetter(id_, mail, 3, "no such user")]
    assert [await mails.retry(id_), await mails.retry(id_)] == [True, False]
    assert (await mails.get()).attempt == 1
    assert not await Mails.on(world.node(1), "other").delete(id_)
    assert [await mails.ack(first), await mails.delete(id_)] == [True, False], "late work counts, too"
    assert await mails.counts() == Counts()


@simulate(Queue, **QUIET)
async def test_a_block_keeps_its_job_and_ends_the_attempt(world: SimCluster) -> None:
    queue = Queue.on(world.node(2), "q", visibility=1, attempts=4, pause=2)
    await queue.put("long")
    async with queue.job():
        assert await queue.get(5) is None
    assert await queue.counts() == Counts()
    await queue.put("poison")
    async with queue.job() as job:
        await Queue.on(world.node(1), "q").nack(job)
    times = []
    for _ in range(3):
        with contextlib.suppress(KeyError):
            async with queue.job():
                times.append(world.now)
                raise KeyError("x" * 5000)
    assert [round(time - times[0]) for time in times] == [0, 4, 12]
    (letter,) = await queue.dead_letters()
    assert letter.error.startswith("KeyError: 'xx")


@pytest.mark.parametrize("at_client", [False, True])
@pytest.mark.parametrize("delay", [0, *long_cases(0.5)])
def test_a_cancelled_get_hides_no_job_and_uses_no_attempt(at_client: bool, delay: float) -> None:
    async def main(world: SimCluster) -> None:
        queue = Queue.on(await world.connect(2) if at_client else world.node(2), "q", attempts=1)
        await queue.put(0, delay=delay)
        async for cut in at_every_await(queue.get):
            await world.sleep(0.1)
            assert not world.machine(1)._job_waiters
            if cut.cancelled:
                assert not (await queue.counts()).taken
            job = await queue.get() if cut.cancelled else cut.result
            assert (job.attempt, await queue.ack(job)) == (1, True)
            await queue.put(0, delay=delay)

    with SimCluster(Queue) as world:
        world.run(main(world))


@simulate(Queue, **QUIET)
async def test_a_cancelled_block_hides_no_job(world: SimCluster) -> None:
    queue, finished = Queue.on(world.node(2), "q", attempts=None), []

    async def work() -> None:
        async with queue.job() as job:
            await asyncio.sleep(0.01)
            finished.append(job.id)

    id_ = await queue.put(0)
    async for _ in at_every_await(work):
        await world.sleep(0.1)
        assert await queue.counts() == Counts(ready=int(id_ not in finished))
        await queue.delete(id_)
        id_ = await queue.put(0)


@simulate(Queue, **QUIET)
async def test_a_request_that_comes_after_its_clean_up_takes_nothing(world: SimCluster) -> None:
    node, calls = world.node(1), []
    queue = Queue.on(node, "q")
    await queue.put(0)

    async def delayed(call: Any, **options: Any) -> Any:
        calls.append(call)
        return await (asyncio.Event().wait() if len(calls) == 1 else world.node(2).execute(call, **options))

    node.execute = delayed  # type: ignore[assignment, method-assign]
    assert (await cancel_at(queue.get, 0)).cancelled
    assert await world.node(2).execute(calls[0]) is None
    assert await queue.counts() == Counts(ready=1)


@simulate(Queue, **QUIET)
async def test_a_call_before_the_subscription_is_not_missed(world: SimCluster) -> None:
    node = world.node(1)

    async def overtaken(call: Any, **options: Any) -> Any:
        if (job := await world.node(2).execute(call, **options)) is None:
            await world.node(2).execute(Queue.put("q", 0))
        return job

    node.execute = overtaken  # type: ignore[assignment, method-assign]
    assert await Queue.on(node, "q").get(1) is not None


@simulate(Queue, **QUIET)
async def test_idle_workers_write_nothing_and_one_item_wakes_one(world: SimCluster) -> None:
    workers = [asyncio.create_task(Queue.on(world.node(1 + at % 3), "q").get()) for at in range(60)]
    await world.sleep(5)
    before = world.node(1).status().result()
    await world.sleep(60)
    assert world.node(1).status().result().applied == before.applied
    waiting = set(world.machine(1)._job_waiters)
    await Queue.on(world.node(1), "q").put(0)
    await world.sleep(2)
    assert sum(worker.done() for worker in workers) == 1
    assert world.node(1).status().result().applied <= before.applied + 3
    assert len(waiting - set(world.machine(1)._job_waiters)) == 1
    for worker in workers:
        worker.cancel()
    await asyncio.wait(workers)


@simulate(Queue, **QUIET)
async def test_dead_workers_hold_up_a_job_only_briefly(world: SimCluster) -> None:
    await world.node(1).execute_many([Queue.take_job("q", ticket(at), 30, None, True) for at in range(1000)])
    queue = Queue.on(world.node(2), "q")
    worker = asyncio.create_task(queue.get())
    await world.sleep(1)
    await queue.put(0)
    async with asyncio.timeout(2):
        assert (await worker).attempt == 1


@simulate(kinds={"q": Queue}, **QUIET)
async def test_a_worker_that_is_cut_off_moves_or_gets_an_error(world: SimCluster) -> None:
    group = await world.node(1).create_group("a", kind="q")
    at_node = asyncio.create_task(Queue.on(world.node(3).group("a"), "q", timeout=3).get())
    at_client = asyncio.create_task(Queue.on((await world.connect(3, 2)).group("a"), "q").get())
    await world.sleep(2)
    world.partition([1, 2], [3])
    await Queue.on(group, "q").put(0)
    async with asyncio.timeout(10):
        assert (await at_client).attempt == 1
        with pytest.raises(paxos.NotAvailable):
            await at_node


@pytest.mark.long
@simulate(Queue, seeds=6, seconds=6, tuning=paxos.Tuning(checkpoint_instances=30))
async def test_each_item_is_done_under_all_faults(world: SimCluster) -> None:
    done: dict[int, int] = {}

    async def work(node: int) -> None:
        while True:
            with contextlib.suppress(paxos.PaxosError, TimeoutError):
                queue = Queue.on(world.node(node), "q", visibility=1, attempts=None, timeout=2)
                async with asyncio.timeout(world.random.choice([0.002, 0.05, 5])), queue.job() as job:
                    await world.sleep(0.02)
                    assert done.setdefault(job.item, job.id) == job.id, "it was put only once"
            await world.sleep(0.02)

    workers = [asyncio.create_task(work(node)) for node in (1, 2, 3)]
    count = 0
    while count < 40:
        with contextlib.suppress(paxos.PaxosError):
            await Queue.on(world.node(world.random.randint(1, 3)), "q").put(count, key=str(count))
            count += 1
        await world.sleep(0.1)
    while len(done) < count:
        await world.sleep(0.1)
    assert all([worker.cancel() for worker in workers])
    await asyncio.wait(workers)


@simulate(Queue, **QUIET)
async def test_bad_input_is_refused_with_its_value(world: SimCluster) -> None:
    node = world.node(1)
    queue = Queue.on(node, "\ud800" * 1000)
    await queue.put("x" * 50_000)
    job = await queue.get()
    for bad in -1, math.nan, math.inf, 10**400, "1":
        for option in "visibility", "pause", "attempts" if bad != 10**400 else "pause":
            with pytest.raises((paxos.InvalidValue, paxos.ConfigError), match=option):
                Queue.on(node, "q", **{option: bad})  # type: ignore[call-overload]
        for call in queue.put(0, delay=bad), queue.nack(job, delay=bad), queue.extend(job, bad):  # type: ignore[arg-type]
            with pytest.raises(paxos.InvalidValue, match=r"delay|visibility"):
                await call
    with pytest.raises(paxos.ConfigError, match="timeout=-1"):
        await queue.get(-1)
    for on in partial(Queue.on, node, "q"), partial(Lock.on, node, "l"), partial(Dict.on, node):
        for option, bad in ("timeout", -1), ("timeout", math.nan), ("timeout", "1"), ("machine", "1"):
            with pytest.raises((TypeError, paxos.ConfigError), match=f"{option}={bad!r}"):
                on(**{option: bad})
    with pytest.raises(paxos.ConfigError, match="timeout='1'"):
        await Dict.on(node).watch().get("1")  # type: ignore[arg-type]
    with pytest.raises(paxos.InvalidValue, match="name"):
        Queue.on(node, "q" * 1001)
    with pytest.raises(paxos.InvalidValue, match="Mail"):
        await queue.put(Mail("ada"))
    with pytest.raises(TypeError, match="not 1"):
        await queue.ack(job.id)  # type: ignore[arg-type]
    assert await queue.ack(job)


def test_threads_share_the_work_and_keep_a_job_while_they_live(tmp_path: Path) -> None:
    serve = f"unix:{tmp_path}/socket"
    with (
        paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), kinds={"q": Mails}, serve=serve) as node,
        paxos.connect_sync(serve) as client,
        ThreadPoolExecutor(4) as pool,
    ):
        mails = Mails.on(node.create_group("a", kind="q"), "q", visibility=60)

        def work(number: int) -> str:
            with Mails.on([node, client][number % 2].group("a"), "q").job() as job:
                return job.item.to

        results = pool.map(work, range(8))
        for to in "abcdefgh":
            mails.put(Mail(to))
        assert Counter(results) == Counter("abcdefgh")
        mails.put(Mail("long"))
        with pytest.raises(KeyboardInterrupt), Mails.on(client.group("a"), "q", attempts=1, visibility=2).job():  # noqa: PT012
            timers = node.group("a")._calls.group.applier.by_id[0]._job_timers  # type: ignore[attr-defined]
            first = max(timers.values())
            wait_until(lambda: max(timers.values(), default=0) > first, "the job gets more time")
            raise KeyboardInterrupt
        assert [letter.error for letter in mails.dead_letters()] == ["KeyboardInterrupt"]
        assert (mails.get(0.01), mails.counts()) == (None, Counts(dead=1))


@simulate(Queue, **QUIET)
async def test_a_block_that_nobody_can_leave_gives_its_job_back(world: SimCluster) -> None:
    """A KeyboardInterrupt just before or after the block leaves it so."""
    queue = Queue.on(world.node(1), "q", visibility=1)
    await queue.put("work")
    block = queue.job()
    await block.__aenter__()
    assert await queue.get(5) is None
    del block
    job = await queue.get(5)
    assert job is not None
    assert job.attempt == 2


def test_a_read_of_dead_letters_is_bounded_in_bytes() -> None:
    machine: Queue[bytes] = Queue()
    for size in 4 << 20, 400_000, 400_000, 400_000, 400_000:
        machine.put("q", bytes(size))
        machine.take_job("q", "0" * 32, 1, 1, False)
        machine.nack_job("0" * 32, 0, "")
    (first,) = machine.dead_jobs("q", 1000)
    machine.delete_job("q", first.id)
    assert len(machine.dead_jobs("q", 1000)) == 3


@simulate(Mails, **QUIET)
async def test_an_item_that_a_worker_cannot_read_blocks_nothing(world: SimCluster) -> None:
    new: Any = Mails.on(world.node(1), "q")
    old = Queue.on(await world.connect(), "q", attempts=3)  # it lacks the class Mail
    first, _, _ = [await new.put(item) for item in (Mail("x"), "a", "b")]
    assert [job and job.item for job in [await old.get(0), await old.get(1), await old.get(0)]] == ["a", "b", None]
    assert (await old.get(2.5), await old.counts()) == (None, Counts(delayed=1, taken=2)), "the pauses grow"
    assert (await old.get(1), await old.counts()) == (None, Counts(delayed=1, taken=2)), "it outlasts a deployment"
    strict: Any = Mails.on(world.node(1), "q", attempts=3)
    await strict.nack(await strict.get(), error="bounced")
    await new.put("c")
    for _ in range(3):
        await old.nack(await old.get())
    letters = await old.dead_letters()
    assert [(each.item, "bounced" in each.error) for each in letters] == [(None, True), ("c", False)]
    assert await old.retry(first)
    assert (await new.get()).item == Mail("x")
