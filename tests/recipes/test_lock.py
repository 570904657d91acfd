"""Locks as their callers see them: in the simulator, and with threads."""

import asyncio
import contextlib
import contextvars
import gc
import math
import os
import signal
import socket
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import paxos
from cancelling import at_every_await, cancel_at
from marks import long_cases
from nodes import DEADLINE, book
from paxos.group.events.cursors import cursor_text, parse_cursor
from paxos.recipes import Counter, Lock, LockBusy, LockLost
from paxos.recipes.lock import ANSWER_SECONDS
from paxos.testing import SimCluster, simulate

pytestmark = pytest.mark.slow


async def hold(lock: Any, seconds: float = 1e6, tokens: list[int] | None = None) -> None:
    async with lock as token:
        if tokens is not None:
            tokens.append(token)
        await asyncio.sleep(seconds)


async def end(*tasks: asyncio.Task[Any]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def state(group: paxos.Group, name: str = "a") -> tuple[int | None, int]:
    holder, waiting = await group.read_many([Lock.holder(name), Lock.waiting(name)])
    return holder, waiting


async def follower(world: SimCluster) -> int:
    await world.node(1).wait_ready()
    leader = await world.node(1).leader()
    assert leader is not None
    return leader.node_id % 3 + 1


def cut_off(world: SimCluster, node: int) -> paxos.Node:
    """Returns a node of the majority."""
    world.partition([node], [each for each in (1, 2, 3) if each != node])
    return world.node(node % 3 + 1)


class Network:
    """Stands between the locks and a group. It counts commands, and can hold back those of one name."""

    def __init__(self, group: Any) -> None:
        self.execute, group.execute = group.execute, self._execute
        self.sent: list[str] = []
        self.delays = self.answers_late = ""
        self.held_back: list[Any] = []

    async def _execute(self, call: Any, **options: Any) -> Any:
        name = repr(call).removeprefix("Lock.").partition("(")[0]
        self.sent.append(name)
        if name == self.delays:
            self.held_back.append(call)
            await asyncio.sleep(options["timeout"])
            raise paxos.OutcomeUnknown("held back")
        result = await self.execute(call, **options)
        if name == self.answers_late:
            self.answers_late = ""
            await asyncio.sleep(0.3)
            self.delays = "renew"
            await asyncio.sleep(1.5)
        return result


# -- order and cost


@pytest.mark.parametrize("where", ["node", "client", "group"])
def test_waiters_are_silent_and_get_the_lock_in_order(sim_cluster: Any, where: str) -> None:
    world = sim_cluster({0: Counter, 1: Lock}, kinds={"locks": Lock})

    async def story() -> None:
        group = await world.connect() if where == "client" else world.node(1)
        if where == "group":
            group = await group.create_group("tenant", kind="locks")
        await group.wait_ready()
        network, lock, order = Network(group), Lock.on(group, "a"), []

        async def wait(number: int) -> None:
            async with lock:
                order.append(number)

        async with lock:
            tasks = []
            for number in range(10):
                tasks.append(asyncio.create_task(wait(number)))
                await world.sleep(0.1)
            before = len(network.sent)
            await world.sleep(25)
            assert set(network.sent[before:]) == {"renew"}
            before = len(network.sent)
        await asyncio.gather(*tasks)
        assert order == list(range(10))
        assert sorted(network.sent[before:]) == ["acquire"] * 10 + ["release"] * 11

    world.run(story())


@simulate(Lock, seeds=1, faults="none")
async def test_a_short_wait_needs_no_confirmation(world: SimCluster) -> None:
    await world.node(1).wait_ready()
    network, tokens = Network(world.node(1)), list[int]()
    await asyncio.gather(*[hold(Lock.on(world.node(1), "a"), 0, tokens) for _ in range(10)])
    assert (tokens, network.sent) == (list(range(1, 11)), ["acquire"] * 10 + ["release"] * 10)


@simulate(Lock, seeds=1, faults="none")
async def test_many_dead_waiters_cost_the_time_of_one(world: SimCluster) -> None:
    node, tokens = world.node(1), list[int]()
    async with Lock.on(node, "a"):
        await node.execute_many([Lock.acquire("a", b"%d" % each, 3600, True) for each in range(120)])
        waiter = asyncio.create_task(hold(Lock.on(node, "a"), 0, tokens))
        await world.sleep(6)
    await asyncio.wait_for(waiter, 2 * ANSWER_SECONDS + 0.5)
    assert await state(node) == (None, 0)


@simulate(Lock, seeds=1, faults="none")
async def test_a_try_and_a_time_limit(world: SimCluster) -> None:
    node = world.node(1)
    async with Lock.on(node, "a", wait=0) as token:
        for wait in 0, 3:
            begun = world.now
            with pytest.raises(LockBusy, match=f"'a' .* wait={wait} seconds. Its holder is a simulated process$"):
                await hold(Lock.on(node, "a", wait=wait))
            assert wait <= world.now - begun < wait + 0.2
            assert await state(node) == (token, 0)
        with pytest.raises(RuntimeError, match="wait for itself"):
            await hold(Lock.on(node, "a"))
        waiter = asyncio.create_task(hold(Lock.on(node, "a", wait=3), 5))
        await world.sleep(1)
    await waiter  # the limit is not for the block


@simulate(Lock, seeds=1, faults="none")
async def test_a_busy_lock_names_its_present_holder(world: SimCluster) -> None:
    at = await follower(world)
    node = world.node(at)
    await node.execute_many([Lock.acquire("a", name.encode(), 100, True, process=name) for name in ("one", "two")])
    await node.execute(Lock.release("a", b"one"))
    await node.execute(Lock.acquire("a", b"one", 100, True))
    waiter = asyncio.create_task(hold(Lock.on(node, "a", wait=3)))
    await world.sleep(1)
    cut_off(world, at)
    with pytest.raises(LockBusy, match=r"Its holder is two$"):
        await waiter
    world.heal()
    await node.execute(Lock.release("a", b"two"), timeout=DEADLINE)
    await node.execute(Lock.acquire("a", b"one", 100, True))
    with pytest.raises(LockBusy, match=r"seconds$"):  # the name has gone with the first claim
        await hold(Lock.on(node, "a", wait=0))
    refusing = patch.object(type(node), "read", side_effect=paxos.AccessDenied("no right"))
    with refusing, pytest.raises(LockBusy, match="Its holder is unknown: no right"):
        await hold(Lock.on(node, "a", wait=0))


@pytest.mark.parametrize(
    ("option", "value"),
    [(option, value) for option in ("lease", "wait", "timeout") for value in (-1, math.nan, "1", None)]
    + [("lease", 0.01), ("lease", math.inf), ("timeout", 0), ("name", 5), ("name", "x" * 1001)],
    ids=lambda each: repr(each)[:9],
)
def test_bad_input_is_refused_at_once(option: str, value: Any) -> None:
    with pytest.raises((paxos.InvalidValue, paxos.ConfigError), match=option) as refusal:
        Lock.on(object.__new__(paxos.Group), **{"name": "a", option: value})
    assert repr(value)[:10] in str(refusal.value)
    with pytest.raises(TypeError, match="not 5"):
        Lock.on(5, "a")  # type: ignore[call-overload]


@simulate(Counter, kinds={"locks": Lock}, seeds=1, faults="none")
async def test_odd_names_work_and_a_wrong_group_is_refused(world: SimCluster) -> None:
    with pytest.raises((TypeError, paxos.ConfigError), match="Lock"):
        await hold(Lock.on(world.node(1), "a"), 0)
    group = await world.node(1).create_group("tenant", kind="locks")
    for name in "", "\ud800/\0", "\U0001f512" * 1000:
        await asyncio.gather(*[hold(Lock.on(group, name, timeout=math.inf), 0.1) for _ in range(2)])


# -- cancelling


@pytest.mark.parametrize("twice", [False, *long_cases(True)])
@pytest.mark.parametrize("busy", [0, 0.1, *long_cases(1.5)])
@pytest.mark.parametrize("where", ["node", "client"])
def test_cancelling_at_every_await_leaves_nothing(sim_cluster: Any, where: str, busy: float, twice: bool) -> None:
    """The lock is free, or is handed over without a confirmation, or with one."""
    world = sim_cluster(Lock)

    async def story() -> None:
        other = world.node(2)
        group = await world.connect() if where == "client" else world.node(1)

        async def prepare() -> None:
            if busy:
                await other.execute(Lock.acquire("a", b"other", busy))  # its end causes a roll call

        await other.wait_ready()
        await prepare()
        async for cut in at_every_await(lambda: hold(Lock.on(group, "a", lease=4), 0.01), twice=twice):
            await world.sleep(0.05)
            await other.execute(Lock.release("a", b"other"))
            assert await state(other) == (None, 0), cut
            assert not [task for task in asyncio.all_tasks() if task.get_name() == "paxos-lock"]
            await prepare()

    world.run(story(), limit=5000)


@simulate(Lock, seeds=1, faults="none")
async def test_an_acquire_that_comes_after_its_withdrawal_does_nothing(world: SimCluster) -> None:
    node = world.node(1)
    await node.wait_ready()
    network = Network(node)
    network.delays = "acquire"
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(hold(Lock.on(node, "a")), 1)
    with pytest.raises(paxos.NotAvailable, match="'a' was not taken"):
        await hold(Lock.on(node, "a"))
    assert await node.execute_many(network.held_back) == [None, None]
    assert await state(node) == (None, 0)


@simulate(Lock, seeds=1, faults="none")
async def test_a_release_that_fails_or_is_cancelled_is_repeated(world: SimCluster) -> None:
    node = world.node(1)
    network = Network(node)
    for limit in 1, 100:
        network.delays = "release"
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(hold(Lock.on(node, "a", lease=100), 0), limit)
        await world.sleep(3)
        network.delays = ""
        await world.sleep(3)
        assert await state(node) == (None, 0)


# -- the ways out of a block


@simulate(Lock, seeds=1, faults="none")
async def test_each_way_out_releases_the_lock(world: SimCluster) -> None:
    node = world.node(1)
    lock = Lock.on(node, "a", lease=100)

    async def rows() -> AsyncIterator[int]:
        async with lock:
            yield 1

    async for _ in rows():
        break  # asyncio closes the generator later, in another task
    await asyncio.wait_for(hold(lock, 0), 1)
    async with contextlib.AsyncExitStack() as stack:
        await asyncio.create_task(stack.enter_async_context(lock))
        assert lock.is_held()
    with pytest.raises(TimeoutError):
        async with lock, asyncio.timeout(0.1):
            await world.sleep(1)
    assert not lock.is_held()
    assert await state(node) == (None, 0)
    with pytest.raises(RuntimeError, match="no block"):
        await lock.__aexit__(None, None, None)

    token = await Lock.on(node, "a", lease=8).__aenter__()  # nobody can leave this block
    gc.collect()
    assert await state(node) == (token, 0)
    await world.sleep(1.2)
    assert await state(node) == (None, 0)
    await world.sleep(10)  # and nothing cancels this task


# -- lost locks


@simulate(Lock, seeds=2, faults="none")
async def test_a_holder_that_is_cut_off_ends_before_the_next_begins(world: SimCluster) -> None:
    holder = asyncio.create_task(hold(Lock.on(world.node(1), "a", lease=4)))
    await world.sleep(10)
    assert await state(world.node(2)) == (1, 0)
    inside = Lock.on(cut_off(world, 1), "a")
    with pytest.raises(LockLost, match=r"'a' \(token 1\)"):
        await asyncio.wait_for(holder, 4.1)
    async with asyncio.timeout(2), inside as token:
        assert token == 2


@pytest.mark.parametrize("reaction", ["swallows", "raises", "is cancelled, too", "generator", "context manager"])
def test_a_lost_lock_always_shows(sim_cluster: Any, reaction: str) -> None:
    world = sim_cluster(Lock)

    async def story() -> None:
        node, task = world.node(1), asyncio.current_task()
        await node.wait_ready()
        Network(node).delays = "renew"
        lock, begun = Lock.on(node, "a", lease=4), world.now
        held: list[bool] = []  # LockLost would hide a failed assertion in the block
        assert task is not None

        async def rows() -> AsyncIterator[int]:
            async with lock:
                yield 1

        with pytest.raises(asyncio.CancelledError if reaction == "is cancelled, too" else LockLost):  # noqa: PT012
            if reaction == "generator":
                async for _ in rows():
                    await world.sleep(3.2)  # a cancellation here would never reach the block
                    held.append(lock.is_held())
            async with contextlib.asynccontextmanager(rows)() if reaction == "context manager" else lock:
                try:
                    await world.sleep(100)
                except asyncio.CancelledError:
                    held.append(lock.is_held())
                    if reaction == "raises":
                        raise ValueError from None
                    if reaction == "is cancelled, too":
                        task.cancel()
                        await world.sleep(1)
        assert held == [False]
        assert 3 <= world.now - begun < 3.3
        assert task.cancelling() == (reaction == "is cancelled, too")

    world.run(story())


@pytest.mark.parametrize("first_to_end", [0, 1])
@pytest.mark.parametrize("kinds", ["generator generator", "stack stack", "task task", "task handed", "generator task"])
def test_blocks_that_share_an_object_keep_their_own_claims(sim_cluster: Any, kinds: str, first_to_end: int) -> None:
    """The first block has lost the lock, and still runs beside the second."""
    world = sim_cluster(Lock)

    async def story() -> None:
        node = world.node(1)
        await node.wait_ready()
        network, lock = Network(node), Lock.on(node, "a", lease=4)
        held: dict[int, bool] = {}

        async def ask() -> bool:
            return lock.is_held()

        async def rows(number: int, kind: str) -> AsyncIterator[None]:
            if kind == "generator":
                async with lock:
                    yield
                    held[number] = lock.is_held()
            else:
                async with contextlib.AsyncExitStack() as stack:
                    entering = stack.enter_async_context(lock)
                    await (asyncio.create_task(entering) if kind == "handed" else entering)
                    yield
                    held[number] = kind == "handed" or lock.is_held()

        async def block(number: int, inside: asyncio.Event, go_on: asyncio.Event) -> None:
            async with lock:
                inside.set()
                while not go_on.is_set():
                    with contextlib.suppress(asyncio.CancelledError):
                        await go_on.wait()
                held[number] = await asyncio.create_task(ask())

        async def begin(number: int, kind: str) -> Any:
            if kind != "task":
                await anext(begun := rows(number, kind))
                return lambda: anext(begun, None)
            inside, go_on = asyncio.Event(), asyncio.Event()
            task = asyncio.create_task(block(number, inside, go_on))
            await inside.wait()
            return lambda: go_on.set() or task

        network.delays = "renew"
        ends = [await begin(0, kinds.split()[0])]
        await world.sleep(5)
        network.delays = ""
        ends.append(await begin(1, kinds.split()[1]))
        for number in first_to_end, 1 - first_to_end:
            with contextlib.nullcontext() if number else pytest.raises(LockLost, match="token 1"):
                await ends[number]()
            assert await state(node) == (2 if number == first_to_end == 0 else None, 0)
        assert held == {0: False, 1: True}

    world.run(story())


@pytest.mark.parametrize("seconds", [0, 100])
def test_a_lock_that_was_taken_away_is_lost(sim_cluster: Any, seconds: float) -> None:
    world = sim_cluster(Lock)

    async def story() -> None:
        node = world.node(1)
        with pytest.raises(LockLost):  # noqa: PT012
            async with asyncio.timeout(12), Lock.on(node, "a", lease=80):
                await node.execute(Lock.release("a", world.machine(1)._lines["a"].holder))
                await world.sleep(seconds)

    world.run(story())


@pytest.mark.parametrize("late", ["acquire", "renew"])
def test_a_lease_counts_from_before_its_command(sim_cluster: Any, late: str) -> None:
    """Rule 52."""
    world = sim_cluster(Lock)

    async def story() -> None:
        node = world.node(1)
        await node.wait_ready()
        Network(node).answers_late = late
        with pytest.raises(LockLost) as lost:  # noqa: PT012
            async with Lock.on(node, "a", lease=4) as token:
                while world.machine(1).holder("a") == token:
                    await world.sleep(0.05)
        assert isinstance(lost.value.__context__, asyncio.CancelledError), "the block has outlived the lease"

    world.run(story())


@pytest.mark.parametrize("joins_again", [False, True])
def test_a_waiter_does_not_trust_an_old_turn(sim_cluster: Any, joins_again: bool) -> None:
    world = sim_cluster(Lock)

    async def story() -> None:
        lost, tokens = await follower(world), list[int]()
        node, other = world.node(lost), world.node(lost % 3 + 1)
        await node.execute_many([Lock.acquire("a", each, 100, True) for each in (b"zeroth", b"first", b"second")])
        waiter = asyncio.create_task(hold(Lock.on(node, "a", lease=2), 0, tokens))
        await world.sleep(1 if joins_again else 0.1)
        cut_off(world, lost)
        await other.execute_many([Lock.release("a", each) for each in (b"zeroth", b"first")])
        if joins_again:  # the waiter is told to confirm early, and an earlier command of it counts as its answer
            *_, claim = world.machine(lost)._lock_waiters.values()
            await other.execute(Lock.acquire("a", claim, 2, True, 1))
        await other.execute(Lock.release("a", b"second"))
        await world.sleep(2.5)
        assert await other.execute(Lock.acquire("a", b"next", 100)) == 5
        world.heal()
        await world.sleep(3)
        assert (tokens, await state(node)) == ([], (5, 1))
        await other.execute(Lock.release("a", b"next"))
        await waiter
        assert tokens == [6]

    world.run(story())


@simulate(Lock, seeds=1, faults="none")
async def test_a_waiter_that_is_cut_off_moves_or_gets_an_error(world: SimCluster) -> None:
    lost = await follower(world)
    client = await world.connect(lost, lost % 3 + 1)
    await client.execute(Lock.acquire("a", b"first", 100))
    at_node = asyncio.create_task(hold(Lock.on(world.node(lost), "a", timeout=3)))
    at_client = asyncio.create_task(hold(Lock.on(client, "a"), 0))
    await world.sleep(6)
    majority = cut_off(world, lost)
    with pytest.raises(paxos.NotAvailable):
        await asyncio.wait_for(at_node, 8)
    await majority.execute(Lock.release("a", b"first"))
    await asyncio.wait_for(at_client, 10)


@simulate(Lock, seeds=1, faults="none")
async def test_a_waiter_goes_on_after_lost_events(world: SimCluster) -> None:
    node: Any = world.node(1)
    events = node.events

    def too_late(*arguments: Any, **options: Any) -> Any:
        node.events = events
        return events(*arguments, **options | {"after": cursor_text(parse_cursor(options["after"])[0], 99)})

    await node.execute(Lock.acquire("a", b"first", 3))
    node.events = too_late
    await hold(Lock.on(node, "a"), 0)
    assert node.events is events


# -- against a model, and under faults

PLANS = st.lists(
    st.tuples(
        st.sampled_from([0.05, 0.4]),  # the time until the next caller
        st.sampled_from([0, 0.01, 1.3]),  # the time in the block
        st.sampled_from([0, 0.5, math.inf]),  # wait
        st.lists(st.integers(0, 16), max_size=2),  # the moments of cancellations
        st.booleans(),  # through a client
    ),
    min_size=2,
    max_size=7,
)


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(PLANS)
def test_callers_behave_as_in_a_queue(plans: list[tuple[float, float, float, list[int], bool]]) -> None:
    """The model: callers enter one by one, in the order of arrival. Only the impatient and the cancelled miss their grant."""
    entered: list[tuple[int, int]] = []
    inside: list[int] = []

    async def call(group: paxos.Group, number: int, seconds: float, wait: float) -> None:
        with contextlib.suppress(LockBusy):
            async with Lock.on(group, "a", lease=4, wait=wait) as token:
                assert not inside
                entered.append((number, token))
                inside.append(number)
                try:
                    await asyncio.sleep(seconds)
                finally:
                    inside.clear()

    async def story() -> None:
        groups, tasks = [world.node(1), await world.connect(2)], []
        await groups[1].wait_ready()
        begun = world.now
        for number, (pause, seconds, wait, at, remote) in enumerate(plans):
            arguments = groups[remote], number, seconds, wait
            tasks.append(asyncio.create_task(cancel_at(lambda each=arguments: call(*each), *at)))  # type: ignore[misc]
            await world.sleep(pause + 0.1)
        cuts = await asyncio.gather(*tasks)
        assert world.now - begun < sum(plan[0] + plan[1] + 0.2 for plan in plans), (
            "nobody waits for a claim that has ended"
        )
        numbers, tokens = [each[0] for each in entered], [each[1] for each in entered]
        assert (numbers, tokens) == (sorted(numbers), sorted(set(tokens)))
        assert all(n in numbers or cut.cancelled or plans[n][2] < math.inf for n, cut in enumerate(cuts))
        await world.sleep(0.1)
        assert await state(world.node(3)) == (None, 0)

    with contextlib.closing(SimCluster(Lock)) as world:
        world.run(story())


@pytest.mark.long
@simulate(
    Lock,
    seeds=12,
    faults="network,partition,crash,pause,disk,leadership,election,drift",
    tuning=paxos.Tuning(checkpoint_instances=30),
)
async def test_a_lock_never_has_two_holders(world: SimCluster) -> None:
    inside: list[int] = []
    tokens: list[int] = []
    met: list[int] = []
    client = None
    while client is None:
        with contextlib.suppress(paxos.NotAvailable):
            client = await world.connect(breaks=0.1, timeout=1)

    async def work(node: int) -> None:
        while world.now < world.seconds or len(tokens) < 3:
            with contextlib.suppress(paxos.PaxosError, TimeoutError):
                lock = Lock.on(world.node(node) if node else client, "a", lease=1)
                async with asyncio.timeout(world.random.choice([0.003, 1, None, None])), lock as token:
                    met.extend(inside)  # LockLost could hide a failed assertion
                    tokens.append(token)
                    inside.append(token)
                    try:
                        await world.sleep(world.random.choice([0.01, 0.01, 2]))
                    finally:
                        inside.clear()
            await world.sleep(0.1)

    world.set_clock(2, 3600)
    await asyncio.gather(*map(work, (0, 0, 1, 2, 3)))
    assert (met, tokens) == ([], sorted(set(tokens)))


# -- threads, and real time


@pytest.fixture(params=["node", "client"])
def group(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[paxos.SyncGroup]:
    serve = f"unix:{tmp_path}/s"
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), kinds={"locks": Lock}, serve=serve) as node:
        locks = node.create_group("locks", kind="locks", timeout=DEADLINE)
        with paxos.connect_sync(serve) as client:
            yield locks if request.param == "node" else client.group("locks")
    for thread in threading.enumerate():
        if thread.name == "paxos-recipes":
            thread.join(DEADLINE)


def wait_for_waiters(group: paxos.SyncGroup, count: int) -> None:
    give_up = time.monotonic() + DEADLINE
    while group.read(Lock.waiting("a")) != count:
        assert time.monotonic() < give_up
        time.sleep(0.005)


def test_threads_take_turns(group: paxos.SyncGroup) -> None:
    lock = Lock.on(group, "a", lease=100)

    def grant() -> int:
        with lock as token:
            assert lock.is_held()
            return token

    def rows() -> Iterator[int]:
        with lock as token:
            yield token

    with ThreadPoolExecutor(4) as pool:
        begun = rows()
        first, turns = next(begun), []
        with pytest.raises(RuntimeError, match="wait for itself"):
            grant()
        for wait in 0, 0.01:
            with (
                pytest.raises(LockBusy, match=f"process {os.getpid()} on {socket.gethostname()}"),
                Lock.on(group, "a", wait=wait),
            ):
                pytest.fail("the block has begun")
        for count in 1, 2, 3:
            wait_for_waiters(group, count - 1)
            turns.append(pool.submit(grant))
        wait_for_waiters(group, 3)
        pool.submit(begun.close).result(DEADLINE)  # type: ignore[attr-defined]
        assert [each.result(DEADLINE) - first for each in turns] == [1, 2, 3]
    assert group.read(Lock.holder("a")) is None


def test_ctrl_c_withdraws_a_waiting_thread(group: paxos.SyncGroup) -> None:
    def interrupt() -> None:
        wait_for_waiters(group, 1)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    group.execute(Lock.acquire("a", b"other", 1000))
    with ThreadPoolExecutor(1) as pool, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        pool.submit(interrupt)
        with Lock.on(group, "a", wait=DEADLINE):
            pytest.fail("the block has begun")
    wait_for_waiters(group, 0)


def test_a_thread_renews_and_learns_that_its_lock_is_lost(group: Any) -> None:
    execute, renewals = group.execute, threading.Semaphore(0)

    def refuse_renewals(call: Any, **options: Any) -> Any:
        if "renew" in repr(call):
            renewals.release()
            raise paxos.NotAvailable("no leader")
        return execute(call, **options)

    group.execute = refuse_renewals
    lock = Lock.on(group, "a", lease=1)
    with pytest.raises(LockLost, match="no leader"), lock:  # noqa: PT012
        assert renewals.acquire(timeout=DEADLINE)
        with Lock.on(group, "a", lease=1000, wait=DEADLINE):  # this one begins when the lease has ended
            held = lock.is_held()
    assert not held


def test_generators_on_one_thread_keep_their_own_claims(group: paxos.SyncGroup) -> None:
    lock = Lock.on(group, "a", lease=100, wait=DEADLINE)

    def rows() -> Iterator[int]:
        with lock as token:
            yield token

    first, second = rows(), rows()
    next(first)
    group.execute(Lock.release("a", lock._claims[0]._id))
    token = next(second)
    with pytest.raises(LockLost):
        next(first)
    assert group.read(Lock.holder("a")) == token
    assert list(second) == []


def test_a_thread_of_a_pool_may_wait_for_a_block_that_it_has_begun(group: paxos.SyncGroup) -> None:
    """FastAPI begins a dependency with ``yield`` on any thread, in the context of its request, and ends it on another one."""
    first, second = contextlib.ExitStack(), contextlib.ExitStack()
    with ThreadPoolExecutor(1) as pool, second, first:
        token = pool.submit(contextvars.Context().run, first.enter_context, Lock.on(group, "a")).result(DEADLINE)
        waiting = pool.submit(contextvars.Context().run, second.enter_context, Lock.on(group, "a"))
        give_up = time.monotonic() + DEADLINE
        while not (waiting.done() or group.read(Lock.waiting("a"))):
            assert time.monotonic() < give_up
            time.sleep(0.005)
        first.close()
        assert waiting.result(DEADLINE) == token + 1


def test_a_block_that_blocks_the_event_loop_gets_lock_lost(tmp_path: Path) -> None:
    async def main() -> None:
        async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Lock) as node:
            await node.wait_ready(DEADLINE)
            lock = Lock.on(node, "a", lease=0.5)
            with pytest.raises(LockLost):  # noqa: PT012
                async with lock:
                    with ThreadPoolExecutor(1) as pool:
                        while pool.submit(lock.is_held).result():
                            time.sleep(0.02)

    asyncio.run(main())
