"""Each exception of the user's code ends its call, on each path. No path takes it for an error of the library."""

import asyncio
import concurrent.futures
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import uvloop

import paxos
from nodes import DEADLINE, book
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


class Exhausted(StopIteration):
    pass


class CancelledInPool(concurrent.futures.CancelledError):
    pass


class Falsy(Exception):
    def __bool__(self) -> bool:
        return False


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ZeroDivisionError

    __repr__ = __str__


class WithOutcomes(Exception):
    outcomes = (b"forged",)


class Fatal(BaseException):
    pass


SIGNALS = StopIteration, GeneratorExit, asyncio.CancelledError
ERROR_TYPES: tuple[Any, ...] = (
    *SIGNALS, Exhausted, StopAsyncIteration, TimeoutError, CancelledInPool,
    concurrent.futures.InvalidStateError, Falsy, Unprintable, WithOutcomes, Fatal, paxos.OutcomeUnknown, paxos.NotAvailable,
    paxos.NodeClosed, paxos.Overloaded, paxos.UnknownGroup,
)  # fmt: skip
#: How often the user's code has run, by the number of the call.
RUNS: Counter[int] = Counter()


def error_of(number: int) -> BaseException:
    RUNS[number] += 1
    error: BaseException = ERROR_TYPES[number % len(ERROR_TYPES)]("mine")
    return error


class Typed(paxos.Replicated):
    @paxos.command(raises=ERROR_TYPES)
    def fail(self, number: int) -> None:
        raise error_of(number)

    @paxos.query
    def ask(self, number: int) -> None:
        raise error_of(number)


class Plain(paxos.StateMachine):
    def validate(self, value: bytes) -> None:
        if value.isdigit():
            raise error_of(int(value))

    def apply(self, instance: int, value: bytes) -> object:
        error = error_of(int(value[1:]))
        if value.startswith(b"!"):
            raise error
        return error

    def read(self, query: bytes) -> object:
        raise error_of(int(query))


class Batched(Plain):
    def read_batch(self, queries: Sequence[bytes]) -> Sequence[object]:
        return [self.read(query) for query in queries]


MACHINES = {"typed": Typed, "bytes": {1: Plain, 2: Batched}}
each_code = pytest.mark.parametrize("code", MACHINES)
#: Each call gets a handle and its number.
TYPED_CALLS: dict[str, Callable[[Any, int], Any]] = {
    "command": lambda at, n: at.propose(Typed.fail(n)),
    "command, submit": lambda at, n: getattr(at, "submit", at.propose)(Typed.fail(n)),
    "command, key": lambda at, n: at.execute(Typed.fail(n), key=uuid.uuid4().hex),
    "command, many": lambda at, n: at.propose_many([Typed.fail(n)]),
    "command, execute": lambda at, n: at.execute(Typed.fail(n)),
    "read, query": lambda at, n: at.read(Typed.ask(n)),
}
BYTES_CALLS: dict[str, Callable[[Any, int], Any]] = {
    "read": lambda at, n: at.read(b"%d" % n, machine=1),
    "read, stale": lambda at, n: at.read(b"%d" % n, machine=1, consistency="stale"),
    "read, batch": lambda at, n: at.read_many([b"%d" % n], machine=2),
    "validate": lambda at, n: at.propose(b"%d" % n, machine=1),
    "validate, key": lambda at, n: at.execute(b"%d" % n, machine=1, key=uuid.uuid4().hex),
    "validate, many": lambda at, n: at.propose_many([b"%d" % n], machine=1),
    "validate, execute": lambda at, n: at.execute(b"%d" % n, machine=1),
}
#: A client gets an exception that ``apply`` returns as the error Applied.
CLIENT_CALLS: dict[str, Callable[[Any, int], Any]] = {
    "returned": lambda at, n: at.propose(b"=%d" % n, machine=1),
    "returned, execute": lambda at, n: at.execute(b"=%d" % n, machine=1),
}


def cases(code: str, client: bool) -> Iterator[tuple[str, Callable[[Any, int], Any], int]]:
    RUNS.clear()
    calls = TYPED_CALLS if code == "typed" else BYTES_CALLS | (CLIENT_CALLS if client else {})
    for row, (name, call) in enumerate(calls.items()):
        for index in range(len(ERROR_TYPES)):
            yield name, call, row * len(ERROR_TYPES) + index


def check_error(name: str, number: int, error: BaseException | None, threads: bool) -> None:
    error_type = ERROR_TYPES[number % len(ERROR_TYPES)]
    what = f"{name}: {error_type.__name__}"
    assert RUNS[number] == 1, what
    if name.startswith("validate"):
        assert type(error) is paxos.InvalidValue, what
        assert error_type.__name__ in str(error), what
    elif name == "command, many":
        assert type(error) is paxos.PartialOutcome, what
        assert list(map(type, error.outcomes)) == [error_type], what
    elif name.startswith("returned"):
        assert type(error) is paxos.Applied, what
        assert error_type.__name__ in str(error), what
    elif issubclass(error_type, SIGNALS) and not threads:
        assert type(error) is RuntimeError, what
        assert error_type.__name__ in str(error), what
        assert type(error.__cause__) is error_type, what
    else:
        assert type(error) is error_type, what


async def with_asyncio(handle: Callable[[], Any], code: str, client: bool) -> None:
    async def error_in(call: Callable[[Any, int], Awaitable[object]], number: int) -> BaseException | None:
        try:
            await call(handle(), number)
        except BaseException as error:
            return error
        return None

    for name, call, number in cases(code, client):
        task = asyncio.ensure_future(error_in(call, number))
        await asyncio.wait([task], timeout=DEADLINE)
        assert task.done(), f"{name} hangs with {ERROR_TYPES[number % len(ERROR_TYPES)]}"
        check_error(name, number, task.result(), False)


def with_threads(handle: Callable[[], Any], code: str, client: bool) -> None:
    for name, call, number in cases(code, client):
        found = None
        try:
            if isinstance(future := call(handle(), number), concurrent.futures.Future):
                future.result(DEADLINE)
        except BaseException as error:
            found = error
        check_error(name, number, found, True)


def handles(owner: Any, group: str) -> Callable[[], Any]:
    """Each call gets a new handle, because only such a handle may look for its group again."""
    return lambda: owner.group(group) if group else owner


def options(path: Path, code: str) -> dict[str, Any]:
    serve = f"unix:{path}/node.sock"
    return {"node_id": 1, "cluster": book(1), "state_machine": MACHINES[code], "kinds": MACHINES, "serve": serve}


@pytest.mark.long
@pytest.mark.parametrize(("group", "new_loop"), [("", asyncio.new_event_loop), ("a", uvloop.new_event_loop)])
@each_code
def test_asyncio(tmp_path: Path, code: str, group: str, new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    async def story(given: dict[str, Any]) -> None:
        async with paxos.Node.open(tmp_path / "1", **given) as node, paxos.connect(given["serve"]) as client:
            await node.wait_ready(DEADLINE)
            await node.create_group("a", kind=code, timeout=DEADLINE)
            await with_asyncio(handles(node, group), code, False)
            await with_asyncio(handles(client, group), code, True)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(story(options(tmp_path, code)))


@pytest.mark.long
@pytest.mark.parametrize("group", ["", "a"])
@each_code
def test_threads(tmp_path: Path, code: str, group: str) -> None:
    given = options(tmp_path, code)
    with paxos.SyncNode.open(tmp_path / "1", **given) as node, paxos.connect_sync(given["serve"]) as client:
        node.wait_ready(DEADLINE)
        node.create_group("a", kind=code, timeout=DEADLINE)
        with_threads(handles(node, group), code, False)
        with_threads(handles(client, group), code, True)


@each_code
def test_the_simulator(code: str) -> None:
    async def story(world: SimCluster) -> None:
        await world.settle()
        await with_asyncio(lambda: world.node(1), code, False)
        with pytest.raises(RuntimeError, match="StopIteration"):
            await asyncio.to_thread(next, iter(()))

    with SimCluster(MACHINES[code], nodes=1) as world:
        world.run(story(world))


def test_an_exception_that_stops_a_group_ends_its_calls(tmp_path: Path) -> None:
    async def story() -> None:
        async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), kinds={"k": Plain}) as node:
            await node.wait_ready(DEADLINE)
            for number, error_type in enumerate(ERROR_TYPES):
                group = await node.create_group(f"g{number}", kind="k", timeout=DEADLINE)
                with pytest.raises(paxos.StateMachineFailed, match=error_type.__name__):
                    await group.execute(b"!%d" % number, timeout=DEADLINE)
                with pytest.raises(paxos.NotAvailable, match=error_type.__name__):
                    await group.propose(b"=0")
                assert error_type.__name__ in str((await group.status()).state_machine_error)

    asyncio.run(story())
