"""Each call works with each tool of asyncio: at nodes, groups and clients, on both loops and in the simulator."""

import asyncio
import enum
import gc
import importlib
import itertools
import weakref
from annotationlib import Format, get_annotations
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, assert_type
from unittest.mock import create_autospec

import pytest
import uvloop

import paxos
from nodes import DEADLINE, book
from paxos.group.tasks._pending import pending
from paxos.testing import SimCluster

Call = Coroutine[Any, Any, Any]


class Tenant(enum.StrEnum):
    A = "a"


class Tally(paxos.Replicated):
    total: int = 0

    @paxos.command
    def add(self) -> tuple[int]:  # StopIteration takes a tuple for its arguments, unless it is made with care
        self.total += 1
        return (self.total,)

    @paxos.command
    def echo(self, number: int) -> int:
        return number

    @paxos.query
    def get(self) -> tuple[int]:
        return (self.total,)


async def in_task_group(call: Call) -> object:
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(call)
    return task.result()


async def with_timeout(call: Call) -> object:
    async with asyncio.timeout(DEADLINE):
        return await call


async def gathered(call: Call) -> object:
    return (await asyncio.gather(call, call))[1]


async def waited(call: Any) -> object:
    future = call if asyncio.isfuture(call) else asyncio.create_task(call)  # wait() takes no call of an `async def`
    assert await asyncio.wait([future]) == ({future}, set())
    return future.result()


async def as_key(call: Call) -> object:
    return await {call: asyncio.create_task(call)}[call]


TOOLS: list[Callable[[Call], Awaitable[object]]] = [
    asyncio.create_task, asyncio.ensure_future, asyncio.shield, in_task_group, with_timeout, gathered, waited, as_key,
    lambda call: asyncio.wait_for(call, DEADLINE), lambda call: next(iter(asyncio.as_completed([call]))),
]  # fmt: skip


async def use_all_tools(at: Any) -> None:
    (total,) = await at.read(Tally.get())
    for tool in TOOLS:
        assert await tool(at.execute(Tally.add())) == (total + 1,)
        assert await tool(at.propose(Tally.add())) == (total + 2,)
        assert await tool(at.propose_many([Tally.add()])) == [(total + 3,)]
        total += 3
        assert await tool(at.read(Tally.get())) == (total,)
        assert await tool(at.read(Tally.get(), consistency="stale")) == (total,)
        assert await tool(at.read_many([Tally.get()])) == [(total,)]


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_nodes_groups_and_clients(tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    serve = f"unix:{tmp_path}/s"

    async def story() -> None:
        given: dict[str, Any] = {"state_machine": Tally, "kinds": {"k": Tally}, "serve": serve}
        async with (
            paxos.Node.open(tmp_path / "1", node_id=1, cluster=book(1), **given) as node,
            paxos.connect(serve) as client,
        ):
            await node.wait_ready(DEADLINE)
            group = await node.create_group("a", kind="k", timeout=DEADLINE)
            for at in (node, group, client, client.group(Tenant.A)):
                await use_all_tools(at)
            assert_type(await asyncio.create_task(node.propose(Tally.add())), tuple[int])
            assert_type((await asyncio.wait([client.read(Tally.get())]))[0].pop().result(), tuple[int])

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(story())


def test_the_simulator() -> None:
    async def story(world: SimCluster) -> None:
        await world.settle()
        await use_all_tools(world.node(1))

    with SimCluster(Tally, nodes=3) as world:
        world.run(story(world))


def test_execute_is_an_ordinary_coroutine() -> None:
    mocked = create_autospec(paxos.Node, instance=True)
    mocked.execute.return_value = 7
    assert asyncio.run(mocked.execute(Tally.add())) == 7

    async def story(world: SimCluster) -> None:
        await world.settle()
        with pytest.warns(RuntimeWarning, match="Group.execute' was never awaited"):
            world.node(1).execute(Tally.add())  # type: ignore[unused-coroutine]
        assert await world.node(1).read(Tally.get()) == (0,)

    with SimCluster(Tally, nodes=3) as world:
        world.run(story(world))


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("at_client", [False, True])
def test_an_exit_after_a_call_leaves_the_loop(tmp_path: Path, new_loop: Any, at_client: bool) -> None:
    """uvloop swallows it if the task runs inside a callback of a protocol."""
    serve = f"unix:{tmp_path}/s"

    async def leave(at: Any) -> None:
        await at.execute(Tally.add())
        raise SystemExit

    async def story() -> None:
        async with (
            paxos.Node.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Tally, serve=serve) as node,
            paxos.connect(serve) as client,
        ):
            await node.wait_ready(DEADLINE)
            task = asyncio.create_task(leave(client if at_client else node))
            task.add_done_callback(asyncio.Task.exception)
            await asyncio.wait([task])

    with asyncio.Runner(loop_factory=new_loop) as runner, pytest.raises(SystemExit):
        runner.run(story())


@pytest.mark.long  # some distributions install _testcapi only with the tests of Python
@pytest.mark.parametrize("at_client", [False, True])
@pytest.mark.parametrize("has_keys", [False, True])
def test_a_call_that_lacks_memory_leaves_its_neighbours_their_results(at_client: bool, has_keys: bool) -> None:
    testcapi = importlib.import_module("_testcapi")

    async def story(world: SimCluster) -> None:
        await world.settle()
        at = await world.connect(1) if at_client else world.node(1)
        failures = 0

        async def echo(number: int, failing_allocation: int | None) -> None:
            nonlocal failures
            call = at.execute(Tally.echo(number), key=str(number) if has_keys else None)
            if failing_allocation is None:
                assert await call == number
                return
            testcapi.set_nomemory(failing_allocation, failing_allocation + 1)
            try:
                call.send(None)
            except MemoryError:
                failures += 1
            finally:
                testcapi.remove_mem_hooks()

        await asyncio.gather(echo(-1, None), echo(-2, None))
        for number, (place, allocation) in enumerate(itertools.product((0, 1), range(30))):
            await asyncio.gather(*(echo(4 * number + each, allocation if each == place else None) for each in range(4)))
        assert failures > 2

    with SimCluster(Tally, nodes=3) as world:
        world.run(story(world))


def test_each_command_of_a_list_is_checked_with_its_own_method() -> None:
    class Other(paxos.Replicated):
        @paxos.command
        def add(self) -> None: ...

    async def story(world: SimCluster) -> None:
        await world.settle()
        for total, at in enumerate((world.node(1), await world.connect(1)), 1):
            assert await at.execute_many([Tally.echo(1), Tally.echo(2), Tally.add()]) == [1, 2, (total,)]
            with pytest.raises(TypeError, match="Other"):
                await at.execute_many([Tally.echo(1), Other.add()])

    with SimCluster(Tally, nodes=3) as world:
        world.run(story(world))


@pytest.mark.parametrize("cls", [paxos.Group, paxos.Node, paxos.Client])
def test_no_public_method_returns_a_plain_future(cls: type) -> None:
    for name in dir(cls):
        if not name.startswith("_") and callable(method := getattr(cls, name)):
            assert "Future" not in get_annotations(method, format=Format.STRING).get("return", ""), name


@pytest.mark.parametrize("started", [False, True])
def test_a_task_passes_on_errors_and_its_cancellation(started: bool) -> None:
    async def story() -> None:
        failing, cancelled, closed = (asyncio.Future[None]() for _ in range(3))
        tasks = [asyncio.create_task(pending(future)) for future in (failing, cancelled)]
        if started:
            await asyncio.sleep(0)
        assert "Pending" in repr(tasks[0])
        failing.set_exception(error := paxos.OutcomeUnknown())
        tasks[1].cancel()
        pending(closed).close()
        assert (await asyncio.gather(*tasks, return_exceptions=True))[0] is error
        assert [tasks[1].cancelled(), cancelled.cancelled(), closed.cancelled()] == [True] * 3

    asyncio.run(story())


def test_it_stands_for_its_future() -> None:
    async def story() -> None:
        call = pending(asyncio.Future[int]())
        assert isinstance(call, asyncio.Future)
        in_flight: set[asyncio.Future[int]] = {call}
        call.add_done_callback(in_flight.remove)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(call, 0.001)
        assert call.cancelled()
        assert not in_flight

        cycle = [pending(asyncio.Future[int]())]
        cycle[0].add_done_callback(cycle.append)  # type: ignore[arg-type]
        gone = weakref.ref(cycle[0])
        del cycle
        gc.collect()
        assert gone() is None

    asyncio.run(story())
